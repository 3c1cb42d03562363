//! What many clients cost that mostly read by key: how many connections the servers have, and how
//! long statements take. Prints a table in Markdown; nothing is asserted.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use regress::{Session, Shape, TestCluster, db_error};

/// Measures clients of all nodes that look up rows by their key, and now and then change one.
#[derive(clap::Args)]
pub struct Options {
    /// Clients of each node
    #[arg(long, default_value_t = 200)]
    clients: u16,
    /// Nodes
    #[arg(long, default_value_t = 3)]
    nodes: u16,
    /// Connections that each server has beside those for its own clients
    #[arg(long, default_value_t = 160)]
    others: u16,
    /// Seconds of the run
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Milliseconds that a client rests after each statement
    #[arg(long, default_value_t = 10)]
    pause: u64,
    /// Of so many statements one is an UPDATE
    #[arg(long, default_value_t = 20)]
    reads: u64,
    /// Of so many statements one is a transaction that changes two rows, mostly on two nodes; 0 for none
    #[arg(long, default_value_t = 0)]
    transactions: u64,
}

const ROWS: u64 = 100_000;

/// What a client has seen.
#[derive(Default)]
struct Seen {
    took: Vec<Duration>,
    /// Failures, by SQLSTATE.
    failed: BTreeMap<String, u64>,
}

/// Measures and prints the table.
pub fn run(options: &Options) -> anyhow::Result<()> {
    ensure!(options.reads > 0 && options.nodes > 0, "there have to be nodes and statements");
    let most = options.clients + options.others;
    let config = [format!("max_connections={most}"), format!("max_prepared_transactions={most}")];
    let config: Vec<&str> = config.iter().map(String::as_str).collect();
    let cluster =
        TestCluster::start(&Shape { nodes: options.nodes, is_plain: false, config: &config })?;
    cluster.superuser(1)?.run(&format!(
        "CREATE TABLE t (id bigint PRIMARY KEY, v integer) WITH (distributed_by = 'id', num_parts = 24);
         INSERT INTO t SELECT i, 0 FROM generate_series(1, {ROWS}) AS i"
    ))?;
    let watchers: Vec<Session> =
        (1..=options.nodes).map(|node| cluster.superuser(node)).collect::<anyhow::Result<_>>()?;
    let sessions: Vec<Session> = (0..options.clients * options.nodes)
        .map(|client| cluster.superuser(client % options.nodes + 1))
        .collect::<anyhow::Result<_>>()?;
    let is_over = AtomicBool::new(false);
    let before = opened(&watchers)?;
    let (seen, most_between) = thread::scope(|scope| {
        let clients: Vec<_> = (0..)
            .zip(sessions)
            .map(|(at, session)| {
                let is_over = &is_over;
                scope.spawn(move || work(&session, at, is_over, options))
            })
            .collect();
        let end = Instant::now() + Duration::from_secs(options.seconds);
        let mut most = 0;
        let watched = (|| {
            while Instant::now() < end {
                for watcher in &watchers {
                    most = most.max(watcher.integer(
                        "SELECT count(*) FROM pg_stat_activity WHERE usename = 'shardman_node'",
                    )?);
                }
                thread::sleep(Duration::from_millis(500));
            }
            anyhow::Ok(())
        })();
        is_over.store(true, Ordering::Relaxed);
        let mut all = Seen::default();
        for client in clients {
            let seen = client.join().ok().context("a client panicked")??;
            all.took.extend(seen.took);
            for (code, count) in seen.failed {
                *all.failed.entry(code).or_default() += count;
            }
        }
        watched.map(|()| (all, most))
    })?;
    print(options, seen, most_between, opened(&watchers)? - before);
    Ok(())
}

/// Sessions that the servers have had so far.
fn opened(watchers: &[Session]) -> anyhow::Result<i64> {
    let sql = "SELECT sessions FROM pg_stat_database WHERE datname = current_database()";
    watchers.iter().map(|watcher| watcher.integer(sql)).sum()
}

/// Looks up rows until told to stop. An error is counted, and the client goes on.
fn work(
    session: &Session,
    client: u64,
    is_over: &AtomicBool,
    options: &Options,
) -> anyhow::Result<Seen> {
    let mut seen = Seen::default();
    // Any keys, and others for each client.
    let mut key = client * 7919;
    for turn in 1.. {
        if is_over.load(Ordering::Relaxed) {
            break;
        }
        key = (key * 48271 + 11) % ROWS;
        let change = |key| format!("UPDATE t SET v = v + 1 WHERE id = {}", key + 1);
        let begin = Instant::now();
        let done = if options.transactions > 0 && turn % options.transactions == 0 {
            // In one order, so that no two wait for each other.
            let (first, second) = (key / 2, key / 2 + ROWS / 2);
            session.run(&format!("BEGIN; {}; {}; COMMIT", change(first), change(second)))
        } else if turn % options.reads == 0 {
            session.run(&change(key))
        } else {
            session.rows(&format!("SELECT v FROM t WHERE id = {}", key + 1)).map(drop)
        };
        match done {
            Ok(()) => seen.took.push(begin.elapsed()),
            Err(error) => {
                let code = db_error(&error).map(|it| it.code().code().to_owned()).ok_or(error)?;
                *seen.failed.entry(code).or_default() += 1;
                session.run("ROLLBACK")?;
            }
        }
        thread::sleep(Duration::from_millis(options.pause));
    }
    Ok(seen)
}

fn print(options: &Options, mut seen: Seen, most_between: i64, opened: i64) {
    seen.took.sort_unstable();
    let at = |share: f64| {
        let at = (seen.took.len() as f64 * share) as usize;
        seen.took.get(at).map_or(0.0, |took| took.as_secs_f64() * 1000.0)
    };
    let failed: Vec<String> =
        seen.failed.iter().map(|(code, count)| format!("{count} of {code}")).collect();
    let failed = if failed.is_empty() { "none".to_owned() } else { failed.join(", ") };
    println!("| what | figure |\n| --- | --- |");
    println!("| clients of each of {} nodes | {} |", options.nodes, options.clients);
    println!("| max_connections | {} |", options.clients + options.others);
    println!("| sessions of other nodes on one server, at most | {most_between} |");
    println!("| sessions opened per second | {:.1} |", opened as f64 / options.seconds as f64);
    if options.transactions > 0 {
        println!("| one of so many is a transaction of two rows | {} |", options.transactions);
    }
    println!("| statements per second | {:.0} |", seen.took.len() as f64 / options.seconds as f64);
    println!(
        "| a statement, median, 99 %, longest | {:.2}, {:.2}, {:.0} ms |",
        at(0.5),
        at(0.99),
        at(1.0 - 1e-9)
    );
    println!("| statements that failed | {failed} |");
}
