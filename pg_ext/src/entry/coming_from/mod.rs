//! Words of other systems. `cluster::coming_from` reads them; here they are done with what there is.

mod hints;
mod pg_shardman;
pub mod polarx_direct;
pub mod polarx_server;
mod servers;
pub mod settings;

pub use hints::lead_on;
