//! TABLESAMPLE of a remote partition.
//!
//! A scan that is repeated within a statement must find the same rows. So a sample without REPEATABLE gets a seed as a
//! parameter, which is drawn once for each execution.
#![allow(unsafe_code)]

use std::hash::{BuildHasher, RandomState};
use std::ptr::null_mut;

use pg::lists::{cells, list_of};
use pg::nodes::{make_call, number_const};
use pgrx::pg_sys::{self, List, Node, TableSampleClause};

use super::{Parameters, typed};

/// The OID of `random()`, whose constant has another name in each version.
const RANDOM: pg_sys::Oid = pg_sys::Oid::from_u32(1598);

/// The expression that stands for a seed among the parameters of a plan. No other parameter is volatile.
fn undrawn_seed() -> *mut Node {
    // SAFETY: the function takes no arguments.
    unsafe { make_call(RANDOM, pg_sys::FLOAT8OID, null_mut()) }
}

/// The clause as it is sent, with parameters for its arguments and its seed.
///
/// # Safety
/// The expressions of `sample` are valid, and read no columns.
pub unsafe fn sent_sample(
    sample: &TableSampleClause,
    parameters: &mut Parameters,
) -> *mut TableSampleClause {
    let seed = if sample.repeatable.is_null() { undrawn_seed() } else { sample.repeatable.cast() };
    // SAFETY: only a copy of the clause is changed.
    unsafe {
        let sent: *mut TableSampleClause =
            pg_sys::copyObjectImpl(std::ptr::from_ref(sample).cast()).cast();
        (*sent).args = list_of(cells(sample.args).map(|it| typed(parameters.value(it))));
        (*sent).repeatable = typed(parameters.value(seed)).cast();
        sent
    }
}

/// The parameters of a scan for one execution.
///
/// # Safety
/// `parameters` is a list of expressions.
pub unsafe fn with_drawn_seed(parameters: *mut List) -> *mut List {
    // SAFETY: the cast follows the tag.
    unsafe {
        list_of(cells::<Node>(parameters).map(|it| {
            let is_seed = (*it).type_ == pg_sys::NodeTag::T_FuncExpr
                && (*it.cast::<pg_sys::FuncExpr>()).funcid == RANDOM;
            if is_seed {
                number_const(
                    pg_sys::FLOAT8OID,
                    f64::from(RandomState::new().hash_one(()) as u32).to_bits(),
                )
            } else {
                it
            }
        }))
    }
}
