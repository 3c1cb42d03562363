//! Rows that another node keeps for this one, over connections of their own: they belong to no transaction
//! of that node, and a session that works for another node may open them.

use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::rc::Rc;
use std::time::{Duration, Instant};

use cluster::NodeId;
use pg::Error;
use pg::interrupts::check_for_interrupts;
use pg::wait::WaitEvent;

use super::copy_out::CopyOut;
use super::{Session, Slot, Target, opening};
use crate::transport::pause_for;

struct Supplier {
    slot: Rc<Slot>,
    /// The transaction nesting level of the last request.
    level: i32,
}

thread_local! {
    // Never dropped: PostgreSQL's memory must not be touched at process exit.
    static SUPPLIERS: ManuallyDrop<RefCell<Vec<Supplier>>> =
        const { ManuallyDrop::new(RefCell::new(Vec::new())) };
}

/// Begins `COPY … TO STDOUT` on a node; `level` is the nesting level of the transaction.
pub fn copy_from(node: NodeId, command: &str, level: i32) -> Result<CopyOut, Error> {
    let slot = match take_idle(node)? {
        Some(slot) => slot,
        None => {
            let slot = Slot::new(Target::Node(node));
            slot.put(open(node)?);
            slot
        }
    };
    let supplier = Supplier { slot: slot.clone(), level };
    SUPPLIERS.with(|all| all.borrow_mut().push(supplier));
    let ticket = slot.lease()?.simple(command)?;
    Ok(CopyOut::new(slot, ticket, command))
}

/// Opens a new session; a pooled one may still act for another client's user. A server without a free connection is
/// retried until a timeout.
fn open(node: NodeId) -> Result<Session, Error> {
    const CONNECTION_LIMIT_TIMEOUT: Duration = Duration::from_secs(10);
    const LONGEST_PAUSE: Duration = Duration::from_secs(1);
    let since = Instant::now();
    let mut pause = Duration::from_millis(20);
    let mut attempt = opening::to_supplier(node)?.start()?;
    loop {
        match attempt.advance(0) {
            Ok(Some(session)) => return Ok(session),
            Ok(None) => check_for_interrupts(),
            Err(error)
                if error.is_too_many_connections()
                    && since.elapsed() < CONNECTION_LIMIT_TIMEOUT =>
            {
                pause_for(WaitEvent::ConnectionSlot, pause);
                pause = (pause * 2).min(LONGEST_PAUSE);
                attempt = attempt.again()?;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Takes an idle connection to `node`, if there is one.
fn take_idle(node: NodeId) -> Result<Option<Rc<Slot>>, Error> {
    let mut idle = None;
    let all = SUPPLIERS.with(|all| std::mem::take(&mut *all.borrow_mut()));
    let mut others = Vec::new();
    for supplier in all {
        // A COPY whose whole answer has come keeps its connection until it has been read.
        let is_free = Rc::strong_count(&supplier.slot) == 1;
        let is_of_node = idle.is_none() && is_free && supplier.slot.target == Target::Node(node);
        let is_idle = match supplier.slot.try_lease() {
            Ok(Some(mut session)) if is_of_node => {
                !session.connection.is_busy() && session.connection.check_alive()
            }
            _ => false,
        };
        match is_idle {
            true => idle = Some(supplier.slot),
            false => others.push(supplier),
        }
    }
    SUPPLIERS.with(|all| all.borrow_mut().append(&mut others));
    Ok(idle)
}

/// Closes the connections whose pending data is no longer wanted, and those last used at nesting level `level` or
/// deeper. Raises nothing.
pub fn close_suppliers(level: i32) {
    let all = SUPPLIERS.with(|all| all.try_borrow_mut().map(|mut all| std::mem::take(&mut *all)));
    let mut kept = all.unwrap_or_default();
    kept.retain(|supplier| match supplier.slot.try_lease() {
        Ok(Some(session)) if supplier.level >= level || session.connection.is_unwanted() => {
            session.discard();
            false
        }
        Ok(session) => session.is_some(),
        Err(_) => true,
    });
    let _ = SUPPLIERS.with(|all| all.try_borrow_mut().map(|mut all| all.append(&mut kept)));
}

/// Reassigns the connections of nesting level `level` to the enclosing level.
pub fn end_level(level: i32) {
    SUPPLIERS.with(|all| {
        if let Ok(mut all) = all.try_borrow_mut() {
            all.iter_mut().for_each(|supplier| supplier.level = supplier.level.min(level - 1));
        }
    });
}
