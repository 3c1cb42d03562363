//! Reading what is committed now, although the transaction has one snapshot for all its statements.
//!
//! A constraint has to hold for all rows, not only for those that a REPEATABLE READ transaction sees. PostgreSQL
//! therefore checks a new one with the latest snapshot. Here each query that starts meanwhile gets that snapshot, on
//! this node and on those that hold the rows.

use std::cell::Cell;
use std::collections::BTreeSet;

use cluster::NodeId;
use cluster::metadata::LogVersion;
use fdw::session::Everywhere;
use pg::guc::with_settings;
use pg::{Report, transaction};
use pgrx::prelude::*;
use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting};

use crate::catalog::registry;
use crate::node::identity::my_identity;
use crate::node::serving;
use crate::node::session_kind::is_node_session;
use crate::rpc::query::RemoteQuery;

/// Set by the coordinator in its sessions on other nodes. A setting is undone with its savepoint or transaction.
static IS_ASKED_FOR: GucSetting<bool> = GucSetting::<bool>::new(false);

thread_local! {
    static IS_IN_FORCE: Cell<bool> = const { Cell::new(false) };
}

/// Defines the setting. Called while the library is preloaded.
pub fn init() {
    GucRegistry::define_bool_guc(
        c"shardman.latest_snapshots",
        c"Internal: queries of another node read with the latest snapshot.",
        c"Has no effect in the sessions of clients.",
        &IS_ASKED_FOR,
        GucContext::Userset,
        GucFlags::NO_SHOW_ALL,
    );
}

/// Whether queries that start now are to get the latest snapshot.
pub fn is_latest_wanted() -> bool {
    IS_IN_FORCE.get() || IS_ASKED_FOR.get() && is_node_session()
}

fn has_one_snapshot() -> bool {
    transaction::isolation() >= pg_sys::XACT_REPEATABLE_READ
}

/// While alive, queries on this node read with the latest snapshot.
pub struct LatestHere(bool);

impl LatestHere {
    /// Changes nothing under READ COMMITTED, where each query gets a new snapshot anyway.
    pub fn begin() -> LatestHere {
        LatestHere(IS_IN_FORCE.replace(has_one_snapshot()))
    }
}

impl Drop for LatestHere {
    fn drop(&mut self) {
        IS_IN_FORCE.set(self.0);
    }
}

/// Runs `work`, whose queries see all committed rows of these sharded tables.
pub fn with_latest_rows(
    tables: &[pg_sys::Oid],
    work: impl FnOnce() -> Result<(), Report>,
) -> Result<(), Report> {
    if !has_one_snapshot() {
        return work();
    }
    let (registry, me) = (registry()?, my_identity()?.node_id);
    let groups = tables.iter().filter_map(|rel| registry.table_of(*rel)).map(|it| it.group_id);
    let nodes: BTreeSet<_> = groups.filter_map(|it| registry.placement(it)).flatten().collect();
    let others: Vec<_> = nodes.into_iter().copied().filter(|node| *node != me).collect();
    with_latest_rows_on(&others, work)
}

/// Runs `work`, which sees all committed rows on this node and on the `others`.
pub fn with_latest_rows_on<R>(
    others: &[NodeId],
    work: impl FnOnce() -> Result<R, Report>,
) -> Result<R, Report> {
    if !has_one_snapshot() {
        return work();
    }
    if !others.is_empty() && !serving::all_have(LogVersion(3)) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_ACTIVE_SQL_TRANSACTION,
            "cannot check existing rows under REPEATABLE READ or SERIALIZABLE",
        )
        .detail("Nodes that run a release before 0.3.0 would miss rows that were committed since the transaction began.")
        .hint("Use READ COMMITTED, or upgrade all nodes."));
    }
    let others = Everywhere::open(others)?;
    let ask = |value: &str| -> Result<(), Report> {
        let sql = "SELECT pg_catalog.set_config('shardman.latest_snapshots', $1, true)";
        Ok(RemoteQuery::new(sql, &[&value]).send_to(&others, false)?.collect()?)
    };
    ask("on")?;
    let done = {
        let _here = LatestHere::begin();
        // Node statements may exchange rows through further sessions, which have the transaction's snapshot.
        with_settings(&[("shardman.enable_node_statements", "off")], work)?
    };
    ask("off")?;
    Ok(done)
}
