//! The receiving end: a session that another node of the cluster opened.
//!
//! It is recognised by having authenticated as the node role, and by nothing that a user could set. Facts about a
//! statement arrive in *top-level* messages (`SET shardman.effective_user TO …`). A function, a trigger or a DO block
//! never runs at top level, so only the node at the other end of the connection can send them.
//!
//! Contract with `fdw`, the sending end: every transaction begins with BEGIN, unless it is one statement, and then
//! names the effective user, the search path and what else the client's session has set. All of it stays in force until
//! the transaction ends or the sender says something else, or longer if the sender says so: see `effective_user`. The
//! sender has prepared this command, so nobody else may prepare one under a name like its own.

use std::cell::Cell;
use std::ffi::{CStr, CString, c_char};

use pg::{Report, compat, session, transaction};
use pgrx::prelude::*;

use super::effective_user;
use crate::node::session_kind::{is_known_node_session, is_node_session};
use crate::node::{backend_slot, session_settings};
use crate::settings;
use crate::timeouts::CLIENT_RECV_TIMEOUT;

/// `SET shardman.effective_user TO 'name'`, or `TO 'name', 'search_path'`, or `TO
/// 'name', 'search_path', 'stays'` for transactions to come as well, which names and
/// values of other settings may follow. `TO 'name', 'search_path', 'calls', 'session user', …` makes a call session.
pub const EFFECTIVE_USER: &str = "shardman.effective_user";
/// `SET shardman.apply TO '<NodeCommand as JSON>'`.
pub const APPLY: &str = "shardman.apply";
/// `SET shardman.gate TO '<GateRequest>'`.
pub const GATE: &str = "shardman.gate";

/// `SET shardman.serve TO 'node', 'process', 'start'`: the backend that the session works for from
/// now on.
pub const SERVE: &str = "shardman.serve";

/// `SET shardman.maintain TO '<Maintenance as JSON>'`.
pub const MAINTAIN: &str = "shardman.maintain";

thread_local! {
    /// A user is in force until [`end_maintenance`], whatever commits meanwhile.
    static IS_MAINTAINING: Cell<bool> = const { Cell::new(false) };
    static WAITS_IN_RECV: Cell<bool> = const { Cell::new(false) };
}

/// Whether another node itself calls a function of ours, rather than a function or a
/// broadcast of a user's that it runs here: the call begins what was sent.
#[allow(unsafe_code)]
pub fn is_called_by_node(function: &str) -> bool {
    // SAFETY: null or the text of the client's message.
    let sent = unsafe {
        let text = pg_sys::debug_query_string;
        if text.is_null() { c"" } else { CStr::from_ptr(text) }
    };
    let arguments = sent
        .to_bytes()
        .strip_prefix(b"SELECT shardman.")
        .and_then(|rest| rest.strip_prefix(function.as_bytes()));
    arguments.is_some_and(|rest| rest.starts_with(b"(")) && is_node_session()
}

/// Has this backend wait for its client's messages in recv(), which costs it and the process that
/// wakes it a third less than PostgreSQL's wait for readiness and the reads around that.
/// PostgreSQL goes on to that wait when nothing has come for a while; a signal ends a wait
/// in recv(), but for one that comes just before it, which is heeded so much later. For
/// node sessions, and for those that use sharded tables.
pub fn wait_in_recv() {
    // Other kinds of processes send while they receive.
    let is_plain = session::backend_type() == pg_sys::BackendType::B_BACKEND;
    if let Some(socket) = compat::client_socket()
        && is_plain
        && !WAITS_IN_RECV.replace(true)
    {
        // If this fails, PostgreSQL's own waits are used.
        let _ = fdw::wait_in_kernel(socket, CLIENT_RECV_TIMEOUT);
    }
}

/// Reports a shortage of connections and starts to watch the coordinator. Called before anything of a transaction runs.
pub fn begin_transaction() {
    report_connection_shortage();
    let is_block = transaction::is_in_block();
    // What is locked here is not to outlive the other server for long. PostgreSQL sees that
    // the socket is shut down when it waits for it, and now and then while it does not.
    if let Some(socket) = compat::client_socket()
        && is_block
        && !settings::node_timeout().is_zero()
    {
        fdw::watch(socket, settings::node_timeout());
    }
}

/// Has the other node share this session among its clients after the transaction if there are few
/// connections left, and close it if there are hardly any and that node has others. It knows when
/// the session is idle; ended from here, a statement that is on its way would fail.
pub fn report_connection_shortage() {
    /// With so many sessions all clients of a node can take turns.
    const ENOUGH: usize = 4;
    let few = few_connections();
    if compat::has_connections_left(few) {
        return;
    }
    let is_to_stay =
        compat::has_connections_left(few / 2) || backend_slot::sessions_of_its_node() <= ENOUGH;
    report_status(
        fdw::CONNECTION_SHORTAGE,
        if is_to_stay { fdw::ConnectionsLeft::FEW } else { "on" },
    );
}

/// With fewer free connections than this, the server is near its connection limit.
#[allow(unsafe_code)]
pub fn few_connections() -> i32 {
    // SAFETY: reads a variable that does not change.
    (unsafe { pg_sys::MaxConnections } / 5).clamp(4, 50)
}

/// Sends the other node a ParameterStatus, which goes out with the next answer.
#[allow(unsafe_code)]
pub fn report_status(name: &str, value: &str) {
    const PARAMETER_STATUS: c_char = b'S' as c_char;
    let texts = [name, value].map(|text| CString::new(text).unwrap_or_default());
    // SAFETY: a read of a backend variable, and guarded calls that compose a message from C strings.
    unsafe {
        if pg_sys::whereToSendOutput != pg_sys::CommandDest::DestRemote {
            return;
        }
        let mut message = std::mem::zeroed::<pg_sys::StringInfoData>();
        pg_sys::pq_beginmessage(&raw mut message, PARAMETER_STATUS);
        texts.iter().for_each(|text| pg_sys::pq_sendstring(&raw mut message, text.as_ptr()));
        pg_sys::pq_endmessage(&raw mut message);
    }
}

/// The first command of a transaction without BEGIN: its isolation level is
/// the one that such a statement was sent with, whatever default a function has
/// left behind in this session.
#[allow(unsafe_code)]
pub fn begin_alone() {
    // SAFETY: reads and a write of backend variables, before the transaction
    // has a snapshot: what StartTransaction does.
    unsafe {
        if !pg_sys::IsTransactionBlock() && !pg_sys::FirstSnapshotSet {
            pg_sys::XactIsoLevel = pg_sys::XACT_READ_COMMITTED as i32;
        }
    }
}

/// Sets `search_path` to the sender's.
#[allow(unsafe_code)]
pub fn use_senders_search_path(path: &CStr) {
    // SAFETY: the setting's variable is a valid C string.
    if unsafe { CStr::from_ptr(pg_sys::namespace_search_path) } != path {
        session_settings::set(c"search_path", Some(path));
    }
}

/// From now on, and until the transaction ends, statements run as this user:
/// as inside a SECURITY DEFINER function, so that no SET ROLE, RESET ROLE or
/// SET SESSION AUTHORIZATION gets out of it.
#[allow(unsafe_code)]
pub fn act_as(user: &str) -> Result<(), Report> {
    let name = CString::new(user).map_err(|_| unknown_role(user))?;
    // SAFETY: a syscache lookup by a NUL-terminated name; then a write of two backend variables. AbortTransaction
    // brings back what was in force at the transaction's start, `leave_user` what was before it on commit.
    unsafe {
        let role = pg_sys::get_role_oid(name.as_ptr(), true);
        if role == pg_sys::InvalidOid {
            return Err(unknown_role(user));
        }
        pg_sys::SetUserIdAndSecContext(role, pg_sys::SECURITY_LOCAL_USERID_CHANGE as i32);
    }
    Ok(())
}

/// Acts as `user` through the commits of VACUUM and similar commands, until [`end_maintenance`] or an abort. They run
/// users' functions as the tables' owners and restricted, so nothing can switch the user.
#[allow(unsafe_code)]
pub fn maintain_as(user: &str) -> Result<(), Report> {
    effective_user::forget();
    act_as(user)?;
    // SAFETY: a read and a write of backend variables. No transaction may begin
    // in a security context.
    unsafe { pg_sys::SetUserIdAndSecContext(pg_sys::GetUserId(), 0) };
    IS_MAINTAINING.set(true);
    Ok(())
}

/// Whether what runs is no part of another node's transaction.
pub fn is_maintaining() -> bool {
    IS_MAINTAINING.get()
}

/// Ends [`maintain_as`] and returns to the node role. Raises nothing.
pub fn end_maintenance() {
    IS_MAINTAINING.set(false);
    leave_user();
}

fn unknown_role(user: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
        format!("role \"{user}\" does not exist on this node"),
    )
    .hint("Create the role on every node of the cluster.")
}

/// Before COMMIT and PREPARE TRANSACTION: fires what is deferred while the
/// effective user is still in force, then goes back to the node role, which is
/// to own the prepared transaction.
pub fn finish_as_user() {
    transaction::check_deferred();
    leave_user();
}

/// Refuses a one-phase commit whose coordinator has gone while deferred checks have waited here. The row locks that
/// protect the writes on other nodes have gone with it.
pub fn check_coordinator_waits() -> Result<(), Report> {
    if transaction::xid_if_any() == pg_sys::InvalidTransactionId || !pg::compat::has_client_gone() {
        return Ok(());
    }
    let message = "the connection to the transaction's coordinator was lost before the commit";
    Err(Report::new(PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE, message)
        .hint("The transaction is rolled back. Its client may run it again."))
}

/// Returns to the node role. Raises nothing: transaction callbacks call it.
#[allow(unsafe_code)]
pub fn leave_user() {
    // SAFETY: reads and writes of backend variables.
    unsafe {
        let (mut user, mut context) = (pg_sys::InvalidOid, 0);
        pg_sys::GetUserIdAndSecContext(&mut user, &mut context);
        let authenticated = pg_sys::GetAuthenticatedUserId();
        if user != authenticated {
            pg_sys::SetUserIdAndSecContext(authenticated, 0);
        }
    }
}

/// The transaction callback that returns a node session to the node role. A frame without destructors.
pub fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::{XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PREPARE};
    let ends = matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE);
    if ends && is_known_node_session() {
        fdw::end_watch();
        let stays = event == XACT_EVENT_COMMIT && IS_MAINTAINING.get();
        if !stays {
            end_maintenance();
        }
    }
}

/// The error of a function whose call has failed [`is_called_by_node`].
pub fn for_nodes_only() -> Report {
    Report::not_supported("this function is for sessions of other nodes only")
}
