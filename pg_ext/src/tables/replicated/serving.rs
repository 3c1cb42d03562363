//! Fences the copies of a node that is marked down: it has missed writes, and must catch up first.

use cluster::NodeId;
use pg::Report;
use pg::relation::printed_name;
use pgrx::prelude::*;

use super::apply::has_other_referrers;
use crate::catalog::{loaded_registry, registry};
use crate::node::identity::{my_identity, my_identity_if_any};
use crate::node::outages::{self, failing_over};

/// Refuses the work of a node that is marked down, or on one that is.
pub fn check(coordinator: NodeId) -> Result<(), Report> {
    let registry = registry()?;
    let is_down = |node| registry.member(node).is_some_and(|member| member.is_down);
    let me = my_identity()?.node_id;
    match [coordinator, me].into_iter().find(|node| is_down(*node)) {
        None => Ok(()),
        Some(node) => Err(not_up_to_date(node)),
    }
}

/// Whether this node is known to be down. Cheap, and raises nothing.
pub fn is_this_node_down() -> bool {
    let Some(registry) = loaded_registry() else { return false };
    let Ok(Some(identity)) = my_identity_if_any() else { return false };
    registry.member(identity.node_id).is_some_and(|member| member.is_down)
}

/// The error for a statement that needs the copies of a node that is down.
pub fn not_up_to_date(node: NodeId) -> Report {
    failing_over(node).detail("It is marked down, and its replicated tables may lack changes.")
}

/// Whether a member is marked down.
pub fn is_anyone_down() -> Result<bool, Report> {
    Ok(registry()?.members().iter().any(|member| member.is_down))
}

/// Refuses to remove rows that sharded tables may reference on a node that is down, where that cannot be checked.
pub fn check_referrers(rel: pg_sys::Oid) -> Result<(), Report> {
    let registry = registry()?;
    let down = registry.members().iter().filter(|it| it.is_down && registry.has_partitions(it.id));
    let Some(down) = down.max_by_key(|it| outages::is_lasting(it.id)) else { return Ok(()) };
    if !has_other_referrers(rel)? {
        return Ok(());
    }
    let table = printed_name(rel);
    if !outages::is_lasting(down.id) {
        return Err(failing_over(down.id)
            .detail(format!("Its rows that reference table {table} cannot be checked yet.")));
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!(
            "cannot delete rows or change keys of replicated table {table} while node \"{}\" is down",
            down.name
        ),
    )
    .detail("Sharded tables reference the table, and their rows on that node cannot be looked at.")
    .hint("Retry when the node is back."))
}
