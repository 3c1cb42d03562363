//! Reads two sets of rows that must be equal until their differences are certain.

use cluster::NodeId;
use cluster::verification::buckets::{Bucket, Sums, differing};
use cluster::verification::statements::Projection;
use cluster::verification::{Difference, MOST_LISTED, Observation, Seen, Suspects};
use pg::Report;

use super::nodes::{Nodes, Role, field};

/// One of the two sets of rows.
pub struct Side {
    /// The name of the side in messages, such as "the copy on node 1".
    pub name: String,
    /// The role as which the rows are read.
    pub role: Role,
    /// What is compared of each row.
    pub projection: Projection,
    /// The tables with the rows, as SQL, by the nodes that have some.
    pub tables: Vec<(NodeId, Vec<String>)>,
}

impl Side {
    fn sums(&self, nodes: &Nodes) -> Result<Sums, Report> {
        let mut sums = Sums::default();
        for (node, tables) in &self.tables {
            for row in nodes.query(*node, self.role, &self.projection.sums(tables))? {
                sums.add(field(&row, 0)?, field(&row, 1)?, field(&row, 2)?);
            }
        }
        Ok(sums)
    }

    fn observe(&self, nodes: &Nodes, buckets: &[Bucket]) -> Result<Observation, Report> {
        let mut observation = Observation::default();
        for (node, tables) in &self.tables {
            for row in nodes.query(*node, self.role, &self.projection.rows(tables, buckets))? {
                let (count, label, versions) = (field(&row, 1)?, field(&row, 2)?, field(&row, 3)?);
                observation.add(field(&row, 0)?, Seen { count, label, versions });
            }
        }
        Ok(observation)
    }
}

/// A sentence for each row that differs; it may stop when there are more than [`MOST_LISTED`].
///
/// `settle` waits until every transaction that one side shows has reached the other.
pub fn differences(
    nodes: &Nodes,
    left: &Side,
    right: &Side,
    settle: &dyn Fn() -> Result<(), Report>,
) -> Result<Vec<String>, Report> {
    let read = |buckets: &[Bucket]| {
        settle()?;
        Ok::<_, Report>((left.observe(nodes, buckets)?, right.observe(nodes, buckets)?))
    };
    let mut rows = Vec::new();
    settle()?;
    for batch in differing(&left.sums(nodes)?, &right.sums(nodes)?) {
        let first = read(&batch)?;
        let mut suspects = Suspects::new(&first.0, &first.1);
        while let Some(buckets) = suspects.to_read_again() {
            let again = read(&buckets)?;
            suspects.observe(&again.0, &again.1);
        }
        rows.extend(suspects.into_rows());
        // A row with other values is there once for each side.
        if rows.len() > 2 * MOST_LISTED {
            break;
        }
    }
    let differences = Difference::of_rows(rows);
    Ok(differences.iter().map(|it| it.describe(&left.name, &right.name)).collect())
}
