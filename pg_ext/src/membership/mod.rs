//! Being a member of a cluster: identity, creation, joining.

mod address;
mod address_change;
mod continued;
mod create;
mod credential;
mod describe;
mod dialog;
mod dialogs;
mod identity;
mod join;
mod leave;
mod links;
mod restore;
mod role;
mod sql;

pub use address::Address;
pub use create::already_member;
pub use credential::{credentials, known_credentials};
pub use describe::describe_this_server;
pub use dialog::Dialog;
pub use dialogs::Dialogs;
pub use identity::{folder, forget_identity, my_identity, my_identity_if_any, system_identifier};
pub use join::{current_user, join_cluster, propose};
pub use leave::drop_managed_tables;
pub use role::{let_nodes_in, random_hex};
pub use sql::not_in_a_block;
