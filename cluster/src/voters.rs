//! Who votes in the metadata log.

use crate::NodeId;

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

/// One step towards as many voters as there are places, all of them up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoterChange {
    /// This learner is to vote.
    Promote(NodeId),
    /// This voter becomes a learner, so that another learner can replace it.
    Dismiss(NodeId),
}

/// What the leader is to change next, one place at a time; nothing if all is well, or
/// no learner is fit to vote.
///
/// A voter that is down keeps its place until there is somebody to take it: it may come
/// back, and nothing is won without it.
pub fn next_voter_change(members: &[LogMember], places: usize) -> Option<VoterChange> {
    let voters = || members.iter().filter(|member| member.votes);
    let is_fit = |member: &&LogMember| !member.votes && !member.is_down && member.is_near;
    let learner = members.iter().filter(is_fit).map(|member| member.id).min()?;
    if voters().count() < places {
        return Some(VoterChange::Promote(learner));
    }
    voters().find(|voter| voter.is_down).map(|voter| VoterChange::Dismiss(voter.id))
}

/// The voter that takes the lead from `leader`: of those that are up and have nearly all of
/// the log the one with the smallest id.
pub fn next_leader(members: &[LogMember], leader: NodeId) -> Option<NodeId> {
    let is_fit = |member: &&LogMember| member.votes && !member.is_down && member.is_near;
    members.iter().filter(is_fit).map(|member| member.id).filter(|id| *id != leader).min()
}

#[cfg(test)]
mod tests {
    use super::VoterChange::{Dismiss, Promote};
    use super::*;

    const VOTER: LogMember =
        LogMember { id: NodeId(0), votes: true, is_down: false, is_near: true };
    const LEARNER: LogMember = LogMember { votes: false, ..VOTER };
    const DEAD: LogMember = LogMember { is_down: true, is_near: false, ..VOTER };

    /// Numbered from 1.
    fn members<const N: usize>(members: [LogMember; N]) -> [LogMember; N] {
        let mut number = 0;
        members.map(|member| {
            number += 1;
            LogMember { id: NodeId(number), ..member }
        })
    }

    fn next<const N: usize>(of: [LogMember; N]) -> Option<VoterChange> {
        next_voter_change(&members(of), 3)
    }

    #[test]
    fn a_voter_that_is_down_gives_its_place_to_a_learner() {
        assert_eq!(next([VOTER, DEAD, VOTER, LEARNER]), Some(Dismiss(NodeId(2))));
        let dismissed = LogMember { votes: false, ..DEAD };
        assert_eq!(next([VOTER, dismissed, VOTER, LEARNER]), Some(Promote(NodeId(4))));
        assert_eq!(next([VOTER, dismissed, VOTER, VOTER]), None);
    }

    #[test]
    fn nobody_loses_his_place_to_one_that_is_not_fit() {
        let far = LogMember { is_near: false, ..LEARNER };
        // It has all of the log, and is gone.
        let gone = LogMember { is_down: true, ..LEARNER };
        assert_eq!(next([VOTER, DEAD, VOTER, far, gone]), None);
        assert_eq!(next([VOTER, DEAD, VOTER]), None);
        assert_eq!(next([VOTER, VOTER, far, gone]), None);
    }

    #[test]
    fn whatever_is_down_the_steps_end_with_living_voters() {
        for pattern in 0..3_u32.pow(6) {
            let mut members = members(std::array::from_fn::<_, 6, _>(|place| {
                match pattern / 3_u32.pow(place as u32) % 3 {
                    0 => VOTER,
                    1 => LEARNER,
                    _ => DEAD,
                }
            }));
            // More than there are places do not come about.
            if members.iter().filter(|member| member.votes).count() > 3 {
                continue;
            }
            let alive = members.iter().filter(|member| !member.is_down).count();
            for _ in 0..7 {
                let Some(change) = next_voter_change(&members, 3) else { break };
                let (id, votes) = match change {
                    Promote(id) => (id, true),
                    Dismiss(id) => (id, false),
                };
                let member = members.iter_mut().find(|member| member.id == id).expect("a member");
                assert_ne!(std::mem::replace(&mut member.votes, votes), votes);
                assert!(members.iter().filter(|member| member.votes).count() <= 3);
            }
            assert_eq!(next_voter_change(&members, 3), None);
            let voting = members.iter().filter(|member| member.votes && !member.is_down).count();
            assert_eq!(voting, alive.min(3), "{members:?}");
        }
    }

    #[test]
    fn the_lead_goes_to_a_voter_that_can_take_it() {
        let next = |of| next_leader(&members::<4>(of), NodeId(1));
        assert_eq!(next([VOTER, DEAD, VOTER, LEARNER]), Some(NodeId(3)));
        let far = LogMember { is_near: false, ..VOTER };
        assert_eq!(next([VOTER, far, DEAD, LEARNER]), None);
    }
}
