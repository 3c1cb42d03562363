//! Runs pg_dump on the node that was named, with the dump's snapshot.

use std::io::{self, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};
use cluster::conninfo::quoted;
use cluster::environment;
use cluster::identifier::quote_identifier;

use super::snapshot::{LOCK_TIMEOUT, Snapshot};
use crate::binaries::Binaries;
use crate::connect;

/// pg_dump only imports the snapshot, which has been checked against the logs of tables already.
const IMPORTING: &str = "-c shardman.global_snapshot=off -c shardman.consistency_model=optimistic";

/// pg_dump for the sections of one dump.
pub struct PgDump<'a> {
    pub binaries: &'a Binaries,
    pub snapshot: &'a Snapshot<'a>,
    /// Qualified names of relations that are left out.
    pub excluded: &'a [String],
}

impl PgDump<'_> {
    /// Returns the text of a section that has no rows.
    pub fn text(&self, section: &str) -> anyhow::Result<String> {
        let mut text = Vec::new();
        self.write(section, &mut text)?;
        String::from_utf8(text).context("pg_dump's output is not UTF-8")
    }

    /// Streams a section to `out`.
    pub fn write(&self, section: &str, out: &mut dyn Write) -> anyhow::Result<()> {
        let mut command = self.command();
        command.args(["--section", section]).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.spawn().context("could not run pg_dump")?;
        let copied = child.stdout.take().map_or(Ok(0), |mut printed| io::copy(&mut printed, out));
        // The pipe is closed, so pg_dump exits whether or not the copy succeeded.
        let status = child.wait().context("pg_dump was lost")?;
        copied.context("could not write the dump")?;
        if !status.success() {
            bail!("pg_dump ended with {status}");
        }
        Ok(())
    }

    fn command(&self) -> Command {
        let Snapshot { session, id, scope } = self.snapshot;
        let config = &session.config;
        let fixed = environment::libpq_options(environment::OLDEST_MAJOR);
        let options = format!("{} {fixed} {IMPORTING}", config.get_options().unwrap_or(""));
        let conninfo = format!("{} options={}", connect::conninfo(config), quoted(&options));
        let mut command = Command::new(self.binaries.program("pg_dump"));
        command.env_remove("PGTZ").env_remove("PGDATESTYLE").env("PGCLIENTENCODING", "UTF8");
        // Keep the password out of the arguments, which other users of this machine can see.
        if let Some(password) = config.get_password() {
            command.env("PGPASSWORD", &*String::from_utf8_lossy(password));
        }
        command.args(["--dbname", &conninfo, "--no-password", "--no-publications"]);
        command.args(["--snapshot", id]);
        command.arg(format!("--lock-wait-timeout={}", LOCK_TIMEOUT.as_millis()));
        // These options take patterns, in which a quoted name matches nothing but itself.
        for schema in &scope.own_schemas {
            command.args(["--exclude-schema", &quote_identifier(schema)]);
        }
        command.args(scope.only.iter().flat_map(|table| ["--table", table]));
        command.args(self.excluded.iter().flat_map(|table| ["--exclude-table", table]));
        command
    }
}
