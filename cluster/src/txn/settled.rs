//! When a decision has done its work and can be forgotten.

use std::collections::{BTreeMap, BTreeSet};

use super::TransactionName;
use crate::NodeId;

/// What nodes said is prepared there, in one poll at all of them. Nodes that did not answer are missing.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    prepared: BTreeMap<NodeId, BTreeSet<TransactionName>>,
    unconfirmed: BTreeSet<NodeId>,
}

impl Listing {
    /// Records what a node answered.
    pub fn note(&mut self, node: NodeId, prepared: impl IntoIterator<Item = TransactionName>) {
        self.prepared.insert(node, prepared.into_iter().collect());
    }

    /// Records that a part which a node does not list may turn out to be prepared: its followers lack the part's end,
    /// or the server that has answered is a standby or an old copy.
    pub fn record_unconfirmed(&mut self, node: NodeId) {
        self.unconfirmed.insert(node);
    }

    /// Whether a node answered.
    pub fn has(&self, node: NodeId) -> bool {
        self.prepared.contains_key(&node)
    }

    /// Whether a node has listed all that is prepared there.
    pub fn is_complete(&self, node: NodeId) -> bool {
        self.has(node) && !self.unconfirmed.contains(&node)
    }

    /// Whether nobody has a part of a transaction prepared any more, so that its decision can be forgotten. The
    /// decision must have been visible before the poll began. Participants that are no members any more do not count.
    pub fn settles(
        &self,
        transaction: TransactionName,
        participants: &[NodeId],
        is_member: impl Fn(NodeId) -> bool,
    ) -> bool {
        participants
            .iter()
            .filter(|node| is_member(**node))
            .all(|node| self.is_complete(*node) && !self.prepared[node].contains(&transaction))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::Incarnation;

    fn transaction(xid: u64) -> TransactionName {
        TransactionName { coordinator: NodeId(1), incarnation: Incarnation(1), xid }
    }

    #[test]
    fn a_decision_is_kept_while_any_participant_is_prepared_or_silent() {
        let both = [NodeId(2), NodeId(3)];
        let mut listing = Listing::default();
        listing.note(NodeId(2), [transaction(5)]);
        listing.note(NodeId(3), []);
        assert!(!listing.settles(transaction(5), &both, |_| true));
        assert!(listing.settles(transaction(4), &both, |_| true));
        assert!(listing.settles(transaction(5), &both[1..], |_| true));
        assert!(!listing.settles(transaction(4), &[NodeId(3), NodeId(4)], |_| true));
        assert!(listing.settles(transaction(4), &[NodeId(3), NodeId(4)], |node| node.0 != 4));
    }

    #[test]
    fn a_decision_is_kept_while_the_followers_of_a_participant_may_lack_it() {
        let mut listing = Listing::default();
        listing.note(NodeId(2), []);
        listing.note(NodeId(3), []);
        listing.record_unconfirmed(NodeId(3));
        assert!(!listing.settles(transaction(5), &[NodeId(2), NodeId(3)], |_| true));
        assert!(listing.settles(transaction(5), &[NodeId(2)], |_| true));
    }

    #[test]
    fn the_same_id_in_another_incarnation_is_another_transaction() {
        let mut listing = Listing::default();
        listing.note(NodeId(2), [transaction(5)]);
        let later = TransactionName { incarnation: Incarnation(2), ..transaction(5) };
        assert!(listing.settles(later, &[NodeId(2)], |_| true));
    }
}
