//! `pg_stat_activity` says what a backend waits for.

use std::time::Duration;

use regress::{TestCluster, eventually};

#[test]
fn a_wait_for_another_node_has_a_name() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (waiter, observer, holder) =
        (cluster.session(1)?, cluster.session(1)?, cluster.session(2)?);
    waiter.run("CREATE TABLE t (id int, v int) WITH (distributed_by = 'id', num_parts = 2)")?;
    let key = regress::key_on_node(&cluster, "t", 2)?;
    waiter.run(&format!("INSERT INTO t VALUES ({key}, 0)"))?;
    let update = format!("UPDATE t SET v = v + 1 WHERE id = {key}");
    holder.run(&format!("BEGIN; {update}"))?;
    let has_names = observer.integer("SHOW server_version_num")? >= 170000;
    let expected = if has_names { "ShardmanRemoteResult" } else { "Extension" };
    let pid = waiter.integer("SELECT pg_backend_pid()")?;
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| waiter.run(&update));
        eventually(&format!("the backend waits for {expected}"), Duration::from_secs(30), || {
            let event = observer
                .value(&format!("SELECT wait_event FROM pg_stat_activity WHERE pid = {pid}"))?;
            Ok((event == expected).then_some(()))
        })?;
        holder.run("COMMIT")?;
        waiting.join().expect("the thread does not panic")
    })
}
