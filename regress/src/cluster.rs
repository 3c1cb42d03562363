//! A cluster that lives as long as one test.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::admission;
use crate::like_users::{self, ORDINARY_ROLE};
use crate::logs::{self, Tolerated};
use crate::originals::{self, Kind};
use crate::places;
use crate::ports::{PEER_ADDRESS, PortBlock};
use crate::proxy::Proxy;
use crate::session::Session;
use crate::times;
use crate::wait::eventually;

/// For one call of shardmanctl, which has closer bounds of its own.
const COMMAND_BOUND_SECONDS: u32 = 240;
const START_ATTEMPTS: u32 = 3;
/// For another run of the same test to end.
const PORTS_BOUND: Duration = Duration::from_secs(120);
const LOG_LINES_SHOWN: usize = 40;
/// Plans are still compiled, but not optimised, which on tables without statistics takes longer than most tests.
const CHEAP_JIT: [&str; 2] = ["jit_optimize_above_cost=-1", "jit_inline_above_cost=-1"];
/// Statistics that arrive in the middle of a test would change its plans.
const STEADY_PLANS: &str = "shardman.analyze_after_load=off";
const SUPERUSER: &str = "postgres";

/// What to start.
pub struct Shape<'a> {
    /// Number of nodes.
    pub nodes: u16,
    /// Servers without the extension.
    pub is_plain: bool,
    /// Settings for postgresql.conf, as `key=value`.
    pub config: &'a [&'a str],
}

/// Servers of this test alone; dropped, they and their directory are gone.
///
/// Clients log in as [`ORDINARY_ROLE`], which is no superuser and may create schemas, and objects
/// in the schema `public`. What only an administrator does takes [`superuser`](Self::superuser).
pub struct TestCluster {
    program: PathBuf,
    dir: PathBuf,
    /// Gone before their ports are given back.
    proxies: Vec<Proxy>,
    ports: PortBlock,
    tolerated: Mutex<Tolerated>,
    setup: Setup,
}

/// How the servers of a cluster were started, besides their number.
#[derive(Clone, Copy, Default)]
struct Setup {
    is_plain: bool,
    has_proxies: bool,
    has_unusual_defaults: bool,
    /// The servers lack the ordinary role, so all clients are superusers.
    is_untouched: bool,
}

impl TestCluster {
    /// A cluster of `nodes` nodes, all of them active.
    pub fn up(nodes: u16) -> anyhow::Result<Self> {
        Self::start(&Shape { nodes, is_plain: false, config: &[] })
    }

    /// One PostgreSQL server without the extension, to compare with.
    pub fn plain() -> anyhow::Result<Self> {
        Self::start(&Shape { nodes: 1, is_plain: true, config: &[] })
    }

    /// A cluster whose nodes reach each other through [`proxy`](Self::proxy).
    pub fn with_proxies(nodes: u16) -> anyhow::Result<Self> {
        Self::start_in_any_ports(nodes, &[], Setup { has_proxies: true, ..Setup::default() })
    }

    /// A cluster whose servers have unusual but legal defaults: REPEATABLE READ, dates that begin
    /// with the day, another time zone on each node, rounded floats and escaped bytes. Its clients
    /// ask for READ COMMITTED, and take the rest as it is.
    pub fn with_unusual_defaults(nodes: u16) -> anyhow::Result<Self> {
        let setup = Setup { has_unusual_defaults: true, ..Setup::default() };
        Self::start_in_any_ports(nodes, &[], setup)
    }

    /// What `shape` says.
    pub fn start(shape: &Shape<'_>) -> anyhow::Result<Self> {
        let setup = Setup { is_plain: shape.is_plain, ..Setup::default() };
        Self::start_in_any_ports(shape.nodes, shape.config, setup)
    }

    /// What `shape` says, without the ordinary role: servers that are to join a cluster or to take
    /// a dump, and get their roles that way. [`session`](Self::session) logs in as a superuser.
    pub fn untouched(shape: &Shape<'_>) -> anyhow::Result<Self> {
        let setup = Setup { is_plain: shape.is_plain, is_untouched: true, ..Setup::default() };
        Self::start_in_any_ports(shape.nodes, shape.config, setup)
    }

    /// A cluster that was stored: `archive` holds its directory as `dev`, and its nodes know
    /// each other on the ports from `first_port` on.
    pub fn stored(archive: &Path, first_port: u16) -> anyhow::Result<Self> {
        Self::stored_for(archive, first_port, &places::pg_config("--bindir")?)
    }

    /// The same with the PostgreSQL whose programs are in `bindir`.
    pub fn stored_for(archive: &Path, first_port: u16, bindir: &Path) -> anyhow::Result<Self> {
        admission::wait_for_turn()?;
        times::start();
        let ports = eventually("the ports of the stored cluster are free", PORTS_BOUND, || {
            PortBlock::at(first_port)
        })?;
        let cluster = Self::new(ports, Setup { is_untouched: true, ..Setup::default() })?;
        originals::unpack(archive, &cluster.dir, bindir)?;
        cluster.dev(&["up"])?;
        Ok(cluster)
    }

    /// A cluster that has no servers yet.
    fn new(ports: PortBlock, setup: Setup) -> anyhow::Result<Self> {
        Ok(Self {
            program: places::shardmanctl()?,
            dir: places::scratch("c")?,
            proxies: Vec::new(),
            ports,
            tolerated: Mutex::default(),
            setup,
        })
    }

    fn start_in_any_ports(nodes: u16, config: &[&str], setup: Setup) -> anyhow::Result<Self> {
        let mut attempt = 1;
        loop {
            match Self::try_start(nodes, config, setup) {
                // A program that knows nothing of our blocks was faster.
                Err(error)
                    if attempt < START_ATTEMPTS
                        && format!("{error:#}").contains("Address already in use") =>
                {
                    eprintln!("trying other ports: {error:#}");
                    attempt += 1;
                }
                outcome => return outcome,
            }
        }
    }

    fn try_start(nodes: u16, config: &[&str], setup: Setup) -> anyhow::Result<Self> {
        admission::wait_for_turn()?;
        times::start();
        let Setup { is_plain, has_proxies, has_unusual_defaults, is_untouched } = setup;
        // Settings may count while nodes join.
        let (original, ports) = if config.is_empty() {
            let kind = Kind { nodes, is_plain, has_proxies, is_untouched };
            let (original, ports) = originals::reserve(kind)?;
            (Some(original), ports)
        } else {
            (None, PortBlock::reserve()?)
        };
        let mut cluster = Self::new(ports, setup)?;
        let count = nodes.to_string();
        let base_port = cluster.ports.base().to_string();
        let mut arguments = vec!["up", "--nodes", &count, "--base-port", &base_port, "--no-fsync"];
        let cache = originals::initdb_cache()?;
        arguments.extend(["--initdb-cache", cache.to_str().context("the path is not UTF-8")?]);
        let peer_host = PEER_ADDRESS.to_string();
        if has_proxies {
            arguments.extend(["--peer-host", &peer_host]);
            for node in 1..=nodes {
                let port = cluster.port(node);
                let here = SocketAddr::from((PEER_ADDRESS, port));
                let server = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
                cluster.proxies.push(Proxy::start(here, server)?);
            }
        }
        if is_plain {
            arguments.push("--plain");
        }
        for setting in CHEAP_JIT.iter().chain(&[STEADY_PLANS]).chain(config) {
            arguments.extend(["--config", setting]);
        }
        let Some(original) = original else {
            cluster.create(nodes, &arguments)?;
            return Ok(cluster);
        };
        if original.exists() {
            originals::copy(&original, &cluster.dir)?;
        } else {
            cluster.create(nodes, &arguments)?;
            cluster.dev(&["down"])?;
            originals::keep(&cluster.dir, &original)?;
        }
        if has_unusual_defaults {
            (1..=nodes)
                .try_for_each(|node| like_users::set_unusual_defaults(&cluster.dir, node))?;
        }
        cluster.dev(&["up"])?;
        Ok(cluster)
    }

    /// Creates and starts new servers, which give different OIDs to the objects of a test.
    fn create(&self, nodes: u16, arguments: &[&str]) -> anyhow::Result<()> {
        self.dev(arguments)?;
        for node in 1..=nodes {
            let session = self.superuser(node)?;
            session.run("SET default_transaction_read_only = off")?;
            session.run(&like_users::use_up_oids(node))?;
            // A cluster takes the role to its other nodes.
            if !self.setup.is_untouched && (self.setup.is_plain || node == nodes) {
                session.run("SET default_transaction_isolation = 'read committed'")?;
                session.run(&like_users::create_ordinary_role(self.setup.is_plain))?;
            }
        }
        Ok(())
    }

    /// Runs `shardmanctl dev` on this cluster; returns what it printed.
    pub fn dev(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let dir = self.dir.to_str().context("the directory's name is not UTF-8")?;
        let (command, rest) = arguments.split_first().context("no command")?;
        let all = [&["dev", command, "--dir", dir][..], rest].concat();
        self.ctl(&all)
    }

    /// Runs `shardmanctl --json`; an error holds the exit code and what it said.
    pub fn ctl(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let output = self.ctl_output(arguments)?;
        if !output.status.success() {
            bail!(
                "shardmanctl {} ended with {}:\n{}",
                arguments.join(" "),
                output.status,
                String::from_utf8_lossy(&output.stderr)
            );
        }
        serde_json::from_slice(&output.stdout).context("shardmanctl --json printed no JSON")
    }

    /// Runs `shardmanctl --json` and returns whatever comes of it.
    pub fn ctl_output(&self, arguments: &[&str]) -> anyhow::Result<std::process::Output> {
        Command::new("timeout")
            .args(["--kill-after=5", &COMMAND_BOUND_SECONDS.to_string()])
            .arg(&self.program)
            .arg("--json")
            .args(arguments)
            .env("SHARDMAN_FAILPOINTS", self.failpoint_directory())
            .env_remove("SHARDMAN_CONNSTR")
            .output()
            .with_context(|| format!("could not run {}", self.program.display()))
    }

    /// Runs `shardmanctl` on a terminal; returns what is written there.
    pub fn ctl_on_terminal(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let program = self.program.to_str().context("the program's path is not UTF-8")?;
        let words = std::iter::once(program).chain(arguments.iter().copied());
        let words: Vec<_> =
            words.map(|word| format!("'{}'", word.replace('\'', "'\\''"))).collect();
        let output = Command::new("timeout")
            .args(["--kill-after=5", &COMMAND_BOUND_SECONDS.to_string()])
            .args(["script", "--quiet", "--return", "--command", &words.join(" "), "/dev/null"])
            .env_remove("SHARDMAN_CONNSTR")
            .stdin(std::process::Stdio::null())
            .output()
            .context("could not run script")?;
        let written = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            bail!("shardmanctl {} ended with {}:\n{written}", arguments.join(" "), output.status);
        }
        Ok(written)
    }

    /// Has servers be started with the programs in `bindir` from now on; those that run go on.
    pub fn use_programs(&self, bindir: &Path) -> anyhow::Result<()> {
        originals::use_programs(&self.dir, bindir)
    }

    /// Runs `dev COMMAND --node K`.
    pub fn on_node(&self, command: &str, node: u16) -> anyhow::Result<Value> {
        self.dev(&[command, "--node", &node.to_string()])
    }

    /// What stands between node `node` and those that connect to it.
    ///
    /// Panics if the cluster was started without proxies.
    pub fn proxy(&self, node: u16) -> &Proxy {
        &self.proxies[usize::from(node) - 1]
    }

    /// Has node `node` and the others not reach each other until what this gives
    /// is dropped; clients reach all.
    ///
    /// Panics if the cluster was started without proxies.
    pub fn cut_off(&self, node: u16) -> CutOff<'_> {
        for (other, proxy) in (1..).zip(&self.proxies) {
            let refused: Vec<u16> = if other == node {
                (1..=self.proxies.len() as u16).filter(|it| *it != node).collect()
            } else {
                vec![node]
            };
            proxy.refuse_nodes(&refused);
        }
        CutOff(&self.proxies)
    }

    /// Has node `node` vanish from the others without a word, as if it had lost its cable, until
    /// what this gives is dropped; clients reach all.
    ///
    /// Panics if the cluster was started without proxies.
    pub fn lose(&self, node: u16) -> anyhow::Result<Lost<'_>> {
        for (other, proxy) in (1..).zip(&self.proxies) {
            proxy.lose(&[node], other == node)?;
        }
        Ok(Lost(&self.proxies))
    }

    /// Kills one process of a server, which restarts all its others. A test
    /// that does this is not failed for the crash in the server's log.
    pub fn kill_process(&self, pid: i64) -> anyhow::Result<()> {
        self.tolerated().killed_processes = true;
        let pid = Pid::from_raw(i32::try_from(pid)?);
        kill(pid, Signal::SIGKILL).with_context(|| format!("could not kill process {pid}"))
    }

    /// Declares that the test causes an internal error (XX000) whose message contains `message`.
    /// Any other one in a server's log fails the test.
    pub fn tolerate_internal_error(&self, message: &str) {
        self.tolerated().internal_errors.push(message.to_owned());
    }

    fn tolerated(&self) -> MutexGuard<'_, Tolerated> {
        self.tolerated.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The port of node `node`; the first is 1.
    pub fn port(&self, node: u16) -> u16 {
        self.ports.base() + node - 1
    }

    /// How psql would connect to node `node`.
    pub fn connstr(&self, node: u16) -> String {
        self.connstr_of(if self.setup.is_untouched { SUPERUSER } else { ORDINARY_ROLE }, node)
    }

    fn connstr_of(&self, role: &str, node: u16) -> String {
        let connstr =
            format!("host=127.0.0.1 port={} user={role} dbname=postgres", self.port(node));
        match self.setup.has_unusual_defaults {
            true => format!("{connstr} {}", like_users::READ_COMMITTED),
            false => connstr,
        }
    }

    /// A new session of a superuser on node `node`, whatever role other clients have.
    pub fn superuser(&self, node: u16) -> anyhow::Result<Session> {
        Session::open(&self.superuser_connstr(node))
    }

    /// How a superuser would connect to node `node`.
    pub fn superuser_connstr(&self, node: u16) -> String {
        self.connstr_of(SUPERUSER, node)
    }

    /// A new session on node `node`.
    pub fn session(&self, node: u16) -> anyhow::Result<Session> {
        Session::open(&self.connstr(node))
    }

    /// A new session of `role` on node `node`.
    pub fn session_as(&self, role: &str, node: u16) -> anyhow::Result<Session> {
        Session::open(&self.connstr_of(role, node))
    }

    /// What nodes log in with on node `node`.
    pub fn credential(&self, node: u16) -> anyhow::Result<String> {
        let directory = self.superuser(node)?.value("SHOW data_directory")?;
        let identity = std::fs::read_to_string(format!("{directory}/shardman/identity.json"))?;
        let identity: Value = serde_json::from_str(&identity)?;
        Ok(identity["credential"].as_str().context("no credential")?.to_owned())
    }

    /// A session on node `node`, logged in as another node would be.
    pub fn node_session(&self, node: u16) -> anyhow::Result<Session> {
        let credential = self.credential(node)?;
        Session::open(&format!(
            "host=127.0.0.1 port={} user=shardman_node dbname=postgres password={credential}",
            self.port(node)
        ))
    }

    /// The state that `dev status` tells of node `node`.
    pub fn server_state(&self, node: u16) -> anyhow::Result<String> {
        let field = self.node_field(node, "state")?;
        Ok(field.as_str().context("a state is a string")?.to_owned())
    }

    /// The id in the cluster of node `node`.
    pub fn member_id(&self, node: u16) -> anyhow::Result<i64> {
        self.node_field(node, "id")?.as_i64().with_context(|| format!("node {node} has no id"))
    }

    /// The node whose id in the cluster is `id`.
    pub fn node_with_id(&self, id: i64) -> anyhow::Result<u16> {
        for node in 1..=self.count()? {
            if self.member_id(node)? == id {
                return Ok(node);
            }
        }
        bail!("no node of this cluster has the id {id}")
    }

    /// Number of nodes now.
    pub fn count(&self) -> anyhow::Result<u16> {
        let state: Value = serde_json::from_slice(&std::fs::read(self.dir.join("dev.json"))?)?;
        Ok(u16::try_from(state["nodes"].as_array().context("no list of nodes")?.len())?)
    }

    /// The cluster's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Where failpoints are armed: beside the sockets, since the servers' account may write there.
    pub(crate) fn failpoint_directory(&self) -> PathBuf {
        self.dir.join("run")
    }

    fn node_field(&self, node: u16, field: &str) -> anyhow::Result<Value> {
        let status = self.dev(&["status"])?;
        let nodes = status["nodes"].as_array().context("no list of nodes")?;
        let found = nodes.iter().find(|entry| entry["node"] == node);
        Ok(found.with_context(|| format!("there is no node {node}"))?[field].clone())
    }

    /// Keeps the logs in `SHARDMAN_TEST_LOGS`, if that is set: the cluster's
    /// directory goes, and a failure may be understood only later.
    fn save_logs(&self, logs: &[(String, String)]) {
        let Some(place) = std::env::var_os("SHARDMAN_TEST_LOGS") else { return };
        let test = std::thread::current().name().unwrap_or("test").replace("::", "-");
        let place = PathBuf::from(place).join(format!("{test}-{}", self.ports.base()));
        let saved = std::fs::create_dir_all(&place).and_then(|()| {
            logs.iter().try_for_each(|(name, text)| std::fs::write(place.join(name), text))
        });
        if let Err(error) = saved {
            eprintln!("could not keep logs in {}: {error}", place.display());
        }
    }
}

/// A node that is cut off from the others; dropped, it is so no more.
pub struct CutOff<'a>(&'a [Proxy]);

impl Drop for CutOff<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|proxy| proxy.refuse_nodes(&[]));
    }
}

/// A node that has vanished; dropped, it is there again.
pub struct Lost<'a>(&'a [Proxy]);

impl Drop for Lost<'_> {
    fn drop(&mut self) {
        for proxy in self.0 {
            if let Err(error) = proxy.lose(&[], false) {
                eprintln!("a node stays lost: {error:#}");
            }
        }
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        times::add_servers(&self.dir);
        let logs = logs::read_all(&self.dir).expect("the servers' logs can be read");
        self.save_logs(&logs);
        if std::thread::panicking() {
            for (name, text) in &logs {
                let lines: Vec<&str> = text.lines().collect();
                let shown = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
                eprintln!("--- end of {name}\n{}", shown.join("\n"));
            }
        }
        if std::env::var_os("SHARDMAN_TEST_KEEP").is_some() {
            eprintln!("kept: {}", self.dir.display());
            return;
        }
        if self.dir.exists()
            && let Err(error) = self.dev(&["destroy"])
        {
            eprintln!("could not clean up {}: {error:#}", self.dir.display());
        }
        logs::assert_no_fault(&logs, &self.tolerated());
    }
}
