//! The order of steps for one session's locks.
//!
//! An arbiter frees a lock when it restarts or loses the session that took it, so each statement and each commit checks
//! that enough arbiters are left. They may also free it before its holder's commit has reached all nodes. So each lock
//! has a *guard*, a second lock that a writing transaction holds on the nodes where it writes, and that stays with its
//! prepared parts. A new holder waits for the guard on every active node.

use std::collections::BTreeMap;

use super::arbiters::keeps_others_out;
use crate::NodeId;

/// The cluster as far as locks are concerned.
#[derive(Debug)]
pub struct Nodes {
    /// The session's own node.
    pub me: NodeId,
    /// The result of [`arbiters`](super::arbiters).
    pub arbiters: Vec<NodeId>,
    /// The active nodes, in the order of their ids.
    pub active: Vec<NodeId>,
    /// A number that changes whenever the own node's lease lapses; `None` without a lease.
    pub lease_term: Option<u64>,
}

impl Nodes {
    /// The nodes on which a new lock is taken.
    pub fn places(&self) -> impl Iterator<Item = NodeId> {
        self.arbiters.iter().copied().filter(|node| self.active.contains(node))
    }

    /// Whether a new lock would count.
    pub fn are_enough_active(&self) -> bool {
        keeps_others_out(&self.arbiters, &self.active, self.lease_term.map(|_| self.me))
    }
}

/// A node that holds a lock for this session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The node.
    pub node: NodeId,
    /// The id of the session with that node; `None` for the own node.
    pub session: Option<u64>,
}

/// One acquisition of a lock.
#[derive(Clone, Debug)]
pub struct Held<L> {
    /// The key and mode.
    pub lock: L,
    /// The nodes that hold it, as far as is known.
    pub places: Vec<Place>,
    /// The nesting level of the transaction that the lock ends with; `None` for a session-level lock.
    pub level: Option<i32>,
    /// The nodes that have got the lock back since the last check. They count only once the others have answered: these
    /// may have lost it before, and another session may have had it then.
    pub restored: Vec<NodeId>,
    /// The nodes on which the lock's guard is held until the transaction ends.
    guarded: Vec<NodeId>,
    /// [`Nodes::lease_term`] at the last check.
    lease_term: Option<u64>,
}

impl<L> Held<L> {
    /// A lock that [`take_with_guards`] has taken.
    pub fn of_transaction(lock: L, places: Vec<Place>, level: i32, nodes: &Nodes) -> Held<L> {
        let (level, guarded) = (Some(level), nodes.active.clone());
        Held { places, level, guarded, ..Held::of_session(lock, nodes) }
    }

    /// A lock of the session that no node holds yet.
    pub fn of_session(lock: L, nodes: &Nodes) -> Held<L> {
        let (places, restored, guarded) = Default::default();
        Held { lock, places, level: None, restored, guarded, lease_term: nodes.lease_term }
    }

    fn keeps_others_out(&self, nodes: &Nodes) -> bool {
        let holding = self.places.iter().map(|place| place.node);
        let holding: Vec<_> = holding.filter(|node| !self.restored.contains(node)).collect();
        keeps_others_out(&nodes.arbiters, &holding, self.has_kept_lease(nodes).then_some(nodes.me))
    }

    fn has_kept_lease(&self, nodes: &Nodes) -> bool {
        nodes.lease_term.is_some() && nodes.lease_term == self.lease_term
    }

    /// Whether it is not enough that the sessions with the arbiters look open, as one does that was ended behind a
    /// broken network.
    fn needs_answers(&self, nodes: &Nodes, writers: &[NodeId]) -> bool {
        !self.has_kept_lease(nodes)
            || !self.restored.is_empty()
            || writers.iter().any(|node| !self.guarded.contains(node))
    }
}

/// The steps of a session that takes or holds locks.
pub trait Locker {
    /// The key and mode of a lock.
    type Lock: Copy;
    /// The error of any step.
    type Error;

    /// Works on the session's locks, which are in the order in which they were taken.
    fn with_held<T>(&mut self, work: impl FnOnce(&mut Vec<Held<Self::Lock>>) -> T) -> T;
    /// The current nodes; `None` outside of a cluster.
    fn nodes(&mut self) -> Result<Option<Nodes>, Self::Error>;
    /// Releases what is left of lost locks, and returns the error that reports the loss.
    fn give_up(&mut self, lost: Vec<Held<Self::Lock>>) -> Self::Error;

    /// Takes a lock on one node until the transaction ends. Returns false if it is not free and `waits` is false.
    async fn take(
        &mut self,
        lock: Self::Lock,
        node: NodeId,
        waits: bool,
    ) -> Result<bool, Self::Error>;
    /// Takes a lock's guard in the same way.
    async fn take_guard(
        &mut self,
        lock: Self::Lock,
        node: NodeId,
        waits: bool,
    ) -> Result<bool, Self::Error>;
    /// Takes a session-level lock on one node, without waiting. Returns `None` if it is not free.
    async fn hold(&mut self, lock: Self::Lock, node: NodeId) -> Result<Option<Place>, Self::Error>;
    /// Whether the transaction may use a node, and reaches it.
    async fn can_use(&mut self, node: NodeId, nodes: &Nodes) -> Result<bool, Self::Error>;
    /// Whether the session with a node is known to have ended or, if it `must_answer`, does not answer.
    async fn is_gone(&mut self, place: Place, must_answer: bool) -> Result<bool, Self::Error>;
}

/// Takes a lock on the arbiters and then its guard on all active nodes, until the transaction ends.
pub async fn take_with_guards<S: Locker>(
    session: &mut S,
    lock: S::Lock,
    nodes: &Nodes,
    waits: bool,
) -> Result<bool, S::Error> {
    for node in nodes.places() {
        if !session.take(lock, node, waits).await? {
            return Ok(false);
        }
    }
    for node in &nodes.active {
        if !session.take_guard(lock, *node, waits).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Takes a session-level lock. Whatever the result, `held` says which nodes have it.
pub async fn take_for_session<S: Locker>(
    session: &mut S,
    held: &mut Held<S::Lock>,
    nodes: &Nodes,
    waits: bool,
) -> Result<bool, S::Error> {
    if !take_with_guards(session, held.lock, nodes, waits).await? {
        return Ok(false);
    }
    for node in nodes.places() {
        let Some(place) = session.hold(held.lock, node).await? else { return Ok(false) };
        held.places.push(place);
    }
    Ok(true)
}

/// Drops the places that are gone, and fails if too few are left for a lock. `writers` are the nodes on which writes
/// are about to be committed.
pub async fn check<S: Locker>(session: &mut S, writers: &[NodeId]) -> Result<(), S::Error> {
    let Some(nodes) = session.nodes()? else { return Ok(()) };
    let mut must_answer = BTreeMap::<Place, bool>::new();
    session.with_held(|all| {
        for held in all {
            let asks = held.needs_answers(&nodes, writers);
            held.places.iter().for_each(|place| *must_answer.entry(*place).or_default() |= asks);
        }
    });
    let mut gone = Vec::new();
    for (place, must_answer) in must_answer {
        if session.is_gone(place, must_answer).await? {
            gone.push(place);
        }
    }
    let lost: Vec<_> = session.with_held(|all| {
        all.iter_mut().for_each(|held| held.places.retain(|place| !gone.contains(place)));
        let lost = all.extract_if(.., |held| !held.keeps_others_out(&nodes)).collect();
        all.iter_mut()
            .for_each(|held| (held.lease_term, held.restored) = (nodes.lease_term, Vec::new()));
        lost
    });
    if lost.is_empty() { Ok(()) } else { Err(session.give_up(lost)) }
}

/// Takes the session-level locks on the arbiters that lack them. A session that waits for a lock may have it there
/// already: then a later call tries again.
pub async fn restore_places<S: Locker>(session: &mut S) -> Result<(), S::Error> {
    let Some(nodes) = session.nodes()? else { return Ok(()) };
    let mut has_restored = false;
    for node in nodes.arbiters.iter().copied() {
        let lacks =
            |held: &Held<_>| held.level.is_none() && held.places.iter().all(|it| it.node != node);
        let lacking: Vec<_> = session.with_held(|all| {
            all.iter()
                .enumerate()
                .filter(|(_, held)| lacks(held))
                .map(|(at, held)| (at, held.lock))
                .collect()
        });
        if lacking.is_empty() || !session.can_use(node, &nodes).await? {
            continue;
        }
        for (at, lock) in lacking {
            let Some(place) = session.hold(lock, node).await? else { continue };
            session.with_held(|all| {
                all[at].places.push(place);
                all[at].restored.push(node);
            });
            has_restored = true;
        }
    }
    if has_restored { check(session, &[]).await } else { Ok(()) }
}

/// Takes the guards on the nodes where the transaction has written, and checks the locks then: a session that gets a
/// lock after the check waits at the guards for this commit.
pub async fn before_commit<S: Locker>(session: &mut S, writers: &[NodeId]) -> Result<(), S::Error> {
    // A lock that is known to be lost is reported without a wait for its guard.
    check(session, &[]).await?;
    if writers.is_empty() {
        return Ok(());
    }
    for held in session.with_held(|all| all.clone()) {
        for node in writers.iter().filter(|node| !held.guarded.contains(node)) {
            session.take_guard(held.lock, *node, true).await?;
        }
    }
    check(session, writers).await
}
