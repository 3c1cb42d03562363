//! `shardmanctl rebalance` and `shardmanctl nodes drain`: submitting the job and showing the progress of its moves.

use std::time::Duration;

use anyhow::bail;
use cluster::sql_text::literal;
use serde::Serialize;
use tokio_postgres::Row;

use crate::cli::{DrainArguments, RebalanceArguments};
use crate::connect;
use crate::exit::Refused;
use crate::inspect::{Member, open};
use crate::output::{Output, table};
use crate::progress::{Progress, Unit};

/// The interval at which the moves are polled.
const PERIOD: Duration = Duration::from_secs(1);

/// A move that the job would make.
#[derive(Serialize)]
struct PlannedMove {
    part_name: String,
    source: i32,
    destination: i32,
    bytes: i64,
    reason: String,
}

/// The status of a job that has ended or has just been submitted.
#[derive(Serialize)]
struct JobState {
    job: i64,
    status: String,
    message: String,
}

/// `shardmanctl rebalance`.
pub fn rebalance(arguments: &RebalanceArguments, output: Output) -> anyhow::Result<()> {
    let by = if arguments.by_size { "'size'" } else { "'count'" };
    connect::runtime()?.block_on(async {
        let member = open(&arguments.target).await?;
        let table = match &arguments.table {
            // If no table has this name, the server reports the error.
            Some(name) => literal(member.find_table(name).await?.as_ref().unwrap_or(name)),
            None => "NULL".to_owned(),
        };
        if arguments.dry_run {
            return show_plan(&member, &table, by, output).await;
        }
        let statement = format!("SELECT shardman.rebalance({table}, {by})");
        let job = member.one(&statement).await?.try_get(0)?;
        begun(&member, job, arguments.watch, output).await
    })
}

/// `shardmanctl nodes drain`.
pub fn drain(arguments: &DrainArguments, output: Output) -> anyhow::Result<()> {
    connect::runtime()?.block_on(async {
        let member = open(&arguments.target).await?;
        let statement = format!("SELECT shardman.drain_node({})", arguments.id);
        let job = member.one(&statement).await?.try_get(0)?;
        begun(&member, job, arguments.watch, output).await
    })
}

async fn show_plan(member: &Member, of: &str, by: &str, output: Output) -> anyhow::Result<()> {
    let mut moves = Vec::new();
    let statement = format!(
        "SELECT part_name, source, destination, bytes, reason FROM shardman.rebalance_plan({of}, {by})"
    );
    for row in member.rows(&statement).await? {
        moves.push(PlannedMove {
            part_name: row.try_get(0)?,
            source: row.try_get(1)?,
            destination: row.try_get(2)?,
            bytes: row.try_get(3)?,
            reason: row.try_get(4)?,
        });
    }
    output.print(&moves, |moves| {
        if moves.is_empty() {
            return "nothing to move".to_owned();
        }
        let mut rows = table(&["partition", "from", "to", "bytes", "reason"]);
        for one in moves {
            rows.add_row([
                one.part_name.clone(),
                one.source.to_string(),
                one.destination.to_string(),
                one.bytes.to_string(),
                one.reason.clone(),
            ]);
        }
        rows.to_string()
    })
}

async fn begun(member: &Member, job: i64, watch: bool, output: Output) -> anyhow::Result<()> {
    let mut state = state_of(member, job).await?;
    let shown = watch.then(|| Progress::begin(format!("job {job}"), 1, Unit::Bytes, output));
    while let Some(progress) = &shown
        && ["waiting", "in progress"].contains(&state.status.as_str())
    {
        let moves = moves(member).await?;
        if let Some(what) = described(&moves) {
            progress.turn_to(what);
            let sum = |bytes: fn(&Move) -> i64| moves.iter().map(bytes).sum::<i64>().max(0) as u64;
            progress.set(0, sum(|it| it.bytes_copied), sum(|it| it.bytes_total));
        }
        tokio::time::sleep(PERIOD).await;
        state = state_of(member, job).await?;
    }
    drop(shown);
    // A job ends as "done" when it has left something out.
    let has_failed = ["failed", "canceled", "done"].contains(&state.status.as_str());
    let line = format!("job {}: {} {}", state.job, state.status, state.message);
    output.print(&state, |_| line.clone())?;
    if has_failed {
        bail!(Refused(line));
    }
    Ok(())
}

async fn state_of(member: &Member, job: i64) -> anyhow::Result<JobState> {
    let statement =
        format!("SELECT status, coalesce(message, '') FROM shardman.cmd_log WHERE id = {job}");
    let row = member.one(&statement).await?;
    Ok(JobState { job, status: row.try_get(0)?, message: row.try_get(1)? })
}

/// A move in progress.
struct Move {
    part_name: String,
    source: i32,
    destination: i32,
    phase: String,
    bytes_copied: i64,
    bytes_total: i64,
    /// What blocks the move, if anything does.
    message: String,
}

async fn moves(member: &Member) -> anyhow::Result<Vec<Move>> {
    let rows = member
        .rows(
            "SELECT coalesce(m.part_names[1]::text, ''), m.source, m.destination, m.phase,
                    coalesce(m.bytes_copied, 0), coalesce(m.bytes_total, 0), coalesce(j.message, '')
             FROM shardman.stat_progress_move AS m
                  LEFT JOIN shardman.cmd_log AS j ON j.id = m.job_id
             ORDER BY m.job_id",
        )
        .await?;
    let read = |row: &Row| {
        anyhow::Ok(Move {
            part_name: row.try_get(0)?,
            source: row.try_get(1)?,
            destination: row.try_get(2)?,
            phase: row.try_get(3)?,
            bytes_copied: row.try_get(4)?,
            bytes_total: row.try_get(5)?,
            message: row.try_get(6)?,
        })
    };
    rows.iter().map(read).collect()
}

/// Describes all running moves in one line.
fn described(moves: &[Move]) -> Option<String> {
    let (first, others) = moves.split_first()?;
    let Move { part_name, source, destination, phase, .. } = first;
    let mut line = format!("{part_name} from node {source} to node {destination}, {phase}");
    if !others.is_empty() {
        line += &format!(", and {} more", others.len());
    }
    if let Some(held) = moves.iter().find(|it| !it.message.is_empty()) {
        line += &format!(" ({})", held.message);
    }
    Some(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_that_go_on_together_are_one_line() {
        let one = |part_name: &str, message: &str| Move {
            part_name: part_name.into(),
            source: 1,
            destination: 2,
            phase: "copying".into(),
            bytes_copied: 0,
            bytes_total: 0,
            message: message.into(),
        };
        assert_eq!(described(&[]), None);
        let first = "a_1 from node 1 to node 2, copying";
        assert_eq!(described(&[one("a_1", "")]).unwrap(), first);
        let both = described(&[one("a_1", ""), one("a_2", "waits for pid 7")]).unwrap();
        assert_eq!(both, format!("{first}, and 1 more (waits for pid 7)"));
    }
}
