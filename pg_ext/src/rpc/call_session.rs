//! The receiving end of delegated calls: a node session that acts as the client's session, and commits by itself.
//!
//! It does not have the state of the client's session or the ordinary tables of the client's node. A call that needs
//! them is *declined*: it fails, whatever errors it catches, and its sender then runs it in the client's session.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, CString};
use std::ops::RangeInclusive;

use cluster::sharding::{LEAF_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA};
use fdw::session::{all_variables, declined_call, may_be_owed_to_session};
use pg::lists::cells;
use pg::relation::printed_name;
use pg::transaction::Subtransaction;
use pg::{Report, SqlState, compat, session, syscache};
use pgrx::prelude::*;

use super::forwarded_settings::{self, Setting};
use super::node_session::{self, few_connections, report_connection_shortage, report_status};
use crate::catalog::own_work::is_own_work;
use crate::catalog::{distributed_functions, registry};
use crate::node::session_kind::{become_call_session, is_call_session};
use crate::node::{backend_slot, session_settings};

/// The most rows that a call returns, since its sender holds them in memory.
pub const MOST_ROWS: u64 = 10_000;

thread_local! {
    /// Whether a call has begun, and its last transaction has not ended.
    static IS_CALLING: Cell<bool> = const { Cell::new(false) };
    /// What the running call was declined for.
    static DECLINED_FOR: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Makes this a call session of these users, with these settings.
///
/// The user stays in a security context between transactions, too. Otherwise the code after a procedure's COMMIT could
/// return to the node role by RESET SESSION AUTHORIZATION. A server with assertions does not allow that.
pub fn act_as(user: &str, session_user: &CStr, settings: Vec<Setting>) -> Result<(), Report> {
    if session::has_assertions() {
        return Err(declined_call("a server that is built without assertions"));
    }
    if !compat::has_connections_left(few_connections()) {
        return Err(declined_call("a connection that the node cannot spare"));
    }
    become_call_session();
    // SAFETY: guarded calls. The lookup raises an error for an unknown role, and an abort restores the current user.
    unsafe {
        let role = pg_sys::get_role_oid(session_user.as_ptr(), false);
        pg_sys::SetUserIdAndSecContext(pg_sys::GetUserId(), 0);
        pg_sys::SetSessionAuthorization(role, pg_sys::superuser_arg(role));
    }
    let role = CString::new(user).ok().filter(|user| **user != *session_user);
    session_settings::set(c"role", Some(role.as_deref().unwrap_or(c"none")));
    backend_slot::serve_nobody();
    node_session::act_as(user)?;
    forwarded_settings::put_in_force(settings)
}

/// Lets the statement of the running portal begin, if it calls the function whose fingerprint is the portal's name.
pub fn begin_call(function: Option<pg_sys::Oid>) -> Result<(), Report> {
    report_connection_shortage();
    // SAFETY: a top-level statement runs in a portal, whose name is a C string.
    let digest = unsafe { CStr::from_ptr((*pg_sys::ActivePortal).name) }.to_string_lossy();
    let own = function.map_or(Ok(None), distributed_functions::find)?;
    if own.is_none_or(|own| own.fingerprint() != digest) {
        return Err(declined_call(
            "another definition, owner, search path or kind of role on that node",
        ));
    }
    // `currval()` must not return what an earlier call has drawn: the client may have drawn a value since.
    compat::discard_sequences();
    IS_CALLING.set(true);
    Ok(())
}

/// Whether a delegated call is running. Raises nothing.
pub fn is_calling() -> bool {
    IS_CALLING.get()
}

/// Declines the running call, which needs `what`.
pub fn decline(what: &str) -> Report {
    // The name of a table need not be UTF-8.
    let what = what.replace(|it: char| !it.is_ascii(), "?");
    DECLINED_FOR.set(Some(what.clone()));
    declined_call(&what)
}

/// Declines the running call for an error that it may not have met in the client's session, in case it catches that.
///
/// # Safety
/// A report is open.
pub unsafe fn note_error() {
    if !IS_CALLING.get() {
        return;
    }
    // SAFETY: a report is open.
    let state = SqlState::from_packed(unsafe { compat::raw::geterrcode() });
    if may_be_owed_to_session(state) && DECLINED_FOR.with_borrow(Option::is_none) {
        DECLINED_FOR.set(Some(format!("a handler for the error {}", state.as_str())));
    }
}

/// The subtransaction callback, which stops a declined call that has caught its error. WHEN OTHERS does not catch a
/// cancel. A frame without destructors.
pub fn at_subtransaction(event: pg_sys::SubXactEvent::Type, _: Subtransaction) {
    if event == pg_sys::SubXactEvent::SUBXACT_EVENT_ABORT_SUB
        && DECLINED_FOR.with_borrow(Option::is_some)
    {
        // SAFETY: this is what the handler of the signal does.
        unsafe { (pg_sys::QueryCancelPending, pg_sys::InterruptPending) = (1, 1) };
    }
}

/// Declines a call for a utility statement whose effect would belong to this session or this node.
///
/// # Safety
/// `statement` is valid.
pub unsafe fn check_utility(statement: *mut pg_sys::Node) -> Result<(), Report> {
    use pg_sys::NodeTag::*;
    // SAFETY: the cast follows the tag, and the name of a command is a static C string.
    unsafe {
        let is_harmless = match (*statement).type_ {
            T_DeclareCursorStmt => {
                let options = (*statement.cast::<pg_sys::DeclareCursorStmt>()).options;
                options as u32 & pg_sys::CURSOR_OPT_HOLD == 0
            }
            T_VariableSetStmt => {
                use pg_sys::VariableSetKind::{VAR_SET_MULTI, VAR_SET_VALUE};
                // The defaults of this session are not the client's.
                matches!(
                    (*statement.cast::<pg_sys::VariableSetStmt>()).kind,
                    VAR_SET_VALUE | VAR_SET_MULTI
                )
            }
            // CLOSE ALL is meant for the client's cursors, too.
            T_ClosePortalStmt => {
                !(*statement.cast::<pg_sys::ClosePortalStmt>()).portalname.is_null()
            }
            T_CallStmt | T_ConstraintsSetStmt | T_DoStmt | T_FetchStmt | T_VariableShowStmt => true,
            _ => is_own_work(),
        };
        if is_harmless {
            return Ok(());
        }
        let command =
            CStr::from_ptr(pg_sys::GetCommandTagName(pg_sys::CreateCommandTag(statement)));
        Err(decline(&format!("the command {}", command.to_string_lossy())))
    }
}

/// Declines a call for a query that uses a table of which each node has its own.
///
/// # Safety
/// `plan` is valid.
pub unsafe fn check_tables(plan: *mut pg_sys::PlannedStmt) -> Result<(), Report> {
    // SAFETY: `plan` is valid.
    match unsafe { ordinary_table_in(plan)? } {
        Some(rel) => Err(decline(&format!("the ordinary table {}", printed_name(rel)))),
        None => Ok(()),
    }
}

/// A table of a plan of which each node has its own.
///
/// # Safety
/// `plan` is valid.
pub unsafe fn ordinary_table_in(
    plan: *mut pg_sys::PlannedStmt,
) -> Result<Option<pg_sys::Oid>, Report> {
    let is_users = |rel: &pg_sys::Oid| {
        rel.to_u32() >= pg_sys::FirstNormalObjectId
            && syscache::relation_kind(*rel) != pg_sys::RELKIND_VIEW
            && !["shardman", LEAF_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA]
                .contains(&&*syscache::schema_name_of(*rel))
    };
    // SAFETY: a range table holds RangeTblEntry nodes, whose `relid` is invalid unless they name a relation.
    let tables = unsafe { cells::<pg_sys::RangeTblEntry>((*plan).rtable).map(|it| (*it).relid) };
    // Only now is the registry asked for, since the queries that load it come here, too.
    for rel in tables.filter(is_users) {
        if registry()?.managed_id(rel).is_none() {
            return Ok(Some(rel));
        }
    }
    Ok(None)
}

/// Declines a call for a built-in function whose effect would belong to this session or this node.
pub fn check_function(function: pg_sys::Oid) -> Result<(), Report> {
    match is_of_this_node(function) {
        true => Err(decline(&format!("the function {}", syscache::function_name(function)))),
        false => Ok(()),
    }
}

/// Whether the effect of a built-in function belongs to its session or its node. Raises nothing.
pub fn is_of_this_node(function: pg_sys::Oid) -> bool {
    use pg_sys::*;
    const OF_THIS_NODE: [RangeInclusive<u32>; 9] = [
        F_PG_NOTIFY..=F_PG_NOTIFY,
        F_PG_ADVISORY_XACT_LOCK_INT8..=F_PG_TRY_ADVISORY_XACT_LOCK_SHARED_INT4_INT4,
        // The functions through which a large object is first reached.
        F_LO_OPEN..=F_LO_TELL,
        F_LO_CREATE..=F_LO_CREATE,
        F_LO_UNLINK..=F_LO_UNLINK,
        F_LO_FROM_BYTEA..=F_LO_PUT,
        F_LO_IMPORT_TEXT..=F_LO_EXPORT,
        F_LO_IMPORT_TEXT_OID.to_u32()..=F_LO_IMPORT_TEXT_OID.to_u32(),
        F_PG_CURSOR..=F_PG_CURSOR,
    ];
    OF_THIS_NODE.iter().any(|it| it.contains(&function.to_u32())) || leaves_state(function)
}

/// Whether a function is `setseed()`, or one of PostgreSQL's for session-level advisory locks. Raises nothing.
pub fn leaves_state(function: pg_sys::Oid) -> bool {
    use pg_sys::{F_PG_ADVISORY_LOCK_INT8, F_PG_ADVISORY_UNLOCK_ALL, F_SETSEED};
    matches!(function.to_u32(), F_SETSEED | F_PG_ADVISORY_LOCK_INT8..=F_PG_ADVISORY_UNLOCK_ALL)
}

/// The transaction callback. A frame without destructors.
///
/// # Safety
/// PostgreSQL is calling its transaction callbacks.
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::{XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT};
    if !is_call_session() {
        return;
    }
    match event {
        // SAFETY: this event may raise, and this frame has nothing to drop.
        XACT_EVENT_PRE_COMMIT if IS_CALLING.get() => unsafe {
            pg::callback(|| Ok(before_commit()?))
        },
        // SAFETY: reads a variable of the backend. A procedure's portal stays active through its transactions.
        XACT_EVENT_COMMIT | XACT_EVENT_ABORT if unsafe { pg_sys::ActivePortal.is_null() } => {
            IS_CALLING.set(false);
            report_decline();
        }
        _ => {}
    }
}

/// Raises nothing: the text is ASCII, and needs no conversion.
fn report_decline() {
    if let Some(what) = DECLINED_FOR.take() {
        report_status(fdw::CALL_DECLINED, &what);
    }
}

fn before_commit() -> Result<(), Report> {
    if let Some(what) = DECLINED_FOR.with_borrow(Clone::clone) {
        return Err(declined_call(&what));
    }
    let mut lasting = CString::default();
    let is_unchanged = all_variables(|it| {
        // The characteristics of a transaction end with it, however they are set.
        let lasts = it.is_set_for_session() && !it.has_prefix(c"transaction_");
        if lasts {
            lasting = it.name().to_owned();
        }
        !lasts
    });
    if !is_unchanged {
        return Err(decline(&format!("a SET of {} for the session", lasting.to_string_lossy())));
    }
    if compat::has_client_gone() {
        return Err(decline("a commit after its client has gone"));
    }
    // From here on the sender must not run the call again.
    report_status(fdw::CALL_COMMITS, "");
    Ok(())
}
