//! The session-level effective user of a node session, which outlasts its transaction.
//!
//! A node session mostly works for one user, statement after statement. Once sent, the user stays in force with its
//! settings (`forwarded_settings`), until a transaction fails or another user is sent. A statement then needs no
//! command in front of it.
//!
//! Between transactions the user is the current one, as after SET ROLE; no
//! security context may be in force when a transaction begins. [`resume`] puts it
//! in force before anything runs that a user may have written: the planner, the
//! executor, utility statements and expressions that call a function begin with it.
//!
//! When a transaction fails the sender has heard so and names the user again.
//! Should it not have, its next statement is refused: nothing ever runs as
//! another user.

use std::cell::{Cell, RefCell};

use pg::Report;
use pg::session::user_id;
use pgrx::prelude::*;

use super::forwarded_settings::{self, Setting};
use super::node_session::{act_as, begin_transaction, leave_user};

/// The state of the effective user between transactions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The user is sent with each transaction.
    None,
    /// This role is the session-level effective user.
    Stays(pg_sys::Oid),
    /// A failed transaction has ended the session-level effective user.
    Lost,
}

thread_local! {
    static STATE: Cell<State> = const { Cell::new(State::None) };
    /// The security context is in force in the running transaction.
    static IS_IN_FORCE: Cell<bool> = const { Cell::new(false) };
    /// Some role has changed since the name was looked up.
    static IS_STALE: Cell<bool> = const { Cell::new(false) };
    /// The name of the session-level effective user, as it was sent.
    static NAME: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Registers the callback. Called while the library is preloaded.
#[allow(unsafe_code)]
pub fn init() {
    // SAFETY: a plain function that only sets a flag.
    unsafe {
        pg_sys::CacheRegisterSyscacheCallback(
            pg_sys::SysCacheIdentifier::AUTHOID as i32,
            Some(at_change_of_roles),
            pg_sys::Datum::from(0usize),
        );
    }
}

/// Makes the user that was just put in force the session-level one, with these settings.
pub fn keep_for_session(user: &str, mut settings: Vec<Setting>) -> Result<(), Report> {
    NAME.set(user.to_owned());
    STATE.set(State::Stays(user_id()));
    IS_IN_FORCE.set(true);
    IS_STALE.set(false);
    begin_transaction();
    // A statement that is sent alone runs at the session's level.
    settings.push((c"default_transaction_isolation".into(), c"read committed".into()));
    forwarded_settings::put_in_force(settings)
}

/// Ends the session-level effective user: from now on the user is sent with each transaction.
pub fn forget() {
    STATE.set(State::None);
    IS_IN_FORCE.set(false);
}

/// Puts the user that stays in force. Called before anything of a user's can run.
#[inline]
pub fn resume() -> Result<(), Report> {
    match STATE.get() {
        State::None => Ok(()),
        _ if IS_IN_FORCE.get() => Ok(()),
        State::Stays(role) => put_in_force(role),
        State::Lost => Err(lost()),
    }
}

/// Whether [`resume`] has anything to do. Raises nothing.
#[inline]
pub fn is_to_be_resumed() -> bool {
    STATE.get() != State::None && !IS_IN_FORCE.get()
}

/// Whether the sender has to name a user before anything else runs.
pub fn is_lost() -> bool {
    STATE.get() == State::Lost
}

#[allow(unsafe_code)]
fn put_in_force(role: pg_sys::Oid) -> Result<(), Report> {
    if IS_STALE.replace(false) {
        act_as(&NAME.with_borrow(String::clone))?;
        STATE.set(State::Stays(user_id()));
    } else {
        // SAFETY: writes two variables of the backend; an abort brings back what
        // was there when the transaction began.
        unsafe {
            pg_sys::SetUserIdAndSecContext(role, pg_sys::SECURITY_LOCAL_USERID_CHANGE as i32);
        }
    }
    IS_IN_FORCE.set(true);
    begin_transaction();
    Ok(())
}

fn lost() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "the user that a statement of another node runs as is not known any more",
    )
    .detail(
        "An earlier transaction of the session has failed, which the other node has not noticed.",
    )
    .hint("Run the transaction again.")
}

#[allow(unsafe_code)]
unsafe extern "C-unwind" fn at_change_of_roles(_arg: pg_sys::Datum, _cache: i32, _hash: u32) {
    IS_STALE.set(true);
}

/// The transaction callback that keeps the effective user, or loses it at an abort. A frame without destructors.
#[allow(unsafe_code)]
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::{
        XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE,
        XACT_EVENT_PREPARE,
    };
    let State::Stays(role) = STATE.get() else { return };
    match event {
        XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE if forwarded_settings::have_changed() => {
            // SAFETY: these events may raise, and this frame has nothing to drop.
            unsafe { pg::callback(|| Ok(forwarded_settings::restore_forwarded()?)) }
        }
        XACT_EVENT_COMMIT | XACT_EVENT_PREPARE => {
            IS_IN_FORCE.set(false);
            // SAFETY: writes two variables of the backend; raises nothing.
            unsafe { pg_sys::SetUserIdAndSecContext(role, 0) }
        }
        XACT_EVENT_ABORT => {
            IS_IN_FORCE.set(false);
            STATE.set(State::Lost);
            leave_user();
        }
        _ => {}
    }
}
