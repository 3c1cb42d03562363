//! Which queries of a statement are run by the nodes.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pg::lists::cells;
use pg::nodes::number_const;
use pg::{Error, Report, compat};
use pgrx::pg_sys::{self, CmdType, Node, NodeTag, Query, RTEKind, RangeTblEntry, SubLinkType};

use super::decorrelation::ask_once;
use super::gather::locks_rows;
use super::inline::inline_with_queries;
use super::outer_joins::read_apart;
use super::private::Fragment;
use super::push_down::push_down;
use super::query_checks::{can_be_pulled_up, no_limit, refers_to_outer_query, refused};
use super::split::{Place, split};
use super::unread_outputs::{clear_unread_outputs, keep_outputs};
use super::write::{Write, write};
use super::write_from::write_from;
use crate::router::levels::Levels;
use crate::router::plan::{names_relation, row_marks};
use crate::router::shape::check_grouped_sub_selects;

/// What became of a statement.
pub enum Rewritten {
    /// There is no sharded table in it, or none of its queries can be divided; why the whole was
    /// not.
    No(Option<Report>),
    /// A copy in which fragments stand for all of it, or for some of its queries.
    Yes(*mut Query),
    /// Each node changes its own partitions.
    Write(Write),
    /// A complete plan in which each node changes its own partitions, using rows that are read first.
    Planned(*mut pg_sys::PlannedStmt),
}

/// Puts fragments in place of what the nodes can do by themselves.
///
/// # Safety
/// `query` is valid, analysed and rewritten, its relations are locked; it is not changed.
pub unsafe fn rewrite(query: *mut Query) -> Result<Rewritten, Error> {
    // SAFETY: `query` is valid, analysed and rewritten, its relations are locked; what is changed is a copy.
    unsafe {
        let is_select = (*query).commandType == CmdType::CMD_SELECT;
        if (*query).commandType == CmdType::CMD_UTILITY || (*query).hasModifyingCTE {
            return Ok(Rewritten::No(None));
        }
        if !may_name_tables(query) {
            let reason = "a view or policy reads a table in a schema that the user may not use";
            return Ok(Rewritten::No(Some(Report::not_supported(reason))));
        }
        let levels = Levels::of(query);
        if let Err(error) = check_grouped_sub_selects(&levels) {
            return Ok(Rewritten::No(Some(refused(error)?)));
        }
        let has_set_operation =
            levels.iter().any(|(_, level)| !(*level.query).setOperations.is_null());
        let mut refusal = None;
        if is_select {
            match split(query, Place::Single) {
                Ok(None) => return Ok(Rewritten::No(None)),
                Ok(Some(outer)) => {
                    // Sub-selects that are computed here.
                    let mut inner = Inner {
                        has_changed: true,
                        wants_whole_rows: false,
                        has_set_operation,
                        error: None,
                    };
                    inner.rewrite_subqueries(outer);
                    return inner.error.map_or(Ok(Rewritten::Yes(outer)), Err);
                }
                Err(error) => refusal = Some(refused(error)?),
            }
        } else {
            match write(query) {
                Ok(None) => {}
                Ok(Some(write)) => {
                    pgrx::debug2!("rewrite: nodes write their partitions");
                    return Ok(Rewritten::Write(write));
                }
                Err(error) => {
                    refusal = Some(refused(error)?);
                    match write_from(query) {
                        Ok(None) => {}
                        Ok(Some(plan)) => {
                            pgrx::debug2!("rewrite: the source of a write is read first");
                            return Ok(Rewritten::Planned(plan));
                        }
                        Err(error) => drop(refused(error)?),
                    }
                }
            }
        }
        let copy: *mut Query = pg_sys::copyObjectImpl(query.cast()).cast();
        let wants_whole_rows = !is_select || locks_rows(query);
        let mut inner =
            Inner { has_changed: false, wants_whole_rows, has_set_operation, error: None };
        inner.rewrite_subqueries(copy);
        if let Some(error) = inner.error {
            return Err(error);
        }
        Ok(if inner.has_changed { Rewritten::Yes(copy) } else { Rewritten::No(refusal) })
    }
}

/// Whether the user may use all tables' schemas. Other nodes look names up as that user; a view or policy does not.
///
/// SAFETY: `query` is valid.
unsafe fn may_name_tables(query: *mut Query) -> bool {
    // SAFETY: `query` is valid; a syscache lookup of a relation that is locked.
    unsafe {
        let may_name = |entry: *mut RangeTblEntry| {
            (*entry).rtekind != RTEKind::RTE_RELATION
                || (*entry).relkind as u8 == pg_sys::RELKIND_VIEW
                || compat::may_use_schema(pg_sys::get_rel_namespace((*entry).relid))
        };
        Levels::of(query).iter().all(|(_, level)| cells((*level.query).rtable).all(may_name))
    }
}

/// Records a statement's dependencies for the executor and the plan cache, since fragments may read more than the plan
/// shows. All its tables are thus locked, and privileges are checked here, where the user is known.
///
/// # Safety
/// `planned` is a fresh plan of what became of `query`.
pub unsafe fn depend_on(planned: *mut pg_sys::PlannedStmt, query: *mut Query) {
    // SAFETY: `planned` is a fresh plan of what became of `query`.
    unsafe {
        let (mut relations, mut items) = (std::ptr::null_mut(), std::ptr::null_mut());
        let mut depends_on_role = false;
        pg_sys::extract_query_dependencies(
            query.cast(),
            &raw mut relations,
            &raw mut items,
            &raw mut depends_on_role,
        );
        (*planned).relationOids = pg_sys::list_concat((*planned).relationOids, relations);
        (*planned).invalItems = pg_sys::list_concat((*planned).invalItems, items);
        (*planned).dependsOnRole |= depends_on_role;
        for (_, level) in Levels::of(query).iter() {
            for entry in cells::<RangeTblEntry>((*level.query).rtable) {
                if names_relation(&*entry) {
                    compat::add_to_plan(planned, level.query, entry);
                }
            }
            // Claims lock rows, though no node of this plan does.
            let marks = row_marks(level.query);
            (*planned).rowMarks = pg_sys::list_concat((*planned).rowMarks, marks);
        }
    }
}

struct Inner {
    has_changed: bool,
    /// Whether PostgreSQL may need whole rows for a recheck, which a fragment cannot provide.
    wants_whole_rows: bool,
    /// Whether the statement has a set operation anywhere.
    has_set_operation: bool,
    error: Option<Error>,
}

impl Inner {
    /// Rewrites the queries directly inside `query`.
    unsafe fn rewrite_subqueries(&mut self, query: *mut Query) {
        // SAFETY: the caller's copy; casts follow the tags.
        unsafe {
            inline_with_queries(query);
            let is_read = (*query).commandType == CmdType::CMD_SELECT && !self.wants_whole_rows;
            let joins = if is_read { read_apart(query) } else { Ok(false) };
            match joins.and_then(|has_joins| Ok((has_joins, ask_once(query)?))) {
                Ok((has_joins, has_selects)) => {
                    if has_joins {
                        pgrx::debug2!("rewrite: the nullable side of a join is read apart");
                    }
                    if has_selects {
                        pgrx::debug2!("rewrite: a sub-select is decorrelated");
                    }
                    self.has_changed |= has_joins || has_selects;
                }
                Err(error) => {
                    self.error = Some(error);
                    return;
                }
            }
            push_down(query);
            clear_unread_outputs(query);
            let stands = if self.has_set_operation { Place::Arm } else { Place::Single };
            for entry in cells::<RangeTblEntry>((*query).rtable) {
                if (*entry).rtekind == RTEKind::RTE_SUBQUERY && !Fragment::is_in(entry) {
                    let is_source = (*query).commandType == CmdType::CMD_INSERT;
                    let is_arm = !(*query).setOperations.is_null();
                    let is_wanted = is_source || is_arm || !can_be_pulled_up((*entry).subquery);
                    let is_wanted = is_wanted && !(*entry).lateral;
                    self.split_or_descend(&raw mut (*entry).subquery, stands, is_wanted);
                }
            }
            for cte in cells::<pg_sys::CommonTableExpr>((*query).cteList) {
                let mut inner: *mut Query = (*cte).ctequery.cast();
                let is_wanted = (*inner).commandType == CmdType::CMD_SELECT
                    && !(*cte).cterecursive
                    && !can_be_pulled_up(inner);
                self.split_or_descend(&raw mut inner, stands, is_wanted);
                (*cte).ctequery = inner.cast();
            }
            if (*query).hasSubLinks {
                let flags =
                    (pg_sys::QTW_IGNORE_RT_SUBQUERIES | pg_sys::QTW_IGNORE_CTE_SUBQUERIES) as i32;
                let context: *mut Inner = self;
                pg_sys::query_tree_walker(query, Some(visit), context.cast(), flags);
            }
        }
    }

    /// Divides a query, or those inside of it.
    unsafe fn split_or_descend(&mut self, place: *mut *mut Query, stands: Place, is_wanted: bool) {
        // SAFETY: a place in the caller's copy.
        unsafe {
            if is_wanted && !refers_to_outer_query(*place) {
                match split(*place, stands) {
                    Ok(None) => return,
                    Ok(Some(outer)) => {
                        self.has_changed = true;
                        if self.wants_whole_rows && (*outer).limitCount.is_null() {
                            (*outer).limitCount = no_limit();
                        }
                        *place = outer;
                        return;
                    }
                    Err(error) => {
                        if let Err(error) = refused(error) {
                            self.error = Some(error);
                            return;
                        }
                    }
                }
            }
            self.rewrite_subqueries(*place);
        }
    }
}

/// Finds sub-selects of expressions.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn visit(node: *mut Node, context: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: casts follow the tag; `context` is the Inner of `rewrite_subqueries`.
    unsafe {
        if (*node).type_ == NodeTag::T_SubLink {
            let link: *mut pg_sys::SubLink = node.cast();
            let mut query: *mut Query = (*link).subselect.cast();
            // PostgreSQL joins EXISTS and IN with the query around, if nothing is in the way. An EXISTS
            // that does not refer to it is a value, too.
            let is_value = match (*link).subLinkType {
                SubLinkType::EXPR_SUBLINK | SubLinkType::ARRAY_SUBLINK => true,
                SubLinkType::EXISTS_SUBLINK => {
                    let is_alone = !refers_to_outer_query(query);
                    if is_alone && (*query).limitCount.is_null() {
                        (*query).limitCount = number_const(pg_sys::INT8OID, 1);
                    }
                    if is_alone {
                        keep_outputs(query, &[]);
                    }
                    is_alone
                }
                _ => false,
            };
            // A query with sub-selects of its own would run them for each of its rows.
            let is_wanted = is_value || !can_be_pulled_up(query) || (*query).hasSubLinks;
            let this = context.cast::<Inner>();
            (*this).split_or_descend(&raw mut query, Place::Single, is_wanted);
            (*link).subselect = query.cast();
            return visit((*link).testexpr, context);
        }
        if (*node).type_ == NodeTag::T_Query {
            return false;
        }
        pg_sys::expression_tree_walker(node, Some(visit), context)
    }
}
