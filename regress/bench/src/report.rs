//! The findings of the comparison, as Markdown for the slots of the page.

use crate::compare::{Findings, Measured, RoundTrips};
use crate::markdown::{Table, number, spread};
use crate::options::Options;
use crate::page::Results;
use crate::run::Length;
use crate::sample::{Sample, Spread};
use crate::servers::SETTINGS;
use crate::system::Kind;
use crate::tpch;
use crate::workload::{Data, Work, Workload};

const COLUMNS: [&str; 10] = [
    "workload",
    "what",
    "ours",
    "stock",
    "plain",
    "ours/stock",
    "ours/plain",
    "by CPU",
    "CPU µs (ours; stock; plain)",
    "WAL syncs (ours; stock; plain)",
];

/// The tables. Each workload is in exactly one.
pub fn results(findings: &Findings, options: &Options) -> Results {
    let mut results = Results::from([("method", method(findings, options))]);
    for name in findings.measured.iter().map(|it| slot(&it.workload)) {
        results.entry(name).or_insert_with(|| {
            let rows: Vec<_> =
                findings.measured.iter().filter(|it| slot(&it.workload) == name).collect();
            table(&rows) + &if name == "tpch" { tpch_mean(&rows) } else { String::new() }
        });
    }
    if !findings.round_trips.is_empty() {
        results.insert("wire", round_trips(&findings.round_trips));
    }
    results
}

fn slot(workload: &Workload) -> &'static str {
    match (workload.data, &workload.work) {
        (Data::Tpch, _) => "tpch",
        (Data::Copies, _) => "replicated",
        (_, Work::Pgbench { clients: 1, .. }) => "one_client",
        (_, Work::Pgbench { .. }) => "transactions",
        (_, Work::Planning { .. }) => "planning",
        _ => "statements",
    }
}

fn method(findings: &Findings, options: &Options) -> String {
    let settings: Vec<String> =
        SETTINGS.iter().map(|(key, value)| format!("`{key} = {value}`")).collect();
    format!(
        "- Rows: {} each in `accounts`, `kv` and `visits`, {} in `events`. Partitions on each node: {}.\n\
         - Repetitions: {}. Length of a pgbench run: {}.\n\
         - Settings: those of `shardmanctl dev`, with {}.",
        number(options.accounts() as f64),
        number(options.events() as f64),
        findings.placement,
        options.repetitions(),
        match options.length() {
            Length { transactions: Some(count), .. } => format!("{count} transactions"),
            Length { seconds, .. } => format!("{seconds} s"),
        },
        settings.join(", "),
    )
}

/// A table without its empty columns, followed by the reasons for missing figures.
fn table(measured: &[&Measured]) -> String {
    let rows: Vec<_> = measured.iter().map(|it| row(it)).collect();
    let used = || (0..COLUMNS.len()).filter(|at| rows.iter().any(|row| !row[*at].is_empty()));
    let mut table = Table::new(&used().map(|at| COLUMNS[at]).collect::<Vec<_>>());
    for row in &rows {
        table.row(&used().map(|at| &row[at]).collect::<Vec<_>>());
    }
    let mut parts = vec![table.into_text()];
    for Measured { workload, samples } in measured {
        for (kind, samples) in Kind::ALL.iter().zip(samples) {
            if let Err(reason) = samples {
                parts.push(format!("**Failed:** {}, {}: {reason}\n", workload.name, kind.name()));
            }
        }
    }
    parts.join("\n")
}

fn row(measured: &Measured) -> Vec<String> {
    let all @ [ours, stock, plain] = runs(measured);
    let medians = |read: fn(&Sample) -> Option<f64>| {
        all.map(|runs| Spread::of(runs.iter().filter_map(read)).map(|it| number(it.median)))
    };
    let together = |medians: [Option<String>; 3]| match medians {
        [None, None, None] => String::new(),
        _ => medians.map(|it| it.unwrap_or_else(|| "–".to_owned())).join("; "),
    };
    let mut cells = vec![measured.workload.name.clone(), measured.workload.description.to_owned()];
    cells.extend(medians(|it| Some(it.value)).map(Option::unwrap_or_default));
    let ratios = [
        Spread::of_ratios(ours, stock),
        Spread::of_ratios(ours, plain),
        Spread::of_cpu(ours, plain),
    ];
    cells.extend(ratios.map(|it| it.map(spread).unwrap_or_default()));
    cells.push(together(medians(|it| (it.cpu_us > 0.0).then_some(it.cpu_us))));
    cells.push(together(medians(|it| Some((it.wal_syncs? * 100.0).round() / 100.0))));
    cells
}

/// The runs of each system; none of one that failed.
fn runs(measured: &Measured) -> [&[Sample]; 3] {
    measured.samples.each_ref().map(|samples| samples.as_deref().unwrap_or_default())
}

fn tpch_mean(queries: &[&Measured]) -> String {
    let ratios = queries.iter().map(|it| runs(it));
    let logarithms: Vec<f64> = ratios
        .filter_map(|[ours, _, plain]| Some(Spread::of_ratios(ours, plain)?.median.ln()))
        .collect();
    if logarithms.is_empty() {
        return String::new();
    }
    format!(
        "\nAt scale {}, the geometric mean of these {} ratios is {}.",
        tpch::SCALE,
        logarithms.len(),
        number((logarithms.iter().sum::<f64>() / logarithms.len() as f64).exp())
    )
}

fn round_trips(all: &[RoundTrips]) -> String {
    let mut table = Table::new(&["statement", "ours", "stock"]);
    for RoundTrips { traced, counts } in all {
        let [ours, stock] = counts.each_ref().map(|count| match count {
            Ok(count) => ((count * 10.0).round() / 10.0).to_string(),
            Err(reason) => format!("**Failed:** {reason}"),
        });
        table.row(&[traced.description.to_owned(), ours, stock]);
    }
    table.into_text()
}
