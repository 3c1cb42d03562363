//! Applying to the copy what has happened on the source since its snapshot.

use std::collections::HashMap;

use cluster::rebalance::{CaughtUp, Change, CopiedSnapshot, Lsn, Relocation, decode};
use cluster::sharding::MOVING_SCHEMA;
use fdw::session::{self, CopyOut};
use pg::Report;
use pg::query::{self, Access, Query};
use pg::rows::parse_first;
use pgrx::prelude::*;

use super::destination::{key, terminate_writers};
use crate::catalog::ActingAs;
use crate::catalog::relation::find_by_name;
use crate::partitions::lookup::{Leaf, leaves, owner_of};
use crate::transfer::{ChangeApplier, set_apply_settings};

/// A round reads this many changes, and the rest of the transaction that exceeds the number.
const CHANGES_PER_ROUND: u64 = 20_000;

/// Applies one round of changes. The last round does not advance the slot, which would read all changes once more.
pub fn catch_up(relocation: &Relocation, is_last: bool) -> Result<CaughtUp, Report> {
    let leaves = leaves(relocation)?;
    let (snapshot, applied) = {
        let _acting = ActingAs::owner_of_the_catalogs();
        for leaf in &leaves {
            if let Some(table) = find_by_name(MOVING_SCHEMA, &leaf.name) {
                terminate_writers(table)?;
            }
        }
        state(relocation)?
    };
    let snapshot = CopiedSnapshot::parse(&snapshot).map_err(|_| damaged("snapshot"))?;
    let source = session::for_node(relocation.source)?;
    let ask = |sql: &str, parameters: &[Option<&str>]| {
        let _acting = ActingAs::owner_of_the_catalogs();
        source.query(sql, parameters)
    };
    let slot = relocation.name();
    let released = if is_last { Lsn::default() } else { applied }.to_string();
    let until = ask("SELECT shardman.move_forward($1, $2)", &[Some(&slot), Some(&released)])?;
    let until = read_position(&until)?;
    // Checks and generated columns are evaluated as the tables' owners.
    let owner = |leaf: &Leaf| Ok((leaf.name.clone(), owner_of(leaf.parent)?));
    let owners = leaves.iter().map(owner).collect::<Result<_, Report>>()?;
    set_apply_settings(MOVING_SCHEMA, &leaves, true)?;
    // The source may have deferred its keys, too.
    Spi::run("SET CONSTRAINTS ALL DEFERRED")?;
    // The slot discards what is recorded as applied, so that record must survive a crash.
    Spi::run("SET LOCAL synchronous_commit = on")?;
    let mut round = Round { snapshot, applied, ends: applied, changes: 0, owners };
    // No other request may go to the source until the stream ends: its answer would have the whole stream buffered.
    let changes = {
        let _acting = ActingAs::owner_of_the_catalogs();
        source.copy_out(&format!(
            "COPY (SELECT data FROM shardman.move_changes('{slot}', {CHANGES_PER_ROUND})) TO STDOUT"
        ))?
    };
    round.run(changes)?;
    check_deferred_keys()?;
    // If the limit was not reached, everything before `until` has been read.
    let is_all = round.changes < CHANGES_PER_ROUND;
    let reached = if is_all { round.ends.max(until) } else { round.ends };
    let _acting = ActingAs::owner_of_the_catalogs();
    let [group, partition] = key(relocation);
    let behind = if is_all { 0 } else { 1 };
    let now = ask("SELECT pg_catalog.pg_current_wal_insert_lsn()::pg_catalog.text", &[])?;
    let now = read_position(&now)?;
    let behind = now.0.saturating_sub(reached.0).max(behind);
    query::update(
        "UPDATE shardman.move SET applied = $3::pg_lsn, behind = $4 WHERE group_id = $1 AND pnum = $2",
        &[group, partition, reached.to_string().into(), (behind as i64).into()],
    )?;
    Ok(CaughtUp { applied: reached, behind, changes: round.changes, is_all })
}

fn read_position(rows: &[Vec<Option<String>>]) -> Result<Lsn, Report> {
    parse_first::<String>(rows)?.parse().map_err(|()| damaged("position"))
}

/// Runs the deferred checks, as a role with almost no privileges. Code of the tables' owners may have deferred
/// something, too, which at COMMIT would run as this session's user.
fn check_deferred_keys() -> Result<(), Report> {
    let _acting = ActingAs::restricted(pg_sys::Oid::from(pg_sys::ROLE_PG_CHECKPOINT));
    Ok(Spi::run("SET CONSTRAINTS ALL IMMEDIATE")?)
}

fn state(relocation: &Relocation) -> Result<(String, Lsn), Report> {
    let sql = "SELECT snapshot, coalesce(applied, '0/0')::text FROM shardman.move
               WHERE group_id = $1 AND pnum = $2 FOR UPDATE";
    let (snapshot, applied): (Option<String>, String) =
        Query::Pinned(sql).run(Access::Write, &key(relocation), |rows| {
            rows.typed().next().ok_or_else(|| registration_lost(relocation))?
        })?;
    let snapshot = snapshot.ok_or_else(|| damaged("snapshot"))?;
    Ok((snapshot, applied.parse().map_err(|()| damaged("position"))?))
}

/// Transactions being applied.
struct Round {
    snapshot: CopiedSnapshot,
    applied: Lsn,
    ends: Lsn,
    changes: u64,
    /// The owners of the sharded tables, by partition name.
    owners: HashMap<String, pg_sys::Oid>,
}

impl Round {
    /// Applies the changes as they arrive, so that memory does not grow with the size of a transaction.
    fn run(&mut self, mut changes: CopyOut) -> Result<(), Report> {
        // PostgreSQL defers no check within a restricted operation.
        let mut copies = ChangeApplier::new(MOVING_SCHEMA, ActingAs::user);
        let mut is_wanted = false;
        let mut lines = Vec::new();
        // PostgreSQL sends each row of a COPY as one message, so only whole lines arrive.
        while changes.append_to(&mut lines)? {
            for line in std::str::from_utf8(&lines).map_err(|_| damaged("change"))?.lines() {
                check_for_interrupts();
                self.changes += 1;
                match read(line)? {
                    // `applied` is the end of a WAL record, so a commit record is wholly before or after it.
                    Change::Begin { xid, at } => {
                        is_wanted = at >= self.applied && !self.snapshot.has(xid)
                    }
                    Change::Commit { end } => self.ends = self.ends.max(end),
                    // A relation is described only once, possibly in a transaction that is skipped.
                    Change::Relation(relation) => copies.describe(relation),
                    change if is_wanted => self.apply(&mut copies, &change)?,
                    _ => {}
                }
            }
            lines.clear();
        }
        copies.close();
        Ok(())
    }

    fn apply(&self, copies: &mut ChangeApplier, change: &Change) -> Result<(), Report> {
        for id in change.relations() {
            let owner = self.owners.get(copies.name(*id)?).ok_or_else(|| damaged("owner"))?;
            if !copies.apply(*id, change, *owner)? {
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
                    "the copy of a partition differs from the partition",
                )
                .detail(format!(
                    "The copy of {} lacks a row that was changed.",
                    copies.name(*id)?
                )));
            }
        }
        Ok(())
    }
}

/// Decodes a line of COPY that holds one message as a `bytea`.
fn read(line: &str) -> Result<Change, Report> {
    let digits = line.strip_prefix(r"\\x").ok_or_else(|| damaged("change"))?.as_bytes();
    let digit = |byte: u8| (byte as char).to_digit(16).map(|d| d as u8);
    let bytes =
        digits.as_chunks::<2>().0.iter().map(|pair| Some(digit(pair[0])? << 4 | digit(pair[1])?));
    let bytes = bytes.collect::<Option<Vec<u8>>>().ok_or_else(|| damaged("change"))?;
    decode(&bytes).map_err(|error| damaged("change").detail(error.to_string()))
}

/// The error for a replica build whose registration a schema change has deleted. The job then starts again.
fn registration_lost(Relocation { group, partition, .. }: &Relocation) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!(
            "the tables were changed while partition {partition} of group {group} was being copied"
        ),
    )
    .hint("The job tries again by itself. Its state is in shardman.cmd_log.")
}

fn damaged(what: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("could not read the {what} of a move"),
    )
    .hint("The job tries again by itself. Its state is in shardman.cmd_log.")
}
