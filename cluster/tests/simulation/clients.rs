//! Clients and their transactions.

use std::collections::BTreeMap;

use crate::coordinator::Transaction;
use crate::postgres::Writes;
use crate::process::{Error, Process};
use crate::world::LIFETIME;

/// Writes to one to three partitions in a transaction, and reads the local ones, again and again.
pub async fn work(process: Process) {
    let (world, executor) = (&process.world, &process.world.executor);
    while process.now() < LIFETIME {
        process.sleep(executor.within(0..1000)).await;
        if !process.is_serving() {
            continue;
        }
        read(&process);
        let count = world.ids.len() as u64;
        let mut partitions: Vec<_> =
            (0..executor.within(1..4)).map(|_| executor.within(0..count) as usize).collect();
        partitions.sort_unstable();
        partitions.dedup();
        let row = world.history.borrow_mut().begin(&partitions);
        process.again().spawn(async move |backend| {
            let result = run(&backend, Writes { row, partitions }).await;
            backend.world.event(format!("transaction {row}: {result:?}"));
            backend.world.history.borrow_mut().end(row, result);
        });
    }
}

fn read(process: &Process) {
    let (node, latest) = (process.node(), process.world.latest());
    let mut history = process.world.history.borrow_mut();
    for (partition, rows) in &node.disk.tables.rows {
        if latest.placement[*partition] != process.id {
            history.fail(format!(
                "node {} serves partition {partition} after its failover",
                process.id
            ));
        }
        history.see(rows);
    }
}

async fn run(process: &Process, Writes { row, partitions }: Writes) -> Result<(), Error> {
    let (world, mut by_node) = (&process.world, BTreeMap::<_, Vec<_>>::new());
    partitions
        .iter()
        .for_each(|it| by_node.entry(process.catalog.placement[*it]).or_default().push(*it));
    // Some transactions read or lock rows on one more node.
    if let Some(node) = world.executor.choose(&world.ids).filter(|_| world.executor.one_in(4)) {
        by_node.entry(node).or_default();
    }
    world.event(format!("transaction {row} on node {} writes {by_node:?}", process.id));
    let own = Writes { row, partitions: by_node.remove(&process.id).unwrap_or_default() };
    let mut transaction = Transaction::begin(process, own)?;
    let work = async {
        for (node, partitions) in by_node {
            transaction.work_on(node, Writes { row, partitions }).await?;
        }
        transaction.commit().await
    };
    let result = work.await;
    transaction.end(result).await;
    result
}
