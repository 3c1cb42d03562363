//! Which tables and schemas a dump covers.

use anyhow::bail;
use cluster::redistribution::job_of_schema;
use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA};
use cluster::sql_text::literal;

use super::statements::qualified;
use crate::exit::Refused;
use crate::inspect::Member;

/// The schemas that CREATE EXTENSION makes.
const EXTENSION_SCHEMAS: [&str; 6] =
    ["shardman", "shardman_unique", LEAF_SCHEMA, REMOTE_SCHEMA, MOVING_SCHEMA, REPLICA_SCHEMA];

/// The part of the database that is dumped.
#[derive(Default)]
pub struct Scope {
    /// The qualified names of the tables to dump; empty for all tables.
    pub only: Vec<String>,
    /// Schemas that belong to the cluster and not to the user.
    pub own_schemas: Vec<String>,
}

impl Scope {
    /// Reads the scope. `named` are tables as [`Member::find_table`] returns them; empty means all tables.
    pub async fn read(member: &Member, named: &[String]) -> anyhow::Result<Self> {
        let mut scope = Scope::default();
        for row in member.rows("SELECT nspname FROM pg_namespace").await? {
            let schema: &str = row.try_get(0)?;
            // A redistribution builds new tables in a schema of its own; the old ones stay whole.
            if EXTENSION_SCHEMAS.contains(&schema) || job_of_schema(schema).is_some() {
                scope.own_schemas.push(schema.to_owned());
            }
        }
        for name in named {
            // The rows of a partitioned table that is not sharded are dumped with its partitions.
            let tree = format!(
                "SELECT n.nspname, c.relname FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
                 WHERE c.oid = {table} OR c.oid IN (
                     SELECT relid FROM pg_partition_tree({table})
                     WHERE NOT EXISTS (SELECT FROM shardman.sharded_table WHERE rel = {table}))",
                table = format!("{}::regclass", literal(name))
            );
            for row in member.rows(&tree).await? {
                let schema: &str = row.try_get(0)?;
                if scope.is_own(schema) {
                    bail!(Refused(format!(
                        "table {name} belongs to the cluster itself; name the sharded table instead"
                    )));
                }
                scope.only.push(qualified(schema, row.try_get(1)?));
            }
        }
        Ok(scope)
    }

    /// Whether a schema belongs to the cluster.
    pub fn is_own(&self, schema: &str) -> bool {
        self.own_schemas.iter().any(|own| own == schema)
    }

    /// The qualified name of a table, if it is dumped.
    pub fn covered(&self, schema: &str, table: &str) -> Option<String> {
        let name = qualified(schema, table);
        (!self.is_own(schema) && (self.only.is_empty() || self.only.contains(&name)))
            .then_some(name)
    }
}
