//! Skips the partition constraint for rows that another node sends.
//!
//! The other node has found the partition by the same function of the key, and has its own parent
//! locked. PostgreSQL's check of a hash partition opens the parent here, each time: that costs, and
//! comes after the lock on the partition, while ALTER TABLE takes the parent first; the two would
//! wait for each other.
#![allow(unsafe_code)]

use std::ffi::CString;

use cluster::sharding::LeafName;
use pg::{Report, compat, syscache};
use pgrx::pg_sys;

use crate::catalog::registry;
use crate::node::session_kind::is_node_session;
use crate::txn::statement_snapshot::is_the_portals;

/// Whether a statement that has been started writes to one partition for another node, and is no user's within a
/// function or a broadcast. Raises no error.
///
/// # Safety
/// `statement` is valid and its executor started.
pub unsafe fn concerns(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: the tag names the struct, which has `mt_nrels` open result relations.
    unsafe {
        let state = (*statement).planstate;
        if state.is_null()
            || (*state.cast::<pg_sys::Node>()).type_ != pg_sys::NodeTag::T_ModifyTableState
            || !is_node_session()
            || !is_the_portals(&*statement)
        {
            return false;
        }
        let state: *mut pg_sys::ModifyTableState = state.cast();
        (*state).mt_nrels == 1
            && (*(*(*(*state).resultRelInfo).ri_RelationDesc).rd_rel).relispartition
    }
}

/// Disables the statement's partition check, if nothing on this node can change a row's key.
///
/// # Safety
/// `statement` has been started, and [`concerns`] is true of it.
pub unsafe fn disable(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    // SAFETY: `concerns` has found a ModifyTableState, and the expression lives as long as the query.
    unsafe {
        let state: *mut pg_sys::ModifyTableState = (*statement).planstate.cast();
        let result = (*state).resultRelInfo;
        if !keeps_key(state, result)? {
            return Ok(());
        }
        let context = pg_sys::MemoryContextSwitchTo((*(*statement).estate).es_query_cxt);
        let always = pg_sys::makeBoolConst(true, false);
        let always = pg_sys::lappend(std::ptr::null_mut(), always.cast());
        (*result).ri_PartitionCheckExpr = pg_sys::ExecInitCheck(always, std::ptr::null_mut());
        pg_sys::MemoryContextSwitchTo(context);
    }
    Ok(())
}

/// Whether rows are written with the key that they came with: by an INSERT, or an UPDATE that leaves
/// the distribution columns alone, and without triggers that may change them.
///
/// SAFETY: `state` is a started ModifyTableState, and `result` its result relation.
unsafe fn keeps_key(
    state: *mut pg_sys::ModifyTableState,
    result: *mut pg_sys::ResultRelInfo,
) -> Result<bool, Report> {
    // SAFETY: `result` is an open result relation of `state`, with an entry in the range table.
    unsafe {
        let triggers = (*result).ri_TrigDesc.as_ref();
        let may_change = triggers.is_some_and(|triggers| {
            triggers.trig_insert_before_row || triggers.trig_update_before_row
        });
        match (*state).operation {
            _ if may_change => return Ok(false),
            // ON CONFLICT DO UPDATE may change the key.
            pg_sys::CmdType::CMD_INSERT => return Ok((*result).ri_onConflict.is_null()),
            pg_sys::CmdType::CMD_UPDATE => {}
            _ => return Ok(false),
        }
        let leaf = (*(*result).ri_RelationDesc).rd_id;
        let registry = registry()?;
        let name = LeafName::parse(&syscache::relation_name(leaf));
        let Some(table) = name.and_then(|name| registry.table(name.table)) else {
            return Ok(false);
        };
        let updated = compat::updated_by_statement((*state).ps.state, result);
        Ok(table.distribution_columns.iter().all(|column| {
            let column = CString::new(column.as_str()).unwrap_or_default();
            let number = i32::from(pg_sys::get_attnum(leaf, column.as_ptr()));
            let offset = pg_sys::FirstLowInvalidHeapAttributeNumber;
            number > 0 && !pg_sys::bms_is_member(number - offset, updated)
        }))
    }
}
