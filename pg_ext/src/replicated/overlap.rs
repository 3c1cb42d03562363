//! Which writes of a replicated table overlap in time.
//!
//! A statement's changes are sent when it ends, those of INSERT, UPDATE and DELETE apart. If several writes are under
//! way at once, that may not be the order in which the changes were made.

use std::cell::RefCell;
use std::collections::HashMap;

use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{CommandId, LocalTransactionId, Oid, SubTransactionId};

use super::partitions::root_of;
use crate::catalog::printed_name;
use crate::compat;
use crate::report::Report;

/// How a write that has ended stands to others of the same table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overlap {
    /// There was no other.
    None,
    /// The others are parts of the same statement (WITH, ON CONFLICT, MERGE), which changes no row twice.
    Parts {
        /// No other part has ended before this one.
        is_first: bool,
    },
    /// A trigger, a function or the action of a foreign key has written the table in the middle of a statement.
    Nested,
}

/// The writes of one table, from the beginning of the first until none is under way.
struct Writes {
    /// For each that has not ended, the subtransaction in which it began.
    running: Vec<SubTransactionId>,
    /// The command of the first.
    command: CommandId,
    overlap: Overlap,
    /// The other nodes have got a mark: see `late_actions`.
    is_marked: bool,
}

#[derive(Default)]
struct Running {
    transaction: LocalTransactionId,
    tables: HashMap<Oid, Writes>,
}

thread_local! {
    static RUNNING: RefCell<Running> = RefCell::default();
}

/// A statement, or a part of one, begins to write the table. To be called in its BEFORE STATEMENT trigger.
#[allow(unsafe_code)]
pub fn begin(rel: Oid) {
    use pgrx::pg_sys::{ActiveSnapshotSet, GetActiveSnapshot, GetCurrentSubTransactionId};
    let rel = root_of(rel).unwrap_or(rel);
    let transaction = compat::local_transaction_id();
    // SAFETY: both read the backend's state; the active snapshot is valid if there is one.
    let (subtransaction, command) = unsafe {
        (GetCurrentSubTransactionId(), ActiveSnapshotSet().then(|| (*GetActiveSnapshot()).curcid))
    };
    RUNNING.with_borrow_mut(|running| {
        if running.transaction != transaction {
            *running = Running { transaction, tables: HashMap::new() };
        }
        let writes = running.tables.entry(rel).or_insert_with(|| Writes {
            running: Vec::new(),
            command: command.unwrap_or(CommandId::MAX),
            overlap: Overlap::None,
            is_marked: false,
        });
        writes.overlap = match writes.overlap {
            _ if writes.running.is_empty() => Overlap::None,
            _ if command != Some(writes.command) => Overlap::Nested,
            Overlap::None => Overlap::Parts { is_first: true },
            overlap => overlap,
        };
        writes.running.push(subtransaction);
    });
}

/// Whether a write of a table that is no partition has begun and not ended.
pub fn is_being_written(root: Oid) -> bool {
    let transaction = compat::local_transaction_id();
    RUNNING.with_borrow(|it| it.transaction == transaction && it.tables.contains_key(&root))
}

/// The same of any table.
pub fn is_any_being_written() -> bool {
    RUNNING
        .with_borrow(|it| !it.tables.is_empty() && it.transaction == compat::local_transaction_id())
}

/// Notes that a mark was sent for the writes that are under way.
pub fn mark(root: Oid) {
    RUNNING.with_borrow_mut(|running| {
        if let Some(writes) = running.tables.get_mut(&root) {
            writes.is_marked = true;
        }
    });
}

/// Whether a mark was sent for the writes that are under way.
pub fn is_marked(root: Oid) -> bool {
    RUNNING.with_borrow(|it| it.tables.get(&root).is_some_and(|writes| writes.is_marked))
}

/// The write that began last has ended.
pub fn end(rel: Oid) -> Overlap {
    let rel = root_of(rel).unwrap_or(rel);
    RUNNING.with_borrow_mut(|running| {
        let Some(writes) = running.tables.get_mut(&rel) else { return Overlap::Nested };
        let overlap = writes.overlap;
        if let Overlap::Parts { is_first } = &mut writes.overlap {
            *is_first = false;
        }
        writes.running.pop();
        if writes.running.is_empty() {
            running.tables.remove(&rel);
        }
        overlap
    })
}

/// The same; returns whether there was another write meanwhile.
pub fn end_statement(rel: Oid) -> bool {
    end(rel) != Overlap::None
}

/// Forgets the writes that have failed with a subtransaction, since no trigger reports their end. Raises nothing.
pub fn forget_since(failed: SubTransactionId) {
    RUNNING.with_borrow_mut(|running| {
        running.tables.retain(|_, writes| {
            writes.running.retain(|begun_in| *begun_in < failed);
            !writes.running.is_empty()
        });
    });
}

/// The error of a function that would copy a table in the middle of a statement that uses it.
pub fn in_use(rel: Oid) -> Report {
    let table = printed_name(rel);
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
        format!("cannot copy table {table} to other nodes because it is being used by active queries in this session"),
    )
    .hint("Call the function in a statement of its own, and close cursors on the table first.")
}
