//! Aggregate calls: what they consist of besides expressions, and how their
//! transition state travels.
#![allow(unsafe_code)]

use pgrx::pg_sys;

use super::NotShippable;
use crate::types::is_builtin;

/// Columns of pg_aggregate, the same in 15 to 18.
const FINAL_FUNCTION: i16 = 5;
const COMBINE_FUNCTION: i16 = 6;
const SERIAL_FUNCTION: i16 = 7;
const SORT_OPERATOR: i16 = 16;
const TRANSITION_TYPE: i16 = 17;

/// Columns of an aggregate's row in pg_aggregate that are never null and of type oid; `None` if
/// there is none.
fn columns<const N: usize>(aggregate: pg_sys::Oid, numbers: [i16; N]) -> Option<[pg_sys::Oid; N]> {
    let cache = pg_sys::SysCacheIdentifier::AGGFNOID as i32;
    // SAFETY: guarded lookups; the tuple is held until it is released.
    unsafe {
        let tuple = pg_sys::SearchSysCache1(cache, pg_sys::Datum::from(aggregate));
        if tuple.is_null() {
            return None;
        }
        let found = numbers.map(|number| {
            let mut is_null = false;
            let value = pg_sys::SysCacheGetAttr(cache, tuple, number, &raw mut is_null);
            pg_sys::Oid::from(value.value() as u32)
        });
        pg_sys::ReleaseSysCache(tuple);
        Some(found)
    }
}

/// Whether an aggregate returns an extreme, as min() and max() do, so that duplicates do not matter.
pub fn is_extreme(aggregate: pg_sys::Oid) -> bool {
    columns(aggregate, [SORT_OPERATOR]).is_some_and(|[operator]| operator != pg_sys::InvalidOid)
}

/// Whether an aggregate has the state of `array_agg()` or `string_agg()`, which PostgreSQL serializes from version 16
/// on. An array's state depends on the node's OIDs and the client's encoding, and neither is smaller than its rows.
fn collects_rows(aggregate: pg_sys::Oid) -> bool {
    // array_agg_serialize, array_agg_array_serialize and string_agg_serialize.
    const SERIALIZERS: [u32; 3] = [6294, 6297, 6300];
    columns(aggregate, [SERIAL_FUNCTION]).is_some_and(|[it]| SERIALIZERS.contains(&it.to_u32()))
}

/// How the other side returns the transition state of a partial aggregate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateForm {
    /// The aggregate has no final function: its result is its state.
    Result,
    /// Only the executor on the remote side can stop before the final function.
    Marked,
}

/// How to get the state of `aggregate`, a partial one.
///
/// # Safety
/// `aggregate` is a valid Aggref that the planner has prepared.
pub unsafe fn state_form(aggregate: *const pg_sys::Aggref) -> Result<StateForm, NotShippable> {
    // SAFETY: `aggregate` is a valid Aggref that the planner has prepared.
    let function = unsafe { (*aggregate).aggfnoid };
    let Some([final_function, declared]) = columns(function, [FINAL_FUNCTION, TRANSITION_TYPE])
    else {
        return Err(NotShippable { reason: "it calls an aggregate that does not exist" });
    };
    // SAFETY: `aggregate` is a valid Aggref that the planner has prepared.
    let resolved = unsafe { (*aggregate).aggtranstype };
    if declared != resolved {
        return Err(NotShippable { reason: "an aggregate's state has no type of its own" });
    }
    if collects_rows(function) {
        return Err(NotShippable { reason: "an aggregate's state holds all its rows" });
    }
    if final_function == pg_sys::InvalidOid
        && is_builtin(resolved)
        && declared != pg_sys::INTERNALOID
    {
        return Ok(StateForm::Result);
    }
    Ok(StateForm::Marked)
}

/// What PostgreSQL knows of an aggregate's transition state.
pub struct Transition {
    /// The state's type.
    pub state: pg_sys::Oid,
    /// How the remote node returns the state.
    pub form: StateForm,
}

/// The transition state of `aggregate`, an analysed call that the planner has not seen; `None` if
/// states of several nodes cannot be combined.
///
/// # Safety
/// `aggregate` is a valid Aggref.
pub unsafe fn transition(aggregate: *const pg_sys::Aggref) -> Option<Transition> {
    // SAFETY: `aggregate` is a valid Aggref.
    unsafe {
        let a = &*aggregate;
        if !a.aggorder.is_null()
            || !a.aggdistinct.is_null()
            || !a.aggdirectargs.is_null()
            || a.agglevelsup != 0
            || collects_rows(a.aggfnoid)
        {
            return None;
        }
        let wanted = [COMBINE_FUNCTION, SERIAL_FUNCTION, FINAL_FUNCTION, TRANSITION_TYPE];
        let [combine, serial, last, state] = columns(a.aggfnoid, wanted)?;
        let none = pg_sys::InvalidOid;
        let is_internal = state == pg_sys::INTERNALOID;
        // The type of a polymorphic state depends on the call.
        let is_polymorphic =
            !is_internal && pg_sys::get_typtype(state) as u8 == pg_sys::TYPTYPE_PSEUDO;
        if combine == none || (is_internal && serial == none) || is_polymorphic {
            return None;
        }
        let is_result = last == none && !is_internal && is_builtin(state);
        let form = if is_result { StateForm::Result } else { StateForm::Marked };
        Some(Transition { state, form })
    }
}
