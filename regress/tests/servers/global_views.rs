//! What operators look at on each server, from all of them at once.

use std::time::Duration;

use anyhow::ensure;
use regress::{Session, Shape, TestCluster, eventually};

const BOUND: Duration = Duration::from_secs(30);

/// PostgreSQL's views that are there of all nodes, and whether each node has rows for them here.
const VIEWS: [(&str, bool); 9] = [
    ("stat_activity", true),
    ("locks", true),
    ("prepared_xacts", false),
    ("stat_database", true),
    ("stat_user_tables", true),
    ("stat_user_indexes", true),
    ("stat_replication", false),
    ("replication_slots", false),
    ("stat_archiver", true),
];

fn columns(session: &Session, view: &str) -> anyhow::Result<String> {
    session.value(&format!(
        "SELECT string_agg(attname || ' ' || format_type(atttypid, atttypmod), ', ' ORDER BY attnum)
         FROM pg_attribute WHERE attrelid = '{view}'::regclass AND attname <> 'node_id'"
    ))
}

#[test]
fn views_have_the_rows_of_all_nodes() -> anyhow::Result<()> {
    let config = &["shared_preload_libraries=shardman,pg_stat_statements"];
    let cluster = TestCluster::start(&Shape { nodes: 2, is_plain: false, config })?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    let admin = cluster.superuser(1)?;
    one.run(
        "CREATE TABLE t (id integer PRIMARY KEY, v text) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO t SELECT i, 'row ' || i FROM generate_series(1, 1000) AS i",
    )?;
    for (view, is_filled) in VIEWS {
        let (all, own) = (format!("shardman.gv_{view}"), format!("pg_{view}"));
        ensure!(columns(&admin, &all)? == columns(&admin, &own)?, "{view} has other columns");
        let nodes = admin.value(&format!(
            "SELECT coalesce(string_agg(DISTINCT node_id::text, ' '), '') FROM {all}"
        ))?;
        ensure!(nodes == if is_filled { "1 2" } else { "" }, "{view}: of nodes \"{nodes}\"");
    }

    two.run("CREATE TABLE own (id integer); BEGIN; INSERT INTO own VALUES (1); PREPARE TRANSACTION 'mine'")?;
    let prepared = admin.value("SELECT node_id || ' ' || gid FROM shardman.gv_prepared_xacts")?;
    ensure!(prepared == "2 mine", "{prepared}");
    let servers = admin.value(
        "SELECT string_agg(format('%s %s %s', node_id, oldest_prepared > '0 s',
                                  disk_free BETWEEN 1 AND disk_size AND connections BETWEEN 1 AND max_connections),
                           ', ' ORDER BY node_id)
         FROM shardman.servers",
    )?;
    ensure!(servers == "1  t, 2 t t", "{servers}");
    two.run("ROLLBACK PREPARED 'mine'")?;

    // The counters of a session reach the server's a moment after it has counted.
    eventually("the partitions' rows are counted", BOUND, || {
        let found = admin.value(
            "SELECT format('%s %s %s %s', count(*), count(DISTINCT node_id), sum(rows), sum(rows_written))
             FROM shardman.stat_parts WHERE rel = 't'::regclass AND bytes > 0",
        )?;
        Ok((found == "4 2 1000 1000").then_some(()))
    })?;
    Ok(())
}

#[test]
fn statements_of_all_nodes_are_shown_without_the_commits_between_them() -> anyhow::Result<()> {
    let config = &["shared_preload_libraries=shardman,pg_stat_statements"];
    let cluster = TestCluster::start(&Shape { nodes: 2, is_plain: false, config })?;
    let (one, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    one.run("CREATE TABLE t (id integer PRIMARY KEY, n integer) WITH (distributed_by = 'id', num_parts = 4)")?;
    one.run("INSERT INTO t SELECT i, 0 FROM generate_series(1, 100) AS i")?;
    for node in [&admin, &cluster.superuser(2)?] {
        node.run(
            "CREATE EXTENSION IF NOT EXISTS pg_stat_statements; SELECT pg_stat_statements_reset()",
        )?;
    }
    for _ in 0..20 {
        one.run("BEGIN; UPDATE t SET n = n + 1; COMMIT")?;
    }
    let updates = admin.value(
        "SELECT count(DISTINCT node_id) FROM shardman.gv_stat_statements
         WHERE query ILIKE '%UPDATE%' AND calls >= 20",
    )?;
    ensure!(updates == "2", "UPDATE is shown of {updates} nodes");
    let others = admin.value(
        "SELECT coalesce(string_agg(query, '; '), '') FROM shardman.gv_stat_statements
         WHERE query ~* '^(prepare|commit prepared|rollback prepared)'",
    )?;
    ensure!(others.is_empty(), "{others}");
    Ok(())
}

#[test]
fn only_monitors_see_the_statistics_of_all_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    for statement in [
        "SELECT * FROM shardman.gv_stat_activity",
        "SELECT * FROM shardman.servers",
        "SELECT * FROM shardman.on_all_nodes('pg_stat_activity')",
        "SELECT * FROM shardman.on_all_nodes('server')",
        "SELECT shardman.local_rows('pg_authid')",
    ] {
        let error = one.run(statement).err().map(|error| format!("{error:#}")).unwrap_or_default();
        ensure!(error.contains("permission denied"), "{statement}: {error}");
    }
    cluster.superuser(1)?.run("CREATE ROLE watcher LOGIN IN ROLE pg_monitor")?;
    let watcher = cluster.session_as("watcher", 1)?;
    let nodes = watcher.value("SELECT count(DISTINCT node_id) FROM shardman.gv_stat_activity")?;
    ensure!(nodes == "2", "{nodes}");
    Ok(())
}
