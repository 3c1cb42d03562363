//! Subpartitions together with other features: lists, a default, keys between nodes and redistribution.

use regress::{Session, TestCluster};

use crate::twins::{Twins, are_refused, are_unsupported, dump_and_restore};
use crate::via_parent::contents;
use crate::waiting::code_of;

const BY_DAY: &str = "distributed_by = 'k', num_parts = 3, partition_by = 'day', partition_bounds = '{{0,10},{10,20},{default}}'";

/// Moves the first partition of a table to the next of three nodes.
fn move_one(cluster: &TestCluster, table: &str) -> anyhow::Result<()> {
    let admin = cluster.superuser(1)?;
    let job = admin.integer(&format!("SELECT shardman.move_part(part_name, node_id % 3 + 1) FROM shardman.parts WHERE rel = '{table}'::regclass AND pnum = 0"))?;
    admin.run(&format!("SELECT shardman.wait_cmd({job})"))
}

fn subparts(session: &Session) -> anyhow::Result<String> {
    session.value("SELECT string_agg(s::text, ' ' ORDER BY snum) FROM shardman.subparts AS s")
}

#[test]
fn lists_and_a_default_take_the_rows_that_they_take_on_one_server() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create(
        "CREATE TABLE t (k int, place text) PARTITION BY LIST (place)",
        "distributed_by = 'k', num_parts = 3",
    )?;
    let fill = "INSERT INTO t SELECT k, unnest(ARRAY['null', 'default', 'a,}''\"b', NULL, 'x', 'y']) FROM generate_series(1, 6) AS k";
    twins.compare(
        &[
            "CREATE TABLE words PARTITION OF t FOR VALUES IN ('default'); CREATE TABLE odd PARTITION OF t FOR VALUES IN ('a,}''\"b', NULL)",
            fill,
            "CREATE TABLE rest PARTITION OF t DEFAULT",
            fill,
            "CREATE TABLE x PARTITION OF t FOR VALUES IN ('x')",
            "UPDATE t SET place = NULL WHERE place = 'x'; CREATE TABLE x PARTITION OF t FOR VALUES IN ('x')",
            "ALTER TABLE t DETACH PARTITION rest",
            "ALTER TABLE t ATTACH PARTITION rest FOR VALUES IN ('null', 'y'); CREATE TABLE other PARTITION OF t DEFAULT",
        ],
        &contents(&["t"]),
    )?;
    let session = &twins.nodes[1];
    are_refused(
        session,
        &[
            ("CREATE TABLE n PARTITION OF t DEFAULT", "42P17"),
            ("SELECT shardman.create_subpart('t', 9, ARRAY['z', NULL])", "42P17"),
            ("SELECT shardman.retention('t', '1 day')", "22023"),
        ],
    )?;
    move_one(&cluster, "t")?;
    let bounds = "SELECT list, is_default FROM shardman.subparts ORDER BY snum";
    let before = session.rows(bounds)?;
    dump_and_restore(&cluster, "t")?;
    assert_eq!(session.rows(bounds)?, before);
    // `repair()` reads the bounds from the partitions.
    let admin = cluster.superuser(1)?;
    let read = admin.value("SELECT r[1] || r[2] FROM shardman.restored_ranges(ARRAY(SELECT inhrelid FROM pg_inherits WHERE inhparent = 't'::regclass)) AS r")?;
    assert_eq!(
        read.replace("\"place\"", "place"),
        "LIST (place){{'default'},{'a,}''\"b', NULL},{'null', 'y'},{'x'},{DEFAULT}}"
    );
    twins.compare(&[fill], &contents(&["t"]))
}

#[test]
fn foreign_keys_hold_while_rows_change_ranges_and_ranges_come_and_go() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let twins = Twins::on(&cluster)?;
    twins
        .create("CREATE TABLE kind (id int PRIMARY KEY)", "distributed_by = 'id', num_parts = 2")?;
    twins.create("CREATE TABLE event (k int, day int, kind int REFERENCES kind ON DELETE CASCADE, PRIMARY KEY (k, day))", BY_DAY)?;
    twins.create("CREATE TABLE note (k int, day int, FOREIGN KEY (k, day) REFERENCES event ON UPDATE CASCADE ON DELETE CASCADE)", "distributed_by = 'k', colocate_with = 'event'")?;
    let session = &twins.nodes[0];
    session.run("SELECT shardman.create_subpart('event', 3, '{20,30}')")?;
    move_one(&cluster, "event")?;
    twins.compare(
        &[
            "INSERT INTO kind SELECT generate_series(0, 3); INSERT INTO event SELECT i, i % 30, i % 4 FROM generate_series(1, 90) AS i;
             INSERT INTO note SELECT k, day FROM event",
            "INSERT INTO event SELECT k, 50, 9 FROM note WHERE k = 5",
            "INSERT INTO note VALUES (1, 2)",
            "UPDATE event SET day = day + 7",
            "UPDATE event SET day = day + 10 FROM kind WHERE k = kind.id",
            "UPDATE event SET kind = 9 WHERE day = 25",
            "DELETE FROM kind WHERE id = 1",
            "DELETE FROM event WHERE day BETWEEN 18 AND 24",
        ],
        &contents(&["event", "note"]),
    )?;
    are_refused(
        session,
        &[
            ("SELECT shardman.drop_subpart('event', 0)", "23503"),
            ("SELECT shardman.detach_subpart('event', 2)", "23503"),
        ],
    )?;
    are_unsupported(session, &["ALTER TABLE event ALTER CONSTRAINT event_kind_fkey DEFERRABLE"])?;
    session.run("DELETE FROM note WHERE day < 10; SELECT shardman.detach_subpart('event', 0); DELETE FROM kind WHERE id = 2")?;
    let attach = "SELECT shardman.attach_subpart('event', 0)";
    are_refused(session, &[(attach, "23503")])?;
    session.run(&format!("INSERT INTO kind VALUES (2); {attach}"))?;
    session.run("INSERT INTO note SELECT k, day FROM event; DELETE FROM event")?;
    assert_eq!(session.integer("SELECT count(*) FROM note")?, 0);
    Ok(())
}

#[test]
fn the_values_of_a_unique_key_come_and_go_with_their_range() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE t (k int, day int, code int, UNIQUE (code, day)) WITH ({BY_DAY});
         INSERT INTO t SELECT i, i, 1 FROM generate_series(0, 29) AS i"
    ))?;
    // The days that rows of another key can still take.
    let free = "WITH new AS (INSERT INTO t SELECT 99, generate_series(0, 29), 1 ON CONFLICT DO NOTHING RETURNING day)
                SELECT concat_ws(' ', count(*), min(day), max(day)) FROM new";
    for (change, expected) in [
        ("UPDATE t SET day = 40 WHERE day = 3", "1 3 3"),
        ("SELECT shardman.detach_subpart('t', 1)", "11 3 19"),
        ("SELECT shardman.attach_subpart('t', 1)", "1 3 3"),
        (
            "SELECT shardman.drop_subpart('t', 2); SELECT shardman.create_subpart('t', 2, '{default}')",
            "11 3 29",
        ),
    ] {
        session.run(change)?;
        assert_eq!(session.value(free)?, expected, "{change}");
        session.run("DELETE FROM t WHERE k = 99")?;
        assert_eq!(
            cluster.superuser(2)?.rows("SELECT * FROM shardman.verify()")?.len(),
            0,
            "{change}"
        );
    }
    are_refused(&session, &[("INSERT INTO t VALUES (77, 5, 1)", "23505")])
}

#[test]
fn a_table_keeps_its_ranges_and_their_rule_when_it_is_redistributed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (k int, day date, v int, PRIMARY KEY (k, day)) PARTITION BY RANGE (day) WITH (distributed_by = 'k', num_parts = 2);
         SELECT shardman.create_subpart('t', 5, '{minvalue,2020-01-01}');
         CREATE TABLE later PARTITION OF t FOR VALUES FROM ('2020-01-01') TO ('3000-01-01');
         SELECT shardman.retention('t', '1 day');
         INSERT INTO t SELECT i, date '2020-01-01' - i, 0 FROM generate_series(1, 60) AS i",
    )?;
    let (before, mut updates) = (subparts(&session)?, 0);
    for change in
        ["ALTER TABLE t SET (num_parts = 4)", "ALTER TABLE t SET (distributed_by = 'day')"]
    {
        let asking = cluster.session(2)?;
        let job = std::thread::spawn(move || asking.run(change));
        while !job.is_finished() {
            let outcome = session.run(&format!(
                "UPDATE t SET day = day + 20, v = v + 1 WHERE k = {}",
                updates % 60 + 1
            ));
            if !matches!(code_of(&outcome), Some("40001" | "40P01")) {
                outcome?;
                updates += 1;
            }
        }
        job.join().expect("no panic")?;
    }
    session.run("BEGIN; ALTER TABLE t SET (num_parts = 3); COMMIT")?;
    let third = cluster.session(3)?;
    assert_eq!(third.value("SELECT (count(*), sum(v)) FROM t")?, format!("(60,{updates})"));
    assert_eq!(subparts(&third)?, before);
    assert_eq!(
        third.value("SELECT step FROM shardman.retention WHERE rel = 't'::regclass")?,
        "1 day"
    );
    are_unsupported(
        &session,
        &["ALTER TABLE t DETACH PARTITION later; ALTER TABLE t SET (num_parts = 2)"],
    )
}

#[test]
fn keys_of_ranges_are_checked_when_the_statement_ends() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE p (k int PRIMARY KEY)", "distributed_by = 'k', num_parts = 3")?;
    twins.create(
        "CREATE TABLE t (k int REFERENCES p, day int, PRIMARY KEY (k, day) DEFERRABLE)",
        &format!("{BY_DAY}, colocate_with = 'p'"),
    )?;
    twins.compare(
        &[
            "WITH new AS (INSERT INTO t SELECT generate_series(1, 20), 1 RETURNING k) INSERT INTO p TABLE new",
            "UPDATE t SET k = 21 - k",
            "UPDATE t SET k = k / 2 + 1",
            "UPDATE t SET k = k + 1, day = 15",
        ],
        &contents(&["t"]),
    )
}

#[test]
fn a_range_that_has_missed_an_action_is_not_attached() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE p (k int PRIMARY KEY) WITH (distributed_by = 'k', num_parts = 3);
         CREATE TABLE t (k int REFERENCES p ON UPDATE CASCADE, day int) WITH ({BY_DAY}, colocate_with = 'p');
         INSERT INTO p SELECT generate_series(1, 6); INSERT INTO t SELECT k, 1 FROM p"
    ))?;
    session.run("SELECT shardman.detach_subpart('t', 0); UPDATE p SET k = -k")?;
    let attach = "SELECT shardman.attach_subpart('t', 0)";
    are_refused(&session, &[(attach, "23503")])?;
    session.run("UPDATE p SET k = -k")?;
    session.run(attach)
}

#[test]
fn a_snapshot_from_before_a_key_was_rebuilt_is_refused() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (owner, reader) = (cluster.session(1)?, cluster.session(2)?);
    owner.run(&format!(
        "CREATE TABLE t (k int, day int, UNIQUE (day)) WITH ({BY_DAY}); INSERT INTO t VALUES (1, 1)"
    ))?;
    reader.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")?;
    owner.run("SELECT shardman.drop_subpart('t', 2)")?;
    are_refused(&reader, &[("SELECT * FROM t WHERE day = 1", "40001")])
}
