//! UPDATE … FROM, DELETE … USING and MERGE … USING rows that are not colocated with the target.
//!
//! Those are read first, here, once, and sent to the nodes that have rows to change.
#![allow(unsafe_code)]

use pg::lists::cells;
use pg::{Error, compat};
use pgrx::pg_sys::{CmdType, PlannedStmt, Query, TargetEntry};

use super::callbacks::SCAN_METHODS;
use super::gather::{MOST_ROWS, bring_to, locks_rows};
use super::gathered::Gathered;
use super::path::expressions_of;
use super::private::{Cut, CutColumn, Fragment, Writing};
use super::tables::estimate;
use super::write::{MANY_ROWS, fragment};
use crate::router::column_pins::ColumnPins;
use crate::router::decision::Named;
use crate::router::gather::separate_source;
use crate::router::levels::Levels;
use crate::router::merge::{SourceKey, matched};
use crate::router::partition_key::{KeyColumn, hash_key};
use crate::router::plan::{frame, returning};
use crate::router::routed::Table;

/// The plan of the statement; `None` if it is of another kind.
///
/// # Safety
/// `query` is valid, analysed and rewritten, its relations are locked; it is not changed.
pub unsafe fn write_from(query: *mut Query) -> Result<Option<*mut PlannedStmt>, Error> {
    // SAFETY: `query` is valid, analysed and rewritten, its relations are locked; new nodes are allocated here.
    unsafe {
        let gathered = match (*query).commandType {
            CmdType::CMD_UPDATE | CmdType::CMD_DELETE => {
                bring_to(query, (*query).resultRelation as u32)?
            }
            CmdType::CMD_MERGE => source_of_merge(query)?,
            _ => None,
        };
        let Some(gathered) = gathered else { return Ok(None) };
        let rows = gathered.rows;
        let Some(fragment) = fragment(gathered.query, Some(&gathered))? else { return Ok(None) };
        let writing = if rows > MANY_ROWS { Writing::Together } else { Writing::InOrder };
        let plan = frame(query);
        let scan = returning(query);
        (*scan).custom_exprs = expressions_of(&fragment);
        (*scan).custom_private = Fragment { values: Vec::new(), writing, ..fragment }.to_list();
        (*scan).methods = &raw const SCAN_METHODS.0;
        (*scan).scan.plan.plan_rows = rows;
        (*plan).planTree = scan.cast();
        Ok(Some(plan))
    }
}

/// Has the source of a MERGE read first; `None` if it cannot be said which partition its rows are for.
unsafe fn source_of_merge(query: *mut Query) -> Result<Option<Gathered>, Error> {
    // SAFETY: `query` is a valid MERGE, and only a copy is changed.
    unsafe {
        if compat::acts_without_source(query) {
            // Nodes that receive no rows of the source may have rows to change, too.
            return Ok(None);
        }
        if locks_rows(query) {
            return Ok(None);
        }
        let levels = Levels::of(query);
        let target = (*query).resultRelation as u32;
        let Some(named) = Named::in_levels(&levels)? else { return Ok(None) };
        let is_target = |table: &&Table| table.place == (0, target);
        let Some(table) = named.tables.iter().find(is_target).copied() else { return Ok(None) };
        let Some(apart) = separate_source(query)? else { return Ok(None) };
        let levels = Levels::of(apart.query);
        let pins = ColumnPins::of(&levels)?;
        let key = hash_key(table.relid)?;
        let keys = matched(apart.query, &levels, &pins, &[table], &key)?.keys;
        let part = |(column, value): (&KeyColumn, &SourceKey)| {
            Some(CutColumn {
                column: value.column.number as usize - 1,
                function: column.hash_function_for(value.kind.0)?,
                collation: column.collation,
            })
        };
        let Some(key) = key.iter().zip(&keys).map(part).collect() else { return Ok(None) };
        let rows = estimate(apart.source);
        if rows > MOST_ROWS {
            return Ok(None);
        }
        let count = cells::<TargetEntry>((*apart.source).targetList).count();
        Ok(Some(Gathered {
            query: apart.query,
            sources: vec![apart.source],
            cuts: vec![Cut { first: 0, count, key, is_in_each_row: true }],
            selects: Vec::new(),
            rows,
            exchange: None,
        }))
    }
}
