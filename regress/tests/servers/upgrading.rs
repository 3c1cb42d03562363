//! Servers get new versions of shardman and of PostgreSQL, one by one.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use regress::{Session, TestCluster, db_error, eventually, pg_config, schemas_are_equal};

use crate::released::{FIRST_PORT, folder};

const BOUND: Duration = Duration::from_secs(120);

/// Clients that insert rows, each at one node while that answers, and know which were
/// acknowledged.
#[derive(Default)]
struct Writers {
    acknowledged: Mutex<Vec<String>>,
    /// What statements failed with, and how often.
    failures: Mutex<BTreeMap<String, u64>>,
    is_over: AtomicBool,
    count: AtomicU64,
}

impl Writers {
    /// Writes at one node after the other, beginning with `first`, until all is over.
    fn write(&self, addresses: &[String], first: usize) {
        for address in addresses.iter().cycle().skip(first) {
            if self.is_over.load(Ordering::Relaxed) {
                return;
            }
            if let Err(error) = self.write_at(address) {
                let reason =
                    db_error(&error).map_or("no connection".into(), |it| it.message().into());
                *self.failures.lock().expect("no writer panics").entry(reason).or_default() += 1;
            }
        }
    }

    fn write_at(&self, address: &str) -> anyhow::Result<()> {
        let session = Session::open(address)?;
        while !self.is_over.load(Ordering::Relaxed) {
            let number = self.count.fetch_add(1, Ordering::Relaxed);
            let note = format!("written {number}");
            // Two rows that may be on two nodes.
            session.run(&format!(
                "BEGIN;
                 INSERT INTO app.event VALUES (md5('{number}')::uuid, '2026-12-01', '{note}');
                 INSERT INTO app.customer (name, country, balance) VALUES ('{note}', 'fr', 0);
                 COMMIT"
            ))?;
            self.acknowledged.lock().expect("no writer panics").push(note);
        }
        Ok(())
    }

    /// Everything that was acknowledged is there, once.
    fn check(&self, session: &Session) -> anyhow::Result<()> {
        let acknowledged = self.acknowledged.lock().expect("no writer panics");
        for (table, column) in [("app.event", "note"), ("app.customer", "name")] {
            let rows = session
                .rows(&format!("SELECT {column} FROM {table} WHERE {column} LIKE 'written %'"))?;
            let mut found = BTreeMap::<String, u64>::new();
            for name in rows.into_iter().flatten().flatten() {
                *found.entry(name).or_default() += 1;
            }
            let lost = acknowledged.iter().find(|note| !found.contains_key(*note));
            ensure!(lost.is_none(), "{table} has lost {lost:?}");
            let twice = found.iter().find(|(_, count)| **count != 1);
            ensure!(twice.is_none(), "{table} has {twice:?} times");
        }
        Ok(())
    }
}

/// The programs of a PostgreSQL with the extension of a release.
fn programs_of(release: &str) -> anyhow::Result<PathBuf> {
    let script = folder(release).with_file_name("build");
    let built = Command::new(script).arg(release).output()?;
    ensure!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    Ok(PathBuf::from(String::from_utf8(built.stdout)?.trim()))
}

/// Runs `step` on each node in turn; the node is away meanwhile.
fn one_by_one(
    cluster: &TestCluster,
    writers: &Writers,
    mut step: impl FnMut(u16) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for node in 1..=3 {
        step(node)?;
        let other = cluster.session(node % 3 + 1)?;
        eventually("all nodes are active", BOUND, || {
            let active = "SELECT count(*) FROM shardman.nodes WHERE state = 'active'";
            Ok((other.integer(active)? == 3).then_some(()))
        })?;
        let before = writers.acknowledged.lock().expect("no writer panics").len();
        eventually("clients go on", BOUND, || {
            let now = writers.acknowledged.lock().expect("no writer panics").len();
            Ok((now > before + 20).then_some(()))
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "builds release 0.1.0"]
fn libraries_and_then_catalogues_are_upgraded_under_load() -> anyhow::Result<()> {
    let new = pg_config("--bindir")?;
    let archive = folder("0.1.0").join("cluster.tar.xz");
    let cluster = TestCluster::stored_for(&archive, FIRST_PORT, &programs_of("0.1.0")?)?;
    cluster.use_programs(&new)?;
    let writers = Writers::default();
    let addresses: Vec<_> = (1..=3).map(|node| cluster.connstr(node)).collect();
    let done = std::thread::scope(|scope| {
        for first in 0..6 {
            let (writers, addresses) = (&writers, &addresses);
            scope.spawn(move || writers.write(addresses, first));
        }
        let done = upgrade(&cluster, &writers);
        writers.is_over.store(true, Ordering::Relaxed);
        done
    });
    let acknowledged = writers.acknowledged.lock().expect("no writer panics").len();
    let failures = writers.failures.lock().expect("no writer panics").clone();
    eprintln!("{acknowledged} transactions were acknowledged; failed: {failures:#?}");
    done?;
    for node in 1..=3 {
        writers.check(&cluster.session(node)?).with_context(|| format!("node {node}"))?;
    }
    Ok(())
}

fn upgrade(cluster: &TestCluster, writers: &Writers) -> anyhow::Result<()> {
    one_by_one(cluster, writers, |node| {
        cluster.on_node("stop", node)?;
        cluster.on_node("start", node)?;
        // Nodes of two versions ask each other.
        let joined = "SELECT count(*) FROM app.customer AS c JOIN app.orders ON customer_id = c.id
                      JOIN app.country ON code = country WHERE c.name LIKE 'c%'";
        (1..=3).try_for_each(|asked| {
            eventually("a join has its rows", BOUND, || {
                Ok((cluster.session(asked)?.integer(joined)? == 6000).then_some(()))
            })
        })
    })?;
    one_by_one(cluster, writers, |node| {
        cluster.session(node)?.run("ALTER EXTENSION shardman UPDATE")
    })?;
    let session = cluster.session(1)?;
    let versions = "SELECT concat_ws(' ', library, catalog, cluster) FROM shardman.version_info()";
    ensure!(session.value(versions)? == "0.3.0 0.3.0 0.3.0");
    session.run("ALTER TABLE app.customer ADD COLUMN since date")
}

/// Runs a program of PostgreSQL as the owner of `directory`, in there.
fn run(program: &Path, directory: &Path, arguments: &[&str]) -> anyhow::Result<()> {
    let owner = fs::metadata(directory)?;
    let mut command = Command::new(program);
    command.current_dir(directory).args(arguments);
    if owner.uid() != fs::metadata("/proc/self")?.uid() {
        command.uid(owner.uid()).gid(owner.gid());
    }
    let output = command.output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{} failed:\n{text}", program.display());
    Ok(())
}

/// Where bin/setup puts the PostgreSQL to upgrade to: 18, or SHARDMAN_UPGRADE_TO.
fn next_programs() -> PathBuf {
    let major = std::env::var("SHARDMAN_UPGRADE_TO").unwrap_or_else(|_| "18".into());
    let target = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../target");
    let tools = std::env::var_os("SHARDMAN_TOOLS").map_or_else(target, PathBuf::from);
    tools.join(format!("postgresql-{major}/bin"))
}

const FILL: &str = "
SET shardman.broadcast_ddl = on;
CREATE SCHEMA app;
CREATE TYPE app.mood AS ENUM ('calm', 'cross');
CREATE FUNCTION app.stamp() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN NEW.changed := coalesce(NEW.changed, 0) + 1; RETURN NEW; END $$;
CREATE TABLE app.country (code text PRIMARY KEY, name text NOT NULL) WITH (replicated);
CREATE TABLE app.customer (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, name text NOT NULL, country text REFERENCES app.country,
    mood app.mood DEFAULT 'calm', balance numeric DEFAULT 0 CHECK (balance > -1000), changed int, UNIQUE (id, name)
) WITH (distributed_by = 'id', num_parts = 12);
CREATE TABLE app.orders (
    customer_id bigint REFERENCES app.customer ON DELETE CASCADE, no serial, doc jsonb, PRIMARY KEY (customer_id, no)
) WITH (distributed_by = 'customer_id', colocate_with = 'app.customer');
CREATE INDEX orders_doc ON app.orders USING gin (doc);
CREATE TRIGGER stamp BEFORE UPDATE ON app.customer FOR EACH ROW EXECUTE FUNCTION app.stamp();
CREATE VIEW app.rich AS SELECT * FROM app.customer WHERE balance > 100;
GRANT USAGE ON SCHEMA app TO clerk;
GRANT SELECT ON app.customer TO clerk;
ALTER TABLE app.customer ENABLE ROW LEVEL SECURITY;
CREATE POLICY calm_only ON app.customer FOR SELECT TO clerk USING (mood = 'calm');
INSERT INTO app.country VALUES ('de', 'Deutschland'), ('fr', 'France');
INSERT INTO app.customer (name, country, balance)
    SELECT 'c' || i, (ARRAY['de', 'fr'])[i % 2 + 1], i FROM generate_series(1, 600) AS i;
INSERT INTO app.orders (customer_id, doc) SELECT id, jsonb_build_object('n', id) FROM app.customer, generate_series(1, 2);
ALTER TABLE app.customer ADD COLUMN vip boolean DEFAULT false;
CREATE SCHEMA tenant;
SELECT shardman.distribute_schema('tenant', 2);
CREATE TABLE tenant.a (id int PRIMARY KEY, name text UNIQUE);
CREATE TABLE tenant.b (name text REFERENCES tenant.a (name) ON UPDATE CASCADE, PRIMARY KEY (name));
CREATE UNIQUE INDEX ON tenant.a (lower(name));
INSERT INTO tenant.a VALUES (1, 'x');
INSERT INTO tenant.b VALUES ('x');
CREATE TABLE app.tag (id int PRIMARY KEY, code text UNIQUE) WITH (distributed_by = 'id', num_parts = 6);
CREATE TABLE app.tagged (id int PRIMARY KEY, code text REFERENCES app.tag (code)) WITH (distributed_by = 'id', num_parts = 6);
INSERT INTO app.tag VALUES (1, 'a'), (2, 'b')";

/// What each node answers, and goes on to answer.
const ANSWERS: &str = "
SELECT concat_ws(' ', (SELECT concat_ws(' ', count(*), sum(balance)) FROM app.customer),
                 (SELECT concat_ws(' ', count(*), count(DISTINCT no)) FROM app.orders),
                 (SELECT count(*) FROM app.customer JOIN app.orders ON customer_id = id JOIN app.country ON code = country),
                 (SELECT count(*) FROM app.rich), (SELECT string_agg(name, ',' ORDER BY code) FROM app.country))";

/// The node gets a data directory of the new version. Returns how long its rows were away.
fn upgrade_server(
    cluster: &TestCluster,
    node: u16,
    [old, new]: [&Path; 2],
) -> anyhow::Result<Duration> {
    let data = cluster.dir().join(format!("node{node}"));
    let [next, last] = ["next", "last"].map(|word| cluster.dir().join(format!("{word}{node}")));
    let name = |path: &Path| path.to_string_lossy().into_owned();
    // Its configuration is that of the old one.
    let initdb = ["--username=postgres", "--encoding=UTF8", "--locale=C.UTF-8", "--auth=trust"];
    // Both servers must agree on checksums, which are the default since PostgreSQL 18.
    let without = "--no-data-checksums";
    let has_checksums = |bindir: &Path| {
        let help = Command::new(bindir.join("initdb")).arg("--help").output()?.stdout;
        anyhow::Ok(String::from_utf8_lossy(&help).contains(without))
    };
    let without = (has_checksums(new)? && !has_checksums(old)?).then_some(without);
    let initdb = [&initdb[..], without.as_slice(), &["--no-sync", "--pgdata", &name(&next)]];
    run(&new.join("initdb"), cluster.dir(), &initdb.concat())?;
    for file in ["shardman-dev.conf", "pg_hba.conf"] {
        fs::write(next.join(file), fs::read(data.join(file))?)?;
    }
    let main = next.join("postgresql.conf");
    fs::write(&main, fs::read_to_string(&main)? + "include 'shardman-dev.conf'\n")?;

    // Debian's PostgreSQL 15.20 notes an option with each column that later versions refuse: there
    // pg_upgrade fails with shardman or without.
    cluster.superuser(node)?.run(
        "UPDATE pg_attribute SET attoptions = nullif(ARRAY(
             SELECT option FROM unnest(attoptions) AS option WHERE option NOT LIKE 'pg\\_attver=%'), '{}')
         WHERE attoptions::text LIKE '%pg\\_attver=%'",
    )?;

    let begun = Instant::now();
    let connstr = cluster.superuser_connstr(node);
    cluster.ctl(&["pg-upgrade", "prepare", &connstr, "--pg-bindir", &name(old)])?;
    // The others serve their own rows meanwhile.
    for other in (1..=3).filter(|other| *other != node) {
        let session = cluster.session(other)?;
        let partition = session.value(
            "SELECT min(part_name::text) FROM shardman.parts
             WHERE rel = 'app.customer'::regclass AND node_id = shardman.my_id()",
        )?;
        let key = session.value(&format!("SELECT min(id) FROM shardman_data.{partition}"))?;
        let row = format!("SELECT count(*) FROM app.customer WHERE id = {key}");
        for asked in (1..=3).filter(|asked| *asked != node) {
            ensure!(cluster.session(asked)?.integer(&row)? == 1, "node {asked}, {row}");
        }
    }
    let bindirs = ["--old-bindir", &name(old), "--new-bindir", &name(new)];
    let datadirs = ["--old-datadir", &name(&data), "--new-datadir", &name(&next)];
    let port = cluster.port(node).to_string();
    let rest = ["--username=postgres", "--no-sync", "--old-port", &port, "--new-port", &port];
    run(&new.join("pg_upgrade"), cluster.dir(), &[&bindirs[..], &datadirs, &rest].concat())?;
    let (from, to, bindir) = (name(&data), name(&next), name(new));
    cluster.ctl(&["pg-upgrade", "finish", "--from", &from, "--to", &to, "--pg-bindir", &bindir])?;
    fs::rename(&data, &last)?;
    fs::rename(&next, &data)?;
    cluster.use_programs(new)?;
    cluster.on_node("start", node)?;
    let other = cluster.session(node % 3 + 1)?;
    eventually("the node's rows are back", BOUND, || Ok(Some(other.value(ANSWERS)?)))?;
    Ok(begun.elapsed())
}

#[test]
#[ignore = "needs another PostgreSQL: bin/setup --pg 18"]
fn nodes_get_a_new_major_version_one_by_one() -> anyhow::Result<()> {
    let old = pg_config("--bindir")?;
    let new = next_programs();
    ensure!(new.join("postgres").exists(), "there is no {}: run bin/setup --pg N", new.display());
    let cluster = TestCluster::up(3)?;
    cluster.superuser(1)?.run("CREATE ROLE clerk LOGIN IN ROLE global")?;
    cluster.session(1)?.run(FILL)?;
    let expected = cluster.session(2)?.value(ANSWERS)?;
    for node in 1..=3 {
        let away = upgrade_server(&cluster, node, [&old, &new])?;
        eprintln!("the rows of node {node} were away for {:.1} s", away.as_secs_f64());
        for other in 1..=3 {
            let session = cluster.session(other)?;
            let answers = session.value(ANSWERS)?;
            ensure!(answers == expected, "node {other} answers {answers}, not {expected}");
            session.run("BEGIN; UPDATE app.customer SET vip = true; ROLLBACK")?;
            if node < 3 {
                let refused = session.failure("ALTER TABLE app.customer ADD COLUMN x int")?;
                ensure!(refused.code().code() == "55000", "{refused}");
            }
        }
    }

    // Everything is as it was: keys, sequences, triggers, rights.
    for node in 1..=3 {
        let session = cluster.session(node)?;
        session.run("INSERT INTO app.customer (name, country) SELECT 'new', 'fr' FROM generate_series(1, 50)")?;
        session.run(
            "INSERT INTO app.orders (customer_id) SELECT id FROM app.customer WHERE name = 'new'",
        )?;
        let refused = session.failure("INSERT INTO app.orders (customer_id) VALUES (-1)")?;
        ensure!(refused.code().code() == "23503", "{refused}");
        let refused = session.failure(
            "INSERT INTO app.customer (id, name) OVERRIDING SYSTEM VALUE VALUES (1, 'twice')",
        )?;
        ensure!(refused.code().code() == "23505", "{refused}");
        session.run("UPDATE app.customer SET vip = true")?;
        session.run(&format!("INSERT INTO app.tagged VALUES ({node}, 'a')"))?;
        let refused = session.failure("INSERT INTO app.tagged VALUES (9, 'c')")?;
        ensure!(refused.code().code() == "23503", "{refused}");
        let refused =
            session.failure("INSERT INTO tenant.a SELECT 2, upper(name) FROM tenant.a")?;
        ensure!(refused.code().code() == "23505", "{refused}");
        session.run("UPDATE tenant.a SET name = name || 'x'; INSERT INTO tenant.a VALUES (1, 'x') ON CONFLICT (id) DO NOTHING")?;
    }
    let session = cluster.session(1)?;
    ensure!(session.value("TABLE tenant.b")? == "xxxx");
    session.run("CREATE TABLE tenant.c (name text REFERENCES tenant.b)")?;
    ensure!(session.integer("SELECT count(*) FROM app.customer WHERE changed = 3")? == 650);
    ensure!(session.integer("SELECT count(DISTINCT id) FROM app.customer")? == 750);
    session.run("DELETE FROM app.customer WHERE id = 1")?;
    ensure!(session.integer("SELECT count(*) FROM app.orders WHERE customer_id = 1")? == 0);
    session.run(
        "ALTER TABLE app.orders DROP CONSTRAINT orders_customer_id_fkey;
         ALTER TABLE app.customer ADD COLUMN since date;
         CREATE TABLE app.later (id int PRIMARY KEY) WITH (distributed_by = 'id')",
    )?;
    let sessions: Vec<_> = (1..=3).map(|node| cluster.superuser(node)).collect::<Result<_, _>>()?;
    schemas_are_equal(&sessions)?;
    let unwell =
        sessions[0].rows("SELECT \"check\", detail FROM shardman.health() WHERE NOT ok")?;
    ensure!(unwell.is_empty(), "{unwell:?}");
    Ok(())
}

/// `pg_upgrade` does the same within one version, which needs no other PostgreSQL.
#[test]
fn replicated_tables_and_ranges_work_after_pg_upgrade() -> anyhow::Result<()> {
    let programs = pg_config("--bindir")?;
    let cluster = TestCluster::up(3)?;
    cluster.superuser(1)?.run("CREATE ROLE clerk LOGIN IN ROLE global")?;
    let one = cluster.session(1)?;
    one.run(FILL)?;
    one.run(
        "CREATE TABLE m (id bigint REFERENCES app.customer ON DELETE CASCADE, at int, PRIMARY KEY (id, at))
             WITH (distributed_by = 'id', colocate_with = 'app.customer', partition_by = 'at', partition_bounds = '{{0,5},{5,9}}');
         INSERT INTO m SELECT id, 1 FROM app.customer",
    )?;
    upgrade_server(&cluster, 2, [&programs, &programs])?;
    let two = cluster.session(2)?;
    two.run("INSERT INTO app.country VALUES ('it', 'Italia')")?;
    assert_eq!(one.integer("SELECT count(*) FROM app.country")?, 3);
    assert_eq!(two.integer("SELECT count(*) FROM pg_index WHERE NOT indisvalid")?, 0);
    two.run("ALTER TABLE m DROP CONSTRAINT m_id_fkey")?;
    two.run("DELETE FROM app.customer")?;
    assert_eq!(two.integer("SELECT count(*) FROM m")?, 600);
    Ok(())
}
