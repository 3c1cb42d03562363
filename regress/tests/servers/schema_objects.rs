//! Views, functions and sequences that every node has stay the same on all, with their rights.

use std::time::Duration;

use regress::{Session, TestCluster, eventually};

use crate::privileges::administer;
use crate::twins::are_refused;

/// Two nodes, a role `guest`, and a session of the ordinary role on each node.
fn set() -> anyhow::Result<(TestCluster, Session, Session)> {
    let cluster = TestCluster::up(2)?;
    administer(&cluster, "CREATE ROLE guest")?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    Ok((cluster, one, two))
}

/// Runs each statement on `one`. It must change the answer to its question, and alike on `two`.
fn reach(one: &Session, two: &Session, changes: &[(&str, &str)]) -> anyhow::Result<()> {
    let mut missed = Vec::new();
    for (statement, question) in changes {
        let before = one.rows(question)?;
        one.run(statement)?;
        let after = one.rows(question)?;
        assert_ne!(after, before, "{statement}");
        if two.rows(question)? != after {
            missed.push(statement);
        }
    }
    assert!(missed.is_empty(), "on one node only: {missed:#?}");
    Ok(())
}

const COLUMNS: &str =
    "SELECT attname, atthasdef FROM pg_attribute WHERE attrelid = 's.v'::regclass";
const OPTIONS: &str = "SELECT reloptions FROM pg_class WHERE oid = 's.v'::regclass";
const READS_VIEW: &str = "SELECT has_table_privilege('guest', 's.v', 'SELECT')";
const DRAWS: &str = "SELECT has_sequence_privilege('guest', 's.t_id_seq', 'USAGE')";

/// Changes of the view `s.v` and of the sequence of `s.t`.
const CHANGES: [(&str, &str); 9] = [
    ("ALTER TABLE s.v SET (security_invoker)", OPTIONS),
    ("ALTER TABLE s.v ALTER a SET DEFAULT 1", COLUMNS),
    ("ALTER TABLE s.v RENAME a TO b", COLUMNS),
    ("ALTER VIEW s.v RENAME COLUMN b TO c", COLUMNS),
    ("GRANT SELECT ON s.v TO guest", READS_VIEW),
    ("REVOKE ALL ON ALL TABLES IN SCHEMA s FROM guest", READS_VIEW),
    ("GRANT ALL ON ALL SEQUENCES IN SCHEMA s TO guest", DRAWS),
    ("REVOKE ALL ON ALL SEQUENCES IN SCHEMA s FROM guest", DRAWS),
    ("ALTER TABLE s.v RENAME TO w", "SELECT to_regclass('s.w')"),
];

#[test]
fn every_form_of_a_change_reaches_all_nodes() -> anyhow::Result<()> {
    let (_cluster, one, two) = set()?;
    for table in [
        "SELECT shardman.distribute_schema('s'); CREATE TABLE s.t (id serial)",
        "CREATE TABLE s.t (id serial) WITH (distributed_by = 'id', num_parts = 2);
         CREATE POLICY p ON s.t USING (id IN (TABLE s.v))",
    ] {
        one.run(&format!("CREATE SCHEMA s; CREATE VIEW s.v AS SELECT 1 AS a; {table}"))?;
        reach(&one, &two, &CHANGES)?;
        one.run("DROP SCHEMA s CASCADE")?;
    }
    Ok(())
}

#[test]
fn what_a_view_of_a_distributed_schema_uses_stays_the_same() -> anyhow::Result<()> {
    let (_cluster, one, two) = set()?;
    one.run(
        "CREATE FUNCTION rate() RETURNS int LANGUAGE sql AS 'SELECT 19';
         CREATE VIEW base AS SELECT 100 AS net; CREATE TABLE only_here (a int);
         CREATE SCHEMA s; CREATE VIEW s.v AS SELECT net + rate() AS a FROM base;
         SELECT shardman.distribute_schema('s')",
    )?;
    let changes = [
        ("CREATE OR REPLACE FUNCTION rate() RETURNS int LANGUAGE sql AS 'SELECT 21'", "TABLE s.v"),
        ("CREATE OR REPLACE VIEW base AS SELECT 200 AS net", "TABLE s.v"),
        ("GRANT SELECT ON ALL TABLES IN SCHEMA s TO guest", READS_VIEW),
    ];
    reach(&one, &two, &changes)?;
    are_refused(&one, &[("CREATE OR REPLACE VIEW s.v AS TABLE only_here", "42P01")])
}

#[test]
fn default_privileges_count_for_new_functions_and_not_for_copies() -> anyhow::Result<()> {
    let (_cluster, one, two) = set()?;
    one.run(
        "CREATE SCHEMA s; CREATE FUNCTION s.old() RETURNS int RETURN 1; CREATE VIEW s.v AS SELECT 1;
         ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;
         ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO guest;
         SELECT shardman.distribute_schema('s'); CREATE FUNCTION s.new() RETURNS int RETURN 2",
    )?;
    let calls = |name| format!("SELECT has_function_privilege('guest', 's.{name}()', 'EXECUTE')");
    for node in [&one, &two] {
        let rights =
            [node.value(&calls("old"))?, node.value(&calls("new"))?, node.value(READS_VIEW)?];
        assert_eq!(rights, ["t", "f", "f"]);
    }
    Ok(())
}

#[test]
fn a_schema_that_is_distributed_again_keeps_nothing_outdated() -> anyhow::Result<()> {
    let (cluster, one, two) = set()?;
    let stamp = |value: i32| {
        format!(
            "CREATE OR REPLACE FUNCTION s.stamp() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.id := {value}; RETURN new; END'"
        )
    };
    let (distribute, undistribute) =
        ("SELECT shardman.distribute_schema('s')", "SELECT shardman.undistribute_schema('s')");
    one.run(&format!(
        "CREATE SCHEMA s; CREATE TABLE s.t (id int); {}; CREATE VIEW s.v AS SELECT 1 AS a;
         GRANT USAGE ON SCHEMA s TO guest; GRANT SELECT (a) ON s.v TO guest; {distribute}",
        stamp(1)
    ))?;
    one.run(undistribute)?;
    one.run(
        "REVOKE ALL ON FUNCTION s.stamp FROM PUBLIC; REVOKE ALL ON SCHEMA s FROM guest;
         REVOKE ALL ON s.v FROM guest",
    )?;
    one.run(distribute)?;
    let rights = "SELECT has_function_privilege('guest', 's.stamp()', 'EXECUTE'), has_schema_privilege('guest', 's', 'USAGE'),
                         has_any_column_privilege('guest', 's.v', 'SELECT')";
    assert_eq!(two.rows(rights)?, [vec![Some("f".to_owned()); 3]]);
    one.run(undistribute)?;
    for change in [
        "CREATE RULE keep AS ON DELETE TO s.v DO INSTEAD NOTHING",
        "CREATE TRIGGER stamp INSTEAD OF INSERT ON s.v FOR EACH ROW EXECUTE FUNCTION s.stamp()",
        "ALTER VIEW s.v ALTER a SET DEFAULT 2",
    ] {
        are_refused(&one, &[(&format!("{change}; {distribute}"), "55000")])?;
    }
    let given_away = format!("ALTER FUNCTION s.stamp OWNER TO guest; {distribute}");
    are_refused(&cluster.superuser(1)?, &[(&given_away, "55000")])?;
    one.run(&stamp(2))?;
    are_refused(&one, &[(distribute, "55000")])
}

#[test]
fn undistribute_schema_drops_nothing_but_views_on_other_nodes() -> anyhow::Result<()> {
    let (_cluster, one, two) = set()?;
    one.run(
        "CREATE SCHEMA s CREATE TABLE t (id int PRIMARY KEY, up int REFERENCES t) CREATE VIEW v AS SELECT id FROM t;
         SELECT shardman.distribute_schema('s')",
    )?;
    let undistribute = "SELECT shardman.undistribute_schema('s')";
    for dependent in [
        "CREATE TABLE other (whole s.t)",
        "CREATE TABLE other (id int) WITH (distributed_by = 'id'); CREATE POLICY p ON other USING (id IN (TABLE s.v))",
    ] {
        two.run(dependent)?;
        are_refused(&one, &[(undistribute, "2BP01")])?;
        two.run("DROP TABLE other")?;
    }
    one.run(undistribute)?;
    assert_eq!(two.integer("SELECT count(to_regclass('s.v'))")?, 0);
    Ok(())
}

#[test]
fn a_sequence_keeps_its_owner_when_a_superuser_distributes_it() -> anyhow::Result<()> {
    let (cluster, one, two) = set()?;
    one.run("CREATE SCHEMA s CREATE SEQUENCE ticket CREATE TABLE t (id int)")?;
    let admin = cluster.superuser(1)?;
    admin.run("SELECT shardman.distribute_schema('s'); ALTER TABLE s.t ADD n serial")?;
    let own =
        "SELECT count(*) FROM pg_sequences WHERE schemaname = 's' AND sequenceowner = current_user";
    assert_eq!([one.integer(own)?, two.integer(own)?], [2, 2]);
    Ok(())
}

#[test]
fn changes_of_what_a_policy_uses_reach_all_nodes_with_what_they_need() -> anyhow::Result<()> {
    let (cluster, one, two) = set()?;
    one.run(
        "CREATE SCHEMA s; CREATE VIEW s.v AS SELECT 1 AS a;
         CREATE AGGREGATE total(int) (sfunc = int4pl, stype = int, initcond = 0);
         CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE POLICY p ON t USING (id < (SELECT total(a) FROM s.v));
         CREATE FUNCTION nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
         CREATE FUNCTION seven() RETURNS int RETURN 7; GRANT SELECT ON s.v TO guest",
    )?;
    let (total, rules) =
        ("SELECT total(a) FROM s.v", "SELECT rulename FROM pg_rules WHERE schemaname = 's'");
    let triggers = "SELECT tgname FROM pg_trigger WHERE tgrelid = 's.v'::regclass";
    let changes = [
        (
            "CREATE OR REPLACE AGGREGATE total(int) (sfunc = int4pl, stype = int, initcond = 5)",
            total,
        ),
        ("CREATE OR REPLACE VIEW s.v AS SELECT seven() AS a", total),
        ("CREATE RULE r AS ON DELETE TO s.v DO INSTEAD NOTHING", rules),
        ("DROP RULE r ON s.v", rules),
        (
            "CREATE TRIGGER g INSTEAD OF DELETE ON s.v FOR EACH ROW EXECUTE FUNCTION nothing()",
            triggers,
        ),
        ("DROP TRIGGER g ON s.v", triggers),
        ("GRANT USAGE ON SCHEMA s TO guest", "SELECT has_schema_privilege('guest', 's', 'USAGE')"),
    ];
    reach(&one, &two, &changes)?;
    let owner = "SELECT proowner::regrole FROM pg_proc WHERE proname = 'seven'";
    let changes = [
        ("DROP OWNED BY guest", READS_VIEW),
        ("ALTER FUNCTION seven OWNER TO guest", owner),
        ("REASSIGN OWNED BY guest TO app", owner),
    ];
    reach(&cluster.superuser(1)?, &two, &changes)
}

#[test]
fn a_revoke_waits_for_a_transaction_with_which_its_view_comes_along() -> anyhow::Result<()> {
    let (cluster, one, two) = set()?;
    one.run(
        "CREATE SCHEMA s; CREATE VIEW s.v AS SELECT 1 AS a; GRANT SELECT ON s.v TO guest;
         CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    one.run("BEGIN; CREATE POLICY p ON t USING (id IN (TABLE s.v))")?;
    let revoker = cluster.session(1)?;
    std::thread::scope(|scope| {
        let revoking = scope.spawn(move || revoker.run("REVOKE ALL ON s.v FROM guest"));
        eventually("the REVOKE waits or is done", Duration::from_secs(30), || {
            let waiting = one.integer("SELECT count(*) FROM pg_locks WHERE NOT granted")?;
            Ok((waiting > 0 || revoking.is_finished()).then_some(()))
        })?;
        one.run("COMMIT")?;
        revoking.join().expect("no panic")
    })?;
    assert_eq!(two.value(READS_VIEW)?, "f");
    Ok(())
}

#[test]
fn every_form_of_a_managed_roles_membership_reaches_all_nodes() -> anyhow::Result<()> {
    let (cluster, _one, two) = set()?;
    let admin = cluster.superuser(1)?;
    admin.run("CREATE ROLE clerk IN ROLE global")?;
    let groups = "SELECT roleid::regrole::text FROM pg_auth_members WHERE member = 'clerk'::regrole ORDER BY 1";
    let changes =
        [("CREATE ROLE desk ROLE clerk", groups), ("ALTER GROUP guest ADD USER clerk", groups)];
    reach(&admin, &two, &changes)
}

#[test]
fn an_outdated_copy_gets_a_warning_when_it_is_used_again() -> anyhow::Result<()> {
    let (cluster, one, _two) = set()?;
    // A server writes a warning to its log before it sends it.
    let warnings = || -> anyhow::Result<usize> {
        let log = std::fs::read_to_string(cluster.dir().join("node1.log"))?;
        Ok(log
            .lines()
            .filter(|it| it.contains("WARNING") && it.contains("between the nodes"))
            .count())
    };
    let stamp = |value: i32| {
        format!(
            "CREATE OR REPLACE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.n := {value}; RETURN new; END'"
        )
    };
    let create = "CREATE TRIGGER g BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION stamp()";
    one.run("CREATE TABLE t (id int, n int) WITH (distributed_by = 'id', num_parts = 2)")?;
    one.run(&format!("{}; {create}; DROP TRIGGER g ON t; {create}", stamp(1)))?;
    assert_eq!(warnings()?, 0);
    let revoke = "REVOKE ALL ON FUNCTION stamp FROM PUBLIC".to_owned();
    for (count, change) in (1..).zip([stamp(2), revoke]) {
        one.run(&format!("DROP TRIGGER g ON t; {change}; {create}"))?;
        assert_eq!(warnings()?, count, "{change}");
        // As the hint says.
        one.run(&format!("{change}; DROP TRIGGER g ON t; {create}"))?;
        assert_eq!(warnings()?, count, "{change}");
    }
    assert_eq!(one.value("WITH i AS (INSERT INTO t SELECT generate_series(1, 6) RETURNING n) SELECT min(n) FROM i")?, "2");
    Ok(())
}

#[test]
fn no_statement_renames_a_column_on_one_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run("CREATE TABLE t (id int, v int) WITH (distributed_by = 'id', num_parts = 2)")?;
    for statement in [
        "ALTER VIEW t RENAME v TO w",
        "ALTER MATERIALIZED VIEW t RENAME v TO w",
        "ALTER FOREIGN TABLE t RENAME v TO w",
        "ALTER TYPE t RENAME ATTRIBUTE v TO w",
    ] {
        assert_eq!(one.failure(statement)?.code().code(), "0A000", "{statement}");
    }
    Ok(())
}

#[test]
fn drop_schema_if_exists_skips_a_missing_one_on_every_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run("SET shardman.broadcast_ddl = on; CREATE SCHEMA s; CREATE TABLE s.t (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    session.run("DROP SCHEMA IF EXISTS s, missing CASCADE")?;
    assert_eq!(cluster.session(2)?.value("SELECT to_regnamespace('s') IS NULL")?, "t");
    Ok(())
}

#[test]
fn elements_of_create_schema_that_would_stay_on_one_node_are_refused() -> anyhow::Result<()> {
    let (_cluster, one, two) = set()?;
    let table = "CREATE SCHEMA s CREATE TABLE t (id int)";
    let sharded = format!("{table} WITH (distributed_by = 'id', num_parts = 2)");
    let trigger = "CREATE TRIGGER same BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()";
    are_refused(
        &one,
        &[
            (&format!("{sharded} GRANT SELECT ON t TO guest"), "0A000"),
            (&format!("{sharded} {trigger}"), "0A000"),
            ("SET shardman.broadcast_ddl = on; CREATE SCHEMA s CREATE SEQUENCE ticket", "0A000"),
        ],
    )?;
    // A distributed schema goes to the other nodes when it is complete.
    one.run(&format!(
        "SET shardman.schema_based_sharding = on; {table} {trigger} GRANT SELECT ON t TO guest"
    ))?;
    assert_eq!(two.value("SELECT has_table_privilege('guest', 's.t', 'SELECT')")?, "t");
    Ok(())
}

#[test]
fn session_user_is_refused_as_a_role_for_all_nodes() -> anyhow::Result<()> {
    let (_cluster, one, two) = set()?;
    one.run("CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2)")?;
    let statements = [
        "REVOKE DELETE ON t FROM SESSION_USER",
        "CREATE POLICY p ON t TO guest, SESSION_USER USING (true)",
        "ALTER TABLE t OWNER TO SESSION_USER",
        "ALTER ROLE SESSION_USER SET work_mem = '5MB'",
        "ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO SESSION_USER",
    ];
    are_refused(&one, &statements.map(|statement| (statement, "0A000")))?;
    one.run(
        "REVOKE DELETE ON t FROM CURRENT_USER; CREATE POLICY p ON t USING (SESSION_USER = 'app')",
    )?;
    assert_eq!(two.value("SELECT has_table_privilege('t', 'DELETE')")?, "f");
    Ok(())
}
