//! The executor's state of a relation that is changed.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pgrx::PgBox;
use pgrx::pg_sys::{self, EPQState, EState, HeapTupleData, ResultRelInfo, TupleTableSlot};

use super::raw;

/// Triggers BEFORE DELETE of a row that is at hand; false if they leave it alone. For plain-old
/// frames.
///
/// # Safety
/// The executor's pointers; the relation has such triggers.
pub unsafe fn fire_before_delete(
    estate: *mut EState,
    again: *mut EPQState,
    info: *mut ResultRelInfo,
    row: *mut HeapTupleData,
) -> bool {
    // SAFETY: per the contract.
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

/// Triggers BEFORE UPDATE of a row that is at hand, which may change `new`; false if they leave
/// it alone. For plain-old frames.
///
/// # Safety
/// The executor's pointers; the relation has such triggers.
pub unsafe fn fire_before_update(
    estate: *mut EState,
    again: *mut EPQState,
    info: *mut ResultRelInfo,
    row: *mut HeapTupleData,
    new: *mut TupleTableSlot,
) -> bool {
    // SAFETY: per the contract.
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

/// Has a copy of a relation's state make its own expressions of generated columns: PostgreSQL
/// keeps more about them by the address of the state.
///
/// # Safety
/// `info` is valid.
pub unsafe fn forget_generated(info: *mut ResultRelInfo) {
    // SAFETY: per the contract.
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
    // SAFETY: per the contract: null or valid.
    unsafe {
        let returning = (*info).ri_projectReturning.as_ref();
        returning.is_some_and(|it| u32::from(it.pi_state.flags) & pg_sys::EEO_FLAG_HAS_OLD != 0)
    }
}

/// How rows of the table become rows of a partition that was found for one; null if they are the
/// same.
///
/// # Safety
/// `partition` is the executor's.
pub unsafe fn map_to_partition(
    estate: *mut EState,
    partition: *mut ResultRelInfo,
) -> *mut pg_sys::TupleConversionMap {
    // SAFETY: per the contract.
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

/// Gives a state of the executor the range table of one relation, which `updated` columns are
/// changed of.
///
/// # Safety
/// `estate` is new, `relation` open, and `updated` a set as in [`super::Permissions`].
pub unsafe fn begin_range_table(
    estate: *mut EState,
    relation: pg_sys::Relation,
    updated: *mut pg_sys::Bitmapset,
) {
    // SAFETY: per the contract; nodes made here; guarded.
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
                PgBox::<permissions::Permissions>::alloc_node(pg_sys::NodeTag::T_RTEPermissionInfo)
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

/// [`fire_before_update`] for Rust frames.
///
/// # Safety
/// As there.
pub unsafe fn fire_before_update_guarded(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    row: *mut HeapTupleData,
    new: *mut TupleTableSlot,
) -> bool {
    // SAFETY: per the contract; errors that PostgreSQL raises become panics here.
    unsafe {
        pg_sys::ffi::pg_guard_ffi_boundary(|| {
            fire_before_update(estate, null_mut(), info, row, new)
        })
    }
}
