//! Sessions with members that background work keeps from one time to the next.

use std::collections::HashMap;

use cluster::NodeId;
use pg::Report;

use super::autonomous::AutonomousConnection;
use super::peers;
use crate::catalog::Member;

/// One for each member, at the address that it had when it was opened.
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

    /// Whether there is one.
    pub fn has(&self, member: &Member) -> bool {
        self.0.get(&member.id).is_some_and(|(connstr, _)| *connstr == member.connstr)
    }

    /// The session with a node, if there is one.
    pub fn find(&mut self, node: NodeId) -> Option<&mut AutonomousConnection> {
        self.0.get_mut(&node).map(|(_, connection)| connection)
    }

    /// Closes all but those with these members at their present addresses.
    pub fn keep_only(&mut self, members: &[Member]) {
        self.0.retain(|node, (connstr, _)| {
            members.iter().any(|member| member.id == *node && member.connstr == *connstr)
        });
    }

    /// Closes one.
    pub fn close(&mut self, node: NodeId) {
        self.0.remove(&node);
    }
}
