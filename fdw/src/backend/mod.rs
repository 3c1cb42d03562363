//! Small safe-looking views of PostgreSQL's data: lists, strings, memory,
//! attributes. No decisions here.

mod attributes;
pub mod dependencies;
mod functions;
mod interrupts;
mod length_checks;
mod lists;
mod memory;
mod nodes;
mod plans;
mod rights;
mod strings;
mod tuples;

pub use attributes::{Attribute, attributes, column_type};
pub use functions::{calls_any, own_function, spell_out_defaults};
pub use interrupts::{check_for_interrupts, interrupts_would_be_processed};
pub use length_checks::{has_length_check, is_length_check, spell_out_length_checks};
pub use lists::{cells, int_list, ints, list_of, oids};
pub use memory::{ContextGuard, tuple_context};
pub use nodes::{
    depends_on_rows, has_parameter, has_placeholder, mentions_of, parameter, read_as_base_type,
    type_of,
};
pub use plans::{for_each_plan_node, inherit_init_plan_parameters};
pub use rights::{are_rows_hidden, may_see_values};
pub use strings::{
    bytes_of, c_string_node, name_of, quote_identifier, quote_literal, quote_literal_bytes,
    string_node, text_of,
};
pub use tuples::{HEADER_COLUMNS, SystemColumns, form_tuple, system_column};
