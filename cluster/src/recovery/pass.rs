//! One pass of recovery over all nodes.

use std::collections::BTreeMap;

use super::outcome::decide_own;
use super::server::{Failure, Peer, Prepared, Server, member, survey};
use crate::txn::{CoordinatorRecord, Gid, Leftovers, Listing, TransactionName, Verdict};

/// What a pass did.
#[derive(Debug)]
pub struct Tally {
    /// Parts committed or rolled back.
    pub finished: i64,
    /// The errors to log, one line each.
    pub errors: Vec<String>,
    /// What is left of this node's transactions.
    pub leftovers: Leftovers,
    /// What is known of the parts that are prepared here and cannot be decided; `None` if the pass did not look.
    pub in_doubt: Option<Vec<(Gid, String)>>,
}

impl Default for Tally {
    fn default() -> Self {
        Tally { finished: 0, errors: Vec::new(), leftovers: Leftovers::None, in_doubt: None }
    }
}

/// A pass under way.
pub(super) struct Pass<'a, S> {
    pub server: &'a mut S,
    /// The members that coordinate and prepare transactions.
    pub members: Vec<Peer>,
    /// The prepared parts on all nodes.
    pub prepared: Vec<Prepared>,
    pub listing: Listing,
    pub tally: Tally,
}

/// Checks every node, and finishes what this one has coordinated, and what is prepared here if nobody else can.
pub async fn recover<S: Server>(server: &mut S) -> Result<Tally, S::Error> {
    let all = server.members();
    let members: Vec<_> = all.iter().copied().filter(|member| !member.is_witness).collect();
    let is_alone = members.len() < 2 || member(&members, server.id()).is_none();
    let (prepared, listing, tally) = Default::default();
    let mut pass = Pass { server, members, prepared, listing, tally };
    pass.roll_back_void_parts().await?;
    if is_alone {
        return Ok(pass.tally);
    }
    if !pass.server.wait_for_followers().await? {
        // If the standby were promoted, it would not know of what this pass finishes.
        return Ok(Tally { leftovers: Leftovers::Some, ..pass.tally });
    }
    // Read before the listing: only these may be settled by it.
    let mut decided = pass.server.decisions().await?;
    pass.list().await;
    pass.finish_own().await?;
    pass.finish_orphans().await?;
    let is_member = |node| member(&all, node).is_some();
    decided.retain(|it| pass.listing.settles(it.transaction, &it.participants, is_member));
    let mut settled: Vec<_> = decided.iter().map(|decision| decision.transaction).collect();
    pass.keep_for_intents(&mut settled).await;
    pass.server.delete_decisions(&settled).await?;
    Ok(pass.tally)
}

impl<S: Server> Pass<'_, S> {
    /// Commits a part or rolls it back. After an error the next pass tries again.
    pub async fn finish(&mut self, part: &Prepared, commits: bool) {
        match self.server.finish(part, commits).await {
            Ok(()) => self.tally.finished += 1,
            Err(error) => self.note_failure(part, &error),
        }
    }

    /// Records why a part stays prepared.
    pub fn note_failure(&mut self, part: &Prepared, error: &S::Error) {
        if part.gid.transaction.coordinator == self.server.id() {
            self.tally.leftovers = Leftovers::Some;
        }
        let (Prepared { gid, node, .. }, reason) = (part, error.message());
        let error = format!("could not finish transaction \"{gid}\" on node {node}: {reason}");
        self.tally.errors.push(error);
    }

    /// Leaves out of `settled` the decisions by which a failover of this node would settle an intent in a row log.
    async fn keep_for_intents(&mut self, settled: &mut Vec<TransactionName>) {
        let me = self.server.id();
        if settled.iter().all(|it| it.coordinator != me) {
            return;
        }
        match self.server.pending_intents(me).await {
            Ok(intents) => settled.retain(|it| !intents.contains(it)),
            Err(error) => {
                settled.retain(|it| it.coordinator != me);
                self.tally.errors.push(format!("could not look at logs: {}", error.message()));
            }
        }
    }

    async fn list(&mut self) {
        // Before the others have recognised this server it may be a copy, and knows nothing that could help them.
        let is_recognised = self.server.is_confirmed();
        for &Peer { id, is_down, .. } in &self.members {
            if !is_recognised && id != self.server.id() {
                self.tally.leftovers = Leftovers::Some;
                continue;
            }
            match survey(self.server, id, &mut self.listing).await {
                Ok(found) => self.prepared.extend(found),
                // An unreachable node is checked again in the next pass.
                Err(error) if error.is_unreachable() => {}
                Err(error) => {
                    self.tally
                        .errors
                        .push(format!("could not look at node {id}: {}", error.message()));
                }
            }
            // What is prepared on a node whose partitions have failed over is in no snapshot.
            if !self.listing.is_complete(id) && (!is_down || self.server.has_partitions(id)) {
                self.tally.leftovers = Leftovers::Some;
            }
        }
    }

    /// Finishes the transactions that this node has coordinated.
    async fn finish_own(&mut self) -> Result<(), S::Error> {
        let me = self.server.id();
        let is_mine = |part: &mut Prepared| part.gid.transaction.coordinator == me;
        let mine: Vec<_> = self.prepared.extract_if(.., is_mine).collect();
        if mine.is_empty() {
            return Ok(());
        }
        // The transaction's end is checked before its row: otherwise a commit in between would look like an abort.
        let mut outcomes = BTreeMap::new();
        for transaction in mine.iter().map(|part| part.gid.transaction) {
            outcomes.insert(transaction, self.server.local_outcome(transaction).await?);
        }
        let decided = self.server.decisions().await?;
        // A commit may have become visible since the pass began, without the followers having it.
        if mine.iter().any(|part| part.is_old) && !self.server.wait_for_followers().await? {
            self.tally.leftovers = Leftovers::Some;
            return Ok(());
        }
        for part in &mine {
            let record = CoordinatorRecord {
                outcome: outcomes[&part.gid.transaction],
                has_decision: decided.iter().any(|it| it.transaction == part.gid.transaction),
            };
            self.finish_own_part(part, record).await?;
        }
        Ok(())
    }

    async fn finish_own_part(
        &mut self,
        part: &Prepared,
        record: CoordinatorRecord,
    ) -> Result<(), S::Error> {
        let Prepared { gid, node, is_old } = part;
        if !is_old {
            if self.tally.leftovers == Leftovers::None {
                self.tally.leftovers = Leftovers::OnlyYoung;
            }
            return Ok(());
        }
        if gid.token.is_some() {
            // The part's node finishes it, as the metadata log decides.
            self.tally.leftovers = Leftovers::Some;
            return Ok(());
        }
        let verdict = match decide_own(self.server, gid, record).await? {
            // The transaction is from a time that this data directory does not remember.
            Verdict::Undecided => self.decide_with_others(gid).await,
            verdict => verdict,
        };
        match verdict {
            Verdict::Wait => {}
            Verdict::Commit | Verdict::Rollback => self.finish(part, verdict == Verdict::Commit).await,
            Verdict::Undecided => self.tally.errors.push(format!(
                "transaction \"{gid}\" is prepared on node {node}, and this node knows nothing of it"
            )),
        }
        Ok(())
    }
}
