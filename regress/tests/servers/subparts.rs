//! Partitions of partitions.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use regress::{ORDINARY_ROLE, Session, Shape, TestCluster, db_error, eventually, jobs};

use crate::privileges::superusers;

const READING: &str = "
    CREATE TABLE reading (device int, at timestamptz, value numeric, twice numeric GENERATED ALWAYS AS (value * 2) STORED, PRIMARY KEY (device, at))
        WITH (distributed_by = 'device', num_parts = 6, fillfactor = 80, partition_by = 'at',
              partition_bounds = $${{minvalue,'2026-01-01'},{'2026-01-01','2026-02-01'}}$$);
    CREATE TABLE event (device int, day date, what text)
        WITH (distributed_by = 'device', colocate_with = 'reading', partition_by = 'day', partition_bounds = '{{minvalue,maxvalue}}');
    CREATE INDEX ON reading (value)
";

fn refused(session: &Session, sql: &str, code: &str) -> anyhow::Result<()> {
    let error = session.failure(sql)?;
    ensure!(error.code().code() == code, "{sql}: {error:?}");
    ensure!(!error.message().contains("shard_"), "{sql}: {error:?}");
    Ok(())
}

#[test]
fn ranges_come_and_go_in_every_partition() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(READING)?;
    session.run(
        "INSERT INTO reading SELECT d, '2025-12-20'::timestamptz + h * interval '1 hour', h
             FROM generate_series(1, 20) AS d, generate_series(0, 900) AS h;
         SELECT shardman.create_subpart('reading', 2, ARRAY['2026-02-01', '2026-03-01'])",
    )?;
    // Wherever the row belongs.
    for device in 1..=8 {
        let insert = |at: &str| format!("INSERT INTO reading VALUES ({device}, '{at}', 1)");
        refused(&session, &insert("2026-03-01"), "23514")?;
        refused(&session, &insert("2026-01-01"), "23505")?;
        session.run(&insert("2026-02-10"))?;
        session.run(&format!(
            "UPDATE reading SET at = '2025-01-01' WHERE device = {device} AND at = '2026-02-10'"
        ))?;
        refused(
            &session,
            &format!(
                "UPDATE reading SET at = '2027-01-01' WHERE device = {device} AND at = '2025-01-01'"
            ),
            "23514",
        )?;
    }
    for (sql, code) in [
        ("SELECT shardman.create_subpart('reading', 3, ARRAY['2026-02-20', maxvalue])", "42703"),
        ("SELECT shardman.create_subpart('reading', 3, ARRAY['2026-02-20', 'maxvalue'])", "42P17"),
        (
            "SELECT shardman.create_subpart('reading', 3, ARRAY['2026-05-01', '2026-05-01'])",
            "42P17",
        ),
        (
            "SELECT shardman.create_subpart('reading', 2, ARRAY['2026-05-01', '2026-06-01'])",
            "42710",
        ),
        ("SELECT shardman.create_subpart('reading', 3, ARRAY['2026-05-01'])", "22023"),
        ("SELECT shardman.create_subpart('reading', 3, ARRAY['May', '2026-06-01'])", "22007"),
        ("SELECT shardman.create_subpart('pg_class', 3, ARRAY['1', '2'])", "42809"),
        ("SELECT shardman.drop_subpart('reading', 7)", "42704"),
        (
            "CREATE TABLE t (a int PRIMARY KEY, b int) WITH (distributed_by = 'a', partition_by = 'b')",
            "0A000",
        ),
        ("CREATE TABLE t (a int, b int) WITH (distributed_by = 'a', partition_by = 'c')", "42703"),
        (
            "CREATE TABLE t (a int, b int) WITH (distributed_by = 'a', partition_by = 'b', partition_bounds = '{1,2}')",
            "22023",
        ),
        (
            "CREATE TABLE t (a int, b int) WITH (distributed_by = 'a', partition_by = 'b', partition_bounds = '{{1,3},{2,4}}')",
            "42P17",
        ),
        (
            "CREATE TABLE t (a int, b int, FOREIGN KEY (a, b) REFERENCES t) WITH (distributed_by = 'a', partition_by = 'b')",
            "42704",
        ),
    ] {
        refused(&session, sql, code)?;
    }
    let superuser = cluster.superuser(1)?;

    // Each node looks only where the rows can be.
    for node in 1..=3 {
        let session = cluster.session(node)?;
        let device = session.value(
            "SELECT device FROM generate_series(1, 100) AS device, shardman.parts
             WHERE rel = 'reading'::regclass AND node_id = shardman.my_id()
               AND satisfies_hash_partition(rel, 6, pnum, device) LIMIT 1",
        )?;
        for key in ["", &format!("device = {device} AND ")] {
            let plan = session.value(&format!(
                "EXPLAIN (FORMAT JSON) SELECT * FROM reading WHERE {key} at >= '2026-02-05'"
            ))?;
            ensure!(plan.contains("_s2\"") && !plan.contains("_s1\""), "{plan}");
        }
    }

    ensure!(
        session.integer("SELECT count(*) FROM reading WHERE at < '2026-01-01'")? == 20 * 288 + 8
    );
    cluster.session(2)?.run("SELECT shardman.drop_subpart('reading', 0)")?;
    ensure!(session.integer("SELECT count(*) FROM reading")? == 20 * 613);
    session.run(
        "ALTER TABLE reading RENAME at TO moment; ALTER TABLE reading ADD note text DEFAULT 'x';
         ALTER TABLE reading SET (fillfactor = 50)",
    )?;
    for verb in ["VACUUM", "ANALYZE", "REINDEX TABLE", "CLUSTER"] {
        let using = if verb == "CLUSTER" { " USING reading_pkey" } else { "" };
        session.run(&format!("{verb} reading{using}"))?;
    }
    session.run(
        "SELECT shardman.create_subpart('reading', 0, ARRAY['2026-03-01', '2026-04-01']);
         INSERT INTO reading SELECT d, '2026-03-01' FROM generate_series(1, 20) AS d",
    )?;
    let ranges = session.value("SELECT string_agg(concat_ws(' ', snum, partition_by, lower_bound), ', ' ORDER BY snum) FROM shardman.subparts WHERE rel = 'reading'::regclass")?;
    ensure!(
        ranges
            == "0 moment 2026-03-01 00:00:00+00, 1 moment 2026-01-01 00:00:00+00, 2 moment 2026-02-01 00:00:00+00",
        "{ranges}"
    );
    let rows = superuser
        .integer("SELECT sum(rows) FROM shardman.stat_parts WHERE rel = 'reading'::regclass")?;
    ensure!(rows > 0, "no statistics");
    detached_ranges_keep_their_rows(&cluster, &session)?;
    ranges_come_and_go_by_themselves(&session)?;
    regress::schemas_are_equal(&superusers(&cluster)?)?;
    session.run("TRUNCATE reading; DROP TABLE reading, event CASCADE")?;
    for node in 1..=3 {
        let left = "SELECT (SELECT count(*) FROM shardman.subpart) + (SELECT count(*) FROM shardman.second_level)
                         + (SELECT count(*) FROM pg_class WHERE relnamespace = 'shardman_data'::regnamespace)";
        ensure!(cluster.session(node)?.integer(left)? == 0);
    }
    Ok(())
}

/// Rows of several ranges have the same ctid, by which other nodes name them.
const CHANGES: [&str; 10] = [
    "UPDATE t AS r SET value = r.value + 1 FROM x WHERE r.device = x.device AND r.at = x.at",
    "DELETE FROM t AS r USING x WHERE r.device = x.device AND r.at = x.at + 1",
    "INSERT INTO t VALUES (1, 5, 1), (2, 15, 1), (3, 25, 1), (4, 15, 1), (7, 16, 9)
     ON CONFLICT (device, at) DO UPDATE SET value = excluded.value + (SELECT count(*) FROM x)",
    "UPDATE t AS r SET at = 16 FROM x WHERE r.device = x.device AND r.at = 25 AND r.device <> 7",
    "UPDATE t AS r SET device = r.device + 100 FROM x WHERE r.device = x.device AND r.at = 1",
    "MERGE INTO t AS r USING x ON r.device = x.device AND r.at = 4
     WHEN MATCHED AND r.device < 5 THEN DELETE WHEN MATCHED THEN UPDATE SET value = -7",
    "WITH locked AS (SELECT r.device FROM t AS r JOIN x USING (device) WHERE r.at = 17 FOR UPDATE OF r)
     UPDATE t SET value = 17 WHERE at = 17 AND device IN (SELECT device FROM locked)",
    "DELETE FROM t WHERE at = 2 AND random() >= 0",
    "CREATE TRIGGER doubling BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION doubling()",
    "UPDATE t AS r SET value = r.value + 3, at = r.at + 1 FROM x WHERE r.device = x.device AND r.at IN (9, 19)
         AND NOT EXISTS (SELECT FROM t AS o WHERE o.device = r.device AND o.at = r.at + 1)",
];

fn rows_with_the_same_ctid_are_told_apart(session: &Session) -> anyhow::Result<()> {
    session.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION doubling() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.value := 2 * NEW.value; RETURN NEW; END';
         RESET shardman.broadcast_ddl;
         CREATE TEMP TABLE x AS SELECT d AS device, 15 AS at FROM generate_series(1, 12) AS d",
    )?;
    for setting in ["on", "off"] {
        session.run(&format!(
            "SET shardman.enable_node_statements = {setting};
             CREATE TABLE ranged (device int, at int, value int, PRIMARY KEY (device, at))
                 WITH (distributed_by = 'device', num_parts = 6, partition_by = 'at', partition_bounds = '{{{{0,10}},{{10,20}},{{20,30}}}}');
             CREATE TABLE whole (device int, at int, value int, PRIMARY KEY (device, at)) WITH (distributed_by = 'device', num_parts = 6);
             INSERT INTO ranged SELECT d, a, 0 FROM generate_series(1, 12) AS d, generate_series(0, 29) AS a WHERE a <> 10;
             INSERT INTO whole SELECT * FROM ranged"
        ))?;
        for change in CHANGES {
            for table in ["ranged", "whole"] {
                let change = change.replace(" t ", &format!(" {table} "));
                session.run(&change).with_context(|| change.clone())?;
            }
            let other =
                "(TABLE ranged EXCEPT TABLE whole) UNION ALL (TABLE whole EXCEPT TABLE ranged)";
            let other = session.rows(other)?;
            ensure!(other.is_empty(), "{setting}, {change}: {other:?}");
        }
        session.run("DROP TABLE ranged, whole")?;
    }
    session.run("RESET shardman.enable_node_statements")
}

/// Of a table without a key, whose rows are found by all of their columns.
fn changes_during_a_move_reach_the_right_range(
    cluster: &TestCluster,
    session: &Session,
) -> anyhow::Result<()> {
    let set_rate = |rate: &str| {
        (1..=3).try_for_each(|node| {
            let session = cluster.superuser(node)?;
            session.run(&format!("ALTER SYSTEM SET shardman.move_rate = '{rate}'"))?;
            session.run("SELECT pg_reload_conf()")
        })
    };
    session.run(
        "CREATE TABLE seen (n int, old bool, what text) WITH (distributed_by = 'n', num_parts = 1, partition_by = 'old',
             partition_bounds = '{{minvalue,true},{true,maxvalue}}');
         INSERT INTO seen SELECT n, old, repeat('x', 1000) FROM generate_series(1, 400) AS n, (VALUES (true), (false)) AS o(old)",
    )?;
    // From PostgreSQL 16 on, COPY counts rows only when it writes its buffer of 64 kB, so there must be several.
    set_rate("32kB")?;
    let part = "SELECT shardman.move_part(part_name, node_id % 3 + 1) FROM shardman.parts WHERE rel = 'seen'::regclass";
    let job = cluster.superuser(1)?.integer(part)?;
    regress::eventually("rows are copied", Duration::from_secs(60), || {
        let copied = format!(
            "SELECT FROM shardman.stat_progress_move WHERE job_id = {job} AND phase = 'copying' AND rows_copied > 0"
        );
        Ok((!session.rows(&copied)?.is_empty()).then_some(()))
    })?;
    session.run("UPDATE seen SET what = 'changed' WHERE old AND n <= 50; DELETE FROM seen WHERE NOT old AND n > 350")?;
    set_rate("0")?;
    jobs::succeeded(cluster, job)?;
    let found = session.rows("SELECT old, count(*), count(*) FILTER (WHERE what = 'changed') FROM seen GROUP BY 1 ORDER BY 1")?;
    let row = |of: [&str; 3]| of.map(|value| Some(value.to_owned())).to_vec();
    ensure!(found == [row(["f", "350", "0"]), row(["t", "400", "50"])], "{found:?}");
    session.run("DROP TABLE seen")
}

/// Devices go with their readings, wherever those are.
fn ranges_have_foreign_keys(cluster: &TestCluster, session: &Session) -> anyhow::Result<()> {
    session.run(
        "CREATE TABLE device (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO device SELECT generate_series(1, 20);
         CREATE TABLE measured (device int REFERENCES device ON DELETE CASCADE, at int)
             WITH (distributed_by = 'device', colocate_with = 'device', partition_by = 'at', partition_bounds = '{{0,10}}');
         SELECT shardman.create_subpart('measured', 1, ARRAY['10', '20']);
         INSERT INTO measured SELECT d, a FROM generate_series(1, 20) AS d, generate_series(0, 19) AS a",
    )?;
    let part = "SELECT shardman.move_part(part_name, node_id % 3 + 1) FROM shardman.parts WHERE rel = 'device'::regclass AND pnum = 0";
    jobs::succeeded(cluster, cluster.superuser(1)?.integer(part)?)?;
    for device in 21..=30 {
        for at in [5, 15] {
            refused(session, &format!("INSERT INTO measured VALUES ({device}, {at})"), "23503")?;
        }
    }
    session.run("DELETE FROM device WHERE id <= 10")?;
    ensure!(session.integer("SELECT count(*) FROM measured")? == 200);
    session.run("DROP TABLE measured, device")
}

fn detached_ranges_keep_their_rows(cluster: &TestCluster, session: &Session) -> anyhow::Result<()> {
    let count = "SELECT count(*) FROM reading";
    let all = session.integer(count)?;
    session.run("SELECT shardman.detach_subpart('reading', 1)")?;
    let rest = session.integer(count)?;
    ensure!(0 < rest && rest < all, "{rest} of {all} rows");
    refused(session, "SELECT shardman.detach_subpart('reading', 1)", "55000")?;
    refused(session, "SELECT shardman.attach_subpart('reading', 0)", "55000")?;
    // They are where they were, and stay there.
    let mut detached = 0;
    for node in 1..=3 {
        let tables = "SELECT string_agg(format('SELECT 1 FROM shardman_data.%I', relname), ' UNION ALL ')
                      FROM pg_class WHERE relnamespace = 'shardman_data'::regnamespace AND relname ~ '_s1$' AND relkind = 'r'";
        let session = cluster.session(node)?;
        detached +=
            session.integer(&format!("SELECT count(*) FROM ({}) AS t", session.value(tables)?))?;
    }
    ensure!(detached == all - rest, "{detached} rows of {all} - {rest}");
    let part = "SELECT shardman.move_part(part_name, node_id % 3 + 1) FROM shardman.parts WHERE rel = 'event'::regclass AND pnum = 0";
    let (status, message) = jobs::ended(cluster, cluster.superuser(1)?.integer(part)?)?;
    ensure!(status == "failed" && message.contains("is detached"), "{status}: {message}");
    let narrow = "SELECT shardman.attach_subpart('reading', 1, ARRAY['2026-01-01', '2026-01-02'])";
    refused(session, narrow, "23514")?;
    session.run("SELECT shardman.attach_subpart('reading', 1)")?;
    ensure!(session.integer(count)? == all);
    session.run("CREATE INDEX CONCURRENTLY by_note ON reading (note)")?;
    session.run("REINDEX INDEX CONCURRENTLY by_note")?;
    session.run("SELECT shardman.detach_subpart('reading', 1)")
}

fn ranges_come_and_go_by_themselves(session: &Session) -> anyhow::Result<()> {
    for (arguments, code) in [
        ("'event', '36 hours'", "22023"),
        ("'event', '-1 day'", "22023"),
        ("'event', '1 day', 0, '-1 day'", "22023"),
        // There is one up to maxvalue.
        ("'event', '1 day'", "22023"),
        ("'pg_class', '1 day'", "42809"),
    ] {
        refused(session, &format!("SELECT shardman.retention({arguments})"), code)?;
    }
    session.run(
        "SELECT shardman.drop_subpart('event', 0);
         SELECT shardman.create_subpart('event', 5, ARRAY[(current_date - 30)::text, (current_date - 20)::text]);
         SELECT shardman.create_subpart('event', 6, ARRAY[(current_date - 20)::text, (current_date - 5)::text]);
         SELECT shardman.retention('event', '5 days', 2, '10 days')",
    )?;
    let present = || {
        session.value(
            "SELECT string_agg(format('%s..%s', lower_bound::date - current_date, upper_bound::date - current_date), ' ' ORDER BY snum)
             FROM shardman.subparts WHERE rel = 'event'::regclass",
        )
    };
    regress::eventually("ranges are as the rule says", Duration::from_secs(60), || {
        Ok((present()? == "-20..-5 -5..0 0..5 5..10 10..15").then_some(()))
    })
    .with_context(|| present().unwrap_or_default())?;
    session
        .run("INSERT INTO event SELECT d, current_date + 14 FROM generate_series(1, 20) AS d")?;
    // What comes later can be seen.
    let later = "SELECT string_agg(format('%s %s %s', action, snum, partition_bound[2]::date - current_date), ', ' ORDER BY snum)
                 FROM shardman.subparts_due('event', now() + interval '6 days')";
    ensure!(session.value(later)? == "drop 6 -5, create 11 20", "{}", session.value(later)?);
    session.run("SELECT shardman.retention('event', NULL)")?;
    ensure!(session.rows("SELECT * FROM shardman.retention")?.is_empty());
    Ok(())
}

#[test]
fn a_rule_that_cannot_be_followed_holds_up_no_other() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let (session, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    session.run("SET statement_timeout = '30s'")?;
    for table in ["stuck", "sound"] {
        session.run(&format!(
            "CREATE TABLE {table} (d int, at timestamp)
                 WITH (distributed_by = 'd', num_parts = 1, partition_by = 'at', partition_bounds = '{{{{2021-01-01,2021-01-30}}}}')"
        ))?;
    }
    for step in ["1 month -29 days", "1 day -23 hours", "1 microsecond", "1 minute"] {
        refused(&session, &format!("SELECT shardman.retention('stuck', '{step}')"), "22023")?;
    }
    // Steps whose ranges would be dropped at once do not count.
    let due = "SELECT count(*) FROM shardman.subparts_due('stuck') WHERE action = 'create'";
    session.run("BEGIN; SELECT shardman.retention('stuck', '1 minute', 2, '5 minutes')")?;
    assert_eq!(session.integer(due)?, 8);
    session.run("ROLLBACK")?;
    // As an earlier release may have stored them.
    for step in ["1 microsecond", "1 month -29 days"] {
        admin.run(&format!(
            "UPDATE shardman.second_level SET step = '{step}', ahead = 2
             WHERE table_id = (SELECT table_id FROM shardman.sharded_table WHERE rel = 'stuck'::regclass)"
        ))?;
        refused(&session, due, "22023")?;
    }
    session.run("SELECT shardman.retention('sound', '100 years', 0)")?;
    regress::eventually("the other table gets its range", Duration::from_secs(60), || {
        let ranges = "SELECT count(*) FROM shardman.subparts WHERE rel = 'sound'::regclass";
        Ok((session.integer(ranges)? == 2).then_some(()))
    })
}

/// Writes rows of one device until it is told to stop, moves some to another range, and returns
/// how many there are.
fn write(cluster: &TestCluster, device: u16, is_over: &AtomicBool) -> anyhow::Result<i64> {
    let session = cluster.session(device % 2 + 1)?;
    let mut rows = 0;
    let insist = |sql: &str| -> anyhow::Result<()> {
        while let Err(error) = session.run(sql) {
            let code = db_error(&error).map(|error| error.code().code().to_owned());
            match code.as_deref() {
                Some("40001" | "40P01" | "55P03") => std::thread::sleep(Duration::from_millis(5)),
                _ => return Err(error).context(sql.to_owned()),
            }
        }
        Ok(())
    };
    while !is_over.load(Ordering::Relaxed) {
        let at = format!("timestamptz '2026-01-10' + {rows} * interval '1 second'");
        insist(&format!("INSERT INTO reading VALUES ({device}, {at}, {rows})"))?;
        insist(&format!("INSERT INTO event VALUES ({device}, '2026-01-01', '{rows}')"))?;
        if rows % 3 == 0 {
            insist(&format!(
                "UPDATE reading SET at = at + interval '1 month' WHERE device = {device} AND at = {at}"
            ))?;
            insist(&format!(
                "UPDATE event SET day = '2026-02-02' WHERE device = {device} AND what = '{rows}'"
            ))?;
        }
        rows += 1;
        // One device is written without a pause; the others leave CPU time to the moves.
        if device > 1 {
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    Ok(rows)
}

#[test]
fn changes_from_other_nodes_reach_the_right_range() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = cluster.session(1)?;
    rows_with_the_same_ctid_are_told_apart(&session)?;
    changes_during_a_move_reach_the_right_range(&cluster, &session)?;
    ranges_have_foreign_keys(&cluster, &session)
}

#[test]
fn ranges_go_with_their_partitions_while_others_write() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(READING)?;
    session.run(
        "SELECT shardman.create_subpart('reading', 2, ARRAY['2026-02-01', '2026-03-01']);
         INSERT INTO reading SELECT d, '2025-12-01' FROM generate_series(1, 100) AS d;
         SELECT shardman.drop_subpart('event', 0);
         SELECT shardman.create_subpart('event', 1, ARRAY['minvalue', '2026-02-01']);
         SELECT shardman.create_subpart('event', 2, ARRAY['2026-02-01', 'maxvalue'])",
    )?;
    let config = ["shared_preload_libraries=shardman", "max_prepared_transactions=10"];
    let server = TestCluster::untouched(&Shape { nodes: 1, is_plain: true, config: &config })?;
    server.superuser(1)?.run("CREATE EXTENSION shardman")?;
    let superuser = cluster.superuser(1)?;

    let is_over = AtomicBool::new(false);
    let written = std::thread::scope(|scope| {
        let (cluster, is_over) = (&cluster, &is_over);
        let writers: Vec<_> =
            (1..=4).map(|device| scope.spawn(move || write(cluster, device, is_over))).collect();
        let work = || -> anyhow::Result<()> {
            session.run("SELECT shardman.drop_subpart('reading', 0)")?;
            session.run(
                "SELECT shardman.create_subpart('reading', 0, ARRAY['2026-03-01', '2026-04-01'])",
            )?;
            let add = format!(
                "SELECT shardman.add_node('{}', rebalance => true)",
                server.superuser_connstr(1)
            );
            ensure!(superuser.integer(&add)? == 3);
            let job = "SELECT max(id) FROM shardman.cmd_log WHERE cmd_type = 'rebalance'";
            jobs::succeeded(cluster, superuser.integer(job)?)?;
            let parts = session.rows("SELECT part_name, node_id % 3 + 1 FROM shardman.parts WHERE rel = 'reading'::regclass AND pnum < 3")?;
            for part in parts {
                let [Some(name), Some(node)] = part.as_slice() else { bail!("{part:?}") };
                let job =
                    superuser.integer(&format!("SELECT shardman.move_part('{name}', {node})"))?;
                jobs::succeeded(cluster, job)?;
            }
            Ok(())
        };
        let worked = work();
        is_over.store(true, Ordering::Relaxed);
        let written: anyhow::Result<Vec<_>> = writers
            .into_iter()
            .map(|writer| writer.join().expect("writers do not panic"))
            .collect();
        worked.and(written)
    })?;
    let connstr = server.superuser_connstr(1);
    let newcomer =
        Session::open(&connstr.replace("user=postgres", &format!("user={ORDINARY_ROLE}")))?;
    for (device, rows) in (1..).zip(&written) {
        ensure!(*rows > 10, "device {device}: {rows} rows only");
        let found = newcomer.rows(&format!(
            "SELECT count(*), count(*) FILTER (WHERE at >= '2026-02-01'), sum(twice), (SELECT count(*) FROM event WHERE device = {device})
             FROM reading WHERE device = {device}"
        ))?;
        let expected = [*rows, (rows + 2) / 3, rows * (rows - 1), *rows];
        ensure!(
            found == [expected.map(|n| Some(n.to_string())).to_vec()],
            "{found:?}, not {expected:?}"
        );
    }
    ensure!(
        newcomer.integer(
            "SELECT count(*) FROM shardman.parts WHERE rel = 'reading'::regclass AND node_id = 3"
        )? > 0
    );
    ensure!(superuser.rows("SELECT * FROM shardman.leftovers()")?.is_empty());
    let ranges =
        "SELECT string_agg(s::text, ', ' ORDER BY snum, rel::text) FROM shardman.subparts AS s";
    ensure!(newcomer.value(ranges)? == session.value(ranges)?);
    // The newcomer has whole partitions, with their indexes.
    newcomer
        .run("SELECT shardman.create_subpart('reading', 9, ARRAY['2026-04-01', 'maxvalue'])")?;
    newcomer.run("INSERT INTO reading SELECT d, '2027-01-01' FROM generate_series(1, 100) AS d")?;
    refused(
        &session,
        "INSERT INTO reading SELECT d, '2027-01-01' FROM generate_series(1, 100) AS d",
        "23505",
    )
}

#[test]
fn triggers_of_ranges_fire_once_where_the_client_is() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, at int, v int)
             WITH (distributed_by = 'id', num_parts = 4, partition_by = 'at', partition_bounds = '{{0,5},{5,10}}');
         CREATE TABLE seen (what text);
         CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS
             'BEGIN INSERT INTO seen VALUES (TG_TABLE_NAME); RETURN coalesce(NEW, OLD); END'",
    )?;
    for when in ["BEFORE", "AFTER"] {
        session.run(&format!(
            "CREATE OR REPLACE TRIGGER see {when} INSERT OR UPDATE OR DELETE ON t FOR EACH ROW EXECUTE FUNCTION see()"
        ))?;
        for change in [
            "INSERT INTO t SELECT i, i % 10 FROM generate_series(1, 40) AS i",
            "UPDATE t SET v = 1",
            "MERGE INTO t USING generate_series(1, 40) AS i ON id = i WHEN MATCHED THEN UPDATE SET v = 2",
            "DELETE FROM t",
        ] {
            session.run(&format!("DELETE FROM seen; {change}"))?;
            assert_eq!(
                session.value("SELECT (what, count(*)) FROM seen GROUP BY what")?,
                "(t,40)",
                "{when} {change}"
            );
        }
    }
    Ok(())
}

#[test]
fn truncate_empties_the_ranges_of_all_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(READING)?;
    one.run(
        "INSERT INTO reading SELECT d, at, 1
         FROM generate_series(1, 20) AS d, unnest('{2025-12-20,2026-01-20}'::timestamptz[]) AS at",
    )?;
    let count = "SELECT count(*) FROM reading";
    one.run("BEGIN; TRUNCATE reading")?;
    assert_eq!(one.integer(count)?, 0);
    one.run("ROLLBACK")?;
    assert_eq!(two.integer(count)?, 40);
    two.run("TRUNCATE reading, event")?;
    assert_eq!(one.integer(count)?, 0);
    Ok(())
}

#[test]
fn an_attached_range_gets_the_foreign_keys_that_it_has_missed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE currency (id int PRIMARY KEY) WITH (replicated);
         CREATE TABLE sale (shop int, day int, currency int) PARTITION BY RANGE (day)
             WITH (distributed_by = 'shop', num_parts = 2);
         CREATE TABLE early PARTITION OF sale FOR VALUES FROM (0) TO (10);
         INSERT INTO sale SELECT shop, 1, 99 FROM generate_series(1, 6) AS shop",
    )?;
    session.run("ALTER TABLE sale DETACH PARTITION early")?;
    session.run("ALTER TABLE sale ADD FOREIGN KEY (currency) REFERENCES currency")?;
    let attach = "ALTER TABLE sale ATTACH PARTITION early FOR VALUES FROM (0) TO (10)";
    refused(&session, attach, "23503")?;
    session.run("INSERT INTO currency VALUES (99)")?;
    session.run(attach)?;
    for shop in 1..=6 {
        refused(&session, &format!("INSERT INTO sale VALUES ({shop}, 2, 98)"), "23503")?;
    }
    Ok(())
}

#[test]
fn a_bound_has_the_value_of_its_expression_under_any_settings() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    // India's abbreviation is read back as Israel's.
    session.run(
        "SET datestyle = 'SQL, DMY'; SET timezone = 'Asia/Kolkata'; SET extra_float_digits = -5",
    )?;
    for (kind, bound) in [
        ("timestamptz", "'2026-03-02 00:00+05:30'::timestamptz"),
        ("float8", "1 / 3::float8"),
        ("int", "39.6"),
    ] {
        session.run(&format!(
            "CREATE TABLE t (id int, r {kind}) PARTITION BY RANGE (r) WITH (distributed_by = 'id', num_parts = 2);
             CREATE TABLE late PARTITION OF t FOR VALUES FROM ({bound}) TO (maxvalue);
             INSERT INTO t SELECT id, {bound} FROM generate_series(1, 6) AS id"
        ))?;
        let is_exact = format!(
            "SELECT lower_bound::{kind} = ({bound})::{kind} FROM shardman.subparts WHERE rel = 't'::regclass"
        );
        assert_eq!(session.value(&is_exact)?, "t", "{bound}");
        session.run("DROP TABLE t")?;
    }
    Ok(())
}

#[test]
fn the_name_of_a_range_has_its_place_in_the_search_path() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE SCHEMA live; CREATE SCHEMA archive; SET search_path = live, archive;
         CREATE TABLE t (id int, r int) PARTITION BY RANGE (r) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE archive.early AS SELECT 1 AS id;
         CREATE TABLE IF NOT EXISTS early PARTITION OF t FOR VALUES FROM (0) TO (10);
         INSERT INTO t SELECT id, 5 FROM generate_series(1, 6) AS id;
         DROP TABLE early",
    )?;
    assert_eq!(session.integer("SELECT count(*) FROM t")?, 0);
    assert_eq!(session.integer("SELECT count(*) FROM archive.early")?, 1);
    Ok(())
}

#[test]
fn bounds_follow_an_enums_label_that_is_renamed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TYPE urgency AS ENUM ('low', 'normal', 'high');
         CREATE TABLE t (id int, r urgency) PARTITION BY RANGE (r) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE later PARTITION OF t FOR VALUES FROM ('normal') TO ('high');
         ALTER TYPE urgency RENAME VALUE 'normal' TO 'it''s'; ALTER TYPE urgency RENAME VALUE 'high' TO 'normal'",
    )?;
    let bounds = "SELECT lower_bound || ' to ' || upper_bound FROM shardman.subparts";
    for node in 1..=2 {
        assert_eq!(cluster.session(node)?.value(bounds)?, "it's to normal");
    }
    session.run(
        "CREATE TABLE u (id int, r urgency[]) PARTITION BY RANGE (r) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    refused(&session, "ALTER TYPE urgency RENAME VALUE 'low' TO 'least'", "0A000")
}

/// A table with one row, in a range named `old`.
fn with_named_range(schema: &str, table: &str) -> String {
    format!(
        "CREATE TABLE {schema}.{table} (k int, d int) PARTITION BY RANGE (d) WITH (distributed_by = 'k', num_parts = 2);
         CREATE TABLE {schema}.old PARTITION OF {schema}.{table} FOR VALUES FROM (0) TO (10);
         INSERT INTO {schema}.{table} VALUES (1, 1);"
    )
}

#[test]
fn drop_table_refuses_a_name_of_two_ranges() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run("CREATE SCHEMA live")?;
    session.run(&(with_named_range("live", "visit") + &with_named_range("public", "click")))?;
    refused(&session, "DROP TABLE other.public.old", "0A000")?;
    session.run("ALTER TABLE live.visit SET SCHEMA public")?;
    refused(&session, "DROP TABLE old", "55000")?;
    session.run("ALTER TABLE click DETACH PARTITION old")?;
    let count = |table| session.integer(&format!("SELECT count(*) FROM {table}"));
    assert_eq!([count("visit")?, count("click")?], [1, 0]);
    Ok(())
}

#[test]
fn alter_table_does_not_skip_a_range_as_missing() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run(&with_named_range("public", "visit"))?;
    for change in ["ADD CHECK (k > 0)", "RENAME TO kept", "SET SCHEMA public"] {
        refused(&session, &format!("ALTER TABLE IF EXISTS old {change}"), "0A000")?;
        session.run(&format!("ALTER TABLE IF EXISTS missing {change}"))?;
    }
    Ok(())
}

#[test]
fn drop_table_that_has_waited_spares_the_successor_of_its_range() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let (first, second) = (cluster.session(1)?, cluster.session(1)?);
    first.run(&with_named_range("public", "visit"))?;
    first.run(
        "BEGIN; DROP TABLE old; CREATE TABLE new PARTITION OF visit FOR VALUES FROM (10) TO (20);
         INSERT INTO visit VALUES (1, 11)",
    )?;
    std::thread::scope(|scope| {
        let dropping = scope.spawn(|| second.run("DROP TABLE IF EXISTS old"));
        let waited = until_processes(
            &cluster,
            1,
            "query LIKE 'DROP%' AND wait_event_type IN ('Extension', 'Lock')",
        );
        first.run("COMMIT").and(waited).and(dropping.join().expect("no panic"))
    })?;
    assert_eq!(first.integer("SELECT count(*) FROM visit")?, 1);
    Ok(())
}

#[test]
fn retention_that_has_waited_goes_by_the_new_rule() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    // The first range is due in five seconds, when the rule is being changed.
    session.run(
        "CREATE TABLE t (k int, at timestamptz) PARTITION BY RANGE (at) WITH (distributed_by = 'k', num_parts = 1);
         CREATE TABLE old PARTITION OF t FOR VALUES FROM (MINVALUE) TO ('2000-01-01');
         CREATE TABLE new PARTITION OF t FOR VALUES FROM ('2000-01-01') TO ('3000-01-01');
         INSERT INTO t VALUES (1, '1999-01-01')",
    )?;
    session.run(
        "BEGIN; SELECT shardman.retention('t', '1 year', 0, make_interval(secs => extract(epoch FROM now() - '2000-01-01') + 5)); COMMIT;
         BEGIN; SELECT shardman.retention('t', '1 year', 0, '500 years')",
    )?;
    let worker = "backend_type = 'shardman retention worker'";
    until_processes(
        &cluster,
        1,
        &format!("{worker} AND wait_event_type IN ('Extension', 'Lock')"),
    )?;
    session.run("COMMIT")?;
    until_processes(&cluster, 0, worker)?;
    assert_eq!(session.integer("SELECT count(*) FROM t")?, 1);
    Ok(())
}

fn until_processes(cluster: &TestCluster, count: i64, condition: &str) -> anyhow::Result<()> {
    let watcher = cluster.superuser(1)?;
    let sql = format!("SELECT count(*) FROM pg_stat_activity WHERE {condition}");
    eventually(condition, Duration::from_secs(60), || {
        Ok((watcher.integer(&sql)? == count).then_some(()))
    })
}

#[test]
fn detached_ranges_are_dropped_with_their_table_only_by_cascade() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, day int) WITH (distributed_by = 'id', num_parts = 2, partition_by = 'day', partition_bounds = '{{0,10}}');
         INSERT INTO t SELECT generate_series(1, 9), 1; SELECT shardman.detach_subpart('t', 0)",
    )?;
    refused(&session, "DROP TABLE t", "2BP01")?;
    session.run("DROP TABLE t CASCADE")?;
    let left = "SELECT count(*) FROM pg_class WHERE relnamespace = 'shardman_data'::regnamespace";
    assert_eq!(cluster.session(2)?.integer(left)?, 0);
    Ok(())
}

#[test]
fn no_range_is_due_twice_when_the_clocks_go_back() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE m (k int, at timestamp) WITH (distributed_by = 'k', num_parts = 1, partition_by = 'at',
             partition_bounds = $${{'2099-10-25 00:00','2099-10-25 01:00'}}$$);
         SELECT shardman.retention('m', '1 hour', 2); SET timezone = 'Europe/Berlin'",
    )?;
    let hours = "SELECT array_agg(extract(hour FROM partition_bound[1]::timestamp) ORDER BY snum)
                 FROM shardman.subparts_due('m', '2099-10-25 00:00+00')";
    assert_eq!(session.value(hours)?, "{1,2,3}");
    session.run("SELECT shardman.create_subpart('m', snum, partition_bound) FROM shardman.subparts_due('m', '2099-10-25 00:00+00')")
}
