//! Writes the member list of the metadata log into `shardman.node`.

use std::sync::Arc;

use cluster::metadata::Metadata;
use cluster::{ClusterId, LogIndex};
use pg::{OrRaise, Report, syscache};
use pgrx::bgworkers::BackgroundWorker;
use pgrx::datum::DatumWithOid;
use pgrx::prelude::*;

use crate::catalog::{find_catalog, queries};

/// Holds the newest state that is not yet in PostgreSQL. States in between may
/// be skipped: each is complete.
#[derive(Default)]
pub struct Applier {
    pending: Option<(LogIndex, Arc<Metadata>)>,
    /// The cluster of the last applied state. A restored cluster has the same members under another id.
    cluster: Option<ClusterId>,
    /// What this process last wrote to `shardman.node`.
    written: Option<Written>,
}

/// The contents of `shardman.node`, with its OID: a catalogue that was dropped and created again is empty.
#[derive(PartialEq)]
struct Written {
    catalog: pg_sys::Oid,
    nodes: String,
    epoch: u64,
}

impl Applier {
    /// Takes a state to apply.
    pub fn enqueue(&mut self, index: LogIndex, metadata: Arc<Metadata>) {
        self.pending = Some((index, metadata));
    }

    /// Drops what was pending: the server is no member any more.
    pub fn forget(&mut self) {
        self.written = None;
        self.pending = None;
    }

    /// Applies what is pending, in a transaction of its own. Returns whether
    /// something is left to try later: before CREATE EXTENSION.
    pub fn apply_pending(&mut self) -> bool {
        let Some((index, metadata)) = self.pending.take() else { return false };
        let nodes = metadata.nodes().map(|node| {
            serde_json::json!({
                "id": node.id.0,
                "name": node.name,
                "connstr": node.connstr,
                // A bigint column: the same 64 bits.
                "system_identifier": node.system_identifier.0 as i64,
                "state": node.state.as_str(),
            })
        });
        let nodes = serde_json::Value::from_iter(nodes).to_string();
        let epoch = metadata.epoch();
        let is_new_cluster = self.cluster.as_ref() != metadata.cluster_id();
        let written = BackgroundWorker::transaction(|| {
            let catalog = find_catalog(c"node")?;
            let wanted = Written { catalog, nodes, epoch };
            // Most entries of the log leave the members unchanged, and an invalidation makes every backend reload the
            // registry.
            let is_known = !is_new_cluster && self.written.as_ref() == Some(&wanted);
            let has_changed = !is_known && write_members(&wanted).or_raise();
            if has_changed || is_new_cluster {
                syscache::invalidate_relation(catalog);
            }
            record_position(index).or_raise();
            Some(wanted)
        });
        let is_done = written.is_some();
        if is_done {
            self.cluster = metadata.cluster_id().cloned();
            self.written = written;
        } else {
            self.pending = Some((index, metadata));
        }
        !is_done
    }
}

/// Writes the members and the epoch. Returns whether any of them has changed.
///
/// All operators are qualified. Otherwise a user who can create one in a searched schema could run it as a superuser.
fn write_members(Written { nodes, epoch, .. }: &Written) -> Result<bool, Report> {
    let wanted = "SELECT id, name, connstr, system_identifier, state
         FROM pg_catalog.jsonb_to_recordset($1::pg_catalog.jsonb)
         AS n(id integer, name pg_catalog.text, connstr pg_catalog.text, system_identifier bigint,
              state pg_catalog.text)";
    let deleted = write(
        &format!(
            "DELETE FROM shardman.node
             WHERE id OPERATOR(pg_catalog.<>) ALL (SELECT id FROM ({wanted}) AS w)"
        ),
        &[nodes.as_str().into()],
    )?;
    let written = write(
        &format!(
            "INSERT INTO shardman.node AS n {wanted}
             ON CONFLICT (id) DO UPDATE SET name = excluded.name, connstr = excluded.connstr,
                 system_identifier = excluded.system_identifier, state = excluded.state
             WHERE n.name OPERATOR(pg_catalog.<>) excluded.name
                OR n.connstr OPERATOR(pg_catalog.<>) excluded.connstr
                OR n.system_identifier OPERATOR(pg_catalog.<>) excluded.system_identifier
                OR n.state OPERATOR(pg_catalog.<>) excluded.state"
        ),
        &[nodes.as_str().into()],
    )?;
    let counted = write(
        "UPDATE shardman.node_epoch SET epoch = $1 WHERE epoch OPERATOR(pg_catalog.<>) $1",
        &[(*epoch as i64).into()],
    )?;
    Ok(deleted + written + counted > 0)
}

fn record_position(index: LogIndex) -> Result<(), Report> {
    queries::write_pinned(
        "UPDATE shardman.log_position SET applied_index = $1
         WHERE queue = 'nodes'",
        &[(index.0 as i64).into()],
    )
}

/// Runs a statement and returns the number of rows that it has changed.
fn write(statement: &str, arguments: &[DatumWithOid<'_>]) -> Result<usize, Report> {
    Spi::connect_mut(|client| Ok(client.update(statement, None, arguments)?.len()))
}
