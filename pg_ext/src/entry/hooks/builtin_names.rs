//! In another node's statement, a name without a schema means an object of `pg_catalog`.
//!
//! The sender writes the statement for that search path. But the session here has the user's, for the functions that
//! the statement runs, and in it a function, operator or type of the user's may hide the one that a policy, a view or
//! the sender's parser has chosen. PostgreSQL has no hook before parse analysis, so such a statement is analysed again.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use cluster::environment::SEARCH_PATH;
use cluster::metadata::LogVersion;
use fdw::{TransmissionModes, is_builtin, names_an_object};
use pg::lists::cells;
use pg::walk::{Step, walk_levels};
use pgrx::pg_sys::{Node, NodeTag, ParseState, Query, RawStmt};
use pgrx::prelude::*;

use crate::node::serving::all_have;

/// Replaces a query by its analysis under the sender's search path, if that may differ.
///
/// # Safety
/// `query` has just been analysed with `first`, from the text that another node has sent.
pub unsafe fn resolve_as_sent(first: *mut ParseState, query: *mut Query) {
    // SAFETY: `first` and `query` are from the analysis that has just ended; the parser returns a list of RawStmts.
    unsafe {
        // Release 0.2.0 leaves it to the user's path to find the operator of IS DISTINCT FROM and its like.
        if !may_name_users_object(query) || !all_have(LogVersion(3)) {
            return;
        }
        let source = (*first).p_sourcetext;
        let parsed = pg_sys::raw_parser(source, pg_sys::RawParseMode::RAW_PARSE_DEFAULT);
        // The query of an EXPLAIN or a COPY comes by here, too.
        let is_it = |raw: &*mut RawStmt| {
            (**raw).stmt_location == (*query).stmt_location && is_query((**raw).stmt)
        };
        let Some(raw) = cells::<RawStmt>(parsed).find(is_it) else { return };
        let state = pg_sys::make_parsestate(null_mut());
        (*state).p_sourcetext = source;
        (*state).p_paramref_hook = (*first).p_paramref_hook;
        (*state).p_coerce_param_hook = (*first).p_coerce_param_hook;
        (*state).p_ref_hook_state = (*first).p_ref_hook_state;
        let again =
            TransmissionModes::within(&[SEARCH_PATH], || pg_sys::transformTopLevelStmt(state, raw));
        pg_sys::free_parsestate(state);
        *query = Query { queryId: (*query).queryId, ..*again };
    }
}

/// SAFETY: `statement` is a valid node.
unsafe fn is_query(statement: *mut Node) -> bool {
    use NodeTag::{T_DeleteStmt, T_InsertStmt, T_MergeStmt, T_SelectStmt, T_UpdateStmt};
    // SAFETY: every node begins with its tag.
    let tag = unsafe { (*statement).type_ };
    matches!(tag, T_SelectStmt | T_InsertStmt | T_UpdateStmt | T_DeleteStmt | T_MergeStmt)
}

/// Spares the commonest statements the second analysis. Any node that it does not know counts.
unsafe fn may_name_users_object(query: *mut Query) -> bool {
    // SAFETY: `query` is valid, and the casts follow the tag.
    unsafe {
        let is_plain = |node: *mut Node, tag| match tag {
            NodeTag::T_Query
            | NodeTag::T_List
            | NodeTag::T_TargetEntry
            | NodeTag::T_FromExpr
            | NodeTag::T_JoinExpr
            | NodeTag::T_RangeTblRef
            | NodeTag::T_Var
            | NodeTag::T_BoolExpr
            | NodeTag::T_NullTest => true,
            NodeTag::T_Const | NodeTag::T_Param | NodeTag::T_RelabelType => {
                let type_oid = pg_sys::exprType(node);
                let element = pg_sys::get_element_type(type_oid);
                is_builtin(type_oid) && !names_an_object(type_oid) && !names_an_object(element)
            }
            NodeTag::T_OpExpr => is_builtin((*node.cast::<pg_sys::OpExpr>()).opno),
            NodeTag::T_ScalarArrayOpExpr => {
                is_builtin((*node.cast::<pg_sys::ScalarArrayOpExpr>()).opno)
            }
            NodeTag::T_FuncExpr => is_builtin((*node.cast::<pg_sys::FuncExpr>()).funcid),
            NodeTag::T_Aggref => is_builtin((*node.cast::<pg_sys::Aggref>()).aggfnoid),
            NodeTag::T_SortGroupClause => {
                is_builtin((*node.cast::<pg_sys::SortGroupClause>()).sortop)
            }
            _ => false,
        };
        let visit = |node, tag, _| Step::found_if(!is_plain(node, tag));
        walk_levels(query.cast(), pg_sys::QTW_EXAMINE_SORTGROUP, visit)
    }
}
