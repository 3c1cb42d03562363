//! Tells referenced rows that move to another partition from those that are deleted.
//!
//! Both fire the trigger for deletions. RESTRICT has to know the difference, since it lets no other row take over a
//! key, while a row that moves may keep its own.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

use pg::rows::parse_all;
use pg::txn_local::{InTransaction, TxnLocal};
use pg::{Report, transaction};
use pgrx::pg_sys::{Oid, SubTransactionId};

use super::cache::{Cache, get_or_load};
use super::key::PG_CONSTRAINT;
use crate::catalog::queries;

/// The columns of a key as text, where `None` is NULL.
type Key = Vec<Option<String>>;
/// The new keys of rows, by foreign key and old key.
type Moves = HashMap<(Oid, Key), (Key, SubTransactionId)>;
/// Foreign keys, each with whether it is one between nodes.
type Restricting = Rc<[(Oid, bool)]>;

thread_local! {
    /// The moves whose triggers have not fired yet.
    static MOVES: TxnLocal<Moves> = const { TxnLocal::unset() };
    static RESTRICTING: RefCell<Cache<Oid, Restricting>> = RefCell::default();
}

/// The foreign keys that reference a table with RESTRICT.
pub fn restricting_keys(rel: Oid) -> Result<Restricting, Report> {
    get_or_load(&RESTRICTING, rel, || {
        let rows = queries::read_latest(
            PG_CONSTRAINT,
            "SELECT k.oid, EXISTS (
                        SELECT FROM pg_catalog.pg_trigger AS t WHERE t.tgconstraint OPERATOR(pg_catalog.=) k.oid
                           AND t.tgfoid OPERATOR(pg_catalog.=) pg_catalog.to_regproc('shardman.keep_referenced'))
             FROM pg_catalog.pg_constraint AS k
                  JOIN shardman.sharded_table AS s ON s.rel OPERATOR(pg_catalog.=) k.conrelid
             WHERE k.confrelid OPERATOR(pg_catalog.=) $1
               AND (pg_catalog.to_jsonb(k) OPERATOR(pg_catalog.->>) 'conenforced')::boolean IS NOT FALSE
               AND 'r' OPERATOR(pg_catalog.=) ANY (ARRAY[k.confdeltype, k.confupdtype])",
            &[rel.into()],
        )?;
        Ok(parse_all::<(Oid, bool)>(&rows)?.into())
    })
}

/// Records that the row with the key `old` moves, and will have the key `new`.
pub fn record(constraint: Oid, old: Key, new: Key) {
    let recorded_in = transaction::subtransaction_id();
    MOVES.with_current(|moves| moves.insert((constraint, old), (new, recorded_in)));
}

/// The new key of a row that seems deleted, if it has moved.
pub fn take(constraint: Oid, old: &Key) -> Option<Key> {
    MOVES.with_current(|moves| moves.remove(&(constraint, old.clone()))).map(|(new, _)| new)
}

/// Forgets the moves of a subtransaction that is rolled back.
pub fn forget_since(aborted: SubTransactionId) {
    MOVES.with_current(|moves| moves.retain(|_, (_, recorded_in)| *recorded_in < aborted));
}
