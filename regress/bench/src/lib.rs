//! What the smaller benchmarks share.

use std::process::Command;

use anyhow::{Context, ensure};
use regress::{TestCluster, pg_config};

/// Of the table whose rows [`print`] writes.
pub const HEAD: &str = "| what | median | least | most |\n| --- | --- | --- | --- |";

/// Statements a second, of 8 clients of node 1. `:id` is one of the first `rows` numbers, `:new` a greater one.
pub fn rate(
    cluster: &TestCluster,
    statement: &str,
    settings: &str,
    rows: u32,
    seconds: u32,
) -> anyhow::Result<f64> {
    let script = cluster.dir().join("script");
    let drawn =
        format!("\\set id random(1, {rows})\n\\set new random({rows} + 1, {})", i64::MAX / 2);
    std::fs::write(&script, format!("{drawn}\n{statement};\n"))?;
    let output = Command::new(pg_config("--bindir")?.join("pgbench"))
        .env("PGOPTIONS", settings)
        .args(["--no-vacuum", "--client=8", "--protocol=prepared", "--time"])
        .args([&seconds.to_string(), "--file"])
        .arg(script)
        .arg(cluster.superuser_connstr(1))
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let printed = String::from_utf8(output.stdout)?;
    let rate = printed.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
    Ok(rate.context("pgbench printed no rate")?.parse()?)
}

/// Writes a row about figures that were measured.
pub fn print(what: &str, figures: impl Iterator<Item = anyhow::Result<f64>>) -> anyhow::Result<()> {
    let mut figures = figures.collect::<anyhow::Result<Vec<_>>>()?;
    figures.sort_unstable_by(f64::total_cmp);
    if let (Some(least), Some(most)) = (figures.first(), figures.last()) {
        let median = f64::midpoint(figures[(figures.len() - 1) / 2], figures[figures.len() / 2]);
        println!("| {what} | {median:.2} | {least:.2} | {most:.2} |");
    }
    Ok(())
}
