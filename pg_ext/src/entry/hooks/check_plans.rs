//! `shardman.check_plans`: before a query runs, compares the rows of its plan with those of the general plan.
//!
//! The query stays with its plan as the last range table entry, which has no name and which no plan node reads.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ptr::null_mut;

use pg::guc::with_settings;
use pg::lists::cells;
use pg::memory::{ContextGuard, tuple_context};
use pg::nodes::make_node;
use pg::walk::for_each_query;
use pg::{Report, compat};
use pgrx::pg_sys::{
    self, CmdType, DestReceiver, PlannedStmt, Query, QueryDesc, RangeTblEntry, TupleTableSlot,
};

use crate::settings;

const UNCHECKED: [(&str, &str); 1] = [("shardman.check_plans", "off")];
const GENERAL: [(&str, &str); 2] =
    [("shardman.enable_router", "off"), ("shardman.enable_node_statements", "off")];

/// A copy of a query if it can run several times with the same result and without an effect.
///
/// # Safety
/// `query` is valid, and has not been planned.
pub unsafe fn copy_to_check(query: *mut Query) -> Option<*mut Query> {
    // SAFETY: the query is only read.
    unsafe {
        let mut is_repeatable = !pg_sys::contain_volatile_functions(query.cast());
        for_each_query(query, |it| {
            is_repeatable &= (*it).commandType == CmdType::CMD_SELECT
                && (*it).rowMarks.is_null()
                && cells::<RangeTblEntry>((*it).rtable).all(|entry| (*entry).tablesample.is_null())
        });
        is_repeatable.then(|| pg_sys::copyObjectImpl(query.cast()).cast())
    }
}

/// Stores the copy in the query's plan.
///
/// # Safety
/// `planned` has just been planned.
pub unsafe fn attach(planned: &mut PlannedStmt, query: *mut Query) {
    // SAFETY: the tag is that of the type.
    unsafe {
        let entry: *mut RangeTblEntry = make_node(pg_sys::NodeTag::T_RangeTblEntry);
        ((*entry).rtekind, (*entry).subquery) = (pg_sys::RTEKind::RTE_SUBQUERY, query);
        (*entry).eref = pg_sys::makeAlias(c"".as_ptr(), null_mut());
        planned.rtable = pg_sys::lappend(planned.rtable, entry.cast());
    }
}

/// The query of a statement that is to be checked. Cheap, and raises nothing.
///
/// # Safety
/// `statement` is about to start.
pub unsafe fn query_of(statement: *mut QueryDesc) -> Option<*mut Query> {
    // A parallel worker has the query, but only a part of its plan. And no setting can be changed in parallel mode.
    // SAFETY: reads the state of the transaction.
    if !settings::check_plans() || unsafe { pg_sys::IsInParallelMode() } {
        return None;
    }
    // SAFETY: a statement has its plan, and the entry of a subquery has an alias.
    unsafe {
        let last = &*cells::<RangeTblEntry>((*(*statement).plannedstmt).rtable).last()?;
        Some(last.subquery)
            .filter(|it| !it.is_null() && CStr::from_ptr((*last.eref).aliasname).is_empty())
    }
}

/// Runs both plans, and warns if their rows differ.
///
/// # Safety
/// [`query_of`] has returned `query` for `statement`.
pub unsafe fn compare(statement: &QueryDesc, query: *mut Query) -> Result<(), Report> {
    // SAFETY: the planner gets a copy of the query, whose tables the statement has locked.
    let (own, general) = with_settings(&UNCHECKED, || unsafe {
        // The plan itself would be taken for the only statement of its transaction.
        let own = run(statement, pg_sys::copyObjectImpl(statement.plannedstmt.cast()).cast());
        with_settings(&GENERAL, || {
            let query = pg_sys::copyObjectImpl(query.cast()).cast();
            pg_sys::AcquireRewriteLocks(query, true, false);
            Ok((
                own,
                run(
                    statement,
                    pg_sys::pg_plan_query(query, statement.sourceText, 0, statement.params),
                ),
            ))
        })
    })?;
    if own != general {
        pg::warn(
            "the plan of the query and the general plan return different rows".to_owned(),
            &format!("The numbers of rows are {} and {}.", own.rows, general.rows),
            "This is a bug, unless other transactions change the rows or the result depends on the order in which they are read.",
        );
    }
    Ok(())
}

/// What identifies a set of rows, in whatever order.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Digest {
    rows: u64,
    sum: u64,
}

#[repr(C)]
struct Receiver {
    /// The functions come first, so that a pointer to them is one to the whole.
    functions: DestReceiver,
    row_context: pg_sys::MemoryContext,
    digest: Digest,
}

/// SAFETY: `plan` is one of the query that `like` is about to run.
unsafe fn run(like: &QueryDesc, plan: *mut PlannedStmt) -> Digest {
    const NO_FLAGS: c_int = 0;
    // SAFETY: the receiver outlives the executor, which is ended here.
    unsafe {
        let mut receiver = Receiver {
            functions: DestReceiver { receiveSlot: Some(receive), ..*pg_sys::None_Receiver },
            row_context: tuple_context(pg_sys::CurrentMemoryContext),
            digest: Digest::default(),
        };
        let to = (&raw mut receiver).cast();
        let query = pg_sys::CreateQueryDesc(
            plan,
            like.sourceText,
            like.snapshot,
            null_mut(),
            to,
            like.params,
            like.queryEnv,
            NO_FLAGS,
        );
        pg_sys::ExecutorStart(query, NO_FLAGS);
        compat::run_to_end(query);
        pg_sys::ExecutorFinish(query);
        pg_sys::ExecutorEnd(query);
        pg_sys::FreeQueryDesc(query);
        pg_sys::MemoryContextDelete(receiver.row_context);
        receiver.digest
    }
}

/// Adds a row, as the client would see it, to the digest. A frame without destructors.
unsafe extern "C-unwind" fn receive(row: *mut TupleTableSlot, receiver: *mut DestReceiver) -> bool {
    // SAFETY: only a `Receiver` has this function, and the slot has a value for each of its columns.
    unsafe {
        pg::callback(|| {
            let Receiver { row_context, digest, .. } = &mut *receiver.cast();
            pg_sys::MemoryContextReset(*row_context);
            let (_context, mut hasher) = (ContextGuard::enter(*row_context), DefaultHasher::new());
            pg_sys::slot_getallattrs(row);
            for (at, column) in compat::attributes((*row).tts_tupleDescriptor).iter().enumerate() {
                let (mut output, mut is_variable) = Default::default();
                pg_sys::getTypeOutputInfo(column.atttypid, &raw mut output, &raw mut is_variable);
                let print = || {
                    CStr::from_ptr(pg_sys::OidOutputFunctionCall(
                        output,
                        *(*row).tts_values.add(at),
                    ))
                };
                (!*(*row).tts_isnull.add(at)).then(print).hash(&mut hasher);
            }
            *digest =
                Digest { rows: digest.rows + 1, sum: digest.sum.wrapping_add(hasher.finish()) };
            Ok(true)
        })
    }
}
