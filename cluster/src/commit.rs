//! The [protocol](crate::protocol) that ends a transaction on other nodes.
//!
//! PostgreSQL calls [`before_commit`], writes the local commit record, which decides, and calls [`after_commit`]. After
//! an error before that record, each participant is sent its [`Ending::rollback`].

/// How far the end of a participant's transaction has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It has not begun.
    None,
    /// PREPARE TRANSACTION was sent with this name, and its answer is not known.
    PrepareSent(String),
    /// The transaction is prepared under this name.
    Prepared(String),
    /// The transaction only holds locks, and is committed after the local one.
    Late,
}

impl Ending {
    /// The requests that roll the transaction back. Only the answer to the last one matters.
    pub fn rollback(&self) -> (Option<Request<'_>>, Request<'_>) {
        match self {
            Ending::None | Ending::Late => (None, Request::Rollback),
            Ending::Prepared(gid) => (None, Request::RollbackPrepared(gid)),
            // One of the two applies, and the other is harmless.
            Ending::PrepareSent(gid) => (Some(Request::Rollback), Request::RollbackPrepared(gid)),
        }
    }
}

/// A statement that a coordinator sends to a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// COMMIT.
    Commit,
    /// ROLLBACK.
    Rollback,
    /// PREPARE TRANSACTION.
    Prepare(&'a str),
    /// COMMIT PREPARED.
    CommitPrepared(&'a str),
    /// ROLLBACK PREPARED.
    RollbackPrepared(&'a str),
}

/// What a transaction has done, as far as its end depends on that. `S` is a session with a participant.
#[derive(Debug)]
pub struct Transaction<S> {
    /// The participants that have written.
    pub writers: Vec<S>,
    /// Those that have only locked rows. These locks have to outlast the writes that they protect.
    pub lockers: Vec<S>,
    /// The others whose COMMIT has to be answered.
    pub readers: Vec<S>,
    /// Whether the coordinator has written.
    pub has_written_here: bool,
    /// Whether the COMMIT of a reader can fail the transaction.
    pub is_serializable: bool,
}

/// A participant's answer to PREPARE TRANSACTION.
#[derive(Debug)]
pub enum Vote<E> {
    /// It has prepared its part.
    Prepared,
    /// It has rolled its part back.
    RolledBack(E),
}

/// A part of a committed transaction that may still be prepared.
#[derive(Debug)]
pub struct Unfinished<S, E> {
    /// The session in which the part was prepared.
    pub session: S,
    /// The part's name.
    pub gid: String,
    /// Why COMMIT PREPARED has failed.
    pub error: E,
}

/// The steps of a commit.
pub trait Coordinator {
    /// A session with a participant.
    type Session;
    /// A request whose answer is outstanding.
    type Sent;
    /// The error of any step.
    type Error;

    /// Records how far a participant has come.
    fn set_ending(&mut self, session: &Self::Session, ending: Ending) -> Result<(), Self::Error>;
    /// Sends a request without waiting for its answer.
    async fn send(
        &mut self,
        to: &Self::Session,
        request: Request<'_>,
    ) -> Result<Self::Sent, Self::Error>;
    /// Closes a session, which ends its transaction unless that is prepared.
    fn discard(&mut self, session: &Self::Session) -> Result<(), Self::Error>;

    /// Fails if a participant's locks are gone, and keeps its replicas from being promoted until the transaction ends.
    async fn check_locks(&mut self, locker: &Self::Session) -> Result<(), Self::Error>;
    /// Waits for the COMMIT of readers. A reader's error fails the transaction unless that `is_committed`.
    async fn await_readers(
        &mut self,
        sent: Vec<Self::Sent>,
        is_committed: bool,
    ) -> Result<(), Self::Error>;
    /// Commits the only writer.
    async fn commit_in_one_phase(&mut self, writer: &Self::Session) -> Result<(), Self::Error>;
    /// Writes the decision row into the local transaction, and returns the name of each writer's part.
    async fn record_decision(
        &mut self,
        writers: &[Self::Session],
    ) -> Result<Vec<String>, Self::Error>;
    /// Waits for the answer to PREPARE TRANSACTION. After an error the part may be prepared.
    async fn await_vote(&mut self, sent: Self::Sent) -> Result<Vote<Self::Error>, Self::Error>;
    /// Waits for the answer to a request of the second phase. A part that recovery has finished is no error.
    async fn await_end(&mut self, sent: Self::Sent) -> Result<(), Self::Error>;
    /// Has recovery finish parts, and waits until it has or until readers know that they are in doubt.
    async fn leave_to_recovery(
        &mut self,
        parts: Vec<Unfinished<Self::Session, Self::Error>>,
    ) -> Result<(), Self::Error>;
}

/// Commits the readers, and commits the only writer or prepares all. An error has to abort the local transaction.
pub async fn before_commit<C: Coordinator>(
    coordinator: &mut C,
    transaction: Transaction<C::Session>,
) -> Result<(), C::Error> {
    let Transaction { writers, mut lockers, mut readers, has_written_here, is_serializable } =
        transaction;
    if writers.is_empty() && !has_written_here {
        readers.append(&mut lockers);
    }
    for locker in &lockers {
        coordinator.check_locks(locker).await?;
        coordinator.set_ending(locker, Ending::Late)?;
    }
    let mut reading = Vec::with_capacity(readers.len());
    for reader in &readers {
        reading.push(coordinator.send(reader, Request::Commit).await?);
    }
    if is_serializable {
        coordinator.await_readers(std::mem::take(&mut reading), false).await?;
    }
    if let ([only], false) = (&writers[..], has_written_here) {
        coordinator.commit_in_one_phase(only).await?;
        return coordinator.await_readers(reading, true).await;
    }
    let prepared = prepare(coordinator, &writers).await;
    prepared.and(coordinator.await_readers(reading, false).await)
}

async fn prepare<C: Coordinator>(
    coordinator: &mut C,
    writers: &[C::Session],
) -> Result<(), C::Error> {
    if writers.is_empty() {
        return Ok(());
    }
    let gids = coordinator.record_decision(writers).await?;
    let mut sent = Vec::with_capacity(writers.len());
    for (writer, gid) in writers.iter().zip(&gids) {
        coordinator.set_ending(writer, Ending::PrepareSent(gid.clone()))?;
        sent.push(coordinator.send(writer, Request::Prepare(gid)).await?);
    }
    for ((writer, gid), sent) in writers.iter().zip(gids).zip(sent) {
        match coordinator.await_vote(sent).await? {
            Vote::Prepared => coordinator.set_ending(writer, Ending::Prepared(gid))?,
            Vote::RolledBack(error) => {
                coordinator.set_ending(writer, Ending::None)?;
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Runs the second phase with the participants whose transactions are still open. Their failures change nothing.
pub async fn after_commit<C: Coordinator>(
    coordinator: &mut C,
    participants: Vec<(C::Session, Ending)>,
) -> Result<(), C::Error> {
    let (mut prepared, mut lockers, mut unfinished) = (Vec::new(), Vec::new(), Vec::new());
    for (session, ending) in participants {
        match ending {
            Ending::Prepared(gid) => prepared.push((
                coordinator.send(&session, Request::CommitPrepared(&gid)).await,
                session,
                gid,
            )),
            Ending::Late => {
                lockers.push((coordinator.send(&session, Request::Commit).await, session))
            }
            // The transaction has begun too late to take part.
            Ending::None | Ending::PrepareSent(_) => coordinator.discard(&session)?,
        }
    }
    for (sent, session, gid) in prepared {
        if let Err(error) = async { coordinator.await_end(sent?).await }.await {
            unfinished.push(Unfinished { session, gid, error });
        }
    }
    for (sent, session) in lockers {
        if async { coordinator.await_end(sent?).await }.await.is_err() {
            coordinator.discard(&session)?;
        }
    }
    if !unfinished.is_empty() {
        coordinator.leave_to_recovery(unfinished).await?;
    }
    Ok(())
}
