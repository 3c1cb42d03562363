//! Finds the nodes that take part in a schema change, and sends its commands to them.

use cluster::NodeId;
use cluster::ddl::NodeCommand;
use cluster::ddl_log::DdlStep;
use fdw::session;
use pg::json::to_json;
use pg::session::{current_user, is_background_worker, transaction_start};
use pg::{Report, guc, syscache};
use pgrx::prelude::*;

use super::unreachable::wait_until_down_or_back;
use super::{applied, token, transaction};
use crate::catalog::{Member, registry};
use crate::node::member_list::wait_for_returned_nodes;
use crate::rpc::peers;

/// Has every other participant carry out a command, and records it for the missing nodes. Runs `own_part` meanwhile.
pub fn send_to_all_while(
    command: &NodeCommand,
    own_part: impl FnOnce() -> Result<(), Report>,
) -> Result<(), Report> {
    let registry = registry()?;
    let missing = missing_members()?;
    if command.needs_every_node()
        && !transaction::is_cleanup()
        && let Some(node) = missing.first()
    {
        return Err(node_missing(registry.member(*node), *node));
    }
    let present = present(&missing)?;

    let begun = transaction::with(|change| (change.has_begun(), change.token, change.after));
    let Some((has_begun, token, after)) = begun else {
        return Err(token::unexpected("the transaction holds no token".to_owned()));
    };
    let begin = NodeCommand::BeginDdl { token, after, now: transaction_start() };
    if !has_begun {
        // Failover and the removal of a node must not wait for the node.
        if !is_background_worker() {
            wait_until_down_or_back(&missing)?;
        }
        applied::mark(token)?;
    }
    let commands = if has_begun { vec![command] } else { vec![&begin, command] };
    let mut is_own_error = false;
    peers::send_several_while(&present, &commands, || {
        own_part().inspect_err(|_| is_own_error = true)
    })
    .map_err(|report| if is_own_error { report } else { add_hint(report) })?;
    let step =
        DdlStep { user: current_user(), search_path: search_path(), command: to_json(command)? };
    transaction::with(|change| {
        if !has_begun {
            change.note_begun();
        }
        change.push(step);
    });
    Ok(())
}

/// Has every other participant carry out a command that is no change itself, so missing nodes do not run it later.
pub fn send_to_present(command: &NodeCommand) -> Result<(), Report> {
    let present = present(&missing_members()?)?;
    syscache::invalidate_catalog_snapshot();
    peers::send_command(&present, command)
}

/// The other members, without those that are missing. Fails if one of them has been marked down since the change began:
/// if it were left out from now on, it could still commit the commands that it has.
pub fn present(missing: &[NodeId]) -> Result<Vec<NodeId>, Report> {
    let registry = registry()?;
    if let Some(lost) = registry.members().iter().find(|it| it.is_down && !missing.contains(&it.id))
    {
        return Err(node_missing(Some(lost), lost.id)
            .detail(
                "The node went down after this transaction had begun to change the schema there.",
            )
            .replace_hint("Run the transaction again."));
    }
    let mut present = peers::others_in(&registry)?;
    present.retain(|node| !missing.contains(node));
    Ok(present)
}

/// Adds a hint to the error of another node, which may differ from this one in its unmanaged objects.
fn add_hint(report: Report) -> Report {
    use PgSqlErrorCode::*;
    match report.code {
        ERRCODE_INVALID_SCHEMA_NAME
        | ERRCODE_UNDEFINED_OBJECT
        | ERRCODE_UNDEFINED_FUNCTION
        | ERRCODE_UNDEFINED_TABLE => report.replace_hint(
            "It must exist on every node: create it there too, or with shardman.broadcast_ddl set to on.",
        ),
        ERRCODE_DUPLICATE_TABLE | ERRCODE_DUPLICATE_OBJECT | ERRCODE_DUPLICATE_SCHEMA => {
            let node = report.remote_node().map_or("Another node".to_owned(), |node| {
                format!("Node \"{node}\"")
            });
            let hint =
                format!("{node} has something of the name that is its own: drop or rename it there.");
            report.replace_hint(&hint)
        }
        _ => report,
    }
}

/// Fails if a member is down or unreachable; for changes that a node cannot apply later.
pub fn need_every_member() -> Result<(), Report> {
    match missing_members()?.first() {
        Some(node) => Err(node_missing(registry()?.member(*node), *node)),
        None => Ok(()),
    }
}

/// Members that do not take part in the transaction's change: they are down, or
/// cannot be reached from here.
pub fn missing_members() -> Result<Vec<NodeId>, Report> {
    if let Some(missing) = transaction::with(|change| change.missing.clone()).flatten() {
        return Ok(missing);
    }
    // A job that is refused tries again by itself.
    if !is_background_worker() {
        wait_for_returned_nodes()?;
    }
    let registry = registry()?;
    let mut missing = session::unreachable(&peers::others_in(&registry)?)?;
    let down = registry.members().iter().filter(|member| member.is_down);
    missing.extend(down.map(|member| member.id));
    missing.sort_unstable();
    transaction::with(|change| change.missing = Some(missing.clone()));
    Ok(missing)
}

/// Whether the transaction has changed the schema without a node. That may be reachable again, with the old schema.
pub fn has_left_out(node: NodeId) -> bool {
    let is_missing = |missing: &Vec<NodeId>| missing.contains(&node);
    transaction::with(|change| {
        change.has_begun() && change.missing.as_ref().is_some_and(is_missing)
    }) == Some(true)
}

fn node_missing(member: Option<&Member>, node: NodeId) -> Report {
    let name = member.map_or_else(|| node.to_string(), |member| member.name.clone());
    Report::new(
        // A job takes this SQLSTATE for a transient error, and retries.
        if is_background_worker() {
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW
        } else {
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE
        },
        format!("cannot run this command while node \"{name}\" is down"),
    )
    .detail("The command depends on rows, or destroys some, and that node may hold them.")
    .hint("Retry when the node is back; shardman.nodes shows the state of all nodes.")
}

fn search_path() -> String {
    guc::value_of(c"search_path")
}
