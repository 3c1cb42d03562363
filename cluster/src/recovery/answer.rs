//! What a node answers when another one asks for a transaction's outcome, and what the other makes of the answers.

use super::outcome::{decide_own, decided_by_failover};
use super::server::{Server, member};
use crate::NodeId;
use crate::ddl_log::Fate;
use crate::txn::{Answer, CoordinatorRecord, Gid, Verdict};

/// This node's answer about a transaction. Before it answers "aborted", it makes sure of that.
pub async fn answer<S: Server>(server: &mut S, gid: &Gid) -> Result<Answer, S::Error> {
    if gid.transaction.coordinator == server.id() {
        return as_coordinator(server, gid).await;
    }
    if let Some(answer) = by_row(server, gid).await? {
        return Ok(answer);
    }
    if let Some(answer) = by_failover(server, gid).await? {
        return Ok(answer);
    }
    if server.is_prepared(gid.transaction).await? {
        return Ok(Answer::Prepared);
    }
    // An old copy of this node's server lacks parts that the node has prepared or committed.
    if !gid.participants.contains(&server.id()) || !server.is_recognised()? {
        return Ok(Answer::Unknown);
    }
    server.promise_abort(gid).await?;
    Ok(by_row(server, gid).await?.unwrap_or(Answer::Unknown))
}

async fn as_coordinator<S: Server>(server: &mut S, gid: &Gid) -> Result<Answer, S::Error> {
    // The transaction's end is checked before its row: otherwise a commit in between would look like an abort.
    let outcome = server.local_outcome(gid.transaction).await?;
    let has_decision = server.decision(gid.transaction).await?.is_some();
    // A failover would undo a commit that the followers lack.
    if has_decision && !server.wait_for_followers().await? {
        return Ok(Answer::Prepared);
    }
    Ok(match decide_own(server, gid, CoordinatorRecord { outcome, has_decision }).await? {
        Verdict::Wait => Answer::Prepared,
        Verdict::Commit => Answer::Committed,
        Verdict::Rollback => Answer::Aborted,
        Verdict::Undecided => Answer::Unknown,
    })
}

async fn by_row<S: Server>(server: &mut S, gid: &Gid) -> Result<Option<Answer>, S::Error> {
    Ok(server.decision(gid.transaction).await?.map(|decision| ended(decision.is_commit)))
}

async fn by_failover<S: Server>(server: &mut S, gid: &Gid) -> Result<Option<Answer>, S::Error> {
    if !server.is_confirmed() {
        return Ok(None);
    }
    Ok(decided_by_failover(server, gid).await?.map(ended))
}

fn ended(is_committed: bool) -> Answer {
    if is_committed { Answer::Committed } else { Answer::Aborted }
}

/// Whether a transaction is committed of which this node has received a part that `failed` has prepared; `None` if it is
/// not decided, or nobody can say.
pub async fn decided_elsewhere<S: Server>(
    server: &mut S,
    gid: &Gid,
    failed: NodeId,
) -> Result<Option<bool>, S::Error> {
    if let Some(token) = gid.token {
        return Ok(match server.fate(token).await? {
            Some(Fate::Commit(_)) => Some(true),
            Some(Fate::Void) => Some(false),
            _ => None,
        });
    }
    if let Some(is_committed) = decided_by_failover(server, gid).await? {
        return Ok(Some(is_committed));
    }
    let (members, coordinator) = (server.members(), gid.transaction.coordinator);
    // A removed node's part is lost. If the failed node's part is the only one left, either outcome is whole.
    let is_gone = |node: &NodeId| *node == failed || member(&members, *node).is_none();
    if member(&members, coordinator).is_none()
        && !gid.participants.is_empty()
        && gid.participants.iter().all(is_gone)
    {
        return Ok(Some(false));
    }
    let others = gid.participants.iter().copied().filter(|node| *node != coordinator);
    for node in std::iter::once(coordinator).chain(others) {
        if !member(&members, node).is_some_and(|it| it.is_active || node == server.id()) {
            continue;
        }
        match server.ask(node, gid).await {
            Ok(Answer::Committed) => return Ok(Some(true)),
            Ok(Answer::Aborted) => return Ok(Some(false)),
            // The coordinator's transaction is still running.
            Ok(Answer::Prepared) if node == coordinator => return Ok(None),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(None)
}
