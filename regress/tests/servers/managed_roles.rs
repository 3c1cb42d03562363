//! Roles in the role `global` are the same on every node.

use std::time::Duration;

use anyhow::ensure;
use regress::{Session, Shape, TestCluster, eventually};

use crate::one_node_data::warnings;
use crate::twins::are_refused;

/// All that PostgreSQL keeps about managed roles.
const ROLES: &str = "SELECT r.rolname, a.rolpassword, a.rolcanlogin, a.rolsuper, a.rolcreatedb, a.rolconnlimit, a.rolvaliduntil,
            ARRAY(SELECT g.rolname || m.admin_option FROM pg_auth_members AS m JOIN pg_roles AS g ON g.oid = m.roleid
                  WHERE m.member = a.oid ORDER BY 1),
            ARRAY(SELECT s.setconfig FROM pg_db_role_setting AS s WHERE s.setrole = a.oid),
            shobj_description(a.oid, 'pg_authid')
     FROM shardman.users AS r JOIN pg_authid AS a ON a.oid = r.role ORDER BY 1";

fn roles(node: &Session) -> anyhow::Result<Vec<Vec<Option<String>>>> {
    node.run("RESET ROLE")?;
    node.rows(ROLES)
}

fn agree(nodes: &[Session]) -> anyhow::Result<Vec<Vec<Option<String>>>> {
    let first = roles(&nodes[0])?;
    for node in &nodes[1..] {
        let other = roles(node)?;
        ensure!(first == other, "{first:?}\n{other:?}");
    }
    Ok(first)
}

#[test]
fn a_managed_role_is_the_same_on_every_node() -> anyhow::Result<()> {
    let cluster = TestCluster::untouched(&Shape { nodes: 2, is_plain: false, config: &[] })?;
    let mut nodes = vec![cluster.superuser(1)?, cluster.superuser(2)?];
    nodes[1].run("ALTER SYSTEM SET log_statement = 'all'; ")?;
    nodes[1].run("SELECT pg_reload_conf()")?;
    eventually("the setting is in force", Duration::from_secs(60), || {
        Ok((nodes[1].value("SHOW log_statement")? == "all").then_some(()))
    })?;
    let statements = [
        "CREATE ROLE app LOGIN PASSWORD 'geheim' CONNECTION LIMIT 7 IN ROLE global",
        "CREATE USER dba CREATEDB CREATEROLE IN ROLE global",
        "ALTER ROLE app VALID UNTIL '2041-02-03 04:05:06+00' PASSWORD 'geheim'",
        "ALTER ROLE app SET search_path = \"a b\", public",
        "ALTER ROLE app SET application_name = 'it''s'",
        "ALTER ROLE app RESET ALL",
        "ALTER ROLE app SET search_path = \"a b\", public",
        "GRANT app TO dba WITH ADMIN OPTION",
        "GRANT pg_monitor TO app",
        "COMMENT ON ROLE app IS 'the application'",
        "ALTER ROLE app RENAME TO application",
        "CREATE ROLE short_lived IN ROLE global",
        "REVOKE pg_monitor FROM application",
        "DROP ROLE short_lived",
        // From PostgreSQL 16 on CREATEROLE alone is not enough to put a role into another.
        "GRANT global TO dba WITH ADMIN OPTION",
    ];
    for (number, sql) in statements.iter().enumerate() {
        let before = agree(&nodes)?;
        // The second logs what it gets, so it takes no clear text from a client.
        let at = if sql.contains("geheim") { 0 } else { number % 2 };
        nodes[at].run(sql)?;
        let after = agree(&nodes).map_err(|error| error.context(format!("after {sql}")))?;
        ensure!(before != after, "nothing was changed by {sql}");
    }
    let log = std::fs::read_to_string(cluster.dir().join("node2.log"))?;
    ensure!(log.contains("CREATE ROLE app"), "the log has what came from the other node");
    ensure!(!log.contains("geheim"), "a password travelled");

    // In a user's transaction, by a user who is managed too.
    let before = agree(&nodes)?;
    nodes[0].run("BEGIN; SET LOCAL ROLE dba; CREATE ROLE gone IN ROLE global; ROLLBACK")?;
    ensure!(before == agree(&nodes)?, "a rollback left something");
    nodes[0].run("BEGIN; SET LOCAL ROLE dba; CREATE ROLE kept IN ROLE global; COMMIT")?;
    ensure!(before.len() + 1 == agree(&nodes)?.len(), "a commit did not");

    // Others are a node's own, until they are told to be managed.
    nodes[0].run("CREATE ROLE here; GRANT application TO here")?;
    ensure!(nodes[1].integer("SELECT count(*) FROM pg_roles WHERE rolname = 'here'")? == 0);
    let error = nodes[0].failure("GRANT global TO here")?;
    ensure!(error.code().code() == "42704", "{error:?}");
    nodes[1].run("CREATE ROLE here")?;
    nodes[0].run("REVOKE application FROM here; GRANT global TO here")?;
    ensure!(agree(&nodes)?.len() == before.len() + 2);

    cluster.dev(&["add"])?;
    nodes.push(cluster.superuser(3)?);
    agree(&nodes)?;
    nodes[2].run("DROP ROLE kept")?;
    ensure!(agree(&nodes)?.len() == before.len() + 1);
    Ok(())
}

#[test]
fn a_new_node_gets_the_groups_and_settings_of_roles() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    cluster.superuser(1)?.run(
        "CREATE ROLE limited; CREATE ROLE \"in $code$ between\" IN ROLE limited; CREATE ROLE unused;
         CREATE ROLE eve LOGIN IN ROLE \"in $code$ between\"; ALTER ROLE eve SET work_mem = '7MB';
         CREATE ROLE ann LOGIN IN ROLE global, limited;
         CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2); INSERT INTO t VALUES (1), (2), (3);
         GRANT SELECT ON t TO eve, ann; ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY a ON t USING (true);
         CREATE POLICY b ON t AS RESTRICTIVE TO limited, unused USING (id = 1)",
    )?;
    cluster.dev(&["add"])?;
    for role in ["eve", "ann"] {
        assert_eq!(cluster.session_as(role, 2)?.integer("SELECT count(*) FROM t")?, 1);
    }
    assert_eq!(cluster.session_as("eve", 2)?.value("SHOW work_mem")?, "7MB");
    Ok(())
}

#[test]
fn a_server_that_joins_again_keeps_nothing_that_was_taken_away() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (admin, two) = (cluster.superuser(1)?, cluster.superuser(2)?);
    admin.run(
        "CREATE ROLE gone IN ROLE global; CREATE ROLE bob IN ROLE global, pg_read_all_data; ALTER ROLE bob SET work_mem = '7MB';
         CREATE TABLE t (id int, k int)
             WITH (distributed_by = 'id', num_parts = 1, partition_by = 'k', partition_bounds = '{{0,10}}')",
    )?;
    for step in ["drain_node", "rm_node"] {
        let job = admin.integer(&format!("SELECT shardman.{step}(2)"))?;
        admin.run(&format!("SELECT shardman.wait_cmd({job})"))?;
    }
    admin.run("DROP ROLE gone; REVOKE pg_read_all_data FROM bob; ALTER ROLE bob RESET ALL")?;
    two.run("SELECT shardman.leave_cluster(drop_tables => true)")?;
    let add = format!("SELECT shardman.add_node('{}')", cluster.superuser_connstr(2));
    are_refused(&admin, &[(&add, "55000")])?;
    two.run("DROP ROLE gone")?;
    admin.run(&add)?;
    agree(&[admin, two]).map(drop)
}

#[test]
fn a_node_that_returns_does_not_skip_a_change_of_a_managed_role() -> anyhow::Result<()> {
    const BOUND: Duration = Duration::from_secs(60);
    let cluster = TestCluster::up(3)?;
    let admin = cluster.superuser(1)?;
    admin.run("CREATE ROLE bob IN ROLE global, pg_read_all_data")?;
    for node in [1, 2] {
        cluster.superuser(node)?.run("CREATE ROLE here IN ROLE pg_read_all_data")?;
    }
    cluster.on_node("stop", 3)?;
    admin.run("REVOKE pg_read_all_data FROM bob, here")?;
    cluster.on_node("start", 3)?;
    let three = cluster.superuser(3)?;
    let failures = "SELECT count(*) FROM shardman.ddl_failure WHERE message LIKE '%here%'";
    eventually("it shows what it lacks", BOUND, || {
        Ok((three.integer(failures)? == 1).then_some(()))
    })?;
    three.run("CREATE ROLE here")?;
    let nodes = [admin, three];
    eventually("it makes the change", BOUND, || agree(&nodes).map(|_| Some(())))
}

#[test]
fn a_group_of_a_managed_role_is_renamed_and_dropped_on_every_node() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let nodes = [cluster.superuser(1)?, cluster.superuser(2)?];
    nodes.iter().try_for_each(|node| node.run("CREATE ROLE readers"))?;
    for sql in [
        "CREATE ROLE bob IN ROLE global, readers",
        "ALTER ROLE readers RENAME TO staff",
        "DROP ROLE staff",
    ] {
        nodes[0].run(sql)?;
        agree(&nodes)?;
    }
    Ok(())
}

#[test]
fn a_role_that_differs_gets_a_warning_when_it_becomes_managed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let nodes = [cluster.superuser(1)?, cluster.superuser(2)?];
    nodes.iter().try_for_each(|node| {
        node.run("CREATE ROLE same; CREATE ROLE \"it's %\"; CREATE ROLE bob")
    })?;
    nodes[1].run("ALTER ROLE \"it's %\" BYPASSRLS; GRANT pg_read_all_data TO bob")?;
    nodes[0].run("GRANT global TO same, \"it's %\"; ALTER GROUP global ADD USER bob")?;
    for (role, count) in [("same", 0), ("\"it's %\"", 1), ("bob", 1)] {
        assert_eq!(warnings(&cluster, &format!("role {role} differs"))?, count, "{role}");
    }
    Ok(())
}
