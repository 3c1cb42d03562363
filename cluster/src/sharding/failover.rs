//! Failover: which replicas are promoted when a node is down, and what becomes of the transactions
//! that stand in the way.
//!
//! The last commit of a failed node may have reached one replica node and not another. It is whole
//! or absent only if all partitions are promoted on one node, the *target*, and if that node's copy
//! of the commit decisions settles what the failed node has left prepared elsewhere.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use super::{Place, Replicated};
use crate::NodeId;

/// What is known about the replicas of a failed node.
#[derive(Clone, Copy, Debug)]
pub struct Survey<'a> {
    /// The failed node's partitions that may have replicas. Each lists the in-sync replica nodes that
    /// have answered and hold a complete replica of it.
    pub partitions: &'a [Replicated],
    /// In-sync replica nodes that have not answered, and that the operator has not given up.
    pub unreachable: &'a [NodeId],
    /// The target whose commit decisions an earlier attempt has put into the metadata log.
    pub recorded_target: Option<NodeId>,
    /// Whether the operator gives the failed node up, so that its own data will not come back.
    pub is_forced: bool,
}

/// What a failover is to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailoverPlan {
    /// No partition has a replica in sync.
    NothingToPromote,
    /// Promote these replicas.
    Promote {
        /// The node whose commit decisions count.
        target: NodeId,
        /// One replica for each partition that has any.
        promotions: Vec<Place>,
    },
    /// Wait for these nodes: they may hold replicas that no other node has.
    WaitForReplicaNodes(Vec<NodeId>),
    /// Wait for the failed node or for the operator: promoting the replicas on these nodes could keep
    /// a part of a transaction.
    WaitForOperator(Vec<NodeId>),
}

/// Chooses the replicas to promote, or says what to wait for.
///
/// Replicas made by hand, of tables that are to have none, are promoted wherever they are. Such
/// tables have the guarantees of tables without replicas, and must not keep the others waiting.
pub fn plan_failover(survey: &Survey<'_>) -> FailoverPlan {
    let Survey { partitions, unreachable, recorded_target, is_forced } = *survey;
    let nodes: BTreeSet<NodeId> = partitions.iter().flat_map(|it| &it.replicas).copied().collect();
    let held_by = |node: NodeId| partitions.iter().filter(move |it| it.replicas.contains(&node));
    let rank = |node: &&NodeId| {
        let wanted = held_by(**node).filter(|it| it.wanted > 0).count();
        (Some(**node) == recorded_target, wanted, held_by(**node).count(), Reverse(**node))
    };
    let target = nodes.iter().max_by_key(rank).copied();
    let is_on_target = |it: &Replicated| target.is_some_and(|node| it.replicas.contains(&node));
    let is_spread =
        partitions.iter().any(|it| it.wanted > 0 && !it.replicas.is_empty() && !is_on_target(it));
    let lacks_replica = partitions.iter().any(|it| it.replicas.is_empty());
    let is_other_target = recorded_target.is_some() && recorded_target != target;

    if let Some(recorded) = recorded_target.filter(|node| unreachable.contains(node))
        && !partitions.is_empty()
    {
        return FailoverPlan::WaitForReplicaNodes(vec![recorded]);
    }
    if !unreachable.is_empty() && (lacks_replica || is_spread) {
        return FailoverPlan::WaitForReplicaNodes(unreachable.to_vec());
    }
    let Some(target) = target else { return FailoverPlan::NothingToPromote };
    // A partition whose replica is out of sync or still being built would stay on the failed node, with commits that
    // the target lacks. Once the target's decisions are recorded, waiting cannot prevent that any more.
    let leaves_some = recorded_target.is_none()
        && partitions.iter().any(|it| it.wanted > 0 && it.replicas.is_empty());
    if (is_spread || is_other_target || leaves_some) && !is_forced {
        return FailoverPlan::WaitForOperator(nodes.into_iter().collect());
    }
    let promotion = |it: &Replicated| {
        let node = if is_on_target(it) { Some(&target) } else { it.replicas.iter().min() };
        node.map(|node| it.place(*node))
    };
    FailoverPlan::Promote { target, promotions: partitions.iter().filter_map(promotion).collect() }
}

/// Whether one of the `candidates` could take over everything from a failed node that has `count` partitions.
/// `partitions` are those that may have replicas.
pub fn can_take_all(candidates: &[NodeId], partitions: &[Replicated], count: usize) -> bool {
    let has_all = |node| partitions.iter().all(|it| it.replicas.contains(node));
    partitions.len() == count && candidates.iter().any(has_all)
}

/// Whether a node has a copy of another's commit decisions, the best promotion target last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DecisionCopy {
    /// It has none, or an incomplete one.
    Missing,
    /// It has all decisions.
    Complete,
    /// It also gets a replica of a partition that is moving to the other node. The cutover may have been decided.
    WithReplica,
}

/// Chooses the target for a failed node that has no partitions, among its followers in sync. Those that have not
/// answered have no `DecisionCopy`.
pub fn plan_without_partitions(followers: &[(NodeId, Option<DecisionCopy>)]) -> FailoverPlan {
    let best = followers.iter().max_by_key(|(node, copy)| (*copy, Reverse(*node)));
    let unreachable: Vec<_> =
        followers.iter().filter(|(_, copy)| copy.is_none()).map(|(node, _)| *node).collect();
    match best {
        Some(&(target, copy)) if copy >= Some(DecisionCopy::Complete) => {
            FailoverPlan::Promote { target, promotions: Vec::new() }
        }
        _ if unreachable.is_empty() => FailoverPlan::NothingToPromote,
        _ => FailoverPlan::WaitForReplicaNodes(unreachable),
    }
}

/// The kind of lock for which a failover waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AwaitedLock {
    /// A lock of PostgreSQL. Statements on healthy partitions queue up behind the failover.
    Local,
    /// The cluster's DDL lock. Only other schema changes queue up behind the failover.
    Ddl {
        /// How long the failover has waited for earlier holders. All that are ahead of it in the queue share one grace.
        for_others: Duration,
    },
}

/// What to do with a process whose transaction blocks a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// Nothing yet: the transaction may end by itself.
    Wait,
    /// Cancel its statement.
    Cancel,
    /// End the process.
    Terminate,
}

/// How long a promotion waits for one local lock before it lets the queue behind it continue.
pub const PROMOTION_LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCAL_LOCK_GRACE: Duration = Duration::from_millis(300);
const DDL_LOCK_GRACE: Duration = Duration::from_secs(2);
/// A statement can catch its cancellation and continue, with its locks.
const CANCEL_GRACE: Duration = Duration::from_secs(2);

/// Decides about a transaction that has blocked a failover for `blocking`. `is_cancelable` says that
/// it belongs to a client and runs a statement.
pub fn eviction(lock: AwaitedLock, blocking: Duration, is_cancelable: bool) -> Eviction {
    let grace = match lock {
        AwaitedLock::Local => LOCAL_LOCK_GRACE,
        AwaitedLock::Ddl { for_others } => DDL_LOCK_GRACE.saturating_sub(for_others),
    };
    match blocking.checked_sub(grace) {
        None => Eviction::Wait,
        Some(overdue) if is_cancelable && overdue < CANCEL_GRACE => Eviction::Cancel,
        Some(_) => Eviction::Terminate,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::FailoverPlan::{NothingToPromote, Promote, WaitForOperator, WaitForReplicaNodes};
    use super::*;
    use crate::{PartitionNumber, TableId};

    const SURVEY: Survey<'static> =
        Survey { partitions: &[], unreachable: &[], recorded_target: None, is_forced: false };

    fn nodes(ids: &[u32]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    /// Partitions of node 9, each given by its replica nodes and the number of replicas wanted.
    fn partitions(all: &[(&[u32], u16)]) -> Vec<Replicated> {
        let partition = |(number, (replicas, wanted)): (u16, &(&[u32], u16))| Replicated {
            group: TableId(1),
            partition: PartitionNumber(number),
            node: NodeId(9),
            replicas: nodes(replicas),
            wanted: *wanted,
        };
        (0u16..).zip(all).map(partition).collect()
    }

    /// The target, and the node of each promotion.
    fn promoted(survey: Survey<'_>) -> (u32, Vec<u32>) {
        match plan_failover(&survey) {
            Promote { target, promotions } => {
                (target.0, promotions.iter().map(|place| place.destination.0).collect())
            }
            other => panic!("nothing is promoted: {other:?}"),
        }
    }

    #[test]
    fn the_node_with_all_partitions_is_the_target() {
        let partitions = &partitions(&[(&[1, 2], 2), (&[2], 1), (&[], 0)]);
        assert_eq!(promoted(Survey { partitions, ..SURVEY }), (2, vec![2, 2]));
    }

    #[test]
    fn replicas_made_by_hand_are_promoted_wherever_they_are() {
        let partitions = &partitions(&[(&[1], 0), (&[1], 0), (&[2], 1)]);
        assert_eq!(promoted(Survey { partitions, ..SURVEY }), (2, vec![1, 1, 2]));
    }

    #[test]
    fn replicas_on_several_nodes_are_promoted_only_by_force() {
        let partitions = &partitions(&[(&[1], 1), (&[2], 1)]);
        let survey = Survey { partitions, ..SURVEY };
        assert_eq!(plan_failover(&survey), WaitForOperator(nodes(&[1, 2])));
        assert_eq!(promoted(Survey { is_forced: true, ..survey }), (1, vec![1, 2]));
    }

    #[test]
    fn a_missing_replica_keeps_the_others_from_being_promoted() {
        let partitions = &partitions(&[(&[1], 1), (&[], 1)]);
        let survey = Survey { partitions, ..SURVEY };
        assert_eq!(plan_failover(&survey), WaitForOperator(nodes(&[1])));
        assert_eq!(promoted(Survey { is_forced: true, ..survey }), (1, vec![1]));
        assert_eq!(promoted(Survey { recorded_target: Some(NodeId(1)), ..survey }), (1, vec![1]));
        assert_eq!(
            plan_failover(&Survey { partitions: &partitions[1..], ..survey }),
            NothingToPromote
        );
    }

    #[test]
    fn a_replica_node_that_is_down_is_waited_for_unless_another_has_everything() {
        let unreachable = &nodes(&[1]);
        for is_forced in [false, true] {
            let partitions = &partitions(&[(&[2], 2), (&[], 1)]);
            let survey = Survey { partitions, unreachable, is_forced, ..SURVEY };
            assert_eq!(plan_failover(&survey), WaitForReplicaNodes(nodes(&[1])));
        }
        let partitions = &partitions(&[(&[2], 2)]);
        assert_eq!(promoted(Survey { partitions, unreachable, ..SURVEY }), (2, vec![2]));
        assert_eq!(plan_failover(&Survey { unreachable, ..SURVEY }), NothingToPromote);
    }

    #[test]
    fn a_target_whose_decisions_are_recorded_stays_the_target() {
        let recorded = Survey { recorded_target: Some(NodeId(2)), ..SURVEY };
        let both = &partitions(&[(&[1, 2], 2)]);
        assert_eq!(promoted(Survey { partitions: both, ..recorded }), (2, vec![2]));
        let gone = Survey { partitions: &partitions(&[(&[1], 2)]), ..recorded };
        let down = Survey { unreachable: &nodes(&[2]), ..gone };
        assert_eq!(plan_failover(&down), WaitForReplicaNodes(nodes(&[2])));
        assert_eq!(plan_failover(&gone), WaitForOperator(nodes(&[1])));
        assert_eq!(promoted(Survey { is_forced: true, ..gone }), (1, vec![1]));
        assert_eq!(plan_failover(&Survey { partitions: &[], ..down }), NothingToPromote);
    }

    #[test]
    fn a_blocker_is_canceled_before_it_is_terminated() {
        let at = |millis, is_cancelable| {
            eviction(AwaitedLock::Local, Duration::from_millis(millis), is_cancelable)
        };
        assert_eq!([at(0, true), at(0, false)], [Eviction::Wait; 2]);
        assert_eq!([at(500, true), at(500, false)], [Eviction::Cancel, Eviction::Terminate]);
        assert_eq!(at(3000, true), Eviction::Terminate);
    }

    #[test]
    fn only_a_node_with_replicas_of_all_partitions_can_take_all() {
        let two = partitions(&[(&[1, 2], 2), (&[2], 2)]);
        assert!(can_take_all(&nodes(&[1, 2]), &two, 2));
        assert!(!can_take_all(&nodes(&[1]), &two, 2));
        assert!(!can_take_all(&nodes(&[1, 2]), &two, 3), "a table has no replicas");
    }

    #[test]
    fn schema_changes_that_are_ahead_of_a_failover_share_one_grace() {
        let after = |for_others, blocking| {
            let lock = AwaitedLock::Ddl { for_others: Duration::from_millis(for_others) };
            eviction(lock, Duration::from_millis(blocking), true)
        };
        assert_eq!([after(0, 1999), after(1500, 499)], [Eviction::Wait; 2]);
        assert_eq!([after(0, 2000), after(1500, 500), after(9000, 0)], [Eviction::Cancel; 3]);
        assert!(2 * LOCAL_LOCK_GRACE < PROMOTION_LOCK_TIMEOUT, "the first attempt can succeed");
    }

    proptest! {
        #[test]
        fn no_plan_splits_a_transaction_or_leaves_a_replica_behind(
            all in prop::collection::vec((prop::sample::subsequence(vec![1u32, 2, 3], 0..=3), 0u16..3), 0..6),
            is_one_unreachable: bool, recorded in prop::option::of(1u32..5),
        ) {
            let all: Vec<_> = all.iter().map(|(replicas, wanted)| (&replicas[..], *wanted)).collect();
            let partitions = &partitions(&all);
            let unreachable = &nodes(if is_one_unreachable { &[4] } else { &[] });
            let recorded_target = recorded.map(NodeId);
            let promotions = match plan_failover(&Survey { partitions, unreachable, recorded_target, ..SURVEY }) {
                WaitForOperator(_) | WaitForReplicaNodes(_) => return Ok(()),
                NothingToPromote => Vec::new(),
                Promote { target, promotions } => {
                    prop_assert!(recorded_target.is_none_or(|recorded| recorded == target));
                    let is_whole = partitions.iter().all(|it| it.wanted == 0 || it.replicas.contains(&target));
                    prop_assert!(is_whole || recorded_target.is_some());
                    for place in &promotions {
                        let partition = &partitions[usize::from(place.partition.0)];
                        prop_assert!(partition.replicas.contains(&place.destination));
                        prop_assert!(partition.wanted == 0 || place.destination == target);
                    }
                    promotions
                }
            };
            let may_have_replica = |it: &&Replicated| is_one_unreachable || !it.replicas.is_empty();
            prop_assert_eq!(promotions.len(), partitions.iter().filter(may_have_replica).count());
        }
    }

    #[test]
    fn a_node_without_partitions_fails_over_to_a_follower_with_its_decisions() {
        use DecisionCopy::*;
        let plan =
            |first, second| plan_without_partitions(&[(NodeId(1), first), (NodeId(2), second)]);
        let to = |target| FailoverPlan::Promote { target: NodeId(target), promotions: Vec::new() };
        assert_eq!(plan(Some(Complete), Some(Complete)), to(1));
        assert_eq!(plan(None, Some(Complete)), to(2));
        assert_eq!(plan(Some(Complete), Some(WithReplica)), to(2));
        assert_eq!(plan(Some(Missing), None), FailoverPlan::WaitForReplicaNodes(vec![NodeId(2)]));
        assert_eq!(plan(Some(Missing), Some(Missing)), FailoverPlan::NothingToPromote);
    }
}
