//! A row whose key changes does not count as deleted: foreign keys, triggers and copies see what they would on one
//! server, or the statement is refused.

use anyhow::ensure;
use regress::{Session, TestCluster};

use crate::privileges::administer;
use crate::twins::Twins;

/// Every node refuses the statement with 0A000, and names the reason in the detail.
fn is_refused(nodes: &[Session], statement: &str, reason: &str) -> anyhow::Result<()> {
    for node in nodes {
        let error = node.failure(statement)?;
        let has_reason = error.detail().is_some_and(|detail| detail.contains(reason));
        ensure!(error.code().code() == "0A000" && has_reason, "{statement}: {error:?}");
    }
    Ok(())
}

fn sessions(cluster: &TestCluster) -> anyhow::Result<Vec<Session>> {
    (1..=cluster.count()?).map(|node| cluster.session(node)).collect()
}

#[test]
fn no_action_takes_a_row_that_moves_for_deleted() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let nodes = sessions(&cluster)?;
    administer(
        &cluster,
        r#"CREATE ROLE "Ünal" ROLE app; GRANT CREATE ON SCHEMA public TO "Ünal""#,
    )?;
    nodes[0].run(
        r#"SET shardman.broadcast_ddl = on;
           CREATE FUNCTION hand_over() RETURNS trigger LANGUAGE plpgsql AS
               'BEGIN NEW.org := coalesce(NEW.next_org, NEW.org); RETURN NEW; END';
           CREATE FUNCTION look_up() RETURNS trigger LANGUAGE plpgsql AS
               'BEGIN NEW.org := (SELECT max(id) FROM org); RETURN NEW; END';
           CREATE FUNCTION unseen() RETURNS trigger LANGUAGE plpgsql AS
               'DECLARE n ALIAS FOR NEW; BEGIN n.org := n.next_org; RETURN NEW; END';
           RESET shardman.broadcast_ddl"#,
    )?;
    nodes.iter().try_for_each(|node| node.run(r#"SET ROLE "Ünal""#))?;
    nodes[0].run(
        r#"CREATE TABLE org (id int PRIMARY KEY, code int UNIQUE) WITH (distributed_by = 'id', num_parts = 2);
           INSERT INTO org SELECT i, i FROM generate_series(1, 12) AS i;
           CREATE TABLE "Projekt ä" (id int PRIMARY KEY, org int, next_org int, UNIQUE (org, id))
               WITH (distributed_by = 'org', num_parts = 4);
           INSERT INTO "Projekt ä" SELECT i, i FROM generate_series(1, 12) AS i"#,
    )?;
    let trigger = |function: &str| {
        format!(
            r#"CREATE TRIGGER t BEFORE UPDATE ON "Projekt ä" FOR EACH ROW EXECUTE FUNCTION {function}()"#
        )
    };
    let moves = [
        r#"UPDATE "Projekt ä" SET org = org + 1"#.to_owned(),
        r#"WITH m AS (UPDATE "Projekt ä" SET org = org + 1 RETURNING id) SELECT count(*) FROM m"#
            .to_owned(),
        r#"WITH m AS (UPDATE "Projekt ä" SET org = org + 1) DELETE FROM org WHERE id = 0"#
            .to_owned(),
        r#"CREATE TEMP VIEW v AS TABLE "Projekt ä"; WITH m AS (UPDATE v SET org = org + 1) SELECT"#
            .to_owned(),
        format!(r#"{}; UPDATE "Projekt ä" SET next_org = 100"#, trigger("hand_over")),
        format!(r#"{}; UPDATE "Projekt ä" SET next_org = 100"#, trigger("look_up")),
        r#"ALTER TABLE "Projekt ä" ADD FOREIGN KEY (org) REFERENCES org (code) ON UPDATE CASCADE;
           UPDATE org SET code = code + 100"#
            .to_owned(),
    ];
    for (key, options) in [
        ("(project) REFERENCES \"Projekt ä\" ON DELETE CASCADE", "num_parts = 2"),
        (
            "(org, project) REFERENCES \"Projekt ä\" (org, id) ON UPDATE CASCADE ON DELETE SET NULL (project)",
            "colocate_with = '\"Projekt ä\"'",
        ),
    ] {
        nodes[0].run(&format!(
            "CREATE TABLE task (org int, project int, CONSTRAINT its_project FOREIGN KEY {key})
                 WITH (distributed_by = 'org', {options});
             INSERT INTO task SELECT i, i FROM generate_series(1, 12) AS i"
        ))?;
        for (statement, node) in moves.iter().zip(nodes.iter().cycle()) {
            node.run(&format!("BEGIN; {statement}"))?;
            assert_eq!(node.integer("SELECT count(project) FROM task")?, 12, "{statement}");
            node.run("ROLLBACK")?;
        }
        let unseen = format!(r#"{}; UPDATE "Projekt ä" SET next_org = 100"#, trigger("unseen"));
        is_refused(&nodes, &unseen, "its_project")?;
        // An assignment that moves no row is harmless.
        nodes[1].run(r#"UPDATE "Projekt ä" SET org = id"#)?;
        assert_eq!(nodes[0].integer("SELECT count(project) FROM task")?, 12);
        nodes[0].run("DROP TABLE task")?;
    }

    // Without a foreign key, only a trigger whose text hides the assignment cannot move it.
    nodes[0].run(&trigger("unseen"))?;
    for condition in ["true", "org = i"] {
        let statement = format!(
            r#"DO 'BEGIN FOR i IN 1..12 LOOP UPDATE "Projekt ä" SET next_org = 100 WHERE {condition}; END LOOP; END'"#
        );
        is_refused(&nodes, &statement, "BEFORE UPDATE trigger")?;
    }
    nodes[0].run(r#"DROP TRIGGER t ON "Projekt ä""#)?;
    nodes[0].run(&trigger("look_up"))?;
    nodes[1].run(r#"UPDATE "Projekt ä" SET next_org = 0"#)?;
    for id in 1..=12 {
        let found = format!(r#"SELECT org FROM "Projekt ä" WHERE id = {id}"#);
        assert_eq!(nodes[0].integer(&found)?, 12, "the unique key leads to the moved row");
    }
    Ok(())
}

const KINDS: &str = "SELECT ARRAY(SELECT k::text FROM kind AS k ORDER BY id), ARRAY(SELECT i::text FROM item AS i ORDER BY id)";

#[test]
fn keys_of_replicated_tables_change_as_on_one_server() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE kind (id int PRIMARY KEY, code int UNIQUE)", "replicated")?;
    twins.create(
        "CREATE TABLE item (id int PRIMARY KEY, kind int REFERENCES kind ON DELETE CASCADE ON UPDATE CASCADE)",
        "distributed_by = 'id', num_parts = 4",
    )?;
    twins.compare(
        &[
            "INSERT INTO kind SELECT i, i FROM generate_series(1, 6) AS i;
             INSERT INTO item SELECT i, 1 + i % 6 FROM generate_series(1, 60) AS i",
            "WITH added AS (INSERT INTO kind VALUES (7, 7)) UPDATE kind SET id = 11 WHERE id = 1",
            "WITH moved AS (UPDATE kind SET id = 1 WHERE id = 11) INSERT INTO kind VALUES (8, 8)",
            "WITH moved AS (UPDATE kind SET id = 21 WHERE id = 1 RETURNING id) INSERT INTO kind SELECT 1, id FROM moved",
            "INSERT INTO kind VALUES (12, 2), (9, 9) ON CONFLICT (code) DO UPDATE SET id = excluded.id",
            "MERGE INTO kind USING (VALUES (3), (4), (10)) AS v(n) ON id = n
                 WHEN MATCHED AND n = 3 THEN DELETE WHEN MATCHED THEN UPDATE SET id = 14 WHEN NOT MATCHED THEN INSERT VALUES (n, n)",
            "WITH gone AS (DELETE FROM kind WHERE id = 14 RETURNING id) INSERT INTO kind SELECT id, 40 FROM gone",
            "DO 'BEGIN
                 BEGIN INSERT INTO kind VALUES (30, 5); EXCEPTION WHEN unique_violation THEN NULL; END;
                 UPDATE kind SET id = 15 WHERE id = 5;
             END'",
        ],
        KINDS,
    )?;

    let nodes = &twins.nodes;
    nodes[0].run(
        "CREATE FUNCTION again() RETURNS trigger LANGUAGE plpgsql AS
             'BEGIN INSERT INTO kind VALUES (OLD.id + TG_ARGV[0]::int); RETURN NULL; END';
         CREATE TRIGGER updated AFTER UPDATE ON kind FOR EACH ROW EXECUTE FUNCTION again(100);
         CREATE TRIGGER deleted AFTER DELETE ON kind FOR EACH ROW EXECUTE FUNCTION again(0)",
    )?;
    let nested = "UPDATE kind SET id = 16 WHERE id = 6";
    is_refused(nodes, nested, "item_kind_fkey")?;
    is_refused(nodes, "DELETE FROM kind WHERE id = 6", "item_kind_fkey")?;
    // Only its own node knows the foreign key of an ordinary table.
    nodes[1].run("DROP TABLE item")?;
    nodes[1].run(
        "CREATE TABLE own (kind int REFERENCES kind ON DELETE CASCADE); INSERT INTO own VALUES (6)",
    )?;
    is_refused(&nodes[..1], nested, "own_kind_fkey")?;
    nodes[1].run("DROP TABLE own")?;
    nodes[0].run(nested)?;
    assert_eq!(nodes[1].integer("SELECT count(*) FROM kind WHERE id IN (6, 16, 106)")?, 2);

    // TRUNCATE reaches a sharded table by way of another replicated one.
    nodes[0].run(
        "CREATE TABLE sort (id int PRIMARY KEY, kind int REFERENCES kind) WITH (replicated);
         CREATE TABLE thing (id int, sort int REFERENCES sort) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO sort VALUES (1, 16); INSERT INTO thing SELECT generate_series(1, 12), 1",
    )?;
    nodes[0].run("TRUNCATE kind CASCADE")?;
    let left = "SELECT (SELECT count(*) FROM kind) + (SELECT count(*) FROM sort) + (SELECT count(*) FROM thing)";
    assert_eq!(nodes[1].integer(left)?, 0);
    Ok(())
}

#[test]
fn merge_leaves_no_copy_of_a_partitioned_table_behind() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let nodes = sessions(&cluster)?;
    nodes[0].run(
        "CREATE TABLE rate (id int, year int, PRIMARY KEY (id, year)) PARTITION BY RANGE (year) WITH (replicated);
         CREATE TABLE early PARTITION OF rate FOR VALUES FROM (0) TO (10);
         CREATE TABLE late PARTITION OF rate FOR VALUES FROM (10) TO (20);
         INSERT INTO rate VALUES (1, 1)",
    )?;
    let merge = "MERGE INTO rate USING (VALUES (1)) AS v(n) ON id = n";
    is_refused(&nodes, &format!("{merge} WHEN MATCHED THEN UPDATE SET year = 11"), "copies")?;
    nodes[0].run(&format!("{merge} WHEN MATCHED THEN UPDATE SET year = 2"))?;
    assert_eq!(nodes[1].integer("SELECT year FROM early")?, 2);
    nodes[0].run(&format!(
        "{merge} WHEN MATCHED AND n = 0 THEN DELETE WHEN MATCHED THEN UPDATE SET year = 12
         WHEN NOT MATCHED THEN INSERT VALUES (n, 1)"
    ))?;
    assert_eq!(nodes[1].value("SELECT array_agg(year) FROM rate")?, "{12}");
    Ok(())
}

#[test]
fn triggers_see_a_row_that_changes_its_range_deleted_and_inserted() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE m (device int, day int)
             WITH (distributed_by = 'device', num_parts = 4, partition_by = 'day', partition_bounds = '{{0,10},{10,20}}');
         INSERT INTO m SELECT d, day FROM generate_series(1, 12) AS d, unnest('{1,9}'::int[]) AS day;
         CREATE TABLE trail (what text);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
             'BEGIN INSERT INTO trail VALUES (concat(TG_OP, OLD.day, ''>'', NEW.day)); RETURN coalesce(NEW, OLD); END';
         CREATE FUNCTION tally() RETURNS trigger LANGUAGE plpgsql AS
             'BEGIN INSERT INTO trail SELECT ''fresh'' FROM fresh; RETURN NULL; END'",
    )?;
    let row =
        |when: &str| format!("CREATE TRIGGER r {when} ON m FOR EACH ROW EXECUTE FUNCTION note()");
    let whole = "CREATE TRIGGER s AFTER UPDATE ON m REFERENCING NEW TABLE AS fresh FOR EACH STATEMENT EXECUTE FUNCTION tally()";
    let trail = "SELECT string_agg(concat(what, ':', n), ' ' ORDER BY what COLLATE \"C\")
                 FROM (SELECT what, count(*) AS n FROM trail GROUP BY what) AS t";
    let update = "UPDATE m SET day = day + 1 WHERE random() >= 0";
    for (triggers, expected) in [
        (
            format!("{}; {whole}", row("AFTER INSERT OR UPDATE OR DELETE")),
            "DELETE9>:12 INSERT>10:12 UPDATE1>2:12 fresh:24",
        ),
        (row("AFTER INSERT OR UPDATE OR DELETE"), "DELETE9>:12 INSERT>10:12 UPDATE1>2:12"),
        (row("AFTER INSERT OR DELETE"), "DELETE9>:12 INSERT>10:12"),
    ] {
        session.run(&format!("BEGIN; {triggers}; {update}"))?;
        assert_eq!(session.value(trail)?, expected, "{triggers}");
        session.run("ROLLBACK")?;
    }
    session.run(&row("BEFORE INSERT"))?;
    is_refused(&[session], update, "BEFORE triggers")
}

#[test]
fn actions_compare_and_assign_as_the_foreign_key_says() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let nodes = sessions(&cluster)?;
    nodes[0].run(&format!(
        "SET shardman.broadcast_ddl = on; CREATE COLLATION nocase ({}); RESET shardman.broadcast_ddl",
        regress::caseless_collation()?
    ))?;
    let equal_to_nl = if regress::has_icu()? { "'NL'" } else { "'nl'" };
    for node in &nodes {
        node.run("SET DateStyle = 'SQL, DMY'; SET IntervalStyle = sql_standard; SET extra_float_digits = -3")?;
    }
    // PostgreSQL 18 refuses a key between a nondeterministic collation and another one.
    let collated = match nodes[0].integer("SHOW server_version_num")? {
        ..180000 => "text COLLATE \"C\"",
        _ => "text COLLATE public.nocase",
    };
    // The types of both columns, a value for each, and a new referenced value.
    let pairs = [
        ("char(4)", "varchar(4)", "'NL'", "'NL'", "'BE'"),
        ("varchar(4)", "char(4)", "'NL'", "'NL'", "'BE'"),
        ("numeric(10, 2)", "int", "1", "1", "2"),
        ("bigint", "smallint", "1", "1", "2"),
        ("timestamp", "date", "'2024-02-01'", "'2024-02-01'", "'2024-04-03'"),
        ("float8", "float4", "0.1::float4", "0.1", "0.7::float4"),
        ("interval", "interval", "'-1 day +2 hours'", "'-1 day +2 hours'", "'-3 days -1 hour'"),
        ("text COLLATE public.nocase", collated, "'nl'", equal_to_nl, "'be'"),
    ];
    for (referenced, referencing, value, reference, new) in pairs {
        let fill = format!(
            "INSERT INTO p VALUES (1, {value}); INSERT INTO c VALUES (1, {reference}), (2, {reference})"
        );
        nodes[0].run(&format!(
            "CREATE TABLE p (id int, k {referenced} UNIQUE) WITH (distributed_by = 'id', num_parts = 2);
             CREATE TABLE c (id int, k {referencing}) WITH (distributed_by = 'k', num_parts = 4); {fill};
             ALTER TABLE c ADD FOREIGN KEY (k) REFERENCES p (k) ON DELETE CASCADE ON UPDATE CASCADE"
        ))?;
        nodes[1].run(&format!("UPDATE p SET k = {new}"))?;
        let followed = format!("SELECT count(*) FROM c WHERE k = ({new})::{referencing}");
        assert_eq!(nodes[0].integer(&followed)?, 2, "{referenced} and {referencing}");
        nodes[0].run(&format!("DELETE FROM p; {fill}; DELETE FROM p"))?;
        assert_eq!(
            nodes[1].integer("SELECT count(*) FROM c")?,
            0,
            "{referenced} and {referencing}"
        );
        nodes[0].run("DROP TABLE c, p")?;
    }
    Ok(())
}

#[test]
fn a_late_action_leaves_alone_what_the_statements_triggers_have_written() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let nodes = sessions(&cluster)?;
    nodes[0].run(
        "CREATE TABLE r (k int PRIMARY KEY) WITH (replicated);
         CREATE TABLE c (id int, k int REFERENCES r ON UPDATE CASCADE ON DELETE CASCADE, day int DEFAULT 1)
             WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE ranged (LIKE c INCLUDING DEFAULTS, FOREIGN KEY (k) REFERENCES r ON DELETE SET NULL)
             WITH (distributed_by = 'id', num_parts = 2, partition_by = 'day', partition_bounds = '{{0,1},{1,2}}');
         INSERT INTO r VALUES (1), (2), (3);
         CREATE FUNCTION run() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN EXECUTE TG_ARGV[0]; RETURN OLD; END'",
    )?;
    let fill =
        |table: &str, k: i32| format!("INSERT INTO {table} SELECT generate_series(1, 9), {k}");
    let trigger = |when: &str, sql: &str| {
        nodes[0].run(&format!(
            "CREATE OR REPLACE TRIGGER t {when} ON r FOR EACH ROW EXECUTE FUNCTION run('{sql}')"
        ))
    };
    let reason = "has written the referencing row";
    trigger("AFTER UPDATE", &fill("c", 1))?;
    is_refused(&nodes, "UPDATE r SET k = k - 1", reason)?;
    let replace = "WITH d AS (DELETE FROM r WHERE k = 1 RETURNING k) INSERT INTO r TABLE d";
    for table in ["c", "ranged"] {
        trigger("AFTER INSERT", &fill(table, 1))?;
        is_refused(&nodes, replace, reason)?;
    }
    // One row, which is of another node for one of the sessions.
    nodes[0].run("INSERT INTO c VALUES (1, 3)")?;
    for sql in ["INSERT INTO c VALUES (1, 1)", "UPDATE c SET k = 1 WHERE id = 1"] {
        trigger("AFTER DELETE", sql)?;
        let code = |node: &Session| {
            anyhow::Ok(node.failure("DELETE FROM r WHERE k = 1")?.code().code().to_owned())
        };
        let mut codes = [code(&nodes[0])?, code(&nodes[1])?];
        codes.sort();
        assert_eq!(codes, ["0A000", "23503"], "{sql}");
    }
    // The action takes rows of the same transaction, while the trigger's reference another key.
    trigger("AFTER DELETE", &fill("c", 3))?;
    nodes[0].run(&format!(
        "{}; DELETE FROM r WHERE k = 1; {}; DELETE FROM r WHERE k = 2",
        fill("c", 1),
        fill("c", 2)
    ))?;
    assert_eq!(nodes[1].integer("SELECT count(*) FROM c")?, 19);
    trigger("BEFORE DELETE", "UPDATE c SET day = 0")?;
    nodes[0].run("DELETE FROM r")?;
    assert_eq!(nodes[1].integer("SELECT count(*) FROM c")?, 0);
    Ok(())
}

#[test]
fn a_trigger_cannot_hide_a_change_of_a_referenced_unique_column() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let nodes = sessions(&cluster)?;
    nodes[0].run(
        "CREATE TABLE r (k int PRIMARY KEY, u int UNIQUE, sql text) WITH (replicated);
         CREATE TABLE c (id int, u int REFERENCES r (u) ON UPDATE SET NULL ON DELETE CASCADE) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO r VALUES (1, 1); INSERT INTO c SELECT generate_series(1, 9), 1;
         CREATE FUNCTION run() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN EXECUTE NEW.sql; RETURN NULL; END';
         CREATE TRIGGER t AFTER UPDATE ON r FOR EACH ROW WHEN (OLD.sql IS NULL) EXECUTE FUNCTION run()",
    )?;
    let then = |sql| format!("UPDATE r SET u = 50, sql = '{sql}'");
    let hand_over =
        "UPDATE r SET sql = sql; INSERT INTO r VALUES (2, 2, 0); UPDATE r SET u = 1 WHERE k = 2";
    for sql in ["UPDATE r SET u = 1", "DELETE FROM r", hand_over] {
        is_refused(&nodes, &then(sql), "c_u_fkey")?;
    }
    is_refused(&nodes, "UPDATE r SET u = NULL, sql = 'DELETE FROM r'", "c_u_fkey")?;
    nodes[0].run(&then("UPDATE r SET sql = NULL"))?;
    assert_eq!(nodes[1].integer("SELECT count(*) FROM c WHERE u IS NULL")?, 9);
    Ok(())
}

#[test]
fn a_trigger_cannot_hand_rows_to_an_action_between_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let nodes = sessions(&cluster)?;
    nodes[0].run(
        "CREATE TABLE m (list int, place int, UNIQUE (list, place)) WITH (distributed_by = 'list', num_parts = 2);
         CREATE TABLE c (id int, list int, place int, FOREIGN KEY (list, place) REFERENCES m (list, place) ON UPDATE CASCADE ON DELETE CASCADE)
             WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO m VALUES (1, 1), (1, 2), (1, 4); INSERT INTO c SELECT place, * FROM m;
         CREATE FUNCTION close_gap() RETURNS trigger LANGUAGE plpgsql AS
             'BEGIN UPDATE m SET place = place - 1 WHERE place > OLD.place; RETURN NULL; END';
         CREATE TRIGGER t AFTER DELETE ON m FOR EACH ROW EXECUTE FUNCTION close_gap()",
    )?;
    is_refused(&nodes, "DELETE FROM m WHERE place = 1", "runs after the trigger")?;
    nodes[0].run("DELETE FROM m WHERE place = 2")?;
    assert_eq!(nodes[1].value("SELECT array_agg(place ORDER BY id) FROM c")?, "{1,3}");
    Ok(())
}

#[test]
fn restrict_lets_no_other_row_take_over_a_referenced_key() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    let options = "distributed_by = 'id', num_parts = 4";
    twins.create("CREATE TABLE p (id int PRIMARY KEY, code int UNIQUE)", options)?;
    let references = "ON UPDATE RESTRICT ON DELETE RESTRICT";
    twins.create(&format!("CREATE TABLE c (id int, p int REFERENCES p {references}, code int REFERENCES p (code) {references})"), options)?;
    twins.compare(
        &[
            "INSERT INTO p VALUES (1, 1), (2, 2)",
            "INSERT INTO c VALUES (7, 1, 2)",
            "WITH u AS (UPDATE p SET code = 9 WHERE id = 2 RETURNING id) INSERT INTO p SELECT 5, 2 FROM u",
            "WITH u AS (UPDATE p SET id = 31 WHERE id = 1 RETURNING id) INSERT INTO p SELECT 1, 8 FROM u",
            "WITH d AS (DELETE FROM p WHERE id = 1 RETURNING id) INSERT INTO p SELECT 1, 8 FROM d",
            // The row moves, and keeps its referenced code.
            "UPDATE p SET id = 3 WHERE code = 2",
            "UPDATE p SET id = 4 WHERE code = 2",
        ],
        "TABLE p ORDER BY id",
    )
}

#[test]
fn restrict_takes_a_row_that_moves_for_updated() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    let options = "distributed_by = 'id', num_parts = 4";
    for actions in ["UPDATE RESTRICT", "DELETE RESTRICT", "UPDATE RESTRICT ON DELETE RESTRICT"] {
        twins.create("CREATE TABLE p (id int PRIMARY KEY, code numeric UNIQUE)", options)?;
        twins.create(
            &format!("CREATE TABLE c (id int, code numeric REFERENCES p (code) ON {actions})"),
            options,
        )?;
        twins.compare(
            &[
                "INSERT INTO p SELECT i, i FROM generate_series(1, 12) AS i",
                "INSERT INTO c TABLE p",
            ],
            "TABLE c ORDER BY id",
        )?;
        for statement in [
            "UPDATE p SET id = 21, code = 2.00 WHERE id = 2",
            "UPDATE p SET id = 23 WHERE id = 3",
            "UPDATE p SET id = id + 100, code = code",
            "UPDATE p SET id = p.id + 100 FROM c WHERE c.code = p.code",
            "UPDATE p SET id = id + 100, code = code * 1.0 WHERE code = 5",
            "WITH u AS (UPDATE p SET id = id + 1000, code = -id WHERE code = 6 RETURNING id) INSERT INTO p SELECT -id, 6 FROM u",
            "WITH d AS (DELETE FROM p WHERE code = 7 RETURNING *) INSERT INTO p SELECT -id, code FROM d",
        ] {
            twins.compare(&[statement; 2], "TABLE p ORDER BY id")?;
        }
        twins.compare(&["DROP TABLE c, p"], "SELECT")?;
    }
    Ok(())
}

#[test]
fn restrict_of_a_colocated_key_holds_for_a_row_that_moves() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create(
        "CREATE TABLE p (id int PRIMARY KEY, v int)",
        "distributed_by = 'id', num_parts = 6",
    )?;
    twins.create(
        "CREATE TABLE c (id int REFERENCES p ON UPDATE RESTRICT)",
        "distributed_by = 'id', colocate_with = 'p'",
    )?;
    twins
        .compare(&["INSERT INTO p VALUES (1, 1), (5, 5)", "INSERT INTO c VALUES (1)"], "TABLE c")?;
    for statement in [
        "WITH u AS (UPDATE p SET id = 2 WHERE v = 1 RETURNING v) INSERT INTO p SELECT 1, 2 FROM u",
        "UPDATE p SET id = id + 1 WHERE v = 5",
    ] {
        twins.compare(&[statement; 2], "TABLE p ORDER BY id")?;
    }
    Ok(())
}

#[test]
fn no_trigger_hands_a_restricted_key_of_a_replicated_table_to_another_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let nodes = sessions(&cluster)?;
    for column in ["id", "code"] {
        nodes[0].run(&format!(
            "CREATE TABLE p (id int PRIMARY KEY, code int UNIQUE) WITH (replicated);
             CREATE TABLE c (id int, p int REFERENCES p ({column}) ON UPDATE RESTRICT ON DELETE RESTRICT)
                 WITH (distributed_by = 'id', num_parts = 2);
             INSERT INTO p VALUES (1, 1), (4, 4); INSERT INTO c VALUES (1, 1);
             CREATE FUNCTION hand_over_{column}() RETURNS trigger LANGUAGE plpgsql AS
                 'BEGIN UPDATE p SET {column} = 1 WHERE {column} = 4; RETURN NULL; END';
             CREATE TRIGGER z AFTER DELETE OR UPDATE ON p FOR EACH ROW EXECUTE FUNCTION hand_over_{column}()"
        ))?;
        for change in ["DELETE FROM p".to_owned(), format!("UPDATE p SET {column} = 13")] {
            for node in &nodes {
                // The node of the referencing row finds the violation first. Another node may get the trigger's
                // change ahead of the statement's, and find the value taken.
                let error = node.failure(&format!("{change} WHERE id = 1"))?;
                ensure!(
                    ["23503", "23001", "23505", "0A000"].contains(&error.code().code()),
                    "{column}, {change}: {error:?}"
                );
            }
        }
        nodes[0].run("DROP TABLE c, p")?;
    }
    Ok(())
}
