//! Founds a new cluster from the surviving databases: after a restore of all nodes, or when a majority of the metadata
//! log's voters is permanently lost.

use cluster::jobs::JobId;
use cluster::metadata::{self, Decided, NodeRecord, Survivor, Unrestorable, restore};
use cluster::redistribution::job_of_schema;
use cluster::{ClusterId, Identity, NodeId, row_log};
use pg::json::to_json;
use pg::relation::qualified_name;
use pg::rows::Required;
use pg::{Report, query};
use pgrx::prelude::*;
use raft::{Request, Response};

use crate::catalog::{ActingAs, Member, registry};
use crate::node::address::Address;
use crate::node::credential::credential;
use crate::node::files::{read_if_present, write_whole};
use crate::node::identity::{folder, my_identity, system_identifier};
use crate::node::role::random_hex;
use crate::node::{incarnation, log_client, serving};
use crate::rpc::autonomous::AutonomousConnection;
use crate::schema_change;
use crate::tables::sequence::bounds_of;
use crate::timeouts::RESTORE_QUERY_TIMEOUT;
use crate::txn::recovery::evict_blockers;
use crate::txn::sync_commit::wait;

/// The file that names the new cluster and the other nodes, from before it is founded until they have joined.
const UNFINISHED: &str = "unfinished_restore";

/// One of the servers, and a session with it.
struct Server {
    connstr: String,
    session: AutonomousConnection,
    knows: Survivor,
}

/// Founds a new cluster with the servers at these addresses, or at those that this database
/// lists. Nodes that are `lost` stay in it, to be removed or replaced. If an earlier call has
/// founded the cluster and failed afterwards, this one completes it.
pub fn restore_cluster(connstrs: Option<Vec<String>>, lost: &[NodeId]) -> Result<(), Report> {
    if let Err(runs) = check_without_leader() {
        let nodes = unfinished()?.ok_or(runs)?;
        // The failure has rolled this back.
        count_markers_as_applied()?;
        return admit_all(&nodes);
    }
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
    let servers = addresses.into_iter().map(connect).collect::<Result<Vec<_>, Report>>()?;
    let is_here = |server: &Server| server.knows.system_identifier == me.system_identifier;
    let Some(known_here) = servers.iter().find(|it| is_here(it)).map(|it| it.knows.clone()) else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "this server is not among those of the new cluster",
        )
        .hint("Give the addresses of all servers, with this one's."));
    };
    let known: Vec<_> = servers.iter().map(|it| (it.knows.clone(), it.connstr.clone())).collect();
    let cluster_id = ClusterId(random_hex::<16>()?);
    let decided = restore(cluster_id.clone(), &known, lost).map_err(refused)?;
    let schema = decided.metadata.ddl().tail().position;
    let others: Vec<_> = servers.iter().filter(|it| !is_here(it)).map(|it| it.knows.node).collect();
    write_whole(UNFINISHED, &to_json(&(&cluster_id, &others))?).map_err(file_failed)?;
    // The other servers give up their old identities only when there is a new log to receive.
    restart(identity_in(cluster_id.clone(), &known_here)?, Some(Box::new(decided)))?;
    log!("shardman: cluster {cluster_id} begins with schema change {schema}");
    admit_all(&others)
}

fn identity_in(cluster_id: ClusterId, server: &Survivor) -> Result<Identity, Report> {
    let (node_id, system_identifier) = (server.node, server.system_identifier);
    Ok(Identity { cluster_id, node_id, system_identifier, credential: credential()? })
}

/// The nodes that this server has founded its cluster for, unless all of them have joined it.
fn unfinished() -> Result<Option<Vec<NodeId>>, Report> {
    let Some(text) = read_if_present(folder().join(UNFINISHED)).map_err(file_failed)? else {
        return Ok(None);
    };
    let (cluster_id, nodes): (ClusterId, _) = serde_json::from_str(&text).map_err(unreadable)?;
    Ok((cluster_id == my_identity()?.cluster_id).then_some(nodes))
}

/// Makes those of the nodes that have not been removed since members of this server's cluster.
fn admit_all(nodes: &[NodeId]) -> Result<(), Report> {
    let metadata = log_client::local_metadata()?;
    for node in nodes.iter().filter_map(|id| metadata.node(*id)) {
        admit(node).map_err(|error| {
            error.replace_hint(&format!(
                "The new cluster is founded, and node {} has not joined it. Call shardman.restore_cluster() on this server again.",
                node.id
            ))
        })?;
    }
    std::fs::remove_file(folder().join(UNFINISHED)).map_err(file_failed)
}

fn admit(node: &NodeRecord) -> Result<(), Report> {
    let has_joined = matches!(
        log_client::ask(&Request::LeaderStatus)?,
        Response::Status(log) if log.voters.contains(&node.id) || log.learners.contains(&node.id)
    );
    if !has_joined {
        let Server { mut session, knows, .. } = connect(node.connstr.clone())?;
        if (knows.node, knows.system_identifier) != (node.id, node.system_identifier) {
            return Err(refused(Unrestorable::OtherCluster { node: node.id }));
        }
        let identity = to_json(&identity_in(my_identity()?.cluster_id.clone(), &knows)?)?;
        session.keep_secret()?;
        session.call("join_restored", &[&identity])?;
    }
    log_client::ask(&Request::AddMember { node: node.clone() }).map(drop)
}

fn file_failed(error: std::io::Error) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_IO_ERROR, "could not record the progress of the restore")
        .detail(format!("File \"shardman/{UNFINISHED}\": {error}."))
}

/// Gives this server its identity in the new cluster.
fn restart(identity: Identity, decided: Option<Box<Decided>>) -> Result<(), Report> {
    count_markers_as_applied()?;
    serving::end_to_serve();
    incarnation::forget_earlier().map_err(|error| {
        Report::new(PgSqlErrorCode::ERRCODE_IO_ERROR, "could not write this server's incarnations")
            .detail(error.to_string())
    })?;
    log_client::ask(&Request::Restore { identity, decided })?;
    serving::note_new_identity();
    Ok(())
}

/// Advances the schema position past the changes that are done here, whose entries the new log may lack.
fn count_markers_as_applied() -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    // The new cluster knows none of this node's followers.
    wait::commit_locally();
    // The new cluster fails its lost nodes over at once, and would cancel this transaction for the following lock.
    evict_blockers()?;
    // The queue must not advance between the reads of the markers and of the position.
    Spi::run("LOCK shardman.ddl_done IN EXCLUSIVE MODE")?;
    schema_change::note_position(schema_change::done_here()?)?;
    Ok(Spi::run("DELETE FROM shardman.ddl_done")?)
}

fn connect(connstr: String) -> Result<Server, Report> {
    let mut session = AutonomousConnection::to_server(&connstr, &connstr, RESTORE_QUERY_TIMEOUT)?;
    let message = format!("could not read what the server at {connstr} knows");
    let knows = session.call("survivor", &[])?.json_or(message)?;
    Ok(Server { connstr, session, knows })
}

/// Refuses to restore a cluster that still has a leader.
fn check_without_leader() -> Result<(), Report> {
    if log_client::try_ask(&Request::Confirm)?.is_err() {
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
        "the cluster cannot be restored with these servers",
    )
    .detail(format!("Reason: {why}."))
    .hint(hint)
}

/// Describes the state that this server contributes to a restored cluster.
pub fn survivor() -> Result<Survivor, Report> {
    check_without_leader()?;
    // Followers may be lost, and without a leader the node cannot stop waiting for them.
    wait::commit_locally();
    let identity = my_identity()?;
    let log = match log_client::try_ask(&Request::Recollect)? {
        Ok(Response::Decided { index, decided }) => {
            decided.metadata.cluster_id().is_some().then_some((index, *decided))
        }
        _ => None,
    };
    let registry = registry()?;
    let members =
        |is: fn(&&Member) -> bool| registry.members().iter().filter(is).map(|it| it.id).collect();
    Ok(Survivor {
        cluster_id: identity.cluster_id.clone(),
        node: identity.node_id,
        system_identifier: system_identifier(),
        schema: schema_change::done_here()?,
        row_logs: row_logs()?,
        sequences: sequences()?,
        down: members(|it| it.is_down),
        joining: members(|it| !it.is_active && !it.is_down && !it.is_witness),
        used_logs: registry.replicated_tables().iter().filter_map(|table| table.log).collect(),
        last_job: last_job()?,
        redistributions: redistributions()?,
        log,
    })
}

fn last_job() -> Result<Option<JobId>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let job = query::get_one::<i64>(
        "SELECT max(id) FROM (
             SELECT job_id FROM shardman.move UNION ALL
             SELECT substring(relname::text, '^(?:shard|copy)_.*_job([0-9]{1,12})$')::int8
             FROM pg_class) AS jobs(id)",
        &[],
    )?;
    Ok(job.map(|job| JobId(job as u64)))
}

fn redistributions() -> Result<Vec<(JobId, String)>, Report> {
    let sql = "SELECT nspname::text, pg_get_userbyid(nspowner)::text FROM pg_namespace";
    let schemas = query::select::<(String, String)>(sql, &[])?.into_iter();
    Ok(schemas.filter_map(|(name, owner)| Some((job_of_schema(&name)?, owner))).collect())
}

fn row_logs() -> Result<Vec<(row_log::RowLogId, row_log::RowLogPosition)>, Report> {
    let json = query::get_one::<String>(
        "SELECT coalesce(json_agg(json_build_array(log_id, position)), '[]')::text
         FROM (SELECT log_id, max(position) AS position FROM shardman.row_log_applied GROUP BY log_id) AS l", &[])?;
    serde_json::from_str(&json.required("the list of row logs")?).map_err(unreadable)
}

fn unreadable(error: serde_json::Error) -> Report {
    Report::internal("could not read the shardman catalogs").detail(error.to_string())
}

/// Each sequence with the first value beyond the block that it may be in. Its position is in the WAL before a value is
/// drawn; how many have been drawn since need not be.
fn sequences() -> Result<Vec<(cluster::SequenceId, metadata::SequenceBounds, Option<i64>)>, Report>
{
    let _acting = ActingAs::owner_of_the_catalogs();
    let registry = registry()?;
    let behind = registry.sequences().map(|sequence| {
        let bounds = bounds_of(sequence)?;
        let name = qualified_name(sequence.rel);
        let at = Spi::get_one::<i64>(&format!("SELECT last_value FROM {name}"))?;
        let block = i128::from(bounds.increment) * i128::from(sequence.block_size);
        let next =
            i64::try_from(i128::from(at.required("the last value of a sequence")?) + block).ok();
        Ok((sequence.id, bounds, next.filter(|next| bounds.contains(*next))))
    });
    behind.collect()
}

/// Has this server be a member of a restored cluster, whose log the leader will send.
pub fn join_restored(identity: &str) -> Result<(), Report> {
    check_without_leader()?;
    let identity: Identity = serde_json::from_str(identity).map_err(unreadable)?;
    restart(identity, None)
}
