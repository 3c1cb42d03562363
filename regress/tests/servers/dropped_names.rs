//! Rows whose `reg*` values name objects that have been dropped.

use regress::TestCluster;

use crate::operations::lost_disk::have_replicas;
use crate::twins::are_unsupported;

#[test]
fn copies_of_a_replicated_table_are_not_searched_by_an_oid() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run(
        "CREATE TABLE keyed (r regclass PRIMARY KEY, n int) WITH (replicated);
         CREATE TABLE logged (r regclass, n int) WITH (replicated, log = 'l');
         CREATE TABLE gone (n int) WITH (replicated)",
    )?;
    one.run("INSERT INTO keyed VALUES ('gone', 1), ('keyed', 2); INSERT INTO logged TABLE keyed")?;
    one.run("DROP TABLE gone")?;
    are_unsupported(&one, &["DELETE FROM logged", "DELETE FROM keyed"])?;
    one.run("DELETE FROM keyed WHERE n = 2")?;
    one.run("ALTER TABLE logged ADD PRIMARY KEY (n)")?;
    one.run("DELETE FROM logged WHERE n = 1")?;
    assert_eq!(cluster.session(2)?.integer("SELECT n FROM logged")?, 2);
    Ok(())
}

#[test]
fn a_replica_finds_such_rows_by_all_columns() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let admins = [cluster.superuser(1)?, cluster.superuser(2)?];
    let one = cluster.session(1)?;
    one.run("CREATE TABLE t (id int, r regclass, PRIMARY KEY (id, r)) WITH (distributed_by = 'id', num_parts = 2, replicas = 1)")?;
    have_replicas(&admins.each_ref())?;
    let identity = "SELECT relreplident FROM pg_class WHERE relnamespace = 'shardman_data'::regnamespace AND relkind = 'r'";
    assert_eq!(one.value(identity)?, "f");
    one.run("INSERT INTO t SELECT generate_series(1, 9), 't'; DELETE FROM t WHERE id > 4")?;
    assert_eq!(admins[0].integer("SELECT count(*) FROM shardman.verify('t')")?, 0);
    Ok(())
}
