//! What a table keeps when it gets other partitions or becomes an ordinary one.

use anyhow::Context;
use regress::{ODD_COLUMN, ODD_TABLE, Session, Shape, TestCluster, schemas_are_equal};

use super::RETRYABLE;
use crate::operations::lost_disk::have_replicas;

/// Everything about table "Tä" that a new table has to be given.
const SETTINGS: &str = r#"
    SELECT concat_ws(E'\n', relreplident,
        (SELECT string_agg(concat_ws(' ', x.relname, x.reloptions, i.indisreplident, obj_description(x.oid, 'pg_class'),
                    (SELECT max(attstattarget) FROM pg_attribute WHERE attrelid = x.oid AND attstattarget > 0)), ', ' ORDER BY x.relname)
         FROM pg_index AS i JOIN pg_class AS x ON x.oid = i.indexrelid WHERE i.indrelid = c.oid),
        (SELECT string_agg(pg_get_constraintdef(oid), ', ' ORDER BY conname) FROM pg_constraint WHERE conrelid = c.oid AND contype <> 'n'),
        (SELECT stxstattarget FROM pg_statistic_ext WHERE stxrelid = c.oid),
        (SELECT string_agg(concat_ws(' ', attname, attstattarget, attstorage, attcompression, attidentity, attacl,
                    'n_distinct=5' = ANY (attoptions), col_description(attrelid, attnum)), ', ' ORDER BY attnum)
         FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0),
        (SELECT string_agg(concat_ws(' ', s.relname, s.relowner::regrole, has_sequence_privilege('clerk', s.oid, 'USAGE'),
                    obj_description(s.oid, 'pg_class')), ', ' ORDER BY s.relname)
         FROM unnest('{id,n}'::text[]) AS a JOIN pg_class AS s ON s.oid = pg_get_serial_sequence('"Tä"', a)::regclass),
        (SELECT string_agg(polname, ', ') FROM pg_policy WHERE polrelid = c.oid), relrowsecurity, relacl,
        (SELECT typacl FROM pg_type WHERE oid = c.reltype),
        has_column_privilege('clerk', c.oid, 'xmin', 'SELECT'))
    FROM pg_class AS c WHERE oid = '"Tä"'::regclass"#;

#[test]
fn a_table_keeps_the_settings_of_its_columns_indexes_and_sequences() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    cluster.superuser(1)?.run("SET shardman.broadcast_ddl = on; CREATE ROLE clerk")?;
    one.run(
        r#"CREATE TABLE "Tä" (id serial, n int GENERATED ALWAYS AS IDENTITY, a int NOT NULL, b text,
               PRIMARY KEY (id) WITH (fillfactor = 70), UNIQUE (id, b) WITH (fillfactor = 60) DEFERRABLE INITIALLY DEFERRED,
               CONSTRAINT "One a" UNIQUE (a)) WITH (distributed_by = 'id', num_parts = 2);
           ALTER TABLE "Tä" REPLICA IDENTITY USING INDEX "One a";
           CREATE STATISTICS "Both" ON a, b FROM "Tä"; ALTER STATISTICS "Both" SET STATISTICS 33;
           CREATE INDEX "Lower" ON "Tä" (lower(b)); ALTER INDEX "Lower" ALTER COLUMN 1 SET STATISTICS 44;
           COMMENT ON INDEX "Lower" IS 'small letters'; COMMENT ON COLUMN "Tä".b IS 'it''s b';
           ALTER TABLE "Tä" ALTER b SET STORAGE MAIN, ALTER b SET STATISTICS 55, ALTER b SET (n_distinct = 5);
           ALTER SEQUENCE "Tä_n_seq" SET (block_size = 7); COMMENT ON SEQUENCE "Tä_id_seq" IS 'ids';
           GRANT INSERT, SELECT (id, xmin) ON "Tä" TO clerk; GRANT USAGE ON "Tä_id_seq" TO clerk;
           REVOKE USAGE ON TYPE "Tä" FROM PUBLIC; GRANT USAGE ON TYPE "Tä" TO clerk;
           ALTER TABLE "Tä" ENABLE ROW LEVEL SECURITY; CREATE POLICY everything ON "Tä" USING (true)"#,
    )?;
    one.run(r#"INSERT INTO "Tä" (a) SELECT generate_series(1, 20)"#)?;
    let before = one.value(SETTINGS)?;
    let is_kept = |session: &Session| {
        assert_eq!(session.value(SETTINGS)?, before);
        anyhow::Ok(())
    };
    for statement in [
        r#"ALTER TABLE "Tä" SET (num_parts = 3)"#,
        r#"BEGIN; ALTER TABLE "Tä" SET (num_parts = 4); COMMIT"#,
    ] {
        one.run(statement).context(statement)?;
        is_kept(&one).and_then(|()| is_kept(&two))?;
        let size = r#"SELECT block_size FROM shardman.managed_sequence WHERE rel = '"Tä_n_seq"'::regclass"#;
        assert_eq!(two.integer(size)?, 7);
    }
    schemas_are_equal(&[cluster.superuser(1)?, cluster.superuser(2)?])?;
    one.run(r#"SELECT shardman.undistribute_table('"Tä"')"#)?;
    is_kept(&one)?;
    one.run(r#"SELECT shardman.distribute_table('"Tä"', 'id', 2)"#)?;
    is_kept(&one).and_then(|()| is_kept(&two))
}

#[test]
fn a_serial_column_keeps_its_sequence_in_an_ordinary_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE t (id serial PRIMARY KEY, shared serial) WITH (distributed_by = 'id', num_parts = 2, replicas = 1);
         CREATE TABLE other (id int DEFAULT nextval('t_shared_seq')) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    have_replicas(&[&one, &two])?;
    one.run("INSERT INTO t DEFAULT VALUES")?;
    let last = two.integer("INSERT INTO t DEFAULT VALUES RETURNING id")?;
    one.run("SET shardman.broadcast_ddl = on")?;
    one.run("SELECT shardman.undistribute_table('t')")?;
    one.run("RESET shardman.broadcast_ddl")?;
    let sequence = "SELECT coalesce(pg_get_serial_sequence('t', 'id'), 'none')";
    assert_eq!(one.value(sequence)?, "public.t_id_seq");
    assert!(one.integer("INSERT INTO t DEFAULT VALUES RETURNING id")? > last);
    one.run("TRUNCATE t RESTART IDENTITY")?;
    assert_eq!(one.integer("INSERT INTO t DEFAULT VALUES RETURNING id")?, 1);
    one.run("DROP TABLE t")?;
    for session in [&one, &two] {
        let left =
            "SELECT string_agg(sequencename, ' ') FROM pg_sequences WHERE schemaname = 'public'";
        assert_eq!(session.value(left)?, "t_shared_seq");
        session.run("INSERT INTO other DEFAULT VALUES")?;
    }
    Ok(())
}

#[test]
fn a_table_becomes_an_ordinary_one_where_ddl_is_broadcast_by_default() -> anyhow::Result<()> {
    let cluster = TestCluster::start(&Shape {
        nodes: 2,
        is_plain: false,
        config: &["shardman.broadcast_ddl=on"],
    })?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    // The first is a job, the second runs in the client's transaction.
    for (table, begin, commit) in [("a", "", ""), ("b", "BEGIN;", "; COMMIT")] {
        one.run(&format!(
            "CREATE TABLE {table} (id serial PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
             INSERT INTO {table} SELECT FROM generate_series(1, 20)"
        ))?;
        one.run(&format!("{begin} SELECT shardman.undistribute_table('{table}') {commit}"))?;
        assert_eq!(one.integer(&format!("SELECT count(*) FROM {table}"))?, 20);
        assert_eq!(two.value(&format!("SELECT to_regclass('{table}') IS NULL"))?, "t");
    }
    Ok(())
}

#[test]
fn the_new_table_has_its_replicas_when_the_statement_returns() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    // Two nodes can hold only one replica of each partition.
    one.run(
        "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 2, replicas = 2);
         INSERT INTO t SELECT i, i FROM generate_series(1, 100) AS i",
    )?;
    one.run("ALTER TABLE t SET (num_parts = 5)")?;
    let in_sync = "SELECT count(*) FROM shardman.replicas WHERE rel = 't'::regclass AND in_sync";
    assert_eq!(two.integer(in_sync)?, 5);
    let status = "SELECT status FROM shardman.cmd_log WHERE cmd_type = 'redistribute_table'";
    assert_eq!(one.value(status)?, "success");
    Ok(())
}

#[test]
fn rows_that_are_written_meanwhile_are_kept_whatever_the_types_of_the_key() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run("CREATE TYPE pair AS (a int, b int)")?;
    for (columns, values) in
        [("a timestamptz, b float8", "now(), 1 / 3::float8"), ("a pair, b int", "'(1,2)', 0")]
    {
        one.run(&format!(
            "CREATE TABLE {ODD_TABLE} ({ODD_COLUMN} int, {columns}, PRIMARY KEY ({ODD_COLUMN}, a, b))
                 WITH (distributed_by = '{ODD_COLUMN}', num_parts = 2)"
        ))?;
        let written = std::thread::scope(|scope| {
            let changing =
                scope.spawn(|| one.run(&format!("ALTER TABLE {ODD_TABLE} SET (num_parts = 3)")));
            let mut rows = 0;
            while !changing.is_finished() {
                match two.run(&format!("INSERT INTO {ODD_TABLE} VALUES ({rows}, {values})")) {
                    Ok(()) => rows += 1,
                    Err(error) if is_to_be_repeated(&error) => {}
                    Err(error) => return Err(error),
                }
            }
            changing.join().expect("the session's thread").map(|()| rows)
        })?;
        assert_eq!(
            one.integer(&format!("SELECT count(*) FROM {ODD_TABLE}"))?,
            written,
            "{columns}"
        );
        one.run(&format!("DROP TABLE {ODD_TABLE}"))?;
    }
    Ok(())
}

fn is_to_be_repeated(error: &anyhow::Error) -> bool {
    regress::db_error(error).is_some_and(|error| RETRYABLE.contains(&error.code().code()))
}

#[test]
fn no_trigger_or_publication_goes_with_a_table_that_is_rebuilt() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE watcher (id int); CREATE TABLE ordinary (id int);
         CREATE TABLE sharded (id int PRIMARY KEY, n int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE SCHEMA tenant CREATE TABLE own (id int);
         CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'",
    )?;
    let is_refused = |change: &str, reason: &str| -> anyhow::Result<()> {
        let error = session.failure(change)?;
        assert_eq!(error.code().code(), "2BP01", "{change}: {error:?}");
        assert!(error.detail().is_some_and(|it| it.contains(reason)), "{change}: {error:?}");
        Ok(())
    };
    for (table, change) in [
        ("sharded", "ALTER TABLE sharded SET (num_parts = 3)"),
        ("ordinary", "SELECT shardman.distribute_table('ordinary', 'id', 2)"),
        ("tenant.own", "SELECT shardman.distribute_schema('tenant')"),
    ] {
        session.run(&format!(
            "CREATE CONSTRAINT TRIGGER tied AFTER UPDATE ON watcher FROM {table} FOR EACH ROW EXECUTE FUNCTION watch()"
        ))?;
        is_refused(change, "trigger tied")?;
        session.run("DROP TRIGGER tied ON watcher")?;
    }
    session.run("CREATE PUBLICATION news FOR TABLE tenant.own")?;
    is_refused("SELECT shardman.distribute_schema('tenant')", "Publication news")
}

#[test]
fn a_domain_comes_along_with_a_constraint_that_is_not_valid() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "CREATE DOMAIN amount AS int CONSTRAINT positive CHECK (VALUE > 0);
         ALTER DOMAIN amount ADD CONSTRAINT lucky CHECK (VALUE <> 13) NOT VALID;
         CREATE TABLE t (id int, n amount) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    let constraints = "SELECT string_agg(conname || ' ' || convalidated, ', ' ORDER BY conname)
                       FROM pg_constraint WHERE contypid = 'amount'::regtype";
    assert_eq!(cluster.session(2)?.value(constraints)?, "lucky false, positive true");
    Ok(())
}

#[test]
fn a_distributed_schema_has_the_same_rights_and_views_on_every_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE SCHEMA shop;
         CREATE TABLE shop.item (id serial PRIMARY KEY, n int);
         CREATE VIEW shop.shown AS SELECT * FROM shop.item;
         CREATE FUNCTION shop.add() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO shop.item (n) VALUES (2 * new.n); RETURN new; END';
         CREATE TRIGGER add INSTEAD OF INSERT ON shop.shown FOR EACH ROW EXECUTE FUNCTION shop.add();
         CREATE RULE keep AS ON DELETE TO shop.shown DO INSTEAD NOTHING;
         ALTER VIEW shop.shown ALTER n SET DEFAULT 4;
         ALTER DEFAULT PRIVILEGES IN SCHEMA shop GRANT SELECT ON TABLES TO PUBLIC;
         ALTER DEFAULT PRIVILEGES IN SCHEMA shop GRANT USAGE ON SEQUENCES TO PUBLIC",
    )?;
    one.run("SELECT shardman.distribute_schema('shop')")?;
    let two = cluster.session(2)?;
    two.run("INSERT INTO shop.shown DEFAULT VALUES; DELETE FROM shop.shown")?;
    for node in [&one, &two] {
        assert_eq!(node.integer("SELECT n FROM shop.item")?, 8);
        let is_open = "SELECT has_table_privilege('public', 'shop.item', 'SELECT')
                           OR has_sequence_privilege('public', 'shop.item_id_seq', 'USAGE')";
        assert_eq!(node.value(is_open)?, "f");
    }
    two.run("CREATE TABLE shop.later (id int)")?;
    assert_eq!(one.value("SELECT has_table_privilege('public', 'shop.later', 'SELECT')")?, "t");
    schemas_are_equal(&[cluster.superuser(1)?, cluster.superuser(2)?])
}

#[test]
fn a_table_whose_owner_has_revoked_its_own_rights_keeps_no_job_going() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT generate_series(1, 10);
         REVOKE UPDATE, DELETE, TRUNCATE ON t FROM current_user",
    )?;
    session.run("SET statement_timeout = '90s'")?;
    session.run("ALTER TABLE t SET (num_parts = 4)")?;
    assert_eq!(session.integer("SELECT count(*) FROM t")?, 10);
    assert_eq!(cluster.session(2)?.failure("DELETE FROM t")?.code().code(), "42501");
    session.run("REVOKE SELECT ON t FROM current_user")?;
    assert_eq!(session.failure("ALTER TABLE t SET (num_parts = 3)")?.code().code(), "42501");
    session.run("DROP TABLE t")
}

#[test]
fn a_table_has_statistics_when_its_rows_have_been_distributed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE t (id int PRIMARY KEY) WITH (autovacuum_enabled = off); INSERT INTO t SELECT generate_series(1, 2000)")?;
    for change in [
        "BEGIN; SELECT shardman.distribute_table('t', 'id', 2); COMMIT",
        "ALTER TABLE t SET (num_parts = 4)",
        "BEGIN; ALTER TABLE t SET (num_parts = 3); COMMIT",
    ] {
        session.run(change)?;
        let counted = |node| {
            cluster.session(node)?.integer("SELECT sum(reltuples) FROM pg_partition_tree('t') JOIN pg_class ON oid = relid WHERE relkind = 'r'")
        };
        assert_eq!(counted(1)? + counted(2)?, 2000, "{change}");
    }
    Ok(())
}

#[test]
fn the_policy_of_another_table_is_named_before_rows_are_copied() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE u (id int); CREATE POLICY known ON u USING (id IN (TABLE t))",
    )?;
    let refused = session.failure("ALTER TABLE t SET (num_parts = 3)")?;
    assert!(
        refused.detail().is_some_and(|it| it.starts_with("Policy known on table")),
        "{refused:?}"
    );
    Ok(())
}
