//! BEFORE UPDATE triggers of a row that another node's UPDATE takes off this one.
//!
//! To this node that is a DELETE, and the new row is inserted elsewhere; but as on any
//! partitioned table the triggers for UPDATE come first, and see and change the new row.
#![allow(unsafe_code)]

use pg::functions::elements;
use pg::lists::{cells, entry_at};
use pg::{OrRaise, Report, compat};
use pgrx::prelude::*;
use pgrx::{AnyElement, FromDatum};

use crate::node::session_kind::is_node_session;

/// Runs the triggers for `existing`, a row of a table, which is to become `proposed`
/// by an assignment to some columns. Returns what they make of it; none if they leave
/// the row as it is.
#[pg_extern(sql = false)]
fn before_update(
    existing: AnyElement,
    proposed: AnyElement,
    assigned: Vec<Option<String>>,
) -> Option<AnyElement> {
    // SAFETY: a guarded syscache lookup; it gives an invalid OID for a type that is no row.
    let relid = unsafe { pg_sys::typeidTypeRelid(existing.oid()) };
    if !is_node_session() || !statement_locks_rows_of(relid) {
        Report::new(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "only nodes of the cluster may run triggers of leaving rows",
        )
        .detail("Nodes call this function to run parts of a statement.")
        .raise()
    }
    // SAFETY: both are rows of one table, as declared; what the executor sets up for a
    // relation, with guarded calls, in the current context.
    unsafe {
        let relation = pg_sys::table_open(relid, pg_sys::RowExclusiveLock as i32);
        let estate = pg_sys::CreateExecutorState();
        let mut updated = std::ptr::null_mut();
        for column in elements(assigned).or_raise() {
            let name = std::ffi::CString::new(column.as_str()).unwrap_or_default();
            let number = i32::from(pg_sys::get_attnum(relid, name.as_ptr()));
            let member = number - pg_sys::FirstLowInvalidHeapAttributeNumber;
            updated = pg_sys::bms_add_member(updated, member);
        }
        compat::begin_range_table(estate, relation, updated);
        let result =
            PgBox::<pg_sys::ResultRelInfo>::alloc_node(pg_sys::NodeTag::T_ResultRelInfo).into_pg();
        pg_sys::InitResultRelInfo(result, relation, 1, std::ptr::null_mut(), 0);
        let slot = pg_sys::table_slot_create(relation, std::ptr::null_mut());
        let mut new = tuple_of(proposed.datum(), relid);
        pg_sys::ExecForceStoreHeapTuple(&raw mut new, slot, false);
        let mut old = tuple_of(existing.datum(), relid);
        let goes_on = compat::fire_before_update_guarded(estate, result, &raw mut old, slot);
        let row = goes_on.then(|| pg_sys::ExecFetchSlotHeapTupleDatum(slot));
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::ExecResetTupleTable((*estate).es_tupleTable, false);
        pg_sys::FreeExecutorState(estate);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        AnyElement::from_polymorphic_datum(row?, false, existing.oid())
    }
}

/// Whether the running statement reads a table FOR UPDATE, as the one of another node does. A user's
/// own SQL runs in node sessions too, by `shardman.node_query()`, but cannot lock a row that the user
/// may not update.
fn statement_locks_rows_of(relid: pg_sys::Oid) -> bool {
    // SAFETY: each pointer is null or valid while the portal runs; a row mark has an index of the range table.
    unsafe {
        let statement = pg_sys::ActivePortal.as_ref().and_then(|portal| portal.queryDesc.as_ref());
        let Some(plan) = statement.and_then(|it| it.plannedstmt.as_ref()) else { return false };
        cells::<pg_sys::PlanRowMark>(plan.rowMarks).any(|mark| {
            let entry = entry_at(plan.rtable, (*mark).rti);
            (*mark).strength == pg_sys::LockClauseStrength::LCS_FORUPDATE && (*entry).relid == relid
        })
    }
}

/// SAFETY: a row value.
unsafe fn tuple_of(row: pg_sys::Datum, relid: pg_sys::Oid) -> pg_sys::HeapTupleData {
    // SAFETY: `row` is a composite datum, whose header gives its length once it is detoasted.
    unsafe {
        let row = pg_sys::pg_detoast_datum(row.cast_mut_ptr());
        let mut tuple: pg_sys::HeapTupleData = std::mem::zeroed();
        tuple.t_len = pg_sys::VARSIZE_ANY!(row).get() as u32;
        tuple.t_tableOid = relid;
        tuple.t_data = row.cast();
        tuple
    }
}
