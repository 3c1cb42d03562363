//! Each internal function that every role may execute refuses a role without rights, or is listed
//! here with the reason why it need not.

use regress::{Session, TestCluster};

/// Internal functions that a role without rights may call, and why that does no harm.
const OPEN: &[(&str, &str)] = &[
    ("all_lock_waits", "it is behind a public view"),
    ("argument_types", "it reads public catalogues with the caller's rights"),
    ("begin_exchange", "it draws a random name"),
    ("ctid_of_place", "it computes with its argument"),
    ("current_command", "it shows the caller's own command number"),
    ("current_row", "it reads a cursor of the caller's own session"),
    ("definition_digest", "it reads public catalogues with the caller's rights"),
    ("describe_ranges", "it reads public catalogues with the caller's rights"),
    ("distribute_on", "it checks the table's owner, which is tested below"),
    ("end_exchange", "it deletes rows that the caller's own session keeps"),
    ("given_values", "it shows the sequences that the caller may read"),
    ("has_pgzlog_metadata", "it runs with the caller's rights"),
    ("hash_label", "it computes with its arguments"),
    ("hold_advisory_lock", "advisory locks are open to every role"),
    ("index_differences", "it reads public catalogues with the caller's rights"),
    ("input_names", "it reads public catalogues with the caller's rights"),
    ("is_current_partition", "it reads a cursor of the caller's own session"),
    ("is_first_change", "it compares its arguments with the caller's transaction"),
    ("jobs_json", "it is behind a public view"),
    ("list_replica_holders", "it is behind a public view"),
    ("list_standbys", "it is behind a public view"),
    ("list_zones", "it is behind a public view"),
    ("local_log_position", "it is behind a public view"),
    ("log_states", "it is behind a public view"),
    ("name_in_hex", "it reads public catalogues with the caller's rights"),
    ("note_conflict", "it keeps its arguments in the caller's session"),
    ("on_all_nodes", "it checks for pg_monitor by the question, which `privileges` tests"),
    ("own_keys", "it hashes its argument"),
    ("pace_copy", "it does nothing outside of a job's process"),
    ("pgzlog_check", "it runs with the caller's rights"),
    ("place", "it numbers tables for the caller's own session"),
    ("print_bound", "it runs with the caller's rights"),
    ("proposed_row", "it returns what the same transaction has noted, which is tested below"),
    ("qualified_text", "it prints its argument"),
    ("query_columns", "it runs with the caller's rights"),
    ("query_rows", "it runs with the caller's rights"),
    ("release_advisory_lock", "advisory locks are open to every role"),
    ("replicate_once", "it runs with the caller's rights"),
    ("row_is_allowed", "it raises an error or returns true"),
    ("scatter", "it keeps the caller's own rows"),
    ("take_advisory_lock", "advisory locks are open to every role"),
    ("take_conflict", "it returns a ctid that the same session has noted"),
];

/// The name of each such function, and a call of it. Numbers name the replicated table `t1`, or the
/// first node. SQL cannot call a function that takes `internal` or returns `trigger`.
const CALLS: &str = "
    SELECT p.proname, format('SELECT 1 FROM (SELECT %s.%I(%s) OFFSET 0) AS call (result) WHERE result IS NULL',
           p.pronamespace::regnamespace, p.proname,
           (SELECT string_agg(CASE WHEN y.typtype = 'p' THEN 'ROW(1)::t1'
                                   ELSE format('%L::%s', CASE WHEN y.typcategory = 'A' THEN '{}'
                                                              WHEN y.typname = 'int8' THEN (SELECT table_id::text FROM shardman.replicated_table)
                                                              WHEN y.typname IN ('text', 'name', 'regclass') THEN 't1'
                                                              ELSE '1' END, y.oid::regtype) END, ', ' ORDER BY a.n)
            FROM unnest(p.proargtypes::oid[]) WITH ORDINALITY AS a (type, n) JOIN pg_type AS y ON y.oid = a.type))
    FROM pg_proc AS p
         JOIN pg_depend AS d ON d.classid = 'pg_proc'::regclass AND d.objid = p.oid AND d.deptype = 'e'
         JOIN pg_extension AS e ON e.oid = d.refobjid AND e.extname = 'shardman'
    WHERE has_function_privilege('guest', p.oid, 'EXECUTE')
      AND coalesce(obj_description(p.oid, 'pg_proc'), 'internal:') LIKE 'internal:%'
      AND 'internal'::regtype <> ALL (p.proargtypes::oid[]) AND p.prorettype <> 'trigger'::regtype
    ORDER BY 1";

/// Documented functions, called for objects of another role.
const NOT_THE_OWNERS: &[&str] = &[
    "check_replicated('t1')",
    "repair_replicated('t1')",
    "unreplicate_table('t1')",
    "replicate_table('ordinary')",
    "distribute_table('ordinary', 'id')",
    "distribute_tables('{ordinary}')",
    "distribute_on(1, 'ordinary', 'id', 2, false, false)",
    "distribute_on(2, 'sharded', 'id', 2, false, false)",
    "create_hash_partitions(1, 'ordinary', 'id', 2, true, wait => false)",
    "undistribute_table('sharded')",
    "redistribute_table('sharded', num_parts => 3)",
    "split_partition((SELECT min(part_name) FROM shardman.parts WHERE rel = 'sharded'::regclass))",
    "rm_table('sharded')",
    "distribute_schema('private')",
    "create_subpart('ranged', 0, '{2026-01-01,2026-02-01}')",
    "retention('ranged', '1 month')",
    "nextval('sharded_n_seq')",
    "setval('sharded_n_seq', 5)",
    "unused_value('sharded_n_seq')",
];

/// The SQLSTATE that a statement ends with.
fn outcome(session: &Session, sql: &str) -> anyhow::Result<String> {
    let Err(error) = session.run(sql) else { return Ok("success".into()) };
    match regress::db_error(&error) {
        Some(report) => Ok(format!("{} {}", report.code().code(), report.message())),
        None => Err(error),
    }
}

#[test]
fn internal_functions_check_their_caller() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    cluster.superuser(1)?.run("CREATE ROLE guest LOGIN IN ROLE global")?;
    one.run(
        "CREATE TABLE t1 (id int PRIMARY KEY) WITH (replicated);
         CREATE TABLE sharded (id int PRIMARY KEY, n serial) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE ranged (id int, n int, at date DEFAULT '2026-01-15') WITH (distributed_by = 'id', num_parts = 2, partition_by = 'at');
         CREATE TABLE ordinary (id int PRIMARY KEY); CREATE SCHEMA private",
    )?;
    let guest = cluster.session_as("guest", 1)?;
    let functions: Vec<Vec<String>> =
        one.rows(CALLS)?.into_iter().map(|row| row.into_iter().flatten().collect()).collect();
    for (name, _) in OPEN {
        assert!(functions.iter().any(|it| it[0] == *name), "{name} is listed and does not exist");
    }

    let mut unguarded = Vec::new();
    for function in functions.iter().filter(|it| OPEN.iter().all(|(name, _)| it[0] != *name)) {
        let call = &function[1];
        // Any role can have its SQL run in a session between nodes.
        let on_other_node =
            format!("SELECT * FROM shardman.node_query('2', $sql${call}$sql$) AS t (one int)");
        for sql in [call, &on_other_node] {
            let outcome = outcome(&guest, sql)?;
            if !outcome.starts_with("42501") && !outcome.starts_with("0A000") {
                unguarded.push(format!("{sql}: {outcome}"));
            }
        }
    }
    for call in NOT_THE_OWNERS {
        let outcome = outcome(&guest, &format!("SELECT shardman.{call}"))?;
        if !outcome.starts_with("42501") {
            unguarded.push(format!("{call}: {outcome}"));
        }
    }
    assert!(unguarded.is_empty(), "these need a check of their caller:\n{}", unguarded.join("\n"));
    assert_eq!(one.integer("SELECT count(*) FROM shardman.cmd_log WHERE owner = 'guest'")?, 0);

    // A node session serves another role in its next transaction.
    guest.run("SELECT shardman.note_conflict('(0,1)'::tid, ROW(7)::t1)")?;
    assert_eq!(guest.rows("SELECT shardman.proposed_row(ROW(1)::t1)")?, [[None]]);

    // Nodes themselves pass the check of `before_update`, when rows leave their partitions.
    one.run(
        "CREATE FUNCTION count_up() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.n := new.n + 1; RETURN new; END';
         SELECT shardman.create_subpart('ranged', 0, '{2026-01-01,2026-02-01}')",
    )?;
    for table in ["sharded", "ranged"] {
        one.run(&format!(
            "CREATE TRIGGER count_up BEFORE UPDATE ON {table} FOR EACH ROW EXECUTE FUNCTION count_up()"
        ))?;
        one.run(&format!("INSERT INTO {table} (id, n) SELECT generate_series(1, 20), 0"))?;
        one.run(&format!("UPDATE {table} SET id = id + 100"))?;
        assert_eq!(one.integer(&format!("SELECT count(*) FROM {table} WHERE n = 1"))?, 20);
    }

    // The triggers of replicated tables do nothing for a role that puts them on a table of its own.
    guest.run(
        "CREATE TEMP TABLE own (id int);
         CREATE TRIGGER first BEFORE INSERT ON own EXECUTE FUNCTION shardman.lock_replicated_table();
         CREATE TRIGGER last AFTER INSERT ON own EXECUTE FUNCTION shardman.replicate_changes()",
    )?;
    let inserted = outcome(&guest, "INSERT INTO own VALUES (1)")?;
    assert!(!inserted.starts_with("XX000"), "{inserted}");
    assert_eq!(cluster.session(2)?.integer("SELECT count(*) FROM t1")?, 0);
    Ok(())
}

#[test]
fn a_null_for_a_required_argument_is_no_internal_error() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE t (id int)")?;
    let calls = [
        "SELECT shardman.distribute_table(NULL, 'id')",
        "SELECT shardman.distribute_table('t', NULL)",
        "SELECT shardman.redistribute_table(NULL)",
        "SELECT shardman.retention(NULL, NULL, NULL, NULL)",
        "SELECT shardman.attach_subpart('t', NULL, NULL)",
    ];
    crate::twins::are_refused(&session, &calls.map(|call| (call, "22004")))
}

#[test]
fn a_null_in_an_array_argument_is_no_internal_error() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let calls = [
        "SELECT shardman.restore_cluster('{NULL}')",
        "SELECT shardman.restore_cluster(lost => '{NULL}')",
        "SELECT shardman.row_images(1, '{NULL}')",
    ];
    crate::twins::are_refused(&cluster.superuser(1)?, &calls.map(|call| (call, "22004")))
}
