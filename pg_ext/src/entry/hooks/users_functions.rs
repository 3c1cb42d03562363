//! fmgr_hook: the code of ordinary roles never runs with the privileges of the extension.
//!
//! Jobs and schema changes handle users' tables as a superuser, and PostgreSQL calls users' functions in passing: it folds
//! the constants of checks, index predicates and partition keys, and checks the domains within literals. Such a
//! function runs as its owner instead, in a security-restricted operation.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};

use pg::{Report, syscache};
use pgrx::pg_catalog::pg_proc::PgProc;
use pgrx::pg_sys::{FmgrHookEventType, Oid};
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::txn::lasting_effects;

static mut PREVIOUS_NEEDS: pg_sys::needs_fmgr_hook_type = None;
static mut PREVIOUS: pg_sys::fmgr_hook_type = None;

thread_local! {
    /// The function that the executor is about to look up. The planner asks whether the hook is needed, too, and a
    /// function that it did not inline for that reason would not match its index.
    static NEXT: Cell<Option<Oid>> = const { Cell::new(None) };
    /// An entry for each call that is under way, the innermost last.
    static CALLS: RefCell<Vec<Option<ActingAs>>> = const { RefCell::new(Vec::new()) };
}

pub fn install() {
    // SAFETY: the postmaster sets the hook before any backend exists.
    unsafe {
        (PREVIOUS_NEEDS, PREVIOUS) = (pg_sys::needs_fmgr_hook, pg_sys::fmgr_hook);
        pg_sys::needs_fmgr_hook = Some(is_needed);
        pg_sys::fmgr_hook = Some(around_call);
    }
}

/// Called when the executor prepares a call while the privileges of the extension are in force.
pub fn before_lookup(function: Oid) -> Result<(), Report> {
    if ordinary_owner(function).is_some() {
        NEXT.set(Some(function));
        return Ok(());
    }
    // A domain's check is a user's code even if it calls only PostgreSQL's functions, which pass through no hook.
    if !is_reading_literal() || !may_use_rights(function) {
        return Ok(());
    }
    let name = syscache::function_name(function);
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
        format!(
            "cannot call function {name} in the check of a domain with the rights of the extension"
        ),
    )
    .detail("An index or constraint has an array or composite constant with values of that domain.")
    .hint("Have the check call it through a function of your own in PL/pgSQL."))
}

/// The owner of a function, unless that is a superuser.
fn ordinary_owner(function: Oid) -> Option<Oid> {
    if function.to_u32() < pg_sys::FirstNormalObjectId {
        return None;
    }
    // SAFETY: a guarded syscache lookup.
    Some(PgProc::new(function)?.proowner())
        .filter(|owner| unsafe { !pg_sys::superuser_arg(*owner) })
}

/// Whether a function may change something or read tables. PostgreSQL's stable ones that read tables are not parallel safe.
fn may_use_rights(function: Oid) -> bool {
    // SAFETY: guarded syscache lookups of a function that exists.
    let (volatility, parallel) =
        unsafe { (pg_sys::func_volatile(function) as u8, pg_sys::func_parallel(function) as u8) };
    volatility == pg_sys::PROVOLATILE_VOLATILE
        || volatility == pg_sys::PROVOLATILE_STABLE && parallel != pg_sys::PROPARALLEL_SAFE
}

/// Whether the parser has an input function read a literal: it has set up the callback for an error's position then.
fn is_reading_literal() -> bool {
    let mut sample = pg_sys::ParseCallbackState::default();
    // SAFETY: the sample is taken off the stack of callbacks at once, and the entries of that stack are in live frames.
    unsafe {
        let stack = pg_sys::error_context_stack;
        pg_sys::setup_parser_errposition_callback(&raw mut sample, std::ptr::null_mut(), -1);
        pg_sys::error_context_stack = stack;
        let address = |entry: &pg_sys::ErrorContextCallback| entry.callback.map(|it| it as usize);
        std::iter::successors(stack.as_ref(), |entry| entry.previous.as_ref())
            .any(|entry| address(entry) == address(&sample.errcallback))
    }
}

unsafe extern "C-unwind" fn is_needed(function: Oid) -> bool {
    // The functions of triggers pass no other hook.
    lasting_effects::note_function(function);
    // SAFETY: PostgreSQL passes valid arguments to its hook, and this frame has no destructors.
    NEXT.take() == Some(function) || unsafe { PREVIOUS_NEEDS.is_some_and(|needs| needs(function)) }
}

/// PostgreSQL also calls this for all functions with SECURITY DEFINER or SET.
unsafe extern "C-unwind" fn around_call(
    event: FmgrHookEventType::Type,
    function: *mut pg_sys::FmgrInfo,
    private: *mut pg_sys::Datum,
) {
    if event != FmgrHookEventType::FHET_START {
        drop(CALLS.with_borrow_mut(Vec::pop));
    }
    // SAFETY: PostgreSQL passes valid arguments to its hook, and this frame has no destructors.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(event, function, private);
        }
        if event == FmgrHookEventType::FHET_START {
            pg::callback(|| {
                let called = ActingAs::has_rights_of_extension().then(|| (*function).fn_oid);
                let acting = called.and_then(ordinary_owner).map(ActingAs::restricted);
                CALLS.with_borrow_mut(|calls| calls.push(acting));
                Ok(())
            });
        }
    }
}
