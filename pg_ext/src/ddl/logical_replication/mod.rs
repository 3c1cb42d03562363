//! CREATE and ALTER of publications and subscriptions.

pub mod publications;
pub mod subscriptions;
