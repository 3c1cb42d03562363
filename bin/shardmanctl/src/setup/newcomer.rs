//! Bringing this machine's server into a cluster, through one of its nodes.
//!
//! That node has to log in here before the two share a credential. It does so as the node role, with a
//! password that is drawn for this call and is replaced when the server becomes a member.

use std::time::Duration;

use anyhow::{Context, bail};
use cluster::{conninfo, sizing::Load};
use postgres_protocol::password::scram_sha_256;
use tls::driver::Config;
use tls::{Binding, Mode};
use tokio_postgres::config::Host;

use super::local::Server;
use crate::certificates::Authority;
use crate::cli::SetupArguments;
use crate::exit::Refused;
use crate::inspect::Member;

/// The timeout for logging in to the cluster's node.
const BOUND: Duration = Duration::from_secs(10);

const ROLE: &str = "shardman_node";

/// Authenticates the server by the password, unless the user has chosen another way: the cluster's authority is fetched
/// through this connection. Channel binding to the server's certificate excludes a man in the middle.
pub fn trust_by_password(config: &mut Config) {
    let is_local = config.get_hosts().iter().all(|host| matches!(host, Host::Unix(_)));
    if config.tls.mode.is_none() && config.get_password().is_some() && !is_local {
        config.tls.mode = Some(Mode::Require);
        config.tls.binding = config.tls.binding.or(Some(Binding::Require));
    }
}

/// The member of the cluster through which the server joins.
pub struct Sponsor {
    member: Member,
}

impl Sponsor {
    /// Connects to the member.
    pub async fn open(config: &Config) -> anyhow::Result<Self> {
        let member = Member::open(config.clone(), BOUND).await.map_err(|error| {
            let is_plain = format!("{error:#}").contains("TLS");
            match config.tls.mode {
                Some(Mode::Require) if is_plain => error.context(
                    "where nobody else reads the network, add sslmode=disable to the connection string",
                ),
                _ => error,
            }
        })?;
        let sql = "SELECT current_setting('is_superuser') = 'on'";
        if !member.one(sql).await?.try_get::<_, bool>(0)? {
            bail!(Refused("a node is brought in by a superuser of the cluster's node".into()));
        }
        Ok(Sponsor { member })
    }

    /// The load for which to size the cluster, counting the joining node.
    pub async fn load(&self, setup: &SetupArguments) -> anyhow::Result<Load> {
        let sql =
            "SELECT (SELECT count(*) FROM shardman.nodes), (SELECT count(*) FROM shardman.logs)";
        let row = self.member.one(sql).await?;
        let count = |at| anyhow::Ok(u32::try_from(row.try_get::<_, i64>(at)?)?);
        Ok(Load { nodes: setup.nodes.max(count(0)? + 1), clients: setup.clients, logs: count(1)? })
    }

    /// The `sslmode` between nodes, if their addresses specify one.
    pub async fn sslmode(&self) -> anyhow::Result<Option<String>> {
        let sql = "SELECT connstr FROM shardman.nodes WHERE id = shardman.my_id()";
        let connstr: String = self.member.one(sql).await?.try_get(0)?;
        conninfo::value(&connstr, "sslmode").map_err(anyhow::Error::msg)
    }

    /// Fetches the cluster's certificate authority.
    pub async fn authority(&self) -> anyhow::Result<Authority> {
        let file = |name: &str| format!("pg_read_file('{name}', 0, 1000000, true)");
        let (certificate, key) =
            (file(crate::certificates::ROOT), file(crate::certificates::ROOT_KEY));
        let row = self.member.one(&format!("SELECT {certificate}, {key}")).await?;
        let (certificate, key) = (row.try_get::<_, Option<String>>(0)?, row.try_get(1)?);
        match (certificate, key) {
            (Some(certificate), Some(key)) => Ok(Authority { certificate, key }),
            _ => bail!(Refused(
                "that node has no authority to certify servers; name another node".into()
            )),
        }
    }

    /// Refuses a data directory that was copied from a node's, as on machines that are made from one
    /// image: PostgreSQL and the cluster take both for one server.
    pub async fn check_origin(&self, server: &Server) -> anyhow::Result<()> {
        let own = "SELECT system_identifier FROM pg_control_system()";
        let own: i64 = server.one(own).await?.try_get(0)?;
        let sql = format!(
            "SELECT id FROM shardman.nodes WHERE system_identifier = {own} AND state <> 'joining'"
        );
        let Some(node) = self.member.rows(&sql).await?.into_iter().next() else { return Ok(()) };
        if server.pgdata.join("shardman/identity.json").exists() {
            return Ok(());
        }
        bail!(Refused(format!(
            "{} is a copy of the data directory of node {}; make a new one with initdb (on Debian: \
             pg_dropcluster and pg_createcluster)",
            server.pgdata.display(),
            node.try_get::<_, i32>(0)?
        )))
    }

    /// Makes the server a node that is reached under `connstr`. Returns its id.
    pub async fn bring_in(&self, server: &Server, connstr: &str) -> anyhow::Result<i32> {
        let mut random = [0; 32];
        getrandom::fill(&mut random).context("could not draw a password")?;
        let password: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
        // Send only the SCRAM verifier, so that the statement does not reveal the password.
        let verifier = scram_sha_256(password.as_bytes());
        server.run(&format!("ALTER ROLE {ROLE} PASSWORD '{verifier}'")).await?;
        let brought = self.add(&format!("{connstr} user={ROLE} password={password}")).await;
        if brought.is_err() && server.node_id().await?.is_none() {
            server.run(&format!("ALTER ROLE {ROLE} PASSWORD NULL")).await?;
        }
        brought
    }

    async fn add(&self, connstr: &str) -> anyhow::Result<i32> {
        self.member.one("SELECT shardman.keep_secret()").await?;
        let row = self.member.obtain("SELECT shardman.add_node($1)", &[&connstr]).await?;
        Ok(row.try_get(0)?)
    }
}
