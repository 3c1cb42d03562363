//! A backend's client of the metadata log, which it reaches through this node's metadata worker.

use std::cell::RefCell;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::metadata::{Metadata, MetadataCommand, Outcome, Refusal};
use cluster::txn::TransactionName;
use cluster::{LogIndex, NodeId};
use pg::Report;
use pg::wait::WaitEvent;
use pgrx::prelude::*;
use raft::{
    FrameReader, RaftError, Request, Response, RowLogsView, decode_response, encode_request,
    socket_path,
};

use super::identity;
use crate::timeouts::{
    CATALOG_APPLY_TIMEOUT, METADATA_REQUEST_TIMEOUT, METADATA_WAIT_TIMEOUT, SERVING_POLL_INTERVAL,
};

/// The hint for a server that was removed from its cluster. Its rows may be the only ones.
const KEEPS_ROWS: &str = "The rows of its partitions are still in schema shardman_data of this server. shardman.leave_cluster() forgets the cluster and keeps them, to be copied to where they are needed.";
const OLD_COPY: &str = "If a standby of this node or a newer data directory is left, start that one at the node's address. Otherwise shardman.accept_node() on another node has this server take the node's place. Partitions with a replica in sync fail over first; the others lose what was committed since the copy was made.";
const COPY: &str = "The node itself goes on. Stop this server, or look at its rows in schema shardman_data after shardman.leave_cluster(), which has the copy forget the cluster and changes nothing there.";

/// How often a proposal with an unknown outcome is repeated.
const REPETITIONS: u32 = 2;

struct Connection {
    stream: UnixStream,
    reader: FrameReader,
}

thread_local! {
    /// Kept between requests; taken out while one is under way, so that an
    /// interrupted request leaves no half-read answer to the next one.
    static CONNECTION: RefCell<Option<Connection>> = const { RefCell::new(None) };
}

/// Sends a request and waits for the answer. The wait can be canceled.
pub fn ask(request: &Request) -> Result<Response, Report> {
    ask_showing(WaitEvent::MetadataLog, request)
}

/// Sends a request and waits for the answer, with `event` in `pg_stat_activity`.
pub fn ask_showing(event: WaitEvent, request: &Request) -> Result<Response, Report> {
    exchange(event, request)?.map_err(log_error)
}

/// Sends a request and waits for the answer. The inner error is the metadata log's own answer.
pub fn try_ask(request: &Request) -> Result<Result<Response, RaftError>, Report> {
    exchange(WaitEvent::MetadataLog, request)
}

/// Proposes a command once, and waits for the answer only while `may_wait` holds. Afterwards the outcome is unknown.
pub fn propose_while(
    command: MetadataCommand,
    may_wait: impl Fn() -> bool,
) -> Result<Response, Report> {
    let (event, deadline) = (WaitEvent::MetadataLog, Instant::now() + METADATA_REQUEST_TIMEOUT);
    let bytes = encode_request(&Request::Propose(command)).map_err(log_error)?;
    // The connection is not kept, so that no later request reads this one's answer.
    let mut connection = Connection::open().map_err(unreachable_worker)?;
    connection.send(event, &bytes, deadline).map_err(unreachable_worker)?;
    while may_wait() && Instant::now() < deadline {
        match connection.receive(event, Instant::now() + SERVING_POLL_INTERVAL) {
            Err(error) if error.kind() == ErrorKind::TimedOut => {}
            answer => return answer.map_err(unreachable_worker)?.map_err(log_error),
        }
    }
    Err(log_error(RaftError::OutcomeUnknown))
}

/// Repeats a proposal whose answer was lost with a leader, if that does no harm.
fn exchange(event: WaitEvent, request: &Request) -> Result<Result<Response, RaftError>, Report> {
    let answer = exchange_once(event, request)?;
    let command = match (request, &answer) {
        (Request::Propose(it), Err(RaftError::OutcomeUnknown)) if it.may_be_repeated() => it,
        _ => return Ok(answer),
    };
    for _ in 0..REPETITIONS {
        match exchange_once(event, request)? {
            Ok(Response::Proposed { index, outcome: Outcome::Refused(refusal) }) => {
                let outcome = match command.is_refused_as_done(&refusal, &confirmed_metadata()?) {
                    true => Outcome::Applied,
                    false => Outcome::Refused(refusal),
                };
                return Ok(Ok(Response::Proposed { index, outcome }));
            }
            Ok(response) => return Ok(Ok(response)),
            Err(RaftError::OutcomeUnknown) => {}
            // This says nothing about the first proposal.
            Err(_) => break,
        }
    }
    Ok(answer)
}

fn exchange_once(
    event: WaitEvent,
    request: &Request,
) -> Result<Result<Response, RaftError>, Report> {
    let bytes = encode_request(request).map_err(log_error)?;
    let kept = CONNECTION.with_borrow_mut(Option::take);
    if let Some(mut connection) = kept
        && let Ok(answer) = connection.call(event, &bytes)
    {
        CONNECTION.set(Some(connection));
        return Ok(answer);
    }
    // There was no connection, or its worker has restarted and answered nothing on it. The state machine guards against
    // the repetition of a request that changes the log.
    let mut connection = Connection::open().map_err(unreachable_worker)?;
    let answer = connection.call(event, &bytes).map_err(unreachable_worker)?;
    CONNECTION.set(Some(connection));
    Ok(answer)
}

/// Sends a request whose answer nobody waits for; it may get lost. Raises
/// nothing: transaction callbacks call it.
pub fn send_without_waiting(request: &Request) {
    let Ok(bytes) = encode_request(request) else { return };
    let kept =
        CONNECTION.try_with(|connection| connection.try_borrow_mut().ok()?.take()).ok().flatten();
    let sent = kept.is_some_and(|mut connection| connection.stream.write_all(&bytes).is_ok());
    if !sent && let Ok(mut connection) = Connection::open() {
        connection.stream.write_all(&bytes).ok();
    }
    // The connection is closed, so that no later request reads this one's answer.
}

impl Connection {
    fn open() -> std::io::Result<Self> {
        let stream = UnixStream::connect(socket_path(&identity::folder())?)?;
        stream.set_nonblocking(true)?;
        Ok(Connection { stream, reader: FrameReader::new() })
    }

    fn call(
        &mut self,
        event: WaitEvent,
        request: &[u8],
    ) -> std::io::Result<Result<Response, RaftError>> {
        let deadline = Instant::now() + METADATA_REQUEST_TIMEOUT;
        self.send(event, request, deadline)?;
        self.receive(event, deadline)
    }

    fn send(
        &mut self,
        event: WaitEvent,
        mut request: &[u8],
        deadline: Instant,
    ) -> std::io::Result<()> {
        while !request.is_empty() {
            match self.stream.write(request) {
                Ok(written) => request = &request[written..],
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.wait(event, pg_sys::WL_SOCKET_WRITEABLE, deadline)?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Reads an answer. After a timeout, another call goes on with the same one.
    fn receive(
        &mut self,
        event: WaitEvent,
        deadline: Instant,
    ) -> std::io::Result<Result<Response, RaftError>> {
        let mut chunk = [0; 8192];
        loop {
            match self.reader.next_frame() {
                Ok(Some(frame)) => return Ok(decode_response(&frame)),
                Ok(None) => {}
                Err(error) => return Ok(Err(error)),
            }
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(read) => self.reader.extend(&chunk[..read]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.wait(event, pg_sys::WL_SOCKET_READABLE, deadline)?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits for the socket; raises what CHECK_FOR_INTERRUPTS raises.
    #[allow(unsafe_code)]
    fn wait(&self, event: WaitEvent, direction: u32, deadline: Instant) -> std::io::Result<()> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(ErrorKind::TimedOut.into());
        }
        let events =
            direction | pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_EXIT_ON_PM_DEATH;
        // SAFETY: MyLatch is this backend's latch; the socket is open. Nobody waits for a snapshot
        // that only was for looking.
        unsafe {
            pg_sys::InvalidateCatalogSnapshot();
            pg_sys::WaitLatchOrSocket(
                pg_sys::MyLatch,
                events as i32,
                self.stream.as_raw_fd(),
                left.as_millis() as i64,
                event.id(),
            );
            pg_sys::ResetLatch(pg_sys::MyLatch);
        }
        pgrx::check_for_interrupts();
        Ok(())
    }
}

fn unreachable_worker(error: std::io::Error) -> Report {
    if pg::session::is_standby() {
        return Report::new(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "a standby has no access to the metadata log",
        )
        .detail("Schema changes, jobs and the views of the cluster's state need it.")
        .hint("Connect to a node. With several hosts in the connection string, target_session_attrs=read-write finds one.");
    }
    Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        "could not reach this node's metadata worker",
    )
    .detail(error.to_string())
    .hint("It starts within a second of the server; look at the server log if it does not.")
}

/// The error for an answer of the metadata worker that does not fit the request.
pub fn unexpected_answer() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
        "the metadata worker gave an unexpected answer",
    )
}

/// The report of an error of the metadata log.
pub fn log_error(error: RaftError) -> Report {
    use PgSqlErrorCode::*;
    let message = error.to_string();
    let (code, hint) = match &error {
        RaftError::NotMember => (
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "Create a cluster with shardman.create_cluster(), or join one with shardman.join_cluster().",
        ),
        RaftError::AlreadyMember { .. } => {
            (ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "A server belongs to one cluster at a time.")
        }
        RaftError::NoLeader | RaftError::NotLeader => (
            ERRCODE_CANNOT_CONNECT_NOW,
            "A majority of the voters must be up and reach each other. Try again.",
        ),
        RaftError::Timeout { .. } => (
            ERRCODE_CANNOT_CONNECT_NOW,
            "Look at shardman.raft_status on every node, and try again.",
        ),
        RaftError::OutcomeUnknown => {
            (ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN, "Look at shardman.nodes before trying again.")
        }
        RaftError::Unreachable { .. } => {
            (ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION, "Is the node up?")
        }
        RaftError::TooLarge { .. } => (
            ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            "Divide the change among several transactions, or shorten its statements.",
        ),
        RaftError::Malformed { .. } | RaftError::WrongFormat { .. } => {
            (ERRCODE_PROTOCOL_VIOLATION, "All nodes must run the same version of shardman.")
        }
        RaftError::Removed { .. } => (ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, KEEPS_ROWS),
        RaftError::OldCopy { .. } | RaftError::Incomplete { .. } => {
            (ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, OLD_COPY)
        }
        RaftError::Abandoned { .. } => (
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "If the other nodes are up, it is taken back soon. If all of them were restored, shardman.restore_cluster() on one of them makes a new cluster of them.",
        ),
        RaftError::Elsewhere { .. } => (
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "If its server runs at another address now, tell the cluster with shardman.set_node_address() on another node.",
        ),
        RaftError::Copy { .. } => (ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, COPY),
        RaftError::Unrecognised { .. } => (
            ERRCODE_CANNOT_CONNECT_NOW,
            "It was started a moment ago, cannot reach a majority of the voters, or runs at another address than shardman.nodes has for it. Try again; the server log says which.",
        ),
        RaftError::Storage { .. } => (ERRCODE_IO_ERROR, "Look at the server log."),
        _ => (ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "Look at shardman.raft_status."),
    };
    Report::new(code, message).hint(hint)
}

/// What the log has decided, as this node has applied it: as soon as something behind `beyond` is applied, or after
/// `timeout`. The wait can be canceled.
pub fn ask_log(beyond: LogIndex, timeout: Duration) -> Result<(LogIndex, Metadata), Report> {
    let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    match ask(&Request::AwaitMetadata { beyond, timeout_ms })? {
        Response::Metadata { index, metadata } => Ok((index, Arc::unwrap_or_clone(metadata))),
        _ => Err(unexpected_answer()),
    }
}

/// Waits until this node's copy of the metadata meets a condition, and returns false after `timeout`. The wait can be
/// canceled.
pub fn wait_for(timeout: Duration, condition: impl Fn(&Metadata) -> bool) -> Result<bool, Report> {
    let (begun, mut seen) = (Instant::now(), LogIndex(0));
    while begun.elapsed() < timeout {
        let (index, metadata) = ask_log(seen, METADATA_WAIT_TIMEOUT)?;
        if condition(&metadata) {
            return Ok(true);
        }
        seen = index;
    }
    Ok(false)
}

/// Has the log apply a command, and returns the outcome, which may be a refusal.
pub fn propose_any(command: MetadataCommand) -> Result<Outcome, Report> {
    match ask(&Request::Propose(command))? {
        Response::Proposed { outcome, .. } => Ok(outcome),
        _ => Err(unexpected_answer()),
    }
}

/// Has the log apply a command, and returns the outcome when this node's copy of the metadata has it.
pub fn propose_and_apply(command: MetadataCommand) -> Result<Outcome, Report> {
    let Response::Proposed { index, outcome } = ask(&Request::Propose(command))? else {
        return Err(unexpected_answer());
    };
    wait_until_applied(index).map(|()| outcome)
}

/// Waits until this node has applied the log up to `index`.
pub fn wait_until_applied(index: LogIndex) -> Result<(), Report> {
    let (deadline, mut seen) = (Instant::now() + CATALOG_APPLY_TIMEOUT, LogIndex(0));
    while seen < index {
        let Some(timeout) = deadline.checked_duration_since(Instant::now()) else {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE,
                "this node has not received a change of the metadata log in time",
            )
            .detail("The log has accepted the change.")
            .hint("Look at shardman.raft_status, and check that the leader can reach this node."));
        };
        (seen, _) = ask_log(seen, timeout)?;
    }
    Ok(())
}

/// Has the log apply a command; a refusal is an error.
pub fn propose(command: MetadataCommand) -> Result<(), Report> {
    accepted(propose_any(command)?)
}

/// Like [`propose`], for a change that the user may look at next: it returns when this node's views show it.
pub fn propose_visibly(command: MetadataCommand) -> Result<(), Report> {
    accepted(propose_and_apply(command)?)
}

fn accepted(outcome: Outcome) -> Result<(), Report> {
    match outcome {
        Outcome::Refused(refusal) => Err(refused(&refusal)),
        _ => Ok(()),
    }
}

/// The error for a command that the metadata log has refused.
pub fn refused(refusal: &Refusal) -> Report {
    let code = match refusal {
        Refusal::AlreadyMember { .. }
        | Refusal::AddressTaken { .. }
        | Refusal::NameTaken { .. } => PgSqlErrorCode::ERRCODE_DUPLICATE_OBJECT,
        Refusal::UnknownNode { .. } => PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
        _ => PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
    };
    let message = match refusal {
        Refusal::AlreadyMember { .. } => "the server is a member of this cluster already".into(),
        other => other.to_string(),
    };
    let hint = match refusal {
        Refusal::NoStandby { .. } | Refusal::StandbyBehind { .. } => "Look at shardman.standbys.",
        _ => "Look at shardman.nodes.",
    };
    Report::new(code, message).hint(hint)
}

/// The metadata with everything that the log had decided when the call began. Needs a majority.
pub fn confirmed_metadata() -> Result<Metadata, Report> {
    ask(&Request::Confirm)?;
    local_metadata()
}

/// The metadata as far as this node has applied the log.
pub fn local_metadata() -> Result<Metadata, Report> {
    Ok(ask_log(LogIndex(0), Duration::ZERO)?.1)
}

/// The state of all row logs as far as this node has applied the log.
pub fn local_row_logs() -> Result<RowLogsView, Report> {
    match ask(&Request::RowLogs)? {
        Response::RowLogs(view) => Ok(view),
        _ => Err(unexpected_answer()),
    }
}

/// A node's transactions whose intents in row logs were not settled when the call began. Needs a majority.
pub fn pending_intents(of: NodeId) -> Result<Vec<TransactionName>, Report> {
    ask(&Request::Confirm)?;
    Ok(local_row_logs()?.pending.into_iter().filter(|it| it.coordinator == of).collect())
}
