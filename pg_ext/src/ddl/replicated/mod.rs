//! CREATE TABLE and ALTER TABLE of replicated tables, and conversions to and from them.

pub mod alter;
pub mod convert;
pub mod create;
