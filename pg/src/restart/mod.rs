//! Runs a client's statement again in a new transaction, without the client's knowledge.
//!
//! A procedure may end its transaction while its portal is active, and `PortalRun` allows for that. This module does the
//! same from within `ExecutorRun`. The rollback is a real one, so it releases all locks and undoes whatever the
//! statement has done. The caller keeps its pointer to the `QueryDesc`, which is filled again.
//!
//! Everything here is a frame without destructors.
#![allow(unsafe_code)]

use std::ptr::{from_ref, null_mut};

use cee_scape::call_with_sigsetjmp;
use pgrx::pg_sys::{self, CommandDest, ErrorData, PortalStrategy, Query, QueryDesc};

use crate::compat::raw;
use crate::lists::cells;
use crate::{Report, transaction};

/// Runs `work` as PG_TRY does. If it raises an error for which `is_wanted` is true, returns a copy in the active
/// portal's memory; the caller has to roll the transaction back or to raise it again. Other errors pass unchanged.
///
/// # Safety
/// A portal is active, and both functions and the caller are frames without destructors.
pub unsafe fn catch_error(
    work: impl FnOnce() + Copy,
    is_wanted: impl FnOnce(&ErrorData) -> bool + Copy,
) -> Option<*mut ErrorData> {
    // SAFETY: the jump buffer outlives `work`, and both stacks are restored on either path.
    unsafe {
        let stacks = (pg_sys::PG_exception_stack, pg_sys::error_context_stack);
        let memory = (*pg_sys::ActivePortal).portalContext;
        let has_failed = call_with_sigsetjmp(false, |buffer| {
            pg_sys::PG_exception_stack = from_ref(buffer).cast_mut().cast();
            work();
            0
        }) != 0;
        (pg_sys::PG_exception_stack, pg_sys::error_context_stack) = stacks;
        if !has_failed {
            return None;
        }
        let outer = pg_sys::MemoryContextSwitchTo(memory);
        let error = raw::CopyErrorData();
        if !is_wanted(&*error) {
            pg_sys::CurrentMemoryContext = outer;
            raw::pg_re_throw();
        }
        pg_sys::FlushErrorState();
        Some(error)
    }
}

/// A statement that may be run again.
#[derive(Clone, Copy)]
pub struct Restart {
    statement: *mut QueryDesc,
    portal: pg_sys::Portal,
    /// The statement's place in the portal's text.
    location: i32,
    /// A copy of the columns that the client expects; null until the first rollback.
    columns: pg_sys::TupleDesc,
    /// The memory of the latest plan; null while that is the portal's own.
    memory: pg_sys::MemoryContext,
}

impl Restart {
    /// Returns `None` unless the statement is all that the client's unnamed portal does, and has not run yet.
    ///
    /// # Safety
    /// `statement` is valid.
    pub unsafe fn of(statement: *mut QueryDesc) -> Option<Restart> {
        // SAFETY: `ActivePortal` is null or a valid portal, whose `stmts` are PlannedStmts.
        unsafe {
            let portal = pg_sys::ActivePortal;
            let (it, plan) = (portal.as_ref()?, (*statement).plannedstmt);
            let is_alone = *it.name == 0
                && cells::<pg_sys::PlannedStmt>(it.stmts).eq([plan])
                && !(*statement).already_executed;
            let (location, columns, memory) = ((*plan).stmt_location, null_mut(), null_mut());
            is_alone.then_some(Restart { statement, portal, location, columns, memory })
        }
    }

    /// Whether `ExecutorRun` follows `ExecutorStart` directly. The portal of a SELECT reads the started plan in between.
    ///
    /// # Safety
    /// The portal is still active.
    pub unsafe fn runs_at_once(&self) -> bool {
        // SAFETY: an active portal is valid.
        unsafe { (*self.portal).strategy != PortalStrategy::PORTAL_ONE_SELECT }
    }

    /// Whether the client would not notice a rollback: it has no row of the statement, and no other open portal.
    ///
    /// # Safety
    /// The statement has failed within [`catch_error`].
    pub unsafe fn is_unnoticed(&self) -> bool {
        // SAFETY: the executor's state is null or still there. Other kinds of portals store their rows first.
        unsafe {
            let has_sent_rows = (*self.portal).strategy == PortalStrategy::PORTAL_ONE_SELECT
                && (*self.statement).estate.as_ref().is_some_and(|it| it.es_processed > 0);
            !has_sent_rows && transaction::nest_level() == 1 && pg_sys::ThereAreNoReadyPortals()
        }
    }

    /// Rolls the transaction back, and begins one of the same kind that has no snapshot and no lock.
    ///
    /// # Safety
    /// [`Self::is_unnoticed`] is true, and the transaction has done nothing before this statement.
    pub unsafe fn roll_back(&mut self) {
        // SAFETY: PostgreSQL skips a portal without a subtransaction as a held cursor, so its memory and its plan stay.
        // What belonged to its resource owner is forgotten here.
        unsafe {
            let (portal, statement) = (self.portal, self.statement);
            if self.columns.is_null() && !(*portal).tupDesc.is_null() {
                self.columns = pg_sys::CreateTupleDescCopy((*portal).tupDesc);
            }
            if (*portal).strategy == PortalStrategy::PORTAL_ONE_SELECT {
                (*portal).tupDesc = self.columns;
            }
            ((*portal).resowner, (*portal).holdSnapshot) = (null_mut(), null_mut());
            (*portal).createSubid = 0;
            begin_again();
            (*portal).createSubid = transaction::subtransaction_id();
            let owner = pg_sys::CurTransactionResourceOwner;
            (*portal).resowner = pg_sys::ResourceOwnerCreate(owner, c"Portal".as_ptr());
            pg_sys::CurrentResourceOwner = (*portal).resowner;
            pg_sys::CurrentMemoryContext = (*portal).portalContext;

            if let Some(estate) = (*statement).estate.as_ref() {
                pg_sys::MemoryContextDelete(estate.es_query_cxt);
            }
            if !self.memory.is_null() {
                pg_sys::MemoryContextDelete(std::mem::replace(&mut self.memory, null_mut()));
            }
            if !(*portal).holdStore.is_null() {
                pg_sys::tuplestore_clear((*portal).holdStore);
            }
            // The simple protocol describes the columns when the executor starts to run, and must do so only once.
            if (*statement).already_executed
                && (*(*statement).dest).mydest == CommandDest::DestRemote
            {
                (*statement).dest = pg_sys::CreateDestReceiver(CommandDest::DestRemoteExecute);
                raw::SetRemoteDestReceiverParams((*statement).dest, portal);
            }
            *statement = QueryDesc {
                operation: (*statement).operation,
                sourceText: (*statement).sourceText,
                dest: (*statement).dest,
                params: (*statement).params,
                ..Default::default()
            };
            self.memory = pg_sys::AllocSetContextCreateInternal(
                (*portal).portalContext,
                c"shardman restarted statement".as_ptr(),
                pg_sys::ALLOCSET_DEFAULT_MINSIZE as usize,
                pg_sys::ALLOCSET_DEFAULT_INITSIZE as usize,
                pg_sys::ALLOCSET_DEFAULT_MAXSIZE as usize,
            );
        }
    }

    /// Analyses and plans the statement again, since its tables may have changed while it held no lock, and starts its
    /// executor. Returns false if `may_repeat` refuses the rewritten query, or if it has become another kind of
    /// statement.
    ///
    /// # Safety
    /// [`Self::roll_back`] was called, and the caller is a frame without destructors.
    pub unsafe fn start(self, may_repeat: unsafe fn(*mut Query) -> Result<bool, Report>) -> bool {
        // SAFETY: the text and the parameters live as long as the portal. The snapshot that stays pushed replaces the
        // one that the portal's code will pop.
        unsafe {
            let (portal, statement) = (self.portal, self.statement);
            let (text, parameters) = ((*statement).sourceText, (*statement).params);
            pg_sys::CurrentMemoryContext = self.memory;
            raw::PushActiveSnapshot(raw::GetTransactionSnapshot());
            let Some(query) = self.analyze() else { return false };
            if !crate::callback(|| Ok(may_repeat(query)?)) {
                return false;
            }
            let options = pg_sys::CURSOR_OPT_PARALLEL_OK as i32;
            (*statement).plannedstmt = raw::pg_plan_query(query, text, options, parameters);
            pg_sys::PopActiveSnapshot();
            raw::PushActiveSnapshot(raw::GetTransactionSnapshot());
            (*statement).snapshot = pg_sys::RegisterSnapshot(pg_sys::GetActiveSnapshot());
            if !(*portal).holdStore.is_null() {
                (*portal).holdSnapshot = pg_sys::RegisterSnapshot(raw::GetTransactionSnapshot());
            }
            raw::ExecutorStart(statement, 0);
            pg_sys::CurrentMemoryContext = (*portal).portalContext;
            (*portal).tupDesc.is_null()
                || pg_sys::equalTupleDescs(self.columns, (*statement).tupDesc)
        }
    }

    /// SAFETY: as for [`Self::start`], and a snapshot is active.
    unsafe fn analyze(self) -> Option<*mut Query> {
        // SAFETY: the parser returns RawStmts and the rewriter queries. The parameters of a Bind message are an array.
        unsafe {
            let text = (*self.statement).sourceText;
            let mut parsed = cells::<pg_sys::RawStmt>(raw::pg_parse_query(text));
            let parsed = parsed.find(|it| (**it).stmt_location == self.location)?;
            let parameters = (*self.statement).params;
            let count = parameters.as_ref().map_or(0, |it| it.numParams);
            let types: *mut pg_sys::Oid =
                pg_sys::palloc(count as usize * size_of::<pg_sys::Oid>()).cast();
            for at in 0..count as usize {
                *types.add(at) = (*(*parameters).params.as_ptr().add(at)).ptype;
            }
            let queries =
                raw::pg_analyze_and_rewrite_fixedparams(parsed, text, types, count, null_mut());
            let mut queries = cells::<Query>(queries);
            let query =
                queries.next().filter(|it| (**it).commandType == (*self.statement).operation);
            query.filter(|_| queries.next().is_none())
        }
    }
}

/// Aborts the transaction, and begins one in the same kind of block, with the same characteristics.
///
/// SAFETY: the transaction is in progress, without a subtransaction.
unsafe fn begin_again() {
    // SAFETY: these are the calls of the main loop for an error, and for ROLLBACK and BEGIN.
    unsafe {
        let characteristics = (pg_sys::XactIsoLevel, pg_sys::XactReadOnly, pg_sys::XactDeferrable);
        let is_in_block = transaction::is_in_block();
        raw::AbortCurrentTransaction();
        // An implicit block has ended with the abort.
        let is_explicit = transaction::has_failed();
        if is_explicit {
            pg_sys::UserAbortTransactionBlock(false);
            raw::CommitTransactionCommand();
        }
        raw::StartTransactionCommand();
        if is_explicit {
            pg_sys::BeginTransactionBlock();
            raw::CommitTransactionCommand();
        } else if is_in_block {
            pg_sys::BeginImplicitTransactionBlock();
        }
        (pg_sys::XactIsoLevel, pg_sys::XactReadOnly, pg_sys::XactDeferrable) = characteristics;
    }
}
