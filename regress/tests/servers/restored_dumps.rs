//! pg_dump of a node, psql on a new cluster, `shardman.repair()`.

use std::path::Path;
use std::process::Command;

use regress::{ODD_COLUMN, ODD_TABLE, Session, TestCluster, schemas_are_equal};

fn program(name: &str) -> Command {
    Command::new(
        std::env::var("SHARDMAN_PG_BINDIR").map_or(name.into(), |dir| format!("{dir}/{name}")),
    )
}

/// The dump of one node, with the rows of all of them or with its own.
fn dump(cluster: &TestCluster, node: u16, file: &Path, has_all_rows: bool) -> anyhow::Result<()> {
    let mut command = program("pg_dump");
    command.args(["--dbname", &cluster.superuser_connstr(node), "--file"]).arg(file);
    if has_all_rows {
        command.arg("--include-foreign-data=shardman");
    }
    let output = command.output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// The errors that psql prints.
fn restore(cluster: &TestCluster, file: &Path) -> anyhow::Result<Vec<String>> {
    let output = program("psql")
        .args(["-XAtq", "-d", &cluster.superuser_connstr(1), "-f"])
        .arg(file)
        .env("PGOPTIONS", "-c shardman.restoring=on -c shardman.broadcast_ddl=on")
        .output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    let errors = printed.lines().filter_map(|line| line.split_once("ERROR:  "));
    Ok(errors.map(|(_, message)| message.to_owned()).collect())
}

/// Rows, keys and all that is shown of the tables.
fn contents(session: &Session) -> anyhow::Result<Vec<String>> {
    [
        "SELECT count(*) || ' ' || sum(id) || ' ' || sum(twice) || ' ' || min(note) FROM public.\"T\"",
        "SELECT count(*) || ' ' || count(DISTINCT n) FROM public.lines",
        "SELECT string_agg(k::text || v, ' ' ORDER BY k) FROM public.kinds",
        "SELECT string_agg(r.relname || ' ' || k.conname || ' ' || pg_get_constraintdef(k.oid), E'\\n' ORDER BY r.relname, k.conname)
         FROM pg_constraint k JOIN pg_class r ON r.oid = k.conrelid WHERE r.relname IN ('T', 'lines', 'kinds', 'alone')",
        "SELECT string_agg(indexdef, E'\\n' ORDER BY indexname) FROM pg_indexes WHERE tablename IN ('T', 'lines', 'kinds', 'alone')",
        "SELECT string_agg(relname || nparts || distribution || coalesce(colocated_with::text, ''), ' ' ORDER BY relname)
         FROM (SELECT relname, nparts, array_to_string(distribution_columns, ',') AS distribution, colocated_with
               FROM shardman.sharded_tables) AS t",
        "SELECT string_agg(relname || ' ' || pg_get_userbyid(relowner) || coalesce(relacl::text, ''), ' ' ORDER BY relname)
         FROM pg_class WHERE relname IN ('T', 'lines', 'alone')",
    ]
    .iter()
    .map(|query| session.value(query))
    .collect()
}

const SCHEMA: &str = "
    SET shardman.broadcast_ddl = on;
    CREATE TYPE mood AS ENUM ('sad', 'happy');
    CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.note := coalesce(NEW.note, 'stamped'); RETURN NEW; END $$;
    RESET shardman.broadcast_ddl;
    CREATE TABLE kinds (k int PRIMARY KEY, v text) WITH (replicated);
    CREATE TABLE \"T\" (id bigserial PRIMARY KEY, v int CHECK (v > 0), twice int GENERATED ALWAYS AS (v * 2) STORED,
                        note text, m mood DEFAULT 'happy', kind int REFERENCES kinds)
        WITH (distributed_by = 'id', num_parts = 5, fillfactor = 80);
    CREATE TABLE lines (t bigint REFERENCES \"T\" ON DELETE CASCADE, n int GENERATED ALWAYS AS IDENTITY, PRIMARY KEY (t, n))
        WITH (distributed_by = 't', colocate_with = '\"T\"');
    CREATE TABLE alone (a int, b text, UNIQUE (a, b)) WITH (distributed_by = 'a, b', num_parts = 3);
    CREATE INDEX noted ON \"T\" (note);
    CREATE TRIGGER stamping BEFORE INSERT ON \"T\" FOR EACH ROW EXECUTE FUNCTION stamp();
    GRANT SELECT ON \"T\" TO PUBLIC;
    INSERT INTO kinds VALUES (1, 'one'), (2, 'two');
    INSERT INTO \"T\" (v, kind, note) SELECT g, 1 + g % 2, 'n' || g FROM generate_series(1, 200) g;
    INSERT INTO lines (t) SELECT id FROM \"T\" WHERE v <= 50;
    INSERT INTO alone SELECT g, 'b' || g FROM generate_series(1, 30) g";

#[test]
fn what_pg_dump_took_from_a_node_is_sharded_again() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("dump.sql");
    let (before, largest) = {
        let cluster = TestCluster::up(2)?;
        let one = cluster.session(1)?;
        one.run(SCHEMA)?;
        cluster.superuser(1)?.run(
            "CREATE ROLE clerk IN ROLE global; ALTER TABLE lines OWNER TO clerk; GRANT SELECT, INSERT ON lines TO app",
        )?;
        // Of a block that node 1 knows nothing of.
        let two = cluster.session(2)?;
        let largest = two.integer("INSERT INTO \"T\" (v) VALUES (7) RETURNING id")?;
        dump(&cluster, 1, &file, true)?;
        (contents(&one)?, largest)
    };
    let cluster = TestCluster::up(2)?;
    let nodes = [cluster.session(1)?, cluster.session(2)?];
    let [one, two] = &nodes;
    let admins = [cluster.superuser(1)?, cluster.superuser(2)?];
    admins[0].run("CREATE ROLE clerk IN ROLE global")?;
    assert_eq!(admins[0].integer("SELECT shardman.repair()")?, 0);
    let errors = restore(&cluster, &file)?;
    // Foreign keys to ordinary tables come to the partitions with their parents.
    let known = |error: &String| {
        error.contains("schema \"shardman\" already exists")
            || (error.starts_with("constraint ") && error.ends_with(" already exists"))
    };
    assert!(errors.iter().all(known), "{errors:?}");
    assert_eq!(admins[0].integer("SELECT shardman.repair()")?, 3);
    assert_eq!(contents(one)?, before);
    assert_eq!(contents(two)?, before);
    assert_eq!(admins[0].integer("SELECT shardman.repair()")?, 0);
    schemas_are_equal(&admins)?;
    for session in &nodes {
        let next = session.integer("INSERT INTO \"T\" (v) VALUES (1) RETURNING id")?;
        assert!(next > largest, "{next} {largest}");
        let row = session.value(&format!("SELECT note || m FROM \"T\" WHERE id = {next}"))?;
        assert_eq!(row, "stampedhappy");
        let orphan = session.failure("INSERT INTO lines (t) VALUES (-1)")?;
        assert_eq!(orphan.code().code(), "23503");
    }
    assert_eq!(two.answer("DELETE FROM \"T\" WHERE v = 3")?.counts, [1]);
    assert_eq!(one.integer("SELECT count(*) FROM lines")?, 49);
    // Nothing of the dump is left beside the partitions.
    let leaves = "SELECT count(*) FROM pg_class WHERE relnamespace IN ('shardman_data'::regnamespace, 'shardman_remote'::regnamespace)
                  AND relkind IN ('r', 'f')";
    assert_eq!(one.integer(leaves)?, 5 + 5 + 3);
    assert_eq!(admins[0].integer("SELECT count(*) FROM shardman.health() WHERE NOT ok")?, 0);
    Ok(())
}

/// The dumped node has none of these foreign keys on its partitions.
#[test]
fn distributed_schemas_and_foreign_keys_to_other_nodes_come_back() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(&format!(
        "CREATE SCHEMA \"Mandant ü\"; SET search_path = \"Mandant ü\";
         CREATE TABLE client (id int PRIMARY KEY, email text UNIQUE);
         CREATE TABLE bill (id int PRIMARY KEY, email text REFERENCES client (email) ON UPDATE CASCADE);
         INSERT INTO client VALUES (1, 'ann'); INSERT INTO bill VALUES (1, 'ann');
         SELECT shardman.distribute_schema('\"Mandant ü\"', node => 2);
         CREATE TABLE large (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         RESET search_path;
         CREATE TABLE {ODD_TABLE} ({ODD_COLUMN} int PRIMARY KEY) WITH (distributed_by = '{ODD_COLUMN}', num_parts = 2);
         CREATE TABLE book (id int PRIMARY KEY, author int REFERENCES {ODD_TABLE}) WITH (distributed_by = 'id', num_parts = 3)"
    ))?;
    let file = cluster.dir().join("dump.sql");
    dump(&cluster, 1, &file, true)?;
    one.run(&format!("DROP SCHEMA \"Mandant ü\" CASCADE; DROP TABLE book, {ODD_TABLE}"))?;
    let errors = restore(&cluster, &file)?;
    assert_eq!(cluster.superuser(1)?.integer("SELECT shardman.repair()")?, 5);
    two.run("SET search_path = \"Mandant ü\", public")?;
    for orphan in ["INSERT INTO bill VALUES (2, 'nobody')", "INSERT INTO book VALUES (1, 1)"] {
        assert_eq!(two.failure(orphan)?.code().code(), "23503", "{orphan}");
    }
    assert!(errors.iter().all(|error| error.ends_with("already exists")), "{errors:?}");
    two.run("UPDATE client SET email = 'bob'; CREATE TABLE later (email text REFERENCES client (email))")?;
    assert_eq!(two.value("SELECT email FROM bill")?, "bob");
    let schemas =
        "SELECT string_agg(schema || ' ' || tables, ',') FROM shardman.distributed_schemas";
    assert_eq!(one.value(schemas)?, "Mandant ü 3");
    Ok(())
}

/// The dumped node has drawn the first values, or none.
#[test]
fn sequences_go_on_after_what_other_nodes_drew() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two, admin) = (cluster.session(1)?, cluster.session(2)?, cluster.superuser(1)?);
    one.run(
        "CREATE TABLE currency (code text PRIMARY KEY, n serial) WITH (replicated);
         CREATE TABLE lone (n int GENERATED ALWAYS AS IDENTITY PRIMARY KEY) WITH (replicated);
         CREATE SEQUENCE \"Down\" INCREMENT -1; ALTER SEQUENCE \"Down\" SET (global);
         CREATE TABLE bill (id bigserial, n bigint DEFAULT nextval('\"Down\"'), code text REFERENCES currency)
             WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO currency VALUES ('a'); INSERT INTO bill DEFAULT VALUES",
    )?;
    let in_rows = [
        ("currency_n_seq", two.integer("INSERT INTO currency VALUES ('b') RETURNING n")?),
        ("\"Down\"", two.integer("INSERT INTO bill DEFAULT VALUES RETURNING n")?),
        ("bill_id_seq", two.integer("SELECT max(id) FROM bill")?),
    ];
    let in_no_row = ["lone_n_seq", "bill_id_seq"]
        .map(|name| anyhow::Ok((name, two.integer(&format!("SELECT nextval('{name}')"))?)));
    let in_no_row = in_no_row.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let file = cluster.dir().join("dump.sql");
    dump(&cluster, 1, &file, true)?;
    for has_notes in [true, false] {
        admin.run("DROP TABLE bill, currency; DROP TABLE lone; DROP SEQUENCE \"Down\"")?;
        restore(&cluster, &file)?;
        if !has_notes {
            // As a dump of release 0.2.0.
            admin.run("DELETE FROM shardman.restored_sequence")?;
        }
        assert_eq!(admin.integer("SELECT shardman.repair()")?, 1);
        for (name, drawn) in in_rows.iter().chain(in_no_row.iter().filter(|_| has_notes)) {
            let next = one.integer(&format!("SELECT nextval('{name}')"))?;
            assert!(next.abs() > drawn.abs(), "{name}: {next} after {drawn}, {has_notes}");
        }
    }
    Ok(())
}

#[test]
fn repair_takes_nothing_from_other_tables() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (admin, file) = (cluster.superuser(1)?, cluster.dir().join("dump.sql"));
    admin.run("CREATE TABLE t (id serial) WITH (distributed_by = 'id', num_parts = 2)")?;
    dump(&cluster, 1, &file, true)?;
    admin.run("DROP TABLE t")?;
    restore(&cluster, &file)?;
    for dependent in [
        "CREATE TABLE other (old t)",
        "CREATE TABLE other (id int DEFAULT nextval('t_id_seq'))",
        "CREATE TABLE other (id int); CREATE POLICY p ON other AS RESTRICTIVE USING (id IN (TABLE t))",
    ] {
        admin.run(dependent)?;
        assert_eq!(
            admin.failure("SELECT shardman.repair()")?.code().code(),
            "2BP01",
            "{dependent}"
        );
        admin.run("DROP TABLE other")?;
    }
    assert_eq!(admin.integer("SELECT shardman.repair()")?, 1);
    Ok(())
}

#[test]
fn an_owner_keeps_its_statistics_and_lacks_what_it_has_revoked() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (admin, file) = (cluster.superuser(1)?, cluster.dir().join("dump.sql"));
    cluster.session(1)?.run(
        "CREATE TABLE t (id serial, v int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE STATISTICS s ON id, v FROM t;
         REVOKE UPDATE, DELETE ON t FROM CURRENT_USER; GRANT UPDATE (v) ON t TO CURRENT_USER;
         REVOKE UPDATE ON t_id_seq FROM CURRENT_USER",
    )?;
    let rights = "SELECT relacl, attacl, stxowner::regrole
                  FROM pg_class AS c JOIN pg_attribute ON attrelid = c.oid AND attnum = 2, pg_statistic_ext
                  WHERE relname IN ('t', 't_id_seq') ORDER BY relname";
    let before = admin.rows(rights)?;
    dump(&cluster, 1, &file, true)?;
    admin.run("DROP TABLE t")?;
    restore(&cluster, &file)?;
    admin.run("SELECT shardman.repair()")?;
    assert_eq!(cluster.session(2)?.rows(rights)?, before);
    Ok(())
}

#[test]
fn ranges_come_back_from_a_node_without_a_partition() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (admin, file) = (cluster.superuser(1)?, cluster.dir().join("dump.sql"));
    admin.run(
        "CREATE TABLE t (id int, \"K\" int)
             WITH (distributed_by = 'id', num_parts = 1, partition_by = '\"K\"', partition_bounds = '{{0,10}}');
         INSERT INTO t VALUES (1, 9)",
    )?;
    let other =
        admin.integer("SELECT id FROM shardman.node EXCEPT SELECT node_id FROM shardman.parts")?;
    dump(&cluster, cluster.node_with_id(other)?, &file, true)?;
    admin.run("DROP TABLE t")?;
    restore(&cluster, &file)?;
    admin.run("SELECT shardman.repair()")?;
    assert_eq!(admin.failure("INSERT INTO t VALUES (1, 10)")?.code().code(), "23514");
    assert_eq!(admin.value("SELECT t::text FROM t")?, "(1,9)");
    Ok(())
}

#[test]
fn lists_come_back_with_their_keys_between_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (admin, file) = (cluster.superuser(1)?, cluster.dir().join("dump.sql"));
    let options = "distributed_by = 'id', num_parts = 2, partition_by = 'LIST (kind)', partition_bounds = '{{-1,2},{default}}'";
    admin.run(&format!(
        "CREATE TABLE t (id int, kind int, code int, UNIQUE (kind, code)) WITH ({options});
         CREATE TABLE r (LIKE t, FOREIGN KEY (kind, code) REFERENCES t (kind, code) ON UPDATE CASCADE) WITH ({options});
         INSERT INTO t SELECT i, i % 3, i FROM generate_series(1, 9) AS i; INSERT INTO r TABLE t"
    ))?;
    let bounds = "SELECT * FROM shardman.subparts ORDER BY rel::text, snum";
    let before = admin.rows(bounds)?;
    dump(&cluster, 1, &file, true)?;
    admin.run("DROP TABLE t, r")?;
    restore(&cluster, &file)?;
    admin.run("SELECT shardman.repair()")?;
    let other = cluster.superuser(2)?;
    assert_eq!(other.rows(bounds)?, before);
    other.run("INSERT INTO t SELECT 0, kind, code FROM t ON CONFLICT (kind, code) DO UPDATE SET kind = -1")?;
    assert_eq!(other.integer("SELECT sum(kind) FROM r")?, -9);
    Ok(())
}

#[test]
fn a_table_that_was_distributed_by_an_expression_comes_back_with_its_keys() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (admin, file) = (cluster.superuser(1)?, cluster.dir().join("dump.sql"));
    admin.run(
        "CREATE TABLE t (\"N\" text, u int UNIQUE) WITH (distributed_by = 'lower(\"N\")', num_parts = 4);
         CREATE TABLE r (a int, u int REFERENCES t (u)) WITH (distributed_by = '(a + u % 7)', num_parts = 4);
         INSERT INTO t SELECT 'N' || g, g FROM generate_series(1, 20) g;
         INSERT INTO r SELECT u, u FROM t",
    )?;
    let keys = "SELECT pg_get_partkeydef('t'::regclass) || pg_get_partkeydef('r'::regclass)";
    let before = admin.value(keys)?;
    dump(&cluster, 1, &file, true)?;
    admin.run("DROP TABLE t, r")?;
    restore(&cluster, &file)?;
    admin.run("SELECT shardman.repair(); INSERT INTO t VALUES ('new', 21)")?;
    let other = cluster.superuser(2)?;
    assert_eq!(other.value(keys)?, before);
    assert_eq!(other.integer("SELECT count(*) FROM t JOIN r USING (u)")?, 20);
    for u in 1..=21 {
        assert_eq!(
            other.failure(&format!("INSERT INTO t VALUES ('x', {u})"))?.code().code(),
            "23505"
        );
    }
    assert_eq!(other.failure("INSERT INTO r VALUES (1, 22)")?.code().code(), "23503");
    assert_eq!(other.integer("SELECT count(*) FROM shardman.verify()")?, 0);
    Ok(())
}
