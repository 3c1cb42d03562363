//! When a connection to a node is not worth waiting for, by what the other members have decided about the node.

use std::sync::OnceLock;
use std::time::Duration;

use cluster::NodeId;

/// How often a wait checks for an outage. It has to end before a failover cancels the transaction, since no cancel
/// reaches a frozen node.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long a node that is down may take to answer, given the longest silence of any other. It may be catching up.
pub fn grace(longest_silence: Duration) -> Duration {
    longest_silence / 8
}

/// A time in which a node was marked as down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    /// Grows whenever the node is marked as down, and when its failover begins or ends.
    pub number: u32,
    /// How far the outage has come.
    pub phase: Phase,
    /// The number of the last outage after which the node had a new server; 0 if there was none.
    pub replaced: u32,
}

/// How far an outage has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The node is active again.
    Over,
    /// The node is down, or catching up.
    Down,
    /// The node's replicas are being promoted.
    FailingOver,
}

static LATEST: OnceLock<fn(NodeId) -> Outage> = OnceLock::new();

/// Registers the function that returns a node's latest outage, which is called in a signal handler. Only the first
/// registration has an effect.
pub fn learn_outages_from(latest: fn(NodeId) -> Outage) {
    LATEST.get_or_init(|| latest);
}

impl Outage {
    /// The value for a node that has never been down.
    pub const NONE: Outage = Outage { number: 0, phase: Phase::Over, replaced: 0 };

    /// Whether the node was down when it was in this state, and is active now. It may have a new server at another address.
    pub fn has_ended(self, latest: Outage) -> bool {
        self.phase != Phase::Over && latest.phase == Phase::Over
    }

    /// The latest outage of a node.
    pub fn of(node: NodeId) -> Outage {
        LATEST.get().map_or(Outage::NONE, |latest| latest(node))
    }
}

/// The node at the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The node's id.
    pub node: NodeId,
    /// The number of its last outage that the connection is known to have survived.
    pub survived: u32,
}

impl Peer {
    /// A transaction begins on the connection. Outages that are over by now do not concern it, unless it leads to a server
    /// that has been replaced: that may still be frozen.
    pub fn begin_use(&mut self, latest: Outage) {
        if latest.phase == Phase::Over && self.survived >= latest.replaced {
            self.survived = latest.number;
        }
    }

    /// Whether a wait for the node has to end. A failover may need the locks of the waiting transaction.
    pub fn is_lost(self, latest: Outage) -> bool {
        latest.phase == Phase::FailingOver || latest.number > self.survived
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Peer = Peer { node: NodeId(3), survived: 0 };

    #[test]
    fn a_wait_ends_though_it_has_seen_nothing_of_the_outage() {
        assert!(!OLD.is_lost(Outage::NONE));
        for phase in [Phase::Down, Phase::FailingOver, Phase::Over] {
            assert!(OLD.is_lost(Outage { number: 3, phase, replaced: 0 }), "{phase:?}");
        }
    }

    #[test]
    fn a_connection_does_not_outlast_its_server() {
        let latest = Outage { number: 5, phase: Phase::Over, replaced: 3 };
        for (survived, is_lost) in [(2, true), (3, false)] {
            let mut peer = Peer { survived, ..OLD };
            peer.begin_use(latest);
            assert_eq!(peer.is_lost(latest), is_lost, "{survived}");
        }
    }

    #[test]
    fn a_later_transaction_waits_only_if_the_node_is_back() {
        for (phase, is_lost) in [(Phase::Down, true), (Phase::Over, false)] {
            let (mut peer, latest) = (OLD, Outage { number: 3, phase, replaced: 0 });
            peer.begin_use(latest);
            assert_eq!(peer.is_lost(latest), is_lost, "{phase:?}");
        }
    }
}
