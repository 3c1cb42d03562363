//! Sends commands to other nodes, inside the user's transaction.

use std::cell::Cell;

use cluster::NodeId;
use cluster::ddl::NodeCommand;
use fdw::session;
use pg::Report;
use pg::json::to_json;
use pgrx::PgSqlErrorCode;

use super::node_session::APPLY;
use super::query::RemoteQuery;
use crate::catalog::{Member, Registry, registry};
use crate::node::identity;

/// All other nodes that are active.
pub fn others() -> Result<Vec<NodeId>, Report> {
    others_in(&*registry()?)
}

/// All other nodes that `registry` lists as active.
pub fn others_in(registry: &Registry) -> Result<Vec<NodeId>, Report> {
    let me = identity::my_identity()?.node_id;
    let others = registry.members().iter().filter(|member| member.is_active && member.id != me);
    Ok(others.map(|member| member.id).collect())
}

/// Has some nodes carry out a command: sent to all of them, then waited for.
pub fn send_command(nodes: &[NodeId], command: &NodeCommand) -> Result<(), Report> {
    send_several_while(nodes, &[command], || Ok(()))
}

/// Sends several commands to `nodes` in one message, and runs `own_part` while they carry them out.
pub fn send_several_while(
    nodes: &[NodeId],
    commands: &[&NodeCommand],
    own_part: impl FnOnce() -> Result<(), Report>,
) -> Result<(), Report> {
    let statements: Vec<_> =
        commands.iter().map(|command| statement(command)).collect::<Result<_, _>>()?;
    let statements = statements.join("; ");
    allowing_ddl(|| session::execute_on_all_beside(nodes, &statements, own_part))
}

/// A command as it is sent.
pub fn statement(command: &NodeCommand) -> Result<String, Report> {
    Ok(RemoteQuery::new(&format!("SET {APPLY} TO $1"), &[&to_json(command)?]).text())
}

/// The refusal of a node that holds partitions and is no member any more.
pub fn no_such_node(node: NodeId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("partitions on node {node} are lost"),
    )
    .detail("The node was removed from the cluster by force, with its rows.")
    .hint("If the data directory of that node is left, its rows are there, in schema shardman_data. shardman.lost_parts lists the partitions; shardman.recreate_lost_partitions(table) recreates them without rows.")
}

/// An active node that a user names.
pub fn active(registry: &Registry, id: i32) -> Result<&Member, Report> {
    let unknown =
        Report::new(PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT, format!("node {id} does not exist"));
    let member = u32::try_from(id).ok().and_then(|id| registry.member(NodeId(id)));
    let member = member.ok_or(unknown.hint("Look at shardman.nodes."))?;
    if !member.is_active {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("node {id} is not active"),
        ));
    }
    Ok(member)
}

thread_local! {
    static DDL: Cell<bool> = const { Cell::new(false) };
}

/// Runs the part of managed DDL that goes to other nodes: a statement outside of
/// a transaction block reads nothing there that a snapshot is needed for.
pub fn allowing_ddl<R>(work: impl FnOnce() -> R) -> R {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            DDL.set(self.0);
        }
    }
    let _restore = Restore(DDL.replace(true));
    work()
}

/// Whether this backend is within [`allowing_ddl`].
pub fn is_sending_ddl() -> bool {
    DDL.get()
}
