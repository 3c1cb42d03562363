//! Catch-up of a node that was down: before it becomes active, its copies are made equal to those of the home node,
//! while writers wait there.

use cluster::metadata::MetadataCommand;
use cluster::replication::{Change, WriterLock};
use cluster::row_log::RowLogId;
use pg::Report;
use pg::guc::with_settings;
use pg::relation::{owner_name, owner_of, qualified_name};
use pg::transaction::in_transaction;

use super::apply::apply_own;
use super::compare::{Rows, bytes_of, local_rows, read_rows};
use super::initial_copy::act_as;
use super::{activation, referrers};
use crate::catalog::{ActingAs, Member, ReplicatedTable, registry};
use crate::node::log_client::{confirmed_metadata, propose};
use crate::node::serving;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::query::RemoteQuery;
use crate::schema_change::cutover_record::record_cutover_here;
use crate::timeouts::{ACTIVATION_TIMEOUT, REPLICATED_CATCH_UP_TIMEOUT};
use crate::txn::recovery;

/// A copy to be brought up to date, and the name of its owner.
pub type OwnedCopy = (ReplicatedTable, String);

/// Brings the copies of this node, which is down, up to date, proposes `command`, which makes it active, and lets
/// writers go on when all others know. Does nothing if the home has changed meanwhile.
pub fn catch_up(own: &Member, command: MetadataCommand) -> Result<(), Report> {
    let (copies, active) =
        in_transaction(|| recovery::evict_blockers().and_then(|()| copies_and_sources(None, own)))?;
    let Some(home) = active.first().filter(|_| !copies.is_empty()) else {
        serving::note_return();
        return propose(command);
    };
    let mut session =
        AutonomousConnection::to_member(home, REPLICATED_CATCH_UP_TIMEOUT)?.if_recognised(home)?;
    let locks: Vec<_> = copies.iter().map(|(table, _)| WriterLock::Table(table.table_id)).collect();
    session.ask("BEGIN ISOLATION LEVEL READ COMMITTED")?;
    session.call("lock_writers", &[&home.id, &WriterLock::print(&locks)])?;
    // Another node may have returned while this one waited for the locks.
    let metadata = confirmed_metadata()?;
    if metadata.active_nodes().first() != Some(&home.id) {
        return Ok(());
    }
    for (table, owner) in &copies {
        act_as(&mut session, owner)?;
        // A prepared transaction may hold a row here until a failover that needs the writer locks is over.
        let timeout = REPLICATED_CATCH_UP_TIMEOUT.as_millis().to_string();
        in_transaction(|| {
            recovery::evict_blockers()?;
            with_settings(&[("lock_timeout", &timeout)], || {
                // A snapshot from before would show the old copy beside the other nodes' new rows.
                match bring_up_to_date(&mut session, *table)? {
                    true => record_cutover_here(&qualified_name(table.rel)),
                    false => Ok(()),
                }
            })
        })?;
    }
    let epoch = activation::activate(command, (home, metadata.epoch()), || {
        serving::note_return();
        session.call("lock_writers", &[&home.id, &WriterLock::print(&locks)]).map(drop)
    })?;
    // Writers would fail on a node that still considers this one down. An unreachable node has none.
    for member in &active {
        if let Ok(mut other) = AutonomousConnection::to_member(member, ACTIVATION_TIMEOUT) {
            activation::wait_for_epoch(member, &mut other, epoch)?;
        }
    }
    session.ask("COMMIT").map(drop)
}

/// The copies with this log or with none, and the active nodes except `own`, whatever that knows of its own state.
pub fn copies_and_sources(
    log: Option<RowLogId>,
    own: &Member,
) -> Result<(Vec<OwnedCopy>, Vec<Member>), Report> {
    let registry = registry()?;
    let active = registry.members().iter().filter(|it| it.is_active && it.id != own.id);
    let copies = registry.replicated_tables().into_iter().filter(|table| table.log == log);
    Ok((copies.map(|table| (table, owner_name(table.rel))).collect(), active.cloned().collect()))
}

/// Makes a copy of this node equal to the one that the session's open transaction sees. Returns whether they differed.
pub fn bring_up_to_date(
    session: &mut AutonomousConnection,
    table: ReplicatedTable,
) -> Result<bool, Report> {
    // Checks and index expressions are the owner's code, and this worker may do anything.
    let _acting = ActingAs::user(owner_of(table.rel));
    let id = table.table_id;
    let query = "SELECT image, '', hash FROM shardman.row_hashes($1)";
    let there = read_rows(session.ask(RemoteQuery::new(query, &[&id.0]))?)?;
    let here = local_rows(table, |_, _| Ok(String::new()))?;
    let hash = |rows: &Rows, image: &str| rows.get(image).map(|(_, hash)| *hash);
    let is_other = |image: &str| hash(&there, image) != hash(&here, image);
    // Changed rows are deleted first, too: unique values may have passed from one row to another.
    let mut gone = Vec::new();
    for image in here.keys().filter(|image| is_other(image)) {
        gone.push(Change::Absent.code());
        gone.extend(bytes_of(image)?);
    }
    if !gone.is_empty() {
        apply_own(id, &gone)?;
        let has_all_keys = here.keys().all(|image| there.contains_key(image));
        referrers::invalidate_local_keys(table.rel, has_all_keys)?;
    }
    let due: Vec<_> = there.keys().map(String::as_str).filter(|image| is_other(image)).collect();
    if due.is_empty() {
        return Ok(!gone.is_empty());
    }
    // Images are hexadecimal digits: nothing to quote.
    let images = format!("SELECT shardman.row_images({id}, '{{{}}}')", due.join(","));
    session.ask(format!("DECLARE row_images NO SCROLL CURSOR FOR {images}").as_str())?;
    loop {
        let batches = session.ask("FETCH 16 FROM row_images")?;
        if batches.is_empty() {
            break;
        }
        for batch in batches.into_rows::<String>() {
            let batch = batch?;
            apply_own(id, &bytes_of(batch.strip_prefix("\\x").unwrap_or(&batch))?)?;
        }
    }
    session.ask("CLOSE row_images")?;
    Ok(true)
}
