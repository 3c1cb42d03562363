//! Catch-up of a node that was down: before it becomes active, its copies are made equal to those of the home node,
//! while writers wait there.

use cluster::replication::{Change, WriterLock};
use pg::Report;
use pg::guc::with_settings;
use pg::relation::{owner_name, owner_of, qualified_name};
use pg::transaction::in_transaction;
use pg::wait::WaitEvent;
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::apply::apply_own;
use super::compare::{Rows, bytes_of, local_rows, read_rows};
use super::referrers;
use crate::catalog::{ActingAs, Member, ReplicatedTable, registry};
use crate::node::worker;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::node_session::EFFECTIVE_USER;
use crate::schema_change::cutover_record::record_cutover_here;
use crate::timeouts::{ACTIVATION_POLL_INTERVAL, ACTIVATION_TIMEOUT, REPLICATED_CATCH_UP_TIMEOUT};

/// A copy to be brought up to date.
struct Copy {
    table: ReplicatedTable,
    owner: String,
}

/// Brings the copies of this node, which is down, up to date, has it become
/// active by `admit`, and lets writers go on when all others know.
pub fn catch_up(own: &Member, admit: impl FnOnce() -> Result<(), Report>) -> Result<(), Report> {
    let (copies, active) = in_transaction(copies_and_active_nodes)?;
    // Not this node itself, whatever it knows of its own state.
    let other = active.iter().find(|member| member.id != own.id);
    let Some(home) = other.filter(|_| !copies.is_empty()) else { return admit() };
    let mut session =
        AutonomousConnection::open_member_session_within(home, REPLICATED_CATCH_UP_TIMEOUT)?
            .if_recognised(home)?;
    let locks: Vec<_> = copies.iter().map(|copy| WriterLock::Table(copy.table.table_id)).collect();
    session.rows("BEGIN ISOLATION LEVEL READ COMMITTED")?;
    session.rows(&format!(
        "SELECT shardman.lock_writers({}, {})",
        home.id,
        quote_literal(WriterLock::print(&locks))
    ))?;
    for copy in &copies {
        session.rows(&format!("SET {EFFECTIVE_USER} TO {}", quote_literal(&copy.owner)))?;
        // A prepared transaction may hold a row here until a failover that needs the writer locks is over.
        let timeout = REPLICATED_CATCH_UP_TIMEOUT.as_millis().to_string();
        in_transaction(|| {
            with_settings(&[("lock_timeout", &timeout)], || {
                // A snapshot from before would show the old copy beside the other nodes' new rows.
                match bring_up_to_date(&mut session, copy.table)? {
                    true => record_cutover_here(&qualified_name(copy.table.rel)),
                    false => Ok(()),
                }
            })
        })?;
    }
    admit()?;
    // A node that still considers this one down would not send it changes.
    for member in active.iter().filter(|member| member.id != own.id) {
        wait_until_seen_active(own, member)?;
    }
    session.rows("COMMIT").map(drop)
}

fn copies_and_active_nodes() -> Result<(Vec<Copy>, Vec<Member>), Report> {
    let registry = registry()?;
    let active = registry.members().iter().filter(|member| member.is_active).cloned().collect();
    let copies = registry.replicated_tables().into_iter().filter(|table| table.log.is_none());
    Ok((copies.map(|table| Copy { table, owner: owner_name(table.rel) }).collect(), active))
}

/// Makes a copy of this node equal to the one that the session's open transaction sees. Returns whether they differed.
pub fn bring_up_to_date(
    session: &mut AutonomousConnection,
    table: ReplicatedTable,
) -> Result<bool, Report> {
    // Checks and index expressions are the owner's code, and this worker may do anything.
    let _acting = ActingAs::user(owner_of(table.rel));
    let id = table.table_id;
    let sql = format!("SELECT image, key, hash FROM shardman.row_hashes({id})");
    let there: Rows = read_rows(session.rows(&sql)?)?;
    let here = local_rows(table)?;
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
    session.rows(&format!("DECLARE row_images NO SCROLL CURSOR FOR {images}"))?;
    while let Some(batch) = session.column("FETCH row_images")?.pop() {
        apply_own(id, &bytes_of(batch.strip_prefix("\\x").unwrap_or(&batch))?)?;
    }
    session.rows("CLOSE row_images")?;
    Ok(true)
}

fn wait_until_seen_active(own: &Member, member: &Member) -> Result<(), Report> {
    let Ok(mut session) =
        AutonomousConnection::open_member_session_within(member, ACTIVATION_TIMEOUT)
    else {
        // An unreachable node cannot write either, and learns the new state before it does.
        return Ok(());
    };
    let begun = std::time::Instant::now();
    let sql = format!("SELECT state FROM shardman.node WHERE id OPERATOR(pg_catalog.=) {}", own.id);
    while begun.elapsed() < ACTIVATION_TIMEOUT {
        if session.column(&sql)?.first().is_some_and(|state| state == "active") {
            return Ok(());
        }
        if !worker::wait(WaitEvent::CatalogUpdate, ACTIVATION_POLL_INTERVAL) {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_ADMIN_SHUTDOWN,
                "the server is shutting down",
            ));
        }
    }
    Ok(())
}
