//! What a dump must know of the sharded and replicated tables.

use std::collections::HashMap;

use anyhow::bail;
use cluster::sharding::quote_identifier;
use cluster::sql_text::literal;

use super::OWN_SCHEMAS;
use crate::exit::Refused;
use crate::inspect::Member;

/// One sharded table, names as pg_dump prints them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardedTable {
    /// Quoted and qualified.
    pub name: String,
    /// Tables of one group stay together.
    pub group: i64,
    /// `num_parts`.
    pub parts: i32,
    /// Elements of a WITH list.
    pub storage: Vec<String>,
    /// `partition_by` and `partition_bounds`, likewise.
    pub ranges: Vec<String>,
    /// Columns that can be given values, as a list.
    pub stored_columns: String,
}

/// One replicated table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicatedTable {
    /// Quoted and qualified.
    pub name: String,
    /// The log that carries its changes.
    pub log: Option<String>,
    /// Its primary key's name, quoted, and `PRIMARY KEY (…)`.
    pub key: Option<(String, String)>,
}

/// All of them, in the order of their creation.
#[derive(Default)]
pub struct Plan {
    pub tables: Vec<ShardedTable>,
    pub replicated: Vec<ReplicatedTable>,
    /// Distributed ones, by name.
    pub schemas: Vec<String>,
    /// Quoted and qualified: only these are dumped, if there are any.
    pub only: Vec<String>,
}

const TABLES: &str = "\
SELECT format('%I.%I', n.nspname, c.relname), t.group_id,
       t.num_parts, t.leaf_options,
       coalesce((SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY a.attnum) FROM pg_catalog.pg_attribute a
                 WHERE a.attrelid = t.rel AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''), '')
FROM shardman.sharded_table t
     JOIN pg_catalog.pg_class c ON c.oid = t.rel JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname <> 'shardman_unique'
ORDER BY t.table_id";

/// Release 0.1.0 has none.
const HAS_RANGES: &str = "SELECT to_regclass('shardman.subpart') IS NOT NULL";

const RANGES: &str = "\
SELECT format('%I.%I', n.nspname, c.relname), shardman.partition_options(t.rel)
FROM shardman.second_level l JOIN shardman.sharded_table t ON t.table_id = l.table_id
     JOIN pg_catalog.pg_class c ON c.oid = t.rel JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace";

const REPLICATED: &str = "\
SELECT format('%I.%I', n.nspname, c.relname), l.name, quote_ident(k.conname), pg_get_constraintdef(k.oid)
FROM shardman.replicated_table t
     JOIN pg_catalog.pg_class c ON c.oid = t.rel JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
     LEFT JOIN pg_catalog.pg_constraint k ON k.conrelid = t.rel AND k.contype = 'p'
     LEFT JOIN shardman.logs l ON l.log_id = t.log_id
ORDER BY t.table_id";

impl Plan {
    /// Asks a member. `only` are tables as a user names them; all if there are none.
    pub async fn read(member: &Member, only: &[String]) -> anyhow::Result<Self> {
        let mut plan = Plan::default();
        for name in only {
            // No pattern: what pg_dump is told must be what is found here.
            let found = member
                .rows(&format!(
                    "SELECT format('%I.%I', n.nspname, c.relname) FROM pg_catalog.pg_class c
                     JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = to_regclass({})",
                    literal(name)
                ))
                .await?;
            let Some(row) = found.first() else {
                bail!(Refused(format!("table \"{name}\" does not exist")));
            };
            plan.only.push(row.try_get(0)?);
        }
        for row in member.rows(REPLICATED).await? {
            plan.replicated.push(ReplicatedTable {
                name: row.try_get(0)?,
                log: row.try_get(1)?,
                key: row.try_get::<_, Option<String>>(2)?.zip(row.try_get(3)?),
            });
        }
        plan.tables = Self::read_sharded(member).await?;
        // The catalogue of an earlier release has none.
        let has_schemas = "SELECT to_regclass('shardman.distributed_schema') IS NOT NULL";
        if only.is_empty() && member.one(has_schemas).await?.try_get(0)? {
            let schemas = "SELECT schema::text FROM shardman.distributed_schema ORDER BY group_id";
            for row in member.rows(schemas).await? {
                plan.schemas.push(row.try_get(0)?);
            }
        }
        if !plan.only.is_empty() {
            let Plan { tables, replicated, only, .. } = &mut plan;
            tables.retain(|table| only.contains(&table.name));
            replicated.retain(|table| only.contains(&table.name));
        }
        Ok(plan)
    }

    async fn read_sharded(member: &Member) -> anyhow::Result<Vec<ShardedTable>> {
        let mut ranges = HashMap::new();
        if member.one(HAS_RANGES).await?.try_get(0)? {
            for row in member.rows(RANGES).await? {
                ranges.insert(row.try_get::<_, String>(0)?, row.try_get(1)?);
            }
        }
        let mut tables = Vec::new();
        for row in member.rows(TABLES).await? {
            let name: String = row.try_get(0)?;
            tables.push(ShardedTable {
                ranges: ranges.remove(&name).unwrap_or_default(),
                name,
                group: row.try_get(1)?,
                parts: row.try_get(2)?,
                storage: row.try_get(3)?,
                stored_columns: row.try_get(4)?,
            });
        }
        Ok(tables)
    }

    /// How many rows there are to dump, as statistics have it; 0 if the user may not see those.
    pub async fn estimate_rows(&self, member: &Member) -> anyhow::Result<u64> {
        let may = "SELECT coalesce(has_table_privilege(to_regclass('shardman.stat_parts'), 'SELECT'), false)";
        if !member.one(may).await?.try_get::<_, bool>(0)? {
            return Ok(0);
        }
        let tables: Vec<_> = self.only.iter().map(|name| literal(name)).collect();
        let only = |rel| match tables.is_empty() {
            true => "true".to_owned(),
            false => format!("{rel} = ANY (ARRAY[{}]::regclass[])", tables.join(", ")),
        };
        let rows = format!(
            "SELECT ((SELECT coalesce(sum(rows), 0) FROM shardman.stat_parts WHERE {})
                     + (SELECT coalesce(sum(n_live_tup), 0) FROM pg_catalog.pg_stat_user_tables
                        WHERE schemaname <> ALL ('{{{}}}') AND {}))::bigint",
            only("rel"),
            OWN_SCHEMAS.join(","),
            only("relid")
        );
        Ok(member.one(&rows).await?.try_get::<_, i64>(0)?.try_into()?)
    }

    /// Statements that make the logs of replicated tables where they are missing.
    pub fn logs(&self) -> String {
        let mut names: Vec<_> = self.replicated.iter().filter_map(|it| it.log.as_ref()).collect();
        names.sort_unstable();
        names.dedup();
        let add = |name: &String| {
            let name = literal(name);
            format!(
                "SELECT shardman.add_log({name}) WHERE {name} NOT IN (SELECT name FROM shardman.logs);\n"
            )
        };
        names.into_iter().map(add).collect()
    }

    /// Statements that have later tables of distributed schemas follow those of the dump.
    pub fn distributed_schemas(&self) -> String {
        let distribute = |name: &String| {
            format!("SELECT shardman.distribute_schema({});\n", literal(&quote_identifier(name)))
        };
        self.schemas.iter().map(distribute).collect()
    }

    /// A query for statements that have managed sequences go on after all that was
    /// given: each draws a value that is beyond them.
    pub fn positions(&self) -> String {
        let mut query = String::from(
            "SELECT format('SELECT pg_catalog.setval(%L, %s, false);', format('%I.%I', seqns, seqname), shardman.unused_value(rel))
             FROM shardman.sequence",
        );
        if !self.only.is_empty() {
            let tables: Vec<_> = self.only.iter().map(|name| literal(name)).collect();
            query += &format!(
                " WHERE rel IN (SELECT objid FROM pg_catalog.pg_depend
                     WHERE classid = 'pg_class'::regclass AND refclassid = 'pg_class'::regclass
                       AND deptype IN ('a', 'i') AND refobjid = ANY (ARRAY[{}]::regclass[]::oid[]))",
                tables.join(", ")
            );
        }
        query + ";\n"
    }

    /// A psql script that prints the rows of all sharded tables as one moment
    /// had them, as statements that load them.
    pub fn rows_script(&self) -> String {
        let mut script = String::from("BEGIN ISOLATION LEVEL REPEATABLE READ;\n");
        for table in self.tables.iter().filter(|table| !table.stored_columns.is_empty()) {
            let ShardedTable { name, stored_columns, .. } = table;
            script += &format!(
                "\\qecho 'COPY {} ({}) FROM stdin;'\n",
                echoed(name),
                echoed(stored_columns)
            );
            script += &format!("COPY (SELECT {stored_columns} FROM {name}) TO STDOUT;\n");
            script += "\\qecho '\\\\.'\n";
        }
        script + "COMMIT;\n"
    }
}

/// For a single-quoted argument of psql.
fn echoed(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\'', "\\'")
}
