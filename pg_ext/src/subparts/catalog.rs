//! What is known of second levels on this node.

use cluster::TableId;
use cluster::sharding::{Retention, SecondLevel, Subpart};
use cluster::sql_text::literal;
use pgrx::prelude::*;

use super::bounds;
use crate::catalog::{ActingAs, plans, registry};
use crate::ddl::{OwnWork, is_upgraded, run_generated};
use crate::report::Report;

/// The second level of a sharded table, if it has one.
pub fn of(table: TableId) -> Result<Option<SecondLevel>, Report> {
    if !is_upgraded() {
        return Ok(None);
    }
    let found = plans::look_up::<String>(
        "SELECT pg_catalog.json_build_object(
                    'column', a.attname,
                    'subparts', (SELECT coalesce(pg_catalog.json_agg(pg_catalog.json_build_object(
                                            'number', s.snum, 'name', s.name, 'is_detached', s.is_detached,
                                            'range', pg_catalog.json_build_object('lower', s.lower, 'upper', s.upper)) ORDER BY s.snum), '[]')
                                 FROM shardman.subpart AS s WHERE s.table_id OPERATOR(pg_catalog.=) l.table_id),
                    'retention', CASE WHEN l.step IS NOT NULL THEN pg_catalog.json_build_object(
                                     'step', shardman.print_bound(l.step), 'ahead', l.ahead, 'keep', shardman.print_bound(l.keep)) END)::pg_catalog.text
         FROM shardman.second_level AS l
              JOIN shardman.sharded_table AS t ON t.table_id OPERATOR(pg_catalog.=) l.table_id
              JOIN pg_catalog.pg_attribute AS a ON a.attrelid OPERATOR(pg_catalog.=) t.rel AND a.attnum OPERATOR(pg_catalog.=) l.attnum
         WHERE l.table_id OPERATOR(pg_catalog.=) $1",
        &[(table.0 as i64).into()],
    )?;
    let read = |json: String| {
        serde_json::from_str(&json).map_err(|error| {
            Report::new(PgSqlErrorCode::ERRCODE_DATA_CORRUPTED, "the shardman catalogs are damaged")
                .detail(error.to_string())
        })
    };
    found.map(read).transpose()
}

/// The column by which the partitions of a sharded table are divided into ranges, if they are.
pub fn range_column(rel: pg_sys::Oid) -> Result<Option<String>, Report> {
    let registry = registry()?;
    let Some(table) = registry.table_of(rel) else { return Ok(None) };
    Ok(of(table.table_id)?.map(|level| level.column))
}

/// A sharded table with ranges, and the base type of their column.
pub fn range_type(rel: pg_sys::Oid) -> Result<Option<(TableId, pg_sys::Oid)>, Report> {
    let (Some(column), Some(table)) = (range_column(rel)?, registry()?.managed_id(rel)) else {
        return Ok(None);
    };
    Ok(Some((table, bounds::base_type_of(rel, &column)?)))
}

/// The statements that give the bounds `old` of a table's ranges the text `new`.
pub fn renaming_bound(table: TableId, old: &str, new: &str) -> [String; 2] {
    let (old, new) = (literal(old), literal(new));
    ["lower", "upper"].map(|bound| {
        format!("UPDATE shardman.subpart SET {bound} = {new} WHERE table_id = {table} AND {bound} = {old}")
    })
}

/// Enters the second level of a table that is registered as `rel`.
pub fn register(table: TableId, rel: pg_sys::Oid, level: &SecondLevel) -> Result<(), Report> {
    plans::write(
        "INSERT INTO shardman.second_level (table_id, attnum)
         SELECT $1, attnum FROM pg_catalog.pg_attribute
         WHERE attrelid OPERATOR(pg_catalog.=) $2 AND attname OPERATOR(pg_catalog.=) $3::pg_catalog.name",
        &[(table.0 as i64).into(), rel.into(), level.column.as_str().into()],
    )?;
    retain(table, level.retention.as_ref())?;
    level.subparts.iter().try_for_each(|subpart| enter(table, subpart))
}

/// Enters a range, or how it is from now on.
pub fn enter(table: TableId, subpart: &Subpart) -> Result<(), Report> {
    plans::write(
        "INSERT INTO shardman.subpart (table_id, snum, lower, upper, is_detached, name) VALUES ($1, $2, $3, $4, $5, $6)
         ON CONFLICT (table_id, snum) DO UPDATE
         SET lower = excluded.lower, upper = excluded.upper, is_detached = excluded.is_detached",
        &[
            (table.0 as i64).into(),
            i64::from(subpart.number).into(),
            subpart.range.lower.clone().into(),
            subpart.range.upper.clone().into(),
            subpart.is_detached.into(),
subpart.name.clone().into(),
        ],
    )
}

/// Notes that a range is no part of the table.
pub fn detach(table: TableId, number: u32) -> Result<(), Report> {
    plans::write(
        "UPDATE shardman.subpart SET is_detached = true
         WHERE table_id OPERATOR(pg_catalog.=) $1 AND snum OPERATOR(pg_catalog.=) $2",
        &[(table.0 as i64).into(), i64::from(number).into()],
    )
}

/// Enters by which rule ranges come and go.
pub fn retain(table: TableId, retention: Option<&Retention>) -> Result<(), Report> {
    plans::write(
        "UPDATE shardman.second_level
         SET step = $2::pg_catalog.interval, ahead = $3, keep = $4::pg_catalog.interval
         WHERE table_id OPERATOR(pg_catalog.=) $1",
        &[
            (table.0 as i64).into(),
            retention.map(|it| it.step.clone()).into(),
            retention.map(|it| it.ahead as i32).into(),
            retention.and_then(|it| it.keep.clone()).into(),
        ],
    )
}

/// Forgets a range.
pub fn remove(table: TableId, number: u32) -> Result<(), Report> {
    plans::write(
        "DELETE FROM shardman.subpart
         WHERE table_id OPERATOR(pg_catalog.=) $1 AND snum OPERATOR(pg_catalog.=) $2",
        &[(table.0 as i64).into(), i64::from(number).into()],
    )
}

/// Forgets all of a table that is gone.
pub fn forget(table: TableId) -> Result<(), Report> {
    if !is_upgraded() {
        return Ok(());
    }
    let table = table.0 as i64;
    drop_detached(table)?;
    plans::write(
        "DELETE FROM shardman.subpart WHERE table_id OPERATOR(pg_catalog.=) $1",
        &[table.into()],
    )?;
    plans::write(
        "DELETE FROM shardman.second_level WHERE table_id OPERATOR(pg_catalog.=) $1",
        &[table.into()],
    )
}

/// Gives the ranges of each partition to the partition's owner.
pub fn align_owners() -> Result<(), Report> {
    if !is_upgraded() {
        return Ok(());
    }
    let _own_work = OwnWork::begin();
    let _acting = ActingAs::owner_of_the_catalogs();
    run_generated(
        "SELECT pg_catalog.format('ALTER TABLE %I.%I OWNER TO %I', n.nspname, c.relname,
                                  pg_catalog.pg_get_userbyid(p.relowner))
         FROM pg_catalog.pg_class AS c
              JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace
              JOIN pg_catalog.pg_inherits AS i ON i.inhrelid OPERATOR(pg_catalog.=) c.oid
              JOIN pg_catalog.pg_class AS p ON p.oid OPERATOR(pg_catalog.=) i.inhparent
         WHERE n.nspname OPERATOR(pg_catalog.=) 'shardman_data'
           AND p.relnamespace OPERATOR(pg_catalog.=) ANY (ARRAY[n.oid, 'shardman_moving'::pg_catalog.regnamespace])
           AND c.relowner OPERATOR(pg_catalog.<>) p.relowner",
    )
}

/// They do not go with the table by themselves.
fn drop_detached(table: i64) -> Result<(), Report> {
    let is_detached = plans::look_up::<bool>(
        "SELECT true FROM shardman.subpart WHERE table_id OPERATOR(pg_catalog.=) $1 AND is_detached LIMIT 1",
        &[table.into()],
    )?;
    if is_detached != Some(true) {
        return Ok(());
    }
    let _own_work = OwnWork::begin();
    let _acting = ActingAs::owner_of_the_catalogs();
    run_generated(&format!(
        "SELECT pg_catalog.format('DROP TABLE shardman_data.%I', relname) FROM pg_catalog.pg_class
         WHERE relnamespace OPERATOR(pg_catalog.=) 'shardman_data'::pg_catalog.regnamespace
           AND relkind OPERATOR(pg_catalog.=) 'r' AND NOT relispartition
           AND relname OPERATOR(pg_catalog.~) '^shard_{table}_.*_s[0-9]+$'"
    ))
}
