//! LOCK TABLE.

pub mod missed;
pub mod views;
