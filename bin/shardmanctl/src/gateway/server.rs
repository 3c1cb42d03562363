//! A session on a node, in which the gateway has logged in as a client's user.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use bytes::{BufMut, BytesMut};
use cluster::gateway::SETTING;
use postgres_protocol::authentication::sasl::{SCRAM_SHA_256, SCRAM_SHA_256_PLUS};
use postgres_protocol::message::frontend;
use tls::{Binding, Way};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::protocol::scram::{Keys, Response};
use super::protocol::statements::{SessionState, Slot};
use super::protocol::wire::{Fields, Problem, put};
use super::socket::{Socket, tune};

/// Version 3.0 of the protocol.
pub const PROTOCOL: i32 = 3 << 16;
/// The longest answer to the gateway's own messages.
const LONGEST_ANSWER: usize = 64 << 20;
/// A node that has just started, or whose cluster elects a leader, holds a statement for a while.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The process id and the secret of BackendKeyData.
pub type CancelKey = [u8; 8];

pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the system has a generator of random numbers");
    bytes
}

/// What a client has logged in with. Clients with equal ones share sessions.
#[derive(PartialEq, Eq)]
pub struct Login {
    /// The parameters of the startup message: user, database, options and so on.
    pub parameters: Vec<u8>,
    /// The role's OID and the defaults of ALTER ROLE and ALTER DATABASE, which a session takes when it begins.
    pub defaults: Vec<u8>,
}

/// Why there is no session, or no answer.
pub enum Failure {
    /// The node cannot be reached, or does not serve.
    Unavailable(Problem),
    /// The node has refused this user, or this statement.
    Refused(Problem),
    /// The node asks for a password, and the client has not given one.
    NeedsPassword,
}

impl Failure {
    fn of_node(problem: Problem) -> Failure {
        // Class 57P is the server's start, its shutdown and its crash.
        match problem.code().starts_with(b"57P") {
            true => Failure::Unavailable(problem),
            false => Failure::Refused(problem),
        }
    }

    pub fn into_problem(self) -> Problem {
        match self {
            Failure::Unavailable(problem) | Failure::Refused(problem) => problem,
            Failure::NeedsPassword => Problem::new("28P01", "a node asks for a password")
                .detail("The node that has admitted this connection did not.")
                .hint("Give all nodes the same rules in pg_hba.conf."),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Unavailable(Problem::new("08006", error))
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Failure {
        Failure::Refused(problem)
    }
}

/// How connections to nodes are made.
pub struct Dialer {
    ways: &'static [Way],
    binding: Binding,
    connector: TlsConnector,
    timeout: Duration,
}

impl Dialer {
    pub fn new(options: &tls::Options, timeout: Duration) -> anyhow::Result<Dialer> {
        // The operator's certificate must not vouch for clients.
        let options = tls::Options { certificate: None, key: None, ..options.clone() };
        let (ways, binding) = (options.ways()?, options.binding());
        Ok(Dialer { ways, binding, connector: options.client()?.into(), timeout })
    }

    /// Opens a session, in the ways that `sslmode` allows.
    pub async fn open(
        &self,
        address: (&str, u16),
        login: &Arc<Login>,
        keys: Option<&Keys>,
    ) -> Result<Server, Failure> {
        let (mut ways, mut earlier) = (self.ways.iter(), None);
        loop {
            let way = ways.next().copied().unwrap_or(Way::Plain);
            let opened = timeout(self.timeout, self.open_one_way(address, way, login, keys)).await;
            match opened.map_err(io::Error::from)? {
                // The rules of pg_hba.conf may want another way.
                Err(Failure::Refused(problem)) if problem.code() == b"28000" && ways.len() > 0 => {
                    earlier = Some(problem)
                }
                Err(Failure::Refused(problem)) if let Some(earlier) = earlier => {
                    return Err(problem
                        .detail(format!("An earlier attempt has failed too: {earlier}"))
                        .into());
                }
                outcome => return outcome,
            }
        }
    }

    async fn open_one_way(
        &self,
        (host, port): (&str, u16),
        way: Way,
        login: &Arc<Login>,
        keys: Option<&Keys>,
    ) -> Result<Server, Failure> {
        let stream = TcpStream::connect((host, port)).await?;
        let canceller = Canceller { address: stream.peer_addr()?, key: [0; 8] };
        let (mut socket, end_point) = self.encrypt(stream, host, way).await?;
        let parameters = [&login.parameters, SETTING.as_bytes(), b"\0on\0\0"].concat();
        socket.output.put_u32(8 + parameters.len() as u32);
        socket.output.put_i32(PROTOCOL);
        socket.output.put_slice(&parameters);
        self.authenticate(&mut socket, keys, end_point.as_deref()).await?;
        let (state, login, idle_since) = (SessionState::default(), login.clone(), Instant::now());
        let mut server = Server { socket, state, login, idle_since, canceller };
        server.await_start().await?;
        Ok(server)
    }

    /// Also returns the end point of the node's certificate.
    async fn encrypt(
        &self,
        mut stream: TcpStream,
        host: &str,
        way: Way,
    ) -> io::Result<(Socket, Option<Vec<u8>>)> {
        tune(&stream)?;
        let mut is_offered = false;
        if way != Way::Plain {
            let mut request = BytesMut::new();
            frontend::ssl_request(&mut request);
            stream.write_all(&request).await?;
            is_offered = stream.read_u8().await? == b'S';
        }
        if !is_offered {
            return match way {
                Way::Encrypted => Err(io::Error::other("the server does not support TLS")),
                _ => Ok((Socket::new(Box::new(stream)), None)),
            };
        }
        let name = host.to_owned().try_into().map_err(io::Error::other)?;
        let stream = self.connector.connect(name, stream).await?;
        let certificates = stream.get_ref().1.peer_certificates();
        let end_point = certificates.and_then(<[_]>::first).and_then(tls::end_point);
        Ok((Socket::new(Box::new(stream)), end_point))
    }

    async fn authenticate(
        &self,
        socket: &mut Socket,
        keys: Option<&Keys>,
        end_point: Option<&[u8]>,
    ) -> Result<(), Failure> {
        let refusal = |reason| Failure::Refused(Problem::new("28000", reason));
        let (kind, mechanisms) = authentication_request(socket).await?;
        let offers = |name: &str| mechanisms.split(|it| *it == 0).any(|it| it == name.as_bytes());
        let end_point = end_point.filter(|_| {
            kind == 10 && offers(SCRAM_SHA_256_PLUS) && self.binding != Binding::Disable
        });
        if self.binding == Binding::Require && end_point.is_none() {
            return Err(refusal(
                "the gateway requires channel binding, and the node does not offer it",
            ));
        }
        match kind {
            0 => return Ok(()),
            10 if offers(SCRAM_SHA_256) => {}
            _ => {
                let problem = Problem::new(
                    "28000",
                    "the node asks for an authentication method that the gateway lacks",
                );
                return Err(problem.hint("Use scram-sha-256 for the gateway's address in pg_hba.conf, and set the role's password again.").into());
            }
        }
        let mut response =
            Response::new(keys.ok_or(Failure::NeedsPassword)?, end_point, &random::<18>());
        frontend::sasl_initial_response(
            response.mechanism(),
            response.first().as_bytes(),
            &mut socket.output,
        )?;
        let impostor = || refusal("the node has not shown that it knows the role's password");
        let proof =
            response.prove(&authentication_request(socket).await?.1).ok_or_else(impostor)?;
        frontend::sasl_response(proof.as_bytes(), &mut socket.output)?;
        let is_genuine = response.accepts(&authentication_request(socket).await?.1);
        match is_genuine && authentication_request(socket).await?.0 == 0 {
            true => Ok(()),
            false => Err(impostor()),
        }
    }

    /// Cancels what a session runs. When this has succeeded the backend has been signalled, so the request cannot hit a
    /// later statement.
    pub async fn cancel(&self, session: Canceller) -> io::Result<()> {
        let request = async {
            let mut stream = TcpStream::connect(session.address).await?;
            stream.write_all(&[&[0, 0, 0, 16, 4, 210, 22, 46], &session.key[..]].concat()).await?;
            stream.read(&mut [0]).await.map(drop)
        };
        timeout(self.timeout, request).await?
    }
}

/// The kind and the data of the node's next Authentication message.
async fn authentication_request(socket: &mut Socket) -> Result<(i32, Vec<u8>), Failure> {
    loop {
        let (tag, body) = socket.next_message(LONGEST_ANSWER).await?;
        let mut fields = Fields(&body);
        match tag {
            b'R' => return Ok((fields.integer()?, fields.0.to_vec())),
            b'E' => return Err(Failure::of_node(Problem::read(&body)?)),
            _ => {}
        }
    }
}

/// What a request to cancel a session's statement needs.
#[derive(Clone, Copy)]
pub struct Canceller {
    address: SocketAddr,
    key: CancelKey,
}

pub struct Server {
    pub socket: Socket,
    pub state: SessionState,
    pub login: Arc<Login>,
    pub idle_since: Instant,
    pub canceller: Canceller,
}

impl Server {
    async fn await_start(&mut self) -> Result<(), Failure> {
        let mut will_report = false;
        loop {
            let (tag, body) = self.socket.next_message(LONGEST_ANSWER).await?;
            let mut fields = Fields(&body);
            match tag {
                b'K' => self.canceller.key.copy_from_slice(fields.bytes(8)?),
                b'S' => {
                    let (name, value) = (fields.text()?, fields.text()?);
                    will_report |= (name, value) == (SETTING.as_bytes(), b"on");
                    self.state.note_status(name, value);
                }
                b'E' => return Err(Failure::of_node(Problem::read(&body)?)),
                b'Z' if will_report => return Ok(()),
                b'Z' => {
                    let problem =
                        Problem::new("0A000", "the node's shardman is too old for a gateway");
                    return Err(problem.hint("Upgrade all nodes.").into());
                }
                _ => {}
            }
        }
    }

    /// Runs the gateway's own statements. Returns the last row, or the error with which they have ended.
    pub async fn run(&mut self, sql: &[u8]) -> Result<Vec<u8>, Failure> {
        self.state.forget(Slot::Unnamed);
        put(&mut self.socket.output, b'Q', &[sql, b"\0"]);
        let answer = async {
            let mut outcome = Ok(Vec::new());
            loop {
                let (tag, body) = self.socket.next_message(LONGEST_ANSWER).await?;
                let mut fields = Fields(&body);
                match tag {
                    b'D' => outcome = Ok(body.to_vec()),
                    b'S' => drop(self.state.note_status(fields.text()?, fields.text()?)),
                    b'E' => outcome = Err(Failure::of_node(Problem::read(&body)?)),
                    b'Z' => return outcome,
                    _ => {}
                }
            }
        };
        timeout(STATEMENT_TIMEOUT, answer).await.map_err(io::Error::from)?
    }

    /// Whether the server has neither closed the idle session nor sent its last words.
    pub fn is_silent(&mut self) -> bool {
        self.socket.input.is_empty()
            && self.socket.poll_receive(&mut Context::from_waker(Waker::noop())).is_pending()
    }
}

impl Drop for Server {
    /// Says goodbye if that is possible at once, which spares the server's log a complaint.
    fn drop(&mut self) {
        if !self.socket.has_unsent() {
            frontend::terminate(&mut self.socket.output);
            drop(self.socket.poll_send(&mut Context::from_waker(Waker::noop())));
        }
    }
}
