//! Ranges in PostgreSQL's own words: PARTITION OF, DETACH and ATTACH PARTITION, DROP TABLE. A range has a name
//! in its table's schema for these statements alone.
#![allow(unsafe_code)]

use cluster::ddl::SubpartChange;
use cluster::sharding::{Range, SecondLevel, Subpart, SubpartBound};
use pg::Report;
use pg::guc::search_path;
use pg::lists::cells;
use pg::relation::{printed_name, relation_of};
use pg::strings::text_of;
use pgrx::pg_sys::{Node, NodeTag, Oid, RangeVar};
use pgrx::prelude::*;

use super::bounds::{evaluated, new_subpart};
use super::change;
use crate::catalog::database::is_upgraded;
use crate::catalog::{queries, ranges, registry};

/// Carries out a CREATE TABLE, if it is for a partition of a sharded table with ranges.
///
/// # Safety
/// A valid CreateStmt.
pub unsafe fn create_partition(statement: *mut pg_sys::CreateStmt) -> Result<bool, Report> {
    // SAFETY: `statement` is a valid CreateStmt, and that of a partition names one parent.
    unsafe {
        let create = &*statement;
        let parent = cells(create.inhRelations).find(|_| !create.partbound.is_null());
        let Some(rel) = parent.and_then(|name| relation_of(name)) else { return Ok(false) };
        let Some(table) = registry()?.table_of(rel).map(|it| it.table_id) else { return Ok(false) };
        if ranges::of(table)?.is_none() {
            return Ok(false);
        }
        let is_plain = create.tableElts.is_null()
            && create.options.is_null()
            && create.partspec.is_null()
            && create.tablespacename.is_null()
            && (*create.relation).relpersistence as u8 == pg_sys::RELPERSISTENCE_PERMANENT
            && pg_sys::RangeVarGetCreationNamespace(create.relation)
                == pg_sys::get_rel_namespace(rel);
        if !is_plain {
            return Err(only_bounds());
        }
        let (_, level) = change::begin(rel)?;
        let name = text_of((*create.relation).relname);
        let schema = pg_sys::get_namespace_name(pg_sys::get_rel_namespace(rel));
        let qualified = pg_sys::makeRangeVar(schema, (*create.relation).relname, -1);
        if relation_of(qualified).is_some() || !named(qualified)?.is_empty() {
            let exists = format!("relation \"{name}\" already exists");
            if !create.if_not_exists {
                return Err(Report::new(PgSqlErrorCode::ERRCODE_DUPLICATE_TABLE, exists));
            }
            notice!("{exists}, skipping");
            return Ok(true);
        }
        let number = level.subparts.iter().map(|it| it.number + 1).max().unwrap_or(0);
        let subpart = new_subpart(rel, &level, number, &bound_of(rel, &level, create.partbound)?)?;
        change::lock_default(rel, &level)?;
        change::apply_everywhere(
            table,
            SubpartChange::Create(Subpart { name: Some(name), ..subpart }),
        )?;
    }
    Ok(true)
}

/// Carries out an ALTER TABLE, if it detaches or attaches a range.
///
/// # Safety
/// A valid AlterTableStmt.
pub unsafe fn alter_partition(statement: *mut pg_sys::AlterTableStmt) -> Result<bool, Report> {
    use pg_sys::AlterTableType::{AT_AttachPartition, AT_DetachPartition};
    // SAFETY: `statement` is a valid AlterTableStmt; ATTACH and DETACH stand alone, and have a PartitionCmd.
    unsafe {
        let mut commands = cells::<pg_sys::AlterTableCmd>((*statement).cmds);
        let command =
            commands.find(|it| [AT_AttachPartition, AT_DetachPartition].contains(&(**it).subtype));
        let Some(partition) = command.map(|it| &*(*it).def.cast::<pg_sys::PartitionCmd>()) else {
            return Ok(false);
        };
        let found = find(partition.name, |rel| Some(rel) == relation_of((*statement).relation))?;
        match found {
            None => return Ok(false),
            Some((rel, number)) if partition.bound.is_null() => change::detach(rel, number)?,
            Some((rel, number)) => change::attach(rel, number, |level| {
                bound_of(rel, level, partition.bound).map(Some)
            })?,
        }
    }
    Ok(true)
}

/// Carries out a DROP TABLE, if it names ranges.
///
/// # Safety
/// A valid DropStmt.
pub unsafe fn drop_partitions(statement: *mut pg_sys::DropStmt) -> Result<bool, Report> {
    // SAFETY: `statement` is a valid DropStmt, which names tables by lists of strings.
    let found = unsafe {
        if (*statement).removeType != pg_sys::ObjectType::OBJECT_TABLE {
            return Ok(false);
        }
        let names =
            cells((*statement).objects).map(|names| pg_sys::makeRangeVarFromNameList(names));
        names.map(|name| find(name, |_| true)).collect::<Result<Vec<_>, _>>()?
    };
    if found.iter().all(Option::is_none) {
        return Ok(false);
    }
    if found.contains(&None) {
        return Err(Report::not_supported(
            "cannot drop ranges of a sharded table together with other tables",
        )
        .hint("Give them a statement of their own."));
    }
    found
        .into_iter()
        .flatten()
        .try_for_each(|(rel, number)| change::remove(rel, number))
        .map(|()| true)
}

/// Refuses ALTER TABLE IF EXISTS of a range, which PostgreSQL would skip as missing.
///
/// # Safety
/// A valid utility statement.
pub unsafe fn refuse_range_as_table(statement: *mut Node) -> Result<(), Report> {
    // SAFETY: each arm casts to the struct that the tag names; a name is null or a RangeVar.
    let (found, name) = unsafe {
        let (is_conditional, name) = match (*statement).type_ {
            NodeTag::T_AlterTableStmt => {
                let alter = &*statement.cast::<pg_sys::AlterTableStmt>();
                (alter.missing_ok, alter.relation)
            }
            NodeTag::T_RenameStmt => {
                let rename = &*statement.cast::<pg_sys::RenameStmt>();
                (rename.missing_ok, rename.relation)
            }
            NodeTag::T_AlterObjectSchemaStmt => {
                let alter = &*statement.cast::<pg_sys::AlterObjectSchemaStmt>();
                (alter.missing_ok, alter.relation)
            }
            _ => return Ok(()),
        };
        if !is_conditional || name.is_null() {
            return Ok(());
        }
        (named(name)?, text_of((*name).relname))
    };
    let Some((rel, _)) = found.first() else { return Ok(()) };
    Err(Report::not_supported(format!(
        "cannot alter range \"{name}\" of table {}",
        printed_name(*rel)
    ))
    .detail("A range of a sharded table has its bounds and its name, and all else from the table.")
    .hint("Alter the table. A range can be detached, attached and dropped."))
}

/// The table and the number of the range with that name, among the tables that `is_wanted`. Begins the change.
///
/// SAFETY: a valid RangeVar.
unsafe fn find(
    name: *mut RangeVar,
    is_wanted: impl Fn(Oid) -> bool,
) -> Result<Option<(Oid, i32)>, Report> {
    let look_up = || {
        // SAFETY: `name` is valid, and has a relation's name.
        let (mut found, name) = unsafe { (named(name)?, text_of((*name).relname)) };
        found.retain(|(rel, _)| is_wanted(*rel));
        let [(one, _), (other, _), ..] = found[..] else { return Ok(found.pop()) };
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("partition name \"{name}\" is ambiguous"),
        )
        .detail(format!(
            "Both {} and {} have a range of that name.",
            printed_name(one),
            printed_name(other)
        ))
        .hint("Look up its number in shardman.subparts, and use shardman.drop_subpart()."))
    };
    let Some((rel, _)) = look_up()? else { return Ok(None) };
    change::begin(rel)?;
    // That may have waited for a transaction which has given the number to another range.
    look_up()
}

/// The table and the number of each range with that name in the first schema that has one, unless a relation comes
/// first in the search path. SET SCHEMA can bring several together.
///
/// SAFETY: a valid RangeVar.
unsafe fn named(name: *mut RangeVar) -> Result<Vec<(Oid, i32)>, Report> {
    // SAFETY: `name` is a valid RangeVar, whose parts are C strings or null.
    let (schemas, name) = unsafe {
        if !is_upgraded() {
            return Ok(Vec::new());
        }
        if !(*name).catalogname.is_null() {
            // Raises PostgreSQL's error for the name of another database.
            relation_of(name);
        }
        let mut schemas: Vec<Oid> = match (*name).schemaname {
            none if none.is_null() => search_path(),
            schema => vec![pg_sys::LookupExplicitNamespace(schema, true)],
        };
        let has_relation =
            |schema: &Oid| pg_sys::get_relname_relid((*name).relname, *schema) != Oid::INVALID;
        schemas.truncate(schemas.iter().position(has_relation).unwrap_or(schemas.len()));
        (schemas, text_of((*name).relname))
    };
    if schemas.is_empty() {
        return Ok(Vec::new());
    }
    let found = queries::look_up::<Vec<i64>>(
        "SELECT pg_catalog.array_agg(ARRAY[c.oid::pg_catalog.int8, s.snum])
         FROM shardman.subparts AS s JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) s.rel::pg_catalog.oid
         WHERE s.name OPERATOR(pg_catalog.=) $2 AND c.relnamespace OPERATOR(pg_catalog.=) ANY ($1)
         GROUP BY c.relnamespace ORDER BY pg_catalog.array_position($1, c.relnamespace)",
        &[schemas.into(), name.into()],
    )?;
    let pairs = found.iter().flat_map(|found| found.as_chunks().0);
    Ok(pairs.map(|&[rel, number]| (Oid::from(rel as u32), number as i32)).collect())
}

/// SAFETY: a valid bound, as the grammar makes it, for the table `rel`, which has ranges.
unsafe fn bound_of(
    rel: Oid,
    level: &SecondLevel,
    bound: *mut pg_sys::PartitionBoundSpec,
) -> Result<SubpartBound, Report> {
    // SAFETY: `bound` is valid; its lists hold expressions, and those of other strategies are empty.
    unsafe {
        if (*bound).is_default {
            return Ok(SubpartBound::Default);
        }
        if level.is_list {
            let values = cells((*bound).listdatums).map(|it| evaluated(rel, &level.column, it));
            let values = values.collect::<Result<Vec<_>, _>>()?;
            return if values.is_empty() {
                Err(invalid_bound("list", "FOR VALUES IN (…)"))
            } else {
                Ok(SubpartBound::List(values))
            };
        }
        let one = |list, open| match cells::<Node>(list).collect::<Vec<_>>()[..] {
            [value] => value_of(rel, value, open),
            _ => Err(invalid_bound(
                "range",
                "FOR VALUES FROM (…) TO (…) with one value in each list",
            )),
        };
        Ok(SubpartBound::Range(Range {
            lower: one((*bound).lowerdatums, "minvalue")?,
            upper: one((*bound).upperdatums, "maxvalue")?,
        }))
    }
}

/// A bound as text; none if it is the word `open`.
///
/// SAFETY: an expression of the grammar.
unsafe fn value_of(rel: Oid, value: *mut Node, open: &str) -> Result<Option<String>, Report> {
    // SAFETY: `value` is a valid expression of the grammar, and the cast follows its tag.
    unsafe {
        if (*value).type_ == NodeTag::T_ColumnRef
            && text_of(pg_sys::NameListToString((*value.cast::<pg_sys::ColumnRef>()).fields))
                == open
        {
            return Ok(None);
        }
        let column = ranges::range_column(rel)?.ok_or_else(|| change::has_no_ranges(rel))?;
        evaluated(rel, &column, value)?.map(Some).ok_or_else(|| {
            Report::new(
                PgSqlErrorCode::ERRCODE_INVALID_OBJECT_DEFINITION,
                "cannot specify NULL in range bound",
            )
            .hint("Write MINVALUE or MAXVALUE for an open end.")
        })
    }
}

/// The error for a bound that is not of the table's `kind`, which has this `form`.
fn invalid_bound(kind: &str, form: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_INVALID_TABLE_DEFINITION,
        format!("invalid bound specification for a {kind} partition"),
    )
    .hint(format!("Write {form}, or DEFAULT."))
}

fn only_bounds() -> Report {
    Report::not_supported(
        "a partition of a sharded table has its range or list, and all else from the table",
    )
    .hint("Write PARTITION OF table with its bound alone, in the table's schema.")
}
