//! `shardmanctl dump` is of one instant, exact to the byte, and whole or an error.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster::sql_text::literal;
use regress::{Session, TestCluster, eventually};

const TIMEOUT: Duration = Duration::from_secs(120);

type Check = fn(&TestCluster) -> anyhow::Result<()>;

/// Runs all checks on one cluster, and reports each that fails.
fn check_all(checks: &[(&str, Check)]) -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let failed = checks.iter().filter_map(|(name, check)| Some((name, check(&cluster).err()?)));
    let failed: Vec<_> = failed.map(|(name, error)| format!("{name}: {error:#}")).collect();
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    Ok(())
}

fn succeeded(output: &Output) -> anyhow::Result<()> {
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() && !said.contains("error"), "{}: {said}", output.status);
    Ok(())
}

fn dump(cluster: &TestCluster, name: &str, options: &[&str]) -> anyhow::Result<PathBuf> {
    let file = cluster.dir().join(name);
    let (connstr, path) = (cluster.superuser_connstr(1), file.display().to_string());
    succeeded(&cluster.ctl_output(&[&["dump", &connstr, "--file", &path], options].concat())?)?;
    Ok(file)
}

/// Loads a dump by a client whose encoding is not the dump's.
fn load(file: &Path, connstr: &str) -> anyhow::Result<()> {
    let mut psql = Command::new(regress::pg_config("--bindir")?.join("psql"));
    psql.args(["-Xq", "--set=ON_ERROR_STOP=1", "--dbname", connstr, "--file"]).arg(file);
    succeeded(&psql.env("PGCLIENTENCODING", "LATIN1").output()?)
}

/// Loads a plain dump into a new database, where shardman is not in force.
fn load_elsewhere(cluster: &TestCluster, file: &Path, database: &str) -> anyhow::Result<Session> {
    cluster.superuser(1)?.run(&format!("CREATE DATABASE {database} TEMPLATE template0"))?;
    let connstr =
        cluster.superuser_connstr(1).replace("dbname=postgres", &format!("dbname={database}"));
    load(file, &connstr)?;
    Session::open(&connstr)
}

/// A name that ends a line, a string and a psql command, if anything lets it.
const ODD: &str = "\"größe\r\nSELECT 1/0; \\q ' \"\" :x\"";

fn names_stay_text(cluster: &TestCluster) -> anyhow::Result<()> {
    let one = cluster.session(1)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('größe')")?;
    one.run(&format!(
        "CREATE TABLE {ODD} ({ODD} int PRIMARY KEY, v int CONSTRAINT \"a\n ON b\" UNIQUE)
             WITH (distributed_by = {}, num_parts = 2);
         CREATE TABLE \"copied\n(\" ({ODD} int CONSTRAINT \"key\n\" PRIMARY KEY) WITH (replicated, log = 'größe');
         INSERT INTO {ODD} SELECT g, g FROM generate_series(1, 10) AS g",
        literal(ODD)
    ))?;
    one.run("INSERT INTO \"copied\n(\" VALUES (100)")?;
    let options = ["-t", ODD, "-t", "\"copied\n(\""];
    let dumps = dump(cluster, "names", &options).and_then(|it| {
        Ok((it, dump(cluster, "plain_names", &[&options[..], &["--plain"]].concat())?))
    });
    one.run(&format!("DROP TABLE {ODD}, \"copied\n(\""))?;
    let (for_cluster, plain) = dumps?;
    let sum = format!("SELECT sum({ODD}) + (TABLE public.\"copied\n(\") FROM public.{ODD}");
    ensure!(load_elsewhere(cluster, &plain, "names")?.integer(&sum)? == 155);
    load(&for_cluster, &cluster.superuser_connstr(1))?;
    let two = cluster.session(2)?;
    ensure!(two.integer(&sum)? == 155);
    ensure!(two.failure(&format!("INSERT INTO {ODD} VALUES (11, 1)"))?.code().code() == "23505");
    ensure!(two.value("SELECT string_agg(name, ',') FROM shardman.logs")? == "größe");
    Ok(())
}

fn definitions_stay_as_they_are(cluster: &TestCluster) -> anyhow::Result<()> {
    let lines = "a\r\nCREATE EXTENSION shardman;\nALTER TABLE ONLY public.mail\nCREATE TABLE public.mail (\n)\n\
                 PARTITION BY HASH (id);\n\\.\nCREATE INDEX i ON ONLY public.mail USING btree (id);\r";
    let one = cluster.session(1)?;
    one.run(&format!(
        "CREATE TABLE mail (id int PRIMARY KEY, body text DEFAULT {lines},
                            flat text GENERATED ALWAYS AS (replace(body, E'\\r\\n', ' ')) STORED)
             WITH (distributed_by = 'id', num_parts = 2);
         COMMENT ON TABLE mail IS {lines};
         INSERT INTO mail (id) VALUES (1), (2), (3)",
        lines = literal(lines)
    ))?;
    let all = "SELECT to_json(ARRAY[obj_description('public.mail'::regclass), min(body), min(flat), count(*)::text,
                      (SELECT string_agg(pg_get_expr(adbin, adrelid), '' ORDER BY adnum) FROM pg_attrdef WHERE adrelid = 'public.mail'::regclass)])
               FROM public.mail";
    let copy =
        load_elsewhere(cluster, &dump(cluster, "mail", &["--plain", "-t", "mail"])?, "mail")?;
    let (wanted, got) = (one.value(all)?, copy.value(all)?);
    ensure!(got == wanted, "{got}");
    Ok(())
}

/// The defaults of a role that dumps, which still decide what a table's name means.
fn settings_change_no_value(cluster: &TestCluster) -> anyhow::Result<()> {
    cluster.superuser(1)?.run(
        "CREATE ROLE odd LOGIN IN ROLE global, pg_read_all_data, pg_monitor;
         ALTER ROLE odd SET datestyle = 'German'; ALTER ROLE odd SET intervalstyle = 'sql_standard';
         ALTER ROLE odd SET extra_float_digits = -3; ALTER ROLE odd SET quote_all_identifiers = on;
         ALTER ROLE odd SET search_path = shop; ALTER ROLE odd SET default_transaction_isolation = 'serializable'",
    )?;
    cluster.session(1)?.run(
        "SET shardman.broadcast_ddl = on; CREATE SCHEMA shop; RESET shardman.broadcast_ddl;
         CREATE TABLE shop.bill (id int PRIMARY KEY, due date, late interval, part float8, kind regclass)
             WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO shop.bill SELECT g, '2026-02-01', '-1 day -2 hours', 1 / 3::float8, 'shop.bill' FROM generate_series(1, 4) AS g",
    )?;
    let (connstr, file) = (format!("{} user=odd", cluster.connstr(1)), cluster.dir().join("bill"));
    let output = cluster.ctl_output(&["dump", "--plain", "-t", "bill", &connstr])?;
    succeeded(&output)?;
    std::fs::write(&file, [b"CREATE SCHEMA shop;\n".as_slice(), &output.stdout].concat())?;
    let got = load_elsewhere(cluster, &file, "bill")?
        .value("SELECT DISTINCT concat_ws('|', due, late, part, kind) FROM shop.bill")?;
    ensure!(got == "2026-02-01|-1 days -02:00:00|0.3333333333333333|shop.bill", "{got}");
    // Other commands find tables in the user's search path, too.
    let connstr = format!("{} options='-c search_path=shop'", cluster.superuser_connstr(1));
    cluster.ctl(&["rebalance", "--dry-run", "--table", "bill", &connstr])?;
    Ok(())
}

fn hidden_rows_are_an_error(cluster: &TestCluster) -> anyhow::Result<()> {
    cluster
        .superuser(1)?
        .run("CREATE ROLE saver LOGIN IN ROLE global, pg_read_all_data, pg_monitor")?;
    cluster.session(1)?.run(
        "CREATE TABLE note (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO note SELECT generate_series(1, 10);
         ALTER TABLE note ENABLE ROW LEVEL SECURITY; CREATE POLICY few ON note USING (id < 3)",
    )?;
    let (connstr, file) =
        (format!("{} user=saver", cluster.connstr(1)), cluster.dir().join("note"));
    let path = file.display().to_string();
    let output = cluster.ctl_output(&["dump", "-t", "note", "--file", &path, &connstr])?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(1), "{}: {said}", output.status);
    ensure!(said.contains("row-level security"), "{said}");
    ensure!(std::fs::read(file)?.is_empty(), "a part of a dump is left");
    Ok(())
}

fn a_partitioned_table_has_its_rows(cluster: &TestCluster) -> anyhow::Result<()> {
    cluster.session(1)?.run(
        "CREATE TABLE years (y int) PARTITION BY LIST (y); CREATE TABLE year_1 PARTITION OF years FOR VALUES IN (1);
         INSERT INTO years VALUES (1)",
    )?;
    let file = dump(cluster, "years", &["--plain", "-t", "years"])?;
    let rows = load_elsewhere(cluster, &file, "years")?.integer("SELECT count(*) FROM years")?;
    ensure!(rows == 1, "{rows} rows");
    Ok(())
}

fn the_clusters_own_objects_stay_out(cluster: &TestCluster) -> anyhow::Result<()> {
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE kept (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2, replicas = 1);
         INSERT INTO kept SELECT generate_series(1, 30)",
    )?;
    cluster.superuser(1)?.run("SELECT pgzlog_add_cluster('ceph', null)")?;
    eventually("the replicas are in sync", TIMEOUT, || {
        Ok((one.integer("SELECT count(*) FROM shardman.replicas WHERE in_sync")? == 2)
            .then_some(()))
    })?;
    let copy = load_elsewhere(cluster, &dump(cluster, "all", &["--plain"])?, "whole")?;
    ensure!(copy.integer("SELECT count(*) FROM kept")? == 30);
    Ok(())
}

#[test]
fn a_dump_is_exact_or_fails() -> anyhow::Result<()> {
    check_all(&[
        ("names", names_stay_text),
        ("definitions", definitions_stay_as_they_are),
        ("settings", settings_change_no_value),
        ("row security", hidden_rows_are_an_error),
        ("partitions", a_partitioned_table_has_its_rows),
        ("own objects", the_clusters_own_objects_stay_out),
    ])
}

/// The dump is held up by its reader while a transaction writes tables of all kinds.
fn later_commits_are_not_seen(cluster: &TestCluster) -> anyhow::Result<()> {
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    cluster.superuser(1)?.run("SELECT shardman.add_log('events')")?;
    one.run(
        "CREATE TABLE ballast AS SELECT repeat('x', 1000) FROM generate_series(1, 3000);
         CREATE TABLE product (id int PRIMARY KEY) WITH (replicated);
         CREATE TABLE seen (id int PRIMARY KEY) WITH (replicated, log = 'events');
         CREATE TABLE sale (id int PRIMARY KEY REFERENCES product) WITH (distributed_by = 'id', num_parts = 4)",
    )?;
    let sell = |ids: &str| {
        let insert = |table| format!("INSERT INTO {table} SELECT generate_series({ids});");
        two.run(&format!("BEGIN; {} COMMIT", ["product", "sale", "seen"].map(insert).concat()))
    };
    sell("1, 10")?;
    let mut dumping = Command::new(regress::shardmanctl()?)
        .args(["--json", "dump", "--plain", &cluster.superuser_connstr(1)])
        .stdout(Stdio::piped())
        .spawn()?;
    let mut printed = BufReader::new(dumping.stdout.take().context("no output")?);
    let mut text = String::new();
    while !text.ends_with("FROM stdin;\n") && printed.read_line(&mut text)? > 0 {}
    let sold = sell("11, 20");
    printed.read_to_string(&mut text)?;
    ensure!(dumping.wait()?.success(), "the dump failed");
    sold?;
    let file = cluster.dir().join("instant");
    std::fs::write(&file, text)?;
    let counts = "SELECT concat_ws(' ', (SELECT count(*) FROM product), (SELECT count(*) FROM seen), count(*)) FROM sale";
    let counts = load_elsewhere(cluster, &file, "instant")?.value(counts)?;
    ensure!(counts == "10 10 10", "{counts}");
    Ok(())
}

/// A snapshot from before a TRUNCATE sees neither the old rows nor the new ones.
fn a_table_that_is_refilled_is_not_empty(cluster: &TestCluster) -> anyhow::Result<()> {
    let (watcher, writer) = (cluster.session(1)?, cluster.session(2)?);
    cluster.superuser(2)?.run("CREATE ROLE reader LOGIN IN ROLE global, pg_read_all_data")?;
    writer.run(
        "CREATE SCHEMA far; CREATE TABLE far.stock (id int); INSERT INTO far.stock VALUES (1);
         SELECT shardman.distribute_schema('far', node => 2)",
    )?;
    writer.run("BEGIN; TRUNCATE far.stock; INSERT INTO far.stock SELECT generate_series(1, 20)")?;
    // This role sees no statistics, so the dump's first wait for the table comes after its snapshot.
    let connstr = format!("{} user=reader", cluster.connstr(1));
    let arguments = ["dump", "--plain", "-t", "far.stock", &connstr];
    let output = std::thread::scope(|scope| {
        let dumping = scope.spawn(|| cluster.ctl_output(&arguments));
        let waits = "SELECT count(*) FROM pg_locks WHERE locktype = 'relation' AND NOT granted";
        let waited = eventually("the dump waits", TIMEOUT, || {
            Ok((dumping.is_finished() || watcher.integer(waits)? > 0).then_some(()))
        });
        writer.run("COMMIT")?;
        waited.and(dumping.join().expect("no panic"))
    })?;
    succeeded(&output)?;
    let file = cluster.dir().join("stock");
    std::fs::write(&file, [b"CREATE SCHEMA far;\n".as_slice(), &output.stdout].concat())?;
    let rows =
        load_elsewhere(cluster, &file, "stock")?.integer("SELECT count(*) FROM far.stock")?;
    ensure!(rows == 20, "{rows} rows");
    Ok(())
}

#[test]
fn a_dump_is_of_one_instant() -> anyhow::Result<()> {
    check_all(&[
        ("later commits", later_commits_are_not_seen),
        ("truncation", a_table_that_is_refilled_is_not_empty),
    ])
}

#[test]
fn a_table_that_is_larger_than_an_entry_of_its_log_is_loaded_again() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let one = cluster.session(1)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('events')")?;
    one.run("CREATE TABLE t (id serial PRIMARY KEY, v text) WITH (replicated, log = 'events')")?;
    for _ in 0..2 {
        one.run("INSERT INTO t (v) SELECT repeat('x', 100000) FROM generate_series(1, 90)")?;
    }
    let file = dump(&cluster, "large", &[])?;
    one.run("DROP TABLE t")?;
    load(&file, &cluster.superuser_connstr(1))?;
    one.run("INSERT INTO t (v) VALUES ('')")?;
    assert_eq!(one.value("SELECT (count(*), sum(length(v))) FROM t")?, "(181,18000000)");
    Ok(())
}

#[test]
fn an_unlogged_managed_sequence_is_loaded_again() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE t (id serial, n int GENERATED ALWAYS AS IDENTITY) WITH (distributed_by = 'id', num_parts = 2);
         ALTER SEQUENCE t_id_seq SET UNLOGGED; ALTER SEQUENCE t_n_seq SET UNLOGGED",
    )?;
    crate::twins::dump_and_restore(&cluster, "t")?;
    let unlogged = "SELECT count(*) FROM shardman.sequence JOIN pg_class AS c ON c.oid = rel WHERE relpersistence = 'u'";
    assert_eq!(one.integer(unlogged)?, 2);
    Ok(())
}
