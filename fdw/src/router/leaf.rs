//! A routed statement over the leaves of one partition.
#![allow(unsafe_code)]

use std::ffi::c_char;

use pg::compat;
use pg::lists::{cells, entry_at};
use pgrx::pg_sys::{self, CmdType, RTEKind};

use super::column_pins::Place;
use super::columns::{renumber, renumbering};
use super::levels::Levels;
use super::plan::has_subpartitions;
use crate::deparse::statement;

/// A copy of the statement with leaves in place of the tables, in the order of `parents`, to be planned here.
/// Privileges were checked on the parents.
///
/// # Safety
/// `query` is a routed statement.
pub unsafe fn over_leaves(
    query: *const pg_sys::Query,
    parents: &[pg_sys::Oid],
    leaves: &[pg_sys::Oid],
) -> *mut pg_sys::Query {
    // SAFETY: a copy; its range table holds entries.
    unsafe {
        let copy: *mut pg_sys::Query = pg_sys::copyObjectImpl(query.cast()).cast();
        if matches!((*copy).commandType, CmdType::CMD_UPDATE | CmdType::CMD_DELETE) {
            // A target that came through a view is still marked as part of FROM.
            let target = entry_at((*copy).rtable, (*copy).resultRelation);
            (*target).inFromCl = false;
        }
        // Statistics and EXPLAIN count the statement, not its parts.
        (*copy).queryId = 0;
        let maps: Vec<_> =
            parents.iter().zip(leaves).map(|(parent, leaf)| renumbering(*parent, *leaf)).collect();
        let mut renumbered = Vec::new();
        for (place, level, entry) in entries(copy) {
            if (*entry).rtekind != RTEKind::RTE_RELATION {
                continue;
            }
            // This includes views, whose privileges have also been checked already.
            let permissions = compat::permissions(level, entry);
            if !permissions.is_null() {
                (*permissions).requiredPerms = 0;
            }
            let Some(at) = parents.iter().position(|parent| *parent == (*entry).relid) else {
                continue;
            };
            (*entry).relid = leaves[at];
            if !permissions.is_null() {
                (*permissions).relid = leaves[at];
            }
            if let Some(map) = maps[at] {
                renumbered.push((place, leaves[at], map));
            }
            // EXCLUDED of ON CONFLICT is no table.
            if (*entry).relkind == pg_sys::RELKIND_PARTITIONED_TABLE as c_char
                && !has_subpartitions(leaves[at])
            {
                (*entry).relkind = pg_sys::RELKIND_RELATION as c_char;
                (*entry).inh = false;
            }
        }
        for ((at, index), leaf, map) in renumbered {
            // Collect the levels each time: renumbering a query replaces its inner queries.
            renumber(Levels::of(copy).level(at).query, index as i32, leaf, map);
        }
        copy
    }
}

/// The range table entries of all queries of a statement, with their query.
unsafe fn entries(
    query: *mut pg_sys::Query,
) -> Vec<(Place, *mut pg_sys::Query, *mut pg_sys::RangeTblEntry)> {
    // SAFETY: the callers' valid query.
    unsafe {
        Levels::of(query)
            .iter()
            .flat_map(|(at, level)| {
                let query = level.query;
                (1..).zip(cells((*query).rtable)).map(move |(i, entry)| ((at, i), query, entry))
            })
            .collect()
    }
}

/// The statement as SQL for the leaves' owner.
///
/// # Safety
/// `query` is a routed statement.
pub unsafe fn remote_sql(
    query: *const pg_sys::Query,
    parents: &[pg_sys::Oid],
    leaves: &[pg_sys::Oid],
) -> Vec<u8> {
    // SAFETY: `query` is a routed statement, and only a copy is changed.
    unsafe {
        let copy = over_leaves(query, parents, leaves);
        for (_, _, entry) in entries(copy) {
            if (*entry).rtekind == RTEKind::RTE_RELATION {
                // Otherwise the name would be printed with ONLY.
                (*entry).inh = true;
            }
        }
        statement(copy)
    }
}
