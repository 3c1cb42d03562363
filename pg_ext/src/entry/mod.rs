//! Where PostgreSQL calls the extension: hooks, transaction callbacks, and functions that other nodes'
//! statements call.

pub mod cluster_map;
pub mod coming_from;
pub mod error_rewrite;
mod exchange;
mod fan_out;
mod gateway;
pub mod hooks;
mod key_lists;
mod leaving_rows;
mod merged_rows;
mod script;
pub mod startup;
pub mod transaction_end;
mod upsert;
mod utility;
mod wrapper;
