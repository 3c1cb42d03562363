//! Reports what a transaction has left in a gateway's session: settings, which other sessions can be given too, and
//! state that *pins* the session to its client.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::fmt::Write;

use cluster::gateway::{PINNED, SETTINGS};
use fdw::session::{Variable, all_variables};
use pgrx::prelude::*;

use crate::rpc::call_session;
use crate::rpc::node_session::report_status;
use crate::txn::advisory;

thread_local! {
    /// Why the session is to be pinned.
    static REASON: Cell<Option<&'static str>> = const { Cell::new(None) };
    static IS_PINNED: Cell<bool> = const { Cell::new(false) };
    static REPORTED_SETTINGS: RefCell<String> = RefCell::default();
}

/// # Safety
/// `statement` is a DECLARE.
pub unsafe fn is_held_cursor(statement: *mut pg_sys::Node) -> bool {
    // SAFETY: `statement` is a DECLARE.
    let options = unsafe { (*statement.cast::<pg_sys::DeclareCursorStmt>()).options };
    options as u32 & pg_sys::CURSOR_OPT_HOLD != 0
}

/// # Safety
/// `statement` is valid.
pub unsafe fn note_utility(statement: *mut pg_sys::Node, is_top_level: bool) {
    use pg_sys::NodeTag::*;
    // SAFETY: `statement` is valid, and its tag says whether it is a DECLARE.
    let reason = match unsafe { (*statement).type_ } {
        T_ListenStmt => "LISTEN",
        T_LoadStmt => "LOAD",
        T_PrepareStmt => "PREPARE",
        // The gateway does not see which of its statements are gone.
        T_DeallocateStmt if !is_top_level => "DEALLOCATE in a function",
        // SAFETY: the tag says that this is a DECLARE.
        T_DeclareCursorStmt if unsafe { is_held_cursor(statement) } => "a cursor WITH HOLD",
        _ => return,
    };
    REASON.set(Some(reason));
}

pub fn note_function(function: pg_sys::Oid) {
    // Some drivers' pools call this one for each connection that they take back.
    if call_session::leaves_state(function) && function.to_u32() != pg_sys::F_PG_ADVISORY_UNLOCK_ALL
    {
        REASON.set(Some("an advisory lock or setseed()"));
    }
}

/// Sends the reports that are due at the end of a transaction.
pub fn report() {
    if IS_PINNED.get() {
        return;
    }
    let settings = settings_as_sql();
    let reason = REASON
        .get()
        .or(pg::session::has_temporary_objects().then_some("temporary objects"))
        .or(advisory::holds_any().then_some("an advisory lock"));
    match (reason, settings) {
        (Some(reason), _) | (None, Err(reason)) => {
            IS_PINNED.set(true);
            report_status(PINNED, reason);
        }
        (None, Ok(settings)) => {
            // `currval()` must not return what another client has drawn.
            pg::compat::discard_sequences();
            if REPORTED_SETTINGS.with_borrow(|reported| *reported != settings) {
                report_status(SETTINGS, &settings);
                REPORTED_SETTINGS.set(settings);
            }
        }
    }
}

/// The statements that repeat what SET has changed, or why there are none.
fn settings_as_sql() -> Result<String, &'static str> {
    let mut changed = Vec::new();
    all_variables(|it| {
        // The characteristics of a transaction end with it, however they are set.
        if it.is_set_by_command() && !is_of_transaction(it) {
            changed.push(it);
        }
        true
    });
    // The role may lack the right to set the others.
    changed.sort_by_key(|it| (it.name() == c"role", it.name()));
    let mut sql = String::new();
    for variable in changed {
        if variable.needs_privilege()
            || [c"seed", c"session_authorization"].contains(&variable.name())
        {
            return Err("a setting that cannot be repeated");
        }
        let value = variable.print(&variable.value());
        let (name, value) = (literal(variable.name().to_bytes()), literal(&value));
        sql.push_str(&format!("SELECT pg_catalog.set_config({name}, {value}, false);"));
    }
    Ok(sql)
}

fn is_of_transaction(variable: Variable) -> bool {
    [c"transaction_deferrable", c"transaction_isolation", c"transaction_read_only"]
        .contains(&variable.name())
}

/// An expression for a text that means the same under all client encodings and rules for strings.
fn literal(text: &[u8]) -> String {
    let mut hex = String::new();
    text.iter().for_each(|byte| write!(hex, "{byte:02x}").expect("a String takes everything"));
    format!(
        "pg_catalog.convert_from(pg_catalog.decode('{hex}', 'hex'), pg_catalog.getdatabaseencoding())"
    )
}
