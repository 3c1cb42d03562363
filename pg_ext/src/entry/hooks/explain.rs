//! ExplainOneQuery_hook: why a point statement was not the router's, and why nodes do not run a
//! statement by themselves.
//!
//! Plans have no place for it, so the statement is planned and shown as
//! PostgreSQL does it itself, with one property more at its end. `EXPLAIN EXECUTE`
//! does not come this way.

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, CString, c_char, c_int};
use std::ptr::{null, null_mut};

use pg::compat;
use pgrx::prelude::*;

static mut PREVIOUS: pg_sys::ExplainOneQuery_hook_type = None;

thread_local! {
    /// The statement that is being explained; only compared.
    static EXPLAINED: Cell<*const pg_sys::Query> = const { Cell::new(null()) };
    /// The label and the reason for each planner that has declined the statement.
    static REASONS: RefCell<Vec<(&'static CStr, String)>> = const { RefCell::new(Vec::new()) };
}

#[allow(unsafe_code)]
pub fn install() {
    // SAFETY: the postmaster sets the hook before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::ExplainOneQuery_hook;
        pg_sys::ExplainOneQuery_hook = Some(explain);
    }
}

/// Records why the router did not take a statement.
pub(super) fn record_not_routed(query: *const pg_sys::Query, reason: &str) {
    record(query, c"Not Routed", reason);
}

/// Records why nodes do not run a statement by themselves.
pub(super) fn record_not_divided(query: *const pg_sys::Query, reason: &str) {
    record(query, c"Not Divided", reason);
}

fn record(query: *const pg_sys::Query, label: &'static CStr, reason: &str) {
    if EXPLAINED.get() == query {
        REASONS.with_borrow_mut(|reasons| {
            // A reason that both planners give is shown once.
            if reasons.iter().all(|(_, known)| known != reason) {
                reasons.push((label, reason.to_owned()));
            }
        });
    }
}

#[allow(unsafe_code)]
unsafe extern "C-unwind" fn explain(
    query: *mut pg_sys::Query,
    cursor_options: c_int,
    into: *mut pg_sys::IntoClause,
    es: *mut pg_sys::ExplainState,
    query_string: *const c_char,
    parameters: pg_sys::ParamListInfo,
    environment: *mut pg_sys::QueryEnvironment,
) {
    // SAFETY: PostgreSQL passes valid arguments to its hook, and this frame has no destructors.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(query, cursor_options, into, es, query_string, parameters, environment);
            return;
        }
        EXPLAINED.set(query);
        drop(REASONS.take());
        compat::explain_query(
            query,
            cursor_options,
            into,
            es,
            query_string,
            parameters,
            environment,
        );
        EXPLAINED.set(null());
        pg::callback(|| {
            for (label, reason) in REASONS.take() {
                add_property(es, label, &reason);
            }
            Ok(())
        });
    }
}

/// Adds a property to the statement that was shown last, by reopening its group.
#[allow(unsafe_code)]
unsafe fn add_property(es: *mut pg_sys::ExplainState, label: &CStr, value: &str) {
    let value = CString::new(value).unwrap_or_default();
    // SAFETY: EXPLAIN's own state and text, with the group's end as its last line.
    unsafe {
        let group = c"Query".as_ptr();
        let text = &mut *(*es).str_;
        let closing = match (*es).format {
            pg_sys::ExplainFormat::EXPLAIN_FORMAT_TEXT => None,
            pg_sys::ExplainFormat::EXPLAIN_FORMAT_XML => Some("</Query>\n"),
            pg_sys::ExplainFormat::EXPLAIN_FORMAT_JSON => Some("}"),
            _ => Some(""),
        };
        let Some(closing) = closing else {
            pg_sys::ExplainPropertyText(label.as_ptr(), value.as_ptr(), es);
            return;
        };
        let written = std::slice::from_raw_parts(text.data.cast::<u8>(), text.len as usize);
        let Some(rest) = written.strip_suffix(closing.as_bytes()) else { return };
        let is_json = closing == "}";
        let mut end = rest.len();
        if !closing.is_empty() {
            end -= rest.iter().rev().take_while(|byte| **byte == b' ').count();
            end -= usize::from(is_json && rest[..end].ends_with(b"\n"));
        }
        text.len = end as c_int;
        *text.data.add(end) = 0;
        (*es).indent += 1;
        if (*es).format != pg_sys::ExplainFormat::EXPLAIN_FORMAT_XML {
            let stack = (*es).grouping_stack;
            (*es).grouping_stack = pg_sys::lcons_int(1, stack);
        }
        pg_sys::ExplainPropertyText(label.as_ptr(), value.as_ptr(), es);
        pg_sys::ExplainCloseGroup(group, null_mut(), true, es);
    }
}
