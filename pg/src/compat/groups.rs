//! What a query groups by. PostgreSQL 18 has a range table entry for it, and columns of that entry wherever one of
//! these expressions stands above the grouping: so its planner tells what is tested after rows are grouped from what
//! may be tested before. Code that reads and composes queries wants the expressions themselves.
#![allow(unsafe_code)]

use pgrx::pg_sys::Query;

/// Whether grouping expressions have a range table entry of their own.
pub const GROUPS_ARE_ENTRIES: bool = cfg!(feature = "pg18");

/// Replaces references to the group entry by their expressions, at all levels. [`name_groups`] undoes it.
///
/// # Safety
/// `query` is valid, and may be changed.
pub unsafe fn spell_groups_out(query: *mut Query) {
    #[cfg(not(feature = "pg18"))]
    let _ = query;
    #[cfg(feature = "pg18")]
    // SAFETY: `query` is valid and may be changed; the walker needs no context.
    unsafe {
        entries::spell_out(query.cast(), std::ptr::null_mut());
    }
}

/// Adds the group entries that the planner needs to a spelled-out or composed query, at all levels.
///
/// # Safety
/// `query` is valid, and may be changed.
pub unsafe fn name_groups(query: *mut Query) {
    #[cfg(not(feature = "pg18"))]
    let _ = query;
    #[cfg(feature = "pg18")]
    // SAFETY: `query` is valid and may be changed; the walker needs no context.
    unsafe {
        entries::name(query.cast(), std::ptr::null_mut());
    }
}

#[cfg(feature = "pg18")]
mod entries {
    use std::ffi::c_void;
    use std::ptr::null_mut;

    use pgrx::pg_sys::{self, Aggref, List, Node, NodeTag, Query, RTEKind, RangeTblEntry, Var};

    use super::super::{elements, mutate_expression, mutate_query};

    #[pgrx::pg_guard]
    pub unsafe extern "C-unwind" fn spell_out(node: *mut Node, context: *mut c_void) -> bool {
        if node.is_null() {
            return false;
        }
        // SAFETY: casts follow the tag.
        unsafe {
            if (*node).type_ != NodeTag::T_Query {
                return pg_sys::expression_tree_walker(node, Some(spell_out), context);
            }
            let query: *mut Query = node.cast();
            if (*query).hasGroupRTE {
                (*query).targetList =
                    pg_sys::flatten_group_exprs(null_mut(), query, (*query).targetList.cast())
                        .cast();
                (*query).havingQual =
                    pg_sys::flatten_group_exprs(null_mut(), query, (*query).havingQual);
                (*query).hasGroupRTE = false;
                let entries = (*query).rtable;
                for (at, entry) in (1..).zip(elements::<RangeTblEntry>(entries)) {
                    if (*entry).rtekind != RTEKind::RTE_GROUP {
                        continue;
                    }
                    // Nothing refers to the entry any more.
                    if at == (*entries).length {
                        (*query).rtable = pg_sys::list_truncate(entries, at - 1);
                    } else {
                        (*entry).rtekind = RTEKind::RTE_RESULT;
                        (*entry).groupexprs = null_mut();
                    }
                }
            }
            pg_sys::query_tree_walker(query, Some(spell_out), context, 0)
        }
    }

    #[pgrx::pg_guard]
    pub unsafe extern "C-unwind" fn name(node: *mut Node, context: *mut c_void) -> bool {
        if node.is_null() {
            return false;
        }
        // SAFETY: casts follow the tag.
        unsafe {
            if (*node).type_ != NodeTag::T_Query {
                return pg_sys::expression_tree_walker(node, Some(name), context);
            }
            let query: *mut Query = node.cast();
            // Only HAVING and grouping sets make the planner need the entry.
            let matters = !(*query).havingQual.is_null() || !(*query).groupingSets.is_null();
            if matters && !(*query).groupClause.is_null() && !(*query).hasGroupRTE {
                add_entry(query);
            }
            pg_sys::query_tree_walker(query, Some(name), context, 0)
        }
    }

    /// The columns of the group entry, which replace the grouping expressions.
    struct Columns {
        expressions: *mut List,
        entry: i32,
        /// Whether there are grouping sets, in which a column may be null.
        are_nullable: bool,
        /// How many queries are around the node at hand, up to the one that groups.
        depth: u32,
    }

    /// SAFETY: `query` is valid and has no group entry.
    unsafe fn add_entry(query: *mut Query) {
        // SAFETY: `query` is valid and may be changed; the new nodes are allocated here.
        unsafe {
            let (mut expressions, mut names) = (null_mut(), null_mut());
            for clause in elements::<pg_sys::SortGroupClause>((*query).groupClause) {
                let target = pg_sys::get_sortgroupclause_tle(clause, (*query).targetList);
                let expression = pg_sys::copyObjectImpl((*target).expr.cast());
                expressions = pg_sys::lappend(expressions, expression);
                let name = match (*target).resname.is_null() {
                    true => c"?column?".as_ptr().cast_mut(),
                    false => (*target).resname,
                };
                names = pg_sys::lappend(names, pg_sys::makeString(pg_sys::pstrdup(name)).cast());
            }
            let entry =
                pgrx::PgBox::<RangeTblEntry>::alloc_node(NodeTag::T_RangeTblEntry).into_pg();
            (*entry).rtekind = RTEKind::RTE_GROUP;
            (*entry).eref = pg_sys::makeAlias(c"*GROUP*".as_ptr(), names);
            (*entry).groupexprs = expressions;
            (*query).rtable = pg_sys::lappend((*query).rtable, entry.cast());
            let mut columns = Columns {
                expressions,
                entry: pg_sys::list_length((*query).rtable),
                are_nullable: !(*query).groupingSets.is_null(),
                depth: 0,
            };
            let context: *mut c_void = (&raw mut columns).cast();
            (*query).targetList = put_in((*query).targetList.cast(), context).cast();
            (*query).havingQual = put_in((*query).havingQual, context);
            (*query).hasGroupRTE = true;
        }
    }

    #[pgrx::pg_guard]
    unsafe extern "C-unwind" fn put_in(node: *mut Node, context: *mut c_void) -> *mut Node {
        if node.is_null() {
            return node;
        }
        // SAFETY: casts follow the tag; `context` is the Columns of the caller, of which no reference lives across the
        // calls that lead back here.
        unsafe {
            let columns: *mut Columns = context.cast();
            let depth = (*columns).depth;
            match (*node).type_ {
                NodeTag::T_Aggref if (*node.cast::<Aggref>()).agglevelsup > depth => return node,
                // An aggregate's ordinary arguments refer to rows that are not grouped yet.
                NodeTag::T_Aggref if (*node.cast::<Aggref>()).agglevelsup == depth => {
                    let call: *mut Aggref = pg_sys::copyObjectImpl(node.cast()).cast();
                    (*call).aggdirectargs = put_in((*call).aggdirectargs.cast(), context).cast();
                    return call.cast();
                }
                NodeTag::T_GroupingFunc
                    if (*node.cast::<pg_sys::GroupingFunc>()).agglevelsup >= depth =>
                {
                    return node;
                }
                NodeTag::T_Query => {
                    (*columns).depth += 1;
                    let copy = mutate_query(node.cast(), put_in, context, 0);
                    (*columns).depth -= 1;
                    return copy.cast();
                }
                _ => {}
            }
            match (*columns).column_for(node) {
                Some(column) => column.cast(),
                None => mutate_expression(node, put_in, context),
            }
        }
    }

    impl Columns {
        /// SAFETY: a valid node.
        unsafe fn column_for(&self, node: *mut Node) -> Option<*mut Var> {
            // SAFETY: `node` is valid, and casts follow the tag.
            unsafe {
                let is_it = |expression: *mut Node| match self.depth {
                    0 => pg_sys::equal(expression.cast(), node.cast()),
                    // In a subquery PostgreSQL matches only plain Vars.
                    _ => {
                        (*expression).type_ == NodeTag::T_Var
                            && (*node).type_ == NodeTag::T_Var
                            && is_same(expression.cast(), node.cast(), self.depth)
                    }
                };
                let (at, expression) =
                    (1..).zip(elements::<Node>(self.expressions)).find(|(_, it)| is_it(*it))?;
                let column = pg_sys::makeVar(
                    self.entry,
                    at,
                    pg_sys::exprType(expression),
                    pg_sys::exprTypmod(expression),
                    pg_sys::exprCollation(expression),
                    self.depth,
                );
                if self.are_nullable {
                    (*column).varnullingrels = pg_sys::bms_make_singleton(self.entry);
                }
                Some(column)
            }
        }
    }

    /// SAFETY: both are valid.
    unsafe fn is_same(grouped: *const Var, inner: *const Var, depth: u32) -> bool {
        // SAFETY: both pointers are valid Vars.
        let (grouped, inner) = unsafe { (&*grouped, &*inner) };
        inner.varlevelsup == depth
            && (grouped.varno, grouped.varattno) == (inner.varno, inner.varattno)
    }
}
