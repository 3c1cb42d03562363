//! Whether the router takes a statement, and if not, why.
#![allow(unsafe_code)]

use std::ffi::c_char;

use cluster::TableId;
use pg::lists::cells;
use pg::{Error, Report};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, CmdType, NodeTag, RTEKind};

use super::column_pins::{ColumnPins, same_for_all_rows};
use super::expressions::check_expressions;
use super::hoist::Hoist;
use super::keys::{fixed_keys, same_hashing, want_rows, want_values};
use super::levels::{Level, Levels};
use super::merge::{actions, by_partition, check_values};
use super::partition_key::hash_key;
use super::plan::partitions;
use super::routed::{Key, Repetition, Routed, RowCheck, Table};
use super::rows;
use super::security::Secured;
use super::shape::{check_level, check_range_table, check_shape};
use super::writes::check_writes;
use crate::cluster_map;

/// What to do with a statement.
pub enum Decision {
    /// The statement names no sharded table.
    NotOurs,
    /// The statement is left to another planner. The flag is set if one of its tables is fixed to a value of its
    /// distribution column, so that the user may expect it to be routed.
    Refused(Report, bool),
    /// The router plans the statement.
    Taken(Routed),
}

/// The sharded tables of a statement.
pub struct Named {
    /// At least one, in the order of the levels.
    pub tables: Vec<Table>,
    /// Their colocation group; `None` if they have more than one.
    pub group: Option<TableId>,
}

impl Named {
    /// Collects the sharded tables of all levels; `None` if there are none.
    ///
    /// # Safety
    /// The statement is still valid; its relations are locked.
    pub unsafe fn in_levels(levels: &Levels) -> Result<Option<Named>, Error> {
        let Some(map) = cluster_map::map() else { return Ok(None) };
        let (mut tables, mut groups) = (Vec::new(), Vec::new());
        for (at, level) in levels.iter() {
            // SAFETY: the statement is still valid; its relations are locked.
            unsafe {
                for (index, entry) in
                    (1..).zip(cells::<pg_sys::RangeTblEntry>((*level.query).rtable))
                {
                    if is_partitioned(entry)
                        && let Some(group) = map.colocation_group((*entry).relid)?
                    {
                        groups.push(group);
                        tables.push(Table { place: (at, index), relid: (*entry).relid });
                    }
                }
            }
        }
        let Some(first) = groups.first().copied() else { return Ok(None) };
        let group = groups.iter().all(|group| *group == first).then_some(first);
        Ok(Some(Named { tables, group }))
    }
}

/// Returns the refusal with which a check leaves the statement to another planner.
pub fn refuse<T>(message: &'static str) -> Result<T, Error> {
    pgrx::debug2!("declined: {message}");
    Err(Report::not_supported(message).into())
}

/// Decides whether an analysed and rewritten statement can be routed.
///
/// # Safety
/// `query` is valid, its relations are locked; nothing of it is changed.
pub unsafe fn decide(query: *mut pg_sys::Query) -> Result<Decision, Error> {
    // SAFETY: `query` is valid, its relations are locked.
    unsafe {
        let levels = Levels::of(query);
        // Most statements of most databases end here.
        let is_concerned = |level: &Level| {
            cells::<pg_sys::RangeTblEntry>((*level.query).rtable).any(|e| is_partitioned(e))
        };
        if !levels.iter().any(|(_, level)| is_concerned(level)) {
            return Ok(Decision::NotOurs);
        }
        let Some(named) = Named::in_levels(&levels)? else { return Ok(Decision::NotOurs) };
        let tables = named.tables;
        let taken = match named.group {
            None => refuse("its tables are in different colocation groups"),
            Some(_) => route(query, levels, &tables),
        };
        match taken {
            Ok(routed) => Ok(Decision::Taken(routed)),
            Err(Error::Refused(refusal))
                if refusal.code == PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED =>
            {
                let is_point = some_table_is_fixed(query, &tables);
                Ok(Decision::Refused(*refusal, is_point))
            }
            Err(error) => Err(error),
        }
    }
}

unsafe fn is_partitioned(entry: *const pg_sys::RangeTblEntry) -> bool {
    // SAFETY: a valid entry.
    unsafe {
        (*entry).rtekind == RTEKind::RTE_RELATION
            && (*entry).relkind == pg_sys::RELKIND_PARTITIONED_TABLE as c_char
    }
}

/// Whether a user could take the statement for a point statement.
unsafe fn some_table_is_fixed(query: *mut pg_sys::Query, tables: &[Table]) -> bool {
    // SAFETY: the caller's valid query.
    unsafe {
        let levels = Levels::of(query);
        let is_row =
            (*query).commandType == CmdType::CMD_INSERT && (*(*query).jointree).fromlist.is_null();
        let Ok(pins) = ColumnPins::of(&levels) else { return is_row };
        is_row
            || tables.iter().any(|table| {
                hash_key(table.relid).is_ok_and(|columns| {
                    columns.iter().all(|column| pins.value_of(table.place, column).is_some())
                })
            })
    }
}

unsafe fn route(
    query: *mut pg_sys::Query,
    levels: Levels,
    tables: &[Table],
) -> Result<Routed, Error> {
    // SAFETY: a valid query.
    unsafe {
        check_shape(query)?;
        for (at, level) in levels.iter() {
            check_level(level)?;
            check_range_table(&levels, at, tables)?;
        }
        let complete = rows::complete(query)?;
        // Completing an INSERT may wrap its SELECT in another query, which moves its tables one
        // level down. The plan is made from the original statement, the checks look at the copy.
        let original = tables.to_vec();
        let (levels, moved) = if complete == query {
            (levels, None)
        } else {
            let levels = Levels::of(complete);
            let moved = Named::in_levels(&levels)?;
            (levels, moved)
        };
        let tables = moved.as_ref().map_or(tables, |named| &named.tables);
        let secured = Secured::of(complete, levels)?;
        let (query, levels) = (secured.query, secured.levels);
        let mut hoist = Hoist::default();
        let columns = hash_key(tables[0].relid)?;
        let is_whole = partitions(tables[0].relid)? == 1;
        for table in &tables[1..] {
            if !is_whole && !same_hashing(&hash_key(table.relid)?, &columns) {
                return refuse("its tables are not partitioned alike");
            }
        }
        let pins = ColumnPins::of(&levels)?;
        let (keys, merge) = match fixed_keys(query, &pins, tables, &columns) {
            Err(Error::Refused(_)) if (*query).commandType == CmdType::CMD_MERGE => {
                (Vec::new(), Some(by_partition(query, &levels, &pins, tables, &columns)?))
            }
            keys => (keys?, None),
        };
        let query = merge.as_ref().map_or(query, |merge| merge.query);
        let levels_now;
        let levels = match &merge {
            Some(_) => {
                levels_now = Levels::of(query);
                &levels_now
            }
            None => &levels,
        };
        let partition = merge.as_ref().and_then(|merge| merge.partition);
        partition.into_iter().for_each(|partition| hoist.want(partition));
        keys.iter().for_each(|key| hoist.want(key.value.unwrap_or_default()));
        // Making every mention a parameter keeps the SQL text the same for all values.
        for table in tables {
            let columns = hash_key(table.relid)?;
            let values = columns.iter().flat_map(|c| pins.values_on(table.place, c.attribute));
            values.for_each(|value| hoist.want(value));
        }
        if (*query).commandType == CmdType::CMD_INSERT {
            want_values(query, levels, &mut hoist)?;
        }
        if (*query).commandType == CmdType::CMD_MERGE {
            check_values(levels)?;
            want_rows(levels, &mut hoist)?;
            for action in actions(query) {
                want_constants((*action).targetList, &mut hoist);
            }
        }
        check_writes(query, tables, &columns)?;
        if (*query).commandType == CmdType::CMD_UPDATE {
            want_constants((*query).targetList, &mut hoist);
        }
        let rewritten = hoist.rewrite(query);
        for (_, level) in Levels::of(rewritten).iter() {
            check_expressions(level)?;
        }
        let keys = keys
            .iter()
            .zip(&columns)
            .map(|(key, column)| Key {
                parameter: key.value.map(|value| hoist.index_or_add(value)),
                function: key.function,
                collation: column.collation,
            })
            .collect();
        let checks = secured
            .checks
            .into_iter()
            .map(|check| RowCheck {
                parameter: hoist.add(check.condition),
                violation: check.violation,
            })
            .collect();
        let repetition = match merge {
            None => Repetition::Once,
            Some(_) => Repetition::EachPartition(partition.map(|p| hoist.index_or_add(p))),
        };
        let tables = original;
        Ok(Routed { query: rewritten, values: hoist.values, tables, keys, checks, repetition })
    }
}

/// Has each assigned constant, of any type or domain, sent as a parameter of its column's type.
///
/// # Safety
/// `targets` is a valid list of assignments.
pub unsafe fn want_constants(targets: *mut pg_sys::List, hoist: &mut Hoist) {
    // SAFETY: `targets` holds TargetEntry nodes, each with an expression.
    unsafe {
        for entry in cells::<pg_sys::TargetEntry>(targets) {
            let expression: *mut pg_sys::Node = (*entry).expr.cast();
            let is_of_domain =
                (*expression).type_ == NodeTag::T_CoerceToDomain && same_for_all_rows(expression);
            if (*expression).type_ == NodeTag::T_Const || is_of_domain {
                hoist.want_assigned(expression);
            }
        }
    }
}
