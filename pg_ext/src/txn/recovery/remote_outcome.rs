//! The outcome of a transaction of which this node holds a part that it has not prepared itself.

use cluster::NodeId;
use cluster::ddl_log::Fate;
use cluster::txn::{Answer, Gid, Verdict, decide_without_coordinator};
use pg::Report;
use raft::{Request, Response};

use super::failover::decided_by_failover;
use super::nodes::Sessions;
use crate::catalog::registry;
use crate::node::identity::my_identity;
use crate::node::log_client;

/// Whether a transaction is committed, as other nodes know; none if it is not decided, or nobody
/// can say. `failed` is the node that has prepared the part.
pub fn decided_elsewhere(gid: &Gid, failed: NodeId) -> Result<Option<bool>, Report> {
    if let Some(token) = gid.token {
        return Ok(match log_client::ask(&Request::Fates(vec![token]))? {
            Response::Fates(fates) => match fates.first() {
                Some(Fate::Commit(_)) => Some(true),
                Some(Fate::Void) => Some(false),
                _ => None,
            },
            _ => None,
        });
    }
    if let Some(is_committed) = decided_by_failover(gid)? {
        return Ok(Some(is_committed));
    }
    let (me, registry, mut sessions) = (my_identity()?.node_id, registry()?, Sessions::default());
    let coordinator = gid.transaction.coordinator;
    // A removed node's part is lost. If the failed node's part is the only one left, either outcome is whole.
    let is_gone = |node: &NodeId| *node == failed || registry.member(*node).is_none();
    if registry.member(coordinator).is_none()
        && !gid.participants.is_empty()
        && gid.participants.iter().all(is_gone)
    {
        return Ok(Some(false));
    }
    let mut answers = Vec::new();
    let others = gid.participants.iter().copied().filter(|node| *node != coordinator);
    for node in std::iter::once(coordinator).chain(others) {
        let member = registry.member(node).filter(|member| member.is_active || node == me);
        let Some(answer) = member.and_then(|member| sessions.ask(member, gid).ok()) else {
            continue;
        };
        match answer {
            Answer::Committed => return Ok(Some(true)),
            Answer::Aborted => return Ok(Some(false)),
            // The coordinator's transaction is still running.
            Answer::Prepared if node == coordinator => return Ok(None),
            answer => answers.push(answer),
        }
    }
    Ok(match decide_without_coordinator(&answers) {
        Verdict::Commit => Some(true),
        Verdict::Rollback => Some(false),
        Verdict::Wait | Verdict::Undecided => None,
    })
}
