//! One pass of the DDL queue over the metadata log.

use std::time::Instant;

use cluster::ddl_log::{DdlCommand, DdlPosition, Settlement};
use cluster::metadata::{MetadataCommand, NodeState, Outcome};
use cluster::{LogIndex, NodeId};
use pg::Report;
use pg::transaction::in_transaction;
use pgrx::prelude::*;
use raft::{DdlView, Request, Response};

use super::{entry, shard_map};
use crate::catalog::{Member, is_installed, registry};
use crate::node::identity::my_identity_if_any;
use crate::node::serving::{self, Serving};
use crate::node::{log_client, worker};
use crate::schema_change::applied;
use crate::schema_change::token::unexpected;
use crate::tables::{references, replicated, row_log, sequence};
use crate::timeouts::{DDL_POSITION_REPORT_INTERVAL, FOLLOWER_FLUSH_TIMEOUT};
use crate::txn::recovery;
use crate::txn::sync_commit::wait::wait_for_followers;

/// How long to wait for a new entry, in milliseconds.
const WATCH_MS: u64 = 1000;
/// The number of applied entries at which this node reports its position to the log without delay.
const REPORT_ENTRIES: u64 = 100;

/// The state that the worker keeps between passes.
#[derive(Default)]
pub struct Queue {
    seen: LogIndex,
    reported_at: Option<Instant>,
    /// Whether `shardman.ddl_failure` is known to be empty. A row may be left from before this worker started.
    has_no_failure: bool,
    /// The position to reach before this node serves; known once a majority has confirmed it.
    needed: Option<DdlPosition>,
}

impl Queue {
    /// Waits for new entries and applies them. Returns false if there is no log.
    pub fn pass(&mut self) -> Result<bool, Report> {
        let Some(identity) = my_identity_if_any()? else {
            // There is no cluster whose schema it could lack.
            serving::note_joining(false);
            serving::set(Serving::Yes);
            return Ok(false);
        };
        let me = identity.node_id;
        let Some(own) = in_transaction(|| own_member(me))? else { return Ok(false) };
        let view = watch(self.seen)?;
        let Some(state) = view.state_of(me) else { return Ok(false) };
        self.seen = view.index;
        serving::note_joining(state == NodeState::Joining);
        if !state.holds_schema() {
            // If this node gets the schema at all, a member sends it as of a certain position.
            serving::set(Serving::Yes);
            return Ok(true);
        }
        if state == NodeState::Down {
            serving::set(Serving::Behind);
            self.needed = None;
        }
        let done = self.catch_up(&own, &view);
        if done.is_err() {
            // The next pass must not wait for a new entry.
            self.seen = LogIndex(0);
        }
        let position = done?;
        self.serve(state, position)?;
        if state == NodeState::Active {
            self.report(me, position, &view)?;
        }
        // A node that was only cut off becomes active again, unless its standby is about to be promoted. On a fenced
        // node prepared rows stay locked until the failover is over; copying would keep the writer locks so long.
        if state == NodeState::Down
            && position >= view.tail.position
            && !serving::has_stepped_down()
            && !log_client::local_metadata()?.is_failing_over(me)
        {
            let command = in_transaction(|| recovery::prepare_return(position))?;
            // The workers of the logs are removing these rows.
            if row_log::has_overruled_rows(me)? {
                return Ok(true);
            }
            shard_map::compare(&own)?;
            let returned = replicated::catch_up(&own, command);
            sequence::discard_all_blocks();
            returned?;
        }
        Ok(true)
    }

    /// Has this node serve managed tables once it has applied what was decided
    /// anywhere before it was started, or before it was active again.
    fn serve(&mut self, state: NodeState, position: DdlPosition) -> Result<(), Report> {
        if serving::serving() == Serving::Yes || state != NodeState::Active {
            return Ok(());
        }
        let needed = match self.needed {
            Some(needed) => needed,
            None => {
                if serving::serving() == Serving::Behind {
                    // The answer may take an election, and statements that wait for it are in no change's way.
                    serving::set(Serving::CaughtUp);
                }
                // What a majority confirms is applied here, so it is in this view.
                log_client::ask(&Request::Confirm)?;
                watch(LogIndex(0))?.tail.position
            }
        };
        self.needed = Some(needed);
        if position >= needed {
            in_transaction(references::restore_triggers)?;
            in_transaction(replicated::restore_triggers)?;
        }
        serving::set(if position >= needed { Serving::Yes } else { Serving::Behind });
        if position < needed {
            // The next pass must not wait for a new entry.
            self.seen = LogIndex(0);
        }
        Ok(())
    }

    fn catch_up(&mut self, own: &Member, view: &DdlView) -> Result<DdlPosition, Report> {
        // The connection is seldom needed, and is not kept: it would outlast a change of this node's address or
        // sslmode.
        let mut session = None;
        let mut position = in_transaction(applied::position)?;
        if serving::serving() != Serving::Yes && position < view.tail.position {
            // Statements that wait have locked what is to be changed here.
            serving::set(Serving::Behind);
        }
        while position < view.tail.position && !worker::is_shutdown_requested() {
            let next = match log_client::ask(&Request::NextDdl { after: position })? {
                Response::NextDdl(next) => next,
                other => return Err(unexpected(format!("{other:?}"))),
            };
            let due = DdlPosition(position.0 + 1);
            let Some((at, accepted)) = next.filter(|(at, _)| *at == due) else {
                let report = too_old(position);
                self.has_no_failure = false;
                in_transaction(|| entry::record_failure(due, &report))?;
                return Err(report);
            };
            match accepted.settlement {
                Settlement::Pending => {
                    if accepted.coordinator == own.id {
                        entry::settle(accepted.entry.token, own.id)?;
                    }
                    break;
                }
                Settlement::Aborted => in_transaction(|| applied::note_position(at))?,
                Settlement::Committed => {
                    let run = entry::run(&mut session, own, at, &accepted.entry);
                    if let Err(report) = run {
                        self.has_no_failure = false;
                        in_transaction(|| entry::record_failure(at, &report))?;
                        return Err(report);
                    }
                }
            }
            position = at;
        }
        if !self.has_no_failure && position >= view.tail.position {
            in_transaction(entry::clear_failure)?;
            self.has_no_failure = true;
        }
        Ok(position)
    }

    /// Reports this node's position to the log, if that is due.
    fn report(&mut self, me: NodeId, position: DdlPosition, view: &DdlView) -> Result<(), Report> {
        let unreported = position.0.saturating_sub(view.applied(me).0);
        let is_due = self.reported_at.is_none_or(|at| at.elapsed() > DDL_POSITION_REPORT_INTERVAL);
        if unreported == 0 || (unreported < REPORT_ENTRIES && !is_due) {
            return Ok(());
        }
        self.reported_at = Some(Instant::now());
        // The log discards the entries then, and a standby that is promoted without the position would need them.
        if !wait_for_followers(FOLLOWER_FLUSH_TIMEOUT)? {
            return Ok(());
        }
        propose(MetadataCommand::Ddl(DdlCommand::NoteApplied { node: me, position }))
    }
}

/// The error for a missing entry. Entries are kept until all members have applied them, so this one has lost data.
fn too_old(position: DdlPosition) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "the data directory of this node is older than changes of the schema that are kept no more",
    )
    .detail(format!("It has those up to number {position}."))
}

/// Appends a command; a refusal is an error.
pub fn propose(command: MetadataCommand) -> Result<(), Report> {
    match log_client::propose_any(command)? {
        Outcome::Refused(refusal) => Err(unexpected(refusal.to_string())),
        _ => Ok(()),
    }
}

fn own_member(me: NodeId) -> Result<Option<Member>, Report> {
    if !is_installed() {
        return Ok(None);
    }
    Ok(registry()?.member(me).cloned())
}

fn watch(after: LogIndex) -> Result<DdlView, Report> {
    match log_client::ask(&Request::WatchDdl { after, limit_ms: WATCH_MS })? {
        Response::Ddl(view) => Ok(view),
        other => Err(unexpected(format!("{other:?}"))),
    }
}
