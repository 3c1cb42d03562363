//! Sends a command to all other nodes, preceded by the objects that it depends on.

use cluster::ddl::NodeCommand;
use pg::Report;

use super::dependencies::needed_for;
use super::{participants, transaction};
use crate::rpc::peers::{others, tell_several_beside};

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
    if command.is_schema_change() && transaction::is_going_on() {
        let objects = needed_for(command)?;
        if !objects.is_empty() {
            participants::tell_all_beside(
                &NodeCommand::Provide { objects, is_decided: false },
                || Ok(()),
            )?;
        }
        return participants::tell_all_beside(command, own_part);
    }
    tell_several_beside(&others()?, &[command], own_part)
}
