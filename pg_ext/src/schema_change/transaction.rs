//! What this backend's transaction has done to the schema so far.

use std::cell::RefCell;

use cluster::ddl_log::{DdlStep, DdlTail};
use cluster::{NodeId, SequenceId, TokenId};
use pg::compat;
use pg::transaction::subtransaction_id;
use pgrx::prelude::*;

/// How far the decision has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Nothing was appended: the coordinator may roll everything back.
    Working,
    /// A complete entry may have been accepted: only the log knows.
    Asked,
    /// An intent may have been accepted: this transaction's own end decides.
    Intended,
}

/// The schema change of the transaction that holds the DDL lock.
pub struct Change {
    /// The local transaction that this is about; void in the next one.
    transaction: pg_sys::LocalTransactionId,
    /// The fencing token of the DDL lock.
    pub token: TokenId,
    /// The last schema change that was decided before this one.
    pub after: DdlTail,
    /// Whether the participants have applied `after`, and the transaction sees it.
    pub is_ready: bool,
    /// Members that do not take part; found out with the first step.
    pub missing: Option<Vec<NodeId>>,
    /// Whether the change only drops rows that nobody needs, so that missing nodes may apply it later.
    pub is_cleanup: bool,
    /// The subtransaction in which the other nodes were asked to take part.
    begun: Option<pg_sys::SubTransactionId>,
    steps: Vec<(pg_sys::SubTransactionId, DdlStep)>,
    /// The generations of sequences that the change ends.
    ended: Vec<(pg_sys::SubTransactionId, SequenceId)>,
    /// The generations of sequences that the change begins.
    begun_generations: Vec<(pg_sys::SubTransactionId, SequenceId)>,
    /// The generations that were begun in subtransactions that were rolled back.
    void: Vec<SequenceId>,
    /// How far the decision has come.
    pub phase: Phase,
}

thread_local! {
    static CHANGE: RefCell<Option<Change>> = const { RefCell::new(None) };
}

/// Records that the current transaction has got the DDL lock.
pub fn begin(token: TokenId, after: DdlTail) {
    CHANGE.set(Some(Change {
        transaction: compat::local_transaction_id(),
        token,
        after,
        is_ready: false,
        missing: None,
        is_cleanup: false,
        begun: None,
        steps: Vec::new(),
        ended: Vec::new(),
        begun_generations: Vec::new(),
        void: Vec::new(),
        phase: Phase::Working,
    }));
}

/// Removes and returns the change of the transaction that has ended.
pub fn end() -> Option<Change> {
    // Called at the end of a transaction: nothing may raise.
    CHANGE.try_with(|change| change.try_borrow_mut().ok()?.take()).ok().flatten()
}

/// Runs `work` on the current transaction's change; `None` if it does not hold the DDL lock.
pub fn with<R>(work: impl FnOnce(&mut Change) -> R) -> Option<R> {
    CHANGE.with_borrow_mut(|change| {
        let change = change.as_mut()?;
        (change.transaction == compat::local_transaction_id()).then(|| work(change))
    })
}

/// Whether the current transaction holds the DDL lock.
pub fn is_going_on() -> bool {
    with(|_| ()).is_some()
}

/// Declares that the current change only drops a job's own tables. The caller holds the DDL lock.
pub fn declare_cleanup() {
    with(|change| change.is_cleanup = true);
}

/// Whether [`declare_cleanup`] was called for the current change.
pub fn is_cleanup() -> bool {
    with(|change| change.is_cleanup) == Some(true)
}

/// The token of the current transaction's DDL lock, and the last change that was decided before.
pub fn current() -> Option<(TokenId, DdlTail)> {
    with(|change| (change.token, change.after))
}

/// Records that the current transaction ends generations of sequences. Another node reports those that it ends.
pub fn end_sequences(ended: &[SequenceId]) {
    with(|change| change.end_sequences(ended));
}

/// Records that the current transaction begins a generation, whose values may be drawn before it commits.
pub fn begin_sequence(sequence: SequenceId) {
    with(|change| change.begun_generations.push((subtransaction_id(), sequence)));
}

impl Change {
    /// Records a step that has been done on this node and on the others.
    pub fn push(&mut self, step: DdlStep) {
        self.steps.push((subtransaction_id(), step));
    }

    /// Records that the change ends generations of sequences.
    pub fn end_sequences(&mut self, ended: &[SequenceId]) {
        self.ended.extend(ended.iter().map(|sequence| (subtransaction_id(), *sequence)));
    }

    /// The generations that are over when the change commits.
    pub fn ended_sequences(&self) -> Vec<SequenceId> {
        self.ended.iter().map(|(_, sequence)| sequence).chain(&self.void).copied().collect()
    }

    /// The generations that the change has begun and that were rolled back.
    pub fn void_sequences(&self, is_committed: bool) -> Vec<SequenceId> {
        let begun =
            self.begun_generations.iter().filter(|_| !is_committed).map(|(_, sequence)| sequence);
        begun.chain(&self.void).copied().collect()
    }

    /// Whether there is anything to decide.
    pub fn has_steps(&self) -> bool {
        !self.steps.is_empty()
    }

    /// All steps, in order.
    pub fn steps(&self) -> Vec<DdlStep> {
        self.steps.iter().map(|(_, step)| step.clone()).collect()
    }

    /// Whether the other nodes have joined the change, and this node's marker is inserted.
    pub fn has_begun(&self) -> bool {
        self.begun.is_some()
    }

    /// Records that the other nodes have joined the change, and that this node's marker is inserted.
    pub fn note_begun(&mut self) {
        self.begun = Some(subtransaction_id());
    }

    /// A subtransaction was rolled back: what was done in it, or in one that
    /// had become part of it, is undone.
    fn roll_back_to(&mut self, aborted: pg_sys::SubTransactionId) {
        self.steps.retain(|(when, _)| *when < aborted);
        self.ended.retain(|(when, _)| *when < aborted);
        let void = self.begun_generations.iter().filter(|(when, _)| *when >= aborted);
        self.void.extend(void.map(|(_, sequence)| sequence));
        self.begun_generations.retain(|(when, _)| *when < aborted);
        self.begun = self.begun.filter(|when| *when < aborted);
    }
}

/// Called when a subtransaction is rolled back; raises nothing.
pub fn subtransaction_aborted(aborted: pg_sys::SubTransactionId) {
    let _ = CHANGE.try_with(|change| {
        if let Ok(mut change) = change.try_borrow_mut()
            && let Some(change) = change.as_mut()
        {
            change.roll_back_to(aborted);
        }
    });
}
