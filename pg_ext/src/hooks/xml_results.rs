//! XML in results for another node is sent as it is stored.
//!
//! Both the output and the send function of `xml` rewrite its declaration. The cast to `text` does
//! not, and the other node reads the result as the `xml` that it expects.

use cluster::metadata::LogVersion;
use pgrx::prelude::*;

use crate::lists::elements;
use crate::schema_change::all_have;

/// Casts the result columns of type `xml` and `xml[]`.
///
/// # Safety
/// `query` is a freshly analysed statement that another node has sent.
#[allow(unsafe_code)]
pub unsafe fn send_as_text(query: *mut pg_sys::Query) {
    // SAFETY: the caller's query, whose lists hold target entries; guarded calls.
    unsafe {
        let results = match (*query).commandType {
            pg_sys::CmdType::CMD_SELECT => (*query).targetList,
            _ => (*query).returningList,
        };
        for entry in elements::<pg_sys::TargetEntry>(results) {
            let type_oid = pg_sys::exprType((*entry).expr.cast());
            let text = match fdw::base_type(type_oid, -1).0 {
                pg_sys::XMLOID => pg_sys::TEXTOID,
                pg_sys::XMLARRAYOID => pg_sys::TEXTARRAYOID,
                _ => continue,
            };
            // Release 0.2.0 expects what the send function returns.
            if (*entry).ressortgroupref == 0 && all_have(LogVersion(3)) {
                (*entry).expr = pg_sys::coerce_to_target_type(
                    std::ptr::null_mut(),
                    (*entry).expr.cast(),
                    type_oid,
                    text,
                    -1,
                    pg_sys::CoercionContext::COERCION_EXPLICIT,
                    pg_sys::CoercionForm::COERCE_EXPLICIT_CAST,
                    -1,
                )
                .cast();
            }
        }
    }
}
