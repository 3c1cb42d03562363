//! The assigned columns, for built-in triggers of a relation that the running statement does not name.
//!
//! PostgreSQL takes them from the range table. With none, `tsvector_update_trigger` leaves its column as it was.
#![allow(unsafe_code)]

use pgrx::pg_sys;
use pgrx::pg_sys::{Bitmapset, Datum, FmgrInfo, FunctionCallInfo, ResultRelInfo, TriggerData};

use super::triggers_in;
use crate::types::is_builtin;

/// What [`call`] finds in `fn_extra`.
struct Wrapped {
    function: FmgrInfo,
    columns: *mut Bitmapset,
}

/// Has the built-in trigger functions of a result relation see these columns as assigned.
///
/// # Safety
/// `info` is the caller's own copy and has triggers. The current memory context lives as long as it is used.
pub unsafe fn pass_assigned_columns(info: *mut ResultRelInfo, numbers: impl Iterator<Item = i16>) {
    // SAFETY: the array has a zeroed entry for each trigger, and PostgreSQL looks up those that stay so.
    unsafe {
        let triggers = triggers_in(&*(*info).ri_TrigDesc);
        if !triggers.iter().any(|it| is_builtin(it.tgfoid)) {
            return;
        }
        let columns = numbers.fold(std::ptr::null_mut(), |set, number| {
            pg_sys::bms_add_member(
                set,
                i32::from(number) - pg_sys::FirstLowInvalidHeapAttributeNumber,
            )
        });
        let functions: *mut FmgrInfo =
            pg_sys::palloc0(triggers.len() * size_of::<FmgrInfo>()).cast();
        for (at, trigger) in triggers.iter().enumerate().filter(|(_, it)| is_builtin(it.tgfoid)) {
            let wrapped: *mut Wrapped = pg_sys::palloc0(size_of::<Wrapped>()).cast();
            pg_sys::fmgr_info(trigger.tgfoid, &raw mut (*wrapped).function);
            (*wrapped).columns = columns;
            *functions.add(at) =
                FmgrInfo { fn_addr: Some(call), fn_extra: wrapped.cast(), ..(*wrapped).function };
        }
        (*info).ri_TrigFunctions = functions;
    }
}

/// Calls the wrapped trigger function with the assigned columns. A frame without destructors.
unsafe extern "C-unwind" fn call(info: FunctionCallInfo) -> Datum {
    // SAFETY: called as a trigger, through an entry that `pass_assigned_columns` has made.
    unsafe {
        let wrapped: *mut Wrapped = (*(*info).flinfo).fn_extra.cast();
        (*(*info).context.cast::<TriggerData>()).tg_updatedcols = (*wrapped).columns;
        (*info).flinfo = &raw mut (*wrapped).function;
        (*wrapped).function.fn_addr.map_or(Datum::null(), |function| function(info))
    }
}
