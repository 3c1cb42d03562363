//! `shardmanctl verify`: `shardman.verify()` for one table after the other. Each has a transaction
//! of its own, so that no lock or snapshot lasts for the whole run.

use anyhow::{bail, ensure};
use cluster::verification::TABLES;
use serde::Serialize;

use super::member::Member;
use crate::cli::VerifyArguments;
use crate::exit::Refused;
use crate::output::Output;

/// A row of `shardman.verify()`.
#[derive(Serialize)]
struct Finding {
    table: String,
    check: String,
    node_id: Option<i32>,
    difference: String,
    repair: String,
}

/// Prints the differences, and fails if there are any.
pub async fn verify(
    member: &Member,
    arguments: &VerifyArguments,
    output: Output,
) -> anyhow::Result<()> {
    let is_there = member.one("SELECT to_regproc('shardman.verify') IS NOT NULL").await?;
    if !is_there.try_get::<_, bool>(0)? {
        bail!(Refused("run ALTER EXTENSION shardman UPDATE on each node first".to_owned()));
    }
    let mut tables = member.find_tables(&arguments.table).await?;
    if tables.is_empty() {
        let rows = member.rows(TABLES).await?;
        tables = rows.iter().map(|row| row.try_get(1)).collect::<Result<_, _>>()?;
    }
    let mut findings = Vec::new();
    for (done, table) in tables.iter().enumerate() {
        output.progress(&format!("verifying table {table} ({} of {})", done + 1, tables.len()));
        let sql = "SELECT \"check\", node_id, difference, repair FROM shardman.verify($1::text::regclass, $2)";
        for row in member.obtain_all(sql, &[table, &arguments.effort]).await? {
            let (table, check, node_id) = (table.clone(), row.try_get(0)?, row.try_get(1)?);
            let (difference, repair) = (row.try_get(2)?, row.try_get(3)?);
            findings.push(Finding { table, check, node_id, difference, repair });
        }
    }
    output.print(&findings, |findings| render(findings))?;
    ensure!(findings.is_empty(), "differences found: {}", findings.len());
    Ok(())
}

/// Renders the differences, with each repair after the differences that it fixes.
fn render(findings: &[Finding]) -> String {
    if findings.is_empty() {
        return "no differences".to_owned();
    }
    let mut text = String::new();
    for alike in
        findings.chunk_by(|one, next| (&one.table, &one.repair) == (&next.table, &next.repair))
    {
        text += &format!("{}, {}:\n", alike[0].table, alike[0].check);
        for Finding { node_id, difference, .. } in alike {
            let place = node_id.map(|node| format!("node {node}: ")).unwrap_or_default();
            text += &format!("  {place}{difference}\n");
        }
        text += &format!("  Repair: {}\n", alike[0].repair);
    }
    text
}
