//! Closes the cursors WITH HOLD of a transaction whose COMMIT fails.
//!
//! PostgreSQL detaches such cursors from their transaction when the deferred triggers have fired. Other nodes check their
//! deferred constraints and prepare only after that, so a cursor would otherwise keep rows that were rolled back.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::{CStr, CString, c_char};

use pgrx::pg_sys::{self, NodeTag, XactEvent};

thread_local! {
    /// The names of the cursors that the transaction has declared WITH HOLD.
    static DECLARED: RefCell<Vec<CString>> = const { RefCell::new(Vec::new()) };
}

/// The name of the cursor if the statement declares one WITH HOLD. Raises nothing.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn declared_by(statement: *const pg_sys::Node) -> Option<*const c_char> {
    // SAFETY: the cast follows the tag.
    let cursor = unsafe {
        ((*statement).type_ == NodeTag::T_DeclareCursorStmt)
            .then(|| &*statement.cast::<pg_sys::DeclareCursorStmt>())?
    };
    (cursor.options as u32 & pg_sys::CURSOR_OPT_HOLD != 0).then_some(cursor.portalname.cast_const())
}

/// Records a cursor that has been declared. Raises nothing.
///
/// # Safety
/// `name` is a C string.
pub unsafe fn record(name: *const c_char) {
    // SAFETY: `name` is a C string.
    let name = unsafe { CStr::from_ptr(name) }.to_owned();
    DECLARED.with_borrow_mut(|names| names.push(name));
}

/// Closes the transaction's cursors that its abort has left open. Raises nothing.
pub fn at_transaction(event: XactEvent::Type) {
    use XactEvent::{XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PREPARE};
    if !matches!(event, XACT_EVENT_ABORT | XACT_EVENT_COMMIT | XACT_EVENT_PREPARE) {
        return;
    }
    for name in DECLARED.take().iter().filter(|_| event == XACT_EVENT_ABORT) {
        // SAFETY: a portal that belongs to no transaction any more has only its stored rows, and is not running.
        unsafe {
            let cursor = pg_sys::GetPortalByName(name.as_ptr());
            if cursor.as_ref().is_some_and(|it| it.createSubid == 0 && !it.portalPinned) {
                pg_sys::PortalDrop(cursor, false);
            }
        }
    }
}
