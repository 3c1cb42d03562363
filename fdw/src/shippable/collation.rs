//! Where an expression's collation comes from. The parser on the remote side derives collations again from what is
//! printed, so only those it would derive the same may matter: the foreign columns' own and, between nodes of one
//! cluster (which have the same locale), the default.

use pg::walk::{Step, walk_expression};
use pgrx::pg_sys::{self, Node, NodeTag};

use crate::types::base_type;

/// The collation of a subexpression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Collation {
    /// Not collatable, or the default without a foreign column in it.
    None,
    /// The collation comes from a foreign column.
    Safe(pg_sys::Oid),
    /// The collation comes from elsewhere, and must not affect the result.
    Unsafe,
}

impl Collation {
    /// The collation of a constant, a parameter, or another relation's column.
    pub fn of_outside(collation: pg_sys::Oid) -> Collation {
        if collation == pg_sys::InvalidOid || collation == pg_sys::DEFAULT_COLLATION_OID {
            Collation::None
        } else {
            Collation::Unsafe
        }
    }

    /// The collation of a foreign column.
    pub fn of_column(collation: pg_sys::Oid) -> Collation {
        if collation == pg_sys::InvalidOid { Collation::None } else { Collation::Safe(collation) }
    }

    /// The combined collation of two sibling expressions.
    pub fn and(self, other: Collation) -> Collation {
        use Collation::{None, Safe, Unsafe};
        match (self, other) {
            (Unsafe, _) | (_, Unsafe) => Unsafe,
            (None, c) | (c, None) => c,
            (Safe(a), Safe(b)) if a == b => self,
            (Safe(pg_sys::DEFAULT_COLLATION_OID), c) | (c, Safe(pg_sys::DEFAULT_COLLATION_OID)) => {
                c
            }
            (Safe(_), Safe(_)) => Unsafe,
        }
    }

    /// The collation of a node that returns `result` and whose arguments have `self`.
    pub fn of_result(self, result: pg_sys::Oid) -> Collation {
        if result == pg_sys::InvalidOid {
            Collation::None
        } else if self == Collation::Safe(result) {
            self
        } else if result == pg_sys::DEFAULT_COLLATION_OID && self == Collation::None {
            Collation::None
        } else {
            Collation::Unsafe
        }
    }

    /// Whether a function may be called with input collation `input` on the remote side.
    pub fn permits(self, input: pg_sys::Oid, same_locale: bool) -> bool {
        input == pg_sys::InvalidOid
            || self == Collation::Safe(input)
            || (same_locale && self == Collation::None && input == pg_sys::DEFAULT_COLLATION_OID)
    }
}

/// Whether a parameter has another collation on the remote side, where it gets that of its base type.
pub(super) fn is_lost(parameter: &pg_sys::Param) -> bool {
    #[allow(unsafe_code)]
    // SAFETY: catalogue lookups take any OID, and pgrx guards them against errors.
    let there = unsafe { pg_sys::get_typcollation(base_type(parameter.paramtype, -1).0) };
    parameter.paramcollid != there
}

/// Whether an expression's collation may come from a parameter that has another one on the remote node.
///
/// # Safety
/// `expression` is null or a valid expression of an analysed query.
#[allow(unsafe_code)]
pub unsafe fn loses_collation(expression: *mut Node) -> bool {
    // SAFETY: `expression` is null or a valid expression of an analysed query; casts follow the tags.
    unsafe {
        pg_sys::exprCollation(expression) != pg_sys::InvalidOid
            && walk_expression(expression, |node, tag| match tag {
                NodeTag::T_CollateExpr => Step::Skip,
                NodeTag::T_Param => {
                    let parameter = &*node.cast::<pg_sys::Param>();
                    let is_external = parameter.paramkind == pg_sys::ParamKind::PARAM_EXTERN;
                    if is_external && is_lost(parameter) { Step::Found } else { Step::Skip }
                }
                _ => Step::Enter,
            })
    }
}
