//! Identity columns: PostgreSQL draws their values by a node of its own, which
//! no function stands for. In statements on managed sequences a call of ours
//! takes its place before they are planned.
#![allow(unsafe_code)]

use pg::lists::list_of;
use pg::nodes::{make_call, number_const};
use pg::walk::{any, replace_in_tree, walk_tree};
use pg::{OrRaise, Report};
use pgrx::pg_sys::{Node, NodeTag};
use pgrx::prelude::*;

use super::support::our_nextval;
use crate::catalog::registry;

/// The collation that a call made here is given: inserting into the table needs no privileges on its sequence.
/// A user's call has none, since its argument is of a type without collations.
const IDENTITY: pg_sys::Oid = pg_sys::C_COLLATION_OID;

/// Puts our calls in place of the identity values of managed sequences.
///
/// # Safety
/// `query` is valid and about to be planned; what is returned takes its place.
pub unsafe fn replace_identity_values(
    query: *mut pg_sys::Query,
) -> Result<*mut pg_sys::Query, Report> {
    // SAFETY: `query` belongs to the planner; the cast follows the tag.
    unsafe {
        let writes =
            (*query).commandType != pg_sys::CmdType::CMD_SELECT || (*query).hasModifyingCTE;
        if !writes
            || !walk_tree(query.cast(), any(pg_sys::NodeTag::T_NextValueExpr))
            || registry()?.has_no_sequences()
        {
            return Ok(query);
        }
        Ok(replace_in_tree(query, &mut |node, tag| {
            let drawn = (tag == NodeTag::T_NextValueExpr)
                .then(|| &*node.cast::<pg_sys::NextValueExpr>())?;
            identity_call(drawn.seqid, drawn.typeId).or_raise()
        }))
    }
}

/// An expression that draws a value of an identity column's type; `None` if the
/// sequence is not managed.
pub fn identity_call(
    sequence: pg_sys::Oid,
    type_oid: pg_sys::Oid,
) -> Result<Option<*mut Node>, Report> {
    let is_managed = registry()?.sequence(sequence).is_some();
    let Some(ours) = our_nextval().filter(|_| is_managed) else { return Ok(None) };
    let cast = match type_oid {
        pg_sys::INT4OID => Some(pg_sys::F_INT4_INT8),
        pg_sys::INT2OID => Some(pg_sys::F_INT2_INT8),
        _ => None,
    };
    // SAFETY: nodes made in the current memory context; guarded.
    unsafe {
        let argument = number_const(pg_sys::REGCLASSOID, sequence);
        let call = make_call(ours, pg_sys::INT8OID, list_of([argument]));
        (*call.cast::<pg_sys::FuncExpr>()).inputcollid = IDENTITY;
        Ok(Some(cast.map_or(call, |cast| make_call(cast.into(), type_oid, list_of([call])))))
    }
}

/// Whether a call of `shardman.nextval` was built by [`identity_call`].
///
/// # Safety
/// `call` is the call that is being answered.
pub unsafe fn is_identity_call(call: pg_sys::FunctionCallInfo) -> bool {
    // SAFETY: the function manager keeps the call's data valid until it returns.
    unsafe { (*call).fncollation == IDENTITY }
}
