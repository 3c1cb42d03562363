//! The timeouts and polling intervals of the extension that are not settings, in the order of its layers.

use std::time::Duration;

/// The timeout for logging in to a node, and for each of its answers, while the credential is changed.
pub const CREDENTIAL_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a backend waits for the metadata worker's answer: longer than the worker itself allows any request.
pub const METADATA_REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a backend that waits for a state of the metadata waits in one request for new entries of the log.
pub const METADATA_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a backend waits for this node's catalogues to show a decision of the metadata log.
pub const CATALOG_APPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a backend polls the catalogues for a decision of the log: the applier's commit wakes nobody.
pub const CATALOG_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a statement waits for a node that has just been started.
pub const NODE_STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a statement waits for this node's lease to be renewed, or its join to end: about the time that the election
/// of a new leader takes.
pub const LEASE_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a statement waits for this node to apply pending schema changes, which may need the statement's locks.
pub const SCHEMA_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a waiting statement polls this node's serving state, which another process changes.
pub const SERVING_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long after its start a server delays all statements of clients: names that were created while it was down are
/// unknown until it has caught up.
pub const STARTUP_NAMES_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the postmaster waits before it restarts a permanent background worker that has ended.
pub const WORKER_RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// How long a backend trusts the other nodes' digests of an object, which may be changed there alone.
pub const REMOTE_DIGEST_LIFETIME: Duration = Duration::from_secs(1);
/// The timeout for checking this node's links to all nodes together. The caller waits a little longer.
pub const ALL_LINKS_CHECK_TIMEOUT: Duration = Duration::from_secs(6);
/// The longest timeout for checking the link to one node.
pub const LINK_CHECK_MAX_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest timeout for checking the link to one node.
pub const LINK_CHECK_MIN_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a backend waits for its client in `recv()` before it falls back to PostgreSQL's own wait.
pub const CLIENT_RECV_TIMEOUT: Duration = Duration::from_millis(20);
/// How often the deadlock detector scans this node's own lock waits, which only reads an array.
pub const DEADLOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The first interval between two deadlock searches for one wait. It doubles each time: a node may not have answered.
pub const DEADLOCK_RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest interval between two deadlock searches for one wait.
pub const DEADLOCK_MAX_RECHECK_INTERVAL: Duration = Duration::from_secs(16);
/// The interval between deadlock searches during a schema change: half the length of its attempts to lock a table.
pub const DEADLOCK_DDL_RECHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The deadlock detector closes its connections when nothing has waited for this long.
pub const DEADLOCK_CONNECTION_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node may take to answer a status query, such as the deadlock detector's.
pub const STATUS_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for opening a connection for status queries, which on a busy node takes longer than an answer.
/// A node that is down gets only [`STATUS_QUERY_TIMEOUT`].
pub const STATUS_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long status queries skip a node that did not answer, so that deadlocks among the others are not delayed.
pub const STATUS_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for a node's report of its counters, transactions, moves or replicas.
pub const ACTIVITY_REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a node's health and statistics, which take seconds with thousands of tables on a busy server.
pub const HEALTH_REPORT_TIMEOUT: Duration = Duration::from_secs(8);
/// How often a backend that closes the commit gate checks for expired leases.
pub const GATE_CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often a commit that waits at the closed commit gate checks for expired leases.
pub const GATE_OPEN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a commit checks whether recovery has finished its second phase, if nothing wakes it.
pub const SETTLEMENT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between two passes of the recovery worker.
pub const RECOVERY_INTERVAL: Duration = Duration::from_secs(2);
/// Recovery leaves a prepared transaction that is younger than this to the backend that prepared it.
pub const RECOVERY_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Recovery's timeout for connecting to a node and for each answer, so that a silent node does not delay the others.
pub const RECOVERY_NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long recovery waits for this node's followers before it reports or finishes a commit, or leaves that for later.
pub const RECOVERY_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a node checks for transactions that block a running failover.
pub const FAILOVER_UNBLOCK_INTERVAL: Duration = Duration::from_millis(100);
/// How often a statement that waits for a failover checks how far that has come.
pub const FAILOVER_WAIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The first pause between two attempts of a statement whose node may still answer. It doubles up to the second value.
pub const FAILOVER_WAIT_RETRY_INTERVALS: [Duration; 2] =
    [Duration::from_millis(100), Duration::from_millis(800)];
/// How long a node waits for its followers before it reports an earlier commit to other nodes.
pub const FOLLOWER_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a process that is not committing checks how far this node's followers have flushed.
pub const FOLLOWER_FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a schema change waits before it reports a failure of the DDL queue, which may only be waiting for a lock.
pub const DDL_FAILURE_REPORT_DELAY: Duration = Duration::from_secs(3);
/// How long a commit repeats an append to the metadata log while its answer is lost.
pub const LOG_APPEND_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before an append is repeated: a metadata worker that is starting refuses at once.
pub const LOG_APPEND_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often a waiting backend repeats its request for the DDL lock: the log forgets the requests of a node that was
/// marked down, and without a majority there is no wait queue.
pub const DDL_LOCK_REQUEST_INTERVAL: Duration = Duration::from_secs(3);
/// The time that a schema change allows for an election, from which a new leader counts `shardman.node_timeout`.
pub const LEADER_ELECTION_ALLOWANCE: Duration = Duration::from_secs(10);
/// The longest pause between a schema change's attempts to connect to an unreachable node.
pub const UNREACHABLE_NODE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of a client's checks whether its job waits for it. Two must agree, since a job may be about to start or
/// end.
pub const JOB_DEADLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a job's worker or client waits in one request for new entries of the metadata log.
pub const JOB_LOG_WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before a job's step or task is retried after a transient error. It doubles with each failure.
pub const JOB_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest delay before a job's step or task is retried.
pub const JOB_MAX_RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// Minimum time between two progress reports of a job's task, each of which is an entry of the metadata log.
pub const TASK_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the checks whether a terminated session has released its replication slot.
pub const SLOT_RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a promotion waits for the terminated replica worker to release its journal.
pub const JOURNAL_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of a promotion's attempts to open a journal that is in use.
pub const JOURNAL_RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval of the checks whether each source of local replicas has a worker.
pub const REPLICA_LAUNCHER_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which tables of former replicas and idle streams are dropped.
pub const REPLICA_SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// How long an idle replica stream without partitions is kept, since one may be about to be added.
pub const EMPTY_STREAM_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for connecting to the source of replicas, and for its description of their stream.
pub const STREAM_QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of an attempt to create a stream for decisions. Its slot waits for the source's running transactions.
pub const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a source waits for its replica nodes to receive all that it has written.
pub const REPLICA_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of a source's checks whether its replica nodes have received all that it has written.
pub const REPLICA_DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Interval of a replica worker's checks whether its source still has replicas on this node.
pub const REPLICA_WORKER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a replica worker runs without replicas: its source's commits may still wait for it, and new ones may come.
pub const REPLICA_WORKER_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a replica worker applies changes before it receives again.
pub const REPLICA_APPLY_TIME_SLICE: Duration = Duration::from_millis(5);
/// How long a replica worker collects changes, in order to apply many transactions in one.
pub const REPLICA_APPLY_DELAY: Duration = Duration::from_millis(30);
/// Delay before a replica worker reconnects after an error.
pub const REPLICA_WORKER_RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// Interval at which applied changes are removed from a replica's journal.
pub const JOURNAL_TRIM_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the reconciler's checks for missing and surplus replicas.
pub const RECONCILER_INTERVAL: Duration = Duration::from_secs(3);
/// Interval of the reconciler's checks while replicas are missing.
pub const RECONCILER_BUSY_INTERVAL: Duration = Duration::from_millis(300);
/// How long a schema change waits, with its table locked, for replicas to apply the changes that they have received.
pub const REPLICA_APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of the checks whether replicas have applied the changes that they have received.
pub const REPLICA_APPLY_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// For how long a session runs the calls of a function itself after their node has declined one.
pub const DECLINED_CALL_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval of a node's checks whether its standby and its replica nodes are in sync.
pub const FOLLOWER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which a node without standby and replica nodes checks for new ones.
pub const FOLLOWER_IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a standby with an older release is asked for its version.
pub const STANDBY_VERSION_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for a primary's queries on its standby, during which commits may be waiting.
pub const STANDBY_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a server fences itself each time it finds that it was replaced; longer than the interval of that check.
pub const REPLACED_SERVER_FENCE_DURATION: Duration = Duration::from_secs(10);
/// Interval at which a standby asks whether it may be promoted.
pub const STANDBY_PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for a standby to connect to another node, and for that node's answer.
pub const STANDBY_PROMOTION_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for connecting to a server, and for its answers, in the SQL functions that manage standbys.
pub const STANDBY_COMMAND_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval of a switchover's checks whether the standby has received the primary's last WAL.
pub const SWITCHOVER_WAL_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a switchover waits for the standby to receive the primary's last WAL.
pub const SWITCHOVER_WAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the primary stays fenced for a switchover, unless the fence is lifted.
pub const SWITCHOVER_FENCE_DURATION: Duration = Duration::from_secs(60);
/// How long a switchover waits for the standby to serve as the node.
pub const SWITCHOVER_PROMOTION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node that catches up on replicated tables waits to connect to their home node, and for each step. Writers
/// that take longer are awaited by the next attempt.
pub const REPLICATED_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long another node may take to learn of an activation, or of its announcement.
pub const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the applier of a row log waits for a local transaction to commit its own decided entry.
pub const ROW_LOG_LOCAL_COMMIT_TIMEOUT: Duration = Duration::from_millis(100);
/// How often an applier reports its position to the metadata log while it makes progress.
pub const ROW_LOG_REPORT_INTERVAL: Duration = Duration::from_millis(1000);
/// How long the applier of a row log pauses after an error.
pub const ROW_LOG_APPLY_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a commit waits for this node to apply the preceding entries of a row log.
pub const ROW_LOG_COMMIT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a commit that a row log has accepted may go on waiting for the preceding entries after an interrupt.
pub const ROW_LOG_INTERRUPT_DELAY: Duration = Duration::from_millis(500);
/// How long a node that copies the tables of a row log waits to connect, and for each step.
pub const ROW_LOG_COPY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a schema change waits for a node to apply the entries of a row log that precede its fence.
pub const ROW_LOG_FENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the supervisor checks that each row log has an applier.
pub const ROW_LOG_LAUNCH_INTERVAL: Duration = Duration::from_millis(500);
/// How often the supervisor checks whether the applier of a row log is blocked.
pub const ROW_LOG_BLOCKER_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long a session may idle in a transaction that blocks the applier of a row log before it is terminated.
pub const ROW_LOG_IDLE_BLOCKER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a statement waits for this node to apply the entries of a row log that it must see.
pub const ROW_LOG_READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How long ON CONFLICT waits for the row of a unique key's entry: the two commit a moment apart on different nodes.
pub const UNIQUE_CONFLICT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often ON CONFLICT checks whether the entry of a unique key and its row agree.
pub const UNIQUE_CONFLICT_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How often retention rules are checked for ranges that are due.
pub const RETENTION_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which an index build checks whether its node, which has just returned, is serving.
pub const INDEX_BUILD_SERVING_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a waiting failover checks whether it can continue.
pub const FAILOVER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a failover is retried after an error that is not known to be transient.
pub const FAILOVER_RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// Timeout for connecting to a replica node before a promotion, and for its list of replicas.
pub const REPLICA_SURVEY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a rebalancing waits in one request for new entries of the metadata log.
pub const REBALANCE_LOG_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a rebalancing plans again after moves have failed.
pub const REBALANCE_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a redistribution counts the missing replicas, unless the metadata log advances earlier.
pub const REDISTRIBUTION_REPLICA_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for connecting to a node during a removal, and for its answer.
pub const NODE_REMOVAL_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the removal of a node checks whether it still has to wait, as for a failover.
pub const NODE_REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a planned switchover waits for replicas that are out of sync.
pub const SWITCHOVER_REPLICA_SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for connecting to a node's new address, and for the answer.
pub const ADDRESS_CHANGE_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long `accept_node()` waits for the promotion of replicas, and then for the node to receive the log and catch up.
pub const ACCEPT_NODE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for connecting to the address of a new cluster's first node, and for the answer.
pub const CLUSTER_ADDRESS_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for connecting to a server in `restore_cluster()`, and for each of its answers.
pub const RESTORE_QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a move or replica build may apply its last changes while the partition is locked.
pub const MOVE_FINAL_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between two catch-up rounds of a move that finds no changes, or waits for locks.
pub const MOVE_CATCH_UP_INTERVAL: Duration = Duration::from_millis(200);
/// How long an attempt of a cutover waits for the new replica nodes to get in sync.
pub const MOVE_REPLICA_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before the cutover of a move is retried after a transient error.
pub const CUTOVER_RETRY_INTERVAL: Duration = Duration::from_millis(700);
/// Interval at which the cutover of a move is attempted although a long transaction holds a lock on its tables.
pub const BLOCKED_CUTOVER_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long the planning of a rebalancing waits for all nodes to have the same shard map.
pub const SHARD_MAP_AGREEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of the checks whether all nodes have the same shard map.
pub const SHARD_MAP_AGREEMENT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long verification waits for a replica to apply the changes that it has received.
pub const VERIFICATION_APPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// The DDL queue's pause while there is no metadata log, or an entry keeps failing.
pub const DDL_QUEUE_RETRY_INTERVAL: Duration = Duration::from_millis(1000);
/// The DDL queue's pause for its first retries: after a start the log is available soon, and clients are waiting.
pub const DDL_QUEUE_FIRST_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between a node's reports of the schema changes that it has applied.
pub const DDL_POSITION_REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// How long the DDL queue leaves a prepared part to its coordinator before it finishes the part itself.
pub const DDL_PART_GRACE_PERIOD: Duration = Duration::from_millis(200);
/// How long the DDL queue waits for another session that is finishing a prepared part.
pub const DDL_PART_BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between the DDL queue's attempts to finish a busy prepared part. Each writes a line to the server log.
pub const DDL_PART_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often the DDL queue checks whether a part is still prepared.
pub const DDL_PART_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A returning node's timeout for connecting to another node and for reading its shard map.
pub const SHARD_MAP_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest that the job launcher waits for a change of the metadata log before it makes a pass.
pub const JOB_LAUNCHER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The job launcher's pause after a failed pass, and while the server is in no cluster.
pub const JOB_LAUNCHER_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often the job launcher probes the other nodes while they drive jobs.
pub const JOB_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The job launcher considers a node unreachable when it has not answered for this long.
pub const JOB_NODE_SILENCE_TIMEOUT: Duration = Duration::from_secs(8);
/// The job launcher's delay after it found no free worker slot, unless one of its workers ends.
pub const JOB_WORKER_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The job launcher's timeout for connecting to a node that it probes, and for the answer.
pub const JOB_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the metadata worker waits at shutdown for clients' backends to exit.
pub const SHUTDOWN_CLIENT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the metadata worker checks at shutdown whether clients' backends have exited.
pub const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a shutdown waits for the metadata log to record it.
pub const SHUTDOWN_REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval between two sweeps for what jobs have left behind.
pub const JOB_SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The shortest interval at which a node looks for sharded tables with outdated statistics.
pub const STATISTICS_CHECK_INTERVAL: Duration = Duration::from_secs(2);
