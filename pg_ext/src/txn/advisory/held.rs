//! The advisory locks that this session holds, and whether it still does.
//!
//! A node frees a lock when it restarts or loses the session that took it. Each statement and each
//! commit checks that enough nodes are left, and fails with 55000 if another session may have had the
//! lock meanwhile.
//!
//! Another node holds a session-level lock only once, however often the session has taken it. So a release can be
//! repeated if a cancel has left the outcome of a request unknown.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Instant;

use cluster::NodeId;
use cluster::advisory::keeps_others_out;
use fdw::session;
use pg::guc::with_settings;
use pg::transaction::Subtransaction;
use pg::{Report, compat, transaction};
use pgrx::prelude::*;

use super::{Lock, Nodes};
use crate::txn::snapshot;

/// After a failed connection to a node that is marked down, the next attempt waits so many times as long
/// as that one took. A node that has vanished costs a whole connection timeout.
const BACKOFF_FACTOR: u32 = 20;

/// A node that holds a lock for this session.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Place {
    node: NodeId,
    /// The id of the session with that node; `None` for this node.
    session: Option<u64>,
}

/// One acquisition of a lock.
#[derive(Clone)]
pub(super) struct Held {
    lock: Lock,
    places: Vec<Place>,
    /// The nesting level of the transaction that the lock ends with; `None` for a session-level lock.
    level: Option<i32>,
    /// The nodes on which the lock's guard is held until the transaction ends.
    guarded: Vec<NodeId>,
    /// `serving::lease_term` at the last check.
    lease_term: Option<u64>,
}

thread_local! {
    /// This session's locks, in the order in which they were taken.
    static HELD: RefCell<Vec<Held>> = const { RefCell::new(Vec::new()) };
    /// Session-level locks that other nodes may still hold, although this session does not.
    static TO_RELEASE: RefCell<Vec<(Lock, Place)>> = const { RefCell::new(Vec::new()) };
    /// The transaction of the last check, and the start of its statement.
    static CHECKED_IN: Cell<(pg_sys::LocalTransactionId, pg_sys::TimestampTz)> = const { Cell::new((0, 0)) };
    /// A lock whose loss was reported to the running transaction, which cannot commit even if it caught the error.
    static LOST: Cell<Option<Lock>> = const { Cell::new(None) };
    /// When nodes that are marked down may be tried again.
    static NEXT_ATTEMPT: Cell<Option<Instant>> = const { Cell::new(None) };
}

impl Place {
    /// The place of a lock that a node has just granted.
    pub(super) fn of(node: NodeId, nodes: &Nodes) -> Result<Place, Report> {
        if node == nodes.me {
            return Ok(Place { node, session: None });
        }
        Ok(Place { node, session: Some(session::for_node(node)?.id()?) })
    }

    /// Whether the session with its node is still open, as far as is known without asking.
    fn is_open(self) -> bool {
        self.session.is_none_or(|session| session::is_open(self.node, session))
    }

    /// Whether the session with its node still answers.
    fn answers(self) -> Result<bool, Report> {
        Ok(self.session.map_or(Ok(true), |session| session::answers(self.node, session))?)
    }

    /// Whether this place holds a session-level lock that `is_meant`.
    fn holds(self, is_meant: impl Fn(Lock) -> bool) -> bool {
        let is_here = |held: &Held| held.level.is_none() && held.places.contains(&self);
        HELD.with_borrow(|all| all.iter().any(|held| is_here(held) && is_meant(held.lock)))
    }

    /// Takes a session-level lock on another node, without waiting. Returns whether it was free.
    fn hold(self, lock: Lock) -> Result<bool, Report> {
        if self.holds(|it| it == lock) {
            return Ok(true);
        }
        if TO_RELEASE.with_borrow(|all| all.contains(&(lock, self))) {
            self.release(lock)?;
        }
        session::for_node(self.node)?.keep(true)?;
        self.schedule_release(lock);
        let is_taken = lock.call_on(self.node, "hold_advisory_lock", Some(false))?;
        self.unschedule_release(lock);
        if !is_taken {
            self.free_unused_session()?;
        }
        Ok(is_taken)
    }

    /// Carries out a scheduled release. Returns whether the node had the lock.
    fn release(self, lock: Lock) -> Result<bool, Report> {
        if !self.is_open() {
            self.unschedule_release(lock);
            return Ok(false);
        }
        // The node warns if an interrupted request has not left the lock there.
        let was_held = with_settings(&[("client_min_messages", "error")], || {
            lock.call_on(self.node, "release_advisory_lock", None)
        })?;
        self.unschedule_release(lock);
        self.free_unused_session()?;
        Ok(was_held)
    }

    /// Has the next statement release the lock, if this one fails to.
    fn schedule_release(self, lock: Lock) {
        // Internal queries of this statement must not do so in the middle of a request.
        CHECKED_IN.set(current_statement());
        self.unschedule_release(lock);
        TO_RELEASE.with_borrow_mut(|all| all.push((lock, self)));
    }

    fn unschedule_release(self, lock: Lock) {
        TO_RELEASE.with_borrow_mut(|all| all.retain(|it| *it != (lock, self)));
    }

    /// Lets other clients use the session with the node, unless it may hold a lock.
    fn free_unused_session(self) -> Result<(), Report> {
        if !self.holds(|_| true) && TO_RELEASE.with_borrow(|all| all.iter().all(|it| it.1 != self))
        {
            session::for_node(self.node)?.keep(false)?;
        }
        Ok(())
    }
}

impl Held {
    pub(super) fn of_transaction(lock: Lock, places: Vec<Place>, nodes: &Nodes) -> Held {
        let (guarded, lease_term) = (nodes.active.clone(), nodes.lease_term);
        Held { lock, places, level: Some(transaction::nest_level()), guarded, lease_term }
    }

    /// A lock of the session that no node holds yet.
    pub(super) fn of_session(lock: Lock, nodes: &Nodes) -> Held {
        let (places, guarded) = (Vec::new(), Vec::new());
        Held { lock, places, level: None, guarded, lease_term: nodes.lease_term }
    }

    /// Takes a lock of the session on one more node, without waiting. Returns whether it was free.
    pub(super) fn extend_to(&mut self, node: NodeId, nodes: &Nodes) -> Result<bool, Report> {
        let place = Place::of(node, nodes)?;
        let is_taken = match node == nodes.me {
            true => self.lock.acquire(true, false),
            false => place.hold(self.lock)?,
        };
        self.places.extend(is_taken.then_some(place));
        Ok(is_taken)
    }

    /// Releases a lock of the session on all nodes, even if one of them fails. Returns whether any had it.
    pub(super) fn release(self) -> Result<bool, Report> {
        let mut was_held = false;
        for place in self.places {
            if place.session.is_none() {
                was_held |= self.lock.release_here();
            } else if place.holds(|it| it == self.lock) {
                was_held = true;
            } else {
                place.schedule_release(self.lock);
            }
        }
        Ok(release_scheduled()? | was_held)
    }

    fn keeps_others_out(&self, nodes: &Nodes) -> bool {
        let holding: Vec<_> = self.places.iter().map(|place| place.node).collect();
        keeps_others_out(&nodes.arbiters, &holding, self.has_kept_lease(nodes).then_some(nodes.me))
    }

    fn has_kept_lease(&self, nodes: &Nodes) -> bool {
        nodes.lease_term.is_some() && nodes.lease_term == self.lease_term
    }
}

pub(super) fn add(held: Held) {
    HELD.with_borrow_mut(|all| all.push(held));
}

/// Forgets the latest acquisition of a lock of the session, for the caller to release.
pub(super) fn remove(lock: Lock) -> Option<Held> {
    remove_last(|held| held.level.is_none() && held.lock == lock)
}

fn remove_last(is_meant: impl Fn(&Held) -> bool) -> Option<Held> {
    HELD.with_borrow_mut(|all| all.iter().rposition(is_meant).map(|at| all.remove(at)))
}

/// Releases all locks of the session.
pub fn release_all() -> Result<(), Report> {
    while let Some(held) = remove_last(|held| held.level.is_none()) {
        held.release()?;
    }
    release_scheduled().map(drop)
}

/// Carries out all scheduled releases, even if one of them fails. Returns whether any node had its lock.
pub(super) fn release_scheduled() -> Result<bool, Report> {
    let scheduled = TO_RELEASE.with_borrow(Vec::clone);
    let released: Vec<_> = scheduled.into_iter().map(|(lock, place)| place.release(lock)).collect();
    released.into_iter().try_fold(false, |any, one| Ok(any | one?))
}

/// Whether this session holds a lock. Raises no error.
pub fn holds_any() -> bool {
    !HELD.with_borrow(Vec::is_empty)
}

/// Whether locks are to be checked before the statement goes on. Raises no error.
pub fn is_check_due() -> bool {
    let has_none = !holds_any() && TO_RELEASE.with_borrow(Vec::is_empty);
    !has_none && CHECKED_IN.get() != current_statement()
}

/// Fails if a lock is lost. Once in a transaction it also takes locks of the session again on nodes that
/// have come back.
pub fn check_locks() -> Result<(), Report> {
    let (transaction, _) = CHECKED_IN.replace(current_statement());
    let Some(nodes) = Nodes::now()? else { return Ok(()) };
    check(&nodes, false)?;
    // At higher isolation levels a transaction can use only the nodes of its snapshot.
    if transaction::isolation() < pg_sys::XACT_REPEATABLE_READ {
        release_scheduled()?;
    }
    if transaction != compat::local_transaction_id() {
        restore_places(&nodes)?;
    }
    Ok(())
}

/// Drops the places that are gone, and fails if too few are left for a lock.
///
/// A session that was ended behind a broken network still looks open. So the nodes are asked if this one
/// has been without a lease, and for locks of the session, whose connections nobody watches between
/// transactions, also before writes are committed.
fn check(nodes: &Nodes, commits_writes: bool) -> Result<(), Report> {
    let mut must_answer = HashMap::<Place, bool>::new();
    HELD.with_borrow(|all| {
        for held in all {
            let asks = !held.has_kept_lease(nodes) || (commits_writes && held.level.is_none());
            held.places.iter().for_each(|place| *must_answer.entry(*place).or_default() |= asks);
        }
    });
    let mut gone = Vec::new();
    for (place, must_answer) in must_answer {
        if !place.is_open() || (must_answer && !place.answers()?) {
            gone.push(place);
        }
    }
    let lost: Vec<_> = HELD.with_borrow_mut(|all| {
        all.iter_mut().for_each(|held| held.places.retain(|place| !gone.contains(place)));
        let lost = all.extract_if(.., |held| !held.keeps_others_out(nodes)).collect();
        all.iter_mut().for_each(|held| held.lease_term = nodes.lease_term);
        lost
    });
    let Some(first) = lost.first().map(|held| held.lock) else { return Ok(()) };
    LOST.set(Some(first));
    let mut report = lock_lost(first);
    for held in lost.into_iter().filter(|held| held.level.is_none()) {
        if let Err(failure) = held.release() {
            report = report
                .detail(format!("What was left of it could not be released: {}.", failure.message));
        }
    }
    Err(report)
}

fn lock_lost(lock: Lock) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("this session has lost its advisory lock on {}", lock.name()),
    )
    .detail("Too many of the nodes that had it were lost, cut off or restarted.")
    .hint("Others may have had it since. Take it again.")
}

/// Takes the locks of the session on the arbiters that lack them. A session that waits for a lock may have
/// it there already: then a later transaction tries again.
fn restore_places(nodes: &Nodes) -> Result<(), Report> {
    let is_read_committed = transaction::isolation() < pg_sys::XACT_REPEATABLE_READ;
    for node in nodes.arbiters.iter().copied() {
        let lacks =
            |held: &Held| held.level.is_none() && held.places.iter().all(|it| it.node != node);
        // At higher isolation levels a transaction can use only the nodes of its snapshot.
        let may_use = node == nodes.me
            || is_read_committed
            || (snapshot::is_of_the_cluster() && nodes.active.contains(&node));
        if !may_use || !HELD.with_borrow(|all| all.iter().any(lacks)) || !is_reachable(node, nodes)?
        {
            continue;
        }
        for at in 0..HELD.with_borrow(Vec::len) {
            let mut held = HELD.with_borrow(|all| all[at].clone());
            if lacks(&held) && held.extend_to(node, nodes)? {
                HELD.with_borrow_mut(|all| all[at] = held);
            }
        }
    }
    Ok(())
}

/// A node that is marked down is tried, too: this node may not have heard yet that it is back.
fn is_reachable(node: NodeId, nodes: &Nodes) -> Result<bool, Report> {
    if node == nodes.me {
        return Ok(true);
    }
    let (begun, is_down) = (Instant::now(), !nodes.active.contains(&node));
    if is_down && NEXT_ATTEMPT.get().is_some_and(|next| begun < next) {
        return Ok(false);
    }
    let is_reachable = session::unreachable(&[node])?.is_empty();
    if is_down && !is_reachable {
        NEXT_ATTEMPT.set(Some(begun + begun.elapsed() * BACKOFF_FACTOR));
    }
    Ok(is_reachable)
}

/// Takes the guards first and checks the locks then: a session that gets a lock after the check waits
/// at the guards for this commit.
fn before_commit() -> Result<(), Report> {
    if let Some(lock) = LOST.get() {
        return Err(lock_lost(lock));
    }
    let has_written_here = transaction::xid_if_any() != pg_sys::InvalidTransactionId;
    let mut writers = session::node_writers();
    if writers.is_empty() && !has_written_here && !transaction::is_in_block() {
        // A lone statement that has only read was checked when it began.
        return Ok(());
    }
    CHECKED_IN.set(current_statement());
    let Some(nodes) = Nodes::now()? else { return Ok(()) };
    check(&nodes, false)?;
    writers.extend(has_written_here.then_some(nodes.me));
    for held in HELD.with_borrow(Vec::clone) {
        for node in writers.iter().filter(|node| !held.guarded.contains(node)) {
            held.lock.guard().take(*node, &nodes, true)?;
        }
    }
    match Nodes::now()? {
        Some(nodes) if !writers.is_empty() => check(&nodes, true),
        _ => Ok(()),
    }
}

/// Checks the locks before a commit, and forgets the transaction's locks at its end. A frame without destructors.
#[allow(unsafe_code)]
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::*;
    // SAFETY: only this process's main thread writes the state that is read. A backend that ends commits once more, to
    // drop its temporary tables, and must not fail there.
    if unsafe { pg_sys::proc_exit_inprogress } {
        return;
    }
    match event {
        XACT_EVENT_PRE_COMMIT
            if LOST.get().is_some() || HELD.with_borrow(|all| !all.is_empty()) =>
        {
            // SAFETY: PRE_COMMIT may raise, and this frame has nothing to drop.
            unsafe { pg::callback(|| Ok(before_commit()?)) }
        }
        XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE => {
            LOST.set(None);
            HELD.with_borrow_mut(|all| all.retain(|held| held.level.is_none()));
        }
        _ => {}
    }
}

/// Locks of a subtransaction pass to its parent, or end with it. A frame without destructors.
pub fn at_subtransaction(event: pg_sys::SubXactEvent::Type, _: Subtransaction) {
    use pg_sys::SubXactEvent::{SUBXACT_EVENT_ABORT_SUB, SUBXACT_EVENT_COMMIT_SUB};
    let ends = matches!(event, SUBXACT_EVENT_ABORT_SUB | SUBXACT_EVENT_COMMIT_SUB);
    if !ends || HELD.with_borrow(Vec::is_empty) {
        return;
    }
    let level = transaction::nest_level();
    HELD.with_borrow_mut(|all| {
        all.retain_mut(|held| {
            let is_its_own = held.level.is_some_and(|own| own >= level);
            if is_its_own {
                held.level = Some(level - 1);
            }
            !is_its_own || event == SUBXACT_EVENT_COMMIT_SUB
        });
    });
}

/// Identifies the current statement. A procedure has several transactions in one statement, and a block the reverse.
fn current_statement() -> (pg_sys::LocalTransactionId, pg_sys::TimestampTz) {
    (compat::local_transaction_id(), transaction::statement_start())
}
