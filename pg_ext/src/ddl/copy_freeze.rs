//! `COPY … FROM … (FREEZE)` into a sharded table, as `pgbench` sends it.
//!
//! PostgreSQL refuses the option for partitioned tables. It only saves VACUUM some work, so it is left out.

use pg::Report;
use pg::lists::{cells, list_of};
use pg::relation::relation_of;
use pg::strings::text_of;
use pgrx::pg_sys::{self, CopyStmt, DefElem, PlannedStmt};

use crate::catalog::registry;

/// A copy of such a statement without the option; `None` for any other COPY.
///
/// # Safety
/// `pstmt` is a valid COPY.
#[allow(unsafe_code)]
pub unsafe fn without_option(pstmt: *mut PlannedStmt) -> Result<Option<*mut PlannedStmt>, Report> {
    // SAFETY: COPY FROM names a table, and its options are DefElems. Only the copy is changed.
    unsafe {
        let statement = &*(*pstmt).utilityStmt.cast::<CopyStmt>();
        let is_freeze =
            |it: *mut DefElem| text_of((*it).defname) == "freeze" && pg_sys::defGetBoolean(it);
        if !statement.is_from
            || !cells(statement.options).any(is_freeze)
            || registry()?.table_of(relation_of(statement.relation).unwrap_or_default()).is_none()
        {
            return Ok(None);
        }
        let copy: *mut PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        let options = &mut (*(*copy).utilityStmt.cast::<CopyStmt>()).options;
        *options = list_of(cells(*options).filter(|it| !is_freeze(*it)));
        Ok(Some(copy))
    }
}
