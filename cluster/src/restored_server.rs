//! Restored servers: whether a copy of a node's data directory has all that the node had.
//!
//! A copy's rows are as good as its WAL. A promoted standby and a server that was recovered from an archive have left
//! the timeline of the server that they come from, and PostgreSQL records where. The log knows how far a node's WAL had
//! come when its server was last shut down cleanly; of one that crashed it knows nothing.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::txn::Incarnation;

/// A place in the WAL of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalPosition {
    /// PostgreSQL's number of the history that it belongs to.
    pub timeline: u32,
    /// The position within the timeline.
    pub lsn: u64,
}

impl fmt::Display for WalPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X} of timeline {}", self.lsn >> 32, self.lsn as u32, self.timeline)
    }
}

/// A server that claims to be a node, with another data directory than the node had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The node concerned.
    pub node: NodeId,
    /// The server's current incarnation.
    #[serde(rename = "life")]
    pub incarnation: Incarnation,
    /// Where the server has left each timeline that it was on, in order.
    pub left: Vec<WalPosition>,
}

/// What a copy lacks, as far as one can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lack {
    /// The WAL after `copied` is missing, at least up to `written`.
    Known {
        /// Where the copy has left the node's history.
        copied: WalPosition,
        /// How far the node had come.
        written: WalPosition,
    },
    /// Perhaps what the node wrote last.
    Unknown {
        /// Where the copy has left the last timeline, if it has left one.
        copied: Option<WalPosition>,
    },
}

impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Lack::Known { copied, written } => {
                write!(f, "its WAL ends at {copied}, that of the node at {written}")
            }
            Lack::Unknown { copied: Some(copied) } => {
                write!(
                    f,
                    "its WAL ends at {copied}, and how much the node wrote after that is not known"
                )
            }
            Lack::Unknown { copied: None } => {
                f.write_str("how much the node wrote after it was made is not known")
            }
        }
    }
}

/// What a restored server lacks; `None` if it has all that the node had `written` at its clean shutdown.
pub fn lack(left: &[WalPosition], written: Option<WalPosition>) -> Option<Lack> {
    let same = |written: &WalPosition| left.iter().find(|it| it.timeline == written.timeline);
    match written.and_then(|written| Some((*same(&written)?, written))) {
        Some((copied, written)) if copied.lsn >= written.lsn => None,
        Some((copied, written)) => Some(Lack::Known { copied, written }),
        None => Some(Lack::Unknown { copied: left.last().copied() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(timeline: u32, lsn: u64) -> WalPosition {
        WalPosition { timeline, lsn }
    }

    #[test]
    fn a_copy_is_whole_if_it_left_the_timeline_after_the_last_that_the_node_wrote() {
        let written = Some(at(2, 500));
        for left in [&[at(1, 100), at(2, 500)][..], &[at(1, 100), at(2, 501), at(3, 502)]] {
            assert_eq!(lack(left, written), None, "{left:?}");
        }
    }

    #[test]
    fn a_copy_that_left_before_lacks_the_rest() {
        let (copied, written) = (at(2, 499), at(2, 500));
        let lacks = Some(Lack::Known { copied, written });
        assert_eq!(lack(&[at(1, 100), copied], Some(written)), lacks);
    }

    #[test]
    fn of_a_node_that_crashed_and_of_other_histories_nothing_is_known() {
        let copied = Some(at(1, 900));
        let unknown = Some(Lack::Unknown { copied });
        assert_eq!(lack(&[at(1, 900)], None), unknown);
        // It left before the node began that timeline.
        assert_eq!(lack(&[at(1, 900)], Some(at(2, 500))), unknown);
        // On the timeline of the node itself: its WAL grows, whatever it lacks.
        assert_eq!(lack(&[], Some(at(1, 5))), Some(Lack::Unknown { copied: None }));
    }

    #[test]
    fn places_are_printed_as_postgresql_does() {
        assert_eq!(at(3, 0x1_6000_0028).to_string(), "1/60000028 of timeline 3");
    }
}
