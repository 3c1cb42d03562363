//! Settings, in alphabetic order. Code reads them through the accessors.

use std::ffi::{CStr, CString};
use std::time::Duration;

use cluster::sharding::MAX_REPLICAS;
use pg::syscache;
use pgrx::prelude::*;
use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting};

static CONSISTENCY_MODEL: GucSetting<ConsistencyModel> =
    GucSetting::<ConsistencyModel>::new(ConsistencyModel::Strong);
static PAXOS_CONSISTENCY_MODEL: GucSetting<ConsistencyModel> =
    GucSetting::<ConsistencyModel>::new(ConsistencyModel::Strong);
static DEFAULT_DISTRIBUTION: GucSetting<DefaultDistribution> =
    GucSetting::<DefaultDistribution>::new(DefaultDistribution::None);
static BROADCAST_DDL: GucSetting<bool> = GucSetting::<bool>::new(false);
static DATABASE: GucSetting<Option<CString>> =
    GucSetting::<Option<CString>>::new(Some(c"postgres"));
static ANALYZE_AFTER_LOAD: GucSetting<bool> = GucSetting::<bool>::new(true);
static CHECK_PLANS: GucSetting<bool> = GucSetting::<bool>::new(false);
static ENABLE_DELEGATION: GucSetting<bool> = GucSetting::<bool>::new(true);
static ENABLE_NODE_STATEMENTS: GucSetting<bool> = GucSetting::<bool>::new(true);
static ENABLE_ROUTER: GucSetting<bool> = GucSetting::<bool>::new(true);
static FAN_OUT: GucSetting<FanOut> = GucSetting::<FanOut>::new(FanOut::Allow);
static GATEWAY: GucSetting<bool> = GucSetting::<bool>::new(false);
static GLOBAL_ADVISORY_LOCKS: GucSetting<bool> = GucSetting::<bool>::new(false);
static GLOBAL_SNAPSHOT: GucSetting<bool> = GucSetting::<bool>::new(true);
static GLOBAL_STATEMENT_SNAPSHOT: GucSetting<bool> = GucSetting::<bool>::new(false);
static INTERNAL_EVENT_TRIGGERS: GucSetting<bool> = GucSetting::<bool>::new(false);
static MAX_RUNNING_JOBS: GucSetting<i32> = GucSetting::<i32>::new(2);
static MAX_PARALLEL_MOVES: GucSetting<i32> = GucSetting::<i32>::new(2);
static MOVE_LOCK_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(300);
static MOVE_RATE: GucSetting<i32> = GucSetting::<i32>::new(0);
static LEASE_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(-1);
static NODE_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(10_000);
static COPY_REPLICAS: GucSetting<bool> = GucSetting::<bool>::new(true);
static FAILOVER_WAIT: GucSetting<i32> = GucSetting::<i32>::new(15_000);
static NUM_PARTS: GucSetting<i32> = GucSetting::<i32>::new(24);
static READ_REPLICAS: GucSetting<bool> = GucSetting::<bool>::new(false);
static REPLICA_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(300);
static REPLICAS: GucSetting<i32> = GucSetting::<i32>::new(0);
static RESTORE_POINT_INTERVAL: GucSetting<i32> = GucSetting::<i32>::new(0);
static RESTORING: GucSetting<bool> = GucSetting::<bool>::new(false);
static SYNC_SCHEMA: GucSetting<bool> = GucSetting::<bool>::new(true);

/// What a statement that reads a table with a log is to see.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PostgresGucEnum)]
pub enum ConsistencyModel {
    /// Everything that was acknowledged before it began, on any node.
    #[name = c"strong"]
    Strong,
    /// What this node has applied.
    #[name = c"optimistic"]
    Optimistic,
}

/// What becomes of a new table that does not say.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PostgresGucEnum)]
pub enum DefaultDistribution {
    /// An ordinary table of this node.
    #[name = c"none"]
    None,
    /// A sharded one, as polarx calls it.
    #[name = c"hash"]
    Hash,
    /// The same.
    #[name = c"shard"]
    Shard,
}

/// What becomes of a statement that is not limited to one partition of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PostgresGucEnum)]
pub enum FanOut {
    /// It runs.
    #[name = c"allow"]
    Allow,
    /// It runs, and is written to the server log.
    #[name = c"log"]
    Log,
    /// It fails.
    #[name = c"error"]
    Error,
}

/// What becomes of a statement that is not limited to one partition of a table.
pub fn fan_out() -> FanOut {
    FAN_OUT.get()
}

/// Whether the session's client has said that it is a gateway.
pub fn is_gateway() -> bool {
    GATEWAY.get()
}

/// Whether a new table that does not say is sharded by its own key.
pub fn distributes_by_default() -> bool {
    DEFAULT_DISTRIBUTION.get() != DefaultDistribution::None
}

/// What a statement that reads a table with a log is to see.
pub fn consistency_model() -> ConsistencyModel {
    match CONSISTENCY_MODEL.get() {
        ConsistencyModel::Strong => PAXOS_CONSISTENCY_MODEL.get(),
        ConsistencyModel::Optimistic => ConsistencyModel::Optimistic,
    }
}

/// Whether DDL about anything else than sharded tables runs on every node.
pub fn broadcast_ddl() -> bool {
    BROADCAST_DDL.get()
}

/// Whether DDL about sharded tables runs on every node.
pub fn sync_schema() -> bool {
    SYNC_SCHEMA.get()
}

/// The database that the cluster lives in.
pub fn database() -> String {
    let setting = DATABASE.get().unwrap_or_default();
    setting.to_string_lossy().into_owned()
}

/// Whether calls of distributed functions run on the node of their key.
pub fn enable_delegation() -> bool {
    ENABLE_DELEGATION.get()
}

/// Whether each node runs what it can do by itself as one statement.
pub fn enable_node_statements() -> bool {
    ENABLE_NODE_STATEMENTS.get()
}

/// Whether a table that was loaded is analyzed without waiting for autovacuum.
pub fn analyze_after_load() -> bool {
    ANALYZE_AFTER_LOAD.get()
}

/// Whether the rows of queries are compared with those of the general plan.
pub fn check_plans() -> bool {
    CHECK_PLANS.get()
}

/// Whether point statements are planned without the partition planner.
pub fn enable_router() -> bool {
    ENABLE_ROUTER.get()
}

/// Whether PostgreSQL's functions for advisory locks lock on all nodes.
pub fn global_advisory_locks() -> bool {
    GLOBAL_ADVISORY_LOCKS.get()
}

/// Whether REPEATABLE READ takes a snapshot of the whole cluster.
pub fn global_snapshot() -> bool {
    GLOBAL_SNAPSHOT.get()
}

/// Whether a READ COMMITTED statement sees all nodes at one instant.
pub fn global_statement_snapshot() -> bool {
    GLOBAL_STATEMENT_SNAPSHOT.get()
}

/// Whether event triggers fire for the extension's own statements.
pub fn internal_event_triggers() -> bool {
    INTERNAL_EVENT_TRIGGERS.get()
}

/// How long this node may go by what a majority has last confirmed; zero for
/// ever, `None` for what the cluster's size asks for.
pub fn lease_timeout() -> Option<Duration> {
    u64::try_from(LEASE_TIMEOUT.get()).ok().map(Duration::from_millis)
}

/// After what silence a member is marked down; zero for never.
pub fn node_timeout() -> Duration {
    Duration::from_millis(u64::try_from(NODE_TIMEOUT.get()).unwrap_or(0))
}

/// How many jobs this node may drive at the same time.
pub fn max_running_jobs() -> usize {
    usize::try_from(MAX_RUNNING_JOBS.get()).unwrap_or(0)
}

/// How many moves of a rebalancing may go on at the same time.
pub fn max_parallel_moves() -> usize {
    usize::try_from(MAX_PARALLEL_MOVES.get()).unwrap_or(1)
}

/// How long a statement waits for a failover instead of failing.
pub fn failover_wait() -> Duration {
    Duration::from_millis(FAILOVER_WAIT.get().unsigned_abs().into())
}

/// How long the switch of a move waits for each lock, in milliseconds.
pub fn move_lock_timeout() -> u32 {
    MOVE_LOCK_TIMEOUT.get().unsigned_abs()
}

/// Bytes that the copy of a move writes in a second; 0 for as many as it can.
pub fn move_rate() -> u64 {
    u64::from(MOVE_RATE.get().unsigned_abs()) * 1024
}

/// The number of partitions of a sharded table that does not say.
pub fn num_parts() -> u16 {
    u16::try_from(NUM_PARTS.get()).expect("the setting's range is 1 to 1024")
}

/// Whether a transaction copies the replicas that cannot follow its schema changes.
pub fn copy_replicas() -> bool {
    COPY_REPLICAS.get()
}

/// Whether queries may read replicas on this node, if they mean the same there.
pub fn read_replicas() -> bool {
    READ_REPLICAS.get() && !GLOBAL_STATEMENT_SNAPSHOT.get()
}

/// After what time replicas of an unreachable node are rebuilt elsewhere.
pub fn replica_timeout() -> Duration {
    Duration::from_secs(REPLICA_TIMEOUT.get().unsigned_abs().into())
}

/// How many replicas the partitions of a sharded table have that does not say.
pub fn replicas() -> u16 {
    u16::try_from(REPLICAS.get()).unwrap_or(0)
}

/// How often a restore point is created; zero for never.
pub fn restore_point_interval() -> Duration {
    Duration::from_secs(u64::from(RESTORE_POINT_INTERVAL.get().unsigned_abs()) * 60)
}

/// Whether this session restores what pg_dump took from a node.
pub fn restoring() -> bool {
    RESTORING.get()
}

/// Defines the settings and reserves their prefix.
pub fn define() {
    GucRegistry::define_enum_guc(
        c"pg_paxos.consistency_model",
        c"Sets the same as shardman.consistency_model.",
        c"What either of them allows is allowed.",
        &PAXOS_CONSISTENCY_MODEL,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_enum_guc(
        c"polarx.default_table_dist_type",
        c"Sets what CREATE TABLE makes of a table without options.",
        c"none: an ordinary table of this node; hash or shard: a sharded one, by the first column of its primary key, else of its first unique key, else by its first column. WITH (is_local) makes an ordinary one all the same.",
        &DEFAULT_DISTRIBUTION,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"shardman.analyze_after_load",
        c"Analyzes a sharded table within seconds after it was loaded or distributed.",
        c"When off, a node waits until autovacuum has analyzed a partition. Has no effect while autovacuum is off.",
        &ANALYZE_AFTER_LOAD,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"shardman.broadcast_ddl",
        c"Runs ordinary DDL on every node.",
        c"Schemas, functions, types, views, roles, ordinary tables, grants on them; see docs/schema-changes.md. DDL on sharded tables always runs on every node.",
        &BROADCAST_DDL,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_enum_guc(
        c"shardman.consistency_model",
        c"Sets what statements that read tables with a log see.",
        c"strong: everything that was acknowledged before the statement began, which a majority of the nodes is asked for; optimistic: what this node has applied.",
        &CONSISTENCY_MODEL,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_string_guc(
        c"shardman.database",
        c"Sets the database that the cluster lives in.",
        c"The same on every node. In other databases shardman does nothing.",
        &DATABASE,
        GucContext::Postmaster,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"shardman.enable_delegation",
        c"Enables running the call of a distributed function on the node of its key.",
        c"Used for calls that are all of their transaction. Other calls, and all with this switched off, run in the client's session.",
        &ENABLE_DELEGATION,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"shardman.enable_node_statements",
        c"Enables plans that have each node run one statement over its own partitions.",
        c"Used for queries whose sharded tables are joined on their distribution columns. Other queries, and all with this switched off, are planned partition by partition.",
        &ENABLE_NODE_STATEMENTS,
        GucContext::Userset,
        GucFlags::EXPLAIN,
    );
    GucRegistry::define_bool_guc(
        c"shardman.enable_router",
        c"Enables plans that send a statement to one partition whole.",
        c"Used for statements whose sharded tables are all fixed to one value of their distribution columns. Other statements, and all with this switched off, are planned partition by partition.",
        &ENABLE_ROUTER,
        GucContext::Userset,
        GucFlags::EXPLAIN,
    );
    GucRegistry::define_enum_guc(
        c"shardman.exchange",
        c"Sets whether the nodes exchange rows for joins of large tables that are not kept together.",
        c"auto: where that costs less than to have the rows travel to one node; force: wherever it can be done; off: never.",
        &fdw::node_statement::EXCHANGE,
        GucContext::Userset,
        GucFlags::EXPLAIN,
    );
    GucRegistry::define_enum_guc(
        c"shardman.fan_out",
        c"Sets what becomes of a statement that is not limited to one partition of a table.",
        c"allow: it runs; log: it is also written to the server log; error: it fails. It is for finding, in a test run, the statements that get no faster with more nodes.",
        &FAN_OUT,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"shardman.gateway",
        c"Shows whether the session belongs to shardmanctl gateway.",
        c"The gateway sets it when it logs in. The session then reports the keys of statements and its own state.",
        &GATEWAY,
        GucContext::Backend,
        GucFlags::REPORT | GucFlags::DISALLOW_IN_FILE,
    );
    define_global_advisory_locks();
    GucRegistry::define_bool_guc(
        c"shardman.global_snapshot",
        c"Sets whether REPEATABLE READ takes one snapshot of all nodes.",
        c"Off, each node has a snapshot of its own, taken at its first use: a transaction that changed several nodes may be seen on some of them only.",
        &GLOBAL_SNAPSHOT,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"shardman.global_statement_snapshot",
        c"Sets whether a READ COMMITTED query sees all nodes at one instant.",
        c"Off, each node is seen at a moment of its own: a transaction that is just being committed on several nodes may be seen on some of them only.",
        &GLOBAL_STATEMENT_SNAPSHOT,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"shardman.internal_event_triggers",
        c"Sets whether event triggers fire for the statements with which shardman makes and changes partitions and copies.",
        c"It is for watching that work. A trigger that changes these tables can make queries miss rows.",
        &INTERNAL_EVENT_TRIGGERS,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"shardman.idle_connection_timeout",
        c"Sets how long a session with a node or a foreign server may be idle before it is closed.",
        c"0 keeps it open until this session ends.",
        &fdw::session::IDLE_TIMEOUT,
        0,
        i32::MAX,
        GucContext::Userset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"shardman.max_parallel_moves",
        c"Sets how many moves of a rebalancing may go on at the same time.",
        c"They are between different pairs of nodes.",
        &MAX_PARALLEL_MOVES,
        1,
        64,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"shardman.max_running_jobs",
        c"Sets how many jobs this node may drive at the same time.",
        c"Each takes a background worker of max_worker_processes, and one more for this node's part of a job. 0 leaves jobs to the other nodes.",
        &MAX_RUNNING_JOBS,
        0,
        64,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"shardman.move_lock_timeout",
        c"Sets how long the switch of a move waits for each of its locks.",
        c"Statements that come meanwhile wait as long. Then they go on, and the switch is tried again.",
        &MOVE_LOCK_TIMEOUT,
        10,
        60_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"shardman.move_rate",
        c"Sets how much the copy of a move may write in a second.",
        c"0 for as much as it can.",
        &MOVE_RATE,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
    GucRegistry::define_int_guc(
        c"shardman.failover_wait",
        c"Sets how long the first statement of a transaction waits for a failover instead of failing.",
        c"It applies when a node with replicas or a standby cannot be reached. 0 has the statement fail at once.",
        &FAILOVER_WAIT,
        0,
        i32::MAX,
        GucContext::Userset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"shardman.lease_timeout",
        c"Sets how long a node that is cut off from the majority serves sharded and replicated tables.",
        c"Longer than the election of a leader takes (about 2 s), and shorter than shardman.node_timeout. -1 is three fifths of the time after which the node is marked down in a cluster of three or more voters, and 0 in a smaller one, which has no majority without each of its nodes. 0 lets a node that is cut off go on reading and writing what it can reach.",
        &LEASE_TIMEOUT,
        -1,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"shardman.node_timeout",
        c"Sets how long a node may be silent before it is marked down.",
        c"The leader of the metadata log counts. Schema changes go on without a node that is down, as far as they depend on no rows; it applies them when it is back. A node that can fail over is marked down after two fifths of this time. 0 marks no node down.",
        &NODE_TIMEOUT,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"shardman.num_parts",
        c"Sets the number of partitions of new sharded tables.",
        c"Used when CREATE TABLE has no option num_parts. Choose several times the number of nodes that the cluster may grow to.",
        &NUM_PARTS,
        1,
        1024,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"shardman.replica_timeout",
        c"Sets after what time the replicas of a node that is gone are rebuilt on others.",
        c"A node that is back before catches up with what it has missed. Until then the others keep the changes for it.",
        &REPLICA_TIMEOUT,
        0,
        i32::MAX / 1000,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
    GucRegistry::define_bool_guc(
        c"shardman.copy_replicas",
        c"Sets whether a transaction copies the replicas of new tables, and those that cannot follow a change, before it commits.",
        c"If off, its locks are released sooner, and the partitions have no replicas until these are rebuilt.",
        &COPY_REPLICAS,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"shardman.read_replicas",
        c"Sets whether a query of one partition may read the partition's replica on this node.",
        c"It sees everything that was committed before. What is being committed it may see a moment before a query that asks the partition's node.",
        &READ_REPLICAS,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"shardman.replicas",
        c"Sets how many replicas the partitions of new sharded tables have on other nodes.",
        c"Used when CREATE TABLE has no option replicas, but not for a table that is colocated with another one.",
        &REPLICAS,
        0,
        i32::from(MAX_REPLICAS),
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"shardman.restore_point_interval",
        c"Sets how often a restore point of all nodes is created.",
        c"0 for never. Counted from midnight UTC. Any node that has it sees to it: set it on all. shardman.cmd_log shows what came of it.",
        &RESTORE_POINT_INTERVAL,
        0,
        i32::MAX / 60,
        GucContext::Sighup,
        GucFlags::UNIT_MIN,
    );
    GucRegistry::define_bool_guc(
        c"shardman.restoring",
        c"Lets this session restore what pg_dump took from a node of another cluster.",
        c"Tables and their partitions are made as the dump has them, on this node alone; shardman.repair() makes sharded tables of them afterwards.",
        &RESTORING,
        GucContext::Suset,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"shardman.sync_schema",
        c"Runs DDL on sharded tables on every node.",
        c"Off, ALTER, indexes, rights and the like are changed on this node alone: only to mend one whose schema differs from the others'. CREATE TABLE and DROP TABLE are not affected.",
        &SYNC_SCHEMA,
        GucContext::Suset,
        GucFlags::default(),
    );
    reserve_prefix(c"shardman");
}

/// Plans that were made before have the other functions in them.
#[allow(unsafe_code)]
fn define_global_advisory_locks() {
    unsafe extern "C-unwind" fn forget_plans(_value: bool, _extra: *mut std::ffi::c_void) {
        syscache::invalidate_plans()
    }
    // SAFETY: the function may be called whenever a setting is changed.
    unsafe {
        GucRegistry::define_bool_guc_with_hooks(
            c"shardman.global_advisory_locks",
            c"Has pg_advisory_lock and its like lock on all nodes.",
            c"For migration tools and job queues that rely on them. Off, they lock on the node that the client is connected to.",
            &GLOBAL_ADVISORY_LOCKS,
            GucContext::Userset,
            GucFlags::default(),
            None,
            Some(forget_plans),
            None,
        );
        GucRegistry::define_bool_guc_with_hooks(
            c"shardman.check_plans",
            c"Compares the rows of each query on sharded tables with those of the general plan.",
            c"A warning reports a difference. The query runs three times. Queries that write, lock rows, take samples or call volatile functions are not checked.",
            &CHECK_PLANS,
            GucContext::Userset,
            GucFlags::default(),
            None,
            Some(forget_plans),
            None,
        );
    }
}

#[allow(unsafe_code)]
fn reserve_prefix(prefix: &CStr) {
    // SAFETY: PostgreSQL copies the NUL-terminated string.
    unsafe { pg_sys::MarkGUCPrefixReserved(prefix.as_ptr()) }
}
