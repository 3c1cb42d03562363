//! The current user's privileges, and which values of rows an error may show to that user.
#![allow(unsafe_code)]

use std::ffi::CString;

use pgrx::pg_sys;
use pgrx::pg_sys::AclResult::ACLCHECK_OK;

const SELECT: pg_sys::AclMode = pg_sys::ACL_SELECT as pg_sys::AclMode;

/// Whether the user may read these columns of any row, by PostgreSQL's rule for the details of violated constraints.
/// The number 0 stands for an expression, which needs the privilege on the whole table.
pub fn may_see_values(table: pg_sys::Oid, columns: impl IntoIterator<Item = i16>) -> bool {
    // SAFETY: guarded lookups of a table that exists, and of its columns.
    unsafe {
        let user = pg_sys::GetUserId();
        let may_read = |column: i16| {
            column != 0 && pg_sys::pg_attribute_aclcheck(table, column, user, SELECT) == ACLCHECK_OK
        };
        pg_sys::check_enable_rls(table, pg_sys::InvalidOid, true)
            != pg_sys::CheckEnableRlsResult::RLS_ENABLED as i32
            && (has_any(table, pg_sys::ACL_SELECT) || columns.into_iter().all(may_read))
    }
}

/// Whether there is a table of this name whose whole rows the user may not see.
pub fn are_rows_hidden(schema: &[u8], table: &[u8]) -> bool {
    let (Ok(schema), Ok(table)) = (CString::new(schema), CString::new(table)) else { return false };
    // SAFETY: guarded lookups by C strings, in a transaction.
    unsafe {
        if !pg_sys::IsTransactionState() {
            return true;
        }
        let schema = pg_sys::get_namespace_oid(schema.as_ptr(), true);
        let table = pg_sys::get_relname_relid(table.as_ptr(), schema);
        table != pg_sys::InvalidOid && !may_see_values(table, [0])
    }
}

/// Whether the user has any of `privileges` on a relation.
pub fn has_any(rel: pg_sys::Oid, privileges: u32) -> bool {
    // SAFETY: the lookup takes any OID, and pgrx guards it against errors.
    unsafe {
        pg_sys::pg_class_aclcheck(rel, pg_sys::GetUserId(), privileges as pg_sys::AclMode)
            == ACLCHECK_OK
    }
}
