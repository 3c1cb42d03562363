//! The executor's state of a relation that is changed.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pgrx::PgBox;
use pgrx::pg_sys::{self, EPQState, EState, HeapTupleData, ResultRelInfo, TupleTableSlot};

use super::raw;

/// Fires the BEFORE DELETE triggers for `row`; false if they skip it. For frames without destructors.
///
/// # Safety
/// The pointers belong to the running executor, and the relation has such triggers.
pub unsafe fn fire_before_delete(
    estate: *mut EState,
    again: *mut EPQState,
    info: *mut ResultRelInfo,
    row: *mut HeapTupleData,
) -> bool {
    // SAFETY: the pointers belong to the running executor, and this frame has no destructors.
    unsafe {
        raw::ExecBRDeleteTriggers(
            estate,
            again,
            info,
            null_mut(),
            row,
            null_mut(),
            #[cfg(not(feature = "pg15"))]
            null_mut(),
            #[cfg(not(feature = "pg15"))]
            null_mut(),
            #[cfg(feature = "pg18")]
            false,
        )
    }
}

/// Fires the BEFORE UPDATE triggers for `row`, which may change `new`; false if they skip it. For frames without
/// destructors.
///
/// # Safety
/// The pointers belong to the running executor, and the relation has such triggers.
pub unsafe fn fire_before_update(
    estate: *mut EState,
    again: *mut EPQState,
    info: *mut ResultRelInfo,
    row: *mut HeapTupleData,
    new: *mut TupleTableSlot,
) -> bool {
    // SAFETY: the pointers belong to the running executor, and this frame has no destructors.
    unsafe {
        raw::ExecBRUpdateTriggers(
            estate,
            again,
            info,
            null_mut(),
            row,
            new,
            #[cfg(not(feature = "pg15"))]
            null_mut(),
            null_mut(),
            #[cfg(feature = "pg18")]
            false,
        )
    }
}

/// A guarded [`fire_before_update`] for frames with destructors.
///
/// # Safety
/// The pointers belong to the running executor, and the relation has such triggers.
pub unsafe fn fire_before_update_guarded(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    row: *mut HeapTupleData,
    new: *mut TupleTableSlot,
) -> bool {
    // SAFETY: the pointers belong to the executor; errors that PostgreSQL raises become panics here.
    unsafe {
        pg_sys::ffi::pg_guard_ffi_boundary(|| {
            fire_before_update(estate, null_mut(), info, row, new)
        })
    }
}

/// Makes a copied ResultRelInfo prepare its own expressions for generated columns: PostgreSQL keeps further state about
/// them by the ResultRelInfo's address.
///
/// # Safety
/// `info` is valid.
pub unsafe fn forget_generated(info: *mut ResultRelInfo) {
    // SAFETY: `info` is a valid ResultRelInfo.
    unsafe {
        #[cfg(feature = "pg15")]
        {
            (*info).ri_GeneratedExprs = null_mut();
        }
        #[cfg(not(feature = "pg15"))]
        {
            (*info).ri_GeneratedExprsI = null_mut();
            (*info).ri_GeneratedExprsU = null_mut();
        }
    }
}

/// Whether RETURNING of a statement names a row's former values, which 18 has.
///
/// # Safety
/// `info` is a result relation of the executor.
pub unsafe fn returns_old(info: *const ResultRelInfo) -> bool {
    #[cfg(not(feature = "pg18"))]
    {
        let _ = info;
        false
    }
    #[cfg(feature = "pg18")]
    // SAFETY: `info` is valid, and its projection is null or valid.
    unsafe {
        let returning = (*info).ri_projectReturning.as_ref();
        returning.is_some_and(|it| u32::from(it.pi_state.flags) & pg_sys::EEO_FLAG_HAS_OLD != 0)
    }
}

/// The map from a table's rows to those of the partition that tuple routing has found; null if the layouts agree.
///
/// # Safety
/// `partition` is the executor's.
pub unsafe fn map_to_partition(
    estate: *mut EState,
    partition: *mut ResultRelInfo,
) -> *mut pg_sys::TupleConversionMap {
    // SAFETY: `partition` is a result relation of `estate`.
    unsafe {
        #[cfg(feature = "pg15")]
        {
            let _ = estate;
            (*partition).ri_RootToPartitionMap
        }
        #[cfg(not(feature = "pg15"))]
        {
            raw::ExecGetRootToChildMap(partition, estate)
        }
    }
}

/// Gives `estate` a range table of one relation, of which the columns in `updated` are changed.
///
/// # Safety
/// `estate` is new, `relation` open, and `updated` a set as in [`super::Permissions`].
pub unsafe fn begin_range_table(
    estate: *mut EState,
    relation: pg_sys::Relation,
    updated: *mut pg_sys::Bitmapset,
) {
    // SAFETY: `estate` is new, `relation` is open, and the nodes are allocated here.
    unsafe {
        let entry =
            PgBox::<pg_sys::RangeTblEntry>::alloc_node(pg_sys::NodeTag::T_RangeTblEntry).into_pg();
        (*entry).rtekind = pg_sys::RTEKind::RTE_RELATION;
        (*entry).relid = (*relation).rd_id;
        (*entry).relkind = (*(*relation).rd_rel).relkind;
        (*entry).rellockmode = pg_sys::RowExclusiveLock as i32;
        #[cfg(feature = "pg15")]
        {
            (*entry).updatedCols = updated;
            pg_sys::ExecInitRangeTable(estate, pg_sys::lappend(null_mut(), entry.cast()));
        }
        #[cfg(not(feature = "pg15"))]
        {
            let permissions =
                PgBox::<super::Permissions>::alloc_node(pg_sys::NodeTag::T_RTEPermissionInfo)
                    .into_pg();
            (*permissions).relid = (*relation).rd_id;
            (*permissions).updatedCols = updated;
            (*entry).perminfoindex = 1;
            pg_sys::ExecInitRangeTable(
                estate,
                pg_sys::lappend(null_mut(), entry.cast()),
                pg_sys::lappend(null_mut(), permissions.cast()),
                #[cfg(feature = "pg18")]
                pg_sys::bms_make_singleton(1),
            );
        }
    }
}

/// Compresses a value by a column's `method`, in the current memory context. `None` if that saves nothing.
///
/// # Safety
/// `value` is of a type that can be toasted, and not null.
pub unsafe fn compress(value: pg_sys::Datum, method: std::ffi::c_char) -> Option<pg_sys::Datum> {
    unsafe extern "C-unwind" {
        /// Missing from pgrx.
        fn toast_compress_datum(value: pg_sys::Datum, method: std::ffi::c_char) -> pg_sys::Datum;
    }
    // SAFETY: the value is detoasted first, as the function requires; its errors become panics here.
    let compressed = unsafe {
        let plain = pg_sys::pg_detoast_datum(value.cast_mut_ptr()).into();
        pg_sys::ffi::pg_guard_ffi_boundary(|| toast_compress_datum(plain, method))
    };
    (!compressed.is_null()).then_some(compressed)
}

/// Which indexes need entries for an updated row. The default is none.
#[cfg(feature = "pg15")]
pub type UpdateIndexes = bool;
/// Which indexes need entries for an updated row. The default is none.
#[cfg(not(feature = "pg15"))]
pub type UpdateIndexes = pg_sys::TU_UpdateIndexes::Type;

/// Every index needs an entry.
#[cfg(feature = "pg15")]
pub const ALL_INDEXES: UpdateIndexes = true;
/// Every index needs an entry.
#[cfg(not(feature = "pg15"))]
pub const ALL_INDEXES: UpdateIndexes = pg_sys::TU_UpdateIndexes::TU_All;

/// Makes the index entries of a stored row, and returns the deferrable indexes that have to be rechecked.
///
/// # Safety
/// The indexes of `info` are open, and `row` has just been stored in it.
pub unsafe fn insert_index_entries(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    row: *mut TupleTableSlot,
    indexes: UpdateIndexes,
) -> *mut pg_sys::List {
    if indexes == UpdateIndexes::default() {
        return null_mut();
    }
    // SAFETY: the slot has the row's ctid.
    unsafe {
        pg_sys::ExecInsertIndexTuples(
            info,
            row,
            estate,
            false,
            false,
            null_mut(),
            null_mut(),
            #[cfg(not(feature = "pg15"))]
            (indexes != ALL_INDEXES),
        )
    }
}

/// The arguments of `ExecutorRun`.
#[derive(Clone, Copy)]
pub struct Run {
    /// The statement that has been started.
    pub statement: *mut pg_sys::QueryDesc,
    direction: pg_sys::ScanDirection::Type,
    count: u64,
    #[cfg(not(feature = "pg18"))]
    runs_once: bool,
}

/// An `ExecutorRun_hook` for all major versions.
pub trait RunHook {
    /// Runs the statement. A frame without destructors.
    ///
    /// # Safety
    /// PostgreSQL is calling the hook.
    unsafe fn run(run: Run);

    /// The function that PostgreSQL calls.
    ///
    /// # Safety
    /// The arguments are those of `ExecutorRun`.
    unsafe extern "C-unwind" fn hook(
        statement: *mut pg_sys::QueryDesc,
        direction: pg_sys::ScanDirection::Type,
        count: u64,
        #[cfg(not(feature = "pg18"))] runs_once: bool,
    ) {
        let run = Run {
            statement,
            direction,
            count,
            #[cfg(not(feature = "pg18"))]
            runs_once,
        };
        // SAFETY: PostgreSQL is calling the hook.
        unsafe { Self::run(run) }
    }
}

impl Run {
    /// Whether all rows are asked for.
    pub fn is_to_end(self) -> bool {
        self.count == 0 && self.direction == pg_sys::ScanDirection::ForwardScanDirection
    }

    /// The same run, which stops after `count` rows.
    pub fn up_to(self, count: u64) -> Run {
        Run { count, ..self }
    }

    /// Calls another hook, or without one the standard function. For frames without destructors.
    ///
    /// # Safety
    /// The statement has been started.
    pub unsafe fn call(self, hook: pg_sys::ExecutorRun_hook_type) {
        // SAFETY: the arguments are those that PostgreSQL has passed.
        unsafe {
            hook.unwrap_or(raw::standard_ExecutorRun)(
                self.statement,
                self.direction,
                self.count,
                #[cfg(not(feature = "pg18"))]
                self.runs_once,
            )
        }
    }
}

/// Runs a statement until it has returned all its rows.
///
/// # Safety
/// `statement` has been started, and has not run yet.
pub unsafe fn run_to_end(statement: *mut pg_sys::QueryDesc) {
    // SAFETY: a count of 0 means no limit.
    unsafe {
        pg_sys::ExecutorRun(
            statement,
            pg_sys::ScanDirection::ForwardScanDirection,
            0,
            #[cfg(not(feature = "pg18"))]
            true,
        )
    }
}
