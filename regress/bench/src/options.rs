//! The command line.

use std::path::PathBuf;

use clap::Parser;

use crate::run::Length;
use crate::subjects::Subject;
use crate::system::Kind;

/// Variants of other workloads, which run only on request to keep the run short.
const VARIANTS: &[&str] = &[
    "select",
    "upsert_remote",
    "insert_serial",
    "update_local",
    "replicated_spread",
    "select_local_1",
    "update_remote_1",
    "insert_remote_1",
    "update_local_1",
    "four_statements_1",
];

/// The workloads that stock runs without `--all`.
const WITH_STOCK: &[&str] = &[
    "select_remote",
    "select_local",
    "update_remote",
    "transfer_two",
    "replicated_update",
    "replicated_spread",
    "scan",
    "count",
    "aggregate",
    "order_limit",
    "insert_10k",
];

/// Measures shardman against stock postgres_fdw and plain PostgreSQL.
///
/// Starts three systems side by side on this machine, loads the same data into
/// each, runs the workloads interleaved and then each of the commands below,
/// and writes the page about performance. A part that fails is marked there.
/// Nothing is asserted. Needs shardmanctl (SHARDMANCTL, beside this program, or
/// on PATH) and PostgreSQL with the extension installed (SHARDMAN_PG_BINDIR, or
/// what pg_config says).
#[derive(Parser)]
#[command(name = "bench", args_conflicts_with_subcommands = true)]
pub struct Options {
    /// One subject alone
    #[command(subcommand)]
    pub subject: Option<Subject>,
    /// Also the variants of workloads, and stock wherever it can run (its COPY is a tenth, scaled)
    #[arg(long)]
    pub all: bool,
    /// Do not start the servers with postgres_fdw, and count no round trips
    #[arg(long)]
    pub no_stock: bool,
    /// Rows of accounts; events has twice as many [default: 200000, with --quick 24000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(24_000..=10_000_000))]
    pub rows: Option<i64>,
    /// Seconds after which a subject is given up; 0 for never
    #[arg(long, value_name = "S", default_value_t = 150)]
    pub timeout: u32,
    /// The workloads at their smallest size, to try them out
    #[arg(long)]
    pub quick: bool,
    /// Only these workloads and subjects; see --list
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub only: Vec<String>,
    /// How often each workload runs on each system [default: 2, with --quick 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub repetitions: Option<u32>,
    /// Seconds of one pgbench run [default: 5, with --quick 1]
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u32).range(1..))]
    pub seconds: Option<u32>,
    /// Instead of that, transactions of one pgbench run, all clients together: for a busy machine
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub transactions: Option<u32>,
    /// Where the report goes [default: docs/performance.md, with --quick or --only nowhere]
    #[arg(long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Where to make a directory for the servers' data [default: the temporary directory]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Where to make a directory for the servers' WAL; should be on tmpfs
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    pub wal_dir: PathBuf,
    /// The first of seven consecutive ports
    #[arg(long, value_name = "PORT", default_value_t = 7700)]
    pub base_port: u16,
    /// Print the names of the workloads and end
    #[arg(long)]
    pub list: bool,
}

impl Options {
    /// Rows of the accounts and kv tables, before rounding to whole partitions.
    pub fn accounts(&self) -> i64 {
        self.rows.unwrap_or(if self.quick { 24_000 } else { 200_000 })
    }

    /// Rows of the events table and of the COPY.
    pub fn events(&self) -> i64 {
        2 * self.accounts()
    }

    /// Repetitions of each workload.
    pub fn repetitions(&self) -> u32 {
        self.repetitions.unwrap_or(if self.quick { 1 } else { 2 })
    }

    /// Of one pgbench run.
    pub fn length(&self) -> Length {
        let seconds = self.seconds.unwrap_or(if self.quick { 1 } else { 5 });
        Length { seconds, transactions: self.transactions }
    }

    /// Whether the command line asks for the workload `name`.
    pub fn is_wanted(&self, name: &str) -> bool {
        if self.no_stock && name == "wire" {
            false
        } else if self.only.is_empty() {
            self.all || !VARIANTS.contains(&name)
        } else {
            self.only.iter().any(|only| only == name)
        }
    }

    /// Where the report goes besides standard output.
    pub fn output(&self) -> Option<PathBuf> {
        let is_whole = !self.quick && self.only.is_empty();
        self.output.clone().or_else(|| is_whole.then(|| PathBuf::from("docs/performance.md")))
    }

    /// Whether the command line asks for the workload `name` on a system.
    pub fn is_wanted_on(&self, name: &str, kind: Kind) -> bool {
        kind != Kind::Stock || (!self.no_stock && (self.all || WITH_STOCK.contains(&name)))
    }
}
