//! Rows that the nodes exchange for one statement: each keeps those of its partitions in parts, one for
//! each node, until that node has fetched its part.

use std::fmt;
use std::str::FromStr;

use crate::NodeId;

/// An exchange, and where its rows go: by the hash of some of their columns, as if those were the
/// distribution columns of a table with this placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exchange {
    /// A random id that names the exchange on all nodes.
    pub id: u64,
    /// The node of each partition.
    pub placement: Vec<NodeId>,
}

/// The parts of a table's rows that one node keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// The node concerned.
    pub node: NodeId,
    /// Tablespaces of its server that they lie in.
    pub tablespaces: Vec<u32>,
    /// The destination node and row count of each part.
    pub parts: Vec<(NodeId, u64)>,
}

/// Numbers with commas between them.
fn list<T: fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

fn parse_list<T: FromStr>(text: &str) -> Option<Vec<T>> {
    text.split(',').filter(|item| !item.is_empty()).map(|item| item.parse().ok()).collect()
}

impl fmt::Display for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}:{}", self.id, list(&self.placement))
    }
}

impl Exchange {
    /// Reads what `Display` has written.
    pub fn parse(text: &str) -> Option<Exchange> {
        let (id, placement) = text.split_once(':')?;
        let placement: Vec<u32> = parse_list(placement)?;
        Some(Exchange {
            id: u64::from_str_radix(id, 16).ok()?,
            placement: placement.into_iter().map(NodeId).collect(),
        })
        .filter(|exchange| !exchange.placement.is_empty())
    }
}

impl fmt::Display for Kept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.parts.iter().map(|(node, rows)| format!("{node}={rows}"));
        write!(f, "{}:{}:{}", self.node, list(&self.tablespaces), list(parts))
    }
}

impl Kept {
    /// Reads what `Display` has written, of several nodes with spaces between them.
    pub fn parse_all(text: &str) -> Option<Vec<Kept>> {
        text.split(' ').filter(|item| !item.is_empty()).map(Kept::parse).collect()
    }

    fn parse(text: &str) -> Option<Kept> {
        let mut fields = text.splitn(3, ':');
        let node = NodeId(fields.next()?.parse().ok()?);
        let tablespaces = parse_list(fields.next()?)?;
        let part = |part: &str| {
            let (node, rows) = part.split_once('=')?;
            Some((NodeId(node.parse().ok()?), rows.parse().ok()?))
        };
        let parts = fields.next()?.split(',').filter(|part| !part.is_empty());
        Some(Kept { node, tablespaces, parts: parts.map(part).collect::<Option<_>>()? })
    }

    /// The number of rows kept for a node.
    pub fn rows_for(&self, node: NodeId) -> u64 {
        self.parts.iter().filter(|(other, _)| *other == node).map(|(_, rows)| rows).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exchange_is_read_back() {
        let exchange = Exchange { id: u64::MAX - 7, placement: vec![NodeId(1), NodeId(12)] };
        assert_eq!(Exchange::parse(&exchange.to_string()), Some(exchange));
        for other in ["", "1", "x:1", "1:", "1:a", "1:1;2", "1:1,-2"] {
            assert_eq!(Exchange::parse(other), None, "{other}");
        }
    }

    #[test]
    fn parts_are_read_back() {
        let one = Kept {
            node: NodeId(3),
            tablespaces: vec![1663, 16400],
            parts: vec![(NodeId(1), 5), (NodeId(3), u64::MAX)],
        };
        let other = Kept { node: NodeId(4), tablespaces: vec![], parts: vec![] };
        let text = format!("{one} {other}");
        assert_eq!(Kept::parse_all(&text), Some(vec![one.clone(), other]));
        assert_eq!((one.rows_for(NodeId(1)), one.rows_for(NodeId(2))), (5, 0));
        assert_eq!(Kept::parse_all(""), Some(Vec::new()));
        for wrong in ["1", "1:2", "a:1:", "1:b:", "1::2", "1::2=x"] {
            assert_eq!(Kept::parse_all(wrong), None, "{wrong}");
        }
    }
}
