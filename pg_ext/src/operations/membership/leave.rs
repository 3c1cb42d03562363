//! Forgetting a cluster that has removed this server.

use cluster::NodeId;
use pg::Report;
use pg::wait::{WaitEvent, wait_until};
use pgrx::prelude::*;
use raft::{RaftState, Request, Response};

use crate::catalog::generated::run_generated;
use crate::catalog::own_work::OwnWork;
use crate::catalog::{ActingAs, note_changed_placement, ranges, registry};
use crate::ha::{replicas, standby};
use crate::node::identity::my_identity;
use crate::node::log_client::{self, local_metadata, unexpected_answer};
use crate::node::serving::note_new_identity;
use crate::node::{credential, session_kind, unconfirmed_commits};
use crate::tables::row_log;
use crate::timeouts::{DDL_PART_POLL_INTERVAL, RECOVERY_GRACE_PERIOD};
use crate::txn::recovery::prepared_here;
use crate::txn::sync_commit::wait::commit_locally;

/// Drops this server's identity and its copy of the metadata log. Refused as
/// long as it may be a member.
pub fn leave_cluster() -> Result<(), Report> {
    let identity = my_identity()?;
    // A caller in a node session has seen the removal done.
    if !session_kind::is_node_session() && !is_removed(identity.node_id)? {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("this server is node {} of its cluster", identity.node_id),
        )
        .hint(format!("Run shardman.rm_node({}) on another node first.", identity.node_id)));
    }
    if unconfirmed_commits::are_named_by_supervisor() {
        // Commits will stop waiting for followers, and those that the cluster lacks must not be acknowledged.
        standby::end_clients(true);
        commit_locally();
    }
    let cluster_id = identity.cluster_id.clone();
    credential::forget()?;
    log_client::ask(&Request::Leave { cluster_id })?;
    // The metadata worker does the same, but possibly only after the caller has reported the removal.
    note_new_identity();
    end_replication()
}

fn end_replication() -> Result<(), Report> {
    let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
    row_log::forget_logs().and_then(|()| replicas::disconnect())
}

fn is_removed(node: NodeId) -> Result<bool, Report> {
    let Response::Status(status) = log_client::ask(&Request::Status)? else {
        return Err(unexpected_answer());
    };
    // Either the other nodes refuse this server, or its own copy of the log has the removal.
    let is_refused = matches!(&status.state, RaftState::Fenced(_));
    Ok(is_refused || local_metadata()?.has_removed(node))
}

/// Drops the copies that a server without a cluster has of managed tables and sequences, with its
/// partitions, and makes the extension's catalogue that of a new server.
pub fn drop_managed_tables() -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    let _acting = ActingAs::owner_of_the_catalogs();
    refuse_prepared()?;
    let dropped_before = dropped_columns()?;
    // Detached ranges do not go with their table.
    registry()?.tables().iter().try_for_each(|table| ranges::forget(table.table_id))?;
    run_generated(
        "SELECT pg_catalog.format('DROP TABLE %I.%I CASCADE', n.nspname, c.relname)
         FROM (SELECT rel FROM shardman.sharded_table UNION ALL SELECT rel FROM shardman.replicated_table) AS t
              JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) t.rel
              JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace
         WHERE NOT c.relispartition",
    )?;
    // Sequences that columns own were dropped with their tables.
    run_generated(
        "SELECT pg_catalog.format('DROP SEQUENCE %I.%I CASCADE', n.nspname, c.relname)
         FROM shardman.managed_sequence AS t
              JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) t.rel
              JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace",
    )?;
    replicas::drop_all()?;
    if let Some(column) = dropped_columns()?.into_iter().find(|it| !dropped_before.contains(it)) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
            "cannot drop the tables of the cluster because a column depends on them",
        )
        .detail(format!("Column {column} would be dropped with its values."))
        .hint("Give that column another type or drop it, and repeat the call."));
    }
    // An earlier call may have left the cluster, and then rolled this back.
    credential::forget()?;
    end_replication()?;
    // The catalogue of an earlier release lacks some of them.
    run_generated(
        "SELECT pg_catalog.concat('DELETE FROM shardman.', name)
         FROM pg_catalog.unnest('{sharded_table, placement, second_level, subpart, distributed_schema, switched_table, replicated_table,
                                  managed_sequence, row_log_applied, move, ddl_done, ddl_failure, node}'::pg_catalog.text[]) AS name
         WHERE pg_catalog.to_regclass(pg_catalog.concat('shardman.', name)) IS NOT NULL",
    )?;
    Spi::run("UPDATE shardman.ddl_state SET last_table_id = 0")?;
    Spi::run("UPDATE shardman.log_position SET applied_index = 0")?;
    Spi::run("UPDATE shardman.node_epoch SET epoch = 0")?;
    note_changed_placement()
}

/// Refuses to wait for the locks of prepared parts that no coordinator is finishing: recovery serves only members.
fn refuse_prepared() -> Result<(), Report> {
    let is_clear = || Ok(prepared_here("")?.is_empty());
    wait_until(WaitEvent::TableLock, RECOVERY_GRACE_PERIOD, DDL_PART_POLL_INTERVAL, is_clear)?;
    let Some((gid, _)) = prepared_here("")?.pop() else { return Ok(()) };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
        format!("transaction \"{gid}\" of the former cluster is still prepared on this server"),
    )
    .hint("End it with ROLLBACK PREPARED or COMMIT PREPARED, which affects only this server, and repeat the call."))
}

/// The dropped columns of all tables, each as its number and table.
fn dropped_columns() -> Result<Vec<String>, Report> {
    let columns = Spi::get_one(
        "SELECT pg_catalog.array_agg(pg_catalog.format('%s of table %s', a.attnum, a.attrelid::pg_catalog.regclass))
         FROM pg_catalog.pg_attribute AS a JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) a.attrelid
         WHERE a.attisdropped AND c.relkind OPERATOR(pg_catalog.=) 'r'",
    )?;
    Ok(columns.unwrap_or_default())
}
