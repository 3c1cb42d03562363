//! One established connection: output, input, and the replies that are owed.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use pg::RemoteError;
use pg::interrupts::interrupts_would_be_processed;
use pg::wait::WaitEvent;
use postgres_protocol::message::backend::Message;
use tls::Goodbye;

use super::outage::{Outage, Peer};
use super::pool::Pooled;
use super::stream::Stream;
use super::wait::{Readiness, WaitSet, while_waiting};
use super::{Address, CancelKey, Interrupts, Reply, RowBuffer, Stop, pool};

/// The ParameterStatus that a node reports near its connection limit. With the value [`ConnectionsLeft::FEW`] the
/// session is to be shared, with any other it is to be closed.
pub const CONNECTION_SHORTAGE: &str = "shardman.is_crowded";

/// The ParameterStatus that a call session reports before each commit of a delegated call.
pub const CALL_COMMITS: &str = "shardman.call_commits";

/// The ParameterStatus that a call session reports when it declines a call. Its value is what the call needs.
pub const CALL_DECLINED: &str = "shardman.call_declined";

/// What a call session has reported about a call.
#[derive(Default)]
pub struct CallReports {
    /// Whether [`CALL_COMMITS`] has come.
    pub may_have_committed: bool,
    /// The value of [`CALL_DECLINED`].
    pub declined_for: Option<String>,
}

/// How many free connections a server has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionsLeft {
    /// Every backend can keep its session.
    Many,
    /// Idle sessions are pooled for other backends.
    Few,
    /// Idle sessions are closed.
    HardlyAny,
}

impl ConnectionsLeft {
    /// The value of [`CONNECTION_SHORTAGE`] that stands for [`ConnectionsLeft::Few`].
    pub const FEW: &str = "few";
}

/// The type of the message in which a node reports a changed row whose triggers fire on the coordinator. In the
/// protocol it is FunctionCallResponse, which is otherwise unused here.
pub const CHANGED_ROW: u8 = b'V';

/// Names one request of a connection; later requests have greater numbers.
pub type Ticket = u64;

/// Bytes asked of the kernel at once.
const READ_SIZE: usize = 16 * 1024;

/// A request whose ReadyForQuery has not come yet.
struct Owed {
    ticket: Ticket,
    reply: Reply,
    /// The command, if nobody will collect the reply; the connection keeps its error.
    detached: Option<String>,
    /// Whether the local transaction has already ended, so that an error is only a warning.
    only_warns: bool,
}

/// A connection that has passed authentication.
pub struct Connection {
    // Field order: the wait set goes before the socket it watches.
    wait: WaitSet,
    stream: Stream,
    address: Address,
    process_id: i32,
    secret_key: i32,
    output: BytesMut,
    input: BytesMut,
    /// Where the kernel puts what is read; never grows.
    landing: Box<[u8]>,
    next_ticket: Ticket,
    owed: VecDeque<Owed>,
    done: VecDeque<(Ticket, Reply)>,
    notices: Vec<RemoteError>,
    detached_failure: Option<(String, RemoteError)>,
    /// Why the remote transaction is aborted, as of the last reply.
    abort_reason: Option<RemoteError>,
    /// The last request in which a SAVEPOINT has succeeded.
    last_savepoint: Ticket,
    lost: Option<String>,
    has_dropped_writes: bool,
    /// Whether the socket is set up for short blocking reads.
    may_block: bool,
    connections_left: ConnectionsLeft,
    call_reports: CallReports,
}

impl Connection {
    pub(super) fn established(
        wait: WaitSet,
        stream: Stream,
        address: Address,
        key: (i32, i32),
        input: BytesMut,
    ) -> Connection {
        let mut connection = Connection {
            may_block: stream.enable_blocking_reads().is_ok(),
            wait,
            stream,
            address,
            process_id: key.0,
            secret_key: key.1,
            output: BytesMut::with_capacity(8 * 1024),
            input,
            landing: vec![0; READ_SIZE].into_boxed_slice(),
            next_ticket: 1,
            owed: VecDeque::new(),
            done: VecDeque::new(),
            notices: Vec::new(),
            detached_failure: None,
            abort_reason: None,
            last_savepoint: 0,
            lost: None,
            has_dropped_writes: false,
            connections_left: ConnectionsLeft::Many,
            call_reports: CallReports::default(),
        };
        if connection.stream.holds_more() {
            connection.receive();
        }
        connection
    }

    /// Wraps a connection from the pool, with its cancel key.
    pub fn from_pool(
        pooled: Pooled,
        key: (i32, i32),
        silence: Duration,
    ) -> std::io::Result<Connection> {
        let stream = Stream::from_pool(pooled.socket, pooled.keys, silence)?;
        let address = stream.address()?;
        let wait = WaitSet::new(stream.raw_fd(), Readiness::Read);
        Ok(Connection::established(wait, stream, address, key, BytesMut::new()))
    }

    /// Puts the connection into the pool if it is idle. After success the caller may only drop it.
    pub fn release_to_pool(&mut self, server: usize, note: &[u8]) -> bool {
        self.flush();
        let is_at_rest = self.lost.is_none()
            && self.owed.is_empty()
            && self.output.is_empty()
            && self.input.is_empty()
            && !self.stream.is_worn();
        let Ok(keys) = self.stream.keys() else { return false };
        is_at_rest && pool::put(server, self.stream.raw_fd(), keys, note)
    }

    /// A time by which all of the server's answers had arrived. Over TCP it is that of the last one.
    pub fn last_heard(&self) -> Instant {
        let (silent, now) = (super::silence::since_last_data(self.stream.raw_fd()), Instant::now());
        silent.and_then(|silent| now.checked_sub(silent)).unwrap_or(now)
    }

    /// Names the node at the other end, so that waits for it end when it is marked as down.
    pub fn set_node(&mut self, node: Option<cluster::NodeId>) {
        // The login has been watched without the node.
        super::silence::forget(self.stream.raw_fd());
        // A connection from the pool may be older than the node's outage, but is for its present address.
        let survived = |it: Outage| if self.stream.is_own { it.number } else { it.replaced };
        self.stream.peer = node.map(|node| Peer { node, survived: survived(Outage::of(node)) });
    }

    /// Records that a remote transaction begins, which past outages of the node do not affect.
    pub fn begin_use(&mut self) {
        if let Some(peer) = &mut self.stream.peer {
            peer.begin_use(Outage::of(peer.node));
        }
    }

    /// Whether the server has ended the session with an error before any pending statement was complete. In the extended
    /// protocol it sends the command tag before it commits, so none of them is committed.
    pub fn has_dropped_writes(&self) -> bool {
        self.has_dropped_writes
    }

    /// What the server last reported of its free connections.
    pub fn connections_left(&self) -> ConnectionsLeft {
        self.connections_left
    }

    /// Takes what a call session has reported since the last call of this method.
    pub fn take_call_reports(&mut self) -> CallReports {
        std::mem::take(&mut self.call_reports)
    }

    /// Where requests are appended, in protocol messages.
    pub fn output(&mut self) -> &mut BytesMut {
        &mut self.output
    }

    /// Declares that the messages appended since the last call are one request
    /// that ends in one ReadyForQuery and whose reply will be collected.
    pub fn expect(&mut self) -> Ticket {
        self.owe(None)
    }

    /// What [`Connection::expect`] will return next.
    pub fn next_ticket(&self) -> Ticket {
        self.next_ticket
    }

    /// Like [`Connection::expect`], for a request that nobody collects. Its failure is returned by
    /// [`Connection::take_detached_failure`].
    pub fn expect_detached(&mut self, command: &str) -> Ticket {
        self.owe(Some(command.to_string()))
    }

    /// Like [`Connection::expect_detached`], for the last request of a transaction whose local outcome does not depend
    /// on it. Its failure becomes a WARNING among the notices.
    pub fn expect_final(&mut self, command: &str) {
        self.owe(Some(command.to_string()));
        if let Some(owed) = self.owed.back_mut() {
            owed.only_warns = true;
        }
    }

    fn owe(&mut self, detached: Option<String>) -> Ticket {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.owed.push_back(Owed { ticket, reply: Reply::default(), detached, only_warns: false });
        ticket
    }

    /// Turns a request that was to be collected into a detached one whose
    /// failure interests nobody.
    pub fn forget(&mut self, ticket: Ticket) {
        self.done.retain(|(t, _)| *t != ticket);
        if let Some(owed) = self.owed.iter_mut().find(|o| o.ticket == ticket) {
            owed.detached = Some(String::new());
        }
    }

    /// True while replies are owed.
    pub fn is_busy(&self) -> bool {
        !self.owed.is_empty()
    }

    /// True while a reply is owed that nobody will collect.
    pub fn is_unwanted(&self) -> bool {
        self.owed.iter().any(|owed| owed.detached.is_some())
    }

    /// The reason if the connection is gone.
    pub fn lost(&self) -> Option<&str> {
        self.lost.as_deref()
    }

    /// Marks the connection as lost. The first reason is kept.
    pub fn give_up(&mut self, reason: &str) {
        self.lost.get_or_insert_with(|| reason.to_string());
    }

    /// Gives the connection up, and lets the server see that at once.
    #[allow(unsafe_code)]
    pub fn shut_down(&mut self, reason: &str) {
        self.give_up(reason);
        // SAFETY: the socket stays open until the connection is dropped. A failure means that it has ended already.
        unsafe { libc::shutdown(self.socket_to_watch().0, libc::SHUT_RDWR) };
    }

    /// Notices since the last call.
    pub fn take_notices(&mut self) -> Vec<RemoteError> {
        std::mem::take(&mut self.notices)
    }

    /// The first failure of a detached request since the last call, with its
    /// command.
    pub fn take_detached_failure(&mut self) -> Option<(String, RemoteError)> {
        self.detached_failure.take()
    }

    /// What made the remote transaction refuse all further commands: of two
    /// requests under way the second one's answer may be asked for first.
    pub fn abort_reason(&self) -> Option<&RemoteError> {
        self.abort_reason.as_ref()
    }

    /// Whether a SAVEPOINT has succeeded in this request or a later one.
    pub fn has_savepoint_since(&self, ticket: Ticket) -> bool {
        self.last_savepoint >= ticket
    }

    /// The key for [`super::request_cancel`].
    pub fn cancel_key(&self) -> CancelKey {
        CancelKey {
            address: self.address.clone(),
            is_encrypted: self.stream.is_encrypted(),
            process_id: self.process_id,
            secret_key: self.secret_key,
            peer: self.stream.peer,
        }
    }

    /// The reply, if it is complete; at most once.
    pub fn take(&mut self, ticket: Ticket) -> Option<Reply> {
        let at = self.done.iter().position(|(t, _)| *t == ticket)?;
        self.done.remove(at).map(|(_, reply)| reply)
    }

    /// True if the reply is complete.
    pub fn is_done(&self, ticket: Ticket) -> bool {
        self.done.iter().any(|(t, _)| *t == ticket)
    }

    /// True if the reply is complete and has no error.
    pub fn has_succeeded(&self, ticket: Ticket) -> bool {
        self.done.iter().any(|(t, reply)| *t == ticket && reply.error.is_none())
    }

    /// Whether the reply is still to come.
    pub fn is_owed(&self, ticket: Ticket) -> bool {
        self.owed.iter().any(|o| o.ticket == ticket)
    }

    /// Discards all uncollected replies, including those that are still to come.
    pub fn forget_all(&mut self) {
        self.abort_reason = None;
        self.done.clear();
        for owed in &mut self.owed {
            owed.detached.get_or_insert_default();
        }
    }

    /// Sends as much output as possible without blocking. A failure marks the connection as lost.
    pub fn flush(&mut self) {
        while !self.output.is_empty() && self.lost.is_none() {
            match self.stream.write(&self.output) {
                Ok(0) => self.give_up("the server closed the connection"),
                Ok(n) => self.output.advance(n),
                Err(e) if e.kind() == ErrorKind::WouldBlock => return,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => {
                    // The server's last message may give a better reason.
                    self.receive();
                    self.give_up(&e.to_string());
                }
            }
        }
    }

    /// Reads what has arrived, without blocking. One read suffices unless it fills the buffer.
    pub fn receive(&mut self) {
        while self.receive_once() {}
    }

    /// Reads once, and returns whether there may be more.
    fn receive_once(&mut self) -> bool {
        let outcome = self.stream.read(&mut self.landing);
        self.received(outcome)
    }

    fn received(&mut self, outcome: std::io::Result<usize>) -> bool {
        match outcome {
            Ok(0) => {
                self.parse();
                self.give_up(self.stream.reason_of_end());
                false
            }
            Ok(n) => {
                self.input.extend_from_slice(&self.landing[..n]);
                self.parse();
                n == READ_SIZE || self.stream.holds_more()
            }
            Err(e) if e.kind() == ErrorKind::WouldBlock => false,
            Err(e) if e.kind() == ErrorKind::Interrupted => true,
            Err(e) => {
                self.give_up(&e.to_string());
                false
            }
        }
    }

    /// Flushes the output, and returns the socket and the events for a caller's own wait set.
    pub fn socket_to_watch(&mut self) -> (i32, u32) {
        self.flush();
        (self.stream.raw_fd(), self.readiness().mask())
    }

    /// Whether the TLS keys have been used so much that the connection should be replaced.
    pub fn is_worn(&self) -> bool {
        self.stream.is_worn()
    }

    /// The Terminate message, ready to be written to the bare socket; `None` while output is pending.
    pub fn goodbye(&mut self) -> Option<Goodbye> {
        self.flush();
        if self.output.is_empty() { self.stream.goodbye().ok() } else { None }
    }

    /// Starts watching for a silent peer, before the caller waits on its own wait set.
    pub fn watch(&self) {
        self.stream.watch();
    }

    /// Waits until the reply is complete.
    pub fn wait_for(
        &mut self,
        ticket: Ticket,
        deadline: Option<Instant>,
        interrupts: Interrupts,
    ) -> Result<(), Stop> {
        self.wait_until(deadline, interrupts, |c| c.is_done(ticket))
    }

    /// Waits until COPY data of this request has arrived, or its reply is complete. Reads as little as possible, so
    /// that a slow consumer throttles the server.
    pub fn wait_for_data(&mut self, ticket: Ticket, interrupts: Interrupts) -> Result<(), Stop> {
        loop {
            let has_data =
                self.owed.iter().any(|owed| owed.ticket == ticket && owed.reply.rows.len() > 0);
            if has_data || self.is_done(ticket) {
                return Ok(());
            }
            self.flush();
            if let Some(reason) = &self.lost {
                return Err(Stop::Lost(reason.clone()));
            }
            self.stream.watch();
            self.wait.wait(WaitEvent::RemoteResult, self.readiness(), None, interrupts)?;
            // Data that is buffered by TLS would not end the next wait.
            while self.receive_once() && self.stream.holds_more() {}
        }
    }

    /// COPY data of this request that have come since the last call.
    pub fn take_data(&mut self, ticket: Ticket) -> RowBuffer {
        let owed = self.owed.iter_mut().find(|owed| owed.ticket == ticket);
        let owed = owed.map(|owed| &mut owed.reply);
        let done = self.done.iter_mut().find(|(done, _)| *done == ticket).map(|(_, reply)| reply);
        owed.or(done).map(|reply| std::mem::take(&mut reply.rows)).unwrap_or_default()
    }

    /// Waits until no reply is owed.
    pub fn wait_idle(
        &mut self,
        deadline: Option<Instant>,
        interrupts: Interrupts,
    ) -> Result<(), Stop> {
        self.wait_until(deadline, interrupts, |c| c.owed.is_empty())
    }

    /// Waits until every request before `ticket` is answered.
    pub fn wait_for_all_before(
        &mut self,
        ticket: Ticket,
        deadline: Option<Instant>,
        interrupts: Interrupts,
    ) -> Result<(), Stop> {
        self.wait_until(deadline, interrupts, |c| !c.is_busy_before(ticket))
    }

    /// Whether a request that is older than `ticket` has not been answered.
    pub fn is_busy_before(&self, ticket: Ticket) -> bool {
        self.owed.front().is_some_and(|it| it.ticket < ticket)
    }

    fn wait_until(
        &mut self,
        deadline: Option<Instant>,
        interrupts: Interrupts,
        finished: impl Fn(&Connection) -> bool,
    ) -> Result<(), Stop> {
        let mut may_block = self.may_block;
        loop {
            if finished(self) {
                return Ok(());
            }
            self.flush();
            if let Some(reason) = &self.lost {
                return Err(Stop::Lost(reason.clone()));
            }
            let is_interruptible = interrupts == Interrupts::Process;
            if may_block
                && self.output.is_empty()
                && !(is_interruptible && interrupts_would_be_processed())
            {
                // Most answers come while this waits. For the others, and to act on
                // signals, there is the wait set.
                let outcome = while_waiting(WaitEvent::RemoteResult, || {
                    self.stream.read_blocking(&mut self.landing)
                });
                may_block = outcome.is_ok();
                if self.received(outcome) {
                    self.receive();
                }
                continue;
            }
            self.stream.watch();
            self.wait.wait(WaitEvent::RemoteResult, self.readiness(), deadline, interrupts)?;
            self.receive();
        }
    }

    fn readiness(&self) -> Readiness {
        if self.output.is_empty() { Readiness::Read } else { Readiness::ReadOrWrite }
    }

    /// Checks, without waiting, whether an idle connection is still alive.
    pub fn check_alive(&mut self) -> bool {
        // The end of the stream may be right behind a message that was not waited for, such as the reply to a COMMIT.
        while self.lost.is_none() {
            let outcome = self.stream.read(&mut self.landing);
            let has_read = outcome.is_ok();
            if !self.received(outcome) && !has_read {
                break;
            }
        }
        self.lost.is_none()
    }

    /// Sends Terminate if that is possible without blocking.
    pub fn terminate(&mut self) {
        if self.lost.is_none() {
            postgres_protocol::message::frontend::terminate(&mut self.output);
            self.flush();
            self.give_up("closed");
        }
    }

    fn parse(&mut self) {
        while self.lost.is_none() {
            // Rows and COPY data are by far the most frequent: copied straight to their
            // reply.
            if let Some(kind @ (b'D' | b'd' | CHANGED_ROW)) = self.input.first().copied()
                && let Some(len) = self.input.get(1..5)
            {
                let len = u32::from_be_bytes([len[0], len[1], len[2], len[3]]) as usize;
                let Some(body) = self.input.get(5..1 + len) else {
                    self.input.reserve((1 + len).saturating_sub(self.input.len()));
                    return;
                };
                // COPY does not end by itself when nobody wants its data any more.
                if let Some(owed) = self.owed.front_mut()
                    && (kind == b'D' || owed.detached.is_none())
                {
                    match kind {
                        CHANGED_ROW => {
                            if let Err(error) = owed.reply.changes.push(body) {
                                self.give_up(&format!("changed rows could not be kept: {error}"));
                                return;
                            }
                        }
                        _ => owed.reply.rows.push(body),
                    }
                }
                self.input.advance(1 + len);
                continue;
            }
            match Message::parse(&mut self.input) {
                Ok(None) => return,
                Ok(Some(message)) => {
                    if let Err(e) = self.accept(message) {
                        self.give_up(&format!("malformed message: {e}"));
                    }
                }
                Err(e) => self.give_up(&format!("malformed message: {e}")),
            }
        }
    }

    fn accept(&mut self, message: Message) -> std::io::Result<()> {
        match message {
            Message::NoticeResponse(body) => {
                // Bounded: a remote function may raise notices without end.
                if self.notices.len() < 1000 {
                    self.notices.push(RemoteError::read(body.fields())?);
                }
            }
            Message::ParameterStatus(body) => match body.name()? {
                CONNECTION_SHORTAGE => {
                    self.connections_left = match body.value()? {
                        ConnectionsLeft::FEW => ConnectionsLeft::Few,
                        _ => ConnectionsLeft::HardlyAny,
                    };
                }
                CALL_COMMITS => self.call_reports.may_have_committed = true,
                CALL_DECLINED => self.call_reports.declined_for = Some(body.value()?.to_owned()),
                _ => {}
            },
            Message::NotificationResponse(_) => {}
            Message::ErrorResponse(body) => {
                let error = RemoteError::read(body.fields())?;
                if error.ends_the_session() {
                    self.has_dropped_writes =
                        !self.owed.iter().any(|owed| owed.reply.has_completed_work());
                    self.give_up(&String::from_utf8_lossy(&error.message));
                } else if let Some(owed) = self.owed.front_mut() {
                    owed.reply.error.get_or_insert(error);
                } else {
                    self.give_up(&String::from_utf8_lossy(&error.message));
                }
            }
            Message::ReadyForQuery(body) => self.complete(body.status() == b'E'),
            other => {
                let Some(owed) = self.owed.front_mut() else {
                    self.give_up("the server sent a reply to no request");
                    return Ok(());
                };
                let reply = &mut owed.reply;
                match other {
                    Message::ParseComplete => reply.parsed = true,
                    Message::BindComplete => reply.bound = true,
                    Message::PortalSuspended => reply.suspended = true,
                    Message::CommandComplete(body) => {
                        if reply.tag.insert(body.tag()?.to_string()) == "SAVEPOINT" {
                            self.last_savepoint = owed.ticket;
                        }
                    }
                    // COPY's data are sent without waiting to be asked for them.
                    Message::CopyInResponse(_)
                    | Message::CopyOutResponse(_)
                    | Message::CopyDone
                    | Message::CloseComplete
                    | Message::EmptyQueryResponse
                    | Message::NoData
                    | Message::ParameterDescription(_)
                    | Message::RowDescription(_) => {}
                    _ => self.give_up("the server sent an unexpected message"),
                }
            }
        }
        Ok(())
    }

    fn complete(&mut self, is_aborted: bool) {
        let Some(owed) = self.owed.pop_front() else {
            self.give_up("the server sent a reply to no request");
            return;
        };
        if !is_aborted {
            self.abort_reason = None;
        } else if self.abort_reason.is_none() {
            self.abort_reason.clone_from(&owed.reply.error);
        }
        match owed.detached {
            None => self.done.push_back((owed.ticket, owed.reply)),
            Some(command) => match owed.reply.error {
                Some(mut error) if owed.only_warns => {
                    error.severity = "WARNING".to_string();
                    self.notices.push(error);
                }
                Some(error) if !command.is_empty() => {
                    self.detached_failure.get_or_insert((command, error));
                }
                _ => {}
            },
        }
    }
}
