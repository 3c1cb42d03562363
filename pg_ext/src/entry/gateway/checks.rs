//! Finds what a statement of a gateway uses that only the [first node](crate::rpc::first_node) may give it.
#![allow(unsafe_code)]

use std::ffi::CStr;

use pg::lists::cells;
use pg::nodes::is_a;
use pg::relation::printed_name;
use pg::walk::{Step, walk_tree};
use pg::{Report, syscache};
use pgrx::pg_sys::NodeTag;
use pgrx::prelude::*;

use crate::catalog::{database, loaded_registry, registry};
use crate::rpc::call_session;
use crate::rpc::first_node::{is_to_be_checked, require_first_node};
use crate::settings::{self, ConsistencyModel};

/// Looks at a plan that is about to run in a gateway's session.
///
/// # Safety
/// `plan` is valid.
pub unsafe fn check_relations(plan: *mut pg_sys::PlannedStmt) -> Result<(), Report> {
    if !is_to_be_checked() {
        return Ok(());
    }
    // SAFETY: `plan` is valid.
    if let Some(table) = unsafe { call_session::ordinary_table_in(plan)? } {
        return require_first_node(&format!("the ordinary table {}", printed_name(table)));
    }
    // Another node may not have applied the client's last write yet.
    if settings::consistency_model() == ConsistencyModel::Optimistic
        && loaded_registry().is_some_and(|it| it.has_row_logs())
    {
        return require_first_node("shardman.consistency_model = optimistic");
    }
    Ok(())
}

pub fn check_function(function: pg_sys::Oid) -> Result<(), Report> {
    match call_session::is_of_this_node(function) {
        true => require_first_node(&format!("the function {}", syscache::function_name(function))),
        false => Ok(()),
    }
}

/// # Safety
/// `statement` is valid.
pub unsafe fn check_utility(statement: *mut pg_sys::Node) -> Result<(), Report> {
    use pg_sys::NodeTag::*;
    use pg_sys::TransactionStmtKind::TRANS_STMT_PREPARE;
    // SAFETY: each cast follows the tag, and the name of a command is a static C string.
    unsafe {
        let runs_anywhere = match (*statement).type_ {
            T_TransactionStmt => {
                // Only the first node is sent COMMIT PREPARED. In a failed transaction PREPARE just rolls back.
                (*statement.cast::<pg_sys::TransactionStmt>()).kind != TRANS_STMT_PREPARE
                    || !pg_sys::IsTransactionState()
            }
            T_DeclareCursorStmt => !super::state::is_held_cursor(statement),
            T_CopyStmt => {
                let table = (*statement.cast::<pg_sys::CopyStmt>()).relation;
                table.is_null() || !database::in_cluster_database() || is_managed(table)?
            }
            T_CallStmt | T_ClosePortalStmt | T_ConstraintsSetStmt | T_DeallocateStmt
            | T_DiscardStmt | T_DoStmt | T_ExplainStmt | T_FetchStmt | T_UnlistenStmt
            | T_VariableSetStmt | T_VariableShowStmt => true,
            _ => false,
        };
        if runs_anywhere {
            return Ok(());
        }
        let command =
            CStr::from_ptr(pg_sys::GetCommandTagName(pg_sys::CreateCommandTag(statement)));
        require_first_node(&format!("the command {}", command.to_string_lossy()))
    }
}

/// SAFETY: `table` is valid.
unsafe fn is_managed(table: *mut pg_sys::RangeVar) -> Result<bool, Report> {
    let (lock, flags) = (pg_sys::NoLock as i32, pg_sys::RVROption::RVR_MISSING_OK);
    // SAFETY: a guarded lookup without a callback.
    let rel =
        unsafe { pg_sys::RangeVarGetRelidExtended(table, lock, flags, None, std::ptr::null_mut()) };
    Ok(registry()?.managed_id(rel).is_some())
}

/// Checks the types whose OIDs the client gets to see: those of the parameters and of the result.
///
/// # Safety
/// `query` has just been analysed.
pub unsafe fn check_types(query: *mut pg_sys::Query) -> Result<(), Report> {
    let is_users = |kind: pg_sys::Oid| kind.to_u32() >= pg_sys::FirstNormalObjectId;
    // SAFETY: `query` is valid, and each cast follows the tag.
    let shows_users_type = unsafe {
        let has_parameter = |tree: *mut pg_sys::Node| {
            walk_tree(tree, |node, tag| {
                let parameter = (tag == NodeTag::T_Param).then(|| &*node.cast::<pg_sys::Param>());
                Step::found_if(parameter.is_some_and(|it| {
                    it.paramkind == pg_sys::ParamKind::PARAM_EXTERN && is_users(it.paramtype)
                }))
            })
        };
        // A column of a domain is described by the base type.
        let is_column = |value: *mut pg_sys::Node| {
            let kind = pg_sys::exprType(value);
            is_users(kind) && is_users(syscache::base_type(kind))
        };
        let utility = (*query).utilityStmt;
        if is_a(utility, NodeTag::T_CallStmt) {
            let call = &*utility.cast::<pg_sys::CallStmt>();
            has_parameter(call.funcexpr.cast()) || cells(call.outargs).any(is_column)
        } else {
            let query = match is_a(utility, NodeTag::T_DeclareCursorStmt) {
                true => (*utility.cast::<pg_sys::DeclareCursorStmt>()).query.cast(),
                false => query,
            };
            let is_select = (*query).commandType == pg_sys::CmdType::CMD_SELECT;
            let output = if is_select { (*query).targetList } else { (*query).returningList };
            has_parameter(query.cast())
                || cells::<pg_sys::TargetEntry>(output)
                    .any(|entry| !(*entry).resjunk && is_column((*entry).expr.cast()))
        }
    };
    match shows_users_type {
        true => require_first_node("a parameter or a result column of a type that is not built in"),
        false => Ok(()),
    }
}
