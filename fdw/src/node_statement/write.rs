//! UPDATE, DELETE, MERGE and INSERT … SELECT that each node runs whole, for its own partitions.
//!
//! Rows stay where they are: distribution columns are not assigned to, and what is inserted has those
//! of the row that it is made of.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::Error;
use pg::lists::cells;
use pg::nodes::{column_like, make_node};
use pgrx::pg_sys::{
    self, CmdType, CustomScan, ModifyTable, Node, NodeTag, Plan, PlannedStmt, Query, TargetEntry,
};

use super::apart::Apart;
use super::callbacks::SCAN_METHODS;
use super::gathered::Gathered;
use super::own_partitions::mark;
use super::path::expressions_of;
use super::private::{Fragment, Writing};
use super::split::{for_this_node, sql_of};
use super::tables::check_copies_agree;
use super::values::{from_sources, steady};
use crate::router::column_pins::ColumnPins;
use crate::router::decision::{Named, refuse, want_constants};
use crate::router::expressions::check_expressions;
use crate::router::hoist::Hoist;
use crate::router::keys::{want_rows, want_values};
use crate::router::levels::Levels;
use crate::router::merge::{actions, check_values, matched};
use crate::router::partition_key::hash_key;
use crate::router::routed::{Key, Table};
use crate::router::rows::{complete, values_of};
use crate::router::security::Secured;
use crate::router::shape::{check_level, check_range_table, check_shape};
use crate::router::statement_triggers::StatementTriggers;
use crate::router::writes::check_writes;

/// Above this number of rows all nodes write at the same time. Below it they write one after another, always in the
/// same order, so that two statements which change the same rows do not deadlock.
pub const MANY_ROWS: f64 = 10_000.0;

/// A statement that writes, for all nodes.
pub struct Write {
    /// A copy of the statement, to be planned for this node.
    pub query: *mut Query,
    fragment: Fragment,
}

/// The statement as one that each node runs; `None` if there is no sharded table in it.
///
/// # Safety
/// `query` is valid, analysed and rewritten, its relations are locked; it is not changed.
pub unsafe fn write(query: *mut Query) -> Result<Option<Write>, Error> {
    // SAFETY: `query` is valid, analysed and rewritten, its relations are locked; what is changed is a copy.
    unsafe {
        let Some(fragment) = fragment(query, None)? else { return Ok(None) };
        let here: *mut Query = pg_sys::copyObjectImpl(query.cast()).cast();
        mark(here);
        Ok(Some(Write { query: here, fragment }))
    }
}

/// What the other nodes run of a statement that writes, and this one, too, if some of it was `gathered`.
///
/// # Safety
/// `query` is valid, analysed and rewritten, and its relations are locked.
pub unsafe fn fragment(
    query: *mut Query,
    gathered: Option<&Gathered>,
) -> Result<Option<Fragment>, Error> {
    // SAFETY: `query` is valid, analysed and rewritten, and its relations are locked; what is changed is a copy.
    unsafe {
        let levels = Levels::of(query);
        let Some(named) = Named::in_levels(&levels)? else { return Ok(None) };
        let Some(group) = named.group else {
            return refuse("its tables are in different colocation groups");
        };
        check_shape(query)?;
        let is_insert = (*query).commandType == CmdType::CMD_INSERT;
        let is_merge = (*query).commandType == CmdType::CMD_MERGE;
        let triggers = StatementTriggers::of(query);
        if triggers.fire() {
            return refuse("its target has triggers for statements");
        }
        if (is_insert || is_merge) && triggers.rows {
            return refuse("rows that it inserts have triggers that fire here");
        }
        for (at, level) in levels.iter() {
            check_level(level)?;
            check_range_table(&levels, at, &named.tables)?;
        }
        check_copies_agree(&levels)?;
        let has_source = !(*(*query).jointree).fromlist.is_null() && values_of(query).is_none();
        if is_insert && !has_source {
            return Ok(None);
        }
        let filled = complete(query)?;
        let secured = Secured::of(filled, Levels::of(filled))?;
        if !secured.checks.is_empty() {
            return refuse("its new rows are checked by a policy");
        }
        let levels = Levels::of(secured.query);
        let Some(named) = Named::in_levels(&levels)? else { return Ok(None) };
        let target = (0, (*query).resultRelation as u32);
        let is_read = |table: &Table| !is_insert || table.place != target;
        let read: Vec<Table> = named.tables.iter().copied().filter(is_read).collect();
        let target = named.tables.iter().find(|table| table.place == target);
        let columns = hash_key(named.tables[0].relid)?;
        check_writes(secured.query, &named.tables, &columns)?;
        let mut hoist = Hoist::default();
        let apart = if is_merge {
            // Rows of the source that match nothing are inserted: each counts on one node only.
            let pins = ColumnPins::of(&levels)?;
            let matched = matched(secured.query, &levels, &pins, &named.tables, &columns)?;
            if !matched.is_colocated && gathered.is_none() {
                return refuse("each node would insert rows of its source");
            }
            check_values(&levels)?;
            want_rows(&levels, &mut hoist)?;
            for action in actions(secured.query) {
                want_constants((*action).targetList, &mut hoist);
            }
            None
        } else {
            let apart = Apart::of(&levels, &read)?;
            if !is_insert {
                want_constants((*secured.query).targetList, &mut hoist);
            } else if apart.keeps_keys((*secured.query).targetList, target)? {
                want_values(secured.query, &levels, &mut hoist)?;
            } else {
                return refuse(
                    "it inserts rows of other distribution values than those that it reads",
                );
            }
            Some(apart)
        };
        let sent = hoist.rewrite(secured.query);
        // This node's own part computes the values a second time.
        if hoist.values.iter().any(|value| pg_sys::contain_volatile_functions(*value)) {
            return refuse("it draws a value that has to be the same on all nodes");
        }
        for (_, level) in Levels::of(sent).iter() {
            check_expressions(level)?;
        }
        let count = hoist.values.len();
        let (values, is_list) = apart.as_ref().map(Apart::key_values).unwrap_or_default();
        let key = apart.as_ref().map(Apart::key).unwrap_or_default();
        let key = key.iter().zip(&values).map(|(column, part)| Key {
            parameter: Some(hoist.index_or_add(part.value)),
            function: part.function,
            collation: column.collation,
        });
        let key = key.collect();
        let from_sources = from_sources(&hoist.values)?;
        let mut tables: Vec<_> = named.tables.iter().map(|table| table.relid).collect();
        tables.dedup();
        let (sources, cuts) =
            gathered.map(|g| (g.sources.clone(), g.cuts.clone())).unwrap_or_default();
        let here = match sources.is_empty() {
            true => null_mut(),
            false => for_this_node(sent, sent, &[]),
        };
        let steady = steady(&hoist.values[..count]);
        Ok(Some(Fragment {
            sql: [steady.as_bytes(), &sql_of(sent)].concat(),
            values: hoist.values,
            sent: count,
            group,
            has_states: false,
            key,
            is_list,
            splits_list: false,
            spread: None,
            tables,
            writing: Writing::InOrder,
            sources,
            cuts,
            gathered: from_sources,
            here,
            exchanged: Vec::new(),
            is_once: false,
        }))
    }
}

impl Write {
    /// Puts the plan node that has the other nodes write on top of this node's plan.
    ///
    /// # Safety
    /// `planned` was made of the query, and is complete.
    pub unsafe fn add_nodes(self, planned: *mut PlannedStmt) {
        // SAFETY: `planned` was made of the query, and is complete; new nodes are allocated here.
        unsafe {
            let child = (*planned).planTree;
            let is_insert = (*planned).commandType == CmdType::CMD_INSERT;
            let is_large = is_insert || rows_of(child) > MANY_ROWS;
            let writing = if is_large { Writing::Together } else { Writing::InOrder };
            let scan: *mut CustomScan = make_node(NodeTag::T_CustomScan);
            let values = expressions_of(&self.fragment);
            (*scan).custom_private =
                Fragment { values: Vec::new(), writing, ..self.fragment }.to_list();
            (*scan).custom_exprs = values;
            (*scan).custom_plans = pg_sys::lappend(null_mut(), child.cast());
            for (number, output) in (1i16..).zip(cells::<TargetEntry>((*child).targetlist)) {
                let expression: *mut Node = (*output).expr.cast();
                let variable = column_like(pg_sys::INDEX_VAR, number, expression);
                let from: *mut TargetEntry = pg_sys::copyObjectImpl(output.cast()).cast();
                let to: *mut TargetEntry = pg_sys::copyObjectImpl(output.cast()).cast();
                (*to).expr = variable.cast();
                (*scan).custom_scan_tlist = pg_sys::lappend((*scan).custom_scan_tlist, from.cast());
                let plan = &raw mut (*scan).scan.plan;
                (*plan).targetlist = pg_sys::lappend((*plan).targetlist, to.cast());
            }
            (*scan).methods = &raw const SCAN_METHODS.0;
            let plan = &raw mut (*scan).scan.plan;
            (*plan).startup_cost = (*child).startup_cost;
            (*plan).total_cost = (*child).total_cost;
            (*plan).plan_rows = (*child).plan_rows;
            (*plan).plan_width = (*child).plan_width;
            (*plan).extParam = pg_sys::bms_copy((*child).extParam);
            (*plan).allParam = pg_sys::bms_copy((*child).allParam);
            // Higher than any id that the planner has assigned.
            (*plan).plan_node_id = i32::MAX;
            (*planned).planTree = plan;
        }
    }
}

/// How many rows this node is estimated to change.
unsafe fn rows_of(plan: *const Plan) -> f64 {
    // SAFETY: a finished plan; the cast follows the tag.
    unsafe {
        let changed = match (*plan).type_ {
            NodeTag::T_ModifyTable => (*plan.cast::<ModifyTable>()).plan.lefttree,
            _ => null_mut(),
        };
        if changed.is_null() { 0.0 } else { (*changed).plan_rows }
    }
}
