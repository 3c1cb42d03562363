//! The restart of a SELECT, INSERT, UPDATE, DELETE or MERGE. The caller keeps its pointer to the `QueryDesc`, which is
//! filled again.

use std::ptr::null_mut;

use pgrx::pg_sys::{self, CommandDest, PortalStrategy, QueryDesc};

use super::Restart;
use super::portal::KeptPortal;
use crate::compat::raw;
use crate::lists::list_of;

/// A statement of the executor that may be run again.
#[derive(Clone, Copy)]
pub struct QueryRestart {
    statement: *mut QueryDesc,
    kept: KeptPortal,
    /// The portal's own list of plans.
    plans: *mut pg_sys::List,
    /// A copy of the columns that the client expects; null until the first rollback.
    columns: pg_sys::TupleDesc,
}

impl QueryRestart {
    /// Returns `None` unless the statement is all that the active portal does, and has not run yet.
    ///
    /// # Safety
    /// `statement` is valid.
    pub unsafe fn of(statement: *mut QueryDesc) -> Option<QueryRestart> {
        // SAFETY: the portal that was found is active.
        unsafe {
            let kept = KeptPortal::of((*statement).plannedstmt)?;
            let plans = (*kept.portal).stmts;
            let restart = QueryRestart { statement, kept, plans, columns: null_mut() };
            // The receiver of a write does not tell a client's named portal from a function's cursor.
            let may_be_clients = !restart.is_named() || !restart.runs_at_once();
            (may_be_clients && !(*statement).already_executed).then_some(restart)
        }
    }

    /// Whether `ExecutorRun` follows `ExecutorStart` directly, and `ExecutorFinish` follows it. The portal of a SELECT
    /// reads the started plan in between, and may be run in parts.
    ///
    /// # Safety
    /// The portal is still active.
    pub unsafe fn runs_at_once(&self) -> bool {
        // SAFETY: an active portal is valid.
        unsafe { (*self.kept.portal).strategy != PortalStrategy::PORTAL_ONE_SELECT }
    }

    /// SAFETY: the portal is still active.
    unsafe fn is_named(&self) -> bool {
        // SAFETY: the name of a portal is a C string.
        unsafe { *(*self.kept.portal).name != 0 }
    }

    /// Plans the statement again and starts its executor. Returns false if it has become another kind of statement, or
    /// has other columns.
    ///
    /// # Safety
    /// [`Restart::roll_back`] was called, and the caller is a frame without destructors.
    pub unsafe fn start(self) -> bool {
        // SAFETY: the portal is active. The snapshot that stays pushed replaces the one that the portal's code will pop.
        unsafe {
            let (portal, statement) = (self.kept.portal, self.statement);
            let Some(plan) = self.kept.plan((*statement).operation) else { return false };
            (*statement).plannedstmt = plan;
            // A cursor is recognised by its portal's plan. `PortalRunMulti` is walking the list of other portals.
            if !self.runs_at_once() {
                (*portal).stmts = list_of([plan]);
            }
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
}

impl Restart for QueryRestart {
    unsafe fn is_unnoticed(&self) -> bool {
        // SAFETY: the executor's state is null or still there. Other kinds of portals store their rows first.
        unsafe {
            let statement = &*self.statement;
            let has_sent_rows = !self.runs_at_once()
                && statement.estate.as_ref().is_some_and(|it| it.es_processed > 0);
            // A cursor runs within another statement, which a rollback would end.
            let is_cursor =
                self.is_named() && (*statement.dest).mydest != CommandDest::DestRemoteExecute;
            !has_sent_rows && !is_cursor && self.kept.is_alone_in_transaction()
        }
    }

    unsafe fn roll_back(&mut self) {
        // SAFETY: the portal is active, and nothing of it points into the memory that is freed.
        unsafe {
            let (portal, statement) = (self.kept.portal, self.statement);
            if self.columns.is_null() && !(*portal).tupDesc.is_null() {
                self.columns = pg_sys::CreateTupleDescCopy((*portal).tupDesc);
            }
            if !self.runs_at_once() {
                ((*portal).tupDesc, (*portal).stmts) = (self.columns, self.plans);
            }
            let of_plan = self.kept.memory;
            self.kept.roll_back(|| {
                if let Some(estate) = (*statement).estate.as_ref() {
                    pg_sys::MemoryContextDelete(estate.es_query_cxt);
                }
                if !of_plan.is_null() {
                    pg_sys::MemoryContextDelete(of_plan);
                }
            });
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
        }
    }
}
