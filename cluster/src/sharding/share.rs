//! One node's share of a colocation group: the partitions that it holds.
//!
//! A statement that each node runs over its own partitions is right only if every partition is
//! some node's and no partition is two nodes'. So it says which share the sender counts on, in
//! a comment in front of its text, and a node that holds another one refuses.

use std::fmt;
use std::hash::Hasher;

use siphasher::sip::SipHasher13;

use crate::{NodeId, TableId};

/// The comment's first words.
const BEGIN: &str = "/* own partitions ";
const END: &str = " */ ";

/// Which partitions of a group a node holds, as a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The colocation group.
    pub group: TableId,
    digest: u64,
}

impl Share {
    /// What `node` holds of a group with this placement.
    pub fn of(group: TableId, placement: &[NodeId], node: NodeId) -> Share {
        let mut hasher = SipHasher13::new_with_keys(0x7368_6172_646d_616e, 0x7368_6172_6573_0000);
        hasher.write(&placement.len().to_le_bytes());
        for (number, _) in placement.iter().enumerate().filter(|(_, owner)| **owner == node) {
            hasher.write(&number.to_le_bytes());
        }
        Share { group, digest: hasher.finish() }
    }

    /// The share that a statement begins with, if it is to be run over the node's own partitions.
    pub fn begins(statement: &str) -> Option<Share> {
        let (words, _) = statement.strip_prefix(BEGIN)?.split_once(END)?;
        let (group, digest) = words.split_once(' ')?;
        Some(Share {
            group: TableId(group.parse().ok()?),
            digest: u64::from_str_radix(digest, 16).ok()?,
        })
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{BEGIN}{} {:x}{END}", self.group, self.digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLACEMENT: [NodeId; 4] = [NodeId(1), NodeId(2), NodeId(1), NodeId(3)];

    #[test]
    fn a_statement_says_whose_share_it_is_for() {
        let share = Share::of(TableId(7), &PLACEMENT, NodeId(1));
        assert_eq!(Share::begins(&format!("{share}SELECT 1 /* own partitions */ ")), Some(share));
        for other in ["SELECT 1", "/* own partitions 7 */ ", "/* own partitions x y */ SELECT"] {
            assert_eq!(Share::begins(other), None, "{other}");
        }
    }

    #[test]
    fn shares_differ_when_a_partition_moves() {
        let moved = [NodeId(1), NodeId(2), NodeId(2), NodeId(3)];
        let share = |placement, node| Share::of(TableId(7), placement, NodeId(node));
        assert_ne!(share(&PLACEMENT, 1), share(&moved, 1));
        assert_ne!(share(&PLACEMENT, 2), share(&moved, 2));
        assert_eq!(share(&PLACEMENT, 3), share(&moved, 3));
    }
}
