//! Rows that the nodes need to return once: where they are grouped here, and no aggregate
//! looks at how often a row is there.
#![allow(unsafe_code)]

use pg::compat::Clauses;
use pg::lists::cells;
use pg::walk::{Step, walk_expression};
use pgrx::pg_sys::{self, Aggref, Node, NodeTag, Query, TargetEntry};

use super::grouping::clause_for;
use super::tables::{distinct_values, rows_of};
use crate::router::column_ref::OwnColumn;
use crate::shippable::is_extreme;

/// The support function of btree operator classes that tells whether equal values are the same.
const SAME_IF_EQUAL: i16 = 4;

/// The number of rows above which a table's distinct rows are unlikely to fit into memory.
const LARGE: f64 = 100_000.0;
/// How often a row may be sent in vain on average, if the columns depend on each other.
const MAX_REPETITIONS: f64 = 10.0;

/// Has a fragment return each row once, if `outer`, which reads it, gives the same result then.
///
/// # Safety
/// `outer` is valid, `fragment` is the caller's own and returns columns as they are.
pub unsafe fn return_once(outer: *mut Query, fragment: *mut Query) {
    // SAFETY: `outer` is valid, `fragment` is the caller's own and returns columns as they are; new nodes are allocated
    // here.
    unsafe {
        if Clauses::of_query(&*outer).is_grouped()
            && !pg_sys::contain_volatile_functions(outer.cast())
            && !counts_rows((*outer).targetList.cast())
            && !counts_rows((*outer).havingQual)
            && !has_few_duplicates(fragment)
        {
            pgrx::debug2!("rewrite: nodes remove duplicates");
            return_each_once(fragment);
        }
    }
}

/// Whether looking for duplicates among several columns of one large table would cost more than sending them.
///
/// SAFETY: `fragment` is valid, and its tables are locked.
unsafe fn has_few_duplicates(fragment: *mut Query) -> bool {
    // SAFETY: the lists hold range table entries and target entries.
    unsafe {
        let [table] = Vec::from_iter(cells::<pg_sys::RangeTblEntry>((*fragment).rtable))[..] else {
            return false;
        };
        if (*table).rtekind != pg_sys::RTEKind::RTE_RELATION {
            return false;
        }
        let rows = rows_of((*table).relid);
        let counts = cells::<TargetEntry>((*fragment).targetList).filter_map(|it| {
            distinct_values((*table).relid, OwnColumn::of((*it).expr.cast())?.number, rows)
        });
        let (combinations, greatest) =
            counts.fold((1.0, 0.0), |(all, most), it| (all * it, it.max(most)));
        rows > LARGE && combinations >= rows && greatest * MAX_REPETITIONS >= rows
    }
}

/// Makes a query a SELECT DISTINCT, unless that could drop a value that differs from the one kept,
/// as 1.0 does from 1.00, or a column has no equality.
///
/// # Safety
/// `select` is the caller's own query, and neither sorts nor groups.
pub unsafe fn return_each_once(select: *mut Query) {
    // SAFETY: `select` is the caller's own query, and neither sorts nor groups; new nodes are allocated here.
    unsafe {
        let outputs = || cells::<TargetEntry>((*select).targetList);
        if !outputs().all(|entry| is_same_if_equal((*entry).expr.cast())) {
            return;
        }
        for (number, entry) in (1..).zip(outputs()) {
            (*entry).ressortgroupref = number;
            let clause = clause_for((*entry).expr.cast());
            (*clause).tleSortGroupRef = number;
            (*select).distinctClause = pg_sys::lappend((*select).distinctClause, clause.cast());
        }
    }
}

/// Whether an expression has an aggregate that gives another result if equal rows come once.
unsafe fn counts_rows(expression: *mut Node) -> bool {
    // SAFETY: `expression` is null or valid; the cast follows the tag.
    unsafe {
        let counts = |call: &Aggref| {
            call.agglevelsup == 0 && call.aggdistinct.is_null() && !is_extreme(call.aggfnoid)
        };
        walk_expression(expression, |node, tag| match tag {
            NodeTag::T_Aggref if counts(&*node.cast()) => Step::Found,
            NodeTag::T_Aggref => Step::Skip,
            _ => Step::Enter,
        })
    }
}

/// Whether equal values cannot be told apart, as numbers with other scales can.
///
/// # Safety
/// `value` is a valid expression.
pub unsafe fn is_same_if_equal(value: *mut Node) -> bool {
    // SAFETY: a valid expression; entries of the type cache live as long as the process.
    unsafe {
        let kind = pg_sys::exprType(value);
        let wanted = (pg_sys::TYPECACHE_BTREE_OPFAMILY | pg_sys::TYPECACHE_EQ_OPR) as i32;
        let entry = &*pg_sys::lookup_type_cache(kind, wanted);
        if entry.btree_opf == pg_sys::InvalidOid || entry.eq_opr == pg_sys::InvalidOid {
            return false;
        }
        let input = entry.btree_opintype;
        // Without a length, equal values may differ in trailing blanks, which PostgreSQL 15.18 overlooks.
        if input == pg_sys::BPCHAROID && pg_sys::exprTypmod(value) < 0 {
            return false;
        }
        let function = pg_sys::get_opfamily_proc(entry.btree_opf, input, input, SAME_IF_EQUAL);
        let collation = pg_sys::exprCollation(value);
        function != pg_sys::InvalidOid
            && pg_sys::OidFunctionCall1Coll(function, collation, pg_sys::Datum::from(input)).value()
                != 0
    }
}
