//! Who votes in the metadata log.

use crate::NodeId;
use crate::metadata::{LogVersion, Zones};

/// The number of voters that survives the loss of one. Smaller clusters have as many voters as members.
pub const FEW_VOTERS: usize = 3;
/// The number of voters that survives the loss of two at once.
const MANY_VOTERS: usize = 5;

/// A member of the log as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogMember {
    /// The member's node id.
    pub id: NodeId,
    /// Whether the member is a voter; a learner otherwise.
    pub votes: bool,
    /// Whether the log has marked it down.
    pub is_down: bool,
    /// Whether the member has nearly all of the log, so that others would not wait for it.
    pub is_near: bool,
}

/// One step towards the wanted number of voters, all of them up, in as many zones as possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoterChange {
    /// This learner is to vote.
    Promote(NodeId),
    /// This voter becomes a learner.
    Dismiss(NodeId),
}

/// What `leader` is to change next, one voter at a time; nothing if all is well, or no learner is fit to vote.
///
/// A voter that is down keeps its place until there is somebody to take it: it may come
/// back, and nothing is won without it.
pub fn next_voter_change(
    members: &[LogMember],
    leader: NodeId,
    zones: &Zones,
    version: LogVersion,
) -> Option<VoterChange> {
    let voters = ids(members, |it| it.votes);
    let (up, down) =
        (ids(members, |it| it.votes && !it.is_down), ids(members, |it| it.votes && it.is_down));
    let fit = ids(members, |it| !it.votes && !it.is_down && it.is_near);
    let learner = fit.into_iter().min_by_key(|id| (zones.count_with(*id, &up), *id));
    let others = up.iter().copied().filter(|id| *id != leader);
    let crowded = others.max_by_key(|id| (zones.count_with(*id, &up), *id));
    let wanted = wanted_voters(members, zones, version);
    if voters.len() > wanted {
        return down.first().copied().or(crowded).map(VoterChange::Dismiss);
    }
    let learner = learner?;
    if voters.len() < wanted {
        return Some(VoterChange::Promote(learner));
    }
    if let Some(voter) = down.first() {
        return Some(VoterChange::Dismiss(*voter));
    }
    // The next step dismisses the voter of the crowded zone. In this order a node may fail in between.
    let is_better = zones.count_with(learner, &up) + 1 < zones.count_with(crowded?, &up);
    is_better.then_some(VoterChange::Promote(learner))
}

/// Five voters in a cluster of five or more members, unless three would survive more.
fn wanted_voters(members: &[LogMember], zones: &Zones, version: LogVersion) -> usize {
    let up = zones.spread(&[], ids(members, |it| !it.is_down));
    let survives_a_zone = |places: usize| {
        let voters = &up[..places.min(up.len())];
        voters.iter().all(|id| voters.len() - zones.count_with(*id, voters) > places / 2)
    };
    // The version of openraft in release 0.2.0 miscounts the acknowledgements of more than three voters.
    let is_possible = version >= LogVersion(3) && members.len() >= MANY_VOTERS;
    let is_useful =
        up.len() > FEW_VOTERS && (survives_a_zone(MANY_VOTERS) || !survives_a_zone(FEW_VOTERS));
    if is_possible && is_useful { MANY_VOTERS } else { FEW_VOTERS }
}

fn ids(members: &[LogMember], is_wanted: impl Fn(&LogMember) -> bool) -> Vec<NodeId> {
    members.iter().filter(|member| is_wanted(member)).map(|member| member.id).collect()
}

/// The voter that takes the lead from `leader`: of those that are up and have nearly all of
/// the log the one with the smallest id.
pub fn next_leader(members: &[LogMember], leader: NodeId) -> Option<NodeId> {
    ids(members, |it| it.votes && !it.is_down && it.is_near && it.id != leader).into_iter().min()
}

/// Whether the log can go on deciding if the server of `node` is replaced. The new server has no vote until a majority
/// has admitted it, so those of the other `voters` that `take_part` have to be one.
pub fn has_majority_without(
    node: NodeId,
    voters: &[NodeId],
    take_part: impl Fn(NodeId) -> bool,
) -> bool {
    let others = voters.iter().filter(|id| **id != node && take_part(**id));
    others.count() * 2 > voters.len()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::VoterChange::{Dismiss, Promote};
    use super::*;

    const VOTER: LogMember =
        LogMember { id: NodeId(0), votes: true, is_down: false, is_near: true };
    const LEARNER: LogMember = LogMember { votes: false, ..VOTER };
    const DEAD: LogMember = LogMember { is_down: true, is_near: false, ..VOTER };
    const LEADER: NodeId = NodeId(1);

    /// Numbered from 1.
    fn members(members: &[LogMember]) -> Vec<LogMember> {
        (1..).zip(members).map(|(id, member)| LogMember { id: NodeId(id), ..*member }).collect()
    }

    fn next(of: &[LogMember]) -> Option<VoterChange> {
        next_voter_change(&members(of), LEADER, &Zones::default(), LogVersion::OURS)
    }

    #[test]
    fn only_the_other_voters_that_take_part_count_for_a_replacement() {
        let remains = |voters: u32, node: u32, absent: &[u32]| {
            let voters: Vec<_> = (1..=voters).map(NodeId).collect();
            has_majority_without(NodeId(node), &voters, |id| !absent.contains(&id.0))
        };
        assert!(remains(3, 1, &[]) && remains(3, 1, &[1]) && remains(5, 1, &[2]));
        assert!(!remains(2, 1, &[]) && !remains(3, 1, &[2]) && !remains(5, 1, &[2, 3]));
        assert!(remains(3, 4, &[2]), "a learner has no vote to lose");
    }

    /// The members after all changes.
    fn settled(of: &[LogMember], zones: &str, version: LogVersion) -> Vec<LogMember> {
        let (mut members, zones) = (members(of), Zones::named(zones));
        for _ in 0..4 * of.len() {
            let (id, votes) = match next_voter_change(&members, LEADER, &zones, version) {
                Some(Promote(id)) => (id, true),
                Some(Dismiss(id)) => (id, false),
                None => return members,
            };
            let member = members.iter_mut().find(|member| member.id == id).expect("a member");
            assert_ne!(std::mem::replace(&mut member.votes, votes), votes);
        }
        panic!("the changes do not end: {members:?}");
    }

    fn voters(of: &[LogMember], zones: &str, version: LogVersion) -> Vec<u32> {
        ids(&settled(of, zones, version), |it| it.votes).iter().map(|id| id.0).collect()
    }

    #[test]
    fn a_voter_that_is_down_gives_its_place_to_a_learner() {
        assert_eq!(next(&[VOTER, DEAD, VOTER, LEARNER]), Some(Dismiss(NodeId(2))));
        let dismissed = LogMember { votes: false, ..DEAD };
        assert_eq!(next(&[VOTER, dismissed, VOTER, LEARNER]), Some(Promote(NodeId(4))));
        assert_eq!(next(&[VOTER, dismissed, VOTER, VOTER]), None);
    }

    #[test]
    fn nobody_loses_his_place_to_one_that_is_not_fit() {
        let far = LogMember { is_near: false, ..LEARNER };
        // It has all of the log, and is gone.
        let gone = LogMember { is_down: true, ..LEARNER };
        assert_eq!(next(&[VOTER, DEAD, VOTER, far, gone]), None);
        assert_eq!(next(&[VOTER, DEAD, VOTER]), None);
        assert_eq!(next(&[VOTER, VOTER, far, gone]), None);
    }

    #[test]
    fn five_members_have_five_voters_once_all_can_count_them() {
        let six = [VOTER, VOTER, VOTER, LEARNER, LEARNER, LEARNER];
        assert_eq!(voters(&six, "", LogVersion::OURS), [1, 2, 3, 4, 5]);
        assert_eq!(voters(&six, "", LogVersion(2)), [1, 2, 3]);
        assert_eq!(voters(&six[..4], "", LogVersion::OURS), [1, 2, 3]);
    }

    #[test]
    fn the_last_three_of_five_voters_survive_another_loss() {
        assert_eq!(next(&[VOTER, DEAD, VOTER, VOTER, VOTER]), None);
        assert_eq!(voters(&[VOTER, DEAD, VOTER, DEAD, VOTER], "", LogVersion::OURS), [1, 3, 5]);
    }

    #[test]
    fn three_voters_are_preferred_if_only_they_survive_the_loss_of_a_zone() {
        assert_eq!(voters(&[VOTER; 5], "aaabc", LogVersion::OURS), [1, 4, 5]);
        assert_eq!(voters(&[VOTER; 5], "aabbc", LogVersion::OURS), [1, 2, 3, 4, 5]);
    }

    proptest! {
        #[test]
        fn the_changes_end_with_voters_that_survive_any_of_three_zones(
            others in prop::collection::vec(prop::sample::select(vec![VOTER, LEARNER, DEAD]), 0..8),
            letters in "[abc.]{8}",
        ) {
            let zones = Zones::named(&letters);
            let members = settled(&[vec![VOTER], others].concat(), &letters, LogVersion::OURS);
            let (all, up) = (ids(&members, |it| it.votes), ids(&members, |it| it.votes && !it.is_down));
            let alive = ids(&members, |it| !it.is_down);
            prop_assert!(all.contains(&LEADER) && all.len() <= MANY_VOTERS);
            prop_assert!(up.len() >= alive.len().min(FEW_VOTERS));
            if zones.count(&alive) >= 3 {
                for lost in &up {
                    prop_assert!(2 * (up.len() - zones.count_with(*lost, &up)) > all.len());
                }
            }
        }
    }

    #[test]
    fn the_lead_goes_to_a_voter_that_can_take_it() {
        let next = |of: [LogMember; 4]| next_leader(&members(&of), LEADER);
        assert_eq!(next([VOTER, DEAD, VOTER, LEARNER]), Some(NodeId(3)));
        let far = LogMember { is_near: false, ..VOTER };
        assert_eq!(next([VOTER, far, DEAD, LEARNER]), None);
    }
}
