//! Statements about roles.

pub mod managed;
pub mod node_role;
pub mod password;
pub mod session_user;
