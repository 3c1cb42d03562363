//! One pass of recovery over all nodes.

use std::collections::HashMap;

use cluster::NodeId;
use cluster::txn::{CoordinatorRecord, Leftovers, Listing, Verdict, decide};
use pg::Report;

use super::decision::{decisions, delete_decisions};
use super::failover::decided_by_failover;
use super::local::outcome_here;
use super::nodes::{Prepared, Sessions, is_unreachable};
use super::orphans;
use crate::catalog::{Member, ShardedTable, registry};
use crate::node::identity::my_identity_if_any;
use crate::node::serving;
use crate::timeouts::RECOVERY_FLUSH_TIMEOUT;
use crate::txn::counters::note_recovered;
use crate::txn::sync_commit::wait;

/// What a pass did.
pub struct Tally {
    /// Parts committed or rolled back.
    pub finished: i64,
    /// The errors to log, one line each.
    pub errors: Vec<String>,
    /// What is left of this node's transactions.
    pub leftovers: Leftovers,
}

impl Default for Tally {
    fn default() -> Self {
        Tally { finished: 0, errors: Vec::new(), leftovers: Leftovers::None }
    }
}

/// A pass under way.
pub struct Pass<'a> {
    pub me: NodeId,
    pub members: &'a [Member],
    pub sessions: &'a mut Sessions,
    /// The prepared parts on all nodes.
    pub prepared: Vec<Prepared>,
    pub listing: Listing,
    pub tally: Tally,
}

/// Checks every node, finishes what this one coordinated, and what is prepared here if nobody else can. Must run in a
/// transaction; what is done on other nodes is done at once.
pub fn run(sessions: &mut Sessions) -> Result<Tally, Report> {
    let Some(identity) = my_identity_if_any()? else { return Ok(Tally::default()) };
    let registry = registry()?;
    // Witnesses coordinate nothing, and nothing is prepared there.
    let members = registry.members().iter().filter(|member| !member.is_witness);
    let members: Vec<_> = members.cloned().collect();
    sessions.keep_only(&members);
    if members.len() < 2 || members.iter().all(|member| member.id != identity.node_id) {
        return Ok(Tally::default());
    }
    if !wait::wait_for_followers(RECOVERY_FLUSH_TIMEOUT)? {
        // If the standby were promoted, it would not know of what this pass finishes.
        return Ok(Tally { leftovers: Leftovers::Some, ..Tally::default() });
    }
    // Read before the listing: only these may be settled by it.
    let decided_before = decisions()?;
    let mut pass = Pass {
        me: identity.node_id,
        members: &members,
        sessions,
        prepared: Vec::new(),
        listing: Listing::default(),
        tally: Tally::default(),
    };
    let placed = |table: &ShardedTable| registry.placement(table.group_id).unwrap_or_default();
    pass.list(|node| registry.tables().iter().any(|table| placed(table).contains(&node)));
    pass.finish_own()?;
    orphans::finish(&mut pass)?;
    let is_member = |node| registry.members().iter().any(|member| member.id == node);
    let settled = decided_before.iter().filter(|decision| {
        pass.listing.settles(decision.transaction, &decision.participants, is_member)
    });
    delete_decisions(&settled.map(|decision| decision.transaction).collect::<Vec<_>>())?;
    Ok(pass.tally)
}

impl Pass<'_> {
    /// The member with an id.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Runs COMMIT PREPARED or ROLLBACK PREPARED on the node that has listed the part.
    pub fn finish(&mut self, found: &Prepared, verb: &str) {
        let members = self.members;
        let Some(member) = members.iter().find(|member| member.id == found.node) else { return };
        match self.sessions.finish(member, &found.gid, verb) {
            Ok(()) => {
                self.tally.finished += 1;
                note_recovered();
            }
            Err(report) => {
                if found.gid.transaction.coordinator == self.me {
                    self.tally.leftovers = Leftovers::Some;
                }
                self.tally.errors.push(format!(
                    "could not finish transaction \"{}\" on node {}: {}",
                    found.gid, found.node, report.message
                ));
            }
        }
    }

    fn list(&mut self, has_partitions: impl Fn(NodeId) -> bool) {
        // Before the others have recognised this server it may be a copy, and knows
        // nothing that could help them.
        let is_recognised = serving::is_confirmed();
        for member in self.members {
            if !is_recognised && member.id != self.me {
                self.tally.leftovers = Leftovers::Some;
                continue;
            }
            match self.sessions.survey(member, &mut self.listing) {
                Ok(found) => self.prepared.extend(found),
                // An unreachable node is checked again in the next pass.
                Err(report) if is_unreachable(&report) => {}
                Err(Report { message, .. }) => {
                    let error = format!("could not look at node {}: {message}", member.id);
                    self.tally.errors.push(error);
                }
            }
            // What is prepared on a node whose partitions have failed over is in no snapshot.
            if !self.listing.is_complete(member.id)
                && (!member.is_down || has_partitions(member.id))
            {
                self.tally.leftovers = Leftovers::Some;
            }
        }
    }

    /// Finishes the transactions that this node has coordinated.
    fn finish_own(&mut self) -> Result<(), Report> {
        let is_mine = |found: &Prepared| found.gid.transaction.coordinator == self.me;
        let mine: Vec<_> = self.prepared.extract_if(.., |found| is_mine(found)).collect();
        // The transaction's end is checked before its row: otherwise a commit in between would look like an abort.
        let mut outcomes = HashMap::new();
        for found in &mine {
            outcomes.insert(found.gid.transaction, outcome_here(found.gid.transaction)?);
        }
        let decided = if mine.is_empty() { Vec::new() } else { decisions()? };
        // A commit may have become visible since the pass began, without the followers having it.
        if mine.iter().any(|found| found.is_old)
            && !wait::wait_for_followers(RECOVERY_FLUSH_TIMEOUT)?
        {
            self.tally.leftovers = Leftovers::Some;
            return Ok(());
        }
        for found in &mine {
            if found.gid.token.is_some() {
                // The DDL queue of the part's node finishes it, as the metadata log decides.
                self.tally.leftovers = match (found.is_old, self.tally.leftovers) {
                    (false, Leftovers::None) => Leftovers::OnlyYoung,
                    (false, other) => other,
                    (true, _) => Leftovers::Some,
                };
                continue;
            }
            if found.is_old
                && let Some(is_committed) = decided_by_failover(&found.gid)?
            {
                self.finish(found, if is_committed { "COMMIT" } else { "ROLLBACK" });
                continue;
            }
            let record = CoordinatorRecord {
                outcome: outcomes[&found.gid.transaction],
                has_decision: decided.iter().any(|it| it.transaction == found.gid.transaction),
            };
            match decide(record, found.is_old) {
                Verdict::Wait => {
                    if !found.is_old && self.tally.leftovers == Leftovers::None {
                        self.tally.leftovers = Leftovers::OnlyYoung;
                    }
                }
                Verdict::Commit => self.finish(found, "COMMIT"),
                Verdict::Rollback => self.finish(found, "ROLLBACK"),
                // The transaction is from a time that this data directory does not remember.
                Verdict::Undecided => match orphans::decide_with_others(self, &found.gid) {
                    Verdict::Commit => self.finish(found, "COMMIT"),
                    Verdict::Rollback => self.finish(found, "ROLLBACK"),
                    Verdict::Wait | Verdict::Undecided => self.tally.errors.push(format!(
                        "transaction \"{}\" is prepared on node {}, and this node knows nothing of it",
                        found.gid, found.node
                    )),
                },
            }
        }
        Ok(())
    }
}
