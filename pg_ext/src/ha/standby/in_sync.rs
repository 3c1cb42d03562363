//! The primary's side: makes commits wait for its *followers*, which are its standby and its replica nodes, and records
//! in the metadata log which of them are in sync.

use std::ffi::CString;
use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::metadata::{
    LogVersion, MetadataCommand, Outcome, ReplicaCommand, ReplicaNodes, Standby, StandbyCommand,
};
use cluster::standby_sync::{Step, is_standby_wanted, may_be_leased};
use cluster::supervisor::{Lease, Listed, Precaution, Supervisor};
use fdw::Phase;
use pg::transaction::in_transaction;
use pg::{Report, compat, query, wal};
use pgrx::prelude::*;
use raft::{RaftError, Request, Response};

use crate::ha::replicas::{self, name_of, replica_node_of};
use crate::node::identity::my_identity_if_any;
use crate::node::session_kind::NODE_ROLE;
use crate::node::worker::LastError;
use crate::node::{incarnation, log_client, outages, serving, unconfirmed_commits};
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::query::RemoteQuery;
use crate::timeouts::{
    FOLLOWER_CHECK_INTERVAL, FOLLOWER_IDLE_CHECK_INTERVAL, REPLACED_SERVER_FENCE_DURATION,
    STANDBY_PROBE_TIMEOUT, STANDBY_VERSION_CHECK_INTERVAL,
};
use crate::transfer;

/// The state that is kept between two checks of this node's followers.
pub struct FollowerMonitor {
    last_check: Option<Instant>,
    interval: Duration,
    last_error: LastError,
    was_member: bool,
    supervisor: Supervisor,
    /// The origin of the supervisor's time.
    begun: Instant,
    /// What the standby's library can read of the log, and when it was asked.
    reads: LogVersion,
    asked: Option<Instant>,
}

impl Default for FollowerMonitor {
    fn default() -> Self {
        FollowerMonitor {
            last_check: None,
            interval: FOLLOWER_IDLE_CHECK_INTERVAL,
            last_error: LastError::default(),
            was_member: false,
            supervisor: Supervisor::default(),
            begun: Instant::now(),
            reads: LogVersion::default(),
            asked: None,
        }
    }
}

/// What the log knows of this node's followers.
struct Known {
    /// Whether this node is sure that it is not marked down.
    is_active: bool,
    standby: Option<Standby>,
    replica_nodes: ReplicaNodes,
    /// The names of the streams to replica nodes, and whether commits should wait for each.
    streams: Vec<(String, bool)>,
}

impl Known {
    /// Each follower's name, whether commits should wait for it, and whether the log has it as in sync.
    fn followers(&self) -> Vec<(&str, bool, bool)> {
        let standby = self.standby.iter().map(|it| {
            (it.name.as_str(), is_standby_wanted(it.is_in_sync, self.is_active), it.is_in_sync)
        });
        let is_in_sync = |name: &str| {
            replica_node_of(name).is_some_and(|it| self.replica_nodes.in_sync.contains(&it))
        };
        let streams = self.streams.iter();
        let streams =
            streams.map(|(name, is_wanted)| (name.as_str(), *is_wanted, is_in_sync(name)));
        standby.chain(streams).collect()
    }
}

impl FollowerMonitor {
    /// Checks the followers if that is due, and returns the time until the next check.
    pub fn supervise(&mut self) -> Duration {
        // The clock is read only once, since it advances between two reads.
        let waited = self.last_check.map(|last_check| last_check.elapsed());
        if let Some(rest) = waited.and_then(|waited| self.interval.checked_sub(waited))
            && !rest.is_zero()
        {
            return rest;
        }
        let begun = *self.last_check.insert(Instant::now());
        let done = in_transaction(|| self.check_followers());
        let has_followers = self.last_error.note("could not look after this node's standby", done);
        if let Some(has_followers) = has_followers {
            self.interval =
                if has_followers { FOLLOWER_CHECK_INTERVAL } else { FOLLOWER_IDLE_CHECK_INTERVAL };
        }
        self.interval.saturating_sub(begun.elapsed())
    }

    /// Checks the followers and takes the next step. Returns whether there are any.
    fn check_followers(&mut self) -> Result<bool, Report> {
        let Some(identity) = my_identity_if_any()? else {
            // On a server that has not just left a cluster, `synchronous_standby_names` is its owner's.
            if self.was_member {
                release_followers()?;
            }
            self.was_member = false;
            return Ok(false);
        };
        self.was_member = true;
        let was_cut_off = self.supervisor.is_cut_off();
        self.check_lease();
        pg::failpoint::reach(format_args!("followers-of-{}", identity.node_id));
        // No commit of the cluster's rows may be left waiting: it would be acknowledged, though the cluster lacks it.
        if (was_cut_off || !serving::is_confirmed()) && is_removed()? {
            return release_followers().map(|()| false);
        }
        let Some(known) = known(identity.node_id)? else { return Ok(false) };
        if self.check_lease() == Precaution::Hold {
            return Ok(true);
        }
        let followers = known.followers();
        serving::note_standby(!followers.is_empty());
        if !followers.is_empty() && unconfirmed_commits::may_lack_commits() {
            // Followers confirm their position only when they receive something.
            transfer::flush_wal();
        }
        let names = unconfirmed_commits::standby_names();
        // Only flushed WAL is sent.
        let written = wal::flush_position();
        let listed = followers.iter().copied().map(with_stream).collect::<Result<Vec<_>, _>>()?;
        let mut seen = self.supervisor.observe(&listed, written, self.begun.elapsed());
        for follower in &mut seen {
            if let Some(replica_node) = replica_node_of(follower.name) {
                follower.is_leased =
                    replicas::watch_lease(replica_node, may_be_leased(&names, follower));
            }
        }
        if let Some(standby) = &known.standby
            && seen.first().is_some_and(|standby| standby.flushed.is_some())
        {
            self.poll_version(standby);
            seen[0].has_news = self.reads > standby.reads;
        }
        let step = self.supervisor.next_step(&names, &seen);
        serving::note_follower_in_sync(
            seen.iter().any(|it| it.is_in_sync) || matches!(step, Step::Note(_, true)),
        );
        match step {
            Step::Wait => {}
            Step::SetNames(names) => set_names(names.as_deref())?,
            Step::Disconnect(name) => disconnect(&name)?,
            Step::Note(name, is_in_sync) => {
                let standby = known.standby.as_ref().filter(|it| it.name == name && !it.is_in_sync);
                if let Some(standby) = standby.filter(|_| is_in_sync) {
                    check_has_received(standby, seen[0].flushed.unwrap_or(written))?;
                }
                self.note(&known, &name, is_in_sync)?;
            }
        }
        Ok(!followers.is_empty())
    }

    /// Terminates the clients if this node may have been failed over since the last call.
    fn check_lease(&mut self) -> Precaution {
        let precaution = self.supervisor.check_lease(match serving::cut_off_since() {
            Some(expiry) => Lease::MayBeFailedOver(expiry),
            None if serving::has_lost_lease() && serving::has_standby() => Lease::Lost,
            None => Lease::Held,
        });
        if precaution == Precaution::TerminateClients {
            log!("shardman: this node may be failed over, so its clients are disconnected");
            end_clients(false);
        }
        precaution
    }

    /// Asks a standby that may have an earlier version than this server what it has now. One that
    /// does not answer is asked again later.
    fn poll_version(&mut self, standby: &Standby) {
        self.reads = self.reads.max(standby.reads);
        if self.reads >= LogVersion::OURS
            || self.asked.is_some_and(|at| at.elapsed() < STANDBY_VERSION_CHECK_INTERVAL)
        {
            return;
        }
        self.asked = Some(Instant::now());
        let sql = "SELECT library FROM shardman.version_info()";
        if let Ok(release) = connect(standby).and_then(|mut it| it.ask(sql)?.one::<String>()) {
            self.reads = LogVersion::of_release(&release);
        }
    }

    fn note(&mut self, known: &Known, name: &str, is_in_sync: bool) -> Result<(), Report> {
        let Some(identity) = my_identity_if_any()? else { return Ok(()) };
        let (node, incarnation) = (identity.node_id, incarnation::current_incarnation());
        let noted = known.standby.as_ref().map_or(0, |standby| standby.note);
        let note = self.supervisor.begin_note(noted.max(known.replica_nodes.note));
        let reads = self.reads;
        let is_standby = known.standby.as_ref().is_some_and(|standby| standby.name == name);
        let command = match replica_node_of(name).filter(|_| !is_standby) {
            Some(replica_node) => {
                let mut in_sync = known.replica_nodes.in_sync.clone();
                match is_in_sync {
                    true => in_sync.insert(replica_node),
                    false => in_sync.remove(&replica_node),
                };
                MetadataCommand::Replicas {
                    node,
                    command: ReplicaCommand::NoteSync { incarnation, in_sync, note },
                }
            }
            None => {
                let name = name.to_owned();
                let command =
                    StandbyCommand::NoteSync { incarnation, name, is_in_sync, note, reads };
                MetadataCommand::Standby { node, command }
            }
        };
        // A node that is cut off gets no answer, and has to terminate its clients in time.
        let may_wait = || self.supervisor.is_cut_off() || !serving::may_be_failed_over();
        match log_client::propose_while(command, may_wait)? {
            Response::Proposed { outcome: Outcome::Applied, .. } => {
                self.supervisor.end_note();
                let how = if is_in_sync { "is in sync" } else { "is not in sync any more" };
                log!("shardman: \"{name}\", which follows this node, {how}");
            }
            Response::Proposed { outcome: Outcome::Refused(refusal), .. } => {
                self.supervisor.end_note();
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                    refusal.to_string(),
                ));
            }
            _ => {}
        }
        Ok(())
    }
}

/// Whether the other nodes refuse this server because its node was removed.
fn is_removed() -> Result<bool, Report> {
    Ok(matches!(log_client::try_ask(&Request::Standbys)?, Err(RaftError::Removed { .. })))
}

/// Has commits stop waiting for followers, which confirm nothing to a server that is no member.
fn release_followers() -> Result<(), Report> {
    serving::note_standby(false);
    serving::note_follower_in_sync(false);
    if unconfirmed_commits::are_named_by_supervisor() { set_names(None) } else { Ok(()) }
}

/// Reads this node's followers; `None` while this server has not been recognised, or if it has been replaced.
fn known(me: NodeId) -> Result<Option<Known>, Report> {
    let standbys = match log_client::try_ask(&Request::Standbys)? {
        Ok(Response::Standbys(standbys)) => standbys,
        Err(RaftError::EarlierIncarnation { .. } | RaftError::Copy { .. }) => {
            // This is permanent: commits keep waiting for the former standby, which confirms none.
            serving::fence_clients(REPLACED_SERVER_FENCE_DURATION);
            return end_waiting_clients().map(|()| None);
        }
        _ => return Ok(None),
    };
    let replica_nodes = match log_client::try_ask(&Request::ReplicaNodes)? {
        Ok(Response::ReplicaNodes(replica_nodes)) => replica_nodes,
        _ => return Ok(None),
    };
    let standby = standbys.into_iter().find(|(node, ..)| *node == me).map(|(.., it)| it);
    let replica_nodes = replica_nodes.into_iter().find(|(node, ..)| *node == me).map(|(.., it)| it);
    // Read before the streams: a cutover may commit in between, and gives an expected stream its partition.
    let mut wanted = replicas::expected_replica_nodes()?;
    let (replica_nodes, mut streams) = (replica_nodes.unwrap_or_default(), replicas::streams()?);
    if streams.iter().any(|(_, is_wanted)| !is_wanted) {
        // Read after the streams, for a cutover that takes the last partition away.
        let in_sync: Vec<_> = replica_nodes.in_sync.iter().copied().collect();
        wanted.extend(replicas::decision_followers(&in_sync)?);
    }
    for (name, is_wanted) in &mut streams {
        *is_wanted |= replica_node_of(name).is_some_and(|node| wanted.contains(&node));
    }
    for replica_node in &replica_nodes.in_sync {
        if !streams.iter().any(|(name, _)| replica_node_of(name) == Some(*replica_node)) {
            // The node's stream is gone, so it must be recorded as out of sync.
            streams.push((name_of(*replica_node, 0), false));
        }
    }
    let is_active = serving::is_confirmed()
        && !serving::has_lost_lease()
        && outages::latest(me).phase == Phase::Over;
    Ok(Some(Known { is_active, standby, replica_nodes, streams }))
}

/// Adds the state of replication to a follower, which has none unless exactly one server of its name is streaming.
fn with_stream((name, is_wanted, is_in_sync): (&str, bool, bool)) -> Result<Listed<'_>, Report> {
    let rows = query::select::<(Option<i64>, Option<bool>)>(
        "SELECT (flush_lsn - '0/0'::pg_lsn)::bigint, sync_state = 'sync' FROM pg_stat_replication
         WHERE application_name = $1 AND state = 'streaming'",
        &[name.into()],
    )?;
    let (flushed, is_waited_for) = match rows[..] {
        [(Some(flushed), Some(is_named))] => {
            (Some(flushed as u64), is_named && compat::do_commits_wait())
        }
        _ => (None, false),
    };
    let is_down = replica_node_of(name).is_some_and(|it| outages::latest(it).phase != Phase::Over);
    Ok(Listed { name, is_wanted, is_in_sync, is_down, flushed, is_waited_for })
}

fn disconnect(name: &str) -> Result<(), Report> {
    log!("shardman: disconnecting \"{name}\", for which commits wait although it is not in sync");
    let sql =
        "SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE application_name = $1";
    query::update(sql, &[name.into()])
}

fn connect(standby: &Standby) -> Result<AutonomousConnection, Report> {
    AutonomousConnection::to_server(&standby.connstr, "the standby", STANDBY_PROBE_TIMEOUT)
}

/// Fails unless the registered standby has the WAL that was confirmed in its name, which another server may have, too.
/// One that is ahead of this server has diverged from it, and confirms every commit without having it.
fn check_has_received(standby: &Standby, confirmed: u64) -> Result<(), Report> {
    if confirmed > wal::flush_position() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("standby \"{}\" has WAL that this server has not written", standby.name),
        )
        .hint("Stop the standby, and rebuild it with shardmanctl standby add --replace."));
    }
    let sql = "SELECT greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) - '0/0' >= $1
                      AND EXISTS (SELECT FROM pg_stat_wal_receiver)";
    if connect(standby)?.ask(RemoteQuery::new(sql, &[&confirmed]))?.optional()? == Some(true) {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_DUPLICATE_OBJECT,
        format!("another server receives WAL under the name of standby \"{}\"", standby.name),
    )
    .hint("Stop that server, or give it another application_name in its primary_conninfo."))
}

/// Sets `synchronous_standby_names` as ALTER SYSTEM does; none for its default.
#[allow(unsafe_code)]
fn set_names(names: Option<&str>) -> Result<(), Report> {
    let sql = match names.map(pgrx::spi::quote_literal) {
        Some(names) => format!("ALTER SYSTEM SET synchronous_standby_names TO {names}"),
        None => "ALTER SYSTEM RESET synchronous_standby_names".to_owned(),
    };
    let sql = CString::new(sql).unwrap_or_default();
    // SAFETY: `sql` is one ALTER SYSTEM statement, parsed in this transaction's memory. SIGHUP only causes a reload.
    unsafe {
        let parsed = pg_sys::pg_parse_query(sql.as_ptr());
        let raw: *mut pg_sys::RawStmt = pg_sys::list_nth(parsed, 0).cast();
        pg_sys::AlterSystemSetConfigFile((*raw).stmt.cast());
        libc::kill(pg_sys::PostmasterPid, libc::SIGHUP);
    }
    Ok(())
}

/// Ends the clients that wait for a lock on a replaced server. A statement is refused only after it has locked its
/// tables, and commits and prepared transactions keep their locks here forever.
fn end_waiting_clients() -> Result<(), Report> {
    query::update(
        "SELECT pg_terminate_backend(a.pid) FROM pg_stat_activity AS a JOIN pg_roles AS r ON r.oid = a.usesysid
         WHERE a.backend_type = 'client backend' AND a.wait_event_type = 'Lock' AND NOT r.rolsuper AND r.rolname::text <> $1",
        &[NODE_ROLE.to_string_lossy().into_owned().into()],
    )
}

/// Ends the sessions of other clients, in every database; with `only_writers`, those that are writing or committing.
pub fn end_clients(only_writers: bool) {
    let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
               WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
                 AND (NOT $1 OR backend_xid IS NOT NULL OR wait_event = 'SyncRep')";
    if let Err(report) = query::update(sql, &[only_writers.into()]) {
        warning!("shardman: could not end the sessions of clients: {}", report.message);
    }
}
