//! A server at a node's address that does not list the node's prepared transactions decides nothing about them.

use regress::{TestCluster, eventually};

use super::bank::BOUND;
use super::server::Server;
use crate::in_doubt::pause_recovery;
use crate::recovery::{TABLE, incarnation, prepare_by_hand, wait_until_none_is_in_doubt};

/// Node 1 commits a transaction whose part stays prepared on node 3. For a while an older copy of node 3 answers at that
/// node's address, and `meanwhile` is called with it and the part's name.
fn part_survives(
    copy: fn(&TestCluster, u16, u16) -> anyhow::Result<Server>,
    meanwhile: impl FnOnce(&Server, &str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    cluster.session(1)?.run(TABLE)?;
    let copy = copy(&cluster, 3, 3)?;
    let mut recovery = pause_recovery(&cluster)?;
    recovery.truncate(2);
    let coordinator = cluster.superuser(1)?;
    coordinator.run("BEGIN")?;
    let (xid, incarnation) =
        (coordinator.value("SELECT pg_current_xact_id()")?, incarnation(&cluster, 1)?);
    let key = prepare_by_hand(&cluster, 3, &format!("{incarnation}_{xid}"), "3")?;
    cluster.on_node("kill", 3)?;
    coordinator.run(&format!(
        "INSERT INTO shardman.commit_decision VALUES (1, {incarnation}, {xid}, '{{3}}', NULL, now()); COMMIT"
    ))?;

    copy.start()?;
    coordinator.run("SELECT shardman.recover_xacts()")?;
    meanwhile(&copy, &format!("sc_1_{incarnation}_{xid}_0_3"))?;
    copy.stop()?;

    cluster.on_node("start", 3)?;
    drop(recovery);
    wait_until_none_is_in_doubt(&cluster, 3)?;
    let count = format!("SELECT count(*) FROM t WHERE id = {key}");
    let rows = eventually("node 3 serves", BOUND, || coordinator.integer(&count).map(Some))?;
    assert_eq!(rows, 1);
    Ok(())
}

#[test]
fn a_decision_is_kept_while_a_standby_has_the_address_of_a_participant() -> anyhow::Result<()> {
    part_survives(Server::standby_of, |_, _| Ok(()))
}

#[test]
fn an_old_backup_of_a_participant_neither_settles_nor_aborts_a_transaction() -> anyhow::Result<()> {
    part_survives(Server::backup_of, |backup, gid| {
        let outcome = format!("SELECT shardman.transaction_outcome('{gid}')");
        assert_eq!(backup.superuser()?.value(&outcome)?, "unknown");
        Ok(())
    })
}
