//! The defaults of servers and databases do not reach shardman's own work, and users' expressions
//! keep the defaults that they depend on.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use regress::{ORDINARY_ROLE, Session, Shape, TestCluster, eventually, jobs};

use crate::waiting::until;

const BOUND: Duration = Duration::from_secs(120);

/// Legal, and unlike the defaults in every way that changes what a statement does or prints.
const UNUSUAL: &str = "
    default_transaction_isolation = 'repeatable read'; default_transaction_deferrable = on;
    statement_timeout = '2s'; lock_timeout = '1ms'; idle_in_transaction_session_timeout = '1s';
    DateStyle = 'SQL, DMY'; IntervalStyle = 'sql_standard'; extra_float_digits = 0;
    bytea_output = 'escape'; xmloption = 'document'; array_nulls = off; quote_all_identifiers = on;
    transform_null_equals = on; standard_conforming_strings = off; enable_nestloop = off;
    default_transaction_read_only = on";

/// A client that can work there: it writes, and waits as long as it takes.
fn client(connstr: &str) -> anyhow::Result<Session> {
    let options = "-c default_transaction_read_only=off -c statement_timeout=0 -c lock_timeout=0 \
                   -c idle_in_transaction_session_timeout=0";
    let session = Session::open(&format!("{connstr} options='{options}'"))?;
    session.run("SET default_transaction_isolation = 'read committed'")?;
    Ok(session)
}

/// Workers read a database's defaults when they start.
fn restart_with_unusual_defaults(
    cluster: &TestCluster,
    node: u16,
    zone: &str,
) -> anyhow::Result<()> {
    let session = cluster.superuser(node)?;
    for setting in UNUSUAL.split(';').chain([format!("TimeZone = '{zone}'").as_str()]) {
        session.run(&format!("ALTER DATABASE postgres SET {setting}"))?;
    }
    cluster.on_node("stop", node)?;
    cluster.on_node("start", node).map(drop)
}

fn move_first_partition(cluster: &TestCluster, table: &str) -> anyhow::Result<()> {
    let job = client(&cluster.superuser_connstr(1))?.integer(&format!(
        "SELECT shardman.move_part(part_name, node_id % 3 + 1) FROM shardman.parts
         WHERE rel = '{table}'::regclass AND pnum = 0"
    ))?;
    jobs::succeeded(cluster, job)
}

#[test]
fn a_cluster_with_unusual_defaults_does_all_its_work() -> anyhow::Result<()> {
    const COLUMNS: &str = "at timestamptz, f float8, b bytea, i interval, s stamp";
    const VALUES: &str = "'2026-01-02 12:00+00', 0.1::float8 + 0.2::float8, decode('00ff5c', 'hex'),
        make_interval(days => -1, hours => 2), ROW('2026-01-02 12:00+00', decode('5c', 'hex'))::stamp";
    let cluster = TestCluster::up(2)?;
    let config = [
        "shared_preload_libraries=shardman",
        "max_prepared_transactions=20",
        "wal_level=logical",
        "max_worker_processes=24",
    ];
    let newcomer = TestCluster::untouched(&Shape { nodes: 1, is_plain: true, config: &config })?;
    newcomer.session(1)?.run("CREATE EXTENSION shardman")?;
    cluster
        .session(1)?
        .run("CREATE TABLE probe (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    restart_with_unusual_defaults(&cluster, 1, "Asia/Kolkata")?;
    restart_with_unusual_defaults(&cluster, 2, "America/St_Johns")?;
    restart_with_unusual_defaults(&newcomer, 1, "Europe/Berlin")?;
    let (one, two) = (&client(&cluster.connstr(1))?, &client(&cluster.connstr(2))?);
    let admin = client(&cluster.superuser_connstr(1))?;
    // A node that has been restarted serves again when it has heard from the metadata log.
    until(one, "count(*) = 0 FROM probe")?;
    until(two, "count(*) = 0 FROM probe")?;
    until(one, "count(*) = 2 FROM shardman.nodes WHERE state = 'active'")?;

    one.run("CREATE TYPE stamp AS (at timestamptz, b bytea)")?;
    let escaped = r"CREATE TABLE t (v text DEFAULT E'a\\b') WITH (replicated)";
    assert_eq!(one.failure(escaped)?.code().code(), "0A000");
    admin.run("SELECT shardman.add_log('l')")?;
    let tables = [
        ("\"Geteilt ä\"", "PRIMARY KEY", "distributed_by = 'id', num_parts = 3"),
        ("copied", "", "replicated"),
        ("logged", "", "replicated, log = 'l'"),
    ];
    for (table, key, options) in tables {
        one.run(&format!(
            "CREATE TABLE {table} (id bigserial {key}, n int, {COLUMNS}) WITH ({options})"
        ))?;
        one.run(&format!("INSERT INTO {table} (n, at, f, b, i, s) SELECT g, {VALUES} FROM generate_series(1, 20) g"))?;
    }
    admin.run(&format!("SELECT shardman.add_node('{}')", newcomer.connstr(1)))?;
    let three = &client(&format!("{} user={ORDINARY_ROLE}", newcomer.connstr(1)))?;
    let nodes = [one, two, three];
    for (table, ..) in tables {
        two.run(&format!("ALTER TABLE {table} ADD COLUMN day date DEFAULT '02/01/2026'"))?;
        three.run(&format!("INSERT INTO {table} (n, at, f, b, i, s) SELECT g, {VALUES} FROM generate_series(21, 40) g"))?;
        two.run(&format!("DELETE FROM {table} WHERE n % 2 = 0"))?;
    }
    one.run("CREATE INDEX CONCURRENTLY ON \"Geteilt ä\" (at)")?;
    move_first_partition(&cluster, "\"Geteilt ä\"")?;
    for (node, (table, ..)) in nodes.iter().flat_map(|node| tables.map(|table| (node, table))) {
        let exact = format!(
            "SELECT count(DISTINCT id) || ' ' || count(*) FROM {table}
             WHERE (at, f, b, i, s) = ({VALUES}) AND day = '2026-01-02'"
        );
        assert_eq!(node.value(&exact)?, "20 20", "{table}");
    }

    // A view is created again from its printed definition.
    one.run("CREATE TABLE plain (id int PRIMARY KEY); INSERT INTO plain VALUES (1)")?;
    one.run("CREATE VIEW constant AS SELECT '0.30000000000000004'::float8 AS f FROM plain")?;
    one.run("BEGIN; SELECT shardman.distribute_table('plain', 'id', 3); COMMIT")?;
    assert_eq!(one.value("SELECT f = 0.1::float8 + 0.2::float8 FROM constant")?, "t");

    // Without a primary key, a replica finds a row by all of its values.
    one.run(&format!(
        "CREATE TABLE kept (n int, {COLUMNS}) WITH (distributed_by = 'n', num_parts = 3, replicas = 1)"
    ))?;
    until(one, "count(*) = 3 FROM shardman.replicas WHERE in_sync")?;
    let replicas = "SELECT coalesce(array_agg(c.oid ORDER BY c.oid), '{}') FROM pg_class c
                    WHERE relnamespace = to_regnamespace('shardman_replica') AND relkind = 'r'";
    let replicas = || nodes.iter().map(|node| node.value(replicas)).collect::<Result<Vec<_>, _>>();
    let before = replicas()?;
    one.run(&format!("INSERT INTO kept SELECT g, {VALUES} FROM generate_series(1, 30) g"))?;
    two.run("DELETE FROM kept WHERE n > 10")?;
    three.run("INSERT INTO kept (n) SELECT generate_series(101, 130)")?;
    let held = "SELECT coalesce(sum((xpath('//n/text()', query_to_xml(
                    'SELECT coalesce(sum(n), 0) AS n FROM ' || oid::regclass, false, false, '')))[1]::text::int), 0)
                FROM pg_class WHERE relnamespace = to_regnamespace('shardman_replica') AND relkind = 'r'
                                AND relname LIKE '%kept%'";
    eventually("the replicas have all changes", BOUND, || {
        let sum = nodes.iter().map(|node| node.integer(held)).sum::<Result<i64, _>>()?;
        Ok((sum == (1..=10).chain(101..=130).sum::<i64>()).then_some(()))
    })?;
    assert_eq!(replicas()?, before, "replicas were rebuilt");
    Ok(())
}

#[test]
fn jobs_lose_no_commit_and_evaluate_expressions_as_clients_do() -> anyhow::Result<()> {
    let config = ["default_transaction_isolation=repeatable read", "TimeZone=Asia/Kolkata"];
    let cluster = TestCluster::start(&Shape { nodes: 3, is_plain: false, config: &config })?;
    let session = client(&cluster.connstr(1))?;
    // The check holds in the servers' time zone only, and `outer_part` needs their search path.
    session.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION inner_part(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN $1; END';
         CREATE FUNCTION outer_part(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN inner_part($1); END';
         RESET shardman.broadcast_ddl",
    )?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, at timestamptz DEFAULT '2026-01-01 22:00+00' CHECK (at::date = '2026-01-02'));
         INSERT INTO t SELECT -g FROM generate_series(1, 2000) g",
    )?;
    let is_over = AtomicBool::new(false);
    let writer = client(&cluster.connstr(1))?;
    let acknowledged = thread::scope(|scope| {
        let is_over = &is_over;
        let writing = scope.spawn(move || {
            let mut count = 0;
            while !is_over.load(Ordering::Relaxed) {
                count += 1;
                writer.run(&format!("INSERT INTO t VALUES ({count})"))?;
            }
            anyhow::Ok(count)
        });
        let distributed = session.run("SELECT shardman.distribute_table('t', 'id', 3)");
        is_over.store(true, Ordering::Relaxed);
        let count = writing.join().expect("the writer does not panic");
        distributed.and(count)
    })?;
    ensure!(acknowledged > 0, "nothing was written meanwhile");
    assert_eq!(session.integer("SELECT count(*) FROM t WHERE id > 0")?, acknowledged);

    // Later versions build every index with a search path that lacks the inner function.
    if session.integer("SHOW server_version_num")? < 170000 {
        session.run("CREATE INDEX CONCURRENTLY ON t (outer_part(id))")?;
    }
    move_first_partition(&cluster, "t")?;
    assert_eq!(session.integer("SELECT count(*) FROM t")?, 2000 + acknowledged);
    Ok(())
}
