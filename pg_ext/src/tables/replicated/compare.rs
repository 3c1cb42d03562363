//! Compares the copies of a replicated table, and makes them equal.

use std::collections::{BTreeMap, HashSet};
use std::hash::{DefaultHasher, Hasher};

use cluster::replication::Change;
use cluster::{NodeId, TableId};
use fdw::ImageWriter;
use pg::functions::elements;
use pg::relation::{check_owner, printed_name};
use pg::transaction::isolation;
use pg::{OrRaise, Report, compat, locks};
use pgrx::PgMemoryContexts;
use pgrx::prelude::*;

use super::initial_copy::wait_for_prepared;
use super::key::Key;
use super::partitions::{is_partitioned, with_rows};
use super::ship::Outgoing;
use crate::catalog::relation::no_such_table;
use crate::catalog::{ReplicatedTable, registry};
use crate::rpc::query::{RemoteQuery, Reply};
use crate::tables::portable;
use crate::transfer::Spool;
use crate::txn::statement_snapshot::{LatestHere, is_latest_wanted};

/// A row's key as text and a hash of the row. Without a primary key: the row as text and the number of identical rows.
pub type Row = (String, i64);

/// Rows by the image of their key, or their digest, in hexadecimal digits.
pub type Rows = BTreeMap<String, Row>;

/// The size at which a batch of changes is sent.
pub const BATCH_BYTES: usize = 256 * 1024;

#[pg_extern(sql = false)]
fn row_hashes(
    table_id: i64,
) -> TableIterator<'static, (name!(image, String), name!(key, String), name!(hash, i64))> {
    let id = TableId(table_id as u64);
    let table = registry().and_then(|it| it.replicated(id).ok_or_else(|| no_such_table(id)));
    // The texts of a table without a primary key are as large as the table.
    let mut texts = Spool::begin();
    let spool = |image: &str, text| {
        texts.push(format!("{image} {text}").as_bytes()).map(|()| String::new())
    };
    let rows = local_rows(table.or_raise(), spool).or_raise();
    TableIterator::new(texts.into_values().map(move |line| {
        let line = String::from_utf8_lossy(&line);
        let (image, text) = line.split_once(' ').expect("a space follows the image");
        (image.to_owned(), text.to_owned(), rows[image].1)
    }))
}

#[pg_extern(sql = false)]
fn row_images(table_id: i64, images: Vec<Option<String>>) -> SetOfIterator<'static, Vec<u8>> {
    let wanted: HashSet<String> = elements(images).or_raise().into_iter().collect();
    SetOfIterator::new(images_here(TableId(table_id as u64), &wanted).or_raise().into_values())
}

/// The rows with the wanted keys, as changes in batches.
#[allow(unsafe_code)]
fn images_here(table: TableId, wanted: &HashSet<String>) -> Result<Spool<Vec<u8>>, Report> {
    let mut batches = Spool::begin();
    let Some(table) = registry()?.replicated(table) else { return Ok(batches) };
    check_owner(table.rel)?;
    locks::lock_relation(table.rel, pg_sys::AccessShareLock);
    let is_wanted = |key: &[u8], _| wanted.contains(&hexadecimal(key));
    // SAFETY: the table is locked.
    unsafe { copy_rows(table.rel, None, Change::Present, is_wanted, |it| batches.push(it)) }?;
    Ok(batches)
}

/// Passes rows of a table to `send`, each as a `change`, in batches of about [`BATCH_BYTES`]; the last may be empty.
/// `is_wanted` gets the image of each row's key, and the row. Without a `snapshot` it reads as [`each_row`] does.
///
/// SAFETY: `rel` is a table, and the snapshot is registered.
#[allow(unsafe_code)]
pub unsafe fn copy_rows(
    rel: pg_sys::Oid,
    snapshot: Option<pg_sys::Snapshot>,
    change: Change,
    mut is_wanted: impl FnMut(&[u8], *mut pg_sys::TupleTableSlot) -> bool,
    mut send: impl FnMut(&mut Vec<u8>) -> Result<(), Report>,
) -> Result<(), Report> {
    // SAFETY: the snapshot is registered, and the slot holds a row of the writer's table.
    unsafe {
        let mut visit = |writer: &mut ImageWriter, slot| {
            let start = writer.bytes.len();
            writer.bytes.push(change.code());
            writer.key(slot)?;
            if !is_wanted(&writer.bytes[start + 1..], slot) {
                writer.bytes.truncate(start);
                return Ok(());
            }
            if !change.has_key() {
                writer.bytes.truncate(start + 1);
            }
            writer.row(slot)?;
            if writer.bytes.len() >= BATCH_BYTES {
                send(&mut writer.bytes)?;
                writer.bytes.clear();
            }
            Ok(())
        };
        let mut rest = each_row(rel, snapshot, &mut visit)?;
        send(&mut rest)
    }
}

/// The tables that store the rows of a replicated table that the user names.
pub fn parts(rel: pg_sys::Oid) -> impl Iterator<Item = pg_sys::Oid> {
    replicated(rel).and_then(|_| with_rows(rel)).or_raise().into_iter()
}

/// Sends the rows of this node to all others, which have as many, with the same keys if there are
/// any.
#[allow(unsafe_code)]
pub fn send_again(rel: pg_sys::Oid) -> Result<(), Report> {
    if is_partitioned(rel) {
        return with_rows(rel)?.into_iter().try_for_each(send_again);
    }
    let Some(table) = registry()?.replicated_of(rel) else { return Ok(()) };
    let _latest = LatestHere::begin();
    let mut outgoing = Outgoing::to_others(table.table_id)?;
    if Key::of_table(rel).index.is_none() {
        outgoing.send(&mut vec![Change::Truncate.code()])?;
    }
    // SAFETY: the statement that changed the table has it locked.
    unsafe { copy_rows(rel, None, Change::Present, |_, _| true, |it| outgoing.send(it)) }?;
    outgoing.wait()
}

/// Looks up a replicated table that the user must own, and locks it against changes of its definition.
pub fn replicated(rel: pg_sys::Oid) -> Result<ReplicatedTable, Report> {
    let table = registry()?.replicated_of(rel).ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{} is not a replicated table", printed_name(rel)),
        )
        .hint("Look at shardman.global_tables.")
    })?;
    check_owner(rel)?;
    locks::lock_relation(rel, pg_sys::AccessShareLock);
    Ok(table)
}

/// Fetches the keys and hashes of the rows in another node's copy.
pub fn remote_rows(node: NodeId, table: ReplicatedTable) -> Result<Rows, Report> {
    let query = "SELECT image, key, hash FROM shardman.row_hashes($1)";
    read_rows(RemoteQuery::new(query, &[&table.table_id.0]).ask(node)?)
}

/// Parses the result of `shardman.row_hashes()`.
pub fn read_rows(reply: Reply) -> Result<Rows, Report> {
    reply.into_rows().map(|row| row.map(|(image, key, hash)| (image, (key, hash)))).collect()
}

/// The keys and hashes of the rows in this node's copy. `keep` gets each image and its text, and returns what to keep
/// of the text.
#[allow(unsafe_code)]
pub fn local_rows(
    table: ReplicatedTable,
    mut keep: impl FnMut(&str, String) -> Result<String, Report>,
) -> Result<Rows, Report> {
    check_owner(table.rel)?;
    wait_for_prepared(table.rel)?;
    let key = Key::of_table(table.rel);
    let (mut rows, mut per_row) = (Rows::new(), PgMemoryContexts::new("shardman row text"));
    // SAFETY: the slot holds a row of the table, whose key columns exist. Texts are copied out of `per_row`.
    unsafe {
        each_row(table.rel, None, &mut |writer, slot| {
            writer.key(slot)?;
            let image = hexadecimal(&writer.bytes);
            writer.bytes.clear();
            writer.row(slot)?;
            let mut hasher = DefaultHasher::new();
            hasher.write(&writer.bytes);
            writer.bytes.clear();
            let (columns, hash) = match (key.index, rows.get_mut(&image)) {
                (Some(_), _) => (&key.columns, hasher.finish() as i64),
                (None, None) => (&all_columns(slot), 1),
                (None, Some((_, count))) => {
                    *count += 1;
                    return Ok(());
                }
            };
            let text = per_row.switch_to(|_| print(slot, columns));
            per_row.reset();
            let text = keep(&image, text)?;
            rows.insert(image, (text, hash));
            Ok(())
        })?;
    }
    Ok(rows)
}

/// Passes every row of a table to `visit`, which may write images and take them. Returns what it has not taken.
/// Without a `snapshot` it sees what is committed when it begins, or the snapshot of a REPEATABLE READ transaction
/// that has not asked for the latest rows.
///
/// SAFETY: `rel` is a table, and the snapshot is registered.
#[allow(unsafe_code)]
unsafe fn each_row(
    rel: pg_sys::Oid,
    snapshot: Option<pg_sys::Snapshot>,
    visit: &mut dyn FnMut(&mut ImageWriter, *mut pg_sys::TupleTableSlot) -> Result<(), Report>,
) -> Result<Vec<u8>, Report> {
    if is_partitioned(rel) {
        return Ok(Vec::new());
    }
    // SAFETY: what is opened or registered is released below or by the transaction's end.
    unsafe {
        let keeps = isolation() >= pg_sys::XACT_REPEATABLE_READ && !is_latest_wanted();
        let snapshot = pg_sys::RegisterSnapshot(match snapshot {
            Some(given) => given,
            None if keeps => pg_sys::GetTransactionSnapshot(),
            None => pg_sys::GetLatestSnapshot(),
        });
        let relation = pg_sys::table_open(rel, pg_sys::AccessShareLock as i32);
        let key = Key::of(relation);
        let mut writer = ImageWriter::new((*relation).rd_att, &key.columns);
        let slot = pg_sys::table_slot_create(relation, std::ptr::null_mut());
        let scan = pg_sys::table_beginscan(relation, snapshot, 0, std::ptr::null_mut());
        let forward = pg_sys::ScanDirection::ForwardScanDirection;
        while pg_sys::table_scan_getnextslot(scan, forward, slot) {
            check_for_interrupts();
            visit(&mut writer, slot)?;
        }
        pg_sys::table_endscan(scan);
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        pg_sys::UnregisterSnapshot(snapshot);
        let rest = std::mem::take(&mut writer.bytes);
        writer.finish();
        Ok(rest)
    }
}

/// SAFETY: the slot holds a row.
#[allow(unsafe_code)]
unsafe fn all_columns(slot: *mut pg_sys::TupleTableSlot) -> Vec<i16> {
    // SAFETY: a slot that holds a row has a valid descriptor.
    let attributes = unsafe { compat::attributes((*slot).tts_tupleDescriptor) };
    attributes.iter().filter(|it| !it.attisdropped).map(|it| it.attnum).collect()
}

/// The values of some columns.
///
/// SAFETY: the slot holds a row with these columns, all deformed.
#[allow(unsafe_code)]
unsafe fn print(slot: *mut pg_sys::TupleTableSlot, columns: &[i16]) -> String {
    let value = |column: &i16| {
        let at = *column as usize - 1;
        // SAFETY: the row is deformed and has this column; each value goes to its type's output function.
        unsafe {
            if *(*slot).tts_isnull.add(at) {
                return "NULL".to_owned();
            }
            let type_oid = compat::attributes((*slot).tts_tupleDescriptor)[at].atttypid;
            portable::print(type_oid, *(*slot).tts_values.add(at))
        }
    };
    columns.iter().map(value).collect::<Vec<_>>().join(", ")
}

/// The bytes of an image.
pub fn bytes_of(image: &str) -> Result<Vec<u8>, Report> {
    let byte = |at| u8::from_str_radix(image.get(at..at + 2)?, 16).ok();
    let bytes: Option<_> = (0..image.len()).step_by(2).map(byte).collect();
    bytes.ok_or_else(|| Report::internal("the image of a row is not hexadecimal"))
}

/// Bytes as digits, to be read back with [`bytes_of`].
pub fn hexadecimal(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(DIGITS[usize::from(digit)])).collect()
}
