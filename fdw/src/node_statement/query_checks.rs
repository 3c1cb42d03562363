//! Properties of a query that decide whether a rewrite may move it or send it to the nodes.

use pg::compat::{Clause, Clauses};
use pg::lists::entry_at;
use pg::walk::{Step, walk_levels};
use pg::{Error, Report};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Node, NodeTag, Query, RTEKind, RangeTblEntry, SetOperationStmt};

use crate::router::column_ref::ColumnRef;

/// Extracts a refusal to divide a query; any other error is passed on.
pub fn refused(error: Error) -> Result<Report, Error> {
    match error {
        Error::Refused(refusal)
            if refusal.code == PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED =>
        {
            Ok(*refusal)
        }
        error => Err(error),
    }
}

/// LIMIT ALL: PostgreSQL does not make the subquery part of the query around it.
#[allow(unsafe_code)]
pub fn no_limit() -> *mut Node {
    // SAFETY: the call takes no pointer, and only allocates a node.
    unsafe { pg_sys::makeNullConst(pg_sys::INT8OID, -1, pg_sys::InvalidOid).cast() }
}

/// Whether PostgreSQL makes a subquery part of the query around, where each of its tables can be
/// asked for the rows that are needed.
///
/// # Safety
/// `query` is valid.
#[allow(unsafe_code)]
pub unsafe fn can_be_pulled_up(query: *const Query) -> bool {
    // SAFETY: a valid query.
    Clauses::of_query(unsafe { &*query }).are_among(&[Clause::SubSelect, Clause::RowLocks])
}

/// The queries that a set operation combines; `None` unless each of its operators is `accepted`.
///
/// # Safety
/// `query` is valid and has a set operation.
#[allow(unsafe_code)]
pub unsafe fn arms_of(
    query: *const Query,
    accepted: impl Fn(&SetOperationStmt) -> bool,
) -> Option<Vec<*mut Query>> {
    // SAFETY: the tree consists of set operations and of references to subqueries in the range table.
    unsafe {
        let (mut open, mut arms) = (vec![(*query).setOperations], Vec::new());
        while let Some(node) = open.pop() {
            if pg::nodes::is_a(node, NodeTag::T_RangeTblRef) {
                let index = (*node.cast::<pg_sys::RangeTblRef>()).rtindex;
                arms.push((*entry_at((*query).rtable, index)).subquery);
            } else {
                let operation =
                    Some(&*node.cast::<SetOperationStmt>()).filter(|it| accepted(it))?;
                open.extend([operation.rarg, operation.larg]);
            }
        }
        Some(arms)
    }
}

/// Whether a query refers to those around it.
///
/// # Safety
/// `query` is valid.
#[allow(unsafe_code)]
pub unsafe fn refers_to_outer_query(query: *mut Query) -> bool {
    // SAFETY: `query` is valid.
    unsafe { refers_out(query.cast(), 0) }
}

/// Whether an expression refers to a query around the one that it stands in.
///
/// # Safety
/// `expression` is null or valid.
#[allow(unsafe_code)]
pub unsafe fn uses_outer_queries(expression: *mut Node) -> bool {
    // SAFETY: `expression` is null or valid.
    unsafe { refers_out(expression, 1) }
}

/// Whether `node` refers to a query beyond the `around` innermost ones that enclose it.
#[allow(unsafe_code)]
unsafe fn refers_out(node: *mut Node, around: u32) -> bool {
    // SAFETY: `node` is null or valid, and the casts follow the tag.
    unsafe {
        walk_levels(node, pg_sys::QTW_EXAMINE_RTES_BEFORE, |node, tag, depth| {
            let (entry, depth) = (node.cast::<RangeTblEntry>(), around + depth);
            Step::found_if(match tag {
                NodeTag::T_Var => ColumnRef::of(node).is_some_and(|it| it.levels_up() >= depth),
                NodeTag::T_Aggref => (*node.cast::<pg_sys::Aggref>()).agglevelsup >= depth,
                NodeTag::T_RangeTblEntry => {
                    let is_out =
                        (*entry).rtekind == RTEKind::RTE_CTE && (*entry).ctelevelsup >= depth;
                    return if is_out { Step::Found } else { Step::Skip };
                }
                _ => false,
            })
        })
    }
}

/// Whether a copy of an expression gives the same in another query. A sub-select in it may read a
/// WITH query, which is not copied along.
///
/// SAFETY: `expression` is null, or a valid expression or list.
#[allow(unsafe_code)]
pub unsafe fn is_repeatable(expression: *mut Node) -> bool {
    // SAFETY: both functions only read the expression, and take null.
    unsafe {
        !pg_sys::checkExprHasSubLink(expression) && !pg_sys::contain_volatile_functions(expression)
    }
}

/// Whether an entry has the same rows each time that it is read.
///
/// # Safety
/// `index` is of the query's range table.
#[allow(unsafe_code)]
pub unsafe fn can_be_read_twice(query: *const Query, index: i32) -> bool {
    // SAFETY: the entry and its expressions belong to a valid query.
    unsafe {
        let entry = entry_at((*query).rtable, index);
        Clauses::of_entry(&*entry).all(|clause| match clause {
            Clause::Table | Clause::Only => true,
            Clause::Policy => is_repeatable((*entry).securityQuals.cast()),
            Clause::Function => is_repeatable((*entry).functions.cast()),
            Clause::Values => is_repeatable((*entry).values_lists.cast()),
            _ => false,
        })
    }
}
