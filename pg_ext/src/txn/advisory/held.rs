//! The advisory locks that this session holds, and whether it still does.
//!
//! Each statement and each commit fails with 55000 if another session may have had one of them meanwhile.
//!
//! Another node holds a session-level lock only once, however often the session has taken it. So a release can be
//! repeated if a cancel has left the outcome of a request unknown.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use cluster::NodeId;
use cluster::advisory::{self, Locker, Nodes, Place};
use cluster::protocol::block_on;
use fdw::session;
use pg::guc::with_settings;
use pg::transaction::Subtransaction;
use pg::{Report, compat, transaction};
use pgrx::prelude::*;

use super::{Lock, current_nodes};
use crate::txn::snapshot;

/// After a failed connection to a node that is marked down, the next attempt waits so many times as long
/// as that one took. A node that has vanished costs a whole timeout.
const BACKOFF_FACTOR: u32 = 20;

type Held = advisory::Held<Lock>;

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

/// This backend's session, on the node with that id.
pub(super) struct ThisSession(pub NodeId);

impl ThisSession {
    /// The place of a lock that a node grants now.
    pub(super) fn place(&self, node: NodeId) -> Result<Place, Report> {
        if node == self.0 {
            return Ok(Place { node, session: None });
        }
        Ok(Place { node, session: Some(session::for_node(node)?.id()?) })
    }
}

impl Locker for ThisSession {
    type Lock = Lock;
    type Error = Report;

    fn with_held<T>(&mut self, work: impl FnOnce(&mut Vec<Held>) -> T) -> T {
        HELD.with_borrow_mut(work)
    }

    fn nodes(&mut self) -> Result<Option<Nodes>, Report> {
        current_nodes()
    }

    fn give_up(&mut self, lost: Vec<Held>) -> Report {
        LOST.set(Some(lost[0].lock));
        let mut report = lock_lost(lost[0].lock);
        for held in lost.into_iter().filter(|held| held.level.is_none()) {
            if let Err(failure) = release(held) {
                report = report.detail(format!(
                    "What was left of it could not be released: {}.",
                    failure.message
                ));
            }
        }
        report
    }

    async fn take(&mut self, lock: Lock, node: NodeId, waits: bool) -> Result<bool, Report> {
        match node == self.0 {
            true => Ok(lock.acquire(false, waits)),
            false => lock.call_on(node, "take_advisory_lock", Some(waits)),
        }
    }

    async fn take_guard(&mut self, lock: Lock, node: NodeId, waits: bool) -> Result<bool, Report> {
        self.take(lock.guard(), node, waits).await
    }

    async fn hold(&mut self, lock: Lock, node: NodeId) -> Result<Option<Place>, Report> {
        let place = self.place(node)?;
        let is_taken =
            if node == self.0 { lock.acquire(true, false) } else { hold_at(place, lock)? };
        Ok(is_taken.then_some(place))
    }

    async fn can_use(&mut self, node: NodeId, nodes: &Nodes) -> Result<bool, Report> {
        // At higher isolation levels a transaction can use only the nodes of its snapshot.
        let may_use = transaction::isolation() < pg_sys::XACT_REPEATABLE_READ
            || (snapshot::is_of_the_cluster() && nodes.active.contains(&node));
        Ok(node == self.0 || (may_use && is_reachable(node, nodes)?))
    }

    async fn is_gone(&mut self, place: Place, must_answer: bool) -> Result<bool, Report> {
        has_ended(place, must_answer)
    }
}

/// Whether the session with a place's node is known to have ended or, if it `must_answer`, does not answer.
fn has_ended(place: Place, must_answer: bool) -> Result<bool, Report> {
    let Place { node, session: Some(session) } = place else { return Ok(false) };
    Ok(!session::is_open(node, session) || (must_answer && !session::answers(node, session)?))
}

/// Whether a place holds a session-level lock that `is_meant`.
fn holds(place: Place, is_meant: impl Fn(Lock) -> bool) -> bool {
    let is_here = |held: &Held| held.level.is_none() && held.places.contains(&place);
    HELD.with_borrow(|all| all.iter().any(|held| is_here(held) && is_meant(held.lock)))
}

/// Takes a session-level lock on another node, without waiting. Returns whether it was free.
fn hold_at(place: Place, lock: Lock) -> Result<bool, Report> {
    if holds(place, |it| it == lock) {
        return Ok(true);
    }
    if TO_RELEASE.with_borrow(|all| all.contains(&(lock, place))) {
        release_at(place, lock)?;
    }
    session::for_node(place.node)?.keep(true)?;
    schedule_release(place, lock);
    let is_taken = lock.call_on(place.node, "hold_advisory_lock", Some(false))?;
    unschedule_release(place, lock);
    if !is_taken {
        free_unused_session(place)?;
    }
    Ok(is_taken)
}

/// Carries out a scheduled release. Returns whether the node had the lock.
fn release_at(place: Place, lock: Lock) -> Result<bool, Report> {
    // A frozen node would fail the request. It frees the lock when it finds that the session was given up.
    let is_down = current_nodes()?.is_some_and(|nodes| !nodes.active.contains(&place.node));
    if has_ended(place, is_down)? {
        unschedule_release(place, lock);
        return Ok(false);
    }
    // The node warns if an interrupted request has not left the lock there.
    let was_held = with_settings(&[("client_min_messages", "error")], || {
        lock.call_on(place.node, "release_advisory_lock", None)
    })?;
    unschedule_release(place, lock);
    free_unused_session(place)?;
    Ok(was_held)
}

/// Has the next statement release the lock, if this one fails to.
fn schedule_release(place: Place, lock: Lock) {
    // Internal queries of this statement must not do so in the middle of a request.
    CHECKED_IN.set(current_statement());
    unschedule_release(place, lock);
    TO_RELEASE.with_borrow_mut(|all| all.push((lock, place)));
}

fn unschedule_release(place: Place, lock: Lock) {
    TO_RELEASE.with_borrow_mut(|all| all.retain(|it| *it != (lock, place)));
}

/// Lets other clients use the session with a place's node, unless it may hold a lock.
fn free_unused_session(place: Place) -> Result<(), Report> {
    if !holds(place, |_| true) && TO_RELEASE.with_borrow(|all| all.iter().all(|it| it.1 != place)) {
        session::for_node(place.node)?.keep(false)?;
    }
    Ok(())
}

/// Releases a lock of the session on all nodes, even if one of them fails. Returns whether any had it.
pub(super) fn release(held: Held) -> Result<bool, Report> {
    let mut was_held = false;
    for place in held.places {
        if place.session.is_none() {
            was_held |= held.lock.release_here();
        } else if holds(place, |it| it == held.lock) {
            was_held = true;
        } else {
            schedule_release(place, held.lock);
        }
    }
    Ok(release_scheduled()? | was_held)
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
        release(held)?;
    }
    release_scheduled().map(drop)
}

/// Carries out all scheduled releases, even if one of them fails. Returns whether any node had its lock.
pub(super) fn release_scheduled() -> Result<bool, Report> {
    let scheduled = TO_RELEASE.with_borrow(Vec::clone);
    let released: Vec<_> =
        scheduled.into_iter().map(|(lock, place)| release_at(place, lock)).collect();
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
    let Some(Nodes { me, .. }) = current_nodes()? else { return Ok(()) };
    block_on(advisory::check(&mut ThisSession(me), &[]))?;
    // At higher isolation levels a transaction can use only the nodes of its snapshot.
    if transaction::isolation() < pg_sys::XACT_REPEATABLE_READ {
        release_scheduled()?;
    }
    if transaction != compat::local_transaction_id() {
        block_on(advisory::restore_places(&mut ThisSession(me)))?;
    }
    Ok(())
}

/// Fails if a lock is lost, also if that happened during this statement. After its release the commit would not notice.
pub(super) fn check_before_release() -> Result<(), Report> {
    if !holds_any() {
        return Ok(());
    }
    let Some(Nodes { me, .. }) = current_nodes()? else { return Ok(()) };
    block_on(advisory::check(&mut ThisSession(me), &[]))
}

fn lock_lost(lock: Lock) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("this session has lost its advisory lock on {}", lock.name()),
    )
    .detail("Too many of the nodes that had it were lost, cut off or restarted.")
    .hint("Others may have had it since. Take it again.")
}

/// A node that is marked down is tried, too: this node may not have heard yet that it is back.
fn is_reachable(node: NodeId, nodes: &Nodes) -> Result<bool, Report> {
    if nodes.active.contains(&node) {
        return Ok(session::unreachable(&[node])?.is_empty());
    }
    let begun = Instant::now();
    if NEXT_ATTEMPT.get().is_some_and(|next| begun < next) {
        return Ok(false);
    }
    let is_back = session::is_back(node)?;
    if !is_back {
        NEXT_ATTEMPT.set(Some(begun + begun.elapsed() * BACKOFF_FACTOR));
    }
    Ok(is_back)
}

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
    let Some(Nodes { me, .. }) = current_nodes()? else { return Ok(()) };
    writers.extend(has_written_here.then_some(me));
    block_on(advisory::before_commit(&mut ThisSession(me), &writers))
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
