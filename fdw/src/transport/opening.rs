//! Making a connection: addresses in turn, encryption, start-up message, authentication.

use std::io::ErrorKind;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use cluster::NodeId;
use fallible_iterator::FallibleIterator;
use pg::wait::WaitEvent;
use pg::{RemoteError, SqlState};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use tls::{Binding, ClientConfig, Way};

use super::negotiation::{Negotiated, Negotiation};
use super::outage::{CHECK_INTERVAL, Outage, Peer, grace};
use super::stream::Stream;
use super::wait::{Readiness, WaitSet};
use super::{Address, Connection, Interrupts, Stop};

/// The parameters of a connection.
#[derive(Clone)]
pub struct Parameters {
    /// Host name, address or socket directory.
    pub host: String,
    /// Port.
    pub port: u16,
    /// Whether and how the connection is encrypted.
    pub tls: tls::Options,
    /// The host that the server's certificate has to name.
    pub certified_host: String,
    /// Role.
    pub user: String,
    /// The role's passwords, if it needs any. They are tried in order.
    pub passwords: Vec<String>,
    /// Refuse servers that let us in without asking for the password.
    pub password_must_be_used: bool,
    /// `database`, `client_encoding` and settings of the session.
    pub startup: Vec<(String, String)>,
    /// The timeout for connecting to each address.
    pub timeout: Duration,
    /// How long the server's machine may be silent before it counts as gone.
    pub silence: Duration,
    /// The node, if the attempt is to end when that is marked down.
    pub node: Option<NodeId>,
}

/// Why no connection came about.
pub enum OpeningError {
    /// An interrupt is pending; call [`Opening::advance`] again afterwards.
    Interrupted,
    /// Connecting or logging in has failed.
    Failed {
        /// Reason, without secrets.
        reason: String,
        /// The server's answer, if it gave one.
        error: Option<Box<RemoteError>>,
    },
    /// We were let in without our password having been asked for.
    PasswordNotUsed,
}

/// A connection being made; [`Opening::advance`] continues where an interrupt
/// stopped it.
pub struct Opening {
    parameters: Parameters,
    client: Option<Arc<ClientConfig>>,
    /// Where and how to try, the next at the end.
    left: Vec<(Address, Way)>,
    attempt: Option<Attempt>,
    last_failure: Option<String>,
    begun: Instant,
    /// The latest outage of [`Parameters::node`] at that time.
    outage: Outage,
}

struct Attempt {
    wait: WaitSet,
    stream: Stream,
    address: Address,
    way: Way,
    deadline: Instant,
    stage: Stage,
    /// The hash of the server's certificate for channel binding, if the connection is encrypted.
    end_point: Option<Vec<u8>>,
    is_bound: bool,
    output: BytesMut,
    input: BytesMut,
    /// A SCRAM exchange that has begun, until the server has proved that it knows the password.
    scram: Option<ScramSha256>,
    is_authenticated: bool,
    asked_for_password: bool,
    key: (i32, i32),
}

enum Stage {
    Connecting,
    Negotiating(Box<Negotiation>),
    LoggingIn,
}

impl Opening {
    /// Resolves the host name, and reads the certificates.
    pub fn start(parameters: Parameters) -> std::io::Result<Opening> {
        let addresses = Address::resolve(&parameters.host, parameters.port)?;
        let ways = parameters.tls.ways().map_err(std::io::Error::other)?;
        let mut left = Vec::new();
        for address in addresses.into_iter().rev() {
            match address {
                // As in libpq, Unix sockets are not encrypted.
                Address::Unix(_) => left.push((address, Way::Plain)),
                Address::Tcp(_) => {
                    left.extend(ways.iter().rev().map(|way| (address.clone(), *way)));
                }
            }
        }
        let encrypts = left.iter().any(|(_, way)| *way != Way::Plain);
        let client = encrypts.then(|| parameters.tls.client()).transpose();
        let client = client.map_err(std::io::Error::other)?;
        let (begun, outage) = (Instant::now(), parameters.node.map_or(Outage::NONE, Outage::of));
        Ok(Opening { parameters, client, left, attempt: None, last_failure: None, begun, outage })
    }

    /// Goes on until connected, failed or interrupted.
    pub fn advance(&mut self, interrupts: Interrupts) -> Result<Connection, OpeningError> {
        loop {
            if let Some(connection) = self.poll()? {
                return Ok(connection);
            }
            let (Some((_, readiness, until)), Some(attempt)) =
                (self.waits_for(), &mut self.attempt)
            else {
                continue;
            };
            match attempt.wait.wait(WaitEvent::Connect, readiness, Some(until), interrupts) {
                Err(Stop::Interrupted) => return Err(OpeningError::Interrupted),
                Ok(()) | Err(Stop::TimedOut) => {}
                Err(stop) => {
                    if let Some(attempt) = self.attempt.take() {
                        self.fail(attempt, stop);
                    }
                }
            }
        }
    }

    /// Goes on as far as that is possible without waiting.
    pub fn poll(&mut self) -> Result<Option<Connection>, OpeningError> {
        loop {
            let Some(mut attempt) = self.attempt.take().or_else(|| self.next_attempt()) else {
                let reason = self.last_failure.take().unwrap_or_else(|| "no address".into());
                return Err(OpeningError::Failed { reason, error: None });
            };
            match attempt.step(&self.parameters, self.client.as_ref()) {
                Ok(true) => {
                    if self.parameters.password_must_be_used && !attempt.asked_for_password {
                        return Err(OpeningError::PasswordNotUsed);
                    }
                    let Attempt { wait, stream, address, key, input, .. } = attempt;
                    let connection = Connection::established(wait, stream, address, key, input);
                    return Ok(Some(connection));
                }
                // A frozen server's machine accepts the connection.
                Ok(false) if let Some(reason) = self.reason_to_give_up() => {
                    self.fail(attempt, Stop::Lost(reason.into()));
                }
                Ok(false) if Instant::now() < attempt.deadline => {
                    self.attempt = Some(attempt);
                    return Ok(None);
                }
                Ok(false) => self.fail(attempt, Stop::TimedOut),
                Err(Failure::Stop(stop)) => self.fail(attempt, stop),
                Err(Failure::Server(error))
                    if error.sqlstate == Some(SqlState::INVALID_PASSWORD)
                        && self.parameters.passwords.len() > 1 =>
                {
                    self.parameters.passwords.remove(0);
                    self.left.push((attempt.address, attempt.way));
                }
                // pg_hba.conf may want it encrypted, or not.
                Err(Failure::Server(error))
                    if error.sqlstate == Some(SqlState::INVALID_AUTHORIZATION)
                        && self.left.last().is_some_and(|(next, _)| *next == attempt.address) => {}
                Err(Failure::Server(error)) => {
                    let reason = String::from_utf8_lossy(&error.message).into_owned();
                    return Err(OpeningError::Failed { reason, error: Some(error) });
                }
                Err(Failure::Other(reason)) => {
                    return Err(OpeningError::Failed { reason, error: None });
                }
            }
        }
    }

    fn reason_to_give_up(&self) -> Option<&'static str> {
        let node = self.parameters.node?;
        let (peer, latest) = (Peer { node, survived: self.outage.number }, Outage::of(node));
        if peer.is_lost(latest) {
            return Some("the node is marked down");
        }
        let is_late = || self.begun.elapsed() > grace(self.parameters.silence);
        (self.outage.has_ended(latest) && is_late())
            .then_some("the node was down when it was called")
    }

    /// What has to happen before [`Opening::poll`] is called again, and when it is to be called at the latest.
    pub fn waits_for(&self) -> Option<(RawFd, Readiness, Instant)> {
        let attempt = self.attempt.as_ref()?;
        Some((
            attempt.stream.raw_fd(),
            attempt.readiness(),
            attempt.deadline.min(Instant::now() + CHECK_INTERVAL),
        ))
    }

    /// Gives up an attempt and its address. A handshake that fails is never followed by a
    /// connection in clear text: see [`tls::Options::ways`].
    fn fail(&mut self, attempt: Attempt, stop: Stop) {
        self.left.retain(|(address, _)| *address != attempt.address);
        self.last_failure = Some(match stop {
            Stop::Lost(reason) => reason,
            Stop::TimedOut | Stop::Interrupted => "timeout expired".into(),
        });
    }

    fn next_attempt(&mut self) -> Option<Attempt> {
        while let Some((address, way)) = self.left.pop() {
            match Stream::connect(&address) {
                Ok(mut stream) => {
                    stream.set_keepalive(self.parameters.silence);
                    return Some(Attempt {
                        wait: WaitSet::new(stream.raw_fd(), Readiness::Write),
                        stream,
                        address,
                        way,
                        deadline: Instant::now() + self.parameters.timeout,
                        stage: Stage::Connecting,
                        end_point: None,
                        is_bound: false,
                        output: BytesMut::new(),
                        input: BytesMut::new(),
                        scram: None,
                        is_authenticated: false,
                        asked_for_password: false,
                        key: (0, 0),
                    });
                }
                Err(e) => {
                    self.left.retain(|(left, _)| *left != address);
                    self.last_failure = Some(e.to_string());
                }
            }
        }
        None
    }
}

enum Failure {
    Stop(Stop),
    Server(Box<RemoteError>),
    Other(String),
}

impl From<Stop> for Failure {
    fn from(stop: Stop) -> Failure {
        Failure::Stop(stop)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Failure {
        Failure::Stop(Stop::Lost(error.to_string()))
    }
}

impl Attempt {
    /// True once connected; false if it has to wait.
    fn step(
        &mut self,
        parameters: &Parameters,
        client: Option<&Arc<ClientConfig>>,
    ) -> Result<bool, Failure> {
        if let Stage::Connecting = self.stage {
            if !self.stream.is_writable() {
                return Ok(false);
            }
            self.stream.connected()?;
            match client.filter(|_| self.way != Way::Plain) {
                None => self.begin(parameters)?,
                Some(client) => {
                    let host = parameters.certified_host.clone();
                    let negotiation = Negotiation::new(self.way, client.clone(), host);
                    self.stage = Stage::Negotiating(Box::new(negotiation));
                }
            }
        }
        if let Stage::Negotiating(negotiation) = &mut self.stage {
            match negotiation.step(&mut self.stream)? {
                None => return Ok(false),
                Some(Negotiated::Plain) => {}
                Some(Negotiated::Encrypted { end_point }) => self.end_point = end_point,
            }
            self.begin(parameters)?;
        }
        loop {
            while let Some(message) = Message::parse(&mut self.input)? {
                if self.accept(message, parameters)? {
                    return Ok(true);
                }
            }
            self.flush()?;
            if !self.receive()? {
                return Ok(false);
            }
        }
    }

    fn begin(&mut self, parameters: &Parameters) -> Result<(), Failure> {
        let pairs = parameters.startup.iter().map(|(k, v)| (k.as_str(), v.as_str()));
        let user = std::iter::once(("user", parameters.user.as_str()));
        frontend::startup_message(user.chain(pairs), &mut self.output)?;
        self.stage = Stage::LoggingIn;
        Ok(())
    }

    fn readiness(&self) -> Readiness {
        match &self.stage {
            Stage::Connecting => Readiness::Write,
            Stage::Negotiating(negotiation) => negotiation.readiness(),
            Stage::LoggingIn if self.output.is_empty() => Readiness::Read,
            Stage::LoggingIn => Readiness::ReadOrWrite,
        }
    }

    fn flush(&mut self) -> Result<(), Failure> {
        while !self.output.is_empty() {
            match self.stream.write(&self.output) {
                Ok(n) => self.output.advance(n),
                Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(())
    }

    /// True if something came.
    fn receive(&mut self) -> Result<bool, Failure> {
        let mut buffer = [0u8; 4096];
        match self.stream.read(&mut buffer) {
            Ok(0) => Err(Stop::Lost("the server closed the connection".into()).into()),
            Ok(n) => {
                self.input.extend_from_slice(&buffer[..n]);
                Ok(true)
            }
            Err(e) if e.kind() == ErrorKind::WouldBlock => Ok(false),
            Err(e) if e.kind() == ErrorKind::Interrupted => Ok(true),
            Err(e) => Err(e.into()),
        }
    }

    /// The password to log in with; an error if channel binding is required and not in use.
    fn password<'a>(&self, parameters: &'a Parameters) -> Result<&'a str, Failure> {
        if parameters.tls.binding() == Binding::Require && !self.is_bound {
            return Err(not_bound());
        }
        let first = parameters.passwords.first().map(String::as_str);
        first.ok_or_else(|| Failure::Other("the server asks for a password, none is set".into()))
    }

    /// Chooses the SASL mechanism. With encryption, channel binding also rules out a man in the middle.
    fn mechanism(
        &mut self,
        offered: &[&str],
        binding: Binding,
    ) -> Result<(&'static str, ChannelBinding), Failure> {
        let end_point = self.end_point.take().filter(|_| binding != Binding::Disable);
        match end_point {
            Some(end_point) if offered.contains(&SCRAM_SHA_256_PLUS) => {
                self.is_bound = true;
                Ok((SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(end_point)))
            }
            _ if binding == Binding::Require => Err(not_bound()),
            end_point if offered.contains(&SCRAM_SHA_256) => {
                // Declaring that we support binding lets a server that does, too, detect a downgrade.
                let binding = match end_point {
                    Some(_) => ChannelBinding::unrequested(),
                    None => ChannelBinding::unsupported(),
                };
                Ok((SCRAM_SHA_256, binding))
            }
            _ => Err(Failure::Other("the server offers no known SASL mechanism".into())),
        }
    }

    /// Refuses a server that leaves out a step of the login. Only the last message of SCRAM proves
    /// that the server knows the password and that the binding holds.
    fn check_order(&self, message: &Message) -> Result<(), Failure> {
        match message {
            Message::ErrorResponse(_)
            | Message::NoticeResponse(_)
            | Message::AuthenticationSaslContinue(_)
            | Message::AuthenticationSaslFinal(_) => Ok(()),
            _ if self.scram.is_some() => Err(not_proved()),
            Message::AuthenticationCleartextPassword
            | Message::AuthenticationMd5Password(_)
            | Message::AuthenticationSasl(_)
                if self.asked_for_password || self.is_authenticated =>
            {
                Err(Failure::Other("the server begins a second authentication".into()))
            }
            Message::ReadyForQuery(_) if !self.is_authenticated => {
                Err(Failure::Other("the server has skipped authentication".into()))
            }
            _ => Ok(()),
        }
    }

    /// True once the server is ready for queries.
    fn accept(&mut self, message: Message, parameters: &Parameters) -> Result<bool, Failure> {
        self.check_order(&message)?;
        match message {
            Message::AuthenticationOk => {
                if parameters.tls.binding() == Binding::Require && !self.is_bound {
                    return Err(not_bound());
                }
                self.is_authenticated = true;
            }
            Message::AuthenticationCleartextPassword => {
                frontend::password_message(
                    self.password(parameters)?.as_bytes(),
                    &mut self.output,
                )?;
                self.asked_for_password = true;
            }
            Message::AuthenticationMd5Password(body) => {
                let hash = md5_hash(
                    parameters.user.as_bytes(),
                    self.password(parameters)?.as_bytes(),
                    body.salt(),
                );
                frontend::password_message(hash.as_bytes(), &mut self.output)?;
                self.asked_for_password = true;
            }
            Message::AuthenticationSasl(body) => {
                let offered: Vec<_> = body.mechanisms().collect()?;
                let (mechanism, binding) = self.mechanism(&offered, parameters.tls.binding())?;
                let scram = ScramSha256::new(self.password(parameters)?.as_bytes(), binding);
                frontend::sasl_initial_response(mechanism, scram.message(), &mut self.output)?;
                self.scram = Some(scram);
                self.asked_for_password = true;
            }
            Message::AuthenticationSaslContinue(body) => {
                let scram = self.scram.as_mut().ok_or_else(unexpected)?;
                scram.update(body.data())?;
                frontend::sasl_response(scram.message(), &mut self.output)?;
            }
            Message::AuthenticationSaslFinal(body) => {
                let mut scram = self.scram.take().ok_or_else(unexpected)?;
                scram.finish(body.data()).map_err(|_| not_proved())?;
            }
            Message::BackendKeyData(body) => self.key = (body.process_id(), body.secret_key()),
            Message::ParameterStatus(_) | Message::NoticeResponse(_) => {}
            Message::ErrorResponse(body) => {
                return Err(Failure::Server(Box::new(RemoteError::read(body.fields())?)));
            }
            Message::ReadyForQuery(_) => return Ok(true),
            _ => return Err(unexpected()),
        }
        Ok(false)
    }
}

fn not_bound() -> Failure {
    let reason =
        "channel_binding is required, and the server does not bind the password to its certificate";
    Failure::Other(reason.into())
}

fn not_proved() -> Failure {
    Failure::Other("the server could not prove that it knows the password".into())
}

fn unexpected() -> Failure {
    Failure::Other("the server asks for an authentication method that is not supported".into())
}
