//! CREATE INDEX, and the CONCURRENTLY forms of statements about indexes.

pub mod concurrently;
pub mod create;
pub mod jobs;
