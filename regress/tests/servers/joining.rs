//! Which servers may join, and what a newcomer receives.

use anyhow::ensure;
use regress::{Failpoint, ORDINARY_ROLE, Shape, TestCluster};

use crate::one_node_data::warnings;
use crate::operations::witness::plain_server;
use crate::privileges::administer;
use crate::waiting::{behind, until};

fn standalone(config: &[&str]) -> anyhow::Result<TestCluster> {
    TestCluster::untouched(&Shape { nodes: 1, is_plain: true, config })
}

const PRELOADED: &str = "shared_preload_libraries=shardman";
const END_WRITER_LOCKS: &str =
    "SELECT pg_terminate_backend(pid, 30000) FROM pg_locks WHERE objsubid = 21332";

#[test]
fn the_extension_must_be_preloaded_and_in_its_database() -> anyhow::Result<()> {
    let server = standalone(&[])?;
    let error = server.session(1)?.failure("CREATE EXTENSION shardman")?;
    assert_eq!(error.code().code(), "55000", "{error:?}");
    assert!(error.message().contains("shared_preload_libraries"), "{error:?}");
    assert!(error.hint().is_some_and(|hint| hint.contains("postgresql.conf")), "{error:?}");

    let server = standalone(&[PRELOADED, "shardman.database=other"])?;
    let error = server.session(1)?.failure("CREATE EXTENSION shardman")?;
    assert_eq!(error.code().code(), "55000", "{error:?}");
    assert!(error.message().contains("\"other\""), "{error:?}");
    Ok(())
}

#[test]
fn a_server_that_does_not_fit_is_refused_with_the_reason() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let member = cluster.superuser(1)?;
    let refusal = |server: &TestCluster| {
        let connstr = server.superuser_connstr(1);
        member.failure(&format!("SELECT shardman.add_node('{connstr}')"))
    };

    let without_extension = standalone(&[PRELOADED, "max_prepared_transactions=10"])?;
    let error = refusal(&without_extension)?;
    assert_eq!(error.code().code(), "55000", "{error:?}");
    assert!(error.hint().is_some_and(|hint| hint.contains("CREATE EXTENSION")), "{error:?}");

    let cannot_prepare = standalone(&[PRELOADED, "max_prepared_transactions=0"])?;
    let session = cannot_prepare.session(1)?;
    session.run("CREATE EXTENSION shardman")?;
    let error = refusal(&cannot_prepare)?;
    assert_eq!(error.code().code(), "55000", "{error:?}");
    assert!(
        error.detail().is_some_and(|d| d.contains("ax_prepared_transactions is 0")),
        "{error:?}"
    );
    let own = cannot_prepare.connstr(1);
    let error = session.failure(&format!("SELECT shardman.create_cluster('{own}')"))?;
    assert_eq!(error.code().code(), "55000", "{error:?}");

    // An extension of another version, as after an update of one server only.
    let other_version = standalone(&[PRELOADED, "max_prepared_transactions=10"])?;
    let session = other_version.session(1)?;
    session.run("CREATE EXTENSION shardman; UPDATE pg_extension SET extversion = '0.0.1' WHERE extname = 'shardman'")?;
    let error = refusal(&other_version)?;
    assert_eq!(error.code().code(), "55000", "{error:?}");
    assert!(
        error
            .detail()
            .is_some_and(|d| d.contains("0.0.1") && d.contains(env!("CARGO_PKG_VERSION"))),
        "{error:?}"
    );

    // A server of another cluster, and one that nobody answers at.
    let other_cluster = TestCluster::up(1)?;
    let error = refusal(&other_cluster)?;
    assert_eq!(error.code().code(), "55000", "{error:?}");
    assert!(error.detail().is_some_and(|d| d.contains("member of cluster")), "{error:?}");
    let error =
        member.failure("SELECT shardman.add_node('host=127.0.0.1 port=1 user=postgres')")?;
    assert_eq!(error.code().code(), "08001", "{error:?}");

    // None of the attempts left a trace.
    assert_eq!(member.integer("SELECT count(*) FROM shardman.nodes")?, 1);
    Ok(())
}

#[test]
fn a_newcomer_receives_every_sharded_table_and_serves_it() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let make_owner = "CREATE ROLE owner; GRANT CREATE ON SCHEMA public TO owner";
    for node in 1..=2 {
        cluster.superuser(node)?.run(make_owner)?;
    }
    let first = cluster.superuser(1)?;
    first.run(
        r#"SET ROLE owner;
           CREATE TABLE root (id integer PRIMARY KEY, note text DEFAULT 'none') WITH (distributed_by = 'id', num_parts = 4, fillfactor = 80);
           CREATE TABLE "With ""quotes""" ("K" integer, v text CHECK (v <> ''), UNIQUE ("K", v)) WITH (distributed_by = '"K"', colocate_with = 'root');
           CREATE INDEX ON root (note);
           CREATE TABLE gone (id integer) WITH (distributed_by = 'id');
           INSERT INTO root SELECT generate_series(1, 100);
           INSERT INTO "With ""quotes""" SELECT i, 'v' || i FROM generate_series(1, 100) AS i;
           DROP TABLE gone;
           RESET ROLE"#,
    )?;

    // Something is in the way there: joining stops, names the reason, and goes on
    // when it is called again.
    let server = standalone(&[PRELOADED, "max_prepared_transactions=10"])?;
    let newcomer = server.session(1)?;
    newcomer.run("CREATE EXTENSION shardman; CREATE TABLE root ()")?;
    let address = server.connstr(1);
    let add = format!("SELECT shardman.add_node('{address}', rebalance => true)");
    let error = first.failure(&add)?;
    assert_eq!(error.code().code(), "42P07", "{error:?}");
    assert!(error.message().contains("\"public\".\"root\""), "{error:?}");
    newcomer.run("DROP TABLE root")?;
    assert_eq!(first.integer(&add)?, 3);
    let again = first.failure(&format!("SELECT shardman.add_node('{address}')"))?;
    assert_eq!(again.code().code(), "42710", "{again:?}");

    assert_eq!(newcomer.integer("SELECT shardman.my_id()")?, 3);
    // It was asked to take its share.
    let job = "SELECT max(id) FROM shardman.cmd_log WHERE cmd_type = 'rebalance'";
    regress::jobs::succeeded(&cluster, first.integer(job)?)?;
    let share = "SELECT count(*) FROM shardman.parts WHERE rel = 'root'::regclass AND node_id = 3";
    assert_eq!(newcomer.integer(share)?, 1);
    let owner = server.session(1)?;
    owner.run("SET ROLE owner")?;
    assert_eq!(owner.integer("SELECT sum(id) FROM root")?, 5050);
    let joined =
        r#"SELECT count(*) FROM root JOIN "With ""quotes""" ON id = "K" WHERE v = 'v' || id"#;
    assert_eq!(owner.integer(joined)?, 100);
    for table in ["root", r#""With ""quotes""""#] {
        let describe = format!(
            "SELECT shardman.describe_table('{table}'::regclass)::text || relowner::regrole
             FROM pg_class WHERE oid = '{table}'::regclass"
        );
        assert_eq!(newcomer.value(&describe)?, first.value(&describe)?);
    }
    let map = "SELECT string_agg(format('%s %s %s', rel, pnum, node_id), ',' ORDER BY rel::text, pnum) FROM shardman.parts";
    assert_eq!(newcomer.value(map)?, first.value(map)?);

    // New tables are spread over all three, and ids go on from where they were.
    server
        .session_as(ORDINARY_ROLE, 1)?
        .run("CREATE TABLE later (id integer) WITH (distributed_by = 'id', num_parts = 6)")?;
    for node in [&first, &cluster.session(2)?, &newcomer] {
        let held = "SELECT count(*) FROM shardman.parts WHERE rel = 'later'::regclass AND node_id = shardman.my_id()";
        assert_eq!(node.integer(held)?, 2);
    }
    owner.run("UPDATE root SET note = 'seen' WHERE id <= 10")?;
    assert_eq!(first.integer("SELECT count(*) FROM root WHERE note = 'seen'")?, 10);
    Ok(())
}

#[test]
fn the_password_for_a_newcomer_is_shown_to_nobody() -> anyhow::Result<()> {
    let config = &["log_statement=all", "log_min_duration_statement=0"];
    let cluster = TestCluster::start(&Shape { nodes: 1, is_plain: false, config })?;
    let one = cluster.superuser(1)?;
    // A server that is not there: the statement fails, and is logged with its error.
    one.failure("SELECT shardman.add_node('host=127.0.0.1 port=1 user=u password=open_sesame')")?;
    one.failure("SELECT shardman.add_node('postgresql://u:open_sesame@127.0.0.1:1/d')")?;
    // Nor if nothing but the function itself tells what the statement is about.
    one.run("SET log_statement = 'none'; SET log_min_duration_statement = -1; SET search_path = shardman")?;
    one.failure("SELECT add_node('host=127.0.0.1 port=1 user=u password=open_sesame')")?;
    one.failure("JOIN CLUSTER ON 'host=127.0.0.1 port=1 user=u password=open_sesame'")?;
    one.failure(
        "SELECT execute($$JOIN CLUSTER ON 'host=127.0.0.1 port=1 password=open_sesame'$$)",
    )?;
    let log = std::fs::read_to_string(cluster.dir().join("node1.log"))?;
    ensure!(log.contains("port=1 user=u password=***"), "the log has no statement:\n{log}");
    ensure!(!log.contains("open_sesame"), "the log has the password:\n{log}");
    Ok(())
}

#[test]
fn a_newcomer_gets_what_an_ordinary_role_has_made() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "CREATE TABLE account (id int PRIMARY KEY, email text UNIQUE) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO account VALUES (1, 'ann');
         SET shardman.broadcast_ddl = on;
         CREATE TABLE own (id int) WITH (is_local);
         CREATE SEQUENCE own_id_seq;
         ALTER SEQUENCE own_id_seq OWNED BY own.id",
    )?;
    cluster.dev(&["add"])?;
    let newcomer = cluster.session(3)?;
    for id in 2..=5 {
        let error = newcomer.failure(&format!("INSERT INTO account VALUES ({id}, 'ann')"))?;
        assert_eq!(error.code().code(), "23505", "{error:?}");
    }
    assert_eq!(newcomer.value("SELECT pg_get_serial_sequence('own', 'id')")?, "public.own_id_seq");
    Ok(())
}

#[test]
fn a_newcomer_gets_what_the_function_of_an_index_uses_before_the_index() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    administer(&cluster, "CREATE EXTENSION unaccent")?;
    cluster.session(1)?.run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION bare(text) RETURNS text LANGUAGE sql IMMUTABLE AS $$SELECT public.unaccent('public.unaccent', $1)$$;
         CREATE OPERATOR ! (rightarg = text, function = bare);
         CREATE DOMAIN word AS text CHECK (VALUE <> '');
         CREATE TYPE named AS (name word);
         CREATE TEXT SEARCH CONFIGURATION words (COPY = simple);
         CREATE FUNCTION folded(text) RETURNS text LANGUAGE sql IMMUTABLE
             AS $$SELECT plainto_tsquery('public.words', OPERATOR(public.!) (ROW($1)::public.named).name)::text$$;
         CREATE TABLE hotel (id int PRIMARY KEY, name text) WITH (replicated);
         CREATE INDEX ON hotel (folded(name));
         INSERT INTO hotel VALUES (1, 'Hôtel');
         CREATE FUNCTION first() RETURNS text LANGUAGE sql RETURN (SELECT min(folded(name)) FROM hotel)",
    )?;
    cluster.dev(&["add"])?;
    assert_eq!(cluster.session(3)?.value("SELECT first()")?, "'hotel'");
    Ok(())
}

#[test]
fn a_newcomer_gets_the_rows_of_logs_and_whole_definitions() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    cluster
        .superuser(1)?
        .run("SELECT shardman.add_log('busy'); SELECT shardman.add_log('quiet')")?;
    cluster.superuser(1)?.run("ALTER ROLE app IN DATABASE postgres SET work_mem = '5MB'")?;
    for statement in [
        "CREATE TYPE mood AS ENUM ('a')",
        "CREATE TABLE written (id int PRIMARY KEY, mood mood) WITH (replicated, log = 'busy')",
        "INSERT INTO written VALUES (1, 'a')",
        "ALTER TYPE mood RENAME VALUE 'a' TO 'b'",
        "CREATE TABLE filled (id int PRIMARY KEY); INSERT INTO filled VALUES (7)",
        "SELECT shardman.replicate_table('quiet', 'filled')",
        "CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY LIST (id) WITH (replicated)",
        "CREATE TABLE part PARTITION OF parted DEFAULT; INSERT INTO parted VALUES (1)",
        "ALTER TABLE parted ADD CONSTRAINT large CHECK (id > 3) NOT VALID",
        "SET shardman.broadcast_ddl = on",
        "CREATE VIEW shown AS TABLE filled; GRANT SELECT (id) ON shown TO PUBLIC",
        "CREATE TABLE own (id int GENERATED ALWAYS AS IDENTITY (START 50)) WITH (is_local)",
        "CREATE RULE keep AS ON DELETE TO own DO INSTEAD NOTHING",
    ] {
        one.run(statement)?;
    }
    cluster.dev(&["add"])?;
    one.run("INSERT INTO written VALUES (2, 'b')")?;
    let newcomer = cluster.session(3)?;
    newcomer.run("INSERT INTO own DEFAULT VALUES; DELETE FROM own")?;
    for (query, wanted) in [
        ("SELECT string_agg(w::text, ' ' ORDER BY id) FROM written AS w", "(1,b) (2,b)"),
        ("TABLE filled", "7"),
        ("SELECT bool_or(convalidated) FROM pg_constraint WHERE conname = 'large'", "f"),
        ("SELECT has_column_privilege('public', 'shown', 'id', 'SELECT')", "t"),
        ("TABLE own", "50"),
        ("SHOW work_mem", "5MB"),
    ] {
        assert_eq!(newcomer.value(query)?, wanted, "{query}");
    }
    Ok(())
}

#[test]
fn a_node_that_has_failed_to_join_neither_answers_nor_joins_with_an_old_schema()
-> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "CREATE DOMAIN amount AS int;
         CREATE TABLE r (id int PRIMARY KEY, amounts amount[]) WITH (replicated);
         CREATE INDEX ON r ((amounts[1]::int::amount > 0));
         INSERT INTO r VALUES (1, '{-1}');
         ALTER DOMAIN amount ADD CHECK (VALUE > 0) NOT VALID",
    )?;
    let failure = cluster.dev(&["add"]).expect_err("the new node cannot index the row");
    assert!(format!("{failure:#}").contains("23514"), "{failure:#}");
    let error = cluster.session(3)?.failure("SELECT count(*) FROM r")?;
    assert_eq!(error.code().code(), "57P03", "{error:?}");

    cluster.session(1)?.run("UPDATE r SET amounts = '{1}'; ALTER TABLE r ADD CHECK (id < 100)")?;
    let admin = cluster.superuser(1)?;
    let add = format!("SELECT shardman.add_node('{}')", cluster.superuser_connstr(3));
    let error = admin.failure(&add)?;
    assert_eq!(error.message(), "node 3 has missed a schema change since it began to join");
    assert!(error.hint().is_some_and(|hint| hint.contains("shardman.rm_node(3)")), "{error:?}");

    assert_eq!(admin.value("SELECT shardman.wait_cmd(shardman.rm_node(3))")?, "success");
    let (removed, leave) =
        (cluster.superuser(3)?, "SELECT shardman.leave_cluster(drop_tables => true)");
    removed.run("CREATE TABLE audit (old r)")?;
    assert_eq!(removed.failure(leave)?.code().code(), "2BP01");
    removed.run("DROP TABLE audit")?;
    removed.run(leave)?;
    admin.run(&add)?;
    let three = cluster.session(3)?;
    assert_eq!(three.value("SELECT amounts::text FROM r")?, "{1}");
    assert_eq!(three.failure("INSERT INTO r VALUES (100)")?.code().code(), "23514");
    Ok(())
}

#[test]
fn rights_keep_their_grantors_on_a_newcomer_and_in_a_table_rebuilt() -> anyhow::Result<()> {
    const RIGHTS: &str = r#"SELECT string_agg(concat(name, ' ', acl), E'\n' ORDER BY name) FROM (
        SELECT relname::text, relacl FROM pg_class WHERE relnamespace = '"S"'::regnamespace AND relkind <> ALL ('{i,I}')
        UNION ALL SELECT attrelid::regclass || attname, attacl FROM pg_attribute WHERE attname = 'it''s' AND attacl IS NOT NULL
        UNION ALL SELECT proname, proacl FROM pg_proc WHERE pronamespace = '"S"'::regnamespace
        UNION ALL SELECT typname, typacl FROM pg_type WHERE typname = 'mood'
        UNION ALL SELECT nspname, nspacl FROM pg_namespace WHERE nspname = 'S') AS o(name, acl)"#;
    const PASSED_ON: [&str; 6] = [
        r#"SELECT ON "S".sharded, "S".copied, "S".own, "S".shown"#,
        r#"UPDATE ("it's") ON "S".sharded, "S".copied, "S".own, "S".shown"#,
        r#"USAGE ON SEQUENCE "S".numbers, "S".sharded_id_seq"#,
        r#"EXECUTE ON FUNCTION "S".f("S".mood)"#,
        r#"USAGE ON TYPE "S".mood"#,
        r#"USAGE ON SCHEMA "S""#,
    ];
    let cluster = TestCluster::up(2)?;
    cluster.superuser(1)?.run(
        r#"CREATE ROLE lender LOGIN IN ROLE global; CREATE ROLE "the ""Guest's" IN ROLE global"#,
    )?;
    let one = cluster.session(1)?;
    one.run("SET shardman.broadcast_ddl = on")?;
    for statement in [
        r#"CREATE SCHEMA "S""#,
        r#"CREATE TABLE "S".sharded (id serial PRIMARY KEY, "it's" int) WITH (distributed_by = 'id', num_parts = 2)"#,
        r#"CREATE TABLE "S".copied (id int PRIMARY KEY, "it's" int) WITH (replicated)"#,
        r#"CREATE TABLE "S".own (id int PRIMARY KEY, "it's" int) WITH (is_local)"#,
        r#"ALTER TABLE "S".copied CLUSTER ON copied_pkey; ALTER TABLE "S".own CLUSTER ON own_pkey"#,
        r#"CREATE VIEW "S".shown AS TABLE "S".copied"#,
        r#"CREATE SEQUENCE "S".numbers"#,
        r#"CREATE TYPE "S".mood AS ENUM ('a')"#,
        r#"CREATE FUNCTION "S".f("S".mood) RETURNS int LANGUAGE sql AS 'SELECT 1'"#,
    ] {
        one.run(statement)?;
    }
    let admin = cluster.superuser(1)?;
    admin.run("SET shardman.broadcast_ddl = on; SET ROLE lender")?;
    for right in PASSED_ON {
        one.run(&format!("GRANT {right} TO lender WITH GRANT OPTION"))?;
    }
    for right in PASSED_ON {
        admin.run(&format!(r#"GRANT {right} TO "the ""Guest's", PUBLIC"#))?;
    }
    let before = one.value(RIGHTS)?;
    assert!(before.contains("=r/lender"), "{before}");

    cluster.dev(&["add"])?;
    let newcomer = cluster.session(3)?;
    assert_eq!(newcomer.value(RIGHTS)?, before);
    assert_eq!(newcomer.integer("SELECT count(*) FROM pg_index WHERE indisclustered")?, 2);

    one.run("RESET shardman.broadcast_ddl")?;
    one.run(r#"SELECT shardman.redistribute_table('"S".sharded', num_parts => 3)"#)?;
    for node in 1..=3 {
        assert_eq!(cluster.session(node)?.value(RIGHTS)?, before, "node {node}");
    }
    one.run(r#"REVOKE SELECT ON "S".sharded FROM lender CASCADE"#)?;
    let may_read = r#"SELECT has_table_privilege('the "Guest''s', '"S".sharded', 'SELECT')"#;
    assert_eq!(newcomer.value(may_read)?, "f");
    Ok(())
}

#[test]
fn a_grantor_is_not_left_to_the_order_of_roles_on_each_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (admin, one) = (cluster.superuser(1)?, cluster.session(1)?);
    let user = one.value("SELECT current_user")?;
    admin.run(&format!(
        "CREATE ROLE keeper IN ROLE global; CREATE ROLE zb IN ROLE global; CREATE ROLE za IN ROLE global;
         CREATE ROLE guest IN ROLE global; GRANT zb, za TO {user};
         SET shardman.broadcast_ddl = on;
         CREATE SCHEMA s AUTHORIZATION keeper;
         CREATE TABLE s.t (id int PRIMARY KEY, v int) WITH (distributed_by = 'id');
         CREATE FUNCTION s.f() RETURNS int LANGUAGE sql AS 'SELECT 1';
         GRANT SELECT, UPDATE (v), DELETE ON s.t TO zb, za WITH GRANT OPTION;
         GRANT INSERT ON s.t TO za WITH GRANT OPTION;
         GRANT DELETE ON s.t TO {user} WITH GRANT OPTION;
         GRANT USAGE ON SCHEMA s TO zb, za WITH GRANT OPTION;
         GRANT EXECUTE ON FUNCTION s.f TO zb, za WITH GRANT OPTION"
    ))?;
    one.run("SET shardman.broadcast_ddl = on")?;
    for statement in [
        "GRANT SELECT ON s.t TO guest",
        "GRANT UPDATE (v) ON s.t TO guest",
        "GRANT ALL ON s.t TO guest",
        "GRANT SELECT ON ALL TABLES IN SCHEMA s TO guest",
        "REVOKE SELECT ON s.t FROM guest",
        "GRANT USAGE ON SCHEMA s TO guest",
        "GRANT EXECUTE ON FUNCTION s.f TO guest",
        "SELECT shardman.broadcast_all_sql('GRANT EXECUTE ON FUNCTION s.f TO guest')",
    ] {
        let error = one.failure(statement)?;
        assert_eq!(error.code().code(), "0A000", "{statement}: {error:?}");
        assert!(error.hint().is_some_and(|hint| hint.contains("SET ROLE")), "{error:?}");
    }
    one.run("GRANT INSERT ON s.t TO guest; GRANT DELETE ON s.t TO guest")?;
    one.run("SET ROLE zb; GRANT SELECT ON s.t TO guest")?;
    let grantors = "SELECT string_agg(grantor::regrole::text, ' ' ORDER BY privilege_type)
        FROM pg_class, aclexplode(relacl) WHERE oid = 's.t'::regclass AND grantee = 'guest'::regrole";
    assert_eq!(cluster.session(2)?.value(grantors)?, format!("{user} za zb"));
    Ok(())
}

#[test]
fn a_newcomer_gets_the_rights_on_what_comes_with_the_server() -> anyhow::Result<()> {
    const RIGHTS: &str = "SELECT concat_ws(' ',
        has_function_privilege('pg_sleep_for(interval)', 'EXECUTE'),
        has_function_privilege('shardman.advisory_lock(int, int)', 'EXECUTE'),
        has_language_privilege('plpgsql', 'USAGE'),
        has_table_privilege('pg_stat_activity', 'SELECT'),
        has_table_privilege('information_schema.routines', 'SELECT'),
        has_type_privilege('money', 'USAGE'),
        has_database_privilege(current_database(), 'TEMP'),
        has_parameter_privilege('log_statement', 'SET'),
        has_column_privilege('pg_authid', 'rolname', 'SELECT'),
        has_function_privilege('pg_reload_conf()', 'EXECUTE WITH GRANT OPTION'),
        has_schema_privilege('guest', 'public', 'CREATE'),
        has_function_privilege('pg_sleep_until(timestamptz)', 'EXECUTE'))";
    let cluster = TestCluster::up(2)?;
    let (admin, one) = (cluster.superuser(1)?, cluster.session(1)?);
    let (user, database) =
        (one.value("SELECT current_user")?, one.value("SELECT current_database()")?);
    admin.run(&format!(
        "CREATE ROLE guest IN ROLE global;
         SET shardman.broadcast_ddl = on; CREATE SCHEMA s AUTHORIZATION {user}"
    ))?;
    one.run(
        "CREATE TABLE s.t (id int PRIMARY KEY) WITH (distributed_by = 'id'); GRANT SELECT ON s.t TO guest;
         CREATE TABLE s.r (id int PRIMARY KEY) WITH (replicated); INSERT INTO s.r VALUES (1)",
    )?;
    for node in 1..=2 {
        cluster.superuser(node)?.run(&format!(
            "REVOKE EXECUTE ON FUNCTION pg_sleep_for, shardman.advisory_lock(int, int) FROM PUBLIC;
             REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC;
             REVOKE SELECT ON pg_stat_activity, information_schema.routines FROM PUBLIC;
             REVOKE USAGE ON TYPE money FROM PUBLIC;
             REVOKE TEMP, CONNECT ON DATABASE {database} FROM PUBLIC, {user};
             GRANT CONNECT ON DATABASE {database} TO {user};
             GRANT SET ON PARAMETER log_statement TO {user};
             GRANT SELECT (rolname) ON pg_authid TO {user};
             GRANT EXECUTE ON FUNCTION pg_reload_conf TO {user} WITH GRANT OPTION;
             GRANT CREATE ON SCHEMA public TO guest"
        ))?;
    }
    cluster.superuser(1)?.run("REVOKE EXECUTE ON FUNCTION pg_sleep_until FROM PUBLIC")?;
    let common = cluster.session(2)?.value(RIGHTS)?;
    assert_eq!(common, "f f f f f f f t t t t t");

    cluster.dev(&["add"])?;
    let newcomer = cluster.session(3)?;
    assert_eq!(newcomer.value(RIGHTS)?, common);
    one.run("INSERT INTO s.r VALUES (2)")?;
    assert_eq!(newcomer.integer("SELECT count(*) FROM s.r")?, 2);
    Ok(())
}

#[test]
fn comments_on_parts_of_types_come_along() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        r#"CREATE DOMAIN "D" AS int CONSTRAINT "it's" CHECK (VALUE > 0); CREATE TYPE pair AS ("A" "D", b int);
           COMMENT ON CONSTRAINT "it's" ON DOMAIN "D" IS 'said 1'; COMMENT ON COLUMN pair."A" IS 'said 2';
           CREATE TABLE t (id int, p pair) WITH (distributed_by = 'id')"#,
    )?;
    let said = "SELECT count(*) FROM pg_description WHERE description LIKE 'said _'";
    assert_eq!(cluster.session(2)?.integer(said)?, 2);
    Ok(())
}

#[test]
fn a_newcomer_that_lacks_a_tablespace_is_told_what_to_make() -> anyhow::Result<()> {
    const MAKE: [&str; 2] =
        ["SET allow_in_place_tablespaces = on", "CREATE TABLESPACE ts LOCATION ''"];
    const GRANT: &str = "GRANT CREATE ON TABLESPACE ts TO owner";
    let cluster = TestCluster::up(1)?;
    let member = cluster.superuser(1)?;
    member.run("CREATE ROLE owner; GRANT CREATE ON SCHEMA public TO owner")?;
    MAKE.iter().chain([&GRANT]).try_for_each(|sql| member.run(sql))?;
    member.run(
        "SET ROLE owner; CREATE TABLE t (id int) WITH (distributed_by = 'id') TABLESPACE ts; RESET ROLE",
    )?;
    let server = standalone(&[PRELOADED, "max_prepared_transactions=10"])?;
    let newcomer = server.session(1)?;
    newcomer.run("CREATE EXTENSION shardman")?;
    let add = format!("SELECT shardman.add_node('{}')", server.connstr(1));
    for (code, remedy) in [("42704", MAKE.as_slice()), ("42501", &[GRANT])] {
        let error = member.failure(&add)?;
        assert_eq!(error.code().code(), code, "{error:?}");
        assert!(error.hint().is_some_and(|hint| hint.contains("tablespaces")), "{error:?}");
        remedy.iter().try_for_each(|sql| newcomer.run(sql))?;
    }
    assert_eq!(member.integer(&add)?, 2);
    Ok(())
}

#[test]
fn a_newcomer_gets_what_objects_have_beside_their_parents() -> anyhow::Result<()> {
    const SHOWN: &str = "SELECT concat_ws(' ', conrelid::regclass, pg_get_constraintdef(oid)) FROM pg_constraint
            WHERE connamespace = 'public'::regnamespace AND contype <> 'n'
        UNION ALL SELECT concat_ws(' ', table_name, column_name, column_default, is_nullable) FROM information_schema.columns
            WHERE table_schema = 'public'
        UNION ALL SELECT concat_ws(' ', typname, typdefault) FROM pg_type WHERE typname = 'without_default'
        UNION ALL SELECT concat_ws(' ', nspname, nspowner::regrole) FROM pg_namespace WHERE nspname IN ('public', 'shardman_app')
        ORDER BY 1";
    let (cluster, newcomer) = (TestCluster::up(2)?, plain_server()?);
    let (admin, new) = (cluster.superuser(1)?, newcomer.superuser(1)?);
    admin.run(
        "SET shardman.broadcast_ddl = on;
         CREATE ROLE \"Owner\"; ALTER SCHEMA public OWNER TO \"Owner\"; CREATE SCHEMA shardman_app;
         CREATE TABLE p (a int UNIQUE CHECK (a > 0), b int DEFAULT 1, c int) PARTITION BY RANGE (a) WITH (is_local);
         CREATE TABLE p1 PARTITION OF p (CHECK (b > 0), PRIMARY KEY (b), c NOT NULL DEFAULT 2) FOR VALUES FROM (0) TO (9);
         ALTER TABLE p1 ALTER b DROP DEFAULT;
         CREATE TABLE unchecked (a int) WITH (is_local); ALTER TABLE unchecked ADD CHECK (a > 0) NOT VALID;
         CREATE DOMAIN with_default int DEFAULT 3; CREATE DOMAIN without_default with_default;
         ALTER DOMAIN without_default DROP DEFAULT;
         RESET shardman.broadcast_ddl",
    )?;
    new.run("CREATE PROCEDURE stale() LANGUAGE sql AS ''")?;
    admin.run(&format!("SELECT shardman.add_node('{}')", newcomer.connstr(1)))?;
    assert_eq!(new.rows(SHOWN)?, admin.rows(SHOWN)?);
    assert_eq!(warnings(&cluster, "the new node keeps objects")?, 1);
    Ok(())
}

#[test]
fn a_newcomer_gets_the_only_object_of_schema_public() -> anyhow::Result<()> {
    for (object, column) in [
        ("COLLATION x FROM \"C\"", "text COLLATE x"),
        ("OPERATOR === (function = int4eq, leftarg = int, rightarg = int)", "int CHECK (v === 1)"),
        ("TEXT SEARCH CONFIGURATION x (copy = simple)", "tsvector DEFAULT to_tsvector('x', 'a')"),
        ("TEXT SEARCH DICTIONARY x (template = simple)", "text[] DEFAULT ts_lexize('x', 'a')"),
    ] {
        let cluster = TestCluster::up(1)?;
        cluster.session(1)?.run(&format!(
            "CREATE {object}; CREATE SCHEMA s;
             CREATE TABLE s.t (id int, v {column}) WITH (distributed_by = 'id', num_parts = 1)"
        ))?;
        cluster.dev(&["add"])?;
        let insert = "INSERT INTO s.t VALUES (7) RETURNING id";
        assert_eq!(cluster.superuser(2)?.integer(insert)?, 7, "{object}");
    }
    Ok(())
}

/// Leaves a prepared transaction that has locked `r` as a writer does, but only on its own node.
const PREPARE_WRITER: &str =
    "BEGIN; PREPARE never_run AS INSERT INTO r VALUES (0); PREPARE TRANSACTION 'writer'";

#[test]
fn a_join_that_has_lost_its_writer_locks_does_not_activate_the_node() -> anyhow::Result<()> {
    let (cluster, server) = (TestCluster::up(2)?, plain_server()?);
    let (home, two) = (cluster.superuser(1)?, cluster.superuser(2)?);
    home.run("CREATE TABLE r (id int PRIMARY KEY) WITH (replicated)")?;
    home.run("SELECT shardman.add_log('l')")?;
    home.run("CREATE TABLE logged (id int PRIMARY KEY) WITH (replicated, log = 'l')")?;
    // The last round waits for this transaction.
    two.run(PREPARE_WRITER)?;
    let add = format!("SELECT shardman.add_node('{}')", server.superuser_connstr(1));
    std::thread::scope(|scope| {
        let joining = scope.spawn(|| cluster.superuser(2)?.failure(&add));
        until(&two, "count(*) = 1 FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted")?;
        home.run(END_WRITER_LOCKS)?;
        two.run("COMMIT PREPARED 'writer'")?;
        joining.join().expect("no panic")
    })?;
    assert_eq!(two.value("SELECT state FROM shardman.nodes WHERE id = 3")?, "joining");
    let read = "SET shardman.consistency_model = optimistic; TABLE logged";
    assert!(server.superuser(1)?.failure(read)?.message().contains("not finished joining"));
    home.run("INSERT INTO r VALUES (1)")?;
    two.run(&add)?;
    assert_eq!(server.session(1)?.integer("TABLE r")?, 1);
    Ok(())
}

#[test]
fn a_returning_node_that_has_lost_its_writer_locks_misses_no_write() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let home = cluster.superuser(1)?;
    home.run("CREATE TABLE r (id int PRIMARY KEY) WITH (replicated)")?;
    // The node will wait for this transaction after it has got the home's rows.
    cluster.superuser(3)?.run(PREPARE_WRITER)?;
    cluster.on_node("stop", 3)?;
    until(&home, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    cluster.on_node("start", 3)?;
    let returning = cluster.superuser(3)?;
    until(
        &returning,
        "count(*) = 1 FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted",
    )?;
    home.run(END_WRITER_LOCKS)?;
    home.run("INSERT INTO r VALUES (1)")?;
    returning.run("COMMIT PREPARED 'writer'")?;
    until(&returning, "count(*) >= 0 FROM r")?;
    assert_eq!(returning.integer("SELECT count(*) FROM r")?, 1);
    Ok(())
}

#[test]
fn a_write_just_before_an_activation_prevents_it() -> anyhow::Result<()> {
    let (cluster, server) = (TestCluster::up(3)?, plain_server()?);
    let home = cluster.superuser(1)?;
    home.run("CREATE TABLE r (id int PRIMARY KEY) WITH (replicated)")?;
    let write_at = |activation: Failpoint, node: u16| {
        let _paused = activation.reached()?;
        home.run(END_WRITER_LOCKS)?;
        cluster.superuser(node)?.run(&format!("INSERT INTO r VALUES ({node})"))
    };

    cluster.on_node("stop", 3)?;
    until(&home, "state = 'down' FROM shardman.nodes WHERE id = 3")?;
    let activation = Failpoint::arm(&cluster, "activation")?;
    cluster.on_node("start", 3)?;
    write_at(activation, 2)?;
    let returned = cluster.superuser(3)?;
    until(&returned, "count(*) >= 0 FROM r")?;
    assert_eq!(returned.integer("SELECT count(*) FROM r")?, 1);

    let add = format!("SELECT shardman.add_node('{}')", server.superuser_connstr(1));
    let activation = Failpoint::arm(&cluster, "activation")?;
    std::thread::scope(|scope| {
        let joining = scope.spawn(|| cluster.superuser(2)?.failure(&add));
        write_at(activation, 1)?;
        joining.join().expect("no panic")
    })?;
    assert_eq!(home.value("SELECT state FROM shardman.nodes WHERE id = 4")?, "joining");
    home.run(&add)?;
    assert_eq!(server.session(1)?.integer("SELECT count(*) FROM r")?, 2);
    Ok(())
}

#[test]
fn a_key_changes_to_an_equal_value_during_a_join() -> anyhow::Result<()> {
    let (cluster, server) = (TestCluster::up(1)?, plain_server()?);
    let writer = cluster.session(1)?;
    writer.run(
        "CREATE TABLE r (id numeric PRIMARY KEY) WITH (replicated); INSERT INTO r VALUES (1.0)",
    )?;
    writer.run("BEGIN; UPDATE r SET id = 1.00")?;
    let add = format!("SELECT shardman.add_node('{}')", server.superuser_connstr(1));
    behind(&cluster.superuser(1)?, (&writer, "COMMIT"), (cluster.superuser(1)?, &add))?.1?;
    assert_eq!(server.session(1)?.value("TABLE r")?, "1.00");
    Ok(())
}
