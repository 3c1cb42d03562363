//! What is verified of a table, and how each kind of difference is repaired.

use cluster::identifier::quote_identifier;
use cluster::sharding::{LEAF_SCHEMA, REPLICA_SCHEMA};
use cluster::sql_text::literal;
use cluster::verification::MOST_LISTED;
use cluster::verification::statements::{self, Projection};
use cluster::{NodeId, TableId};
use pg::Report;
use pg::relation::qualified_name;
use pgrx::pg_sys::Oid;

use super::comparison::{Side, differences};
use super::nodes::{self, Nodes, Request, Role, Row, field};
use crate::catalog::registry;
use crate::tables::replicated;

/// A row of `shardman.verify()`.
pub struct Finding {
    /// The name of the check that has found it.
    pub check: &'static str,
    /// The table.
    pub rel: Oid,
    /// The node with the difference, if it is on a single one.
    pub node: Option<NodeId>,
    /// What is wrong.
    pub difference: String,
    /// What to do about it.
    pub repair: String,
}

/// Differences that are repaired in the same way.
struct Found {
    node: Option<NodeId>,
    differences: Vec<String>,
    repair: String,
}

type Check = fn(&Table<'_>) -> Result<Vec<Found>, Report>;

const OF_SHARDED_TABLES: &[(&str, Check)] = &[
    ("enforced keys", enforced_keys),
    ("lost partitions", lost_partitions),
    ("partition bounds", bounds),
    ("replicas", replicas),
    ("unique keys", unique_keys),
    ("foreign keys", foreign_keys),
];

const OF_REPLICATED_TABLES: &[(&str, Check)] =
    &[("enforced keys", enforced_keys), ("copies", copies), ("foreign keys", foreign_keys)];

/// Runs all checks of a table, and calls `progress` when one begins.
pub fn run(nodes: &Nodes, rel: Oid, progress: &dyn Fn(&str)) -> Result<Vec<Finding>, Report> {
    // A table that was dropped since it was listed has nothing to verify.
    let Some(table) = Table::lock(nodes, rel)? else { return Ok(Vec::new()) };
    let is_sharded = registry()?.table_of(rel).is_some();
    let mut findings = Vec::new();
    for (check, run_check) in if is_sharded { OF_SHARDED_TABLES } else { OF_REPLICATED_TABLES } {
        progress(check);
        let found = run_check(&table)?;
        let mut all = found.iter().flat_map(|Found { node, differences, repair }| {
            differences.iter().map(|difference| {
                let (difference, repair) = (difference.clone(), repair.clone());
                Finding { check, rel, node: *node, difference, repair }
            })
        });
        findings.extend(all.by_ref().take(MOST_LISTED));
        findings.extend(all.next().map(|next| Finding {
            node: None,
            difference: format!("There are more than these {MOST_LISTED} differences."),
            repair: "Repair those that are listed, and verify the table again.".to_owned(),
            ..next
        }));
    }
    Ok(findings)
}

/// A table that is locked on all nodes.
struct Table<'a> {
    nodes: &'a Nodes,
    rel: Oid,
    id: TableId,
    /// The table's name, qualified and quoted.
    name: String,
}

/// A unique key without the distribution columns.
struct UniqueKey<'a> {
    name: String,
    hidden: Table<'a>,
    /// The key's values in the rows of the table that has the key.
    projection: Projection,
}

impl<'a> Table<'a> {
    fn lock(nodes: &'a Nodes, rel: Oid) -> Result<Option<Table<'a>>, Report> {
        nodes::lock(rel);
        let Some(id) = registry()?.managed_id(rel) else { return Ok(None) };
        nodes.settle(id)?;
        Ok(Some(Table { nodes, rel, id, name: qualified_name(rel) }))
    }

    fn owner(&self) -> Role {
        Role::OwnerOf(self.id)
    }

    /// The rows of a query about this table on the catalogues of a node.
    fn look_up(&self, node: NodeId, query: fn(&str) -> String) -> Result<Vec<Row>, Report> {
        self.nodes.query(node, Role::Caller, &query(&self.name))
    }

    fn look_up_here(&self, query: fn(&str) -> String) -> Result<Vec<Row>, Report> {
        self.look_up(self.nodes.this_node(), query)
    }

    fn whole_rows(&self) -> Result<Projection, Report> {
        projection(&self.look_up_here(statements::whole_rows)?.concat(), 0)
    }

    /// All rows of a sharded table, read where they are.
    fn partitions(&self, name: String, projection: Projection) -> Result<Side, Report> {
        let mut tables = Vec::new();
        for node in self.nodes.ids() {
            let rows = self.look_up(node, statements::local_partitions)?;
            let names = rows.iter().map(|row| field(row, 0)).collect::<Result<Vec<_>, _>>()?;
            tables.extend((!names.is_empty()).then_some((node, names)));
        }
        Ok(Side { name, role: self.owner(), projection, tables })
    }

    fn unique_keys(&self) -> Result<Vec<UniqueKey<'a>>, Report> {
        let mut keys = Vec::new();
        for row in self.look_up_here(statements::unique_keys)? {
            let (name, projection) = (field(&row, 0)?, projection(&row, 2)?);
            let hidden = Table::lock(self.nodes, field::<u32>(&row, 1)?.into())?;
            keys.extend(hidden.map(|hidden| UniqueKey { name, hidden, projection }));
        }
        Ok(keys)
    }

    /// What a check finds in this table and in the hidden tables of its unique keys.
    fn with_hidden_tables(&self, check: Check) -> Result<Vec<Found>, Report> {
        let mut found = check(self)?;
        for key in self.unique_keys()? {
            found.extend(check(&key.hidden)?);
        }
        Ok(found)
    }
}

fn projection(row: &Row, first: usize) -> Result<Projection, Report> {
    let (values, label) = (field(row, first)?, field(row, first + 1)?);
    Ok(Projection { values, label, condition: field(row, first + 2)? })
}

fn enforced_keys(table: &Table<'_>) -> Result<Vec<Found>, Report> {
    let mut found = Vec::new();
    for node in table.nodes.ids() {
        for row in table.look_up(node, statements::unenforced_keys)? {
            let (key, reason): (String, String) = (field(&row, 0)?, field(&row, 1)?);
            found.push(Found {
                node: Some(node),
                differences: vec![format!("Key \"{key}\" is not enforced: {reason}.")],
                repair: format!(
                    "Drop key \"{key}\" and add it again, without ONLY. That fails for each row that violates it; correct those."
                ),
            });
        }
    }
    Ok(found)
}

/// Reports lost partitions. The other checks read only existing ones, and would find such a table in order.
fn lost_partitions(table: &Table<'_>) -> Result<Vec<Found>, Report> {
    table.with_hidden_tables(|table| {
        let registry = registry()?;
        let placement = registry.table(table.id).and_then(|it| registry.placement(it.group_id));
        let nodes = placement.into_iter().flatten().enumerate();
        let lost = nodes.filter(|(_, node)| registry.member(**node).is_none());
        let found = |(number, node): (usize, &NodeId)| Found {
            node: Some(*node),
            differences: vec![format!(
                "Partition {number} of {} was on node {node}, which has been removed.",
                table.name
            )],
            repair: format!(
                "Call shardman.recreate_lost_partitions({}), which makes it empty, and restore its rows from a backup.",
                literal(&table.name)
            ),
        };
        Ok(lost.map(found).collect())
    })
}

fn bounds(table: &Table<'_>) -> Result<Vec<Found>, Report> {
    table.with_hidden_tables(|table| {
        let mut found = Vec::new();
        for node in table.nodes.ids() {
            for row in table.look_up(node, statements::local_partitions)? {
                let (partition, bounds): (String, String) = (field(&row, 0)?, field(&row, 1)?);
                let query = statements::misplaced_rows(&partition, &bounds);
                let describe = |row: &Row| {
                    let row: String = field(row, 0)?;
                    Ok(format!("Row {row} is outside of the bounds of partition {partition}."))
                };
                let rows = table.nodes.query(node, table.owner(), &query)?;
                found.push(Found {
                    node: Some(node),
                    differences: rows.iter().map(describe).collect::<Result<_, Report>>()?,
                    repair: "Give the table another num_parts with ALTER TABLE, which puts each row in its place."
                        .to_owned(),
                });
            }
        }
        Ok(found)
    })
}

fn replicas(table: &Table<'_>) -> Result<Vec<Found>, Report> {
    table.with_hidden_tables(|table| {
        let (nodes, projection) = (table.nodes, table.whole_rows()?);
        let mut found = Vec::new();
        for row in table.look_up_here(statements::replicas)? {
            let partition: String = field(&row, 0)?;
            let (source, node) = (NodeId(field(&row, 1)?), NodeId(field(&row, 2)?));
            let side = |name, node, schema: &str| Side {
                name,
                role: table.owner(),
                projection: projection.clone(),
                tables: vec![(node, vec![format!("{schema}.{}", quote_identifier(&partition))])],
            };
            let left = side(format!("partition {partition} on node {source}"), source, LEAF_SCHEMA);
            let right = side(format!("its replica on node {node}"), node, REPLICA_SCHEMA);
            let settle = || {
                nodes.ask(source, &Request::Settle(table.id))?;
                nodes.ask(source, &Request::AwaitReceivedBy(node))?;
                nodes.ask(node, &Request::AwaitAppliedFrom(source)).map(drop)
            };
            found.push(Found {
                node: Some(node),
                differences: differences(nodes, &left, &right, &settle)?,
                repair: format!(
                    "Either side may be the damaged one. If the partition is, first save the right rows from {REPLICA_SCHEMA}.{} on node {node}, \
                     and correct the table with them. Then have the replica rebuilt: SELECT shardman.drop_replica({}, {node}).",
                    quote_identifier(&partition),
                    literal(&partition)
                ),
            });
        }
        Ok(found)
    })
}

fn unique_keys(table: &Table<'_>) -> Result<Vec<Found>, Report> {
    let mut found = Vec::new();
    for UniqueKey { name, hidden, projection } in table.unique_keys()? {
        let rows = table.partitions(format!("table {}", table.name), projection)?;
        let values = format!("the hidden table of key \"{name}\"");
        let values = hidden.partitions(values, hidden.whole_rows()?)?;
        let settle = || [table.id, hidden.id].into_iter().try_for_each(|id| table.nodes.settle(id));
        found.push(Found {
            node: None,
            differences: differences(table.nodes, &rows, &values, &settle)?,
            repair: format!(
                "Drop key \"{name}\" and add it again. That fails for each duplicate; correct those."
            ),
        });
    }
    Ok(found)
}

fn foreign_keys(table: &Table<'_>) -> Result<Vec<Found>, Report> {
    let mut found = Vec::new();
    for row in table.look_up_here(statements::foreign_keys)? {
        let (key, referenced): (String, String) = (field(&row, 0)?, field(&row, 1)?);
        // The owner may lack the right to read the referenced table, so it is the last resort.
        let role = if field::<char>(&row, 3)? == 't' { table.owner() } else { Role::Caller };
        let rows = table.nodes.query_cluster(role, &field::<String>(&row, 2)?)?;
        let describe = |row: &Row| {
            let values: String = field(row, 0)?;
            Ok(format!(
                "Key {values} of foreign key \"{key}\" is not present in table {referenced}."
            ))
        };
        found.push(Found {
            node: None,
            differences: rows.iter().map(describe).collect::<Result<_, Report>>()?,
            repair: format!(
                "Insert the missing row into {referenced}, or change or delete the rows of {} that reference it.",
                table.name
            ),
        });
    }
    Ok(found)
}

fn copies(table: &Table<'_>) -> Result<Vec<Found>, Report> {
    let (nodes, projection) = (table.nodes, table.whole_rows()?);
    let names: Vec<_> = replicated::with_rows(table.rel)?.into_iter().map(qualified_name).collect();
    let copy = |node| Side {
        name: format!("the copy on node {node}"),
        role: table.owner(),
        projection: projection.clone(),
        tables: (!names.is_empty()).then(|| (node, names.clone())).into_iter().collect(),
    };
    let compare = |node| {
        let settle = || nodes.settle(table.id);
        Ok(Found {
            node: Some(node),
            differences: differences(nodes, &copy(nodes.this_node()), &copy(node), &settle)?,
            repair: format!(
                "On the node whose copy is right: SELECT shardman.repair_replicated({}).",
                literal(&table.name)
            ),
        })
    };
    nodes.ids().filter(|node| *node != nodes.this_node()).map(compare).collect()
}
