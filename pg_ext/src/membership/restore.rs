//! A cluster that begins anew with the databases that are left of it: after a restore of all
//! nodes, or when a majority of the metadata log's voters is lost for good.

use std::time::Duration;

use cluster::metadata::{Decided, NodeRecord, Survivor, Unrestorable, restore};
use cluster::{ClusterId, Identity, NodeId};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;
use raft::{Request, Response};

use super::credential::credential;
use super::dialog::Dialog;
use super::role::random_hex;
use super::{Address, my_identity, system_identifier};
use crate::catalog::{ActingAs, qualified_name, registry};
use crate::json::to_json;
use crate::report::Report;
use crate::sequence::bounds_of;
use crate::{recovery, schema_change, worker};

/// For logging in to a server and for each of its answers.
const BOUND: Duration = Duration::from_secs(30);

/// One of the servers, and a session with it.
struct Server {
    connstr: String,
    session: Dialog,
    knows: Survivor,
}

/// Founds a new cluster with the servers at these addresses, or at those that this database
/// lists. Nodes that are `lost` stay in it, to be removed or replaced.
pub fn restore_cluster(connstrs: Option<Vec<String>>, lost: &[NodeId]) -> Result<(), Report> {
    check_without_leader()?;
    let (me, registry) = (my_identity()?, registry()?);
    let addresses = match connstrs {
        Some(given) => {
            let here = registry.member(me.node_id).map(|member| member.connstr.as_str());
            let read = |it: &String| {
                let address = Address::parse(it)?;
                let address = match here {
                    Some(here) => address.encrypted_like(here)?,
                    None => address,
                };
                Ok(address.without_user())
            };
            given.iter().map(read).collect::<Result<Vec<_>, Report>>()?
        }
        None => {
            let left = registry.members().iter().filter(|member| !lost.contains(&member.id));
            left.map(|member| member.connstr.clone()).collect()
        }
    };
    let mut servers = addresses.into_iter().map(meet).collect::<Result<Vec<_>, Report>>()?;
    let is_here = |server: &Server| server.knows.system_identifier == me.system_identifier;
    let Some(known_here) = servers.iter().find(|it| is_here(it)).map(|it| it.knows.clone()) else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "this server is not among those of the new cluster",
        )
        .hint("Give the addresses of all servers, with this one's."));
    };
    let known: Vec<_> = servers.iter().map(|it| (it.knows.clone(), it.connstr.clone())).collect();
    let cluster_id = ClusterId(random_hex(16)?);
    let decided = restore(cluster_id.clone(), &known, lost).map_err(refused)?;
    let schema = decided.metadata.ddl().tail().position;
    let records: Vec<NodeRecord> = decided.metadata.nodes().cloned().collect();
    let credential = credential()?;
    let identity = |knows: &Survivor| Identity {
        cluster_id: cluster_id.clone(),
        node_id: knows.node,
        system_identifier: knows.system_identifier,
        credential: credential.clone(),
    };
    // The others first lose what they were when there is a log to receive.
    begin_anew(identity(&known_here), Some(Box::new(decided)))?;
    for server in servers.iter_mut().filter(|server| !is_here(server)) {
        let identity = to_json(&identity(&server.knows))?;
        server.session.keep_secret()?;
        server
            .session
            .rows(&format!("SELECT shardman.join_restored({})", quote_literal(identity)))?;
        if let Some(node) = records.iter().find(|record| record.id == server.knows.node) {
            worker::ask(&Request::AddMember { node: node.clone() })?;
        }
    }
    log!("shardman: cluster {cluster_id} begins with schema change {schema}");
    Ok(())
}

/// Makes this server what it is in the new cluster.
fn begin_anew(identity: Identity, decided: Option<Box<Decided>>) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    schema_change::note_position(schema_change::done_here()?)?;
    Spi::run("DELETE FROM shardman.ddl_done")?;
    schema_change::end_to_serve();
    recovery::forget_earlier().map_err(|error| {
        Report::new(PgSqlErrorCode::ERRCODE_IO_ERROR, "could not write this server's lives")
            .detail(error.to_string())
    })?;
    worker::ask(&Request::Restore { identity, decided })?;
    schema_change::note_new_identity();
    Ok(())
}

fn meet(connstr: String) -> Result<Server, Report> {
    let mut session = Dialog::open_bounded_session(&connstr, &connstr, BOUND)?;
    let text = session.value("SELECT shardman.survivor()")?;
    let knows = serde_json::from_str(&text).map_err(|error| {
        Report::new(
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            format!("could not read what the server at {connstr} knows"),
        )
        .detail(error.to_string())
        .hint("All nodes must run the same version of shardman.")
    })?;
    Ok(Server { connstr, session, knows })
}

/// A cluster that goes on is left alone.
fn check_without_leader() -> Result<(), Report> {
    if worker::try_ask(&Request::Confirm)?.is_err() {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "this server belongs to a cluster that runs",
    )
    .detail("A majority of its nodes answers.")
    .hint("A cluster is restored from servers that were restored, or when a majority of its nodes is lost. Check the addresses."))
}

fn refused(why: Unrestorable) -> Report {
    let hint = match &why {
        Unrestorable::Missing { .. } => {
            "Give the addresses of all servers; or say which nodes are lost, with lost => '{…}'."
        }
        Unrestorable::Behind { .. } => {
            "Recover all servers up to the same time, best to a restore point."
        }
        _ => "Check the addresses.",
    };
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "the cluster cannot begin anew with these servers",
    )
    .detail(format!("Reason: {why}."))
    .hint(hint)
}

/// What this server knows.
pub fn survivor() -> Result<Survivor, Report> {
    check_without_leader()?;
    let identity = my_identity()?;
    let log = match worker::try_ask(&Request::Recollect)? {
        Ok(Response::Decided { index, decided }) => {
            decided.metadata.cluster_id().is_some().then_some((index, *decided))
        }
        _ => None,
    };
    Ok(Survivor {
        cluster_id: identity.cluster_id.clone(),
        node: identity.node_id,
        system_identifier: system_identifier(),
        schema: schema_change::done_here()?,
        row_logs: row_logs()?,
        sequences: sequences()?,
        log,
    })
}

fn row_logs() -> Result<Vec<(cluster::row_log::RowLogId, cluster::row_log::RowLogPosition)>, Report>
{
    let json = Spi::get_one::<String>(
        "SELECT coalesce(pg_catalog.json_agg(pg_catalog.json_build_array(log_id, position)), '[]')::pg_catalog.text
         FROM (SELECT log_id, pg_catalog.max(position) AS position FROM shardman.row_log_applied GROUP BY log_id) AS l",
    )?;
    serde_json::from_str(&json.unwrap_or_default()).map_err(unreadable)
}

fn unreadable(error: serde_json::Error) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, "could not read the shardman catalogs")
        .detail(error.to_string())
}

/// Each sequence behind the block that it may be in. Its position is in the WAL before a
/// value is drawn; how many have been drawn since need not be.
fn sequences()
-> Result<Vec<(cluster::SequenceId, cluster::metadata::SequenceBounds, Option<i64>)>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let registry = registry()?;
    let behind = registry.sequences().map(|sequence| {
        let bounds = bounds_of(sequence)?;
        let name = qualified_name(sequence.rel);
        let at = Spi::get_one::<i64>(&format!("SELECT last_value FROM {name}"))?;
        let block = i128::from(bounds.increment) * i128::from(sequence.block_size);
        let next = i64::try_from(i128::from(at.unwrap_or(bounds.first)) + block).ok();
        Ok((sequence.id, bounds, next.filter(|next| bounds.contains(*next))))
    });
    behind.collect()
}

/// Has this server be a member of a restored cluster, whose log the leader will send.
pub fn join_restored(identity: &str) -> Result<(), Report> {
    check_without_leader()?;
    let identity: Identity = serde_json::from_str(identity).map_err(unreadable)?;
    begin_anew(identity, None)
}
