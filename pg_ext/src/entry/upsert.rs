//! The checks on the rows' node for an INSERT with ON CONFLICT DO UPDATE that another node sends in several commands.
//!
//! What DO UPDATE assigns may have to be computed by that node. Then the command changes nothing here, but locks the
//! conflicting row and records which one it is and what was to be inserted, which the node asks for next.
#![allow(unsafe_code)]

use std::cell::RefCell;

use pg::compat;
use pgrx::prelude::*;
use pgrx::{AnyElement, FromDatum};

/// A row that kept another from being inserted.
#[derive(Default)]
struct Conflict {
    /// The ctid of the existing row, until it is fetched.
    existing: Option<String>,
    /// The proposed row, as a value of the table's row type.
    proposed: Vec<u8>,
    /// The next transaction of a node session may run as another role, which must not see the row.
    transaction: pg_sys::LocalTransactionId,
}

thread_local! {
    static CONFLICT: RefCell<Conflict> = RefCell::default();
}

/// The number of this command in its transaction.
#[pg_extern(sql = false)]
fn current_command() -> i32 {
    // SAFETY: only this process's main thread writes the state that is read.
    unsafe { pg_sys::GetCurrentCommandId(false) as i32 }
}

/// True unless the row was written by this transaction at the command
/// `beginning` or later: then PostgreSQL's own error for the same within one
/// command. The row is the newest version and nobody has deleted it, so `cmin`
/// is not combined with a `cmax`, but where a savepoint brought it back.
#[pg_extern(sql = false)]
fn is_first_change(xmin: AnyElement, cmin: AnyElement, beginning: i32) -> bool {
    let xmin = pg_sys::TransactionId::from(xmin.datum().value() as u32);
    let cmin = cmin.datum().value() as u32;
    // SAFETY: only this process's main thread writes the state that is read.
    let is_own = unsafe { pg_sys::TransactionIdIsCurrentTransactionId(xmin) };
    if is_own && cmin >= beginning as u32 {
        fdw::affected_twice().raise()
    }
    true
}

/// Records the row that conflicts with an INSERT. Returns false, so that the row is not updated.
#[pg_extern(sql = false)]
fn note_conflict(existing: AnyElement, proposed: AnyElement) -> bool {
    // SAFETY: the declared types: a tid, and a row, which is a varlena.
    let last = unsafe {
        let tid = existing.datum().cast_mut_ptr::<pg_sys::ItemPointerData>();
        let (block, offset) = pgrx::itemptr::item_pointer_get_both(*tid);
        let row = pg_sys::pg_detoast_datum(proposed.datum().cast_mut_ptr());
        let size = pg_sys::VARSIZE_ANY!(row).get() as usize;
        Conflict {
            existing: Some(format!("({block},{offset})")),
            proposed: std::slice::from_raw_parts(row.cast::<u8>(), size).to_vec(),
            transaction: compat::local_transaction_id(),
        }
    };
    CONFLICT.set(last);
    false
}

/// The ctid of the row that the last INSERT met; none if it met none.
#[pg_extern(sql = false)]
fn take_conflict() -> Option<String> {
    CONFLICT.with_borrow_mut(|last| last.existing.take())
}

/// What the last INSERT that met a row would have inserted, after its triggers.
/// `like` is any row of the table; none if it is another table's.
#[pg_extern(sql = false)]
fn proposed_row(like: AnyElement) -> Option<AnyElement> {
    CONFLICT.with_borrow(|last| {
        if last.proposed.is_empty() || last.transaction != compat::local_transaction_id() {
            return None;
        }
        // SAFETY: a fresh copy of a row value, whose header names its type.
        unsafe {
            let row = pg_sys::palloc(last.proposed.len()).cast::<u8>();
            row.copy_from_nonoverlapping(last.proposed.as_ptr(), last.proposed.len());
            let header = &*row.cast::<pg_sys::HeapTupleHeaderData>();
            let is_alike = header.t_choice.t_datum.datum_typeid == like.oid();
            is_alike.then(|| AnyElement::from_polymorphic_datum(row.into(), false, like.oid()))?
        }
    })
}
