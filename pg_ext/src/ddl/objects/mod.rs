//! Statements about the types, functions, schemas and other objects that managed tables depend on.

pub mod changed;
pub mod fields;
pub mod grants;
pub mod schemas;
pub mod stored_values;
