//! What the wrapper asks of the cluster, answered from this node's catalogues.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::time::{Duration, Instant};

use cluster::metadata::LogVersion;
use cluster::sharding::{LEAF_SCHEMA, LeafName, REMOTE_SCHEMA};
use cluster::txn::{Gid, LOST_NODE_COMMIT_TIMEOUT, TransactionName};
use cluster::{Credential, NodeId, PartitionNumber, TableId};
use fdw::{ClusterMap, Ended, Endpoint, Family, PreparedParticipant, UniqueKey};
use pg::{OrRaise, Report, syscache};
use pgrx::prelude::*;

use crate::catalog::relation::find_by_name;
use crate::catalog::{ActingAs, loaded_registry, ranges, registry, table_readers};
use crate::ddl::check_missed_locks;
use crate::ha::replicas;
use crate::node::address::Address;
use crate::node::session_kind::{NODE_ROLE, is_node_session};
use crate::node::{backend_slot, credential, identity, incarnation, serving};
use crate::operations::moves;
use crate::rpc::node_session::{SERVE, is_maintaining};
use crate::rpc::{agreement, peers};
use crate::schema_change::{self, other_than_logs};
use crate::settings;
use crate::tables::triggers::postponed::coordinator;
use crate::tables::triggers::{self, row_moves};
use crate::tables::{range_ctids, replicated, unique};
use crate::txn::sync_commit::wait;
use crate::txn::{counters, gate, recovery, snapshot, table_locks};

/// The cluster as this node knows it.
pub struct Catalogs;

/// A session that works for another node opens none itself: what it did there
/// would be a transaction of its own, which neither sees what the distributed
/// transaction has done nor ends with it, and would wait for its locks.
fn reach_from_a_participant(node: NodeId) -> Report {
    Report::not_supported(format!(
        "cannot reach node {node} from a function that another node's statement runs here"
    ))
    .detail("A function in a constraint, index, generated column or trigger runs on the node of the row. So does MERGE, which meets this if a distribution column rounds or cuts an inserted value.")
    .hint("Let the function use only tables of which the rows are on that node, or call it in a statement of its own. In MERGE, cast the source's column to the type of the distribution column.")
}

impl ClusterMap for Catalogs {
    fn node_of_leaf(&self, relid: pg_sys::Oid) -> Result<Option<NodeId>, Report> {
        if let Some(node) = loaded_registry().and_then(|registry| registry.foreign_leaf(relid)) {
            return Ok(Some(node));
        }
        let (schema, name) = (syscache::schema_name_of(relid), syscache::relation_name(relid));
        if schema != REMOTE_SCHEMA {
            return Ok(None);
        }
        let Some(leaf) = LeafName::parse(&name) else { return Ok(None) };
        let registry = registry()?;
        let node = registry.table(leaf.table).and_then(|table| {
            let placement = registry.placement(table.group_id)?;
            placement.get(usize::from(leaf.partition.0)).copied()
        });
        if let Some(node) = node {
            registry.note_foreign_leaf(relid, node);
        }
        Ok(node)
    }

    fn family_of_leaf(&self, relid: pg_sys::Oid) -> Option<Family> {
        self.node_of_leaf(relid).ok()??;
        let name = syscache::relation_name(relid);
        let leaf = LeafName::parse(&name)?;
        let registry = registry().ok()?;
        let table = registry.table(leaf.table)?;
        let own = self.local_node().ok()??;
        let placement = registry.placement(table.group_id)?;
        let here = placement.iter().position(|node| *node == own).and_then(|number| {
            let table_name = syscache::relation_name(table.rel);
            let number = PartitionNumber(u16::try_from(number).ok()?);
            let sibling = LeafName::new(leaf.table, &table_name, number);
            find_by_name(LEAF_SCHEMA, sibling.as_str())
        });
        Some(Family { table: table.table_id.0, here })
    }

    fn colocation_group(&self, parent: pg_sys::Oid) -> Result<Option<TableId>, Report> {
        Ok(registry()?.table_of(parent).map(|table| table.group_id))
    }

    fn looks_at_inserted_rows(&self) -> bool {
        unique::is_arbitrating()
    }

    fn wait_for_tables(
        &self,
        node: NodeId,
        tables: &[(pg_sys::Oid, pg_sys::LOCKMODE)],
    ) -> Result<Option<String>, Report> {
        table_locks::ask_to_wait(node, tables)
    }

    fn unique_keys(&self, parent: pg_sys::Oid) -> Result<Vec<UniqueKey>, Report> {
        unique::to_look_up(parent)
    }

    fn placement(&self, group: TableId) -> Result<Rc<[NodeId]>, Report> {
        Ok(registry()?.nodes_by_remainder(group))
    }

    #[allow(unsafe_code)]
    unsafe fn note_started(&self, part: *mut pg_sys::QueryDesc) -> Result<(), Report> {
        // SAFETY: the caller has started the executor.
        unsafe { row_moves::watch(part) }
    }

    #[allow(unsafe_code)]
    unsafe fn check_source(&self, source: *mut pg_sys::QueryDesc) -> Result<(), Report> {
        // SAFETY: the caller has started the executor.
        unsafe { super::fan_out::check(source) }
    }

    fn has_ranges(&self, parent: pg_sys::Oid) -> bool {
        ranges::range_column(parent).or_raise().is_some()
    }

    fn range_column(&self, parent: pg_sys::Oid) -> Result<Option<String>, Report> {
        ranges::range_column(parent)
    }

    fn are_in_one_range(&self, rows: [pg_sys::ItemPointerData; 2]) -> bool {
        range_ctids::are_in_one_range(rows)
    }

    fn is_replicated(&self, relid: pg_sys::Oid) -> Result<bool, Report> {
        let registry = registry()?;
        // A table with a log must be read on this node, which applies the log first.
        Ok(registry.triggered_of(relid).is_some() && replicated::may_read_elsewhere(relid))
    }

    fn reads_replicas(&self) -> bool {
        // The extension's own queries, such as those for unique keys, also serve statements that write.
        settings::read_replicas() && !is_node_session() && !ActingAs::is_anyone()
    }

    fn replicas(
        &self,
        leaves: &[pg_sys::Oid],
        sees: &dyn Fn(u64) -> bool,
    ) -> Option<Rc<[pg_sys::Oid]>> {
        // The partition's node is asked instead, and says what is wrong.
        replicas::replicas(leaves, sees).ok().flatten()
    }

    fn reading_of(&self, function: pg_sys::Oid) -> fdw::Reading {
        table_readers::reading_of(function).or_raise()
    }

    fn is_agreed_on(&self, class: pg_sys::Oid, object: pg_sys::Oid) -> bool {
        !is_node_session() && agreement::is_agreed_on(class, object)
    }

    fn coordinator_fires_all_triggers(&self) -> bool {
        triggers::coordinator_fires_all()
    }

    fn postponing_statement(&self, node: NodeId) -> Option<u32> {
        coordinator::number_for(node)
    }

    fn lacks_schema_change(&self, node: NodeId) -> bool {
        schema_change::has_left_out(node)
    }

    fn generation(&self, node: NodeId) -> Result<u64, Report> {
        check_missed_locks(node)?;
        let registry = registry()?;
        if let Some(known) = registry.generation(node) {
            return Ok(known);
        }
        let generation = self.endpoint(node)?.generation;
        registry.note_generation(node, generation);
        Ok(generation)
    }

    fn endpoint(&self, node: NodeId) -> Result<Endpoint, Report> {
        if is_node_session() && !moves::is_mover() && !is_maintaining() {
            return Err(reach_from_a_participant(node));
        }
        check_missed_locks(node)?;
        serving::wait_until_confirmed()?;
        self.supplier(node)
    }

    fn supplier(&self, node: NodeId) -> Result<Endpoint, Report> {
        let identity = identity::my_identity()?;
        let registry = registry()?;
        let Some(member) = registry.member(node) else {
            return Err(peers::no_such_node(node));
        };
        let address = Address::parse(&member.connstr)?;
        let mut generation = DefaultHasher::new();
        (&member.connstr, member.system_identifier, &identity.cluster_id.0).hash(&mut generation);
        Ok(Endpoint {
            node,
            name: member.name.clone(),
            host: address.host,
            port: address.port,
            tls: address.tls,
            dbname: address.dbname,
            user: NODE_ROLE.to_string_lossy().into_owned(),
            passwords: credential::credentials()?,
            generation: generation.finish(),
        })
    }

    fn latest_credentials(&self) -> Result<Vec<Credential>, Report> {
        syscache::accept_invalidations();
        credential::credentials()
    }

    fn local_node(&self) -> Result<Option<NodeId>, Report> {
        Ok(identity::my_identity_if_any()?.map(|identity| identity.node_id))
    }

    fn longest_silence(&self) -> Option<Duration> {
        Some(settings::node_timeout()).filter(|timeout| !timeout.is_zero())
    }

    fn note_use(&self, node: NodeId) {
        backend_slot::coordinate(node);
    }

    fn note_end(&self, how: Ended) {
        counters::note_end(how);
    }

    fn gid(
        &self,
        xid: u64,
        number: u32,
        participants: &[Option<NodeId>],
    ) -> Result<String, Report> {
        let coordinator = self.local_node()?.unwrap_or(NodeId(0));
        let transaction =
            TransactionName { coordinator, incarnation: incarnation::current_incarnation(), xid };
        let nodes: Vec<_> = participants.iter().flatten().copied().collect();
        let gid = Gid::new(transaction, number, &nodes);
        Ok(match schema_change::prepared_under() {
            Some(token) => gid.under(token).to_string(),
            None => gid.to_string(),
        })
    }

    fn record_decision(&self, participants: &[PreparedParticipant]) -> Result<(), Report> {
        replicated::check_before_decision().map_err(Report::into_local)?;
        wait::wait_for_standby();
        let gid = participants.first().and_then(|first| Gid::parse(&first.gid));
        let nodes: Vec<_> =
            participants.iter().filter_map(|participant| participant.node).collect();
        // The changes of tables with logs depend on more than their log.
        other_than_logs::note_other_work();
        match gid {
            // The metadata log decides, with the marker for its decision row.
            Some(gid) if gid.token.is_some() => Ok(()),
            // Servers that a user created by hand are not recovered.
            Some(gid) if !nodes.is_empty() => Ok(recovery::record_commit(gid.transaction, &nodes)?),
            _ => Ok(()),
        }
    }

    fn may_roll_back_prepared(&self) -> bool {
        schema_change::may_roll_back_prepared()
    }

    fn check_isolation(&self, node: NodeId, others: &dyn Fn() -> usize) -> Result<(), Report> {
        snapshot::check_access(node, others).map_err(Report::into_local)
    }

    fn hold_off_promotion(&self, node: NodeId) {
        recovery::hold_off_promotion(node);
    }

    fn leave_to_recovery(&self, prepared_by: Instant, deadline: Instant) -> bool {
        let deadline = match serving::may_any_fail_over() && serving::all_have(LogVersion(3)) {
            true => prepared_by + LOST_NODE_COMMIT_TIMEOUT,
            false => deadline,
        };
        gate::await_settlement(gate::note_incident(), deadline)
    }

    fn greeting(&self) -> Result<String, Report> {
        let node = identity::my_identity()?.node_id;
        let (pid, start) = (pg::session::process_id(), backend_slot::my_start());
        Ok(match serving::all_have(LogVersion(2)) {
            true => format!("SET {SERVE} TO '{node}', '{pid}', '{start}'"),
            false => format!("SELECT shardman.serve({node}, {pid}, {start})"),
        })
    }

    fn handshake(&self, node: NodeId) -> Result<Option<String>, Report> {
        let identity = identity::my_identity()?;
        Ok(registry()?.member(node).map(|member| {
            format!(
                "SELECT shardman.check_member('{}', {node}, {}), shardman.serve({}, {}, {})",
                identity.cluster_id,
                member.system_identifier.0 as i64,
                identity.node_id,
                pg::session::process_id(),
                backend_slot::my_start(),
            )
        }))
    }
}
