//! Submits the jobs that fail over nodes and rebuild missing replicas, and drops surplus replicas.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use cluster::ddl::DroppedReplicas;
use cluster::jobs::{JobKind, JobStatus, may_make_replica, room_for_replicas};
use cluster::metadata::{
    LogVersion, Metadata, MetadataCommand, NodeState, Outcome, StandbyCommand,
};
use cluster::rebalance::Relocation;
use cluster::sharding::{
    Place, Replicated, after_move, can_take_all, depending_on, missing, surplus,
};
use cluster::{NodeId, PartitionNumber, TableId};
use pg::session::current_user;
use pg::transaction::{catching_errors, in_transaction};
use pg::{Report, query};
use pgrx::prelude::*;
use raft::{Request, Response};

use super::sql::drop_everywhere;
use crate::catalog::replica_levels::levels;
use crate::catalog::{ActingAs, registry};
use crate::jobs::{now, submit_as};
use crate::node::log_client::{self, local_metadata};
use crate::node::role::random_hex;
use crate::node::serving::{all_have, has_catalog_0_3};
use crate::partitions::lookup::part_name;
use crate::rpc::observers::{Answers, Observers};
use crate::schema_change::{has_applied, lock_ddl};
use crate::settings;
use crate::timeouts::{RECONCILER_BUSY_INTERVAL, RECONCILER_INTERVAL, STATUS_QUERY_TIMEOUT};

const LIST_REPLICAS: &str = "SELECT shardman.local_replicas()::pg_catalog.text";

/// The state that the reconciler keeps between its checks.
#[derive(Default)]
pub struct Reconciler {
    last_check: Option<Instant>,
    is_busy: bool,
    /// The caller also starts failovers, so it must not wait for a node that is down.
    nodes: Option<Observers>,
    /// What each node had when it last answered.
    known: HashMap<NodeId, (Instant, Vec<LocalReplica>)>,
    /// Since when each node has been waiting for its standby to take its place, although it has replicas, too.
    awaited_standbys: HashMap<NodeId, Instant>,
}

/// What a node says of a replica that it has.
#[derive(Clone, serde::Deserialize)]
pub struct LocalReplica {
    group_id: u64,
    pnum: u16,
    source: u32,
    is_complete: bool,
    /// When the replica was created, in microseconds.
    made: i64,
}

/// What is to be done about replicas.
#[derive(Default)]
struct Due {
    /// The replicas to build, each with the name of its partition.
    missing: Vec<(Place, String)>,
    surplus: Vec<Place>,
}

impl Reconciler {
    /// Submits failovers of nodes that are down. The first active node also has replicas built and dropped.
    pub fn supervise(&mut self, metadata: &Metadata, me: NodeId) -> Result<(), Report> {
        // The caller starts the job only afterwards.
        if submit_failovers(metadata, me)? {
            return Ok(());
        }
        self.give_up_lost_standbys(metadata)?;
        let interval = if self.is_busy { RECONCILER_BUSY_INTERVAL } else { RECONCILER_INTERVAL };
        if self.last_check.is_some_and(|last_check| last_check.elapsed() < interval) {
            return Ok(());
        }
        self.last_check = Some(Instant::now());
        // Every node checks, so that each knows which replicas were on a node that has failed.
        let (is_current, due, owner) = in_transaction(|| {
            // A move may be over before this node has committed its cutover. The other nodes' replicas do not fit the
            // shard map here then.
            let is_current = has_applied(metadata.ddl().tail())?;
            Ok((is_current, self.survey(metadata)?, current_user()))
        })?;
        let mut active = metadata.nodes().filter(|node| node.state == NodeState::Active);
        if !is_current || active.next().map(|node| node.id) != Some(me) {
            return Ok(());
        }
        self.is_busy = !due.missing.is_empty();
        let jobs = metadata.jobs();
        let may = |(it, _): &(Place, _)| {
            may_make_replica(jobs, (it.group, it.partition), [it.source, it.destination], now())
        };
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
            let (key, owner) = (random_hex::<16>()?, owner.clone());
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
            // The next check finds the same surplus.
            Err(report) if report.code == PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE => Ok(()),
            other => other,
        }
    }

    /// Lets a node fail over to its replicas if its standby has not taken its place for `shardman.node_timeout`. Unless
    /// they can take all its partitions, the standby remains the better hope.
    fn give_up_lost_standbys(&mut self, metadata: &Metadata) -> Result<(), Report> {
        let timeout = settings::node_timeout();
        if timeout.is_zero() || !all_have(LogVersion(3)) {
            return Ok(());
        }
        self.awaited_standbys.retain(|node, _| metadata.may_give_up_standby(*node));
        let awaited =
            metadata.standbys().iter().filter(|(of, _)| metadata.may_give_up_standby(**of));
        for (&node, standby) in awaited {
            if self.awaited_standbys.entry(node).or_insert_with(Instant::now).elapsed() < timeout {
                continue;
            }
            if !in_transaction(|| self.can_replicas_take_all(node, metadata))? {
                // The next check is after another timeout.
                self.awaited_standbys.remove(&node);
                continue;
            }
            let command = StandbyCommand::GiveUp { name: standby.name.clone() };
            let request = Request::Propose(MetadataCommand::Standby { node, command });
            // The log refuses if the standby, the node or another reconciler has been faster.
            let answer = catching_errors(|| log_client::ask(&request))?;
            if matches!(answer, Response::Proposed { outcome: Outcome::Applied, .. }) {
                warning!(
                    "shardman: the standby of node {node} has not taken its place: replicas are promoted instead"
                );
            }
        }
        Ok(())
    }

    fn can_replicas_take_all(&self, node: NodeId, metadata: &Metadata) -> Result<bool, Report> {
        let known: Vec<_> = self.known.iter().map(|(node, (_, held))| (*node, &held[..])).collect();
        let mut own = partitions(levels()?, &known)?;
        own.retain(|it| it.node == node);
        let mut candidates = registry()?.active_nodes();
        candidates.retain(|it| metadata.in_sync_replica_nodes(node).contains(it));
        Ok(has_applied(metadata.ddl().tail())?
            && can_take_all(&candidates, &own, registry()?.count_partitions(node)))
    }

    fn survey(&mut self, metadata: &Metadata) -> Result<Due, Report> {
        let wanted = levels()?;
        if wanted.is_empty() {
            self.nodes = None;
            return Ok(Due::default());
        }
        let nodes = self.nodes.get_or_insert_with(Observers::of_nodes_that_are_up);
        for (node, held) in nodes.ask(LIST_REPLICAS, STATUS_QUERY_TIMEOUT)?.answers {
            self.known.insert(node, (Instant::now(), held));
        }
        let timeout = settings::replica_timeout().max(2 * RECONCILER_INTERVAL);
        self.known.retain(|_, (heard, _)| heard.elapsed() <= timeout);
        let registry = registry()?;
        self.known.retain(|node, _| registry.member(*node).is_some());
        // The replicas of a node that is being removed do not count, so others take their place.
        let leaving = metadata.leaving_nodes();
        let known = self.known.iter().filter(|(node, _)| !leaving.contains(node));
        let known: Vec<_> = known.map(|(node, (_, held))| (*node, &held[..])).collect();
        let (all, active) = (partitions(wanted, &known)?, staying_nodes(metadata)?);
        let mut named = Vec::new();
        for place in missing(&all, &active, metadata.zones()) {
            match part_name(place.group, place.partition) {
                // The table was dropped or redistributed after the shard map was read.
                Err(report) if report.code == PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE => {}
                name => named.push((place, name?)),
            }
        }
        Ok(Due {
            missing: named,
            surplus: surplus(&all, &active, metadata.zones(), |source, node| {
                metadata.in_sync_replica_nodes(source).contains(&node)
            }),
        })
    }
}

/// The partitions of the groups in `wanted`, each with the nodes that are `known` to have a complete replica.
fn partitions(
    wanted: BTreeMap<TableId, u16>,
    known: &[(NodeId, &[LocalReplica])],
) -> Result<Vec<Replicated>, Report> {
    let registry = registry()?;
    let replicas_of = |group: TableId, number: u16, source: NodeId| {
        let mut held: Vec<(i64, NodeId)> = Vec::new();
        for (node, replicas) in known {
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
    Ok(all)
}

/// The active nodes that are not being removed. Only these get replicas.
fn staying_nodes(metadata: &Metadata) -> Result<Vec<NodeId>, Report> {
    let (leaving, active) = (metadata.leaving_nodes(), registry()?.active_nodes());
    Ok(active.into_iter().filter(|node| !leaving.contains(node)).collect())
}

/// The number of partitions that still need their replica on a node that is being removed. Needs a transaction.
pub fn partitions_needing(leaving: NodeId, metadata: &Metadata) -> Result<usize, Report> {
    let wanted = levels()?;
    if wanted.is_empty() {
        return Ok(0);
    }
    // A node that does not answer has no replica that anything could rely on.
    let answers = Observers::of_nodes_that_are_up()
        .ask::<Vec<LocalReplica>>(LIST_REPLICAS, STATUS_QUERY_TIMEOUT)?
        .answers;
    let known: Vec<_> = answers.iter().map(|(node, held)| (*node, &held[..])).collect();
    Ok(depending_on(
        &partitions(wanted, &known)?,
        leaving,
        &staying_nodes(metadata)?,
        |source, node| metadata.in_sync_replica_nodes(source).contains(&node),
    ))
}

/// The nodes that get replicas with a move; a transient error unless all nodes answer. Needs a transaction.
pub fn nodes_after_move(
    relocation: &Relocation,
    nodes: &mut Observers,
) -> Result<Vec<NodeId>, Report> {
    let Relocation { group, partition, source, destination, .. } = *relocation;
    let wanted = levels()?;
    if wanted.get(&group).is_none_or(|count| *count == 0) || !has_catalog_0_3() {
        return Ok(Vec::new());
    }
    // During an upgrade, each node gets the catalogue that records expected streams by itself.
    let sql = "SELECT pg_catalog.json_build_array(shardman.local_replicas(), EXISTS (
                   SELECT FROM pg_catalog.pg_attribute WHERE attname OPERATOR(pg_catalog.=) 'replica_nodes'
                     AND attrelid OPERATOR(pg_catalog.=) 'shardman.move'::pg_catalog.regclass))::pg_catalog.text";
    let Answers { answers, errors } =
        nodes.ask::<(Vec<LocalReplica>, bool)>(sql, STATUS_QUERY_TIMEOUT)?;
    if !errors.is_empty() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE,
            "could not ask all nodes for their replicas",
        )
        .detail(errors.join("; "))
        .hint("The job tries again by itself. A move needs all nodes up."));
    }
    if answers.iter().any(|(_, (_, is_upgraded))| !is_upgraded) {
        return Ok(Vec::new());
    }
    let known: Vec<_> = answers.iter().map(|(node, (held, _))| (*node, &held[..])).collect();
    let moved = Place { group, partition, source, destination };
    let metadata = local_metadata()?;
    Ok(after_move(
        &partitions(wanted, &known)?,
        moved,
        &staying_nodes(&metadata)?,
        metadata.zones(),
    ))
}

/// Where the replicas of a new group belong, given what the nodes are `known` to have, and whether each replica node is
/// in sync with its source.
pub fn places_for_new_group(
    group: TableId,
    known: &[(NodeId, Vec<LocalReplica>)],
) -> Result<Vec<(Place, bool)>, Report> {
    let known: Vec<_> = known.iter().map(|(node, held)| (*node, &held[..])).collect();
    let (all, metadata) = (partitions(levels()?, &known)?, local_metadata()?);
    let places = missing(&all, &registry()?.active_nodes(), metadata.zones()).into_iter();
    let is_in_sync =
        |it: Place| metadata.in_sync_replica_nodes(it.source).contains(&it.destination);
    Ok(places.filter(|place| place.group == group).map(|it| (it, is_in_sync(it))).collect())
}

/// Submits a failover for each node that needs one. All nodes do so, under a key that makes it one job. Returns whether
/// such a job has yet to be started.
fn submit_failovers(metadata: &Metadata, me: NodeId) -> Result<bool, Report> {
    let mut is_due = metadata.jobs().all().any(|job| {
        matches!(job.kind, JobKind::ReplaceNode { .. }) && job.status == JobStatus::Waiting
    });
    for node in metadata.nodes().filter(|node| metadata.needs_failover(node.id)) {
        let (node, key) = (node.id, metadata.failover_key(node.id));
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

/// Sets the number of replicas wanted for each partition of `group`.
pub fn set_wanted_count(group: TableId, count: u16) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    query::update(
        "INSERT INTO shardman.replica_level VALUES ($1, $2)
         ON CONFLICT (group_id) DO UPDATE SET replicas = excluded.replicas",
        &[(group.0 as i64).into(), i32::from(count).into()],
    )
}

/// Whether partitions of a group may have replicas.
pub fn may_have_replicas(group: TableId) -> Result<bool, Report> {
    Ok(levels()?.contains_key(&group))
}
