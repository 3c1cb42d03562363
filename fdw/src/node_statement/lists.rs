//! Long lists of values in a fragment's conditions, as rows to join with.
//!
//! PostgreSQL estimates `column = ANY (list)` value by value, and again for each partition: with thousands of values,
//! planning takes longer than execution. For rows it needs only their number.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::lists::{cells, list_of};
use pg::nodes::make_node;
use pg::strings::string_node;
use pgrx::pg_sys::{self, List, Node, NodeTag, Query, ScalarArrayOpExpr};

use super::arrays::length;
use super::grouping::clause_for;
use crate::router::gather::{FROM_PARAMETERS, unnest};
use crate::router::merge::conjuncts;
use crate::types::is_builtin;

/// A list with more values is long. PostgreSQL reads short ones from an index that it would not use for a join.
pub const LONG: usize = 500;

/// A `location` that marks a condition which follows from others, and only selects nodes and rows.
pub const IMPLIED: i32 = -2;
/// A `location` that marks a condition whose list is read first and is estimated to be long.
pub const OF_MANY: i32 = -3;

/// Has a fragment join with the long lists that its rows are compared with.
///
/// # Safety
/// `query` is the caller's own copy.
pub unsafe fn join_with_lists(query: *mut Query) {
    // SAFETY: `query` is the caller's own copy; casts follow the tags.
    unsafe {
        let from = (*query).jointree;
        if (*from).quals.is_null() {
            return;
        }
        let (mut left, mut has_changed): (Vec<*mut Node>, bool) = (Vec::new(), false);
        for condition in conjuncts((*from).quals) {
            let any: *mut ScalarArrayOpExpr = condition.cast();
            if (*condition).type_ != NodeTag::T_ScalarArrayOpExpr {
                left.push(condition);
            } else if (*any).location == IMPLIED {
                has_changed = true;
            } else if let Some(link) = as_rows(any) {
                pgrx::debug2!("rewrite: a long list becomes a join");
                has_changed = true;
                (*query).hasSubLinks = true;
                left.push(link);
            } else {
                left.push(condition);
            }
        }
        if has_changed {
            let list: *mut List = list_of(left);
            (*from).quals = match list.is_null() {
                true => null_mut(),
                false => pg_sys::make_ands_explicit(list).cast(),
            };
        }
    }
}

/// `column IN (SELECT DISTINCT unnest(list))`; `None` if the list is short, or that would be something
/// else.
unsafe fn as_rows(any: *mut ScalarArrayOpExpr) -> Option<*mut Node> {
    // SAFETY: a valid comparison; new nodes are allocated here.
    unsafe {
        let mut sides = cells::<Node>((*any).args);
        let (column, list) = (sides.next()?, sides.next()?);
        let (kind, collation) = (pg_sys::exprType(list), pg_sys::exprCollation(list));
        let element = pg_sys::get_element_type(kind);
        let (mut left, mut right) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
        pg_sys::op_input_types((*any).opno, &raw mut left, &raw mut right);
        // The rows have the collation of their type. Only deterministic ones agree on what is equal.
        let is_collation_idle = (*any).inputcollid == pg_sys::InvalidOid
            || (*any).inputcollid == collation && pg_sys::get_collation_isdeterministic(collation);
        let is_same = (*any).useOr
            && (*column).type_ == NodeTag::T_Var
            && ((*any).location == OF_MANY || is_long(list))
            && is_builtin(element)
            && element == right
            && pg_sys::op_hashjoinable((*any).opno, left)
            && is_collation_idle;
        if !is_same {
            return None;
        }
        let select: *mut Query = make_node(NodeTag::T_Query);
        (*select).commandType = pg_sys::CmdType::CMD_SELECT;
        (*select).querySource = FROM_PARAMETERS;
        (*select).canSetTag = true;
        (*select).hasTargetSRFs = true;
        (*select).jointree = pg_sys::makeFromExpr(null_mut(), null_mut());
        let values: *mut Node = unnest(pg_sys::copyObjectImpl(list.cast()).cast(), element).cast();
        let name = c"value".as_ptr().cast_mut();
        let output = pg_sys::makeTargetEntry(values.cast(), 1, name, false);
        (*output).ressortgroupref = 1;
        (*select).targetList = list_of([output]);
        let distinct = clause_for(values);
        (*distinct).tleSortGroupRef = 1;
        (*select).distinctClause = list_of([distinct]);

        let value: *mut pg_sys::Param = make_node(NodeTag::T_Param);
        (*value).paramkind = pg_sys::ParamKind::PARAM_SUBLINK;
        (*value).paramid = 1;
        (*value).paramtype = element;
        (*value).paramtypmod = -1;
        (*value).paramcollid = collation;
        (*value).location = -1;
        let none = pg_sys::InvalidOid;
        let column = pg_sys::copyObjectImpl(column.cast()).cast();
        let (opno, boolean) = ((*any).opno, pg_sys::BOOLOID);
        let collation = (*any).inputcollid;
        let test =
            pg_sys::make_opclause(opno, boolean, false, column, value.cast(), none, collation);
        let link: *mut pg_sys::SubLink = make_node(NodeTag::T_SubLink);
        (*link).subLinkType = pg_sys::SubLinkType::ANY_SUBLINK;
        (*link).testexpr = test.cast();
        (*link).operName = list_of([string_node(b"=")]);
        (*link).subselect = select.cast();
        (*link).location = -1;
        Some(link.cast())
    }
}

/// Whether a list is known to have many values.
unsafe fn is_long(list: *mut Node) -> bool {
    // SAFETY: a valid expression of an array type; the cast follows the tag.
    unsafe {
        let constant = list.cast::<pg_sys::Const>();
        (*list).type_ == NodeTag::T_Const
            && !(*constant).constisnull
            && length((*constant).constvalue) > LONG
    }
}
