//! What newer versions of PostgreSQL can: on a sharded table it means what it means on a plain one, or is
//! refused with the reason. An older server runs what it knows; the output says what was left out.

use anyhow::ensure;
use regress::{Answer, Session, TestCluster, caseless_collation, db_error};

/// From which version on, and what. Each runs in one schema with sharded tables and in one with plain ones.
/// Where the braces stand sharded tables have their options.
const STATEMENTS: &[(i64, &str)] = &[
    (15, "CREATE TABLE t (id int PRIMARY KEY, v int, s text) {}"),
    (15, "CREATE TABLE c (id int PRIMARY KEY, n int) {beside t}"),
    (15, "INSERT INTO t SELECT g, g, 's' FROM generate_series(1, 20) g"),
    (15, "INSERT INTO c SELECT g, g * 2 FROM generate_series(5, 25, 2) g"),
    // Columns that draw their values.
    (15, "CREATE TABLE i (id int PRIMARY KEY, n int GENERATED ALWAYS AS IDENTITY, a int) {}"),
    (15, "INSERT INTO i (id, a) SELECT g, g FROM generate_series(1, 10) g"),
    (15, "INSERT INTO i (id, a) VALUES (11, 1), (12, 2), (13, 3)"),
    (15, "INSERT INTO i (id, a) VALUES (3, 0), (14, 4) ON CONFLICT (id) DO UPDATE SET a = excluded.a"),
    (15, "INSERT INTO i VALUES (20, 5)"),
    (15, "INSERT INTO i (id, n) OVERRIDING SYSTEM VALUE VALUES (20, 500), (21, 501), (22, 502), (23, 503)"),
    (15, "UPDATE i SET n = 5"),
    (15, "UPDATE i SET id = id + 100 WHERE id < 8"),
    (15, "UPDATE i SET a = a + random()::int * 0 + 1"),
    (15, "SELECT count(*), count(DISTINCT n), sum(a), sum(id) FROM i"),
    // MERGE that reaches more rows, and returns them.
    (17, "BEGIN; MERGE INTO t USING c ON t.id = c.id WHEN MATCHED THEN UPDATE SET v = c.n WHEN NOT MATCHED BY SOURCE THEN DELETE"),
    (17, "SELECT * FROM t"),
    (17, "ROLLBACK; BEGIN; MERGE INTO t USING c ON t.id = c.id WHEN NOT MATCHED BY SOURCE AND t.id > 10 THEN UPDATE SET s = 'gone'
          WHEN NOT MATCHED BY TARGET THEN INSERT VALUES (c.id, c.n, 'new')"),
    (17, "SELECT * FROM t"),
    (17, "ROLLBACK; BEGIN; MERGE INTO t USING (VALUES (5, 50), (50, 5)) AS l (id, n) ON t.id = l.id
          WHEN MATCHED THEN UPDATE SET v = l.n WHEN NOT MATCHED THEN INSERT VALUES (l.id, l.n) WHEN NOT MATCHED BY SOURCE AND t.id > 10 THEN DELETE"),
    (17, "SELECT * FROM t"),
    (17, "ROLLBACK; MERGE INTO t USING generate_series(1, 0) AS l (id) ON t.id = l.id WHEN NOT MATCHED BY SOURCE AND t.id = 20 THEN DELETE"),
    (17, "MERGE INTO t USING c ON t.id = c.id WHEN MATCHED AND c.n > 20 THEN DELETE WHEN MATCHED THEN UPDATE SET v = c.n
          WHEN NOT MATCHED THEN INSERT VALUES (c.id, c.n) RETURNING merge_action(), t.*, c.n"),
    (17, "MERGE INTO t USING (VALUES (5, 50)) AS l (id, n) ON t.id = l.id WHEN MATCHED THEN UPDATE SET v = l.n
          WHEN NOT MATCHED THEN INSERT VALUES (l.id, l.n) RETURNING merge_action(), t.*, l.n"),
    // A row that a policy hides does not meet the source, and is left alone.
    (17, "ALTER TABLE t ENABLE ROW LEVEL SECURITY; GRANT ALL ON t, c TO tenant; CREATE POLICY odd ON t USING (v % 4 = 2); SET ROLE tenant"),
    (17, "MERGE INTO t USING c ON t.id = c.id AND c.id < 8 WHEN MATCHED THEN DELETE WHEN NOT MATCHED BY SOURCE THEN UPDATE SET s = 'seen'"),
    (17, "RESET ROLE; ALTER TABLE t DISABLE ROW LEVEL SECURITY"),
    (15, "SELECT * FROM t"),
    // Rows as they were.
    (18, "UPDATE t SET v = v + 1 WHERE id = 8 RETURNING old.v, new.v, old.*, new"),
    (18, "UPDATE t SET v = v + 1 WHERE id < 9 RETURNING WITH (OLD AS o, NEW AS n) id, o.v, n.v, n.v - o.v"),
    (18, "WITH u AS (UPDATE t SET v = v + random()::int * 0 + 1 RETURNING old.v AS a, new.v AS b, id) SELECT * FROM u"),
    (18, "UPDATE t SET id = id + 100 WHERE id < 8 RETURNING old.id, new.id, old.v, new.s"),
    (18, "DELETE FROM t WHERE id > 104 RETURNING old.v, new.v, id"),
    (18, "INSERT INTO t SELECT g, g FROM generate_series(31, 36) g RETURNING old.v, new.v, old IS NULL, id"),
    (18, "INSERT INTO t VALUES (32, 2) ON CONFLICT (id) DO UPDATE SET v = excluded.v RETURNING old.v, new.v, old.*, new.*"),
    (18, "MERGE INTO t USING generate_series(34, 39) AS l (id) ON t.id = l.id WHEN MATCHED AND l.id > 35 THEN DELETE
          WHEN MATCHED THEN UPDATE SET v = 0 WHEN NOT MATCHED THEN INSERT VALUES (l.id, 7) RETURNING merge_action(), old.v, new.v, l.id"),
    // JSON.
    (15, "CREATE TABLE j (id int PRIMARY KEY, doc jsonb) {}"),
    (15, r#"INSERT INTO j SELECT g, format('{"name": "n%s", "items": [{"v": %s}, {"v": 2}]}', g, g)::jsonb FROM generate_series(1, 9) g"#),
    (16, "SELECT json_arrayagg(id ORDER BY id), json_objectagg(id: id) IS JSON OBJECT FROM j"),
    (16, "SELECT id % 2, json_arrayagg(id ORDER BY id RETURNING jsonb) FROM j WHERE doc IS JSON OBJECT GROUP BY 1"),
    (16, "UPDATE j SET doc = json_object('a': id RETURNING jsonb) WHERE id = 2 RETURNING *"),
    (17, "SELECT id, json_scalar(id), json_serialize(doc), json_value(doc, '$.name') FROM j WHERE json_exists(doc, '$.items[*] ? (@.v > 7)')"),
    (17, "SELECT id, i.* FROM j, json_table(doc, '$.items[*]' COLUMNS (n FOR ORDINALITY, v int PATH '$.v')) AS i WHERE i.v > 3"),
    (17, r#"INSERT INTO j SELECT i.* FROM json_table('[{"id": 21, "doc": 1}, {"id": 22, "doc": 2}]', '$[*]' COLUMNS (id int, doc jsonb)) AS i"#),
    (17, r#"MERGE INTO j USING json_table('[{"id": 21, "doc": 1}, {"id": 24, "doc": 2}]', '$[*]' COLUMNS (id int, doc jsonb)) AS i
            ON j.id = i.id WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT VALUES (i.id, i.doc)"#),
    (15, "SELECT * FROM j"),
    // Generated columns that are computed when they are read.
    (18, "CREATE TABLE g (id int PRIMARY KEY, a int, b int GENERATED ALWAYS AS (a * 2) VIRTUAL, c int GENERATED ALWAYS AS (a * 3)) {}"),
    (18, "INSERT INTO g (id, a) SELECT i, i FROM generate_series(1, 20) i"),
    (18, "INSERT INTO g (id, a) VALUES (21, 1), (22, 2) RETURNING *"),
    (18, "SELECT b, count(*), sum(c) FROM g WHERE b < 30 GROUP BY b"),
    (18, "UPDATE g SET a = b WHERE b = 12 RETURNING *"),
    (18, "UPDATE g SET a = b + random()::int * 0, id = id + 100 WHERE b IN (14, 16)"),
    (18, "ALTER TABLE g ALTER COLUMN b SET EXPRESSION AS (a * 5), ADD COLUMN d text GENERATED ALWAYS AS ('x' || a)"),
    (18, "SELECT * FROM g"),
    // Conditions on groups, which must not become ones on rows.
    (15, "SELECT id % 3, count(*) FROM t GROUP BY ROLLUP (1) HAVING id % 3 IS NULL"),
    (15, "SELECT id % 3, s, 5, count(*), sum(id) FROM t GROUP BY GROUPING SETS ((1, 3), (s, 3), ()) HAVING s IS NULL OR id % 3 = 1 ORDER BY 1, 2, 3"),
    (15, "SELECT id, (SELECT count(*) FROM c WHERE c.id = t.id) FROM t GROUP BY CUBE (id) HAVING id IS NULL OR EXISTS (SELECT FROM c WHERE c.id = t.id)"),
    (15, "SELECT DISTINCT id % 2, sum(count(*)) OVER (ORDER BY id % 2) FROM t GROUP BY ROLLUP (id % 2) HAVING id % 2 IS DISTINCT FROM 1"),
    (18, "SELECT b, count(*) FROM g GROUP BY CUBE (b, a) HAVING b IS NULL"),
    (18, "SELECT b % 2, count(*) FROM g GROUP BY 1 HAVING b % 2 = 0 AND count(*) > 1"),
    (18, "CREATE TABLE k (id int PRIMARY KEY, word text COLLATE public.any_case) {}"),
    (18, "INSERT INTO k SELECT g, CASE g % 2 WHEN 0 THEN 'word' ELSE 'WORD' END FROM generate_series(1, 10) g"),
    // Which one stands for both is open.
    (18, "SELECT count(*) FROM (SELECT count(*) AS n FROM k GROUP BY word HAVING word COLLATE \"C\" = 'word') AS groups WHERE n < 10"),
    (18, "SELECT count(*) FROM (SELECT count(*) AS n FROM k GROUP BY word HAVING word COLLATE \"C\" = 'WORD') AS groups WHERE n < 10"),
    // Constraints.
    (18, "CREATE TABLE n (id int PRIMARY KEY, a int CONSTRAINT there NOT NULL, b int, CONSTRAINT pos CHECK (a > 0) NOT ENFORCED) {}"),
    (18, "INSERT INTO n SELECT i, -i, nullif(i, 5) FROM generate_series(1, 10) i"),
    (18, "INSERT INTO n VALUES (20, NULL)"),
    (18, "ALTER TABLE n ADD CONSTRAINT b_there NOT NULL b"),
    (18, "ALTER TABLE n ADD CONSTRAINT b_there NOT NULL b NOT VALID"),
    (18, "INSERT INTO n VALUES (21, 1), (22, 1), (23, 1)"),
    (18, "ALTER TABLE n VALIDATE CONSTRAINT b_there"),
    (18, "UPDATE n SET b = 5 WHERE id = 5; ALTER TABLE n VALIDATE CONSTRAINT b_there"),
    (18, "ALTER TABLE n RENAME CONSTRAINT there TO here; ALTER TABLE n DROP CONSTRAINT here; INSERT INTO n VALUES (24, NULL, 1)"),
    (18, "CREATE TABLE o (id int REFERENCES n NOT ENFORCED, m int, PRIMARY KEY (id, m), CONSTRAINT o FOREIGN KEY (id) REFERENCES n NOT ENFORCED) {beside n}"),
    (18, "INSERT INTO o VALUES (99, 1), (98, 1), (97, 1), (96, 1)"),
    (18, "ALTER TABLE o DROP CONSTRAINT o, ADD FOREIGN KEY (id) REFERENCES n"),
    (18, "DELETE FROM o; ALTER TABLE o ADD FOREIGN KEY (id) REFERENCES n; INSERT INTO o VALUES (98, 1)"),
    (18, "SELECT conname, contype, conenforced, convalidated, pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid IN ('n'::regclass, 'o'::regclass)"),
    // Rows whose times do not overlap.
    (17, "CREATE TABLE e (id int4range, during daterange, EXCLUDE USING gist (id WITH =, during WITH &&)) {}"),
    (17, "INSERT INTO e SELECT int4range(g, g + 1), '[2026-01-01,2026-02-01)' FROM generate_series(1, 10) g"),
    (17, "INSERT INTO e VALUES ('[3,4)', '[2026-01-15,2026-03-01)')"),
    (17, "INSERT INTO e VALUES ('[4,5)', '[2026-01-15,2026-03-01)')"),
    (17, "INSERT INTO e VALUES ('[3,4)', '[2026-02-01,2026-03-01)'), ('[4,5)', '[2026-02-01,2026-03-01)')"),
    (18, "CREATE TABLE w (id int4range, during daterange, v int, PRIMARY KEY (id, during WITHOUT OVERLAPS)) {}"),
    (18, "INSERT INTO w SELECT int4range(g, g + 1), '[2026-01-01,2026-02-01)' FROM generate_series(1, 10) g"),
    (18, "INSERT INTO w VALUES ('[3,4)', '[2026-01-15,2026-03-01)')"),
    (18, "INSERT INTO w VALUES ('[3,4)', '[2026-01-15,2026-03-01)'), ('[4,5)', '[2026-02-01,2026-03-01)') ON CONFLICT DO NOTHING"),
    (18, "CREATE TABLE f (id int4range, during daterange, FOREIGN KEY (id, PERIOD during) REFERENCES w) {beside w}"),
    (18, "INSERT INTO f VALUES ('[4,5)', '[2026-01-05,2026-02-10)'), ('[5,6)', '[2026-01-05,2026-01-10)')"),
    (18, "INSERT INTO f VALUES ('[5,6)', '[2026-01-05,2026-02-10)')"),
    (18, "INSERT INTO f VALUES ('[6,7)', '[2026-01-05,2026-02-10)')"),
    (18, "DELETE FROM w WHERE id = '[4,5)'"),
    (18, "DELETE FROM w WHERE id = '[5,6)'"),
    (18, "SELECT * FROM w"),
    // Writes via the parent.
    (17, "CREATE TABLE moved (id int PRIMARY KEY, v int) {}"),
    (17, "INSERT INTO moved SELECT g, g FROM generate_series(1, 20) g"),
    (17, "WITH m AS (MERGE INTO moved USING generate_series(5, 25) g ON v = g WHEN MATCHED THEN UPDATE SET id = -id
          WHEN NOT MATCHED THEN INSERT VALUES (g) WHEN NOT MATCHED BY SOURCE THEN DELETE RETURNING merge_action(), *) TABLE m"),
    (18, "UPDATE moved SET id = id + 100 RETURNING old.*, new.*"),
    (17, "TABLE moved"),
];

/// What is refused, with a part of the reason.
const REFUSED: &[(i64, &str, &str)] = &[
    (
        18,
        "INSERT INTO t SELECT g, 0 FROM generate_series(1, 99) g ON CONFLICT (id) DO UPDATE SET v = 0 RETURNING old.v",
        "They are known there only",
    ),
    (18, "ALTER TABLE o ALTER CONSTRAINT o_id_fkey ENFORCED", "constraints of their own"),
];

#[test]
fn what_newer_versions_can_works_on_sharded_tables() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    let version = session.integer("SELECT current_setting('server_version_num')::int / 10000")?;
    cluster.superuser(1)?.run("CREATE ROLE tenant IN ROLE global ROLE app")?;
    session.run(&format!(
        "SET shardman.broadcast_ddl = on;
         CREATE COLLATION public.any_case ({});
         CREATE SCHEMA spread; GRANT USAGE ON SCHEMA spread TO tenant;
         RESET shardman.broadcast_ddl; CREATE SCHEMA plain; GRANT USAGE ON SCHEMA plain TO tenant",
        caseless_collation()?
    ))?;
    let plainly = cluster.session(1)?;
    session.run("SET search_path = spread")?;
    plainly.run("SET search_path = plain")?;
    for (_, statement) in STATEMENTS.iter().filter(|it| it.0 <= version) {
        let (before, rest) = statement.split_once('{').unwrap_or((statement, ""));
        let options = match rest.split_once('}').map(|(options, _)| options) {
            None => String::new(),
            Some("") => "WITH (distributed_by = 'id', num_parts = 5)".into(),
            Some(beside) => {
                let beside = beside.trim_start_matches("beside ");
                format!("WITH (distributed_by = 'id', colocate_with = '{beside}')")
            }
        };
        let spread = outcome(&session, &format!("{before}{options}"))?;
        let plain = outcome(&plainly, before)?;
        ensure!(spread == plain, "{statement}\nsharded: {spread:?}\nplain: {plain:?}");
    }
    for (_, statement, reason) in REFUSED.iter().filter(|it| it.0 <= version) {
        let error = session.failure(statement)?;
        let detail = error.detail().unwrap_or_default();
        ensure!(
            error.code().code() == "0A000" && detail.contains(reason),
            "{statement}: {error:?}"
        );
    }
    if version >= 17 {
        let shown = session.answer("EXPLAIN (MEMORY, COSTS OFF) SELECT * FROM t")?;
        ensure!(format!("{:?}", shown.rows).contains("Memory: used="), "{shown:?}");
    }
    // A node that joins has the same tables.
    cluster.dev(&["add"])?;
    let digest = "SELECT shardman.schema_digest()";
    ensure!(cluster.superuser(4)?.value(digest)? == cluster.superuser(1)?.value(digest)?);
    let later = STATEMENTS.iter().map(|it| it.0).chain(REFUSED.iter().map(|it| it.0));
    let later = later.filter(|from| *from > version).count();
    println!("PostgreSQL {version}: {later} statements of later versions were left out");
    Ok(())
}

/// Rows in any order, or the error's code.
fn outcome(session: &Session, statement: &str) -> anyhow::Result<Result<Answer, String>> {
    match session.answer(statement) {
        Ok(mut answer) => {
            answer.rows.sort();
            Ok(Ok(answer))
        }
        Err(error) => match db_error(&error) {
            Some(db) => Ok(Err(db.code().code().to_owned())),
            None => Err(error),
        },
    }
}
