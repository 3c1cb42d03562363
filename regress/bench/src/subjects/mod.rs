//! Benchmarks that start their own servers and print a table in Markdown.

mod connections;
mod features;
mod keys;
mod moves;
mod replicas;
mod row_logs;
mod scale;
mod schema;
mod triggers;

/// One of these benchmarks, with its options.
#[derive(clap::Subcommand)]
pub enum Subject {
    Connections(connections::Options),
    /// Measures a cluster with TLS between its nodes beside one without
    Encryption(features::Options),
    Keys(keys::Options),
    Moves(moves::Options),
    Replicas(replicas::Options),
    RowLogs(row_logs::Options),
    Scale(scale::Options),
    Schema(schema::Options),
    /// Measures a SELECT over all nodes with and without a global snapshot
    Snapshots(features::Options),
    Triggers(triggers::Options),
}

impl Subject {
    /// Measures, and prints each row as soon as it is known.
    pub fn run(&self) -> anyhow::Result<()> {
        match self {
            Self::Connections(options) => connections::run(options),
            Self::Encryption(options) => features::encryption(options),
            Self::Keys(options) => keys::run(options),
            Self::Moves(options) => moves::run(options),
            Self::Replicas(options) => replicas::run(options),
            Self::RowLogs(options) => row_logs::run(options),
            Self::Scale(options) => scale::run(options),
            Self::Schema(options) => schema::run(options),
            Self::Snapshots(options) => features::snapshots(options),
            Self::Triggers(options) => triggers::run(options),
        }
    }
}
