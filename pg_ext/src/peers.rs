//! Telling the other nodes, inside the user's transaction.

use cluster::NodeId;
use cluster::ddl::NodeCommand;
use pgrx::PgSqlErrorCode;
use pgrx::spi::quote_literal;

use crate::catalog::{Member, Registry, registry};
use crate::ddl::needed_for;
use crate::json::to_json;
use crate::membership;
use crate::node_session::APPLY;
use crate::report::Report;
use crate::{schema_change, snapshot};

/// Has every other active node carry out a command. If it changes the schema
/// and the transaction has the right to do so, it is entered for those that are
/// down, too, and so is what it needs.
pub fn tell_all(command: &NodeCommand) -> Result<(), Report> {
    tell_all_beside(command, || Ok(()))
}

/// The same, and does this node's part meanwhile.
pub fn tell_all_beside(
    command: &NodeCommand,
    own_part: impl FnOnce() -> Result<(), Report>,
) -> Result<(), Report> {
    if command.is_schema_change() && schema_change::is_going_on() {
        let objects = needed_for(command)?;
        if !objects.is_empty() {
            schema_change::tell_all_beside(
                &NodeCommand::Provide { objects, is_decided: false },
                || Ok(()),
            )?;
        }
        return schema_change::tell_all_beside(command, own_part);
    }
    tell_several_beside(&others()?, &[command], own_part)
}

/// All other nodes that are active.
pub fn others() -> Result<Vec<NodeId>, Report> {
    let me = membership::my_identity()?.node_id;
    let registry = registry()?;
    let others = registry.members().iter().filter(|member| member.is_active && member.id != me);
    Ok(others.map(|member| member.id).collect())
}

/// Has some nodes carry out a command: sent to all of them, then waited for.
pub fn tell(nodes: &[NodeId], command: &NodeCommand) -> Result<(), Report> {
    tell_several_beside(nodes, &[command], || Ok(()))
}

/// The same with several commands, in one message, doing something here meanwhile.
pub fn tell_several_beside(
    nodes: &[NodeId],
    commands: &[&NodeCommand],
    own_part: impl FnOnce() -> Result<(), Report>,
) -> Result<(), Report> {
    let statements: Vec<_> =
        commands.iter().map(|command| statement(command)).collect::<Result<_, _>>()?;
    let statements = statements.join("; ");
    snapshot::allowing_ddl(|| fdw::session::execute_on_all_beside(nodes, &statements, own_part))
}

/// A command as it is sent.
pub fn statement(command: &NodeCommand) -> Result<String, Report> {
    Ok(format!("SET {APPLY} TO {}", quote_literal(to_json(command)?)))
}

/// The refusal of a node that holds partitions and is no member any more.
pub fn no_such_node(node: NodeId) -> Report {
    Report::new(
        pgrx::PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("partitions on node {node} are lost"),
    )
    .detail("The node was removed from the cluster by force, with its rows.")
    .hint("If the data directory of that node is left, its rows are there, in schema shardman_data. shardman.lost_parts lists the partitions; shardman.recreate_lost_partitions(table) makes them anew, empty.")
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
