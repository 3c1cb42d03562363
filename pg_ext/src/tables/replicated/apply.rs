//! Applies the changes that a statement on another node has made to a replicated table.
//!
//! This works below the executor, like logical replication: each row is found by its primary key (or by its content,
//! see `by_content`) and written with its indexes. Privileges are not checked, since the other node has done that. Nor
//! are CHECK constraints evaluated: older rows may break one that is NOT VALID. Generated columns keep the writer's
//! values, which may depend on its settings. Of the table's triggers only PostgreSQL's own fire: foreign keys of
//! sharded tables, and unique constraints that are checked late.

use std::cell::Cell;
use std::ffi::CStr;

use cluster::identifier::quote_identifier;
use cluster::replication::Change;
use cluster::row_log::are_unordered;
use cluster::{NodeId, TableId};
use fdw::{ImageReader, RowDigest};
use pg::guc::with_settings;
use pg::lists::list_of;
use pg::relation::printed_name;
use pg::rows::Required;
use pg::{Report, compat, syscache};
use pgrx::prelude::*;

use super::by_content::Found;
use super::initial_copy::wait_for_prepared;
use super::key::Key;
use super::late_keys::LateKeys;
use super::partitions::is_partitioned;
use super::referrers::refuse_truncate_for_own_table;
use super::registration::TRIGGER_PREFIX;
use super::{epoch, late_actions, serving};
use crate::catalog::relation::no_such_table;
use crate::catalog::{queries, registry};
use crate::node::identity;
use crate::node::worker::default_search_path;
use crate::rpc::node_session::is_called_by_node;
use crate::tables::calls::function_info;
use crate::tables::references::moving_actions;
use crate::tables::triggers::reports;
use crate::transfer::RowExecutor;

thread_local! {
    static APPLYING: Cell<bool> = const { Cell::new(false) };
    static IS_TRUNCATING: Cell<bool> = const { Cell::new(false) };
}

/// Whether a table is being emptied for another node: the only change that fires the triggers of replicated tables.
pub fn is_truncating() -> bool {
    IS_TRUNCATING.get()
}

/// Whether changes of another node are being applied.
pub fn is_applying() -> bool {
    APPLYING.get()
}

/// While this guard lives, [`is_applying`] is true.
struct Applying(());

impl Applying {
    fn begin() -> Result<Self, Report> {
        // What runs meanwhile (index expressions) is users' code,
        // and must not write to tables by this way.
        if !is_called_by_node("apply_changes") || APPLYING.replace(true) {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
                "changes of replicated tables come from other nodes only",
            )
            .hint("Change the table with INSERT, UPDATE or DELETE."));
        }
        Ok(Applying(()))
    }
}

impl Drop for Applying {
    fn drop(&mut self) {
        APPLYING.set(false);
        late_actions::end_guard();
        IS_TRUNCATING.set(false);
    }
}

function_info!(pg_finfo_apply_changes_wrapper);

/// `shardman.apply_changes(coordinator, epoch, table_id, changes)`. Written without `pg_extern`, so that errors keep
/// their fields.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn apply_changes_wrapper(
    call: pg_sys::FunctionCallInfo,
) -> pg_sys::Datum {
    // SAFETY: PostgreSQL calls it as a strict function of (integer, bigint, bigint, bytea);
    // no destructor is live here.
    unsafe {
        pg::callback(|| {
            let arguments = (*call).args.as_slice(4);
            let coordinator = NodeId(arguments[0].value.value() as u32);
            let epoch = arguments[1].value.value() as u64;
            let table = TableId(arguments[2].value.value() as u64);
            let changes = pg_sys::pg_detoast_datum_packed(arguments[3].value.cast_mut_ptr());
            let data = pg_sys::VARDATA_ANY!(changes).get();
            let length = pg_sys::VARSIZE_ANY_EXHDR!(changes).get() as usize;
            let _applying = Applying::begin()?;
            reports::begin_in_function();
            serving::check(coordinator)?;
            epoch::receive(epoch)?;
            let changes = std::slice::from_raw_parts(data.cast(), length);
            Ok(apply(table, changes, Checks::All)?)
        });
    }
    pg_sys::Datum::from(0)
}

/// Applies changes that this node has fetched and that were checked elsewhere. Rows may be deleted and inserted again,
/// so referencing rows are left alone. Users' code in indexes runs as the current user, who must own the table.
pub fn apply_own(table: TableId, changes: &[u8]) -> Result<(), Report> {
    APPLYING.set(true);
    let _applying = Applying(());
    let rel = registry()?.managed_rel(table).ok_or_else(|| no_such_table(table))?;
    let schema = syscache::schema_name_of(rel);
    // The writer's search path is not known. An error of a function would stop the log, or keep this node down.
    let path = format!("{}, {}", quote_identifier(&schema), default_search_path());
    with_settings(&[("search_path", &path)], || apply(table, changes, Checks::Unique))
}

/// Which of PostgreSQL's own triggers fire.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Checks {
    /// Also foreign keys of sharded tables, with their actions.
    All,
    /// Constraints of the table alone.
    Unique,
}

#[allow(unsafe_code)]
fn apply(table: TableId, changes: &[u8], checks: Checks) -> Result<(), Report> {
    let registry = registry()?;
    let table = registry.replicated(table).ok_or_else(|| no_such_table(table))?;
    // SAFETY: opened with the lock of a writer, which is kept; `Target` pairs what
    // it begins with `end`, or an error unwinds to the transaction's end.
    unsafe {
        let relation = pg_sys::table_open(table.rel, pg_sys::RowExclusiveLock as i32);
        let empties = changes.first() == Some(&Change::Truncate.code());
        if empties && checks == Checks::All {
            refuse_truncate_for_own_table(table.rel)?;
        }
        // Log entries are applied while other transactions wait for their turn to commit, which a lock on the whole
        // table would prevent.
        let done = if empties && is_partitioned(table.rel) {
            // Each of its partitions is emptied by a change of its own.
            Ok(())
        } else if empties && table.log.is_none() && can_be_truncated(table.rel)? {
            truncate(relation)
        } else if empties {
            if table.log.is_none() {
                wait_for_prepared(table.rel)?;
            }
            let mut target = Target::begin(relation, checks)?;
            target.delete_all();
            target.table.end();
            Ok(())
        } else {
            let mut target = Target::begin(relation, checks)?;
            if target.key.index.is_none() {
                let has_log = table.log.is_some();
                let found = Found::of(relation, &target.reader, changes, has_log)?;
                target.by_content = Some((found, RowDigest::default()));
            }
            let late_keys = (table.log.is_some() && are_unordered(changes))
                .then(|| LateKeys::begin(target.table.result, target.key.index));
            let done = target.apply_batch(changes);
            drop(late_keys);
            if done.is_ok() {
                target.table.end();
            }
            done
        };
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        done
    }
}

/// A replicated table that is being written.
struct Target {
    table: RowExecutor,
    key: Key,
    /// Without a key: the rows that are meant, and the digest that was sent last.
    by_content: Option<(Found, RowDigest)>,
    reader: ImageReader,
}

impl Target {
    /// SAFETY: `relation` is open and locked for writing.
    #[allow(unsafe_code)]
    unsafe fn begin(relation: pg_sys::Relation, checks: Checks) -> Result<Self, Report> {
        // SAFETY: what logical replication's workers set up for a relation, with
        // guarded calls; everything lives in the current context.
        unsafe {
            let key = Key::of(relation);
            let reader = ImageReader::new((*relation).rd_att, &key.columns);
            let table = RowExecutor::begin(relation);
            let RowExecutor { estate, result, .. } = table;
            (*estate).es_output_cid = pg_sys::GetCurrentCommandId(true);
            compat::skip_check_constraints(result);
            compat::keep_generated_values(result, estate);
            (*result).ri_TrigDesc = internal_triggers((*result).ri_TrigDesc, checks)?;
            moving_actions::disable_built_in(result)?;
            Ok(Target { table, key, by_content: None, reader })
        }
    }

    /// Deletes every row. Rows of sharded tables that refer to them have gone
    /// before, if they were to go.
    ///
    /// SAFETY: the relation is still open.
    #[allow(unsafe_code)]
    unsafe fn delete_all(&mut self) {
        // SAFETY: slots of the relation; the snapshot is unregistered below or by
        // the transaction's end.
        unsafe {
            let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
            let no_keys = std::ptr::null_mut();
            let scan = pg_sys::table_beginscan(self.table.relation, snapshot, 0, no_keys);
            let forward = pg_sys::ScanDirection::ForwardScanDirection;
            while pg_sys::table_scan_getnextslot(scan, forward, self.table.found) {
                check_for_interrupts();
                self.table.delete();
            }
            pg_sys::table_endscan(scan);
            pg_sys::UnregisterSnapshot(snapshot);
        }
    }

    /// SAFETY: the relation is still open.
    #[allow(unsafe_code)]
    unsafe fn apply_batch(&mut self, mut changes: &[u8]) -> Result<(), Report> {
        // SAFETY: slots are of the relation; each is cleared before memory that
        // it points into is given back.
        unsafe {
            while let Some((code, rest)) = changes.split_first() {
                check_for_interrupts();
                changes = rest;
                let Some(change) = Change::of_code(*code) else {
                    return Err(Report::new(
                        PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
                        "could not read changes of another node",
                    )
                    .hint("All nodes must run the same version of shardman."));
                };
                match &mut self.by_content {
                    _ if !change.has_key() => {}
                    Some((_, digest)) => *digest = self.reader.digest(&mut changes)?,
                    None => self.reader.key(&mut changes, self.table.key)?,
                }
                let image = changes;
                if change.has_row() {
                    self.reader.row(&mut changes, self.table.row)?;
                }
                // Foreign keys from a table to itself change rows that the statement has changed.
                pg_sys::CommandCounterIncrement();
                (*self.table.estate).es_output_cid = pg_sys::GetCurrentCommandId(true);
                self.write(change)?;
                if change.has_row()
                    && let Some((found, _)) = &mut self.by_content
                {
                    let length = image.len() - changes.len();
                    found.record(&image[..length], (*self.table.row).tts_tid);
                }
                self.table.forget_row();
                self.reader.forget_rows();
            }
        }
        Ok(())
    }

    #[allow(unsafe_code)]
    unsafe fn write(&mut self, change: Change) -> Result<(), Report> {
        // SAFETY: the slots and the executor state belong to the open relation.
        unsafe {
            let (rel, command) = ((*self.table.relation).rd_id, (*self.table.estate).es_output_cid);
            match change {
                Change::Truncate => {}
                Change::Mark => late_actions::mark(rel, command),
                Change::Guard => late_actions::guard(rel, command),
                Change::Insert => self.table.insert(),
                // The row may be one that the same statement has yet to send.
                Change::Lock => _ = self.find(pg_sys::LockTupleMode::LockTupleExclusive),
                // Identical rows have been deleted beforehand.
                Change::Present if self.by_content.is_some() => self.table.insert(),
                Change::Update | Change::Present => {
                    if self.find(pg_sys::LockTupleMode::LockTupleNoKeyExclusive) {
                        self.table.update();
                    } else if change == Change::Present {
                        self.table.insert();
                    } else {
                        return Err(self.row_is_missing());
                    }
                }
                Change::Delete | Change::Moved => {
                    if !self.find(pg_sys::LockTupleMode::LockTupleExclusive) {
                        return Err(self.row_is_missing());
                    }
                    if change == Change::Moved {
                        self.delete_as_moved()
                    } else {
                        self.table.delete()
                    }
                }
                Change::Absent | Change::Replaced => {
                    let triggers = (*self.table.result).ri_TrigDesc;
                    if change == Change::Replaced {
                        (*self.table.result).ri_TrigDesc = std::ptr::null_mut();
                    }
                    while self.find(pg_sys::LockTupleMode::LockTupleExclusive) {
                        // Without a key the row may come again, changed, and a waiting writer could not follow it.
                        let may_return = self.by_content.is_some();
                        let triggers = (*self.table.result).ri_TrigDesc.as_ref();
                        match may_return && !triggers.is_some_and(|it| it.trig_delete_after_row) {
                            true => self.delete_as_moved(),
                            false => self.table.delete(),
                        }
                        if !may_return {
                            break;
                        }
                    }
                    (*self.table.result).ri_TrigDesc = triggers;
                }
            }
        }
        Ok(())
    }

    /// Deletes the row as if it had moved to another partition. A writer that waits for it gets PostgreSQL's error
    /// instead of finding no row. No trigger fires: no foreign key leads to a partition or to a table without a key.
    #[allow(unsafe_code)]
    unsafe fn delete_as_moved(&mut self) {
        // SAFETY: the executor state belongs to the open relation, and `found` holds one of its rows.
        let result = unsafe {
            let mut failure = std::mem::zeroed();
            pg_sys::table_tuple_delete(
                self.table.relation,
                &raw mut (*self.table.found).tts_tid,
                (*self.table.estate).es_output_cid,
                std::ptr::null_mut(),
                std::ptr::null_mut(),
                true,
                &raw mut failure,
                true,
            )
        };
        if result != pg_sys::TM_Result::TM_Ok {
            // The ordinary deletion reports the reason.
            // SAFETY: the executor state belongs to the open relation, and `found` holds one of its rows.
            unsafe { self.table.delete() };
        }
    }

    /// Finds the row that was sent. By its key it is locked, too, when transactions that write
    /// it have ended; by content that was waited for before.
    #[allow(unsafe_code)]
    unsafe fn find(&mut self, mode: pg_sys::LockTupleMode::Type) -> bool {
        // SAFETY: slots of the relation, the primary key's index. Of a row that is found by its
        // content only the place is looked at.
        unsafe {
            if let Some((found, digest)) = &mut self.by_content {
                let Some(place) = found.take(digest) else { return false };
                pg_sys::ExecStoreAllNullTuple(self.table.found);
                (*self.table.found).tts_tid = place;
                return true;
            }
            self.key.index.is_some_and(|index| self.table.find(index, mode))
        }
    }

    #[allow(unsafe_code)]
    fn row_is_missing(&self) -> Report {
        // SAFETY: the relation is open.
        let table = printed_name(unsafe { (*self.table.relation).rd_id });
        let node = identity::my_identity().map(|identity| identity.node_id.to_string());
        let node = node.unwrap_or_default();
        Report::new(
            PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
            format!("the copy of replicated table {table} on node {node} lacks a row"),
        )
        .detail("The statement changes a row that exists on the node that runs it.")
        .hint("Compare the copies with shardman.check_replicated(), and make them equal with shardman.repair_replicated().")
    }
}

/// A copy of a trigger list without users' triggers and our own.
#[allow(unsafe_code)]
unsafe fn internal_triggers(
    all: *mut pg_sys::TriggerDesc,
    checks: Checks,
) -> Result<*mut pg_sys::TriggerDesc, Report> {
    if all.is_null() {
        return Ok(all);
    }
    let registry = registry()?;
    // SAFETY: a valid copy, whose array has numtriggers entries; the arrays beside
    // it in the ResultRelInfo have as many, so fewer fit.
    unsafe {
        let kept = pg_sys::palloc0(size_of::<pg_sys::TriggerDesc>()).cast::<pg_sys::TriggerDesc>();
        let count = (*all).numtriggers as usize;
        let bytes = size_of::<pg_sys::Trigger>() * count.max(1);
        (*kept).triggers = pg_sys::palloc0(bytes).cast();
        for at in 0..count {
            let trigger = *(*all).triggers.add(at);
            let name = CStr::from_ptr(trigger.tgname).to_bytes();
            // Between replicated tables the writer's node has checked, and what
            // a foreign key does to the other table comes from there, too.
            let is_between_replicated = registry.replicated_of(trigger.tgconstrrelid).is_some();
            let is_about_others = trigger.tgfoid.to_u32() != pg_sys::F_UNIQUE_KEY_RECHECK;
            if !trigger.tgisinternal
                || (checks == Checks::Unique && is_about_others)
                || name.starts_with(TRIGGER_PREFIX.as_bytes())
                || is_between_replicated
            {
                continue;
            }
            *(*kept).triggers.add((*kept).numtriggers as usize) = trigger;
            (*kept).numtriggers += 1;
            // PostgreSQL's own are all AFTER ROW.
            let fires_on = |event: u32| trigger.tgtype as u32 & event != 0;
            (*kept).trig_insert_after_row |= fires_on(pg_sys::TRIGGER_TYPE_INSERT);
            (*kept).trig_update_after_row |= fires_on(pg_sys::TRIGGER_TYPE_UPDATE);
            (*kept).trig_delete_after_row |= fires_on(pg_sys::TRIGGER_TYPE_DELETE);
        }
        Ok(if (*kept).numtriggers == 0 { std::ptr::null_mut() } else { kept })
    }
}

/// Empties the table, and replicated tables that refer to it, which the writer
/// has emptied, too. Others that refer to it are an error.
#[allow(unsafe_code)]
unsafe fn truncate(relation: pg_sys::Relation) -> Result<(), Report> {
    // SAFETY: the relation is open; its lists live in the current context.
    unsafe {
        let mut opened = Vec::new();
        let mut oids = std::ptr::null_mut();
        for rel in with_referrers((*relation).rd_id)? {
            opened.push(pg_sys::table_open(rel, pg_sys::AccessExclusiveLock as i32));
            oids = pg_sys::lappend_oid(oids, rel);
        }
        let relations = list_of(opened.iter().copied());
        let is_logged = pg_sys::wal_level >= pg_sys::WalLevel::WAL_LEVEL_LOGICAL as i32;
        let logged = if is_logged { pg_sys::list_copy(oids) } else { std::ptr::null_mut() };
        IS_TRUNCATING.set(true);
        compat::truncate_guarded(relations, oids, logged, pg_sys::DropBehavior::DROP_RESTRICT);
        IS_TRUNCATING.set(false);
        opened.into_iter().for_each(|relation| {
            pg_sys::table_close(relation, pg_sys::NoLock as i32);
        });
    }
    Ok(())
}

/// Whether only replicated tables reference `rel`, directly or by way of others, and PostgreSQL would fire no user's
/// trigger for any of them: those have fired on the writer's node.
fn can_be_truncated(rel: pg_sys::Oid) -> Result<bool, Report> {
    for rel in with_referrers(rel)? {
        if has_other_referrers(rel)? || has_truncate_triggers(rel)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn has_truncate_triggers(rel: pg_sys::Oid) -> Result<bool, Report> {
    let found = queries::read_latest(
        pg_sys::TriggerRelationId,
        "SELECT oid FROM pg_catalog.pg_trigger WHERE tgrelid OPERATOR(pg_catalog.=) $1 AND NOT tgisinternal
           AND (tgtype::pg_catalog.int4 OPERATOR(pg_catalog.&) $2) OPERATOR(pg_catalog.<>) 0",
        &[rel.into(), (pg_sys::TRIGGER_TYPE_TRUNCATE as i32).into()],
    )?;
    Ok(!found.is_empty())
}

/// Whether tables that are not replicated reference `rel`: PostgreSQL would refuse TRUNCATE, whether they have rows or
/// not.
pub fn has_other_referrers(rel: pg_sys::Oid) -> Result<bool, Report> {
    let found = queries::look_up_pinned::<bool>(
        "SELECT EXISTS (
             SELECT FROM pg_constraint AS k
             WHERE k.confrelid = $1 AND k.contype = 'f'
               AND NOT EXISTS (SELECT FROM shardman.replicated_table AS t
                               WHERE t.rel = k.conrelid))",
        &[rel.into()],
    )?;
    found.required("the result of a search for foreign keys")
}

/// A replicated table and those that refer to it, directly or not.
fn with_referrers(rel: pg_sys::Oid) -> Result<Vec<pg_sys::Oid>, Report> {
    let found = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "WITH RECURSIVE named AS (
             SELECT $1 AS rel
             UNION
             SELECT k.conrelid FROM named
                  JOIN pg_constraint AS k ON k.confrelid = named.rel
                       AND k.contype = 'f'
                  JOIN shardman.replicated_table AS t ON t.rel = k.conrelid)
         SELECT array_agg(rel) FROM named",
        &[rel.into()],
    )?;
    found.required("the result of a search for foreign keys")
}
