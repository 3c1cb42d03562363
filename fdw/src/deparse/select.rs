//! `SELECT columns FROM relation WHERE conditions [ORDER BY …] [FOR …]`.
//!
//! For a leaf the statement is built as a `Query` and printed by `pg_get_querydef`. A table of a user's own server has
//! other names than here, so its FROM clause is written out and only the conditions are printed.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::attributes::{Attribute, column_type};
use pg::lists::cells;
use pg::nodes::make_node;
use pg::strings::{bytes_of, quote_identifier};
use pgrx::pg_sys::{self, Node, NodeTag};

use super::casts::show_casts;
use super::leaf_schema::at_owner;
use super::order::{add_order, order_clause};
use super::sample::sent_sample;
use super::{Parameters, SortKey};
use crate::placement::{Placement, RemoteRelation};
use crate::types::TransmissionModes;

/// FOR UPDATE and the like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowLock {
    /// UPDATE, NO KEY UPDATE, SHARE, KEY SHARE.
    pub strength: pg_sys::LockClauseStrength::Type,
    /// Wait, NOWAIT, SKIP LOCKED.
    pub wait: pg_sys::LockWaitPolicy::Type,
}

/// What to print.
pub struct Select<'a> {
    /// Where the statement will run.
    pub placement: Placement,
    /// The relation here.
    pub relid: pg_sys::Oid,
    /// The relation's range table index in the conditions.
    pub index: u32,
    /// All columns of the relation.
    pub attributes: &'a [Attribute],
    /// Attribute numbers to return, in order; negative for system columns.
    pub columns: &'a [i32],
    /// Conditions, all of them shippable, AND between them.
    pub conditions: *mut pg_sys::List,
    /// The order of the rows.
    pub order: &'a [SortKey],
    /// Row locks.
    pub lock: Option<RowLock>,
    /// The relation's range table entry.
    pub rte: *const pg_sys::RangeTblEntry,
}

/// The SQL and, in `parameters`, what its `$n` stand for.
///
/// # Safety
/// The pointers in `select` are the planner's.
pub unsafe fn select_statement(select: &Select<'_>, parameters: &mut Parameters) -> Vec<u8> {
    // SAFETY: guarded calls on copies of valid nodes.
    unsafe {
        let sample =
            (*select.rte).tablesample.as_ref().map_or(null_mut(), |it| sent_sample(it, parameters));
        let mut to_remote = |expression: *mut Node| {
            let copy = parameters.number(pg_sys::copyObjectImpl(expression.cast()).cast());
            pg_sys::ChangeVarNodes(copy, select.index as i32, 1, 0);
            show_casts(copy);
            copy
        };
        let mut quals: *mut pg_sys::List = null_mut();
        for condition in cells::<Node>(select.conditions) {
            quals = pg_sys::lappend(quals, to_remote(condition).cast());
        }
        match select.placement {
            Placement::Node(_) => {
                // Every name comes out qualified.
                let modes = TransmissionModes::enter(Some("pg_catalog"));
                let query = query(select, sample, quals);
                add_order(query, select.order, to_remote);
                let text = pg_sys::pg_get_querydef(query, false);
                modes.leave();
                at_owner(&bytes_of(text))
            }
            Placement::Server(_) => {
                let modes = TransmissionModes::enter(Some("pg_catalog"));
                let text = written_out(select, quals, to_remote);
                modes.leave();
                text
            }
        }
    }
}

/// A range table entry of a plan as one that prints as the bare relation.
///
/// # Safety
/// `rte` is a valid entry of a relation.
pub(super) unsafe fn leaf_entry(rte: *const pg_sys::RangeTblEntry) -> *mut pg_sys::RangeTblEntry {
    // SAFETY: a copy of a valid node.
    unsafe {
        let rte: *mut pg_sys::RangeTblEntry = pg_sys::copyObjectImpl(rte.cast()).cast();
        // A partition's entry in an expanded plan carries its parent's alias.
        (*rte).alias = null_mut();
        (*(*rte).eref).aliasname = pg_sys::get_rel_name((*rte).relid);
        (*rte).inh = true;
        (*rte).inFromCl = true;
        (*rte).lateral = false;
        (*rte).securityQuals = null_mut();
        rte
    }
}

unsafe fn query(
    select: &Select<'_>,
    sample: *mut pg_sys::TableSampleClause,
    quals: *mut pg_sys::List,
) -> *mut pg_sys::Query {
    // SAFETY: nodes made here, and a copy of a valid range table entry.
    unsafe {
        let rte = leaf_entry(select.rte);
        (*rte).tablesample = sample;
        let reference: *mut pg_sys::RangeTblRef = make_node(NodeTag::T_RangeTblRef);
        (*reference).rtindex = 1;
        let from: *mut pg_sys::FromExpr = make_node(NodeTag::T_FromExpr);
        (*from).fromlist = pg_sys::lappend(null_mut(), reference.cast());
        if !quals.is_null() {
            (*from).quals = pg_sys::make_ands_explicit(quals).cast();
        }

        let query: *mut pg_sys::Query = make_node(NodeTag::T_Query);
        (*query).commandType = pg_sys::CmdType::CMD_SELECT;
        (*query).canSetTag = true;
        (*query).rtable = pg_sys::lappend(null_mut(), rte.cast());
        (*query).jointree = from;
        for (i, column) in select.columns.iter().enumerate() {
            let variable = variable(select, *column);
            let entry = pg_sys::makeTargetEntry(variable.cast(), i as i16 + 1, null_mut(), false);
            (*query).targetList = pg_sys::lappend((*query).targetList, entry.cast());
        }
        if let Some(lock) = select.lock {
            let mark: *mut pg_sys::RowMarkClause = make_node(NodeTag::T_RowMarkClause);
            (*mark).rti = 1;
            (*mark).strength = lock.strength;
            (*mark).waitPolicy = lock.wait;
            (*query).rowMarks = pg_sys::lappend(null_mut(), mark.cast());
            (*query).hasForUpdate = true;
        }
        query
    }
}

unsafe fn variable(select: &Select<'_>, column: i32) -> *mut pg_sys::Var {
    let (type_oid, typmod) = column_type(select.attributes, column);
    // SAFETY: the collation does not show in print.
    unsafe { pg_sys::makeVar(1, column as i16, type_oid, typmod, pg_sys::InvalidOid, 0) }
}

unsafe fn written_out(
    select: &Select<'_>,
    quals: *mut pg_sys::List,
    mut to_remote: impl FnMut(*mut Node) -> *mut Node,
) -> Vec<u8> {
    let relation = RemoteRelation::of(select.relid, select.placement);
    let renamed = select.attributes.iter().any(|a| relation.column(a) != quote_identifier(&a.name));
    let names: Vec<Vec<u8>> = select.columns.iter().map(|c| local_name(select, *c)).collect();
    let mut sql = b"SELECT".to_vec();
    if !names.is_empty() {
        sql.push(b' ');
    }
    sql.extend(names.join(&b", "[..]));
    sql.extend(b" FROM ");
    if renamed {
        // Conditions are printed with local names: give the columns those.
        let mut columns = Vec::new();
        // SAFETY: walks a list of expressions.
        if select.columns.contains(&-1) || unsafe { mentions_ctid(select, quals) } {
            columns.push(b"ctid AS ctid".to_vec());
        }
        for attribute in select.attributes {
            let mut column = relation.column(attribute);
            column.extend(b" AS ");
            column.extend(quote_identifier(&attribute.name));
            columns.push(column);
        }
        sql.extend(b"(SELECT ");
        sql.extend(columns.join(&b", "[..]));
        sql.extend(b" FROM ");
        sql.extend(&relation.sql_name);
        sql.extend(b") r1");
    } else {
        sql.extend(&relation.sql_name);
        sql.extend(b" r1");
    }
    // SAFETY: the context names the one relation of the expressions.
    let print = |expression: *mut Node| unsafe {
        let context = pg_sys::deparse_context_for(c"r1".as_ptr(), select.relid);
        bytes_of(pg_sys::deparse_expression(expression, context, false, false))
    };
    if !quals.is_null() {
        sql.extend(b" WHERE ");
        // SAFETY: the list holds valid expressions.
        sql.extend(print(unsafe { pg_sys::make_ands_explicit(quals) }.cast()));
    }
    // SAFETY: the caller's keys. A bare name is the column's, which is also the
    // only name that a result column can have.
    sql.extend(unsafe { order_clause(select.order, |e| print(to_remote(e))) });
    if let Some(lock) = select.lock {
        sql.extend(lock_clause(lock));
    }
    sql
}

unsafe fn mentions_ctid(select: &Select<'_>, quals: *mut pg_sys::List) -> bool {
    let mut found: *mut pg_sys::Bitmapset = null_mut();
    // SAFETY: the members are attribute numbers plus 7.
    unsafe {
        pg_sys::pull_varattnos(quals.cast(), 1, &raw mut found);
        for key in select.order {
            pg_sys::pull_varattnos(key.expression, select.index, &raw mut found);
        }
        let offset = pg_sys::FirstLowInvalidHeapAttributeNumber;
        pg_sys::bms_is_member(pg_sys::SelfItemPointerAttributeNumber - offset, found)
    }
}

fn local_name(select: &Select<'_>, column: i32) -> Vec<u8> {
    let found = select.attributes.iter().find(|a| i32::from(a.number) == column);
    found.map_or_else(|| b"ctid".to_vec(), |a| quote_identifier(&a.name))
}

fn lock_clause(lock: RowLock) -> Vec<u8> {
    [lock.strength_sql(), lock.wait_sql()].concat()
}

impl RowLock {
    /// ` FOR …`.
    pub fn strength_sql(self) -> &'static [u8] {
        use pg_sys::LockClauseStrength as Strength;
        match self.strength {
            Strength::LCS_FORKEYSHARE => b" FOR KEY SHARE",
            Strength::LCS_FORSHARE => b" FOR SHARE",
            Strength::LCS_FORNOKEYUPDATE => b" FOR NO KEY UPDATE",
            _ => b" FOR UPDATE",
        }
    }

    /// ` NOWAIT`, ` SKIP LOCKED` or nothing.
    pub fn wait_sql(self) -> &'static [u8] {
        match self.wait {
            pg_sys::LockWaitPolicy::LockWaitSkip => b" SKIP LOCKED",
            pg_sys::LockWaitPolicy::LockWaitError => b" NOWAIT",
            _ => b"",
        }
    }
}
