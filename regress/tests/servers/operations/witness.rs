//! Two nodes and a server that only votes.

use anyhow::{Context, ensure};
use regress::{ORDINARY_ROLE, Session, Shape, TestCluster, eventually, poll_slowly};

use super::bank::{ACCOUNTS, BOUND, add_standby, amid_transfers, bank, lose};
use crate::waiting::until;

/// A server that belongs to no cluster yet.
pub fn plain_server() -> anyhow::Result<TestCluster> {
    let server = TestCluster::untouched(&Shape {
        nodes: 1,
        is_plain: true,
        config: &["shared_preload_libraries=shardman", "shardman.database=postgres"],
    })?;
    server.session(1)?.run("CREATE EXTENSION shardman")?;
    Ok(server)
}

#[test]
fn with_a_witness_one_of_two_nodes_may_be_lost() -> anyhow::Result<()> {
    let (cluster, witness) = (TestCluster::up(2)?, plain_server()?);
    let (one, admin) = (bank(&cluster)?, cluster.superuser(1)?);
    let standby = add_standby(&cluster, &cluster.superuser_connstr(2), 4)?;
    let second = cluster.member_id(2)?;
    let switch_over = format!("SELECT shardman.switch_over({second})");
    let refused = admin.failure(&switch_over)?;
    ensure!(refused.hint().is_some_and(|hint| hint.contains("add_witness")), "{refused:?}");

    let add = format!("SELECT shardman.add_witness('{}')", witness.connstr(1));
    let id = admin.integer(&add)?;
    ensure!(admin.integer(&add)? == id, "it is added twice");
    let stands = format!("SELECT state || ' ' || raft_role FROM shardman.nodes WHERE id = {id}");
    eventually("it votes", BOUND, || Ok((one.value(&stands)? == "witness voter").then_some(())))?;
    admin.run("SELECT shardman.add_log('l')")?;
    one.run(
        "CREATE TABLE late (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 6);
         CREATE TABLE copied (id integer PRIMARY KEY) WITH (replicated);
         CREATE TABLE logged (id integer PRIMARY KEY) WITH (replicated, log = 'l');
         INSERT INTO late SELECT generate_series(1, 100); INSERT INTO copied VALUES (1)",
    )?;
    one.run("INSERT INTO logged VALUES (1)")?;
    let dump = cluster.ctl(&["dump", &witness.superuser_connstr(1)]);
    ensure!(
        dump.is_err_and(|it| it.to_string().contains("connect to an active node")),
        "a witness was dumped"
    );
    let there = witness.session(1)?;
    ensure!(
        there.value("SELECT to_regclass('late') IS NULL AND to_regclass('copied') IS NULL")? == "t"
    );
    let refused = there.failure("CREATE TABLE own (id integer PRIMARY KEY) WITH (replicated)")?;
    ensure!(refused.message().contains("is a witness"), "{refused:?}");
    poll_slowly("all is well", BOUND, || {
        let troubles = admin.value(
            "SELECT coalesce(string_agg(detail, '; '), '') FROM shardman.health() WHERE NOT ok",
        )?;
        ensure!(troubles.is_empty(), "{troubles}");
        Ok(Some(()))
    })?;
    admin.run("SELECT shardman.create_restore_point('with a witness')")?;

    // The other node goes on, and the standby takes the place.
    let first = [cluster.connstr(1)];
    amid_transfers(&first, || lose(&standby, || cluster.on_node("kill", 2).map(drop)))?;
    ensure!(standby.session()?.integer("SELECT count(*) FROM late")? == 100);

    let appliers =
        "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'shardman log worker'";
    ensure!(witness.superuser(1)?.integer(appliers)? == 0, "the witness applies a log");

    // Without the witness the two go on, and say what is wrong.
    witness.on_node("stop", 1)?;
    let two = standby.session()?;
    // The witness may have led.
    for session in [&one, &two] {
        eventually("the two have a leader", BOUND, || {
            session.run("COMMENT ON TABLE late IS 'changed without the witness'").map(Some)
        })?;
    }
    for session in [&one, &two] {
        session.run("UPDATE account SET balance = balance + 0; INSERT INTO copied SELECT max(id) + 1 FROM copied")?;
        session.run("CREATE TABLE more (id integer PRIMARY KEY) WITH (distributed_by = 'id'); DROP TABLE more")?;
    }
    let transaction = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM account; COMMIT";
    poll_slowly("snapshots of both nodes", BOUND, || {
        // A failure leaves its session in the transaction.
        cluster.session(1)?.run(transaction).map(Some)
    })?;
    let silent =
        admin.value("SELECT detail FROM shardman.health() WHERE \"check\" = 'nodes answer'")?;
    ensure!(silent.contains(&format!("node {id} ")), "{silent}");
    witness.on_node("start", 1)?;

    // It may become a node like the others, and go again.
    let add = format!("SELECT shardman.add_node('{}')", witness.connstr(1));
    ensure!(eventually("it is a node", BOUND, || admin.integer(&add).map(Some))? == id);
    let there = witness.session_as(ORDINARY_ROLE, 1)?;
    ensure!(there.integer("SELECT count(*) FROM late")? == 100);
    ensure!(there.integer("SELECT count(*) FROM copied")? == 3);
    one.run("INSERT INTO logged VALUES (2)")?;
    until(&there, "count(*) = 2 FROM logged")?;
    admin.value(&format!("SELECT shardman.wait_cmd(shardman.rm_node({id}))"))?;
    poll_slowly("it is none any more", BOUND, || {
        let there = Session::open(&witness.connstr(1))?;
        Ok(there.value("SELECT shardman.my_id() IS NULL")?.eq("t").then_some(()))
    })
    .context("it was removed")?;
    ensure!(one.integer("SELECT sum(balance) FROM account")? == ACCOUNTS * 1000);
    Ok(())
}
