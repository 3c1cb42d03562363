//! Clients and their transactions.

use std::collections::BTreeMap;

use cluster::ddl_log::EntryKind;

use crate::coordinator::Transaction;
use crate::moves::move_here;
use crate::postgres::{Partition, Row, Writes};
use crate::process::{Error, Process};
use crate::schema::Change;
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
            let result = run(&backend, row, &partitions).await;
            backend.world.event(format_args!("transaction {row}: {result:?}"));
            backend.world.history.borrow_mut().end(row, result);
        });
    }
}

/// Moves a partition to this node or alters the table, now and then.
pub async fn administer(process: Process) {
    let (world, executor) = (&process.world, &process.world.executor);
    let count = world.ids.len() as u64;
    loop {
        process.sleep(executor.within(0..count * 3000)).await;
        if process.now() >= LIFETIME {
            return;
        }
        let result = if !process.is_serving() {
            continue;
        } else if executor.one_in(3) {
            let kind = if executor.one_in(2) { EntryKind::Intent } else { EntryKind::Complete };
            process.with_token(async |it| it.change_schema(Vec::new(), kind).await).await
        } else {
            let moved = move_here(&process.again(), executor.within(0..count) as usize).await;
            moved.inspect(|()| world.history.borrow_mut().moves += 1)
        };
        world.event(format_args!("schema change on node {}: {result:?}", process.id));
    }
}

fn read(process: &Process) {
    let (node, latest) = (process.node(), process.world.latest());
    if node.is_table_locked() {
        return;
    }
    // The destination of a move commits the cutover before it reports that to the log.
    let pending = latest.metadata.ddl().pending().filter(|(_, it)| it.coordinator == process.id);
    let arriving = pending.map(|(_, it)| Change::of(&it.entry).transfers).unwrap_or_default();
    let mut history = process.world.history.borrow_mut();
    for (partition, rows) in &node.disk.tables.rows {
        let has_arrived = arriving.iter().any(|it| it.partition == *partition);
        if latest.schema.placement[*partition] != process.id && !has_arrived {
            history.fail(format!("node {} serves partition {partition} of another", process.id));
        }
        history.see(rows);
    }
}

async fn run(process: &Process, row: Row, partitions: &[Partition]) -> Result<(), Error> {
    let (world, mut by_node) = (&process.world, BTreeMap::<_, Vec<_>>::new());
    partitions
        .iter()
        .for_each(|it| by_node.entry(process.schema.placement[*it]).or_default().push(*it));
    // Some transactions read or lock rows on one more node.
    if let Some(node) = world.executor.choose(&world.ids).filter(|_| world.executor.one_in(4)) {
        by_node.entry(node).or_default();
    }
    world.event(format_args!("transaction {row} on node {} writes {by_node:?}", process.id));
    let writes = |partitions| Writes { row, partitions, part: None };
    let own = writes(by_node.remove(&process.id).unwrap_or_default());
    let mut transaction = Transaction::begin(process, own)?;
    let work = async {
        for (node, partitions) in by_node {
            transaction.work_on(node, writes(partitions)).await?;
        }
        transaction.commit().await
    };
    let result = work.await;
    transaction.end(result).await;
    result
}
