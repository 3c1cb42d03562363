//! Sends a command to all other nodes, preceded by the objects that it depends on.

use cluster::ddl::NodeCommand;
use pg::Report;

use super::dependencies::needed_for;
use super::{participants, transaction};
use crate::rpc::peers::{others, send_several_while};

/// Has every other active node carry out a command. If it changes the schema and the transaction holds the DDL lock, it
/// is recorded with its dependencies for the nodes that are down, too.
pub fn send_to_all(command: &NodeCommand) -> Result<(), Report> {
    send_to_all_while(command, || Ok(()))
}

/// Sends a command as [`send_to_all`] does, and runs `own_part` meanwhile.
pub fn send_to_all_while(
    command: &NodeCommand,
    own_part: impl FnOnce() -> Result<(), Report>,
) -> Result<(), Report> {
    if command.is_schema_change() && transaction::is_going_on() {
        let objects = needed_for(command)?;
        if !objects.is_empty() {
            participants::send_to_all_while(
                &NodeCommand::Provide { objects, is_decided: false },
                || Ok(()),
            )?;
        }
        return participants::send_to_all_while(command, own_part);
    }
    send_several_while(&others()?, &[command], own_part)
}
