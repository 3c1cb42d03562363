//! Whether this node may serve managed tables: it has applied everything that
//! was decided before it was started, or while it was down, and it has not been
//! cut off since.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::lease::Leases;
use cluster::metadata::{LogVersion, Metadata, Outlook};
use pg::lists::cells;
use pg::relation::{printed_name, relation_of};
use pg::session::{is_standby, is_superuser};
use pg::shared_memory::Shared;
use pg::wait::WaitEvent;
use pg::{Report, clock, session, syscache, wait};
use pgrx::prelude::*;
use raft::{RaftError, Request};

use super::backend_slot::my_backend_slot;
use super::identity::{my_identity, my_identity_if_any};
use super::session_kind::{is_known_user_session, is_node_session};
use super::{log_client, unconfirmed_commits};
use crate::catalog::database::{self, is_upgraded};
use crate::catalog::own_work::is_own_work;
use crate::catalog::registry;
use crate::catalog::relation::{find_catalog, is_leaf_schema};
use crate::settings;
use crate::timeouts::{
    CATALOG_APPLY_TIMEOUT, LEASE_WAIT_TIMEOUT, NODE_STARTUP_TIMEOUT, SCHEMA_CATCH_UP_TIMEOUT,
    SERVING_POLL_INTERVAL, STARTUP_NAMES_TIMEOUT,
};

/// This node's serving state in shared memory; all zeroes at the server's start.
#[derive(Default)]
pub struct ServingState {
    /// A [`Serving`].
    serving: AtomicU32,
    /// The last number that was given to a request for the DDL lock.
    requests: AtomicU64,
    /// When the server was started, in milliseconds of [`clock::now`]; 0 if nobody has looked.
    begun: AtomicU64,
    /// When the lease ends, in milliseconds of [`clock::now`]; 0 if none was given, [`NEVER`] if none is needed.
    lease_until: AtomicU64,
    /// How often a lease has begun after a time without one.
    lease_term: AtomicU64,
    /// Whether the node is joining, or has failed to: its copies are not whole, and nobody keeps them.
    is_joining: AtomicU32,
    /// One more than `identities` when the server was last found to be a member. A late writer cannot make a server
    /// that has left its cluster look like a member again, as it could with a flag.
    member_as_of: AtomicU64,
    /// Whether a standby is promoted when the node is cut off.
    has_standby: AtomicU32,
    /// Whether the log may call a standby, or a node with replicas of this one's partitions, in sync.
    has_follower_in_sync: AtomicU32,
    /// Until when statements may meet a failover, in milliseconds of [`clock::now`]: [`NEVER`] while any node can fail
    /// over or is doing so, and 0 if none could yet.
    failovers_until: AtomicU64,
    /// Until when a lease is expected because the node has asked to be active again, in milliseconds of [`clock::now`].
    returns_until: AtomicU64,
    /// Until when clients are fenced, in milliseconds of [`clock::now`].
    fenced_until: AtomicU64,
    /// The incarnation that the server has begun by a promotion since its start; 0 if none.
    pub incarnation: AtomicU64,
    /// Grows when the server leaves its cluster or becomes a member of a restored one.
    identities: AtomicU64,
    /// The [`LogVersion`] that all members have; 0 before this node knows.
    version: AtomicU32,
    /// Twice the epoch of the metadata log, and one more while an activation is announced.
    epoch: AtomicU64,
}

const NEVER: u64 = u64::MAX;

/// What a node may do with managed tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serving {
    /// The node has started, and does not know yet what a majority has decided meanwhile.
    Unconfirmed = 0,
    /// The node knows what was decided, and has changes to apply.
    Behind = 1,
    /// The node serves all managed tables.
    Yes = 2,
    /// The node has applied the changes that it knows, and asks a majority whether there are more.
    CaughtUp = 3,
}

/// Waits before names are looked up, since a server that has just started may not know them yet. The wait can be
/// canceled, and raises no error of its own: the statement may be valid anyway.
pub fn wait_for_names() {
    if serving() == Serving::Yes || !is_of_a_client() || is_standby() {
        return;
    }
    let now = clock::now().max(1);
    let begun = match state().begun.compare_exchange(0, now, Ordering::AcqRel, Ordering::Acquire) {
        Ok(_) => now,
        Err(begun) => begun,
    };
    let mut has_waited = false;
    while serving() != Serving::Yes
        && clock::now() < begun + STARTUP_NAMES_TIMEOUT.as_millis() as u64
    {
        wait::pause(WaitEvent::Serving, SERVING_POLL_INTERVAL);
        has_waited = true;
    }
    if has_waited {
        syscache::accept_invalidations();
    }
}

/// Whether a name that is not found may have been created while this node was down or unreachable. In a session of
/// another node only a name in the statement's text counts: that node acts on other errors, as of COMMIT PREPARED.
/// Raises nothing and reads no catalogue.
pub fn may_lack_names(is_in_text: bool) -> bool {
    let has_coordinator =
        || my_backend_slot().is_some_and(|slot| slot.serves(session::process_id()).is_some());
    (serving() != Serving::Yes || has_lost_lease())
        && ((is_known_user_session() && !is_own_work()) || (is_in_text && has_coordinator()))
}

/// Whether what runs is a client's own statement, and no work of the extension for it.
fn is_of_a_client() -> bool {
    !is_own_work() && has_client()
}

fn has_client() -> bool {
    let is_backend = session::backend_type() == pg_sys::BackendType::B_BACKEND;
    is_backend && database::in_cluster_database() && !is_node_session()
}

/// A number for a request, from 1 on and unique in this incarnation of the server.
pub fn next_request() -> u64 {
    state().requests.fetch_add(1, Ordering::Relaxed) + 1
}

/// What this node may do now.
pub fn serving() -> Serving {
    match state().serving.load(Ordering::Acquire) {
        0 => Serving::Unconfirmed,
        1 => Serving::Behind,
        3 => Serving::CaughtUp,
        _ => Serving::Yes,
    }
}

/// Whether the others have recognised this server since its start.
pub fn is_confirmed() -> bool {
    serving() != Serving::Unconfirmed
}

/// Whether this node serves managed tables. Reads only shared memory and the clock.
pub fn is_serving() -> bool {
    serving() == Serving::Yes
        && has_lease()
        && !is_fenced()
        && !unconfirmed_commits::may_lack_commits()
}

/// Whether this node serves managed tables to clients. A joining node serves only the member that adds it.
pub fn serves_clients() -> bool {
    is_serving() && !is_joining() && is_known_member()
}

fn is_known_member() -> bool {
    state().member_as_of.load(Ordering::Acquire) > identities_had()
}

/// Records that this server had an identity after [`identities_had`] returned `count`.
pub fn note_member(count: u64) {
    state().member_as_of.fetch_max(count + 1, Ordering::AcqRel);
}

/// Whether this node has begun to join its cluster, and not finished.
pub fn is_joining() -> bool {
    state().is_joining.load(Ordering::Acquire) != 0
}

/// Records whether the metadata log lists this node as joining. The DDL queue calls it.
pub fn note_joining(is_joining: bool) {
    state().is_joining.store(is_joining.into(), Ordering::Release);
}

/// Records whether this node has a standby.
pub fn note_standby(is_there: bool) {
    state().has_standby.store(is_there.into(), Ordering::Release);
}

/// Records whether the log may call a follower of this node in sync.
pub fn note_follower_in_sync(is_there: bool) {
    state().has_follower_in_sync.store(is_there.into(), Ordering::Release);
}

/// Whether the log may call a follower of this node in sync.
pub fn has_follower_in_sync() -> bool {
    state().has_follower_in_sync.load(Ordering::Acquire) != 0
}

/// Records what backends need to know of the metadata log, before the catalogue shows them.
pub fn note_metadata(metadata: &Metadata) {
    state().version.store(metadata.version().0, Ordering::Release);
    let epoch = 2 * metadata.epoch() + u64::from(metadata.is_activation_announced());
    state().epoch.store(epoch, Ordering::Release);
    if metadata.nodes().any(|node| metadata.outlook(node.id) != Outlook::Settled) {
        state().failovers_until.store(NEVER, Ordering::Release);
    } else {
        // The catalogue shows the end of the last failover later than the log.
        let until = clock::now() + CATALOG_APPLY_TIMEOUT.as_millis() as u64;
        state().failovers_until.fetch_min(until, Ordering::AcqRel);
    }
}

/// Whether any node of the cluster can fail over, is doing so, or has just done so. Raises nothing.
pub fn may_any_fail_over() -> bool {
    match state().failovers_until.load(Ordering::Acquire) {
        0 => false,
        NEVER => true,
        until => clock::now() < until,
    }
}

/// The latest epoch that this server knows, and whether an activation is announced in it.
pub fn log_epoch() -> (u64, bool) {
    let epoch = state().epoch.load(Ordering::Acquire);
    (epoch / 2, epoch % 2 == 1)
}

/// Whether all members have this version: while a cluster is upgraded, an earlier one may be asked
/// for what it does not know.
pub fn all_have(version: LogVersion) -> bool {
    state().version.load(Ordering::Acquire) >= version.0
}

/// Whether this node has a standby.
pub fn has_standby() -> bool {
    state().has_standby.load(Ordering::Acquire) != 0
}

/// Whether clients are fenced because the log may soon promote this node's standby.
pub fn is_cut_off() -> bool {
    expiry_older_than(Leases::until_fenced).is_some()
}

/// Whether this node has been cut off for so long that the log may have begun its failover.
pub fn may_be_failed_over() -> bool {
    cut_off_since().is_some()
}

/// When the lease has expired, if this node [may be failed over](may_be_failed_over).
pub fn cut_off_since() -> Option<u64> {
    expiry_older_than(Leases::until_failover)
}

fn expiry_older_than(time: fn(Leases) -> Duration) -> Option<u64> {
    let until = state().lease_until.load(Ordering::Acquire);
    if !has_standby() || until == 0 || until == NEVER {
        return None;
    }
    let leases =
        Leases { node_timeout: settings::node_timeout(), setting: settings::lease_timeout() };
    (clock::now() > until.saturating_add(time(leases).as_millis() as u64)).then_some(until)
}

/// Waits while this node is cut off, unless that has lasted longer than an election of a leader takes.
pub fn wait_for_election() {
    while is_cut_off() && !may_be_failed_over() {
        wait::pause(WaitEvent::Serving, SERVING_POLL_INTERVAL);
    }
}

/// Records that this node is about to ask to be active again. The DDL queue calls it.
pub fn note_return() {
    let until = clock::now() + LEASE_WAIT_TIMEOUT.as_millis() as u64;
    state().returns_until.store(until, Ordering::Release);
}

/// Waits, with a timeout, for the lease of a node that returns: other nodes list it as active a moment before it has
/// one.
pub fn wait_for_return() {
    let until = state().returns_until.load(Ordering::Acquire);
    while is_cut_off() && clock::now() < until {
        wait::pause(WaitEvent::Serving, SERVING_POLL_INTERVAL);
    }
}

/// Fences clients for `time`, during which another server may serve in this one's place.
pub fn fence_clients(time: Duration) {
    let until = clock::now() + time.as_millis() as u64;
    state().fenced_until.fetch_max(until, Ordering::AcqRel);
}

/// Ends the fence of [`fence_clients`].
pub fn unfence_clients() {
    state().fenced_until.store(0, Ordering::Release);
}

/// Whether another server is about to be promoted in this one's place, or has been.
pub fn has_stepped_down() -> bool {
    clock::now() < state().fenced_until.load(Ordering::Acquire)
}

/// Whether clients are fenced. Raises nothing.
pub fn is_fenced() -> bool {
    has_stepped_down() || is_cut_off()
}

/// Whether a majority has confirmed lately that this node is one of them.
fn has_lease() -> bool {
    if settings::lease_timeout().is_some_and(|lease| lease.is_zero()) {
        return true;
    }
    clock::now() < state().lease_until.load(Ordering::Acquire)
}

/// Whether this node has had a lease, and has none now. A node that has failed over gets none before it is active again.
pub fn has_lost_lease() -> bool {
    state().lease_until.load(Ordering::Acquire) != 0 && !has_lease()
}

/// Whether this node has just started or returned, and has not heard from a majority yet.
fn is_new() -> bool {
    let has_never_had_a_lease = || state().lease_until.load(Ordering::Acquire) == 0;
    match serving() {
        Serving::Unconfirmed | Serving::CaughtUp => true,
        Serving::Behind => false,
        Serving::Yes => !has_lease() && has_never_had_a_lease(),
    }
}

/// Records that the lease is renewed, or with `None` that none is needed. The metadata worker's other thread calls it.
pub fn renew_lease(until: Option<Instant>) {
    /// `clock::suspended` at the previous renewal, which came before this lease was asked for.
    static SUSPENDED: AtomicU64 = AtomicU64::new(0);
    let now = clock::now();
    let end = until.map_or(NEVER, |until| {
        let left = until.saturating_duration_since(Instant::now()).as_millis() as u64;
        // `until` knows nothing of a suspend between the request and its answer.
        let suspended = clock::suspended();
        let slept = suspended.saturating_sub(SUSPENDED.swap(suspended, Ordering::Relaxed));
        (now + left).saturating_sub(slept).max(1)
    });
    if state().lease_until.load(Ordering::Acquire) <= clock::now() {
        state().lease_term.fetch_add(1, Ordering::AcqRel);
    }
    state().lease_until.store(end, Ordering::Release);
}

/// A number that stays the same for as long as this node has a lease without interruption, so that
/// the others cannot have gone on without it. `None` while it has no lease.
pub fn lease_term() -> Option<u64> {
    let is_waived = settings::lease_timeout().is_some_and(|lease| lease.is_zero());
    has_lease().then(|| if is_waived { 0 } else { state().lease_term.load(Ordering::Acquire) })
}

/// Sets what this node may do from now on. The DDL queue calls it.
pub fn set(serving: Serving) {
    state().serving.store(serving as u32, Ordering::Release);
}

/// A number that grows when this server leaves its cluster or becomes a member of a restored one.
/// Raises nothing.
pub fn identities_had() -> u64 {
    state().identities.load(Ordering::Acquire)
}

/// Records that this server has left or changed its cluster, which invalidates the identity that processes cache.
pub fn note_new_identity() {
    state().identities.fetch_add(1, Ordering::AcqRel);
    unfence_clients();
}

/// Stops serving managed tables because the server is shutting down.
pub fn end_to_serve() {
    set(Serving::Unconfirmed);
}

/// This server has just become a member: what is decided from now on reaches
/// it, and the schema of before comes from a member before it is active.
pub fn begin_to_serve() {
    set(Serving::Yes);
}

/// Refuses a statement on managed tables while this node has not caught up. A
/// statement has locked its tables by now, and what is to be applied may want
/// them: so it waits little once the node knows what that is.
///
/// # Safety
/// `statement` is about to be started.
#[allow(unsafe_code)]
pub unsafe fn check_query(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    if serves_clients() || is_own_work() || !database::in_cluster_database() {
        return Ok(());
    }
    // SAFETY: `statement` has a valid plan, whose range table holds RangeTblEntry nodes.
    let relations = unsafe {
        cells::<pg_sys::RangeTblEntry>((*(*statement).plannedstmt).rtable)
            .filter(|entry| (**entry).rtekind == pg_sys::RTEKind::RTE_RELATION)
            .map(|entry| (*entry).relid)
            .collect()
    };
    check_relations(relations)
}

/// Refuses COPY and TRUNCATE of managed tables, which no executor starts, while this node has not caught up, and LOCK
/// on a standby.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn check_utility(statement: *mut pg_sys::Node) -> Result<(), Report> {
    use pg_sys::NodeTag;
    if serves_clients() || is_own_work() {
        return Ok(());
    }
    // SAFETY: `statement` is valid, each arm casts to the struct that the tag names, and the grammar makes lists of
    // RangeVar.
    let relations = unsafe {
        match (*statement).type_ {
            NodeTag::T_CopyStmt => {
                relation_of((*statement.cast::<pg_sys::CopyStmt>()).relation).into_iter().collect()
            }
            NodeTag::T_TruncateStmt => {
                let truncate: *mut pg_sys::TruncateStmt = statement.cast();
                cells::<pg_sys::RangeVar>((*truncate).relations)
                    .filter_map(|range| relation_of(range))
                    .collect()
            }
            NodeTag::T_LockStmt if is_standby() => {
                let lock = &*statement.cast::<pg_sys::LockStmt>();
                // All modes but that of pg_dump go to the other nodes.
                let is_local = lock.mode == pg_sys::AccessShareLock as i32;
                let named = cells::<pg_sys::RangeVar>(lock.relations).filter(|_| !is_local);
                named.filter_map(|range| relation_of(range)).collect()
            }
            _ => return Ok(()),
        }
    };
    check_relations(relations)
}

fn check_relations(relations: Vec<pg_sys::Oid>) -> Result<(), Report> {
    if my_identity_if_any()?.is_none() {
        return refuse_former_tables(&relations);
    }
    let registry = registry()?;
    // A table with a log asks the majority itself, and may be read without one; it
    // needs no lease, but the schema.
    let has_schema = serving() == Serving::Yes && !(is_joining() && has_client());
    let is_managed = relations.into_iter().any(|rel| {
        registry.table_of(rel).is_some()
            || is_leaf_schema(rel)
            || (registry.replicated_of(rel).is_some()
                && !(has_schema && registry.logged_of(rel).is_some()))
    });
    if is_managed { wait_until_joined().and_then(|()| wait_until_served()) } else { Ok(()) }
}

/// Fails on a standby, where waiting would not help a client.
fn refuse_on_standby() -> Result<(), Report> {
    if !is_standby() {
        return Ok(());
    }
    // Other nodes connect here as soon as the log has accepted the promotion.
    if is_node_session() {
        return Err(not_serving_yet("Its standby has not finished its promotion."));
    }
    Err(refused_by_standby(my_identity()?.node_id, "sharded and replicated tables"))
}

/// The error for a client that asks the standby of `node` for `what`.
pub fn refused_by_standby(node: NodeId, what: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("a standby does not serve {what}"),
    )
    .detail(format!("This server is a standby of node {node}."))
    .hint("Connect to a node. With several hosts in the connection string, target_session_attrs=read-write finds one.")
}

/// Refuses the tables of a cluster that this server has left: clients that still connect here would
/// read old rows, and write rows that the cluster never gets. What the server holds can still be saved.
fn refuse_former_tables(relations: &[pg_sys::Oid]) -> Result<(), Report> {
    let registry = registry()?;
    let is_refused = |rel: &pg_sys::Oid| {
        registry.table_of(*rel).is_some()
            || registry.replicated_of(*rel).is_some() && !is_superuser()
    };
    let Some(rel) = relations.iter().copied().find(is_refused) else { return Ok(()) };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "this server is not a member of a cluster",
    )
    .detail(format!("Table {} belongs to a cluster that this server has left.", printed_name(rel)))
    .hint("Connect to a node of the cluster. A superuser can read this server's partitions in schema shardman_data, and its copies of replicated tables."))
}

/// Waits, with a timeout, for the end of a join: the node hears of it a moment after the member that has made it.
fn wait_until_joined() -> Result<(), Report> {
    let has_joined = || Ok(!is_joining() || is_node_session());
    if wait::wait_until(WaitEvent::Serving, LEASE_WAIT_TIMEOUT, SERVING_POLL_INTERVAL, has_joined)?
    {
        return Ok(());
    }
    Err(still_joining())
}

/// The error for a client that uses the tables of a joining node.
pub fn still_joining() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        "this node has not finished joining the cluster",
    )
    .detail("Its copies of replicated tables may lack rows.")
    .hint("Use another node. If shardman.add_node() has failed, call it again.")
}

/// Fails on a server that was removed from its cluster, or is a restored copy of a node.
pub fn check_membership() -> Result<(), Report> {
    if serving() == Serving::Yes && has_lease() {
        return Ok(());
    }
    // For any other problem with the log, the caller reports that the node does not serve.
    let Ok(Err(refusal)) = log_client::try_ask(&Request::Fates(Vec::new())) else { return Ok(()) };
    let is_final = matches!(
        refusal,
        RaftError::Removed { .. }
            | RaftError::OldCopy { .. }
            | RaftError::Incomplete { .. }
            | RaftError::Elsewhere { .. }
            | RaftError::Abandoned { .. }
            | RaftError::Copy { .. }
    );
    if !is_final {
        return Ok(());
    }
    let reason = format!("Reason: {refusal}.");
    let mut report = log_client::log_error(refusal).detail(reason);
    report.message = NOT_THE_NODE.into();
    Err(report)
}

const NOT_THE_NODE: &str = "this server does not serve sharded and replicated tables";

/// Whether an error's message is that of [`check_membership`] on another server. Raises nothing.
pub fn is_refusal_of_other_server(message: &[u8]) -> bool {
    message == NOT_THE_NODE.as_bytes() && is_serving()
}

/// Has a client or a node session wait, with a timeout, until the other nodes have recognised this server, or fail.
/// Before that it may be a copy, which has the addresses and the credential of the original's cluster.
pub fn wait_until_confirmed() -> Result<(), Report> {
    if is_confirmed() || !(has_client() || is_node_session()) {
        return Ok(());
    }
    wait_until_served().or_else(|refusal| if is_confirmed() { Ok(()) } else { Err(refusal) })
}

/// Waits, with a timeout, until this node may do everything; an error if it may not.
#[allow(unsafe_code)]
pub fn wait_until_served() -> Result<(), Report> {
    refuse_on_standby()?;
    check_membership()?;
    let begun = Instant::now();
    // SAFETY: reads the transaction's state. It may write nothing, however long it waits.
    let began_on_standby = unsafe { pg_sys::TransactionStartedDuringRecovery() };
    let goes_on = || {
        let timeout = match (is_new(), serving()) {
            _ if began_on_standby => Duration::ZERO,
            (true, _) => NODE_STARTUP_TIMEOUT,
            (false, Serving::Behind) => SCHEMA_CATCH_UP_TIMEOUT,
            _ if has_lease() && !is_fenced() && unconfirmed_commits::may_lack_commits() => {
                NODE_STARTUP_TIMEOUT
            }
            _ if has_lease() && !is_fenced() => Duration::ZERO,
            _ => LEASE_WAIT_TIMEOUT,
        };
        begun.elapsed() < timeout
    };
    while goes_on() {
        wait::pause(WaitEvent::Serving, SERVING_POLL_INTERVAL);
    }
    check_membership()?;
    let why = match serving() {
        Serving::Yes if is_fenced() => "Another server may have its place.",
        Serving::Yes if has_lease() && unconfirmed_commits::may_lack_commits() => {
            "Its standby or its replicas have not confirmed its last commits."
        }
        Serving::Yes if has_lease() => return Ok(()),
        Serving::Yes => {
            "No majority of the nodes has confirmed lately that this node is one of them."
        }
        Serving::Unconfirmed => {
            "It was started, and no majority of the nodes has confirmed that its schema is current."
        }
        Serving::CaughtUp => "No majority of the nodes has confirmed that its schema is current.",
        Serving::Behind => "It is applying schema changes that were made while it was down.",
    };
    Err(not_serving_yet(why))
}

fn not_serving_yet(why: &str) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE, NOT_SERVING_YET)
        .detail(why)
        .hint("Retry the transaction; shardman.nodes and shardman.ddl_failure show what the node waits for.")
}

const NOT_SERVING_YET: &str = "this node does not serve sharded and replicated tables yet";

/// Whether an error's message is that of [`not_serving_yet`], on this node or another.
pub fn is_refusal(message: &[u8]) -> bool {
    message == NOT_SERVING_YET.as_bytes()
}

/// The shared memory behind [`state`].
#[allow(unsafe_code)]
pub static SERVING_STATE: Shared<ServingState> =
    // SAFETY: the struct consists of atomic integers, for which zero is valid.
    unsafe { Shared::zeroed(c"shardman standing", || 1) };

/// This node's serving state. A process without shared memory, as under `pg_upgrade`, has one of its own and serves.
pub fn state() -> &'static ServingState {
    static UNSHARED: LazyLock<ServingState> = LazyLock::new(|| ServingState {
        serving: (Serving::Yes as u32).into(),
        lease_until: NEVER.into(),
        member_as_of: NEVER.into(),
        ..ServingState::default()
    });
    SERVING_STATE.get().unwrap_or_else(|| &UNSHARED)
}

/// Refuses a kind of table that release 0.1.0 does not know, until the cluster is upgraded.
pub fn needs_upgrade(what: &str) -> Result<(), Report> {
    needs_version(LogVersion(2), what)
}

/// Refuses a feature until all nodes have the version that has introduced it.
pub fn needs_version(since: LogVersion, what: &str) -> Result<(), Report> {
    if all_have(since) && is_upgraded() { Ok(()) } else { Err(too_old(since, what)) }
}

/// Refuses `what` until all nodes run release 0.3.0, and this one has its catalogue.
pub fn needs_catalog_0_3(what: &str) -> Result<(), Report> {
    if has_catalog_0_3() { Ok(()) } else { Err(too_old(LogVersion(3), what)) }
}

/// Whether all nodes run release 0.3.0, and this one has its catalogue.
pub fn has_catalog_0_3() -> bool {
    all_have(LogVersion(3)) && find_catalog(c"disabled_key").is_some()
}

fn too_old(since: LogVersion, what: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("{what} needs shardman {} on all nodes", since.release()),
    )
    .hint("See shardman.version_info() on each node, and upgrade those that are behind.")
}
