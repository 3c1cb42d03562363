//! The place of a session in the registry, and the lease by which code uses it.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::rc::Rc;
use std::time::{Duration, Instant};

use pg::{Error, Report};

use super::{Session, Statement, Target};
use crate::transport::ConnectionsLeft;

enum Content {
    Empty,
    Leased,
    Present(Box<Session>),
}

/// Holds the session of one target. The `RefCell` is borrowed only to take the
/// session out and to put it back.
pub struct Slot {
    /// The node or foreign server of the session.
    pub target: Target,
    content: RefCell<Content>,
    /// When and why the last attempt to connect failed.
    failure: Cell<Option<(Instant, Error)>>,
    /// Whether a session was lost or could not be opened, and none has been opened since.
    pub is_lost: Cell<bool>,
    /// What the server last reported of its free connections. If there are few, backends share their sessions with it.
    pub connections_left: Cell<ConnectionsLeft>,
    /// Statements that had to be repeated after an attempt in autocommit: a SELECT had more rows than were requested,
    /// or triggers fire here for what was changed.
    transactional: RefCell<VecDeque<Rc<[u8]>>>,
}

/// A session taken out of its slot. It is put back when the lease is dropped, also while unwinding.
pub struct Lease {
    slot: Rc<Slot>,
    session: Option<Box<Session>>,
}

impl Slot {
    /// Creates an empty slot.
    pub fn new(target: Target) -> Rc<Slot> {
        Rc::new(Slot {
            target,
            content: RefCell::new(Content::Empty),
            failure: Cell::new(None),
            is_lost: Cell::new(false),
            connections_left: Cell::new(ConnectionsLeft::Many),
            transactional: RefCell::default(),
        })
    }

    /// Records why an attempt to connect has failed.
    pub fn note_failure(&self, error: Error) {
        self.failure.set(Some((Instant::now(), error)));
    }

    /// Takes the error of the last attempt to connect, if it is recent.
    pub fn take_failure(&self) -> Option<Error> {
        const JUST_NOW: Duration = Duration::from_secs(1);
        let (since, error) = self.failure.take()?;
        (since.elapsed() < JUST_NOW).then_some(error)
    }

    /// Whether a statement is known to need a transaction, so that autocommit would be wasted on it.
    pub fn wants_transaction(&self, statement: &Statement) -> bool {
        self.transactional.borrow().contains(&statement.sql)
    }

    /// Records that a statement could not be completed in autocommit.
    pub fn require_transaction(&self, statement: &Statement) {
        const NOTED: usize = 32;
        let mut noted = self.transactional.borrow_mut();
        noted.truncate(NOTED - 1);
        noted.push_front(statement.sql.clone());
    }

    /// The session, or `None` if there is none.
    pub fn try_lease(self: &Rc<Slot>) -> Result<Option<Lease>, Error> {
        match self.content.replace(Content::Leased) {
            Content::Present(session) => {
                Ok(Some(Lease { slot: self.clone(), session: Some(session) }))
            }
            Content::Empty => {
                self.content.replace(Content::Empty);
                Ok(None)
            }
            Content::Leased => {
                Err(Report::internal("a remote session was used while it was in use").into())
            }
        }
    }

    /// The session; an error if there is none.
    pub fn lease(self: &Rc<Slot>) -> Result<Lease, Error> {
        self.try_lease()?.ok_or_else(|| Report::internal("a remote session is missing").into())
    }

    /// Fills the slot.
    pub fn put(&self, session: Session) {
        self.is_lost.set(false);
        self.content.replace(Content::Present(Box::new(session)));
    }
}

impl Lease {
    /// Puts the session into the pool, or closes it if that fails.
    pub fn release_to_pool(mut self) {
        if self.session.take_if(|session| session.release_to_pool()).is_none() {
            self.discard();
        } else {
            self.slot.content.replace(Content::Empty);
        }
    }

    /// Closes the session and leaves the slot empty.
    pub fn discard(mut self) {
        if let Some(mut session) = self.session.take() {
            self.slot.is_lost.set(session.connection.lost().is_some());
            session.connection.terminate();
        }
        self.slot.content.replace(Content::Empty);
    }
}

impl Deref for Lease {
    type Target = Session;

    fn deref(&self) -> &Session {
        // Some until `discard` or `drop`, which consume the lease.
        self.session.as_ref().expect("a lease holds its session")
    }
}

impl DerefMut for Lease {
    fn deref_mut(&mut self) -> &mut Session {
        self.session.as_mut().expect("a lease holds its session")
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(session) = self.session.take() {
            self.slot.content.replace(Content::Present(session));
        }
    }
}
