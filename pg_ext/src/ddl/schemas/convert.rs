//! Tables that are there already become a distributed schema's, all at the same time: then the
//! foreign keys among them and the views over them come along.

use pg::relation::{check_owner, owner_of, printed_name, qualified_name};
use pg::{Report, locks, syscache};
use pgrx::prelude::*;

use crate::catalog::queries;
use crate::ddl::common::conversion::{check_session, storage_of};
use crate::ddl::common::dependents;
use crate::ddl::common::distributed_schemas::find_home;
use crate::ddl::common::keyless::possible_columns;
use crate::ddl::create_table::in_distributed_schema::within;
use crate::ddl::distribute::conversion::{Change, convert_together};
use crate::schema_change;
use crate::schema_change::send::objects_everywhere;

/// Converts all local tables in a distributed schema, and creates its other objects on every node. The caller holds the
/// DDL lock.
pub fn convert(schema: pg_sys::Oid) -> Result<(), Report> {
    let tables = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "SELECT ARRAY(
             SELECT c.oid FROM pg_class AS c
             WHERE c.relnamespace = $1 AND c.relkind = ANY ('{r,p}')
               AND NOT EXISTS (SELECT FROM shardman.sharded_table AS t WHERE t.rel = c.oid)
               AND NOT EXISTS (SELECT FROM shardman.replicated_table AS t WHERE t.rel = c.oid)
               AND NOT EXISTS (SELECT FROM pg_depend AS d
                               WHERE d.classid = 'pg_class'::regclass
                                 AND d.objid = c.oid AND d.deptype = 'e')
             ORDER BY c.oid)",
        &[schema.into()],
    )?;
    convert_tables(schema, &tables.unwrap_or_default())?;
    share_sequences(schema)?;
    objects_everywhere(schema)
}

/// Converts some local tables into tables of a distributed schema.
pub fn convert_tables(schema: pg_sys::Oid, tables: &[pg_sys::Oid]) -> Result<(), Report> {
    if tables.is_empty() || find_home(schema)?.is_none() {
        return Ok(());
    }
    check_session()?;
    // The log can replay neither the copy of the rows nor the end of the local tables.
    schema_change::note_other_work();
    for table in tables {
        check_owner(*table)?;
        locks::lock_relation(*table, pg_sys::ShareRowExclusiveLock);
    }
    dependents::hold_definitions(tables)?;
    let name = syscache::schema_name(schema);
    let refused = format!("cannot distribute the tables of schema \"{name}\"");
    let views = views_over(tables, refused)?;
    let changes = tables.iter().map(|table| {
        let column = possible_columns(*table)?.into_iter().next().ok_or_else(|| {
            Report::not_supported(format!("cannot distribute table {}", printed_name(*table)))
                .detail("It has no column that can be hashed.")
                .hint("Add one, such as an identity column.")
        })?;
        let distribution = within(name.clone(), vec![column]);
        Change::prepare(*table, owner_of(*table), distribution, storage_of(*table)?, &[])
    });
    convert_together(changes.collect::<Result<_, _>>()?, &views)
}

/// Statements that have the views over tables read others of the same names; an error with this message
/// if anything else depends on the tables.
pub fn views_over(tables: &[pg_sys::Oid], refused: String) -> Result<Vec<String>, Report> {
    let asked = [tables.to_vec().into()];
    let obstacle = queries::look_up::<String>("SELECT shardman.schema_obstacle($1)", &asked)?;
    if let Some(obstacle) = obstacle {
        let code = PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST;
        return Err(Report::new(code, refused)
            .detail(obstacle)
            .hint("Drop what is in the way, and make it again afterwards."));
    }
    dependents::refuse_dependents(tables.to_vec(), true)?;
    let views = queries::look_up::<Vec<String>>("SELECT shardman.schema_views($1)", &asked)?;
    Ok(views.unwrap_or_default())
}

/// Sequences that belong to no table give values that are unique in the cluster.
fn share_sequences(schema: pg_sys::Oid) -> Result<(), Report> {
    let sequences = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "SELECT ARRAY(
             SELECT c.oid FROM pg_class AS c
             WHERE c.relnamespace = $1 AND c.relkind = 'S'
               AND NOT EXISTS (SELECT FROM shardman.managed_sequence AS m WHERE m.rel = c.oid)
               AND NOT EXISTS (SELECT FROM pg_depend AS d
                               WHERE d.classid = 'pg_class'::regclass
                                 AND d.objid = c.oid AND d.deptype = ANY ('{a,i,e}')))",
        &[schema.into()],
    )?;
    for sequence in sequences.unwrap_or_default() {
        Spi::run(&format!("ALTER SEQUENCE {} SET (global)", qualified_name(sequence)))?;
    }
    Ok(())
}
