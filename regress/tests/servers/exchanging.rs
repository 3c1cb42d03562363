//! Rows that the nodes exchange: joins of tables that are not kept together give the rows of tables of one server.

use std::time::Duration;

use regress::{Session, TestCluster, eventually};

use crate::privileges::superusers;

/// The same rows in sharded tables and in tables of node 1: with NULLs, with values that come once, often, and on
/// one side only.
const TABLES: &str = "
CREATE SCHEMA sharded; CREATE SCHEMA single;
CREATE TYPE single.mood AS ENUM ('good', 'bad');
CREATE DOMAIN single.part AS int CHECK (VALUE >= 0);
CREATE TABLE sharded.bill (id bigint PRIMARY KEY, buyer int, part single.part, amount numeric, note text, felt single.mood)
    WITH (distributed_by = 'id', num_parts = 12);
CREATE TABLE sharded.visit (id int, who bigint, at timestamptz, note varchar(40), felt single.mood, pages int[], PRIMARY KEY (id))
    WITH (distributed_by = 'id', num_parts = 5);
CREATE TABLE sharded.buyer (id int PRIMARY KEY, city text) WITH (distributed_by = 'id', num_parts = 6);
CREATE TABLE sharded.city (name text PRIMARY KEY, size int) WITH (replicated);
CREATE TABLE single.bill (id bigint PRIMARY KEY, buyer int, part single.part, amount numeric, note text, felt single.mood);
CREATE TABLE single.visit (id int PRIMARY KEY, who bigint, at timestamptz, note varchar(40), felt single.mood, pages int[]);
CREATE TABLE single.buyer (id int PRIMARY KEY, city text);
CREATE TABLE single.city (name text PRIMARY KEY, size int);
INSERT INTO single.bill SELECT i, CASE WHEN i % 7 > 0 THEN i % 900 WHEN i % 2 = 0 THEN 5 END, i % 31, i % 50 / 4.0,
    CASE WHEN i % 5 > 0 THEN 'note ' || i % 40 END, CASE i % 3 WHEN 0 THEN 'good'::single.mood WHEN 1 THEN 'bad' END
    FROM generate_series(1, 3000) i;
INSERT INTO single.visit SELECT i, CASE WHEN i % 11 > 0 THEN i * 3 % 1200 WHEN i % 2 = 0 THEN 5 END,
    '2026-01-01 UTC'::timestamptz + i * interval '1 hour', repeat('note ' || i % 60, CASE WHEN i % 9 = 0 THEN 3 ELSE 1 END),
    CASE i % 4 WHEN 0 THEN 'good'::single.mood WHEN 1 THEN 'bad' END, ARRAY[i, NULL, i % 3] FROM generate_series(1, 2000) i;
INSERT INTO single.buyer SELECT i, 'city ' || i % 9 FROM generate_series(1, 1000) i;
INSERT INTO single.city SELECT 'city ' || i, i FROM generate_series(0, 6) i;
INSERT INTO sharded.bill SELECT * FROM single.bill;
INSERT INTO sharded.visit SELECT * FROM single.visit;
INSERT INTO sharded.buyer SELECT * FROM single.buyer;
INSERT INTO sharded.city SELECT * FROM single.city;
ANALYZE sharded.bill, sharded.visit, sharded.buyer, single.bill, single.visit, single.buyer";

/// Each with the tables whose rows are exchanged for it.
const QUERIES: [(&str, u32); 27] = [
    ("SELECT b.*, v.* FROM bill b JOIN visit v ON b.buyer = v.who WHERE b.id < 200", 2),
    ("SELECT count(*), sum(amount), max(at) FROM bill JOIN visit ON buyer = who", 2),
    ("SELECT b.id, v.id FROM bill b LEFT JOIN visit v ON buyer = who", 2),
    ("SELECT b.id, v.id, v.pages FROM bill b RIGHT JOIN visit v ON buyer = who AND amount > 5", 2),
    ("SELECT b.id, v.id FROM bill b FULL JOIN visit v ON buyer = who", 2),
    ("SELECT count(b.id), count(v.id), count(*) FROM bill b FULL JOIN visit v ON buyer = who", 2),
    ("SELECT id FROM bill WHERE buyer IN (SELECT who FROM visit WHERE note LIKE '%3%')", 2),
    ("SELECT id FROM bill b WHERE EXISTS (SELECT FROM visit v WHERE v.who = b.buyer AND v.id % 3 = b.id % 3)", 2),
    ("SELECT id FROM bill b WHERE NOT EXISTS (SELECT FROM visit v WHERE v.who = b.buyer)", 2),
    ("SELECT part, count(*), avg(amount), count(DISTINCT v.id) FROM bill JOIN visit v ON buyer = who GROUP BY part
      HAVING count(*) > 30 ORDER BY 2 DESC, 1 LIMIT 7", 2),
    ("SELECT buyer, count(*), sum(amount) FROM bill JOIN visit ON buyer = who GROUP BY buyer", 2),
    // By text, by several columns, by itself, by types that the other side has not.
    ("SELECT count(*), min(b.note) FROM bill b JOIN visit v ON b.note = v.note", 2),
    ("SELECT count(*) FROM bill b JOIN visit v ON b.note = v.note AND b.buyer = v.who AND b.felt = v.felt", 2),
    ("SELECT count(*), sum(b.id - c.id) FROM bill b JOIN bill c ON b.buyer = c.part", 2),
    ("SELECT b.felt, v.felt, count(*) FROM bill b JOIN visit v ON buyer = who GROUP BY 1, 2", 2),
    // What is kept together by one side's distribution column stays.
    ("SELECT city, count(*), sum(amount) FROM bill JOIN buyer ON buyer.id = buyer GROUP BY city", 1),
    ("SELECT u.id, b.id FROM buyer u LEFT JOIN bill b ON b.buyer = u.id", 1),
    ("SELECT b.id, u.id FROM buyer u RIGHT JOIN bill b ON b.buyer = u.id", 1),
    ("SELECT u.id FROM buyer u WHERE NOT EXISTS (SELECT FROM bill WHERE buyer = u.id)", 1),
    // Three, and replicated ones.
    ("SELECT count(*), sum(amount) FROM bill JOIN buyer ON buyer.id = buyer JOIN visit ON who = buyer.id", 2),
    ("SELECT size, count(*) FROM bill JOIN buyer ON buyer.id = buyer LEFT JOIN city ON name = city GROUP BY size", 1),
    // One side is read again and again, and in part, while the other's last rows wait.
    ("SELECT b.id FROM bill b WHERE b.id < 50 AND buyer IN (SELECT who FROM visit WHERE who < b.id)", 2),
    // The rows of a full join stay without a partner among a few; an output needs an outer row.
    ("SELECT count(*), count(b.id) FROM (SELECT max(id) AS id FROM buyer) m FULL JOIN bill b ON m.id = b.id RIGHT JOIN visit ON buyer = who", 2),
    ("SELECT l.n FROM (SELECT id FROM buyer ORDER BY 1 LIMIT 9) u JOIN bill b ON u.id = b.buyer
      LEFT JOIN LATERAL (SELECT coalesce(u.id, 0) AS n, who FROM visit) l ON b.buyer = l.who", 3),
    // Inside of others, and with windows.
    ("SELECT max(n) FROM (SELECT who, count(*) n FROM bill JOIN visit ON buyer = who GROUP BY who) q", 2),
    ("SELECT id, rank() OVER (PARTITION BY buyer ORDER BY id) FROM (SELECT b.id, buyer FROM bill b JOIN visit ON buyer = who) q", 2),
    ("SELECT count(*), count(who), sum(amount) FROM (SELECT buyer, who, amount FROM bill LEFT JOIN visit ON buyer = who) q", 2),
];

fn plan(session: &Session, sql: &str) -> anyhow::Result<String> {
    let lines = session.rows(sql)?.concat();
    Ok(lines.into_iter().flatten().collect::<Vec<_>>().join("\n"))
}

#[test]
fn exchanged_rows_give_the_answers_of_one_server() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = cluster.session(1)?;
    session.run(TABLES)?;
    session.run("SET shardman.exchange = force")?;
    let mut wrong = String::new();
    for (sql, tables) in QUERIES {
        session.run("SET search_path = single")?;
        let mut wanted = session.rows(sql)?;
        session.run("SET search_path = sharded")?;
        let mut found = session.rows(sql)?;
        wanted.sort();
        found.sort();
        if wanted != found {
            let (wanted, found) = (&wanted[..wanted.len().min(9)], &found[..found.len().min(9)]);
            wrong += &format!("{sql}\n  gives {found:?}\n  not {wanted:?}\n");
        }
        let plan = plan(&session, &format!("EXPLAIN (VERBOSE) {sql}"))?;
        let exchanged = plan.matches("shardman.exchanged(").count();
        if exchanged != tables as usize {
            wrong += &format!("{sql}\n  exchanges {exchanged} tables\n");
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
    Ok(())
}

/// Rows of both tables, and those of them that went to another node, as EXPLAIN tells them.
fn exchanged(session: &Session, sql: &str) -> anyhow::Result<(u64, u64)> {
    let plan =
        plan(session, &format!("EXPLAIN (ANALYZE, COSTS OFF, TIMING OFF, SUMMARY OFF) {sql}"))?;
    let number = |label: &str| -> u64 {
        let mut values = plan.lines().filter_map(|line| line.trim().strip_prefix(label));
        values.next().and_then(|value| value.trim().parse().ok()).unwrap_or(u64::MAX)
    };
    Ok((number("Exchanged Rows:"), number("Rows Sent to Other Nodes:")))
}

#[test]
fn each_row_goes_to_one_node_at_most() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(2)?;
    session.run(TABLES)?;
    session.run("SET shardman.exchange = force; SET search_path = sharded")?;
    let (rows, sent) = exchanged(&session, "SELECT count(*) FROM bill JOIN visit ON buyer = who")?;
    assert_eq!(rows, 5000);
    // One in three is on the right node already.
    assert!((2500..4000).contains(&sent), "{sent}");
    // The other table has its distribution column in common, and conditions come first.
    let sql = "SELECT count(*) FROM bill b JOIN buyer u ON u.id = buyer WHERE b.id <= 600";
    let (rows, sent) = exchanged(&session, sql)?;
    assert_eq!(rows, 600);
    assert!((300..500).contains(&sent), "{sent}");
    Ok(())
}

/// What nodes keep for others, in all.
fn kept(admins: &[Session]) -> anyhow::Result<i64> {
    let count =
        "SELECT count(*) FROM pg_ls_dir('base/pgsql_tmp', true, false) f WHERE f LIKE '%.fileset'";
    admins.iter().map(|admin| admin.integer(count)).sum()
}

#[test]
fn an_exchange_belongs_to_its_statement() -> anyhow::Result<()> {
    const JOIN: &str = "SELECT count(*) FROM bill JOIN visit ON buyer = who";
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = cluster.session(1)?;
    session.run(TABLES)?;
    session.run("SET shardman.exchange = force; SET search_path = sharded")?;
    let before = session.integer(JOIN)?;
    let admins = superusers(&cluster)?;

    // It sees what its transaction has written on all nodes, and nothing else.
    session.run("BEGIN")?;
    session.run("INSERT INTO bill SELECT i, -1 FROM generate_series(10001, 10030) i; INSERT INTO visit SELECT i, -1 FROM generate_series(10001, 10010) i")?;
    assert_eq!(session.integer(JOIN)?, before + 300);
    assert_eq!(kept(&admins)?, 0);
    session.run("SAVEPOINT s")?;
    session.run("DELETE FROM visit WHERE who = -1")?;
    assert_eq!(session.integer(JOIN)?, before);
    // The client is told the reason, not what other nodes miss because of it.
    for _ in 0..20 {
        let error =
            session.failure("SELECT sum(1 / (b.id - 9)) FROM bill b JOIN visit ON buyer = who")?;
        assert_eq!(error.message(), "division by zero");
        session.run("ROLLBACK TO s")?;
        assert_eq!(kept(&admins)?, 0);
    }
    assert_eq!(session.integer(JOIN)?, before + 300);

    // A cursor that is closed before its end.
    session.run("DECLARE c CURSOR FOR SELECT b.id, v.* FROM bill b JOIN visit v ON buyer = who")?;
    assert_eq!(session.rows("FETCH 5 FROM c")?.len(), 5);
    assert_eq!(session.integer(JOIN)?, before + 300);
    session.run("DELETE FROM visit; SAVEPOINT s")?;
    assert_eq!(session.rows("FETCH 5 FROM c")?.len(), 5);
    session.run("ROLLBACK TO s")?;
    assert_eq!(session.rows("FETCH ALL FROM c")?.len() as i64, before + 300 - 10);
    session.run("CLOSE c")?;
    assert_eq!(kept(&admins)?, 0);
    session.run("ROLLBACK")?;
    assert_eq!(session.integer(JOIN)?, before);

    // As often as it is prepared for, and in functions.
    session.run(
        "PREPARE p (int) AS SELECT count(*) FROM bill b JOIN visit ON buyer = who WHERE b.id > $1",
    )?;
    for _ in 0..8 {
        assert_eq!(session.integer("EXECUTE p (0)")?, before);
        assert_eq!(session.integer("EXECUTE p (100000)")?, 0);
    }
    session.run(
        "CREATE FUNCTION joined(int) RETURNS bigint LANGUAGE sql STABLE SET search_path = sharded
                 AS 'SELECT count(*) FROM bill b JOIN visit ON buyer = who WHERE b.id % 3 = $1'",
    )?;
    assert_eq!(session.integer("SELECT sum(joined(i)) FROM generate_series(0, 2) i")?, before);

    // A statement that runs out of time leaves nothing.
    let slow = "SELECT count(*) FROM bill b JOIN visit ON buyer = who JOIN visit w ON w.who <> b.part JOIN visit x ON x.who <> b.part";
    session.run("BEGIN")?;
    let error = session.failure(&format!("SET LOCAL statement_timeout = '300ms'; {slow}"))?;
    assert_eq!(error.code().code(), "57014");
    session.run("ROLLBACK")?;
    assert_eq!(kept(&admins)?, 0);
    assert_eq!(session.integer(JOIN)?, before);
    Ok(())
}

#[test]
fn rows_of_lost_nodes_are_missed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(TABLES)?;
    session.run("SET shardman.exchange = force; SET search_path = sharded")?;
    let sql = "SELECT count(*) FROM bill JOIN visit ON buyer = who";
    let before = session.integer(sql)?;
    cluster.on_node("kill", 3)?;
    session.failure(sql)?;
    cluster.on_node("start", 3)?;
    eventually("the join gives all rows again", Duration::from_secs(60), || {
        Ok(session.integer(sql).ok().filter(|rows| *rows == before))
    })?;
    assert_eq!(kept(&superusers(&cluster)?)?, 0);
    Ok(())
}

#[test]
fn a_table_whose_policy_reads_another_one_is_planned_without_an_exchange() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE a (id int PRIMARY KEY, g int) WITH (distributed_by = 'id', num_parts = 4);
         CREATE TABLE c (id bigint, g int) WITH (distributed_by = 'g', num_parts = 4);
         INSERT INTO a SELECT i, i FROM generate_series(1, 5) AS i; INSERT INTO c SELECT i, -i FROM generate_series(1, 9) AS i;
         ALTER TABLE c ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
         CREATE POLICY known ON c USING (EXISTS (SELECT FROM a WHERE a.id = c.id));
         SET shardman.exchange = force; SET statement_timeout = '20s'",
    )?;
    for query in [
        "TABLE c",
        "SELECT * FROM a JOIN c ON a.g = c.id",
        "SELECT id, count(DISTINCT id) FROM c GROUP BY id",
        "SELECT * FROM a LEFT JOIN c USING (id)",
    ] {
        assert_eq!(session.rows(query)?.len(), 5, "{query}");
    }
    Ok(())
}

#[test]
fn what_means_something_else_on_other_nodes_is_computed_before_rows_are_exchanged()
-> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster.session(1)?.run(
        "CREATE TABLE a (id int, y int, owner text) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE b (id int, y int) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO a SELECT i, i, CASE WHEN i <= 20 THEN session_user ELSE 'other' END FROM generate_series(1, 30) AS i;
         INSERT INTO b SELECT id, y FROM a;
         CREATE FUNCTION mine(text) RETURNS bool STABLE LANGUAGE plpgsql AS 'BEGIN RETURN $1 = session_user; END';
         CREATE POLICY others ON a USING (NOT mine(owner))",
    )?;
    // One of the nodes has no partition.
    let counts = |from: &str, wanted| {
        (1..=3).try_for_each(|node| {
            let session = cluster.session(node)?;
            session.run("SET shardman.exchange = force")?;
            assert_eq!(
                session.integer(&format!("SELECT count(*) FROM {from}"))?,
                wanted,
                "{from} on node {node}"
            );
            anyhow::Ok(())
        })
    };
    counts("a JOIN b USING (y) WHERE mine(owner)", 20)?;
    counts("b JOIN (SELECT y * mine(owner)::int AS y FROM a) AS s USING (y)", 20)?;
    counts("b WHERE EXISTS (SELECT FROM a WHERE a.y = b.id AND mine(owner))", 20)?;
    cluster.session(1)?.run("ALTER TABLE a ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")?;
    counts("a JOIN b USING (y)", 10)
}

/// Half of this `work_mem`, divided among three nodes, is no multiple of the rows' alignment.
#[test]
fn rows_of_any_length_are_exchanged_under_the_smallest_work_mem() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, k int, note text) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t SELECT i, i, repeat('x', i % 20) FROM generate_series(1, 40000) i; ANALYZE t",
    )?;
    session.run("SET shardman.exchange = force; SET work_mem = '64kB'")?;
    let sql = "SELECT sum(length(a.note || b.note)) FROM t a JOIN t b USING (k)";
    assert_eq!(session.integer(sql)?, 2 * 2000 * (0..20).sum::<i64>());
    assert_eq!(exchanged(&session, sql)?.0, 80000);
    Ok(())
}

#[test]
fn rows_whose_session_has_ended_are_reported_like_a_lost_connection() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let error =
        cluster.node_session(2)?.failure("SELECT shardman.kept_rows('1f', 1, 1, '{1663}')")?;
    assert_eq!(error.code().code(), "08006", "{error}");
    Ok(())
}
