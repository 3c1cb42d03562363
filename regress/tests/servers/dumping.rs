//! `shardmanctl dump`: back into one server, and into a new cluster.

mod exact;

use std::path::Path;
use std::process::Command;

use regress::{ODD_COLUMN, ODD_TABLE, Session, TestCluster, schemas_are_equal};

fn restore(file: &Path, connstr: &str) -> anyhow::Result<()> {
    let psql =
        std::env::var("SHARDMAN_PG_BINDIR").map_or("psql".into(), |dir| format!("{dir}/psql"));
    let output = Command::new(psql)
        .args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-d", connstr, "-f"])
        .arg(file)
        .output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn contents(session: &Session) -> anyhow::Result<Vec<String>> {
    [
        "SELECT count(*) || ' ' || sum(id) || ' ' || sum(twice) || ' ' || min(note) FROM public.\"T\"",
        "SELECT count(*) || ' ' || count(DISTINCT n) FROM public.s",
        "SELECT string_agg(id || v, ',') FROM public.plain",
        "SELECT count(*)::text FROM public.seen",
        "SELECT string_agg(conname || pg_get_constraintdef(oid), ' ' ORDER BY conname) FROM pg_constraint
         WHERE conrelid IN ('public.\"T\"'::regclass, 'public.s'::regclass) AND contype <> 'n'",
        "SELECT string_agg(indexname, ' ' ORDER BY indexname) FROM pg_indexes WHERE tablename IN ('T', 's')",
    ]
    .iter()
    .map(|query| session.value(query))
    .collect()
}

#[test]
fn a_dump_is_restored_into_one_database_and_into_a_cluster() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "SET shardman.broadcast_ddl = on;
         CREATE TYPE mood AS ENUM ('sad', 'happy');
         CREATE TABLE \"T\" (id bigserial PRIMARY KEY, v int CHECK (v > 0), twice int GENERATED ALWAYS AS (v * 2) STORED,
                             note text, m mood DEFAULT 'happy') WITH (distributed_by = 'id', num_parts = 5, fillfactor = 80);
         CREATE TABLE s (k bigint, n int GENERATED ALWAYS AS IDENTITY, PRIMARY KEY (k, n))
             WITH (distributed_by = 'k', colocate_with = '\"T\"');
         CREATE INDEX noted ON \"T\" (note);
         CREATE VIEW seen AS SELECT t.id FROM \"T\" t JOIN s ON s.k = t.id;
         SET shardman.broadcast_ddl = off;
         CREATE TABLE plain (id int, v text); INSERT INTO plain VALUES (1, 'a');
         INSERT INTO \"T\" (v, note) SELECT g, E'tab\\t\\\\ back ' || g FROM generate_series(1, 300) g;
         INSERT INTO s (k) SELECT id FROM \"T\" WHERE v <= 100;
         CREATE SCHEMA \"Shop\"; SELECT shardman.distribute_schema('\"Shop\"');
         CREATE TABLE \"Shop\".a (id int PRIMARY KEY, name text UNIQUE);
         CREATE TABLE \"Shop\".b (name text REFERENCES \"Shop\".a (name) ON UPDATE CASCADE);
         INSERT INTO \"Shop\".a VALUES (1, 'x'); INSERT INTO \"Shop\".b VALUES ('x')",
    )?;
    let two = cluster.session(2)?;
    let largest = two.integer("INSERT INTO \"T\" (v, note) VALUES (7, 'z') RETURNING id")?;
    let before = contents(&one)?;
    let directory = tempfile::tempdir()?;
    let dump = |name: &str, option: Option<&str>| {
        let file = directory.path().join(name);
        let connstr = cluster.superuser_connstr(1);
        let path = file.to_str().unwrap_or_default();
        let arguments: Vec<_> =
            ["dump", &connstr, "--file", path].into_iter().chain(option).collect();
        let output = cluster.ctl_output(&arguments)?;
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(file)
    };
    let (for_cluster, for_one) = (dump("cluster.sql", None)?, dump("plain.sql", Some("--plain"))?);
    let sharded = "SELECT string_agg(relname || nparts || coalesce(colocated_with::text, ''), ' ' ORDER BY relname) FROM shardman.sharded_tables";
    let tables = one.value(sharded)?;

    // Another database of the server: nothing of ours is in force there.
    cluster.superuser(1)?.run("CREATE DATABASE elsewhere")?;
    let elsewhere = |connstr: String| connstr.replace("dbname=postgres", "dbname=elsewhere");
    restore(&for_one, &elsewhere(cluster.superuser_connstr(1)))?;
    let session = Session::open(&elsewhere(cluster.connstr(1)))?;
    assert_eq!(contents(&session)?, before);
    let kind = "SELECT relkind FROM pg_class WHERE oid = 'public.\"T\"'::regclass";
    assert_eq!(session.value(kind)?, "r");
    let next = session.integer("INSERT INTO public.\"T\" (v) VALUES (1) RETURNING id")?;
    assert!(next > largest, "{next} {largest}");

    // A cluster that has nothing of it any more.
    one.run(
        "SET shardman.broadcast_ddl = on; DROP VIEW seen; DROP TABLE \"T\"; DROP TABLE s; DROP TYPE mood;
         DROP SCHEMA \"Shop\" CASCADE;
         SET shardman.broadcast_ddl = off; DROP TABLE plain",
    )?;
    restore(&for_cluster, &cluster.superuser_connstr(1))?;
    assert_eq!(contents(&one)?, before);
    assert_eq!(two.value(sharded)?, tables);
    two.run("UPDATE \"Shop\".a SET name = 'y'; CREATE TABLE \"Shop\".c (name text REFERENCES \"Shop\".a (name))")?;
    assert_eq!(two.value("TABLE \"Shop\".b")?, "y");
    assert_eq!(one.value("SELECT tables FROM shardman.distributed_schemas")?, "3");
    let next = two.integer("INSERT INTO public.\"T\" (v) VALUES (1) RETURNING id")?;
    assert!(next > largest, "{next} {largest}");
    schemas_are_equal(&[cluster.superuser(1)?, cluster.superuser(2)?])
}

#[test]
fn replicated_tables_come_back_as_such_and_one_table_can_be_dumped_alone() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    cluster.superuser(1)?.run("SELECT shardman.add_log('events')")?;
    one.run(&format!(
        "CREATE TABLE currency (code text PRIMARY KEY, rate numeric, n serial) WITH (replicated);
         CREATE TABLE seen (id integer PRIMARY KEY, code text REFERENCES currency) WITH (replicated);
         CREATE TABLE {ODD_TABLE} ({ODD_COLUMN} text) WITH (replicated);
         INSERT INTO {ODD_TABLE} VALUES ('a'), ('a');
         CREATE TYPE pair AS (id integer, v text);
         CREATE TABLE typed OF pair (PRIMARY KEY (id)) WITH (replicated);
         CREATE TABLE logged (id integer PRIMARY KEY) WITH (replicated, log = 'events');
         CREATE TABLE price (id integer PRIMARY KEY, code text REFERENCES currency)
             WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO currency VALUES ('EUR', 1), ('USD', 1.1);
         INSERT INTO seen VALUES (1, 'EUR');
         INSERT INTO logged VALUES (7);
         INSERT INTO price SELECT i, 'EUR' FROM generate_series(1, 10) AS i"
    ))?;
    let directory = tempfile::tempdir()?;
    let dump = |name: &str, options: &[&str]| {
        let file = directory.path().join(name);
        let connstr = cluster.superuser_connstr(1);
        let path = file.to_str().unwrap_or_default();
        let arguments = [&["dump", &connstr, "--file", path], options].concat();
        let output = cluster.ctl_output(&arguments)?;
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(file)
    };
    let (all, price) = (dump("all.sql", &[])?, dump("price.sql", &["-t", "price"])?);
    one.run(&format!(
        "DROP TABLE price, seen, currency, logged, typed, {ODD_TABLE}; SET LOCAL shardman.broadcast_ddl = on; DROP TYPE pair"
    ))?;
    restore(&all, &cluster.superuser_connstr(1))?;
    let kinds = "SELECT string_agg(quote_ident(relname) || ' ' || kind, ',' ORDER BY relname) FROM shardman.global_tables";
    for session in [&one, &two] {
        assert_eq!(
            session.value(kinds)?,
            format!("{ODD_TABLE} trigger,currency trigger,logged log,seen trigger,typed trigger")
        );
        assert_eq!(
            session.value("SELECT string_agg(code || n, ' ' ORDER BY n) FROM public.currency")?,
            "EUR1 USD2"
        );
        assert_eq!(
            session
                .integer("SELECT count(*) FROM public.price JOIN public.currency USING (code)")?,
            10
        );
        assert_eq!(session.integer("SELECT count(*) FROM public.seen, public.logged")?, 1);
        assert_eq!(
            session.integer(&format!("SELECT count({ODD_COLUMN}) FROM public.{ODD_TABLE}"))?,
            2
        );
    }
    assert!(two.integer("INSERT INTO public.currency VALUES ('CHF', 2) RETURNING n")? > 2);

    one.run("DROP TABLE public.price")?;
    restore(&price, &cluster.superuser_connstr(1))?;
    assert_eq!(two.integer("SELECT count(*) FROM public.price")?, 10);
    let text = std::fs::read_to_string(price)?;
    assert!(!text.contains("logged") && text.contains("distributed_by"), "{text}");
    Ok(())
}
