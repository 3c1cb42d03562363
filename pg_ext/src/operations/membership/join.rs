//! Bringing a server into the cluster.
//!
//! `add_node` runs on a member and goes through these steps; an attempt that
//! stopped between two of them is continued by calling it again:
//!
//! - compare the two servers;
//! - `AddNode` in the log, which gives the id;
//! - the newcomer takes its identity;
//! - it receives the log, and a vote if there is room;
//! - under the DDL lock it receives the managed roles, the sharded and the replicated tables,
//!   what these need, and what else all members have;
//! - while writers of the latter wait, it receives what they have changed meanwhile;
//! - `AdmitNode`, which the log refuses if the schema may have changed since.
//!
//! `add_witness` ends after the vote.

use cluster::ddl::{NeededObject, NodeCommand};
use cluster::ddl_log::{DdlPosition, DdlRefusal};
use cluster::metadata::{MetadataCommand, NodeRecord, NodeState, Outcome, Refusal};
use cluster::sharding::SequenceDefinition;
use cluster::{Identity, Mismatch, NodeId, ServerDescription, SystemIdentifier};
use pg::Report;
use pg::json::to_json;
use pg::relation::{owner_name, qualified_name};
use pg::session::current_user;
use pgrx::prelude::*;
use raft::Request;

use super::create::{UNICODE_NEEDED, already_member};
use super::credential_change::send_current_credential;
use super::join_objects::ForNewcomer;
use super::join_resume;
use crate::catalog::{
    ActingAs, Member, definition_of, definition_of_replicated, last_table_id, registry,
    replica_levels, standalone_sequences,
};
use crate::ddl::replicated::create;
use crate::node::address::Address;
use crate::node::credential::credential;
use crate::node::description::describe_this_server;
use crate::node::identity::{my_identity, my_identity_if_any};
use crate::node::log_client::{self, propose_any, refused};
use crate::node::role::set_credential;
use crate::node::{member_list, serving};
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::query::RemoteQuery;
use crate::schema_change::dependencies::always;
use crate::schema_change::{self, lock_ddl};
use crate::tables::references::refuse_disabled_keys;
use crate::tables::replicated::{self, InitialCopy};

/// Brings the server reached by `connstr` in. Returns its id once it is active
/// in the catalogues of every active node.
pub fn add_node(connstr: &str) -> Result<NodeId, Report> {
    let (record, mut session) = add_member(connstr, NodeState::Joining)?;
    let Some((token, schema)) = schema_change::current() else {
        return Err(refused(&Refusal::Ddl(DdlRefusal::TokenRevoked)));
    };
    // Keys may have been disabled while this session waited for the DDL lock.
    refuse_disabled_keys(&registry()?.relations())?;
    // Connect now, before writers are blocked.
    let mut others = AutonomousConnection::to_others(None)?;
    let is_continued = join_resume::has_tables(&mut session)?;
    if !is_continued {
        ForNewcomer::warn_of_own_objects(|query| session.ask(query)?.one())?;
    }
    let mut copied = copy_schema(&mut session, record.id, schema.position, &mut others);
    if is_continued {
        copied = copied
            .and_then(|copying| {
                join_resume::check_schema(&mut session, record.id).map(|()| copying)
            })
            .map_err(|report| join_resume::with_restart_hint(report, record.id));
    }
    let held =
        copied?.finish(&mut session, MetadataCommand::AdmitNode { node: record.id, token })?;
    others.push((record.name.clone(), session));
    wait_until_active_everywhere(record.id, &mut others)?;
    log!(
        "shardman: writers of replicated tables waited {} ms for node {} to join",
        held.elapsed().as_millis(),
        record.id
    );
    Ok(record.id)
}

/// Has the server reached by `connstr` vote in the metadata log, and nothing else. Returns its
/// id.
pub fn add_witness(connstr: &str) -> Result<NodeId, Report> {
    const KNOWS_WITNESSES: &str =
        "SELECT pg_catalog.to_regprocedure('shardman.add_witness(text)') IS NOT NULL";
    for (name, mut session) in AutonomousConnection::to_others(None)? {
        if !session.ask(KNOWS_WITNESSES)?.one::<bool>()? {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("node \"{name}\" has an earlier version of the extension"),
            )
            .hint("Run ALTER EXTENSION shardman UPDATE there."));
        }
    }
    add_member(connstr, NodeState::Witness).map(|(record, _)| record.id)
}

/// Has a server be a member that receives the log, and votes if there is room. Takes the DDL lock,
/// and returns a node session with the server.
fn add_member(
    connstr: &str,
    state: NodeState,
) -> Result<(NodeRecord, AutonomousConnection), Report> {
    let identity = my_identity()?;
    let address = Address::parse(connstr)?;
    let mut newcomer = AutonomousConnection::as_user(&address, None)?;
    let theirs = describe(&mut newcomer, &address)?;
    describe_this_server()?.admits(&theirs).map_err(|why| not_admitted(&address, &why))?;

    if state == NodeState::Joining {
        check_managed_roles(&mut newcomer, &address)?;
        refuse_disabled_keys(&registry()?.relations())?;
    }

    let record = admit(&address, theirs.system_identifier, state)?;
    member_list::wait_until_listed(record.id)?;
    let theirs = Identity {
        node_id: record.id,
        system_identifier: record.system_identifier,
        credential: credential()?,
        ..(*identity).clone()
    };
    newcomer.keep_secret()?;
    newcomer.call("adopt", &[&to_json(&theirs)?])?;
    log_client::ask(&Request::AddMember { node: record.clone() })?;
    lock_ddl()?;
    // Another call may have added it while this one waited.
    if registry()?.member(record.id).is_some_and(|it| it.is_active || it.is_down) {
        return Err(refused(&Refusal::AlreadyMember { id: record.id }));
    }
    let mut session = AutonomousConnection::to_server(&record.connstr, &record.name, None)?;
    // The credential may have changed since the server got its identity.
    send_current_credential(&mut session)?;
    Ok((record, session))
}

/// Brings this server into the cluster of a member: the member does the work.
pub fn join_cluster(member_connstr: &str, own_connstr: &str) -> Result<NodeId, Report> {
    if let Some(identity) = my_identity_if_any()? {
        return Err(already_member(&identity));
    }
    let mut member = AutonomousConnection::as_user(&Address::parse(member_connstr)?, None)?;
    member.call("add_node", &[&own_connstr])?.one().map(NodeId)
}

/// Takes the identity that a member gives: from now on node sessions can log
/// in here, and the log will arrive.
pub fn adopt(identity: &str) -> Result<(), Report> {
    let identity: Identity = serde_json::from_str(identity).map_err(|error| {
        Report::new(PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, "could not read the identity")
            .detail(error.to_string())
    })?;
    let is_same = |ours: &Identity| {
        let theirs = (&identity.cluster_id, identity.node_id, identity.system_identifier);
        (&ours.cluster_id, ours.node_id, ours.system_identifier) == theirs
    };
    match my_identity_if_any()? {
        // A member that tries again after an interrupted attempt, or a witness.
        Some(ours) if is_same(&ours) => Ok(()),
        Some(ours) => Err(already_member(&ours)),
        None => {
            set_credential(&identity.credential)?;
            log_client::ask(&Request::Adopt { identity })?;
            serving::begin_to_serve();
            Ok(())
        }
    }
}

fn describe(
    newcomer: &mut AutonomousConnection,
    address: &Address,
) -> Result<ServerDescription, Report> {
    let description = newcomer.call("describe_server", &[]).map_err(|report| {
        let missing = [
            PgSqlErrorCode::ERRCODE_UNDEFINED_FUNCTION,
            PgSqlErrorCode::ERRCODE_INVALID_SCHEMA_NAME,
        ];
        if !missing.contains(&report.code) {
            return report;
        }
        Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("cannot add the server at {}", address.without_user()),
        )
        .detail("Extension shardman does not exist there, or in another version.")
        .hint("Run CREATE EXTENSION shardman there, in the version that this node has.")
    })?;
    description.json()
}

/// Refuses a server that has a managed role which the cluster lacks: it may have been dropped since the server left.
fn check_managed_roles(
    newcomer: &mut AutonomousConnection,
    address: &Address,
) -> Result<(), Report> {
    const MANAGED: &str = "SELECT rolname::pg_catalog.text FROM shardman.users";
    let ours =
        Spi::get_one::<Vec<String>>(&format!("SELECT ARRAY({MANAGED})"))?.unwrap_or_default();
    let theirs: Vec<String> = newcomer.ask(MANAGED)?.all()?;
    let Some(role) = theirs.iter().find(|it| !ours.contains(it)) else { return Ok(()) };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("cannot add the server at {}", address.without_user()),
    )
    .detail(format!("Role \"{role}\" is managed there, but not in the cluster."))
    .hint("Drop the role there, or revoke role global from it to keep it on that server."))
}

fn not_admitted(address: &Address, why: &Mismatch) -> Report {
    let hint = match why {
        Mismatch::Differs { .. } => {
            "Nodes of a cluster must agree on it, since values must hash and sort alike on all of them."
        }
        Mismatch::Encoding(_) => UNICODE_NEEDED,
        Mismatch::CannotPrepare => {
            "Set max_prepared_transactions there to max_connections or more and restart that server."
        }
        Mismatch::OtherCluster(_) => "A server belongs to one cluster at a time.",
        Mismatch::Remains => {
            "They may hold rows that are nowhere else: look at schema shardman_data there, and copy what is missing in the cluster. Then shardman.leave_cluster(drop_tables => true) there makes room."
        }
    };
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("cannot add the server at {}", address.without_user()),
    )
    .detail(format!("{}.", capitalized(&why.to_string())))
    .hint(hint)
}

fn capitalized(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map_or(String::new(), |first| first.to_uppercase().chain(chars).collect())
}

/// The newcomer's record in the log, as joining or as a witness: a new one, or that of an
/// earlier attempt.
fn admit(
    address: &Address,
    system_identifier: SystemIdentifier,
    state: NodeState,
) -> Result<NodeRecord, Report> {
    let address = address.for_the_log()?;
    let (name, connstr) = (String::new(), address.clone());
    let outcome = propose_any(match state {
        NodeState::Witness => MetadataCommand::AddWitness { connstr, system_identifier },
        _ => MetadataCommand::AddNode { name, connstr, system_identifier },
    })?;
    let id = match outcome {
        Outcome::NodeAdded { id } => id,
        Outcome::Refused(Refusal::AlreadyMember { id }) => {
            member_list::wait_until_listed(id)?;
            let registry = registry()?;
            let is_other = |member: &Member| match state {
                NodeState::Witness => !member.is_witness,
                // A witness may become a node.
                _ => member.is_active || member.is_down,
            };
            if registry.member(id).is_some_and(is_other) {
                return Err(refused(&Refusal::AlreadyMember { id })
                    .detail(format!("The server at {address} is node {id}.")));
            }
            id
        }
        Outcome::Refused(refusal) => return Err(refused(&refusal)),
        _ => return Err(refused(&Refusal::NoCluster)),
    };
    let name = format!("node{id}");
    Ok(NodeRecord { id, name, connstr: address, system_identifier, state })
}

/// Makes every sharded and replicated table on the newcomer that it does not
/// have yet, each as its owner and in a transaction of its own, and gives it the
/// rows of the latter, as of its beginning. The schema is that after `position`.
fn copy_schema(
    session: &mut AutonomousConnection,
    newcomer: NodeId,
    position: DdlPosition,
    others: &mut [(String, AutonomousConnection)],
) -> Result<InitialCopy, Report> {
    let misses = |what: String| move |report| cannot_make(report, &what, newcomer);
    let belongings = ForNewcomer::find(|query| {
        others.iter_mut().map(|(_, session)| session.ask(query)?.one()).collect()
    })?;
    // Roles come before the tables that they own.
    for statement in managed_roles()? {
        let command = NodeCommand::Run { statement, settings: Vec::new(), is_partial: true };
        session.apply(&current_user(), &command)?;
    }
    let objects = belongings.before_tables;
    session
        .apply(&current_user(), &NodeCommand::Provide { objects, is_decided: false })
        .map_err(misses("what tables need".to_owned()))?;
    provide_objects(session, newcomer, belongings.for_expressions)?;
    let present: Vec<i64> = session.ask("SELECT table_id FROM shardman.sharded_table")?.all()?;
    let sequences: Vec<i64> =
        session.ask("SELECT sequence_id FROM shardman.managed_sequence")?.all()?;
    for (owner, sequence) in standalone_sequences()? {
        if !sequences.contains(&(sequence.sequence_id.0 as i64)) {
            let what = format!("sequence {}", sequence.qualified_name());
            // An ordinary table that owns it comes later, and says so itself; or it does not come.
            let sequence = SequenceDefinition { table: None, ..sequence };
            let made = session.apply(&owner, &NodeCommand::CreateSequence(sequence));
            made.map_err(misses(what))?;
        }
    }
    let registry = registry()?;
    // One snapshot: rows that refer to each other come together.
    let mut copying = InitialCopy::begin()?;
    let copies: Vec<i64> = session.ask("SELECT table_id FROM shardman.replicated_table")?.all()?;
    for table in replicated::parents_first()? {
        let owner = owner_name(table.rel);
        if !copies.contains(&(table.table_id.0 as i64)) {
            let definition = create::definition_for_others(table)?;
            let made = session.apply(&owner, &NodeCommand::CreateTable(definition));
            made.map_err(misses(format!("table {}", qualified_name(table.rel))))?;
        }
        if !replicated::is_partitioned(table.rel) {
            copying.add(session, &owner, table)?;
        }
    }
    let objects = vec![always("positions of logs", copying.log_positions()?)];
    session.apply(&current_user(), &NodeCommand::Provide { objects, is_decided: false })?;
    for table in registry.tables() {
        if present.contains(&(table.table_id.0 as i64)) {
            continue;
        }
        let definition = definition_of(table)?;
        let made = session.apply(&owner_name(table.rel), &NodeCommand::CreateTable(definition));
        made.map_err(misses(format!("table {}", qualified_name(table.rel))))?;
    }
    // Tables may reference tables that come later.
    let mut add_keys = |table, rel, foreign_keys: Vec<_>| match foreign_keys.is_empty() {
        true => Ok(()),
        false => {
            session.apply(&owner_name(rel), &NodeCommand::AddForeignKeys { table, foreign_keys })
        }
    };
    for table in registry.replicated_tables() {
        add_keys(table.table_id, table.rel, definition_of_replicated(table)?.foreign_keys)?;
    }
    for table in registry.tables() {
        add_keys(table.table_id, table.rel, definition_of(table)?.foreign_keys)?;
    }
    for (group, count) in replica_levels::levels()? {
        session.apply(&current_user(), &NodeCommand::WantReplicas { group, count })?;
    }
    provide_objects(session, newcomer, belongings.after_tables)?;
    for name in belongings.left_out {
        warning!("{name} was not made on node {newcomer}");
    }
    let last = last_table_id()?;
    session.apply(&current_user(), &NodeCommand::NoteTableId { last })?;
    session.apply(&current_user(), &NodeCommand::NoteDdlPosition { position })?;
    Ok(copying)
}

/// Creates on the newcomer the objects other than managed tables. One that fails causes only a warning.
fn provide_objects(
    session: &mut AutonomousConnection,
    newcomer: NodeId,
    objects: Vec<NeededObject>,
) -> Result<(), Report> {
    let mut provide = |objects| {
        let done =
            session.apply(&current_user(), &NodeCommand::Provide { objects, is_decided: false });
        if done.is_err() {
            session.ask("ROLLBACK")?;
        }
        done
    };
    if objects.is_empty() || provide(objects.clone()).is_ok() {
        return Ok(());
    }
    for object in objects {
        let name = object.name.clone();
        match provide(vec![object]) {
            Err(report) if report.code == PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE => {
                return Err(report);
            }
            Err(report) => {
                warning!("{name} was not made on node {newcomer}: {}", report.message);
            }
            Ok(()) => {}
        }
    }
    Ok(())
}

/// The error for a table or sequence that cannot be created on the newcomer, usually for lack of an object that it
/// uses.
fn cannot_make(report: Report, what: &str, node: NodeId) -> Report {
    if report.code == PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE {
        return report;
    }
    let why = format!("{}.", capitalized(&report.message));
    Report::new(report.code, format!("cannot make {what} on node {node}"))
        .detail(why)
        .hint("What tables use and is not managed (schemas, types, functions, roles, and tablespaces, on which the owners need CREATE) has to be on the new server first. Make it there, and call the function again: it goes on where it has stopped.")
}

/// Statements that make the managed roles of this node on another.
fn managed_roles() -> Result<Vec<String>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let statements = Spi::get_one::<Vec<String>>("SELECT shardman.describe_managed_roles()")?;
    Ok(statements.unwrap_or_default())
}

/// Waits until all nodes list `node` as active, so that any may place partitions on it and all can reach it.
fn wait_until_active_everywhere(
    node: NodeId,
    others: &mut [(String, AutonomousConnection)],
) -> Result<(), Report> {
    member_list::wait_until_active(node)?;
    for (name, session) in others {
        let sql = "SELECT 1 FROM shardman.node WHERE id OPERATOR(pg_catalog.=) $1 AND state OPERATOR(pg_catalog.=) 'active'";
        member_list::wait_for_catalogs(
            || Ok(!session.ask(RemoteQuery::new(sql, &[&node]))?.is_empty()),
            &format!("node \"{name}\" to take notice of the new member"),
        )?;
    }
    Ok(())
}
