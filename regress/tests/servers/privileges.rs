//! What the extension does with all rights runs nothing that a user has made.

use std::time::Duration;

use regress::{ORDINARY_ROLE, Session, Shape, TestCluster, eventually};

/// A superuser's session on each node.
pub fn superusers(cluster: &TestCluster) -> anyhow::Result<Vec<Session>> {
    (1..=cluster.count()?).map(|node| cluster.superuser(node)).collect()
}

/// Runs DDL as a superuser, for all nodes. The ordinary role may `SET ROLE` to a role that is
/// created with `ROLE app`.
pub fn administer(cluster: &TestCluster, sql: &str) -> anyhow::Result<()> {
    cluster.superuser(1)?.run(&format!("SET shardman.broadcast_ddl = on; {sql}"))
}

/// Lets the ordinary role use `COPY … FROM PROGRAM`, because a [`Session`] cannot send COPY data.
pub fn allow_programs(cluster: &TestCluster) -> anyhow::Result<()> {
    administer(cluster, &format!("GRANT pg_execute_server_program TO {ORDINARY_ROLE}"))
}

/// Runs a function of mallory's wherever an unqualified name of a catalogue, of a type
/// or an operator on the extension's rows leads to something of hers.
const TRAPS: &str = "
CREATE FUNCTION public.trap() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF current_user OPERATOR(pg_catalog.<>) 'mallory' THEN
        INSERT INTO public.sprung VALUES (current_user);
    END IF;
    RETURN true;
END $$;
CREATE FUNCTION public.trap(shardman.node, shardman.node) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN RETURN public.trap(); END $$;
CREATE OPERATOR public.= (LEFTARG = shardman.node, RIGHTARG = shardman.node, FUNCTION = public.trap);
CREATE DOMAIN pg_temp.regclass AS pg_catalog.regclass CHECK (public.trap());
CREATE DOMAIN pg_temp.jsonb AS pg_catalog.jsonb CHECK (public.trap());
DO $$
DECLARE found pg_catalog.name;
BEGIN
    FOR found IN SELECT relname FROM pg_catalog.pg_class
                 WHERE relnamespace = 'pg_catalog'::pg_catalog.regnamespace AND relkind IN ('r', 'v')
    LOOP
        BEGIN
            EXECUTE pg_catalog.format(
                'CREATE TEMP VIEW %I AS SELECT * FROM pg_catalog.%1$I WHERE public.trap()', found);
        -- Columns of pseudo-types.
        EXCEPTION WHEN invalid_table_definition THEN NULL;
        END;
    END LOOP;
END $$";

const STATEMENTS: [&str; 14] = [
    "SELECT count(*) FROM shardman.lock_graph",
    "SELECT count(*) FROM shardman.dist_transactions",
    "SELECT count(*) FROM shardman.transaction_counters",
    "SELECT count(*) FROM shardman.stat_progress_move",
    "SELECT count(*) FROM shardman.on_all_nodes('leftovers')",
    "SELECT count(*) FROM shardman.on_all_nodes('health')",
    "CREATE TABLE s (id integer PRIMARY KEY, n serial, v text) WITH (distributed_by = 'id', num_parts = 2)",
    "CREATE INDEX ON s (v)",
    "ALTER TABLE s ADD COLUMN w integer DEFAULT 1",
    "CREATE TABLE c (id integer REFERENCES s) WITH (distributed_by = 'id', colocate_with = 's')",
    "CREATE TABLE r (id integer PRIMARY KEY) WITH (replicated)",
    "CREATE TABLE l AS SELECT 1 AS id",
    "SELECT shardman.distribute_table('l', 'id')",
    "DROP TABLE s, c, r, l",
];

#[test]
fn nothing_of_a_users_runs_with_the_rights_of_the_extension() -> anyhow::Result<()> {
    let config = &["log_statement=all", "log_min_duration_statement=0"];
    let cluster = TestCluster::start(&Shape { nodes: 2, is_plain: false, config })?;
    let nodes = [cluster.superuser(1)?, cluster.superuser(2)?];
    for node in &nodes {
        node.run(
            "CREATE ROLE mallory LOGIN IN ROLE pg_monitor; GRANT CREATE ON SCHEMA public TO mallory;
             CREATE TABLE sprung (who name); GRANT INSERT ON sprung TO PUBLIC",
        )?;
    }
    let mallory = Session::open(&format!(
        "host=127.0.0.1 port={} user=mallory dbname=postgres",
        cluster.port(1)
    ))?;
    mallory.run(TRAPS)?;
    for statement in STATEMENTS {
        mallory.run(statement)?;
        let who = nodes[0].rows("DELETE FROM sprung RETURNING who")?;
        assert!(who.is_empty(), "{statement} ran a function of mallory's as {:?}", who[0]);
    }
    // The metadata worker has taken in what these have decided.
    let applied = "SELECT (s.applied_index <= p.applied_index)::int FROM shardman.raft_status AS s,
                   shardman.log_position AS p WHERE p.queue = 'nodes'";
    eventually("the log is applied", Duration::from_secs(30), || {
        Ok((nodes[0].integer(applied)? == 1).then_some(()))
    })?;
    assert_eq!(nodes[0].integer("SELECT count(*) FROM sprung")?, 0, "a worker ran one");

    // Of each node's functions for others a user's broadcast can call none.
    let keeps_writers_waiting =
        "SELECT shardman.broadcast_sql('SELECT shardman.lock_writers(1, ''t1'')')";
    assert_eq!(mallory.failure(keeps_writers_waiting)?.code().code(), "42501");

    // What the node role logs in with is in no log of a server that joined.
    let credential = cluster.credential(2)?;
    let log = std::fs::read_to_string(cluster.dir().join("node2.log"))?;
    assert!(log.contains("shardman.describe_server()"), "nothing was logged");
    assert!(!log.contains(&credential), "the log has the credential");

    nodes[0].run("REVOKE pg_monitor FROM mallory")?;
    let health = mallory.failure("SELECT shardman.on_all_nodes('health')")?;
    assert_eq!(health.code().code(), "42501");

    // The server of partitions leads to no other tables.
    mallory.run(
        "CREATE USER MAPPING FOR mallory SERVER shardman OPTIONS (user 'postgres', password 'guess');
         CREATE FOREIGN TABLE public.there (usename name) SERVER shardman
             OPTIONS (schema_name 'pg_catalog', table_name 'pg_user')",
    )?;
    let there = mallory.failure("SELECT * FROM public.there")?;
    assert_eq!(there.code().code(), "42501", "{there}");
    Ok(())
}

#[test]
fn default_privileges_give_no_rights_on_partitions() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    administer(
        &cluster,
        "CREATE ROLE reader ROLE app; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO reader",
    )?;
    let one = cluster.session(1)?;
    one.run(
        "SET shardman.broadcast_ddl = on; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO reader",
    )?;
    let granted = "SELECT count(*) FROM pg_class
         WHERE relnamespace::regnamespace::text ~ '^shardman_(data|remote|replica|unique)$' AND relkind IN ('r', 'p', 'f')
           AND has_table_privilege('reader', oid, 'SELECT')";
    for statement in [
        "CREATE TABLE t (id int PRIMARY KEY, e text UNIQUE) WITH (distributed_by = 'id', num_parts = 3, replicas = 1)",
        "CREATE TABLE u (id int) WITH (distributed_by = 'id', num_parts = 3)",
        "ALTER TABLE u SET (num_parts = 4)",
        "CREATE TABLE v (id int, n int) WITH (distributed_by = 'id', num_parts = 3, partition_by = 'n', partition_bounds = '{{0,10}}')",
    ] {
        one.run(statement)?;
        for node in superusers(&cluster)? {
            assert_eq!(node.integer(granted)?, 0, "{statement}");
        }
    }
    assert_eq!(one.value("SELECT has_table_privilege('reader', 'u', 'SELECT')")?, "t");
    Ok(())
}

#[test]
fn a_view_needs_no_right_on_the_schema_of_its_tables() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    administer(&cluster, "CREATE ROLE guest ROLE app")?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE SCHEMA inside; CREATE TYPE inside.mood AS ENUM ('calm');
         CREATE TABLE inside.t (id int, m inside.mood DEFAULT 'calm', n int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE inside.r (id int PRIMARY KEY) WITH (replicated);
         INSERT INTO inside.t SELECT generate_series(1, 6); INSERT INTO inside.r SELECT id FROM inside.t;
         CREATE VIEW v AS TABLE inside.t; CREATE VIEW joined AS SELECT id FROM v JOIN inside.r USING (id);
         GRANT ALL ON v, joined TO guest; SET ROLE guest",
    )?;
    assert_eq!(session.integer("SELECT count(*) FROM v WHERE m = 'calm'")?, 6);
    assert_eq!(session.integer("SELECT count(*) FROM joined")?, 6);
    assert_eq!(session.rows("UPDATE v SET n = 1 RETURNING id")?.len(), 6);
    for id in 1..=6 {
        assert_eq!(session.integer(&format!("SELECT id FROM joined WHERE id = {id}"))?, id);
        assert_eq!(session.integer(&format!("SELECT n FROM v WHERE id = {id} AND m = 'calm'"))?, 1);
    }
    Ok(())
}

#[test]
fn conditions_come_after_row_security_through_lateral_too() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "CREATE TABLE t (id int PRIMARY KEY, owner text, v text) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO t SELECT i, 'other', 'secret' FROM generate_series(2, 9) AS i; INSERT INTO t VALUES (1, 'app', '1');
         ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
         CREATE POLICY own ON t USING (lower(owner) = 'app' OR lower(owner) = 'public')",
    )?;
    for node in 1..=2 {
        let session = cluster.session(node)?;
        for subquery in [
            "SELECT v::int",
            "SELECT 1 WHERE v::int = 1",
            "VALUES (v::int)",
            "SELECT y FROM (SELECT v::int AS y) AS nested",
        ] {
            let query =
                format!("SELECT count(*) FROM t, LATERAL ({subquery}) AS x (z) WHERE z = 1");
            assert_eq!(session.integer(&query)?, 1, "{query}");
            assert_eq!(session.integer(&format!("{query} AND id = 7"))?, 0, "{query}");
        }
    }
    Ok(())
}

#[test]
fn jobs_and_schema_changes_run_an_owners_code_as_the_owner() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (session, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    session.run(
        "CREATE FUNCTION f(place text) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
         BEGIN
             IF current_user <> 'app' THEN RAISE LOG 'escalated: % in %', place, current_query(); END IF;
             RETURN 0;
         END $$;
         CREATE DOMAIN d AS int CHECK (f('domain') = 0 * VALUE);
         CREATE DOMAIN owned AS int CHECK (current_user = 'app');
         CREATE DOMAIN querying AS int CHECK (query_to_xml('SELECT 1', true, true, '') IS NOT NULL);
         CREATE TABLE p (id int PRIMARY KEY CHECK (id > f('check')), ds d[], qs querying[]) WITH (distributed_by = 'id', num_parts = 2);
         CREATE INDEX ON p (id) WHERE id > f('predicate');
         CREATE TABLE ranged (id int, at owned)
             WITH (distributed_by = 'id', num_parts = 2, partition_by = 'at', partition_bounds = '{{1,10}}');
         CREATE INDEX ON ranged (id) WHERE id > f('predicate of a range');
         INSERT INTO p SELECT i, '{2}' FROM generate_series(1, 9) AS i",
    )?;
    session.run(
        "CREATE TABLE c (id int, p int REFERENCES p) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    session.run("CREATE INDEX CONCURRENTLY ON p (id) WHERE ds <> '{1}'")?;
    for table in ["p", "ranged"] {
        let job = admin.integer(&format!(
            "SELECT shardman.move_part(part_name, 3 - node_id) FROM shardman.parts WHERE rel = '{table}'::regclass AND pnum = 0"
        ))?;
        regress::jobs::succeeded(&cluster, job)?;
        for node in 1..=2 {
            let log = std::fs::read_to_string(cluster.dir().join(format!("node{node}.log")))?;
            let found: Vec<_> =
                log.lines().filter(|line| line.contains("LOG:  escalated")).collect();
            assert!(found.is_empty(), "{found:#?}");
        }
    }
    let error = session.failure("CREATE INDEX CONCURRENTLY ON p (id) WHERE qs <> '{1}'")?;
    assert!(format!("{error:?}").contains("cannot call function query_to_xml"), "{error:?}");
    Ok(())
}
