//! A value is the same on every node, whatever the sessions have set and whichever OIDs the nodes
//! have given out.

use std::time::Duration;

use regress::{Session, TestCluster, eventually};

use crate::privileges::administer;
use crate::twins::{are_refused, are_unsupported};

const BOUND: Duration = Duration::from_secs(60);

/// Sessions of three nodes whose next OIDs differ.
fn nodes(cluster: &TestCluster) -> anyhow::Result<[Session; 3]> {
    let nodes = [cluster.session(1)?, cluster.session(2)?, cluster.session(3)?];
    nodes[1].run("CREATE TEMP TABLE uses_oids (t text)")?;
    nodes[2].run("CREATE TEMP TABLE uses_oids (t text PRIMARY KEY, u text UNIQUE)")?;
    // A log that has stopped makes its readers wait.
    nodes.iter().try_for_each(|node| node.run("SET statement_timeout = '60s'"))?;
    Ok(nodes)
}

fn all_see(nodes: &[Session], sql: &str, wanted: &str) -> anyhow::Result<()> {
    for (at, node) in nodes.iter().enumerate() {
        assert_eq!(node.value(sql)?, wanted, "{sql} on node {}", at + 1);
    }
    Ok(())
}

#[test]
fn xml_and_vectors_arrive_as_they_are_stored() -> anyhow::Result<()> {
    const XML: &str = "<?xml version=\"1.0\"?>\n<ä/>";
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let nodes = nodes(&cluster)?;
    let one = &nodes[0];
    one.run("CREATE TYPE colour AS ENUM ('red', 'NULL')")?;
    for (table, options) in [("s", "distributed_by = 'id', num_parts = 3"), ("r", "replicated")] {
        one.run(&format!(
            "CREATE TABLE {table} (id int PRIMARY KEY, x xml, xs xml[], v int2vector, o oidvector, c colour[])
                 WITH ({options})"
        ))?;
        let values = format!(
            "'{XML}'::xml, ARRAY['{XML}'::xml], ''::int2vector, ''::oidvector, '{{red,NULL}}'::colour[]"
        );
        one.run(&format!("INSERT INTO {table} SELECT g, {values} FROM generate_series(1, 6) g"))?;
        for id in 7..=12 {
            one.run(&format!("INSERT INTO {table} VALUES ({id}, {values})"))?;
            one.run(&format!("UPDATE {table} SET x = '{XML}' WHERE id = {id}"))?;
        }
        // The values are compared where the client is, after they have travelled.
        let exact = format!(
            "WITH fetched AS MATERIALIZED (SELECT *, random() FROM {table})
             SELECT count(*) FROM fetched
             WHERE x::text = '{XML}' AND xs[1]::text = '{XML}' AND v::text = '' AND o::text = '' AND c[2] IS NULL"
        );
        all_see(&nodes, &exact, "12")?;
        one.run("SET array_nulls = off")?;
        assert_eq!(one.value(&exact)?, "12", "{table}");
        one.run(&format!("RESET array_nulls; UPDATE {table} SET x = 'a<b/>', xs = '{{a<b/>}}'"))?;
        one.run("SET xmloption = document")?;
        let fragments = one.rows(&format!("SELECT x, xs FROM {table}"))?;
        assert_eq!(fragments, vec![vec![Some("a<b/>".to_owned()), Some("{a<b/>}".to_owned())]; 12]);
        one.run("RESET xmloption")?;
    }
    Ok(())
}

#[test]
fn names_of_objects_are_compared_without_the_oids_of_other_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = nodes(&cluster)?;
    let one = &nodes[0];
    one.run("CREATE TABLE t (id int PRIMARY KEY, rel regclass) WITH (distributed_by = 'id', num_parts = 3)")?;
    one.run("INSERT INTO t SELECT g, 't' FROM generate_series(1, 12) g")?;
    all_see(&nodes, "SELECT count(*) FROM t WHERE rel = 't'::regclass AND random() < 2", "12")?;
    all_see(&nodes, "SELECT count(DISTINCT rel::oid) FROM t", "1")?;
    all_see(&nodes, "SELECT count(DISTINCT rel::bigint) FROM t", "1")?;
    let oid = one.value("SELECT 't'::regclass::oid")?;
    for id in 1..=12 {
        assert_eq!(one.value(&format!("SELECT rel::oid FROM t WHERE id = {id}"))?, oid);
    }
    Ok(())
}

#[test]
fn functions_that_take_an_oid_are_not_called_on_other_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = nodes(&cluster)?;
    nodes[0].run(
        "CREATE TABLE t (id int, rel regclass) WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t SELECT g, 't' FROM generate_series(1, 30) g",
    )?;
    for condition in [
        "satisfies_hash_partition('t'::regclass, 1, 0, id)",
        "satisfies_hash_partition((SELECT 't'::regclass::oid), 1, 0, id)",
        "regclasssend(rel) = (SELECT oidsend('t'::regclass))",
    ] {
        all_see(&nodes, &format!("SELECT count(*) FROM t WHERE {condition}"), "30")?;
    }
    Ok(())
}

#[test]
fn the_oid_of_a_role_is_that_of_the_clients_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let [one, ..] = &nodes(&cluster)?;
    administer(&cluster, "CREATE ROLE reader")?;
    one.run("CREATE TABLE t (id int, role oid) WITH (distributed_by = 'id', num_parts = 3)")?;
    one.run("INSERT INTO t SELECT g, 'reader'::regrole FROM generate_series(1, 12) g")?;
    for id in 1..=12 {
        let item =
            format!("SELECT makeaclitem(role, role, 'SELECT', false) FROM t WHERE id = {id}");
        assert_eq!(one.value(&item)?, "reader=r/reader");
    }
    Ok(())
}

/// The nodes, with a role `reader`, a sharded table `s` and a replicated table `r`.
fn nodes_with_role(cluster: &TestCluster) -> anyhow::Result<[Session; 3]> {
    let nodes = nodes(cluster)?;
    administer(cluster, "CREATE ROLE reader")?;
    for (table, options) in [("s", "distributed_by = 'id', num_parts = 3"), ("r", "replicated")] {
        nodes[0].run(&format!(
            "CREATE TABLE {table} (id int PRIMARY KEY, v text, role oid) WITH ({options});
             INSERT INTO {table} SELECT g, '', 'reader'::regrole FROM generate_series(1, 12) g"
        ))?;
    }
    Ok(nodes)
}

#[test]
fn other_nodes_look_up_no_oid_for_the_rows_of_an_altered_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = nodes_with_role(&cluster)?;
    for table in ["s", "r"] {
        let using = |value| format!("ALTER TABLE {table} ALTER v TYPE text USING {value}");
        are_unsupported(
            &nodes[0],
            &[
                &using("makeaclitem(0, to_regrole('reader'), 'SELECT', id > 3)"),
                &using("makeaclitem(role, 0, 'SELECT', false)"),
                &using("acldefault(left('r', id)::\"char\", 'reader'::regrole)"),
                &using("satisfies_hash_partition('s'::regclass, 1, 0, id)"),
                &using("array_in(format('{%s}', id)::cstring, 's'::regtype, -1)::text"),
                &format!(
                    "ALTER TABLE {table} ADD b bool
                         DEFAULT satisfies_hash_partition('s'::regclass, 1, 0, random()::int)"
                ),
            ],
        )?;
        // A call that is the same for all rows runs in the client's session. Built-in roles have the same OID everywhere.
        nodes[0].run(&using(
            "makeaclitem('reader'::regrole, 'reader'::regrole, 'SELECT', false)::text
                 || ' ' || makeaclitem(0, 3373, 'SELECT', id < 0)::text",
        ))?;
        let values = format!("SELECT string_agg(DISTINCT v, ', ') FROM {table}");
        all_see(&nodes, &values, "reader=r/reader =r/pg_monitor")?;
    }
    Ok(())
}

#[test]
fn a_definition_with_the_oid_of_a_users_object_is_refused() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = nodes_with_role(&cluster)?;
    let role = nodes[0].value("SELECT 'reader'::regrole::oid")?;
    let rel = nodes[0].value("SELECT 's'::regclass::oid")?;
    let item = format!("makeaclitem({role}, 0, 'SELECT', id > 3)");
    let is_in_partition = format!("satisfies_hash_partition('{rel}', 1, 0, id)");
    for table in ["s", "r"] {
        are_unsupported(
            &nodes[0],
            &[
                &format!("ALTER TABLE {table} ADD CHECK ({is_in_partition})"),
                &format!("ALTER TABLE {table} ADD CHECK (v <> {rel}::regclass::text)"),
                &format!("ALTER TABLE {table} ADD a aclitem GENERATED ALWAYS AS ({item}) STORED"),
                &format!(
                    "ALTER TABLE {table} ADD o oid GENERATED ALWAYS AS ('s'::regclass) STORED"
                ),
                &format!("ALTER TABLE {table} ADD g regrole GENERATED ALWAYS AS (role) STORED"),
                &format!("ALTER TABLE {table} ADD rel regclass DEFAULT '{rel}'"),
                &format!("ALTER TABLE {table} ALTER v TYPE regclass USING '{rel}'::regclass"),
                &format!("CREATE POLICY p ON {table} USING (v::regclass = '{rel}'::regclass)"),
                &format!(
                    "SET LOCAL shardman.broadcast_ddl = on;
                     CREATE VIEW w AS SELECT id, '{rel}'::regclass FROM {table}"
                ),
                &format!("ALTER TABLE {table} ADD rel regclass CHECK (rel = '{rel}')"),
                &format!("CREATE INDEX ON {table} (v) WHERE {is_in_partition}"),
                &format!(
                    "CREATE TABLE n (id int CHECK ({is_in_partition})) WITH (distributed_by = 'id')"
                ),
            ],
        )?;
        nodes[0].run(&format!(
            "ALTER TABLE {table} ADD CHECK (satisfies_hash_partition('s'::regclass, 1, 0, id)),
                 ADD rel regclass DEFAULT 's';
             ALTER TABLE {table} ADD is_s bool GENERATED ALWAYS AS (rel = 's'::regclass) STORED,
                 ADD other regclass GENERATED ALWAYS AS (nullif(rel, 'r'::regclass)) STORED,
                 ADD part regclass GENERATED ALWAYS AS (tableoid) STORED;
             INSERT INTO {table} SELECT generate_series(13, 24)"
        ))?;
        all_see(&nodes, &format!("SELECT count(*) FROM {table} WHERE is_s"), "24")?;
    }
    Ok(())
}

#[test]
fn a_cast_to_a_domain_does_not_yield_the_oids_of_other_nodes() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = nodes_with_role(&cluster)?;
    let one = &nodes[0];
    one.run(
        "CREATE DOMAIN number AS oid CHECK (VALUE <> 0);
         CREATE DOMAIN relation AS regclass;
         ALTER TABLE s ADD rel regclass DEFAULT 's', ADD n number;
         CREATE TABLE keyed (rel regclass PRIMARY KEY) WITH (replicated)",
    )?;
    let is_own = "rel::number = (SELECT 's'::regclass::oid)";
    all_see(&nodes, &format!("SELECT count(*) FROM s WHERE {is_own}"), "12")?;
    are_unsupported(
        one,
        &[
            "ALTER TABLE s ALTER rel TYPE number",
            "ALTER TABLE s ALTER role TYPE relation",
            "ALTER TABLE s ADD x number DEFAULT 's'::regclass",
            "ALTER TABLE keyed ALTER rel TYPE number",
        ],
    )
}

#[test]
fn a_foreign_table_converts_values_to_its_own_types() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    cluster.superuser(1)?.run(&format!(
        "CREATE SERVER me FOREIGN DATA WRAPPER shardman_fdw OPTIONS (host '127.0.0.1', port '{}', dbname 'postgres');
         CREATE USER MAPPING FOR app SERVER me OPTIONS (user 'app', password_required 'false');
         GRANT USAGE ON FOREIGN SERVER me TO app",
        cluster.port(1)
    ))?;
    session.run(
        "CREATE TABLE far (weight real, code int, digits text, small int);
         INSERT INTO far VALUES (2, 1094861636, '12345678', 7);
         CREATE FOREIGN TABLE near (weight int, code text, digits bigint, small bigint) SERVER me OPTIONS (table_name 'far')",
    )?;
    assert_eq!(session.value("SELECT near::text FROM near")?, "(2,1094861636,12345678,7)");
    let inserted = session.value("INSERT INTO near VALUES (3, '4', 5, 6) RETURNING near::text")?;
    assert_eq!(inserted, "(3,4,5,6)");
    session.run("ANALYZE near")?;
    let sampled =
        "SELECT histogram_bounds FROM pg_stats WHERE tablename = 'near' AND attname = 'weight'";
    assert_eq!(session.value(sampled)?, "{2,3}");
    Ok(())
}

/// Both transactions write before either commits, so the second has to be refused.
fn second_is_refused(
    [one, two, _]: &[Session; 3],
    first: &str,
    second: &str,
) -> anyhow::Result<()> {
    one.run(&format!("BEGIN; {first}"))?;
    two.run(&format!("BEGIN; {second}"))?;
    one.run("COMMIT")?;
    let error = two.failure("COMMIT")?;
    assert_eq!(error.code().code(), "40001", "{second}: {error:?}");
    Ok(())
}

#[test]
fn a_log_sees_conflicts_over_keys_of_any_type() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let nodes = nodes(&cluster)?;
    let one = &nodes[0];
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run(
        "CREATE TYPE colour AS ENUM ('red', 'green'); CREATE TYPE shade AS (c colour, n numeric)",
    )?;
    let keys = [
        ("colour", "'red'", "'red'", "'green'"),
        ("colour[]", "'{red}'", "'{red}'", "'{green}'"),
        ("shade", "'(red,1.0)'", "'(red,1.00)'", "'(green,1)'"),
        ("regtype", "'colour'", "'colour'", "'shade'"),
        ("bit(3)", "B'101'", "B'101'", "B'110'"),
    ];
    for (at, (kind, key, same, other)) in keys.into_iter().enumerate() {
        one.run(&format!(
            "CREATE TABLE p{at} (k {kind} PRIMARY KEY) WITH (replicated, log = 'l');
             CREATE TABLE c{at} (id int PRIMARY KEY, k {kind} REFERENCES p{at}) WITH (replicated, log = 'l')"
        ))?;
        let insert = |key: &str| format!("INSERT INTO p{at} VALUES ({key})");
        second_is_refused(&nodes, &insert(key), &insert(same))?;
        let refer = format!("INSERT INTO c{at} VALUES (1, {key})");
        second_is_refused(&nodes, &refer, &format!("UPDATE p{at} SET k = {other}"))?;
        all_see(&nodes, &format!("SELECT count(*) FROM p{at} JOIN c{at} USING (k)"), "1")?;
    }
    Ok(())
}

#[test]
fn a_log_carries_the_same_rows_whatever_the_writer_has_set() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = nodes(&cluster)?;
    let [one, two, _] = &nodes;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run(
        "CREATE SCHEMA shop; CREATE TYPE stamp AS (at timestamptz, b bytea, m money);
         CREATE TABLE shop.x (i int PRIMARY KEY) WITH (replicated);
         CREATE TABLE public.x (i int PRIMARY KEY) WITH (replicated);
         CREATE TABLE t (id int, rel regclass, s stamp) WITH (replicated, log = 'l')",
    )?;
    let writer = cluster.session(1)?;
    writer.run("SET search_path = shop, public")?;
    writer.run(
        "INSERT INTO t SELECT g, 'x', ROW(now(), 'a', 1)::stamp FROM generate_series(1, 2) g",
    )?;
    all_see(&nodes, "SELECT DISTINCT rel::text FROM t", "shop.x")?;
    writer.run("SET TimeZone = 'Europe/Berlin'; SET bytea_output = escape")?;
    writer.run("DELETE FROM t WHERE id = 1")?;
    all_see(&nodes, "SELECT sum(id) FROM t", "2")?;

    // The worker flushes WAL before it reports its position, also at the start of a segment.
    let worker = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'shardman log worker'";
    let superuser = cluster.superuser(2)?;
    let pid = superuser.value(worker)?;
    for id in 3..=5 {
        one.run(&format!("INSERT INTO t VALUES ({id})"))?;
        two.run("SELECT count(*) FROM t")?;
        superuser.run("SELECT pg_switch_wal()")?;
        eventually("the worker has reported its position", BOUND, || {
            Ok((two.integer("SELECT count(*) FROM shardman.row_log_applied")? == 1).then_some(()))
        })?;
    }
    assert_eq!(superuser.value(worker)?, pid);
    Ok(())
}

#[test]
fn stored_values_are_read_without_the_checks_of_the_domains_within_them() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let nodes = nodes(&cluster)?;
    nodes[0].run(
        r#"CREATE DOMAIN word AS varchar(20); CREATE DOMAIN frame AS box;
           CREATE TYPE pair AS (one word, gone int, many word[], frames frame[]); ALTER TYPE pair DROP ATTRIBUTE gone;
           CREATE DOMAIN checked_pair AS pair;
           CREATE TYPE span AS RANGE (subtype = word, multirange_type_name = spans);
           CREATE TABLE t (id int, words word[], pair checked_pair, pairs pair[], span span, spans spans)
               WITH (distributed_by = 'id', num_parts = 3);
           INSERT INTO t
           SELECT id, ARRAY[[w, NULL], ['x', w]], p, ARRAY[p, NULL], span(w, NULL, '()'), spans(span(NULL, w), span(w, 'zz', '(]'))
           FROM unnest(ARRAY['', 'NULL', 'a"b\c', '(,)', ' {ä} ', '","']::word[]) WITH ORDINALITY AS v (w, id),
                LATERAL (SELECT ROW(w, ARRAY[w], '{(1,1),(0,0);(3,3),(2,2)}')::pair AS p) AS made;
           INSERT INTO t VALUES (7, '[0:1]={a,b}', '(,,)', '{}', 'empty', '{}'), (8, '{}', NULL, NULL, '[a,b]', '{(,)}')"#,
    )?;
    let mut stored = Vec::new();
    for node in &nodes {
        let leaf =
            node.value("SELECT part_name FROM shardman.parts WHERE node_id = shardman.my_id()")?;
        stored.extend(node.rows(&format!("TABLE shardman_data.{leaf}"))?);
    }
    stored.sort();
    assert_eq!(stored.len(), 8);
    nodes[0].run("ALTER DOMAIN word ADD CHECK (false) NOT VALID; ALTER DOMAIN checked_pair ADD CHECK (false) NOT VALID")?;
    for node in &nodes {
        assert_eq!(node.rows("TABLE t ORDER BY id")?, stored);
    }
    Ok(())
}

#[test]
fn a_value_that_is_too_long_for_its_column_is_never_cut() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = nodes(&cluster)?;
    nodes[0].run(
        "CREATE DOMAIN short AS varchar(4); CREATE TYPE boxed AS (v varchar(4));
         CREATE TABLE t (id int, n int, source text, v varchar(4), c char(4), vs varchar(4)[], d short, r boxed, b bit(4), PRIMARY KEY (id, n))
             WITH (distributed_by = 'id', num_parts = 3);
         INSERT INTO t VALUES (1, 0, '10101')",
    )?;
    let assignments = [
        ("v", "t.source", "22001"),
        ("c", "t.source", "22001"),
        ("vs", "ARRAY[t.source]", "22001"),
        ("d", "t.source", "22001"),
        ("r", "ROW(t.source)", "22001"),
        ("b", "t.source::varbit", "22026"),
    ];
    let statements = |column: &str, value: &str| {
        let mut all = vec![
            format!("UPDATE t SET {column} = {value}"),
            format!("UPDATE t SET {column} = {value} WHERE id = 1"),
            format!(
                "INSERT INTO t VALUES (1, 0), (2, 0) ON CONFLICT (id, n) DO UPDATE SET {column} = {value}"
            ),
        ];
        // PostgreSQL does not convert the record of a SELECT.
        if column != "r" {
            let insert = format!("INSERT INTO t (id, n, {column}) SELECT id, 1, {value} FROM t");
            all.extend([format!("{insert} WHERE id = 1"), insert]);
        }
        all
    };
    for node in &nodes {
        for (column, value, code) in assignments {
            for statement in statements(column, value) {
                are_refused(node, &[(&statement, code)])?;
                node.run(&format!("BEGIN; UPDATE t SET source = '1010'; {statement}"))?;
                let stored = format!(
                    "SELECT count(*) FROM t WHERE btrim({column}::text, '(){{}}') = '1010'"
                );
                assert_eq!(node.integer(&stored)?, 1, "{statement}");
                node.run("ROLLBACK")?;
            }
        }
    }
    let alter =
        |value| format!("ALTER TABLE t ALTER r TYPE boxed USING ROW({value} || current_user)");
    are_refused(&nodes[0], &[(&alter("source"), "22001")])?;
    nodes[0].run(&alter("id"))?;
    all_see(&nodes, "SELECT r FROM t", "(1app)")
}

#[test]
fn row_constructors_that_would_be_printed_with_another_meaning_are_refused() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run("CREATE TYPE boxed AS (v varchar(4)); CREATE TYPE listed AS (v varchar(4)[])")?;
    let create = |rest: &str| {
        format!(
            "CREATE TABLE t (id int, a text, b text, c text, {rest}) WITH (distributed_by = 'id', num_parts = 2)"
        )
    };
    let differ = "ROW(a)::record <> ROW(b)::record";
    are_refused(
        &session,
        &[
            (&create(&format!("CHECK ({differ})")), "0A000"),
            (&create("g boxed GENERATED ALWAYS AS (ROW(a)) STORED"), "0A000"),
        ],
    )?;
    session.run(&create("r boxed DEFAULT ROW('x'), CHECK (ROW(a)::boxed <> ROW(b)::boxed AND (a, id) <> (b, 0) AND (a, id) < (b, 0))"))?;
    are_refused(
        &session,
        &[
            (&format!("CREATE UNIQUE INDEX ON t (id) WHERE {differ}"), "0A000"),
            (&format!("CREATE UNIQUE INDEX CONCURRENTLY ON t (id) WHERE {differ}"), "0A000"),
            (&format!("ALTER TABLE t ALTER a TYPE text USING current_user || ({differ})"), "0A000"),
            ("ALTER TABLE t ALTER c TYPE listed USING ROW(ARRAY[c || current_user])", "0A000"),
        ],
    )?;
    (1..=4).try_for_each(|id| {
        are_refused(&session, &[(&format!("INSERT INTO t VALUES ({id})"), "23514")])
    })
}

#[test]
fn a_key_with_a_null_element_is_looked_for_in_its_partition() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE p (k text[] PRIMARY KEY) WITH (distributed_by = 'k', num_parts = 4);
         CREATE TABLE c (k text[] REFERENCES p ON DELETE CASCADE) WITH (distributed_by = 'k', num_parts = 5);
         INSERT INTO p SELECT ARRAY[i::text, NULL] FROM generate_series(1, 20) AS i; SET array_nulls = off",
    )?;
    session.run("INSERT INTO c TABLE p; DELETE FROM p")?;
    assert_eq!(session.integer("SELECT count(*) FROM c")?, 0);
    Ok(())
}

#[test]
fn a_computed_unique_value_is_freed_under_any_settings() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    let insert = "INSERT INTO t VALUES (1, 'ab', pi()) ON CONFLICT DO NOTHING";
    session.run(
        "CREATE TABLE t (id int, b bytea, f float8) WITH (distributed_by = 'id', num_parts = 2);
         CREATE UNIQUE INDEX ON t ((b::text || f::text))",
    )?;
    for setting in ["bytea_output = escape", "extra_float_digits = 0"] {
        session.run(&format!("{insert}; SET {setting}; DELETE FROM t; RESET ALL; {insert}"))?;
        assert_eq!(session.integer("SELECT count(*) FROM t")?, 1, "{setting}");
    }
    Ok(())
}

#[test]
fn many_unique_arrays_are_freed_at_once() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE t (id int, k int[] UNIQUE) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    let insert = "INSERT INTO t SELECT i, ARRAY[i] FROM generate_series(1, 8) AS i";
    session.run(&format!("{insert}; DELETE FROM t; {insert}"))?;
    assert_eq!(session.integer("SELECT count(*) FROM t")?, 8);
    Ok(())
}
