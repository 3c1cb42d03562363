//! What is changed about a sharded table on one node is changed on all.

use anyhow::Context;
use regress::{Session, TestCluster};

use crate::privileges::{administer, superusers};

const DIGEST: &str = "SELECT shardman.schema_digest()";

/// Three nodes and a session on each, with a sharded table `t` of an owner.
struct Stage {
    cluster: TestCluster,
    nodes: Vec<Session>,
    superusers: Vec<Session>,
}

impl Stage {
    fn set() -> anyhow::Result<Self> {
        let cluster = TestCluster::up(3)?;
        let nodes = (1..=3).map(|node| cluster.session(node)).collect::<Result<Vec<_>, _>>()?;
        administer(
            &cluster,
            "CREATE ROLE owner ROLE app; CREATE ROLE other ROLE app; CREATE ROLE reader ROLE app;
             GRANT CREATE ON SCHEMA public TO owner, other",
        )?;
        nodes[0].run(
            "SET shardman.broadcast_ddl = on;
             CREATE SCHEMA other_schema; GRANT ALL ON SCHEMA other_schema TO PUBLIC;
             CREATE FUNCTION shout() RETURNS trigger LANGUAGE plpgsql AS $$
                 BEGIN NEW.note := upper(NEW.note); RETURN NEW; END $$;
             CREATE FUNCTION count_statement() RETURNS trigger LANGUAGE plpgsql AS $$
                 BEGIN PERFORM set_config('my.statements', (coalesce(nullif(current_setting('my.statements', true), ''), '0')::int + 1)::text, false);
                       RETURN NULL; END $$;
             SET shardman.broadcast_ddl = off",
        )?;
        nodes[0].run(
            "SET ROLE owner;
             CREATE TABLE t (id integer, note text) WITH (distributed_by = 'id', num_parts = 6);
             INSERT INTO t SELECT i, 'n' || i FROM generate_series(1, 60) AS i",
        )?;
        let stage = Stage { superusers: superusers(&cluster)?, cluster, nodes };
        stage.agree()?;
        Ok(stage)
    }

    /// The schema that all nodes have; an error if they differ.
    fn agree(&self) -> anyhow::Result<String> {
        self.nodes.iter().try_for_each(|node| node.run("RESET ROLE"))?;
        let digests =
            self.superusers.iter().map(|node| node.value(DIGEST)).collect::<Result<Vec<_>, _>>()?;
        anyhow::ensure!(digests.iter().all(|digest| *digest == digests[0]), "{digests:?}");
        Ok(digests[0].clone())
    }

    /// Runs a statement as the owner on node `at` and finds its effect on all. Takes and returns the schema's digest.
    fn changes(&self, before: &str, at: usize, sql: &str) -> anyhow::Result<String> {
        self.nodes[at].run("SET ROLE owner")?;
        self.nodes[at].run(sql)?;
        let after = self.agree().map_err(|error| error.context(format!("after: {sql}")))?;
        anyhow::ensure!(before != after, "nothing was changed by: {sql}");
        Ok(after)
    }
}

#[test]
fn a_change_of_a_sharded_table_is_one_on_every_node() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let statements = [
        "ALTER TABLE t ADD COLUMN extra integer DEFAULT 7, ADD CHECK (extra > 0)",
        "ALTER TABLE t ALTER COLUMN note SET NOT NULL",
        "ALTER TABLE t ALTER COLUMN note DROP NOT NULL",
        "ALTER TABLE t ALTER COLUMN extra TYPE bigint USING extra + 1",
        "ALTER TABLE t ALTER COLUMN extra SET DEFAULT 8",
        "ALTER TABLE t ALTER COLUMN note SET STATISTICS 500",
        "ALTER TABLE t ADD CONSTRAINT positive CHECK (id > 0)",
        "ALTER TABLE t RENAME CONSTRAINT positive TO is_positive",
        "ALTER TABLE t DROP CONSTRAINT is_positive",
        "ALTER TABLE t ADD PRIMARY KEY (id), ADD COLUMN later integer",
        "ALTER TABLE t ADD UNIQUE (note, id)",
        "ALTER TABLE t ALTER COLUMN note TYPE varchar(40)",
        "ALTER TABLE t DROP COLUMN later",
        "ALTER INDEX t_pkey RENAME TO t_key",
        "ALTER TABLE t RENAME COLUMN id TO key",
        "COMMENT ON TABLE t IS 'with ''quotes'''",
        "COMMENT ON COLUMN t.note IS 'a column'",
        "COMMENT ON INDEX t_key IS 'an index'",
        "COMMENT ON CONSTRAINT t_note_id_key ON t IS 'a constraint'",
        "GRANT SELECT, INSERT ON t TO reader",
        "GRANT UPDATE (note) ON t TO reader WITH GRANT OPTION",
        "REVOKE INSERT ON t FROM reader",
        "GRANT DELETE ON ALL TABLES IN SCHEMA public TO reader",
        "CREATE POLICY own ON t FOR SELECT TO reader USING (key < 10)",
        "ALTER POLICY own ON t USING (key < 20)",
        "ALTER TABLE t ENABLE ROW LEVEL SECURITY",
        "DROP POLICY own ON t",
        "ALTER TABLE t DISABLE ROW LEVEL SECURITY",
        "CREATE STATISTICS public.together (dependencies) ON key, note FROM t",
        "COMMENT ON STATISTICS public.together IS 'statistics'",
        "DROP STATISTICS public.together",
        "CREATE TRIGGER shouting BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION shout()",
        "ALTER TRIGGER shouting ON t RENAME TO shouts",
        "COMMENT ON TRIGGER shouts ON t IS 'loud'",
        "ALTER TABLE t DISABLE TRIGGER shouts",
        "ALTER TABLE t ENABLE TRIGGER shouts",
        "DROP TRIGGER shouts ON t",
        "ALTER TABLE t SET (fillfactor = 50, toast.autovacuum_enabled = off)",
        "ALTER TABLE t RESET (toast.autovacuum_enabled), SET (fillfactor = 40)",
        "ALTER TABLE t DROP COLUMN extra",
        "ALTER TABLE t SET SCHEMA other_schema",
        "ALTER TABLE other_schema.t RENAME TO renamed",
    ];
    let mut digest = stage.agree()?;
    for (at, sql) in statements.iter().enumerate() {
        digest = stage.changes(&digest, at % 3, sql)?;
    }
    // Rows are where they were, and found by the new name of the key.
    for node in &stage.nodes {
        let storage = "SELECT string_agg(DISTINCT reloptions::text, ' ') FROM pg_class
                       WHERE relnamespace = 'shardman_data'::regnamespace AND relkind = 'r'";
        assert_eq!(node.value(storage)?, "{fillfactor=40}");
        assert_eq!(node.integer("SELECT count(*) FROM other_schema.renamed")?, 60);
        let sql = "SELECT note FROM other_schema.renamed WHERE key = 31";
        assert_eq!(node.value(sql)?, "n31");
    }
    let member = &stage.nodes[1];
    member.run("ALTER TABLE other_schema.renamed OWNER TO other")?;
    stage.agree()?;
    member.run("REASSIGN OWNED BY other TO owner")?;
    stage.agree()?;
    member.run("ALTER SCHEMA other_schema RENAME TO another")?;
    stage.agree()?;
    assert_eq!(stage.nodes[2].integer("SELECT sum(key) FROM another.renamed")?, 1830);
    Ok(())
}

#[test]
fn names_that_postgresql_chooses_are_the_same_everywhere() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    // On node 2 the names that node 1 would choose are taken.
    stage.nodes[1].run(
        "CREATE TABLE local (a integer CONSTRAINT t_id_check CHECK (a > 0));
         CREATE TABLE t_pkey (a integer)",
    )?;
    let digest = stage.changes(&stage.agree()?, 0, "ALTER TABLE t ADD CHECK (id > 0)")?;
    stage.changes(
        &digest,
        0,
        "ALTER TABLE t ALTER COLUMN note SET NOT NULL, ADD CHECK (note <> '')",
    )?;
    // The name of an index cannot be made alike: another relation has it.
    stage.nodes[0].run("SET ROLE owner")?;
    let error = stage.nodes[0].failure("ALTER TABLE t ADD PRIMARY KEY (id)")?;
    assert_eq!(error.code().code(), "42P07", "{error:?}");
    stage.agree()?;
    Ok(())
}

#[test]
fn a_transaction_with_ddl_is_all_or_nothing() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let before = stage.agree()?;
    let node = &stage.nodes[2];
    node.run("BEGIN; ALTER TABLE t ADD COLUMN a integer; UPDATE t SET a = id; GRANT SELECT ON t TO reader")?;
    assert_eq!(node.integer("SELECT sum(a) FROM t")?, 1830);
    node.run("SAVEPOINT s; ALTER TABLE t DROP COLUMN note")?;
    node.run("ROLLBACK TO s")?;
    assert_eq!(node.value("SELECT note FROM t WHERE a = 5")?, "n5");
    node.run("ROLLBACK")?;
    assert_eq!(stage.agree()?, before);

    node.run(
        "BEGIN; ALTER TABLE t ADD COLUMN a integer; UPDATE t SET a = id; SAVEPOINT s;
              ALTER TABLE t DROP COLUMN note; ROLLBACK TO s; COMMIT",
    )?;
    assert_ne!(stage.agree()?, before);
    assert_eq!(stage.nodes[0].integer("SELECT sum(a) FROM t WHERE note LIKE 'n%'")?, 1830);

    // What fails on another node changes nothing here: there the rows are wrong.
    let error = node.failure("ALTER TABLE t ADD CONSTRAINT small CHECK (id < 60)")?;
    assert_eq!(error.code().code(), "23514", "{error:?}");
    assert_eq!(
        stage.nodes[0].integer("SELECT count(*) FROM pg_constraint WHERE conname = 'small'")?,
        0
    );
    stage.agree()?;
    Ok(())
}

#[test]
fn row_triggers_fire_once_on_the_owner_and_statement_triggers_once_here() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    stage.nodes[0].run(
        "CREATE TABLE counted (id integer PRIMARY KEY, n integer) WITH (distributed_by = 'id', num_parts = 6);
         SET shardman.broadcast_ddl = on;
         CREATE FUNCTION add_one() RETURNS trigger LANGUAGE plpgsql AS $$
             BEGIN NEW.n := NEW.n + 1; RETURN NEW; END $$;
         SET shardman.broadcast_ddl = off;
         CREATE TRIGGER adding BEFORE INSERT OR UPDATE ON counted FOR EACH ROW EXECUTE FUNCTION add_one();
         CREATE TRIGGER counting AFTER INSERT OR UPDATE ON counted FOR EACH STATEMENT EXECUTE FUNCTION count_statement()",
    )?;
    stage.agree()?;
    for node in &stage.nodes {
        node.run("DELETE FROM counted; SET my.statements = 0")?;
        node.run("INSERT INTO counted SELECT i, 0 FROM generate_series(1, 30) AS i")?;
        assert_eq!(node.value("SELECT min(n) || ' ' || max(n) FROM counted")?, "1 1");
        node.run("UPDATE counted SET n = n + 10")?;
        assert_eq!(node.value("SELECT min(n) || ' ' || max(n) FROM counted")?, "12 12");
        node.run("UPDATE counted SET n = 0 WHERE id = 7; UPDATE counted SET n = 0 WHERE id = 8")?;
        assert_eq!(node.integer("SELECT sum(n) FROM counted WHERE id IN (7, 8)")?, 2);
        assert_eq!(node.value("SELECT current_setting('my.statements')")?, "4");
    }
    Ok(())
}

#[test]
fn a_node_that_joins_later_gets_all_of_it() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    stage.nodes[1].run(
        r#"ALTER TABLE t ADD COLUMN "Odd name" text DEFAULT 'it''s';
           ALTER TABLE t ADD PRIMARY KEY (id);
           CREATE TRIGGER shouting BEFORE INSERT ON t FOR EACH ROW WHEN (NEW.id > 5) EXECUTE FUNCTION shout();
           ALTER TABLE t DISABLE TRIGGER shouting;
           CREATE POLICY own ON t AS RESTRICTIVE TO reader, other USING (id < 10) WITH CHECK (note <> 'x');
           ALTER TABLE t ENABLE ROW LEVEL SECURITY; ALTER TABLE t FORCE ROW LEVEL SECURITY;
           GRANT SELECT ON t TO reader WITH GRANT OPTION; GRANT UPDATE (note, "Odd name") ON t TO other;
           REVOKE DELETE ON t FROM owner; GRANT TRUNCATE ON t TO PUBLIC;
           CREATE STATISTICS "Odd stats" ON id, note FROM t;
           ALTER TABLE t ALTER COLUMN note SET STATISTICS 300;
           ALTER TABLE t ALTER COLUMN "Odd name" SET STORAGE EXTERNAL;
           COMMENT ON TABLE t IS 'all of it'; COMMENT ON COLUMN t."Odd name" IS 'odd';
           COMMENT ON POLICY own ON t IS 'a policy'; COMMENT ON STATISTICS "Odd stats" IS 'statistics'"#,
    )?;
    let digest = stage.agree()?;
    stage.cluster.dev(&["add"])?;
    let newcomer = stage.cluster.superuser(4)?;
    assert_eq!(newcomer.value(DIGEST)?, digest);
    Ok(())
}

/// What goes with a schema or a role goes on every node, and an error leaves it there.
#[test]
fn a_schema_and_what_a_role_owns_are_dropped_with_their_sharded_tables() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let [one, two, three] = &stage.nodes[..] else { anyhow::bail!("three nodes") };
    one.run(
        "CREATE TABLE other_schema.a (id serial PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3);
         CREATE TABLE other_schema.b (id integer REFERENCES other_schema.a) WITH (distributed_by = 'id', colocate_with = 'other_schema.a');
         CREATE TABLE other_schema.r (id integer PRIMARY KEY) WITH (replicated);
         GRANT SELECT ON t TO other",
    )?;
    let all = stage.agree()?;
    // Not without CASCADE, as in PostgreSQL, and undone by ROLLBACK.
    assert_eq!(two.failure("DROP SCHEMA other_schema")?.code().code(), "2BP01");
    two.run("BEGIN; DROP SCHEMA other_schema CASCADE; ROLLBACK")?;
    assert_eq!(stage.agree()?, all);
    two.run("DROP SCHEMA other_schema CASCADE")?;
    let schemas = "SELECT count(*) FROM pg_namespace WHERE nspname = 'other_schema'";
    for node in &stage.nodes {
        assert_eq!(node.integer(schemas)?, 0);
        assert_eq!(node.integer("SELECT count(*) FROM shardman.managed_sequence")?, 0);
    }
    // Rights go, too.
    three.run("DROP OWNED BY other")?;
    stage.agree()?;
    for node in &stage.nodes {
        assert_eq!(
            node.value("SELECT has_table_privilege('other', 't', 'SELECT')::text")?,
            "false"
        );
    }
    stage.superusers[2]
        .run("SET shardman.broadcast_ddl = on; DROP OWNED BY owner; DROP ROLE owner")?;
    for node in &stage.nodes {
        assert_eq!(node.integer("SELECT count(*) FROM shardman.sharded_tables")?, 0);
        let leaves = "SELECT count(*) FROM pg_class WHERE relname LIKE 'shard\\_%'";
        assert_eq!(node.integer(leaves)?, 0);
    }
    Ok(())
}

#[test]
fn what_cannot_be_done_on_every_node_is_refused_and_says_why() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let before = stage.agree()?;
    let node = &stage.nodes[0];
    node.run("CREATE TABLE plain (id integer)")?;
    for (sql, code) in [
        ("ALTER TABLE t ADD COLUMN r integer REFERENCES plain (id)", "0A000"),
        ("ALTER TABLE t ATTACH PARTITION plain FOR VALUES WITH (MODULUS 6, REMAINDER 1)", "0A000"),
        ("ALTER TABLE t DETACH PARTITION plain", "0A000"),
        ("ALTER TABLE t SET (fillfactor = 50), ADD COLUMN c integer", "0A000"),
        ("ALTER TABLE t SET UNLOGGED", "0A000"),
        ("ALTER TABLE t ADD UNIQUE USING INDEX by_note", "0A000"),
        ("CREATE RULE r AS ON INSERT TO t DO NOTHING", "0A000"),
    ] {
        let error = node.failure(sql)?;
        assert_eq!(error.code().code(), code, "{sql}: {error:?}");
        assert!(error.detail().is_some() || error.hint().is_some(), "{sql}: {error:?}");
    }
    let leaf = node.value(
        "SELECT inhrelid::regclass FROM pg_inherits WHERE inhparent = 't'::regclass LIMIT 1",
    )?;
    let error = node.failure(&format!("COMMENT ON TABLE {leaf} IS 'by hand'"))?;
    assert_eq!(error.code().code(), "42809", "{error:?}");
    assert_eq!(stage.agree()?, before);
    // Nobody but the owner.
    node.run("SET ROLE reader")?;
    for sql in ["ALTER TABLE t ADD COLUMN mine integer", "ALTER TABLE t SET (fillfactor = 50)"] {
        let error = node.failure(sql)?;
        assert_eq!(error.code().code(), "42501", "{error:?}");
    }
    Ok(())
}

#[test]
fn other_ddl_reaches_every_node_only_when_asked_to() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let node = &stage.nodes[1];
    let exist = |name: &str| -> anyhow::Result<Vec<i64>> {
        let sql = format!(
            "SELECT (SELECT count(*) FROM pg_class WHERE relname = '{name}')
                  + (SELECT count(*) FROM pg_roles WHERE rolname = '{name}')
                  + (SELECT count(*) FROM pg_proc WHERE proname = '{name}')"
        );
        stage.nodes.iter().map(|node| node.integer(&sql)).collect()
    };
    node.run("CREATE TABLE here (a integer)")?;
    assert_eq!(exist("here")?, [0, 1, 0]);
    node.run("SET shardman.broadcast_ddl = on; SET search_path = other_schema, public")?;
    node.run("CREATE TABLE everywhere (a integer); CREATE VIEW seen AS SELECT * FROM everywhere; CREATE TEMPORARY TABLE passing (a integer)")?;
    assert_eq!(exist("everywhere")?, [1, 1, 1]);
    assert_eq!(exist("seen")?, [1, 1, 1]);
    assert_eq!(exist("passing")?, [0, 1, 0]);
    node.run("ALTER TABLE passing ADD COLUMN b integer; DROP TABLE passing")?;
    let schema = "SELECT relnamespace::regnamespace FROM pg_class WHERE relname = 'everywhere'";
    assert_eq!(stage.nodes[2].value(schema)?, "other_schema");
    node.run("BEGIN; CREATE FUNCTION f() RETURNS integer LANGUAGE sql AS 'SELECT 1'; ROLLBACK")?;
    assert_eq!(exist("f")?, [0, 0, 0]);
    // Inside a function as well, each statement by itself.
    let superuser = &stage.superusers[1];
    superuser.run("SET shardman.broadcast_ddl = on")?;
    superuser.run("DO $$ BEGIN CREATE ROLE made; EXECUTE 'CREATE FUNCTION f() RETURNS integer LANGUAGE sql AS ''SELECT 1'''; END $$")?;
    assert_eq!(exist("made")?, [1, 1, 1]);
    assert_eq!(exist("f")?, [1, 1, 1]);
    // A password travels as the verifier that the server stored.
    superuser.run("ALTER ROLE made PASSWORD 'it''s secret' CONNECTION LIMIT 5")?;
    let stored = "SELECT rolpassword || rolconnlimit FROM pg_authid WHERE rolname = 'made'";
    let verifier = superuser.value(stored)?;
    assert!(verifier.starts_with("SCRAM-SHA-256$") && verifier.ends_with('5'), "{verifier}");
    for node in &stage.superusers {
        assert_eq!(node.value(stored)?, verifier);
    }
    node.run("DROP TABLE everywhere CASCADE")?;
    superuser.run("DROP ROLE made; DROP FUNCTION f()")?;
    assert_eq!(exist("everywhere")?, [0, 0, 0]);
    assert_eq!(exist("seen")?, [0, 0, 0]);
    assert_eq!(exist("made")?, [0, 0, 0]);
    a_table_is_not_made_in_part(&stage)
}

/// Nothing has the table's name on any node, or the table is on none.
fn a_table_is_not_made_in_part(stage: &Stage) -> anyhow::Result<()> {
    let (node, other) = (&stage.nodes[0], &stage.nodes[1]);
    other.run("RESET shardman.broadcast_ddl; RESET search_path")?;
    let before = stage.agree()?;
    let sharded = "WITH (distributed_by = 'id', num_parts = 3)";
    for (create, drop) in [
        ("VIEW x AS SELECT 1", "VIEW x"),
        ("SEQUENCE x", "SEQUENCE x"),
        ("TYPE x AS (a integer)", "TYPE x"),
        ("TABLE x_pkey (a integer)", "TABLE x_pkey"),
    ] {
        other.run(&format!("CREATE {create}"))?;
        let error = node.failure(&format!("CREATE TABLE x (id integer PRIMARY KEY) {sharded}"));
        let error = error.context(create)?;
        assert!(["42P07", "42710"].contains(&error.code().code()), "{create}: {error:?}");
        assert!(error.hint().is_some(), "{create}: {error:?}");
        assert_eq!(stage.agree()?, before, "{create}");
        other.run(&format!("DROP {drop}"))?;
    }
    node.run(&format!("CREATE TABLE x (id integer PRIMARY KEY) {sharded}; DROP TABLE x"))?;
    assert_eq!(stage.agree()?, before);
    Ok(())
}

#[test]
fn a_broadcast_runs_on_every_node_as_the_user_who_asks() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let node = &stage.nodes[1];
    node.run("SELECT shardman.broadcast_all_sql('CREATE TABLE note (who name, id integer); GRANT ALL ON note TO PUBLIC')")?;
    node.run("BEGIN; SELECT shardman.broadcast_all_sql('INSERT INTO note VALUES (current_user, 0)'); ROLLBACK")?;
    node.run("SET ROLE owner; SELECT shardman.broadcast_sql('INSERT INTO note VALUES (current_user, 1)'); RESET ROLE")?;
    let counts = stage
        .nodes
        .iter()
        .map(|node| node.integer("SELECT count(*) FROM note WHERE who = 'owner'"));
    assert_eq!(counts.collect::<Result<Vec<_>, _>>()?, [1, 0, 1]);

    let rows = node.rows(
        "SELECT * FROM shardman.broadcast_query('SELECT who, id + shardman.my_id(), NULL FROM note', true)
             AS t(node integer, who name, id integer, nothing text)",
    )?;
    let text = |s: &str| Some(s.to_owned());
    assert_eq!(
        rows,
        [[text("1"), text("owner"), text("2"), None], [text("3"), text("owner"), text("4"), None],]
    );
    let error =
        node.failure("SELECT * FROM shardman.broadcast_query('SELECT 1, 2') AS t(a integer)")?;
    assert_eq!(error.code().code(), "42804", "{error:?}");

    for inner in [
        "SELECT shardman.broadcast_all_sql(''SELECT 1'')",
        "SELECT * FROM shardman.broadcast_query(''SELECT 1'') AS t(a integer)",
    ] {
        for function in ["broadcast_all_sql", "broadcast_sql"] {
            let error = node.failure(&format!("SELECT shardman.{function}('{inner}')"))?;
            assert_eq!(error.message(), "Command execution must be initiated by coordinator");
            assert_eq!(error.code().code(), "55000", "{error:?}");
        }
    }
    let error =
        node.failure("SELECT shardman.broadcast_all_sql('ALTER TABLE t ADD COLUMN x integer')")?;
    assert_eq!(error.code().code(), "0A000", "{error:?}");
    // No more rights over there than in a session of that node.
    node.run("SET ROLE reader")?;
    for sql in [
        "SELECT count(*) FROM shardman_data.shard_1_t_0",
        "SELECT rolpassword FROM pg_authid",
        "DELETE FROM t",
    ] {
        for function in ["broadcast_all_sql", "broadcast_sql"] {
            let error = node.failure(&format!("SELECT shardman.{function}('{sql}')"))?;
            assert!(["42501", "42P01"].contains(&error.code().code()), "{sql}: {error:?}");
        }
        let error =
            node.failure(&format!("SELECT * FROM shardman.broadcast_query('{sql}') AS t(a text)"))?;
        assert!(["42501", "42P01"].contains(&error.code().code()), "{sql}: {error:?}");
    }
    stage.agree()?;
    Ok(())
}

#[test]
fn alter_table_gives_all_rows_the_values_of_the_clients_session() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        r#"CREATE FUNCTION backend(n int DEFAULT 0) RETURNS int STABLE LANGUAGE plpgsql
               AS 'BEGIN RETURN pg_backend_pid() + n; END';
           CREATE DOMAIN author AS text DEFAULT session_user CHECK (VALUE <> '');
           CREATE TABLE "Sh" (id int PRIMARY KEY, v int, o regclass) WITH (distributed_by = 'id', num_parts = 4);
           CREATE TABLE r (id int PRIMARY KEY, o regclass) WITH (replicated);
           INSERT INTO "Sh" SELECT i, i, 'r' FROM generate_series(1, 20) AS i;
           INSERT INTO r VALUES (1, 'r');
           SET application_name = 'it''s a \ name'; SET datestyle = 'SQL, DMY'; SET extra_float_digits = -3"#,
    )?;
    for (change, holds) in [
        (r#"ADD "A" text NOT NULL DEFAULT session_user"#, r#""A" = session_user"#),
        (r#"ADD IF NOT EXISTS "A" text DEFAULT now()"#, r#""A" = session_user"#),
        ("ADD b timestamptz DEFAULT statement_timestamp()", r#"b = (SELECT min(b) FROM "Sh")"#),
        (
            "ADD c text DEFAULT current_setting('application_name'), ADD n serial",
            "c = current_setting('application_name')",
        ),
        ("ADD d float8 DEFAULT backend() / 7.0::float8", "d = backend() / 7.0::float8"),
        (r#"ADD "E" author"#, r#""E" = session_user"#),
        ("ADD f text DEFAULT session_user || random()", "starts_with(f, session_user || '0')"),
        ("ADD g bigint DEFAULT 'r'::regclass::oid::bigint", "g = 'r'::regclass::oid::bigint"),
        ("ADD h int DEFAULT backend() / backend() REFERENCES r, ALTER h SET DEFAULT 5", "h = 1"),
        (
            "ALTER v TYPE text USING CASE v WHEN backend() * 0 THEN '' ELSE session_user || v END",
            "v = session_user || id",
        ),
    ] {
        one.run(&format!(r#"ALTER TABLE "Sh" {change}"#))?;
        let rows =
            format!(r#"WITH s AS MATERIALIZED (TABLE "Sh") SELECT count(*) FROM s WHERE {holds}"#);
        assert_eq!(one.integer(&rows)?, 20, "{change}");
    }
    assert_eq!(one.integer(r#"SELECT count(DISTINCT f) FROM "Sh""#)?, 20);
    let defaults = r#"SELECT string_agg(concat(column_name, ':', column_default), ' ' ORDER BY ordinal_position)
        FROM information_schema.columns WHERE table_name = 'Sh' AND column_name IN ('A', 'b', 'E', 'h')"#;
    for session in [&one, &two] {
        assert_eq!(session.value(defaults)?, "A:SESSION_USER b:statement_timestamp() E: h:5");
    }

    for change in [
        r#""Sh" ALTER h TYPE bigint USING backend(h)"#,
        r#""Sh" ALTER c TYPE text USING current_setting(c, true)"#,
        r#""Sh" ALTER o TYPE bigint"#,
        "r ALTER id TYPE bigint USING backend(id)",
    ] {
        let error = one.failure(&format!("ALTER TABLE {change}"))?;
        assert_eq!(error.code().code(), "0A000", "{change}: {error:?}");
    }
    one.run(r#"ALTER TABLE "Sh" DROP h"#)?;
    for change in [
        "ADD k bigint DEFAULT 'r'::regclass::oid::bigint",
        "ALTER o TYPE oid",
        "ALTER id TYPE text USING session_user || id",
    ] {
        one.run(&format!("ALTER TABLE r {change}"))?;
        assert_eq!(
            one.integer("SELECT count(*) FROM shardman.check_replicated('r')")?,
            0,
            "{change}"
        );
    }
    regress::schemas_are_equal(&[cluster.superuser(1)?, cluster.superuser(2)?])
}

#[test]
fn using_takes_tests_for_null_and_named_arguments() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE FUNCTION joined(i int, x text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT x || i';
         CREATE TABLE t (id int PRIMARY KEY, gone int, a text) WITH (distributed_by = 'id', num_parts = 4);
         ALTER TABLE t DROP gone;
         INSERT INTO t SELECT i, 'x' FROM generate_series(1, 20) AS i;
         ALTER TABLE t ADD CHECK (joined(id, '') <> '')",
    )?;
    for (change, holds) in [
        ("bool USING lower(a) IS NOT NULL", "a"),
        ("bool USING (id > 5) IS TRUE", "a = (id > 5)"),
        ("text USING joined(x => 'n', i => id + 1)", "a = 'n' || id + 1"),
        ("varchar(40) USING joined(x => session_user, i => id)", "a = session_user || id"),
    ] {
        one.run(&format!("ALTER TABLE t ALTER a TYPE {change}"))?;
        let rows = format!("WITH s AS MATERIALIZED (TABLE t) SELECT count(*) FROM s WHERE {holds}");
        assert_eq!(one.integer(&rows)?, 20, "{change}");
    }
    regress::schemas_are_equal(&[cluster.superuser(1)?, cluster.superuser(2)?])
}

#[test]
fn alter_table_leaves_to_other_nodes_only_what_is_the_same_there() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE FUNCTION signed(i int, x text DEFAULT session_user) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT x || i';
         CREATE FUNCTION listed(i int, VARIADIC x text[] DEFAULT ARRAY[session_user::text]) RETURNS text
             IMMUTABLE LANGUAGE sql AS 'SELECT x[1] || i';
         CREATE TABLE t (id int PRIMARY KEY CHECK (signed(id, '') = listed(id, '')), a text, n oid, ns oid[])
             WITH (distributed_by = 'id', num_parts = 4);
         CREATE TABLE own (id int) WITH (is_local);
         CREATE TABLE r (id int PRIMARY KEY, n oid) WITH (replicated);
         INSERT INTO t SELECT i, 'own', 'r'::regclass, ARRAY['r'::regclass] FROM generate_series(1, 20) AS i;
         INSERT INTO r VALUES (1, 'r'::regclass)",
    )?;
    let mut wrong = Vec::new();
    for change in [
        "ALTER n TYPE regclass",
        "ALTER ns TYPE regclass[]",
        "ALTER n TYPE text USING n::regclass::text",
        "ALTER n TYPE text USING n::bigint::regclass::text",
        "ALTER n TYPE text USING obj_description(n, 'pg_class')",
        "ALTER n TYPE text USING format_type(n, NULL)",
        "ALTER a TYPE bool USING to_regclass(a) IS NULL",
        "ALTER n TYPE oid USING tableoid",
        "ADD q text DEFAULT current_query()",
    ] {
        one.run("BEGIN")?;
        let outcome = one.failure(&format!("ALTER TABLE t {change}"));
        if !outcome.as_ref().is_ok_and(|error| error.code().code() == "0A000") {
            wrong.push(format!("{change}: {outcome:?}"));
        }
        one.run("ROLLBACK")?;
    }
    let number = one.value("SELECT 'r'::regclass::oid")?;
    for (using, expected) in [
        ("signed(id)", "session_user || id"),
        ("listed(id)", "session_user || id"),
        ("signed(i => id)", "session_user || id"),
        (&format!("concat({number}::regclass, id)"), "'r' || id"),
        ("to_char(to_timestamp(id), 'SS')::int::text", "id::text"),
        ("to_jsonb(format('{%s}', id)::int[]) ->> 0", "id::text"),
        ("left(id || gen_random_uuid()::text, -36)", "id::text"),
    ] {
        one.run(&format!("ALTER TABLE t ALTER a TYPE text USING {using}"))?;
        let rows =
            format!("WITH s AS MATERIALIZED (TABLE t) SELECT count(*) FROM s WHERE a = {expected}");
        if one.integer(&rows)? != 20 {
            wrong.push(using.to_owned());
        }
    }
    let encoded =
        "SET client_encoding = latin1; ALTER TABLE t ALTER a TYPE bytea USING textsend(a)";
    assert_eq!(one.failure(encoded)?.code().code(), "0A000");
    one.run("ALTER TABLE r ALTER n TYPE regclass")?;
    assert_eq!((wrong, cluster.session(2)?.value("SELECT n FROM r")?), (vec![], "r".to_owned()));
    Ok(())
}

#[test]
fn making_computed_values_equal_runs_no_action_of_a_foreign_key() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE r (id int PRIMARY KEY, u int UNIQUE, d int UNIQUE DEFERRABLE INITIALLY DEFERRED) WITH (replicated);
         CREATE TABLE copied (id int PRIMARY KEY, u int REFERENCES r (u) ON UPDATE CASCADE) WITH (replicated);
         CREATE TABLE t (id int, u int REFERENCES r (u) ON UPDATE CASCADE) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    one.run(
        "INSERT INTO r VALUES (1, 1), (2, 2); INSERT INTO copied VALUES (1, 2);
         INSERT INTO t SELECT g, 2 FROM generate_series(1, 20) AS g",
    )?;
    // Node 2 gives the referenced value to the other row.
    let port = "current_setting('port' || repeat('', u))::int";
    one.run(&format!("ALTER TABLE r ALTER u TYPE bigint USING u + {port} - {}", cluster.port(1)))?;
    let rows = "SELECT concat((SELECT array_agg(u ORDER BY id) FROM r), (SELECT u FROM copied), array_agg(DISTINCT u)) FROM t";
    assert_eq!(cluster.session(2)?.value(rows)?, "{1,2}2{2}");
    one.run("ALTER TABLE r ADD x int DEFAULT (random() < 2)::int REFERENCES copied")?;
    Ok(())
}

#[test]
fn nodes_compute_no_keys_of_their_own_for_a_replicated_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION tag(k int, salt uuid DEFAULT gen_random_uuid()) RETURNS text IMMUTABLE LANGUAGE sql
             AS 'SELECT k || salt::text';
         CREATE DOMAIN tagged AS text DEFAULT tag(1);
         CREATE TABLE r (id int PRIMARY KEY, v int) WITH (replicated); INSERT INTO r VALUES (1, 1);
         CREATE TABLE keyless (v int) WITH (replicated); INSERT INTO keyless VALUES (1);
         CREATE TABLE t (id int PRIMARY KEY, v bigint) WITH (distributed_by = 'id')",
    )?;
    let mut wrong = Vec::new();
    for change in [
        "r ALTER id TYPE text USING tag(id)",
        "r ALTER id TYPE text USING id || '/' || xmin",
        "r DROP CONSTRAINT r_pkey, ALTER v TYPE float8 USING random(), ADD PRIMARY KEY (v)",
        "keyless ADD u uuid PRIMARY KEY DEFAULT gen_random_uuid()",
        "keyless ADD x float8 DEFAULT random(), ADD y float8 GENERATED ALWAYS AS (x) STORED PRIMARY KEY",
        "t ALTER v TYPE bigint USING xmin::text::bigint",
    ] {
        one.run("BEGIN")?;
        let outcome = one.failure(&format!("ALTER TABLE {change}"));
        if !outcome.is_ok_and(|error| error.code().code() == "0A000") {
            wrong.push(change);
        }
        one.run("ROLLBACK")?;
    }
    one.run("ALTER TABLE r ADD d tagged")?;
    one.run("ALTER TABLE keyless ADD u uuid DEFAULT gen_random_uuid(), ADD PRIMARY KEY (v)")?;
    let rows = "SELECT string_agg(concat(r, keyless), ' ') FROM r, keyless";
    assert_eq!((wrong, cluster.session(2)?.value(rows)?), (vec![], one.value(rows)?));
    Ok(())
}

#[test]
fn a_cast_that_a_function_looks_up_comes_along() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    for (name, target) in [("a", "json"), ("b", "text"), ("c", "json")] {
        one.run(&format!(
            "CREATE TYPE {name} AS ENUM ('x'); CREATE FUNCTION seven({name}) RETURNS {target} IMMUTABLE RETURN '7'::{target};
             CREATE CAST ({name} AS {target}) WITH FUNCTION seven({name})"
        ))?;
    }
    one.run(
        "CREATE TABLE t (id int, a a CHECK (to_json(a)::text = '7'), b b, c c[]) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO t SELECT generate_series(1, 10), 'x', 'x', '{x}'",
    )?;
    one.run("ALTER TABLE t ADD CHECK (b || ''::text = '7')")?;
    one.run("ALTER TABLE t ALTER c TYPE jsonb USING to_jsonb(ROW(c))")?;
    assert_eq!(two.value("SELECT string_agg(DISTINCT c ->> 'f1', ' ') FROM t")?, "[7]");
    Ok(())
}

#[test]
fn the_last_command_about_a_storage_parameter_counts() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    let options = "SELECT DISTINCT coalesce(reloptions, '{}') FROM pg_partition_tree('t') JOIN pg_class ON oid = relid WHERE isleaf";
    for (commands, expected) in [
        ("RESET (fillfactor), SET (fillfactor = 70)", "{fillfactor=70}"),
        ("SET (fillfactor = 60), SET (fillfactor = 50)", "{fillfactor=50}"),
        ("SET (fillfactor = 80), RESET (fillfactor)", "{}"),
    ] {
        session.run(&format!("ALTER TABLE t {commands}"))?;
        assert_eq!(session.value(options)?, expected, "{commands}");
    }
    Ok(())
}
