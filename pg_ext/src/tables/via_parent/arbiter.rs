//! The index in which the executor looks for the conflicts of an INSERT via the parent.
//!
//! The executor runs DO UPDATE and DO NOTHING only for a row that it has found in an index. This one is a partial index
//! without columns, in which every search finds a row. Its predicate does the work: it tries to insert the row into its
//! partition, and is true if there was a conflict. The other functions are frames without destructors.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::ptr::null_mut;

use pg::lists::list_of;
use pg::nodes::make_node;
use pgrx::pg_sys::{
    self, BulkInsertStateData, CommandId, ExprState, IndexFetchTableData, IndexInfo, IndexScanDesc,
    ItemPointer, Relation, RelationData, ResultRelInfo, ScanKey, Snapshot, TableAmRoutine,
    TupleTableSlot,
};

thread_local! {
    /// The index is never freed, since an abort may release a reference to it after the statement's memory.
    static INDEX: Relation = Box::into_raw(Box::new(RelationData {
        rd_rel: Box::into_raw(Box::default()),
        rd_index: Box::into_raw(Box::new(pg_sys::FormData_pg_index { indimmediate: true, ..Default::default() })),
        rd_indam: Box::into_raw(Box::new(pg_sys::IndexAmRoutine {
            ampredlocks: true,
            ambeginscan: Some(begin_scan),
            amrescan: Some(rescan),
            amgettuple: Some(find),
            amendscan: Some(end_scan),
            ..Default::default()
        })),
        // Any OID but the invalid one, which stands for the index that REINDEX is building while there is none.
        rd_id: pg_sys::RelationRelationId,
        rd_refcnt: 1,
        rd_isvalid: true,
        ..Default::default()
    }));
}

/// The index as one statement uses it.
pub struct Arbiter {
    index: Relation,
    description: *mut IndexInfo,
}

impl Arbiter {
    /// # Safety
    /// `predicate` and the current memory context live as long as the statement.
    pub unsafe fn new(predicate: *mut ExprState) -> Arbiter {
        // SAFETY: the tag is that of the type. The executor only asks whether the list is empty.
        unsafe {
            let description: *mut IndexInfo = make_node(pg_sys::NodeTag::T_IndexInfo);
            (*description).ii_Unique = true;
            (*description).ii_Predicate = list_of([pg_sys::makeBoolConst(true, false)]);
            (*description).ii_PredicateState = predicate;
            Arbiter { index: INDEX.with(|it| *it), description }
        }
    }

    /// Makes this the only index of the parent, until its `ri_NumIndices` is reset.
    pub fn attach(&mut self, parent: &mut ResultRelInfo) {
        parent.ri_NumIndices = 1;
        parent.ri_IndexRelationDescs = &raw mut self.index;
        parent.ri_IndexRelationInfo = &raw mut self.description;
        parent.ri_onConflictArbiterIndexes = null_mut();
    }

    /// Has the executor use the index, or skip it for a row that has been inserted.
    pub fn set_used(&self, is_used: bool) {
        // SAFETY: the description lives as long as the statement.
        unsafe { (*self.description).ii_ReadyForInserts = is_used };
    }
}

/// The functions of the parent's access method that the search and a speculative insertion call.
pub fn table_methods() -> TableAmRoutine {
    TableAmRoutine {
        index_fetch_begin: Some(begin_fetch),
        index_fetch_reset: Some(reset_fetch),
        index_fetch_tuple: Some(fetch),
        index_fetch_end: Some(end_fetch),
        tuple_insert_speculative: Some(insert),
        tuple_complete_speculative: Some(complete),
        tuple_satisfies_snapshot: Some(is_visible),
        ..Default::default()
    }
}

/// Puts a value into memory that `pfree` releases.
///
/// SAFETY: the caller's frame has no destructors.
unsafe fn allocated<T>(value: T) -> *mut T {
    // SAFETY: the memory has the value's size and PostgreSQL's largest alignment.
    unsafe {
        let place = pg::callback(|| Ok(pg_sys::palloc(size_of::<T>()).cast::<T>()));
        place.write(value);
        place
    }
}

unsafe extern "C-unwind" fn begin_scan(index: Relation, _: c_int, _: c_int) -> IndexScanDesc {
    // SAFETY: this frame has no destructors.
    unsafe { allocated(pg_sys::IndexScanDescData { indexRelation: index, ..Default::default() }) }
}

unsafe extern "C-unwind" fn rescan(_: IndexScanDesc, _: ScanKey, _: c_int, _: ScanKey, _: c_int) {}

unsafe extern "C-unwind" fn find(scan: IndexScanDesc, _: pg_sys::ScanDirection::Type) -> bool {
    // SAFETY: the scan is that of `begin_scan`. The parent's access method ignores the ctid, which only has to be valid.
    unsafe { (*scan).xs_heaptid.ip_posid = 1 };
    true
}

unsafe extern "C-unwind" fn end_scan(_: IndexScanDesc) {}

unsafe extern "C-unwind" fn begin_fetch(rel: Relation) -> *mut IndexFetchTableData {
    // SAFETY: this frame has no destructors.
    unsafe { allocated(IndexFetchTableData { rel }) }
}

unsafe extern "C-unwind" fn reset_fetch(_: *mut IndexFetchTableData) {}

/// Reports a row for which no transaction has to be waited for. The executor reads it when it locks it.
unsafe extern "C-unwind" fn fetch(
    _: *mut IndexFetchTableData,
    ctid: ItemPointer,
    snapshot: Snapshot,
    row: *mut TupleTableSlot,
    _: *mut bool,
    _: *mut bool,
) -> bool {
    // SAFETY: the executor passes its own dirty snapshot and slot.
    unsafe {
        ((*snapshot).xmin, (*snapshot).xmax) =
            (pg_sys::InvalidTransactionId, pg_sys::InvalidTransactionId);
        (*row).tts_tid = *ctid;
    }
    true
}

unsafe extern "C-unwind" fn end_fetch(state: *mut IndexFetchTableData) {
    // SAFETY: `begin_fetch` has allocated the state, and freeing it raises nothing.
    unsafe { pg_sys::pfree(state.cast()) }
}

/// Does nothing, since the predicate has inserted the row.
unsafe extern "C-unwind" fn insert(
    _: Relation,
    _: *mut TupleTableSlot,
    _: CommandId,
    _: c_int,
    _: *mut BulkInsertStateData,
    _: u32,
) {
}

unsafe extern "C-unwind" fn complete(_: Relation, _: *mut TupleTableSlot, _: u32, _: bool) {}

/// True, since the partition has refused a conflict with a row that the transaction's snapshot does not show.
unsafe extern "C-unwind" fn is_visible(_: Relation, _: *mut TupleTableSlot, _: Snapshot) -> bool {
    true
}
