//! Whether the order of a subquery's rows shows in the result of its statement.
//!
//! PostgreSQL hands a subquery's rows on in their order, and applications rely on that for
//! `array_agg`, `row_number() OVER ()` and a LIMIT over a sorted view. Each node can sort only its
//! own rows, so such a subquery cannot be part of a larger fragment.

use pg::compat::{Clause, Clauses};
use pgrx::pg_sys;

use crate::router::column_pins::ColumnPins;
use crate::router::levels::{Levels, Role};
use crate::router::order_dependence::aggregates_by_order;

/// Whether the queries around the subquery at level `at` can tell in which order it returns its rows.
///
/// # Safety
/// The statement that `levels` and `pins` describe is alive.
#[allow(unsafe_code)]
pub unsafe fn order_is_visible(levels: &Levels, pins: &ColumnPins<'_>, at: usize) -> bool {
    let level = levels.level(at);
    let reader = match level.role {
        Role::From(_) => level.outer,
        // SAFETY: the caller keeps the statement alive.
        Role::With => unsafe { pins.only_reference(at) }.map(|(reader, _)| reader),
        Role::Whole | Role::Expression => None,
    };
    let Some(reader) = reader else { return true };
    // SAFETY: the caller keeps the statement alive.
    unsafe {
        let query = &*levels.level(reader).query;
        let clauses = Clauses::of_query(query);
        if query.commandType != pg_sys::CmdType::CMD_SELECT {
            // Rows with the same key are written by one node, which keeps their order.
            return clauses.has(Clause::Returning);
        }
        if clauses.is_grouped() {
            return aggregates_by_order(query);
        }
        let passes_rows_on = [Clause::With, Clause::SubSelect, Clause::SetReturning];
        match clauses.has(Clause::OrderBy) {
            true => clauses.has(Clause::Window) || clauses.has(Clause::DistinctOn),
            false => !clauses.are_among(&passes_rows_on) || order_is_visible(levels, pins, reader),
        }
    }
}
