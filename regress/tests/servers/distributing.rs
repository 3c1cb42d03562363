//! Ordinary tables become sharded ones with everything that they have.

use regress::{TestCluster, schemas_are_equal};

use crate::privileges::{administer, superusers};
use crate::waiting::{beside, beside_in};

#[test]
fn a_filled_table_keeps_all_that_it_has() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let sessions = [cluster.session(1)?, cluster.session(2)?, cluster.session(3)?];
    let [one, two, three] = &sessions;
    administer(
        &cluster,
        "CREATE ROLE keeper ROLE app; CREATE ROLE reader ROLE app; GRANT CREATE ON SCHEMA public TO keeper",
    )?;
    // Row security hides some rows from the owner, who must not lose them.
    let superusers = superusers(&cluster)?;
    one.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION noted() RETURNS trigger LANGUAGE plpgsql AS
             $$ BEGIN NEW.note := coalesce(NEW.note, '') || '!'; RETURN NEW; END $$;
         SET shardman.broadcast_ddl = off;
         CREATE TABLE t (id bigserial PRIMARY KEY, n int GENERATED ALWAYS AS IDENTITY, gone int, v int NOT NULL CHECK (v >= 0),
                         twice int GENERATED ALWAYS AS (v * 2) STORED, note text COLLATE \"C\", UNIQUE (id, v));
         ALTER TABLE t DROP COLUMN gone;
         CREATE INDEX t_v ON t (v) WHERE v > 5;
         INSERT INTO t (v, note) SELECT g, 'row ' || g FROM generate_series(1, 3000) g;
         CREATE TRIGGER noting BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION noted();
         COMMENT ON TABLE t IS 'kept'; COMMENT ON COLUMN t.v IS 'kept too'; COMMENT ON SEQUENCE t_id_seq IS 'numbers';
         GRANT SELECT ON t TO reader; GRANT USAGE ON SEQUENCE t_id_seq TO reader;
         ALTER TABLE t ALTER COLUMN v SET STATISTICS 17;
         CREATE POLICY visible ON t TO reader USING (v < 100); CREATE POLICY own ON t TO keeper USING (v < 1000);
         ALTER TABLE t ENABLE ROW LEVEL SECURITY; ALTER TABLE t FORCE ROW LEVEL SECURITY;
         ALTER TABLE t OWNER TO keeper",
    )?;
    let sum = "SELECT count(*) || ' ' || sum(id) || ' ' || sum(n) || ' ' || sum(twice) || ' ' || count(DISTINCT note) FROM t";
    let before = superusers[0].value(sum)?;
    // What fails leaves everything as it was.
    let twice = "SELECT shardman.distribute_table('t', 'v', 3); INSERT INTO t (id, v) OVERRIDING SYSTEM VALUE SELECT min(id), max(v) FROM t";
    assert_eq!(one.failure(twice)?.code().code(), "23505", "the primary key is kept");
    assert_eq!(
        one.failure("SELECT shardman.distribute_table('t', 'none')")?.code().code(),
        "42703"
    );
    one.run("BEGIN; SELECT shardman.distribute_table('t', 'id', 4); ROLLBACK")?;
    assert_eq!(superusers[0].value(sum)?, before);
    assert_eq!(one.value("SELECT relkind FROM pg_class WHERE oid = 't'::regclass")?, "r");
    one.run("SELECT shardman.distribute_table('t', 'id', 6)")?;
    schemas_are_equal(&superusers)?;
    for (session, superuser) in sessions.iter().zip(&superusers) {
        assert_eq!(superuser.value(sum)?, before);
        let kept = "SELECT obj_description('t'::regclass) || ' ' || col_description('t'::regclass, attnum) || ' ' || attstattarget
                           || ' ' || obj_description('t_id_seq'::regclass) || ' ' || relowner::regrole || ' ' || relforcerowsecurity
                    FROM pg_attribute JOIN pg_class c ON c.oid = attrelid WHERE attrelid = 't'::regclass AND attname = 'v'";
        assert_eq!(session.value(kept)?, "kept kept too 17 numbers keeper true");
        assert_eq!(session.integer("SELECT count(*) FROM pg_class WHERE relname LIKE 'old_%'")?, 0);
        let indexes = "SELECT string_agg(indexname, ' ' ORDER BY indexname) FROM pg_indexes WHERE tablename = 't'";
        assert_eq!(session.value(indexes)?, "t_id_v_key t_pkey t_v");
        session.run("SET ROLE reader")?;
        assert_eq!(session.integer("SELECT count(*) FROM t")?, 99);
        session.run("RESET ROLE")?;
    }
    assert_eq!(three.integer("SELECT count(DISTINCT tableoid) FROM t")?, 6);
    // Sequences go on, triggers fire, constraints hold.
    let new = two.rows("INSERT INTO t (v, note) VALUES (1, 'new') RETURNING id, n, note")?;
    let new: Vec<_> = new[0].iter().flatten().map(String::as_str).collect();
    assert!(
        new[0].parse::<i64>()? > 3000 && new[1].parse::<i64>()? > 3000 && new[2] == "new!",
        "{new:?}"
    );
    assert_eq!(three.failure("INSERT INTO t (v) VALUES (-1)")?.code().code(), "23514");
    let twice = three.failure("INSERT INTO t (id, v) VALUES (5, 5)")?;
    assert_eq!(twice.code().code(), "23505");
    Ok(())
}

#[test]
fn sharded_tables_become_others_with_all_that_they_have() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let sessions = [cluster.session(1)?, cluster.session(2)?, cluster.session(3)?];
    let [one, two, three] = &sessions;
    administer(
        &cluster,
        "CREATE ROLE keeper ROLE app; CREATE ROLE reader ROLE app; GRANT CREATE ON SCHEMA public TO keeper",
    )?;
    // Row security hides some rows from the owner, who must not lose them.
    let superusers = superusers(&cluster)?;
    one.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION noted() RETURNS trigger LANGUAGE plpgsql AS
             $$ BEGIN NEW.note := coalesce(NEW.note, '') || '!'; RETURN NEW; END $$;
         SET shardman.broadcast_ddl = off;
         SET ROLE keeper;
         CREATE TABLE kind (id int PRIMARY KEY) WITH (replicated); INSERT INTO kind SELECT generate_series(0, 9);
         CREATE TABLE t (n int GENERATED ALWAYS AS IDENTITY, s serial, id int, v int REFERENCES kind, note text,
                         twice int GENERATED ALWAYS AS (v * 2) STORED, PRIMARY KEY (id, v))
             WITH (distributed_by = 'id', num_parts = 6, fillfactor = 70);
         CREATE INDEX \"t ON v\" ON t (v) WHERE v > 5;
         CREATE TABLE part (id int, v int, l int, PRIMARY KEY (id, v, l), FOREIGN KEY (id, v) REFERENCES t ON DELETE CASCADE)
             WITH (distributed_by = 'id', colocate_with = 't');
         INSERT INTO t (id, v, note) SELECT g, g % 10, g FROM generate_series(1, 2000) AS g;
         INSERT INTO part SELECT id, v, 1 FROM t;
         CREATE TRIGGER noting BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION noted();
         COMMENT ON COLUMN t.v IS 'kept'; COMMENT ON CONSTRAINT t_v_fkey ON t IS 'it''s kept'; GRANT SELECT ON t TO reader; CREATE POLICY visible ON t TO reader USING (id < 100);
         CREATE POLICY own ON t TO keeper USING (id < 1000);
         ALTER TABLE t ENABLE ROW LEVEL SECURITY; ALTER TABLE t FORCE ROW LEVEL SECURITY;
         RESET ROLE",
    )?;
    let is_whole = |parts: i64, key: &str| -> anyhow::Result<()> {
        schemas_are_equal(&superusers)?;
        for (session, superuser) in sessions.iter().zip(&superusers) {
            let rows = "SELECT count(*) || ' ' || sum(n) || ' ' || sum(s) || ' ' || sum(twice) || ' ' || sum(note::int) FROM t";
            assert_eq!(superuser.value(rows)?, "2000 2001000 2001000 18000 2001000");
            let table = "SELECT nparts || ' ' || distribution_columns[1] FROM shardman.sharded_tables WHERE relname = 't'";
            assert_eq!(session.value(table)?, format!("{parts} {key}"));
            let kept = "SELECT col_description('t'::regclass, 4) || ' ' || relowner::regrole || ' ' || relforcerowsecurity || ' ' ||
                               (SELECT string_agg(indexname, ' ' ORDER BY indexname) FROM pg_indexes WHERE tablename = 't')
                        FROM pg_class WHERE oid = 't'::regclass";
            assert_eq!(session.value(kept)?, "kept keeper true t ON v t_pkey");
            let of_key = "SELECT obj_description(oid, 'pg_constraint') FROM pg_constraint WHERE conrelid = 't'::regclass AND conname = 't_v_fkey'";
            assert_eq!(session.value(of_key)?, "it's kept");
            session.run("SET ROLE reader")?;
            assert_eq!(session.integer("SELECT count(*) FROM t")?, 99);
            session.run("RESET ROLE")?;
            assert_eq!(
                session
                    .integer("SELECT count(*) FROM pg_namespace WHERE nspname ~ '^shardman_new'")?,
                0
            );
        }
        Ok(())
    };
    is_whole(6, "id")?;
    // Others read the table until the end, and what they write comes after it.
    two.run("BEGIN; SELECT shardman.redistribute_table('t', num_parts => 4)")?;
    two.run("ROLLBACK")?;
    is_whole(6, "id")?;
    two.run("ALTER TABLE t SET (num_parts = 4)")?;
    is_whole(4, "id")?;
    let mixed = "ALTER TABLE t SET (num_parts = 4, fillfactor = 80)";
    assert_eq!(two.failure(mixed)?.code().code(), "0A000");
    assert_eq!(
        one.failure("INSERT INTO part VALUES (1, 2, 3)")?.code().code(),
        "23503",
        "the foreign key is kept"
    );
    // A foreign key may lead to other nodes afterwards.
    one.run("SELECT shardman.redistribute_table('t', 'v', 3)")?;
    is_whole(3, "v")?;
    assert_eq!(two.failure("INSERT INTO part VALUES (1, 2, 3)")?.code().code(), "23503");
    two.run("BEGIN; DELETE FROM t WHERE id = 7")?;
    assert_eq!(two.integer("SELECT count(*) FROM part")?, 1999, "the key's action is kept");
    two.run("ROLLBACK")?;
    let alone = "SELECT shardman.redistribute_table('t', 'v', 5)";
    one.run("DROP TABLE part; ALTER TABLE t ADD CONSTRAINT once UNIQUE (s)")?;
    one.run(alone)?;
    let twice = "INSERT INTO t (id, v, s, note) OVERRIDING SYSTEM VALUE VALUES (0, 0, 7, '')";
    assert_eq!(two.failure(twice)?.code().code(), "23505", "the unique key is kept");
    one.run("ALTER TABLE t DROP CONSTRAINT once")?;
    is_whole(5, "v")?;
    let new = "INSERT INTO t (id, v, note) VALUES (0, 0, 0) RETURNING n > 2000 AND s > 2000 AND note = '0!'";
    assert_eq!(three.value(new)?, "t");
    one.run("DELETE FROM t WHERE id = 0; CREATE MATERIALIZED VIEW seen AS SELECT * FROM t")?;
    assert_eq!(one.failure(alone)?.code().code(), "2BP01");
    // Each node has its own views.
    one.run(
        "DROP MATERIALIZED VIEW seen;
         CREATE VIEW seen AS SELECT t.id, 't' AS word FROM t JOIN kind ON kind.id = t.v; GRANT SELECT ON seen TO reader",
    )?;
    two.run("CREATE VIEW other WITH (security_barrier = true) AS SELECT count(*) FROM t AS x")?;
    one.run(alone)?;
    assert_eq!(one.value("SET ROLE reader; SELECT count(*) FROM seen")?, "999");
    assert_eq!(two.value("SELECT * FROM other")?, "999");
    // That of another node would have nothing to read.
    one.run("RESET ROLE")?;
    assert_eq!(one.failure("SELECT shardman.undistribute_table('t')")?.code().code(), "2BP01");
    two.run("DROP VIEW other")?;
    // These cannot be replaced.
    for view in [
        "CREATE TEMP VIEW mine AS SELECT id FROM t",
        "CREATE VIEW mine AS SELECT array_agg(t) FROM t",
    ] {
        one.run(view)?;
        let error = one.failure(alone)?;
        let names_it = error.detail().is_some_and(|it| it.contains("iew mine"));
        assert!(error.code().code() == "2BP01" && names_it, "{view}: {error:?}");
        one.run("DROP VIEW mine")?;
    }
    one.run("RESET ROLE; DROP VIEW seen; SET ROLE reader")?;
    assert_eq!(one.failure(alone)?.code().code(), "42501");
    one.run("RESET ROLE")?;

    two.run("SELECT shardman.undistribute_table('t')")?;
    assert_eq!(superusers[1].value("SELECT relkind::text || ' ' || (SELECT count(*) FROM t) FROM pg_class WHERE oid = 't'::regclass")?, "r 2000");
    assert_eq!(two.value(new)?, "t");
    assert_eq!(three.value("SELECT to_regclass('t') IS NULL")?, "t");
    two.run("DELETE FROM t WHERE id = 0; SELECT shardman.distribute_table('t', 'id', 3)")?;
    is_whole(3, "id")
}

#[test]
fn tables_are_distributed_by_other_statements_and_obstacles_are_named() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE a WITH (distributed_by = 'id', num_parts = 4) AS
             SELECT g AS id, 'x' || g AS v FROM generate_series(1, 100) g;
         PREPARE rows(int) AS SELECT g AS id FROM generate_series(1, $1) g;
         CREATE TABLE b (k) WITH (distributed_by = 'k', colocate_with = 'a', fillfactor = 70) AS EXECUTE rows(30);
         CREATE TABLE c WITH (distributed_by = 'id') AS SELECT 1 AS id WITH NO DATA;
         CREATE TABLE IF NOT EXISTS c WITH (distributed_by = 'id') AS SELECT 2 AS id",
    )?;
    assert_eq!(two.value("SELECT count(*) || ' ' || max(v) FROM a")?, "100 x99");
    assert_eq!(
        two.value("SELECT count(*) || ' ' || (SELECT count(*) FROM c) FROM b JOIN a ON id = k")?,
        "30 0"
    );
    for (statement, code) in [
        ("CREATE TEMP TABLE no WITH (distributed_by = 'id') AS SELECT 1 AS id", "0A000"),
        ("CREATE UNLOGGED TABLE no WITH (distributed_by = 'id') AS SELECT 1 AS id", "0A000"),
        ("CREATE TABLE no WITH (distributed_by = 'none') AS SELECT 1 AS id", "42703"),
        ("CREATE TABLE a WITH (distributed_by = 'id') AS SELECT 1 AS id", "42P07"),
        ("SELECT shardman.distribute_table('a', 'id')", "42809"),
        ("SELECT shardman.distribute_table('pg_tables', 'schemaname')", "42501"),
        ("CREATE VIEW no AS SELECT 1 AS id; SELECT shardman.distribute_table('no', 'id')", "42809"),
        (
            "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT shardman.distribute_table('a', 'id')",
            "25001",
        ),
    ] {
        let error = one.failure(statement)?;
        assert_eq!(error.code().code(), code, "{statement}: {error:?}");
        one.run("ROLLBACK")?;
    }
    one.run(
        "CREATE TABLE p (id int PRIMARY KEY, v text); INSERT INTO p SELECT g, g FROM generate_series(1, 50) g;
         CREATE VIEW seen AS SELECT * FROM p; CREATE TABLE r (id int REFERENCES p)",
    )?;
    assert_eq!(one.failure("SELECT shardman.distribute_table('p', 'id')")?.code().code(), "2BP01");
    one.run("DROP VIEW seen")?;
    assert_eq!(one.failure("SELECT shardman.distribute_table('p', 'id')")?.code().code(), "2BP01");
    one.run("DROP TABLE r; SELECT shardman.create_hash_partitions('p', 'id', 5)")?;
    assert_eq!(two.value("SELECT nparts || ' ' || (SELECT count(*) FROM p) FROM shardman.sharded_tables WHERE relname = 'p'")?, "5 50");
    // LIKE takes all of it.
    two.run("CREATE TABLE source (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, v text DEFAULT 'd' CHECK (v <> ''), w int); CREATE INDEX ON source (w); COMMENT ON COLUMN source.w IS 'w'")?;
    two.run("CREATE TABLE l (LIKE source INCLUDING ALL, s serial) WITH (distributed_by = 'id', num_parts = 3)")?;
    one.run("INSERT INTO l (w) SELECT g FROM generate_series(1, 10) g")?;
    assert_eq!(
        two.value("SELECT count(DISTINCT id) || v || count(DISTINCT s) FROM l GROUP BY v")?,
        "10d10"
    );
    schemas_are_equal(&superusers(&cluster)?)
}

#[test]
fn keys_tell_their_partition() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE p (id int, name text, PRIMARY KEY (id, name)) WITH (distributed_by = 'id, name', num_parts = 12);
         INSERT INTO p SELECT g, 'n' || g FROM generate_series(1, 200) g",
    )?;
    let found =
        "SELECT count(*) FROM p, LATERAL shardman.get_partition_for_value('p', id::bigint, name) f
                 WHERE f.local_nspname || '.' || f.local_relname = p.tableoid::regclass::text
                   AND (f.rgid = shardman.my_id()) = (f.remote_relname IS NULL)";
    assert_eq!(one.integer(found)?, 200);
    assert_eq!(cluster.session(2)?.integer("SELECT shardman.my_id()")?, 2);
    let unsharded = "SELECT shardman.get_partition_for_value('pg_class', 1) IS NULL";
    assert_eq!(one.value(unsharded)?, "t");
    let wrong = one.failure("SELECT shardman.get_partition_for_value('p', 1)")?;
    assert_eq!(wrong.code().code(), "22023");
    let wrong = one.failure("SELECT shardman.get_partition_for_value('p', 'x', 'y')")?;
    assert_eq!(wrong.code().code(), "22P02");
    Ok(())
}

#[test]
fn a_snapshot_from_before_rows_were_copied_is_refused() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, old) = (cluster.session(1)?, cluster.session(2)?);
    let cases = [
        ("a", "", "SELECT shardman.distribute_table('a', 'id', 3)"),
        ("b", "", "SELECT shardman.replicate_table('b')"),
        ("c", "WITH (distributed_by = 'id', num_parts = 3)", "ALTER TABLE c ADD UNIQUE (v)"),
    ];
    for (table, options, change) in cases {
        one.run(&format!("CREATE TABLE {table} (id int PRIMARY KEY, v int) {options}"))?;
        one.run(&format!("INSERT INTO {table} SELECT g, g FROM generate_series(1, 20) AS g"))?;
        let read = format!("SELECT count(*) FROM {table} WHERE v = 3");
        old.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")?;
        one.run("BEGIN")?;
        one.run(change)?;
        assert_eq!(one.integer(&read)?, 1, "{change}");
        one.run("COMMIT")?;
        assert_eq!(old.failure(&read)?.code().code(), "40001", "{change}");
        old.run("ROLLBACK; BEGIN ISOLATION LEVEL REPEATABLE READ")?;
        assert_eq!(old.integer(&read)?, 1, "{change}");
        old.run("COMMIT")?;
    }
    Ok(())
}

#[test]
fn a_conversion_keeps_what_an_open_transaction_changes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    administer(&cluster, "CREATE ROLE reader")?;
    let one = cluster.session(1)?;
    let rights = "SELECT has_any_column_privilege('reader', 't', 'SELECT, UPDATE') OR has_sequence_privilege('reader', 't_id_seq', 'USAGE')";
    for convert in
        ["SELECT shardman.distribute_table('t', 'id', 2)", "SELECT shardman.replicate_table('t')"]
    {
        for right in ["SELECT ON t", "UPDATE (v) ON t", "USAGE ON t_id_seq"] {
            one.run(&format!(
                "CREATE TABLE t (id serial PRIMARY KEY, v int); GRANT {right} TO reader"
            ))?;
            beside(&cluster, &format!("REVOKE {right} FROM reader"), convert)?;
            for node in 1..=2 {
                assert_eq!(cluster.session(node)?.value(rights)?, "f", "{right}: {convert}");
            }
            one.run("DROP TABLE t")?;
        }
    }
    one.run(
        "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); CREATE VIEW v AS TABLE t",
    )?;
    let replace = "CREATE OR REPLACE VIEW v AS SELECT * FROM t WHERE id < 0";
    beside(&cluster, replace, "SELECT shardman.distribute_table('t', 'id', 2)")?;
    assert_eq!(one.integer("SELECT count(*) FROM v")?, 0);
    Ok(())
}

#[test]
fn a_value_that_waits_for_its_sequence_to_become_managed_is_not_given_again() -> anyhow::Result<()>
{
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run("CREATE SEQUENCE s; SELECT nextval('s')")?;
    let waited = beside(&cluster, "ALTER SEQUENCE s SET (global)", "SELECT nextval('s')")?;
    assert!(one.integer("SELECT nextval('s')")? > waited.integer("SELECT currval('s')")?);
    Ok(())
}

#[test]
fn a_kept_plan_draws_no_value_that_is_given_again() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run("CREATE SEQUENCE s")?;
    // The plan is made before the other transaction locks the sequence.
    let second = cluster.session(1)?;
    second.run("PREPARE draw AS SELECT nextval('s'); EXECUTE draw")?;
    let waited = beside_in(&cluster, "ALTER SEQUENCE s SET (global)", second, "EXECUTE draw")?;
    assert!(one.integer("SELECT nextval('s')")? > waited.integer("SELECT currval('s')")?);
    Ok(())
}

#[test]
fn a_schema_keeps_the_rights_and_positions_that_an_open_transaction_sets() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    let cases = [
        ("ALTER SEQUENCE @.t_id_seq RESTART 1000", "nextval('@.t_id_seq') >= 1000"),
        (
            "REVOKE USAGE ON SCHEMA @ FROM PUBLIC",
            "NOT has_schema_privilege('public', '@', 'USAGE')",
        ),
        (
            "REVOKE EXECUTE ON FUNCTION @.f FROM PUBLIC",
            "NOT has_function_privilege('public', '@.f()', 'EXECUTE')",
        ),
    ];
    for (number, (change, is_kept)) in cases.into_iter().enumerate() {
        let named = |sql: &str| sql.replace('@', &format!("s{number}"));
        one.run(&named(
            "CREATE SCHEMA @; GRANT USAGE ON SCHEMA @ TO PUBLIC;
             CREATE TABLE @.t (id serial PRIMARY KEY); CREATE FUNCTION @.f() RETURNS int RETURN 1",
        ))?;
        beside(&cluster, &named(change), &named("SELECT shardman.distribute_schema('@', 2)"))?;
        assert_eq!(two.value(&named(&format!("SELECT {is_kept}")))?, "t", "{change}");
    }
    Ok(())
}

#[test]
fn a_table_that_is_created_while_its_schema_is_distributed_is_on_every_node() -> anyhow::Result<()>
{
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    let create = "CREATE TABLE @.t (id int PRIMARY KEY); INSERT INTO @.t VALUES (1)";
    let distribute = "SELECT shardman.distribute_schema('@', 2)";
    for (schema, open, waiting) in [("early", create, distribute), ("late", distribute, create)] {
        one.run(&format!("CREATE SCHEMA {schema}"))?;
        beside(&cluster, &open.replace('@', schema), &waiting.replace('@', schema))?;
        assert_eq!(two.integer(&format!("SELECT count(*) FROM {schema}.t"))?, 1);
    }
    Ok(())
}
