//! The main loops of the background workers that drive several layers.

pub mod ddl_queue;
mod job;
pub mod job_launcher;
pub mod metadata;
mod statistics;
pub mod supervisor;
mod sweep;
