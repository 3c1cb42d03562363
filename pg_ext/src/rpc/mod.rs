//! Both ends of calls between nodes: inside the user's transaction (`peers`) and outside of it
//! (`autonomous`, `observers`). A `query` is sent either way.

pub mod agreement;
pub mod autonomous;
pub mod autonomous_pool;
pub mod call_session;
pub mod effective_user;
pub mod first_node;
pub mod forwarded_settings;
pub mod forwarded_time;
mod links;
pub mod node_session;
pub mod observers;
pub mod peers;
pub mod query;
