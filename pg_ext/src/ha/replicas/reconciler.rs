//! Replicas that are missing are made anew, by jobs, and those that are too many dropped.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use cluster::ddl::DroppedReplicas;
use cluster::jobs::{JobKind, JobStatus, may_make_replica, room_for_replicas};
use cluster::metadata::{Metadata, NodeState};
use cluster::sharding::{Place, Replicated, missing, surplus};
use cluster::{NodeId, PartitionNumber, TableId};
use pg::Report;
use pg::json::read_answer;
use pg::session::current_user;
use pg::transaction::{catching_errors, in_transaction};
use pgrx::prelude::*;

use super::sql::drop_everywhere;
use crate::catalog::replica_levels::levels;
use crate::catalog::{ActingAs, registry};
use crate::jobs::{now, submit_as};
use crate::node::role::random_hex;
use crate::partitions::lookup::part_name;
use crate::schema_change::lock_ddl;
use crate::settings;
use crate::txn::deadlock::Observers;

/// Between two looks, and while replicas are missing.
const LOOK: Duration = Duration::from_secs(3);
const SOON: Duration = Duration::from_millis(300);

/// What one look leaves to the next.
#[derive(Default)]
pub struct Reconciler {
    looked: Option<Instant>,
    is_busy: bool,
    nodes: Observers,
    /// What each node had when it last answered.
    known: HashMap<NodeId, (Instant, Vec<LocalReplica>)>,
}

/// What a node says of a replica that it has.
#[derive(Clone, serde::Deserialize)]
struct LocalReplica {
    group_id: u64,
    pnum: u16,
    source: u32,
    is_complete: bool,
    /// In microseconds.
    made: i64,
}

/// What is to be done about replicas.
#[derive(Default)]
struct Due {
    /// With the names of the partitions.
    missing: Vec<(Place, String)>,
    surplus: Vec<Place>,
}

impl Reconciler {
    /// Has partitions go on elsewhere whose node is down, and replicas be made and dropped, if this
    /// node is the one that does.
    pub fn look_after(&mut self, metadata: &Metadata, me: NodeId) -> Result<(), Report> {
        // The look below may wait for the failed node, and the caller starts the job only afterwards.
        if submit_takeovers(metadata, me)? {
            return Ok(());
        }
        let interval = if self.is_busy { SOON } else { LOOK };
        if self.looked.is_some_and(|looked| looked.elapsed() < interval) {
            return Ok(());
        }
        self.looked = Some(Instant::now());
        // All look, so that each knows what was on a node that is gone.
        let (due, owner) = in_transaction(|| Ok((self.look(metadata)?, current_user())))?;
        let mut active = metadata.nodes().filter(|node| node.state == NodeState::Active);
        if active.next().map(|node| node.id) != Some(me) {
            return Ok(());
        }
        self.is_busy = !due.missing.is_empty();
        let jobs = metadata.jobs();
        let may = |(it, _): &(Place, _)| may_make_replica(jobs, it.group, it.partition, now());
        let room = room_for_replicas(jobs);
        for (place, part_name) in due.missing.into_iter().filter(may).take(room) {
            let Place { group, partition, source, destination } = place;
            let kind = JobKind::CreateReplica {
                part_name,
                group,
                partition,
                source,
                destination,
                is_by_hand: false,
            };
            let (key, owner) = (random_hex(16)?, owner.clone());
            catching_errors(|| submit_as(kind, key, owner, destination))?;
        }
        if due.surplus.is_empty() {
            return Ok(());
        }
        let dropped = in_transaction(|| {
            // The caller also starts the jobs, failovers among them.
            Spi::run("SET LOCAL lock_timeout = '1s'")?;
            lock_ddl()?;
            due.surplus.iter().try_for_each(|place| {
                let Place { group, partition, destination, .. } = *place;
                let (partition, node) = (Some(partition), Some(destination));
                drop_everywhere(DroppedReplicas { group, partition, node })
            })
        });
        match dropped {
            // The next look finds the same surplus.
            Err(report) if report.code == PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE => Ok(()),
            other => other,
        }
    }

    fn look(&mut self, metadata: &Metadata) -> Result<Due, Report> {
        let wanted = levels()?;
        if wanted.is_empty() {
            self.nodes = Observers::default();
            return Ok(Due::default());
        }
        let answers = self.nodes.ask_all("SELECT shardman.local_replicas()::pg_catalog.text")?;
        for (node, answer) in answers.answers {
            let held = read_answer(&answer)?;
            self.known.insert(node, (Instant::now(), held));
        }
        let timeout = settings::replica_timeout().max(2 * LOOK);
        self.known.retain(|_, (heard, _)| heard.elapsed() <= timeout);
        let registry = registry()?;
        self.known.retain(|node, _| registry.member(*node).is_some());
        let replicas_of = |group: TableId, number: u16, source: NodeId| {
            let mut held: Vec<(i64, NodeId)> = Vec::new();
            for (node, (_, replicas)) in &self.known {
                let is_it = |one: &&LocalReplica| {
                    let LocalReplica { group_id, pnum, source: of, is_complete, .. } = **one;
                    is_complete && (group_id, pnum, of) == (group.0, number, source.0)
                };
                held.extend(replicas.iter().filter(is_it).map(|one| (one.made, *node)));
            }
            held.sort_unstable_by(|one, other| other.cmp(one));
            held.into_iter().map(|(_, node)| node).collect()
        };
        let mut all = Vec::new();
        for (group, wanted) in wanted {
            for (number, node) in (0u16..).zip(registry.placement(group).unwrap_or_default()) {
                let replicas = replicas_of(group, number, *node);
                let (partition, node) = (PartitionNumber(number), *node);
                all.push(Replicated { group, partition, node, replicas, wanted });
            }
        }
        let active = registry.members().iter().filter(|member| member.is_active);
        let active: Vec<_> = active.map(|member| member.id).collect();
        let missing = missing(&all, &active).into_iter();
        let missing = missing.map(|it| Ok((it, part_name(it.group, it.partition)?)));
        Ok(Due {
            missing: missing.collect::<Result<_, Report>>()?,
            surplus: surplus(&all, &active, |source, node| {
                metadata.in_sync_replica_nodes(source).contains(&node)
            }),
        })
    }
}

/// Nodes that are down are replaced at once. All nodes submit it, under a key that makes it one job.
/// Returns whether such a job has yet to be started.
fn submit_takeovers(metadata: &Metadata, me: NodeId) -> Result<bool, Report> {
    let mut is_due = metadata.jobs().all().any(|job| {
        matches!(job.kind, JobKind::ReplaceNode { .. }) && job.status == JobStatus::Waiting
    });
    for node in metadata.nodes().filter(|node| metadata.needs_takeover(node.id)) {
        let node = node.id;
        let mut key = format!("replace node {node} in epoch {}", metadata.epoch());
        // A removal waits for the failover, also if an earlier one was canceled.
        if let Some(removal) = metadata.forced_removal(node) {
            key.push_str(&format!(" for job {removal}"));
        }
        let is_known = metadata.jobs().all().any(|job| {
            job.kind == JobKind::ReplaceNode { node } && (job.key == key || !job.status.is_over())
        });
        if !is_known {
            let owner = in_transaction(|| Ok(current_user()))?;
            catching_errors(|| submit_as(JobKind::ReplaceNode { node }, key, owner, me))?;
            is_due = true;
        }
    }
    Ok(is_due)
}

/// There are to be so many of each partition of a group.
pub fn want(group: TableId, count: u16) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Ok(Spi::run_with_args(
        "INSERT INTO shardman.replica_level VALUES ($1, $2)
         ON CONFLICT (group_id) DO UPDATE SET replicas = excluded.replicas",
        &[(group.0 as i64).into(), i32::from(count).into()],
    )?)
}

/// Whether partitions of a group may have replicas.
pub fn may_have_replicas(group: TableId) -> Result<bool, Report> {
    Ok(levels()?.contains_key(&group))
}
