//! Settings under which values become text that reads the same anywhere.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString};

use cluster::environment::Setting;
use pgrx::pg_sys;

/// Settings that are in force until [`TransmissionModes::leave`]. After an error, the abort undoes them.
pub struct TransmissionModes {
    nest_level: i32,
}

impl TransmissionModes {
    /// ISO dates, `postgres` intervals, exact floats, literals in which a backslash is one, names without needless
    /// quotes; and `search_path`, if given. These are the settings of `cluster::environment::VALUES` without which text
    /// cannot be read back, compared without a lookup by name because this runs for each row.
    pub fn enter(search_path: Option<&str>) -> TransmissionModes {
        // SAFETY: `leave`, or the abort of the transaction or subtransaction, ends this nest level.
        let nest_level = unsafe { pg_sys::NewGUCNestLevel() };
        // SAFETY: only this process's main thread writes the settings.
        unsafe {
            if pg_sys::DateStyle != pg_sys::USE_ISO_DATES as i32 {
                pg::guc::set_saved(c"datestyle", c"ISO");
            }
            if pg_sys::IntervalStyle != pg_sys::INTSTYLE_POSTGRES as i32 {
                pg::guc::set_saved(c"intervalstyle", c"postgres");
            }
            // All positive values print alike.
            if pg_sys::extra_float_digits < 1 {
                pg::guc::set_saved(c"extra_float_digits", c"3");
            }
            if !pg_sys::standard_conforming_strings {
                pg::guc::set_saved(c"standard_conforming_strings", c"on");
            }
            if pg_sys::quote_all_identifiers {
                pg::guc::set_saved(c"quote_all_identifiers", c"off");
            }
        }
        if let Some(path) = search_path {
            let path = CString::new(path).unwrap_or_default();
            pg::guc::set_saved(c"search_path", &path);
        }
        TransmissionModes { nest_level }
    }

    /// Puts some settings of `cluster::environment` in force.
    pub fn with(settings: &[Setting]) -> TransmissionModes {
        // SAFETY: `leave`, or the abort of the transaction or subtransaction, ends this nest level.
        let nest_level = unsafe { pg_sys::NewGUCNestLevel() };
        for (name, value) in settings {
            let [name, value] =
                [*name, *value].map(|it| CString::new(it).expect("a constant without NUL"));
            // SAFETY: null or a string, which is compared before any setting changes.
            let is_in_force = unsafe {
                let present = pg_sys::GetConfigOption(name.as_ptr(), false, false);
                !present.is_null() && CStr::from_ptr(present) == value.as_c_str()
            };
            if !is_in_force {
                pg::guc::set_saved(&name, &value);
            }
        }
        TransmissionModes { nest_level }
    }

    /// Runs `work` under some settings. Free if there are none.
    pub fn within<R>(settings: &[Setting], work: impl FnOnce() -> R) -> R {
        if settings.is_empty() {
            return work();
        }
        let modes = TransmissionModes::with(settings);
        let result = work();
        modes.leave();
        result
    }

    /// Puts the settings back.
    pub fn leave(self) {
        // SAFETY: the level is this value's own.
        unsafe { pg_sys::AtEOXact_GUC(true, self.nest_level) }
    }
}
