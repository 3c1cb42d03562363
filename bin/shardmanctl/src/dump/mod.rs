//! `shardmanctl dump`: the database at one instant as SQL, for one plain PostgreSQL or for a
//! new cluster.
//!
//! One transaction takes a snapshot of the cluster and locks the tables (`snapshot`). With that
//! snapshot pg_dump writes the schema of one node, without what is the cluster's own, and the rows
//! of ordinary and replicated tables. Of sharded tables it writes the parents, which `rewrite` turns
//! into plain tables or into sharded ones; their rows come from the transaction itself, as do those of tables with a log.

mod pg_dump;
mod plan;
mod rewrite;
mod scope;
mod snapshot;
mod statements;
mod unique;

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::Path;

use anyhow::Context;

use crate::binaries::Binaries;
use crate::cli::DumpArguments;
use crate::connect;
use crate::inspect::Member;
use crate::output::Output;
use crate::progress::{Progress, Unit};
use pg_dump::PgDump;
use plan::Plan;
use rewrite::{Schema, Target, rewrite};
use scope::Scope;
use snapshot::Snapshot;

/// The settings that give the dump's text its meaning, beyond those that pg_dump writes. The
/// encoding comes first, since names of logs precede pg_dump's output.
const PREAMBLE: &str = "\
SET client_encoding = 'UTF8';
SET client_min_messages = warning;
SET lc_monetary = 'C';
SET array_nulls = on;
";

/// The size limit for the text of one COPY into a table with a log. A log accepts 16 MB per transaction, and a narrow
/// row with its keys is many times as large there as its text.
const LOGGED_BYTES: usize = 256 * 1024;

/// Writes the dump.
pub fn dump(arguments: &DumpArguments, output: Output) -> anyhow::Result<()> {
    let config = arguments.target.config()?;
    connect::runtime()?.block_on(async {
        let session = Member::open(config.clone(), arguments.target.connect_timeout).await?;
        let observer = Member::open(config, arguments.target.connect_timeout).await?;
        let named = observer.find_tables(&arguments.tables).await?;
        let binaries = Binaries::find(arguments.pg_bindir.as_deref())?;
        let scope = Scope::read(&observer, &named).await?;
        let expected = plan::estimate_rows(&observer, &scope).await?;
        let snapshot = Snapshot::take(&session, &observer, &named).await?;
        let target = if arguments.plain { Target::Plain } else { Target::Cluster };
        let dump = Dump::prepare(&binaries, snapshot, target).await?;
        // Progress reports must not be mixed into a dump that goes to the terminal.
        let is_on_screen = arguments.file.is_none() && io::stdout().is_terminal();
        let progress =
            (!is_on_screen).then(|| Progress::begin("dumping".into(), 1, Unit::Lines, output));
        let progress = progress.map(|progress| (progress, expected));
        match &arguments.file {
            Some(path) => dump.write_file(path, progress).await,
            None => dump.write(&mut io::stdout(), progress).await,
        }
    })
}

/// A dump of which everything but the rows has been read.
struct Dump<'a> {
    binaries: &'a Binaries,
    snapshot: Snapshot<'a>,
    target: Target,
    plan: Plan,
    schema: Schema,
    sequence_positions: String,
}

impl<'a> Dump<'a> {
    async fn prepare(
        binaries: &'a Binaries,
        snapshot: Snapshot<'a>,
        target: Target,
    ) -> anyhow::Result<Self> {
        let Snapshot { session, scope, .. } = &snapshot;
        let plan = Plan::read(session, scope).await?;
        let sequence_positions = plan::sequence_positions(session, scope).await?;
        let excluded = if target == Target::Plain { plan.catalog_views.as_slice() } else { &[] };
        let pg_dump = PgDump { binaries, snapshot: &snapshot, excluded };
        let schema = Schema {
            before_rows: pg_dump.text("pre-data")?,
            after_rows: pg_dump.text("post-data")?,
        };
        let schema = rewrite(&schema, &plan, target)?;
        Ok(Dump { binaries, snapshot, target, plan, schema, sequence_positions })
    }

    /// Writes the dump to a file and flushes it. A failure leaves the file empty, because psql would load a partial
    /// dump without an error.
    async fn write_file(
        self,
        path: &Path,
        progress: Option<(Progress, u64)>,
    ) -> anyhow::Result<()> {
        let unwritable = || format!("could not write {}", path.display());
        let mut file = File::create(path).with_context(unwritable)?;
        let is_regular = file.metadata().with_context(unwritable)?.is_file();
        match self.write(&mut file, progress).await {
            Ok(()) if is_regular => file.sync_all().with_context(unwritable),
            Err(error) if is_regular => Err(match file.set_len(0) {
                Ok(()) => error,
                Err(why) => error.context(format!("{} is incomplete ({why})", path.display())),
            }),
            written => written,
        }
    }

    async fn write(
        self,
        out: &mut dyn Write,
        progress: Option<(Progress, u64)>,
    ) -> anyhow::Result<()> {
        let mut out = BufWriter::new(out);
        let (before, after) = match self.target {
            Target::Plain => (String::new(), String::new()),
            Target::Cluster => (
                format!("SET shardman.broadcast_ddl = on;\n{}", self.plan.logs()),
                self.plan.distributed_schemas(),
            ),
        };
        // Our rows go behind the first statement of a section of pg_dump, where its `\restrict`
        // keeps psql from running commands that rows might spell.
        let after_rows = &self.schema.after_rows;
        let first = statements::statements(after_rows)?.first().map_or(0, |it| it.end());
        let (opening, keys) = after_rows.split_at(first);

        write_texts(&mut out, &[PREAMBLE, &before, &self.schema.before_rows])?;
        let mut rows = Counting { out: &mut out, lines: 0, progress };
        let logged: Vec<_> = self.plan.logged_tables().map(|(name, _)| name.to_owned()).collect();
        PgDump { binaries: self.binaries, snapshot: &self.snapshot, excluded: &logged }
            .write("data", &mut rows)?;
        write_texts(&mut rows, &[opening, "\n"])?;
        for table in &self.plan.tables {
            self.snapshot.copy(&table.name, &table.stored_columns, usize::MAX, &mut rows).await?;
        }
        for (name, columns) in self.plan.logged_tables() {
            self.snapshot.copy(name, columns, LOGGED_BYTES, &mut rows).await?;
        }
        drop(rows);
        self.snapshot.release().await?;
        write_texts(&mut out, &[&self.sequence_positions, keys, &after])?;
        out.flush().context("could not write the dump")
    }
}

fn write_texts(out: &mut dyn Write, texts: &[&str]) -> anyhow::Result<()> {
    let written = texts.iter().try_for_each(|text| out.write_all(text.as_bytes()));
    written.context("could not write the dump")
}

/// Counts the rows that are written, each of which is a line.
struct Counting<'a> {
    out: &'a mut dyn Write,
    lines: u64,
    /// The progress display, and the expected number of rows.
    progress: Option<(Progress, u64)>,
}

impl Write for Counting<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.lines += bytes[..written].iter().filter(|byte| **byte == b'\n').count() as u64;
        if let Some((progress, expected)) = &self.progress {
            progress.set(0, self.lines, *expected);
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
