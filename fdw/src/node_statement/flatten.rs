//! Merges a query with the plain subquery, such as a view, that is all it reads.
#![allow(unsafe_code)]

use pg::compat::{self, Clause, Clauses};
use pg::lists::{cells, entry_at};
use pgrx::pg_sys::{self, Node, NodeTag, Query, RangeTblEntry};

use super::query_checks::refers_to_outer_query;
use crate::router::gather::FROM_PARAMETERS;

/// The clauses that mean the same when the subquery's expressions replace its columns. Grouping sets
/// do not: they tell two columns apart that have the same expression.
const HANDLED: &[Clause] = &[
    Clause::With,
    Clause::SubSelect,
    Clause::Aggregate,
    Clause::GroupBy,
    Clause::Having,
    Clause::Window,
    Clause::SetReturning,
    Clause::Distinct,
    Clause::DistinctOn,
    Clause::OrderBy,
    Clause::Limit,
    Clause::WithTies,
];

/// The query without subqueries that do nothing but join and filter; `None` if there are none.
///
/// # Safety
/// `query` is a valid SELECT; it is not changed.
pub unsafe fn flatten(query: *mut Query) -> Option<*mut Query> {
    let mut query = query;
    let mut has_changed = false;
    // SAFETY: `query` is a valid SELECT; what is changed is a copy.
    unsafe {
        while let Some(flat) = pull_up_subquery(query) {
            query = flat;
            has_changed = true;
        }
    }
    has_changed.then_some(query)
}

unsafe fn pull_up_subquery(query: *mut Query) -> Option<*mut Query> {
    // SAFETY: `query` is a valid SELECT and only a copy is changed; casts follow the tags.
    unsafe {
        let mut items = cells::<Node>((*(*query).jointree).fromlist);
        let (Some(item), None) = (items.next(), items.next()) else { return None };
        let is_alone = (*item).type_ == NodeTag::T_RangeTblRef
            && cells::<RangeTblEntry>((*query).rtable).count() == 1
            && Clauses::of_query(&*query).are_among(HANDLED);
        // The expressions of a query that the extension has made are sent unchecked, so none of a user's may join them.
        if !is_alone || (*query).querySource == FROM_PARAMETERS {
            return None;
        }
        let copy: *mut Query = pg_sys::copyObjectImpl(query.cast()).cast();
        let entry = entry_at((*copy).rtable, 1);
        if !Clauses::of_entry(&*entry).are_among(&[Clause::Subquery, Clause::Lateral]) {
            return None;
        }
        let inner = (*entry).subquery;
        let is_plain = Clauses::of_query(&*inner).are_among(&[Clause::SubSelect])
            && !(*(*inner).jointree).fromlist.is_null()
            && !refers_to_outer_query(inner)
            && !pg_sys::contain_volatile_functions((*inner).targetList.cast());
        if !is_plain {
            return None;
        }
        let mut has_sub_links = (*copy).hasSubLinks;
        let flat: *mut Query = compat::replace_columns(
            copy.cast(),
            1,
            entry,
            (*inner).targetList,
            &raw mut has_sub_links,
        )
        .cast();
        compat::take_range_table(flat, inner);
        let condition = (*(*flat).jointree).quals;
        (*flat).jointree = (*inner).jointree;
        if !condition.is_null() {
            let from = (*flat).jointree;
            (*from).quals = pg_sys::make_and_qual((*from).quals, condition);
        }
        (*flat).hasSubLinks = has_sub_links || (*inner).hasSubLinks;
        (*flat).hasRowSecurity |= (*inner).hasRowSecurity;
        Some(flat)
    }
}
