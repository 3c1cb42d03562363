//! Sub-selects that are read first and stand in the statement as parameters: a value, or a list.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::lists::cells;
use pg::nodes::{is_parameter, make_node, parameter, read_as_base_type, type_of};
use pg::walk::{Step, any, replace_in_query, walk_tree};
use pgrx::pg_sys::{self, Node, NodeTag, Query, SubLink, SubLinkType};

use super::gathered::Gathered;
use super::lists::{LONG, OF_MANY};
use super::query_checks::can_be_pulled_up;
use crate::types::has_checked_elements;

/// Takes away what `EXISTS (SELECT …)` selects: nothing reads it.
///
/// # Safety
/// `query` is the caller's own copy.
pub unsafe fn clear_exists_outputs(query: *mut Query) {
    // SAFETY: `query` is the caller's own copy; casts follow the tags.
    unsafe {
        walk_tree(query.cast(), |node, tag| {
            // The columns within an aggregate decide which query it belongs to.
            if tag == NodeTag::T_Aggref {
                return Step::Skip;
            }
            if tag == NodeTag::T_SubLink {
                let link: *mut pg_sys::SubLink = node.cast();
                let inner: *mut Query = (*link).subselect.cast();
                // An aggregate there belongs to a query further out, whose rows it makes one group.
                if (*link).subLinkType == SubLinkType::EXISTS_SUBLINK
                    && can_be_pulled_up(inner)
                    && !walk_tree((*inner).targetList.cast(), any(NodeTag::T_Aggref))
                {
                    (*inner).targetList = null_mut();
                }
            }
            Step::Enter
        })
    };
}

/// Sub-selects that become parameters.
#[derive(Default)]
pub struct Selects {
    /// The sub-selects to replace, in the query's own tree, with their estimated row counts.
    pub wanted: Vec<(*mut Query, f64)>,
    /// The number of the next parameter.
    pub first: i32,
    /// The queries that compute the parameters.
    pub sources: Vec<*mut Query>,
    /// Parameters and what they stand for.
    pub links: Vec<(i32, *mut Node)>,
}

impl Selects {
    /// The query with parameters in their places; `None` if one cannot be a parameter.
    ///
    /// # Safety
    /// `query` is the caller's own copy.
    pub unsafe fn replace_in(&mut self, query: *mut Query) -> Option<*mut Query> {
        // SAFETY: `query` is the caller's own copy; the cast follows the tag.
        unsafe {
            let flags = pg_sys::QTW_IGNORE_RT_SUBQUERIES | pg_sys::QTW_IGNORE_CTE_SUBQUERIES;
            let flags = flags | pg_sys::QTW_IGNORE_JOINALIASES;
            let mut base_operand = None;
            let query = replace_in_query(query, flags, &mut |node, tag| match tag {
                NodeTag::T_SubLink => {
                    let link: *mut SubLink = node.cast();
                    let (_, rows) =
                        self.wanted.iter().find(|it| it.0.cast() == (*link).subselect)?;
                    // An empty sub-select gives a null, which a cast to its domain on another node may reject.
                    if base_operand != Some(node)
                        && pg_sys::DomainHasConstraints(pg_sys::exprType(node))
                    {
                        return None;
                    }
                    self.value_of(link, *rows)
                }
                // A sub-select inside these nodes might never be evaluated.
                NodeTag::T_Query | NodeTag::T_CaseExpr | NodeTag::T_CoalesceExpr => {
                    Some(pg_sys::copyObjectImpl(node.cast()).cast())
                }
                _ => {
                    base_operand = read_as_base_type(node).or(base_operand);
                    None
                }
            });
            (self.links.len() == self.wanted.len()).then_some(query)
        }
    }

    /// The parameter in place of a sub-select, or a comparison with the list that it returns.
    unsafe fn value_of(&mut self, link: *mut SubLink, rows: f64) -> Option<*mut Node> {
        // SAFETY: a valid sub-select; new nodes are allocated here.
        unsafe {
            match (*link).subLinkType {
                SubLinkType::EXPR_SUBLINK
                | SubLinkType::ARRAY_SUBLINK
                | SubLinkType::EXISTS_SUBLINK => self.parameter(link),
                SubLinkType::ANY_SUBLINK => {
                    // One column, compared by one operator.
                    let test: *mut pg_sys::OpExpr = (*link).testexpr.cast();
                    if (*test).xpr.type_ != NodeTag::T_OpExpr {
                        return None;
                    }
                    let mut sides = cells::<Node>((*test).args);
                    let (left, right) = (sides.next()?, sides.next()?);
                    let is_plain = (*right).type_ == NodeTag::T_Param
                        && pg_sys::get_array_type(pg_sys::exprType(right)) != pg_sys::InvalidOid;
                    if !is_plain {
                        return None;
                    }
                    let list: *mut SubLink = pg_sys::copyObjectImpl(link.cast()).cast();
                    (*list).subLinkType = SubLinkType::ARRAY_SUBLINK;
                    (*list).testexpr = null_mut();
                    (*list).operName = null_mut();
                    let any: *mut pg_sys::ScalarArrayOpExpr =
                        make_node(NodeTag::T_ScalarArrayOpExpr);
                    (*any).opno = (*test).opno;
                    (*any).opfuncid = (*test).opfuncid;
                    (*any).useOr = true;
                    (*any).inputcollid = (*test).inputcollid;
                    (*any).location = if rows > LONG as f64 { OF_MANY } else { -1 };
                    let left = pg_sys::copyObjectImpl(left.cast());
                    (*any).args = pg_sys::lappend(null_mut(), left);
                    (*any).args = pg_sys::lappend((*any).args, self.parameter(list)?.cast());
                    Some(any.cast())
                }
                _ => None,
            }
        }
    }

    /// A parameter, and `SELECT (sub-select)` as its source; `None` if the value cannot be sent.
    unsafe fn parameter(&mut self, link: *mut SubLink) -> Option<*mut Node> {
        // SAFETY: `link` is a valid sub-select, and the other nodes are allocated here.
        unsafe {
            let value: *mut Node = link.cast();
            if has_checked_elements(pg_sys::exprType(value)) {
                return None;
            }
            let parameter = parameter(self.first, type_of(value));
            self.links.push((self.first, value));
            self.first += 1;
            let select: *mut Query = make_node(NodeTag::T_Query);
            (*select).commandType = pg_sys::CmdType::CMD_SELECT;
            (*select).canSetTag = true;
            (*select).hasSubLinks = true;
            (*select).jointree = pg_sys::makeFromExpr(null_mut(), null_mut());
            let output =
                pg_sys::makeTargetEntry(value.cast(), 1, c"value".as_ptr().cast_mut(), false);
            (*select).targetList = pg_sys::lappend(null_mut(), output.cast());
            self.sources.push(select);
            Some(parameter.cast())
        }
    }
}

impl Gathered {
    /// Puts the sub-selects back where they are computed on this node.
    ///
    /// # Safety
    /// `query` is the caller's own; fragments in it are left alone.
    pub unsafe fn put_back(&self, query: *mut Query) -> *mut Query {
        if self.selects.is_empty() {
            return query;
        }
        // SAFETY: `query` is the caller's own, and the sub-selects are valid.
        unsafe {
            (*query).hasSubLinks = true;
            let flags = pg_sys::QTW_IGNORE_RT_SUBQUERIES | pg_sys::QTW_IGNORE_JOINALIASES;
            replace_in_query(query, flags, &mut |node, tag| {
                let copied = match tag {
                    NodeTag::T_Query => node,
                    _ => self.selects.iter().find(|(number, _)| is_parameter(node, *number))?.1,
                };
                Some(pg_sys::copyObjectImpl(copied.cast()).cast())
            })
        }
    }
}
