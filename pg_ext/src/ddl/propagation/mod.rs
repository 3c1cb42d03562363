//! Statements that run on every node as the user wrote them.

pub mod broadcast;
pub mod carry;
pub mod extension_settings;
mod node_local;
mod overloads;
pub mod relation_lists;
mod row_dependence;
mod schema_elements;
mod shadowed;
mod subject;
