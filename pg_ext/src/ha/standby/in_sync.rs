//! The side of the node's server: commits wait for its standby and for nodes with replicas of its
//! partitions, and the log knows whether they do.
#![allow(unsafe_code)]

use std::collections::HashMap;
use std::ffi::CString;
use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::metadata::{
    LogVersion, MetadataCommand, Outcome, ReplicaCommand, ReplicaNodes, Standby, StandbyCommand,
};
use cluster::standby_sync::{Follower, Seen, Step, may_be_leased, next_step};
use pg::strings::text_of;
use pg::transaction::in_transaction;
use pg::{Report, compat};
use pgrx::prelude::*;
use raft::{RaftError, Request, Response};

use crate::ha::replicas::{self, holder_of, name_of};
use crate::node::identity::my_identity_if_any;
use crate::node::worker::LastError;
use crate::node::{incarnation, log_client, serving, unconfirmed_commits};
use crate::rpc::autonomous::AutonomousConnection;
use crate::transfer;

/// Between two looks if the node has a standby, and if it has none.
const INTERVAL: Duration = Duration::from_millis(250);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Between two questions for the standby's version, and for the answer: commits may wait meanwhile.
const ASKED_EVERY: Duration = Duration::from_secs(10);
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);
/// Longer than between two looks.
const FENCE_DURATION: Duration = Duration::from_secs(10);

/// What one look leaves to the next.
pub struct Watch {
    looked: Option<Instant>,
    interval: Duration,
    last_error: LastError,
    /// Whether the node could have lost its place at the last look.
    is_cut_off: bool,
    /// Where the WAL ended at the last look.
    written: u64,
    seen: HashMap<String, SeenBefore>,
    last_note: u64,
    is_note_open: bool,
    /// What the standby's library can read of the log, and when it was asked.
    reads: LogVersion,
    asked: Option<Instant>,
}

/// Of one follower.
struct SeenBefore {
    waits_since: Option<u64>,
    /// When it last had all that had been written at the look before.
    confirmed: Instant,
}

impl Default for Watch {
    fn default() -> Self {
        Watch {
            looked: None,
            interval: IDLE_INTERVAL,
            last_error: LastError::default(),
            is_cut_off: false,
            written: 0,
            seen: HashMap::new(),
            last_note: 0,
            // An earlier process may have sent one.
            is_note_open: true,
            reads: LogVersion::default(),
            asked: None,
        }
    }
}

/// What the log knows of this node's followers.
struct Known {
    standby: Option<Standby>,
    holders: ReplicaNodes,
    /// The names of the streams to them, and whether they bring rows of partitions.
    streams: Vec<(String, bool)>,
}

impl Known {
    /// Names, whether commits are to wait for them, and whether the log calls them in sync.
    fn followers(&self) -> Vec<(&str, bool, bool)> {
        let standby = self.standby.iter();
        let standby = standby.map(|standby| (standby.name.as_str(), true, standby.is_in_sync));
        let is_in_sync =
            |name: &str| holder_of(name).is_some_and(|it| self.holders.in_sync.contains(&it));
        let streams = self.streams.iter();
        let streams =
            streams.map(|(name, is_wanted)| (name.as_str(), *is_wanted, is_in_sync(name)));
        standby.chain(streams).collect()
    }
}

/// How PostgreSQL replicates to a follower.
struct Stream {
    flushed: u64,
    is_waited_for: bool,
}

impl Watch {
    /// Does what is due, and says when something may be due again.
    pub fn look_after(&mut self) -> Duration {
        // Asked once: time goes on between two looks at it.
        let waited = self.looked.map(|looked| looked.elapsed());
        if let Some(rest) = waited.and_then(|waited| self.interval.checked_sub(waited))
            && !rest.is_zero()
        {
            return rest;
        }
        self.looked = Some(Instant::now());
        let done = in_transaction(|| self.look());
        let has_followers = self.last_error.note("could not look after this node's standby", done);
        if let Some(has_followers) = has_followers {
            self.interval = if has_followers { INTERVAL } else { IDLE_INTERVAL };
        }
        self.interval
    }

    /// Whether the node has followers.
    fn look(&mut self) -> Result<bool, Report> {
        let Some(identity) = my_identity_if_any()? else {
            serving::note_follower_in_sync(false);
            return Ok(false);
        };
        let was_cut_off = std::mem::replace(&mut self.is_cut_off, serving::is_cut_off());
        if self.is_cut_off && !was_cut_off {
            // What clients read here could be outdated.
            log!("shardman: others may get this node's place: clients are shut out");
            end_clients();
        }
        let Some(known) = known(identity.node_id)? else { return Ok(false) };
        let followers = known.followers();
        serving::note_standby(!followers.is_empty());
        if !followers.is_empty() && unconfirmed_commits::may_lack_commits() {
            // Followers confirm their position only when they receive something.
            transfer::flush_all();
        }
        // SAFETY: the setting's value, copied at once.
        let names = unsafe { text_of(pg_sys::SyncRepStandbyNames) };
        // SAFETY: reads shared memory. What is not on disk here is not sent.
        let written = unsafe { pg_sys::GetFlushRecPtr(std::ptr::null_mut()) };
        let mut seen = Vec::with_capacity(followers.len());
        self.seen.retain(|name, _| followers.iter().any(|(it, ..)| it == name));
        for follower in &followers {
            let mut follower = self.see(*follower, written)?;
            if let Some(holder) = holder_of(follower.name) {
                follower.is_leased =
                    replicas::watch_lease(holder, may_be_leased(&names, &follower));
            }
            seen.push(follower);
        }
        self.written = written;
        if let Some(standby) = &known.standby
            && seen.first().is_some_and(|standby| standby.flushed.is_some())
        {
            self.note_version(standby);
            seen[0].has_news = self.reads > standby.reads;
        }
        let is_note_open = self.is_note_open;
        let step = next_step(&Seen { names: &names, written, is_note_open, followers: &seen });
        serving::note_follower_in_sync(
            seen.iter().any(|it| it.is_in_sync) || matches!(step, Step::Note(_, true)),
        );
        match step {
            Step::Wait => {}
            Step::SetNames(names) => set_names(names.as_deref())?,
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

    fn see<'a>(
        &mut self,
        (name, is_wanted, is_in_sync): (&'a str, bool, bool),
        written: u64,
    ) -> Result<Follower<'a>, Report> {
        let stream = stream_to(name)?;
        let new = || SeenBefore { waits_since: None, confirmed: Instant::now() };
        let before = self.seen.entry(name.to_owned()).or_insert_with(new);
        let flushed = stream.as_ref().map(|stream| stream.flushed);
        if flushed.is_some_and(|flushed| flushed >= self.written) {
            before.confirmed = Instant::now();
        }
        before.waits_since = match stream {
            Some(stream) if stream.is_waited_for => before.waits_since.or(Some(written)),
            _ => None,
        };
        let (waits_since, silent) = (before.waits_since, before.confirmed.elapsed());
        Ok(Follower {
            name,
            is_wanted,
            is_in_sync,
            has_news: false,
            waits_since,
            flushed,
            silent,
            is_leased: false,
        })
    }

    /// Asks a standby that may have an earlier version than this server what it has now. One that
    /// does not answer is asked again later.
    fn note_version(&mut self, standby: &Standby) {
        self.reads = self.reads.max(standby.reads);
        if self.reads >= LogVersion::OURS || self.asked.is_some_and(|at| at.elapsed() < ASKED_EVERY)
        {
            return;
        }
        self.asked = Some(Instant::now());
        let answer = AutonomousConnection::open_session_within(
            &standby.connstr,
            "the standby",
            ANSWERS_WITHIN,
        )
        .and_then(|mut session| session.value("SELECT library FROM shardman.version_info()"));
        if let Ok(release) = answer {
            self.reads = LogVersion::of_release(&release);
        }
    }

    fn note(&mut self, known: &Known, name: &str, is_in_sync: bool) -> Result<(), Report> {
        let Some(identity) = my_identity_if_any()? else { return Ok(()) };
        let (node, incarnation) = (identity.node_id, incarnation::current_incarnation());
        let noted = known.standby.as_ref().map_or(0, |standby| standby.note);
        self.last_note = self.last_note.max(noted).max(known.holders.note) + 1;
        self.is_note_open = true;
        let (note, reads) = (self.last_note, self.reads);
        let is_standby = known.standby.as_ref().is_some_and(|standby| standby.name == name);
        let command = match holder_of(name).filter(|_| !is_standby) {
            Some(holder) => {
                let mut in_sync = known.holders.in_sync.clone();
                match is_in_sync {
                    true => in_sync.insert(holder),
                    false => in_sync.remove(&holder),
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
        match log_client::ask(&Request::Propose(command))? {
            Response::Proposed { outcome: Outcome::Applied, .. } => {
                self.is_note_open = false;
                let how = if is_in_sync { "is in sync" } else { "is not in sync any more" };
                log!("shardman: \"{name}\", which follows this node, {how}");
            }
            Response::Proposed { outcome: Outcome::Refused(refusal), .. } => {
                self.is_note_open = false;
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

/// None while the node has not been recognised, or if another server has its place.
fn known(me: NodeId) -> Result<Option<Known>, Report> {
    let standbys = match log_client::try_ask(&Request::Standbys)? {
        Ok(Response::Standbys(standbys)) => standbys,
        Err(RaftError::EarlierIncarnation { .. } | RaftError::Copy { .. }) => {
            // For good: commits go on waiting for the standby that was, which confirms none.
            serving::fence_clients(FENCE_DURATION);
            return Ok(None);
        }
        _ => return Ok(None),
    };
    let holders = match log_client::try_ask(&Request::ReplicaNodes)? {
        Ok(Response::ReplicaNodes(holders)) => holders,
        _ => return Ok(None),
    };
    let standby = standbys.into_iter().find(|(node, ..)| *node == me).map(|(.., it)| it);
    let holders = holders.into_iter().find(|(node, ..)| *node == me).map(|(.., it)| it);
    let (holders, mut streams) = (holders.unwrap_or_default(), replicas::streams()?);
    for holder in &holders.in_sync {
        if !streams.iter().any(|(name, _)| holder_of(name) == Some(*holder)) {
            // It receives nothing any more, which the log has to hear.
            streams.push((name_of(*holder, 0), false));
        }
    }
    Ok(Some(Known { standby, holders, streams }))
}

/// None unless one server of this name receives changes as they are written.
fn stream_to(name: &str) -> Result<Option<Stream>, Report> {
    let row = Spi::connect(|client| {
        let rows = client.select(
            "SELECT pg_catalog.count(*),
                    pg_catalog.min(flush_lsn OPERATOR(pg_catalog.-) '0/0'::pg_catalog.pg_lsn)::bigint,
                    pg_catalog.bool_and(sync_state OPERATOR(pg_catalog.=) 'sync')
             FROM pg_catalog.pg_stat_replication
             WHERE application_name OPERATOR(pg_catalog.=) $1
               AND state OPERATOR(pg_catalog.=) 'streaming'",
            Some(1),
            &[name.into()],
        )?;
        rows.first().get_three::<i64, i64, bool>()
    })?;
    let (Some(1), Some(flushed), Some(is_named)) = row else { return Ok(None) };
    let is_waited_for = is_named && compat::do_commits_wait();
    Ok(Some(Stream { flushed: flushed as u64, is_waited_for }))
}

/// Fails unless the registered standby has the WAL that was confirmed in its name, which another server may have, too.
fn check_has_received(standby: &Standby, confirmed: u64) -> Result<(), Report> {
    let mut session =
        AutonomousConnection::open_session_within(&standby.connstr, "the standby", ANSWERS_WITHIN)?;
    let has_it = session.value(&format!(
        "SELECT greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) - '0/0' >= {confirmed}
                AND EXISTS (SELECT FROM pg_stat_wal_receiver)"
    ))?;
    if has_it == "t" {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_DUPLICATE_OBJECT,
        format!("another server receives WAL under the name of standby \"{}\"", standby.name),
    )
    .hint("Stop that server, or give it another application_name in its primary_conninfo."))
}

/// Sets `synchronous_standby_names` as ALTER SYSTEM does; none for its default.
fn set_names(names: Option<&str>) -> Result<(), Report> {
    let sql = match names {
        Some(names) => format!(
            "ALTER SYSTEM SET synchronous_standby_names TO {}",
            pgrx::spi::quote_literal(names)
        ),
        None => "ALTER SYSTEM RESET synchronous_standby_names".to_owned(),
    };
    let sql = CString::new(sql).unwrap_or_default();
    // SAFETY: one statement of that kind, parsed in this transaction's memory. The postmaster
    // has everybody read the files again.
    unsafe {
        let parsed = pg_sys::pg_parse_query(sql.as_ptr());
        let raw: *mut pg_sys::RawStmt = pg_sys::list_nth(parsed, 0).cast();
        pg_sys::AlterSystemSetConfigFile((*raw).stmt.cast());
        libc::kill(pg_sys::PostmasterPid, libc::SIGHUP);
    }
    Ok(())
}

/// Ends the sessions of all clients but this one, in every database.
pub fn end_clients() {
    let ended = Spi::run(
        "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity
         WHERE backend_type OPERATOR(pg_catalog.=) 'client backend'
           AND pid OPERATOR(pg_catalog.<>) pg_catalog.pg_backend_pid()",
    );
    if let Err(error) = ended {
        warning!("shardman: could not end the sessions of clients: {error}");
    }
}
