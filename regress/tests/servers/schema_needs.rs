//! What managed tables need comes along: to other nodes with the tables, and to nodes that join.

use std::thread;
use std::time::Duration;

use regress::{Session, TestCluster, caseless_collation, db_error, eventually, schemas_are_equal};

/// Made on one node, as its owner.
const OBJECTS: &str = "
    CREATE TYPE x.mood AS ENUM ('glad', 'sad');
    CREATE DOMAIN x.age AS integer DEFAULT 4 NOT NULL CHECK (VALUE > 0);
    CREATE TYPE x.pair AS (a x.mood[], b text COLLATE \"C\");
    CREATE TYPE x.span AS RANGE (SUBTYPE = float8, SUBTYPE_DIFF = float8mi);
    CREATE FUNCTION x.f(x.pair, x.age) RETURNS integer LANGUAGE sql IMMUTABLE AS 'SELECT 1';
    REVOKE EXECUTE ON FUNCTION x.f FROM PUBLIC;
    CREATE TEXT SEARCH CONFIGURATION x.words (COPY = english);
    CREATE FUNCTION x.touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.n := new.n + 1000; RETURN new; END';
    CREATE VIEW x.moods AS SELECT 'glad'::x.mood AS m;
    CREATE SEQUENCE x.numbers; SELECT nextval('x.numbers') FROM generate_series(1, 10)";

const TABLE: &str = "
    CREATE TABLE x.t (
        id integer PRIMARY KEY, p x.pair, a x.age, s x.span, c x.citext, t text COLLATE x.ci,
        n integer DEFAULT nextval('x.numbers'),
        w tsvector GENERATED ALWAYS AS (to_tsvector('x.words'::regconfig, 'a')) STORED,
        CHECK (x.f(p, a) > 0)) WITH (distributed_by = 'id', num_parts = 4);
    CREATE TRIGGER touch BEFORE INSERT ON x.t FOR EACH ROW EXECUTE FUNCTION x.touch();
    CREATE POLICY p ON x.t USING (EXISTS (SELECT FROM x.moods))";

/// Each with its owner and rights.
const HAS: &str = "SELECT concat_ws(' ',
    (SELECT string_agg(concat(proname, proowner::regrole, proacl), ',' ORDER BY proname) FROM pg_proc AS p
     WHERE pronamespace = 'x'::regnamespace AND proname IN ('f', 'touch')),
    (SELECT concat(nspowner::regrole, nspacl) FROM pg_namespace WHERE nspname = 'x'),
    (SELECT string_agg(concat(typname, typowner::regrole), ',' ORDER BY typname) FROM pg_type
     WHERE typnamespace = 'x'::regnamespace AND typname IN ('mood', 'age', 'pair', 'span')))";

/// What is neither a table nor needed by one, and an operator class that an index needs.
const OTHERS: &str = "
    CREATE SCHEMA o;
    CREATE FUNCTION o.lt(integer, integer) RETURNS boolean LANGUAGE sql IMMUTABLE AS 'SELECT $1 > $2';
    CREATE FUNCTION o.gt(integer, integer) RETURNS boolean LANGUAGE sql IMMUTABLE AS 'SELECT $1 < $2';
    CREATE FUNCTION o.cmp(integer, integer) RETURNS integer LANGUAGE sql IMMUTABLE AS 'SELECT $2 - $1';
    CREATE OPERATOR o.<# (FUNCTION = o.lt, LEFTARG = integer, RIGHTARG = integer, COMMUTATOR = OPERATOR(o.>#));
    CREATE OPERATOR o.># (FUNCTION = o.gt, LEFTARG = integer, RIGHTARG = integer, COMMUTATOR = OPERATOR(o.<#));
    CREATE OPERATOR CLASS o.down FOR TYPE integer USING btree AS
        OPERATOR 1 o.<#, OPERATOR 3 =, OPERATOR 5 o.>#, FUNCTION 1 o.cmp(integer, integer);
    CREATE AGGREGATE o.total(integer) (SFUNC = int4pl, STYPE = integer, INITCOND = '0');
    CREATE CAST (x.mood AS integer) WITH INOUT;
    CREATE FOREIGN DATA WRAPPER nothing;
    CREATE SERVER far FOREIGN DATA WRAPPER nothing OPTIONS (host 'h');
    CREATE USER MAPPING FOR PUBLIC SERVER far OPTIONS (password 'p');
    CREATE FOREIGN TABLE o.away (id integer) SERVER far OPTIONS (t 'u');
    CREATE FUNCTION o.note() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
    CREATE EVENT TRIGGER note ON sql_drop WHEN TAG IN ('DROP TABLE') EXECUTE FUNCTION o.note()";

const HAS_OTHERS: &str = "SELECT concat_ws(' ', 'o.<#(integer, integer)'::regoperator, o.total(i), (SELECT indexdef FROM pg_indexes WHERE indexname = 'down'),
        (SELECT castmethod FROM pg_cast WHERE castsource = 'x.mood'::regtype),
        (SELECT ftoptions FROM pg_foreign_table WHERE ftrelid = 'o.away'::regclass),
        (SELECT concat(srvname, umoptions) FROM pg_user_mappings WHERE usename = 'public'),
        (SELECT evttags FROM pg_event_trigger WHERE evtname = 'note'),
        (SELECT pg_get_viewdef(oid) FROM pg_class WHERE oid = 'o.m'::regclass))
    FROM generate_series(1, 3) AS i";

#[test]
fn what_tables_need_comes_along() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let nodes = [cluster.session(1)?, cluster.session(2)?];
    let admins = [cluster.superuser(1)?, cluster.superuser(2)?];
    nodes[0].run("CREATE SCHEMA x; GRANT USAGE ON SCHEMA x TO PUBLIC")?;
    admins[0].run("CREATE EXTENSION citext SCHEMA x")?;
    nodes[0].run(&format!("CREATE COLLATION x.ci ({})", caseless_collation()?))?;
    nodes[0].run(OBJECTS)?;
    nodes[0].run(TABLE)?;
    nodes[1].run("INSERT INTO x.t (id) SELECT generate_series(1, 20)")?;
    // The sequence is one of all nodes, and goes on where it stood.
    assert_eq!(nodes[0].integer("SELECT count(DISTINCT n) FROM x.t WHERE n > 1010")?, 20);
    assert_eq!(nodes[0].value(HAS)?, nodes[1].value(HAS)?);
    schemas_are_equal(&admins)?;

    // What is there already is left alone, and a change may need something, too.
    nodes[1].run("CREATE TYPE later AS ENUM ('here')")?;
    nodes[0].run("CREATE TYPE later AS ENUM ('here'); CREATE TYPE last AS ENUM ('there')")?;
    nodes[0].run("ALTER TABLE x.t ADD COLUMN l later, ADD COLUMN k last DEFAULT 'there'")?;
    assert_eq!(nodes[1].integer("SELECT count(k) FROM x.t")?, 20);
    // Rows of one node alone decide nothing on another.
    nodes[0].run("CREATE TABLE own (u name)")?;
    let policy = "CREATE POLICY o ON x.t USING (EXISTS (SELECT FROM own WHERE u = current_user))";
    assert_eq!(nodes[0].failure(policy)?.code().code(), "42P01");
    a_new_node_has_it_all(&cluster, &admins)
}

fn a_new_node_has_it_all(cluster: &TestCluster, admins: &[Session; 2]) -> anyhow::Result<()> {
    admins[0].run(
        "SET shardman.broadcast_ddl = on;
         CREATE ROLE reader; CREATE SCHEMA b AUTHORIZATION reader;
         CREATE TABLE b.o (id serial PRIMARY KEY, g integer GENERATED ALWAYS AS IDENTITY, m x.mood DEFAULT 'glad');
         CREATE INDEX ON b.o (m); GRANT SELECT ON b.o TO reader;
         CREATE TABLE b.c (id integer REFERENCES b.o, d date) PARTITION BY RANGE (d);
         CREATE TABLE b.c1 PARTITION OF b.c FOR VALUES FROM ('2020-01-01') TO ('2021-01-01');
         CREATE VIEW b.v AS SELECT o.*, t.n FROM b.o JOIN x.t USING (id);
         CREATE FUNCTION b.of(x.t) RETURNS integer LANGUAGE sql AS 'SELECT 1';
         ALTER DEFAULT PRIVILEGES IN SCHEMA b GRANT SELECT ON TABLES TO reader;
         CREATE POLICY r ON x.t USING (EXISTS (SELECT FROM b.o));
         RESET shardman.broadcast_ddl;
         ALTER TABLE x.t OWNER TO reader",
    )?;
    admins[0].run(&format!(
        "SET shardman.broadcast_ddl = on; {OTHERS}; RESET shardman.broadcast_ddl; CREATE INDEX down ON x.t (n o.down)"
    ))?;
    for node in admins {
        node.run("CREATE MATERIALIZED VIEW o.m AS SELECT o.total(1) AS n")?;
    }
    cluster.dev(&["add"])?;
    let newcomer = cluster.superuser(3)?;
    let made = "SELECT string_agg(concat(c.oid::regclass, c.relkind, c.relowner::regrole, c.relacl), ' ' ORDER BY c.relname)
                    || (SELECT string_agg(pg_get_constraintdef(oid), ',' ORDER BY conname) FROM pg_constraint WHERE connamespace = 'b'::regnamespace)
                    || (SELECT string_agg(defaclacl::text, '') FROM pg_default_acl) || 'b.of'::regproc
                FROM pg_class AS c WHERE c.relnamespace = 'b'::regnamespace";
    for what in [HAS, HAS_OTHERS, made, "SELECT shardman.schema_digest()"] {
        assert_eq!(newcomer.value(what)?, admins[0].value(what)?);
    }
    assert_eq!(newcomer.value("SELECT to_regclass('own') IS NULL")?, "t");
    assert_eq!(newcomer.integer("SELECT count(*) FROM x.t")?, 20);
    Ok(())
}

/// Function, type, view and schema that a table uses.
const USED: &str = "
    CREATE SCHEMA u;
    CREATE FUNCTION u.f(integer) RETURNS integer LANGUAGE sql IMMUTABLE AS 'SELECT 1';
    CREATE TYPE u.mood AS ENUM ('glad');
    CREATE VIEW allowed AS SELECT 1 AS id;
    CREATE TABLE t (id integer PRIMARY KEY, v integer, m u.mood, CHECK (u.f(v) > 0))
        WITH (distributed_by = 'id', num_parts = 2);
    CREATE POLICY p ON t USING (id IN (SELECT id FROM allowed))";

#[test]
fn what_tables_need_is_the_same_on_every_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let nodes = [cluster.session(1)?, cluster.session(2)?];
    let admins = [cluster.superuser(1)?, cluster.superuser(2)?];
    admins[0].run("CREATE ROLE caller IN ROLE global")?;
    nodes[0].run(USED)?;
    let state = "SELECT concat_ws(' ', 'allowed'::regclass, pg_get_viewdef('allowed'::regclass), f.oid::regprocedure, proacl, prosrc)
                 FROM pg_proc AS f WHERE proname = 'f' AND pronargs = 1";
    for (node, change) in [
        "CREATE OR REPLACE VIEW allowed AS SELECT 2 AS id",
        "ALTER VIEW allowed RENAME COLUMN id TO one",
        "REVOKE EXECUTE ON FUNCTION u.f FROM PUBLIC",
        "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA u TO caller",
        "ALTER SCHEMA u RENAME TO w",
        "CREATE OR REPLACE FUNCTION w.f(integer) RETURNS integer LANGUAGE sql IMMUTABLE AS 'SELECT 2'",
    ]
    .into_iter()
    .enumerate()
    {
        let before = nodes[0].value(state)?;
        nodes[node % 2].run(change)?;
        assert_ne!(nodes[0].value(state)?, before, "{change}");
        assert_eq!(nodes[0].value(state)?, nodes[1].value(state)?, "{change}");
        schemas_are_equal(&admins)?;
    }
    changes_at_the_same_time(&cluster, &nodes)
}

/// What one node changes by itself, since no table needs it, while another makes a table need it.
fn changes_at_the_same_time(cluster: &TestCluster, nodes: &[Session; 2]) -> anyhow::Result<()> {
    let function = |value: u8| {
        format!(
            "CREATE OR REPLACE FUNCTION g(integer) RETURNS integer LANGUAGE sql IMMUTABLE AS 'SELECT {value}'"
        )
    };
    let setting = "SET shardman.broadcast_ddl = on";
    let reset = "RESET shardman.broadcast_ddl";
    nodes[0].run(&format!("{setting}; {}; CREATE TYPE y AS ENUM ('a'); {reset}", function(1)))?;
    let waits_for_object = |node: &Session| {
        eventually("a session waits for an object", Duration::from_secs(20), || {
            let waits = "SELECT count(*) FROM pg_locks WHERE locktype = 'object' AND NOT granted";
            Ok((node.integer(waits)? == 1).then_some(()))
        })
    };
    let watcher = cluster.session(2)?;
    thread::scope(|scope| {
        // The index is made when it is known which function that is.
        nodes[1].run(&format!("BEGIN; {}", function(2)))?;
        let index = scope.spawn(|| nodes[0].run("CREATE INDEX ON t (g(v))"));
        waits_for_object(&watcher)?;
        nodes[1].run("COMMIT")?;
        let refused = index.join().map_err(|_| anyhow::anyhow!("a session panicked"))?;
        let refused = refused.expect_err("the nodes have two functions");
        assert_eq!(db_error(&refused).map(|error| error.code().code()), Some("55000"));

        // And a change of what a table has begun to need is one of all nodes.
        nodes[0].run("BEGIN; ALTER TABLE t ADD COLUMN y y")?;
        let change = scope.spawn(|| nodes[1].run("ALTER TYPE y ADD VALUE 'b'"));
        waits_for_object(&watcher)?;
        nodes[0].run("COMMIT")?;
        change.join().map_err(|_| anyhow::anyhow!("a session panicked"))??;
        nodes[0].run("INSERT INTO t (id, y) SELECT i, 'b' FROM generate_series(1, 20) AS i")?;
        schemas_are_equal(&[cluster.superuser(1)?, cluster.superuser(2)?])
    })
}

#[test]
fn a_schema_comes_along_with_its_default_privileges() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (first, second, admin) = (cluster.session(1)?, cluster.session(2)?, cluster.superuser(1)?);
    first.run("CREATE SCHEMA s; ALTER DEFAULT PRIVILEGES IN SCHEMA s GRANT SELECT ON TABLES TO pg_monitor")?;
    // A role that the other node lacks is no obstacle.
    admin.run(
        "CREATE ROLE only_here;
         ALTER DEFAULT PRIVILEGES IN SCHEMA s GRANT SELECT ON TABLES TO only_here;
         ALTER DEFAULT PRIVILEGES FOR ROLE only_here IN SCHEMA s GRANT SELECT ON TABLES TO PUBLIC",
    )?;
    first.run("CREATE TABLE s.a (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    second.run("CREATE TABLE s.b (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    for node in [first, second] {
        assert_eq!(node.value("SELECT has_table_privilege('pg_monitor', 's.b', 'SELECT')")?, "t");
    }
    schemas_are_equal(&[admin, cluster.superuser(2)?])
}
