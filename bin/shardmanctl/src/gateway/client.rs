//! A client that has logged in. It has a node's session only while a transaction runs.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Buf;
use cluster::NodeId;
use tokio::time::{Instant, timeout, timeout_at};

use super::log;
use super::pool::{Lease, Node};
use super::protocol::opening::{Opening, Work, examine};
use super::protocol::relay::{Circumstances, Interruption, Relay};
use super::protocol::routes::Target;
use super::protocol::scram::Keys;
use super::protocol::statements::{ClientState, Statement};
use super::protocol::wire::{Problem, first, put};
use super::server::{Failure, Login};
use super::shared::{CancelRequest, Gateway, Registration};
use super::socket::{BACKLOG, Socket};

/// How long a transaction waits for a session on any node.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before the nodes are tried again, when none has served.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a client has to take its last error.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(5);

/// Puts a session into the state of a transaction that has failed.
const FAIL: &[u8] = b"BEGIN; SELECT 'the transaction has failed in the gateway'::pg_catalog.bool";

/// Why a client's connection ends.
pub enum End {
    /// The client has closed it.
    Closed,
    Fatal(Problem),
}

impl End {
    pub async fn tell(self, socket: &mut Socket) {
        if let End::Fatal(problem) = self {
            problem.put("FATAL", &mut socket.output);
            // The connection ends whether the client gets this or not.
            timeout(FAREWELL_TIMEOUT, socket.send()).await.ok();
        }
    }
}

impl From<io::Error> for End {
    fn from(_: io::Error) -> End {
        End::Closed
    }
}

impl From<Problem> for End {
    fn from(problem: Problem) -> End {
        End::Fatal(problem)
    }
}

/// What the gateway needs to open sessions as a client's user.
pub struct Identity {
    pub login: Arc<Login>,
    pub keys: Option<Keys>,
    /// Whether its database is the cluster's. Each node has its own other databases.
    pub is_of_cluster: bool,
}

impl Identity {
    /// The node for a transaction, and whether it is the first one.
    pub fn choose_node(
        &self,
        gateway: &Gateway,
        target: Target,
        excluded: &[NodeId],
    ) -> Option<(Arc<Node>, bool)> {
        let target = if self.is_of_cluster { target } else { Target::FirstNode };
        gateway
            .topology
            .choose(target, excluded)
            .filter(|(_, is_first)| self.is_of_cluster || *is_first)
    }
}

/// A transaction that the client takes for open, and that no node knows of yet.
enum Held {
    Nothing,
    Begin(Arc<Statement>),
    Failed,
}

impl Held {
    fn status(&self) -> u8 {
        match self {
            Held::Nothing => b'I',
            Held::Begin(_) => b'T',
            Held::Failed => b'E',
        }
    }
}

/// How an attempt on a node has ended.
enum Attempt {
    Done { is_reusable: bool },
    Interrupted(Interruption),
}

/// What ends a wait of the relay.
enum Event {
    Progress,
    ClientGone,
    SessionLost(String),
    Cancel(CancelRequest),
}

pub struct Client {
    socket: Socket,
    registration: Registration,
    identity: Identity,
    state: ClientState,
    held: Held,
    /// The nodes that do not let this user in.
    closed_nodes: Vec<NodeId>,
}

impl Client {
    pub fn new(
        mut socket: Socket,
        registration: Registration,
        identity: Identity,
        state: ClientState,
    ) -> Client {
        put(&mut socket.output, b'K', &[&registration.key]);
        put(&mut socket.output, b'Z', &[b"I"]);
        Client {
            socket,
            registration,
            identity,
            state,
            held: Held::Nothing,
            closed_nodes: Vec::new(),
        }
    }

    pub async fn serve(mut self) {
        let Err(end) = self.serve_transactions().await;
        end.tell(&mut self.socket).await;
    }

    async fn serve_transactions(&mut self) -> Result<!, End> {
        let gateway = self.registration.gateway.clone();
        loop {
            let Socket { input, output, .. } = &mut self.socket;
            match examine(input, self.held.status(), &mut self.state, &gateway.routes, output)? {
                Opening::Incomplete => self.receive().await?,
                Opening::End => return Err(End::Closed),
                Opening::Answered(length) => input.advance(length),
                Opening::Begin(length, begin) => {
                    input.advance(length);
                    self.held = Held::Begin(begin);
                }
                Opening::Work(work) => {
                    if let Some(problem) = self.run(&gateway, &work).await? {
                        self.refuse(&problem).await?;
                    }
                }
            }
        }
    }

    /// Waits for more input while nothing runs, so that there is nothing to cancel.
    async fn receive(&mut self) -> io::Result<()> {
        self.socket.send().await?;
        self.socket.shrink();
        poll_fn(|context| {
            while let Poll::Ready(Some(_)) = self.registration.requests.poll_recv(context) {}
            self.socket.poll_receive(context)
        })
        .await
    }

    /// Fails the work that no node has got, as a server would.
    async fn refuse(&mut self, problem: &Problem) -> Result<(), End> {
        problem.put("ERROR", &mut self.socket.output);
        if matches!(self.held, Held::Begin(_)) {
            self.held = Held::Failed;
        }
        let mut is_first = true;
        loop {
            let (tag, _) = self.socket.next_message(usize::MAX).await?;
            if tag == b'S' || (std::mem::take(&mut is_first) && matches!(tag, b'Q' | b'F')) {
                put(&mut self.socket.output, b'Z', &[&[self.held.status()]]);
                return Ok(());
            }
        }
    }

    /// Has a node run the work and all that follows in its transaction. Returns an error for the client if none has.
    async fn run(&mut self, gateway: &Gateway, work: &Work) -> Result<Option<Problem>, End> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut target =
            if matches!(self.held, Held::Failed) { Target::FirstNode } else { work.target };
        // The work is repeated only once, since it may be what has brought its node down.
        let mut failed_node = None;
        loop {
            self.socket.send().await?;
            let (mut lease, is_first_node) =
                match self.borrow_or_cancel(gateway, (target, failed_node), deadline).await {
                    Ok(borrowed) => borrowed,
                    Err(problem) => return Ok(Some(problem)),
                };
            self.state.tell_parameters(&lease.server.state.parameters, &mut self.socket.output);
            self.socket.send().await?;
            match self.attempt(gateway, work, &mut lease, is_first_node).await? {
                Attempt::Done { is_reusable } => {
                    if is_reusable {
                        lease.release();
                    }
                    return Ok(None);
                }
                Attempt::Interrupted(Interruption::Unavailable(_)) if failed_node.is_none() => {
                    failed_node = Some(lease.node.id);
                }
                Attempt::Interrupted(Interruption::NeedsFirstNode(_))
                    if target != Target::FirstNode =>
                {
                    target = Target::FirstNode;
                }
                Attempt::Interrupted(Interruption::Fatal(problem)) => return Err(problem.into()),
                Attempt::Interrupted(
                    Interruption::Unavailable(problem)
                    | Interruption::NeedsFirstNode(problem)
                    | Interruption::NotBegun(problem),
                ) => return Ok(Some(problem)),
            }
        }
    }

    async fn borrow_or_cancel(
        &mut self,
        gateway: &Gateway,
        (target, failed_node): (Target, Option<NodeId>),
        deadline: Instant,
    ) -> Result<(Lease, bool), Problem> {
        let needs = Needs {
            gateway,
            identity: &self.identity,
            settings: &self.state.settings,
            held: &self.held,
            failed_node,
        };
        let mut last = None;
        let borrowed = tokio::select! {
            biased;
            borrowed = timeout_at(deadline, needs.borrow(target, &mut self.closed_nodes, &mut last)) => borrowed,
            _ = self.registration.requests.recv() => {
                return Err(Problem::new("57014", "canceling statement due to user request"));
            }
        };
        borrowed.unwrap_or_else(|_| {
            Err(match last {
                Some(problem) => {
                    Problem::new("08006", "the gateway reaches no node that serves").detail(problem)
                }
                None => Problem::new("53300", "the gateway has had no free session for a minute")
                    .hint("Look for transactions that clients leave open, or raise --pool-size."),
            })
        })
    }

    /// Relays messages in both directions until the session is idle again.
    async fn attempt(
        &mut self,
        gateway: &Gateway,
        work: &Work,
        Lease { node, server, place }: &mut Lease,
        is_first_node: bool,
    ) -> Result<Attempt, End> {
        let is_beside_transaction = work.only_prepares && matches!(self.held, Held::Begin(_));
        let circumstances = Circumstances { is_first_node, is_beside_transaction };
        let (client, canceller) = (&mut self.socket, server.canceller);
        let session = &mut server.socket;
        let mut relay =
            Relay::new(&mut self.state, &mut server.state, &gateway.routes, work, circumstances);
        if let (Held::Begin(begin), false) = (&self.held, is_beside_transaction) {
            relay.begin(begin, &mut session.output);
        }
        let mut loss = pin!(node.loss());
        // The input stays in its buffer while another attempt may need it.
        let (mut taken, mut is_reusable) = (0, true);
        let interruption = loop {
            let replied = relay.forward_replies(&session.input, &mut client.output);
            relay.remarks.drain(..).for_each(log);
            match replied {
                Ok(length) => session.input.advance(length),
                Err(interruption) => break interruption,
            }
            taken += relay.forward_requests(&client.input[taken..], taken, &mut session.output)?;
            if !client.output.is_empty() {
                relay.commit_to_node();
            }
            if !relay.may_repeat() {
                client.input.advance(std::mem::take(&mut taken));
            }
            if relay.is_over() {
                self.held = match (is_beside_transaction, relay.has_failed()) {
                    (false, _) => Held::Nothing,
                    (true, true) => Held::Failed,
                    (true, false) => std::mem::replace(&mut self.held, Held::Nothing),
                };
                return Ok(Attempt::Done {
                    is_reusable: is_reusable && relay.has_left_nothing() && !session.has_unsent(),
                });
            }
            place.take_if(|_| relay.is_pinned());
            let next = first(&client.input[taken..])?.map(|message| message.tag);
            if next == Some(b'X') && relay.owes_nothing() && !session.has_unsent() {
                return Err(End::Closed);
            }
            let wants_input = next.is_none() || client.input.len() < BACKLOG;
            let event = poll_fn(|context| {
                if let Poll::Ready(event) = exchange(client, session, wants_input, context) {
                    return Poll::Ready(event);
                }
                if let Poll::Ready(Some(request)) = self.registration.requests.poll_recv(context) {
                    return Poll::Ready(Event::Cancel(request));
                }
                loss.as_mut().poll(context).map(|()| Event::SessionLost("The node is down.".into()))
            });
            match event.await {
                Event::Progress => {}
                Event::ClientGone => return Err(End::Closed),
                Event::SessionLost(cause) => break relay.lose(node.lost(cause)),
                Event::Cancel(_request) => {
                    // A request that is still on its way could hit another client's statement.
                    is_reusable &= Box::pin(gateway.dialer.cancel(canceller)).await.is_ok();
                    relay.commit_to_node();
                }
            }
        };
        if !matches!(interruption, Interruption::Fatal(_)) {
            relay.undo();
            client.output.clear();
        }
        Ok(Attempt::Interrupted(interruption))
    }
}

/// Sends what waits, and is ready when either side has sent more or is gone.
fn exchange(
    client: &mut Socket,
    session: &mut Socket,
    wants_input: bool,
    context: &mut Context<'_>,
) -> Poll<Event> {
    // A node that has closed the connection may have said why, so the failure to send waits for that.
    let sent = session.poll_send(context);
    if let Poll::Ready(Err(_)) = client.poll_send(context) {
        return Poll::Ready(Event::ClientGone);
    }
    if client.output.len() < BACKLOG {
        match (session.poll_receive(context), sent) {
            (Poll::Ready(Ok(())), _) => return Poll::Ready(Event::Progress),
            (Poll::Ready(Err(error)), _) | (_, Poll::Ready(Err(error))) => {
                return Poll::Ready(Event::SessionLost(error.to_string()));
            }
            _ => {}
        }
    }
    if !wants_input || session.output.len() >= BACKLOG {
        return Poll::Pending;
    }
    client
        .poll_receive(context)
        .map(|received| received.map_or(Event::ClientGone, |()| Event::Progress))
}

/// What a session has to be like for a client.
struct Needs<'a> {
    gateway: &'a Gateway,
    identity: &'a Identity,
    settings: &'a [u8],
    held: &'a Held,
    /// The node on which the work has been interrupted.
    failed_node: Option<NodeId>,
}

impl Needs<'_> {
    /// Tries the nodes until one has a session or all have refused. `last` gets the reason of each that is unavailable.
    async fn borrow(
        &self,
        target: Target,
        closed_nodes: &mut Vec<NodeId>,
        last: &mut Option<Problem>,
    ) -> Result<(Lease, bool), Problem> {
        // No other node can stand in for the first one, so that is always asked again.
        let closed = closed_nodes.iter().copied().filter(|_| target != Target::FirstNode);
        let (mut excluded, mut refusal) =
            (closed.chain(self.failed_node).collect::<Vec<_>>(), None);
        loop {
            let Some((node, is_first)) = self.identity.choose_node(self.gateway, target, &excluded)
            else {
                closed_nodes.clear();
                refusal.map_or(Ok(()), Err)?;
                (excluded, refusal) = (Vec::new(), None);
                last.get_or_insert_with(|| Problem::new("08006", "All nodes are down."));
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            };
            let borrowed = tokio::select! {
                biased;
                borrowed = self.borrow_on(&node) => borrowed,
                () = node.loss() => continue,
            };
            match borrowed {
                Ok(lease) => return Ok((lease, is_first)),
                Err(Failure::Unavailable(problem)) => {
                    node.avoid();
                    *last = Some(problem);
                }
                Err(failure) => {
                    let problem = failure.into_problem();
                    // Class 28 is that of logins. A node that has no connection left is asked again next time.
                    if problem.code().starts_with(b"28") && !closed_nodes.contains(&node.id) {
                        closed_nodes.push(node.id);
                    }
                    excluded.push(node.id);
                    refusal = Some(problem);
                }
            }
        }
    }

    async fn borrow_on(&self, node: &Arc<Node>) -> Result<Lease, Failure> {
        let credentials = (&self.identity.login, self.identity.keys.as_ref());
        let mut lease = node.borrow(&self.gateway.dialer, credentials, self.settings).await?;
        if *lease.server.state.settings != *self.settings {
            // The client's statements wait for the answer, since they must not run under other settings.
            let sql = [b"RESET ROLE; RESET ALL;", self.settings].concat();
            Box::pin(lease.server.run(&sql)).await?;
        }
        if let Held::Failed = self.held {
            match Box::pin(lease.server.run(FAIL)).await {
                Err(Failure::Refused(problem)) if problem.code() == b"22P02" => {}
                outcome => drop(outcome?),
            }
        }
        Ok(lease)
    }
}
