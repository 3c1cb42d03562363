//! ExecutorFinish_hook: the triggers of a statement have fired, and what they have noted for
//! unique keys is written down, and that for foreign keys settled.
#![allow(unsafe_code)]

use fdw::compat::raw;
use pgrx::prelude::*;

use crate::triggers::{actions, postponed};
use crate::{references, unique};

static mut PREVIOUS: pg_sys::ExecutorFinish_hook_type = None;

pub fn install() {
    // SAFETY: as for every hook, set before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::ExecutorFinish_hook;
        pg_sys::ExecutorFinish_hook = Some(finish);
    }
}

unsafe extern "C-unwind" fn finish(statement: *mut pg_sys::QueryDesc) {
    // SAFETY: plain-old frame; the argument is PostgreSQL's own.
    unsafe {
        if actions::concerns(statement) {
            fdw::callback(|| Ok(actions::check_statement(statement)?));
        }
        postponed::participant::postpone(statement);
        match PREVIOUS {
            Some(previous) => previous(statement),
            None => raw::standard_ExecutorFinish(statement),
        }
        unique::end_statement((*(*statement).estate).es_query_cxt);
        if unique::are_noted() {
            fdw::callback(|| Ok(unique::write_down()?));
        }
        if references::are_noted() {
            fdw::callback(|| Ok(references::settle()?));
        }
    }
}
