//! Autonomous connections to members, which a background worker keeps between its rounds.

use std::collections::HashMap;

use cluster::NodeId;
use pg::Report;

use super::autonomous::AutonomousConnection;
use super::peers;
use crate::catalog::Member;

/// One connection for each member, with the address at which it was opened.
#[derive(Default)]
pub struct AutonomousPool(HashMap<NodeId, (String, AutonomousConnection)>);

impl AutonomousPool {
    /// The session with a member; opened if there is none with its present address.
    pub fn get(
        &mut self,
        member: &Member,
        open: impl FnOnce(&Member) -> Result<AutonomousConnection, Report>,
    ) -> Result<&mut AutonomousConnection, Report> {
        if !self.has(member) {
            self.0.insert(member.id, (member.connstr.clone(), open(member)?));
        }
        self.find(member.id).ok_or_else(|| peers::no_such_node(member.id))
    }

    /// Whether there is a connection to the member at its current address.
    pub fn has(&self, member: &Member) -> bool {
        self.0.get(&member.id).is_some_and(|(connstr, _)| *connstr == member.connstr)
    }

    /// The session with a node, if there is one.
    pub fn find(&mut self, node: NodeId) -> Option<&mut AutonomousConnection> {
        self.0.get_mut(&node).map(|(_, connection)| connection)
    }

    /// Closes all connections except those to `members` at their current addresses.
    pub fn keep_only(&mut self, members: &[Member]) {
        self.0.retain(|node, (connstr, _)| {
            members.iter().any(|member| member.id == *node && member.connstr == *connstr)
        });
    }

    /// Closes the connection to a node.
    pub fn close(&mut self, node: NodeId) {
        self.0.remove(&node);
    }
}
