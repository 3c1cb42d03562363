//! Admits a client: encryption, its startup message, its password, and a first session on a node.
//!
//! Each login opens a new session, so that a node decides on it as on a client of its own. A client of another machine
//! needs TLS and the role's password even if the nodes trust the gateway's address.

use std::hash::Hasher;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::authentication::sasl::{SCRAM_SHA_256, SCRAM_SHA_256_PLUS};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsAcceptor;

use super::client::{Client, End, Identity, RETRY_INTERVAL};
use super::log;
use super::pool::Node;
use super::protocol::routes::Target;
use super::protocol::scram::{Challenge, Keys, Verifier};
use super::protocol::statements::ClientState;
use super::protocol::wire::{Fields, Problem, malformed, put};
use super::server::{Failure, Login, PROTOCOL, Server, random};
use super::shared::Gateway;
use super::socket::{Socket, Stream, tune};

/// PostgreSQL's default for `authentication_timeout`.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// PostgreSQL's limit for a startup message, less what the gateway adds.
const LONGEST_MESSAGE: usize = 10_000 - 100;

const CANCEL_REQUEST: i32 = 1234 << 16 | 5678;
const SSL_REQUEST: i32 = 1234 << 16 | 5679;
const GSS_REQUEST: i32 = 1234 << 16 | 5680;

/// See [`Login::defaults`].
const DEFAULTS: &[u8] = b"SELECT r.oid, ARRAY(SELECT s.setconfig::pg_catalog.text
        FROM pg_catalog.pg_db_role_setting AS s WHERE s.setrole IN (0, r.oid) ORDER BY s.setdatabase, s.setrole)
    FROM pg_catalog.pg_roles AS r WHERE r.rolname = SESSION_USER";

/// What a client has said first.
struct Startup {
    user: String,
    database: String,
    /// All parameters that go on to the nodes.
    parameters: Vec<u8>,
}

/// Returns the client if it has logged in.
pub async fn admit(stream: TcpStream, peer: SocketAddr, gateway: &Arc<Gateway>) -> Option<Client> {
    let deadline = Instant::now() + LOGIN_TIMEOUT;
    // As for a server, a connection that ends before its startup message is not worth a line in the log.
    let (mut socket, is_encrypted, message) =
        timeout_at(deadline, greet(stream, gateway)).await.ok()?.ok()??;
    let mut login = Applicant { gateway, socket: &mut socket, is_encrypted, peer: peer.ip() };
    let late =
        |_| End::Fatal(Problem::new("57P03", "the gateway could not log in to a node in time"));
    match timeout_at(deadline, login.log_in(&message)).await.map_err(late).flatten() {
        Ok((identity, state)) => Some(Client::new(socket, gateway.register(), identity, state)),
        Err(End::Closed) => None,
        Err(End::Fatal(problem)) => {
            log(format_args!("refused a client at {}: {:?}", peer.ip(), problem.to_string()));
            End::Fatal(problem).tell(&mut socket).await;
            None
        }
    }
}

/// Negotiates encryption, and returns whether there is any, with the startup message. `None` for a cancel request.
async fn greet(
    stream: TcpStream,
    gateway: &Gateway,
) -> io::Result<Option<(Socket, bool, Vec<u8>)>> {
    tune(&stream)?;
    let (mut stream, mut is_encrypted): (Box<dyn Stream>, _) = (Box::new(stream), false);
    loop {
        // Nothing is read ahead, so that bytes sent in clear text cannot pass for encrypted ones.
        let length = (stream.read_u32().await? as usize).checked_sub(4);
        let length = length.filter(|it| (4..=LONGEST_MESSAGE).contains(it));
        let mut message = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
        stream.read_exact(&mut message).await?;
        match (Fields(&message).integer(), &gateway.certificate) {
            (Ok(SSL_REQUEST), Some(certificate)) if !is_encrypted => {
                stream.write_u8(b'S').await?;
                stream =
                    Box::new(TlsAcceptor::from(certificate.config.clone()).accept(stream).await?);
                is_encrypted = true;
            }
            (Ok(SSL_REQUEST | GSS_REQUEST), _) if !is_encrypted => stream.write_u8(b'N').await?,
            (Ok(CANCEL_REQUEST), _) => {
                if let Ok(key) = message[4..].try_into() {
                    gateway.cancel(key).await;
                }
                return Ok(None);
            }
            _ => return Ok(Some((Socket::new(stream), is_encrypted, message))),
        }
    }
}

/// Whether a client needs a password whatever the nodes ask. Their rules for the gateway's address are meant only for
/// clients on its machine.
fn needs_password(peer: IpAddr, is_encrypted: bool) -> Result<bool, Problem> {
    let is_local = peer.to_canonical().is_loopback();
    if is_local || is_encrypted {
        return Ok(!is_local);
    }
    Err(Problem::new("28000", "the gateway takes only encrypted connections from other machines")
        .hint("Connect with sslmode=require or verify-full."))
}

/// A client that is logging in.
struct Applicant<'a> {
    gateway: &'a Gateway,
    socket: &'a mut Socket,
    is_encrypted: bool,
    peer: IpAddr,
}

impl Applicant<'_> {
    async fn log_in(&mut self, message: &[u8]) -> Result<(Identity, ClientState), End> {
        let Startup { user, database, parameters } = self.read_startup(message)?;
        let is_stranger = needs_password(self.peer, self.is_encrypted)?;
        let mut identity = Identity {
            login: Arc::new(Login { parameters, defaults: Vec::new() }),
            keys: if is_stranger { Some(self.check_password(&user).await?) } else { None },
            is_of_cluster: database == self.gateway.database,
        };
        let (node, mut server, defaults) = loop {
            match self.open_session(&identity).await {
                Err(Failure::NeedsPassword) => {
                    identity.keys = Some(self.check_password(&user).await?)
                }
                outcome => break outcome.map_err(Failure::into_problem)?,
            }
        };
        identity.login =
            Arc::new(Login { parameters: identity.login.parameters.clone(), defaults });
        server.login = identity.login.clone();
        let mut scope = self.gateway.routes.hasher();
        scope.write(format!("{user}\0{database}").as_bytes());
        let mut state = ClientState { scope: scope.finish(), ..ClientState::default() };
        put(&mut self.socket.output, b'R', &[&0_i32.to_be_bytes()]);
        state.tell_parameters(&server.state.parameters, &mut self.socket.output);
        node.adopt(server);
        Ok((identity, state))
    }

    fn read_startup(&mut self, message: &[u8]) -> Result<Startup, Problem> {
        let mut fields = Fields(message);
        let version = fields.integer()?;
        if version >> 16 != PROTOCOL >> 16 {
            let text =
                format!("unsupported frontend protocol {}.{}", version >> 16, version & 0xffff);
            return Err(Problem::new("0A000", text));
        }
        let mut startup =
            Startup { user: String::new(), database: String::new(), parameters: Vec::new() };
        let mut extensions = Vec::new();
        while let name @ [_, ..] = fields.text()? {
            let value = fields.text()?;
            let text = || String::from_utf8(value.to_vec()).map_err(|_| malformed());
            match name {
                b"user" => startup.user = text()?,
                b"database" => startup.database = text()?,
                b"replication" if ![&b"0"[..], b"false", b"off", b"no"].contains(&value) => {
                    let problem =
                        Problem::new("0A000", "the gateway takes no replication connections");
                    return Err(problem.hint("Connect to a node."));
                }
                _ if name.starts_with(b"_pq_.") => {
                    extensions.push([name, b"\0"].concat());
                    continue;
                }
                _ => {}
            }
            startup.parameters.extend([name, b"\0", value, b"\0"].concat());
        }
        if version != PROTOCOL || !extensions.is_empty() {
            let count = (extensions.len() as u32).to_be_bytes();
            put(
                &mut self.socket.output,
                b'v',
                &[&PROTOCOL.to_be_bytes(), &count, &extensions.concat()],
            );
        }
        if startup.database.is_empty() {
            startup.database.clone_from(&startup.user);
        }
        Ok(startup)
    }

    async fn check_password(&mut self, user: &str) -> Result<Keys, End> {
        let gateway = self.gateway;
        let verifier = gateway.topology.verifier(user).await.map_err(|error| {
            log(format_args!("could not read the password of a role: {error:#}"));
            Problem::new("57P03", "the gateway could not read the role's password")
        })?;
        let verifier = verifier.unwrap_or_else(|| Verifier::for_nobody(user, &gateway.secret));
        let certificate = gateway.certificate.as_ref().filter(|_| self.is_encrypted);
        let end_point = certificate.and_then(|it| it.end_point.as_deref());
        let bound = end_point.map(|_| format!("{SCRAM_SHA_256_PLUS}\0")).unwrap_or_default();
        let first = self.ask(10, format!("{bound}{SCRAM_SHA_256}\0\0").as_bytes()).await?;
        let mut fields = Fields(&first);
        let (mechanism, _length) = (fields.text()?, fields.integer()?);
        let challenge = Challenge::new(verifier, mechanism, fields.0, end_point, &random::<18>())
            .ok_or_else(|| Problem::new("08P01", "malformed SCRAM message"))?;
        let proof = self.ask(11, challenge.server_first.as_bytes()).await?;
        let (keys, last) = challenge.check(&proof).ok_or_else(|| {
            Problem::new("28P01", format!("password authentication failed for user \"{user}\""))
        })?;
        put(&mut self.socket.output, b'R', &[&12_i32.to_be_bytes(), last.as_bytes()]);
        Ok(keys)
    }

    /// Sends an Authentication message, and returns the client's answer.
    async fn ask(&mut self, kind: i32, data: &[u8]) -> Result<Vec<u8>, End> {
        put(&mut self.socket.output, b'R', &[&kind.to_be_bytes(), data]);
        match self.socket.next_message(LONGEST_MESSAGE).await? {
            (b'p', body) => Ok(body.to_vec()),
            _ => Err(Problem::new("08P01", "expected a SASL response").into()),
        }
    }

    /// The refusal of the first node that answers is final. Also returns the session's [`Login::defaults`].
    async fn open_session(
        &self,
        identity: &Identity,
    ) -> Result<(Arc<Node>, Server, Vec<u8>), Failure> {
        let gateway = self.gateway;
        loop {
            let Some((node, _)) = identity.choose_node(gateway, Target::FirstNode, &[]) else {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            };
            let opened = async {
                let _turn = gateway.logins.acquire().await;
                let mut server =
                    node.open(&gateway.dialer, &identity.login, identity.keys.as_ref()).await?;
                let defaults = server.run(DEFAULTS).await?;
                Ok((server, defaults))
            };
            match opened.await {
                Err(Failure::Unavailable(_)) => node.avoid(),
                outcome => return outcome.map(|(server, defaults)| (node, server, defaults)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_of_another_machine_needs_encryption_and_a_password() {
        let needs =
            |peer: &str, is_encrypted| needs_password(peer.parse().unwrap(), is_encrypted).ok();
        for local in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            assert_eq!([needs(local, false), needs(local, true)], [Some(false); 2], "{local}");
        }
        for other in ["10.0.0.7", "fd00::1", "::ffff:10.0.0.7"] {
            assert_eq!([needs(other, false), needs(other, true)], [None, Some(true)], "{other}");
        }
    }
}
