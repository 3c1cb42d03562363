//! Values on the wire: binary for built-in types, text for the rest.

mod contents;
mod encoding;
mod equality;
mod format;
mod reader;
mod row;
mod scalars;
mod stored;
mod transmission;
mod writer;

pub use contents::{
    all_within, find_inconsistent_hash, find_within, has_checked_elements, has_names,
    is_stored_as_oid,
};
pub use encoding::EncodingGuard;
pub use equality::equality_operator;
pub use format::{Format, base_type, is_builtin, names_an_object, wire_format};
pub use reader::ColumnReader;
pub use row::{ColumnReaders, RowReader};
pub use scalars::scalars_of;
pub use transmission::TransmissionModes;
pub use writer::ParameterWriter;
