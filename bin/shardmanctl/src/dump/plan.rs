//! What a dump must know of the sharded and replicated tables.

use std::collections::HashMap;

use cluster::identifier::quote_identifier;
use cluster::sql_text::literal;

use super::scope::Scope;
use super::statements::qualified;
use crate::inspect::Member;

/// One sharded table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardedTable {
    /// The table's quoted and qualified name.
    pub name: String,
    /// The table's colocation group.
    pub group: i64,
    /// The option `num_parts`.
    pub parts: i32,
    /// The storage parameters, as elements of a WITH list.
    pub storage: Vec<String>,
    /// `partition_by` and `partition_bounds`, as elements of a WITH list.
    pub ranges: Vec<String>,
    /// Columns that can be given values, as a list.
    pub stored_columns: String,
}

/// One replicated table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicatedTable {
    /// The table's quoted and qualified name.
    pub name: String,
    /// The row log that carries the table's changes.
    pub log: Option<String>,
    /// Columns that can be given values, as a list.
    pub stored_columns: Option<String>,
}

/// The managed objects of a dump, in the order of their creation.
#[derive(Default)]
pub struct Plan {
    pub tables: Vec<ShardedTable>,
    pub replicated: Vec<ReplicatedTable>,
    /// Qualified names of the managed sequences.
    pub sequences: Vec<String>,
    /// The names of the distributed schemas.
    pub schemas: Vec<String>,
    /// Qualified names of views that shardman made over its own catalogues.
    pub catalog_views: Vec<String>,
}

const TABLES: &str = "\
SELECT n.nspname, c.relname, t.rel, t.group_id, t.num_parts, t.leaf_options,
       (SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY a.attnum) FROM pg_attribute a
        WHERE a.attrelid = t.rel AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = '')
FROM shardman.sharded_table t JOIN pg_class c ON c.oid = t.rel JOIN pg_namespace n ON n.oid = c.relnamespace
ORDER BY t.table_id";

/// Whether the catalogue has range subpartitions; that of release 0.1.0 does not.
const HAS_RANGES: &str = "SELECT to_regclass('shardman.subpart') IS NOT NULL";

const RANGES: &str = "\
SELECT t.rel, shardman.partition_options(t.rel)
FROM shardman.second_level l JOIN shardman.sharded_table t ON t.table_id = l.table_id";

const REPLICATED: &str = "\
SELECT n.nspname, c.relname, l.name,
       (SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY a.attnum) FROM pg_attribute a
        WHERE a.attrelid = t.rel AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = '')
FROM shardman.replicated_table t JOIN pg_class c ON c.oid = t.rel JOIN pg_namespace n ON n.oid = c.relnamespace
     LEFT JOIN shardman.logs l ON l.log_id = t.log_id
ORDER BY t.table_id";

/// The views that `pgzlog_add_cluster()` creates.
const CATALOG_VIEWS: &str = "\
SELECT n.nspname, c.relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname = 'pgzlog_metadata' AND c.relkind = 'v' AND c.relname IN ('log', 'replicated_tables')";

/// Each managed sequence, with the table that owns it or else with itself.
const SEQUENCES: &str = "\
SELECT s.seqns, s.seqname, s.rel::oid, n.nspname, c.relname,
       CASE WHEN q.seqincrement > 0 THEN q.seqmax ELSE q.seqmin END
FROM shardman.sequence s JOIN pg_sequence q ON q.seqrelid = s.rel
     LEFT JOIN pg_depend d ON d.classid = 'pg_class'::regclass AND d.objid = s.rel
                          AND d.refclassid = 'pg_class'::regclass AND d.deptype IN ('a', 'i')
     JOIN pg_class c ON c.oid = coalesce(d.refobjid, s.rel::oid) JOIN pg_namespace n ON n.oid = c.relnamespace
ORDER BY 1, 2";

impl Plan {
    /// Reads the managed objects in `scope` from a member's catalogues.
    pub async fn read(member: &Member, scope: &Scope) -> anyhow::Result<Self> {
        let mut plan = Plan { tables: Self::read_sharded(member, scope).await?, ..Plan::default() };
        for row in member.rows(REPLICATED).await? {
            if let Some(name) = scope.covered(row.try_get(0)?, row.try_get(1)?) {
                plan.replicated.push(ReplicatedTable {
                    name,
                    log: row.try_get(2)?,
                    stored_columns: row.try_get(3)?,
                });
            }
        }
        for row in member.rows(SEQUENCES).await? {
            plan.sequences.push(qualified(row.try_get(0)?, row.try_get(1)?));
        }
        for row in member.rows(CATALOG_VIEWS).await? {
            plan.catalog_views.push(qualified(row.try_get(0)?, row.try_get(1)?));
        }
        // The catalogue of an earlier release has no distributed schemas.
        let has_schemas = "SELECT to_regclass('shardman.distributed_schema') IS NOT NULL";
        if scope.only.is_empty() && member.one(has_schemas).await?.try_get(0)? {
            let schemas = "SELECT schema::text FROM shardman.distributed_schema ORDER BY group_id";
            for row in member.rows(schemas).await? {
                plan.schemas.push(row.try_get(0)?);
            }
        }
        Ok(plan)
    }

    async fn read_sharded(member: &Member, scope: &Scope) -> anyhow::Result<Vec<ShardedTable>> {
        let mut ranges = HashMap::new();
        if member.one(HAS_RANGES).await?.try_get(0)? {
            for row in member.rows(RANGES).await? {
                ranges.insert(row.try_get::<_, u32>(0)?, row.try_get(1)?);
            }
        }
        let mut tables = Vec::new();
        for row in member.rows(TABLES).await? {
            let Some(name) = scope.covered(row.try_get(0)?, row.try_get(1)?) else { continue };
            tables.push(ShardedTable {
                name,
                ranges: ranges.remove(&row.try_get(2)?).unwrap_or_default(),
                group: row.try_get(3)?,
                parts: row.try_get(4)?,
                storage: row.try_get(5)?,
                stored_columns: row.try_get(6)?,
            });
        }
        Ok(tables)
    }

    /// The names and stored columns of the tables with a log.
    pub fn logged_tables(&self) -> impl Iterator<Item = (&str, &str)> {
        let logged = self.replicated.iter().filter(|it| it.log.is_some());
        logged.filter_map(|it| Some((it.name.as_str(), it.stored_columns.as_deref()?)))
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

    /// Statements that distribute the schemas again, so that tables created later are colocated with the dumped ones.
    pub fn distributed_schemas(&self) -> String {
        let distribute = |name: &String| {
            format!("SELECT shardman.distribute_schema({});\n", literal(&quote_identifier(name)))
        };
        self.schemas.iter().map(distribute).collect()
    }
}

/// Statements that make managed sequences continue after every value that any node was given.
pub async fn sequence_positions(member: &Member, scope: &Scope) -> anyhow::Result<String> {
    let mut statements = String::new();
    for row in member.rows(SEQUENCES).await? {
        let (schema, name) = (row.try_get(0)?, row.try_get(1)?);
        let owner = scope.covered(row.try_get(3)?, row.try_get(4)?);
        if owner.or_else(|| scope.covered(schema, name)).is_none() {
            continue;
        }
        let unused = format!("SELECT shardman.unused_value({})", row.try_get::<_, u32>(2)?);
        let value: i64 = member.one(&unused).await?.try_get(0)?;
        let sequence = literal(&qualified(schema, name));
        // An exhausted sequence returns its last value, which has been handed out already.
        let is_called = value == row.try_get::<_, i64>(5)?;
        statements += &format!("SELECT pg_catalog.setval({sequence}, {value}, {is_called});\n");
    }
    Ok(statements)
}

/// Estimates the number of rows to dump from statistics; 0 if the user may not read those.
pub async fn estimate_rows(member: &Member, scope: &Scope) -> anyhow::Result<u64> {
    let may = "SELECT to_regclass('shardman.stat_parts') IS NOT NULL AND pg_has_role('pg_monitor', 'USAGE')";
    if !member.one(may).await?.try_get::<_, bool>(0)? {
        return Ok(0);
    }
    let counts = "\
        SELECT n.nspname, c.relname, coalesce(sum(s.rows), 0)::bigint
        FROM (SELECT rel::oid, rows FROM shardman.stat_parts UNION ALL SELECT relid, n_live_tup FROM pg_stat_user_tables) AS s
             JOIN pg_class c ON c.oid = s.rel JOIN pg_namespace n ON n.oid = c.relnamespace
        GROUP BY 1, 2";
    let mut rows = 0;
    for row in member.rows(counts).await? {
        if scope.covered(row.try_get(0)?, row.try_get(1)?).is_some() {
            rows += u64::try_from(row.try_get::<_, i64>(2)?.max(0))?;
        }
    }
    Ok(rows)
}
