//! Runs work as if within a trigger.
//!
//! The action of a foreign key is a trigger's work, and users' triggers tell it from a direct change by
//! `pg_trigger_depth()`. PostgreSQL does not export that counter, so it is given a trigger to call.

use pg::compat::raw;
use pgrx::pg_sys;

/// Calls `work` one level of triggers deeper, in the current memory context. A frame without destructors.
///
/// # Safety
/// `estate` belongs to a running statement, and the frame of `work` has no destructors.
#[allow(unsafe_code)]
pub unsafe fn within_trigger(estate: *mut pg_sys::EState, work: &mut dyn FnMut()) {
    // SAFETY: reads a variable of the backend.
    let mut task: Task<'_> = (unsafe { pg_sys::CurrentMemoryContext }, work);
    // PostgreSQL looks a function up only if it has no OID yet; any will do.
    let tgfoid = pg_sys::F_PG_TRIGGER_DEPTH.into();
    let mut function = pg_sys::FmgrInfo {
        fn_addr: Some(call),
        fn_oid: tgfoid,
        fn_stats: pg_sys::TrackFunctionsLevel::TRACK_FUNC_ALL as u8,
        fn_extra: (&raw mut task).cast(),
        ..Default::default()
    };
    let mut trigger = pg_sys::Trigger {
        tgfoid,
        tgtype: (pg_sys::TRIGGER_TYPE_BEFORE | pg_sys::TRIGGER_TYPE_TRUNCATE) as i16,
        tgenabled: pg_sys::TRIGGER_FIRES_ALWAYS as std::ffi::c_char,
        ..Default::default()
    };
    let mut triggers = pg_sys::TriggerDesc {
        triggers: &raw mut trigger,
        numtriggers: 1,
        trig_truncate_before_statement: true,
        ..Default::default()
    };
    let mut info = pg_sys::ResultRelInfo {
        ri_TrigDesc: &raw mut triggers,
        ri_TrigFunctions: &raw mut function,
        ..Default::default()
    };
    // SAFETY: for a trigger without a condition PostgreSQL only passes the relation on, and keeps none of the pointers.
    unsafe { raw::ExecBSTruncateTriggers(estate, &raw mut info) }
}

type Task<'a> = (pg_sys::MemoryContext, &'a mut dyn FnMut());

#[allow(unsafe_code)]
unsafe extern "C-unwind" fn call(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: `within_trigger` has put its task there, and PostgreSQL restores the memory context afterwards.
    unsafe {
        let (context, work) = &mut *(*(*call).flinfo).fn_extra.cast::<Task<'_>>();
        pg_sys::CurrentMemoryContext = *context;
        work();
    }
    pg_sys::Datum::null()
}
