//! How a scan's statement is sent: as a transaction of its own, or as a portal within the session's.
#![allow(unsafe_code)]

use cluster::txn::SnapshotName;
use pg::Error;
use pgrx::pg_sys;

use super::ScanState;
use crate::scan::rescans::may_be_rescanned;
use crate::scan::run::{FIRST_ROWS, Run};
use crate::session::{self, Errand, Request, Target};
use crate::transport::RowBuffer;

impl ScanState {
    /// What the statement is if it can be a transaction of its own over there.
    pub(super) unsafe fn errand_of_its_own(
        &self,
        node: *mut pg_sys::ForeignScanState,
    ) -> Option<Errand> {
        // SAFETY: the executor's pointers; the node is running.
        unsafe {
            if self.writes {
                return is_all(node).then_some(Errand::Write);
            }
            // Asked twice costs more than BEGIN and COMMIT.
            let plan = (*node).ss.ps.plan;
            let is_short = (*plan).plan_rows <= f64::from(FIRST_ROWS);
            let reads = is_short && !self.may_lock && !self.is_async;
            let statement = (*node).ss.ps.state;
            // What else the statement asks that node for is to see the same.
            let is_all = || {
                self.snapshot.as_ref().is_none_or(|snapshot| !snapshot.is_shared())
                    && !may_be_rescanned((*statement).es_plannedstmt, (*plan).plan_node_id)
            };
            (reads && session::reads_alone(statement) && is_all()).then_some(Errand::Read)
        }
    }

    /// Runs it as such, in one round trip; `None` if it is to be opened.
    pub(super) fn run_alone(&self, errand: Errand) -> Result<Option<Run>, Error> {
        let target = self.target()?;
        // A foreign table of a user's own server may be a view over functions
        // that write, which must not outlive a failure here.
        if errand == Errand::Read && !matches!(target, Target::Node(_)) {
            return Ok(None);
        }
        let slot = session::acquire(target)?;
        let max_rows = match errand {
            Errand::Read => self.first_rows(),
            Errand::Write => 0,
        };
        self.effort.begin_to_wait();
        let Some(reply) = slot.run_alone(&self.request("", max_rows), errand)? else {
            return Ok(None);
        };
        self.effort.received(reply.rows.len());
        Ok(Some(Run {
            slot,
            // Of no transaction that could still be there.
            owner: (0, 0),
            portal: String::new(),
            look: self.statement.look(),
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
        run.pending = Some(run.slot.enter_for(run.look)?.request(&request, user)?);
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
        run.bound = Some(run.slot.enter_for(run.look)?.bind(&request, user)?);
        Ok(run)
    }

    pub(super) fn request<'a>(&'a self, portal: &'a str, max_rows: i32) -> Request<'a> {
        Request { statement: &self.statement, parameters: &self.parameters.wire, portal, max_rows }
    }

    /// A run of which nothing has been sent yet, and whom the session keeps
    /// statements for.
    fn prepare_run(&self) -> Result<(Run, u32), Error> {
        let target = self.target()?;
        session::open_announced()?;
        let slot = session::acquire(target)?;
        let look = self.statement.look();
        let (owner, portal) = {
            let mut session = slot.enter_for(look)?;
            session.holds |= self.may_lock;
            session.wrote |= self.writes;
            // One that returns nothing is through with its first answer.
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
        // SAFETY: guarded; reads the current user.
        let user = unsafe { pg_sys::GetUserId() }.to_u32();
        let run = Run {
            slot,
            owner,
            portal,
            look,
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
    // SAFETY: the executor's pointers; a ModifyTable's plan, once its tag says so.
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
