//! Bringing leaves and the shard map in line with their parents.

use cluster::sharding::REPLICA_SCHEMA;
use pg::Report;
use pgrx::prelude::*;

use crate::catalog::generated::run_generated;
use crate::catalog::own_work::OwnWork;
use crate::catalog::{ActingAs, note_changed_tables, ranges};
use crate::ha::replicas;

/// After a change of the parent `only`, or of any parent, gives leaves and replicas to their parent's owner and records
/// the new names of distribution columns in the shard map.
pub fn align(only: Option<pg_sys::Oid>) -> Result<(), Report> {
    let only = only.map(|rel| rel.to_u32());
    let only = |column| {
        only.map_or(String::new(), |rel| {
            format!("AND {column} OPERATOR(pg_catalog.=) {rel}::pg_catalog.oid")
        })
    };
    let _own_work = OwnWork::begin();
    // Changes of owner evaluate nothing of the user's.
    let _acting = ActingAs::owner_of_the_catalogs();
    run_generated(&format!(
        "SELECT pg_catalog.format('ALTER TABLE %I.%I OWNER TO %I', n.nspname, l.relname,
                                      pg_catalog.pg_get_userbyid(p.relowner))
             FROM shardman.sharded_table AS t
                  JOIN pg_catalog.pg_class AS p ON p.oid OPERATOR(pg_catalog.=) t.rel
                  JOIN pg_catalog.pg_inherits AS i ON i.inhparent OPERATOR(pg_catalog.=) t.rel
                  JOIN pg_catalog.pg_class AS f ON f.oid OPERATOR(pg_catalog.=) i.inhrelid
                  JOIN pg_catalog.pg_class AS l ON l.relname OPERATOR(pg_catalog.=) f.relname
                       AND l.relnamespace OPERATOR(pg_catalog.=) ANY (ARRAY[f.relnamespace, pg_catalog.to_regnamespace('{REPLICA_SCHEMA}')])
                  JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) l.relnamespace
             WHERE l.relowner OPERATOR(pg_catalog.<>) p.relowner {}",
        only("t.rel")
    ))?;
    ranges::align_owners()?;
    replicas::note_change();
    let renamed = Spi::get_one::<bool>(&format!(
        "WITH keys AS (
             SELECT k.partrelid, pg_catalog.array_agg(a.attname ORDER BY e.n) AS columns
             FROM pg_catalog.pg_partitioned_table AS k
                  CROSS JOIN LATERAL (
                      SELECT * FROM pg_catalog.unnest(k.partattrs::pg_catalog.int2[]) WITH ORDINALITY
                      UNION
                      SELECT m[1]::pg_catalog.int2, m[1]::pg_catalog.int8
                      FROM pg_catalog.regexp_matches(k.partexprs::pg_catalog.text, ':varattno ([0-9]+) ', 'g') AS m) AS e(attnum, n)
                  JOIN pg_catalog.pg_attribute AS a ON a.attrelid OPERATOR(pg_catalog.=) k.partrelid
                       AND a.attnum OPERATOR(pg_catalog.=) e.attnum {}
             GROUP BY k.partrelid),
         changed AS (
             UPDATE shardman.sharded_table AS t SET distribution_columns = keys.columns FROM keys
             WHERE keys.partrelid OPERATOR(pg_catalog.=) t.rel
               AND keys.columns OPERATOR(pg_catalog.<>) t.distribution_columns
             RETURNING 1)
         SELECT EXISTS (SELECT FROM changed)",
        only("k.partrelid")
    ))?;
    if renamed == Some(true) {
        note_changed_tables()?;
    }
    Ok(())
}
