//! Servers that join: what they lack, and what the logs say of it.

use anyhow::ensure;
use regress::TestCluster;

const SECRET: &str = "xyzzy-plugh";

#[test]
fn a_server_joins_through_any_node_and_is_told_what_it_lacks() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, admin, two) = (cluster.session(1)?, cluster.superuser(1)?, cluster.superuser(2)?);
    // Its home is the first node, not the one that admits the server.
    one.run("CREATE TABLE m (id integer PRIMARY KEY) WITH (replicated); INSERT INTO m VALUES (1)")?;
    one.run(
        "CREATE TABLE parted (id integer PRIMARY KEY) PARTITION BY LIST (id) WITH (replicated);
         CREATE TABLE part PARTITION OF parted DEFAULT",
    )?;
    let third = cluster.member_id(3)?;
    admin.value(&format!("SELECT shardman.wait_cmd(shardman.rm_node({third}))"))?;
    cluster.superuser(3)?.run("SELECT shardman.leave_cluster(drop_tables => true)")?;
    one.run(
        "SET shardman.broadcast_ddl = on;
         CREATE SCHEMA s;
         RESET shardman.broadcast_ddl;
         CREATE TABLE s.t (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 4)",
    )?;

    // Something of the new server's own is in the way.
    cluster.session(3)?.run("CREATE SCHEMA s; CREATE TABLE s.t (own integer)")?;
    let add =
        format!("SELECT shardman.add_node('{} password={SECRET}')", cluster.superuser_connstr(3));
    let error = two.failure(&add)?;
    ensure!(error.code().code() == "42P07", "{error:?}");
    ensure!(error.message().contains(r#""s"."t" on node"#), "{error:?}");
    ensure!(error.detail().is_some_and(|it| it.contains("\"t\" already exists")), "{error:?}");
    ensure!(error.hint().is_some_and(|hint| hint.contains("again")), "{error:?}");
    // One that is joining keeps nobody from planning.
    ensure!(admin.integer("SELECT count(*) FROM shardman.rebalance_plan()")? == 0);
    cluster.session(3)?.run("DROP TABLE s.t")?;
    let id = two.integer(&add)?;
    let three = cluster.session(3)?;
    ensure!(three.integer("SELECT shardman.my_id()")? == id);
    ensure!(three.integer("SELECT count(*) FROM m, s.t")? == 0);
    ensure!(three.integer("SELECT count(*) FROM m")? == 1);

    let log = std::fs::read_to_string(cluster.dir().join("node2.log"))?;
    ensure!(
        log.contains(r#""s"."t" on node"#) && log.contains("writers of replicated tables waited")
    );
    ensure!(!log.contains(SECRET), "the log has the password");
    Ok(())
}

#[test]
fn roles_of_another_cluster_leave_the_nodes_their_login() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.superuser(1)?;
    let verifier = "SELECT rolpassword FROM pg_authid WHERE rolname = 'shardman_node'";
    let before = one.value(verifier)?;
    // As pg_dumpall --roles-only writes it.
    let alter = "ALTER ROLE shardman_node WITH NOSUPERUSER NOINHERIT NOCREATEROLE NOCREATEDB LOGIN NOREPLICATION NOBYPASSRLS PASSWORD 'SCRAM-SHA-256$1:c2FsdA==$c3RvcmVk:c2VydmVy'";
    one.run(alter)?;
    one.run("CREATE DATABASE elsewhere")?;
    let elsewhere = cluster.superuser_connstr(1).replace("dbname=postgres", "dbname=elsewhere");
    regress::Session::open(&elsewhere)?.run(alter)?;
    ensure!(one.value(verifier)? == before);
    cluster.node_session(1)?;
    Ok(())
}

/// A superuser runs these statements on a node that joins.
#[test]
fn a_roles_search_path_reaches_a_new_node_as_text() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let one = cluster.superuser(1)?;
    one.run("CREATE ROLE clerk IN ROLE global")?;
    let path = "SELECT rolconfig[1] FROM pg_roles WHERE rolname = 'clerk'";
    for (stored, described) in
        [(r#"$user, Shop ,"Grö,""ße",a;b"#, r#""$user", shop, "Grö,""ße", "a;b""#), ("", r#""""#)]
    {
        one.run(&format!("SELECT set_config('search_path', '{stored}', false)"))?;
        one.run("ALTER ROLE clerk SET search_path FROM CURRENT; RESET search_path")?;
        one.run(&one.value(
            "SELECT s FROM unnest(shardman.describe_managed_roles()) AS s WHERE s ~ 'search_path'",
        )?)?;
        assert_eq!(one.value(path)?, format!("search_path={described}"));
    }
    Ok(())
}
