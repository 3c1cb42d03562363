//! Changes of a distribution column, and MERGE in any form: rows, triggers and keys are those of a plain table.

use regress::{TestCluster, key_on_node};

use crate::twins::Twins;
use crate::waiting::{behind, code_of};

const COLOCATED: &str = "distributed_by = 'k', colocate_with = 'tenant'";

/// A query for all rows of some tables.
pub fn contents(tables: &[&str]) -> String {
    let all = Vec::from_iter(tables.iter().map(|it| format!("SELECT '{it}' || {it} FROM {it}")));
    format!("{} ORDER BY 1", all.join(" UNION ALL "))
}

#[test]
fn referencing_rows_follow_a_key_along_several_paths() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let twins = Twins::on(&cluster)?;
    let follows = "ON UPDATE CASCADE ON DELETE CASCADE";
    twins.create(
        "CREATE TABLE tenant (k int PRIMARY KEY, next int)",
        "distributed_by = 'k', num_parts = 5",
    )?;
    for table in ["sale", "product"] {
        twins.create(&format!("CREATE TABLE {table} (k int REFERENCES tenant {follows}, n int, PRIMARY KEY (k, n))"), COLOCATED)?;
    }
    twins.create(
        &format!("CREATE TABLE line (k int REFERENCES tenant {follows}, n int, was int,
                      FOREIGN KEY (k, n) REFERENCES sale {follows}, FOREIGN KEY (k, n) REFERENCES product {follows})"),
        COLOCATED,
    )?;
    twins.create(
        &format!("CREATE TABLE far (id int, k int REFERENCES tenant {follows})"),
        "distributed_by = 'id', num_parts = 3",
    )?;
    twins.compare(
        &[
            "INSERT INTO tenant SELECT generate_series(1, 150); INSERT INTO sale SELECT k, generate_series(1, 2) FROM tenant;
             INSERT INTO product TABLE sale; INSERT INTO line SELECT *, k FROM sale; INSERT INTO far SELECT k, k FROM tenant",
            "UPDATE tenant SET k = -k",
            "WITH moved AS (UPDATE tenant SET k = -k RETURNING k) SELECT sum(k) FROM moved",
            "UPDATE tenant SET k = 2 WHERE k = 1",
            "UPDATE sale SET k = 999 WHERE k = 1",
            "DELETE FROM far WHERE k < 10",
            // A row takes the key that another has just given up.
            "WITH a AS (UPDATE tenant SET k = 200 WHERE k = 2 RETURNING k) UPDATE tenant SET k = 2 FROM a WHERE tenant.k = 1",
            "WITH a AS (DELETE FROM tenant WHERE k = 4 RETURNING k) UPDATE tenant SET k = a.k FROM a WHERE tenant.k = 3",
            "CREATE VIEW low AS SELECT * FROM tenant WHERE k < 400 WITH CHECK OPTION; UPDATE low SET k = k + 300 WHERE k < 9",
            "CREATE FUNCTION hand_over() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.k := coalesce(NEW.next, NEW.k); RETURN NEW; END';
             CREATE TRIGGER t BEFORE INSERT OR UPDATE ON tenant FOR EACH ROW EXECUTE FUNCTION hand_over()",
            "UPDATE tenant SET next = 500 WHERE k = 20 RETURNING *",
            "UPDATE tenant SET next = k + 600 WHERE k BETWEEN 30 AND 40",
            "INSERT INTO tenant SELECT 0, generate_series(700, 710) RETURNING *",
        ],
        &contents(&["tenant", "sale", "product", "line", "far"]),
    )
}

#[test]
fn triggers_see_a_row_that_moves_as_updated() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create(
        "CREATE TABLE t (gone int, k int PRIMARY KEY, v smallint, long text)",
        "distributed_by = 'k', num_parts = 5",
    )?;
    twins.create("CREATE TABLE trail (what text)", "distributed_by = 'what', num_parts = 2")?;
    twins.compare(
        &[
            "INSERT INTO t SELECT 0, k, 0, string_agg(md5(i::text), '' ORDER BY i) FROM generate_series(1, 12) k, generate_series(1, 200) i GROUP BY k",
            // Remote partitions get other column numbers, and stored rows lack the last column.
            "ALTER TABLE t DROP gone, ALTER v TYPE int; ALTER TABLE t ADD late int DEFAULT 7",
            "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 INSERT INTO trail VALUES (concat_ws(' ', TG_TABLE_NAME, TG_NAME, TG_OP, OLD.k, OLD.late, md5(OLD.long), NEW.k));
                 RETURN CASE WHEN NEW.k = 103 THEN NULL ELSE coalesce(NEW, OLD) END; END $$;
             CREATE FUNCTION tally() RETURNS trigger LANGUAGE plpgsql AS
                 'BEGIN INSERT INTO trail SELECT concat((SELECT sum(k) FROM o), -sum(k)) FROM n; RETURN NULL; END';
             CREATE TRIGGER a AFTER INSERT OR UPDATE OR DELETE ON t FOR EACH ROW EXECUTE FUNCTION note();
             CREATE TRIGGER b BEFORE INSERT OR UPDATE OR DELETE ON t FOR EACH ROW EXECUTE FUNCTION note();
             CREATE TRIGGER c AFTER UPDATE OF v ON t FOR EACH ROW EXECUTE FUNCTION note();
             CREATE CONSTRAINT TRIGGER d AFTER UPDATE ON t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note();
             CREATE TRIGGER e AFTER UPDATE ON t REFERENCING OLD TABLE AS o NEW TABLE AS n EXECUTE FUNCTION tally()",
            "UPDATE t SET k = k + 100",
            "MERGE INTO t USING generate_series(105, 115) AS s ON k = s WHEN MATCHED AND k < 107 THEN DELETE
                 WHEN MATCHED THEN UPDATE SET k = k + 100, v = 1 WHEN NOT MATCHED THEN INSERT VALUES (-s)",
        ],
        &contents(&["t", "trail"]),
    )?;
    let returned = twins.nodes[0].rows("WITH m AS (UPDATE t SET k = k + 1000 RETURNING k, tableoid, ctid, xmin) TABLE m ORDER BY k")?;
    assert_eq!(returned, twins.nodes[0].rows("SELECT k, tableoid, ctid, xmin FROM t ORDER BY k")?);
    Ok(())
}

#[test]
fn merge_takes_any_source_condition_and_action() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create(
        "CREATE TABLE t (k int PRIMARY KEY, v int)",
        "distributed_by = 'k', num_parts = 5",
    )?;
    twins.create("CREATE TABLE s (k int, v int)", "distributed_by = 'k', num_parts = 3")?;
    twins.create(
        "CREATE TABLE m (k int, day int)",
        "distributed_by = 'k', num_parts = 3, partition_by = 'day', partition_bounds = '{{0,10},{10,99}}'",
    )?;
    twins.compare(
        &[
            "INSERT INTO t SELECT i, i FROM generate_series(1, 30) AS i; INSERT INTO m TABLE t;
             INSERT INTO s SELECT k + 10, k + 10 + k % 2 * 100 FROM t",
            "MERGE INTO t USING s ON t.v = s.v WHEN MATCHED AND t.k < 15 THEN DELETE WHEN NOT MATCHED THEN INSERT VALUES (s.v + 100)",
            "MERGE INTO t USING s ON t.k = s.k WHEN MATCHED AND t::text <> s::text THEN UPDATE SET v = (SELECT count(*) FROM t)",
            "MERGE INTO t USING (SELECT k::bigint FROM s) AS s ON t.k = s.k WHEN MATCHED THEN UPDATE SET v = -s.k",
            "MERGE INTO t USING s JOIN m USING (k) ON t.k = m.day - 1 WHEN MATCHED THEN UPDATE SET k = -t.k, v = random() * 0",
            "MERGE INTO t USING s ON t.k < s.k WHEN MATCHED THEN UPDATE SET v = 0",
            "MERGE INTO t USING s ON false WHEN NOT MATCHED THEN INSERT VALUES (s.k + 1000)",
            "MERGE INTO t USING s ON false WHEN NOT MATCHED THEN INSERT VALUES (s.k + 1000)",
            "WITH d AS (DELETE FROM s WHERE k > 35 RETURNING k) MERGE INTO t USING d ON t.k = d.k + 1000 WHEN MATCHED THEN DELETE",
            "WITH d AS (DELETE FROM t WHERE k = 1 RETURNING k) MERGE INTO t USING d ON t.k = d.k WHEN MATCHED THEN DELETE",
            "MERGE INTO m USING s ON m.day = s.k - 8 WHEN MATCHED THEN UPDATE SET k = m.k + s.k % 2, day = 28 - day",
        ],
        &contents(&["t", "s", "m"]),
    )
}

#[test]
fn merge_rechecks_a_row_for_which_it_has_waited() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let first = cluster.session(1)?;
    first.run(
        "CREATE TABLE t (k int, code int, v int) WITH (distributed_by = 'k', num_parts = 4)",
    )?;
    let merge = "MERGE INTO t USING generate_series(1, 1) AS s ON code = s WHEN MATCHED AND v = 9 THEN DELETE
                 WHEN MATCHED THEN UPDATE SET k = k + 1, v = (to_json(t) ->> 'v')::int + 1 WHEN NOT MATCHED THEN INSERT VALUES (0, s, -1)";
    let keys = [key_on_node(&cluster, "t", 1)?, key_on_node(&cluster, "t", 2)?];
    for node in [1, 2] {
        let (key, other) = (&keys[usize::from(node) - 1], &keys[2 - usize::from(node)]);
        for (change, code, expected) in [
            ("UPDATE t SET v = 5".to_owned(), None, "{6}"),
            ("UPDATE t SET v = 9".to_owned(), None, "{}"),
            ("UPDATE t SET code = 2".to_owned(), None, "{-1,0}"),
            ("DELETE FROM t".to_owned(), None, "{-1}"),
            (format!("UPDATE t SET k = {other}"), Some("40001"), "{0}"),
        ] {
            first.run(&format!("DELETE FROM t; INSERT INTO t VALUES ({key}, 1, 0)"))?;
            first.run(&format!("BEGIN; {change}"))?;
            let (_, outcome) = behind(
                &cluster.superuser(node)?,
                (&first, "COMMIT"),
                (cluster.session(1)?, merge),
            )?;
            assert_eq!(code_of(&outcome), code, "{change} on node {node}: {outcome:?}");
            assert_eq!(
                first.value("SELECT ARRAY(SELECT v FROM t ORDER BY v)")?,
                expected,
                "{change} on node {node}"
            );
        }
    }
    Ok(())
}

#[test]
fn keys_are_checked_when_the_statement_ends() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = Twins::on(&cluster)?;
    twins
        .create("CREATE TABLE tenant (k int PRIMARY KEY)", "distributed_by = 'k', num_parts = 6")?;
    twins.create("CREATE TABLE tree (k int REFERENCES tenant, n int, up int, PRIMARY KEY (k, n), FOREIGN KEY (k, up) REFERENCES tree)", COLOCATED)?;
    twins.create("CREATE TABLE seat (k int UNIQUE DEFERRABLE, guest int)", COLOCATED)?;
    twins.compare(
        &[
            "INSERT INTO seat SELECT i, i FROM generate_series(1, 12) AS i",
            "UPDATE seat SET k = k + 1",
            "UPDATE seat SET k = 15 - k",
            "UPDATE seat SET k = 2 WHERE k = 3",
            "UPDATE seat SET k = 2 WHERE k = 3",
            "WITH p AS (INSERT INTO tenant SELECT generate_series(1, 24)) INSERT INTO tree SELECT i, j, 3 - j FROM generate_series(1, 12) i, generate_series(1, 2) j",
            "UPDATE tree SET k = k + 12",
            "UPDATE tree SET k = 1, up = NULL WHERE (k, n) = (13, 1)",
            "UPDATE tree SET k = 1, up = NULL WHERE (k, n) = (13, 1)",
            "WITH c AS (DELETE FROM tree) DELETE FROM tenant",
        ],
        &contents(&["tenant", "tree", "seat"]),
    )
}

#[test]
fn an_upsert_moves_the_row_that_it_conflicts_with() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create(
        "CREATE TABLE tenant (k int PRIMARY KEY, mail text UNIQUE)",
        "distributed_by = 'k', num_parts = 5",
    )?;
    twins.create(
        "CREATE TABLE sale (k int REFERENCES tenant ON UPDATE CASCADE ON DELETE CASCADE)",
        COLOCATED,
    )?;
    let twice = "INSERT INTO tenant VALUES (115), (999) ON CONFLICT (k) DO UPDATE SET k = 999";
    twins.compare(
        &[
            "INSERT INTO tenant SELECT i, 'm' || i FROM generate_series(1, 20) AS i; INSERT INTO sale SELECT k FROM tenant",
            "INSERT INTO tenant SELECT generate_series(11, 30) ON CONFLICT (k) DO UPDATE SET k = excluded.k + 100
                 WHERE tenant.k <> 12 RETURNING *, xmax = 0",
            "INSERT INTO tenant SELECT i + 200, 'm' || i FROM generate_series(-3, 9) AS i
                 ON CONFLICT (mail) DO UPDATE SET k = excluded.k RETURNING *, xmax = 0",
            "INSERT INTO tenant SELECT generate_series(25, 33) ON CONFLICT (k) DO UPDATE SET k = excluded.k RETURNING k, xmax = 0",
            "INSERT INTO tenant VALUES (10) ON CONFLICT (k) DO UPDATE SET k = 12",
            twice, twice, twice,
            "CREATE FUNCTION tidy() RETURNS trigger LANGUAGE plpgsql AS
                 'BEGIN NEW.k := abs(NEW.k); NEW.mail := lower(NEW.mail); RETURN NEW; END';
             CREATE TRIGGER tidy BEFORE INSERT ON tenant FOR EACH ROW EXECUTE FUNCTION tidy()",
            "INSERT INTO tenant SELECT -i, 'M' || i FROM generate_series(1, 40) AS i ON CONFLICT DO NOTHING RETURNING *",
            "INSERT INTO tenant SELECT -i, 'M' || i FROM generate_series(21, 50) AS i ON CONFLICT (k) DO UPDATE SET mail = excluded.mail",
        ],
        &contents(&["tenant", "sale"]),
    )
}

#[test]
fn an_upsert_that_moves_rows_waits_for_a_concurrent_insertion() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let first = cluster.session(1)?;
    first.run(
        "CREATE TABLE t (k int PRIMARY KEY, v int) WITH (distributed_by = 'k', num_parts = 4)",
    )?;
    for node in [1, 2] {
        let key = key_on_node(&cluster, "t", node)?;
        for (level, end, code, expected) in [
            ("READ COMMITTED", "COMMIT", None, (-key, 1)),
            ("READ COMMITTED", "ROLLBACK", None, (key, 2)),
            ("REPEATABLE READ", "COMMIT", Some("40001"), (key, 1)),
        ] {
            first.run("DELETE FROM t")?;
            first.run(&format!("BEGIN; INSERT INTO t VALUES ({key}, 1)"))?;
            let upsert = format!(
                "BEGIN ISOLATION LEVEL {level}; INSERT INTO t VALUES ({key}, 2) ON CONFLICT (k) DO UPDATE SET k = -t.k; COMMIT"
            );
            let (_, outcome) =
                behind(&cluster.superuser(node)?, (&first, end), (cluster.session(1)?, &upsert))?;
            assert_eq!(code_of(&outcome), code, "{level}, {end} on node {node}: {outcome:?}");
            assert_eq!(
                (first.integer("SELECT k FROM t")?, first.integer("SELECT v FROM t")?),
                expected
            );
        }
    }
    Ok(())
}

#[test]
fn rows_that_move_share_their_requests() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE t (k int, n int) WITH (distributed_by = 'k', num_parts = 2)")?;
    let [here, there] = [key_on_node(&cluster, "t", 1)?, key_on_node(&cluster, "t", 2)?];
    session.run(&format!("INSERT INTO t SELECT {here}, generate_series(1, 250); BEGIN"))?;
    for key in [there, here, there] {
        session.run(&format!("UPDATE t SET k = {key}"))?;
    }
    // Each request is a command of the other node's transaction.
    assert_eq!(
        session.value("SELECT (count(*), sum(n), max(cmin::text::int) < 50) FROM t")?,
        "(250,31375,t)"
    );
    Ok(())
}
