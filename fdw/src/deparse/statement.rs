//! A whole statement as SQL for another node.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::length_checks::has_length_check;
use pg::lists::{cells, entry_at};
use pg::nodes::make_node;
use pg::strings::bytes_of;
use pg::walk::for_each_query;
use pgrx::pg_sys::{
    self, Node, NodeTag, Query, RTEKind, RangeTblEntry, SortGroupClause, TargetEntry, Var,
};

use super::assignments::order_assignments;
use super::at_owner;
use crate::types::TransmissionModes;

/// The statement, with all names of PostgreSQL's own as they are known there.
///
/// # Safety
/// `query` is valid and the caller's own copy.
pub unsafe fn statement(query: *mut Query) -> Vec<u8> {
    // SAFETY: `query` is valid and the caller's own copy.
    unsafe {
        // The body of a function would be printed as `RETURN x`, which is no statement.
        (*query).isReturn = false;
        for_each_query(query, |query| {
            adapt_outputs(query);
            cells((*query).rtable).for_each(|entry| list_column_names(entry));
        });
        order_assignments(query.cast());
        if sorts_by_hidden_column(query) {
            qualify(query);
        }
        let modes = TransmissionModes::enter(Some("pg_catalog"));
        let text = pg_sys::pg_get_querydef(query, false);
        modes.leave();
        at_owner(&bytes_of(text))
    }
}

/// Has a subquery printed with a list of its column names, unless its outputs are known to have them. The query of a
/// view keeps its own names when a column is renamed, and so do the arms of a set operation.
unsafe fn list_column_names(entry: *mut RangeTblEntry) {
    // SAFETY: the entry is the caller's own copy; its names are Strings, and its query is null or valid.
    unsafe {
        let Some(query) = (*entry).subquery.as_ref() else { return };
        let names =
            || cells::<pg_sys::String>((*(*entry).eref).colnames).map(|it| bytes_of((*it).sval));
        let outputs = cells::<TargetEntry>(query.targetList).filter(|it| !(**it).resjunk);
        let are_same = names().eq(outputs.map(|it| bytes_of((*it).resname)));
        // A subquery in place of a table has an empty name for a dropped column, which the list would leave out.
        if !(are_same && query.setOperations.is_null()) && names().all(|it| !it.is_empty()) {
            (*entry).alias = (*entry).eref;
        }
    }
}

/// Folds negated sort and grouping keys, since `ORDER BY (- 6)` would mean an output. Also removes the domain from
/// values that were read first: the other node may lack it, or would check them again.
unsafe fn adapt_outputs(query: *mut Query) {
    // SAFETY: the cast follows the tag; the query is the caller's own copy.
    unsafe {
        for entry in cells::<TargetEntry>((*query).targetList) {
            // The parser makes a value one of a domain with another node, CoerceToDomain.
            let relabelled = (*entry).expr.cast::<pg_sys::RelabelType>();
            if (*(*entry).expr).type_ == NodeTag::T_RelabelType
                && pg_sys::get_typtype((*relabelled).resulttype) as u8 == pg_sys::TYPTYPE_DOMAIN
            {
                (*entry).expr = (*relabelled).arg;
            }
        }
        if (*query).commandType == pg_sys::CmdType::CMD_INSERT {
            leave_lengths_to_assignment(query);
        }
        let keys = cells::<TargetEntry>((*query).targetList);
        for entry in keys.filter(|entry| (**entry).ressortgroupref != 0) {
            let expression: *mut Node = (*entry).expr.cast();
            if (*expression).type_ == NodeTag::T_OpExpr
                && pg_sys::list_length((*expression.cast::<pg_sys::OpExpr>()).args) == 1
            {
                let folded = pg_sys::eval_const_expressions(null_mut(), expression);
                if (*folded).type_ == NodeTag::T_Const {
                    (*entry).expr = folded.cast();
                }
            }
        }
    }
}

/// The SELECT of an INSERT has been given the conversions to the columns' types. Those that check a length would be
/// printed as casts that cut, so they are taken off; the other node's INSERT applies them.
///
/// SAFETY: `insert` is the caller's own copy.
unsafe fn leave_lengths_to_assignment(insert: *mut Query) {
    // SAFETY: an entry's subquery is null or valid, and has target entries.
    unsafe {
        let sources =
            cells::<RangeTblEntry>((*insert).rtable).filter_map(|it| (*it).subquery.as_ref());
        for entry in sources.flat_map(|select| cells::<TargetEntry>(select.targetList)) {
            if has_length_check((*entry).expr.cast()) {
                (*entry).expr = pg_sys::strip_implicit_coercions((*entry).expr.cast()).cast();
            }
        }
    }
}

/// Whether ORDER BY, or DISTINCT ON, has a column whose name is also that of another output: the
/// bare name would mean the output.
unsafe fn sorts_by_hidden_column(query: *const Query) -> bool {
    // SAFETY: a valid query; casts follow the tags.
    unsafe {
        let q = &*query;
        if !q.setOperations.is_null() || cells::<RangeTblEntry>(q.rtable).count() != 1 {
            return false;
        }
        let sorted = cells::<SortGroupClause>(q.sortClause)
            .chain(cells::<SortGroupClause>(q.distinctClause))
            .map(|clause| pg_sys::get_sortgroupclause_expr(clause, q.targetList));
        let columns = sorted.filter(|value| (**value).type_ == NodeTag::T_Var);
        columns.map(|column| column.cast::<Var>()).any(|column| {
            let entry = entry_at(q.rtable, 1);
            if (*column).varattno == 0 || (*column).varlevelsup != 0 {
                return false;
            }
            let name = bytes_of(pg_sys::get_rte_attribute_name(entry, (*column).varattno));
            // The printer gives a suffix to the second column of one name, which a table cannot have.
            let is_hidden_by = |output: Vec<u8>| match output.strip_prefix(&name[..]) {
                Some([b'_', b'1'..=b'9', ..]) => (*entry).rtekind != RTEKind::RTE_RELATION,
                rest => rest == Some(&[]),
            };
            cells::<TargetEntry>(q.targetList).any(|output| {
                !(*output).resjunk
                    && is_hidden_by(bytes_of((*output).resname))
                    && !pg_sys::equal((*output).expr.cast(), column.cast())
            })
        })
    }
}

/// Adds an entry that nothing refers to: where there are several, PostgreSQL writes columns with
/// the names of their tables.
unsafe fn qualify(query: *mut Query) {
    // SAFETY: the caller's own copy; new nodes are allocated here.
    unsafe {
        let entry: *mut RangeTblEntry = make_node(NodeTag::T_RangeTblEntry);
        (*entry).rtekind = RTEKind::RTE_RESULT;
        (*entry).eref = pg_sys::makeAlias(c"nothing".as_ptr(), null_mut());
        (*query).rtable = pg_sys::lappend((*query).rtable, entry.cast());
    }
}
