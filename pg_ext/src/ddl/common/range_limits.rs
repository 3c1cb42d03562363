//! Restrictions on sharded tables whose partitions are subpartitioned by ranges.

use cluster::TableId;
use cluster::sharding::SecondLevel;
use pg::Report;
use pg::relation::printed_name;
use pgrx::prelude::*;

use crate::catalog::ranges::of;
use crate::catalog::{queries, registry};

/// Refuses keys of the new table `rel` that lack the range column: PostgreSQL checks each range by itself.
pub fn check_unique_keys(rel: pg_sys::Oid, level: &SecondLevel) -> Result<(), Report> {
    let found = queries::look_up_pinned::<String>(
        "SELECT c.relname::text
         FROM pg_index AS i
              JOIN pg_class AS c ON c.oid = i.indexrelid
              JOIN pg_attribute AS a ON a.attrelid = i.indrelid
         WHERE i.indrelid = $1 AND i.indisunique AND a.attname = $2::name
           AND a.attnum <> ALL (i.indkey::int2[])
         LIMIT 1",
        &[rel.into(), level.column.as_str().into()],
    )?;
    let Some(key) = found else { return Ok(()) };
    let column = &level.column;
    Err(Report::not_supported(format!("unique constraint \"{key}\" must include column \"{column}\""),
    )
    .detail("The table is partitioned by ranges of the column, and PostgreSQL checks each range by itself.")
    .hint("Add the column to the constraint."))
}

/// Refuses to move a partition some ranges of which are detached: their tables would stay behind.
pub fn refuse_move(group: TableId) -> Result<(), Report> {
    let registry = registry()?;
    for table in registry.tables().iter().filter(|table| table.group_id == group) {
        let level = of(table.table_id)?;
        let detached = level.iter().flat_map(|it| &it.subparts).find(|it| it.is_detached);
        if let Some(subpart) = detached {
            let name = printed_name(table.rel);
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("cannot move partitions of {name} while a subpartition is detached"),
            )
            .detail(format!("The rows of subpartition {} would stay behind.", subpart.number))
            .hint("Use shardman.attach_subpart() or shardman.drop_subpart() first."));
        }
    }
    Ok(())
}

/// Detached ranges go with their table, unlike PostgreSQL's detached partitions. So dropping it takes CASCADE.
pub fn check_drop(rel: pg_sys::Oid, is_cascade: bool) -> Result<(), Report> {
    let Some(table) = registry()?.table_of(rel).map(|it| it.table_id) else { return Ok(()) };
    for range in of(table)?.iter().flat_map(|it| &it.subparts).filter(|it| it.is_detached) {
        let (name, number) = (printed_name(rel), range.number);
        if !is_cascade {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
                format!("cannot drop table {name} while a subpartition is detached"),
            )
            .detail(format!("The rows of subpartition {number} would be dropped with it."))
            .hint(
                "Copy the rows that you need, and then use shardman.drop_subpart() or CASCADE.",
            ));
        }
        notice!("drop cascades to detached subpartition {number} of table {name}");
    }
    Ok(())
}
