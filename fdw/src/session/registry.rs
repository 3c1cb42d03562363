//! All sessions of this backend.

use std::cell::{Cell, RefCell};
use std::mem::ManuallyDrop;
use std::rc::Rc;
use std::time::{Duration, Instant};

use cluster::NodeId;
use pg::interrupts::check_for_interrupts;
use pg::wait::WaitEvent;
use pg::{Error, transaction};
use pgrx::pg_sys;

use super::opening::{self, Destination};
use super::slot::Slot;
use super::{Session, Target, callbacks, idle, pool};
use crate::transport::{ConnectionsLeft, Interrupts, PoolWait, Stop, pause_for, wait_for_any};

thread_local! {
    // Never dropped: at process exit PostgreSQL's memory is no longer to be touched.
    static SLOTS: ManuallyDrop<RefCell<Vec<Rc<Slot>>>> =
        const { ManuallyDrop::new(RefCell::new(Vec::new())) };
    static ANNOUNCED: RefCell<Vec<Target>> = const { RefCell::new(Vec::new()) };
    static NEXT_ID: Cell<u64> = const { Cell::new(1) };
}

/// Whether this backend has never wanted a session. Raises nothing.
pub fn is_unused() -> bool {
    SLOTS.with(|slots| slots.try_borrow().is_ok_and(|slots| slots.is_empty()))
}

/// All slots, empty ones too.
pub fn slots() -> Vec<Rc<Slot>> {
    SLOTS.with(|slots| slots.borrow().clone())
}

/// The slots whose session is in a remote transaction.
pub fn participants() -> Vec<Rc<Slot>> {
    let in_transaction =
        |slot: &Rc<Slot>| matches!(slot.try_lease(), Ok(Some(session)) if session.depth > 0);
    let mut slots = slots();
    slots.retain(in_transaction);
    slots
}

/// How many nodes of the cluster take part in the running transaction, besides
/// this one.
pub fn node_participants() -> usize {
    participants().iter().filter(|slot| matches!(slot.target, Target::Node(_))).count()
}

/// The nodes whose sessions were lost or could not be opened since the last call. Called between transactions.
pub fn take_lost_nodes() -> Vec<NodeId> {
    let lost = slots().into_iter().filter_map(|slot| {
        if let Ok(Some(session)) = slot.try_lease()
            && session.connection.lost().is_some()
            && !session.has_to_stay
        {
            session.discard();
        }
        let Target::Node(node) = slot.target else { return None };
        slot.is_lost.take().then_some(node)
    });
    lost.collect()
}

/// The slot of a target with a usable session in it, opened if need be. Within
/// a remote transaction it is always the session that the transaction began on.
pub fn acquire(target: Target) -> Result<Rc<Slot>, Error> {
    idle::begin_use();
    check_writes_are_kept()?;
    let slot = find_or_add(target);
    if let Some(destination) = needs_opening(&slot)? {
        slot.is_lost.set(true);
        if let Some(error) = slot.take_failure() {
            return Err(error);
        }
        let session = match target {
            // A call can run here instead of waiting for a connection.
            Target::Calls(_) => destination.open_once(next_id())?,
            _ => open(&slot, destination)?,
        };
        slot.put(session);
    }
    Ok(slot)
}

/// Fails if the transaction has written on a node that may have failed over since. It would go on with the promoted
/// replicas, and read rows without its own changes.
fn check_writes_are_kept() -> Result<(), Error> {
    SLOTS.with(|slots| {
        for slot in slots.borrow().iter() {
            if let Ok(Some(mut session)) = slot.try_lease()
                && session.depth > 0
                && session.wrote
                && session.give_up_after_outage()
            {
                session.check_usable()?;
            }
        }
        Ok(())
    })
}

/// How the session of a slot is to be opened; `None` if it can be used.
fn needs_opening(slot: &Rc<Slot>) -> Result<Option<Destination>, Error> {
    if let Some(session) = slot.try_lease()?
        && session.depth > 0
    {
        return session.check_usable().map(|()| None);
    }
    let generation = opening::generation(slot.target)?;
    opening::check_schema(slot.target)?;
    if let Some(mut session) = slot.try_lease()? {
        if session.generation == generation && session.connection.check_alive() {
            return Ok(None);
        }
        session.discard();
    }
    opening::destination(slot.target).map(Some)
}

/// Records that the running statement will need a session that is not there yet.
pub fn announce(target: Target) {
    if matches!(find_or_add(target).try_lease(), Ok(Some(_))) {
        return;
    }
    ANNOUNCED.with(|announced| {
        let mut announced = announced.borrow_mut();
        if !announced.contains(&target) {
            announced.push(target);
        }
    });
}

/// Forgets what has been announced: the statement is over.
pub fn forget_announced() {
    ANNOUNCED.with(|announced| announced.borrow_mut().clear());
}

/// Opens the sessions that were announced, all at the same time.
pub fn open_announced() -> Result<(), Error> {
    open_all(&ANNOUNCED.with(|announced| std::mem::take(&mut *announced.borrow_mut())))
}

/// Opens the sessions of several targets at the same time. One that cannot be
/// opened is left to [`acquire`], whose caller cannot do without it.
pub fn open_all(targets: &[Target]) -> Result<(), Error> {
    open_all_until(targets, None)
}

/// Like [`open_all`], but abandons the attempts that have not ended by `end`.
pub fn open_all_until(targets: &[Target], end: Option<Instant>) -> Result<(), Error> {
    idle::begin_use();
    let mut attempts = Vec::new();
    for target in targets {
        let slot = find_or_add(*target);
        let Ok(Some(destination)) = needs_opening(&slot) else { continue };
        let id = next_id();
        if let Ok(Some(session)) = pool::take(&destination, id, PoolWait::Never) {
            slot.put(session);
        } else if slot.connections_left.get() != ConnectionsLeft::Many {
            // Its turn will come: see `open`.
        } else if let Ok(attempt) = destination.start() {
            attempts.push((slot, id, attempt));
        }
    }
    loop {
        attempts.retain_mut(|(slot, id, attempt)| match attempt.poll(*id) {
            Ok(Some(session)) => {
                slot.put(session);
                false
            }
            Ok(None) => true,
            Err(error) => {
                // Spare the scan that needs the session a second wait. An error from the server may be transient.
                if matches!(error, Error::CouldNotConnect { error: None, .. }) {
                    slot.note_failure(error);
                }
                false
            }
        });
        let waits: Vec<_> = attempts.iter().filter_map(|(_, _, a)| a.waits_for()).collect();
        let Some(deadline) = waits.iter().map(|(_, _, deadline)| *deadline).min() else {
            return Ok(());
        };
        if end.is_some_and(|end| end <= Instant::now()) {
            return Ok(());
        }
        let deadline = end.map_or(deadline, |end| end.min(deadline));
        let sockets: Vec<_> = waits.iter().map(|(fd, readiness, _)| (*fd, *readiness)).collect();
        if let Err(Stop::Interrupted) =
            wait_for_any(WaitEvent::Connect, &sockets, deadline, Interrupts::Process)
        {
            check_for_interrupts();
        }
    }
}

fn find_or_add(target: Target) -> Rc<Slot> {
    SLOTS.with(|slots| {
        let mut slots = slots.borrow_mut();
        if let Some(slot) = slots.iter().find(|s| s.target == target) {
            return slot.clone();
        }
        let slot = Slot::new(target);
        slots.push(slot.clone());
        slot
    })
}

fn next_id() -> u64 {
    let id = NEXT_ID.with(|next| next.replace(next.get() + 1));
    if id == 1 {
        callbacks::terminate_at_exit();
    }
    id
}

/// Takes a session from the pool, or opens one. Where sessions are shared, this waits for a free one first. None may
/// come, because their users may be waiting for this transaction's locks or sessions. So the wait is limited, and short
/// if this transaction may block others. A server without a free connection is retried until a timeout.
fn open(slot: &Slot, destination: Destination) -> Result<Session, Error> {
    const CONNECTION_LIMIT_TIMEOUT: Duration = Duration::from_secs(10);
    // Each refusal costs that server a process.
    const PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];
    let id = next_id();
    let since = Instant::now();
    let turn = match slot.connections_left.get() {
        ConnectionsLeft::Many => Duration::ZERO,
        _ if may_block_others() => Duration::from_millis(100),
        ConnectionsLeft::Few => Duration::from_secs(1),
        ConnectionsLeft::HardlyAny => Duration::from_secs(5),
    };
    if let Some(session) = wait_for_turn(&destination, id, turn)? {
        return Ok(session);
    }
    let mut pause = PAUSES[0];
    let mut attempt = destination.start()?;
    loop {
        match attempt.advance(id) {
            Ok(Some(session)) => return Ok(session),
            Ok(None) => check_for_interrupts(),
            Err(error)
                if error.is_too_many_connections()
                    && since.elapsed() < CONNECTION_LIMIT_TIMEOUT =>
            {
                if let Some(session) = wait_for_turn(attempt.destination(), id, pause)? {
                    return Ok(session);
                }
                pause = (pause * 2).min(PAUSES[1]);
                attempt = attempt.again()?;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Whether the running transaction has sessions, or has written something and so locked it.
fn may_block_others() -> bool {
    let has_written = transaction::xid_if_any() != pg_sys::InvalidTransactionId;
    has_written || !participants().is_empty()
}

/// Waits up to `longest` for a pooled session. Returns `None` only after the whole time has passed.
fn wait_for_turn(
    destination: &Destination,
    id: u64,
    longest: Duration,
) -> Result<Option<Session>, Error> {
    let until = Instant::now() + longest;
    let mut wait = PoolWait::Never;
    loop {
        if let Some(session) = pool::take(destination, id, wait)? {
            return Ok(Some(session));
        }
        check_for_interrupts();
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(None);
        }
        if !destination.can_be_shared() {
            pause_for(WaitEvent::ConnectionSlot, left);
        }
        wait = PoolWait::Briefly;
    }
}
