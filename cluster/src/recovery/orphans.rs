//! Parts that are prepared here and whose coordinator does not finish them.

use super::outcome::decided_by_failover;
use super::pass::Pass;
use super::server::{Prepared, Server, member};
use crate::NodeId;
use crate::ddl_log::Fate;
use crate::txn::{Answer, Gid, Verdict, decide_without_coordinator, is_committed_nowhere};

impl<S: Server> Pass<'_, S> {
    /// Rolls back the local parts of schema changes that the log will never accept. The DDL queue, which commits such
    /// parts, cannot do this: it may be waiting for their locks.
    pub async fn roll_back_void_parts(&mut self) -> Result<(), S::Error> {
        for gid in self.server.prepared_changes()? {
            let Some(token) = gid.token else { continue };
            let part = Prepared { node: self.server.id(), gid, is_old: true };
            match self.server.fate(token).await {
                Ok(Some(Fate::Void)) => self.finish(&part, false).await,
                Ok(_) => {}
                Err(error) => self.note_failure(&part, &error),
            }
        }
        Ok(())
    }

    /// Finishes the local parts whose outcome another node knows, and records what is known of the rest.
    pub async fn finish_orphans(&mut self) -> Result<(), S::Error> {
        let me = self.server.id();
        let mine: Vec<_> = self.prepared.extract_if(.., |part| part.node == me).collect();
        let mut in_doubt = Vec::new();
        for part in mine.iter().filter(|part| part.is_old && part.gid.token.is_none()) {
            let id = part.gid.transaction.coordinator;
            let coordinator = member(&self.members, id).copied();
            if self.listing.has(id) && coordinator.is_some_and(|it| it.is_active) {
                self.follow_coordinator(part).await;
                continue;
            }
            // Before this server is recognised the metadata log does not answer it.
            if self.server.is_confirmed()
                && let Some(commits) = decided_by_failover(self.server, &part.gid).await?
            {
                self.finish(part, commits).await;
                continue;
            }
            if self.listing.has(id) {
                continue;
            }
            let answers = self.ask_others(&part.gid).await;
            let known: Vec<_> = answers.iter().map(|(_, answer)| *answer).collect();
            match decide_without_coordinator(&known) {
                Verdict::Commit => self.finish(part, true).await,
                Verdict::Rollback => self.finish(part, false).await,
                Verdict::Wait | Verdict::Undecided => {
                    in_doubt
                        .push((part.gid.clone(), describe(id, coordinator.is_some(), &answers)));
                }
            }
        }
        self.tally.in_doubt = Some(in_doubt);
        Ok(())
    }

    /// Finishes a local part as its coordinator has decided, which may be unable to connect to this node.
    async fn follow_coordinator(&mut self, part: &Prepared) {
        let coordinator = part.gid.transaction.coordinator;
        if !self.listing.is_complete(coordinator) {
            return;
        }
        match self.server.ask(coordinator, &part.gid).await {
            Ok(Answer::Committed) => self.finish(part, true).await,
            Ok(Answer::Aborted) => self.finish(part, false).await,
            Ok(Answer::Prepared | Answer::Unknown) => {}
            Err(error) => self.note_failure(part, &error),
        }
    }

    /// Decides a transaction of this coordinator of which it has no row and no memory, because its data directory is a
    /// copy that has replaced the node. What no participant has committed counts as committed nowhere.
    pub async fn decide_with_others(&mut self, gid: &Gid) -> Verdict {
        if !self.server.is_forgotten(gid.transaction.incarnation) {
            return Verdict::Undecided;
        }
        let answers: Vec<_> = self.ask_others(gid).await.into_iter().map(|(_, it)| it).collect();
        match decide_without_coordinator(&answers) {
            Verdict::Undecided if is_committed_nowhere(&answers) => Verdict::Rollback,
            verdict => verdict,
        }
    }

    /// What the other participants say, and nodes with replicas of what the coordinator wrote. Those that cannot be
    /// asked know nothing.
    async fn ask_others(&mut self, gid: &Gid) -> Vec<(NodeId, Answer)> {
        let (me, is_participant) =
            (self.server.id(), |node: &NodeId| gid.participants.contains(node));
        let replica_nodes = self.members.iter().map(|it| it.id).filter(|it| !is_participant(it));
        let mut answers = Vec::new();
        for node in gid.participants.iter().copied().chain(replica_nodes).filter(|it| *it != me) {
            let answer = match self.listing.has(node) {
                true => self.server.ask(node, gid).await.unwrap_or(Answer::Unknown),
                false => Answer::Unknown,
            };
            // A node that is no participant is not expected to know the transaction.
            if is_participant(&node) || answer != Answer::Unknown {
                answers.push((node, answer));
            }
        }
        answers
    }
}

fn describe(coordinator: NodeId, is_member: bool, answers: &[(NodeId, Answer)]) -> String {
    let missing = if is_member { "does not answer" } else { "is no member any more" };
    let mut text = format!("node {coordinator}, which decides, {missing}");
    for (node, answer) in answers {
        text.push_str(&match answer {
            Answer::Unknown => format!("; node {node} knows nothing"),
            answer => format!("; node {node}: {}", answer.as_str()),
        });
    }
    text
}
