//! `shardmanctl sql`: statements one after the other, also those that PostgreSQL cannot parse and
//! `shardman.execute()` takes as a text.

use std::io::{self, BufRead, IsTerminal, Read, Write};

use anyhow::{Context, bail};
use cluster::coming_from::servers;
use cluster::sql_text::{Piece, first_statement, literal, pieces};
use serde::Serialize;
use tokio::runtime::Runtime;
use tokio_postgres::{Client, SimpleQueryMessage};

use crate::cli::SqlArguments;
use crate::connect;
use crate::output::{Output, table};

/// What a statement returned.
#[derive(Debug, Default, Serialize)]
struct Answer {
    columns: Vec<String>,
    rows: Vec<Vec<Option<String>>>,
    /// The number of rows that the statement changed, if it returned none.
    changed: u64,
}

/// Runs the given command or file, or else the statements that the user types.
pub fn run(arguments: &SqlArguments, output: Output) -> anyhow::Result<()> {
    let script = match (&arguments.command, &arguments.file) {
        (Some(command), _) => Some(command.clone()),
        (None, Some(path)) => Some(
            std::fs::read_to_string(path)
                .with_context(|| format!("could not read {}", path.display()))?,
        ),
        (None, None) if io::stdin().is_terminal() => None,
        (None, None) => {
            let mut text = String::new();
            io::stdin().read_to_string(&mut text).context("could not read standard input")?;
            Some(text)
        }
    };
    let runtime = connect::runtime()?;
    let target = &arguments.target;
    let client = runtime.block_on(async {
        let client = connect::open_as_configured(&target.config()?, target.connect_timeout).await?;
        // Make the server cancel a running statement when this program exits.
        client.batch_execute("SET client_connection_check_interval = '2s'").await?;
        anyhow::Ok(client)
    })?;
    let session = Session { runtime, client, output };
    match script {
        Some(script) => session.run_script(&script),
        None => session.converse(),
    }
}

struct Session {
    runtime: Runtime,
    client: Client,
    output: Output,
}

impl Session {
    fn run_script(&self, script: &str) -> anyhow::Result<()> {
        let mut answers = Vec::new();
        let mut rest = script;
        while !is_blank(rest) {
            // The last statement needs no semicolon.
            let (statement, after) = first_statement(rest).unwrap_or((rest, ""));
            rest = after;
            if is_blank(statement) {
                continue;
            }
            let found = self.run_statement(statement)?;
            if self.output.is_json {
                answers.extend(found);
            } else {
                self.show(&found)?;
            }
        }
        if self.output.is_json { self.output.print(&answers, |_| String::new()) } else { Ok(()) }
    }

    /// Reads and runs statements until the end of the input, or `\q`.
    fn converse(&self) -> anyhow::Result<()> {
        let mut text = String::new();
        let mut lines = io::stdin().lock().lines();
        loop {
            eprint!("{}", if is_blank(&text) { "shardman=> " } else { "shardman-> " });
            io::stderr().flush()?;
            let Some(line) = lines.next() else {
                eprintln!();
                return Ok(());
            };
            let line = line.context("could not read standard input")?;
            if is_blank(&text) && line.trim_start().starts_with('\\') {
                if line.trim() == "\\q" {
                    return Ok(());
                }
                eprintln!("Commands like this one are psql's. \\q ends shardmanctl sql.");
                continue;
            }
            text.push_str(&line);
            text.push('\n');
            while let Some((statement, rest)) = first_statement(&text) {
                let answered = match is_blank(statement) {
                    true => Ok(()),
                    false => self.run_statement(statement).and_then(|found| self.show(&found)),
                };
                if let Err(error) = answered {
                    eprintln!("{error:#}");
                    if self.client.is_closed() {
                        bail!("the session with the server is lost");
                    }
                }
                text = rest.trim_start().to_owned();
            }
        }
    }

    fn run_statement(&self, statement: &str) -> anyhow::Result<Vec<Answer>> {
        if copies_here(statement) {
            bail!("COPY from or to the client is not possible here: use psql");
        }
        let translated = servers::is_one(statement)
            .then(|| format!("SELECT * FROM shardman.execute({})", literal(statement.trim())));
        let sql = translated.as_deref().unwrap_or(statement);
        let messages = self
            .runtime
            .block_on(self.client.simple_query(sql))
            .map_err(|error| anyhow::anyhow!("ERROR: {}", connect::describe(&error)))?;
        Ok(answers(messages))
    }

    fn show(&self, answers: &[Answer]) -> anyhow::Result<()> {
        answers.iter().try_for_each(|answer| self.output.print(answer, as_text))
    }
}

fn answers(messages: Vec<SimpleQueryMessage>) -> Vec<Answer> {
    let mut answers = Vec::new();
    let mut answer = Answer::default();
    for message in messages {
        match message {
            SimpleQueryMessage::RowDescription(columns) => {
                answer.columns = columns.iter().map(|column| column.name().to_owned()).collect();
            }
            SimpleQueryMessage::Row(row) => {
                answer.rows.push((0..row.len()).map(|at| row.get(at).map(str::to_owned)).collect());
            }
            SimpleQueryMessage::CommandComplete(count) => {
                answer.changed = if answer.columns.is_empty() { count } else { 0 };
                answers.push(std::mem::take(&mut answer));
            }
            _ => {}
        }
    }
    answers
}

fn as_text(answer: &Answer) -> String {
    let count = |count: usize| format!("({count} row{})", if count == 1 { "" } else { "s" });
    if answer.columns.is_empty() {
        return if answer.changed == 0 { "done".into() } else { count(answer.changed as usize) };
    }
    let header: Vec<_> = answer.columns.iter().map(String::as_str).collect();
    let mut table = table(&header);
    for row in &answer.rows {
        table.add_row(row.iter().map(|value| value.as_deref().unwrap_or_default()));
    }
    format!("{}\n{}", table.to_string().trim_end(), count(answer.rows.len()))
}

/// Whether `text` has nothing but white space and comments.
fn is_blank(text: &str) -> bool {
    pieces(text).next().is_none()
}

/// Whether a statement is COPY with rows that come from the client or go there.
fn copies_here(statement: &str) -> bool {
    let mut found = pieces(statement).map(|(_, piece)| piece);
    found.next().is_some_and(|piece: Piece<'_>| piece.is("copy"))
        && found.any(|piece| piece.is("stdin") || piece.is("stdout"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_is_told_by_its_other_end() {
        assert!(copies_here("/* */ COPY t FROM stdin"));
        assert!(copies_here("copy (SELECT 1) TO STDOUT WITH (FORMAT csv)"));
        assert!(!copies_here("COPY t FROM '/stdin'"));
        assert!(!copies_here("SELECT stdin FROM t"));
    }

    #[test]
    fn answers_are_counted() {
        let one =
            Answer { columns: vec!["a".into()], rows: vec![vec![Some("1".into())]], changed: 0 };
        assert!(as_text(&one).ends_with("(1 row)"));
        assert_eq!(as_text(&Answer { changed: 3, ..Answer::default() }), "(3 rows)");
        assert_eq!(as_text(&Answer::default()), "done");
    }
}
