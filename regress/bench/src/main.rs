//! The benchmark: shardman, stock postgres_fdw and plain PostgreSQL on the same
//! machine, with the same data, interleaved run by run.
//!
//! [`compare`] runs first: it starts the [`system`]s, fills their
//! [`tables`], runs the workloads of the [`catalogue`] and counts round trips on
//! the [`wire`]. [`report`] writes what came of it as Markdown. Then each of the
//! [`subjects`] runs as a [`child`], and all results go into the [`page`].

mod catalogue;
mod child;
mod client;
mod compare;
mod copies;
mod cpu;
mod gateway;
mod keys;
mod machine;
mod markdown;
mod options;
mod page;
mod quota;
mod report;
mod reports;
mod run;
mod sample;
mod servers;
mod subjects;
mod system;
mod tables;
mod tools;
mod tpch;
mod wire;
mod workload;

use std::fs;
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};

use crate::compare::{IS_INTERRUPTED, check_interrupted, compare};
use crate::keys::Keys;
use crate::options::Options;
use crate::page::Results;
use crate::tools::Tools;

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    if let Some(subject) = &options.subject {
        return subject.run();
    }
    let workloads = catalogue::workloads(&Keys::none());
    let mut names: Vec<_> = workloads.iter().map(|it| (&*it.name, it.description)).collect();
    names.push(("wire", "round trips, counted on the wire"));
    let is_compared = names.iter().any(|(name, _)| options.is_wanted(name));
    names.extend(page::commands());
    if options.list {
        for (name, description) in names {
            println!("{name:18} {description}");
        }
        return Ok(());
    }
    for only in &options.only {
        ensure!(
            names.iter().any(|(name, _)| name == only),
            "there is no workload \"{only}\"; see --list"
        );
    }
    watch_signals()?;
    measure(&options, is_compared)
}

/// Saves the page after each part, and goes on after a part that fails.
fn measure(options: &Options, is_compared: bool) -> anyhow::Result<()> {
    let (tools, begun) = (Tools::find()?, Instant::now());
    let mut results = Results::from([("machine", machine::describe(&tools.postgres_version()?))]);
    let mut failed = Vec::new();
    if is_compared {
        let findings = compare(&tools, options);
        check_interrupted()?;
        if !findings.as_ref().is_ok_and(compare::Findings::is_complete) {
            failed.push("workloads");
        }
        results.extend(match findings {
            Ok(findings) => report::results(&findings, options),
            Err(error) => Results::from([("method", format!("**Failed:** {error:#}"))]),
        });
        save(&results, options)?;
    }
    for (name, line) in page::commands().filter(|(name, _)| options.is_wanted(name)) {
        check_interrupted()?;
        eprintln!("bench: after {} s: {line}", begun.elapsed().as_secs());
        let mut text = format!("`{line}`\n\n");
        if let Err(error) = child::run(&tools, options, line, &mut text) {
            text = format!("{text}\n**Failed:** {error:#}");
            failed.push(name);
        }
        results.insert(line, text);
        save(&results, options)?;
    }
    print!("{}", page::text(&results, options.only.is_empty()));
    ensure!(failed.is_empty(), "the page is incomplete: {} failed", failed.join(", "));
    Ok(())
}

fn save(results: &Results, options: &Options) -> anyhow::Result<()> {
    if let Some(path) = options.output() {
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent)
                .with_context(|| format!("could not make {}", parent.display()))?;
        }
        fs::write(&path, page::text(results, options.only.is_empty()))
            .with_context(|| format!("could not write {}", path.display()))?;
    }
    Ok(())
}

/// Servers outlive a program that is killed: on Ctrl-C and SIGTERM the
/// benchmark ends after the present run and cleans up.
fn watch_signals() -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut interrupt, mut terminate) = {
        let _guard = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => (),
                _ = terminate.recv() => (),
            }
        });
        eprintln!("bench: interrupted; cleaning up after the present run …");
        IS_INTERRUPTED.store(true, Ordering::Relaxed);
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_of_the_template_are_valid() {
        for (_, line) in page::commands() {
            assert!(Options::try_parse_from(line.split(' ')).unwrap().subject.is_some(), "{line}");
        }
    }
}
