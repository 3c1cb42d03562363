//! Looks up how a target is reached, and opens a session with it.
#![allow(unsafe_code)]

use std::os::fd::RawFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::environment::{self, OLDEST_MAJOR, Setting};
use pg::interrupts::check_for_interrupts;
use pg::strings::text_of;
use pg::{Error, Report, SqlState};
use pgrx::{PgSqlErrorCode, pg_sys};

use super::{Session, Target};
use crate::cluster_map::{self, ClusterMap, Endpoint};
use crate::options;
use crate::transport::{
    Connection, Interrupts, Keepalive, Opening, OpeningError, Parameters, Readiness,
};

/// The timeout for connecting to each address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a host may be silent, unless the cluster sets another timeout.
const SILENCE: Duration = Duration::from_secs(120);

/// What it takes to open a session.
pub struct Destination {
    /// The name of the node or foreign server.
    pub name: Rc<str>,
    /// `None` for a foreign server.
    pub node: Option<NodeId>,
    /// A session with another generation is not used any more.
    pub generation: u64,
    parameters: Parameters,
    handshake: Option<String>,
    /// Whether the login uses the nodes' credential, which may change at any time.
    has_credential: bool,
    /// The session stays open for the next transaction.
    is_kept: bool,
}

/// How a server that is in no catalogue is reached.
pub struct Login {
    /// The server's name in messages.
    pub name: String,
    /// Host name, address, or directory of a Unix socket.
    pub host: String,
    /// TCP port, or the number in the Unix socket's name.
    pub port: u16,
    /// Whether and how the connection is encrypted.
    pub tls: tls::Options,
    /// Database.
    pub dbname: String,
    /// Role that logs in.
    pub user: String,
    /// The role's passwords, if it needs any. They are tried in order.
    pub passwords: Vec<String>,
    /// Whether `passwords` are the credentials with which nodes log in to each other.
    pub has_credential: bool,
    /// The server's node, if waits for it are to end when that is marked down.
    pub watched: Option<NodeId>,
}

/// The destination of a login, without handshake. `timeout` may shorten the connect timeout.
pub fn to_login(login: Login, timeout: Option<Duration>) -> Destination {
    Destination {
        name: login.name.as_str().into(),
        node: None,
        generation: 0,
        parameters: Parameters {
            startup: node_startup(
                &login.dbname,
                environment::settings_for_users_code(OLDEST_MAJOR),
            ),
            certified_host: login.host.clone(),
            host: login.host,
            port: login.port,
            tls: login.tls,
            user: login.user,
            passwords: login.passwords,
            password_must_be_used: false,
            timeout: timeout.map_or(CONNECT_TIMEOUT, |timeout| timeout.min(CONNECT_TIMEOUT)),
            silence: node_silence(),
            node: login.watched,
        },
        handshake: None,
        has_credential: login.has_credential,
        is_kept: true,
    }
}

/// A session being opened.
pub struct Attempt {
    destination: Destination,
    opening: Opening,
}

/// What the generation of [`destination`] would be.
pub fn generation(target: Target) -> Result<u64, Error> {
    match (target, cluster_map::map()) {
        (Target::Node(node) | Target::Calls(node), Some(map)) => Ok(map.generation(node)?),
        _ => destination(target).map(|destination| destination.generation),
    }
}

/// Fails as a connection does if the target lacks a change of the schema that this transaction has made.
pub fn check_schema(target: Target) -> Result<(), Error> {
    match (target, cluster_map::map()) {
        (Target::Node(node), Some(map)) if map.lacks_schema_change(node) => {
            Err(Error::CouldNotConnect {
                node: map.endpoint(node)?.name,
                reason: "The node was away when this transaction changed the schema.".to_owned(),
                error: None,
            })
        }
        _ => Ok(()),
    }
}

/// Looks up how a target is reached.
pub fn destination(target: Target) -> Result<Destination, Error> {
    match target {
        Target::Node(node) | Target::Calls(node) => {
            let map = known_map()?;
            to_node(map, map.endpoint(node)?)
        }
        Target::Server { server, user } => {
            let found = options::connection(server, user)?;
            let application = found.application_name.as_deref().unwrap_or("shardman");
            let path = ("search_path", "pg_catalog");
            // This applies to statements that are sent without BEGIN.
            let isolation = ("default_transaction_isolation", "read committed");
            let mut startup = startup(&found.dbname, application, [path, isolation]);
            if let Some(options) = found.options {
                startup.push(("options".to_string(), options));
            }
            Ok(Destination {
                name: found.server_name.as_str().into(),
                node: None,
                generation: found.generation,
                parameters: Parameters {
                    host: found.host,
                    port: found.port,
                    tls: found.tls,
                    certified_host: found.certified_host,
                    user: found.user,
                    passwords: found.password.into_iter().collect(),
                    password_must_be_used: found.password_must_be_used,
                    startup,
                    timeout: found.connect_timeout.unwrap_or(CONNECT_TIMEOUT),
                    silence: SILENCE,
                    node: None,
                },
                handshake: None,
                has_credential: false,
                is_kept: found.is_kept,
            })
        }
    }
}

/// The destination of a node that keeps rows for this one.
pub fn to_supplier(node: NodeId) -> Result<Destination, Error> {
    let map = known_map()?;
    to_node(map, map.supplier(node)?)
}

fn known_map() -> Result<&'static dyn ClusterMap, Report> {
    cluster_map::map().ok_or_else(|| Report::internal("no cluster map is registered"))
}

fn to_node(map: &dyn ClusterMap, endpoint: Endpoint) -> Result<Destination, Error> {
    Ok(Destination {
        name: endpoint.name.as_str().into(),
        node: Some(endpoint.node),
        generation: endpoint.generation,
        parameters: Parameters {
            certified_host: endpoint.host.clone(),
            host: endpoint.host,
            port: endpoint.port,
            tls: endpoint.tls,
            user: endpoint.user,
            passwords: endpoint.passwords.into_iter().map(|it| it.0).collect(),
            password_must_be_used: false,
            // Planner settings stay the node's own: this session runs clients' statements.
            startup: node_startup(&endpoint.dbname, environment::transactions(OLDEST_MAJOR)),
            timeout: CONNECT_TIMEOUT.min(node_silence()),
            silence: node_silence(),
            node: Some(endpoint.node),
        },
        handshake: map.handshake(endpoint.node)?,
        has_credential: true,
        is_kept: true,
    })
}

/// How this node shows in `pg_stat_activity` of another.
fn own_name() -> String {
    match cluster_map::local_node() {
        Ok(Some(node)) => format!("shardman of node {node}"),
        // A login that needs the identity has read it already.
        Ok(None) | Err(_) => "shardman".to_owned(),
    }
}

/// How long a node may be silent.
fn node_silence() -> Duration {
    cluster_map::map().and_then(|map| map.longest_silence()).unwrap_or(SILENCE)
}

/// The start-up settings of a connection to a node. `fixed` replaces that server's defaults; the
/// backend that waits for the work decides how long it may take.
fn node_startup(dbname: &str, fixed: impl IntoIterator<Item = Setting>) -> Vec<(String, String)> {
    let mut settings = startup(dbname, &own_name(), fixed);
    // What a client has locked there is not to outlive this server for long.
    let silence = node_silence();
    let keepalive = Keepalive::within(silence);
    let timeouts = [
        // The node checks whether the connection is still open; `transport::watch` closes it.
        ("client_connection_check_interval", silence.as_millis().try_into().unwrap_or(0)),
        ("tcp_keepalives_idle", keepalive.idle),
        ("tcp_keepalives_interval", keepalive.interval),
        ("tcp_keepalives_count", keepalive.count),
    ];
    settings.extend(timeouts.map(|(name, value)| (name.to_owned(), value.to_string())));
    settings
}

/// Settings of the start-up message. Text comes in the local database's
/// encoding and in formats that read the same everywhere.
fn startup(
    dbname: &str,
    application: &str,
    fixed: impl IntoIterator<Item = Setting>,
) -> Vec<(String, String)> {
    // SAFETY: guarded calls that return static strings; session_timezone is
    // set for good once a backend runs queries.
    let (encoding, time_zone) = unsafe {
        let encoding = text_of(pg_sys::GetDatabaseEncodingName());
        let zone = pg_sys::session_timezone;
        let zone = if zone.is_null() {
            String::new()
        } else {
            text_of(pg_sys::pg_get_timezone_name(zone))
        };
        (encoding, zone)
    };
    let mut settings = vec![
        ("database", dbname),
        ("client_encoding", encoding.as_str()),
        ("application_name", application),
    ];
    if !time_zone.is_empty() {
        settings.push(("TimeZone", &time_zone));
    }
    let values = environment::VALUES.iter().copied();
    for setting in
        values.filter(|(name, _)| !environment::OF_USERS_CODE.contains(name)).chain(fixed)
    {
        if !settings.contains(&setting) {
            settings.push(setting);
        }
    }
    settings.into_iter().map(|(k, v)| (k.to_string(), v.to_string())).collect()
}

impl Destination {
    /// Whether sessions with this destination can be pooled.
    pub fn can_be_shared(&self) -> bool {
        self.node.is_some()
    }

    /// Opens a new session, with one attempt.
    pub fn open_once(self, id: u64) -> Result<Session, Error> {
        let mut attempt = self.start()?;
        loop {
            match attempt.advance(id)? {
                Some(session) => return Ok(session),
                None => check_for_interrupts(),
            }
        }
    }

    /// How long the destination's host may be silent.
    pub fn silence(&self) -> Duration {
        self.parameters.silence
    }

    /// Resolves the address and starts to connect.
    pub fn start(self) -> Result<Attempt, Error> {
        Ok(Attempt { opening: self.open()?, destination: self })
    }

    fn open(&self) -> Result<Opening, Error> {
        Opening::start(self.parameters.clone()).map_err(|e| Error::CouldNotConnect {
            node: self.name.to_string(),
            reason: e.to_string(),
            error: None,
        })
    }
}

impl Attempt {
    /// The destination that is being connected to.
    pub fn destination(&self) -> &Destination {
        &self.destination
    }

    /// Starts a new attempt to the same destination.
    pub fn again(self) -> Result<Attempt, Error> {
        self.destination.start()
    }

    /// Waits until the session is open; `None` if an interrupt is pending.
    pub fn advance(&mut self, id: u64) -> Result<Option<Session>, Error> {
        loop {
            let outcome = self.opening.advance(Interrupts::Process).map(Some);
            if !self.restarts(&outcome)? {
                return self.finish(id, outcome);
            }
        }
    }

    /// Continues without waiting; `None` if the session is not open yet.
    pub fn poll(&mut self, id: u64) -> Result<Option<Session>, Error> {
        loop {
            let outcome = self.opening.poll();
            if !self.restarts(&outcome)? {
                return self.finish(id, outcome);
            }
        }
    }

    /// Restarts the attempt if its password was refused and the credential has changed since. Returns whether it did.
    fn restarts<T>(&mut self, outcome: &Result<T, OpeningError>) -> Result<bool, Error> {
        let Err(OpeningError::Failed { error: Some(error), .. }) = outcome else {
            return Ok(false);
        };
        let is_refused = error.sqlstate == Some(SqlState::INVALID_PASSWORD);
        if !is_refused || !self.destination.has_credential {
            return Ok(false);
        }
        let known = known_map()?.latest_credentials()?.into_iter().map(|it| it.0).collect();
        if known == self.destination.parameters.passwords {
            return Ok(false);
        }
        self.destination.parameters.passwords = known;
        self.opening = self.destination.open()?;
        Ok(true)
    }

    /// The socket and the event that the attempt waits for, and its deadline.
    pub fn waits_for(&self) -> Option<(RawFd, Readiness, Instant)> {
        self.opening.waits_for()
    }

    fn finish(
        &self,
        id: u64,
        outcome: Result<Option<Connection>, OpeningError>,
    ) -> Result<Option<Session>, Error> {
        let d = &self.destination;
        let node = || d.name.to_string();
        match outcome {
            Ok(None) => Ok(None),
            Ok(Some(connection)) => {
                let mut session =
                    Session::new(id, d.name.clone(), d.node, d.generation, connection);
                session.is_kept = d.is_kept;
                if let Some(query) = &d.handshake {
                    session.handshake = Some(session.simple(query)?);
                }
                Ok(Some(session))
            }
            Err(OpeningError::Interrupted) => Ok(None),
            Err(OpeningError::Failed { reason, error }) => {
                Err(Error::CouldNotConnect { node: node(), reason, error })
            }
            Err(OpeningError::PasswordNotUsed) => Err(Report::new(
                PgSqlErrorCode::ERRCODE_S_R_E_PROHIBITED_SQL_STATEMENT_ATTEMPTED,
                format!("password of server \"{}\" was not asked for", d.name),
            )
            .detail("A user who is no superuser may only use servers that authenticate the user mapping's password.")
            .hint("Change the target server's authentication method, or let a superuser set password_required to false in the user mapping.")
            .into()),
        }
    }
}
