//! Rows that are read first and sent to all nodes: joins and sub-selects over tables that are not kept
//! together give the rows of tables of one server.

use regress::{TestCluster, caseless_collation};

use crate::twins::Twins;

/// The same rows in sharded tables and in tables of node 1.
const TABLES: &str = "
CREATE SCHEMA sharded; CREATE SCHEMA single;
CREATE TABLE sharded.buyer (id int PRIMARY KEY, city text, credit numeric) WITH (distributed_by = 'id', num_parts = 6);
CREATE TABLE sharded.bill (id bigint PRIMARY KEY, buyer int, part int, amount numeric, note text)
    WITH (distributed_by = 'id', num_parts = 12);
CREATE TABLE sharded.part (id int, maker int, price numeric, PRIMARY KEY (id, maker))
    WITH (distributed_by = 'id', num_parts = 5);
CREATE TABLE single.buyer (id int PRIMARY KEY, city text, credit numeric);
CREATE TABLE single.bill (id bigint PRIMARY KEY, buyer int, part int, amount numeric, note text);
CREATE TABLE single.part (id int, maker int, price numeric, PRIMARY KEY (id, maker));
INSERT INTO single.buyer SELECT i, 'city ' || i % 9, nullif(i % 50, 7) FROM generate_series(1, 3000) i;
INSERT INTO single.bill SELECT i, nullif(i * 7 % 4000, 21), nullif(i * 11 % 700, 3),
    round(i % 31 / 4.0, i % 3), CASE WHEN i % 5 > 0 THEN 'note ' || i % 40 END FROM generate_series(1, 12000) i;
INSERT INTO single.part SELECT i % 600, i / 600, nullif(i % 13, 5) / 2.0 FROM generate_series(1, 2400) i;
INSERT INTO sharded.buyer SELECT * FROM single.buyer;
INSERT INTO sharded.bill SELECT * FROM single.bill;
INSERT INTO sharded.part SELECT * FROM single.part;
CREATE INDEX ON sharded.bill (buyer); CREATE INDEX ON sharded.bill (part); CREATE INDEX ON single.bill (buyer);
    CREATE INDEX ON single.bill (part);
ANALYZE sharded.buyer, sharded.bill, sharded.part, single.buyer, single.bill, single.part";

const QUERIES: [&str; 22] = [
    // Lists: of one column, of two that are the same, of none.
    "SELECT * FROM part WHERE id IN (1, 2, 3, 0, 2) AND maker IN (1, 2, 3, 0, 2)",
    "SELECT * FROM buyer WHERE id IN (8, NULL, 9, 10, 11, 12, 13, 14, 9, 4000)",
    "SELECT count(*) FROM buyer WHERE id = ANY ('{}')",
    // Long ones.
    "SELECT count(*), sum(amount) FROM bill WHERE buyer = ANY (ARRAY(SELECT i * 3 FROM generate_series(1, 900) i))",
    "SELECT count(*) FROM buyer WHERE id IN (SELECT buyer FROM bill WHERE amount < 7 AND note IS NULL)",
    "SELECT count(*) FROM buyer WHERE id NOT IN (SELECT buyer FROM bill WHERE buyer IS NOT NULL AND amount > 1)",
    "SELECT count(*) FROM buyer WHERE id NOT IN (SELECT buyer FROM bill)",
    "SELECT count(*), count(DISTINCT p.id) FROM bill b JOIN part p ON p.id = b.part AND p.maker = b.buyer % 4
     JOIN buyer ON buyer.id = b.buyer WHERE city < 'city 5'",
    // Each row once, where only its existence counts.
    "SELECT city, count(*), sum(credit) FROM buyer WHERE NOT EXISTS (SELECT FROM bill WHERE buyer = buyer.id) GROUP BY city",
    "SELECT city, count(*) FROM buyer b WHERE credit > (SELECT avg(credit) FROM buyer)
     AND NOT EXISTS (SELECT * FROM bill WHERE bill.buyer = b.id AND amount > 5) GROUP BY city",
    "SELECT count(*) FROM part WHERE EXISTS (SELECT FROM bill WHERE amount = price)",
    "SELECT count(*) FROM part WHERE EXISTS (SELECT FROM bill WHERE amount::text = price::text)",
    // Aggregates of what goes with a row.
    "SELECT count(*), sum(id) FROM buyer b WHERE credit > (SELECT sum(amount) FROM bill WHERE bill.buyer = b.id)",
    "SELECT count(*) FROM buyer b WHERE credit > (SELECT count(*) FROM bill WHERE bill.buyer = b.id)",
    "SELECT count(*) FROM buyer b WHERE credit > coalesce((SELECT sum(amount) FROM bill WHERE bill.buyer = b.id), 3)",
    "SELECT count(*) FROM buyer b WHERE (SELECT min(amount) FROM bill WHERE bill.buyer = b.id) IS NULL",
    "SELECT count(*) FROM buyer b WHERE credit / 2 < (SELECT 0.5 * max(amount) - min(amount) FROM bill
     WHERE b.id = bill.buyer AND note <> 'note 3')",
    "SELECT count(*) FROM buyer b WHERE credit < (SELECT max(amount) FROM bill WHERE bill.buyer = b.id AND amount < b.credit)",
    "SELECT count(*) FROM part p WHERE price > (SELECT avg(amount) FROM bill WHERE bill.part = p.id AND bill.buyer % 4 = p.maker)",
    "SELECT count(*) FROM part p WHERE price >= (SELECT min(amount) FROM bill WHERE part = id) AND maker < 3",
    "SELECT count(*) FROM part p WHERE id IN (SELECT id FROM part WHERE maker = 1 AND price > 3)
     AND price > (SELECT 0.5 * sum(amount) FROM bill WHERE part = p.id AND buyer < 500)",
    "SELECT b.id, n FROM buyer b LEFT JOIN (SELECT buyer, count(*) n FROM bill GROUP BY buyer) q ON buyer = b.id
     WHERE b.id % 100 = 3 ORDER BY 1",
];

#[test]
fn rows_that_are_read_first_give_the_answers_of_one_server() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = cluster.session(1)?;
    session.run(TABLES)?;
    let mut wrong = String::new();
    for sql in QUERIES {
        session.run("SET search_path = single; SET jit = off")?;
        let mut wanted = session.rows(sql)?;
        session.run("SET search_path = sharded; RESET jit")?;
        let mut found = session.rows(sql)?;
        wanted.sort();
        found.sort();
        if wanted != found {
            wrong += &format!("{sql}\n  gives {found:?}\n  not {wanted:?}\n");
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
    Ok(())
}

#[test]
fn sub_selects_over_them_are_joined() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(TABLES)?;
    session.run("SET search_path = sharded")?;
    let plan = session.rows(
        "EXPLAIN (VERBOSE) SELECT count(*) FROM buyer b
         WHERE credit > (SELECT sum(amount) FROM bill WHERE bill.buyer = b.id)",
    )?;
    let text = plan.iter().flatten().flatten().find(|line| line.contains("Remote SQL"));
    // Not once for each buyer.
    assert!(text.is_some_and(|text| text.contains("GROUP BY")), "{plan:?}");
    Ok(())
}

#[test]
fn a_list_of_keys_means_the_same_however_often_it_is_asked() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(2)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 12);
         INSERT INTO t SELECT i, -i FROM generate_series(1, 300) i;
         PREPARE asked (int[]) AS SELECT id FROM t WHERE id = ANY ($1) ORDER BY id",
    )?;
    // After the fifth time PostgreSQL may keep a plan for any values.
    for first in 1..20 {
        let keys: Vec<String> = (0..first % 9).map(|i| (first + i * 17).to_string()).collect();
        let found = session.rows(&format!("EXECUTE asked ('{{{}}}')", keys.join(",")))?;
        let found: Vec<String> = found.into_iter().flatten().flatten().collect();
        assert_eq!(found, keys);
    }
    Ok(())
}

#[test]
fn what_is_planned_once_follows_the_tables() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 12);
         INSERT INTO t SELECT i, 0 FROM generate_series(1, 3000) i;
         CREATE TABLE q (id int, n int); CREATE INDEX q_id ON q (id);
         INSERT INTO q SELECT i, i FROM generate_series(1, 20) i;
         PREPARE add (int) AS UPDATE t SET v = v + n FROM q WHERE t.id = q.id AND q.id < $1;
         PREPARE next (int) AS SELECT id, v FROM t WHERE v > $1 ORDER BY v, id LIMIT 3 FOR UPDATE",
    )?;
    let one = |sql: &str| -> anyhow::Result<i64> {
        let row = session.rows(sql)?.into_iter().flatten().flatten().next();
        Ok(row.unwrap_or_default().parse()?)
    };
    let changes = [
        "SELECT",
        "SELECT",
        "SELECT",
        "DROP INDEX q_id",
        "ALTER TABLE q ALTER n TYPE smallint",
        // More than are worth being named one by one, and few again.
        "INSERT INTO q SELECT i, 1 FROM generate_series(21, 2000) i",
        "DELETE FROM q WHERE id > 20",
        "CREATE INDEX t_v ON t (v)",
        "ANALYZE t, q",
        "DROP INDEX t_v",
        "ALTER TABLE t ADD more int DEFAULT 7",
        "SELECT",
    ];
    for change in changes {
        session.run(change)?;
        for limit in [5, 15, 5000] {
            let before = one("SELECT sum(v) FROM t")?;
            let wanted = one(&format!("SELECT sum(n) FROM q WHERE id < {limit}"))?;
            session.run(&format!("EXECUTE add ({limit})"))?;
            assert_eq!(one("SELECT sum(v) FROM t")? - before, wanted, "{change}, {limit}");
            let wanted = format!("SELECT id, v FROM t WHERE v > {limit} ORDER BY v, id LIMIT 3");
            let found = session.rows(&format!("EXECUTE next ({limit})"))?;
            assert_eq!(found, session.rows(&wanted)?, "{change}, {limit}");
        }
    }
    Ok(())
}

#[test]
fn what_reads_a_new_row_is_not_told_the_values_of_the_old_one() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = Twins::on(&cluster)?;
    let spread = "distributed_by = 'id', num_parts = 3";
    twins.create(
        "CREATE TABLE o (id int PRIMARY KEY, st int, v int, next int GENERATED ALWAYS AS (v + 1) STORED)",
        spread,
    )?;
    twins.create("CREATE TABLE stepped (id int PRIMARY KEY, st int, v int)", spread)?;
    twins.create(
        "CREATE TABLE beside (id int PRIMARY KEY)",
        "distributed_by = 'id', colocate_with = 'o'",
    )?;
    twins.create(
        "CREATE TABLE apart (id int PRIMARY KEY)",
        "distributed_by = 'id', num_parts = 4",
    )?;
    twins.nodes[0].run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION step() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.st := NEW.st + 1; RETURN NEW; END';
         RESET shardman.broadcast_ddl",
    )?;
    let prepare = [
        "INSERT INTO o SELECT i, i, i - 1 FROM generate_series(1, 12) i",
        "INSERT INTO stepped SELECT i, i FROM generate_series(1, 12) i",
        "INSERT INTO beside SELECT generate_series(1, 40)",
        "INSERT INTO apart SELECT generate_series(1, 40)",
        "CREATE TRIGGER step BEFORE UPDATE ON stepped FOR EACH ROW EXECUTE FUNCTION public.step()",
    ];
    twins.compare(&prepare, "SELECT")?;
    let changes =
        [("o", "st = st + 1", "st"), ("o", "v = v + 1", "next"), ("stepped", "v = 0", "st")];
    for (table, assignment, column) in changes {
        let statements: Vec<String> = (1..=12)
            .map(|id| {
                let other = if id <= 6 { "beside" } else { "apart" };
                let value = if id % 2 == 0 { "id".to_owned() } else { id.to_string() };
                format!(
                    "UPDATE {table} t SET {assignment} WHERE id = {id} AND {column} = {value}
                     RETURNING (SELECT id FROM {other} WHERE {other}.id = t.{column})"
                )
            })
            .collect();
        let statements: Vec<&str> = statements.iter().map(String::as_str).collect();
        twins.compare(&statements, &format!("SELECT * FROM {table} ORDER BY id"))?;
    }
    let unchanged = twins.nodes[0].rows(
        "EXPLAIN UPDATE o SET st = 0 WHERE id = 1 RETURNING (SELECT id FROM beside WHERE beside.id = o.id)",
    )?;
    assert!(!format!("{unchanged:?}").contains("Append"), "{unchanged:?}");
    Ok(())
}

#[test]
fn values_that_travel_keep_their_collation() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = Twins::on(&cluster)?;
    twins.nodes[0].run(&format!("CREATE COLLATION ci ({})", caseless_collation()?))?;
    twins.create(
        "CREATE TABLE small (id int PRIMARY KEY, t text, list text[])",
        "distributed_by = 'id', num_parts = 3",
    )?;
    twins.create(
        "CREATE TABLE capital (id int PRIMARY KEY, t text COLLATE public.ci, list text[] COLLATE public.ci)",
        "distributed_by = 'id', num_parts = 4",
    )?;
    let prepare = [
        "INSERT INTO small SELECT i, 'a', '{a}' FROM generate_series(1, 900) i",
        "INSERT INTO capital SELECT i, 'A', '{A}' FROM generate_series(1, 600) i",
        "ANALYZE small, capital",
    ];
    twins.compare(&prepare, "SELECT")?;
    for statement in [
        "SELECT count(*) FROM small WHERE t IN (SELECT t FROM capital)",
        "SELECT count(*) FROM small WHERE t IN (SELECT t FROM capital WHERE id < 3)",
        "SELECT count(*) FROM small WHERE t NOT IN (SELECT t FROM capital)",
        "SELECT count(*) FROM small WHERE t <> ALL (SELECT t FROM capital)",
        "SELECT count(*) FROM small WHERE t = (SELECT min(t) FROM capital)",
        "SELECT count(*) FROM small WHERE t = ANY (ARRAY(SELECT t FROM capital))",
        "SELECT count(*) FROM capital WHERE t IN (SELECT t FROM small)",
        "SELECT count(*) FROM small s JOIN capital c ON c.list = s.list AND c.id = 1",
        "SELECT count(*) FROM small s JOIN capital c ON s.t = ANY (c.list) AND c.id = 1",
        "SELECT sum((SELECT count(*) FROM small s WHERE s.t = c.t AND s.id < 9)) FROM capital c WHERE id < 4",
        "UPDATE small s SET t = s.t FROM capital c WHERE c.list = s.list AND c.id = 1",
        "MERGE INTO small s USING (VALUES (1, 'A' COLLATE public.ci), (2, 'A'), (3, 'A')) v (id, t)
         ON s.id = v.id WHEN MATCHED AND s.t = v.t THEN UPDATE SET t = s.t",
    ] {
        twins.compare(&[statement; 3], "SELECT")?;
    }
    for query in [
        "SELECT count(*) FROM small, (SELECT x OFFSET 0) s (y) WHERE t = y",
        "SELECT count(*) FROM small, (VALUES (x), ('b')) s (y) WHERE t = y AND id = 1",
        "SELECT count(*) FROM small WHERE t IN (SELECT x)",
        "SELECT count(*) FROM small WHERE t = (SELECT x) AND id = 1",
        "SELECT count(*) FROM (SELECT DISTINCT CASE WHEN i = 1 THEN t ELSE x END
                               FROM small, generate_series(1, 2) i WHERE id = 1) s",
    ] {
        let block = format!(
            "DO $$ DECLARE x text COLLATE public.ci := 'A'; n int := ({query});
             BEGIN UPDATE capital SET list = ARRAY[n] WHERE id = 2; END $$"
        );
        twins.compare(&[block.as_str(); 3], "SELECT list FROM capital WHERE id = 2")?;
    }
    Ok(())
}

#[test]
fn a_null_of_a_domain_that_allows_none_is_sent_as_a_parameter() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = Twins::on(&cluster)?;
    twins.nodes[0].run("CREATE DOMAIN given AS int NOT NULL")?;
    twins.create("CREATE TABLE d (id int PRIMARY KEY, v public.given)", "distributed_by = 'id'")?;
    twins.create(
        "CREATE TABLE b (id int PRIMARY KEY, n numeric)",
        "distributed_by = 'id', num_parts = 4",
    )?;
    let prepare =
        ["INSERT INTO d VALUES (1, 2)", "INSERT INTO b SELECT i, i FROM generate_series(1, 9) i"];
    twins.compare(&prepare, "SELECT")?;
    for condition in [
        "b.id = {}",
        "b.n > {}",
        "b.id > 3 OR {} IS NULL",
        "b.id::text > {}::text",
        "b.id > coalesce({}, 4)",
        "b.id IS DISTINCT FROM {}",
        "b.id = coalesce({}, {})",
    ] {
        let by_row = format!(
            "SELECT i, (SELECT count(*) FROM b WHERE {})
             FROM generate_series(1, 2) i LEFT JOIN d ON d.id = i ORDER BY i",
            condition.replace("{}", "d.v")
        );
        let once = format!(
            "SELECT count(*) FROM b WHERE {}",
            condition.replace("{}", "(SELECT v FROM d WHERE id = 7)")
        );
        twins.compare(&[by_row.as_str(); 3], "SELECT")?;
        twins.compare(&[once.as_str(); 3], "SELECT")?;
    }
    Ok(())
}

/// Compares statements over a large table `p` and a small one `o`, which are not colocated.
fn compare_over_two_tables(statements: &[&str]) -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.nodes[0].run(
        "SET shardman.broadcast_ddl = on; CREATE DOMAIN pair AS int[];
         CREATE FUNCTION is_pair(anyelement) RETURNS bool IMMUTABLE LANGUAGE plpgsql
             AS $$ BEGIN RETURN pg_typeof($1) <> 'int[]'::regtype; END $$;
         RESET shardman.broadcast_ddl",
    )?;
    let collation = if regress::has_icu()? { "en-x-icu" } else { "C" };
    twins.create(
        &format!("CREATE TABLE p (id int PRIMARY KEY, k int, b bpchar, u text COLLATE \"{collation}\", a int[])"),
        "distributed_by = 'id', num_parts = 3",
    )?;
    twins.create(
        "CREATE TABLE o (id int, k int, t text, x public.pair)",
        "distributed_by = 'id', num_parts = 4",
    )?;
    let prepare = "INSERT INTO p SELECT i, i % 10, 'a' || repeat(' ', i % 7), 'B', '{}' FROM generate_series(1, 300) i;
                   INSERT INTO o SELECT i, i % 5, 'a', '{1,2}' FROM generate_series(1, 30) i; ANALYZE p, o";
    twins.compare(&[prepare], "SELECT")?;
    statements.iter().try_for_each(|it| twins.compare(&[it, it], "SELECT sum(k) FROM p"))
}

#[test]
fn a_value_keeps_its_domain_where_that_shows() -> anyhow::Result<()> {
    compare_over_two_tables(&[
        "UPDATE p SET k = cardinality(ARRAY[x, x]) FROM o WHERE o.id = p.id",
        "UPDATE p SET k = public.is_pair(x)::int FROM o WHERE o.id = p.id",
    ])
}

#[test]
fn the_default_collation_of_a_subquery_yields_to_another() -> anyhow::Result<()> {
    compare_over_two_tables(&[
        "SELECT count(*) FROM (SELECT t COLLATE \"default\", u FROM p JOIN o USING (k)) s WHERE t < u",
        "SELECT count(*) FROM p WHERE (SELECT max(t) COLLATE \"default\" FROM o WHERE o.k = p.k) < u",
    ])
}

#[test]
fn a_row_without_a_group_differs_from_all_of_an_empty_array() -> anyhow::Result<()> {
    compare_over_two_tables(&[
        "SELECT count(*) FROM p WHERE (SELECT max(id) FROM o WHERE o.k = p.k) <> ALL (a)",
    ])
}

#[test]
fn values_that_differ_in_trailing_blanks_are_all_returned() -> anyhow::Result<()> {
    compare_over_two_tables(&["SELECT count(DISTINCT octet_length(b)) FROM p"])
}
