//! The error for a MERGE that reaches remote partitions.
//!
//! PostgreSQL merges into local tables only, and says so of a leaf. Its planner leaves out partitions that the
//! conditions exclude, so only it knows; its report is reworded while it is raised.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_void};

use pg::Report;
use pg::compat::raw;
use pg::lists::{cells, entry_at};
use pgrx::prelude::*;

use crate::catalog::registry;

/// The reason for a MERGE in WITH, which gets a hint of its own.
const IN_WITH: &CStr = c"it stands in WITH";

/// 0A000 as PostgreSQL packs it.
const NOT_SUPPORTED: i32 = PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED as i32;

/// An entry of the stack of error contexts that rewords the refusal, to be put on it while a MERGE is planned. `reason`
/// says why the router declined it: a C string that outlives the planning, or null.
pub fn context(reason: *const c_char) -> pg_sys::ErrorContextCallback {
    pg_sys::ErrorContextCallback {
        // SAFETY: only this process's main thread writes the state that is read.
        previous: unsafe { pg_sys::error_context_stack },
        callback: Some(reword),
        arg: reason.cast_mut().cast(),
    }
}

/// Why a MERGE that is a part of a query is declined; null if there is none into a sharded table.
///
/// # Safety
/// `query` is valid.
pub unsafe fn reason_in_with(query: *mut pg_sys::Query) -> Result<*const c_char, Report> {
    // SAFETY: `query` is valid, and its `cteList` holds analysed CTEs. Only those of the top level can write.
    unsafe {
        for cte in cells::<pg_sys::CommonTableExpr>((*query).cteList) {
            if is_into_sharded((*cte).ctequery.cast())? {
                return Ok(IN_WITH.as_ptr());
            }
        }
    }
    Ok(std::ptr::null())
}

/// Whether a query is a MERGE into a sharded table.
///
/// # Safety
/// `query` is valid.
pub unsafe fn is_into_sharded(query: *mut pg_sys::Query) -> Result<bool, Report> {
    // SAFETY: resultRelation is an index into the range table.
    unsafe {
        if (*query).commandType != pg_sys::CmdType::CMD_MERGE {
            return Ok(false);
        }
        let entry = entry_at((*query).rtable, (*query).resultRelation);
        Ok(registry()?.table_of((*entry).relid).is_some())
    }
}

/// Rewords PostgreSQL's refusal while its report is open. A frame without destructors.
unsafe extern "C-unwind" fn reword(reason: *mut c_void) {
    // SAFETY: a report is being made; the texts have no format of their own.
    unsafe {
        if raw::geterrcode() == NOT_SUPPORTED {
            raw::errmsg(c"cannot execute MERGE on partitions of other nodes".as_ptr());
            if reason.is_null() {
                raw::errdetail(c"The statement may concern rows of the sharded table that are not on this node.".as_ptr());
            } else {
                raw::errdetail(
                    c"The statement cannot be run partition by partition: %s.".as_ptr(),
                    reason,
                );
            }
            if reason.cast_const().cast() == IN_WITH.as_ptr() {
                raw::errhint(c"Run the MERGE by itself.".as_ptr());
                return;
            }
            raw::errhint(c"Merge from rows of a colocated or replicated table, a list of values or a built-in function, and equate each distribution column with a column of theirs; or use INSERT ... ON CONFLICT, UPDATE ... FROM and DELETE ... USING.".as_ptr());
        }
    }
}
