//! `shardmanctl dump`: the database as SQL, for one plain PostgreSQL or for a
//! new cluster.
//!
//! pg_dump writes the schema of one node, without what is the cluster's own; of
//! sharded tables it writes the parents, which `rewrite` turns into plain tables
//! or into sharded ones; replicated tables it takes for ordinary ones. Rows of sharded
//! tables are read by psql, all in one transaction.

mod plan;
mod rewrite;
mod unique;

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

use crate::binaries::Binaries;
use crate::cli::DumpArguments;
use crate::connect;
use crate::inspect::Member;
use crate::output::Output;
use crate::progress::{Progress, Unit};
use plan::Plan;
use rewrite::{Target, rewrite};

/// Schemas that CREATE EXTENSION or managed DDL makes.
const OWN_SCHEMAS: [&str; 4] = ["shardman", "shardman_data", "shardman_remote", "shardman_unique"];

/// Writes the dump.
pub fn dump(arguments: &DumpArguments, output: Output) -> anyhow::Result<()> {
    let target = &arguments.target;
    let config = target.config()?;
    let connstr = &connect::conninfo(&config);
    // Not in the arguments, which others on this machine may see.
    let password = config.get_password().map(|it| String::from_utf8_lossy(it).into_owned());
    let (plan, expected) = connect::runtime()?.block_on(async {
        let member = Member::open(config, target.connect_timeout).await?;
        let plan = Plan::read(&member, &arguments.tables).await?;
        let expected = plan.estimate_rows(&member).await?;
        anyhow::Ok((plan, expected))
    })?;
    let binaries = Binaries::find(arguments.pg_bindir.as_deref())?;
    let programs = Programs { binaries, connstr, password, only: &plan.only };
    let mut out: Box<dyn Write> = match &arguments.file {
        Some(path) => Box::new(
            File::create(path).with_context(|| format!("could not write {}", path.display()))?,
        ),
        None => Box::new(io::stdout()),
    };
    let kind = if arguments.plain { Target::Plain } else { Target::Cluster };
    out.write_all(b"SET client_min_messages = warning;\n")?;
    if kind == Target::Cluster {
        out.write_all(b"SET shardman.broadcast_ddl = on;\n")?;
        out.write_all(plan.logs().as_bytes())?;
    }
    let pre = programs.schema("pre-data")?;
    out.write_all(rewrite(&pre, &plan, kind).as_bytes())?;
    // Where the dump itself is on the screen, nothing is to come between.
    let is_on_screen = arguments.file.is_none() && io::stdout().is_terminal();
    let progress =
        (!is_on_screen).then(|| Progress::begin("dumping".into(), 1, Unit::Lines, output));
    let mut rows = Counting { out: &mut out, lines: 0, expected, progress };
    programs.pg_dump("data", &mut rows)?;
    programs.psql(&plan.rows_script(), &mut rows)?;
    programs.psql(&plan.positions(), &mut rows)?;
    drop(rows);
    let post = programs.schema("post-data")?;
    out.write_all(rewrite(&post, &plan, kind).as_bytes())?;
    if kind == Target::Cluster {
        out.write_all(plan.distributed_schemas().as_bytes())?;
    }
    out.flush().context("could not write the dump")
}

struct Programs<'a> {
    binaries: Binaries,
    connstr: &'a str,
    password: Option<String>,
    /// Quoted names, which are patterns that match nothing else.
    only: &'a [String],
}

impl Programs<'_> {
    fn schema(&self, section: &str) -> anyhow::Result<String> {
        let mut schema = Vec::new();
        self.pg_dump(section, &mut schema)?;
        let schema = String::from_utf8(schema).context("the dump is not UTF-8")?;
        Ok(unique::without_triggers(&schema))
    }

    fn pg_dump(&self, section: &str, out: &mut dyn Write) -> anyhow::Result<()> {
        let section = format!("--section={section}");
        let mut arguments = vec!["--dbname", self.connstr, &section, "--no-publications"];
        arguments.extend(OWN_SCHEMAS.iter().flat_map(|schema| ["--exclude-schema", *schema]));
        arguments.extend(self.only.iter().flat_map(|table| ["--table", table.as_str()]));
        self.run("pg_dump", &arguments, "", out)
    }

    /// What a script prints.
    fn psql(&self, script: &str, out: &mut dyn Write) -> anyhow::Result<()> {
        let arguments = ["--dbname", self.connstr, "-XAtq", "-v", "ON_ERROR_STOP=1", "-f", "-"];
        self.run("psql", &arguments, script, out)
    }

    fn run(
        &self,
        program: &str,
        arguments: &[&str],
        input: &str,
        out: &mut dyn Write,
    ) -> anyhow::Result<()> {
        let mut command = Command::new(self.binaries.program(program));
        command.args(arguments).env("PGCLIENTENCODING", "UTF8");
        if let Some(password) = &self.password {
            command.env("PGPASSWORD", password);
        }
        pass_on(command, program, input, out)
    }
}

/// What is written of rows, as text: each has a line.
struct Counting<'a> {
    out: &'a mut dyn Write,
    lines: u64,
    expected: u64,
    progress: Option<Progress>,
}

impl Write for Counting<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.lines += bytes[..written].iter().filter(|byte| **byte == b'\n').count() as u64;
        if let Some(progress) = &self.progress {
            progress.set(0, self.lines, self.expected);
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Runs a program; what it prints goes on to `out` as it comes.
fn pass_on(
    mut command: Command,
    shown: &str,
    input: &str,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .with_context(|| format!("could not run {shown}"))?;
    // Small enough for the pipe, and dropped, so that the program sees its end.
    if let Some(mut stdin) = child.stdin.take() {
        let input = input.to_owned();
        std::thread::spawn(move || stdin.write_all(input.as_bytes()).ok());
    }
    let copied = child.stdout.take().map_or(Ok(0), |mut printed| io::copy(&mut printed, out));
    // The pipe is closed: the program ends, whatever became of the copy.
    let status = child.wait().with_context(|| format!("{shown} was lost"))?;
    copied.context("could not write the dump")?;
    if !status.success() {
        bail!("{shown} ended with {status}");
    }
    Ok(())
}
