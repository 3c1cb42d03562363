//! One move.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{NodeId, PartitionNumber, TableId};

/// Partition `partition` of every table of a colocation group goes from one
/// node to another, or gets a replica there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relocation {
    /// The job that does it.
    pub job: i64,
    /// The colocation group.
    pub group: TableId,
    /// The partition number, the same in every table of the group.
    pub partition: PartitionNumber,
    /// The node that holds the partition.
    pub source: NodeId,
    /// The node that receives the partition.
    pub destination: NodeId,
    /// The partition stays where it is, and the copy becomes a replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays: bool,
    /// The partition moves to this other node, and at that cutover the copy becomes its replica. The destination of
    /// such a copy may be the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<NodeId>,
}

impl Relocation {
    /// The name of the slot and of the publication on the source.
    pub fn name(&self) -> String {
        match self.follows {
            None => Self::name_of(self.place()),
            Some(_) => format!("{}_{}", Self::name_of(self.place()), self.destination),
        }
    }

    /// The copy that this move makes for a replica on `node`.
    pub fn copy_for(&self, node: NodeId) -> Relocation {
        Relocation { destination: node, follows: Some(self.destination), ..*self }
    }

    /// The replica that `node` has after this move.
    pub fn replica_on(&self, node: NodeId) -> Relocation {
        Relocation { source: self.destination, destination: node, stays: true, ..*self }
    }

    /// The group and the partition.
    pub fn place(&self) -> (TableId, PartitionNumber) {
        (self.group, self.partition)
    }

    /// The name of any move of a partition.
    pub fn name_of((group, partition): (TableId, PartitionNumber)) -> String {
        format!("{}{group}_{partition}", Self::PREFIX)
    }

    /// The partition of a [name](Relocation::name); `None` for other names.
    pub fn place_of(name: &str) -> Option<(TableId, PartitionNumber)> {
        let numbers: Vec<&str> = name.strip_prefix(Self::PREFIX)?.split('_').collect();
        let (group, partition, suffix) = match numbers[..] {
            [group, partition] => (group, partition, String::new()),
            [group, partition, node] => {
                (group, partition, format!("_{}", node.parse::<u32>().ok()?))
            }
            _ => return None,
        };
        let place = (TableId(group.parse().ok()?), PartitionNumber(partition.parse().ok()?));
        (Self::name_of(place) + &suffix == name).then_some(place)
    }

    /// What names of slots and publications of moves begin with.
    pub const PREFIX: &'static str = "shardman_move_";
}

/// A position in a server's WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Lsn(pub u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xffff_ffff)
    }
}

impl FromStr for Lsn {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (high, low) = text.split_once('/').ok_or(())?;
        let part = |digits: &str| u32::from_str_radix(digits, 16).map_err(|_| ());
        Ok(Lsn(u64::from(part(high)?) << 32 | u64::from(part(low)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_copy_of_a_move_has_a_name_that_leads_to_its_partition() {
        let (group, partition) = (TableId(7), PartitionNumber(1));
        let (source, destination) = (NodeId(1), NodeId(2));
        let moved = Relocation {
            job: 1,
            group,
            partition,
            source,
            destination,
            stays: false,
            follows: None,
        };
        let names = [moved.name(), moved.copy_for(source).name()];
        assert_eq!(names, ["shardman_move_7_1", "shardman_move_7_1_1"]);
        assert!(names.iter().all(|name| Relocation::place_of(name) == Some((group, partition))));
        for other in ["7", "7_01", "7_1_", "7_1_x", "7_1_01", "7_1_1_1"] {
            assert_eq!(Relocation::place_of(&format!("{}{other}", Relocation::PREFIX)), None);
        }
    }

    #[test]
    fn positions_read_back() {
        for (text, number) in [("0/0", 0), ("16/B374D848", 0x16_b374_d848)] {
            assert_eq!(text.parse(), Ok(Lsn(number)));
            assert_eq!(Lsn(number).to_string(), text);
        }
        for other in ["", "1", "1/", "x/1", "1/100000000"] {
            assert!(other.parse::<Lsn>().is_err(), "{other}");
        }
    }
}
