//! `shardmanctl backup` and `restore`.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use regress::{ORDINARY_ROLE, Session, TestCluster, eventually};

const ACCOUNTS: u32 = 60;

/// Moves money between accounts on any nodes until it is told to stop.
fn transfer(session: &Session, stop: &AtomicBool) -> anyhow::Result<u32> {
    let mut done = 0;
    while !stop.load(Ordering::Relaxed) {
        let (one, two) = (1 + done * 7 % ACCOUNTS, 1 + (done * 7 + 13) % ACCOUNTS);
        session.run(&format!(
            "BEGIN; UPDATE account SET balance = balance - 1 WHERE id = {one};
             UPDATE account SET balance = balance + 1 WHERE id = {two}; COMMIT"
        ))?;
        done += 1;
    }
    Ok(done)
}

#[test]
fn a_backup_of_all_nodes_comes_back_beside_the_cluster() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let one = cluster.session(1)?;
    one.run(&format!(
        "CREATE TABLE account (id integer PRIMARY KEY, balance integer) WITH (distributed_by = 'id', num_parts = 6);
         CREATE TABLE rate (id serial PRIMARY KEY) WITH (replicated);
         INSERT INTO account SELECT i, 1000 FROM generate_series(1, {ACCOUNTS}) AS i;
         INSERT INTO rate DEFAULT VALUES"
    ))?;
    let base = std::path::PathBuf::from(cluster.superuser(1)?.value("SHOW data_directory")?);
    let dir = |name| base.with_file_name(name).display().to_string();
    let (saved, restored) = (dir("saved"), dir("restored"));
    let (writer, stop) = (cluster.session(2)?, AtomicBool::new(false));
    let backup = std::thread::scope(|scope| {
        let writing = scope.spawn(|| transfer(&writer, &stop));
        let backup =
            cluster.ctl(&["backup", "--to", &saved, "--connstr", &cluster.superuser_connstr(1)]);
        stop.store(true, Ordering::Relaxed);
        ensure!(writing.join().expect("no panic")? > 0, "nothing was written meanwhile");
        backup
    })?;
    ensure!(backup["nodes"].as_array().map(Vec::len) == Some(3), "{backup}");
    // It leaves nothing behind that keeps WAL.
    for node in 1..=3 {
        let slots = "SELECT count(*) FROM pg_replication_slots";
        ensure!(cluster.session(node)?.integer(slots)? == 0);
    }
    one.run("INSERT INTO account VALUES (0, 1)")?;

    let port = cluster.port(4).to_string();
    let restore = ["restore", "--from", &saved, "--to", &restored, "--base-port", &port];
    let outcome = cluster.ctl_on_terminal(&restore);
    let checked = outcome.and_then(|written| {
        ensure!(written.contains("copying node 3: 100 % of "), "{written}");
        let copy = Session::open(&format!(
            "host=127.0.0.1 port={port} user={ORDINARY_ROLE} dbname=postgres"
        ))?;
        eventually("all of it is there", Duration::from_secs(60), || {
            Ok((copy.integer("SELECT sum(balance) FROM account")? == i64::from(ACCOUNTS) * 1000)
                .then_some(()))
        })?;
        copy.run("INSERT INTO rate DEFAULT VALUES; UPDATE account SET balance = 0")?;
        // The cluster itself takes no notice.
        ensure!(one.integer("SELECT sum(balance) FROM account")? == i64::from(ACCOUNTS) * 1000 + 1);
        ensure!(one.integer("SELECT count(*) FROM rate")? == 1);
        let again = cluster.ctl(&restore).expect_err("the directories are taken");
        ensure!(again.to_string().contains("exists"), "{again}");
        Ok(())
    });
    for node in 1..=3 {
        super::server::stop(Path::new(&format!("{restored}/node{node}")))?;
    }
    checked?;

    // A backup that is refused is not in the way of the next one.
    cluster.on_node("stop", 3)?;
    let refused = dir("refused");
    let backup = ["backup", "--to", &refused, "--connstr", &cluster.superuser_connstr(1)];
    cluster.ctl(&backup).expect_err("a node is not there");
    ensure!(!Path::new(&refused).exists(), "it has left its directory");
    Ok(())
}

/// The copy of a node that archives its WAL, subscribes to a publication and has a tablespace.
#[test]
fn a_restored_copy_writes_nothing_of_its_original() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let dir = |name: &str| cluster.dir().join(name).display().to_string();
    let (archive, saved, restored) = (dir("archive"), dir("it's = saved"), dir("100% restored"));
    let one = cluster.superuser(1)?;
    let pgdata = one.value("SHOW data_directory")?;
    let owner = std::fs::metadata(&pgdata)?;
    for made in [&archive, &dir("space")] {
        std::fs::create_dir(made)?;
        std::os::unix::fs::chown(made, Some(owner.uid()), Some(owner.gid()))?;
    }
    let mut conf = OpenOptions::new().append(true).open(format!("{pgdata}/postgresql.conf"))?;
    writeln!(conf, "data_directory = '{pgdata}'\narchive_mode = on")?;
    writeln!(conf, "archive_command = 'touch {archive}/%f'")?;
    writeln!(conf, "recovery_end_command = 'touch {archive}/00000002.ended'")?;
    drop(one);
    cluster.on_node("stop", 1)?;
    cluster.on_node("start", 1)?;

    let one = cluster.superuser(1)?;
    let of =
        |connstr: &str, name: &str| connstr.replace("dbname=postgres", &format!("dbname={name}"));
    for database in ["publisher", "subscriber"] {
        one.run(&format!("CREATE DATABASE {database} TEMPLATE template0"))?;
    }
    let source = of(&cluster.superuser_connstr(1), "publisher");
    let publisher = Session::open(&source)?;
    publisher.run("CREATE TABLE news (id int); CREATE PUBLICATION news FOR TABLE news")?;
    publisher.run("SELECT pg_create_logical_replication_slot('news', 'pgoutput')")?;
    let subscriber = Session::open(&of(&cluster.superuser_connstr(1), "subscriber"))?;
    subscriber.run(&format!("CREATE TABLESPACE space LOCATION '{}'", dir("space")))?;
    subscriber
        .run("CREATE TABLE news (id int); CREATE TABLE own TABLESPACE space AS SELECT 1 AS id")?;
    subscriber.run(&format!(
        "CREATE SUBSCRIPTION news CONNECTION '{source}' PUBLICATION news WITH (create_slot = false, copy_data = false)"
    ))?;
    cluster.ctl(&["backup", "--to", &saved, "--connstr", &cluster.superuser_connstr(1)])?;
    // The slot is free, and has something for the original.
    subscriber.run("ALTER SUBSCRIPTION news DISABLE")?;
    eventually("the slot is free", Duration::from_secs(60), || {
        let busy = "SELECT count(*) FROM pg_replication_slots WHERE active";
        Ok((publisher.integer(busy)? == 0).then_some(()))
    })?;
    publisher.run("INSERT INTO news VALUES (1)")?;

    let port = cluster.port(2).to_string();
    let outcome =
        cluster.ctl(&["restore", "--from", &saved, "--to", &restored, "--base-port", &port]);
    let checked = outcome.and_then(|printed| {
        let copy =
            Session::open(&format!("host=127.0.0.1 port={port} user=postgres dbname=subscriber"))?;
        ensure!(copy.value("SHOW archive_mode")? == "off");
        ensure!(printed[0]["disabled_subscriptions"][0]["slot"] == "news", "{printed}");
        ensure!(copy.value("SHOW max_logical_replication_workers")? != "0");
        ensure!(copy.value("UPDATE own SET id = id + 1 RETURNING id")? == "2");
        let place = "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'space'";
        ensure!(copy.value(place)?.starts_with(&restored));
        copy.run("DROP SUBSCRIPTION news")
    });
    // A server archives what is left when it is stopped.
    let stopped = super::server::stop(Path::new(&format!("{restored}/node1")));
    checked.and(stopped)?;
    for file in std::fs::read_dir(&archive)? {
        let name = file?.file_name();
        ensure!(name.to_string_lossy().starts_with("00000001"), "the archive has {name:?}");
    }
    subscriber.run("ALTER SUBSCRIPTION news ENABLE")?;
    eventually("the original gets its row", Duration::from_secs(60), || {
        Ok((subscriber.integer("SELECT count(*) FROM news")? == 1).then_some(()))
    })
}

/// Backs up two nodes with replicas after `prepare`, and restores them. `look` gets a way to connect to the restored nodes.
fn in_restored_copy<T>(
    prepare: impl FnOnce(&TestCluster) -> anyhow::Result<()>,
    look: impl FnOnce(&dyn Fn(u16) -> anyhow::Result<Session>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2, replicas = 1);
         INSERT INTO t SELECT generate_series(1, 10)",
    )?;
    super::lost_disk::have_replicas(&[&one, &two])?;
    prepare(&cluster)?;
    let saved = cluster.dir().join("saved").display().to_string();
    cluster.ctl(&["backup", "--to", &saved, "--connstr", &cluster.superuser_connstr(1)])?;
    restore_and_look(&cluster, &saved, look)
}

/// Restores a backup of two nodes beside their cluster, for as long as `look` takes.
fn restore_and_look<T>(
    cluster: &TestCluster,
    saved: &str,
    look: impl FnOnce(&dyn Fn(u16) -> anyhow::Result<Session>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let restored = cluster.dir().join("restored").display().to_string();
    let port = cluster.port(3).to_string();
    let outcome =
        cluster.ctl(&["restore", "--from", saved, "--to", &restored, "--base-port", &port]);
    let connect = |node: u16| {
        let port = cluster.port(2 + node);
        Session::open(&format!("host=127.0.0.1 port={port} user=postgres dbname=postgres"))
    };
    let found = outcome.and_then(|_| look(&connect));
    for node in 1..=2 {
        super::server::stop(Path::new(&format!("{restored}/node{node}")))?;
    }
    found
}

/// Each restored server holds its first statement for ten seconds.
#[test]
fn a_restore_waits_for_all_servers_at_the_same_time() -> anyhow::Result<()> {
    let log_sessions = |admin: Session| {
        admin.run("ALTER SYSTEM SET log_connections = on")?;
        admin.run("ALTER SYSTEM SET log_disconnections = on")
    };
    // Log lines begin with their time, so they sort in the order of events.
    let first_line = |admin: Session, event: &str| {
        let log = std::fs::read_to_string(admin.value("SHOW data_directory")? + ".log")?;
        let line = log.lines().find(|line| line.contains(event) && line.contains("user=postgres"));
        line.map(str::to_owned).with_context(|| format!("the log has no \"{event}\""))
    };
    in_restored_copy(
        |cluster| (1..=2).try_for_each(|node| log_sessions(cluster.superuser(node)?)),
        |node| {
            let ended = first_line(node(1)?, "disconnection:")?;
            let began = first_line(node(2)?, "connection authorized:")?;
            ensure!(began < ended, "one server was asked after the other:\n{ended}\n{began}");
            Ok(())
        },
    )
}

/// A restored server reports new sessions as read-only, and takes that back for those of other nodes.
#[test]
fn a_server_whose_transactions_are_read_only_by_default_is_restored() -> anyhow::Result<()> {
    let rows = in_restored_copy(
        |cluster| cluster.superuser(2)?.run("ALTER SYSTEM SET default_transaction_read_only = on"),
        |node| node(1)?.integer("SELECT count(*) FROM t"),
    )?;
    assert_eq!(rows, 10);
    Ok(())
}

/// Makes a backup during which node 1 runs a psql script, after all nodes have been copied. Returns its directory.
fn backup_beside(cluster: &TestCluster, script: &str) -> anyhow::Result<String> {
    let real =
        cluster.superuser(1)?.value("SELECT setting FROM pg_config WHERE name = 'BINDIR'")?;
    let dir = cluster.dir().join("beside").display().to_string();
    std::fs::create_dir(&dir)?;
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o777))?;
    for program in ["initdb", "pg_ctl", "postgres", "pg_receivewal", "pg_waldump"] {
        symlink(format!("{real}/{program}"), format!("{dir}/{program}"))?;
    }
    let (connstr, wrapper) = (cluster.superuser_connstr(1), format!("{dir}/pg_basebackup"));
    std::fs::write(format!("{dir}/script"), script)?;
    let psql = format!("'{real}/psql' -X -v ON_ERROR_STOP=1 -f '{dir}/script' '{connstr}'");
    let nodes = cluster.count()?;
    let text = format!(
        "#!/bin/sh -e\n'{real}/pg_basebackup' \"$@\"\n\
         if [ \"$(ls '{dir}'/saved/*/backup_manifest | wc -l)\" = {nodes} ] && mkdir '{dir}/once'; then {psql}; fi\n"
    );
    std::fs::write(&wrapper, text)?;
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755))?;
    let saved = format!("{dir}/saved");
    let outcome =
        cluster.ctl(&["backup", "--to", &saved, "--connstr", &connstr, "--pg-bindir", &dir]);
    assert_eq!(Path::new(&saved).join("backup.json").exists(), outcome.is_ok());
    outcome.map(|_| saved)
}

#[test]
fn logs_and_jobs_that_begin_during_a_backup_block_nothing_after_its_restore() -> anyhow::Result<()>
{
    let cluster = TestCluster::up(2)?;
    let reader = cluster.session(1)?;
    reader.run(
        "CREATE TABLE m (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE d (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO m VALUES (1), (3); INSERT INTO d TABLE m",
    )?;
    // Its locks keep the jobs from ending.
    reader.run("BEGIN; SELECT FROM m, d")?;
    let script = "SELECT shardman.add_log('late');
         CREATE TABLE l (id int PRIMARY KEY) WITH (replicated, log = 'late'); INSERT INTO l VALUES (1);
         SELECT shardman.move_part(part_name, 2) FROM shardman.parts WHERE rel = 'm'::regclass AND node_id = 1;
         SET statement_timeout = '60s';
         \\unset ON_ERROR_STOP
         SELECT shardman.redistribute_table('d', num_parts => 3);
         \\set ON_ERROR_STOP
         DO $$ BEGIN
             WHILE NOT EXISTS (SELECT FROM shardman.move, pg_namespace WHERE nspname LIKE 'shardman_new_job%') LOOP
                 PERFORM pg_sleep(0.05); COMMIT;
             END LOOP;
         END $$";
    // This cancels the redistribution, whose clean-up waits for the same locks.
    let cancel = "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity
        WHERE query ~ '^[[:space:]]*SELECT shardman.redistribute_table'
          AND EXISTS (SELECT FROM shardman.cmd_log WHERE cmd_type <> 'move' AND state ~ 'switching')";
    let admin = cluster.superuser(1)?;
    let saved = std::thread::scope(|scope| {
        let backup = scope.spawn(|| backup_beside(&cluster, script));
        eventually("the redistribution waits for the reader", Duration::from_secs(240), || {
            Ok((backup.is_finished() || admin.integer(cancel)? > 0).then_some(()))
        })?;
        backup.join().expect("no panic")
    })?;
    reader.run("COMMIT")?;
    let rows = restore_and_look(&cluster, &saved, |node| {
        let session = node(1)?;
        eventually("the jobs are cleared away", Duration::from_secs(60), || {
            session.run("ALTER TABLE m ADD z int; ALTER TABLE d ADD z int").map(Some)
        })?;
        session.run("INSERT INTO l VALUES (2)")?;
        node(2)?.integer("SELECT count(*) FROM l, m, d")
    })?;
    assert_eq!(rows, 8);
    Ok(())
}

#[test]
fn a_backup_fails_if_a_tablespace_comes_and_goes_meanwhile() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let owner = std::fs::metadata(cluster.superuser(1)?.value("SHOW data_directory")?)?;
    let space = cluster.dir().join("space").display().to_string();
    std::fs::create_dir(&space)?;
    std::os::unix::fs::chown(&space, Some(owner.uid()), Some(owner.gid()))?;
    let script = format!("CREATE TABLESPACE space LOCATION '{space}'; DROP TABLESPACE space;");
    let error = backup_beside(&cluster, &script).expect_err("it is refused").to_string();
    ensure!(error.contains(&format!("would write to \"{space}\"")), "{error}");
    Ok(())
}

#[test]
fn a_backup_fails_if_the_nodes_change_meanwhile() -> anyhow::Result<()> {
    let script = "SELECT shardman.rm_node(2) AS job \\gset\nSELECT shardman.wait_cmd(:job);";
    let error = backup_beside(&TestCluster::up(2)?, script).expect_err("it is refused").to_string();
    ensure!(error.contains("the nodes of the cluster changed"), "{error}");
    Ok(())
}

#[test]
fn a_backup_with_a_truncated_file_is_not_restored() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let one = cluster.session(1)?;
    one.run("CREATE TABLE t AS SELECT generate_series(1, 1000)")?;
    let file = one.value("SELECT pg_relation_filepath('t')")?;
    let dir = |name: &str| cluster.dir().join(name).display().to_string();
    let (saved, restored, port) = (dir("saved"), dir("restored"), cluster.port(2).to_string());
    cluster.ctl(&["backup", "--to", &saved, "--connstr", &cluster.superuser_connstr(1)])?;
    let open = |name: &str| OpenOptions::new().append(true).open(format!("{saved}/node1/{name}"));
    open(&file)?.set_len(8192)?;
    writeln!(open("postgresql.conf")?, "work_mem = 8MB")?;
    let outcome =
        cluster.ctl(&["restore", "--from", &saved, "--to", &restored, "--base-port", &port]);
    if outcome.is_ok() {
        super::server::stop(Path::new(&format!("{restored}/node1")))?;
    }
    let error = outcome.expect_err("rows are missing").to_string();
    ensure!(error.contains(&file) && !error.contains("postgresql.conf"), "{error}");
    let salvaged = dir("salvaged");
    cluster.ctl(&[
        "restore",
        "--no-verify",
        "--from",
        &saved,
        "--to",
        &salvaged,
        "--base-port",
        &port,
    ])?;
    let rows =
        Session::open(&cluster.connstr(2)).and_then(|it| it.integer("SELECT count(*) FROM t"));
    super::server::stop(Path::new(&format!("{salvaged}/node1")))?;
    ensure!((1..1000).contains(&rows?), "the first page is all that is left");
    Ok(())
}
