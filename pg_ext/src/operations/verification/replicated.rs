//! `shardman.check_replicated()` and `shardman.repair_replicated()`.

use cluster::NodeId;
use cluster::replication::Change;
use pg::{OrRaise, Report, transaction};
use pgrx::prelude::*;

use crate::catalog::ReplicatedTable;
use crate::rpc::peers::others;
use crate::schema_change;
use crate::tables::replicated::compare::{
    bytes_of, copy_rows, local_rows, parts, remote_rows, replicated,
};
use crate::tables::replicated::referrers::refuse_actions_of_repair;
use crate::tables::replicated::ship::Outgoing;
use crate::tables::replicated::{self, Key, hexadecimal, lock_table, overlap};
use crate::tables::row_log;
use crate::txn::statement_snapshot::with_latest_rows_on;

#[pg_extern(sql = false)]
fn check_replicated(
    rel: pg_sys::Oid,
) -> TableIterator<'static, (name!(node_id, i32), name!(key, String), name!(difference, String))> {
    let found: Vec<_> =
        parts(rel).flat_map(|rel| with_latest_copies(|| check(rel)).or_raise()).collect();
    TableIterator::new(found.into_iter().map(|(node, key, what)| (node.0 as i32, key, what)))
}

#[pg_extern(sql = false)]
fn repair_replicated(rel: pg_sys::Oid) -> i64 {
    parts(rel).map(|rel| with_latest_copies(|| repair(rel)).or_raise()).sum()
}

/// The snapshots of a REPEATABLE READ transaction are older than its writer lock, and may differ between nodes.
fn with_latest_copies<R>(work: impl FnOnce() -> Result<R, Report>) -> Result<R, Report> {
    with_latest_rows_on(&others()?, work)
}

fn check(rel: pg_sys::Oid) -> Result<Vec<(NodeId, String, String)>, Report> {
    let table = replicated(rel)?;
    hold(table)?;
    let here = local_rows(table, |_, text| Ok(text))?;
    let has_key = Key::of_table(rel).index.is_some();
    let mut found = Vec::new();
    for node in others()? {
        let there = remote_rows(node, table)?;
        for (image, (key, hash)) in &here {
            match there.get(image) {
                None => found.push((node, key.clone(), "the row is missing there".to_owned())),
                Some((_, other)) if other != hash => {
                    let difference = match has_key {
                        true => "the rows differ".to_owned(),
                        false => format!("the row is there {other} times, and {hash} times here"),
                    };
                    found.push((node, key.clone(), difference));
                }
                Some(_) => {}
            }
        }
        let more = there.iter().filter(|(image, _)| !here.contains_key(*image));
        found.extend(
            more.map(|(_, (key, _))| (node, key.clone(), "the row is only there".to_owned())),
        );
    }
    Ok(found)
}

/// Brings the other copies in line with this node's. Returns how many rows were
/// changed on all of them.
#[allow(unsafe_code)]
fn repair(rel: pg_sys::Oid) -> Result<i64, Report> {
    // Its changes would reach the other nodes a second time.
    if overlap::is_being_written(replicated::root_of(rel).unwrap_or(rel)) {
        return Err(overlap::in_use(rel));
    }
    // SAFETY: the argument is a static C string.
    unsafe { pg_sys::PreventCommandIfReadOnly(c"repair_replicated()".as_ptr()) };
    let table = replicated(rel)?;
    hold(table)?;
    schema_change::note_other_work();
    let here = local_rows(table, |_, text| Ok(text))?;
    let mut changed = 0;
    for node in others()? {
        let there = remote_rows(node, table)?;
        let gone: Vec<_> = there.keys().filter(|image| !here.contains_key(*image)).collect();
        if !gone.is_empty() {
            refuse_actions_of_repair(rel, node)?;
        }
        let is_due = |image: &str| {
            let hash = here.get(image).map(|(_, hash)| *hash);
            hash.is_some() && there.get(image).map(|(_, hash)| *hash) != hash
        };
        let due = here.keys().filter(|image| is_due(image)).count();
        changed += (gone.len() + due) as i64;
        let mut outgoing = Outgoing::to(table.table_id, vec![node]);
        let mut bytes = Vec::new();
        for image in gone {
            bytes.push(Change::Absent.code());
            bytes.extend(bytes_of(image)?);
        }
        // Unique values may have moved between these rows.
        for image in here.keys().filter(|image| is_due(image)) {
            bytes.push(Change::Replaced.code());
            bytes.extend(bytes_of(image)?);
        }
        outgoing.send(&mut bytes)?;
        // SAFETY: the table was locked by `replicated`.
        unsafe {
            let send = |batch: &mut Vec<u8>| outgoing.send(batch);
            copy_rows(rel, None, Change::Present, |key, _| is_due(&hexadecimal(key)), send)?;
        }
        outgoing.wait()?;
    }
    Ok(changed)
}

/// Keeps writers off until the transaction ends. A read-only transaction cannot do so for a table with a log.
fn hold(table: ReplicatedTable) -> Result<(), Report> {
    if let Some(log) = table.log.filter(|_| !transaction::is_read_only()) {
        row_log::quiesce(table, log)?;
    }
    lock_table(table.table_id)
}
