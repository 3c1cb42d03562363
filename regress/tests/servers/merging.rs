//! MERGE into a sharded table: rows, counts and errors are those of a plain table,
//! through every node, whatever the source is.

use anyhow::ensure;
use regress::{Answer, Session, TestCluster, db_error};

use crate::privileges::administer;

/// `{t}` is the target, `{s}` a colocated source and `{r}` a replicated one; rows stay
/// from one statement to the next.
const STATEMENTS: &[&str] = &[
    // One value of the distribution column.
    "MERGE INTO {t} AS t USING (VALUES (1, 10)) AS v (id, v) ON t.id = v.id
         WHEN MATCHED THEN UPDATE SET v = t.v + v.v WHEN NOT MATCHED THEN INSERT VALUES (v.id, v.v)",
    "MERGE INTO {t} AS t USING (SELECT 51 AS id, 'new' AS s) AS v ON t.id = v.id
         WHEN MATCHED THEN UPDATE SET s = v.s WHEN NOT MATCHED THEN INSERT (id, s) VALUES (v.id, v.s)",
    "MERGE INTO {t} AS t USING (SELECT 51 AS id, 'old' AS s) AS v ON t.id = v.id
         WHEN MATCHED AND t.s = 'new' THEN UPDATE SET s = v.s, m = 'ok' WHEN MATCHED THEN DELETE",
    "PREPARE m (int, text) AS MERGE INTO {t} AS t USING (SELECT $1 AS id) AS v ON t.id = v.id
         WHEN MATCHED THEN UPDATE SET s = $2 WHEN NOT MATCHED THEN INSERT (id, s, m) VALUES (v.id, $2, 'ok');
     EXECUTE m (2, 'a'); EXECUTE m (52, 'b'); EXECUTE m (53, 'c'); EXECUTE m (2, 'd'); EXECUTE m (3, 'e');
     EXECUTE m (4, 'f'); EXECUTE m (54, 'g'); DEALLOCATE m",
    "MERGE INTO {t} AS t USING {s} AS s ON t.id = s.id AND t.id = 5 WHEN MATCHED THEN DELETE",
    "MERGE INTO {t} AS t USING (SELECT * FROM {s} WHERE id = 6) AS s ON t.id = s.id
         WHEN MATCHED THEN UPDATE SET v = s.n WHEN NOT MATCHED THEN INSERT VALUES (s.id)",
    // Every partition: a colocated source.
    "MERGE INTO {t} USING {s} ON {t}.id = {s}.id
         WHEN MATCHED AND n % 3 = 0 THEN DELETE
         WHEN MATCHED AND n % 3 = 1 THEN UPDATE SET v = n, s = DEFAULT
         WHEN MATCHED THEN DO NOTHING
         WHEN NOT MATCHED AND n < 120 THEN INSERT (id, v, m) VALUES ({s}.id, n, 'ok')
         WHEN NOT MATCHED THEN INSERT VALUES ({s}.id)",
    "MERGE INTO {t} AS t USING (SELECT id, count(*) AS c, min(n) AS low FROM {s} GROUP BY id) AS s ON s.id = t.id
         WHEN MATCHED AND s.c > 0 THEN UPDATE SET (v, s) = ROW (s.low, 'grouped')
         WHEN NOT MATCHED THEN DO NOTHING",
    "WITH some AS (SELECT id, n FROM {s} WHERE n > 50) MERGE INTO {t} AS t USING some ON t.id = some.id AND some.n > 60
         WHEN NOT MATCHED AND some.id % 2 = 0 THEN INSERT (id, v) VALUES (some.id + 0, some.n)
         WHEN MATCHED THEN UPDATE SET v = some.n",
    "WITH some AS (SELECT id, n FROM {s} WHERE n > 50) MERGE INTO {t} AS t USING some ON t.id = some.id AND some.n > 60
         WHEN NOT MATCHED AND some.id % 2 = 0 THEN DO NOTHING
         WHEN MATCHED THEN UPDATE SET v = some.n",
    "MERGE INTO {t} AS t USING (SELECT s.id, r.v FROM {s} AS s JOIN {r} AS r ON r.id = s.id) AS j ON t.id = j.id
         WHEN MATCHED THEN UPDATE SET v = j.v WHEN NOT MATCHED THEN INSERT (id, v) VALUES (j.id, j.v)",
    // Every partition: rows that are the same on all nodes.
    "MERGE INTO {t} AS t USING {r} ON t.id = {r}.id
         WHEN MATCHED AND {r}.v > 10 THEN DELETE WHEN MATCHED THEN UPDATE SET v = {r}.v
         WHEN NOT MATCHED THEN INSERT (id, v, m) VALUES ({r}.id, {r}.v, 'ok')",
    "MERGE INTO {t} AS t USING (VALUES (1, 'one', 1), (2, 'two', 2), (70, 'seventy', NULL), (71, NULL, 3)) AS v (id, s, n) ON t.id = v.id
         WHEN MATCHED THEN UPDATE SET s = v.s, m = 'ok' WHEN NOT MATCHED THEN INSERT (id, s, m, v) VALUES (v.id, v.s, 'ok', v.n)",
    "MERGE INTO {t} AS t USING generate_series(60, 90) AS i ON t.id = i
         WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT (id, s) VALUES (i, repeat('s', i % 5))",
    "PREPARE m (int[], text[]) AS MERGE INTO {t} AS t USING unnest($1, $2) AS u (id, s) ON t.id = u.id
         WHEN MATCHED THEN UPDATE SET s = u.s WHEN NOT MATCHED THEN INSERT (id, s, v) VALUES (u.id, u.s, length(u.s));
     EXECUTE m ('{1,2,3,91,92}', '{a,b,c,d,e}'); EXECUTE m ('{1,2,93}', '{f,g,h}'); EXECUTE m ('{}', '{}'); DEALLOCATE m",
    "BEGIN; SAVEPOINT a; MERGE INTO {t} AS t USING generate_series(1, 99) AS i ON t.id = i WHEN MATCHED THEN DELETE;
     ROLLBACK TO a; MERGE INTO {t} AS t USING generate_series(1, 9) AS i ON t.id = i WHEN MATCHED THEN UPDATE SET v = -1; COMMIT",
    "MERGE INTO {t} AS t USING generate_series(1, 20) AS i ON t.id = i WHEN MATCHED THEN UPDATE SET v = 0",
    // Rows that other nodes cannot read: read here, once.
    "MERGE INTO {t} AS t USING {l} AS l ON t.id = l.id
         WHEN MATCHED AND l.n > 30 THEN DELETE WHEN MATCHED THEN UPDATE SET v = l.n, m = l.m, s = l.tags[1]
         WHEN NOT MATCHED THEN INSERT (id, v, s, m) VALUES (l.id, l.n, (l.day - date '2026-01-01')::text, l.m)",
    "PREPARE m (int) AS WITH few AS (SELECT * FROM {l} WHERE id < $1) MERGE INTO {t} AS t USING (SELECT f.id, f.n FROM few AS f JOIN {l} AS l USING (id)) AS j
         ON t.id = j.id WHEN MATCHED THEN UPDATE SET v = t.v + $1 WHEN NOT MATCHED THEN INSERT (id, v) VALUES (j.id, $1);
     EXECUTE m (10); EXECUTE m (20); EXECUTE m (0); EXECUTE m (30); EXECUTE m (40); EXECUTE m (50); EXECUTE m (10); DEALLOCATE m",
    "MERGE INTO {t} AS t USING (SELECT n AS id, min(id) AS low FROM {s} GROUP BY n) AS s ON t.id = s.id
         WHEN MATCHED THEN UPDATE SET v = s.low WHEN NOT MATCHED THEN INSERT (id, v) VALUES (s.id, s.low)",
    "MERGE INTO {t} AS t USING (SELECT * FROM {t} ORDER BY id LIMIT 5) AS s ON t.id = s.id WHEN MATCHED THEN UPDATE SET v = s.v + 1",
    "MERGE INTO {t} AS t USING (SELECT id, n FROM {l} WHERE id < 20 FOR UPDATE) AS l ON t.id = l.id WHEN MATCHED THEN UPDATE SET v = l.n + 2",
    "WITH RECURSIVE up (id) AS (SELECT min(id) FROM {l} UNION ALL SELECT id + 7 FROM up WHERE id < 50)
         MERGE INTO {t} AS t USING up ON t.id = up.id WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT (id, v) VALUES (up.id, 8)",
    "MERGE INTO {t} AS t USING (SELECT id + 1000 AS id FROM {t} WHERE id < 5) AS s ON t.id = s.id WHEN NOT MATCHED THEN INSERT (id) VALUES (s.id)",
    // Errors.
    "MERGE INTO {t} AS t USING (VALUES (1, 1), (1, 2)) AS v (id, v) ON t.id = v.id WHEN MATCHED THEN UPDATE SET v = v.v",
    "MERGE INTO {t} AS t USING (VALUES (NULL::int, 1), (1, 2)) AS v (id, v) ON t.id = v.id WHEN NOT MATCHED THEN INSERT VALUES (v.id, v.v)",
    "MERGE INTO {t} AS t USING generate_series(1, 99) AS i ON t.id = i WHEN MATCHED THEN UPDATE SET v = -1000",
    "MERGE INTO {t} AS t USING generate_series(1, 99) AS i ON t.id = i AND t.v = 12345 WHEN NOT MATCHED THEN INSERT (id) VALUES (i)",
    // Columns that stand elsewhere in a leaf than in its parent.
    "ALTER TABLE {t} DROP COLUMN s; ALTER TABLE {t} ADD COLUMN s2 text DEFAULT 'q', ADD COLUMN twice int GENERATED ALWAYS AS (v * 2) STORED",
    "MERGE INTO {t} AS t USING {s} AS s ON t.id = s.id
         WHEN MATCHED AND t.twice > 10 THEN UPDATE SET s2 = 'p', v = s.n WHEN MATCHED THEN DELETE
         WHEN NOT MATCHED THEN INSERT (s2, id, v) VALUES ('n', s.id, s.n)",
];

/// As a role that policies apply to. `{t}` is the target, `{l}` a source with policies of
/// its own.
const UNDER_POLICIES: &[&str] = &[
    "MERGE INTO {t} AS t USING {l} AS l ON t.id = l.id AND t.tenant = l.tenant
         WHEN MATCHED THEN UPDATE SET v = l.v WHEN NOT MATCHED THEN INSERT (id, tenant, v) VALUES (l.id, l.tenant, l.v)",
    "MERGE INTO {t} AS t USING generate_series(1, 60) AS i ON t.id = i
         WHEN MATCHED AND t.v > 3 THEN DELETE WHEN MATCHED THEN UPDATE SET v = t.v + 1",
    // A row that is there and cannot be seen does not match.
    "MERGE INTO {t} AS t USING generate_series(40, 45) AS i ON t.id = i
         WHEN NOT MATCHED THEN INSERT (id, tenant) VALUES (i, 1)",
    "MERGE INTO {t} AS t USING generate_series(100, 110) AS i ON t.id = i WHEN NOT MATCHED THEN INSERT (id, tenant) VALUES (i, i - 103)",
    "MERGE INTO {t} AS t USING generate_series(100, 110) AS i ON t.id = i WHEN NOT MATCHED AND i = 104 THEN INSERT (id, tenant) VALUES (i, i - 103)",
    "MERGE INTO {t} AS t USING generate_series(200, 210) AS i ON t.id = i WHEN NOT MATCHED THEN INSERT (id) VALUES (i)",
    "MERGE INTO {t} AS t USING generate_series(1, 60) AS i ON t.id = i WHEN MATCHED THEN UPDATE SET tenant = 1 + (i > 40)::int",
    "MERGE INTO {t} AS t USING generate_series(1, 60) AS i ON t.id = i WHEN MATCHED THEN UPDATE SET tenant = 1, v = 6",
    // A source whose policy reads another table.
    "CREATE POLICY {t} ON {l} AS RESTRICTIVE USING (id IN (SELECT v * 3 FROM few{at}))",
    "MERGE INTO {t} AS t USING {l} AS l ON t.id = l.id WHEN MATCHED THEN UPDATE SET v = l.v + 1 WHEN NOT MATCHED THEN INSERT (id, tenant, v) VALUES (l.id, l.tenant, l.v)",
    // Policies for what is done, which do not hide rows: the owner makes them.
    "CREATE POLICY updated ON {t} AS RESTRICTIVE FOR UPDATE USING (id < 20) WITH CHECK (v < 50);
     CREATE POLICY deleted ON {t} AS RESTRICTIVE FOR DELETE USING (v < 40);
     CREATE POLICY added ON {t} AS RESTRICTIVE FOR INSERT WITH CHECK (v IS NOT NULL)",
    "MERGE INTO {t} AS t USING {l} AS l ON t.id = l.id WHEN MATCHED THEN UPDATE SET v = 1",
    "MERGE INTO {t} AS t USING {l} AS l ON t.id = l.id WHEN MATCHED AND l.id < 20 THEN UPDATE SET v = 45",
    "MERGE INTO {t} AS t USING {l} AS l ON t.id = l.id WHEN MATCHED AND l.id < 20 THEN UPDATE SET v = t.v + 5",
    "MERGE INTO {t} AS t USING {l} AS l ON t.id = l.id WHEN MATCHED THEN DELETE",
    "MERGE INTO {t} AS t USING {l} AS l ON t.id = l.id WHEN MATCHED AND t.v < 40 AND t.id > 30 THEN DELETE
         WHEN MATCHED THEN DO NOTHING WHEN NOT MATCHED THEN INSERT (id, tenant, v) VALUES (l.id, 1, l.v)",
    "MERGE INTO {t} AS t USING generate_series(300, 310) AS i ON t.id = i WHEN NOT MATCHED THEN INSERT (id, tenant) VALUES (i, 1)",
    "MERGE INTO {t} AS t USING generate_series(300, 310) AS i ON t.id = i WHEN NOT MATCHED THEN INSERT (id, tenant, v) VALUES (i, 1, i)",
];

#[derive(Debug, PartialEq)]
enum Outcome {
    Done(Answer),
    Error(String),
}

fn outcome(session: &Session, sql: &str) -> anyhow::Result<Outcome> {
    match session.answer(sql) {
        Ok(mut answer) => {
            answer.rows.sort();
            Ok(Outcome::Done(answer))
        }
        Err(error) => match db_error(&error) {
            Some(db) => Ok(Outcome::Error(db.code().code().to_owned())),
            None => Err(error),
        },
    }
}

#[test]
fn merge_means_the_same_as_on_a_plain_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = (1..=3).map(|node| cluster.session(node)).collect::<Result<Vec<_>, _>>()?;
    nodes[0].run(
        "SET shardman.broadcast_ddl = on; CREATE TYPE mood AS ENUM ('sad', 'ok'); RESET shardman.broadcast_ddl;
         CREATE TABLE r (id int PRIMARY KEY, v int) WITH (replicated);
         INSERT INTO r SELECT i, i % 20 FROM generate_series(5, 60, 3) AS i",
    )?;
    for (at, node) in nodes.iter().enumerate() {
        let names = [
            [format!("s{at}"), format!("c{at}"), "r".into()],
            [format!("p{at}"), format!("q{at}"), format!("o{at}")],
        ];
        let options = [
            [
                " WITH (distributed_by = 'id', num_parts = 5)".to_owned(),
                format!(" WITH (distributed_by = 'id', colocate_with = 's{at}')"),
            ],
            Default::default(),
        ];
        for ([target, source, _], [first, second]) in names.iter().zip(&options) {
            node.run(&format!(
                "CREATE TABLE {target} (gone int, id int PRIMARY KEY, v int CHECK (v > -500), s text DEFAULT 'd', m mood DEFAULT 'sad'){first};
                 ALTER TABLE {target} DROP COLUMN gone;
                 CREATE TABLE {source} (id int PRIMARY KEY, n int){second};
                 INSERT INTO {target} SELECT i, i, 's' FROM generate_series(1, 40) AS i;
                 INSERT INTO {source} SELECT i, i * 3 + 1 + i % 3 FROM generate_series(2, 50, 2) AS i"
            ))?;
        }
        // A table of this node, for both.
        node.run(&format!(
            "CREATE TABLE o{at} AS SELECT * FROM r;
             CREATE TABLE l{at} (gone int, id int, n int, m mood, tags text[], day date);
             ALTER TABLE l{at} DROP COLUMN gone;
             INSERT INTO l{at} SELECT i, i, 'ok', ARRAY['a' || i, NULL], date '2026-01-01' + i FROM generate_series(3, 60, 3) AS i"
        ))?;
        for template in STATEMENTS {
            let [got, wanted] = [&names[0], &names[1]].map(|[t, s, r]| -> anyhow::Result<_> {
                let sql = template.replace("{t}", t).replace("{s}", s).replace("{r}", r);
                let sql = sql.replace("{l}", &format!("l{at}"));
                let done = outcome(node, &sql)?;
                node.run("ROLLBACK; DEALLOCATE ALL")?;
                let reader = &nodes[(at + usize::from(t.starts_with('s'))) % nodes.len()];
                let reader = if t.starts_with('s') { reader } else { node };
                Ok((done, outcome(reader, &format!("SELECT * FROM {t}"))?))
            });
            let (got, wanted) = (got?, wanted?);
            ensure!(
                got == wanted,
                "node {}: {template}\ncluster: {got:?}\nplain: {wanted:?}",
                at + 1
            );
        }
    }
    administer(&cluster, "CREATE ROLE tenant ROLE app")?;
    for (at, node) in nodes.iter().enumerate() {
        node.run(&format!(
            "CREATE TABLE few{at} AS SELECT i AS v FROM generate_series(1, 30) AS i; GRANT SELECT ON few{at} TO tenant"
        ))?;
        let tables = [
            (format!("u{at}"), " WITH (distributed_by = 'id', num_parts = 5)"),
            (format!("w{at}"), ""),
        ];
        for (table, options) in [&tables[0], &tables[1], &(format!("k{at}"), "")] {
            node.run(&format!(
                "CREATE TABLE {table} (id int PRIMARY KEY, tenant int, v int){options};
                 INSERT INTO {table} SELECT i, 1 + i % 2, i % 7 FROM generate_series(1, 50) AS i;
                 ALTER TABLE {table} ENABLE ROW LEVEL SECURITY; GRANT ALL ON {table} TO tenant;
                 CREATE POLICY own ON {table} USING (tenant = current_setting('app.tenant')::int)"
            ))?;
        }
        for template in UNDER_POLICIES {
            let [got, wanted] = [&tables[0].0, &tables[1].0].map(|table| -> anyhow::Result<_> {
                let sql = template.replace("{t}", table).replace("{l}", &format!("k{at}"));
                let sql = sql.replace("{at}", &at.to_string());
                let role = if template.starts_with("CREATE") { "NONE" } else { "tenant" };
                node.run(&format!("SET app.tenant = 1; SET ROLE {role}"))?;
                let done = outcome(node, &sql)?;
                node.run("RESET ROLE")?;
                Ok((done, outcome(node, &format!("SELECT * FROM {table}"))?))
            });
            let (got, wanted) = (got?, wanted?);
            ensure!(
                got == wanted,
                "node {}: {template}\ncluster: {got:?}\nplain: {wanted:?}",
                at + 1
            );
        }
    }
    // Triggers fire once for a row, where it is, and a partition that moves is followed.
    nodes[1].run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION mark() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.v := NEW.v + 1; RETURN NEW; END';
         CREATE TRIGGER mark BEFORE INSERT OR UPDATE ON s1 FOR EACH ROW EXECUTE FUNCTION mark();
         TRUNCATE s1; PREPARE m AS MERGE INTO s1 AS t USING generate_series(1, 20) AS i ON t.id = i
             WHEN MATCHED THEN UPDATE SET v = t.v + 10 WHEN NOT MATCHED THEN INSERT (id, v) VALUES (i, 0);
         EXECUTE m; EXECUTE m",
    )?;
    ensure!(nodes[2].rows("SELECT DISTINCT v FROM s1")? == [[Some("12".to_owned())]]);
    let move_one = "SELECT shardman.move_part(part_name, 1 + node_id % 3) FROM shardman.parts
                    WHERE rel = 's1'::regclass ORDER BY pnum LIMIT 1";
    regress::jobs::succeeded(&cluster, cluster.superuser(2)?.integer(move_one)?)?;
    nodes[1].run("EXECUTE m")?;
    ensure!(nodes[2].rows("SELECT DISTINCT v FROM s1")? == [[Some("23".to_owned())]]);
    Ok(())
}

#[test]
fn each_node_merges_its_partitions_in_one_request() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 12);
         CREATE TABLE s (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', colocate_with = 't');
         CREATE TABLE r (id int PRIMARY KEY, v int) WITH (replicated);
         INSERT INTO t SELECT i, 0 FROM generate_series(1, 200) i;
         INSERT INTO s SELECT i, 1 FROM generate_series(101, 300) i; INSERT INTO r SELECT * FROM s",
    )?;
    for source in ["s", "r", "generate_series(101, 300) s (id)"] {
        let lines = session.rows(&format!(
            "EXPLAIN (ANALYZE, VERBOSE, COSTS OFF, TIMING OFF, SUMMARY OFF)
             MERGE INTO t USING {source} ON t.id = {}.id WHEN MATCHED THEN UPDATE SET v = t.v + 1
             WHEN NOT MATCHED THEN INSERT (id, v) VALUES (id, 1)",
            if source == "r" { "r" } else { "s" }
        ))?;
        let text = |line: &&String| line.trim().starts_with("Remote Requests:");
        let requests = lines.iter().flatten().flatten().find(text).map(|line| line.trim());
        ensure!(requests == Some("Remote Requests: 2"), "{source}: {lines:?}");
    }
    let sums = session.rows("SELECT count(*), sum(v), max(v) FROM t")?;
    ensure!(sums == [["300", "600", "3"].map(|value| Some(value.to_owned()))], "{sums:?}");
    Ok(())
}

#[test]
fn rows_that_merge_inserts_get_values_of_their_own() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let first = cluster.session(1)?;
    administer(&cluster, "CREATE ROLE merger ROLE app")?;
    first.run(
        "CREATE TABLE t (k int PRIMARY KEY, id bigint GENERATED ALWAYS AS IDENTITY, n serial,
                         u uuid DEFAULT gen_random_uuid(), v int) WITH (distributed_by = 'k', num_parts = 5);
         CREATE TABLE s (k int PRIMARY KEY, v int) WITH (distributed_by = 'k', colocate_with = 't');
         INSERT INTO s SELECT i, i FROM generate_series(1, 60) AS i;
         GRANT SELECT, INSERT, UPDATE ON t, s TO merger; GRANT USAGE ON SEQUENCE t_n_seq TO merger",
    )?;
    for node in 1..=3 {
        let session = cluster.session(node)?;
        session.run("SET ROLE merger")?;
        let end = node * 20;
        // A list, a colocated table, and one row, with rows that are there and rows that are not.
        for source in [
            format!("generate_series(1, {}) AS s (k)", end - 10),
            format!("(SELECT * FROM s WHERE v < {end}) AS s"),
            format!("(VALUES ({end})) AS s (k)"),
        ] {
            session.run(&format!(
                "MERGE INTO t USING {source} ON t.k = s.k WHEN MATCHED THEN UPDATE SET v = t.v + 1
                 WHEN NOT MATCHED AND s.k % 2 = 0 THEN INSERT (k, v) VALUES (s.k, 0)
                 WHEN NOT MATCHED THEN INSERT (k, n, v) VALUES (s.k, DEFAULT, 0)"
            ))?;
        }
        // As after any INSERT; those of matched rows are lost.
        let drawn = format!("SELECT currval('t_n_seq') >= n FROM t WHERE k = {end}");
        ensure!(session.value(&drawn)? == "t");
        let counts = session.rows(
            "SELECT count(*), count(DISTINCT id), count(DISTINCT n), count(DISTINCT u) FROM t",
        )?;
        let all = Some(end.to_string());
        ensure!(counts == [vec![all.clone(), all.clone(), all.clone(), all]], "{counts:?}");
    }
    Ok(())
}

#[test]
fn a_policy_is_not_checked_before_a_sub_select_has_assigned_its_column() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "CREATE TABLE t (id int PRIMARY KEY, level int, a int, b int) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t VALUES (1, 1, 0, 0);
         ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
         CREATE POLICY low ON t USING (level < 10)",
    )?;
    let merge = "MERGE INTO t USING (SELECT 1 AS id) s ON t.id = s.id AND t.id = 1 WHEN MATCHED THEN UPDATE SET";
    for node in 1..=2 {
        let session = cluster.session(node)?;
        let error = session.failure(&format!("{merge} (level, a) = (SELECT t.level + 100, 5)"))?;
        assert_eq!(error.code().code(), "42501", "{error:?}");
        session.run(&format!("{merge} level = level + 1, (b, a) = (SELECT t.b + 2, t.a + 1)"))?;
    }
    assert_eq!(cluster.session(1)?.value("SELECT t::text FROM t")?, "(1,3,2,4)");
    Ok(())
}
