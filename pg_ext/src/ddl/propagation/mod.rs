//! Statements that run on every node as the user wrote them.

pub mod broadcast;
pub mod carry;
pub mod named_together;
mod node_local;
mod one_node;
mod overloads;
mod row_dependence;
mod schema_elements;
mod shadowed;
