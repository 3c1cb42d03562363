//! Which nodes have to hold an advisory lock so that no second session can get it.
//!
//! The *arbiters* are the three members with the lowest ids, whether they are up or down. A lock is
//! taken on all that are active, and counts while a majority of them holds it: any two majorities share
//! a node, whichever nodes each session believes to be down.
//!
//! Two arbiters have no majority without both. There a session's own node is enough for as long as
//! that node keeps its lease: it is not marked down meanwhile, so the other node's sessions ask it, too.

use crate::NodeId;

const ARBITERS: usize = 3;

/// The arbiters among the members that hold tables, in the order in which locks are taken.
pub fn arbiters(members: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
    let mut members: Vec<_> = members.into_iter().collect();
    members.sort_unstable();
    members.truncate(ARBITERS);
    members
}

/// Whether a lock that the nodes `holding` have held without interruption keeps all others out.
/// `leased` is the session's own node if that has had a lease all the while.
pub fn keeps_others_out(arbiters: &[NodeId], holding: &[NodeId], leased: Option<NodeId>) -> bool {
    let held: Vec<_> = arbiters.iter().filter(|node| holding.contains(node)).collect();
    let has_own = leased.is_some_and(|own| held.contains(&&own));
    2 * held.len() > arbiters.len() || (arbiters.len() == 2 && has_own)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(bits: u32) -> Vec<NodeId> {
        (1..=5).filter(|id| bits & 1 << (id - 1) != 0).map(NodeId).collect()
    }

    #[test]
    fn two_locks_that_count_share_a_node() {
        for members in [0b1, 0b111, 0b11111, 0b11010] {
            let arbiters = arbiters(nodes(members));
            let counts = |bits: u32| {
                nodes(members)
                    .into_iter()
                    .any(|own| keeps_others_out(&arbiters, &nodes(bits), Some(own)))
            };
            let counting: Vec<u32> = (0..32).filter(|bits| counts(*bits)).collect();
            assert!(counting.contains(&members));
            assert!(counting.iter().all(|one| counting.iter().all(|other| one & other != 0)));
        }
    }

    #[test]
    fn a_lock_outlasts_the_loss_of_one_arbiter() {
        let arbiters = arbiters(nodes(0b1111));
        for left in [0b011, 0b101, 0b110] {
            assert!(keeps_others_out(&arbiters, &nodes(left), None));
        }
    }

    #[test]
    fn one_of_two_nodes_is_enough_only_for_its_own_sessions_and_with_a_lease() {
        let (both, first) = (nodes(0b11), nodes(0b01));
        assert!(keeps_others_out(&both, &both, None));
        assert!(keeps_others_out(&both, &first, Some(NodeId(1))));
        assert!(!keeps_others_out(&both, &first, Some(NodeId(2))));
        assert!(!keeps_others_out(&both, &first, None));
    }
}
