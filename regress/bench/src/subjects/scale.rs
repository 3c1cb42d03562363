//! How throughput grows with the number of nodes, on one machine. Each server gets the same small share of a core, so
//! that n servers have n times the processor of one. Prints a table in Markdown; nothing is asserted.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};

use crate::client::Client;
use crate::gateway::Gateway;
use crate::quota::Quotas;
use crate::servers::{Servers, Shape};
use crate::tools::Tools;

/// Measures clusters of several sizes beside as many independent servers. Needs root and cgroups version 1.
#[derive(clap::Args)]
pub struct Options {
    /// The sizes of the clusters
    #[arg(long, value_delimiter = ',', default_value = "1,2,4,8,16")]
    nodes: Vec<u16>,
    /// The share of a core that each server gets, unless the machine is too small for that
    #[arg(long, default_value_t = 0.14)]
    share: f64,
    /// Clients of each server
    #[arg(long, default_value_t = 4)]
    clients: u16,
    /// Seconds for which sessions warm up without a limit. A cluster has one for each client and node
    #[arg(long, default_value_t = 20)]
    warm: u64,
    /// Seconds that are counted
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// How often each is run
    #[arg(long, default_value_t = 3)]
    repetitions: usize,
    /// Only the workloads with this in their description
    #[arg(long, default_value = "")]
    only: String,
    /// The port of the first server
    #[arg(long, default_value_t = 16000)]
    base_port: u16,
}

/// The part of the machine that all servers together get at most. The clients need the rest.
const FOR_SERVERS: f64 = 0.56;
const TENANTS: u32 = 4000;
const TABLES: [&str; 3] = [
    "tenant (t int PRIMARY KEY, name text, next_order int)",
    "account (t int, a int, balance bigint, PRIMARY KEY (t, a))",
    "entry (t int, a int, amount int, at timestamptz)",
];
const SELECT: &str = "SELECT balance FROM account WHERE t = :t AND a = :a;\n";
const OF_TENANT: &str = "UPDATE tenant SET next_order = next_order + 1 WHERE t = :t;
    SELECT name FROM tenant WHERE t = :t;
    SELECT balance FROM account WHERE t = :t AND a = :a;
    UPDATE account SET balance = balance - 1 WHERE t = :t AND a = :a;
    UPDATE account SET balance = balance + 1 WHERE t = :t AND a = :a + 10;
    INSERT INTO entry VALUES (:t, :a, 1, now());\n";
const OF_TWO_TENANTS: &str = "UPDATE account SET balance = balance - 1 WHERE t = :t AND a = :a;
    UPDATE account SET balance = balance + 1 WHERE t = :u AND a = :a + 10;\n";

struct Workload {
    description: &'static str,
    script: String,
    route: Route,
}

/// How clients reach the rows of a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    /// Each asks for tenants of its own node only.
    AtHome,
    AnyNode,
    /// All connect to one gateway, which like them has no quota.
    Gateway,
}

fn workloads() -> Vec<Workload> {
    let block = |statements| format!("BEGIN;\n{statements}COMMIT;\n");
    let all = [
        ("point SELECT, client on the row's node", SELECT.to_owned(), Route::AtHome),
        ("transaction of a tenant, client on the rows' node", block(OF_TENANT), Route::AtHome),
        ("point SELECT, through a gateway", SELECT.to_owned(), Route::Gateway),
        ("transaction of a tenant, through a gateway", block(OF_TENANT), Route::Gateway),
        ("point SELECT, any node", SELECT.to_owned(), Route::AnyNode),
        ("transaction of a tenant, any node", block(OF_TENANT), Route::AnyNode),
        (
            "the same as one delegated CALL, any node",
            "CALL book(:t, :a);\n".to_owned(),
            Route::AnyNode,
        ),
        ("transaction of two tenants, any node", block(OF_TWO_TENANTS), Route::AnyNode),
    ];
    all.map(|(description, script, route)| Workload { description, script, route }).into()
}

/// Measures and prints the table.
pub fn run(options: &Options) -> anyhow::Result<()> {
    ensure!(options.repetitions > 0 && options.seconds > 0, "there has to be something to count");
    let tools = Tools::find()?;
    let mut workloads = workloads();
    workloads.retain(|it| it.description.contains(&options.only));
    let mut rows: Vec<_> = workloads.iter().map(|it| format!("| {} |", it.description)).collect();
    for count in &options.nodes {
        let plain = System::start(&tools, options, *count, false)?;
        let ours = System::start(&tools, options, *count, true)?;
        for (workload, row) in workloads.iter().zip(&mut rows) {
            // The systems take turns, since the machine's speed drifts.
            let worth = || Ok(ours.rate(workload)? / plain.rate(workload)? * f64::from(*count));
            let worths = std::iter::repeat_with(worth).take(options.repetitions);
            let mut worths = worths.collect::<anyhow::Result<Vec<_>>>()?;
            worths.sort_unstable_by(f64::total_cmp);
            let [least, median, most] =
                [0, worths.len() / 2, worths.len() - 1].map(|at| worths[at]);
            *row += &match worths.len() {
                1 => format!(" {median:.2} |"),
                _ => format!(" {median:.2} ({least:.2}–{most:.2}) |"),
            };
        }
    }
    let heads: String = options.nodes.iter().map(|count| format!(" {count} |")).collect();
    println!(
        "| nodes |{heads}\n| --- |{}\n{}",
        " --- |".repeat(options.nodes.len()),
        rows.join("\n")
    );
    Ok(())
}

/// A cluster, or servers that know nothing of each other and each have all rows.
struct System<'a> {
    tools: &'a Tools,
    options: &'a Options,
    is_cluster: bool,
    servers: Servers<'a>,
    quotas: Quotas,
    dir: PathBuf,
}

impl<'a> System<'a> {
    fn start(
        tools: &'a Tools,
        options: &'a Options,
        count: u16,
        is_cluster: bool,
    ) -> anyhow::Result<Self> {
        let name = if is_cluster { "ours" } else { "plain" };
        let base_port = options.base_port + if is_cluster { count } else { 0 };
        let dir =
            std::env::var_os("SHARDMAN_TEST_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
        let wal = Path::new("/dev/shm").join(format!("shardman-scale-{}", options.base_port));
        let quotas = Quotas::new(name, count)?;
        let shape =
            Shape { name: &format!("shardman-scale-{base_port}"), count, is_cluster, base_port };
        let servers = Servers::start(tools, &dir, &wal, &shape)?;
        quotas.enter(&servers.postmasters()?)?;
        for number in 1..=if is_cluster { 1 } else { count } {
            fill(&servers.client(number)?, is_cluster)?;
        }
        servers.run_on_all("VACUUM ANALYZE")?;
        let dir = dir.join(shape.name).join("runs");
        Ok(System { tools, options, is_cluster, servers, quotas, dir })
    }

    /// Transactions a second of all servers together. The limit applies from a second before the counting.
    fn rate(&self, workload: &Workload) -> anyhow::Result<f64> {
        let Options { clients, warm, seconds, .. } = *self.options;
        fs::create_dir(&self.dir)?;
        let has_gateway = self.is_cluster && workload.route == Route::Gateway;
        let gateway =
            has_gateway.then(|| Gateway::start(self.tools, self.servers.port(1))).transpose()?;
        let mut commands = Vec::new();
        for number in 1..=self.servers.count() {
            let script = self.dir.join(format!("script{number}"));
            fs::write(
                &script,
                self.drawing(number, workload.route == Route::AtHome)? + &workload.script,
            )?;
            let mut pgbench = self.tools.postgres("pgbench");
            pgbench
                .args([
                    "--no-vacuum",
                    "--protocol=prepared",
                    "--host=127.0.0.1",
                    "--username=postgres",
                ])
                .args([
                    format!(
                        "--port={}",
                        gateway.as_ref().map_or(self.servers.port(number), Gateway::port)
                    ),
                    format!("--client={clients}"),
                ])
                .args([format!("--time={}", warm + seconds + 4), format!("--random-seed={number}")])
                .args(["--max-tries=10", "--log", "--aggregate-interval=1", "--log-prefix"])
                .args([&self.dir.join("log"), Path::new("--file"), &script, Path::new("postgres")]);
            commands.push(pgbench);
        }
        let start = |it: &mut std::process::Command| {
            it.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()
        };
        let runs = commands.iter_mut().map(start).collect::<Result<Vec<_>, _>>()?;
        std::thread::sleep(Duration::from_secs(warm));
        let available = FOR_SERVERS * std::thread::available_parallelism()?.get() as f64;
        let share = self.options.share.min(available / f64::from(self.servers.count()));
        self.quotas.limit(Some(share))?;
        let first = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() + 2;
        std::thread::sleep(Duration::from_secs(seconds + 2));
        self.quotas.limit(None)?;
        for run in runs {
            let ended = run.wait_with_output()?;
            ensure!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
        }
        let done = count_logged(&self.dir, first..first + seconds)?;
        if let Some(gateway) = gateway {
            let statements =
                count_logged(&self.dir, 0..u64::MAX)? * workload.script.matches(';').count() as u64;
            let cost = gateway.cpu_seconds()? * 1e6 / statements as f64;
            eprintln!("bench: the gateway has taken {cost:.1} µs of CPU a statement");
        }
        fs::remove_dir_all(&self.dir)?;
        let (rate, count) = (done as f64 / seconds as f64, self.servers.count());
        let system = if self.is_cluster { "nodes" } else { "plain servers" };
        eprintln!("bench: {count} {system}, {}: {rate:.0} a second", workload.description);
        Ok(rate)
    }

    /// The lines of a script that draw its keys.
    fn drawing(&self, number: u16, is_at_home: bool) -> anyhow::Result<String> {
        let others = format!("\\set u random(1, {TENANTS})\n\\set a random(1, 10)\n");
        if !is_at_home {
            return Ok(format!("{others}\\set t random(1, {TENANTS})\n"));
        }
        let is_here = if self.is_cluster {
            "shardman.node_of('tenant', t) = shardman.my_id()"
        } else {
            "true"
        };
        let own =
            format!("SELECT t FROM generate_series(1, {TENANTS}) AS t WHERE {is_here} LIMIT 200");
        let own = self.servers.client(number)?.rows(&own)?;
        ensure!(!own.is_empty(), "server {number} has no tenants");
        Ok(format!("{others}\\set i random(0, {})\n\\set t {}\n", own.len() - 1, element(&own, 0)))
    }
}

fn fill(client: &Client, is_cluster: bool) -> anyhow::Result<()> {
    for (table, beside) in TABLES.iter().zip([
        "num_parts = 16",
        "colocate_with = 'tenant'",
        "colocate_with = 'tenant'",
    ]) {
        let with = if is_cluster {
            format!("WITH (distributed_by = 't', {beside})")
        } else {
            String::new()
        };
        client.run(&format!("CREATE TABLE {table} {with}"))?;
    }
    let body = OF_TENANT.replace(":t", "k").replace(":a", "n").replace("SELECT", "PERFORM");
    client.run(&format!(
        "CREATE PROCEDURE book(k int, n int) LANGUAGE plpgsql AS $$ BEGIN {body} END $$;
         INSERT INTO tenant SELECT t, 'tenant ' || t, 0 FROM generate_series(1, {TENANTS}) AS t;
         INSERT INTO account SELECT t, a, 0 FROM generate_series(1, {TENANTS}) AS t, generate_series(1, 20) AS a"
    ))?;
    if is_cluster {
        client.run("SELECT shardman.distribute_function('book(int, int)', 'k', 'tenant')")?;
    }
    Ok(())
}

/// An expression of pgbench for `values[:i - first]`, since it has no arrays.
fn element(values: &[String], first: usize) -> String {
    match values.split_at(values.len() / 2) {
        ([], only) => only.concat(),
        (low, high) => {
            let middle = first + low.len();
            format!(
                "case when :i < {middle} then {} else {} end",
                element(low, first),
                element(high, middle)
            )
        }
    }
}

/// The transactions that pgbench has logged in `dir` for these seconds of the Unix epoch.
fn count_logged(dir: &Path, seconds: std::ops::Range<u64>) -> anyhow::Result<u64> {
    let mut done = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with("log") {
            continue;
        }
        for line in fs::read_to_string(entry.path())?.lines() {
            let mut numbers = line.split(' ').map_while(|it| it.parse::<u64>().ok());
            let (second, count) =
                numbers.next().zip(numbers.next()).context("a damaged log of pgbench")?;
            done += if seconds.contains(&second) { count } else { 0 };
        }
    }
    Ok(done)
}
