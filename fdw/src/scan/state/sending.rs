//! How a scan's statement is sent: as a transaction of its own, or as a portal within the session's.
#![allow(unsafe_code)]

use cluster::txn::SnapshotName;
use pg::Error;
use pgrx::pg_sys;

use super::ScanState;
use crate::scan::rescans::may_be_rescanned;
use crate::scan::run::{FIRST_ROWS, Run};
use crate::session::{self, Autocommit, Request, Target};
use crate::transport::RowBuffer;

impl ScanState {
    /// Whether the statement can run in remote autocommit, and if so, whether it reads or writes.
    pub(super) unsafe fn autocommit_kind(
        &self,
        node: *mut pg_sys::ForeignScanState,
    ) -> Option<Autocommit> {
        // SAFETY: `node` is the running scan that owns this state.
        unsafe {
            if self.writes {
                return is_all(node).then_some(Autocommit::Write);
            }
            // A result with more rows would be requested twice, which costs more than BEGIN and COMMIT.
            let plan = (*node).ss.ps.plan;
            let is_short = (*plan).plan_rows <= f64::from(FIRST_ROWS);
            let reads = is_short && !self.may_lock && !self.is_async;
            let statement = (*node).ss.ps.state;
            // All requests of the statement to that node must see the same snapshot.
            let is_all = || {
                self.snapshot.as_ref().is_none_or(|snapshot| !snapshot.is_shared())
                    && !may_be_rescanned((*statement).es_plannedstmt, (*plan).plan_node_id)
            };
            (reads && session::reads_alone(statement) && is_all()).then_some(Autocommit::Read)
        }
    }

    /// Runs the statement in remote autocommit, in one round trip; `None` if it needs a remote transaction.
    pub(super) fn run_autocommit(&self, autocommit: Autocommit) -> Result<Option<Run>, Error> {
        let target = self.target()?;
        // A foreign table of a foreign server may be a view over functions that write, which must not outlive a failure
        // here.
        if autocommit == Autocommit::Read && !matches!(target, Target::Node(_)) {
            return Ok(None);
        }
        let slot = session::acquire(target)?;
        let max_rows = match autocommit {
            Autocommit::Read => self.first_rows(),
            Autocommit::Write => 0,
        };
        self.effort.begin_to_wait();
        let Some(reply) = slot.run_autocommit(&self.request("", max_rows), autocommit)? else {
            return Ok(None);
        };
        self.effort.received(reply.rows.len());
        Ok(Some(Run {
            slot,
            // This matches no open transaction.
            owner: (0, 0),
            portal: String::new(),
            style: self.statement.style(),
            bound: None,
            pending: None,
            waiting: None,
            affected: reply.affected(),
            effort: self.effort.clone(),
            chunk: reply.rows,
            position: 0,
            chunks: 1,
            is_single: false,
            is_exhausted: true,
        }))
    }

    pub(super) fn first_rows(&self) -> i32 {
        if self.fetch_size > 0 { FIRST_ROWS.min(self.fetch_size) } else { FIRST_ROWS }
    }

    pub(super) fn open(&self) -> Result<Run, Error> {
        let (mut run, user) = self.prepare_run()?;
        let first = run.next_size(self.fetch_size);
        let request = self.request(&run.portal, first);
        run.pending = Some(run.slot.enter_for(run.style)?.request(&request, user)?);
        Ok(run)
    }

    /// Has the portal bound without asking for rows, unless it waits for
    /// parameters.
    ///
    /// A portal sees what was there when it was bound. If the scans of a
    /// statement that writes were opened only when they are needed, a later one
    /// would see what the same statement has written meanwhile, and
    /// INSERT … SELECT from the same table would take its own rows in again.
    pub(super) fn bind_ahead(&mut self) -> Result<(), Error> {
        if self.parameters.writers.is_empty() {
            self.run = Some(self.bound_run()?);
        }
        Ok(())
    }

    pub(super) fn bound_run(&self) -> Result<Run, Error> {
        let (mut run, user) = self.prepare_run()?;
        let request = self.request(&run.portal, 0);
        run.bound = Some(run.slot.enter_for(run.style)?.bind(&request, user)?);
        Ok(run)
    }

    pub(super) fn request<'a>(&'a self, portal: &'a str, max_rows: i32) -> Request<'a> {
        Request { statement: &self.statement, parameters: &self.parameters.wire, portal, max_rows }
    }

    /// Prepares a run without sending anything. Also returns the user under whom the session caches statements.
    fn prepare_run(&self) -> Result<(Run, u32), Error> {
        let target = self.target()?;
        session::open_announced()?;
        let slot = session::acquire(target)?;
        let style = self.statement.style();
        let (owner, portal) = {
            let mut session = slot.enter_for(style)?;
            session.holds |= self.may_lock;
            session.wrote |= self.writes;
            // A modification that returns nothing is complete with its first reply.
            let is_brief = self.writes && self.statement.result_formats.is_empty();
            let portal = match &self.snapshot {
                Some(snapshot) if self.changes_as_of_start => {
                    session.new_portal_with(snapshot, SnapshotName::portal_for_change)?
                }
                Some(snapshot) if !is_brief || snapshot.is_shared() => {
                    session.new_portal_with(snapshot, SnapshotName::portal)?
                }
                _ if is_brief => String::new(),
                _ => session.new_portal(),
            };
            if self.writes {
                session.take_snapshots()?;
            }
            ((session.id, session.transaction), portal)
        };
        let user = pg::session::user_id().to_u32();
        let run = Run {
            slot,
            owner,
            portal,
            style,
            bound: None,
            pending: None,
            waiting: None,
            chunk: RowBuffer::default(),
            position: 0,
            chunks: 0,
            is_single: false,
            is_exhausted: false,
            affected: 0,
            effort: self.effort.clone(),
        };
        Ok((run, user))
    }
}

/// Whether this scan, a direct modification, is all that the transaction does.
unsafe fn is_all(node: *mut pg_sys::ForeignScanState) -> bool {
    // SAFETY: `node` is a running direct modification, so it has a result relation.
    unsafe {
        let estate = (*node).ss.ps.state;
        let info = (*node).resultRelInfo;
        let root = (*info).ri_RootResultRelInfo;
        session::is_whole_transaction(estate)
            && (*(*(*estate).es_plannedstmt).planTree).lefttree == (*node).ss.ps.plan
            && (*info).ri_TrigDesc.is_null()
            && (root.is_null() || (*root).ri_TrigDesc.is_null())
    }
}
