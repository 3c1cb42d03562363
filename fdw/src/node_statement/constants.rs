//! Constants that are sent as parameters, so that nodes keep one plan for statements that differ only in them.
//!
//! A generic plan must not replace a better one. So only equalities count, and only with columns of which every value is
//! rare.
#![allow(unsafe_code)]

use pg::lists::{cells, entry_at};
use pgrx::pg_sys::{self, Node, NodeTag, Query};

use super::tables::{distinct_values, greatest_frequency, rows_of};
use crate::deparse::can_be_parameter;
use crate::router::column_ref::OwnColumn;
use crate::router::merge::conjuncts;
use crate::router::under_relabelling;

/// The greatest share of a table's rows that a rare value has.
const RARE: f64 = 0.001;

/// Such constants in the WHERE of a query.
///
/// # Safety
/// `query` is valid, and its tables are locked.
pub unsafe fn interchangeable_constants(query: *mut Query) -> Vec<*mut Node> {
    // SAFETY: the cast follows the tag, and a column of this level names an entry of the range table.
    unsafe {
        let constant_of = |condition: *mut Node| {
            let comparison = pg::nodes::is_a(condition, NodeTag::T_OpExpr)
                .then(|| &*condition.cast::<pg_sys::OpExpr>())?;
            let [left, right] = Vec::from_iter(cells::<Node>(comparison.args))[..] else {
                return None;
            };
            let (column, constant) =
                [(left, right), (right, left)].into_iter().find(|it| can_be_parameter(it.1))?;
            let column = OwnColumn::of(under_relabelling(column)).filter(|it| it.is_ordinary())?;
            let entry = &*entry_at((*query).rtable, column.entry);
            let is_interchangeable = entry.rtekind == pg_sys::RTEKind::RTE_RELATION
                && pg_sys::get_oprrest(comparison.opno).to_u32() == pg_sys::F_EQSEL
                && distinct_values(entry.relid, column.number, rows_of(entry.relid))? * RARE >= 1.0
                && greatest_frequency(entry.relid, column.number)? <= RARE;
            is_interchangeable.then_some(constant)
        };
        conjuncts((*(*query).jointree).quals).into_iter().filter_map(constant_of).collect()
    }
}
