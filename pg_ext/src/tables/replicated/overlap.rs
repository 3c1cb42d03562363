//! Which writes of a replicated table overlap in time.
//!
//! A statement's changes are sent when it ends, those of INSERT, UPDATE and DELETE apart. If several writes are under
//! way at once, that may not be the order in which the changes were made.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};

use pg::relation::printed_name;
use pg::{Report, compat};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{CommandId, LocalTransactionId, Oid, SubTransactionId};

use super::partitions::root_of;

/// How a write that has ended relates to others of the same table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overlap {
    /// There was no other write.
    None,
    /// The others are parts of the same statement (WITH, ON CONFLICT, MERGE), which changes no row twice.
    Parts {
        /// No other part has ended before this one.
        is_first: bool,
    },
    /// A trigger, a function or the action of a foreign key has written the table in the middle of a statement.
    Nested,
}

/// A write that has not ended.
struct Write {
    begun_in: SubTransactionId,
    /// How many changed values were recorded before it began.
    earlier_values: usize,
}

/// The writes of one table, from the beginning of the first until none is under way.
struct Writes {
    running: Vec<Write>,
    /// Hashes of the values of unique keys that nested writes have changed, with the subtransaction of each.
    changed_values: Vec<(SubTransactionId, u64)>,
    /// The command id of the first write.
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

/// Records that a statement, or a part of one, begins to write the table. To be called in its BEFORE STATEMENT trigger.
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
            changed_values: Vec::new(),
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
        writes
            .running
            .push(Write { begun_in: subtransaction, earlier_values: writes.changed_values.len() });
    });
}

/// Whether a write of a table that is no partition has begun and not ended.
pub fn is_being_written(root: Oid) -> bool {
    let transaction = compat::local_transaction_id();
    RUNNING.with_borrow(|it| it.transaction == transaction && it.tables.contains_key(&root))
}

/// Whether a write of any replicated table is under way.
pub fn is_any_being_written() -> bool {
    RUNNING
        .with_borrow(|it| !it.tables.is_empty() && it.transaction == compat::local_transaction_id())
}

/// Records that a mark was sent for the writes that are under way.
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

/// Whether the writes that are under way are [`Overlap::Nested`].
pub fn is_nested(root: Oid) -> bool {
    RUNNING.with_borrow(|it| it.tables.get(&root).is_some_and(|it| it.overlap == Overlap::Nested))
}

/// Records the values of unique keys that the write which began last has changed. Returns whether a write in the middle
/// of it has changed one of them, too.
pub fn record_changed_values(root: Oid, values: &HashSet<u64>) -> bool {
    RUNNING.with_borrow_mut(|running| {
        let Some(Writes { running, changed_values, .. }) = running.tables.get_mut(&root) else {
            return false;
        };
        let Some(write) = running.last() else { return false };
        let mut within = changed_values.iter().skip(write.earlier_values);
        let is_shared = within.any(|(_, value)| values.contains(value));
        changed_values.extend(values.iter().map(|value| (write.begun_in, *value)));
        is_shared
    })
}

/// Ends the write that began last, and returns how it overlapped with others.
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

/// Ends the write that began last, and returns whether it overlapped with another.
pub fn end_statement(rel: Oid) -> bool {
    end(rel) != Overlap::None
}

/// Forgets the writes that have failed with a subtransaction, since no trigger reports their end. Raises nothing.
pub fn forget_since(failed: SubTransactionId) {
    RUNNING.with_borrow_mut(|running| {
        running.tables.retain(|_, writes| {
            writes.running.retain(|write| write.begun_in < failed);
            let kept =
                writes.changed_values.iter().rposition(|(changed_in, _)| *changed_in < failed);
            writes.changed_values.truncate(kept.map_or(0, |last| last + 1));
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
