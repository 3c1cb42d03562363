//! Peers through ordinary PostgreSQL connections: one port, one authentication.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use cluster::environment::{OLDEST_MAJOR, libpq_options};
use tls::driver::{Config, Driving, Error};
use tokio::task::JoinHandle;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Statement};

use super::{BoxFuture, PeerAddress, PeerConnection, PeerConnector};

/// The role that nodes log in as.
const NODE_ROLE: &str = "shardman_node";
const CALL: &str = "SELECT shardman.raft_rpc($1)";
/// The timeout for the TCP connection alone; logging in counts against [`crate::Timing::connect`].
const TCP_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Logs in to peers as the node role, and calls `shardman.raft_rpc(bytea) RETURNS bytea`.
#[derive(Clone, Debug, Default)]
pub struct PostgresConnector {
    /// The certificates of the authorities that peers' ones come from.
    pub root_certificates: PathBuf,
}

impl PeerConnector for PostgresConnector {
    fn connect(
        &self,
        address: PeerAddress,
    ) -> BoxFuture<'static, io::Result<Box<dyn PeerConnection>>> {
        let root = self.root_certificates.clone();
        Box::pin(async move {
            let connection = PostgresConnection::open(address, root).await?;
            Ok(Box::new(connection) as Box<dyn PeerConnection>)
        })
    }
}

struct PostgresConnection {
    client: Client,
    statement: Statement,
    /// The task that drives the socket. Unless aborted, it outlives the client while an answer is outstanding.
    driver: JoinHandle<()>,
}

impl PostgresConnection {
    async fn open(address: PeerAddress, root: PathBuf) -> io::Result<Self> {
        let mut config: Config = address.connstr.parse().map_err(unreachable)?;
        config.tls.root = Some(root);
        config
            .user(NODE_ROLE)
            .options(libpq_options(OLDEST_MAJOR))
            .application_name(format!("shardman raft of node {}", address.origin))
            .connect_timeout(TCP_CONNECT_TIMEOUT);
        let (client, connection) = log_in(&mut config, &address).await.map_err(unreachable)?;
        let driver = tokio::spawn(async move {
            // How it ended is what the client's calls answer.
            connection.await.ok();
        });
        match client.prepare(CALL).await {
            Ok(statement) => Ok(PostgresConnection { client, statement, driver }),
            Err(e) => {
                driver.abort();
                Err(readable(e))
            }
        }
    }
}

/// Logs in with the first credential that the peer accepts.
async fn log_in(config: &mut Config, address: &PeerAddress) -> Result<(Client, Driving), Error> {
    let mut left = address.credentials.iter();
    loop {
        if let Some(credential) = left.next() {
            config.password(credential.0.as_bytes());
        }
        match config.connect().await {
            Err(Error::Driver(e))
                if e.code() == Some(&SqlState::INVALID_PASSWORD) && left.len() > 0 => {}
            connected => return connected,
        }
    }
}

impl PeerConnection for PostgresConnection {
    fn call(&mut self, frame: Vec<u8>) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(async move {
            let row = self.client.query_one(&self.statement, &[&frame]).await.map_err(readable)?;
            row.try_get(0).map_err(readable)
        })
    }

    fn is_closed(&self) -> bool {
        self.client.is_closed()
    }
}

impl Drop for PostgresConnection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

fn unreachable(error: Error) -> io::Error {
    match error {
        Error::Driver(error) => readable(error),
        Error::Options(problem) => io::Error::other(problem),
    }
}

/// tokio-postgres shows a server's error as "db error" and keeps the message,
/// like the reason of a failed connect, behind it.
fn readable(error: tokio_postgres::Error) -> io::Error {
    let message = match error.as_db_error() {
        Some(server) => format!("{} ({})", server.message(), server.code().code()),
        None => match std::error::Error::source(&error) {
            Some(source) => format!("{error}: {source}"),
            None => error.to_string(),
        },
    };
    io::Error::other(message)
}
