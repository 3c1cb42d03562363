//! Estimates the generic plan of another node's statement with earlier parameter values.
//!
//! PostgreSQL makes a few custom plans for a prepared statement, and then a generic one. That one is given the last
//! values of the parameters that the sender marks as [`Steady`]. It stays generic, and only its estimates are better.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hasher};

use cluster::sharding::Steady;
use pgrx::{PgMemoryContexts, pg_sys};

/// The number of statements whose values are remembered; beyond that all are forgotten.
const MAX_STATEMENTS: usize = 100;

/// Values in a memory context of their own.
#[derive(Clone, Copy)]
struct Seen {
    context: pg_sys::MemoryContext,
    values: pg_sys::ParamListInfo,
}

thread_local! {
    /// The values that each statement was last planned for, by the hash of its text.
    static SEEN: RefCell<HashMap<u64, Seen>> = RefCell::default();
}

/// What to plan a statement with: the values at hand, or those to estimate by.
///
/// # Safety
/// `parameters` are the planner's, for a statement with this text.
#[allow(unsafe_code)]
pub unsafe fn estimate_by(text: &str, parameters: pg_sys::ParamListInfo) -> pg_sys::ParamListInfo {
    let Some(steady) = Steady::of(text) else { return parameters };
    let mut hasher = DefaultHasher::new();
    hasher.write(text.as_bytes());
    let key = hasher.finish();
    if parameters.is_null() {
        return SEEN.with(|all| all.borrow().get(&key).map_or(parameters, |seen| seen.values));
    }
    // SAFETY: `parameters` is the planner's list, and is not null.
    let seen = unsafe { copy_of(parameters, &steady) };
    let mut forgotten = Vec::new();
    SEEN.with(|all| {
        let mut all = all.borrow_mut();
        if all.len() >= MAX_STATEMENTS {
            forgotten.extend(all.drain().map(|(_, seen)| seen));
        }
        forgotten.extend(all.insert(key, seen));
    });
    for seen in forgotten {
        // SAFETY: the values have left the map, and no planning uses them.
        unsafe { pg_sys::MemoryContextDelete(seen.context) };
    }
    parameters
}

/// Copies a statement's parameters, leaving only the steady ones valid.
#[allow(unsafe_code)]
unsafe fn copy_of(parameters: pg_sys::ParamListInfo, steady: &Steady) -> Seen {
    // SAFETY: `parameters` is valid, and its copy has `numParams` entries.
    unsafe {
        let context = pg_sys::AllocSetContextCreateInternal(
            pg_sys::TopMemoryContext,
            c"shardman steady values".as_ptr(),
            0,
            1024,
            8 * 1024,
        );
        let values =
            PgMemoryContexts::For(context).switch_to(|_| pg_sys::copyParamList(parameters));
        let entries = (*values).params.as_mut_ptr();
        for number in 1..=(*values).numParams as u16 {
            let entry = &mut *entries.add(usize::from(number) - 1);
            // Only to estimate by, not to be put into the plan.
            entry.pflags = 0;
            if !steady.parameters.contains(&number) {
                entry.ptype = pg_sys::InvalidOid;
            }
        }
        Seen { context, values }
    }
}
