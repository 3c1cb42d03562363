//! This node's catalogue of second levels: the ranges into which the partitions of a sharded table are divided.

use std::cmp::Ordering;
use std::ffi::CString;

use cluster::TableId;
use cluster::sharding::{Retention, SecondLevel, Subpart, SubpartBound};
use cluster::sql_text::literal;
use fdw::TransmissionModes;
use pg::rows::Required;
use pg::strings::text_of;
use pg::{Report, syscache};
use pgrx::prelude::*;

use super::database::is_upgraded;
use super::generated::run_generated;
use super::own_work::OwnWork;
use super::partition_for_value::output_text;
use super::queries;
use super::registry::registry;
use super::user_switch::ActingAs;

/// The second level of a sharded table, if it has one.
pub fn of(table: TableId) -> Result<Option<SecondLevel>, Report> {
    if !is_upgraded() {
        return Ok(None);
    }
    // The catalogue of release 0.2.0 lacks the columns that are read by `to_jsonb`.
    let found = queries::look_up_pinned::<String>(
        "SELECT json_build_object(
                    'column', a.attname, 'is_list', (to_jsonb(l) -> 'is_list')::boolean IS TRUE,
                    'subparts', (SELECT coalesce(json_agg(json_build_object(
                                            'number', s.snum, 'name', s.name, 'is_detached', s.is_detached,
                                            'range', CASE WHEN (j -> 'is_default')::boolean THEN to_json('default'::text)
                                                          WHEN j -> 'list' <> 'null' THEN json_build_object('list', j -> 'list')
                                                          ELSE json_build_object('lower', s.lower, 'upper', s.upper) END) ORDER BY s.snum), '[]')
                                 FROM shardman.subpart AS s, to_jsonb(s) AS j WHERE s.table_id = l.table_id),
                    'retention', CASE WHEN l.step IS NOT NULL THEN json_build_object(
                                     'step', shardman.print_bound(l.step), 'ahead', l.ahead, 'keep', shardman.print_bound(l.keep)) END)::text
         FROM shardman.second_level AS l
              JOIN shardman.sharded_table AS t ON t.table_id = l.table_id
              JOIN pg_attribute AS a ON a.attrelid = t.rel AND a.attnum = l.attnum
         WHERE l.table_id = $1",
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
    Ok(of_relation(rel)?.map(|level| level.column))
}

/// The second level of a relation, if it is a sharded table with one.
pub fn of_relation(rel: pg_sys::Oid) -> Result<Option<SecondLevel>, Report> {
    registry()?.table_of(rel).map_or(Ok(None), |table| of(table.table_id))
}

/// A sharded table with ranges, and the base type of their column.
pub fn range_type(rel: pg_sys::Oid) -> Result<Option<(TableId, pg_sys::Oid)>, Report> {
    let (Some(column), Some(table)) = (range_column(rel)?, registry()?.managed_id(rel)) else {
        return Ok(None);
    };
    Ok(Some((table, base_type_of(rel, &column)?)))
}

/// The statements that give the bounds `old` of a table's ranges the text `new`.
pub fn renaming_bound(table: TableId, old: &str, new: &str) -> Result<Vec<String>, Report> {
    let (old, new) = (literal(old), literal(new));
    if of(table)?.is_some_and(|level| level.is_list) {
        return Ok(vec![format!(
            "UPDATE shardman.subpart SET list = array_replace(list, {old}, {new}) WHERE table_id = {table}"
        )]);
    }
    Ok(    ["lower", "upper"].map(|bound| {
        format!("UPDATE shardman.subpart SET {bound} = {new} WHERE table_id = {table} AND {bound} = {old}")
    }).into())
}

/// Records the second level of a table that is registered as `rel`.
pub fn register(table: TableId, rel: pg_sys::Oid, level: &SecondLevel) -> Result<(), Report> {
    queries::write_pinned(
        "INSERT INTO shardman.second_level (table_id, attnum)
         SELECT $1, attnum FROM pg_attribute
         WHERE attrelid = $2 AND attname = $3::name",
        &[(table.0 as i64).into(), rel.into(), level.column.as_str().into()],
    )?;
    if level.is_list {
        queries::write_pinned(
            "UPDATE shardman.second_level SET is_list = true WHERE table_id = $1",
            &[(table.0 as i64).into()],
        )?;
    }
    retain(table, level.retention.as_ref())?;
    level.subparts.iter().try_for_each(|subpart| record_range(table, subpart))
}

/// Records a new range, or the new bounds and state of an existing one.
pub fn record_range(table: TableId, subpart: &Subpart) -> Result<(), Report> {
    let (id, number, range) = (table.0 as i64, i64::from(subpart.number), subpart.bound.range());
    // A subpartition that is attached again keeps its name, and nothing of its former bound.
    queries::write_pinned(
        "WITH former AS (DELETE FROM shardman.subpart WHERE table_id = $1 AND snum = $2 RETURNING name)
         INSERT INTO shardman.subpart (table_id, snum, lower, upper, is_detached, name)
         SELECT $1, $2, $3, $4, $5, coalesce(min(name), $6) FROM former",
        &[id.into(), number.into(), range.and_then(|it| it.lower.clone()).into(), range.and_then(|it| it.upper.clone()).into(), subpart.is_detached.into(), subpart.name.clone().into()],
    )?;
    let list = match &subpart.bound {
        SubpartBound::Range(_) => return Ok(()),
        SubpartBound::List(values) => Some(values.clone()),
        SubpartBound::Default => None,
    };
    queries::write_pinned(
        "UPDATE shardman.subpart SET list = $3, is_default = $3 IS NULL WHERE table_id = $1 AND snum = $2",
        &[id.into(), number.into(), list.into()],
    )
}

/// Records that a range is detached from its table.
pub fn detach(table: TableId, number: u32) -> Result<(), Report> {
    queries::write_pinned(
        "UPDATE shardman.subpart SET is_detached = true
         WHERE table_id = $1 AND snum = $2",
        &[(table.0 as i64).into(), i64::from(number).into()],
    )
}

/// Records the retention rule by which a table's ranges are created and dropped.
pub fn retain(table: TableId, retention: Option<&Retention>) -> Result<(), Report> {
    queries::write_pinned(
        "UPDATE shardman.second_level
         SET step = $2::interval, ahead = $3, keep = $4::interval
         WHERE table_id = $1",
        &[
            (table.0 as i64).into(),
            retention.map(|it| it.step.clone()).into(),
            retention.map(|it| it.ahead as i32).into(),
            retention.and_then(|it| it.keep.clone()).into(),
        ],
    )
}

/// Removes a range from the catalogue.
pub fn remove(table: TableId, number: u32) -> Result<(), Report> {
    queries::write_pinned(
        "DELETE FROM shardman.subpart
         WHERE table_id = $1 AND snum = $2",
        &[(table.0 as i64).into(), i64::from(number).into()],
    )
}

/// Removes the second level of a dropped table from the catalogue, and drops its detached ranges.
pub fn forget(table: TableId) -> Result<(), Report> {
    if !is_upgraded() {
        return Ok(());
    }
    let table = table.0 as i64;
    drop_detached(table)?;
    queries::write_pinned("DELETE FROM shardman.subpart WHERE table_id = $1", &[table.into()])?;
    queries::write_pinned("DELETE FROM shardman.second_level WHERE table_id = $1", &[table.into()])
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
         WHERE n.nspname OPERATOR(pg_catalog.=) ANY ('{shardman_data,shardman_moving,shardman_replica}')
           AND p.relnamespace OPERATOR(pg_catalog.=) ANY (ARRAY[n.oid, 'shardman_moving'::pg_catalog.regnamespace])
           AND c.relowner OPERATOR(pg_catalog.<>) p.relowner",
    )
}

/// Drops a table's detached ranges, which DROP TABLE does not reach.
fn drop_detached(table: i64) -> Result<(), Report> {
    let is_detached = queries::look_up_pinned::<bool>(
        "SELECT true FROM shardman.subpart WHERE table_id = $1 AND is_detached LIMIT 1",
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

/// The column of the ranges.
pub struct RangeColumn {
    pub type_oid: pg_sys::Oid,
    pub typmod: i32,
    collation: pg_sys::Oid,
    compare: pg_sys::Oid,
}

/// The text of a value by its output function, as every session reads it.
///
/// SAFETY: `value` is of type `kind`.
#[allow(unsafe_code)]
pub unsafe fn print(kind: pg_sys::Oid, value: pg_sys::Datum) -> String {
    // SAFETY: `value` is of type `kind`.
    unsafe {
        let modes = TransmissionModes::enter(None);
        let printed = output_text(kind, value);
        modes.leave();
        printed
    }
}

/// The type of the column `name`, or the one below its domains.
pub fn base_type_of(rel: pg_sys::Oid, name: &str) -> Result<pg_sys::Oid, Report> {
    Ok(fdw::base_type(RangeColumn::of(rel, name)?.type_oid, -1).0)
}

#[allow(unsafe_code)]
impl RangeColumn {
    pub fn of(rel: pg_sys::Oid, name: &str) -> Result<RangeColumn, Report> {
        let c_name = CString::new(name).unwrap_or_default();
        let mut column = RangeColumn {
            type_oid: pg_sys::InvalidOid,
            typmod: -1,
            collation: pg_sys::InvalidOid,
            compare: pg_sys::InvalidOid,
        };
        // SAFETY: syscache lookups by a NUL-terminated name; the type's entry is cached for good.
        unsafe {
            let number = pg_sys::get_attnum(rel, c_name.as_ptr());
            if number <= 0 {
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_UNDEFINED_COLUMN,
                    format!("column \"{name}\" named in option \"partition_by\" does not exist"),
                )
                .hint("Name a column of the table."));
            }
            (column.type_oid, column.typmod, column.collation) =
                syscache::column_typing(rel, number);
            let wanted = pg_sys::TYPECACHE_CMP_PROC as i32;
            column.compare = (*pg_sys::lookup_type_cache(column.type_oid, wanted)).cmp_proc;
        }
        if column.compare == pg_sys::InvalidOid {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
                format!("column \"{name}\" cannot be partitioned by ranges"),
            )
            .detail("Its type has no order."));
        }
        Ok(column)
    }

    /// Converts a value's text to the form that every session reads alike.
    pub fn printed(&self, value: &str) -> Result<String, Report> {
        // Casts between text and a user's type may be a user's functions.
        if fdw::base_type(self.type_oid, -1).0.to_u32() >= pg_sys::FirstNormalObjectId {
            // SAFETY: the value has just been read as that type.
            return Ok(unsafe { print(self.type_oid, self.read(value)) });
        }
        // SAFETY: a palloc'd, qualified name of a type that exists.
        let type_name = unsafe {
            let flags = pg_sys::FORMAT_TYPE_TYPEMOD_GIVEN | pg_sys::FORMAT_TYPE_FORCE_QUALIFY;
            text_of(pg_sys::format_type_extended(self.type_oid, self.typmod, flags as u16))
        };
        let printed = Spi::get_one_with_args::<String>(
            &format!("SELECT shardman.print_bound(CAST($1 AS {type_name}))"),
            &[value.into()],
        )?;
        printed.required("the text of a bound")
    }

    /// The value of a text, by the type's input function.
    fn read(&self, value: &str) -> pg_sys::Datum {
        let (mut input, mut parameter) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
        let value = CString::new(value).unwrap_or_default();
        // SAFETY: the input function gets a copy of a valid C string, which it may change.
        unsafe {
            pg_sys::getTypeInputInfo(self.type_oid, &mut input, &mut parameter);
            pg_sys::OidInputFunctionCall(
                input,
                pg_sys::pstrdup(value.as_ptr()),
                parameter,
                self.typmod,
            )
        }
    }

    /// Compares printed values as an index does.
    pub fn compare(&self, one: &str, other: &str) -> Ordering {
        let (one, other) = (self.read(one), self.read(other));
        // SAFETY: a guarded call of the type's btree support function, with two of its values.
        let order =
            unsafe { pg_sys::OidFunctionCall2Coll(self.compare, self.collation, one, other) };
        (order.value() as i32).cmp(&0)
    }
}

/// Whether a relation is a sharded table with a second level.
pub fn has_ranges(rel: pg_sys::Oid) -> Result<bool, Report> {
    Ok(of_relation(rel)?.is_some())
}
