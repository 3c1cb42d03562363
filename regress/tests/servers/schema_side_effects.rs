//! What a schema change does besides its main effect is the same on every node, or the change is refused.

use std::time::Duration;

use regress::{Session, TestCluster, eventually, schemas_are_equal};

use crate::twins::{are_refused, are_unsupported};
use crate::waiting::code_of;

const SHARDED: &str = "WITH (distributed_by = 'id', num_parts = 2)";

fn two_nodes() -> anyhow::Result<(TestCluster, Session, Session)> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    Ok((cluster, one, two))
}

#[test]
fn truncate_restarts_the_sequences_of_all_tables_that_it_empties() -> anyhow::Result<()> {
    let (_cluster, one, two) = two_nodes()?;
    one.run(
        "CREATE TABLE kind (id int PRIMARY KEY) WITH (replicated);
         CREATE TABLE whole (id int, kind int) PARTITION BY LIST (kind) WITH (replicated);
         CREATE TABLE part (id serial, kind int REFERENCES kind) WITH (replicated);
         ALTER TABLE whole ATTACH PARTITION part DEFAULT",
    )?;
    let next = "SELECT nextval('part_id_seq')";
    assert_eq!(one.integer(next)?, 1);
    for (truncate, here, there) in
        [("kind RESTART IDENTITY CASCADE", &two, &one), ("whole RESTART IDENTITY", &one, &two)]
    {
        here.run(&format!("TRUNCATE {truncate}"))?;
        assert_eq!([here.integer(next)?, here.integer(next)?, here.integer(next)?], [1, 2, 3]);
        assert!(there.integer(next)? > 3, "{truncate}");
    }
    Ok(())
}

#[test]
fn a_broadcast_function_does_not_make_nodes_differ() -> anyhow::Result<()> {
    let (_cluster, one, two) = two_nodes()?;
    one.run("CREATE DOMAIN note AS text; CREATE TABLE t (id serial PRIMARY KEY, n note) WITH (replicated)")?;
    are_unsupported(
        &one,
        &["SELECT shardman.broadcast_all_sql('ALTER SEQUENCE t_id_seq RESTART 9')"],
    )?;
    are_refused(&one, &[("SELECT shardman.broadcast_sql('DROP DOMAIN note CASCADE')", "2BP01")])?;
    one.run("SELECT shardman.broadcast_all_sql('DROP DOMAIN note CASCADE'); INSERT INTO t DEFAULT VALUES")?;
    assert_eq!(two.value("SELECT t::text FROM t")?, "(1)");
    Ok(())
}

#[test]
fn a_serial_column_that_is_dropped_and_added_has_distinct_values() -> anyhow::Result<()> {
    let (_cluster, one, two) = two_nodes()?;
    one.run(&format!(
        "CREATE TABLE t (id int, n int) {SHARDED}; INSERT INTO t SELECT generate_series(1, 8)"
    ))?;
    one.run("ALTER TABLE t DROP n, ADD IF NOT EXISTS n serial")?;
    assert_eq!(two.integer("SELECT count(DISTINCT n) FROM t")?, 8);
    Ok(())
}

#[test]
fn a_change_of_type_brings_no_dropped_key_back() -> anyhow::Result<()> {
    let (_cluster, one, _) = two_nodes()?;
    one.run(&format!(
        "CREATE TABLE kind (id int PRIMARY KEY) WITH (replicated);
         CREATE TABLE t (id int, spare int, kind int CONSTRAINT k REFERENCES kind ON DELETE CASCADE) {SHARDED}"
    ))?;
    are_unsupported(
        &one,
        &[
            "ALTER TABLE t DROP CONSTRAINT IF EXISTS k, ALTER kind TYPE bigint",
            "ALTER TABLE kind DROP CONSTRAINT kind_pkey CASCADE, ALTER id TYPE bigint, ADD PRIMARY KEY (id)",
        ],
    )?;
    one.run("ALTER TABLE t DROP spare, ALTER kind TYPE bigint")?;
    are_refused(&one, &[("INSERT INTO t VALUES (1, 1)", "23503")])
}

#[test]
fn a_replicated_table_that_an_ordinary_one_references_has_a_primary_key() -> anyhow::Result<()> {
    let (_cluster, one, two) = two_nodes()?;
    one.run(
        "CREATE DOMAIN code AS int; CREATE TABLE keyless (k int UNIQUE) WITH (replicated);
         CREATE TABLE t (id code PRIMARY KEY, k int UNIQUE) WITH (replicated)",
    )?;
    two.run("CREATE TABLE ordinary (k int REFERENCES t (k) ON DELETE CASCADE)")?;
    are_unsupported(
        &one,
        &[
            "CREATE TABLE other (k int REFERENCES keyless (k))",
            "ALTER TABLE t DROP CONSTRAINT t_pkey",
            "SELECT shardman.broadcast_all_sql('DROP DOMAIN code CASCADE')",
        ],
    )
}

#[test]
fn a_table_whose_keys_are_disabled_is_not_replicated() -> anyhow::Result<()> {
    let (cluster, one, _) = two_nodes()?;
    let (admin, replicate) = (cluster.superuser(1)?, "SELECT shardman.replicate_table('t')");
    one.run("CREATE TABLE t (id int PRIMARY KEY, parent int REFERENCES t)")?;
    admin.run("ALTER TABLE t DISABLE TRIGGER ALL")?;
    are_refused(&one, &[(replicate, "42809")])?;
    admin.run("ALTER TABLE t ENABLE TRIGGER ALL")?;
    one.run(replicate)
}

#[test]
fn a_drop_that_has_failed_permits_no_later_cascade() -> anyhow::Result<()> {
    let (_cluster, one, _) = two_nodes()?;
    one.run("CREATE DOMAIN note AS text; CREATE TABLE t (id int, n note) WITH (replicated); CREATE VIEW v AS SELECT id FROM t")?;
    one.run("BEGIN; SAVEPOINT s")?;
    are_refused(
        &one,
        &[("DROP TABLE t", "2BP01"), ("ROLLBACK TO s; DROP DOMAIN note CASCADE", "2BP01")],
    )
}

#[test]
fn the_copy_of_a_sequence_gets_no_default_privileges() -> anyhow::Result<()> {
    let (cluster, one, two) = two_nodes()?;
    one.run("CREATE SEQUENCE earlier; ALTER DEFAULT PRIVILEGES GRANT ALL ON SEQUENCES TO PUBLIC; CREATE SEQUENCE later")?;
    one.run(&format!(
        "CREATE TABLE t (id int DEFAULT nextval('earlier') + nextval('later')) {SHARDED}"
    ))?;
    let rights = "SELECT (has_sequence_privilege('public', 'earlier', 'UPDATE'), has_sequence_privilege('public', 'later', 'UPDATE'))";
    assert_eq!(two.value(rights)?, "(f,t)");
    schemas_are_equal(&[cluster.superuser(1)?, cluster.superuser(2)?])
}

#[test]
fn a_revoke_that_also_names_an_object_of_one_node_is_not_skipped_elsewhere() -> anyhow::Result<()> {
    let (_cluster, one, two) = two_nodes()?;
    one.run(
        "CREATE SCHEMA own; CREATE TEMPORARY TABLE scratch (); SET shardman.broadcast_ddl = on",
    )?;
    one.run("CREATE VIEW v AS SELECT 1; GRANT SELECT ON v TO PUBLIC; REVOKE SELECT ON v, scratch FROM PUBLIC")?;
    assert_eq!(two.value("SELECT has_table_privilege('public', 'v', 'SELECT')")?, "f");
    are_refused(
        &one,
        &[(
            "ALTER DEFAULT PRIVILEGES IN SCHEMA public, own REVOKE ALL ON TABLES FROM PUBLIC",
            "3F000",
        )],
    )
}

#[test]
fn a_schema_with_ranges_is_not_undistributed() -> anyhow::Result<()> {
    let (_cluster, one, _) = two_nodes()?;
    one.run(
        "CREATE SCHEMA s; SELECT shardman.distribute_schema('s'); CREATE TABLE s.t (id int PRIMARY KEY);
         CREATE TABLE s.r (id int, at int)
             WITH (distributed_by = 'id', colocate_with = 's.t', partition_by = 'at', partition_bounds = '{{0,10},{10,20}}')",
    )?;
    are_unsupported(&one, &["SELECT shardman.undistribute_schema('s')"])
}

#[test]
fn a_truncated_name_drops_no_other_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let (session, name) = (cluster.session(1)?, format!("public.{}", "t".repeat(56)));
    session.run(&format!(
        "CREATE TABLE {name} (id int) WITH (distributed_by = 'id', num_parts = 1)"
    ))?;
    are_refused(&session, &[(&format!("SELECT shardman.rm_table('{name}_old')"), "42622")])
}

#[test]
fn a_table_is_not_unreplicated_twice() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (first, second) = (cluster.superuser(1)?, cluster.superuser(1)?);
    let unreplicate = "SELECT shardman.unreplicate_table('r')";
    first.run("CREATE TABLE r (id int) WITH (replicated)")?;
    first.run("BEGIN; COMMENT ON TABLE r IS 'takes the DDL lock'")?;
    let rest = format!(
        "{unreplicate}; SELECT shardman.broadcast_sql('CREATE TABLE r AS SELECT 7'); COMMIT"
    );
    let waits = format!(
        "SELECT wait_event_type = 'Extension' FROM pg_stat_activity WHERE pid = {}",
        second.integer("SELECT pg_backend_pid()")?
    );
    let (watcher, waiting) =
        (cluster.superuser(1)?, std::thread::spawn(move || second.run(unreplicate)));
    eventually("the second waits", Duration::from_secs(30), || {
        Ok((watcher.value(&waits)? == "t").then_some(()))
    })?;
    first.run(&rest)?;
    let outcome = waiting.join().expect("the session's thread");
    assert_eq!(code_of(&outcome), Some("42809"));
    assert_eq!(cluster.superuser(2)?.integer("TABLE r")?, 7);
    Ok(())
}
