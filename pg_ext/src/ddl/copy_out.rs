//! `COPY table TO` of a sharded table.
//!
//! PostgreSQL refuses it for partitioned tables and suggests a query. Users need not know that a sharded table is
//! partitioned, so the statement is rewritten.

use pg::lists::{ints, list_of};
use pg::relation::relation_of;
use pg::strings::{name_of, string_node};
use pg::{Report, compat};
use pgrx::prelude::*;

use super::common::step::Step;
use crate::catalog::registry;
use crate::node::session_kind::is_node_session;
use crate::txn::in_doubt;

/// Rewrites `COPY t (a, b) TO` of a sharded table as `COPY (SELECT a, b FROM t) TO`. COPY of any other table waits for
/// transactions in doubt, as a query does.
///
/// # Safety
/// `pstmt` is a valid COPY.
#[allow(unsafe_code)]
pub unsafe fn before(pstmt: *mut pg_sys::PlannedStmt) -> Result<Step, Report> {
    // SAFETY: `pstmt` holds the statement that is about to run; each cast follows the tag; what is changed is a copy.
    unsafe {
        let statement: *mut pg_sys::CopyStmt = (*pstmt).utilityStmt.cast();
        if (*statement).is_from || (*statement).relation.is_null() {
            return Ok(Step::Pass);
        }
        let Some(rel) = relation_of((*statement).relation) else { return Ok(Step::Pass) };
        if registry()?.table_of(rel).is_none() {
            // What another node copies, it reads under a snapshot of its own choice.
            if !is_node_session() {
                in_doubt::before_copy_to(rel)?;
            }
            return Ok(Step::Pass);
        }
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        let statement: *mut pg_sys::CopyStmt = (*copy).utilityStmt.cast();
        let columns = columns_of(rel, (*statement).attlist);
        let mut select = PgBox::<pg_sys::SelectStmt>::alloc_node(pg_sys::NodeTag::T_SelectStmt);
        select.targetList = list_of(columns.into_iter().map(|name| {
            let mut column = PgBox::<pg_sys::ColumnRef>::alloc_node(pg_sys::NodeTag::T_ColumnRef);
            column.fields = list_of([name]);
            column.location = -1;
            let mut output = PgBox::<pg_sys::ResTarget>::alloc_node(pg_sys::NodeTag::T_ResTarget);
            output.val = column.into_pg().cast();
            output.location = -1;
            output.into_pg()
        }));
        select.fromClause = list_of([(*statement).relation]);
        (*statement).query = select.into_pg().cast();
        (*statement).relation = std::ptr::null_mut();
        (*statement).attlist = std::ptr::null_mut();
        Ok(Step::Run { statement: copy, finish: None })
    }
}

/// The names of the columns that COPY writes: the ones that are `named`, else all but
/// those that are generated. Raises as COPY does for those that cannot be.
#[allow(unsafe_code)]
unsafe fn columns_of(rel: pg_sys::Oid, named: *mut pg_sys::List) -> Vec<*mut pg_sys::Node> {
    // SAFETY: the descriptor is read while the table is open; names are copied.
    unsafe {
        let relation = pg_sys::table_open(rel, pg_sys::AccessShareLock as i32);
        let descriptor = (*relation).rd_att;
        let numbers = pg_sys::CopyGetAttnums(descriptor, relation, named);
        let attributes = compat::attributes(descriptor);
        let name = |number: i32| string_node(&name_of(&attributes[number as usize - 1].attname));
        let names = ints(numbers).into_iter().map(name).collect();
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        names
    }
}
