//! Settings of pg_paxos and pg_zlog. Rows are logged here, not statements, so most have nothing to
//! decide; what would be a surprise is refused.

use std::ffi::{CStr, CString, c_void};

use pgrx::prelude::*;
use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting};

static PAXOS_ENABLED: GucSetting<bool> = GucSetting::<bool>::new(true);
static ZLOG_ENABLED: GucSetting<bool> = GucSetting::<bool>::new(true);
static PAXOS_MUTABLE: GucSetting<bool> = GucSetting::<bool>::new(true);
static ZLOG_MUTABLE: GucSetting<bool> = GucSetting::<bool>::new(true);
static PAXOS_NODE: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);

/// Defines the settings that are accepted but never read.
pub fn define() {
    define_enabled(c"pg_paxos.enabled", &PAXOS_ENABLED);
    define_enabled(c"pg_zlog.enabled", &ZLOG_ENABLED);
    for (name, setting) in [
        (c"pg_paxos.allow_mutable_functions", &PAXOS_MUTABLE),
        (c"pg_zlog.allow_mutable_functions", &ZLOG_MUTABLE),
    ] {
        GucRegistry::define_bool_guc(
            name,
            c"Has no effect: functions may return what they like.",
            c"Logs carry the rows that a statement has written, not the statement.",
            setting,
            GucContext::Userset,
            GucFlags::default(),
        );
    }
    GucRegistry::define_string_guc(
        c"pg_paxos.node_id",
        c"Has no effect: each node gets a number and a name when it joins.",
        c"See shardman.nodes.",
        &PAXOS_NODE,
        GucContext::Userset,
        GucFlags::default(),
    );
}

#[allow(unsafe_code)]
fn define_enabled(name: &'static CStr, setting: &'static GucSetting<bool>) {
    unsafe extern "C-unwind" fn check(
        value: *mut bool,
        _extra: *mut *mut c_void,
        _source: pg_sys::GucSource::Type,
    ) -> bool {
        // SAFETY: PostgreSQL hands over the new value. It prints the texts at once and frees
        // neither.
        unsafe {
            if !*value {
                pg_sys::GUC_check_errdetail_string =
                    c"Tables with a log are changed on all nodes or on none.".as_ptr().cast_mut();
                pg_sys::GUC_check_errhint_string =
                    c"Make the table one of this node with shardman.unreplicate_table()."
                        .as_ptr()
                        .cast_mut();
            }
            *value
        }
    }
    // SAFETY: the function may be called whenever a setting is changed.
    unsafe {
        GucRegistry::define_bool_guc_with_hooks(
            name,
            c"Can only be on: changes of tables with a log always go through it.",
            c"",
            setting,
            GucContext::Userset,
            GucFlags::default(),
            Some(check),
            None,
            None,
        );
    }
}
