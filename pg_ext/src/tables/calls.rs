//! Helpers for functions that PostgreSQL calls directly.

use pg::Report;
use pgrx::pg_sys::{FunctionCallInfo, TriggerData};
use pgrx::prelude::*;

/// Exports the record that declares a function's calling convention, like `PG_FUNCTION_INFO_V1`.
macro_rules! function_info {
    ($name:ident) => {
        #[allow(unsafe_code, missing_docs)]
        #[unsafe(no_mangle)]
        pub extern "C-unwind" fn $name() -> &'static pgrx::pg_sys::Pg_finfo_record {
            &pgrx::pg_sys::Pg_finfo_record { api_version: 1 }
        }
    };
}
pub(super) use function_info;

/// The data of a trigger's call. Any other call is an error, which says that the function is for `purpose`.
///
/// SAFETY: `call` comes from the function manager.
#[allow(unsafe_code)]
pub unsafe fn trigger_data(
    call: FunctionCallInfo,
    purpose: &str,
) -> Result<*mut TriggerData, Report> {
    // SAFETY: the context of a call is null or a node.
    unsafe {
        if pg::nodes::is_a((*call).context, pg_sys::NodeTag::T_TriggerData) {
            return Ok((*call).context.cast());
        }
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_E_R_I_E_TRIGGER_PROTOCOL_VIOLATED,
        format!("this function is for the triggers of {purpose} only"),
    ))
}
