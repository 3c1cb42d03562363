//! Replicas change with their tables, and are rebuilt where they cannot.

use anyhow::{Context, ensure};
use regress::{Failpoint, Moment, Session, TestCluster, eventually, jobs, key_on_node};

use super::bank::{BOUND, amid_transfers, bank};
use super::lost_disk::{LostDisk, are_equal, have_replicas, keep_replicas};
use crate::one_node_data::warnings;
use crate::twins::are_refused;

/// PostgreSQL shortens the names of its partitions' indexes to the same.
const LONG: &str = "note_with_a_name_that_leaves_no_room_for_numbers";

/// Each through another node, as the tables' owner.
const FOLLOWED: &[&str] = &[
    "ALTER TABLE t ADD more int NOT NULL DEFAULT 5, ADD at timestamptz DEFAULT now(), ADD CHECK (v < 1000) NOT VALID",
    "ALTER TABLE t VALIDATE CONSTRAINT t_v_check",
    "CREATE INDEX t_more ON t (more) WHERE v > 0",
    "CREATE UNIQUE INDEX CONCURRENTLY ON t (id, abs(v))",
    "ALTER TABLE t RENAME more TO less; ALTER TABLE t RENAME CONSTRAINT t_v_check TO small",
    "ALTER TABLE t ALTER v TYPE bigint USING v::bigint, ADD UNIQUE (id, less)",
    "DROP INDEX t_more",
    "ALTER TABLE t DROP at, ADD twice int GENERATED ALWAYS AS (id * 2) STORED; UPDATE t SET less = id",
    "ALTER TABLE t ALTER twice DROP EXPRESSION; UPDATE t SET twice = 3",
    "BEGIN; ALTER TABLE t DROP less; ROLLBACK",
    "CREATE TABLE {long} (id int, what text) WITH (distributed_by = 'id', colocate_with = 't');
     INSERT INTO {long} SELECT id % 9, 'first' FROM t",
    "CREATE INDEX ON {long} (what); UPDATE {long} SET what = id",
    "CREATE TABLE short (id serial PRIMARY KEY, n serial) WITH (distributed_by = 'id', colocate_with = 't')",
    "ALTER TABLE short DROP n",
    "DROP TABLE short",
];

/// Changes that replicas cannot follow.
const NOT_FOLLOWED: &[&str] = &[
    "ALTER TABLE t ADD luck float8 DEFAULT random()",
    "UPDATE t SET v = 0; ALTER TABLE t ADD other int DEFAULT 1",
    "SET bytea_output = escape; ALTER TABLE t ALTER raw TYPE text",
    "ALTER TABLE t DROP CONSTRAINT t_pkey",
];

/// When each replica was made.
pub fn made(all: &[&Session]) -> anyhow::Result<Vec<String>> {
    let made = "SELECT array_agg(made ORDER BY group_id, pnum)::text FROM shardman.held_replica";
    all.iter().map(|session| session.value(made)).collect()
}

/// Partitions and replicas of `t` all have as many indexes as it has.
fn have_indexes(all: &[&Session]) -> anyhow::Result<()> {
    all.iter().try_for_each(|session| {
        let counts = session.rows(
            "SELECT DISTINCT (SELECT count(*) FROM pg_index WHERE indrelid = c.oid AND indisvalid)
             FROM pg_class AS c WHERE relname ~ '^(t|shard_[0-9]+_t_[0-9]+)$' AND relkind <> 'f'
               AND relnamespace <> 'shardman_moving'::regnamespace",
        )?;
        ensure!(counts.len() == 1, "{counts:?} indexes");
        Ok(())
    })
}

#[test]
fn replicas_change_with_their_tables_and_take_over_afterwards() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let owners = (1..=3).map(|node| cluster.session(node)).collect::<Result<Vec<_>, _>>()?;
    owners[0].run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t SELECT i, i FROM generate_series(1, 60) AS i;
         CREATE TABLE plain (id int PRIMARY KEY); INSERT INTO plain SELECT id FROM t",
    )?;
    // This node would choose another name for the first check.
    owners[0].run("CREATE TABLE own (v int CONSTRAINT t_v_check CHECK (v > 0))")?;
    let all = keep_replicas(&cluster, 1)?;
    let all: Vec<_> = all.iter().collect();
    let before = made(&all)?;
    let distributed = "SELECT shardman.distribute_table('plain', 'id', colocate_with => 't')";
    for (statement, owner) in [distributed].iter().chain(FOLLOWED).zip(owners.iter().cycle()) {
        let check = || {
            owner.run(&statement.replace("{long}", LONG))?;
            owner.run(
                "UPDATE t SET v = v + 1; INSERT INTO t (id, v) SELECT max(id) + 1, 0 FROM t",
            )?;
            are_equal(&all)?;
            have_indexes(&all)?;
            ensure!(made(&all)? == before, "replicas were rebuilt");
            Ok(())
        };
        check().context(*statement)?;
    }
    let rows = format!(
        "SELECT ARRAY(SELECT t::text FROM t ORDER BY id), ARRAY(SELECT n::text FROM {LONG} AS n ORDER BY 1), (SELECT count(*) FROM plain)"
    );
    let wanted = all[0].rows(&rows)?;
    let _lost = LostDisk::of(&cluster, 3)?;
    ensure!(all[0].rows(&rows)? == wanted);
    have_indexes(&all[..2])?;
    ensure!(all[1].failure("UPDATE t SET v = 1000")?.code().code() == "23514");

    // A node that is away is not in the way.
    have_replicas(&all[..2])?;
    let before = made(&all[..2])?;
    all[0].run("ALTER TABLE t ADD late int DEFAULT 3; UPDATE t SET late = 4")?;
    ensure!(made(&all[..2])? == before, "replicas were rebuilt");
    are_equal(&all[..2])
}

#[test]
fn a_promoted_replica_has_the_storage_parameters_and_statistics_targets_of_its_table()
-> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE t (id int PRIMARY KEY, \"V v\" text) WITH (distributed_by = 'id', num_parts = 2, replicas = 1,
             parallel_workers = 3, toast.autovacuum_enabled = false)",
    )?;
    have_replicas(&[&one, &two])?;
    one.run(
        "ALTER TABLE t SET (fillfactor = 55), RESET (parallel_workers, toast.autovacuum_enabled);
         ALTER TABLE t ALTER \"V v\" SET STATISTICS 7",
    )?;
    cluster
        .superuser(1)?
        .run("SELECT shardman.wait_cmd(shardman.drain_node(2, promote => true))")?;
    let settings = one.value(
        "SELECT string_agg(concat(c.reloptions, t.reloptions, a.attstattarget), ' ')
         FROM pg_class AS c JOIN pg_class AS t ON t.oid = c.reltoastrelid JOIN pg_attribute AS a ON a.attrelid = c.oid
         WHERE c.relnamespace = 'shardman_data'::regnamespace AND a.attname = 'V v'",
    )?;
    assert_eq!(settings, "{fillfactor=55}7 {fillfactor=55}7");
    Ok(())
}

#[test]
fn replicas_get_the_old_rows_first_or_are_rebuilt() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (source, holder) = (cluster.session(1)?, cluster.session(2)?);
    let all = [&source, &holder];
    source.run("CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 2, replicas = 1)")?;
    have_replicas(&all)?;
    let before = made(&all)?;

    // The holder has received a row that is not in the replica when the table changes.
    let replica = holder.value("SELECT part_name FROM shardman.replicas WHERE source = 1")?;
    let (key, blocker) = (key_on_node(&cluster, "t", 1)?, cluster.session(2)?);
    blocker.run(&format!("BEGIN; LOCK shardman_replica.{replica} IN SHARE MODE"))?;
    source.run(&format!("INSERT INTO t VALUES ({key}, 1)"))?;
    let watcher = cluster.superuser(2)?;
    std::thread::scope(|scope| {
        let altering = scope.spawn(|| source.run("ALTER TABLE t ADD more int DEFAULT 5"));
        eventually("the change has come to the holder", BOUND, || {
            let applying = "SELECT count(*) FROM pg_stat_activity WHERE query ~ '^SET shardman.apply.*ADD more'";
            Ok((watcher.integer(applying)? > 0).then_some(()))
        })?;
        blocker.run("COMMIT")?;
        altering.join().expect("the session's thread")
    })?;
    are_equal(&all)?;
    ensure!(made(&all)? == before, "replicas were rebuilt");

    source.run(
        "ALTER TABLE t ADD raw bytea DEFAULT 'a'; INSERT INTO t SELECT generate_series(1001, 1020)",
    )?;
    source.run("SET shardman.copy_replicas = off")?;
    for statement in NOT_FOLLOWED {
        source.run(statement)?;
        holder.run("UPDATE t SET v = 2 WHERE id > 1010")?;
        have_replicas(&all).and_then(|()| are_equal(&all)).context(*statement)?;
    }
    Ok(())
}

#[test]
fn a_replica_is_kept_if_its_cache_entry_is_rebuilt_while_its_indexes_are_opened()
-> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (source, holder) = (cluster.session(1)?, cluster.superuser(2)?);
    let all = [&source, &holder];
    source.run("CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 2, replicas = 1)")?;
    have_replicas(&all)?;
    source.run("INSERT INTO t SELECT generate_series(1, 20), 0")?;
    are_equal(&all)?;
    let before = made(&all)?;

    let replica = holder
        .value("SELECT 'shardman_replica.' || part_name FROM shardman.replicas WHERE source = 1")?;
    let index = holder.value(&format!(
        "SELECT indexrelid::regclass::text FROM pg_index WHERE indrelid = '{replica}'::regclass"
    ))?;
    // The first statement locks the index alone, and the second invalidates the table's entry at COMMIT.
    let blocker = cluster.superuser(2)?;
    blocker.run(&format!("BEGIN; ALTER INDEX {index} SET TABLESPACE pg_default; ALTER TABLE {replica} SET (fillfactor = 90)"))?;
    source.run(&format!("UPDATE t SET v = 1 WHERE id = {}", key_on_node(&cluster, "t", 1)?))?;
    eventually("the change waits for the index", BOUND, || {
        let waiting = format!(
            "SELECT count(*) FROM pg_locks WHERE relation = '{index}'::regclass AND NOT granted"
        );
        Ok((holder.integer(&waiting)? > 0).then_some(()))
    })?;
    blocker.run("COMMIT")?;
    are_equal(&all)?;
    ensure!(made(&all)? == before, "replicas were rebuilt");
    Ok(())
}

#[test]
fn a_replica_is_made_although_its_first_cutover_times_out() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (source, holder) = (cluster.superuser(1)?, cluster.superuser(2)?);
    source.run(
        "CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO t SELECT generate_series(1, 20)",
    )?;
    let create_replica = |offset: u32| {
        source.integer(&format!(
            "SELECT shardman.create_replica(part_name, 2)
             FROM (SELECT part_name FROM shardman.parts WHERE node_id = 1 ORDER BY 1 OFFSET {offset} LIMIT 1) AS p"
        ))
    };
    // The first replica opens the stream, to which the cutover of the second adds its partition.
    jobs::succeeded(&cluster, create_replica(0)?)?;
    let failpoint = Failpoint::arm(&cluster, "move-CatchUp")?;
    let job = create_replica(1)?;
    let paused = failpoint.reached()?;
    let blocker = cluster.superuser(1)?;
    blocker.run("BEGIN; LOCK TABLE pg_catalog.pg_publication_rel IN SHARE MODE")?;
    drop(paused);
    eventually("the cutover is retried", BOUND, || {
        let logs = [1, 2]
            .map(|node| std::fs::read_to_string(cluster.dir().join(format!("node{node}.log"))));
        let logs = logs.into_iter().collect::<Result<String, _>>()?;
        Ok(logs.contains("the cutover of a move is retried").then_some(()))
    })?;
    blocker.run("COMMIT")?;
    jobs::succeeded(&cluster, job)?;
    source.run("DELETE FROM t WHERE id % 2 = 0")?;
    are_equal(&[&source, &holder])
}

#[test]
fn replicas_change_with_their_tables_amid_transfers() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let session = bank(&cluster)?;
    let all = keep_replicas(&cluster, 1)?;
    let all: Vec<_> = all.iter().collect();
    let before = made(&all)?;
    session.run("SET lock_timeout = 0")?;
    let through: Vec<_> = (1..=3).map(|node| cluster.connstr(node)).collect();
    amid_transfers(&through, || {
        (0..2).try_for_each(|round| {
            session.run(&format!("ALTER TABLE done ADD c{round} int NOT NULL DEFAULT {round}"))?;
            session.run(&format!("ALTER TABLE account ADD c{round} int DEFAULT {round}"))?;
            session.run(&format!("CREATE INDEX CONCURRENTLY ON account (c{round})"))
        })
    })?;
    are_equal(&all)?;
    ensure!(made(&all)? == before, "replicas were rebuilt");
    Ok(())
}

#[test]
fn the_replica_of_a_new_table_is_not_swept_away_during_its_commit() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(2)?;
    let (owner, admins) = (cluster.session(1)?, [cluster.superuser(1)?, cluster.superuser(2)?]);
    owner.run("CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2, replicas = 1)")?;
    have_replicas(&admins.each_ref())?;
    let wait_for_sweep = || {
        admins[0].run("CREATE TABLE shardman_replica.shard_999_gone_0 ()")?;
        let left = "SELECT count(*) FROM pg_class WHERE relname = 'shard_999_gone_0'";
        eventually("a former replica is dropped", BOUND, || {
            Ok((admins[0].integer(left)? == 0).then_some(()))
        })
    };
    admins[0].run("SELECT shardman.wait_cmd(id) FROM shardman.cmd_log")?;
    wait_for_sweep()?;
    let failed_sweeps = || {
        let log = std::fs::read_to_string(cluster.dir().join("node1.log"));
        log.map(|log| log.matches("could not drop tables of former replicas").count())
    };
    let before = failed_sweeps()?;
    // During the second phase node 1 shows the new table, but has not invalidated its caches.
    let second_phase = cluster.proxy(2).stop_at("COMMIT PREPARED", Moment::Request);
    std::thread::scope(|scope| {
        let creating = scope.spawn(|| {
            owner.run("CREATE TABLE u (id int PRIMARY KEY) WITH (distributed_by = 'id', colocate_with = 't')")
        });
        second_phase.wait(BOUND)?;
        wait_for_sweep()?;
        second_phase.release();
        creating.join().expect("the session's thread")
    })?;
    // A sweep that comes early in the second phase fails at the new table's lock.
    ensure!(failed_sweeps()? == before, "a sweep has tried to drop the new replica");
    owner.run("INSERT INTO u SELECT generate_series(1, 20)")?;
    are_equal(&admins.each_ref())
}

#[test]
fn a_replica_that_lacks_a_table_is_rebuilt() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (source, holder) = (cluster.session(1)?, cluster.superuser(2)?);
    source.run("CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2, replicas = 1)")?;
    have_replicas(&[&source, &holder])?;
    let replica = holder.value("SELECT part_name FROM shardman.replicas WHERE source = 1")?;
    holder.run(&format!("DROP TABLE shardman_replica.{replica}"))?;
    source.run("INSERT INTO t SELECT generate_series(1, 20)")?;
    let count = |schema: &str| format!("SELECT count(*) FROM {schema}.{replica}");
    let rows = eventually("it is rebuilt", BOUND, || {
        holder.integer(&count("shardman_replica")).map(Some)
    })?;
    assert_eq!(rows, source.integer(&count("shardman_data"))?);
    Ok(())
}

#[test]
fn the_default_number_of_replicas_does_not_reach_existing_tables() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE t (id int, v int) WITH (distributed_by = 'id', num_parts = 2)")?;
    session.run("SET shardman.replicas = 1")?;
    let mut seen = Vec::new();
    for change in ["ADD UNIQUE (v)", "SET (num_parts = 3)"] {
        session.run(&format!("BEGIN; ALTER TABLE t {change}"))?;
        seen.push(
            session.integer("SELECT count(*) FROM shardman.replica_level WHERE replicas > 0")?,
        );
        session.run("ROLLBACK")?;
    }
    assert_eq!(seen, [0, 0]);
    Ok(())
}

#[test]
fn a_table_does_not_lose_its_replicas_to_colocation_in_silence() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE bare (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    session
        .run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2, replicas = 1)")?;
    have_replicas(&[&cluster.superuser(1)?, &cluster.superuser(2)?])?;
    are_refused(
        &session,
        &[("ALTER TABLE t SET (colocate_with = 'bare', replicas = 1)", "22023")],
    )?;
    session.run("ALTER TABLE t SET (colocate_with = 'bare')")?;
    assert_eq!(warnings(&cluster, "falls from 1 to 0")?, 1);
    Ok(())
}
