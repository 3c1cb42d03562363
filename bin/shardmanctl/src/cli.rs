//! The arguments. Help texts here are the manual; behaviour is elsewhere.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use tls::driver::Config;

use crate::connect;
use crate::exit::{self, BadUsage};
use crate::surroundings::Surroundings;

/// Operate a shardman cluster: several PostgreSQL servers as one database.
#[derive(Parser)]
#[command(name = "shardmanctl", version, after_help = exit::HELP, after_long_help = exit::HELP)]
pub struct Arguments {
    /// Print one JSON document instead of text
    #[arg(long, global = true)]
    pub json: bool,
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Subcommand)]
pub enum Command {
    /// Make the PostgreSQL server of this machine the first node of a cluster
    Init(InitArguments),
    /// Make the PostgreSQL server of this machine a node of a cluster that there is
    Join(JoinArguments),
    /// Whether each node reaches each other one, and what mends it if not; exit code 0 if all is well
    Check(Target),
    /// Compare copies, replicas, keys and partition bounds while tables are in use; exit code 0 if all agree
    Verify(VerifyArguments),
    /// Give this node's server a new certificate, which counts at once
    Certificate(CertificateArguments),
    /// A cluster for development: all nodes on this machine, no passwords
    #[command(subcommand)]
    Dev(DevCommand),
    /// The cluster as one node sees it: nodes, leader, partitions per node
    Status(Target),
    /// The nodes and whether they answer; or take the partitions off one
    Nodes(NodesArguments),
    /// Move partitions until all nodes hold alike
    Rebalance(RebalanceArguments),
    /// Servers that take their nodes' places
    #[command(subcommand)]
    Standby(StandbyCommand),
    /// The sharded tables and where their partitions are
    Tables(Target),
    /// A web page that shows the cluster, and figures for Prometheus at /metrics
    Console(ConsoleArguments),
    /// One address for clients, which sends each transaction to the node of its rows
    Gateway(GatewayArguments),
    /// Run SQL of a file, of standard input or as it is typed, with the statements of shardman.execute()
    Sql(SqlArguments),
    /// Save all nodes as they are at one instant
    Backup(BackupArguments),
    /// Bring nodes back from a backup, as a cluster of their own
    Restore(RestoreArguments),
    /// A node's server gets a new major version of PostgreSQL
    #[command(subcommand)]
    PgUpgrade(PgUpgradeCommand),
    /// The database as SQL: for a new cluster, or for one plain PostgreSQL
    Dump(DumpArguments),
}

/// What `init` and `join` have in common. They run on the server's machine, as root or as the user that
/// runs PostgreSQL. What they lack is written into a marked block of postgresql.conf and pg_hba.conf,
/// after it was shown. Call the same command again when it says so: it goes on where it was.
#[derive(Args)]
pub struct SetupArguments {
    /// Where other nodes reach this server: a name or an address
    #[arg(long, value_name = "HOST", value_parser = host)]
    pub host: String,
    /// The port there [default: the server's own]
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
    /// How this machine's server is reached, as a superuser [default: as psql does]
    #[arg(long, value_name = "CONNSTR", default_value = "", hide_default_value = true)]
    pub connstr: String,
    /// Room for so many nodes, those that are to come included
    #[arg(long, value_name = "N", default_value = "3", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub nodes: u32,
    /// Room for so many clients of each node
    #[arg(long, value_name = "N", default_value = "50", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub clients: u32,
    /// Let the superuser log in from these addresses, with a password: for join on other servers
    #[arg(long, value_name = "ADDRESS/BITS", value_parser = network)]
    pub admit: Option<String>,
    /// Write without asking
    #[arg(long)]
    pub yes: bool,
    /// What restarts the server, for example "systemctl restart postgresql"
    #[arg(long, value_name = "COMMAND")]
    pub restart: Option<String>,
    /// Only print the settings, for Patroni (patronictl edit-config) and others that write the files
    #[arg(long)]
    pub print: bool,
}

/// `init`.
#[derive(Args)]
pub struct InitArguments {
    #[command(flatten)]
    pub server: SetupArguments,
    /// How nodes are to reach each other; "disable" is for networks that nobody else reads
    #[arg(long, value_name = "MODE", default_value = "verify-full", value_parser = ["verify-full", "disable"])]
    pub sslmode: String,
    /// The certificate of an authority that servers have certificates from already
    #[arg(long, value_name = "FILE")]
    pub authority: Option<PathBuf>,
}

/// `join`.
#[derive(Args)]
pub struct JoinArguments {
    /// Any node of the cluster, as a superuser: for example "host=10.0.0.1 user=postgres". Put the
    /// password into ~/.pgpass or PGPASSWORD
    #[arg(value_name = "CONNSTR")]
    pub member: String,
    #[command(flatten)]
    pub server: SetupArguments,
}

/// `certificate`. The cluster's authority issues it.
#[derive(Args)]
pub struct CertificateArguments {
    /// How this machine's server is reached, as a superuser [default: as psql does]
    #[arg(long, value_name = "CONNSTR", default_value = "", hide_default_value = true)]
    pub connstr: String,
}

/// `verify`. It reads all rows, and needs a superuser.
#[derive(Args)]
pub struct VerifyArguments {
    /// Only this table, named as in SQL; can be given several times
    #[arg(long, value_name = "TABLE")]
    pub table: Vec<String>,
    /// The share of the time in which rows are read, from 0.01 to 1; the rest is pauses
    #[arg(long, value_name = "SHARE", default_value = "0.5")]
    pub effort: f64,
    #[command(flatten)]
    pub target: Target,
}

/// `nodes drain`.
#[derive(Args)]
pub struct DrainArguments {
    /// The node's id, as `nodes` shows it
    #[arg(long, value_name = "ID")]
    pub id: i32,
    /// Wait until it is done and show how far the moves are
    #[arg(long)]
    pub watch: bool,
    #[command(flatten)]
    pub target: Target,
}

/// `rebalance`.
#[derive(Args)]
pub struct RebalanceArguments {
    /// Only this table and those colocated with it
    #[arg(long, value_name = "TABLE")]
    pub table: Option<String>,
    /// Nodes are to hold as many bytes, not as many partitions
    #[arg(long)]
    pub by_size: bool,
    /// Only show what would move, and why
    #[arg(long, conflicts_with = "watch")]
    pub dry_run: bool,
    /// Wait until it is done and show how far the moves are
    #[arg(long)]
    pub watch: bool,
    #[command(flatten)]
    pub target: Target,
}

/// The node to ask.
#[derive(Args)]
pub struct Target {
    /// Connection string of any one node, for example
    /// "host=127.0.0.1 port=15501 user=postgres dbname=postgres"
    #[arg(value_name = "CONNSTR", conflicts_with = "connstr")]
    positional: Option<String>,
    /// The same as an option; without either, what SHARDMAN_CONNSTR or PGHOST says. What it leaves
    /// open comes from PGUSER and its like, the service file and ~/.pgpass, as for psql
    // Not by clap's `env`: the variable would count as the option, and conflict
    // with the argument.
    #[arg(long, value_name = "CONNSTR")]
    connstr: Option<String>,
    /// Seconds to wait for an answer of each node
    #[arg(long, default_value = "5", value_name = "SECONDS", value_parser = seconds)]
    pub connect_timeout: Duration,
}

impl Target {
    /// Where to connect: what was written counts more than the environment.
    pub fn config(&self) -> anyhow::Result<Config> {
        let named = std::env::var("SHARDMAN_CONNSTR").ok();
        let named = named.or_else(|| Surroundings::here().name_a_server().then(String::new));
        connect::parse_written(&self.connstr_beside(named)?)
    }

    fn connstr_beside(&self, environment: Option<String>) -> anyhow::Result<String> {
        let written = self.positional.as_ref().or(self.connstr.as_ref()).cloned();
        Ok(written.or(environment).ok_or_else(|| {
            BadUsage(
                "name a node: a connection string, or SHARDMAN_CONNSTR or PGHOST in the environment"
                    .into(),
            )
        })?)
    }
}

/// `console`. It changes nothing, and asks for no password: every client that reaches the address sees
/// statements of users. The session needs the rights of pg_monitor.
#[derive(Args)]
pub struct ConsoleArguments {
    #[command(flatten)]
    pub target: Target,
    /// Where the page is served; port 0 takes a free one
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8532")]
    pub listen: SocketAddr,
}

/// `gateway`. CONNSTR is a superuser's, and is used only to read the shard map and the verifiers of passwords.
/// Clients log in as themselves.
#[derive(Args)]
pub struct GatewayArguments {
    #[command(flatten)]
    pub target: Target,
    /// Where clients connect; port 0 takes a free one
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:6432", value_parser = socket_address)]
    pub listen: SocketAddr,
    /// The most sessions that clients share on each node
    #[arg(long, value_name = "N", default_value = "40", value_parser = clap::value_parser!(u16).range(1..))]
    pub pool_size: u16,
    /// The gateway's certificate, in PEM; needed for clients of other machines
    #[arg(long, value_name = "FILE", requires = "key")]
    pub certificate: Option<PathBuf>,
    /// The key of that certificate
    #[arg(long, value_name = "FILE", requires = "certificate")]
    pub key: Option<PathBuf>,
}

fn socket_address(text: &str) -> Result<SocketAddr, String> {
    let mut addresses = text.to_socket_addrs().map_err(|error| error.to_string())?;
    addresses.next().ok_or_else(|| "the host has no address".to_owned())
}

/// `sql`. A statement ends with a semicolon. A script stops at the first error. For COPY … FROM STDIN and
/// commands like \\d use psql.
#[derive(Args)]
pub struct SqlArguments {
    #[command(flatten)]
    pub target: Target,
    /// Run this file
    #[arg(long, short, value_name = "FILE", conflicts_with = "command")]
    pub file: Option<PathBuf>,
    /// Run these statements
    #[arg(long, short, value_name = "SQL")]
    pub command: Option<String>,
}

/// `dump`. Restore it with psql. What is local to other nodes is not in it, and
/// replicated tables are ordinary ones in it.
#[derive(Args)]
pub struct DumpArguments {
    #[command(flatten)]
    pub target: Target,
    /// For one server without the extension; by default for a new cluster
    #[arg(long)]
    pub plain: bool,
    /// Only this table, with its rows; may be given several times
    #[arg(long = "table", short, value_name = "TABLE")]
    pub tables: Vec<String>,
    /// Where to write it [default: standard output]
    #[arg(long, short, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Where pg_dump is [default: what pg_config says]
    #[arg(long, env = "SHARDMAN_PG_BINDIR", value_name = "DIR")]
    pub pg_bindir: Option<PathBuf>,
}

/// `nodes`.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct NodesArguments {
    #[command(flatten)]
    pub target: Target,
    #[command(subcommand)]
    pub command: Option<NodesCommand>,
}

/// What to do about nodes.
#[derive(Subcommand)]
pub enum NodesCommand {
    /// Move all partitions of a node to the others
    Drain(DrainArguments),
    /// Take a node out of the cluster and wait until it is gone
    Rm(RmArguments),
    /// Tell all nodes where a node is reached from now on
    Move(MoveArguments),
    /// Take a promoted standby or a restored server for the node at whose address it
    /// answers, though it may lack what was committed last
    Accept(AcceptArguments),
}

/// `backup`.
#[derive(Args)]
pub struct BackupArguments {
    #[command(flatten)]
    pub target: Target,
    /// The directory for it, which must not exist; as large as the nodes' data together
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// Where pg_basebackup is [default: what pg_config says]
    #[arg(long, env = "SHARDMAN_PG_BINDIR", value_name = "DIR")]
    pub pg_bindir: Option<PathBuf>,
}

/// `restore`.
#[derive(Args)]
pub struct RestoreArguments {
    /// The directory of the backup; the servers need it until they are up
    #[arg(long, value_name = "DIR")]
    pub from: PathBuf,
    /// Where the data directories go: node1, node2, …
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// Only this node, on the machine where it is to run; may be given several times
    #[arg(long = "id", value_name = "ID")]
    pub ids: Vec<i32>,
    /// The first node listens on port P, the next one on P+1, …
    #[arg(long, value_name = "P", value_parser = clap::value_parser!(u16).range(1024..))]
    pub base_port: u16,
    /// Where the nodes reach each other
    #[arg(long, value_name = "HOST", default_value = "127.0.0.1")]
    pub host: String,
    /// A superuser of the cluster that was saved
    #[arg(long, value_name = "USER", default_value = "postgres")]
    pub user: String,
    /// Where pg_ctl is [default: what pg_config says]
    #[arg(long, env = "SHARDMAN_PG_BINDIR", value_name = "DIR")]
    pub pg_bindir: Option<PathBuf>,
    /// Do not verify files and WAL; never use it on the machine of an original that has tablespaces
    #[arg(long)]
    pub no_verify: bool,
}

/// What to do about standbys.
#[derive(Subcommand)]
pub enum StandbyCommand {
    /// Make a streaming standby of a node on this machine, start it, and have it take the
    /// node's place when the node is down
    Add(AddStandbyArguments),
}

/// `standby add`.
#[derive(Args)]
pub struct AddStandbyArguments {
    #[command(flatten)]
    pub target: Target,
    /// The node's id, as `nodes` shows it
    #[arg(long, value_name = "ID")]
    pub id: i32,
    /// Where other nodes reach the standby, for example "host=10.0.0.12 port=5432"
    #[arg(long, value_name = "ADDRESS")]
    pub to: String,
    /// The standby's data directory: a new one, or with --replace an old one
    #[arg(long, value_name = "DIR")]
    pub pgdata: PathBuf,
    /// The directory is that of the server that had the node's place before: what it alone
    /// has committed is given up
    #[arg(long)]
    pub replace: bool,
    /// Where pg_basebackup and pg_ctl are [default: what pg_config says]
    #[arg(long, env = "SHARDMAN_PG_BINDIR", value_name = "DIR")]
    pub pg_bindir: Option<PathBuf>,
}

/// What to do before and after PostgreSQL's pg_upgrade.
#[derive(Subcommand)]
pub enum PgUpgradeCommand {
    /// Stop the server, on this machine, when nothing is in the way of pg_upgrade
    Prepare(PrepareUpgradeArguments),
    /// Make the data directory that pg_upgrade has filled that of the node
    Finish(FinishUpgradeArguments),
}

/// `pg-upgrade prepare`.
#[derive(Args)]
pub struct PrepareUpgradeArguments {
    #[command(flatten)]
    pub target: Target,
    /// Where pg_ctl of the present version is [default: what pg_config says]
    #[arg(long, env = "SHARDMAN_PG_BINDIR", value_name = "DIR")]
    pub pg_bindir: Option<PathBuf>,
}

/// `pg-upgrade finish`.
#[derive(Args)]
pub struct FinishUpgradeArguments {
    /// The data directory that the node had
    #[arg(long, value_name = "DIR")]
    pub from: PathBuf,
    /// The new one
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// Where pg_controldata of the new version is [default: what pg_config says]
    #[arg(long, env = "SHARDMAN_PG_BINDIR", value_name = "DIR")]
    pub pg_bindir: Option<PathBuf>,
}

/// `nodes move`.
#[derive(Args)]
pub struct MoveArguments {
    #[command(flatten)]
    pub target: Target,
    /// The node's id, as `nodes` shows it
    #[arg(long, value_name = "ID")]
    pub id: i32,
    /// Its new address, for example "host=10.0.0.5 port=5432"
    #[arg(long, value_name = "ADDRESS")]
    pub to: String,
}

/// `nodes accept`.
#[derive(Args)]
pub struct AcceptArguments {
    #[command(flatten)]
    pub target: Target,
    /// The node's id, as `nodes` shows it
    #[arg(long, value_name = "ID")]
    pub id: i32,
}

/// `nodes rm`.
#[derive(Args)]
pub struct RmArguments {
    #[command(flatten)]
    pub target: Target,
    /// The node's id, as `nodes` shows it
    #[arg(long, value_name = "ID")]
    pub id: i32,
    /// Even if it holds partitions, which are lost
    #[arg(long)]
    pub force: bool,
}

/// A cluster on this machine. Each node listens on 127.0.0.1 only, with
/// superuser and database `postgres` and no password: for development.
#[derive(Subcommand)]
pub enum DevCommand {
    /// Make a cluster, or start a stopped one; returns when every node is active
    Up(UpArguments),
    /// Start one more node and join it to the cluster
    Add(AddArguments),
    /// Show the servers of the directory: ports, states, connection strings
    Status(DirArguments),
    /// Stop all servers; `dev up` starts them again
    Down(DownArguments),
    /// Stop all servers and delete the directory (only one made by `dev up`)
    Destroy(DirArguments),
    /// Stop one server in an orderly way
    Stop(StopArguments),
    /// Start one server
    Start(StartArguments),
    /// SIGKILL one server: the postmaster and all its children at once
    Kill(NodeArguments),
    /// SIGSTOP one server: it holds its connections and answers nothing
    Pause(NodeArguments),
    /// SIGCONT one paused server
    Resume(NodeArguments),
}

/// Where a development cluster lives.
#[derive(Args)]
pub struct DirArguments {
    /// The directory of the cluster
    #[arg(long, env = "SHARDMAN_DEV_DIR", value_name = "DIR")]
    pub dir: PathBuf,
}

/// How long to wait.
#[derive(Args)]
pub struct WaitArguments {
    /// Seconds to wait before giving up with an error
    #[arg(long, default_value = "120", value_name = "SECONDS", value_parser = seconds)]
    pub timeout: Duration,
}

/// `dev up`.
#[derive(Args)]
pub struct UpArguments {
    #[command(flatten)]
    pub dir: DirArguments,
    /// Number of nodes of a new cluster [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub nodes: Option<u16>,
    /// Node K listens on 127.0.0.1 port P+K-1 [default: 15501]
    #[arg(long, value_name = "P", value_parser = clap::value_parser!(u16).range(1024..))]
    pub base_port: Option<u16>,
    /// Another setting for postgresql.conf of every node; may be repeated
    #[arg(long = "config", value_name = "KEY=VALUE", value_parser = key_value)]
    pub config: Vec<(String, String)>,
    /// Do not wait for the disk: fast, and only for tests
    #[arg(long)]
    pub no_fsync: bool,
    /// Keep what initdb makes in this directory, and copy it for the next server on the same port; only for tests
    #[arg(long, value_name = "DIR", requires = "no_fsync")]
    pub initdb_cache: Option<PathBuf>,
    /// Nodes reach each other at this address, not at 127.0.0.1: for a proxy
    /// that listens there on the nodes' ports
    #[arg(long, value_name = "ADDRESS", conflicts_with = "plain")]
    pub peer_host: Option<String>,
    /// Servers without the extension, each for itself: to compare with
    #[arg(long)]
    pub plain: bool,
    /// Where initdb, pg_ctl and postgres are [default: what pg_config says]
    #[arg(long, env = "SHARDMAN_PG_BINDIR", value_name = "DIR")]
    pub pg_bindir: Option<PathBuf>,
    #[command(flatten)]
    pub wait: WaitArguments,
}

/// `dev add`.
#[derive(Args)]
pub struct AddArguments {
    #[command(flatten)]
    pub dir: DirArguments,
    #[command(flatten)]
    pub wait: WaitArguments,
}

/// `dev down`.
#[derive(Args)]
pub struct DownArguments {
    #[command(flatten)]
    pub dir: DirArguments,
    /// How PostgreSQL shuts down
    #[arg(long, value_enum, default_value = "fast")]
    pub mode: StopMode,
    #[command(flatten)]
    pub wait: WaitArguments,
}

/// One node of a development cluster.
#[derive(Args)]
pub struct NodeArguments {
    #[command(flatten)]
    pub dir: DirArguments,
    /// The node: 1 is the first
    #[arg(long, value_name = "K")]
    pub node: u16,
}

/// `dev stop`.
#[derive(Args)]
pub struct StopArguments {
    #[command(flatten)]
    pub node: NodeArguments,
    /// How PostgreSQL shuts down
    #[arg(long, value_enum, default_value = "fast")]
    pub mode: StopMode,
    #[command(flatten)]
    pub wait: WaitArguments,
}

/// `dev start`.
#[derive(Args)]
pub struct StartArguments {
    #[command(flatten)]
    pub node: NodeArguments,
    #[command(flatten)]
    pub wait: WaitArguments,
}

/// PostgreSQL's shutdown modes.
#[derive(Clone, Copy, ValueEnum)]
pub enum StopMode {
    /// Wait for clients to leave
    Smart,
    /// Disconnect clients, then a checkpoint
    Fast,
    /// No checkpoint: recovery at the next start
    Immediate,
}

impl StopMode {
    /// The word that `pg_ctl --mode` knows.
    pub fn word(self) -> &'static str {
        match self {
            Self::Smart => "smart",
            Self::Fast => "fast",
            Self::Immediate => "immediate",
        }
    }
}

fn seconds(text: &str) -> Result<Duration, String> {
    match text.parse::<u32>() {
        Ok(0) | Err(_) => Err("a whole number of seconds, at least 1, is expected".to_owned()),
        Ok(seconds) => Ok(Duration::from_secs(u64::from(seconds))),
    }
}

/// Validates a host name, which is used unquoted in connection strings and certificates.
fn host(text: &str) -> Result<String, String> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || "._-:".contains(c);
    match !text.is_empty() && text.chars().all(is_part) {
        true => Ok(text.to_owned()),
        false => Err("a host name or an address is expected".to_owned()),
    }
}

fn network(text: &str) -> Result<String, String> {
    let (address, bits) = text.split_once('/').ok_or("ADDRESS/BITS is expected")?;
    let is_valid = match address.parse() {
        Ok(IpAddr::V4(_)) => bits.parse::<u8>().is_ok_and(|bits| bits <= 32),
        Ok(IpAddr::V6(_)) => bits.parse::<u8>().is_ok_and(|bits| bits <= 128),
        Err(_) => false,
    };
    if is_valid { Ok(text.to_owned()) } else { Err("ADDRESS/BITS is expected".to_owned()) }
}

fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("KEY=VALUE is expected")?;
    let key = key.trim();
    let is_name = key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '.');
    if key.is_empty() || !is_name {
        return Err(format!("\"{key}\" is no name of a setting"));
    }
    Ok((key.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn arguments_are_consistent() {
        Arguments::command().debug_assert();
    }

    /// A line of `flags.txt` is a command and one of its options.
    #[test]
    fn whatever_a_release_took_is_still_taken() {
        let released = concat!(env!("CARGO_MANIFEST_DIR"), "/../../regress/released");
        let mut lines = 0;
        for entry in std::fs::read_dir(released).unwrap() {
            let Ok(flags) = std::fs::read_to_string(entry.unwrap().path().join("flags.txt")) else {
                continue;
            };
            for line in flags.lines() {
                let (path, flag) = line.split_once(" --").unwrap();
                let mut command = Arguments::command();
                command.build();
                for word in path.split_whitespace().skip(1) {
                    command = command.find_subcommand(word).expect(line).clone();
                }
                let is_taken = command.get_arguments().any(|it| it.get_long() == Some(flag));
                assert!(is_taken, "{line}");
                lines += 1;
            }
        }
        assert!(lines > 0);
    }

    #[test]
    fn a_node_that_is_named_counts_more_than_the_environment() {
        for (written, expected) in [
            (&["here"][..], "here"),
            (&["--connstr", "there"][..], "there"),
            (&[][..], "elsewhere"),
        ] {
            let arguments = [&["shardmanctl", "status"], written].concat();
            let parsed = Arguments::try_parse_from(arguments).unwrap();
            let Command::Status(target) = parsed.command else { panic!("another command") };
            let connstr = target.connstr_beside(Some("elsewhere".to_owned()));
            assert_eq!(connstr.unwrap(), expected);
            assert!(written.is_empty() == target.connstr_beside(None).is_err());
        }
        assert!(
            Arguments::try_parse_from(["shardmanctl", "status", "a", "--connstr", "b"]).is_err()
        );
    }

    #[test]
    fn setting_is_split_at_the_first_equals_sign() {
        let split = key_value("search_path=a=b").unwrap();
        assert_eq!(split, ("search_path".to_owned(), "a=b".to_owned()));
        assert!(key_value("no sign").is_err());
        assert!(key_value("bad name=1").is_err());
    }
}
