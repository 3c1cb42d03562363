//! Decides which foreign keys our triggers have to enforce.

use std::cell::RefCell;

use pg::Report;
use pg::rows::parse_all;
use pgrx::prelude::*;

use super::actions::Event;
use super::cache::{Cache, get_or_load};
use super::create::create_triggers;
use super::key::PG_CONSTRAINT;
use crate::catalog::distribution_key::key_columns;
use crate::catalog::{database, queries, ranges, registry};

/// Whether a new foreign key of the parent `rel` only relates rows of one node, whatever its actions do. PostgreSQL
/// then enforces it on each node. That is always so for references to replicated tables.
pub fn stays_on_a_node(
    constraint: pg_sys::Oid,
    rel: pg_sys::Oid,
    referenced: pg_sys::Oid,
) -> Result<bool, Report> {
    let registry = registry()?;
    let (own, other) = (registry.table_of(rel), registry.table_of(referenced));
    let (Some(own), Some(other)) = (own, other) else { return Ok(true) };
    // To PostgreSQL's own triggers, a row that changes its range may be a deleted one.
    if ranges::has_ranges(referenced)? {
        return Ok(false);
    }
    if own.group_id != other.group_id || key_columns(own)?.is_empty() {
        return Ok(own.group_id == other.group_id);
    }
    let stays = queries::look_up_pinned::<bool>(
        "SELECT NOT EXISTS (
                    SELECT FROM ROWS FROM (unnest(p.columns), unnest(r.columns)) AS part(own, other)
                    WHERE NOT EXISTS (
                        SELECT FROM ROWS FROM (unnest(k.conkey), unnest(k.confkey)) AS pair(own, other)
                        WHERE pair.own = part.own AND pair.other = part.other))
                AND k.confupdtype <> ALL ('{n,d}'::\"char\"[])
                AND (k.confdeltype <> ALL ('{n,d}'::\"char\"[])
                     OR NOT coalesce(k.confdelsetcols, k.conkey) && p.columns)
         FROM pg_constraint AS k
              JOIN LATERAL (SELECT partattrs::int2[] AS columns FROM pg_partitioned_table
                            WHERE partrelid = k.conrelid) AS p ON true
              JOIN LATERAL (SELECT partattrs::int2[] AS columns FROM pg_partitioned_table
                            WHERE partrelid = k.confrelid) AS r ON true
         WHERE k.oid = $1",
        &[constraint.into()],
    )?;
    Ok(stays.unwrap_or(true))
}

/// The name of a foreign key to this table that changes referencing rows when a referenced one is deleted or
/// updated, if there is one.
pub fn key_with_action_on(rel: pg_sys::Oid) -> Result<Option<String>, Report> {
    first_key(rel, "SELECT conname FROM pg_catalog.pg_constraint
         WHERE confrelid OPERATOR(pg_catalog.=) $1
           AND ARRAY[confdeltype, confupdtype] OPERATOR(pg_catalog.&&) '{c,n,d}'::pg_catalog.\"char\"[]
         ORDER BY 1 LIMIT 1")
}

/// Whether a foreign key with an action references a table, and any such key is on a table with BEFORE ROW triggers.
pub fn may_act_under_triggers(rel: pg_sys::Oid) -> Result<bool, Report> {
    let query = "WITH acting AS (
             SELECT conrelid, confrelid FROM pg_catalog.pg_constraint
             WHERE ARRAY[confdeltype, confupdtype] OPERATOR(pg_catalog.&&) '{c,n,d}'::pg_catalog.\"char\"[])
         SELECT t.tgname FROM acting JOIN pg_catalog.pg_trigger AS t ON t.tgrelid OPERATOR(pg_catalog.=) acting.conrelid
         WHERE (t.tgtype::integer OPERATOR(pg_catalog.&) 3) OPERATOR(pg_catalog.=) 3
           AND $1 OPERATOR(pg_catalog.=) ANY (SELECT confrelid FROM acting)
         LIMIT 1";
    Ok(first_key(rel, query)?.is_some())
}

/// The name of a foreign key to this table under which a row must not move to another partition, where it counts as
/// deleted. Besides keys with actions, those are keys that can defer the check of a deletion but not that of an update.
pub fn key_against_moves(rel: pg_sys::Oid) -> Result<Option<String>, Report> {
    let restricting = first_key(
        rel,
        "SELECT conname FROM pg_catalog.pg_constraint
         WHERE confrelid OPERATOR(pg_catalog.=) $1 AND condeferrable
           AND confdeltype OPERATOR(pg_catalog.=) 'a' AND confupdtype OPERATOR(pg_catalog.=) 'r'
         ORDER BY 1 LIMIT 1",
    )?;
    Ok(key_with_action_on(rel)?.or(restricting))
}

/// A query for the foreign keys `k` between sharded tables that PostgreSQL enforces on each node, and that meet a
/// condition.
macro_rules! keys_on_nodes_where {
    ($condition:literal) => {
        concat!(
            "SELECT k.conname FROM pg_catalog.pg_constraint AS k
                  JOIN pg_catalog.pg_partitioned_table AS p ON p.partrelid OPERATOR(pg_catalog.=) k.confrelid
             WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_trigger AS t WHERE t.tgconstraint OPERATOR(pg_catalog.=) k.oid)
               AND $1 OPERATOR(pg_catalog.=) ",
            $condition,
            " LIMIT 1"
        )
    };
}

/// Whether a table is at either end of a foreign key between sharded tables that PostgreSQL enforces on each node.
pub fn has_keys_on_nodes(rel: pg_sys::Oid) -> Result<bool, Report> {
    Ok(first_key(rel, keys_on_nodes_where!("ANY (ARRAY[k.conrelid, k.confrelid])"))?.is_some())
}

/// Whether a table is at both ends of such a key.
pub fn references_itself(rel: pg_sys::Oid) -> Result<bool, Report> {
    Ok(first_key(rel, keys_on_nodes_where!("ALL (ARRAY[k.conrelid, k.confrelid])"))?.is_some())
}

/// Whether a table is at the referencing end of several such keys.
pub fn references_several(rel: pg_sys::Oid) -> Result<bool, Report> {
    Ok(first_key(rel, keys_on_nodes_where!("k.conrelid OFFSET 1"))?.is_some())
}

/// Whether a table has a constraint on its nodes that the change of one row may break until another row has changed: it
/// is referenced by such a key, or has a deferrable index.
pub fn has_constraint_across_rows(rel: pg_sys::Oid) -> Result<bool, Report> {
    Ok(first_key(rel, keys_on_nodes_where!("k.confrelid"))?.is_some() || has_deferrable_index(rel)?)
}

/// Whether a table has a constraint on its nodes that depends on rows which a trigger or function could write.
pub fn has_constraint_on_nodes(rel: pg_sys::Oid) -> Result<bool, Report> {
    Ok(has_keys_on_nodes(rel)? || has_key_to_replicated(rel)? || has_deferrable_index(rel)?)
}

/// Whether a sharded table has a foreign key to a replicated one.
pub fn has_key_to_replicated(rel: pg_sys::Oid) -> Result<bool, Report> {
    let query = "SELECT k.conname FROM pg_catalog.pg_constraint AS k
              JOIN shardman.replicated_table AS t ON t.rel OPERATOR(pg_catalog.=) k.confrelid
         WHERE k.conrelid OPERATOR(pg_catalog.=) $1 LIMIT 1";
    Ok(first_key(rel, query)?.is_some())
}

/// Whether an action for this event assigns to a distribution column of a table with several partitions.
pub fn moves_rows(rel: pg_sys::Oid, event: Event) -> Result<bool, Report> {
    // The columns of a partition key depend on their table, also those within expressions.
    macro_rules! keys_where {
        ($condition:literal) => {
            concat!(
                "SELECT k.conname FROM pg_catalog.pg_constraint AS k
                      JOIN shardman.sharded_table AS t ON t.rel OPERATOR(pg_catalog.=) k.conrelid
                      JOIN shardman.placement AS p ON (p.group_id, p.pnum) OPERATOR(pg_catalog.=) (t.group_id, 1)
                      JOIN pg_catalog.pg_depend AS d ON (d.classid, d.objid, d.refobjid, d.deptype) OPERATOR(pg_catalog.=)
                           ('pg_catalog.pg_class'::pg_catalog.regclass, t.rel, t.rel, 'i')
                 WHERE k.confrelid OPERATOR(pg_catalog.=) $1 AND d.objsubid OPERATOR(pg_catalog.=) ANY ",
                $condition
            )
        };
    }
    let query = match event {
        Event::Update => {
            keys_where!("(k.conkey) AND k.confupdtype OPERATOR(pg_catalog.=) ANY ('{c,n,d}')")
        }
        Event::Delete => keys_where!(
            "(coalesce(k.confdelsetcols, k.conkey)) AND k.confdeltype OPERATOR(pg_catalog.=) ANY ('{n,d}')"
        ),
    };
    Ok(first_key(rel, query)?.is_some())
}

/// Whether a table is replicated, and a foreign key to it has an action that [`moves_rows`].
pub fn has_moving_action(rel: pg_sys::Oid) -> Result<bool, Report> {
    Ok(registry()?.replicated_of(rel).is_some()
        && (moves_rows(rel, Event::Update)? || moves_rows(rel, Event::Delete)?))
}

/// The column of a table's ranges, if it has ranges and our triggers enforce a foreign or unique key of it.
pub fn range_column_under_keys(rel: pg_sys::Oid) -> Result<Option<String>, Report> {
    let query = "SELECT a.attname FROM shardman.second_level AS l
              JOIN shardman.sharded_table AS t ON t.table_id OPERATOR(pg_catalog.=) l.table_id
              JOIN pg_catalog.pg_attribute AS a ON a.attrelid OPERATOR(pg_catalog.=) t.rel AND a.attnum OPERATOR(pg_catalog.=) l.attnum
              JOIN pg_catalog.pg_trigger AS g ON g.tgrelid OPERATOR(pg_catalog.=) t.rel
         WHERE t.rel OPERATOR(pg_catalog.=) $1 AND g.tgfoid OPERATOR(pg_catalog.=) ANY (
                   '{shardman.keep_reference, shardman.keep_referenced, shardman.keep_unique}'::pg_catalog.regproc[])
         LIMIT 1";
    if database::is_upgraded() { first_key(rel, query) } else { Ok(None) }
}

/// Whether a table has a deferrable primary key, unique key or exclusion constraint.
fn has_deferrable_index(rel: pg_sys::Oid) -> Result<bool, Report> {
    let query = "SELECT conname FROM pg_catalog.pg_constraint
         WHERE conrelid OPERATOR(pg_catalog.=) $1 AND condeferrable AND contype OPERATOR(pg_catalog.=) ANY ('{p,u,x}')
         LIMIT 1";
    Ok(first_key(rel, query)?.is_some())
}

/// The name that a query about the constraints of a table returns, remembered until a table changes.
fn first_key(rel: pg_sys::Oid, query: &'static str) -> Result<Option<String>, Report> {
    type Names = Cache<(pg_sys::Oid, &'static str), Option<String>>;
    thread_local! {
        static KNOWN: RefCell<Names> = RefCell::default();
    }
    get_or_load(&KNOWN, (rel, query), || {
        let rows = queries::read_latest(PG_CONSTRAINT, query, &[rel.into()])?;
        Ok(rows.into_iter().flatten().flatten().next())
    })
}

/// Restores the internal triggers that `pg_upgrade` loses when it recreates the constraints. To be called before this
/// node serves.
pub fn restore_triggers() -> Result<(), Report> {
    let rows = queries::read_latest(
        pg_sys::TriggerRelationId,
        "SELECT k.oid, k.conrelid, k.confrelid FROM pg_catalog.pg_constraint AS k
              JOIN shardman.sharded_table AS t ON t.rel OPERATOR(pg_catalog.=) k.conrelid
         WHERE k.contype OPERATOR(pg_catalog.=) 'f'
           AND NOT EXISTS (SELECT FROM pg_catalog.pg_trigger AS g WHERE g.tgconstraint OPERATOR(pg_catalog.=) k.oid)",
        &[],
    )?;
    for (constraint, rel, referenced) in parse_all(&rows)? {
        if !stays_on_a_node(constraint, rel, referenced)? {
            create_triggers(constraint)?;
        }
    }
    Ok(())
}
