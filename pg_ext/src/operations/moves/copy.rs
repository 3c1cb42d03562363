//! The initial copy: the source's COPY TO STDOUT feeds a local COPY FROM, throttled on request.

use std::cell::RefCell;
use std::ffi::{c_int, c_void};
use std::ptr::{null, null_mut};

use cluster::identifier::quote_identifier;
use cluster::rebalance::{CopiedSnapshot, Relocation};
use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA};
use fdw::session::{self, CopyOut, Remote};
use pg::lists::list_of;
use pg::strings::string_node;
use pg::{OrRaise, Report, query, rows};
use pgrx::prelude::*;

use super::destination::{key, lock_row, terminate_writers};
use crate::catalog::ActingAs;
use crate::catalog::relation::find_by_name;
use crate::partitions::lookup::{Leaf, leaves, owner_of};
use crate::transfer::{self, HAS_NEW_FILE, Throttle, with_base_types};

/// What COPY FROM reads.
struct Input {
    from: CopyOut,
    /// The received bytes, of which the first `taken` have been consumed.
    data: Vec<u8>,
    taken: usize,
    pace: Throttle,
}

thread_local! {
    /// The input of the running COPY FROM. PostgreSQL passes no argument to its data source callback.
    static INPUT: RefCell<Option<Input>> = const { RefCell::new(None) };
}

/// Copies all rows in the current transaction, which must be REPEATABLE READ, and records the source's snapshot.
pub fn copy(relocation: &Relocation) -> Result<(), Report> {
    let leaves = leaves(relocation)?;
    let mut tables = Vec::new();
    {
        let _acting = ActingAs::owner_of_the_catalogs();
        for leaf in &leaves {
            let table = find_by_name(MOVING_SCHEMA, &leaf.name).ok_or_else(|| outdated(leaf))?;
            terminate_writers(table)?;
            let name = leaf.within(MOVING_SCHEMA);
            Spi::run(&format!("LOCK TABLE {name} IN SHARE ROW EXCLUSIVE MODE"))?;
            tables.push(table);
        }
    }
    let source = session::for_node(relocation.source)?;
    let stored: Vec<_> =
        leaves.iter().map(|leaf| lock_source(leaf, &source)).collect::<Result<_, _>>()?;
    let snapshot = source.query("SELECT pg_catalog.pg_current_snapshot()::pg_catalog.text", &[])?;
    let snapshot: String = rows::parse_first(&snapshot)?;
    CopiedSnapshot::parse(&snapshot).map_err(|error| {
        Report::new(
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            "could not read the source's snapshot",
        )
        .detail(error.to_string())
    })?;
    transfer::set_apply_settings(MOVING_SCHEMA, &leaves, true)?;
    Spi::run("SET CONSTRAINTS ALL DEFERRED")?;
    Spi::run("SET LOCAL synchronous_commit = on")?;
    let mut pace = Throttle::begin();
    let mut rows = 0;
    for ((leaf, table), names) in leaves.iter().zip(tables).zip(stored) {
        for name in names {
            rows += copy_leaf(leaf, &name, table, &source, &mut pace)?;
        }
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    // Flushes the source's WAL. After a crash the source would otherwise assign transaction ids again
    // that the snapshot counts as copied, and their changes would be skipped.
    source.query("SELECT shardman.move_forward($1, '0/0')", &[Some(&relocation.name())])?;
    lock_row(relocation)?;
    let [group, partition] = key(relocation);
    query::update(
        "UPDATE shardman.move SET snapshot = $3, rows_copied = $4 WHERE group_id = $1 AND pnum = $2",
        &[group, partition, snapshot.into(), (rows as i64).into()],
    )
}

/// Locks a leaf on the source, and returns the tables that store its rows: itself, or its ranges. Fails with a transient
/// error if one may have been truncated since the snapshot.
fn lock_source(leaf: &Leaf, source: &Remote) -> Result<Vec<String>, Report> {
    let (_acting, name) = (ActingAs::owner_of_the_catalogs(), leaf.within(LEAF_SCHEMA));
    source.query(&format!("LOCK TABLE {name} IN ACCESS SHARE MODE"), &[])?;
    let tables = format!(
        "SELECT CASE WHEN NOT {HAS_NEW_FILE} THEN t.relid::pg_catalog.text END FROM pg_catalog.pg_partition_tree($1) AS t
         LEFT JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) t.relid WHERE t.isleaf"
    );
    let tables = source.query(&tables, &[Some(&name)])?.into_iter().flatten();
    tables.collect::<Option<_>>().ok_or_else(|| outdated(leaf))
}

/// Copies the rows that a leaf stores in the source's table `name` into `table`, and returns their number.
fn copy_leaf(
    leaf: &Leaf,
    name: &str,
    table: pg_sys::Oid,
    source: &Remote,
    pace: &mut Throttle,
) -> Result<u64, Report> {
    let (columns, from) = {
        let _acting = ActingAs::owner_of_the_catalogs();
        let columns = query::get_one::<Vec<String>>(
            "SELECT array_agg(attname::text ORDER BY attnum) FROM pg_attribute
             WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped AND attgenerated = ''",
            &[table.into()],
        )?
        .unwrap_or_default();
        let list: Vec<_> = columns.iter().map(|column| quote_identifier(column)).collect();
        // COPY of a query would be planned, which evaluates the owner's index expressions as this superuser.
        (columns, source.copy_out(&format!("COPY {name} ({}) TO STDOUT", list.join(", ")))?)
    };
    // Checks and generated columns are the owner's code.
    let _acting = ActingAs::restricted(owner_of(leaf.parent)?);
    INPUT.set(Some(Input { from, data: Vec::new(), taken: 0, pace: *pace }));
    let _leftover = Leftover;
    let rows = copy_from(table, &columns)?;
    *pace = INPUT.take().map_or(*pace, |input| input.pace);
    Ok(rows)
}

/// Forgets the input, also after an error.
struct Leftover;

impl Drop for Leftover {
    fn drop(&mut self) {
        drop(INPUT.take());
    }
}

/// COPY FROM, without PostgreSQL's check of privileges on leaves, which no role has.
#[allow(unsafe_code)]
fn copy_from(table: pg_sys::Oid, columns: &[String]) -> Result<u64, Report> {
    const LOCK: c_int = pg_sys::RowExclusiveLock as c_int;
    // SAFETY: the calls follow the order of PostgreSQL's COPY; the list holds String nodes of palloc'd names.
    unsafe {
        let state = pg_sys::make_parsestate(null_mut());
        let relation = pg_sys::table_open(table, LOCK);
        pg_sys::addRangeTableEntryForRelation(state, relation, LOCK, null_mut(), false, false);
        let names = list_of(columns.iter().map(|column| string_node(column.as_bytes())));
        let copy = with_base_types(table, || {
            let (filter, file, options) = (null_mut(), null(), null_mut());
            let source: pg_sys::copy_data_source_cb = Some(next_bytes);
            pg_sys::BeginCopyFrom(state, relation, filter, file, false, source, names, options)
        })?;
        let rows = pg_sys::CopyFrom(copy);
        pg_sys::EndCopyFrom(copy);
        pg_sys::table_close(relation, pg_sys::NoLock as c_int);
        pg_sys::free_parsestate(state);
        Ok(rows)
    }
}

/// PostgreSQL's COPY asks for at least `least` bytes, and for no more than `most`; fewer
/// mean the end.
#[allow(unsafe_code)]
#[pg_guard]
unsafe extern "C-unwind" fn next_bytes(into: *mut c_void, least: c_int, most: c_int) -> c_int {
    // The input is taken out rather than borrowed, since the waits below may raise an error.
    let Some(mut input) = INPUT.take() else { return 0 };
    // SAFETY: PostgreSQL's buffer has room for `most` bytes.
    let into = unsafe { std::slice::from_raw_parts_mut(into.cast::<u8>(), most.max(0) as usize) };
    let filled = input.fill(into, least.max(0) as usize).or_raise();
    INPUT.set(Some(input));
    filled as c_int
}

impl Input {
    /// Fills `into` with at least `least` bytes, unless the data ends, and returns their number.
    fn fill(&mut self, into: &mut [u8], least: usize) -> Result<usize, Report> {
        let most = self.pace.at_once(into.len()).max(least);
        let mut filled = 0;
        while filled < most && (filled < least || self.taken < self.data.len()) {
            if self.taken == self.data.len() {
                self.data.clear();
                self.taken = 0;
                if !self.from.append_to(&mut self.data)? {
                    break;
                }
            }
            let piece = (most - filled).min(self.data.len() - self.taken);
            into[filled..filled + piece]
                .copy_from_slice(&self.data[self.taken..self.taken + piece]);
            filled += piece;
            self.taken += piece;
        }
        self.pace.keep(filled as u64);
        Ok(filled)
    }
}

fn outdated(leaf: &Leaf) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("the copy of partition {} must begin again", leaf.name),
    )
    .hint("The job tries again by itself. Its state is in shardman.cmd_log.")
}
