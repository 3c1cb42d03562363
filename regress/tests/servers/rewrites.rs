//! Statements that tempt the planners to mix up query levels or to overlook a clause. Each runs as an
//! ordinary role on sharded tables and on plain tables with the same rows, and must give the same answer.

use std::time::Duration;

use regress::{Session, TestCluster, eventually, has_icu, key_on_node};

use crate::twins::Twins;

/// `{by k}` and `{copied}` stand for the options of a sharded and of a replicated table.
const TABLES: &str = r#"
CREATE TABLE "Bestellung für" (k int PRIMARY KEY, g int, n numeric, t text, doc json) {by k};
CREATE TABLE line (k int, pos int) {by k};
CREATE TABLE total (k int, n int) {by k};
CREATE TABLE shop (k int) {by k};
CREATE TABLE word (t text, k int) {by t};
CREATE TABLE secret (k int PRIMARY KEY, v int) {by k};
CREATE TABLE tag (id int PRIMARY KEY, grp int) {copied};
CREATE TABLE seen (g int) {copied};
CREATE TABLE wish (id int PRIMARY KEY, x int, name text, doc json);
INSERT INTO "Bestellung für"
    SELECT i, i % 5, CASE WHEN i % 2 = 0 THEN 1.0 ELSE 1.00 END, 'w' || i % 7, json_build_object('a', i % 3)
    FROM generate_series(1, 40) i;
INSERT INTO line SELECT i % 20 + 1, i FROM generate_series(1, 50) i;
INSERT INTO word SELECT 'w' || i % 3 || repeat(' ', i / 3), i FROM generate_series(0, 17) i;
CREATE TABLE pair (a int, b int);
INSERT INTO pair SELECT i, i + i % 2 FROM generate_series(1, 6) i;
INSERT INTO shop VALUES (100);
INSERT INTO secret SELECT i, i FROM generate_series(1, 12) i;
INSERT INTO tag SELECT i, i % 3 FROM generate_series(1, 8) i;
INSERT INTO wish SELECT i, i + 1, 'w' || 2 * i, '{}' FROM generate_series(1, 6) i;
CREATE VIEW ord AS SELECT * FROM "Bestellung für";
CREATE VIEW counter AS TABLE total;
CREATE RULE counted AS ON INSERT TO counter DO INSTEAD INSERT INTO total SELECT 1, 1;
CREATE VIEW inbox AS TABLE total;
CREATE RULE noted AS ON INSERT TO inbox DO INSTEAD INSERT INTO total SELECT new.k, new.n;
CREATE VIEW best AS SELECT k FROM "Bestellung für" ORDER BY k DESC;
CREATE VIEW offer AS SELECT k, t, (SELECT max(k) FROM word) AS top FROM "Bestellung für";
CREATE FUNCTION group_of(wanted int) RETURNS int STABLE RETURN (SELECT g FROM "Bestellung für" WHERE k = wanted);
ALTER TABLE secret ENABLE ROW LEVEL SECURITY;
CREATE POLICY visible ON secret USING (v + 0 + 0 + 0 + 0 > 3);
CREATE TABLE member (k int, g int) {by k};
INSERT INTO member SELECT i, i FROM generate_series(1, 9) i;
ALTER TABLE member ENABLE ROW LEVEL SECURITY;
CREATE POLICY listed ON member USING (EXISTS (SELECT FROM line WHERE line.pos = 10 * member.g));
ANALYZE "Bestellung für", line, word, tag, wish"#;

/// A column of one query level must not be taken for one of another. `{o}` is the first table.
const LEVELS: &[&str] = &[
    // A condition on an outer column, pushed into a subquery.
    "SELECT id FROM wish WHERE EXISTS (SELECT FROM shop, offer WHERE offer.k = wish.id + 37) ORDER BY 1",
    "SELECT id FROM (VALUES (1), (2), (30)) AS v (id) WHERE EXISTS (SELECT FROM shop, offer WHERE offer.k = v.id + 37) ORDER BY 1",
    "SELECT id FROM wish WHERE EXISTS
         (SELECT FROM shop, (SELECT k FROM offer WHERE k < (SELECT max(k) FROM offer)) AS s WHERE s.k = wish.id + 37) ORDER BY 1",
    "DELETE FROM wish WHERE NOT EXISTS (SELECT FROM shop, offer WHERE offer.k = wish.id + 37);
     SELECT id FROM wish ORDER BY 1",
    // Sharded tables that a correlated sub-select reads in one request.
    "SELECT id, (SELECT count(o.k) FROM tag t LEFT JOIN {o} o ON o.g = t.id WHERE t.grp = w.id) FROM wish w ORDER BY 1",
    "SELECT id, (SELECT count(o.k) FROM tag t LEFT JOIN {o} o ON o.g = t.id AND o.k > w.x) FROM wish w ORDER BY 1",
    "SELECT id, (SELECT count(o.k) FROM generate_series(1, w.id) s LEFT JOIN {o} o ON o.g = s) FROM wish w ORDER BY 1",
    "SELECT id, (SELECT count(*) FROM tag t WHERE t.grp = w.id AND EXISTS (SELECT FROM {o} o WHERE o.g = t.id))
     FROM wish w ORDER BY 1",
    // A column of a table that is read first equals the join column, and is not read itself.
    "SELECT count(*) FROM {o} o JOIN pair p ON o.k = p.b WHERE p.b = p.a",
    "SELECT count(*) FROM {o} o JOIN pair p ON o.g = p.b WHERE p.b = p.a",
    "SELECT count(*) FROM {o} o JOIN (SELECT a, b FROM pair WHERE a = b OFFSET 0) p ON o.k = p.b",
    "DELETE FROM line l WHERE NOT EXISTS (SELECT FROM pair p WHERE p.a = p.b AND p.b = l.k); SELECT count(*) FROM line",
    // A rule joins its action with the rows of the statement.
    "INSERT INTO counter SELECT k, g FROM {o} WHERE k < 7; SELECT count(*) FROM total",
    "INSERT INTO inbox SELECT k, g FROM {o} WHERE k < 7; SELECT * FROM total ORDER BY 1",
    // A WITH query with an outer column, beside a table that is read first.
    "SELECT count(*) FROM {o} o JOIN tag ON o.k = id,
         LATERAL (WITH w AS MATERIALIZED (SELECT grp) SELECT word.k FROM w LEFT JOIN word ON word.k = w.grp) l",
    "SELECT k, (WITH w AS (SELECT o.g) SELECT count(*) FROM w JOIN word ON word.k = w.g JOIN w v ON v.g = word.k) FROM {o} o ORDER BY 1",
    "SELECT k FROM {o} o WHERE EXISTS (WITH w AS MATERIALIZED (SELECT * FROM word WHERE word.k = o.g) SELECT FROM w JOIN line ON pos = w.k) ORDER BY 1",
    // A full join keeps all rows of one side, though the other one is tied to an outer row.
    "SELECT k, (SELECT count(*) FROM (SELECT k FROM line WHERE k = o.k) s FULL JOIN line t ON s.k = t.k) FROM {o} o ORDER BY 1",
    "SELECT count(*) FROM {o} o, LATERAL (SELECT k FROM line WHERE k = o.k) s FULL JOIN line t ON s.k = t.k",
    "SELECT k FROM {o} o WHERE EXISTS (SELECT FROM tag FULL JOIN line t ON id = t.k AND t.k = o.k WHERE t.pos = o.k) ORDER BY 1",
    // A column of the outer query beside an aggregate.
    "SELECT id, (SELECT max(k) + t.grp FROM {o} o WHERE o.g = t.id) FROM tag t ORDER BY 1",
    "SELECT k FROM {o} o WHERE 50 < (SELECT max(pos) + o.k FROM line WHERE pos = o.g * 10) ORDER BY 1",
    "SELECT EXISTS (SELECT FROM {o} o WHERE o.k = max(t.id)) FROM tag t",
    // The tables of an INSERT move one level down when its values need a cast.
    "INSERT INTO total SELECT 77, count(*) FROM {o} RETURNING *",
    "INSERT INTO total SELECT 77, count(*) FROM {o} WHERE k = 4 RETURNING *",
    "INSERT INTO total SELECT 77, row_number() OVER () FROM {o}; SELECT count(*), max(n) FROM total",
    "INSERT INTO total SELECT k, count(*) FROM line WHERE k = 4 GROUP BY k RETURNING *",
    // A column of a MERGE's source that only a sub-select reads.
    "MERGE INTO line l USING wish w ON l.k = w.id WHEN MATCHED THEN UPDATE SET pos = (SELECT grp FROM tag WHERE id = w.x);
     SELECT * FROM line ORDER BY 1, 2",
    "SELECT * FROM (SELECT g, k FROM {o}) s ORDER BY k LIMIT 7 FOR UPDATE",
    // A column that USING merges is printed without its table.
    "SELECT k, (SELECT count(*) FROM (VALUES (1), (2), (3)) b (k) WHERE b.k = c.k)
     FROM (SELECT k FROM line LEFT JOIN (SELECT k::bigint FROM word) w USING (k)) c ORDER BY 1",
    "SELECT k FROM (SELECT k FROM line LEFT JOIN (SELECT k::bigint FROM word) w USING (k)) c
     WHERE EXISTS (SELECT FROM tag, (VALUES (1), (2)) b (k) WHERE b.k = c.k OFFSET 0) ORDER BY 1",
    // Sub-selects need no privilege on the partition, whichever node has the key.
    "SELECT (SELECT (SELECT count(*) FROM line WHERE k = o.k) FROM {o} o WHERE k = 1)",
    "SELECT k FROM {o} o WHERE k = {key} AND EXISTS (SELECT FROM line WHERE k = o.k)",
    "SELECT (SELECT count(*) FROM line WHERE k = o.k) FROM {o} o WHERE k = {key}",
    "UPDATE {o} o SET g = (SELECT count(*) FROM line WHERE k = o.k) WHERE k = {key} RETURNING g",
];

/// The same, where the two columns have different types: mixing them up crashes the backend.
const LEVELS_WITH_OTHER_TYPES: &[&str] = &[
    "SELECT name FROM (SELECT name FROM wish OFFSET 0) w
     WHERE EXISTS (SELECT FROM line, (SELECT t, (SELECT max(k) FROM {o}) FROM word) g WHERE g.t = w.name) ORDER BY 1",
    "SELECT (SELECT count(o.k) FROM tag t LEFT JOIN {o} o ON o.g = t.id WHERE t.grp = c.id)
     FROM tag a JOIN tag b ON b.grp = a.id JOIN tag c ON c.grp = b.id ORDER BY 1",
    "SELECT * FROM (SELECT t, k FROM {o}) s ORDER BY k LIMIT 2 FOR UPDATE",
];

/// No clause may be overlooked.
const CLAUSES: &[&str] = &[
    // The order of a subquery, a view or a WITH query.
    "SELECT array_agg(k) FROM (SELECT k FROM {o} ORDER BY k) s",
    "WITH s AS (SELECT k FROM {o} ORDER BY k DESC) SELECT string_agg(k::text, ' ') FROM s",
    "SELECT * FROM best",
    "SELECT * FROM best LIMIT 2",
    "SELECT ARRAY(SELECT k FROM (SELECT * FROM best WHERE k > 5) s)",
    "SELECT k FROM (SELECT k, row_number() OVER () AS n FROM best) r WHERE n = 2",
    "SELECT DISTINCT ON (g) g, k FROM (SELECT g, k FROM {o} ORDER BY 1, 2 DESC) s",
    "SELECT json_agg(pos) FROM (SELECT DISTINCT ON (k) k, pos FROM line ORDER BY k, pos DESC) s",
    "SELECT array_agg(c) FROM (SELECT k, sum(pos) c FROM line GROUP BY k ORDER BY 2) s",
    "SELECT count(*), max(k), array_agg(k ORDER BY k) FROM best",
    // HAVING by itself makes one group.
    "SELECT 1 FROM {o} HAVING 1 < 2",
    "SELECT count(*) FROM (SELECT 1 FROM {o} HAVING 1 < 2) s",
    // An EXISTS that counts its rows.
    "SELECT k FROM {o} o WHERE EXISTS (SELECT FROM word w WHERE w.t::char(2) = o.t HAVING count(*) > 1) ORDER BY 1",
    "SELECT k FROM line l WHERE EXISTS (SELECT FROM {o} o WHERE o.g = l.pos HAVING count(*) > 1) ORDER BY 1",
    "SELECT k FROM line l WHERE EXISTS (SELECT FROM {o} o WHERE o.g = l.pos OFFSET 1) ORDER BY 1",
    // Grouping sets.
    "SELECT grp, EXISTS (SELECT FROM {o} o WHERE o.k = coalesce(t.grp, 9)) FROM tag t GROUP BY ROLLUP (grp) ORDER BY 1",
    "SELECT k::bit(2), g::text::xid, count(*) FROM {o} WHERE k % 20 = 1 GROUP BY GROUPING SETS (1, 2) ORDER BY 1",
    "SELECT m, x, count(*) FROM (SELECT k::bit(2) m, '5'::xid x FROM {o}) s GROUP BY GROUPING SETS (m, x) ORDER BY 1",
    "INSERT INTO total SELECT k, max(pos) FROM line WHERE k = {key} GROUP BY ROLLUP (k);
     SELECT (SELECT count(*) FROM total WHERE k IS NULL), count(*) FROM total",
    "INSERT INTO total SELECT l.k, t.id FROM tag t LEFT JOIN line l ON l.k = {key} AND l.pos < 0;
     SELECT (SELECT count(*) FROM total WHERE k IS NULL), count(*) FROM total",
    // Equal values that are not the same, and types without equality.
    "SELECT count(*) FROM (SELECT t::bpchar FROM word GROUP BY 1) s",
    "SELECT v FROM (VALUES ('1.0'), ('1.00'), ('1')) s (v) WHERE v IN (SELECT n::text FROM {o}) ORDER BY 1",
    "SELECT id FROM tag t WHERE EXISTS (SELECT FROM {o} o WHERE length(o.n::text) = t.id) ORDER BY 1",
    "SELECT id FROM tag t WHERE EXISTS (SELECT FROM {o} o WHERE o.doc ->> 'a' = t.id::text) ORDER BY 1",
    // Columns that depend on a primary key.
    "SELECT l.k, w.id, w.name, count(*) FROM line l JOIN wish w ON w.x = l.pos GROUP BY l.k, w.id ORDER BY 1, 2",
    "SELECT w.id, w.doc, count(*) FROM line l JOIN wish w ON w.x = l.pos GROUP BY w.id ORDER BY 1",
    // A list of keys that a window or a LIMIT looks at as a whole.
    "SELECT k, r FROM {o} JOIN (SELECT id k, rank() OVER (ORDER BY id) r FROM tag WHERE id IN (1, 2, 3, 4, 5, 6)) s
     USING (k) ORDER BY 1",
    "SELECT k FROM {o} JOIN (SELECT id k FROM tag WHERE id IN (1, 2, 3, 4, 5, 6) ORDER BY 1 LIMIT 2) s USING (k) ORDER BY 1",
    // WITH queries that are read outside of FROM.
    "WITH c AS (SELECT 3 n) SELECT k FROM {o} ORDER BY k LIMIT (SELECT n FROM c)",
    "WITH c AS (SELECT 3 n) SELECT count(*), (SELECT n FROM c) FROM {o}",
    // The condition of a MERGE is no filter.
    "MERGE INTO seen t USING (SELECT g FROM {o} GROUP BY g) s ON t.g = s.g AND s.g > 2
         WHEN NOT MATCHED THEN INSERT VALUES (s.g); SELECT * FROM seen ORDER BY 1",
    // Rows of a full join that meet nothing do not satisfy its condition.
    "SELECT count(*) FROM total t FULL JOIN (line l CROSS JOIN {o} o) ON t.k = l.k AND t.k = o.k",
    // A join with an alias hides the names of its tables.
    "SELECT j.k FROM (line JOIN (SELECT k ok, g FROM {o}) o ON ok = pos) j WHERE j.g = 1 ORDER BY 1",
    "SELECT j.k FROM (line JOIN wish ON id = pos) j WHERE j.x = 3 ORDER BY 1",
    "SELECT j.id, count(j.k) FROM (tag LEFT JOIN line ON pos = id) j WHERE j.grp = 1 GROUP BY 1 ORDER BY 1",
    "SELECT j.k % 3, count(*) FROM ({o} FULL JOIN line USING (k)) j GROUP BY 1 ORDER BY 1",
    // Anonymous records, and a function body that is not written as a SELECT.
    "SELECT count(r) FROM line JOIN (SELECT id, (id, x) r FROM wish OFFSET 0) w ON id = pos",
    "SELECT group_of({key})",
    // Row security comes before what could reveal a hidden row, and may read other tables.
    "SELECT count(*) FROM (SELECT 10 / (v - 2) q FROM secret) s WHERE q > 0",
    "SELECT v FROM secret GROUP BY v HAVING 10 / (v - 2) > 0 ORDER BY 1",
    "SELECT m.k, o.k FROM member m LEFT JOIN {o} o ON o.k = m.g + 1 ORDER BY 1",
    "SELECT count(*), count(m.k) FROM tag t FULL JOIN member m ON m.g = t.id",
];

/// A sub-select's outputs go to the columns in the order of SET, which is not that of the table.
const ASSIGNMENTS: &[&str] = &[
    "UPDATE {o} SET (n, g) = (SELECT 1, 2); SELECT k, g, n FROM {o} ORDER BY 1",
    "UPDATE {o} SET (n, g) = (SELECT 1, 2) WHERE k = {key} RETURNING g, n",
    "UPDATE {o} o SET (t, g) = (SELECT 'w' || id, grp FROM tag WHERE id = o.k), n = 5;
     SELECT k, g, n, t FROM {o} ORDER BY 1",
    "UPDATE {o} SET (n, doc) = (SELECT 1, '{}'::json), (g, t) = (SELECT 2, 'x') WHERE k = {key} RETURNING *",
    "WITH u AS (UPDATE {o} SET (n, g) = (SELECT 1, 2) WHERE k = {key} RETURNING g, n) SELECT * FROM u",
    "INSERT INTO {o} (k) VALUES ({key}) ON CONFLICT (k) DO UPDATE SET (n, g) = (SELECT 1, 2) RETURNING g, n",
    "MERGE INTO {o} o USING tag ON o.k = tag.id WHEN MATCHED THEN UPDATE SET (n, g) = (SELECT id, grp);
     SELECT k, g, n FROM {o} ORDER BY 1",
];

/// Makes the schemas `sharded` and `plain`, and returns a session of a role that owns nothing.
fn twins(cluster: &TestCluster) -> anyhow::Result<Session> {
    let session = cluster.session(1)?;
    cluster.superuser(1)?.run("CREATE ROLE reader IN ROLE global ROLE app")?;
    session.run("CREATE SCHEMA sharded; CREATE SCHEMA plain")?;
    let by_k = "WITH (distributed_by = 'k', num_parts = 6, colocate_with = 'sharded.first')";
    let sharded = TABLES
        .replace("{by k}", by_k)
        .replace("{by t}", "WITH (distributed_by = 't', num_parts = 5)")
        .replace("{copied}", "WITH (replicated)");
    let plain = TABLES.replace("{by k}", "").replace("{by t}", "").replace("{copied}", "");
    session.run("CREATE TABLE sharded.first (k int) WITH (distributed_by = 'k', num_parts = 6)")?;
    for (schema, tables) in [("sharded", sharded), ("plain", plain)] {
        session.run(&format!("SET search_path = {schema}"))?;
        for statement in tables.split(";\n") {
            session.run(statement)?;
        }
        session.run(&format!("GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO reader"))?;
    }
    session
        .run("GRANT USAGE ON SCHEMA sharded TO reader; GRANT USAGE ON SCHEMA plain TO reader")?;
    Ok(session)
}

/// Runs each statement in both schemas, in a transaction that is rolled back.
fn compare(statements: &[&[&str]]) -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = twins(&cluster)?;
    let key = key_on_node(&cluster, "sharded.line", 2)?.to_string();
    session.run("SET ROLE reader")?;
    let mut wrong = String::new();
    for statement in statements.concat() {
        let sql = statement.replace("{o}", "\"Bestellung für\"").replace("{key}", &key);
        let answer = |schema: &str| {
            session.run(&format!("BEGIN; SET LOCAL search_path = {schema}"))?;
            let rows = session.rows(&sql).map_err(|error| error.to_string());
            session.run("ROLLBACK").map(|()| rows)
        };
        let (wanted, found) = (answer("plain")?, answer("sharded")?);
        if wanted.is_err() || wanted != found {
            wrong += &format!("{sql}\n  gives {found:?}\n  not {wanted:?}\n");
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
    Ok(())
}

#[test]
fn rewritten_statements_answer_as_on_plain_tables() -> anyhow::Result<()> {
    compare(&[LEVELS, CLAUSES])
}

#[test]
fn columns_of_other_levels_and_types_do_not_crash_the_backend() -> anyhow::Result<()> {
    compare(&[LEVELS_WITH_OTHER_TYPES])
}

#[test]
fn a_sub_select_assigns_its_outputs_to_the_columns_named() -> anyhow::Result<()> {
    compare(&[ASSIGNMENTS])
}

#[test]
fn a_writer_that_has_waited_evaluates_sub_selects_for_the_new_version() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (first, observer) = (cluster.session(1)?, cluster.session(1)?);
    first.run(
        "CREATE TABLE many (id int PRIMARY KEY, x int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE few (x int, y int) WITH (replicated)",
    )?;
    first.run(
        "INSERT INTO many SELECT i, i % 3000 FROM generate_series(1, 12000) i;
         INSERT INTO few SELECT i, 0 FROM generate_series(1, 6) i",
    )?;
    first.run("ANALYZE many, few")?;
    let writes = [
        "UPDATE few f SET y = (SELECT count(*) FROM many m WHERE m.x = f.x)",
        "DELETE FROM few f WHERE (SELECT count(*) FROM many m WHERE m.id = f.x AND m.x > 150) = 0",
    ];
    for write in writes {
        first.run("BEGIN; UPDATE few SET x = x + 100")?;
        let second = cluster.session(1)?;
        let waiting = std::thread::spawn(move || second.run(write));
        eventually("the second writer waits", Duration::from_secs(30), || {
            let waits = observer.integer("SELECT count(*) FROM pg_locks WHERE NOT granted")?;
            Ok((waits > 0).then_some(()))
        })?;
        first.run("COMMIT")?;
        waiting.join().expect("no panic")?;
        assert_eq!(first.integer("SELECT count(*) FROM few WHERE y = 4")?, 6, "{write}");
    }
    Ok(())
}

#[test]
fn joins_work_with_users_collations_and_when_stopped_early() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    // The temporary table makes the OIDs of this node differ from those of the others.
    session.run("CREATE TEMP TABLE only_here (i int); CREATE COLLATION bytes (locale = 'C')")?;
    let mut collations = vec![("bytes", "m")];
    if has_icu()? {
        session.run(
            "CREATE COLLATION nocase (provider = icu, locale = 'und-u-ks-level2', deterministic = false)",
        )?;
        collations.push(("nocase", "M"));
    }
    session.run("SET shardman.exchange = force")?;
    for (name, letter) in collations {
        for (side, first) in [("l", "m"), ("r", letter)] {
            session.run(&format!(
                "CREATE TABLE {name}_{side} (id int, mail text COLLATE {name})
                     WITH (distributed_by = 'id', num_parts = 6)"
            ))?;
            session.run(&format!(
                "INSERT INTO {name}_{side} SELECT i, '{first}' || i FROM generate_series(1, 20) i"
            ))?;
        }
        let joined = format!("SELECT count(*) FROM {name}_l JOIN {name}_r USING (mail)");
        assert_eq!(session.integer(&joined)?, 20, "{name}");
    }
    if has_icu()? {
        // The values of a small table narrow down a large one under the collation of the join.
        session.run(
            "CREATE TABLE mixed (id int, mail text) WITH (distributed_by = 'id', num_parts = 6)",
        )?;
        session.run(
            "INSERT INTO mixed SELECT i, 'm' || i FROM generate_series(1, 200) i;
             CREATE TABLE few (mail text COLLATE nocase); INSERT INTO few VALUES ('M7'), ('M8')",
        )?;
        session.run("ANALYZE mixed, few; RESET shardman.exchange")?;
        assert_eq!(session.integer("SELECT count(*) FROM mixed JOIN few USING (mail)")?, 2);
        session.run("SET shardman.exchange = force")?;
    }
    let first = "SELECT l.id FROM bytes_l l JOIN bytes_r USING (mail) LIMIT 1";
    let plan = session.rows(&format!("EXPLAIN {first}"))?.concat();
    assert!(plan.iter().flatten().any(|line| line.contains("Exchanged")), "{plan:?}");
    for node in 1..=3 {
        let session = cluster.session(node)?;
        session.run("SET shardman.exchange = force")?;
        for _ in 0..20 {
            assert_eq!(session.rows(first)?.len(), 1);
        }
    }
    Ok(())
}

#[test]
fn joins_of_very_wide_tables_and_of_renumbered_columns_work() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE narrowed (gone int, k int, v int) WITH (distributed_by = 'k', num_parts = 2);
         CREATE TABLE beside (k int, w int) WITH (distributed_by = 'k', colocate_with = 'narrowed')",
    )?;
    session.run("ALTER TABLE narrowed DROP COLUMN gone")?;
    let key = key_on_node(&cluster, "narrowed", 1)?;
    session.run(&format!(
        "INSERT INTO narrowed VALUES ({key}, -1); INSERT INTO beside VALUES ({key}, -2)"
    ))?;
    // The move makes new partitions, which have no gap for the dropped column.
    let job = cluster.superuser(1)?.integer(
        "SELECT shardman.move_part(part_name, 3 - node_id) FROM shardman.parts
         WHERE rel = 'narrowed'::regclass AND node_id = shardman.my_id()",
    )?;
    regress::jobs::succeeded(&cluster, job)?;
    let joined = format!("SELECT v, w FROM narrowed JOIN beside USING (k) WHERE k = {key}");
    assert_eq!(session.rows(&joined)?, [[Some("-1".to_owned()), Some("-2".to_owned())]]);

    let columns: Vec<_> = (1..=900).map(|number| format!("c{number} int2")).collect();
    session.run(&format!(
        "CREATE TABLE wide (id int PRIMARY KEY, {}) WITH (distributed_by = 'id', num_parts = 2)",
        columns.join(", ")
    ))?;
    session.run("INSERT INTO wide (id) SELECT generate_series(1, 20)")?;
    let rows = "SELECT a, b FROM wide a JOIN wide b USING (id) WHERE random() >= 0 OFFSET 0";
    assert_eq!(session.integer(&format!("SELECT count(*) FROM ({rows}) s"))?, 20);
    let sums =
        Vec::from_iter((1..=835).map(|n| format!("min(id + {n}) + max(id + {n})"))).join(", ");
    session.run("SET shardman.enable_node_statements = off; SET jit = off")?;
    assert_eq!(session.rows(&format!("SELECT {sums} FROM wide"))?[0][0].as_deref(), Some("23"));
    Ok(())
}

#[test]
fn a_sub_select_over_one_partition_follows_its_outer_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE t (k int, a int)", "distributed_by = 'k', num_parts = 4")?;
    twins.create("CREATE TABLE u (k int, a int)", "distributed_by = 'k', num_parts = 4")?;
    let query = "SELECT v, s.a FROM generate_series(0, 3) AS v,
        LATERAL (SELECT a FROM t WHERE k = 1
                   AND a = ANY (SELECT i.a FROM t AS i WHERE i.k = 1 AND i.a >= t.a AND i.a > (SELECT v)) OFFSET 0) AS s";
    let insert = format!("INSERT INTO u {query}");
    twins.compare(
        &["INSERT INTO t SELECT n / 4, n % 4 FROM generate_series(0, 15) AS n", &insert, &insert],
        &format!("{query} UNION ALL TABLE u ORDER BY 1, 2"),
    )
}

/// Compares queries on every node, after `definitions` about the tables `t` and `u`, which are not colocated.
fn compare_after(definitions: &str, queries: &[&str]) -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE t (k int, a int, b int)", "distributed_by = 'k', num_parts = 4")?;
    twins.create("CREATE TABLE u (k int, a int, b int)", "distributed_by = 'k', num_parts = 3")?;
    twins.nodes[0].run("SET shardman.broadcast_ddl = on")?;
    let rows = "INSERT INTO t SELECT n / 3, n % 4, -n FROM generate_series(0, 15) AS n; INSERT INTO u TABLE t";
    twins.compare(&[&format!("{rows}; {definitions}")], "SELECT")?;
    queries.iter().try_for_each(|query| twins.compare(&[query, query], "SELECT"))
}

#[test]
fn the_columns_of_a_view_need_not_have_the_names_of_its_outputs() -> anyhow::Result<()> {
    compare_after(
        "CREATE VIEW renamed AS TABLE t; CREATE VIEW earlier AS TABLE renamed;
         ALTER VIEW renamed RENAME a TO c; ALTER VIEW renamed RENAME b TO a;
         CREATE VIEW swapped (k, b, a) AS TABLE u UNION TABLE u",
        &[
            "SELECT sum(a) FROM renamed",
            "SELECT a, c FROM renamed WHERE k = 1 ORDER BY 1",
            "SELECT sum(a), sum(b) FROM earlier",
            "SELECT count(*) FROM t WHERE a > ALL (SELECT s.a FROM swapped AS s WHERE t.b < 0)",
        ],
    )
}

#[test]
fn a_repeated_grouping_key_is_recognised_on_other_nodes() -> anyhow::Result<()> {
    let keys = [
        "a + length(current_date::text)",
        "(a IN (1, 2))::int",
        "a + (SELECT max(u.a) FROM u WHERE u.b < t.k)",
        "a + (SELECT max(i.a) FROM t AS i WHERE i.k = 1)",
    ];
    let queries = keys.map(|key| {
        ["true", "k = 1"].map(|filter| {
            format!(
                "SELECT k, coalesce({key}, 0), count(*) FROM t WHERE {filter}
                 GROUP BY k, {key} HAVING {key} >= 0 ORDER BY 1, 2"
            )
        })
    });
    compare_after("ANALYZE t, u", &queries.iter().flatten().map(String::as_str).collect::<Vec<_>>())
}

#[test]
fn a_repeated_sub_select_does_not_split_groups() -> anyhow::Result<()> {
    let key = "a IN (SELECT a FROM u WHERE a < 2)";
    compare_after(
        &format!("CREATE VIEW flagged AS SELECT k, {key} AS flag FROM t"),
        &[
            &format!("SELECT NOT ({key}), count(*) FROM t GROUP BY {key} ORDER BY 1"),
            &format!("SELECT count(*) FROM t GROUP BY {key} HAVING {key} AND count(*) > 5"),
            &format!("SELECT k, NOT ({key}), count(*) FROM t GROUP BY k, {key} ORDER BY 1, 2"),
            &format!("INSERT INTO t SELECT k, ({key})::int FROM t GROUP BY k, {key}"),
            "SELECT NOT flag, count(*) FROM flagged GROUP BY flag ORDER BY 1",
            "SELECT k, NOT flag, count(*) FROM flagged GROUP BY k, flag ORDER BY 1, 2",
        ],
    )
}

#[test]
fn grouping_sets_tell_equal_outputs_apart_by_position() -> anyhow::Result<()> {
    let [one, all] = ["k = 3", "true"].map(|filter| {
        format!("SELECT count(*), count(y) FROM (SELECT a, a FROM t WHERE {filter} GROUP BY DISTINCT ROLLUP (1, 2)) AS g (x, y)")
    });
    let constants = [
        "SELECT count(*), count(y) FROM (SELECT 1 + 1, 2 + 0 FROM t WHERE k = 3 GROUP BY DISTINCT CUBE (1, 2, a)) AS g (x, y)",
        "SELECT count(x), count(y) FROM (SELECT 'a' AS x, 'a' AS y FROM t WHERE k = 3 GROUP BY ROLLUP (y, a)) AS g",
        "SELECT 1 + 1, GROUPING(1 + 1) FROM t WHERE k = 3 GROUP BY ROLLUP (1 + 1) ORDER BY 2",
        "SELECT 1 + 1, GROUPING(1 + 1) FROM t WHERE k = 3 GROUP BY 1 + 1",
    ];
    compare_after("ANALYZE t", &[&[one.as_str(), &all], &constants[..]].concat())
}

#[test]
fn row_security_holds_within_a_join_that_has_an_alias() -> anyhow::Result<()> {
    compare_after(
        "CREATE POLICY visible ON t USING (a > 1); ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
        &[
            "SELECT count(*) FROM (t JOIN t AS i USING (k)) AS j",
            "SELECT count(*) FROM (t JOIN t AS i USING (k)) AS j WHERE k = 1",
        ],
    )
}
