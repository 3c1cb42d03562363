//! Being a member of a cluster: identity, creation, joining.

mod address_change;
mod create;
mod credential_change;
mod join;
mod join_objects;
mod join_resume;
mod leave;
mod restore;
mod sql;
mod zones;

pub use create::already_member;
pub use join::join_cluster;
pub use leave::drop_managed_tables;
