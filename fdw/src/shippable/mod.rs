//! Does an expression mean the same on the other side? Decides mutability,
//! types, functions, operators and collations; where a relation lives is
//! `placement`'s question.

mod aggregate;
mod collation;
mod effects;
mod extensions;
mod stable;
mod values;
mod walker;

pub use aggregate::{StateForm, is_extreme, state_form, transition};
pub use collation::loses_collation;
pub use extensions::is_typing_known;
pub use stable::mixes_forms;

pub use effects::{is_users_volatile, may_run_sub_select, sees_inserted_rows};
pub use walker::{
    NotShippable, has_cast_function, implied_operators, is_comparable, is_shippable,
    is_shippable_grouped, is_shippable_query, is_shippable_with_outer,
};
