//! TRUNCATE of sharded and replicated tables: what CASCADE reaches, and what goes with the rows.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use pg::lists::cells;
use pg::relation::relation_of;
use pg::strings::text_of;
use pg::{Report, session};
use pgrx::prelude::*;

use super::common::step::{Finish, Step};
use super::foreign_keys::referencing_tables;
use super::sequences::{SequenceChange, managed_sequences_of, restart_of};
use crate::catalog::relation::{changed_concurrently, is_leaf_schema};
use crate::catalog::{queries, registry};
use crate::node::session_kind::is_node_session;
use crate::schema_change::table_locks::lock_for_truncate;
use crate::tables::unique;

/// The work of a running TRUNCATE that is due before a user's AFTER trigger can insert rows.
pub struct Truncation {
    /// The depth of triggers at which the statement runs.
    depth: i32,
    /// The sharded tables whose unique keys may still hold the values of the old rows.
    tables: Cell<Vec<pg_sys::Oid>>,
    restart: Cell<Option<SequenceChange>>,
    /// The statement, and the managed sequences that it was to restart before it had its locks.
    unchecked: Cell<Option<(*const pg_sys::TruncateStmt, Vec<pg_sys::Oid>)>>,
}

thread_local! {
    /// The running TRUNCATEs. Each lives in its statement's memory, and so ends with an error, too.
    static RUNNING: RefCell<Vec<Weak<Truncation>>> = const { RefCell::new(Vec::new()) };
}

impl Truncation {
    /// Does what is left when the statement ends. The triggers of unique keys have fired by then.
    pub fn finish(&self) -> Result<(), Report> {
        self.tables.take();
        self.recheck()?;
        self.restart.take().map_or(Ok(()), |restart| restart.finish())
    }

    /// Fails if the statement has waited for a change of what it has to empty or restart.
    fn recheck(&self) -> Result<(), Report> {
        let Some((statement, sequences)) = self.unchecked.take() else { return Ok(()) };
        // SAFETY: the statement is still running.
        unsafe {
            let statement = &*statement;
            let is_same =
                left_out_by(statement)?.is_empty() && restarted_by(statement)? == sequences;
            let changed = if is_same { None } else { named_by(statement).first().copied() };
            changed.map_or(Ok(()), |table| Err(changed_concurrently(table)))
        }
    }
}

/// Does the pending work of the running TRUNCATE before a user's AFTER TRUNCATE trigger is called.
pub fn before_truncate_trigger() -> Result<(), Report> {
    let is_its = |it: &Rc<Truncation>| it.depth + 1 == session::trigger_depth();
    let running = RUNNING.with_borrow(|all| all.iter().filter_map(Weak::upgrade).rfind(is_its));
    let Some(truncation) = running else { return Ok(()) };
    truncation.tables.take().into_iter().try_for_each(unique::rebuild_after_truncate)?;
    truncation.finish()
}

/// Decides how a TRUNCATE goes on.
///
/// # Safety
/// `pstmt` is a valid TRUNCATE.
pub unsafe fn before(pstmt: *mut pg_sys::PlannedStmt) -> Result<Step, Report> {
    if !is_node_session() {
        // SAFETY: the statement is a TRUNCATE, with a list of RangeVar.
        unsafe { lock_sharded_tables(&*(*pstmt).utilityStmt.cast()) }?;
    }
    // SAFETY: the statement and its copy have a list of RangeVar.
    let (copy, statement, mut tables, restarted) = unsafe {
        let copy = with_referencing(pstmt)?;
        let statement =
            (*copy.unwrap_or(pstmt)).utilityStmt.cast::<pg_sys::TruncateStmt>().cast_const();
        (copy, statement, named_by(&*statement), restarted_by(&*statement)?)
    };
    let (registry, mut finish) = (registry()?, None);
    if !is_node_session() {
        let restart = restart_of(&restarted)?;
        tables.retain(|table| registry.table_of(*table).is_some());
        let truncation = Truncation {
            depth: session::trigger_depth(),
            tables: tables.into(),
            restart: restart.into(),
            unchecked: Some((statement, restarted)).into(),
        };
        let truncation = Rc::new(truncation);
        RUNNING.with_borrow_mut(|all| {
            all.retain(|it| it.strong_count() > 0);
            all.push(Rc::downgrade(&truncation));
        });
        finish = Some(Finish::local(move || truncation.finish()));
    }
    Ok(Step::Run { statement: copy.unwrap_or(std::ptr::null_mut()), finish })
}

/// Locks what the statement names or cascades to, which may change with each wait.
///
/// SAFETY: `statement` has a list of RangeVar.
unsafe fn lock_sharded_tables(statement: &pg_sys::TruncateStmt) -> Result<(), Report> {
    let mut locked = Vec::new();
    loop {
        // SAFETY: `statement.relations` is a list of RangeVar.
        let mut tables = unsafe { [named_by(statement), left_out_by(statement)?] }.concat();
        tables.retain(|table| !locked.contains(table));
        if tables.is_empty() {
            return Ok(());
        }
        tables.iter().copied().try_for_each(lock_for_truncate)?;
        locked.extend(tables);
    }
}

/// SAFETY: `statement` has a list of RangeVar.
unsafe fn named_by(statement: &pg_sys::TruncateStmt) -> Vec<pg_sys::Oid> {
    // SAFETY: `statement.relations` is a list of RangeVar.
    unsafe { cells(statement.relations).filter_map(|range| relation_of(range)).collect() }
}

/// The managed sequences that a client's TRUNCATE restarts.
///
/// SAFETY: `statement` has a list of RangeVar.
unsafe fn restarted_by(statement: &pg_sys::TruncateStmt) -> Result<Vec<pg_sys::Oid>, Report> {
    if !statement.restart_seqs || is_node_session() || registry()?.has_no_sequences() {
        return Ok(Vec::new());
    }
    // SAFETY: `statement.relations` is a list of RangeVar.
    let mut sequences = managed_sequences_of(&unsafe { emptied_by(statement) }?)?;
    sequences.sort_by_key(|it| it.to_u32());
    Ok(sequences)
}

/// The sharded tables that CASCADE reaches and the statement does not name.
///
/// SAFETY: `statement` has a list of RangeVar.
unsafe fn left_out_by(statement: &pg_sys::TruncateStmt) -> Result<Vec<pg_sys::Oid>, Report> {
    if statement.behavior != pg_sys::DropBehavior::DROP_CASCADE {
        return Ok(Vec::new());
    }
    // SAFETY: `statement.relations` is a list of RangeVar.
    let (registry, named) = (registry()?, unsafe { named_by(statement) });
    match named.iter().any(|rel| registry.managed_id(*rel).is_some()) {
        true => referencing_tables(&named),
        false => Ok(Vec::new()),
    }
}

/// The tables that a TRUNCATE names, their partitions and children, and those that CASCADE reaches.
///
/// SAFETY: `statement` has a list of RangeVar.
unsafe fn emptied_by(statement: &pg_sys::TruncateStmt) -> Result<Vec<pg_sys::Oid>, Report> {
    // SAFETY: `statement.relations` is a list of RangeVar.
    let (tables, with_children): (Vec<_>, Vec<_>) = unsafe {
        cells(statement.relations)
            .filter_map(|range| Some((relation_of(range)?, (*range).inh)))
            .unzip()
    };
    let is_cascade = statement.behavior == pg_sys::DropBehavior::DROP_CASCADE;
    let found = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "WITH RECURSIVE emptied(rel, with_children) AS (
             SELECT unnest($1), unnest($2)
             UNION
             SELECT n.* FROM emptied AS e, LATERAL (
                 SELECT inhrelid, true FROM pg_inherits WHERE e.with_children AND inhparent = e.rel
                 UNION ALL
                 SELECT conrelid, false FROM pg_constraint WHERE $3 AND confrelid = e.rel) AS n)
         SELECT array_agg(DISTINCT rel) FROM emptied",
        &[tables.into(), with_children.into(), is_cascade.into()],
    )?;
    Ok(found.into_iter().flatten().filter(|rel| !is_leaf_schema(*rel)).collect())
}

/// Adds the referencing sharded tables to the list. PostgreSQL would find their
/// constraints by itself, but then empty the leaves of this node only.
///
/// SAFETY: `pstmt` is a valid TRUNCATE.
unsafe fn with_referencing(
    pstmt: *mut pg_sys::PlannedStmt,
) -> Result<Option<*mut pg_sys::PlannedStmt>, Report> {
    // SAFETY: `pstmt` holds the statement that is about to run, with a list of RangeVar.
    unsafe {
        let more = left_out_by(&*(*pstmt).utilityStmt.cast())?;
        if more.is_empty() {
            return Ok(None);
        }
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        let statement: *mut pg_sys::TruncateStmt = (*copy).utilityStmt.cast();
        for rel in more {
            let name = pg_sys::get_rel_name(rel);
            let schema = pg_sys::get_namespace_name(pg_sys::get_rel_namespace(rel));
            pgrx::notice!("truncate cascades to table \"{}\"", text_of(name));
            let range = pg_sys::makeRangeVar(schema, name, -1);
            (*statement).relations = pg_sys::lappend((*statement).relations, range.cast());
        }
        Ok(Some(copy))
    }
}
