-- catalog_sql/schema/install.sql
-- Refused before anything is made. An unset setting means that the library is
-- not preloaded; the first C function then says so.
DO $$
BEGIN
    IF pg_catalog.current_database() <> pg_catalog.current_setting('shardman.database', true) THEN
        RAISE EXCEPTION 'extension "shardman" can only be created in database "%"',
                        pg_catalog.current_setting('shardman.database')
            USING ERRCODE = 'object_not_in_prerequisite_state',
                  HINT = 'Connect to that database, or change shardman.database and restart the server.';
    END IF;
END
$$;

-- catalog_sql/schema/tables.sql
-- What this node knows of the cluster. Rows are written by the extension only:
-- nodes by the applier of the metadata log, the rest by managed DDL, in the
-- same distributed transaction on every node.

CREATE SCHEMA shardman_data;
COMMENT ON SCHEMA shardman_data IS 'real leaves of sharded tables on this node; made by shardman only';
CREATE SCHEMA shardman_remote;
COMMENT ON SCHEMA shardman_remote IS 'foreign leaves: they stand for the tables of the same name in shardman_data of another node';

CREATE TABLE shardman.node (
    id                integer PRIMARY KEY,
    name              text NOT NULL UNIQUE,
    connstr           text NOT NULL,
    system_identifier bigint NOT NULL,
    state             text NOT NULL CHECK (state IN ('joining', 'active', 'down', 'witness'))
);
COMMENT ON TABLE shardman.node IS 'members, as the applied metadata log has them';

-- Written with shardman.node.
CREATE TABLE shardman.node_epoch (
    epoch bigint NOT NULL
);
-- A publication FOR ALL TABLES would have no row changed otherwise.
ALTER TABLE shardman.node_epoch REPLICA IDENTITY FULL;
COMMENT ON TABLE shardman.node_epoch IS 'how often the set of active nodes had changed when shardman.node was as it is';
INSERT INTO shardman.node_epoch VALUES (0);

CREATE TABLE shardman.log_position (
    queue         text PRIMARY KEY,
    applied_index bigint NOT NULL
);
COMMENT ON TABLE shardman.log_position IS 'how far each applier of this node has brought the metadata log into PostgreSQL';
INSERT INTO shardman.log_position VALUES ('nodes', 0), ('ddl', 0);

-- Inserted by every transaction that does what was decided under a token, so
-- that exactly one does; gone when the queue has come by.
CREATE TABLE shardman.ddl_done (
    token bigint PRIMARY KEY
);
COMMENT ON TABLE shardman.ddl_done IS 'changes of the schema that are done on this node and that its queue has not passed yet';

-- At most one row: the entry at which the queue stands, because it failed.
CREATE TABLE shardman.ddl_failure (
    log_position bigint PRIMARY KEY,
    failed_at    timestamptz NOT NULL,
    message      text NOT NULL
);
COMMENT ON TABLE shardman.ddl_failure IS 'why the queue of schema changes does not go on; it is tried again and again';

-- One row.
CREATE TABLE shardman.ddl_state (
    last_table_id bigint NOT NULL
);
ALTER TABLE shardman.ddl_state REPLICA IDENTITY FULL;
COMMENT ON TABLE shardman.ddl_state IS 'the last table id given in the cluster';
INSERT INTO shardman.ddl_state VALUES (0);

CREATE TABLE shardman.managed_sequence (
    sequence_id bigint PRIMARY KEY,
    rel         oid NOT NULL UNIQUE,
    first_value bigint NOT NULL,
    block_size  integer NOT NULL CHECK (block_size > 0)
);
COMMENT ON TABLE shardman.managed_sequence IS 'sequences whose values are unique in the cluster; how far they are is in the metadata log';
COMMENT ON COLUMN shardman.managed_sequence.sequence_id IS 'drawn when the sequence is created or begins anew; the same on all nodes';
COMMENT ON COLUMN shardman.managed_sequence.rel IS 'OID on this node';
COMMENT ON COLUMN shardman.managed_sequence.first_value IS 'the first value since then';
COMMENT ON COLUMN shardman.managed_sequence.block_size IS 'how many values a node takes at a time';

CREATE TABLE shardman.sharded_table (
    table_id             bigint PRIMARY KEY,
    rel                  oid NOT NULL UNIQUE,
    num_parts            integer NOT NULL,
    distribution_columns name[] NOT NULL,
    group_id             bigint NOT NULL,
    leaf_options         text[] NOT NULL DEFAULT '{}',
    bounds               jsonb
);
COMMENT ON COLUMN shardman.sharded_table.bounds IS 'modulus and remainder of each partition; null if their numbers are the remainders of num_parts';
COMMENT ON TABLE shardman.sharded_table IS 'sharded tables; group_id is the table_id of the table whose creation made the colocation group';
COMMENT ON COLUMN shardman.sharded_table.rel IS 'OID on this node; every other column is the same on all nodes';

CREATE TABLE shardman.placement (
    group_id bigint NOT NULL,
    pnum     integer NOT NULL,
    node_id  integer NOT NULL,
    version  bigint NOT NULL DEFAULT 1,
    moved_by xid8,
    PRIMARY KEY (group_id, pnum)
);
COMMENT ON TABLE shardman.placement IS 'the shard map: which node holds partition pnum of every table of a colocation group';
COMMENT ON COLUMN shardman.placement.version IS 'one more with each move';
COMMENT ON COLUMN shardman.placement.moved_by IS 'this node''s part of the last move: a snapshot that does not see it cannot be used for the partition';

CREATE TABLE shardman.replicated_table (
    table_id bigint PRIMARY KEY,
    rel      oid NOT NULL UNIQUE,
    log_id   integer,
    shape    bigint NOT NULL DEFAULT 0
);
COMMENT ON TABLE shardman.replicated_table IS 'tables with the same rows on every node';
COMMENT ON COLUMN shardman.replicated_table.rel IS 'OID on this node';
COMMENT ON COLUMN shardman.replicated_table.log_id IS 'the log that carries its changes; none if triggers do';
COMMENT ON COLUMN shardman.replicated_table.shape IS 'of a table with a log: the token of the last change of the schema that changed it';

-- Inserted by whoever brings an entry of a log into this database, so that
-- exactly one does; only the last of each log is kept.
CREATE TABLE shardman.row_log_applied (
    log_id   integer,
    position bigint,
    PRIMARY KEY (log_id, position)
);
COMMENT ON TABLE shardman.row_log_applied IS 'entries of logs that are in the tables of this node; those before the last are cleared away';
REVOKE ALL ON shardman.row_log_applied FROM PUBLIC;
GRANT SELECT ON shardman.row_log_applied TO PUBLIC;

REVOKE ALL ON shardman.node, shardman.node_epoch, shardman.log_position, shardman.ddl_done, shardman.ddl_failure, shardman.ddl_state, shardman.sharded_table, shardman.placement, shardman.replicated_table, shardman.managed_sequence FROM PUBLIC;
GRANT SELECT ON shardman.node, shardman.node_epoch, shardman.log_position, shardman.ddl_done, shardman.ddl_failure, shardman.ddl_state, shardman.sharded_table, shardman.placement, shardman.replicated_table, shardman.managed_sequence TO PUBLIC;
GRANT USAGE ON SCHEMA shardman, shardman_data, shardman_remote TO PUBLIC;

-- In the transaction of the coordinator and, written by PREPARE, in that of
-- each participant. A participant that is asked by others and has neither the
-- row nor a prepared part promises with a row of the same key that it never
-- will have one.
CREATE TABLE shardman.commit_decision (
    coordinator  integer,
    life         bigint,
    xid          bigint,
    participants integer[] NOT NULL,
    promised_by  xid8,
    written_at   timestamptz NOT NULL,
    PRIMARY KEY (coordinator, life, xid)
);
COMMENT ON TABLE shardman.commit_decision IS 'distributed transactions that are committed as far as this node is concerned, kept until no participant is prepared any more';
COMMENT ON COLUMN shardman.commit_decision.life IS 'of the coordinator: from one start of its shared memory to the next';
COMMENT ON COLUMN shardman.commit_decision.xid IS 'of the coordinator';
COMMENT ON COLUMN shardman.commit_decision.promised_by IS 'if not null, this node''s part is not committed and never will be: the transaction that promised this';

CREATE TABLE shardman.in_doubt_note (
    gid   text PRIMARY KEY,
    known text NOT NULL
);
COMMENT ON TABLE shardman.in_doubt_note IS 'what the recovery worker found out of transactions that it cannot finish';

REVOKE ALL ON shardman.commit_decision, shardman.in_doubt_note FROM PUBLIC;
GRANT SELECT ON shardman.commit_decision, shardman.in_doubt_note TO PUBLIC;

-- catalog_sql/schema/roles.sql
-- The role that node sessions log in with. It owns nothing, is a member of
-- nothing and may do nothing: a node session acts as the user whose statement
-- it carries. Its password is the cluster's credential, set when the node
-- founds or joins a cluster.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname = 'shardman_node') THEN
        CREATE ROLE shardman_node NOSUPERUSER NOCREATEDB NOCREATEROLE NOREPLICATION NOBYPASSRLS NOINHERIT LOGIN;
    END IF;
END
$$;
-- PREPARE TRANSACTION and its like have another name each time: they would push users' statements out of
-- pg_stat_statements.
ALTER ROLE shardman_node SET pg_stat_statements.track_utility = off;
COMMENT ON ROLE shardman_node IS 'shardman: node sessions log in as this role';

-- Membership marks a role as managed: CREATE ROLE … IN ROLE global.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname = 'global') THEN
        CREATE ROLE global NOSUPERUSER NOCREATEDB NOCREATEROLE NOREPLICATION NOBYPASSRLS NOLOGIN;
    END IF;
END
$$;
COMMENT ON ROLE global IS 'shardman: members of this role are managed, the same on every node';

-- catalog_sql/schema/functions.sql
CREATE FUNCTION shardman.create_cluster(connstr text) RETURNS integer
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'create_cluster_wrapper';
COMMENT ON FUNCTION shardman.create_cluster(text) IS 'makes this server the first node of a new cluster; connstr is how other nodes reach it; returns the node id';

CREATE FUNCTION shardman.add_node(connstr text, rebalance boolean DEFAULT false) RETURNS integer
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'add_node_wrapper';
COMMENT ON FUNCTION shardman.add_node(text, boolean) IS 'brings the server reached by connstr (as a superuser there) into this cluster, waits until it is active and returns its node id; with rebalance, begins to move partitions to it';

CREATE FUNCTION shardman.add_witness(connstr text) RETURNS integer
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'add_witness_wrapper';
COMMENT ON FUNCTION shardman.add_witness(text) IS 'has the server reached by connstr (as a superuser there) vote on the cluster''s metadata and hold no tables, so that one of two nodes can be lost; returns its node id';

CREATE FUNCTION shardman.join_cluster(member_connstr text, own_connstr text) RETURNS integer
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'join_cluster_wrapper';
COMMENT ON FUNCTION shardman.join_cluster(text, text) IS 'brings this server into the cluster of the member reached by member_connstr; returns the node id';

CREATE FUNCTION shardman.set_node_address(node integer, connstr text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'set_node_address_wrapper';
COMMENT ON FUNCTION shardman.set_node_address(integer, text) IS 'tells all nodes where a node is reached from now on';

CREATE FUNCTION shardman.accept_node(node integer) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'accept_node_wrapper';
COMMENT ON FUNCTION shardman.accept_node(integer) IS 'has the server at a node''s address take the node''s place, though its data directory comes from a copy that may lack what was committed last';

CREATE FUNCTION shardman.restore_cluster(connstrs text[] DEFAULT NULL, lost integer[] DEFAULT '{}') RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'restore_cluster_wrapper';
COMMENT ON FUNCTION shardman.restore_cluster(text[], integer[]) IS 'begins a new cluster with the databases of servers that were restored, or that are left when a majority is lost; connstrs is how they are reached, by default as before';

CREATE FUNCTION shardman.survivor() RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'survivor_wrapper';
COMMENT ON FUNCTION shardman.survivor() IS 'internal: what this server knows of its cluster, for shardman.restore_cluster()';

CREATE FUNCTION shardman.join_restored(identity text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'join_restored_wrapper';
COMMENT ON FUNCTION shardman.join_restored(text) IS 'internal: has this server be a member of a restored cluster';

CREATE FUNCTION shardman.change_credential() RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'change_credential_wrapper';
COMMENT ON FUNCTION shardman.change_credential() IS 'draws a new password for the role that nodes log in to each other with, and has all nodes use it';

CREATE FUNCTION shardman.take_credential(secret text, is_asked_for boolean) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'take_credential_wrapper';
COMMENT ON FUNCTION shardman.take_credential(text, boolean) IS 'internal: this node''s part of shardman.change_credential()';

CREATE FUNCTION shardman.keep_secret() RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'keep_secret_wrapper';
COMMENT ON FUNCTION shardman.keep_secret() IS 'internal: keeps what this session says next out of the server''s log and of pg_stat_activity';

CREATE FUNCTION shardman.create_restore_point(name text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'create_restore_point_wrapper';
COMMENT ON FUNCTION shardman.create_restore_point(text) IS 'marks one instant in the WAL of all nodes, to which they can be recovered together';

CREATE FUNCTION shardman.write_restore_point(name text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'write_restore_point_wrapper';
COMMENT ON FUNCTION shardman.write_restore_point(text) IS 'internal: this node''s part of shardman.create_restore_point()';

CREATE FUNCTION shardman.version_info() RETURNS TABLE (library text, catalog text, cluster text)
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'version_info_wrapper';
COMMENT ON FUNCTION shardman.version_info() IS 'the versions of shardman: of this server''s library, of its objects in this database, and the lowest of all members, whose features the cluster can use';

CREATE FUNCTION shardman.my_id() RETURNS integer
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'my_id_wrapper';
COMMENT ON FUNCTION shardman.my_id() IS 'this node''s id; null outside a cluster';

CREATE FUNCTION shardman.local_raft_status(
    OUT node_id integer, OUT state text, OUT term bigint, OUT leader integer,
    OUT last_log_index bigint, OUT applied_index bigint, OUT voters integer[], OUT learners integer[],
    OUT reason text, OUT queues jsonb)
    RETURNS record
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT (s->>'node_id')::integer, s->>'state', (s->>'term')::bigint, (s->>'leader')::integer,
               (s->>'last_log_index')::bigint, (s->>'applied_index')::bigint,
               ARRAY(SELECT v::integer FROM jsonb_array_elements_text(s->'voters') AS v),
               ARRAY(SELECT v::integer FROM jsonb_array_elements_text(s->'learners') AS v),
               s->>'reason',
               (SELECT jsonb_object_agg(queue, p.applied_index) FROM shardman.log_position AS p)
        FROM (SELECT shardman.raft_status_json()::jsonb) AS t(s)
    $$;
COMMENT ON FUNCTION shardman.local_raft_status() IS 'what this node''s worker says of the metadata log';

CREATE FUNCTION shardman.transfer_leadership(node integer DEFAULT NULL) RETURNS integer
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'transfer_leadership_wrapper';
COMMENT ON FUNCTION shardman.transfer_leadership(integer) IS 'makes that voter of the metadata log its leader, by default the next one that is up; returns who leads now';

CREATE FUNCTION shardman.raft_status_json() RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'raft_status_json_wrapper';
COMMENT ON FUNCTION shardman.raft_status_json() IS 'what this node''s worker says of the metadata log, as a JSON object, with the position of each node on the leader';

CREATE FUNCTION shardman.leader_status_json() RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'leader_status_json_wrapper';
COMMENT ON FUNCTION shardman.leader_status_json() IS 'what the leader of the metadata log says of it, as a JSON object; null if this node reaches none';

CREATE FUNCTION shardman.recover_xacts() RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'recover_xacts_wrapper';
COMMENT ON FUNCTION shardman.recover_xacts() IS 'finishes what a crash left prepared, as the recovery worker does every two seconds: on other nodes what this node coordinated, here what nobody else can finish; returns how many parts';

CREATE FUNCTION shardman.resolve_in_doubt(gid text, decision text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'resolve_in_doubt_wrapper';
COMMENT ON FUNCTION shardman.resolve_in_doubt(text, text) IS 'finishes a transaction that is prepared on this node and whose coordinator is lost, by ''commit'' or ''abort''; refused if a node knows better; the other participants follow';

CREATE FUNCTION shardman.broadcast_all_sql(statement text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'broadcast_all_sql_wrapper';
COMMENT ON FUNCTION shardman.broadcast_all_sql(text) IS 'runs a statement on every node, as the user who asks and in the user''s transaction';

CREATE FUNCTION shardman.broadcast_sql(statement text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'broadcast_sql_wrapper';
COMMENT ON FUNCTION shardman.broadcast_sql(text) IS 'runs a statement on every node but this one, as the user who asks and in the user''s transaction';

CREATE FUNCTION shardman.broadcast_query(statement text, include_rgid boolean DEFAULT false) RETURNS SETOF record
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'broadcast_query_wrapper';
COMMENT ON FUNCTION shardman.broadcast_query(text, boolean) IS 'runs a query on every node and returns all rows, by include_rgid with the node''s id first';

CREATE FUNCTION shardman.query_rows(statement text) RETURNS SETOF text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'query_rows_wrapper';
COMMENT ON FUNCTION shardman.query_rows(text) IS 'internal: runs a statement as the user who asks and returns its rows as JSON arrays of texts';

CREATE FUNCTION shardman.node_query(node text, statement text) RETURNS SETOF record
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'node_query_wrapper';
COMMENT ON FUNCTION shardman.node_query(text, text) IS 'runs a statement on one node, given by its name or number, and returns its rows';

CREATE FUNCTION shardman.query_columns(node text, statement text) RETURNS TABLE (name text, type text)
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'query_columns_wrapper';
COMMENT ON FUNCTION shardman.query_columns(text, text) IS 'internal: the columns that a statement returns on a node';

CREATE FUNCTION shardman.global_analyze() RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'global_analyze_wrapper';
COMMENT ON FUNCTION shardman.global_analyze() IS 'ANALYZE of all sharded tables of the user who asks, on every node: its own partitions, and samples of the others';

-- Between nodes.
CREATE FUNCTION shardman.raft_rpc(frame bytea) RETURNS bytea
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'raft_rpc_wrapper';
COMMENT ON FUNCTION shardman.raft_rpc(bytea) IS 'internal: hands a Raft message of another node to this node''s worker';

CREATE FUNCTION shardman.check_member(cluster_id text, node_id integer, system_identifier bigint) RETURNS integer
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'check_member_wrapper';
COMMENT ON FUNCTION shardman.check_member(text, integer, bigint) IS 'internal: raises unless this server is that node of that cluster';

CREATE FUNCTION shardman.transaction_outcome(gid text) RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'transaction_outcome_wrapper';
COMMENT ON FUNCTION shardman.transaction_outcome(text) IS 'internal: what this node knows of a distributed transaction: committed, aborted (then it promises that this will not change), prepared or unknown';

CREATE FUNCTION shardman.claim_schema_change(token bigint, log_position bigint) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'claim_schema_change_wrapper';
COMMENT ON FUNCTION shardman.claim_schema_change(bigint, bigint) IS 'internal: notes that the running transaction does a schema change of the metadata log; false if it is done';

CREATE FUNCTION shardman.schema_log() RETURNS jsonb
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'schema_log_wrapper';
COMMENT ON FUNCTION shardman.schema_log() IS 'how schema changes stand in the metadata log as this node knows it: who holds the right to make one, the last one, how far each member is';

CREATE FUNCTION shardman.describe_server() RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'describe_server_wrapper';
COMMENT ON FUNCTION shardman.describe_server() IS 'internal: what a member checks before it admits this server, as JSON';

CREATE FUNCTION shardman.adopt(identity text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'adopt_wrapper';
COMMENT ON FUNCTION shardman.adopt(text) IS 'internal: a member gives this server its identity in the cluster';

CREATE FUNCTION shardman.current_command() RETURNS integer
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'current_command_wrapper';
COMMENT ON FUNCTION shardman.current_command() IS 'internal: the number of this command in its transaction, with which another node''s INSERT begins';

CREATE FUNCTION shardman.is_first_change(xmin xid, cmin cid, beginning integer) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'is_first_change_wrapper';
COMMENT ON FUNCTION shardman.is_first_change(xid, cid, integer) IS 'internal: raises if a row that ON CONFLICT DO UPDATE is about to change comes from the same statement of another node';

CREATE FUNCTION shardman.note_conflict(existing tid, proposed record) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'note_conflict_wrapper';
COMMENT ON FUNCTION shardman.note_conflict(tid, record) IS 'internal: notes the row in the way of another node''s INSERT with ON CONFLICT DO UPDATE, and is false';

CREATE FUNCTION shardman.take_conflict() RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'take_conflict_wrapper';
COMMENT ON FUNCTION shardman.take_conflict() IS 'internal: the ctid that shardman.note_conflict has noted, once';

CREATE FUNCTION shardman.proposed_row(a_row anyelement) RETURNS anyelement
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'proposed_row_wrapper';
COMMENT ON FUNCTION shardman.proposed_row(anyelement) IS 'internal: the row that shardman.note_conflict has kept from being inserted; the argument is any row of the table';

CREATE FUNCTION shardman.before_update(existing anyelement, proposed anyelement, assigned text[]) RETURNS anyelement
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'before_update_wrapper';
COMMENT ON FUNCTION shardman.before_update(anyelement, anyelement, text[]) IS 'internal: runs the BEFORE UPDATE triggers of a row that another node takes away';

CREATE FUNCTION shardman.row_is_allowed(holds boolean, relation text, policy text, is_old boolean) RETURNS boolean
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'row_is_allowed_wrapper';
COMMENT ON FUNCTION shardman.row_is_allowed(boolean, text, text, boolean) IS 'internal: raises if a policy does not allow a row that another node''s MERGE changes or makes';

CREATE FUNCTION shardman.partial_state("any") RETURNS bytea
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'partial_state_wrapper';
COMMENT ON FUNCTION shardman.partial_state("any") IS 'internal: around an aggregate of a statement from another node, asks for its transition state';

CREATE FUNCTION shardman.begin_exchange(colocation_group bigint) RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'begin_exchange_wrapper';
COMMENT ON FUNCTION shardman.begin_exchange(bigint) IS 'internal: names an exchange of rows between nodes, and says which rows go where';

CREATE FUNCTION shardman.scatter_row(state internal, exchange text, relation integer, key text, VARIADIC columns "any") RETURNS internal
    LANGUAGE c VOLATILE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'scatter_wrapper';
COMMENT ON FUNCTION shardman.scatter_row(internal, text, integer, text, "any") IS 'internal: transition function of shardman.scatter()';

CREATE FUNCTION shardman.scattered(state internal) RETURNS text
    LANGUAGE c VOLATILE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'scattered_wrapper';
COMMENT ON FUNCTION shardman.scattered(internal) IS 'internal: final function of shardman.scatter()';

CREATE AGGREGATE shardman.scatter(exchange text, relation integer, key text, VARIADIC columns "any") (
    SFUNC = shardman.scatter_row, STYPE = internal, FINALFUNC = shardman.scattered, FINALFUNC_MODIFY = READ_WRITE, PARALLEL = RESTRICTED
);
COMMENT ON AGGREGATE shardman.scatter(text, integer, text, "any") IS 'internal: keeps rows in parts, one for each node, until the nodes fetch them';

CREATE FUNCTION shardman.exchanged(exchange text, relation integer, kept text, estimate text) RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'exchanged_wrapper';
COMMENT ON FUNCTION shardman.exchanged(text, integer, text, text) IS 'internal: the rows that all nodes keep for this one';

CREATE FUNCTION shardman.kept_rows(exchange text, relation integer, node integer, tablespaces bigint[]) RETURNS SETOF bytea
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'kept_rows_wrapper';
COMMENT ON FUNCTION shardman.kept_rows(text, integer, integer, bigint[]) IS 'internal: the rows that this server keeps for a node';

CREATE FUNCTION shardman.end_exchange(exchange text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'end_exchange_wrapper';
COMMENT ON FUNCTION shardman.end_exchange(text) IS 'internal: deletes what this session keeps for other nodes';

REVOKE ALL ON FUNCTION
    shardman.recover_xacts(), shardman.resolve_in_doubt(text, text), shardman.transaction_outcome(text),
    shardman.create_cluster(text), shardman.add_node(text, boolean), shardman.add_witness(text), shardman.join_cluster(text, text),
    shardman.transfer_leadership(integer), shardman.set_node_address(integer, text), shardman.accept_node(integer),
    shardman.restore_cluster(text[], integer[]), shardman.survivor(), shardman.join_restored(text),
    shardman.change_credential(), shardman.take_credential(text, boolean), shardman.keep_secret(),
    shardman.create_restore_point(text), shardman.write_restore_point(text),
    shardman.raft_rpc(bytea), shardman.check_member(text, integer, bigint), shardman.describe_server(),
    shardman.claim_schema_change(bigint, bigint), shardman.schema_log(),
    shardman.adopt(text), shardman.kept_rows(text, integer, integer, bigint[])
    FROM PUBLIC;
GRANT EXECUTE ON FUNCTION shardman.kept_rows(text, integer, integer, bigint[]), shardman.claim_schema_change(bigint, bigint), shardman.transaction_outcome(text), shardman.raft_rpc(bytea), shardman.check_member(text, integer, bigint), shardman.survivor(), shardman.join_restored(text), shardman.write_restore_point(text),
    shardman.take_credential(text, boolean), shardman.keep_secret(), shardman.describe_server(), shardman.adopt(text) TO shardman_node;

-- catalog_sql/schema/describe.sql
-- Those in PL/pgSQL are planned once in a session, which takes longer than to run them.

CREATE FUNCTION shardman.describe_index(index oid) RETURNS text
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE
    SET plan_cache_mode = force_generic_plan SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
    AS $$
    #variable_conflict use_column
    BEGIN RETURN (
        -- "ON ONLY" is how a partitioned index is printed; made again it must reach the leaves.
        SELECT CASE WHEN c.relkind = 'I'
                    THEN overlay(pg_get_indexdef(index) PLACING ' ON ' FROM
                                 length('CREATE ' || CASE WHEN i.indisunique THEN 'UNIQUE ' ELSE '' END
                                        || 'INDEX ' || quote_ident(c.relname)) + 1 FOR length(' ON ONLY '))
                    ELSE pg_get_indexdef(index) END
        FROM pg_class AS c JOIN pg_index AS i ON i.indexrelid = c.oid
        WHERE c.oid = index);
    END $$;
COMMENT ON FUNCTION shardman.describe_index(oid) IS 'internal: CREATE INDEX with every name qualified, to make it again on another node';
REVOKE ALL ON FUNCTION shardman.describe_index(oid) FROM PUBLIC;

CREATE FUNCTION shardman.describe_leaf_foreign_key(foreign_key oid, leaf oid, referenced_leaf oid) RETURNS text
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        -- The parent's definition with the leaf in place of the referenced parent.
        SELECT format('ALTER TABLE %s ADD CONSTRAINT %I %s', leaf::regclass, k.conname,
                      overlay(pg_get_constraintdef(k.oid) PLACING referenced_leaf::regclass::text
                              FROM length(format('FOREIGN KEY (%s) REFERENCES ', n.columns)) + 1
                              FOR length(k.confrelid::regclass::text)))
        FROM pg_constraint AS k
             CROSS JOIN LATERAL (
                 -- From 18 on the last may be a period.
                 SELECT string_agg(CASE WHEN e.n = cardinality(k.conkey) AND (to_jsonb(k) ->> 'conperiod')::boolean THEN 'PERIOD ' ELSE '' END
                                   || quote_ident(a.attname), ', ' ORDER BY e.n) AS columns
                 FROM unnest(k.conkey) WITH ORDINALITY AS e(attnum, n)
                      JOIN pg_attribute AS a ON a.attrelid = k.conrelid AND a.attnum = e.attnum) AS n
        WHERE k.oid = foreign_key
    $$;
COMMENT ON FUNCTION shardman.describe_leaf_foreign_key(oid, oid, oid) IS 'internal: the statement that has a leaf reference the leaf of the same partition';
REVOKE ALL ON FUNCTION shardman.describe_leaf_foreign_key(oid, oid, oid) FROM PUBLIC;

CREATE FUNCTION shardman.describe_attachments(rel oid) RETURNS jsonb
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE
    SET plan_cache_mode = force_generic_plan SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
    AS $$
    #variable_conflict use_column
    BEGIN RETURN (
        WITH commented(kind, name, classoid, objoid, objsubid) AS (
            SELECT CASE relkind WHEN 'f' THEN 'FOREIGN TABLE' ELSE 'TABLE' END, '', 'pg_class'::regclass, oid, 0
            FROM pg_class WHERE oid = rel
            UNION ALL
            SELECT 'COLUMN', '.' || quote_ident(attname), 'pg_class'::regclass, rel, attnum
            FROM pg_attribute WHERE attrelid = rel AND attnum > 0 AND NOT attisdropped
            UNION ALL
            SELECT 'INDEX', indexrelid::regclass::text, 'pg_class'::regclass, indexrelid, 0
            FROM pg_index WHERE indrelid = rel
            UNION ALL
            SELECT 'CONSTRAINT', quote_ident(conname) || ' ON ', 'pg_constraint'::regclass, oid, 0
            -- A foreign key's comment is part of its definition.
            FROM pg_constraint WHERE conrelid = rel AND contype <> 'f'
            UNION ALL
            SELECT 'TRIGGER', quote_ident(tgname) || ' ON ', 'pg_trigger'::regclass, oid, 0
            FROM pg_trigger WHERE tgrelid = rel AND NOT tgisinternal
            UNION ALL
            SELECT 'POLICY', quote_ident(polname) || ' ON ', 'pg_policy'::regclass, oid, 0
            FROM pg_policy WHERE polrelid = rel
            UNION ALL
            SELECT 'STATISTICS', quote_ident(n.nspname) || '.' || quote_ident(x.stxname), 'pg_statistic_ext'::regclass, x.oid, 0
            FROM pg_statistic_ext AS x JOIN pg_namespace AS n ON n.oid = x.stxnamespace WHERE x.stxrelid = rel),
        granted(columns, acl) AS (
            SELECT '', relacl FROM pg_class WHERE oid = rel
            UNION ALL
            SELECT ' (' || quote_ident(attname) || ')', attacl
            FROM pg_attribute WHERE attrelid = rel AND attnum > 0 AND NOT attisdropped),
        statements(step, name, sql) AS (
            SELECT 1, x.stxname::text, pg_get_statisticsobjdef(x.oid)
            FROM pg_statistic_ext AS x WHERE x.stxrelid = rel
            UNION ALL
            SELECT 2, tgname, pg_get_triggerdef(oid)
            FROM pg_trigger WHERE tgrelid = rel AND NOT tgisinternal AND tgparentid = 0
            UNION ALL
            SELECT 3, tgname, format('ALTER TABLE %s %s TRIGGER %I', rel::regclass, CASE tgenabled
                       WHEN 'D' THEN 'DISABLE' WHEN 'R' THEN 'ENABLE REPLICA' ELSE 'ENABLE ALWAYS' END, tgname)
            FROM pg_trigger WHERE tgrelid = rel AND NOT tgisinternal AND tgenabled <> 'O'
            UNION ALL
            SELECT 4, polname, format('CREATE POLICY %I ON %s AS %s FOR %s TO %s', polname, rel::regclass,
                       CASE WHEN polpermissive THEN 'PERMISSIVE' ELSE 'RESTRICTIVE' END,
                       CASE polcmd WHEN 'r' THEN 'SELECT' WHEN 'a' THEN 'INSERT' WHEN 'w' THEN 'UPDATE'
                                   WHEN 'd' THEN 'DELETE' ELSE 'ALL' END,
                       (SELECT string_agg(CASE r WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(r)) END, ', ' ORDER BY pg_get_userbyid(r))
                        FROM unnest(polroles) AS r))
                   || coalesce(' USING (' || pg_get_expr(polqual, polrelid) || ')', '')
                   || coalesce(' WITH CHECK (' || pg_get_expr(polwithcheck, polrelid) || ')', '')
            FROM pg_policy WHERE polrelid = rel
            UNION ALL
            SELECT 5, '1', format('ALTER TABLE %s ENABLE ROW LEVEL SECURITY', rel::regclass)
            FROM pg_class WHERE oid = rel AND relrowsecurity
            UNION ALL
            SELECT 5, '2', format('ALTER TABLE %s FORCE ROW LEVEL SECURITY', rel::regclass)
            FROM pg_class WHERE oid = rel AND relforcerowsecurity
            UNION ALL
            -- What the owner has by default goes first, since it may have been given away.
            SELECT 6, '', format('REVOKE ALL ON %s FROM %I', rel::regclass, pg_get_userbyid(relowner))
            FROM pg_class WHERE oid = rel AND relacl IS NOT NULL
            UNION ALL
            SELECT 7, g.columns, format('GRANT %s ON %s TO %s', string_agg(a.privilege_type || g.columns, ', ' ORDER BY a.privilege_type),
                       rel::regclass, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(a.grantee)) END)
                   || CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END
            FROM granted AS g, aclexplode(g.acl) AS a
            GROUP BY g.columns, a.grantee, a.is_grantable
            UNION ALL
            SELECT 8, kind || name, format('COMMENT ON %s %s IS %L', kind, CASE
                       WHEN kind IN ('INDEX', 'STATISTICS') THEN name
                       WHEN kind IN ('TABLE', 'FOREIGN TABLE', 'COLUMN') THEN rel::regclass || name
                       ELSE name || rel::regclass END, d.description)
            FROM commented JOIN pg_description AS d USING (classoid, objoid, objsubid))
        SELECT coalesce(jsonb_agg(sql ORDER BY step, name, sql), '[]') FROM statements);
    END $$;
COMMENT ON FUNCTION shardman.describe_attachments(oid) IS 'internal: statements that give a copy of a table its statistics objects, triggers, policies, grants and comments';
REVOKE ALL ON FUNCTION shardman.describe_attachments(oid) FROM PUBLIC;

CREATE FUNCTION shardman.describe_sequence(sequence oid) RETURNS jsonb
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE SET plan_cache_mode = force_generic_plan SET search_path = pg_catalog, pg_temp
    AS $$
    #variable_conflict use_column
    BEGIN RETURN (
        SELECT jsonb_build_object(
            'schema', n.nspname,
            'name', c.relname,
            -- PostgreSQL gives an identity column that comes from LIKE a sequence of bigint.
            'type_name', format_type(CASE WHEN a.attidentity <> '' THEN a.atttypid ELSE s.seqtypid END, NULL),
            'start', s.seqstart,
            'increment', s.seqincrement,
            'min', s.seqmin,
            'max', s.seqmax,
            'cycle', s.seqcycle,
            'sequence_id', m.sequence_id,
            'first', m.first_value,
            'block_size', m.block_size,
            'column', a.attname,
            'table', o.oid::regclass::text,
            'identity', CASE a.attidentity WHEN 'a' THEN 'ALWAYS' WHEN 'd' THEN 'BY DEFAULT' END,
            'attachments', (
                SELECT coalesce(jsonb_agg(t.sql ORDER BY t.step, t.sql), '[]')
                FROM (
                    SELECT 1 AS step, format('REVOKE ALL ON SEQUENCE %s FROM %I', sequence::regclass, pg_get_userbyid(c.relowner)) AS sql
                    WHERE c.relacl IS NOT NULL
                    UNION ALL
                    SELECT 2, format('GRANT %s ON SEQUENCE %s TO %s', string_agg(g.privilege_type, ', ' ORDER BY g.privilege_type), sequence::regclass,
                                     CASE g.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(g.grantee)) END)
                              || CASE WHEN g.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END
                    FROM aclexplode(c.relacl) AS g GROUP BY g.grantee, g.is_grantable
                    UNION ALL
                    SELECT 3, format('COMMENT ON SEQUENCE %s IS %L', sequence::regclass, p.description)
                    FROM pg_description AS p
                    WHERE p.classoid = 'pg_class'::regclass AND p.objoid = sequence AND p.objsubid = 0) AS t))
        FROM pg_class AS c
             JOIN pg_namespace AS n ON n.oid = c.relnamespace
             JOIN pg_sequence AS s ON s.seqrelid = c.oid
             LEFT JOIN shardman.managed_sequence AS m ON m.rel = c.oid
             LEFT JOIN pg_depend AS d ON d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.objsubid = 0
                  AND d.refclassid = 'pg_class'::regclass AND d.refobjsubid > 0 AND d.deptype IN ('a', 'i')
             LEFT JOIN pg_class AS o ON o.oid = d.refobjid
             LEFT JOIN pg_attribute AS a ON a.attrelid = d.refobjid AND a.attnum = d.refobjsubid
        WHERE c.oid = sequence);
    END $$;
COMMENT ON FUNCTION shardman.describe_sequence(oid) IS 'internal: a sequence''s definition, to make it again on another node';
REVOKE ALL ON FUNCTION shardman.describe_sequence(oid) FROM PUBLIC;

CREATE FUNCTION shardman.owned_sequences(rel oid) RETURNS SETOF oid
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE SET plan_cache_mode = force_generic_plan SET search_path = pg_catalog, pg_temp
    AS $$
    #variable_conflict use_column
    BEGIN RETURN QUERY
        SELECT d.objid
        FROM pg_depend AS d JOIN pg_class AS s ON s.oid = d.objid
        WHERE d.refclassid = 'pg_class'::regclass AND d.refobjid = rel AND d.refobjsubid > 0
          AND d.classid = 'pg_class'::regclass AND d.deptype IN ('a', 'i') AND s.relkind = 'S'
        ORDER BY d.refobjsubid, s.relname;
    END $$;
COMMENT ON FUNCTION shardman.owned_sequences(oid) IS 'internal: the sequences that belong to columns of a table';
REVOKE ALL ON FUNCTION shardman.owned_sequences(oid) FROM PUBLIC;

CREATE FUNCTION shardman.describe_table(rel oid) RETURNS jsonb
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE
    -- With nothing else on the path every printed name comes out qualified; constants are printed so
    -- that every session reads them alike.
    SET plan_cache_mode = force_generic_plan SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
    AS $$
    #variable_conflict use_column
    BEGIN RETURN (
        SELECT jsonb_build_object(
            'schema', n.nspname,
            'name', c.relname,
            -- The name of partition 0's leaf, which a renamed table keeps.
            'leaf', (SELECT lc.relname FROM pg_inherits AS li JOIN pg_class AS lc ON lc.oid = li.inhrelid
                     WHERE li.inhparent = c.oid AND lc.relname LIKE '%\_0' LIMIT 1),
            'partition_key', (SELECT pg_get_partkeydef(c.oid) FROM pg_partitioned_table AS p
                              WHERE p.partrelid = c.oid
                                AND (p.partexprs IS NOT NULL OR c.oid IN (SELECT r.rel FROM shardman.replicated_table AS r))),
            'attaching', (SELECT format('ALTER TABLE %s ATTACH PARTITION %s %s', i.inhparent::regclass, c.oid::regclass,
                                        pg_get_expr(c.relpartbound, c.oid))
                          FROM pg_inherits AS i WHERE i.inhrelid = c.oid AND c.relispartition),
            'columns', (
                SELECT jsonb_agg(jsonb_build_object(
                           'name', a.attname,
                           'type_name', format_type(a.atttypid, a.atttypmod),
                           'collation', CASE WHEN a.attcollation <> t.typcollation AND a.attcollation <> 0 THEN
                               (SELECT quote_ident(cn.nspname) || '.' || quote_ident(co.collname)
                                FROM pg_collation AS co JOIN pg_namespace AS cn ON cn.oid = co.collnamespace
                                WHERE co.oid = a.attcollation) END,
                           'not_null', a.attnotnull,
                           'default', CASE WHEN a.attgenerated = '' THEN pg_get_expr(d.adbin, d.adrelid) END,
                           'generated', CASE WHEN a.attgenerated <> '' THEN pg_get_expr(d.adbin, d.adrelid) END,
                           'is_virtual', a.attgenerated = 'v')
                       ORDER BY a.attnum)
                FROM pg_attribute AS a
                     JOIN pg_type AS t ON t.oid = a.atttypid
                     LEFT JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
                WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped),
            'constraints', coalesce((
                SELECT jsonb_agg(jsonb_build_object('name', k.conname, 'definition', pg_get_constraintdef(k.oid))
                                 ORDER BY k.contype, k.conname)
                FROM pg_constraint AS k
                -- From 18 on NOT NULL has a name, too.
                WHERE k.conrelid = c.oid AND k.contype IN ('c', 'n', 'p', 'u', 'x')), '[]'),
            'indexes', coalesce((
                SELECT jsonb_agg(shardman.describe_index(i.indexrelid) ORDER BY ic.relname)
                FROM pg_index AS i JOIN pg_class AS ic ON ic.oid = i.indexrelid
                WHERE i.indrelid = c.oid
                  AND NOT EXISTS (SELECT FROM pg_constraint AS k WHERE k.conindid = i.indexrelid AND k.conrelid = c.oid AND k.contype <> 'f')),
                '[]'),
            'sequences', coalesce((
                SELECT jsonb_agg(shardman.describe_sequence(q.rel) ORDER BY q.n) FROM shardman.owned_sequences(c.oid) WITH ORDINALITY AS q(rel, n)), '[]'),
            -- Columns whose default draws from a sequence of one node alone.
            'local_sequence_columns', coalesce((
                SELECT jsonb_agg(DISTINCT a.attname)
                FROM pg_attribute AS a
                     JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
                     JOIN pg_depend AS p ON p.classid = 'pg_attrdef'::regclass AND p.objid = d.oid
                          AND p.refclassid = 'pg_class'::regclass
                     JOIN pg_class AS s ON s.oid = p.refobjid AND s.relkind = 'S'
                WHERE a.attrelid = c.oid
                  AND s.oid NOT IN (SELECT shardman.owned_sequences(c.oid))
                  AND s.oid NOT IN (SELECT m.rel FROM shardman.managed_sequence AS m)), '[]'),
            'foreign_keys', coalesce((
                SELECT jsonb_agg(jsonb_build_object('name', k.conname, 'definition', pg_get_constraintdef(k.oid),
                                                    'references', r.table_id,
                                                    'comment', obj_description(k.oid, 'pg_constraint')) ORDER BY k.conname)
                FROM pg_constraint AS k
                     JOIN (SELECT table_id, rel FROM shardman.sharded_table
                           UNION ALL SELECT table_id, rel FROM shardman.replicated_table) AS r ON r.rel = k.confrelid
                WHERE k.conrelid = c.oid AND k.contype = 'f' AND k.conparentid = 0), '[]'),
            'column_settings', (
                SELECT coalesce(jsonb_agg(format('ALTER TABLE %s ALTER COLUMN %I SET %s', c.oid::regclass, a.attname, s.clause)
                                          ORDER BY a.attnum, s.clause), '[]')
                FROM pg_attribute AS a
                     JOIN pg_type AS t ON t.oid = a.atttypid,
                     LATERAL (VALUES
                         (CASE WHEN a.attstattarget >= 0 THEN 'STATISTICS ' || a.attstattarget END),
                         (CASE WHEN a.attstorage <> t.typstorage THEN 'STORAGE ' || CASE a.attstorage
                             WHEN 'p' THEN 'PLAIN' WHEN 'e' THEN 'EXTERNAL' WHEN 'm' THEN 'MAIN' ELSE 'EXTENDED' END END),
                         ('COMPRESSION ' || CASE a.attcompression WHEN 'p' THEN 'pglz' WHEN 'l' THEN 'lz4' END),
                         -- Newer minor releases keep a version of their own among the options.
                         ((SELECT '(' || string_agg(o, ', ') || ')' FROM unnest(a.attoptions) AS o
                           WHERE o NOT LIKE 'pg\_attver=%'))) AS s(clause)
                WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND s.clause IS NOT NULL)
                || CASE WHEN c.reloftype = 0 THEN '[]'
                        ELSE jsonb_build_array(format('ALTER TABLE %s OF %s', c.oid::regclass, c.reloftype::regtype)) END,
            -- Of a replicated table; a partitioned one has none of its own.
            'storage', coalesce((
                SELECT jsonb_agg(o.prefix || quote_ident(split_part(o.option, '=', 1)) || ' = '
                                 || quote_literal(substr(o.option, strpos(o.option, '=') + 1)) ORDER BY o.prefix, o.option)
                FROM (SELECT '', unnest(c.reloptions)
                      UNION ALL
                      SELECT 'toast.', unnest(s.reloptions) FROM pg_class AS s WHERE s.oid = c.reltoastrelid)
                     AS o(prefix, option)), '[]'),
            -- Of a partitioned table: that of its partitions.
            'tablespace', (SELECT spcname FROM pg_tablespace WHERE oid = c.reltablespace AND c.relkind = 'p'),
            'attachments', shardman.describe_attachments(c.oid))
        FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
        WHERE c.oid = rel);
    END $$;
COMMENT ON FUNCTION shardman.describe_table(oid) IS 'internal: a table''s definition with every name qualified, to make it again on another node';
REVOKE ALL ON FUNCTION shardman.describe_table(oid) FROM PUBLIC;

CREATE FUNCTION shardman.schema_objects() RETURNS TABLE (object text, definition text)
    LANGUAGE sql STABLE PARALLEL SAFE
    SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3 SET jit = off
    AS $$
        WITH managed AS MATERIALIZED (
            SELECT c.oid AS rel, format('%I.%I', n.nspname, c.relname) AS name, c.relowner, c.relacl, c.relkind, m.definition, c.reltype
            FROM (SELECT rel, concat_ws(' ', table_id, group_id, distribution_columns, leaf_options) FROM shardman.sharded_table
                  UNION ALL
                  SELECT rel, table_id::text FROM shardman.replicated_table
                  UNION ALL
                  -- Not those that went with a table which is this node's alone now.
                  SELECT q.rel, concat_ws(' ', q.sequence_id, q.first_value, q.block_size)
                  FROM shardman.managed_sequence AS q
                  WHERE NOT EXISTS (
                      SELECT FROM pg_depend AS d
                      WHERE d.classid = 'pg_class'::regclass AND d.objid = q.rel AND d.refclassid = 'pg_class'::regclass AND d.refobjsubid > 0
                            AND d.refobjid NOT IN (SELECT t.rel FROM shardman.sharded_table AS t)
                            AND d.refobjid NOT IN (SELECT t.rel FROM shardman.replicated_table AS t))) AS m(rel, definition)
                 JOIN pg_class AS c ON c.oid = m.rel
                 JOIN pg_namespace AS n ON n.oid = c.relnamespace),
        -- What hangs on tables: catalogue, OID, and what it is called.
        part AS MATERIALIZED (
            SELECT 'pg_constraint'::regclass AS class, k.oid, format('constraint %I of table %s', k.conname, m.name) AS name,
                   pg_get_constraintdef(k.oid) AS definition
            FROM pg_constraint AS k JOIN managed AS m ON m.rel = k.conrelid
            WHERE k.contype <> 't'
            UNION ALL
            SELECT 'pg_class', i.indexrelid, format('index %I of table %s', c.relname, m.name), pg_get_indexdef(i.indexrelid)
            FROM pg_index AS i JOIN managed AS m ON m.rel = i.indrelid JOIN pg_class AS c ON c.oid = i.indexrelid
            UNION ALL
            SELECT 'pg_trigger', t.oid, format('trigger %I of table %s', t.tgname, m.name), concat(t.tgenabled, pg_get_triggerdef(t.oid))
            FROM pg_trigger AS t JOIN managed AS m ON m.rel = t.tgrelid
            WHERE NOT t.tgisinternal
            UNION ALL
            SELECT 'pg_policy', p.oid, format('policy %I of table %s', p.polname, m.name),
                   concat_ws(' ', p.polpermissive, p.polcmd, pg_get_expr(p.polqual, p.polrelid), pg_get_expr(p.polwithcheck, p.polrelid),
                             (SELECT string_agg(CASE r WHEN 0 THEN '' ELSE pg_get_userbyid(r) END, ' ' ORDER BY pg_get_userbyid(r)) FROM unnest(p.polroles) AS r))
            FROM pg_policy AS p JOIN managed AS m ON m.rel = p.polrelid
            UNION ALL
            SELECT 'pg_statistic_ext', s.oid, format('statistics object %I of table %s', s.stxname, m.name), pg_get_statisticsobjdef(s.oid)
            FROM pg_statistic_ext AS s JOIN managed AS m ON m.rel = s.stxrelid
            UNION ALL
            SELECT 'pg_attrdef', d.oid, format('default of column %I of table %s', a.attname, m.name), pg_get_expr(d.adbin, d.adrelid)
            FROM pg_attrdef AS d JOIN managed AS m ON m.rel = d.adrelid JOIN pg_attribute AS a ON a.attrelid = d.adrelid AND a.attnum = d.adnum),
        attribute AS MATERIALIZED (
            SELECT m.name AS table_name, a.*, row_number() OVER (PARTITION BY a.attrelid ORDER BY a.attnum) AS position
            FROM managed AS m JOIN pg_attribute AS a ON a.attrelid = m.rel AND a.attnum > 0 AND NOT a.attisdropped
            WHERE m.relkind <> 'S'),
        used AS MATERIALIZED (
            SELECT DISTINCT d.refclassid, d.refobjid
            FROM part AS p JOIN pg_depend AS d ON d.classid = p.class AND d.objid = p.oid
            WHERE d.refobjid >= 16384
              AND (d.refclassid IN ('pg_proc'::regclass, 'pg_type'::regclass)
                   OR d.refclassid = 'pg_class'::regclass AND (SELECT c.relkind FROM pg_class AS c WHERE c.oid = d.refobjid) = 'v')
            UNION
            SELECT 'pg_type'::regclass, coalesce(nullif(t.typelem, 0), t.oid)
            FROM (SELECT DISTINCT atttypid FROM attribute WHERE atttypid >= 16384) AS a JOIN pg_type AS t ON t.oid = a.atttypid)
        SELECT CASE m.relkind WHEN 'S' THEN 'sequence ' ELSE 'table ' END || m.name,
               concat_ws(' ', m.definition, pg_get_userbyid(m.relowner), c.relrowsecurity, c.relforcerowsecurity,
                         nullif(c.reloftype, 0)::regtype, c.reloptions, s.spcname,
                         -- Not the type: PostgreSQL gives an identity column that comes from LIKE a sequence of bigint.
                         (SELECT concat_ws(' ', q.seqstart, q.seqincrement, q.seqmin, q.seqmax, q.seqcycle)
                          FROM pg_sequence AS q WHERE q.seqrelid = m.rel))
        FROM managed AS m JOIN pg_class AS c ON c.oid = m.rel LEFT JOIN pg_tablespace AS s ON s.oid = c.reltablespace
        UNION ALL
        SELECT name, definition FROM part
        UNION ALL
        SELECT format('column %I of table %s', a.attname, a.table_name),
               concat_ws(' ', a.position, format_type(a.atttypid, a.atttypmod), nullif(a.attcollation, 0)::regcollation, a.attnotnull, a.attidentity,
                         a.attgenerated, a.attstattarget, a.attstorage, a.attcompression,
                         -- Newer minor releases keep a version of their own among the options.
                         (SELECT string_agg(o, ' ') FROM unnest(a.attoptions) AS o WHERE o NOT LIKE 'pg\_attver=%'))
        FROM attribute AS a
        UNION ALL
        SELECT 'rights on ' || g.name, string_agg(concat_ws(' ', x.privilege_type, x.is_grantable, CASE x.grantee WHEN 0 THEN 'PUBLIC' ELSE pg_get_userbyid(x.grantee) END),
                                                  ',' ORDER BY x.privilege_type, pg_get_userbyid(x.grantee))
        FROM (SELECT m.name, m.relacl FROM managed AS m
              UNION ALL
              SELECT format('column %I of table %s', a.attname, a.table_name), a.attacl FROM attribute AS a) AS g(name, acl),
             aclexplode(g.acl) AS x
        GROUP BY g.name
        UNION ALL
        SELECT 'comment on ' || o.name, d.description
        FROM (SELECT 'pg_class'::regclass, m.rel, 0, m.name FROM managed AS m
              UNION ALL
              SELECT 'pg_class', a.attrelid, a.attnum, format('column %I of table %s', a.attname, a.table_name) FROM attribute AS a
              UNION ALL
              SELECT p.class, p.oid, 0, p.name FROM part AS p) AS o(class, id, column_number, name)
             JOIN pg_description AS d ON d.classoid = o.class AND d.objoid = o.id AND d.objsubid = o.column_number
        UNION ALL
        SELECT 'placement of table ' || m.name, p.nodes
        FROM managed AS m
             JOIN shardman.sharded_table AS t ON t.rel = m.rel
             JOIN (SELECT group_id, string_agg(node_id::text, ',' ORDER BY pnum) AS nodes FROM shardman.placement GROUP BY group_id) AS p USING (group_id)
        UNION ALL
        -- Partitions are the same relations everywhere, each a table on one node.
        SELECT 'partitions of table ' || m.name,
               -- Modulus and remainder; a regular expression takes longer than all the rest.
               string_agg(concat_ws(' ', c.relname, pg_get_userbyid(c.relowner),
                                    ':modulus ' || split_part(split_part(c.relpartbound::text, ':modulus ', 2), ' :listdatums', 1)),
                          ';' ORDER BY c.relname)
        FROM managed AS m JOIN pg_inherits AS i ON i.inhparent = m.rel JOIN pg_class AS c ON c.oid = i.inhrelid
        GROUP BY m.name
        UNION ALL
        SELECT 'ranges of table ' || m.name,
               string_agg(concat_ws(' ', s.snum, coalesce(s.lower, 'minvalue'), coalesce(s.upper, 'maxvalue'), s.is_detached), ';' ORDER BY s.snum)
        FROM managed AS m JOIN shardman.sharded_table AS t ON t.rel = m.rel JOIN shardman.subpart AS s ON s.table_id = t.table_id
        GROUP BY m.name
        UNION ALL
        -- What their expressions and columns use, if it belongs to no extension.
        SELECT i.type || ' ' || i.identity,
               CASE u.refclassid
                   WHEN 'pg_proc'::regclass THEN
                       (SELECT concat_ws(' ', p.prosrc, p.probin, p.provolatile, p.proisstrict, p.prosecdef, p.proconfig, pg_get_function_result(p.oid),
                                         pg_get_function_sqlbody(p.oid)) FROM pg_proc AS p WHERE p.oid = u.refobjid)
                   WHEN 'pg_class'::regclass THEN pg_get_viewdef(u.refobjid)
                   ELSE (SELECT concat_ws(' ', t.typtype, t.typnotnull, t.typdefault, nullif(t.typbasetype, 0)::regtype,
                                          (SELECT string_agg(quote_literal(e.enumlabel), ',' ORDER BY e.enumsortorder) FROM pg_enum AS e WHERE e.enumtypid = t.oid),
                                          (SELECT string_agg(pg_get_constraintdef(k.oid), ',' ORDER BY k.conname) FROM pg_constraint AS k WHERE k.contypid = t.oid))
                         FROM pg_type AS t WHERE t.oid = u.refobjid) END
        FROM used AS u CROSS JOIN LATERAL pg_identify_object(u.refclassid, u.refobjid, 0) AS i
        WHERE NOT EXISTS (SELECT FROM pg_depend AS d WHERE d.classid = u.refclassid AND d.objid = u.refobjid AND d.deptype = 'e')
    $$;
COMMENT ON FUNCTION shardman.schema_objects() IS 'everything managed, and what its expressions use, by names and definitions that are the same on all nodes';
REVOKE ALL ON FUNCTION shardman.schema_objects() FROM PUBLIC;

-- What a user-made function, operator or type does, in few letters; for statements that are to run on other nodes, too.
-- NULL if it is not there, or if it may give another result elsewhere though its definition is the same: immutable
-- functions may read tables all the same, or call others that do.
CREATE FUNCTION shardman.definition_digest(kind text, name text) RETURNS text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp SET jit = off
AS $$
    WITH object AS (
        SELECT CASE kind WHEN 'function' THEN to_regprocedure(name)::oid
                       WHEN 'operator' THEN (SELECT o.oprcode::oid FROM pg_operator AS o WHERE o.oid = to_regoperator(name)) END AS function,
               CASE kind WHEN 'type' THEN to_regtype(name)::oid END AS type),
    described(class, id, words) AS (
        SELECT 'pg_proc'::regclass, p.oid, concat_ws(' ', pg_get_functiondef(p.oid), p.proowner::regrole, p.proacl)
        FROM object AS o
             JOIN pg_proc AS p ON p.oid = o.function
             JOIN pg_language AS l ON l.oid = p.prolang
             CROSS JOIN LATERAL regexp_replace(lower(pg_get_functiondef(p.oid)), '(extract|trim|substring|overlay)\s*\([^()]*\)', '', 'g') AS b(body)
             CROSS JOIN LATERAL regexp_split_to_array(b.body, '[^[:alnum:]_$]+') AS w(words)
        WHERE p.prokind = 'f' AND p.provolatile = 'i' AND NOT p.proretset
          AND (l.lanname IN ('internal', 'c')
               OR l.lanname IN ('sql', 'plpgsql') AND NOT w.words && ARRAY['from', 'table', 'perform', 'execute', 'call']
                  AND NOT EXISTS (SELECT FROM pg_proc AS q WHERE q.oid >= 16384 AND q.oid <> p.oid AND lower(q.proname) = ANY (w.words)))
        UNION ALL
        SELECT 'pg_type'::regclass, t.oid,
               concat_ws(' ', t.typtype, t.typowner::regrole, t.typacl, CASE t.typtype
                   WHEN 'e' THEN (SELECT string_agg(quote_literal(e.enumlabel), ' ' ORDER BY e.enumsortorder) FROM pg_enum AS e WHERE e.enumtypid = t.oid)
                   WHEN 'd' THEN concat_ws(' ', format_type(t.typbasetype, t.typtypmod), t.typnotnull, t.typcollation::regcollation,
                                           (SELECT string_agg(pg_get_constraintdef(k.oid), ' ' ORDER BY k.conname) FROM pg_constraint AS k WHERE k.contypid = t.oid))
                   END)
        FROM object AS o JOIN pg_type AS t ON t.oid = o.type
        WHERE t.typtype = 'e'
           OR t.typtype = 'd'
              AND NOT EXISTS (SELECT FROM pg_constraint AS k JOIN pg_depend AS d ON d.classid = 'pg_constraint'::regclass AND d.objid = k.oid
                              WHERE k.contypid = t.oid AND d.refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass))
           OR t.typtype = 'b' AND t.typelem = 0
              AND EXISTS (SELECT FROM pg_depend AS d WHERE d.classid = 'pg_type'::regclass AND d.objid = t.oid AND d.deptype = 'e'))
    SELECT md5(concat_ws(' ', d.words, e.extname, e.extversion))
    FROM described AS d
         LEFT JOIN pg_depend AS p ON p.classid = d.class AND p.objid = d.id AND p.deptype = 'e'
         LEFT JOIN pg_extension AS e ON p.refclassid = 'pg_extension'::regclass AND e.oid = p.refobjid
$$;
COMMENT ON FUNCTION shardman.definition_digest(text, text) IS 'internal: whether an object is the same on all nodes';

CREATE FUNCTION shardman.schema_digest() RETURNS text
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT md5(coalesce(string_agg(concat(object, definition), E'\n' ORDER BY object COLLATE "C", definition COLLATE "C"), '')) FROM shardman.schema_objects() $$;
COMMENT ON FUNCTION shardman.schema_digest() IS 'a digest of everything managed: equal on all nodes whose managed schema is the same';
REVOKE ALL ON FUNCTION shardman.schema_digest() FROM PUBLIC;

CREATE FUNCTION shardman.describe_managed_roles() RETURNS text[]
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO'
    AS $$
        WITH managed AS (
            SELECT r.* FROM pg_authid AS r JOIN pg_auth_members AS m ON m.member = r.oid
            WHERE m.roleid = 'global'::regrole),
        settings(role, name, value) AS (
            SELECT m.rolname, split_part(c, '=', 1), substr(c, strpos(c, '=') + 1)
            FROM managed AS m JOIN pg_db_role_setting AS s ON s.setrole = m.oid AND s.setdatabase = 0,
                 unnest(s.setconfig) AS c),
        statements(step, role, sql) AS (
            -- One of that name may be there from an earlier attempt.
            SELECT 1, rolname, format('DO %L', format(
                       'BEGIN IF NOT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname OPERATOR(pg_catalog.=) %L)
                        THEN CREATE ROLE %I; END IF; END', rolname, rolname))
            FROM managed
            UNION ALL
            SELECT 2, rolname, format('ALTER ROLE %I WITH %s %s %s %s %s %s %s CONNECTION LIMIT %s PASSWORD %L%s', rolname,
                       CASE WHEN rolsuper THEN 'SUPERUSER' ELSE 'NOSUPERUSER' END,
                       CASE WHEN rolinherit THEN 'INHERIT' ELSE 'NOINHERIT' END,
                       CASE WHEN rolcreaterole THEN 'CREATEROLE' ELSE 'NOCREATEROLE' END,
                       CASE WHEN rolcreatedb THEN 'CREATEDB' ELSE 'NOCREATEDB' END,
                       CASE WHEN rolcanlogin THEN 'LOGIN' ELSE 'NOLOGIN' END,
                       CASE WHEN rolreplication THEN 'REPLICATION' ELSE 'NOREPLICATION' END,
                       CASE WHEN rolbypassrls THEN 'BYPASSRLS' ELSE 'NOBYPASSRLS' END,
                       rolconnlimit, rolpassword, CASE WHEN rolvaliduntil IS NULL THEN '' ELSE format(' VALID UNTIL %L', rolvaliduntil) END)
            FROM managed
            UNION ALL
            -- Of other roles those exist on every node that PostgreSQL makes itself.
            SELECT 3, m.rolname, format('GRANT %I TO %I%s', g.rolname, m.rolname,
                       CASE WHEN am.admin_option THEN ' WITH ADMIN OPTION' ELSE '' END)
            FROM managed AS m JOIN pg_auth_members AS am ON am.member = m.oid JOIN pg_roles AS g ON g.oid = am.roleid
            WHERE g.rolname = 'global' OR g.oid < 16384 OR g.oid IN (SELECT oid FROM managed)
            UNION ALL
            -- The values of lists are stored as they are to be written.
            SELECT 4, role, format('ALTER ROLE %I SET %I TO %s', role, name, CASE
                       WHEN name IN ('search_path', 'temp_tablespaces', 'local_preload_libraries', 'session_preload_libraries')
                       THEN value ELSE quote_literal(value) END)
            FROM settings
            UNION ALL
            SELECT 5, rolname, format('COMMENT ON ROLE %I IS %L', rolname, shobj_description(oid, 'pg_authid'))
            FROM managed WHERE shobj_description(oid, 'pg_authid') IS NOT NULL)
        SELECT coalesce(array_agg(sql ORDER BY step, role, sql), '{}') FROM statements
    $$;
COMMENT ON FUNCTION shardman.describe_managed_roles() IS 'internal: statements that make the managed roles on another node';
REVOKE ALL ON FUNCTION shardman.describe_managed_roles() FROM PUBLIC;

-- catalog_sql/schema/wrapper.sql
CREATE FUNCTION shardman.fdw_handler() RETURNS fdw_handler
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'fdw_handler_wrapper';
COMMENT ON FUNCTION shardman.fdw_handler() IS 'callbacks of shardman_fdw';

CREATE FUNCTION shardman.fdw_validator(options text[], catalog oid) RETURNS void
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'fdw_validator_wrapper';
COMMENT ON FUNCTION shardman.fdw_validator(text[], oid) IS 'checks the options of servers, user mappings, foreign tables and columns';

CREATE FOREIGN DATA WRAPPER shardman_fdw HANDLER shardman.fdw_handler VALIDATOR shardman.fdw_validator;
COMMENT ON FOREIGN DATA WRAPPER shardman_fdw IS 'tables on other PostgreSQL servers';

CREATE SERVER shardman FOREIGN DATA WRAPPER shardman_fdw;
COMMENT ON SERVER shardman IS 'the one server of all foreign leaves; a leaf''s node is found in the shard map';
-- Owners of sharded tables need it. The wrapper connects to nothing but nodes for it.
GRANT USAGE ON FOREIGN SERVER shardman TO PUBLIC;

CREATE FUNCTION shardman.wrapper_options(
    OUT option text, OUT command text, OUT takes text, OUT default_value text, OUT effect text)
    RETURNS SETOF record
    LANGUAGE c STRICT IMMUTABLE PARALLEL SAFE AS 'MODULE_PATHNAME', 'wrapper_options_wrapper';
COMMENT ON FUNCTION shardman.wrapper_options() IS 'what may stand in OPTIONS of servers, user mappings, foreign tables and columns of shardman_fdw';

CREATE FUNCTION shardman.connections(
    OUT server_name text, OUT node_id integer, OUT valid boolean, OUT in_transaction boolean)
    RETURNS SETOF record
    LANGUAGE c STRICT VOLATILE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'connections_wrapper';
COMMENT ON FUNCTION shardman.connections() IS 'the sessions with nodes and servers that this session has open; one that is not valid is opened anew when it is needed';

CREATE FUNCTION shardman.disconnect(server_name text) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'disconnect_wrapper';
COMMENT ON FUNCTION shardman.disconnect(text) IS 'closes this session''s sessions with a node or server unless they are in use; returns whether one was closed';

CREATE FUNCTION shardman.disconnect_all() RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'disconnect_all_wrapper';
COMMENT ON FUNCTION shardman.disconnect_all() IS 'closes this session''s sessions with all nodes and servers unless they are in use; returns whether one was closed';

-- catalog_sql/schema/locks.sql
CREATE FUNCTION shardman.serve(node_id integer, pid integer, started bigint) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'serve_wrapper';
COMMENT ON FUNCTION shardman.serve(integer, integer, bigint) IS 'internal: a node''s backend says that this session works for it';

CREATE FUNCTION shardman.backend_places() RETURNS TABLE (
    pid integer, coordinates integer[], node_id integer, coordinator integer, started bigint)
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'backend_places_wrapper';
COMMENT ON FUNCTION shardman.backend_places() IS 'internal: backends in transactions, the nodes (modulo 256) that each has turned to, and for which backend of another node it works';

CREATE FUNCTION shardman.schema_waits() RETURNS TABLE (pid integer, since bigint)
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'schema_waits_wrapper';
COMMENT ON FUNCTION shardman.schema_waits() IS 'internal: backends that wait for the right to change the schema, since when, in microseconds; 0 for the one that has it';

CREATE FUNCTION shardman.end_wait(pid integer, since bigint, detail text) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'end_wait_wrapper';
COMMENT ON FUNCTION shardman.end_wait(integer, bigint, text) IS 'internal: a deadlock''s victim fails where it waits';

CREATE FUNCTION shardman.local_locks() RETURNS jsonb
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
        WITH lock AS MATERIALIZED (SELECT * FROM pg_locks),
             activity AS MATERIALIZED (SELECT * FROM pg_stat_get_activity(NULL)),
             wait AS MATERIALIZED (
                SELECT l.*, coalesce(a.leader_pid, l.pid) AS waiter, pg_blocking_pids(l.pid) AS blockers
                FROM lock AS l LEFT JOIN activity AS a ON a.pid = l.pid
                WHERE NOT l.granted AND l.waitstart IS NOT NULL)
        SELECT jsonb_build_object(
            'node', shardman.my_id(),
            'processes', coalesce((
                SELECT jsonb_agg(jsonb_build_object(
                           'pid', l.pid,
                           'transaction', split_part(l.virtualtransaction, '/', 2)::bigint,
                           -- Of a deadlock the youngest is ended. Nobody waits for statistics.
                           'started', CASE WHEN a.backend_type = 'shardman statistics worker' THEN 9223372036854775807
                                           ELSE coalesce((extract(epoch FROM a.xact_start) * 1000000)::bigint, 0) END,
                           'backend_started', coalesce((extract(epoch FROM a.backend_start) * 1000000)::bigint, 0),
                           'xid', a.backend_xid::text::bigint,
                           'coordinates', coalesce(s.coordinates, '{}'),
                           'schema_since', c.since,
                           'serves', CASE WHEN s.node_id IS NOT NULL THEN jsonb_build_object(
                               'node', s.node_id, 'pid', s.coordinator, 'started', s.started) END))
                FROM lock AS l
                     LEFT JOIN activity AS a ON a.pid = l.pid
                     LEFT JOIN shardman.backend_places() AS s ON s.pid = l.pid
                     LEFT JOIN shardman.schema_waits() AS c ON c.pid = l.pid
                WHERE l.locktype = 'virtualxid' AND l.virtualxid = l.virtualtransaction AND l.pid IS NOT NULL), '[]'),
            'waits', coalesce((
                SELECT jsonb_agg(jsonb_build_object(
                           'pid', w.waiter,
                           'since', (extract(epoch FROM w.waitstart) * 1000000)::bigint,
                           'mode', w.mode,
                           'object', CASE w.locktype
                               WHEN 'relation' THEN format('relation %s of database %s', w.relation, w.database)
                               WHEN 'extend' THEN format('extension of relation %s of database %s', w.relation, w.database)
                               WHEN 'page' THEN format('page %s of relation %s of database %s', w.page, w.relation, w.database)
                               WHEN 'tuple' THEN format('tuple (%s,%s) of relation %s of database %s', w.page, w.tuple, w.relation, w.database)
                               WHEN 'transactionid' THEN format('transaction %s', w.transactionid)
                               WHEN 'virtualxid' THEN format('virtual transaction %s', w.virtualxid)
                               WHEN 'object' THEN format('object %s of class %s of database %s', w.objid, w.classid, w.database)
                               WHEN 'advisory' THEN format('advisory lock [%s,%s,%s,%s]', w.database, w.classid, w.objid, w.objsubid)
                               ELSE w.locktype END,
                           -- A session that waits for a row waits for a transaction, with the row's own lock in hand.
                           'relation', coalesce(w.relation, (
                               SELECT t.relation FROM lock AS t
                               WHERE t.pid = w.pid AND t.locktype = 'tuple' AND t.granted LIMIT 1))::regclass::text,
                           'blockers', array_remove(w.blockers, 0),
                           -- Prepared transactions are in no process; each has its own transaction id locked.
                           'prepared', CASE WHEN 0 = ANY (w.blockers) THEN coalesce((
                               SELECT jsonb_agg(DISTINCT p.gid)
                               FROM lock AS h
                                    JOIN lock AS own ON own.pid IS NULL AND own.locktype = 'transactionid' AND own.granted
                                                    AND own.virtualtransaction = h.virtualtransaction
                                    JOIN pg_prepared_xacts AS p ON p.transaction = own.transactionid
                               WHERE h.pid IS NULL AND h.granted AND h.locktype = w.locktype
                                 AND (h.database, h.relation, h.page, h.tuple, h.virtualxid, h.transactionid,
                                      h.classid, h.objid, h.objsubid)
                                     IS NOT DISTINCT FROM
                                     (w.database, w.relation, w.page, w.tuple, w.virtualxid, w.transactionid,
                                      w.classid, w.objid, w.objsubid)), '[]') ELSE '[]' END))
                FROM wait AS w), '[]'))
    $$;
COMMENT ON FUNCTION shardman.local_locks() IS 'internal: this node''s transactions and lock waits, as the deadlock detectors of all nodes read them';

CREATE FUNCTION shardman.all_lock_waits() RETURNS TABLE (
    waiter text, waiter_node integer, waiter_pid integer,
    blocker text, blocker_node integer, blocker_pid integer,
    node_id integer, pid integer, holder text, mode text, object text, relation text, since timestamptz)
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'all_lock_waits_wrapper';
COMMENT ON FUNCTION shardman.all_lock_waits() IS 'internal: what shardman.lock_graph shows';

CREATE FUNCTION shardman.local_transactions() RETURNS jsonb
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
        WITH backend AS MATERIALIZED (
            SELECT b.pid, b.coordinates, b.node_id, b.coordinator, b.started AS coordinator_started,
                   a.usesysid, a.xact_start, a.state, a.backend_start, a.backend_xid
            FROM shardman.backend_places() AS b JOIN pg_stat_get_activity(NULL) AS a ON a.pid = b.pid)
        SELECT jsonb_build_object(
            'coordinators', coalesce((
                SELECT jsonb_agg(jsonb_build_object(
                           'pid', b.pid, 'backend_started', (extract(epoch FROM b.backend_start) * 1000000)::bigint,
                           'transaction', split_part(l.virtualtransaction, '/', 2), 'usename', pg_get_userbyid(b.usesysid),
                           'started', b.xact_start, 'state', b.state, 'xid', b.backend_xid::text::bigint,
                           'coordinates', b.coordinates))
                FROM backend AS b JOIN pg_locks AS l ON l.pid = b.pid AND l.virtualxid = l.virtualtransaction
                WHERE b.coordinates <> '{}'), '[]'),
            'participants', coalesce((
                SELECT jsonb_agg(jsonb_build_object(
                           'node_id', b.node_id, 'coordinator', b.coordinator, 'coordinator_started', b.coordinator_started))
                FROM backend AS b WHERE b.node_id IS NOT NULL), '[]'),
            'prepared', coalesce((
                SELECT jsonb_agg(gid) FROM pg_prepared_xacts
                WHERE database = current_database() AND starts_with(gid, 'sc_')), '[]'))
    $$;
COMMENT ON FUNCTION shardman.local_transactions() IS 'internal: this node''s part of shardman.dist_transactions';

CREATE FUNCTION shardman.local_transaction_counters() RETURNS jsonb
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'local_transaction_counters_wrapper';
COMMENT ON FUNCTION shardman.local_transaction_counters() IS 'internal: this node''s row of shardman.transaction_counters';

CREATE FUNCTION shardman.on_all_nodes(question text) RETURNS TABLE (node_id integer, answer jsonb)
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'on_all_nodes_wrapper';
COMMENT ON FUNCTION shardman.on_all_nodes(text) IS 'internal: asks every node for its transactions or counters';

REVOKE ALL ON FUNCTION
    shardman.serve(integer, integer, bigint), shardman.backend_places(), shardman.schema_waits(),
    shardman.end_wait(integer, bigint, text), shardman.local_locks(), shardman.local_transactions(),
    shardman.local_transaction_counters()
    FROM PUBLIC;
GRANT EXECUTE ON FUNCTION
    shardman.serve(integer, integer, bigint), shardman.end_wait(integer, bigint, text), shardman.local_locks(),
    shardman.local_transactions(), shardman.local_transaction_counters()
    TO shardman_node;

CREATE VIEW shardman.lock_graph AS SELECT * FROM shardman.all_lock_waits();
COMMENT ON VIEW shardman.lock_graph IS 'who waits for whom, on all nodes: waiter and blocker are transactions, named by node, process and local transaction of their coordinators; node_id, pid and holder say where the lock is and which processes wait for it and hold it';

CREATE VIEW shardman.dist_transactions AS
    WITH answer AS MATERIALIZED (SELECT * FROM shardman.on_all_nodes('transactions'))
    SELECT pg_catalog.format('%s.%s.%s', a.node_id, c.pid, c.transaction) AS transaction,
           a.node_id AS coordinator, c.pid, c.usename, c.started,
           CASE WHEN g.gids IS NOT NULL THEN 'preparing' ELSE c.state END AS state,
           p.participants, g.gids
    FROM answer AS a
         CROSS JOIN LATERAL pg_catalog.jsonb_to_recordset(a.answer->'coordinators') AS c(
             pid integer, backend_started bigint, transaction bigint, usename name, started timestamptz, state text,
             xid bigint, coordinates integer[])
         CROSS JOIN LATERAL (
             SELECT pg_catalog.array_agg(DISTINCT o.node_id ORDER BY o.node_id) AS participants
             FROM answer AS o, pg_catalog.jsonb_to_recordset(o.answer->'participants') AS s(
                 node_id integer, coordinator integer, coordinator_started bigint)
             WHERE (s.node_id, s.coordinator, s.coordinator_started) = (a.node_id, c.pid, c.backend_started)
               AND o.node_id % 256 = ANY (c.coordinates)) AS p
         CROSS JOIN LATERAL (
             SELECT pg_catalog.array_agg(t.gid ORDER BY t.gid) AS gids
             FROM answer AS o, pg_catalog.jsonb_array_elements_text(o.answer->'prepared') AS t(gid)
             WHERE pg_catalog.split_part(t.gid, '_', 2) = a.node_id::text
               AND pg_catalog.split_part(t.gid, '_', 4)::numeric % 4294967296 = c.xid) AS g
    -- A session keeps its place while it is in any transaction; those of other nodes say who is in one now.
    WHERE p.participants IS NOT NULL OR g.gids IS NOT NULL;
COMMENT ON VIEW shardman.dist_transactions IS 'running transactions that use other nodes, of all nodes: coordinator and its process, user, start, state, the nodes that take part, and what is prepared';

CREATE VIEW shardman.transaction_counters AS
    SELECT n.node_id, c.one_phase, c.two_phase, c.aborted, c.recovered, c.deadlocks
    FROM shardman.on_all_nodes('counters') AS n
         CROSS JOIN LATERAL pg_catalog.jsonb_to_record(n.answer) AS c(
             one_phase bigint, two_phase bigint, aborted bigint, recovered bigint, deadlocks bigint);
COMMENT ON VIEW shardman.transaction_counters IS 'how transactions over several nodes have ended, by coordinator, since its server started: in one phase, in two, rolled back; participants that recovery finished; transactions that failed there to end a deadlock between nodes';

GRANT SELECT ON shardman.lock_graph, shardman.dist_transactions, shardman.transaction_counters TO PUBLIC;

-- catalog_sql/schema/views.sql
CREATE VIEW shardman.nodes AS
    SELECT n.id, n.name, n.connstr, n.system_identifier, n.state,
           CASE WHEN n.id = s.leader THEN 'leader'
                WHEN n.id = ANY (s.voters) THEN 'voter'
                WHEN n.id = ANY (s.learners) THEN 'learner'
           END AS raft_role,
           -- As pg_shardman has them.
           n.connstr AS connstring, CASE WHEN n.state <> 'witness' THEN 'active' END AS worker_status,
           coalesce(n.id = s.leader, false) AS lord
    FROM shardman.node AS n, shardman.local_raft_status() AS s;
COMMENT ON VIEW shardman.nodes IS 'members of the cluster; raft_role as this node sees it';

CREATE VIEW shardman.raft_status AS
    SELECT s.*,
           (SELECT jsonb_object_agg(m->>'node', (l.status->>'last_log_index')::bigint - (m->>'index')::bigint)
            FROM jsonb_array_elements(l.status->'matched') AS m) AS lag
    FROM shardman.local_raft_status() AS s, (SELECT shardman.leader_status_json()::jsonb) AS l(status);
COMMENT ON VIEW shardman.raft_status IS 'the metadata log as this node sees it; lag is by how many entries each node is behind the leader';

CREATE VIEW shardman.sharded_tables AS
    SELECT t.rel::regclass AS rel, t.num_parts AS nparts,
           CASE WHEN root.rel <> t.rel THEN root.rel::regclass END AS colocated_with,
           c.relname, n.nspname, t.distribution_columns
    FROM shardman.sharded_table AS t
         JOIN pg_catalog.pg_class AS c ON c.oid = t.rel
         JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace
         LEFT JOIN LATERAL (
             SELECT o.rel FROM shardman.sharded_table AS o
             WHERE o.group_id = t.group_id ORDER BY o.table_id LIMIT 1) AS root ON true;
COMMENT ON VIEW shardman.sharded_tables IS 'sharded tables; colocated_with is the oldest table of the colocation group, null for that table itself';

CREATE VIEW shardman.parts AS
    SELECT t.rel::regclass AS rel, p.pnum, p.node_id,
           l.relname AS part_name, p.node_id AS rgid
    FROM shardman.sharded_table AS t
         JOIN shardman.placement AS p ON p.group_id = t.group_id
         LEFT JOIN LATERAL (
             SELECT c.relname
             FROM pg_catalog.pg_inherits AS i JOIN pg_catalog.pg_class AS c ON c.oid = i.inhrelid
             WHERE i.inhparent = t.rel AND c.relname ~ ('_' || p.pnum || '$')) AS l ON true;
COMMENT ON VIEW shardman.parts IS 'the shard map: which node holds which partition';

CREATE VIEW shardman.part_bounds AS
    SELECT t.rel::regclass AS rel, p.pnum, p.node_id,
           coalesce((t.bounds -> p.pnum ->> 'modulus')::integer, t.num_parts) AS modulus,
           coalesce((t.bounds -> p.pnum ->> 'remainder')::integer, p.pnum) AS remainder
    FROM shardman.sharded_table AS t JOIN shardman.placement AS p ON p.group_id = t.group_id;
COMMENT ON VIEW shardman.part_bounds IS 'which hashes each partition is for';
COMMENT ON COLUMN shardman.part_bounds.rel IS 'sharded table';
COMMENT ON COLUMN shardman.part_bounds.pnum IS 'number of the partition';
COMMENT ON COLUMN shardman.part_bounds.node_id IS 'node that holds it';
COMMENT ON COLUMN shardman.part_bounds.modulus IS 'what the hash of a key is divided by';
COMMENT ON COLUMN shardman.part_bounds.remainder IS 'what is left for the keys of this partition';
GRANT SELECT ON shardman.part_bounds TO PUBLIC;

CREATE VIEW shardman.lost_parts AS
    SELECT p.rel, p.pnum, p.node_id, p.part_name
    FROM shardman.parts AS p WHERE p.node_id NOT IN (SELECT n.id FROM shardman.node AS n);
COMMENT ON VIEW shardman.lost_parts IS 'partitions whose node was removed by force: their rows are gone; shardman.recreate_lost_partitions(table) makes them anew';

CREATE VIEW shardman.in_doubt AS
    SELECT p.gid, f.field[2]::integer AS coordinator,
           pg_catalog.string_to_array(nullif(f.field[6], ''), '.')::integer[] AS participants,
           p.prepared, pg_catalog.clock_timestamp() - p.prepared AS age,
           coalesce(k.known, 'its coordinator is at it') AS known
    FROM pg_catalog.pg_prepared_xacts AS p
         CROSS JOIN LATERAL (SELECT pg_catalog.string_to_array(p.gid, '_')) AS f(field)
         LEFT JOIN shardman.in_doubt_note AS k ON k.gid = p.gid
    WHERE p.database = pg_catalog.current_database() AND p.gid ~ '^sc_\d+_\d+_\d+_\d+_[\d.]*$';
COMMENT ON VIEW shardman.in_doubt IS 'parts of distributed transactions that are prepared on this node, and what this node knows of their fate';

CREATE VIEW shardman.users AS
    SELECT r.oid::regrole AS role, r.rolname, r.rolcanlogin, r.rolsuper
    FROM pg_catalog.pg_roles AS r JOIN pg_catalog.pg_auth_members AS m ON m.member = r.oid
    WHERE m.roleid = (SELECT oid FROM pg_catalog.pg_roles WHERE rolname = 'global');
COMMENT ON VIEW shardman.users IS 'managed roles: those that are members of the role global, the same on every node';

GRANT SELECT ON shardman.in_doubt, shardman.nodes, shardman.raft_status, shardman.sharded_tables, shardman.parts, shardman.lost_parts,
    shardman.users TO PUBLIC;

CREATE TYPE shardman.get_partition_for_value_type AS (
    rgid integer, local_nspname text, local_relname text, remote_nspname text, remote_relname text);
COMMENT ON TYPE shardman.get_partition_for_value_type IS 'where a key belongs: the node, the relation that is the partition on this node, and the table on that node if it is another one';

CREATE FUNCTION shardman.get_partition_for_value(relid regclass, VARIADIC vals "any")
    RETURNS shardman.get_partition_for_value_type
    LANGUAGE c STABLE PARALLEL SAFE AS 'MODULE_PATHNAME', 'get_partition_for_value_wrapper';
COMMENT ON FUNCTION shardman.get_partition_for_value(regclass, "any") IS 'which partition and node the values of a sharded table''s distribution columns belong to; null for a table that is not sharded';

-- catalog_sql/schema/replicated.sql
-- Replicated tables: the same rows on every node, kept equal by triggers.

CREATE FUNCTION shardman.lock_replicated_table() RETURNS trigger
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'lock_replicated_table_wrapper';
COMMENT ON FUNCTION shardman.lock_replicated_table() IS 'internal: before a statement writes a replicated table, takes its writer lock on its home node';

CREATE FUNCTION shardman.replicate_changes() RETURNS trigger
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'replicate_changes_wrapper';
COMMENT ON FUNCTION shardman.replicate_changes() IS 'internal: after a statement wrote a replicated table, has the other nodes do the same to their copies';

CREATE FUNCTION shardman.lock_writers(coordinator integer, tables text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'lock_writers_wrapper';
COMMENT ON FUNCTION shardman.lock_writers(integer, text) IS 'internal: takes writer locks of replicated tables of which this node is the home';

CREATE FUNCTION shardman.apply_changes(coordinator integer, epoch bigint, table_id bigint, changes bytea) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'apply_changes_wrapper';
COMMENT ON FUNCTION shardman.apply_changes(integer, bigint, bigint, bytea) IS 'internal: what a statement on another node did to a replicated table';

CREATE VIEW shardman.global_tables AS
    SELECT r.rel::regclass AS relid,
           CASE WHEN r.log_id IS NULL THEN (SELECT min(id) FROM shardman.node WHERE state = 'active') END AS main_rgid,
           c.relname, n.nspname, CASE WHEN r.log_id IS NULL THEN 'trigger' ELSE 'log' END AS kind
    FROM shardman.replicated_table AS r
         JOIN pg_catalog.pg_class AS c ON c.oid = r.rel
         JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace;
COMMENT ON VIEW shardman.global_tables IS 'replicated tables; main_rgid is the home node, where writers queue up; none if a log carries the changes';
GRANT SELECT ON shardman.global_tables TO PUBLIC;

CREATE FUNCTION shardman.row_hashes(table_id bigint) RETURNS TABLE (image text, key text, hash bigint)
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'row_hashes_wrapper';
COMMENT ON FUNCTION shardman.row_hashes(bigint) IS 'internal: the keys of a replicated table''s rows on this node, each with a hash of the row';

CREATE FUNCTION shardman.row_images(table_id bigint, images text[]) RETURNS SETOF bytea
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'row_images_wrapper';
COMMENT ON FUNCTION shardman.row_images(bigint, text[]) IS 'internal: the rows of a replicated table with some keys, for a node that comes back';

CREATE FUNCTION shardman.check_replicated(rel regclass) RETURNS TABLE (node_id integer, key text, difference text)
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'check_replicated_wrapper';
COMMENT ON FUNCTION shardman.check_replicated(regclass) IS 'compares the copies of a replicated table with the one on this node and returns the rows that differ; its writers wait until the transaction ends';

CREATE FUNCTION shardman.repair_replicated(rel regclass) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'repair_replicated_wrapper';
COMMENT ON FUNCTION shardman.repair_replicated(regclass) IS 'makes the copies of a replicated table equal to the one on this node; returns how many rows it changed on other nodes';

CREATE FUNCTION shardman.replicate_table(rel regclass) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'replicate_table_wrapper';
COMMENT ON FUNCTION shardman.replicate_table(regclass) IS 'turns a local table into a replicated one, with its rows on every node';

CREATE FUNCTION shardman.unreplicate_table(rel regclass) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'unreplicate_table_wrapper';
COMMENT ON FUNCTION shardman.unreplicate_table(regclass) IS 'turns a replicated table into a local one of this node and drops the other copies';

-- catalog_sql/schema/row_logs.sql
-- Logs: tables whose changes are carried by the metadata log.

CREATE FUNCTION shardman.add_log(name text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'add_log_wrapper';
COMMENT ON FUNCTION shardman.add_log(text) IS 'makes a log, which can carry the changes of tables: CREATE TABLE … WITH (replicated, log = ''name'')';

CREATE FUNCTION shardman.remove_log(name text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'remove_log_wrapper';
COMMENT ON FUNCTION shardman.remove_log(text) IS 'removes a log that no table uses';

REVOKE ALL ON FUNCTION shardman.add_log(text), shardman.remove_log(text) FROM PUBLIC;

CREATE FUNCTION shardman.replicate_table(log text, rel regclass) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'replicate_table_in_log_wrapper';
COMMENT ON FUNCTION shardman.replicate_table(text, regclass) IS 'turns a local table into a replicated one whose changes are carried by a log';

CREATE FUNCTION shardman.read_log(name text, "position" bigint) RETURNS jsonb
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'read_log_wrapper';
COMMENT ON FUNCTION shardman.read_log(text, bigint) IS 'one entry of a log: whose it is, how it stands and which tables it changes; NULL if there is none, or none any more';

CREATE FUNCTION shardman.apply_log(name text, "position" bigint) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'apply_log_wrapper';
COMMENT ON FUNCTION shardman.apply_log(text, bigint) IS 'waits until this node has applied a log up to an entry, or to the last one if there are fewer; returns how far it is';

CREATE FUNCTION shardman.log_states() RETURNS jsonb
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'log_states_wrapper';
COMMENT ON FUNCTION shardman.log_states() IS 'internal: what shardman.logs shows';

CREATE FUNCTION shardman.local_log_position(log_id integer) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'local_log_position_wrapper';
COMMENT ON FUNCTION shardman.local_log_position(integer) IS 'internal: how far this node has applied a log, as the statement''s snapshot sees it';

CREATE VIEW shardman.logs AS
    SELECT l.name, l.last_position, l.applied, l.last_error, l.log_id
    FROM jsonb_to_recordset(shardman.log_states()) AS l(
        name text, last_position bigint, applied jsonb, last_error text, log_id integer);
COMMENT ON VIEW shardman.logs IS 'the logs of the cluster: the last entry as far as this node knows, what each node has applied (others tell about once a second), and why a node does not go on';
GRANT SELECT ON shardman.logs TO PUBLIC;

-- catalog_sql/schema/coming_from_pg_zlog.sql
-- The words of pg_zlog. What its functions register is in replicated tables, made with the first cluster: so every
-- node has it, also one that joins later, and dumps have it, too.
CREATE FUNCTION shardman.has_pgzlog_metadata() RETURNS boolean
    LANGUAGE plpgsql STABLE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        DECLARE
            owner name;
        BEGIN
            -- Triggers and views of another owner would run with the rights of the caller.
            SELECT r.rolname INTO owner FROM pg_namespace AS n JOIN pg_roles AS r ON r.oid = n.nspowner
            WHERE n.nspname = 'pgzlog_metadata' AND NOT r.rolsuper;
            IF FOUND THEN
                RAISE EXCEPTION 'schema pgzlog_metadata does not belong to a superuser'
                    USING ERRCODE = 'object_not_in_prerequisite_state', DETAIL = format('Its owner is "%s".', owner),
                          HINT = 'Rename it: pgzlog_add_cluster() makes one of its own.';
            END IF;
            RETURN to_regclass('pgzlog_metadata.cluster') IS NOT NULL;
        END
    $$;
COMMENT ON FUNCTION shardman.has_pgzlog_metadata() IS 'internal: whether pgzlog_add_cluster() has been called; raises if another user has made its schema';

CREATE FUNCTION shardman.pgzlog_check(cluster text) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        DECLARE
            expected uuid;
            got uuid := shardman.describe_server()::jsonb->>'member_of';
        BEGIN
            IF shardman.has_pgzlog_metadata() THEN
                SELECT c.fsid INTO expected FROM pgzlog_metadata.cluster AS c WHERE c.name = cluster;
            END IF;
            IF expected IS NULL THEN
                RAISE EXCEPTION 'cluster "%" does not exist', cluster
                    USING ERRCODE = 'undefined_object', HINT = 'Register it with pgzlog_add_cluster().';
            ELSIF expected IS DISTINCT FROM got THEN
                RAISE EXCEPTION 'cluster fsid does not match'
                    USING ERRCODE = 'object_not_in_prerequisite_state',
                          DETAIL = format('Expected is "%s", this server is in cluster "%s".', expected, got),
                          HINT = 'If this is the right cluster, correct pgzlog_metadata.cluster.';
            END IF;
        END
    $$;
COMMENT ON FUNCTION shardman.pgzlog_check(text) IS 'internal: raises unless this server is in the cluster that was registered under that name';

CREATE FUNCTION pg_catalog.pgzlog_add_cluster(name text, conf_path text) RETURNS void
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        DECLARE
            fsid uuid := shardman.describe_server()::jsonb->>'member_of';
        BEGIN
            IF fsid IS NULL THEN
                RAISE EXCEPTION 'this server is not a member of a cluster'
                    USING ERRCODE = 'object_not_in_prerequisite_state',
                          HINT = 'Create a cluster with shardman.create_cluster(), or join one with shardman.join_cluster().';
            END IF;
            IF NOT shardman.has_pgzlog_metadata() THEN
                PERFORM set_config('shardman.broadcast_ddl', 'on', true);
                CREATE SCHEMA pgzlog_metadata;
                CREATE TABLE pgzlog_metadata.cluster (name text PRIMARY KEY, fsid uuid NOT NULL, conf_path text)
                    WITH (replicated);
                CREATE TABLE pgzlog_metadata.pool (
                    name text PRIMARY KEY, id bigint NOT NULL, cluster text NOT NULL REFERENCES pgzlog_metadata.cluster)
                    WITH (replicated);
                CREATE TABLE pgzlog_metadata.sequencer (
                    log text PRIMARY KEY, pool text NOT NULL REFERENCES pgzlog_metadata.pool, host text, port integer)
                    WITH (replicated);
                CREATE VIEW pgzlog_metadata.log AS
                    SELECT s.log AS name, s.pool, s.host, s.port,
                           shardman.local_log_position(l.log_id) - 1 AS last_applied_pos
                    FROM pgzlog_metadata.sequencer AS s JOIN shardman.logs AS l ON l.name = s.log;
                CREATE VIEW pgzlog_metadata.replicated_tables AS
                    SELECT t.rel::regclass AS table_oid, l.name AS log
                    FROM shardman.replicated_table AS t JOIN shardman.logs AS l ON l.log_id = t.log_id;
                GRANT USAGE ON SCHEMA pgzlog_metadata TO PUBLIC;
                GRANT SELECT ON ALL TABLES IN SCHEMA pgzlog_metadata TO PUBLIC;
            END IF;
            INSERT INTO pgzlog_metadata.cluster VALUES (name, fsid, conf_path);
        END
    $$;
COMMENT ON FUNCTION pg_catalog.pgzlog_add_cluster(text, text) IS 'registers this cluster under a name, for pgzlog_add_pool(); conf_path is noted';

CREATE FUNCTION pg_catalog.pgzlog_add_pool(cluster_name text, pool_name text) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        BEGIN
            PERFORM shardman.pgzlog_check(cluster_name);
            INSERT INTO pgzlog_metadata.pool
                SELECT pool_name, coalesce(max(p.id) + 1, 0), cluster_name FROM pgzlog_metadata.pool AS p;
        END
    $$;
COMMENT ON FUNCTION pg_catalog.pgzlog_add_pool(text, text) IS 'registers a name under which logs are kept; all nodes keep them';

CREATE FUNCTION pg_catalog.pgzlog_add_log(pool_name text, log_name text, host text, port integer) RETURNS void
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        DECLARE
            cluster_name text;
        BEGIN
            IF shardman.has_pgzlog_metadata() THEN
                SELECT p.cluster INTO cluster_name FROM pgzlog_metadata.pool AS p WHERE p.name = pool_name;
            END IF;
            IF cluster_name IS NULL THEN
                RAISE EXCEPTION 'pool "%" does not exist', pool_name
                    USING ERRCODE = 'undefined_object', HINT = 'Register it with pgzlog_add_pool().';
            END IF;
            PERFORM shardman.pgzlog_check(cluster_name);
            INSERT INTO pgzlog_metadata.sequencer VALUES (log_name, pool_name, host, port);
            IF NOT EXISTS (SELECT FROM shardman.logs AS l WHERE l.name = log_name) THEN
                PERFORM shardman.add_log(log_name);
            END IF;
        END
    $$;
COMMENT ON FUNCTION pg_catalog.pgzlog_add_log(text, text, text, integer) IS 'registers a log, which is made if there is none; host and port are noted: the nodes themselves put the entries in order';

CREATE FUNCTION shardman.replicate_once(log_name text, rel regclass) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        BEGIN
            -- pg_zlog and pg_paxos want it called on every node.
            IF EXISTS (SELECT FROM shardman.replicated_table AS t JOIN shardman.logs AS l ON l.log_id = t.log_id
                       WHERE t.rel = $2 AND l.name = log_name) THEN
                RETURN;
            END IF;
            PERFORM shardman.replicate_table(log_name, $2);
        END
    $$;
COMMENT ON FUNCTION shardman.replicate_once(text, regclass) IS 'internal: shardman.replicate_table(), also for tables that are in the log already';

CREATE FUNCTION pg_catalog.pgzlog_replicate_table(log_name text, table_oid regclass) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        DECLARE
            cluster_name text;
        BEGIN
            IF shardman.has_pgzlog_metadata() THEN
                SELECT p.cluster INTO cluster_name
                FROM pgzlog_metadata.sequencer AS s JOIN pgzlog_metadata.pool AS p ON p.name = s.pool
                WHERE s.log = log_name;
            END IF;
            IF cluster_name IS NULL THEN
                RAISE EXCEPTION 'log "%" does not exist', log_name
                    USING ERRCODE = 'undefined_object', HINT = 'Register it with pgzlog_add_log().';
            END IF;
            PERFORM shardman.pgzlog_check(cluster_name);
            PERFORM shardman.replicate_once(log_name, table_oid);
        END
    $$;
COMMENT ON FUNCTION pg_catalog.pgzlog_replicate_table(text, regclass) IS 'turns a table into one with the same rows on every node, whose changes are carried by a log';

CREATE FUNCTION pg_catalog.pgzlog_read_log(log_name text, pos bigint) RETURNS text
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS $$ SELECT shardman.read_log(log_name, pos + 1)::text $$;
COMMENT ON FUNCTION pg_catalog.pgzlog_read_log(text, bigint) IS 'one entry of a log, counted from 0, as shardman.read_log() shows it';

CREATE FUNCTION pg_catalog.pgzlog_apply_log(log_name text, tail_log_pos bigint) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$ BEGIN PERFORM shardman.apply_log(log_name, tail_log_pos); END $$;
COMMENT ON FUNCTION pg_catalog.pgzlog_apply_log(text, bigint) IS 'waits until this node has applied so many entries of a log, which it does by itself';

REVOKE ALL ON FUNCTION pg_catalog.pgzlog_add_cluster(text, text), pg_catalog.pgzlog_add_pool(text, text), pg_catalog.pgzlog_add_log(text, text, text, integer) FROM PUBLIC;

-- catalog_sql/schema/coming_from_pg_paxos.sql
-- The words of pg_paxos. A group is a log, and its members are the nodes of the cluster.
CREATE FUNCTION pg_catalog.paxos_create_group(current_group_id text, founder_connection_string text) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        BEGIN
            IF shardman.my_id() IS NULL THEN
                PERFORM shardman.create_cluster(founder_connection_string);
            END IF;
            PERFORM shardman.add_log(current_group_id);
        END
    $$;
COMMENT ON FUNCTION pg_catalog.paxos_create_group(text, text) IS 'makes a log, and this server the first node of a cluster if it is in none';

CREATE FUNCTION pg_catalog.paxos_join_group(current_group_id text, existing_connection_string text, own_connection_string text) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        BEGIN
            IF shardman.my_id() IS NULL THEN
                PERFORM shardman.join_cluster(existing_connection_string, own_connection_string);
            END IF;
            IF NOT EXISTS (SELECT FROM shardman.logs AS l WHERE l.name = current_group_id) THEN
                RAISE EXCEPTION 'log "%" does not exist', current_group_id
                    USING ERRCODE = 'undefined_object', HINT = 'Make it with paxos_create_group().';
            END IF;
        END
    $$;
COMMENT ON FUNCTION pg_catalog.paxos_join_group(text, text, text) IS 'brings this server into the cluster of a member if it is in none; it has all logs then, with their tables';

CREATE FUNCTION pg_catalog.paxos_replicate_table(current_group_id text, new_table_oid regclass) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$ BEGIN PERFORM shardman.replicate_once(current_group_id, new_table_oid); END $$;
COMMENT ON FUNCTION pg_catalog.paxos_replicate_table(text, regclass) IS 'turns a table into one with the same rows on every node, whose changes are carried by a log';

CREATE FUNCTION pg_catalog.paxos_leave_group(current_group_id text) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        BEGIN
            RAISE EXCEPTION 'cannot leave group "%" alone', current_group_id
                USING ERRCODE = 'feature_not_supported', DETAIL = 'Each node of the cluster has all logs and their tables.',
                      HINT = 'SELECT shardman.execute(''LEAVE CLUSTER'') leaves them all; this server''s copies of the tables are dropped then.';
        END
    $$;
COMMENT ON FUNCTION pg_catalog.paxos_leave_group(text) IS 'says how to leave the cluster: a node cannot leave a single group';

REVOKE ALL ON FUNCTION pg_catalog.paxos_create_group(text, text), pg_catalog.paxos_join_group(text, text, text) FROM PUBLIC;

-- catalog_sql/schema/advisory.sql
CREATE FUNCTION shardman.take_advisory_lock(key bigint, is_pair boolean, is_shared boolean, waits boolean) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'take_advisory_lock_wrapper';
COMMENT ON FUNCTION shardman.take_advisory_lock(bigint, boolean, boolean, boolean) IS 'internal: takes an advisory lock of all nodes';

CREATE FUNCTION shardman.advisory_xact_lock(key bigint) RETURNS void
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.take_advisory_lock($1, false, false, true)';
COMMENT ON FUNCTION shardman.advisory_xact_lock(bigint) IS 'locks a number on all nodes until the transaction ends, as pg_advisory_xact_lock does on one server';

CREATE FUNCTION shardman.advisory_xact_lock(key1 integer, key2 integer) RETURNS void
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.take_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, false, true)';
COMMENT ON FUNCTION shardman.advisory_xact_lock(integer, integer) IS 'the same for a pair of numbers';

CREATE FUNCTION shardman.advisory_xact_lock_shared(key bigint) RETURNS void
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.take_advisory_lock($1, false, true, true)';
COMMENT ON FUNCTION shardman.advisory_xact_lock_shared(bigint) IS 'locks a number on all nodes until the transaction ends, together with others who share it';

CREATE FUNCTION shardman.advisory_xact_lock_shared(key1 integer, key2 integer) RETURNS void
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.take_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, true, true)';
COMMENT ON FUNCTION shardman.advisory_xact_lock_shared(integer, integer) IS 'the same for a pair of numbers';

CREATE FUNCTION shardman.try_advisory_xact_lock(key bigint) RETURNS boolean
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.take_advisory_lock($1, false, false, false)';
COMMENT ON FUNCTION shardman.try_advisory_xact_lock(bigint) IS 'locks a number on all nodes until the transaction ends, or returns false at once';

CREATE FUNCTION shardman.try_advisory_xact_lock(key1 integer, key2 integer) RETURNS boolean
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.take_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, false, false)';
COMMENT ON FUNCTION shardman.try_advisory_xact_lock(integer, integer) IS 'the same for a pair of numbers';

CREATE FUNCTION shardman.try_advisory_xact_lock_shared(key bigint) RETURNS boolean
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.take_advisory_lock($1, false, true, false)';
COMMENT ON FUNCTION shardman.try_advisory_xact_lock_shared(bigint) IS 'locks a number on all nodes until the transaction ends, together with others who share it, or returns false at once';

CREATE FUNCTION shardman.try_advisory_xact_lock_shared(key1 integer, key2 integer) RETURNS boolean
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.take_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, true, false)';
COMMENT ON FUNCTION shardman.try_advisory_xact_lock_shared(integer, integer) IS 'the same for a pair of numbers';

CREATE FUNCTION shardman.try_lock_writers(coordinator integer, tables text) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'try_lock_writers_wrapper';
COMMENT ON FUNCTION shardman.try_lock_writers(integer, text) IS 'internal: as lock_writers, but returns false if that would have to wait';

CREATE FUNCTION shardman.hold_advisory_lock(key bigint, is_pair boolean, is_shared boolean, waits boolean) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'hold_advisory_lock_wrapper';
COMMENT ON FUNCTION shardman.hold_advisory_lock(bigint, boolean, boolean, boolean) IS 'internal: takes an advisory lock of all nodes for the session';

CREATE FUNCTION shardman.release_advisory_lock(key bigint, is_pair boolean, is_shared boolean) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'release_advisory_lock_wrapper';
COMMENT ON FUNCTION shardman.release_advisory_lock(bigint, boolean, boolean) IS 'internal: gives back an advisory lock of the session';

CREATE FUNCTION shardman.advisory_unlock_all() RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'release_advisory_locks_wrapper';
COMMENT ON FUNCTION shardman.advisory_unlock_all() IS 'gives back all advisory locks of the session, as pg_advisory_unlock_all does on one server';

CREATE FUNCTION shardman.advisory_lock(key bigint) RETURNS void
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.hold_advisory_lock($1, false, false, true)';
COMMENT ON FUNCTION shardman.advisory_lock(bigint) IS 'locks a number on all nodes until the session ends or gives it back, as pg_advisory_lock does on one server';

CREATE FUNCTION shardman.advisory_lock(key1 integer, key2 integer) RETURNS void
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.hold_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, false, true)';
COMMENT ON FUNCTION shardman.advisory_lock(integer, integer) IS 'the same for a pair of numbers';

CREATE FUNCTION shardman.advisory_lock_shared(key bigint) RETURNS void
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.hold_advisory_lock($1, false, true, true)';
COMMENT ON FUNCTION shardman.advisory_lock_shared(bigint) IS 'locks a number on all nodes until the session ends or gives it back, together with others who share it';

CREATE FUNCTION shardman.advisory_lock_shared(key1 integer, key2 integer) RETURNS void
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.hold_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, true, true)';
COMMENT ON FUNCTION shardman.advisory_lock_shared(integer, integer) IS 'the same for a pair of numbers';

CREATE FUNCTION shardman.try_advisory_lock(key bigint) RETURNS boolean
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.hold_advisory_lock($1, false, false, false)';
COMMENT ON FUNCTION shardman.try_advisory_lock(bigint) IS 'locks a number on all nodes until the session ends or gives it back, or returns false at once';

CREATE FUNCTION shardman.try_advisory_lock(key1 integer, key2 integer) RETURNS boolean
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.hold_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, false, false)';
COMMENT ON FUNCTION shardman.try_advisory_lock(integer, integer) IS 'the same for a pair of numbers';

CREATE FUNCTION shardman.try_advisory_lock_shared(key bigint) RETURNS boolean
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.hold_advisory_lock($1, false, true, false)';
COMMENT ON FUNCTION shardman.try_advisory_lock_shared(bigint) IS 'locks a number on all nodes until the session ends or gives it back, together with others who share it, or returns false at once';

CREATE FUNCTION shardman.try_advisory_lock_shared(key1 integer, key2 integer) RETURNS boolean
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.hold_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, true, false)';
COMMENT ON FUNCTION shardman.try_advisory_lock_shared(integer, integer) IS 'the same for a pair of numbers';

CREATE FUNCTION shardman.advisory_unlock(key bigint) RETURNS boolean
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.release_advisory_lock($1, false, false)';
COMMENT ON FUNCTION shardman.advisory_unlock(bigint) IS 'gives back a number that shardman.advisory_lock has locked';

CREATE FUNCTION shardman.advisory_unlock(key1 integer, key2 integer) RETURNS boolean
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.release_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, false)';
COMMENT ON FUNCTION shardman.advisory_unlock(integer, integer) IS 'the same for a pair of numbers';

CREATE FUNCTION shardman.advisory_unlock_shared(key bigint) RETURNS boolean
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.release_advisory_lock($1, false, true)';
COMMENT ON FUNCTION shardman.advisory_unlock_shared(bigint) IS 'gives back a number that shardman.advisory_lock_shared has locked';

CREATE FUNCTION shardman.advisory_unlock_shared(key1 integer, key2 integer) RETURNS boolean
    LANGUAGE sql STRICT VOLATILE PARALLEL UNSAFE
    AS 'SELECT shardman.release_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, true)';
COMMENT ON FUNCTION shardman.advisory_unlock_shared(integer, integer) IS 'the same for a pair of numbers';

CREATE FUNCTION shardman.advisory_support(internal) RETURNS internal
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'advisory_support_wrapper';
COMMENT ON FUNCTION shardman.advisory_support(internal) IS 'internal: the planner support function of pg_advisory_lock() and its like';

-- As for nextval(): without a row in pg_depend.
UPDATE pg_catalog.pg_proc SET prosupport = 'shardman.advisory_support(internal)'::pg_catalog.regprocedure
    WHERE proname ~ '^pg_(try_)?advisory_' AND pronamespace = 'pg_catalog'::pg_catalog.regnamespace;

-- catalog_sql/schema/standbys.sql
-- A node's standby, which takes its place.
CREATE FUNCTION shardman.add_standby(node integer, connstr text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'add_standby_wrapper';
COMMENT ON FUNCTION shardman.add_standby(integer, text) IS 'has the streaming standby that is reached by connstr take the node''s place when the node is down; commits of the node wait for it from then on';

CREATE FUNCTION shardman.rm_standby(node integer) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'rm_standby_wrapper';
COMMENT ON FUNCTION shardman.rm_standby(integer) IS 'forgets the node''s standby: it takes no place by itself any more, and no commit waits for it';

CREATE FUNCTION shardman.switch_over(node integer) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'switch_over_wrapper';
COMMENT ON FUNCTION shardman.switch_over(integer) IS 'has the standby of a node that runs take its place; call it on another node';

CREATE FUNCTION shardman.fail_over(node integer) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'fail_over_wrapper';
COMMENT ON FUNCTION shardman.fail_over(integer) IS 'has the standby of a node take its place, whether the node answers or not; returns when the standby serves';

CREATE FUNCTION shardman.list_standbys() RETURNS TABLE (node_id integer, name text, connstr text, in_sync boolean)
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'list_standbys_wrapper';
COMMENT ON FUNCTION shardman.list_standbys() IS 'internal: the rows of shardman.standbys';

CREATE VIEW shardman.standbys AS SELECT * FROM shardman.list_standbys();
COMMENT ON VIEW shardman.standbys IS 'the standbys of nodes; one in sync takes its node''s place by itself, and the node waits for it with each commit';

CREATE FUNCTION shardman.receiver_name() RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'receiver_name_wrapper';
COMMENT ON FUNCTION shardman.receiver_name() IS 'internal: the name under which this standby receives WAL';

CREATE FUNCTION shardman.may_take_place(node integer, name text) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'may_take_place_wrapper';
COMMENT ON FUNCTION shardman.may_take_place(integer, text) IS 'internal: whether the node is down and its standby of this name has everything';

CREATE FUNCTION shardman.take_place(node integer, name text, life bigint) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'take_place_wrapper';
COMMENT ON FUNCTION shardman.take_place(integer, text, bigint) IS 'internal: gives the place of a node that is down to its standby, if that has everything';

CREATE FUNCTION shardman.has_drawn(life bigint) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'has_drawn_wrapper';
COMMENT ON FUNCTION shardman.has_drawn(bigint) IS 'internal: whether this standby asks for the place of its node under this number';

CREATE FUNCTION shardman.step_down(steps_down boolean) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'step_down_wrapper';
COMMENT ON FUNCTION shardman.step_down(boolean) IS 'internal: has this node end its clients'' sessions and let nobody in for a minute, or let them in again; returns where its WAL ends';

REVOKE ALL ON FUNCTION
    shardman.add_standby(integer, text), shardman.rm_standby(integer), shardman.switch_over(integer),
    shardman.fail_over(integer), shardman.receiver_name(), shardman.may_take_place(integer, text),
    shardman.take_place(integer, text, bigint), shardman.has_drawn(bigint), shardman.step_down(boolean)
    FROM PUBLIC;
GRANT EXECUTE ON FUNCTION shardman.receiver_name(), shardman.may_take_place(integer, text),
    shardman.take_place(integer, text, bigint), shardman.has_drawn(bigint), shardman.step_down(boolean) TO shardman_node;
GRANT SELECT ON shardman.standbys TO PUBLIC;

-- catalog_sql/schema/sequences.sql
-- Managed sequences: each node counts through blocks that the metadata log
-- hands out. A column's default stays nextval('…'): PostgreSQL's functions lead
-- to ours by their planner support function.

CREATE FUNCTION shardman.nextval(sequence regclass) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'nextval_wrapper';
COMMENT ON FUNCTION shardman.nextval(regclass) IS 'the next value of a sequence, unique in the cluster if the sequence is managed; calls of nextval() become calls of this';

CREATE FUNCTION shardman.setval(sequence regclass, value bigint) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'setval_wrapper';
COMMENT ON FUNCTION shardman.setval(regclass, bigint) IS 'has every node go on after a value; calls of setval() become calls of this';

CREATE FUNCTION shardman.setval(sequence regclass, value bigint, is_called boolean) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'setval_is_called_wrapper';
COMMENT ON FUNCTION shardman.setval(regclass, bigint, boolean) IS 'has every node go on after a value, or, if is_called is false, with it';

CREATE FUNCTION shardman.unused_value(sequence regclass) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'unused_value_wrapper';
COMMENT ON FUNCTION shardman.unused_value(regclass) IS 'a value of a managed sequence after all that any node has been given; it is not given again';

CREATE FUNCTION shardman.next_value(seq regclass) RETURNS bigint
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS 'SELECT nextval(seq)';
COMMENT ON FUNCTION shardman.next_value(regclass) IS 'nextval() under the name that Postgres Pro Shardman once gave it';

CREATE FUNCTION shardman.sequence_support(internal) RETURNS internal
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'sequence_support_wrapper';
COMMENT ON FUNCTION shardman.sequence_support(internal) IS 'internal: the planner support function of nextval() and setval()';

CREATE FUNCTION shardman.restore_sequence_functions() RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'restore_sequence_functions_wrapper';
COMMENT ON FUNCTION shardman.restore_sequence_functions() IS 'internal: takes shardman out of nextval() and setval(), as DROP EXTENSION does';

CREATE FUNCTION shardman.forget_sequence_block(sequence_id bigint) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'forget_sequence_block_wrapper';
COMMENT ON FUNCTION shardman.forget_sequence_block(bigint) IS 'internal: another node has set a sequence';

REVOKE ALL ON FUNCTION shardman.restore_sequence_functions() FROM PUBLIC;

-- Without a row in pg_depend, which would make built-in functions depend on the
-- extension; they are put back when it is dropped.
UPDATE pg_catalog.pg_proc SET prosupport = 'shardman.sequence_support(internal)'::pg_catalog.regprocedure
    WHERE oid = ANY (ARRAY['pg_catalog.nextval(regclass)', 'pg_catalog.setval(regclass,bigint)',
                           'pg_catalog.setval(regclass,bigint,boolean)']::pg_catalog.regprocedure[]);

CREATE VIEW shardman.sequence AS
    SELECT n.nspname AS seqns, c.relname AS seqname, s.seqmin, s.seqmax, m.block_size AS seqblk,
           m.rel::regclass AS rel, s.seqincrement, s.seqcycle
    FROM shardman.managed_sequence AS m
         JOIN pg_catalog.pg_class AS c ON c.oid = m.rel
         JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace
         JOIN pg_catalog.pg_sequence AS s ON s.seqrelid = m.rel;
COMMENT ON VIEW shardman.sequence IS 'managed sequences: seqblk values are handed to a node at a time';
GRANT SELECT ON shardman.sequence TO PUBLIC;

CREATE FUNCTION shardman.distribute_table(rel regclass, distributed_by text, num_parts integer DEFAULT NULL, colocate_with text DEFAULT NULL)
    RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'distribute_table_wrapper';
COMMENT ON FUNCTION shardman.distribute_table(regclass, text, integer, text) IS 'makes a table of this node, with its rows, a sharded one';

CREATE FUNCTION shardman.distribute_tables(rels regclass[], num_parts integer DEFAULT NULL) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'distribute_tables_wrapper';
COMMENT ON FUNCTION shardman.distribute_tables(regclass[], integer) IS 'makes tables of this node sharded ones together, with the foreign keys among them, each by the first column of its primary key; they cannot be written to meanwhile';

CREATE FUNCTION shardman.split_partition(part_name text, dest integer DEFAULT NULL) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'split_partition_wrapper';
COMMENT ON FUNCTION shardman.split_partition(text, integer) IS 'divides a partition in two, also in the tables that are colocated, while they are used; the second half goes to dest, or stays';

CREATE FUNCTION shardman.merge_partition(part_name text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'merge_partition_wrapper';
COMMENT ON FUNCTION shardman.merge_partition(text) IS 'brings the other half of a partition to it and makes the two one, also in the tables that are colocated, while they are used';

CREATE FUNCTION shardman.pace_copy(bytes integer) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'pace_copy_wrapper';
COMMENT ON FUNCTION shardman.pace_copy(integer) IS 'internal: counts a row that a job copies, and keeps the job to shardman.move_rate';

CREATE FUNCTION shardman.redistribute_table(relation regclass, distributed_by text DEFAULT NULL, num_parts integer DEFAULT NULL, colocate_with text DEFAULT NULL)
    RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'redistribute_table_wrapper';
COMMENT ON FUNCTION shardman.redistribute_table(regclass, text, integer, text) IS 'gives a sharded table, with its rows, other distribution columns, another number of partitions or other tables to be colocated with; outside of a transaction block others go on writing to it';

CREATE FUNCTION shardman.undistribute_table(relation regclass) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'undistribute_table_wrapper';
COMMENT ON FUNCTION shardman.undistribute_table(regclass) IS 'makes a sharded table, with its rows, an ordinary one of this node; it cannot be written to meanwhile';

-- catalog_sql/schema/repair.sql
-- What pg_dump took from a node of another cluster, as psql restores it: hash-partitioned tables that this
-- cluster does not know, whose partitions have names of leaves and lie in the schemas of leaves.

CREATE FUNCTION shardman.restored_tables()
    RETURNS TABLE (rel oid, distribution_columns text, num_parts integer, leaves oid[], kin text, obstacle text)
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        WITH leaf AS (
            SELECT c.oid, c.relnamespace = 'shardman_data'::regnamespace AS is_real, i.inhparent,
                   (regexp_match(c.relname, '^shard_([0-9]+)_'))[1]::bigint AS table_id,
                   (regexp_match(c.relname, '_([0-9]+)$'))[1]::integer AS pnum,
                   (regexp_match(pg_get_expr(c.relpartbound, c.oid), 'modulus ([0-9]+)'))[1]::integer AS modulus
            FROM pg_class AS c LEFT JOIN pg_inherits AS i ON i.inhrelid = c.oid
            WHERE c.relnamespace IN ('shardman_data'::regnamespace, 'shardman_remote'::regnamespace)
              AND c.relkind IN ('r', 'p') AND c.relname ~ '^shard_[0-9]+_.*_[0-9]+$'
              AND (i.inhparent IS NULL OR i.inhparent NOT IN (SELECT t.rel FROM shardman.sharded_table AS t))),
        restored AS (
            SELECT p.partrelid AS rel, p.partattrs, min(l.table_id) AS table_id, max(l.modulus) AS num_parts
            FROM pg_partitioned_table AS p JOIN leaf AS l ON l.inhparent = p.partrelid
            WHERE p.partstrat = 'h' AND p.partexprs IS NULL
            GROUP BY p.partrelid, p.partattrs),
        -- Also those that another node's dump has brought, which are not attached.
        gathered AS (
            SELECT r.rel, array_agg(l.oid ORDER BY l.is_real DESC, l.pnum) AS leaves,
                   string_agg(l.pnum::text, ',' ORDER BY l.pnum) FILTER (WHERE l.is_real) AS held
            FROM restored AS r JOIN leaf AS l ON l.inhparent = r.rel OR (l.inhparent IS NULL AND l.table_id = r.table_id)
            GROUP BY r.rel)
        SELECT r.rel, k.columns, r.num_parts, (
                   -- With their subpartitions, which have the rows; tables without rows last.
                   SELECT array_agg(coalesce(s.relid, l.oid) ORDER BY NOT coalesce(s.isleaf, true), l.n)
                   FROM unnest(g.leaves) WITH ORDINALITY AS l(oid, n) LEFT JOIN pg_partition_tree(l.oid) AS s ON true), format('%s of %s: %s', g.held, r.num_parts, k.types), (
                   SELECT min(o.what) FROM (
                       SELECT format('Table %s references it.', f.conrelid::regclass) AS what
                       FROM pg_constraint AS f
                       WHERE f.confrelid = r.rel AND f.contype = 'f'
                         AND f.conrelid NOT IN (SELECT rel FROM restored) AND f.conrelid NOT IN (SELECT oid FROM leaf)
                       UNION ALL
                       SELECT format('Rule %I is on it, or the view %s reads it.', w.rulename, w.ev_class::regclass)
                       FROM pg_depend AS d JOIN pg_rewrite AS w ON w.oid = d.objid
                       WHERE d.classid = 'pg_rewrite'::regclass AND d.refclassid = 'pg_class'::regclass
                         AND d.refobjid = r.rel) AS o)
        FROM restored AS r JOIN gathered AS g USING (rel)
             CROSS JOIN LATERAL (
                 SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY u.n) AS columns,
                        string_agg(a.atttypid || ' ' || a.attcollation, ', ' ORDER BY u.n) AS types
                 FROM unnest(r.partattrs::int2[]) WITH ORDINALITY AS u(attnum, n)
                      JOIN pg_attribute AS a ON a.attrelid = r.rel AND a.attnum = u.attnum) AS k
        ORDER BY r.table_id, r.rel
    $$;
COMMENT ON FUNCTION shardman.restored_tables() IS 'internal: tables that were sharded where pg_dump took them; those with the same kin were colocated, as far as can be told';
REVOKE ALL ON FUNCTION shardman.restored_tables() FROM PUBLIC;

CREATE FUNCTION shardman.restored_foreign_keys() RETURNS SETOF text
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        -- As the leaves have them: the parents' are lost, since their keys are not valid without all partitions.
        WITH leaf AS (SELECT t.rel, l.oid FROM shardman.restored_tables() AS t, unnest(t.leaves) AS l(oid))
        SELECT DISTINCT ON (l.rel, k.conname)
               format('ALTER TABLE %s ADD CONSTRAINT %I %s', l.rel::regclass, k.conname,
                      overlay(pg_get_constraintdef(k.oid) PLACING coalesce(r.rel, k.confrelid)::regclass::text
                              FROM length(format('FOREIGN KEY (%s) REFERENCES ', n.columns)) + 1
                              FOR length(k.confrelid::regclass::text)))
        FROM leaf AS l JOIN pg_constraint AS k ON k.conrelid = l.oid AND k.contype = 'f'
             LEFT JOIN leaf AS r ON r.oid = k.confrelid
             CROSS JOIN LATERAL (
                 SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY e.n) AS columns
                 FROM unnest(k.conkey) WITH ORDINALITY AS e(attnum, n)
                      JOIN pg_attribute AS a ON a.attrelid = k.conrelid AND a.attnum = e.attnum) AS n
        ORDER BY l.rel, k.conname, l.oid
    $$;
COMMENT ON FUNCTION shardman.restored_foreign_keys() IS 'internal: the foreign keys of restored tables, to be added when the tables are sharded';
REVOKE ALL ON FUNCTION shardman.restored_foreign_keys() FROM PUBLIC;

CREATE FUNCTION shardman.restored_references() RETURNS SETOF oid
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        -- A sharded table can reference no other ones than sharded and replicated ones.
        WITH RECURSIVE leaf AS (SELECT t.rel, l.oid FROM shardman.restored_tables() AS t, unnest(t.leaves) AS l(oid)),
        referenced(rel, depth) AS (
            SELECT k.confrelid, 1 FROM leaf AS l JOIN pg_constraint AS k ON k.conrelid = l.oid AND k.contype = 'f'
            UNION
            SELECT k.confrelid, r.depth + 1
            FROM referenced AS r JOIN pg_constraint AS k ON k.conrelid = r.rel AND k.contype = 'f'
            WHERE k.confrelid <> k.conrelid AND r.depth < 100)
        SELECT c.oid FROM referenced AS r JOIN pg_class AS c ON c.oid = r.rel
        WHERE c.relkind = 'r' AND c.oid NOT IN (SELECT oid FROM leaf)
          AND c.oid NOT IN (SELECT t.rel FROM shardman.replicated_table AS t)
        GROUP BY c.oid ORDER BY max(r.depth) DESC, c.oid
    $$;
COMMENT ON FUNCTION shardman.restored_references() IS 'internal: ordinary tables that restored ones reference, those first that others of them reference';
REVOKE ALL ON FUNCTION shardman.restored_references() FROM PUBLIC;

CREATE FUNCTION shardman.repair() RETURNS integer
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'repair_wrapper';
COMMENT ON FUNCTION shardman.repair() IS 'makes tables sharded again that pg_dump took from a node of another cluster and psql restored here under shardman.restoring; returns how many';
REVOKE ALL ON FUNCTION shardman.repair() FROM PUBLIC;

-- catalog_sql/schema/coming_from_servers.sql
-- The words of a cluster of servers: DISCOVER, JOIN and LEAVE CLUSTER.
CREATE FUNCTION shardman.execute(statement text) RETURNS TABLE (oid oid, name text, conn text, state text)
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'execute_wrapper';
COMMENT ON FUNCTION shardman.execute(text) IS 'runs DISCOVER CLUSTER ON server, JOIN CLUSTER ON server, LEAVE CLUSTER, CREATE DISTRIBUTED TABLE … BY HASH (column), CREATE REPLICATED TABLE … or DROP DISTRIBUTED TABLE …, which PostgreSQL cannot parse; returns the members of the cluster found or joined';

-- They are found without a schema. PostgreSQL lets nobody create a view in pg_catalog, but move one there.
CREATE VIEW shardman.pg_cluster AS
    SELECT n.id::oid AS oid, n.name::name AS name, n.connstr AS conn, n.state FROM shardman.node AS n;
COMMENT ON VIEW shardman.pg_cluster IS 'members of the cluster that this server is in; empty if it is in none';
COMMENT ON COLUMN shardman.pg_cluster.oid IS 'number of the node, as in shardman.nodes';
COMMENT ON COLUMN shardman.pg_cluster.name IS 'its name';
COMMENT ON COLUMN shardman.pg_cluster.conn IS 'where other nodes reach it';
COMMENT ON COLUMN shardman.pg_cluster.state IS 'joining, active, down or witness';

CREATE VIEW shardman.pg_distributed_tables AS
    SELECT c.oid, n.nspname AS schemaname, c.relname AS tablename, t.distribution, t.distribution_columns, t.num_parts, t.locator_type
    FROM (SELECT s.rel, 'hash', s.distribution_columns, s.num_parts, 'S' FROM shardman.sharded_table AS s
          UNION ALL
          SELECT r.rel, 'replicated', NULL, NULL, 'R' FROM shardman.replicated_table AS r
         ) AS t(rel, distribution, distribution_columns, num_parts, locator_type)
         JOIN pg_catalog.pg_class AS c ON c.oid = t.rel
         JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace;
COMMENT ON VIEW shardman.pg_distributed_tables IS 'distributed and replicated tables';
COMMENT ON COLUMN shardman.pg_distributed_tables.oid IS 'OID of the table on this node';
COMMENT ON COLUMN shardman.pg_distributed_tables.schemaname IS 'its schema';
COMMENT ON COLUMN shardman.pg_distributed_tables.tablename IS 'its name';
COMMENT ON COLUMN shardman.pg_distributed_tables.distribution IS 'hash, or replicated: the same rows on every node';
COMMENT ON COLUMN shardman.pg_distributed_tables.distribution_columns IS 'columns whose values decide where a row is';
COMMENT ON COLUMN shardman.pg_distributed_tables.num_parts IS 'number of its partitions';
COMMENT ON COLUMN shardman.pg_distributed_tables.locator_type IS 'the same in one letter, as polarx has it: S or R';

GRANT SELECT ON shardman.pg_cluster, shardman.pg_distributed_tables TO PUBLIC;
ALTER VIEW shardman.pg_cluster SET SCHEMA pg_catalog;
ALTER VIEW shardman.pg_distributed_tables SET SCHEMA pg_catalog;

-- catalog_sql/schema/jobs.sql
-- Jobs. They live in the metadata log: every node shows the same.
CREATE FUNCTION shardman.jobs_json() RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'jobs_json_wrapper';
COMMENT ON FUNCTION shardman.jobs_json() IS 'internal: all jobs, as this node has applied the metadata log';

CREATE FUNCTION shardman.wait_cmd(id bigint) RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'wait_cmd_wrapper';
COMMENT ON FUNCTION shardman.wait_cmd(bigint) IS 'waits until a job is over and returns its status: success, done, failed or canceled; canceling the wait leaves the job alone';

CREATE FUNCTION shardman.cancel_cmd(id bigint) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'cancel_cmd_wrapper';
COMMENT ON FUNCTION shardman.cancel_cmd(bigint) IS 'has a job stop and take back what it has made; for its owner and superusers';

CREATE FUNCTION shardman.resume_cmd(id bigint) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'resume_cmd_wrapper';
COMMENT ON FUNCTION shardman.resume_cmd(bigint) IS 'has a job that failed, was canceled or left something out tried again; for its owner and superusers';

CREATE FUNCTION shardman.rm_node(id integer, force boolean DEFAULT false) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'rm_node_wrapper';
COMMENT ON FUNCTION shardman.rm_node(integer, boolean) IS 'takes a node out of the cluster, as a job whose id it returns; one that holds partitions only by force, and then they are lost';

CREATE FUNCTION shardman.leave_cluster(drop_tables boolean DEFAULT false) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'leave_cluster_wrapper';
COMMENT ON FUNCTION shardman.leave_cluster(boolean) IS 'on a server that was removed from its cluster, or is refused by it: forgets the cluster; with drop_tables, its sharded and replicated tables and managed sequences too, and the server is ready to join again';

REVOKE ALL ON FUNCTION shardman.rm_node(integer, boolean), shardman.leave_cluster(boolean) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION shardman.leave_cluster(boolean) TO shardman_node;

CREATE VIEW shardman.cmd_log AS
    SELECT j.id, j.cmd_type, j.cmd_opts, j.status, j.message, j.owner, j.driver, j.attempt, j.state, j.progress,
           pg_catalog.to_timestamp(j.submitted_at / 1e6) AS submitted,
           pg_catalog.to_timestamp(j.started_at / 1e6) AS started,
           pg_catalog.to_timestamp(j.ended_at / 1e6) AS ended
    FROM pg_catalog.jsonb_to_recordset(shardman.jobs_json()::pg_catalog.jsonb) AS j(
        id bigint, cmd_type text, cmd_opts text[], status text, message text, owner text, driver integer,
        attempt bigint, state text, progress jsonb, submitted_at bigint, started_at bigint, ended_at bigint);
COMMENT ON VIEW shardman.cmd_log IS 'jobs of the cluster: what they do, how they stand (waiting, in progress, success, done, failed, canceled), who drives them; progress has what each node does';

CREATE VIEW shardman.cmd_opts AS
    SELECT j.id * 100 + o.position AS id, j.id AS cmd_id, o.opt
    FROM shardman.cmd_log AS j CROSS JOIN LATERAL pg_catalog.unnest(j.cmd_opts) WITH ORDINALITY AS o(opt, position);
COMMENT ON VIEW shardman.cmd_opts IS 'the options of jobs, in order';

GRANT SELECT ON shardman.cmd_log, shardman.cmd_opts TO PUBLIC;

-- catalog_sql/schema/moves.sql
CREATE SCHEMA shardman_moving;
COMMENT ON SCHEMA shardman_moving IS 'copies of partitions that a move has not finished; made by shardman only';
GRANT USAGE ON SCHEMA shardman_moving TO PUBLIC;

-- The first columns are the same on every node, written in a distributed
-- transaction; the rest is the destination's affair.
CREATE TABLE shardman.move (
    group_id    bigint,
    pnum        integer,
    job_id      bigint NOT NULL,
    source      integer NOT NULL,
    destination integer NOT NULL,
    started     timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
    phase       text NOT NULL DEFAULT 'starting',
    bytes_total bigint,
    rows_total  bigint,
    rows_copied bigint,
    snapshot    text,
    is_indexed  boolean NOT NULL DEFAULT false,
    applied     pg_lsn,
    behind      bigint,
    stays       boolean NOT NULL DEFAULT false,
    PRIMARY KEY (group_id, pnum)
);
COMMENT ON TABLE shardman.move IS 'partitions of colocation groups that are on the move; their tables cannot be altered meanwhile';
COMMENT ON COLUMN shardman.move.snapshot IS 'on the destination: what the copy was read with; null before it is complete';
COMMENT ON COLUMN shardman.move.stays IS 'the partition stays where it is, and the copy becomes a replica';
COMMENT ON COLUMN shardman.move.applied IS 'on the destination: every change before this position of the source is in the copy';
REVOKE ALL ON shardman.move FROM PUBLIC;
GRANT SELECT ON shardman.move TO PUBLIC;

CREATE FUNCTION shardman.move_work(work text) RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'move_work_wrapper';
COMMENT ON FUNCTION shardman.move_work(text) IS 'internal: the driver of a move has this node do a part of it';

CREATE FUNCTION shardman.move_part(part_name text, dest integer, src integer DEFAULT NULL) RETURNS bigint
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'move_part_wrapper';
COMMENT ON FUNCTION shardman.move_part(text, integer, integer) IS 'moves a partition, and those of the tables colocated with it, to another node while they are in use; returns the id of a job';

CREATE FUNCTION shardman.recreate_lost_partitions(rel regclass) RETURNS integer
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'recreate_lost_partitions_wrapper';
COMMENT ON FUNCTION shardman.recreate_lost_partitions(regclass) IS 'makes the partitions of a table, and of those colocated with it, that were lost with removed nodes anew, empty; returns how many partitions of the group there were';

CREATE FUNCTION shardman.rebalance(relation text DEFAULT NULL, by text DEFAULT 'count') RETURNS bigint
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'rebalance_wrapper';
COMMENT ON FUNCTION shardman.rebalance(text, text) IS 'moves partitions of a table and those colocated with it, or of all tables, until nodes hold alike, by ''count'' of partitions or by ''size''; returns the id of a job';

CREATE FUNCTION shardman.rebalance_plan(relation text DEFAULT NULL, by text DEFAULT 'count')
    RETURNS TABLE (part_name text, source integer, destination integer, bytes bigint, reason text)
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'rebalance_plan_wrapper';
COMMENT ON FUNCTION shardman.rebalance_plan(text, text) IS 'what shardman.rebalance would move, and why';

CREATE FUNCTION shardman.drain_node(id integer) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'drain_node_wrapper';
COMMENT ON FUNCTION shardman.drain_node(integer) IS 'moves all partitions of a node to the others; returns the id of a job';

CREATE TABLE shardman.switched_table (
    rel         oid PRIMARY KEY,
    switched_by xid8 NOT NULL
);
COMMENT ON TABLE shardman.switched_table IS 'ordinary and replicated tables that have taken the place of another one, by which transaction of this node: older snapshots do not see their rows';
REVOKE ALL ON shardman.switched_table FROM PUBLIC;

-- Written by every node as part of a change of the schema.
CREATE TABLE shardman.pinned_partition (
    group_id bigint,
    pnum     integer,
    node_id  integer NOT NULL,
    is_alone boolean NOT NULL,
    PRIMARY KEY (group_id, pnum),
    FOREIGN KEY (group_id, pnum) REFERENCES shardman.placement ON DELETE CASCADE
);
COMMENT ON TABLE shardman.pinned_partition IS 'partitions of colocation groups that stay on a node; the same on every node';
COMMENT ON COLUMN shardman.pinned_partition.is_alone IS 'whether only pinned partitions may be on that node';
REVOKE ALL ON shardman.pinned_partition FROM PUBLIC;
GRANT SELECT ON shardman.pinned_partition TO PUBLIC;

CREATE FUNCTION shardman.pin(relation regclass, key "any", node integer, alone boolean DEFAULT false) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'pin_wrapper';
COMMENT ON FUNCTION shardman.pin(regclass, "any", integer, boolean) IS 'moves the partition with the rows of a key, and those of the tables colocated with it, to a node and keeps it there; with alone, partitions that are not pinned leave that node; several distribution columns are given as ROW(…); returns the id of a job';

CREATE FUNCTION shardman.unpin(relation regclass, key "any") RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'unpin_wrapper';
COMMENT ON FUNCTION shardman.unpin(regclass, "any") IS 'lets a pinned partition move again as any other';

CREATE VIEW shardman.pins AS
    SELECT p.rel, p.pnum, p.part_name, i.node_id, i.is_alone AS alone, p.node_id = i.node_id AS in_place
    FROM shardman.pinned_partition AS i
         JOIN shardman.sharded_table AS t ON t.group_id = i.group_id
         JOIN shardman.parts AS p ON p.rel = t.rel AND p.pnum = i.pnum;
COMMENT ON VIEW shardman.pins IS 'partitions that shardman.pin() keeps on a node';
COMMENT ON COLUMN shardman.pins.rel IS 'sharded table';
COMMENT ON COLUMN shardman.pins.pnum IS 'number of the partition';
COMMENT ON COLUMN shardman.pins.part_name IS 'name of the partition';
COMMENT ON COLUMN shardman.pins.node_id IS 'node that it is pinned to';
COMMENT ON COLUMN shardman.pins.alone IS 'whether only pinned partitions may be there';
COMMENT ON COLUMN shardman.pins.in_place IS 'whether it is there';
GRANT SELECT ON shardman.pins TO PUBLIC;

CREATE FUNCTION shardman.move_forward(slot text, applied text) RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'move_forward_wrapper';
COMMENT ON FUNCTION shardman.move_forward(text, text) IS 'internal: releases changes that a move''s destination has applied and returns up to where there are others';

-- Values are printed so that every session reads them alike.
CREATE FUNCTION shardman.move_changes(slot text, max_changes integer, OUT lsn text, OUT xid text, OUT data text)
    RETURNS SETOF record
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
    -- Not a line in the log for each look at the changes; errors reach the destination's log.
    SET bytea_output = 'hex' SET log_min_messages = 'fatal'
    AS $$
        SELECT lsn::text, xid::text, data::text
        FROM pg_logical_slot_peek_binary_changes(slot, NULL, max_changes, 'proto_version', '1', 'publication_names', slot)
    $$;
COMMENT ON FUNCTION shardman.move_changes(text, integer) IS 'internal: changes that a move''s destination has not applied';

REVOKE ALL ON FUNCTION shardman.move_work(text), shardman.move_forward(text, text), shardman.move_changes(text, integer) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION shardman.move_work(text) TO shardman_node;

-- What nodes tell each other.
CREATE FUNCTION shardman.local_part_sizes() RETURNS jsonb
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT jsonb_build_object(
            'map', (SELECT coalesce(md5(string_agg(format('%s %s %s', group_id, pnum, node_id), ',' ORDER BY group_id, pnum)), '')
                    FROM shardman.placement),
            'sizes', coalesce(jsonb_agg(jsonb_build_array(s.group_id, s.pnum, s.bytes)), '[]'))
        FROM (SELECT t.group_id, p.pnum, sum(pg_total_relation_size(s.relid))::bigint AS bytes
              FROM shardman.sharded_table AS t
                   JOIN shardman.placement AS p ON p.group_id = t.group_id
                   JOIN pg_inherits AS i ON i.inhparent = t.rel
                   JOIN pg_class AS c ON c.oid = i.inhrelid AND c.relkind <> 'f' AND c.relname ~ ('_' || p.pnum || '$')
                   CROSS JOIN LATERAL pg_partition_tree(c.oid) AS s
              WHERE p.node_id = shardman.my_id()
              GROUP BY t.group_id, p.pnum) AS s
    $$;
COMMENT ON FUNCTION shardman.local_part_sizes() IS 'internal: bytes of the partitions of each colocation group that are on this node, and a digest of its shard map';

CREATE FUNCTION shardman.local_moves() RETURNS jsonb
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT coalesce(jsonb_agg(to_jsonb(m)), '[]')
        FROM (SELECT m.job_id, m.group_id, m.pnum, m.source, m.destination, m.phase, m.started,
                     m.bytes_total, m.rows_total, m.behind,
                     c.names AS part_names, c.bytes AS bytes_copied,
                     coalesce(m.rows_copied, c.rows, 0) AS rows_copied
              FROM shardman.move AS m
                   CROSS JOIN LATERAL (
                       SELECT array_agg(l.relname ORDER BY t.table_id) AS names,
                              coalesce(sum(greatest(pg_table_size(k.oid), (SELECT sum(pg_table_size(s.relid)) FROM pg_partition_tree(k.oid) AS s), p.param1)), 0)::bigint AS bytes,
                              max(p.param3) AS rows
                       FROM shardman.sharded_table AS t
                            JOIN pg_inherits AS i ON i.inhparent = t.rel
                            JOIN pg_class AS l ON l.oid = i.inhrelid AND l.relname ~ ('_' || m.pnum || '$')
                            LEFT JOIN pg_class AS k ON k.relname = l.relname AND k.relnamespace = 'shardman_moving'::regnamespace
                            LEFT JOIN pg_stat_get_progress_info('COPY') AS p ON p.relid = k.oid
                       WHERE t.group_id = m.group_id) AS c
              WHERE m.destination = shardman.my_id()) AS m
    $$;
COMMENT ON FUNCTION shardman.local_moves() IS 'internal: moves to this node, as shardman.stat_progress_move shows them';

CREATE FUNCTION shardman.local_leftovers() RETURNS jsonb
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
        WITH live AS (
            SELECT 'shardman_move_' || m.group_id || '_' || m.pnum AS name, m.group_id, m.pnum
            FROM shardman.move AS m JOIN shardman.cmd_log AS j ON j.id = m.job_id
            WHERE j.status IN ('waiting', 'in progress')),
        found AS (
            SELECT 'replication slot' AS kind, slot_name::text AS name,
                   format('holds back %s of WAL', pg_size_pretty(pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn))) AS detail
            FROM pg_replication_slots
            WHERE starts_with(slot_name, 'shardman_move_') AND slot_name NOT IN (SELECT name FROM live)
            UNION ALL
            SELECT 'publication', pubname::text, ''
            FROM pg_publication
            WHERE starts_with(pubname, 'shardman_move_') AND pubname NOT IN (SELECT name FROM live)
            UNION ALL
            SELECT 'table', format('shardman_moving.%I', c.relname),
                   pg_size_pretty(greatest(pg_table_size(c.oid), (SELECT sum(pg_table_size(s.relid)) FROM pg_partition_tree(c.oid) AS s)))
            FROM pg_class AS c
            WHERE c.relnamespace = 'shardman_moving'::regnamespace AND c.relkind IN ('r', 'p')
              AND NOT EXISTS (SELECT FROM live AS v JOIN shardman.sharded_table AS t ON t.group_id = v.group_id
                              WHERE c.relname ~ ('^shard_' || t.table_id || '_.*_' || v.pnum || '$'))
            UNION ALL
            SELECT 'move', format('partition %s of group %s', m.pnum, m.group_id), format('of job %s', m.job_id)
            FROM shardman.move AS m
            WHERE (m.group_id, m.pnum) NOT IN (SELECT v.group_id, v.pnum FROM live AS v)
            UNION ALL
            SELECT 'replica identity', format('shardman_data.%I', c.relname), ''
            FROM pg_class AS c
            WHERE c.relnamespace = 'shardman_data'::regnamespace AND c.relreplident = 'f'
              -- Changes of those with replicas are sent for good.
              AND NOT EXISTS (SELECT FROM pg_publication_rel AS r JOIN pg_publication AS b ON b.oid = r.prpubid
                              WHERE r.prrelid = c.oid AND starts_with(b.pubname, 'shardman_replica_'))
              AND NOT EXISTS (SELECT FROM live AS v JOIN shardman.sharded_table AS t ON t.group_id = v.group_id
                              WHERE c.relname ~ ('^shard_' || t.table_id || '_.*_' || v.pnum || '(_s[0-9]+)?$')))
        SELECT coalesce(jsonb_agg(to_jsonb(f)), '[]') FROM found AS f
    $$;
COMMENT ON FUNCTION shardman.local_leftovers() IS 'internal: this node''s part of shardman.leftovers()';

CREATE FUNCTION shardman.leftovers() RETURNS TABLE (node_id integer, kind text, name text, detail text)
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT n.node_id, f.kind, f.name, f.detail
        FROM shardman.on_all_nodes('leftovers') AS n
             CROSS JOIN LATERAL jsonb_to_recordset(n.answer) AS f(kind text, name text, detail text)
        ORDER BY 1, 2, 3
    $$;
COMMENT ON FUNCTION shardman.leftovers() IS 'what is on any node of moves that nobody works at any more: replication slots, publications, half-filled tables; empty unless something is wrong';

CREATE VIEW shardman.stat_progress_move AS
    SELECT m.job_id, m.part_names, m.source, m.destination, m.phase,
           m.bytes_copied, m.bytes_total, m.rows_copied, m.rows_total, m.behind AS lag_bytes, m.started,
           CASE WHEN m.phase = 'copying' AND m.bytes_copied > 0 AND m.bytes_total > m.bytes_copied
                THEN pg_catalog.clock_timestamp()
                     + (pg_catalog.clock_timestamp() - m.started)
                       * ((m.bytes_total - m.bytes_copied)::double precision / m.bytes_copied)
           END AS estimated_end
    FROM shardman.on_all_nodes('moves') AS n
         CROSS JOIN LATERAL pg_catalog.jsonb_to_recordset(n.answer) AS m(
             job_id bigint, part_names text[], source integer, destination integer, phase text,
             bytes_copied bigint, bytes_total bigint, rows_copied bigint, rows_total bigint, behind bigint,
             started timestamptz);
COMMENT ON VIEW shardman.stat_progress_move IS 'moves that are going on, on all nodes: a row for each, with the leaves that travel together';

REVOKE ALL ON FUNCTION
    shardman.pin(regclass, "any", integer, boolean), shardman.unpin(regclass, "any"),
    shardman.move_part(text, integer, integer), shardman.recreate_lost_partitions(regclass), shardman.rebalance(text, text), shardman.drain_node(integer),
    shardman.rebalance_plan(text, text), shardman.local_part_sizes(), shardman.local_moves(), shardman.local_leftovers()
    FROM PUBLIC;
GRANT EXECUTE ON FUNCTION shardman.local_part_sizes(), shardman.local_moves(), shardman.local_leftovers() TO shardman_node;
GRANT SELECT ON shardman.stat_progress_move TO PUBLIC;

-- catalog_sql/schema/replicas.sql
-- Replicas of partitions on other nodes.
CREATE SCHEMA shardman_replica;
COMMENT ON SCHEMA shardman_replica IS 'replicas of partitions that other nodes write; made by shardman only';
GRANT USAGE ON SCHEMA shardman_replica TO PUBLIC;

CREATE TABLE shardman.replica_level (
    group_id bigint PRIMARY KEY,
    replicas integer NOT NULL
);
COMMENT ON TABLE shardman.replica_level IS 'how many replicas the partitions of colocation groups are to have; the same on every node';

CREATE TABLE shardman.held_replica (
    group_id    bigint,
    pnum        integer,
    source      integer NOT NULL,
    since       pg_lsn NOT NULL,
    is_complete boolean NOT NULL,
    made        timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
    PRIMARY KEY (group_id, pnum)
);
COMMENT ON TABLE shardman.held_replica IS 'replicas that this node has, of partitions of every table of a colocation group';
COMMENT ON COLUMN shardman.held_replica.source IS 'the node that writes the partition';
COMMENT ON COLUMN shardman.held_replica.since IS 'a position there: changes from here on are brought into the replica';
COMMENT ON COLUMN shardman.held_replica.is_complete IS 'whether the source sends all changes';

CREATE TABLE shardman.replica_source (
    node_id integer PRIMARY KEY,
    applied bigint NOT NULL,
    lost_life bigint NOT NULL DEFAULT 0
);
COMMENT ON TABLE shardman.replica_source IS 'how far this node has brought the changes of others into replicas';
COMMENT ON COLUMN shardman.replica_source.applied IS 'the last piece of what was received';
COMMENT ON COLUMN shardman.replica_source.lost_life IS 'of the node when others went on with its partitions: what it had not decided by then never will be';

-- By the name that it has where the decisions are made, as all that is replicated.
CREATE TABLE shardman_replica.commit_decision (LIKE shardman.commit_decision);
ALTER TABLE shardman_replica.commit_decision ADD PRIMARY KEY (coordinator, life, xid);
COMMENT ON TABLE shardman_replica.commit_decision IS 'decisions of nodes whose partitions have replicas here';

REVOKE ALL ON shardman.replica_level, shardman.held_replica, shardman.replica_source, shardman_replica.commit_decision FROM PUBLIC;
GRANT SELECT ON shardman.replica_level, shardman.held_replica, shardman.replica_source TO PUBLIC;

-- It receives the changes.
ALTER ROLE shardman_node REPLICATION;

CREATE FUNCTION shardman.set_replevel(relation regclass, replevel integer) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'set_replevel_wrapper';
COMMENT ON FUNCTION shardman.set_replevel(regclass, integer) IS 'has other nodes keep so many replicas of each partition of a table, and of the tables colocated with it';

CREATE FUNCTION shardman.create_replica(part_name text, dest integer) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'create_replica_wrapper';
COMMENT ON FUNCTION shardman.create_replica(text, integer) IS 'makes a replica of a partition, and of those of the tables colocated with it, on a node; returns the id of a job';

CREATE FUNCTION shardman.drop_replica(part_name text, node integer) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'drop_replica_wrapper';
COMMENT ON FUNCTION shardman.drop_replica(text, integer) IS 'drops the replica of a partition on a node; another one is made if the table is to have more';

CREATE FUNCTION shardman.drain_node(id integer, promote boolean) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'drain_node_by_wrapper';
COMMENT ON FUNCTION shardman.drain_node(integer, boolean) IS 'has the partitions of a node go on elsewhere: with promote from their replicas, in a moment, else by moving rows; returns the id of a job';

CREATE FUNCTION shardman.finish_replicas(source integer, lost_life bigint) RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'finish_replicas_wrapper';
COMMENT ON FUNCTION shardman.finish_replicas(integer, bigint) IS 'internal: brings the last changes of a node that is down, or hands its partitions over, into their replicas here';

CREATE FUNCTION shardman.lease_replicas(holder integer) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'lease_replicas_wrapper';
COMMENT ON FUNCTION shardman.lease_replicas(integer) IS 'internal: has this node wait with each commit for a node with replicas of its partitions, which may answer readers that long';

CREATE FUNCTION shardman.settle_replicas(table_id bigint) RETURNS SETOF integer
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'settle_replicas_wrapper';
COMMENT ON FUNCTION shardman.settle_replicas(bigint) IS 'internal: sends all changes of a table that is about to be altered; returns the nodes whose replicas lack some';
GRANT EXECUTE ON FUNCTION shardman.settle_replicas(bigint) TO PUBLIC;

-- Indexes of constraints come and go with these. Equal indexes are told apart by their number.
CREATE FUNCTION shardman.index_differences(parent oid, replica oid, finder name) RETURNS SETOF text
    LANGUAGE sql VOLATILE STRICT SET search_path = pg_catalog, pg_temp
    AS $$
        WITH described AS (
            SELECT i.indrelid, i.indexrelid, h.command,
                   substr(pg_get_indexdef(i.indexrelid),
                          1 + length(format('%s %I ON %s%s', h.command, c.relname, CASE c.relkind WHEN 'I' THEN 'ONLY ' END, i.indrelid::regclass))) AS rest
            FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid,
                 LATERAL (SELECT CASE WHEN i.indisunique THEN 'CREATE UNIQUE INDEX' ELSE 'CREATE INDEX' END) AS h(command)
            WHERE (i.indrelid = parent OR i.indrelid = replica AND i.indisvalid AND c.relname <> finder)
              AND NOT EXISTS (SELECT FROM pg_constraint AS k
                              WHERE (k.conrelid, k.conindid) = (i.indrelid, i.indexrelid) AND k.contype IN ('p', 'u', 'x'))),
        numbered AS (SELECT *, row_number() OVER (PARTITION BY indrelid, command, rest) AS number FROM described)
        SELECT CASE WHEN r.indexrelid IS NULL THEN format('%s ON %s%s', command, replica::regclass, rest)
                    ELSE format('DROP INDEX %s', r.indexrelid::regclass) END
        FROM (SELECT * FROM numbered WHERE indrelid = parent) AS p
             FULL JOIN (SELECT * FROM numbered WHERE indrelid = replica) AS r USING (command, rest, number)
        WHERE p.indexrelid IS NULL OR r.indexrelid IS NULL
    $$;
COMMENT ON FUNCTION shardman.index_differences(oid, oid, name) IS 'internal: the statements that give a replica the indexes of its table';
GRANT EXECUTE ON FUNCTION shardman.index_differences(oid, oid, name) TO PUBLIC;

CREATE FUNCTION shardman.local_replicas() RETURNS jsonb
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT coalesce(jsonb_agg(to_jsonb(h)), '[]')
        FROM (SELECT group_id, pnum, source, is_complete, (extract(epoch FROM made) * 1000000)::bigint AS made
              FROM shardman.held_replica) AS h
    $$;
COMMENT ON FUNCTION shardman.local_replicas() IS 'internal: the replicas that this node has';

REVOKE ALL ON FUNCTION shardman.set_replevel(regclass, integer), shardman.create_replica(text, integer), shardman.drop_replica(text, integer),
    shardman.finish_replicas(integer, bigint), shardman.drain_node(integer, boolean), shardman.local_replicas() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION shardman.finish_replicas(integer, bigint), shardman.local_replicas() TO shardman_node;

CREATE FUNCTION shardman.list_replica_holders() RETURNS TABLE (node_id integer, in_sync integer[])
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'list_replica_holders_wrapper';
COMMENT ON FUNCTION shardman.list_replica_holders() IS 'internal: the rows of shardman.replica_holders';

CREATE VIEW shardman.replica_holders AS SELECT * FROM shardman.list_replica_holders();
COMMENT ON VIEW shardman.replica_holders IS 'the nodes that have all changes of a node''s partitions: it waits for them with each commit, and they go on in its place';
COMMENT ON COLUMN shardman.replica_holders.node_id IS 'node that writes the partitions';
COMMENT ON COLUMN shardman.replica_holders.in_sync IS 'nodes that have all changes of them';
GRANT SELECT ON shardman.replica_holders TO PUBLIC;

CREATE VIEW shardman.replicas AS
    SELECT p.rel, p.pnum, p.part_name, p.node_id AS source, n.node_id,
           r.is_complete AND n.node_id = ANY (h.in_sync) AS in_sync
    FROM shardman.on_all_nodes('replicas') AS n
         CROSS JOIN LATERAL pg_catalog.jsonb_to_recordset(n.answer) AS r(group_id bigint, pnum integer, source integer, is_complete boolean)
         JOIN shardman.sharded_table AS t ON t.group_id = r.group_id
         JOIN shardman.parts AS p ON p.rel = t.rel AND p.pnum = r.pnum AND p.node_id = r.source
         LEFT JOIN shardman.replica_holders AS h ON h.node_id = r.source;
COMMENT ON VIEW shardman.replicas IS 'the replicas of partitions on all nodes: source writes the partition, node_id has the replica; one in sync has all that was acknowledged, and takes the partition''s place when source is lost';
COMMENT ON COLUMN shardman.replicas.rel IS 'sharded table';
COMMENT ON COLUMN shardman.replicas.pnum IS 'number of the partition';
COMMENT ON COLUMN shardman.replicas.part_name IS 'name of the partition, for shardman.drop_replica()';
COMMENT ON COLUMN shardman.replicas.source IS 'node that writes the partition';
COMMENT ON COLUMN shardman.replicas.node_id IS 'node that has the replica';
COMMENT ON COLUMN shardman.replicas.in_sync IS 'whether it goes on with the partition when source is lost';
GRANT SELECT ON shardman.replicas TO PUBLIC;

-- catalog_sql/schema/health.sql
-- What an operator asks first.
CREATE FUNCTION shardman.sizes(nodes integer, clients integer, logs integer DEFAULT 0)
    RETURNS TABLE (name text, minimum integer, recommended integer)
    LANGUAGE c STRICT IMMUTABLE PARALLEL SAFE AS 'MODULE_PATHNAME', 'sizes_wrapper';
COMMENT ON FUNCTION shardman.sizes(integer, integer, integer) IS 'what settings of each server have to be in a cluster of so many nodes with so many clients each and so many logs: with less than the minimum something never goes on, with less than what is recommended something waits';

CREATE FUNCTION shardman.local_health() RETURNS jsonb
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT jsonb_build_object(
            'raft', shardman.raft_status_json()::jsonb,
            'positions', (SELECT jsonb_object_agg(queue, applied_index) FROM shardman.log_position),
            'failures', (SELECT coalesce(jsonb_agg(format('entry %s: %s', log_position, message)), '[]') FROM shardman.ddl_failure),
            'digest', shardman.schema_digest(),
            'prepared', (SELECT coalesce(jsonb_agg(jsonb_build_object(
                                    'gid', gid, 'age', extract(epoch FROM clock_timestamp() - prepared))), '[]')
                         FROM pg_prepared_xacts WHERE database = current_database() AND starts_with(gid, 'sc_')),
            'invalid', (SELECT coalesce(jsonb_agg(format('%I.%I', n.nspname, x.relname)), '[]')
                        FROM pg_index AS i
                             JOIN pg_class AS x ON x.oid = i.indexrelid
                             JOIN pg_namespace AS n ON n.oid = x.relnamespace
                        WHERE NOT (i.indisvalid AND i.indisready)
                          AND (n.nspname = 'shardman_data'
                               OR i.indrelid IN (SELECT rel FROM shardman.sharded_table
                                                 UNION ALL SELECT rel FROM shardman.replicated_table))),
            'settings', (SELECT jsonb_object_agg(name, setting) FROM pg_settings
                         WHERE name IN ('max_prepared_transactions', 'wal_level', 'shardman.database', 'shardman.node_timeout')),
            'sizes', (SELECT jsonb_object_agg(p.name, p.setting) FROM shardman.sizes(1, 1) AS s JOIN pg_settings AS p ON p.name = s.name),
            'versions', jsonb_build_object(
                'library', (SELECT library FROM shardman.version_info()),
                'extension', (SELECT extversion FROM pg_extension WHERE extname = 'shardman'),
                'PostgreSQL', current_setting('server_version_num')::integer / 10000),
            'clock', extract(epoch FROM clock_timestamp()))
    $$;
COMMENT ON FUNCTION shardman.local_health() IS 'internal: what this node tells shardman.health() of itself';

CREATE FUNCTION shardman.local_schema() RETURNS jsonb
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$ SELECT coalesce(jsonb_object_agg(object, md5(definition)), '{}') FROM shardman.schema_objects() $$;
COMMENT ON FUNCTION shardman.local_schema() IS 'internal: what this node tells shardman.health() when schemas differ';

CREATE FUNCTION shardman.health() RETURNS TABLE ("check" text, ok boolean, detail text)
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
        WITH answer AS MATERIALIZED (SELECT node_id AS id, answer AS a FROM shardman.on_all_nodes('health')),
        job AS MATERIALIZED (SELECT * FROM shardman.cmd_log WHERE status IN ('waiting', 'in progress')),
        -- One that has just ended may have moved what this statement's snapshot shows elsewhere.
        mover AS MATERIALIZED (
            SELECT FROM shardman.cmd_log
            WHERE cmd_type IN ('pin', 'rebalance', 'move', 'drain_node') AND (ended IS NULL OR ended > statement_timestamp() - interval '2 s')),
        witness AS (SELECT id FROM shardman.node WHERE state = 'witness'),
        -- Asked for only if there is a difference.
        definition AS MATERIALIZED (
            SELECT n.node_id AS id, o.key AS object, o.value AS hash
            FROM shardman.on_all_nodes('schema') AS n, jsonb_each_text(n.answer) AS o
            WHERE n.node_id NOT IN (SELECT id FROM witness)
              AND (SELECT count(DISTINCT a->>'digest') FROM answer WHERE id NOT IN (SELECT id FROM witness)) > 1),
        difference(position, detail) AS (
            SELECT row_number() OVER (ORDER BY object),
                   format(CASE count(*) WHEN 1 THEN '%s is on node %s only' ELSE '%s differs: that of node %s' END,
                          object, string_agg(nodes, ' from that of node ' ORDER BY nodes))
            FROM (SELECT object, string_agg(id::text, ', ' ORDER BY id) AS nodes, count(*) AS number
                  FROM definition GROUP BY object, hash) AS d
            GROUP BY object
            HAVING count(*) > 1 OR min(number) < (SELECT count(DISTINCT id) FROM definition)),
        -- One row a trouble; a check without one is all right.
        trouble(name, detail) AS (
            SELECT 'nodes answer', format('node %s (%s) does not answer', n.id, n.name)
            FROM shardman.node AS n WHERE n.id NOT IN (SELECT id FROM answer)
            UNION ALL
            SELECT 'nodes are active', format('node %s (%s) is %s', n.id, n.name, n.state)
            FROM shardman.node AS n WHERE n.state NOT IN ('active', 'witness')
            UNION ALL
            SELECT 'metadata log has a leader', format('node %s: %s', id, coalesce(a->'raft'->>'reason', 'knows no leader'))
            FROM answer WHERE a->'raft'->>'leader' IS NULL OR a->'raft'->>'state' IN ('stopped', 'barred')
            UNION ALL
            SELECT 'metadata log has a leader', format('node %s leads and has not heard from a majority for %s ms', id,
                                                       a->'raft'->>'millis_since_quorum_ack')
            FROM answer
            WHERE a->'raft'->>'state' = 'leader' AND (a->'raft'->>'millis_since_quorum_ack')::bigint > 3000
            UNION ALL
            SELECT 'metadata log is applied', format('node %s is at %s of %s', id, a->'positions'->>'nodes', m.last)
            FROM answer, (SELECT max((a->'raft'->>'applied_index')::bigint) AS last FROM answer) AS m
            -- An entry takes a moment, and those of row logs are told about now and then.
            WHERE (a->'raft'->>'applied_index')::bigint < m.last - 900 OR (a->'positions'->>'nodes')::bigint < m.last - 900
            UNION ALL
            SELECT 'schema changes are applied', format('node %s stands at %s', id, f)
            FROM answer, jsonb_array_elements_text(a->'failures') AS f
            UNION ALL
            SELECT 'schema is the same', detail FROM difference WHERE position <= 20
            UNION ALL
            SELECT 'schema is the same', format('… and %s more', count(*) - 20) FROM difference HAVING count(*) > 20
            UNION ALL
            SELECT 'no old prepared transactions', format('node %s: "%s" for %s s', id, p.gid, round(p.age))
            FROM answer, jsonb_to_recordset(a->'prepared') AS p(gid text, age numeric) WHERE p.age > 15
            UNION ALL
            SELECT 'indexes are valid', format('node %s: %s', id, i)
            FROM answer, jsonb_array_elements_text(a->'invalid') AS i
            -- While one is built it is not valid yet.
            WHERE NOT EXISTS (SELECT FROM job WHERE cmd_type IN ('create_index', 'reindex'))
            UNION ALL
            SELECT 'nothing is left over', format('node %s: %s %s %s', node_id, kind, name, l.detail)
            FROM shardman.leftovers() AS l
            UNION ALL
            SELECT 'partitions have a node', format('%s of %s are lost: node %s was removed', count(*), rel, node_id)
            FROM shardman.parts WHERE node_id NOT IN (SELECT id FROM shardman.node) GROUP BY rel, node_id
            UNION ALL
            SELECT 'pinned partitions are in place', format('%s is on node %s and not on node %s', i.part_name, p.node_id, i.node_id)
            FROM shardman.pins AS i JOIN shardman.parts AS p ON p.rel = i.rel AND p.pnum = i.pnum
            WHERE NOT i.in_place AND NOT EXISTS (SELECT FROM mover)
            UNION ALL
            SELECT 'pinned partitions are in place', format('%s partitions that are not pinned are on node %s, too', count(*), p.node_id)
            FROM shardman.parts AS p
            WHERE p.node_id IN (SELECT node_id FROM shardman.pins WHERE alone)
              AND NOT EXISTS (SELECT FROM shardman.pins AS i WHERE i.rel = p.rel AND i.pnum = p.pnum)
              AND NOT EXISTS (SELECT FROM mover)
            GROUP BY p.node_id
            UNION ALL
            SELECT 'standbys are in sync', format('that of node %s is not: it takes no place by itself', node_id)
            FROM shardman.standbys WHERE NOT in_sync
            UNION ALL
            SELECT 'partitions have their replicas', format('%s of %s: %s of %s are there', p.part_name, p.rel, count(r.node_id), l.replicas)
            FROM shardman.replica_level AS l
                 JOIN shardman.sharded_table AS t ON t.group_id = l.group_id AND t.table_id = l.group_id
                 JOIN shardman.parts AS p ON p.rel = t.rel
                 LEFT JOIN shardman.replicas AS r ON r.part_name = p.part_name AND r.in_sync
            GROUP BY p.part_name, p.rel, l.replicas HAVING count(r.node_id) < l.replicas
            UNION ALL
            SELECT 'settings fit', format('node %s cannot prepare transactions: max_prepared_transactions is 0', id)
            FROM answer WHERE a->'settings'->>'max_prepared_transactions' = '0'
            UNION ALL
            SELECT 'settings fit', format('node %s has wal_level = %s; no partition moves from there: set logical', id, a->'settings'->>'wal_level')
            FROM answer WHERE a->'settings'->>'wal_level' <> 'logical'
            UNION ALL
            SELECT 'settings fit', format('node %s has %s = %s; what needs more never goes on: set %s', id, s.name, a->'sizes'->>s.name, s.recommended)
            FROM answer, shardman.sizes((SELECT count(*)::integer FROM shardman.node), 50, (SELECT count(*)::integer FROM shardman.logs)) AS s
            WHERE (a->'sizes'->>s.name)::integer < s.minimum AND s.name <> 'max_prepared_transactions'
            UNION ALL
            SELECT 'settings fit', format('%s differs: %s', s.key, string_agg(format('%s on node %s', s.value, id), ', ' ORDER BY id))
            FROM answer, jsonb_each_text(a->'settings') AS s WHERE s.key <> 'max_prepared_transactions'
            GROUP BY s.key HAVING count(DISTINCT s.value) > 1
            UNION ALL
            SELECT 'versions are the same', format('%s: %s', v.key, string_agg(format('%s on node %s', v.value, id), ', ' ORDER BY id))
            FROM answer, jsonb_each_text(a->'versions') AS v GROUP BY v.key HAVING count(DISTINCT v.value) > 1
            UNION ALL
            SELECT 'clocks agree', format('they are %s s apart', round(max((a->>'clock')::numeric) - min((a->>'clock')::numeric)))
            FROM answer HAVING max((a->>'clock')::numeric) - min((a->>'clock')::numeric) > 5
            UNION ALL
            SELECT 'jobs go on', format('job %s: %s', id, message) FROM job WHERE message <> ''),
        checks AS (
            SELECT * FROM unnest(ARRAY[
                'nodes answer', 'nodes are active', 'metadata log has a leader', 'metadata log is applied',
                'schema changes are applied', 'schema is the same', 'no old prepared transactions', 'indexes are valid',
                'nothing is left over', 'partitions have a node', 'pinned partitions are in place', 'standbys are in sync',
                'partitions have their replicas', 'settings fit', 'versions are the same', 'clocks agree',
                'jobs go on']) WITH ORDINALITY AS c(name, position))
        SELECT c.name, count(t.name) = 0, coalesce(string_agg(t.detail, '; ' ORDER BY t.detail), '')
        FROM checks AS c LEFT JOIN trouble AS t ON t.name = c.name
        GROUP BY c.position, c.name ORDER BY c.position
    $$;
COMMENT ON FUNCTION shardman.health() IS 'what may be wrong with the cluster, a row a check: whether all is well, and what is not';

REVOKE ALL ON FUNCTION shardman.local_health(), shardman.local_schema(), shardman.health() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION shardman.local_health(), shardman.local_schema() TO shardman_node;
GRANT EXECUTE ON FUNCTION shardman.health() TO pg_monitor;

-- catalog_sql/schema/statistics.sql
-- What PostgreSQL tells of one server, from all nodes together.
CREATE FUNCTION shardman.disk_space() RETURNS bigint[]
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'disk_space_wrapper';
COMMENT ON FUNCTION shardman.disk_space() IS 'internal: free and all bytes of the disk that has the least left, of those with this server''s data directory and its WAL';

CREATE FUNCTION shardman.local_links() RETURNS jsonb
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'local_links_wrapper';
COMMENT ON FUNCTION shardman.local_links() IS 'internal: this node''s rows of shardman.links';

CREATE VIEW shardman.links AS
    SELECT n.node_id, l.to_node_id, l.reason IS NULL AS ok, l.reason, l.hint
    FROM shardman.on_all_nodes('links') AS n
         CROSS JOIN LATERAL pg_catalog.jsonb_to_recordset(n.answer) AS l(to_node_id integer, reason text, hint text);
COMMENT ON VIEW shardman.links IS 'whether each node can log in to each other one, tried anew: what is in the way, and what mends it; nodes that cannot be asked from here have no rows';

REVOKE ALL ON FUNCTION shardman.local_links() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION shardman.local_links() TO shardman_node;
GRANT SELECT ON shardman.links TO pg_monitor;

CREATE FUNCTION shardman.certificate_end() RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'certificate_end_wrapper';
COMMENT ON FUNCTION shardman.certificate_end() IS 'internal: when the certificate of this node''s server ends, in seconds since 1970; null without TLS';

CREATE FUNCTION shardman.local_rows(view name) RETURNS jsonb
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
    DECLARE
        place name := 'pg_catalog';
        found jsonb;
    BEGIN
        IF view = 'pg_stat_statements' THEN
            -- An extension that not every server has.
            place := (SELECT n.nspname FROM pg_extension AS e JOIN pg_namespace AS n ON n.oid = e.extnamespace
                      WHERE e.extname = view);
        END IF;
        IF place IS NOT NULL THEN
            EXECUTE format('SELECT jsonb_agg(to_jsonb(v)) FROM %I.%I AS v', place, view) INTO found;
        END IF;
        IF starts_with(view, 'pg_stat_progress_') THEN
            -- Elsewhere the table has another oid, and those of other databases have no name here.
            found := (SELECT jsonb_agg(r || jsonb_build_object('relation', (r ->> 'relid')::oid::regclass))
                      FROM jsonb_array_elements(found) AS r
                      WHERE coalesce(r ->> 'datname', current_database()) = current_database());
        END IF;
        RETURN coalesce(found, '[]');
    END $$;
COMMENT ON FUNCTION shardman.local_rows(name) IS 'internal: the rows of one of PostgreSQL''s statistics views on this node';

CREATE FUNCTION shardman.local_server() RETURNS jsonb
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT jsonb_build_object(
            'started', pg_postmaster_start_time(),
            'connections', (SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'),
            'max_connections', current_setting('max_connections')::integer,
            'oldest_transaction', (SELECT clock_timestamp() - min(xact_start) FROM pg_stat_activity),
            'oldest_prepared', (SELECT clock_timestamp() - min(prepared) FROM pg_prepared_xacts),
            'xid_age', (SELECT max(age(datfrozenxid)) FROM pg_database),
            'slot_bytes', (SELECT max(pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn))::bigint FROM pg_replication_slots),
            'archiving_fails', (SELECT current_setting('archive_mode') <> 'off' AND last_failed_time IS NOT NULL
                                       AND last_failed_time > coalesce(last_archived_time, '-infinity')
                                FROM pg_stat_archiver),
            'database_bytes', pg_database_size(current_database()),
            'disk_free', d.space[1], 'disk_size', d.space[2],
            'certificate_end', to_timestamp(shardman.certificate_end()))
        FROM shardman.disk_space() AS d(space)
    $$;
COMMENT ON FUNCTION shardman.local_server() IS 'internal: this node''s row of shardman.servers';

CREATE FUNCTION shardman.local_parts() RETURNS jsonb
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT coalesce(jsonb_agg(jsonb_build_object(
                   'rel', t.rel::regclass::text, 'pnum', p.pnum, 'part_name', c.relname,
                   'bytes', s.bytes, 'rows', s.rows, 'rows_read', s.rows_read, 'rows_written', s.rows_written)), '[]')
        FROM shardman.sharded_table AS t
             JOIN pg_inherits AS i ON i.inhparent = t.rel
             JOIN pg_class AS c ON c.oid = i.inhrelid AND c.relkind <> 'f'
             JOIN shardman.placement AS p ON p.group_id = t.group_id
                                             AND p.pnum = substring(c.relname FROM '[0-9]+$')::integer
             CROSS JOIN LATERAL (
                 SELECT sum(pg_total_relation_size(s.relid))::bigint AS bytes, sum(s.n_live_tup)::bigint AS rows,
                        sum(s.seq_tup_read + coalesce(s.idx_tup_fetch, 0))::bigint AS rows_read,
                        sum(s.n_tup_ins + s.n_tup_upd + s.n_tup_del)::bigint AS rows_written
                 -- Itself, or its subpartitions.
                 FROM pg_partition_tree(c.oid) AS l JOIN pg_stat_all_tables AS s ON s.relid = l.relid
                 WHERE l.isleaf) AS s
        WHERE p.node_id = shardman.my_id()
    $$;
COMMENT ON FUNCTION shardman.local_parts() IS 'internal: this node''s rows of shardman.stat_parts';

CREATE VIEW shardman.servers AS
    SELECT n.node_id, s.started, s.connections, s.max_connections, s.oldest_transaction, s.oldest_prepared, s.xid_age,
           s.slot_bytes, s.archiving_fails, s.database_bytes, s.disk_free, s.disk_size, s.certificate_end
    FROM shardman.on_all_nodes('server') AS n
         CROSS JOIN LATERAL pg_catalog.jsonb_to_record(n.answer) AS s(
             started timestamptz, connections integer, max_connections integer, oldest_transaction interval,
             oldest_prepared interval, xid_age integer, slot_bytes bigint, archiving_fails boolean,
             database_bytes bigint, disk_free bigint, disk_size bigint, certificate_end timestamptz);
COMMENT ON VIEW shardman.servers IS 'what an operator watches on each server: connections, the oldest transaction and prepared transaction, the age of the oldest transaction id, WAL that slots hold back, whether archiving fails, sizes, when its certificate ends';

CREATE VIEW shardman.stat_parts AS
    SELECT p.rel::pg_catalog.regclass AS rel, p.pnum, n.node_id, p.part_name, p.bytes, p.rows, p.rows_read, p.rows_written
    FROM shardman.on_all_nodes('parts') AS n
         CROSS JOIN LATERAL pg_catalog.jsonb_to_recordset(n.answer) AS p(
             rel text, pnum integer, part_name name, bytes bigint, rows bigint, rows_read bigint, rows_written bigint);
COMMENT ON VIEW shardman.stat_parts IS 'the partitions of sharded tables where they are: bytes with indexes, rows by estimate, and rows that were read and written there since its statistics were reset';

-- PostgreSQL's own views. Columns are taken by name: pg_upgrade brings these definitions to versions
-- that have more of them.
CREATE VIEW shardman.gv_stat_activity AS
    SELECT n.node_id, (r.v).* FROM shardman.on_all_nodes('pg_stat_activity') AS n
        CROSS JOIN LATERAL (SELECT pg_catalog.jsonb_populate_recordset(NULL::pg_catalog.pg_stat_activity, n.answer) AS v) AS r;
CREATE VIEW shardman.gv_locks AS
    SELECT n.node_id, (r.v).* FROM shardman.on_all_nodes('pg_locks') AS n
        CROSS JOIN LATERAL (SELECT pg_catalog.jsonb_populate_recordset(NULL::pg_catalog.pg_locks, n.answer) AS v) AS r;
CREATE VIEW shardman.gv_prepared_xacts AS
    SELECT n.node_id, (r.v).* FROM shardman.on_all_nodes('pg_prepared_xacts') AS n
        CROSS JOIN LATERAL (SELECT pg_catalog.jsonb_populate_recordset(NULL::pg_catalog.pg_prepared_xacts, n.answer) AS v) AS r;
CREATE VIEW shardman.gv_stat_database AS
    SELECT n.node_id, (r.v).* FROM shardman.on_all_nodes('pg_stat_database') AS n
        CROSS JOIN LATERAL (SELECT pg_catalog.jsonb_populate_recordset(NULL::pg_catalog.pg_stat_database, n.answer) AS v) AS r;
CREATE VIEW shardman.gv_stat_user_tables AS
    SELECT n.node_id, (r.v).* FROM shardman.on_all_nodes('pg_stat_user_tables') AS n
        CROSS JOIN LATERAL (SELECT pg_catalog.jsonb_populate_recordset(NULL::pg_catalog.pg_stat_user_tables, n.answer) AS v) AS r;
CREATE VIEW shardman.gv_stat_user_indexes AS
    SELECT n.node_id, (r.v).* FROM shardman.on_all_nodes('pg_stat_user_indexes') AS n
        CROSS JOIN LATERAL (SELECT pg_catalog.jsonb_populate_recordset(NULL::pg_catalog.pg_stat_user_indexes, n.answer) AS v) AS r;
CREATE VIEW shardman.gv_stat_replication AS
    SELECT n.node_id, (r.v).* FROM shardman.on_all_nodes('pg_stat_replication') AS n
        CROSS JOIN LATERAL (SELECT pg_catalog.jsonb_populate_recordset(NULL::pg_catalog.pg_stat_replication, n.answer) AS v) AS r;
CREATE VIEW shardman.gv_replication_slots AS
    SELECT n.node_id, (r.v).* FROM shardman.on_all_nodes('pg_replication_slots') AS n
        CROSS JOIN LATERAL (SELECT pg_catalog.jsonb_populate_recordset(NULL::pg_catalog.pg_replication_slots, n.answer) AS v) AS r;
CREATE VIEW shardman.gv_stat_archiver AS
    SELECT n.node_id, (r.v).* FROM shardman.on_all_nodes('pg_stat_archiver') AS n
        CROSS JOIN LATERAL (SELECT pg_catalog.jsonb_populate_recordset(NULL::pg_catalog.pg_stat_archiver, n.answer) AS v) AS r;
CREATE VIEW shardman.gv_stat_progress_analyze AS
    SELECT n.node_id, r.answer ->> 'relation' AS relation, (r.v).*
    FROM shardman.on_all_nodes('pg_stat_progress_analyze') AS n
         CROSS JOIN LATERAL (
             SELECT a AS answer, pg_catalog.jsonb_populate_record(NULL::pg_catalog.pg_stat_progress_analyze, a) AS v
             FROM pg_catalog.jsonb_array_elements(n.answer) AS a) AS r;
CREATE VIEW shardman.gv_stat_progress_cluster AS
    SELECT n.node_id, r.answer ->> 'relation' AS relation, (r.v).*
    FROM shardman.on_all_nodes('pg_stat_progress_cluster') AS n
         CROSS JOIN LATERAL (
             SELECT a AS answer, pg_catalog.jsonb_populate_record(NULL::pg_catalog.pg_stat_progress_cluster, a) AS v
             FROM pg_catalog.jsonb_array_elements(n.answer) AS a) AS r;
CREATE VIEW shardman.gv_stat_progress_copy AS
    SELECT n.node_id, r.answer ->> 'relation' AS relation, (r.v).*
    FROM shardman.on_all_nodes('pg_stat_progress_copy') AS n
         CROSS JOIN LATERAL (
             SELECT a AS answer, pg_catalog.jsonb_populate_record(NULL::pg_catalog.pg_stat_progress_copy, a) AS v
             FROM pg_catalog.jsonb_array_elements(n.answer) AS a) AS r;
CREATE VIEW shardman.gv_stat_progress_create_index AS
    SELECT n.node_id, r.answer ->> 'relation' AS relation, (r.v).*
    FROM shardman.on_all_nodes('pg_stat_progress_create_index') AS n
         CROSS JOIN LATERAL (
             SELECT a AS answer, pg_catalog.jsonb_populate_record(NULL::pg_catalog.pg_stat_progress_create_index, a) AS v
             FROM pg_catalog.jsonb_array_elements(n.answer) AS a) AS r;
CREATE VIEW shardman.gv_stat_progress_basebackup AS
    SELECT n.node_id, (r.v).* FROM shardman.on_all_nodes('pg_stat_progress_basebackup') AS n
        CROSS JOIN LATERAL (SELECT pg_catalog.jsonb_populate_recordset(NULL::pg_catalog.pg_stat_progress_basebackup, n.answer) AS v) AS r;
-- Its other columns have different names in later versions.
CREATE VIEW shardman.gv_stat_progress_vacuum AS
    SELECT n.node_id, v.relation, v.pid, v.datid, v.datname, v.relid, v.phase, v.heap_blks_total, v.heap_blks_scanned,
           v.heap_blks_vacuumed, v.index_vacuum_count
    FROM shardman.on_all_nodes('pg_stat_progress_vacuum') AS n
         CROSS JOIN LATERAL pg_catalog.jsonb_to_recordset(n.answer) AS v(
             relation text, pid integer, datid oid, datname name, relid oid, phase text, heap_blks_total bigint,
             heap_blks_scanned bigint, heap_blks_vacuumed bigint, index_vacuum_count bigint);
CREATE VIEW shardman.gv_stat_statements AS
    SELECT n.node_id, s.userid, s.dbid, s.queryid, s.query, s.calls, s.total_exec_time, s.mean_exec_time, s.max_exec_time,
           s.rows, s.shared_blks_hit, s.shared_blks_read, s.temp_blks_written, s.wal_bytes
    FROM shardman.on_all_nodes('pg_stat_statements') AS n
         CROSS JOIN LATERAL pg_catalog.jsonb_to_recordset(n.answer) AS s(
             userid oid, dbid oid, queryid bigint, query text, calls bigint, total_exec_time double precision,
             mean_exec_time double precision, max_exec_time double precision, rows bigint, shared_blks_hit bigint,
             shared_blks_read bigint, temp_blks_written bigint, wal_bytes numeric);
COMMENT ON VIEW shardman.gv_stat_activity IS 'pg_stat_activity of all nodes';
COMMENT ON VIEW shardman.gv_locks IS 'pg_locks of all nodes; shardman.lock_graph has who waits for whom';
COMMENT ON VIEW shardman.gv_prepared_xacts IS 'pg_prepared_xacts of all nodes';
COMMENT ON VIEW shardman.gv_stat_database IS 'pg_stat_database of all nodes';
COMMENT ON VIEW shardman.gv_stat_user_tables IS 'pg_stat_user_tables of all nodes';
COMMENT ON VIEW shardman.gv_stat_user_indexes IS 'pg_stat_user_indexes of all nodes';
COMMENT ON VIEW shardman.gv_stat_replication IS 'pg_stat_replication of all nodes';
COMMENT ON VIEW shardman.gv_replication_slots IS 'pg_replication_slots of all nodes';
COMMENT ON VIEW shardman.gv_stat_archiver IS 'pg_stat_archiver of all nodes';
COMMENT ON VIEW shardman.gv_stat_progress_analyze IS 'pg_stat_progress_analyze of all nodes';
COMMENT ON VIEW shardman.gv_stat_progress_basebackup IS 'pg_stat_progress_basebackup of all nodes';
COMMENT ON VIEW shardman.gv_stat_progress_cluster IS 'pg_stat_progress_cluster of all nodes: CLUSTER and VACUUM FULL';
COMMENT ON VIEW shardman.gv_stat_progress_copy IS 'pg_stat_progress_copy of all nodes: COPY, and rows that shardman.distribute_table() and shardman.replicate_table() copy';
COMMENT ON VIEW shardman.gv_stat_progress_create_index IS 'pg_stat_progress_create_index of all nodes';
COMMENT ON VIEW shardman.gv_stat_progress_vacuum IS 'pg_stat_progress_vacuum of all nodes';
COMMENT ON VIEW shardman.gv_stat_statements IS 'pg_stat_statements of the nodes that have that extension';

REVOKE ALL ON FUNCTION shardman.certificate_end(), shardman.disk_space(), shardman.local_rows(name), shardman.local_server(), shardman.local_parts() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION shardman.local_rows(name), shardman.local_server(), shardman.local_parts() TO shardman_node;
GRANT SELECT ON shardman.servers, shardman.stat_parts, shardman.gv_stat_activity, shardman.gv_locks, shardman.gv_prepared_xacts,
    shardman.gv_stat_database, shardman.gv_stat_user_tables, shardman.gv_stat_user_indexes, shardman.gv_stat_replication,
    shardman.gv_replication_slots, shardman.gv_stat_archiver, shardman.gv_stat_statements, shardman.gv_stat_progress_analyze,
    shardman.gv_stat_progress_basebackup, shardman.gv_stat_progress_cluster, shardman.gv_stat_progress_copy,
    shardman.gv_stat_progress_create_index, shardman.gv_stat_progress_vacuum
    TO pg_monitor;

-- catalog_sql/schema/schemas.sql
-- Distributed schemas: all tables of one are together on one node.

CREATE TABLE shardman.distributed_schema (
    -- pg_upgrade gives schemas other OIDs.
    schema   name PRIMARY KEY,
    group_id bigint NOT NULL UNIQUE,
    node_id  integer NOT NULL
);
COMMENT ON TABLE shardman.distributed_schema IS 'schemas whose tables are kept together on one node';
COMMENT ON COLUMN shardman.distributed_schema.group_id IS 'the colocation group of its tables';
COMMENT ON COLUMN shardman.distributed_schema.node_id IS 'where its first table goes; with tables, the shard map says where they are';

-- Run by every node as part of a change of the schema, with all rights.
CREATE FUNCTION shardman.note_schema(schema name, group_id bigint, node_id integer) RETURNS void
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        INSERT INTO shardman.distributed_schema AS s VALUES ($1, $2, $3)
        ON CONFLICT (schema) DO UPDATE SET group_id = excluded.group_id, node_id = excluded.node_id;
        -- No table may get the group's number.
        UPDATE shardman.ddl_state SET last_table_id = greatest(last_table_id, $2);
    $$;
COMMENT ON FUNCTION shardman.note_schema(name, bigint, integer) IS 'internal: enters a distributed schema on this node';

CREATE FUNCTION shardman.forget_dropped_schemas() RETURNS void
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$ DELETE FROM shardman.distributed_schema WHERE schema NOT IN (SELECT nspname FROM pg_namespace) $$;
COMMENT ON FUNCTION shardman.forget_dropped_schemas() IS 'internal: removes distributed schemas that are no more from the catalogue of this node';

CREATE FUNCTION shardman.distribute_schema(schema regnamespace, node integer DEFAULT NULL) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'distribute_schema_wrapper';
COMMENT ON FUNCTION shardman.distribute_schema(regnamespace, integer) IS 'keeps all tables of a schema, with their rows, together on one node and has every node use them; new tables follow';

CREATE FUNCTION shardman.move_schema(schema regnamespace, node integer) RETURNS bigint
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'move_schema_wrapper';
COMMENT ON FUNCTION shardman.move_schema(regnamespace, integer) IS 'moves a distributed schema to another node while it is in use; returns the id of a job, or null if there was no table to move';

CREATE FUNCTION shardman.undistribute_schema(schema regnamespace) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'undistribute_schema_wrapper';
COMMENT ON FUNCTION shardman.undistribute_schema(regnamespace) IS 'makes the tables of a distributed schema, with their rows, ordinary ones of this node';

-- What stands in the way of tables that are to be made anew together; search_path is pg_catalog.
CREATE FUNCTION shardman.schema_obstacle(rels oid[]) RETURNS text
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT min(o.what) FROM (
            SELECT format('Table %s has partitions, inherits from a table, or another inherits from it.', c.oid::regclass) AS what
            FROM pg_class AS c
            WHERE c.oid = ANY (rels) AND (c.relkind = 'p' OR EXISTS (SELECT FROM pg_inherits AS i WHERE c.oid IN (i.inhrelid, i.inhparent)))
              AND c.oid NOT IN (SELECT rel FROM shardman.sharded_table)
            UNION ALL
            SELECT format('Table %s is unlogged.', c.oid::regclass) FROM pg_class AS c WHERE c.oid = ANY (rels) AND c.relpersistence = 'u'
            UNION ALL
            SELECT format('Table %s references table %s from another schema.', k.conrelid::regclass, k.confrelid::regclass)
            FROM pg_constraint AS k WHERE k.contype = 'f' AND k.confrelid = ANY (rels) AND k.conrelid <> ALL (rels)
            UNION ALL
            SELECT format('Table %s references table %s, which is in another schema and not replicated.', k.conrelid::regclass, k.confrelid::regclass)
            FROM pg_constraint AS k
            WHERE k.contype = 'f' AND k.conrelid = ANY (rels) AND k.confrelid <> ALL (rels)
              AND k.confrelid NOT IN (SELECT rel FROM shardman.replicated_table)
            UNION ALL
            SELECT format('Rule %I is on table %s.', r.rulename, r.ev_class::regclass) FROM pg_rewrite AS r WHERE r.ev_class = ANY (rels)
            UNION ALL
            SELECT format('Constraint %I of table %s excludes rows.', k.conname, k.conrelid::regclass)
            FROM pg_constraint AS k WHERE k.contype = 'x' AND k.conrelid = ANY (rels)
            UNION ALL
            -- Views are made to read the new tables.
            SELECT format('%s depends on table %s.', initcap(left(i.description, 1)) || substr(i.description, 2), t.rel::regclass)
            FROM (SELECT c.oid AS rel, 'pg_class'::regclass AS class, c.oid AS id FROM pg_class AS c WHERE c.oid = ANY (rels)
                  UNION ALL
                  SELECT c.oid, 'pg_type'::regclass, u.id
                  FROM pg_class AS c JOIN pg_type AS y ON y.oid = c.reltype CROSS JOIN LATERAL (VALUES (y.oid), (y.typarray)) AS u(id)
                  WHERE c.oid = ANY (rels)) AS t
                 JOIN pg_depend AS d ON d.refclassid = t.class AND d.refobjid = t.id AND d.deptype = 'n'
                 CROSS JOIN LATERAL (SELECT pg_describe_object(d.classid, d.objid, d.objsubid)) AS i(description)
            WHERE NOT (d.classid = 'pg_rewrite'::regclass
                       AND (SELECT c.relkind FROM pg_rewrite AS r JOIN pg_class AS c ON c.oid = r.ev_class WHERE r.oid = d.objid) = 'v')
              AND d.classid <> 'pg_constraint'::regclass
              AND NOT (d.classid = 'pg_attrdef'::regclass AND (SELECT a.adrelid FROM pg_attrdef AS a WHERE a.oid = d.objid) = t.rel)
              AND NOT (d.classid = 'pg_policy'::regclass AND (SELECT p.polrelid FROM pg_policy AS p WHERE p.oid = d.objid) = ANY (rels))
              AND NOT (d.classid = 'pg_trigger'::regclass AND (SELECT g.tgrelid FROM pg_trigger AS g WHERE g.oid = d.objid) = ANY (rels))) AS o
    $$;
COMMENT ON FUNCTION shardman.schema_obstacle(oid[]) IS 'internal: why tables cannot be made a distributed schema''s; null if they can';

CREATE FUNCTION shardman.schema_views(rels oid[]) RETURNS text[]
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT ARRAY(
            SELECT format('CREATE OR REPLACE VIEW %s%s AS %s', v.oid::regclass, ' WITH (' || array_to_string(v.reloptions, ', ') || ')', pg_get_viewdef(v.oid))
            FROM pg_class AS v
            WHERE v.relkind = 'v'
              AND EXISTS (SELECT FROM pg_rewrite AS r JOIN pg_depend AS d ON d.classid = 'pg_rewrite'::regclass AND d.objid = r.oid
                          WHERE r.ev_class = v.oid AND d.refclassid = 'pg_class'::regclass AND d.refobjid = ANY (rels))
            ORDER BY v.oid)
    $$;
COMMENT ON FUNCTION shardman.schema_views(oid[]) IS 'internal: statements that have views read the tables that are called as these are now';

CREATE FUNCTION shardman.schema_foreign_keys(rels oid[]) RETURNS jsonb
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT coalesce(jsonb_agg(jsonb_build_array(k.conrelid::bigint, k.confrelid::bigint, k.conname, pg_get_constraintdef(k.oid),
                                                    obj_description(k.oid, 'pg_constraint')) ORDER BY k.conrelid, k.conname), '[]')
        FROM pg_constraint AS k
        WHERE k.contype = 'f' AND k.conrelid = ANY (rels) AND k.confrelid = ANY (rels)
    $$;
COMMENT ON FUNCTION shardman.schema_foreign_keys(oid[]) IS 'internal: the foreign keys among tables';

CREATE VIEW shardman.distributed_schemas AS
    SELECT s.schema, coalesce(p.node_id, s.node_id) AS node_id,
           (SELECT pg_catalog.count(*) FROM shardman.sharded_table AS t WHERE t.group_id = s.group_id) AS tables,
           CASE WHEN pg_catalog.pg_has_role('pg_monitor', 'USAGE')
                THEN coalesce((SELECT pg_catalog.sum(b.bytes) FROM shardman.stat_parts AS b
                               WHERE b.rel IN (SELECT t.rel FROM shardman.sharded_table AS t WHERE t.group_id = s.group_id)), 0)::bigint
           END AS bytes
    FROM shardman.distributed_schema AS s
         LEFT JOIN shardman.placement AS p ON p.group_id = s.group_id;
COMMENT ON VIEW shardman.distributed_schemas IS 'schemas whose tables are together on one node: how many tables they have, and, for members of pg_monitor, their bytes with indexes';

COMMENT ON COLUMN shardman.distributed_schemas.schema IS 'its name';
COMMENT ON COLUMN shardman.distributed_schemas.node_id IS 'node that holds its tables, or will hold the first';
COMMENT ON COLUMN shardman.distributed_schemas.tables IS 'how many tables are kept together with it';
COMMENT ON COLUMN shardman.distributed_schemas.bytes IS 'of all of them, with indexes; null without the rights of pg_monitor';

REVOKE ALL ON shardman.distributed_schema FROM PUBLIC;
GRANT SELECT ON shardman.distributed_schema, shardman.distributed_schemas TO PUBLIC;
REVOKE ALL ON FUNCTION
    shardman.note_schema(name, bigint, integer), shardman.forget_dropped_schemas(), shardman.schema_obstacle(oid[]),
    shardman.schema_views(oid[]), shardman.schema_foreign_keys(oid[]), shardman.move_schema(regnamespace, integer)
    FROM PUBLIC;

-- catalog_sql/schema/columns.sql
-- What the columns of the views mean.
COMMENT ON COLUMN shardman.cmd_log.id IS 'number of the job';
COMMENT ON COLUMN shardman.cmd_log.cmd_type IS 'what it does';
COMMENT ON COLUMN shardman.cmd_log.cmd_opts IS 'its options, in order';
COMMENT ON COLUMN shardman.cmd_log.status IS 'waiting, in progress, success, done (something was left out: message says what), failed or canceled';
COMMENT ON COLUMN shardman.cmd_log.message IS 'what went wrong last, or whom the job waits for';
COMMENT ON COLUMN shardman.cmd_log.owner IS 'role that submitted it and whose rights it has';
COMMENT ON COLUMN shardman.cmd_log.driver IS 'node that drives it';
COMMENT ON COLUMN shardman.cmd_log.attempt IS 'how often a node has begun to drive it, or was stopped';
COMMENT ON COLUMN shardman.cmd_log.state IS 'how far the driver is, for the next one; of a restore point its name';
COMMENT ON COLUMN shardman.cmd_log.progress IS 'what each node does or did last';
COMMENT ON COLUMN shardman.cmd_log.submitted IS 'when it was submitted';
COMMENT ON COLUMN shardman.cmd_log.started IS 'when a node first began';
COMMENT ON COLUMN shardman.cmd_log.ended IS 'when it ended last';
COMMENT ON COLUMN shardman.cmd_opts.id IS 'number of the option';
COMMENT ON COLUMN shardman.cmd_opts.cmd_id IS 'id of the job';
COMMENT ON COLUMN shardman.cmd_opts.opt IS 'the option';
COMMENT ON COLUMN shardman.dist_transactions.transaction IS 'node, process and local transaction of the coordinator';
COMMENT ON COLUMN shardman.dist_transactions.coordinator IS 'node that the client is connected to';
COMMENT ON COLUMN shardman.dist_transactions.pid IS 'process there';
COMMENT ON COLUMN shardman.dist_transactions.usename IS 'user';
COMMENT ON COLUMN shardman.dist_transactions.started IS 'when the transaction began';
COMMENT ON COLUMN shardman.dist_transactions.state IS 'as in pg_stat_activity; preparing while its commit is under way';
COMMENT ON COLUMN shardman.dist_transactions.participants IS 'other nodes that take part';
COMMENT ON COLUMN shardman.dist_transactions.gids IS 'its prepared parts';
COMMENT ON COLUMN shardman.global_tables.relid IS 'the table';
COMMENT ON COLUMN shardman.global_tables.main_rgid IS 'home node, where writers queue up; null if a log carries the changes';
COMMENT ON COLUMN shardman.global_tables.relname IS 'its name';
COMMENT ON COLUMN shardman.global_tables.nspname IS 'its schema';
COMMENT ON COLUMN shardman.global_tables.kind IS 'trigger: all nodes are written in the users transaction; log: a log carries the changes';
COMMENT ON COLUMN shardman.in_doubt.gid IS 'name of the prepared part, for shardman.resolve_in_doubt()';
COMMENT ON COLUMN shardman.in_doubt.coordinator IS 'node that decides';
COMMENT ON COLUMN shardman.in_doubt.participants IS 'nodes that have written';
COMMENT ON COLUMN shardman.in_doubt.prepared IS 'when it was prepared';
COMMENT ON COLUMN shardman.in_doubt.age IS 'how long ago that was';
COMMENT ON COLUMN shardman.in_doubt.known IS 'what this node knows of its fate';
COMMENT ON COLUMN shardman.links.node_id IS 'the node that has tried';
COMMENT ON COLUMN shardman.links.to_node_id IS 'the node that it has logged in to, or not';
COMMENT ON COLUMN shardman.links.ok IS 'whether it could';
COMMENT ON COLUMN shardman.links.reason IS 'what was in the way';
COMMENT ON COLUMN shardman.links.hint IS 'what mends it';
COMMENT ON COLUMN shardman.lock_graph.waiter IS 'transaction that waits';
COMMENT ON COLUMN shardman.lock_graph.waiter_node IS 'node that its client is connected to';
COMMENT ON COLUMN shardman.lock_graph.waiter_pid IS 'process there';
COMMENT ON COLUMN shardman.lock_graph.blocker IS 'transaction that it waits for';
COMMENT ON COLUMN shardman.lock_graph.blocker_node IS 'node that its client is connected to';
COMMENT ON COLUMN shardman.lock_graph.blocker_pid IS 'process there';
COMMENT ON COLUMN shardman.lock_graph.node_id IS 'node where the lock is';
COMMENT ON COLUMN shardman.lock_graph.pid IS 'process there that waits';
COMMENT ON COLUMN shardman.lock_graph.holder IS 'process there, or prepared transaction, that has the lock';
COMMENT ON COLUMN shardman.lock_graph.mode IS 'lock mode that is wanted';
COMMENT ON COLUMN shardman.lock_graph.object IS 'kind of what is locked';
COMMENT ON COLUMN shardman.lock_graph.relation IS 'table of it';
COMMENT ON COLUMN shardman.lock_graph.since IS 'since when it waits';
COMMENT ON COLUMN shardman.logs.name IS 'name of the log';
COMMENT ON COLUMN shardman.logs.last_position IS 'its last entry, as far as this node knows';
COMMENT ON COLUMN shardman.logs.applied IS 'last entry that each node has applied';
COMMENT ON COLUMN shardman.logs.last_error IS 'why a node does not go on';
COMMENT ON COLUMN shardman.logs.log_id IS 'number of the log';
COMMENT ON COLUMN shardman.lost_parts.rel IS 'the sharded table';
COMMENT ON COLUMN shardman.lost_parts.pnum IS 'number of the partition';
COMMENT ON COLUMN shardman.lost_parts.node_id IS 'node that was removed with it';
COMMENT ON COLUMN shardman.lost_parts.part_name IS 'name of the partition';
COMMENT ON COLUMN shardman.nodes.id IS 'number of the node, which is never given again';
COMMENT ON COLUMN shardman.nodes.name IS 'name of the node';
COMMENT ON COLUMN shardman.nodes.connstr IS 'where other nodes reach it';
COMMENT ON COLUMN shardman.nodes.system_identifier IS 'of its data directory, as in pg_control_system()';
COMMENT ON COLUMN shardman.nodes.state IS 'joining, active, down or witness';
COMMENT ON COLUMN shardman.nodes.raft_role IS 'leader, voter or learner of the metadata log';
COMMENT ON COLUMN shardman.nodes.connstring IS 'the same as connstr';
COMMENT ON COLUMN shardman.nodes.worker_status IS 'active for a node that holds tables, whether it is up or not; null for a witness';
COMMENT ON COLUMN shardman.nodes.lord IS 'whether it leads the metadata log; every node takes commands';
COMMENT ON COLUMN shardman.parts.rel IS 'the sharded table';
COMMENT ON COLUMN shardman.parts.pnum IS 'number of the partition; colocated tables have the same numbers on the same nodes';
COMMENT ON COLUMN shardman.parts.node_id IS 'node that holds it';
COMMENT ON COLUMN shardman.parts.part_name IS 'name of the partition';
COMMENT ON COLUMN shardman.parts.rgid IS 'the node under Shardman''s name for it';
COMMENT ON COLUMN shardman.raft_status.node_id IS 'this node';
COMMENT ON COLUMN shardman.raft_status.state IS 'leader, follower, candidate or learner; or what keeps it from that: not_member, unrecognised, uninitialized, stopped or barred';
COMMENT ON COLUMN shardman.raft_status.term IS 'term of its leader';
COMMENT ON COLUMN shardman.raft_status.leader IS 'node that leads';
COMMENT ON COLUMN shardman.raft_status.last_log_index IS 'last entry that this node has';
COMMENT ON COLUMN shardman.raft_status.applied_index IS 'last entry that it has applied';
COMMENT ON COLUMN shardman.raft_status.voters IS 'nodes that vote';
COMMENT ON COLUMN shardman.raft_status.learners IS 'nodes that only listen';
COMMENT ON COLUMN shardman.raft_status.reason IS 'why this node does not take part';
COMMENT ON COLUMN shardman.raft_status.queues IS 'last entry that each worker of this node has brought into the database';
COMMENT ON COLUMN shardman.raft_status.lag IS 'by how many entries each node is behind the leader';
COMMENT ON COLUMN shardman.sequence.seqns IS 'schema of the sequence';
COMMENT ON COLUMN shardman.sequence.seqname IS 'its name';
COMMENT ON COLUMN shardman.sequence.seqmin IS 'smallest value';
COMMENT ON COLUMN shardman.sequence.seqmax IS 'largest value';
COMMENT ON COLUMN shardman.sequence.seqblk IS 'how many values a node takes at a time';
COMMENT ON COLUMN shardman.sequence.rel IS 'the sequence';
COMMENT ON COLUMN shardman.sequence.seqincrement IS 'step from one value to the next';
COMMENT ON COLUMN shardman.sequence.seqcycle IS 'whether it begins anew at its end';
COMMENT ON COLUMN shardman.servers.node_id IS 'the node';
COMMENT ON COLUMN shardman.servers.started IS 'when its server was started';
COMMENT ON COLUMN shardman.servers.connections IS 'sessions of clients and of other nodes';
COMMENT ON COLUMN shardman.servers.max_connections IS 'the setting';
COMMENT ON COLUMN shardman.servers.oldest_transaction IS 'age of the oldest running transaction';
COMMENT ON COLUMN shardman.servers.oldest_prepared IS 'age of the oldest prepared transaction';
COMMENT ON COLUMN shardman.servers.xid_age IS 'age of the oldest transaction id; the server stops writing near two billion';
COMMENT ON COLUMN shardman.servers.slot_bytes IS 'WAL that the slowest replication slot keeps';
COMMENT ON COLUMN shardman.servers.archiving_fails IS 'whether archive_command failed last';
COMMENT ON COLUMN shardman.servers.database_bytes IS 'size of the database';
COMMENT ON COLUMN shardman.servers.disk_free IS 'bytes that are free where the data or the WAL is, whichever has less';
COMMENT ON COLUMN shardman.servers.disk_size IS 'size of that disk';
COMMENT ON COLUMN shardman.servers.certificate_end IS 'when its certificate ends; null without TLS';
COMMENT ON COLUMN shardman.sharded_tables.rel IS 'the table';
COMMENT ON COLUMN shardman.sharded_tables.nparts IS 'number of its partitions';
COMMENT ON COLUMN shardman.sharded_tables.colocated_with IS 'oldest table of its colocation group; null for that table itself';
COMMENT ON COLUMN shardman.sharded_tables.relname IS 'its name';
COMMENT ON COLUMN shardman.sharded_tables.nspname IS 'its schema';
COMMENT ON COLUMN shardman.sharded_tables.distribution_columns IS 'columns whose values decide where a row is';
COMMENT ON COLUMN shardman.standbys.node_id IS 'the node';
COMMENT ON COLUMN shardman.standbys.name IS 'application_name under which the standby receives WAL';
COMMENT ON COLUMN shardman.standbys.connstr IS 'where other nodes reach the standby';
COMMENT ON COLUMN shardman.standbys.in_sync IS 'whether it takes the nodes place by itself: commits wait for it';
COMMENT ON COLUMN shardman.stat_parts.rel IS 'the sharded table';
COMMENT ON COLUMN shardman.stat_parts.pnum IS 'number of the partition';
COMMENT ON COLUMN shardman.stat_parts.node_id IS 'node that holds it';
COMMENT ON COLUMN shardman.stat_parts.part_name IS 'name of the partition';
COMMENT ON COLUMN shardman.stat_parts.bytes IS 'size with indexes';
COMMENT ON COLUMN shardman.stat_parts.rows IS 'number of rows, by estimate';
COMMENT ON COLUMN shardman.stat_parts.rows_read IS 'rows that were read since the statistics were reset';
COMMENT ON COLUMN shardman.stat_parts.rows_written IS 'rows that were written since then';
COMMENT ON COLUMN shardman.stat_progress_move.job_id IS 'the job, as in shardman.cmd_log';
COMMENT ON COLUMN shardman.stat_progress_move.part_names IS 'partitions that travel together';
COMMENT ON COLUMN shardman.stat_progress_move.source IS 'node that they leave';
COMMENT ON COLUMN shardman.stat_progress_move.destination IS 'node that gets them';
COMMENT ON COLUMN shardman.stat_progress_move.phase IS 'starting, publishing, waiting for old transactions, preparing, copying, building indexes, catching up, cleaning up or finished';
COMMENT ON COLUMN shardman.stat_progress_move.bytes_copied IS 'bytes that are copied';
COMMENT ON COLUMN shardman.stat_progress_move.bytes_total IS 'bytes that there are to copy';
COMMENT ON COLUMN shardman.stat_progress_move.rows_copied IS 'rows that are copied';
COMMENT ON COLUMN shardman.stat_progress_move.rows_total IS 'rows that there are to copy, by estimate';
COMMENT ON COLUMN shardman.stat_progress_move.lag_bytes IS 'WAL of the source that is not applied yet';
COMMENT ON COLUMN shardman.stat_progress_move.started IS 'when the move began';
COMMENT ON COLUMN shardman.stat_progress_move.estimated_end IS 'when the copy will be done at this pace';
COMMENT ON COLUMN shardman.transaction_counters.node_id IS 'coordinator of the transactions';
COMMENT ON COLUMN shardman.transaction_counters.one_phase IS 'committed with one writing node';
COMMENT ON COLUMN shardman.transaction_counters.two_phase IS 'committed in two phases';
COMMENT ON COLUMN shardman.transaction_counters.aborted IS 'rolled back';
COMMENT ON COLUMN shardman.transaction_counters.recovered IS 'participants that recovery has finished';
COMMENT ON COLUMN shardman.transaction_counters.deadlocks IS 'ended by a deadlock between nodes';
COMMENT ON COLUMN shardman.users.role IS 'the role';
COMMENT ON COLUMN shardman.users.rolname IS 'its name';
COMMENT ON COLUMN shardman.users.rolcanlogin IS 'whether it may log in';
COMMENT ON COLUMN shardman.users.rolsuper IS 'whether it is a superuser';

-- catalog_sql/schema/subparts.sql
-- A second level of partitions, below those of a sharded table.
CREATE TABLE shardman.second_level (
    table_id bigint PRIMARY KEY,
    attnum   smallint NOT NULL,
    step     interval,
    ahead    integer,
    keep     interval
);
COMMENT ON TABLE shardman.second_level IS 'sharded tables whose partitions are partitioned by ranges of a column';
COMMENT ON COLUMN shardman.second_level.attnum IS 'number of the column on this node';
COMMENT ON COLUMN shardman.second_level.step IS 'null if ranges do not come and go by themselves';

CREATE TABLE shardman.subpart (
    table_id    bigint,
    snum        bigint,
    lower       text,
    upper       text,
    is_detached boolean NOT NULL DEFAULT false,
    name        text,
    PRIMARY KEY (table_id, snum)
);
COMMENT ON TABLE shardman.subpart IS 'ranges below each partition of a sharded table, the same on every node';
COMMENT ON COLUMN shardman.subpart.lower IS 'null for MINVALUE';
COMMENT ON COLUMN shardman.subpart.upper IS 'null for MAXVALUE';

REVOKE ALL ON shardman.second_level, shardman.subpart FROM PUBLIC;
GRANT SELECT ON shardman.second_level, shardman.subpart TO PUBLIC;

CREATE VIEW shardman.subparts AS
    SELECT t.rel::pg_catalog.regclass AS rel, s.snum, a.attname AS partition_by,
           coalesce(s.lower, 'minvalue') AS lower_bound, coalesce(s.upper, 'maxvalue') AS upper_bound, s.is_detached, s.name
    FROM shardman.subpart AS s
         JOIN shardman.second_level AS l ON l.table_id = s.table_id
         JOIN shardman.sharded_table AS t ON t.table_id = s.table_id
         JOIN pg_catalog.pg_attribute AS a ON a.attrelid = t.rel AND a.attnum = l.attnum;
COMMENT ON VIEW shardman.subparts IS 'the ranges that each partition of a sharded table is divided into, see partition_by of CREATE TABLE';
COMMENT ON COLUMN shardman.subparts.rel IS 'sharded table';
COMMENT ON COLUMN shardman.subparts.snum IS 'number of the subpartition, for shardman.drop_subpart() and the like';
COMMENT ON COLUMN shardman.subparts.partition_by IS 'column of the ranges';
COMMENT ON COLUMN shardman.subparts.lower_bound IS 'the range begins with this value';
COMMENT ON COLUMN shardman.subparts.upper_bound IS 'the range ends before this value';
COMMENT ON COLUMN shardman.subparts.is_detached IS 'whether the rows are in tables of their own, see shardman.detach_subpart()';
COMMENT ON COLUMN shardman.subparts.name IS 'what CREATE TABLE ... PARTITION OF has called it';
GRANT SELECT ON shardman.subparts TO PUBLIC;

-- The value is read as the session reads it, and printed so that every session reads it alike.
CREATE FUNCTION shardman.print_bound(value anyelement) RETURNS text
    LANGUAGE sql STABLE STRICT PARALLEL SAFE
    SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
    AS $$ SELECT value::text $$;
COMMENT ON FUNCTION shardman.print_bound(anyelement) IS 'internal: a bound of a range as all nodes understand it';

CREATE FUNCTION shardman.create_subpart(relid regclass, snum integer, partition_bound text[]) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'create_subpart_wrapper';
COMMENT ON FUNCTION shardman.create_subpart(regclass, integer, text[]) IS 'divides a range off in every partition of a sharded table, on all nodes: from the first bound up to the second one, without it';

CREATE FUNCTION shardman.drop_subpart(relid regclass, snum integer) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'drop_subpart_wrapper';
COMMENT ON FUNCTION shardman.drop_subpart(regclass, integer) IS 'drops a range from every partition of a sharded table, on all nodes, with its rows';

CREATE FUNCTION shardman.detach_subpart(relid regclass, snum integer) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'detach_subpart_wrapper';
COMMENT ON FUNCTION shardman.detach_subpart(regclass, integer) IS 'takes a range out of every partition of a sharded table, on all nodes; its rows stay in tables of their own in schema shardman_data';

CREATE FUNCTION shardman.attach_subpart(relid regclass, snum integer, partition_bound text[] DEFAULT NULL) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'attach_subpart_wrapper';
COMMENT ON FUNCTION shardman.attach_subpart(regclass, integer, text[]) IS 'makes a range that was detached part of the sharded table again, by default with the bounds that it had';

CREATE FUNCTION shardman.retention(relid regclass, step interval, ahead integer DEFAULT 2, keep interval DEFAULT NULL) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'retention_wrapper';
COMMENT ON FUNCTION shardman.retention(regclass, interval, integer, interval) IS 'has ranges of a sharded table come and go by themselves: each as long as step, so many of them ahead of the present one, and those dropped that ended longer ago than keep; with a null step they do not';

CREATE VIEW shardman.retention AS
    SELECT t.rel::pg_catalog.regclass AS rel, l.step, l.ahead, l.keep
    FROM shardman.second_level AS l JOIN shardman.sharded_table AS t ON t.table_id = l.table_id
    WHERE l.step IS NOT NULL;
COMMENT ON VIEW shardman.retention IS 'sharded tables whose ranges come and go by themselves, as the function shardman.retention() has set it';
COMMENT ON COLUMN shardman.retention.rel IS 'sharded table';
COMMENT ON COLUMN shardman.retention.step IS 'length of each new range';
COMMENT ON COLUMN shardman.retention.ahead IS 'how many ranges there are after the present one';
COMMENT ON COLUMN shardman.retention.keep IS 'ranges that ended longer ago are dropped; null if none are';
GRANT SELECT ON shardman.retention TO PUBLIC;

-- PostgreSQL knows calendars and time zones.
CREATE FUNCTION shardman.subparts_due(relid regclass, at timestamptz DEFAULT pg_catalog.now())
    RETURNS TABLE (action text, snum integer, partition_bound text[])
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE
    SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO'
    AS $$
    #variable_conflict use_column
    DECLARE
        rule record;
        begins timestamptz;
        ends timestamptz;
        number bigint;
    BEGIN
        SELECT l.*, a.atttypid AS type INTO rule
        FROM shardman.second_level AS l
             JOIN shardman.sharded_table AS t ON t.table_id = l.table_id
             JOIN pg_attribute AS a ON a.attrelid = t.rel AND a.attnum = l.attnum
        WHERE t.rel = relid AND l.step IS NOT NULL;
        IF NOT FOUND THEN
            RETURN;
        END IF;
        RETURN QUERY
            SELECT 'drop', s.snum::integer, ARRAY[coalesce(s.lower, 'minvalue'), s.upper]
            FROM shardman.subpart AS s
            WHERE s.table_id = rule.table_id AND NOT s.is_detached AND s.upper::timestamptz <= at - rule.keep
            ORDER BY s.upper::timestamptz;
        SELECT max(s.upper::timestamptz) FILTER (WHERE NOT s.is_detached), coalesce(max(s.snum) + 1, 0) INTO begins, number
        FROM shardman.subpart AS s WHERE s.table_id = rule.table_id;
        begins := coalesce(begins, date_trunc(CASE WHEN rule.step >= '1 month' THEN 'month'
                                                   WHEN rule.step >= '1 day' THEN 'day' ELSE 'hour' END, at));
        WHILE begins <= at + rule.ahead * rule.step LOOP
            ends := begins + rule.step;
            -- None that would be dropped at once.
            IF rule.keep IS NULL OR ends > at - rule.keep THEN
                RETURN QUERY SELECT 'create', number::integer, CASE rule.type
                    WHEN 'date'::regtype THEN ARRAY[begins::date::text, ends::date::text]
                    WHEN 'timestamp'::regtype THEN ARRAY[begins::timestamp::text, ends::timestamp::text]
                    ELSE ARRAY[begins::text, ends::text] END;
                number := number + 1;
            END IF;
            begins := ends;
        END LOOP;
    END $$;
COMMENT ON FUNCTION shardman.subparts_due(regclass, timestamptz) IS 'which ranges of a table shardman.retention() has dropped and created at a time';

CREATE FUNCTION shardman.partition_options(relid regclass) RETURNS text[]
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT ARRAY[format('partition_by = %L', quote_ident(a.attname)),
                     format('partition_bounds = %L', '{' || (
                         SELECT coalesce(string_agg(format('{%s,%s}', coalesce('''' || replace(s.lower, '''', '''''') || '''', 'minvalue'),
                                                           coalesce('''' || replace(s.upper, '''', '''''') || '''', 'maxvalue')), ',' ORDER BY s.snum), '')
                         FROM shardman.subpart AS s WHERE s.table_id = l.table_id AND NOT s.is_detached) || '}')]
        FROM shardman.second_level AS l
             JOIN shardman.sharded_table AS t ON t.table_id = l.table_id
             JOIN pg_attribute AS a ON a.attrelid = t.rel AND a.attnum = l.attnum
        WHERE t.rel = relid
    $$;
COMMENT ON FUNCTION shardman.partition_options(regclass) IS 'the options partition_by and partition_bounds of CREATE TABLE that make the ranges of a table again, numbered anew';

CREATE FUNCTION shardman.restored_ranges(leaves oid[]) RETURNS text[]
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO'
    AS $$
        SELECT ARRAY[(SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = p.partrelid AND attnum = p.partattrs[0]),
                     '{' || coalesce(string_agg(format('{%s,%s}', b.bound[1], b.bound[2]), ',' ORDER BY length(c.relname), c.relname) FILTER (WHERE c.oid IS NOT NULL), '') || '}']
        FROM pg_partitioned_table AS p
             LEFT JOIN pg_inherits AS i ON i.inhparent = p.partrelid
             LEFT JOIN pg_class AS c ON c.oid = i.inhrelid
             CROSS JOIN LATERAL regexp_match(pg_get_expr(c.relpartbound, c.oid), '^FOR VALUES FROM [(](.*)[)] TO [(](.*)[)]$') AS b(bound)
        WHERE p.partrelid = ANY (leaves) AND p.partstrat = 'r'
        GROUP BY p.partrelid, p.partattrs[0]
        LIMIT 1
    $$;
COMMENT ON FUNCTION shardman.restored_ranges(oid[]) IS 'internal: partition_by and partition_bounds of a table that shardman.repair() makes sharded again, from its partitions';
REVOKE ALL ON FUNCTION shardman.restored_ranges(oid[]) FROM PUBLIC;

CREATE FUNCTION shardman.place(tableoid oid, ctid tid) RETURNS tid
    LANGUAGE c STRICT STABLE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'place_wrapper';
COMMENT ON FUNCTION shardman.place(oid, tid) IS 'internal: a row''s ctid together with the range that it is in, for other nodes';

CREATE FUNCTION shardman.ctid_of_place(place tid) RETURNS tid
    LANGUAGE c STRICT STABLE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'ctid_of_place_wrapper';
COMMENT ON FUNCTION shardman.ctid_of_place(tid) IS 'internal: the ctid in what shardman.place() has returned';

-- catalog_sql/schema/unique.sql
-- Unique keys without the distribution columns. Each has a sharded table of its own, which holds the
-- columns of the key (k1, k2, ...) and the distribution columns (d1, ...) of every row. Nobody but the extension writes it.

CREATE SCHEMA shardman_unique;
COMMENT ON SCHEMA shardman_unique IS 'one sharded table for each unique key without the distribution columns; written by shardman only';

CREATE FUNCTION shardman.keep_unique() RETURNS trigger
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'keep_unique_wrapper';
COMMENT ON FUNCTION shardman.keep_unique() IS 'internal: notes what changed rows mean for a unique key without the distribution columns';
REVOKE ALL ON FUNCTION shardman.keep_unique() FROM PUBLIC;

-- The trigger on the table has the name of the key's index, and names the table that holds its values.
CREATE VIEW shardman.unique_keys AS
    SELECT t.tgrelid::regclass AS rel, t.tgname AS name, i.indisprimary AS is_primary,
           ARRAY(SELECT pg_get_indexdef(i.indexrelid, place, true) FROM generate_series(1, i.indnkeyatts) AS place) AS columns,
           split_part(encode(t.tgargs, 'escape'), '\000', 1)::name AS kept_in, i.indexrelid::regclass AS index
    FROM pg_trigger AS t
         LEFT JOIN (pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid) ON i.indrelid = t.tgrelid AND c.relname = t.tgname
    WHERE t.tgfoid = 'shardman.keep_unique'::regproc AND t.tgtype & 1 = 1 AND t.tgparentid = 0;
COMMENT ON VIEW shardman.unique_keys IS 'unique keys of sharded tables that do not contain the distribution columns; kept_in is the table in shardman_unique that holds their values';
COMMENT ON COLUMN shardman.unique_keys.rel IS 'sharded table';
COMMENT ON COLUMN shardman.unique_keys.name IS 'of the constraint or index';
COMMENT ON COLUMN shardman.unique_keys.is_primary IS 'whether it is the primary key';
COMMENT ON COLUMN shardman.unique_keys.columns IS 'its columns and expressions, in order';
COMMENT ON COLUMN shardman.unique_keys.kept_in IS 'table in schema shardman_unique that holds the values';
COMMENT ON COLUMN shardman.unique_keys.index IS 'index that keeps it within each partition';
GRANT SELECT ON shardman.unique_keys TO PUBLIC;

CREATE VIEW shardman.spanning_index AS
    SELECT i.indrelid AS rel, i.indexrelid AS index,
           CASE WHEN EXISTS (SELECT FROM unnest(i.indclass::oid[]) AS u(class) JOIN pg_opclass AS c ON c.oid = u.class
                             WHERE NOT EXISTS (SELECT FROM pg_amop AS o JOIN pg_operator AS e ON e.oid = o.amopopr
                                               WHERE o.amopfamily = c.opcfamily AND o.amopstrategy = 3 AND e.oprname = '='))
                THEN 'It compares values by another operator than =.' END AS obstacle
    FROM pg_index AS i
         JOIN shardman.sharded_table AS t ON t.rel = i.indrelid AND t.num_parts > 1
         JOIN pg_partitioned_table AS p ON p.partrelid = i.indrelid
    WHERE i.indisunique
      AND EXISTS (SELECT FROM unnest(p.partattrs::int2[], p.partcollation::oid[]) AS d(number, collated)
                  WHERE NOT EXISTS (SELECT FROM unnest(i.indkey::int2[], i.indcollation::oid[]) AS k(number, collated)
                                    WHERE k.number = d.number AND k.number > 0
                                      AND (k.collated = d.collated OR (SELECT collisdeterministic FROM pg_collation WHERE oid = k.collated))));
COMMENT ON VIEW shardman.spanning_index IS 'internal: unique indexes whose equal values may be in several partitions, and why some cannot be kept';

-- UPDATE OF looks at what a statement assigns, and a trigger BEFORE each row may change more.
CREATE FUNCTION shardman.changes_rows_before_update(rel regclass) RETURNS boolean
    LANGUAGE sql STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS $$ SELECT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = rel AND NOT tgisinternal AND tgtype & 19 = 19) $$;
COMMENT ON FUNCTION shardman.changes_rows_before_update(regclass) IS 'internal: whether a table has triggers BEFORE UPDATE for each row';
REVOKE ALL ON FUNCTION shardman.changes_rows_before_update(regclass) FROM PUBLIC;

CREATE FUNCTION shardman.unique_key_trigger(index regclass, kept_in text) RETURNS text
    LANGUAGE sql STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT format('CREATE TRIGGER %I AFTER INSERT OR DELETE OR UPDATE %s ON %s FOR EACH ROW EXECUTE FUNCTION shardman.keep_unique(%L)',
                      c.relname, 'OF ' || w.columns, i.indrelid::regclass, kept_in)
        FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid JOIN shardman.sharded_table AS s ON s.rel = i.indrelid,
             LATERAL (
                 SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY a.attnum)
                 FROM pg_attribute AS a
                 WHERE a.attrelid = i.indrelid
                   AND (a.attnum = ANY (i.indkey::int2[]) OR a.attname = ANY (s.distribution_columns)
                        OR concat(i.indexprs, i.indpred) LIKE '%:varattno ' || a.attnum || ' %')
                   -- An expression may take the whole row.
                   AND concat(i.indexprs, i.indpred) NOT LIKE '%:varattno 0 %'
                   AND NOT shardman.changes_rows_before_update(i.indrelid)) AS w(columns)
        WHERE i.indexrelid = index
    $$;
COMMENT ON FUNCTION shardman.unique_key_trigger(regclass, text) IS 'internal: what keeps a unique key without the distribution columns';
REVOKE ALL ON FUNCTION shardman.unique_key_trigger(regclass, text) FROM PUBLIC;

CREATE FUNCTION shardman.arbitrate(internal) RETURNS internal
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'arbitrate_wrapper';
COMMENT ON FUNCTION shardman.arbitrate(internal) IS 'internal: what ON CONFLICT makes of a row, as far as other partitions are concerned';
GRANT EXECUTE ON FUNCTION shardman.arbitrate(internal) TO PUBLIC;

-- Plans call it with more arguments, of other types.
CREATE FUNCTION shardman.find_by_unique_key(internal) RETURNS internal
    LANGUAGE c STABLE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'find_by_unique_key_wrapper';
COMMENT ON FUNCTION shardman.find_by_unique_key(internal) IS 'internal: the distribution column of the row with some values of a unique key';
GRANT EXECUTE ON FUNCTION shardman.find_by_unique_key(internal) TO PUBLIC;

-- catalog_sql/schema/references.sql
-- Foreign keys whose rows may be on other nodes than those they reference. PostgreSQL has the constraint, and
-- triggers of ours that depend on it keep it.

CREATE FUNCTION shardman.keep_reference() RETURNS trigger
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'keep_reference_wrapper';
COMMENT ON FUNCTION shardman.keep_reference() IS 'internal: notes rows that reference others, for a foreign key between nodes';
REVOKE ALL ON FUNCTION shardman.keep_reference() FROM PUBLIC;

CREATE FUNCTION shardman.keep_referenced() RETURNS trigger
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'keep_referenced_wrapper';
COMMENT ON FUNCTION shardman.keep_referenced() IS 'internal: notes referenced rows that go or change, for a foreign key between nodes';
REVOKE ALL ON FUNCTION shardman.keep_referenced() FROM PUBLIC;

CREATE FUNCTION shardman.look_for_keys(looked_for text) RETURNS text
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'look_for_keys_wrapper';
COMMENT ON FUNCTION shardman.look_for_keys(text) IS 'internal: which keys are in partitions of this node, asked by other nodes';
-- It answers sessions of other nodes only.
GRANT EXECUTE ON FUNCTION shardman.look_for_keys(text) TO PUBLIC;

-- Statements name it under any search_path, and no domain's constraint is evaluated with the values that they compare.
CREATE FUNCTION shardman.base_type(type oid) RETURNS text
    LANGUAGE sql STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS $$
        WITH RECURSIVE base(kind, below, schema, name) AS (
            SELECT typtype, typbasetype, typnamespace, typname FROM pg_type WHERE oid = type
            UNION ALL
            SELECT t.typtype, t.typbasetype, t.typnamespace, t.typname FROM base AS b JOIN pg_type AS t ON t.oid = b.below WHERE b.kind = 'd')
        SELECT format('%I.%I', n.nspname, b.name) FROM base AS b JOIN pg_namespace AS n ON n.oid = b.schema WHERE b.kind <> 'd'
    $$;
COMMENT ON FUNCTION shardman.base_type(oid) IS 'internal: a type, or that of a domain, with its schema';
REVOKE ALL ON FUNCTION shardman.base_type(oid) FROM PUBLIC;

CREATE FUNCTION shardman.describe_reference(foreign_key oid) RETURNS jsonb
    LANGUAGE sql STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT jsonb_build_object(
            'name', k.conname, 'referencing', k.conrelid::bigint, 'referenced', k.confrelid::bigint,
            'on_update', k.confupdtype, 'on_delete', k.confdeltype, 'is_full', k.confmatchtype = 'f',
            'columns', (
                SELECT jsonb_agg(jsonb_build_object(
                           'referencing', jsonb_build_object(
                               'name', a.attname, 'number', a.attnum, 'type', shardman.base_type(a.atttypid), 'equals', o.own,
                               'is_set', k.confdelsetcols IS NULL OR a.attnum = ANY (k.confdelsetcols)),
                           'referenced', jsonb_build_object(
                               'name', r.attname, 'number', r.attnum, 'type', shardman.base_type(r.atttypid), 'equals', o.other,
                               'is_set', false),
                           'equals', o.mixed) ORDER BY c.place)
                FROM ROWS FROM (unnest(k.conkey), unnest(k.confkey), unnest(k.conpfeqop), unnest(k.conppeqop), unnest(k.conffeqop))
                          WITH ORDINALITY AS c(own, other, mixed_operator, other_operator, own_operator, place)
                     JOIN pg_attribute AS a ON a.attrelid = k.conrelid AND a.attnum = c.own
                     JOIN pg_attribute AS r ON r.attrelid = k.confrelid AND r.attnum = c.other
                     CROSS JOIN LATERAL (
                         SELECT max(s.printed) FILTER (WHERE p.oid = c.mixed_operator) AS mixed,
                                max(s.printed) FILTER (WHERE p.oid = c.other_operator) AS other,
                                max(s.printed) FILTER (WHERE p.oid = c.own_operator) AS own
                         FROM pg_operator AS p JOIN pg_namespace AS n ON n.oid = p.oprnamespace
                              CROSS JOIN LATERAL (SELECT format('OPERATOR(%I.%s)', n.nspname, p.oprname)) AS s(printed)
                         WHERE p.oid IN (c.mixed_operator, c.other_operator, c.own_operator)) AS o))
        FROM pg_constraint AS k WHERE k.oid = foreign_key
    $$;
COMMENT ON FUNCTION shardman.describe_reference(oid) IS 'internal: a foreign key between nodes, as it is kept';
REVOKE ALL ON FUNCTION shardman.describe_reference(oid) FROM PUBLIC;

-- What keeps a foreign key: a trigger on the referencing table, and two on the referenced one, each also on the
-- partitions that are here. Those that are missing or are not what they should be.
CREATE FUNCTION shardman.due_reference_triggers(foreign_key oid)
    RETURNS TABLE (rel oid, other oid, is_referencing boolean, events int, columns text[], is_deferrable boolean, is_deferred boolean, former text)
    LANGUAGE sql STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS $$
        WITH side(parent, other, is_referencing, events, numbers, can_wait) AS (
            SELECT conrelid, confrelid, true, 4 | 16, conkey, true FROM pg_constraint WHERE oid = foreign_key
            UNION ALL
            -- PostgreSQL puts off NO ACTION only.
            SELECT confrelid, conrelid, false, e.events, confkey, e.action = 'a'
            FROM pg_constraint, LATERAL (VALUES (8, confdeltype), (16, confupdtype)) AS e(events, action) WHERE oid = foreign_key),
        wanted AS (
            SELECT r.rel, s.other, s.is_referencing, s.events,
                   -- Triggers BEFORE each row may change more than a statement assigns.
                   CASE WHEN s.events & 16 = 0 OR shardman.changes_rows_before_update(s.parent) THEN '{}'
                        ELSE ARRAY(SELECT a.attname::text FROM pg_attribute AS a
                                   WHERE a.attrelid = s.parent AND a.attnum = ANY (s.numbers) ORDER BY a.attnum) END AS columns,
                   k.condeferrable AND s.can_wait AS is_deferrable, k.condeferred AND s.can_wait AS is_deferred
            FROM side AS s JOIN pg_constraint AS k ON k.oid = foreign_key
                 CROSS JOIN LATERAL (
                     SELECT s.parent
                     UNION ALL
                     SELECT i.inhrelid FROM pg_inherits AS i JOIN pg_class AS c ON c.oid = i.inhrelid
                     WHERE i.inhparent = s.parent AND c.relkind = 'r') AS r(rel))
        SELECT w.*, t.tgname::text
        FROM wanted AS w
             LEFT JOIN pg_trigger AS t ON t.tgconstraint = foreign_key AND t.tgrelid = w.rel AND t.tgtype & 28 = w.events
        WHERE t.oid IS NULL
           OR (t.tgdeferrable, t.tginitdeferred, cardinality(t.tgattr::int2[])) <> (w.is_deferrable, w.is_deferred, cardinality(w.columns))
    $$;
COMMENT ON FUNCTION shardman.due_reference_triggers(oid) IS 'internal: triggers that a foreign key between nodes lacks on this node';
REVOKE ALL ON FUNCTION shardman.due_reference_triggers(oid) FROM PUBLIC;

-- catalog_sql/schema/coming_from_shardman.sql
-- The words of Shardman. What it calls a replication group is a node here.
CREATE VIEW shardman.repgroups AS
    SELECT n.id, CASE WHEN n.id <> shardman.my_id() THEN s.oid END AS srvid
    FROM shardman.node AS n CROSS JOIN pg_catalog.pg_foreign_server AS s
    WHERE s.srvname = 'shardman';
COMMENT ON VIEW shardman.repgroups IS 'nodes, as Shardman shows its replication groups';
COMMENT ON COLUMN shardman.repgroups.id IS 'number of the node';
COMMENT ON COLUMN shardman.repgroups.srvid IS 'foreign server of its partitions, which is the same for all nodes; null for this node';

GRANT SELECT ON shardman.repgroups TO PUBLIC;

-- catalog_sql/schema/coming_from_pg_shardman.sql
-- The words of pg_shardman. There is no shardlord: every node takes every command.
CREATE VIEW shardman.tables AS
    SELECT t.rel::regclass::text AS relation,
           pg_catalog.substring(pg_catalog.pg_get_partkeydef(t.rel), '^HASH [(](.*)[)]$') AS expr,
           t.num_parts AS partitions_count
    FROM shardman.sharded_table AS t;
COMMENT ON VIEW shardman.tables IS 'sharded tables, as pg_shardman shows them';
COMMENT ON COLUMN shardman.tables.relation IS 'name of the table';
COMMENT ON COLUMN shardman.tables.expr IS 'its distribution columns, or the expression that it is sharded by';
COMMENT ON COLUMN shardman.tables.partitions_count IS 'number of its partitions';

CREATE VIEW shardman.partitions AS
    SELECT c.part_name::text AS part_name, c.owner, c.rel::text AS relation,
           pg_catalog.lag(c.owner) OVER chain AS prv, pg_catalog.lead(c.owner) OVER chain AS nxt
    FROM (SELECT part_name, node_id AS owner, rel, false AS is_replica FROM shardman.parts
          UNION ALL
          SELECT part_name, node_id, rel, true FROM shardman.replicas) AS c
    WINDOW chain AS (PARTITION BY c.part_name ORDER BY c.is_replica, c.owner);
COMMENT ON VIEW shardman.partitions IS 'partitions and their replicas, as pg_shardman shows them';
COMMENT ON COLUMN shardman.partitions.part_name IS 'name of the partition, for shardman.move_part()';
COMMENT ON COLUMN shardman.partitions.owner IS 'node that holds it';
COMMENT ON COLUMN shardman.partitions.relation IS 'name of the table';
COMMENT ON COLUMN shardman.partitions.prv IS 'node with the copy before this one; none for the partition itself';
COMMENT ON COLUMN shardman.partitions.nxt IS 'node with the next replica, if there is one';

GRANT SELECT ON shardman.tables, shardman.partitions TO PUBLIC;

CREATE FUNCTION shardman.forall(sql text, use_2pc boolean DEFAULT false, including_shardlord boolean DEFAULT false) RETURNS void
    LANGUAGE sql VOLATILE PARALLEL UNSAFE
    AS $$ SELECT shardman.broadcast_all_sql(sql) $$;
COMMENT ON FUNCTION shardman.forall(text, boolean, boolean) IS 'broadcast_all_sql() as pg_shardman spelled it: always in the transaction of the caller, so that all nodes commit or none';

CREATE FUNCTION shardman.rm_table(rel_name name) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
    AS $$
        BEGIN
            IF NOT EXISTS (SELECT FROM shardman.sharded_table AS t WHERE t.rel OPERATOR(pg_catalog.=) rel_name::text::regclass) THEN
                RAISE EXCEPTION 'table "%" is not sharded', rel_name
                    USING ERRCODE = 'wrong_object_type', HINT = 'Look at shardman.tables. DROP TABLE removes any table.';
            END IF;
            EXECUTE pg_catalog.format('DROP TABLE %s', rel_name::text::regclass);
        END
    $$;
COMMENT ON FUNCTION shardman.rm_table(name) IS 'DROP TABLE of a sharded table as pg_shardman spelled it';

CREATE FUNCTION shardman.alter_table(rel regclass, alter_clause text) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
    AS $$ BEGIN EXECUTE pg_catalog.format('ALTER TABLE %s %s', rel, alter_clause); END $$;
COMMENT ON FUNCTION shardman.alter_table(regclass, text) IS 'ALTER TABLE as pg_shardman spelled it';

CREATE FUNCTION shardman.recover() RETURNS void
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        DECLARE
            trouble record;
        BEGIN
            PERFORM shardman.recover_xacts();
            FOR trouble IN SELECT h."check", h.detail FROM shardman.health() AS h WHERE NOT h.ok LOOP
                RAISE WARNING 'not so: %', trouble."check" USING DETAIL = trouble.detail;
            END LOOP;
        END
    $$;
COMMENT ON FUNCTION shardman.recover() IS 'finishes what a crash left prepared, and warns of what shardman.health() finds; all else nodes mend by themselves';

CREATE FUNCTION shardman.clear_leftover(kind text, name text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'clear_leftover_wrapper';
COMMENT ON FUNCTION shardman.clear_leftover(text, text) IS 'internal: this node''s part of shardman.wipe_state() that cannot be done by hand';

CREATE FUNCTION shardman.wipe_state(drop_slots_with_force boolean DEFAULT true) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        DECLARE
            item record;
        BEGIN
            -- These are of moves alone: standbys have other slots. A slot does not come back with the transaction.
            FOR item IN SELECT f.kind, f.name
                        FROM jsonb_to_recordset(shardman.local_leftovers()) AS f(kind text, name text)
                        ORDER BY f.kind = 'replication slot', f.kind, f.name LOOP
                IF item.kind = 'publication' THEN
                    EXECUTE format('DROP PUBLICATION %I', item.name);
                ELSIF item.kind = 'replication slot' THEN
                    IF drop_slots_with_force THEN
                        PERFORM pg_terminate_backend(s.active_pid, 10000) FROM pg_replication_slots AS s
                        WHERE s.slot_name = item.name AND s.active_pid IS NOT NULL;
                    END IF;
                    PERFORM pg_drop_replication_slot(item.name::name);
                ELSIF item.kind = 'move' THEN
                    DELETE FROM shardman.move AS m
                    WHERE format('partition %s of group %s', m.pnum, m.group_id) = item.name;
                ELSE
                    PERFORM shardman.clear_leftover(item.kind, item.name);
                END IF;
                RAISE NOTICE 'cleared away: % %', item.kind, item.name;
            END LOOP;
        END
    $$;
COMMENT ON FUNCTION shardman.wipe_state(boolean) IS 'clears away what moves have left on this node whose jobs are no more, see shardman.leftovers(): publications, replication slots, half-filled tables; by force also slots in use; what standbys use stays';

REVOKE ALL ON FUNCTION shardman.recover(), shardman.wipe_state(boolean), shardman.clear_leftover(text, text) FROM PUBLIC;

CREATE FUNCTION shardman.broadcast(
    cmds text, ignore_errors boolean DEFAULT false, two_phase boolean DEFAULT false, sync_commit_on boolean DEFAULT false,
    sequential boolean DEFAULT false, super_connstr boolean DEFAULT false, iso_level text DEFAULT NULL)
    RETURNS text
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE
    AS $$
        DECLARE
            command text[];
            statement text;
            node integer;
            answer text;
            answers text[] := '{}';
        BEGIN
            FOR command IN SELECT pg_catalog.regexp_matches(cmds, '\{\s*(\d+)\s*:([^}]*)\}|(\d+)\s*:([^;]*);?', 'g') LOOP
                node := coalesce(nullif(coalesce(command[1], command[3])::integer, 0), shardman.my_id());
                IF NOT EXISTS (SELECT FROM shardman.node AS n WHERE n.id OPERATOR(pg_catalog.=) node AND n.state OPERATOR(pg_catalog.=) 'active') THEN
                    RAISE EXCEPTION 'node % is not active', node USING ERRCODE = 'undefined_object', HINT = 'Look at shardman.nodes.';
                END IF;
                answer := NULL;
                BEGIN
                    FOREACH statement IN ARRAY pg_catalog.string_to_array(coalesce(command[2], command[4]), ';') LOOP
                        CONTINUE WHEN pg_catalog.btrim(statement, E' \n\r\t') OPERATOR(pg_catalog.=) '';
                        -- Each node is asked, and one of them runs it.
                        SELECT coalesce(a.value, answer) INTO answer
                        FROM shardman.broadcast_query(pg_catalog.format(
                                 'SELECT CASE WHEN shardman.my_id() OPERATOR(pg_catalog.=) %s THEN (SELECT q::pg_catalog.jsonb OPERATOR(pg_catalog.->>) 0 FROM shardman.query_rows(%L) AS q LIMIT 1) END',
                                 node, statement), true) AS a(node_id integer, value text)
                        WHERE a.node_id OPERATOR(pg_catalog.=) node;
                    END LOOP;
                EXCEPTION WHEN OTHERS THEN
                    IF NOT ignore_errors THEN
                        RAISE;
                    END IF;
                    answer := pg_catalog.format('<error>%s:%s</error>', node, SQLERRM);
                END;
                answers := pg_catalog.array_append(answers, coalesce(answer, ''));
            END LOOP;
            RETURN pg_catalog.array_to_string(answers, ',');
        END
    $$;
COMMENT ON FUNCTION shardman.broadcast(text, boolean, boolean, boolean, boolean, boolean, text) IS 'runs statements on single nodes, as pg_shardman did: ''1:statement; 2:statement;'' or ''{1:statement; statement}''; returns the first value of each, separated by commas; always in the transaction of the caller, whatever the options after ignore_errors say';

CREATE FUNCTION shardman.create_hash_partitions(rel_name name, expr text, part_count integer, redundancy integer DEFAULT 0)
    RETURNS void
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE
    AS $$
        DECLARE
            rel regclass := pg_catalog.quote_ident(rel_name)::pg_catalog.regclass;
        BEGIN
            PERFORM shardman.distribute_on(shardman.my_id(), rel::text, expr, part_count, false, true);
            IF redundancy OPERATOR(pg_catalog.<>) 0 THEN
                PERFORM shardman.set_replevel(pg_catalog.quote_ident(rel_name)::pg_catalog.regclass, redundancy);
            END IF;
        END
    $$;
COMMENT ON FUNCTION shardman.create_hash_partitions(name, text, integer, integer) IS 'distribute_table() as pg_shardman spelled it; expr is a column, a list of columns or an expression, redundancy the number of replicas';

CREATE FUNCTION shardman.distribute_on(node integer, relation text, columns text, num_parts integer, stays boolean, waits boolean) RETURNS bigint
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'distribute_on_wrapper';
COMMENT ON FUNCTION shardman.distribute_on(integer, text, text, integer, boolean, boolean) IS 'internal: create_hash_partitions() once the name of the table is known';

CREATE FUNCTION shardman.create_hash_partitions(node_id integer, relation text, expr text, partitions_count integer, rebalance boolean, wait boolean)
    RETURNS bigint
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE
    AS $$
        DECLARE
            found_name text;
        BEGIN
            -- As the user's search_path has it, on the node that holds the table.
            SELECT q.name INTO found_name
            FROM shardman.node_query(node_id::text, pg_catalog.format(
                     'SELECT pg_catalog.format(''%%I.%%I'', n.nspname, c.relname)
                      FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace
                      WHERE c.oid OPERATOR(pg_catalog.=) %L::pg_catalog.regclass', relation)) AS q(name text);
            IF found_name IS NULL OR expr IS NULL THEN
                RAISE EXCEPTION 'a node, a table of it and distribution columns are needed' USING ERRCODE = 'null_value_not_allowed';
            END IF;
            IF EXISTS (SELECT FROM shardman.sharded_table AS t WHERE t.rel OPERATOR(pg_catalog.=) pg_catalog.to_regclass(found_name)) THEN
                RAISE EXCEPTION 'table "%" is sharded already', relation
                    USING ERRCODE = 'object_not_in_prerequisite_state', HINT = 'shardman.redistribute_table() gives it other partitions.';
            END IF;
            RETURN shardman.distribute_on(node_id, found_name, expr, partitions_count, rebalance IS FALSE, wait IS NOT FALSE);
        END
    $$;
COMMENT ON FUNCTION shardman.create_hash_partitions(integer, text, text, integer, boolean, boolean) IS 'with wait => false it returns the id of a job at once, as pg_shardman did; else null when it is done';

CREATE FUNCTION shardman.create_hash_partitions(node_id integer, relation text, expr text, partitions_count integer, rebalance boolean DEFAULT true)
    RETURNS void
    LANGUAGE sql VOLATILE PARALLEL UNSAFE
    AS $$ SELECT shardman.create_hash_partitions(node_id, relation, expr, partitions_count, rebalance, wait => true) $$;
COMMENT ON FUNCTION shardman.create_hash_partitions(integer, text, text, integer, boolean) IS 'makes a table of any node, with its rows, a sharded one; without rebalance all partitions stay on that node at first';

-- Arguments as they are called there. By their types PostgreSQL tells these functions from ours.
CREATE FUNCTION shardman.add_node(connstring varchar, rebalance boolean DEFAULT false) RETURNS integer
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'add_node_wrapper';
COMMENT ON FUNCTION shardman.add_node(varchar, boolean) IS 'add_node() with the name that pg_shardman gave the argument';

CREATE FUNCTION shardman.rm_node(node_id oid, force boolean DEFAULT false) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'rm_node_wrapper';
COMMENT ON FUNCTION shardman.rm_node(oid, boolean) IS 'rm_node() with the name that pg_shardman gave the argument';

REVOKE ALL ON FUNCTION shardman.add_node(varchar, boolean), shardman.rm_node(oid, boolean) FROM PUBLIC;

-- catalog_sql/schema/coming_from_polarx.sql
-- The words of polarx. Its options of CREATE TABLE are read in Rust.
CREATE FUNCTION pg_catalog.polardbx_build_shard_map(shardcount integer) RETURNS boolean
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        BEGIN
            PERFORM shardman.broadcast_all_sql(
                format('ALTER DATABASE %I SET shardman.num_parts = %s', current_database(), shardcount));
            PERFORM set_config('shardman.num_parts', shardcount::text, false);
            RETURN true;
        END
    $$;
COMMENT ON FUNCTION pg_catalog.polardbx_build_shard_map(integer) IS 'has new sharded tables have so many partitions, in this session and in those that begin from now on; for the owner of the database';

-- PostgreSQL puts a row into the partition whose number is the rest of its hash. With a power of two these are the
-- hash's lower bits, which in reverse order divide the 32-bit numbers into ranges.
CREATE VIEW shardman.pg_shard_map AS
    SELECT pg_catalog.row_number() OVER (PARTITION BY p.rel ORDER BY CASE WHEN m.bits IS NULL THEN p.pnum ELSE m.place END) AS shardid,
           p.node_id AS nodeoid,
           CASE WHEN m.bits IS NOT NULL THEN m.place * 4194304::bigint - 2147483648 END AS shardminvalue,
           CASE WHEN m.bits IS NOT NULL
                THEN least(m.place * 4194304::bigint - 2147483648 + (4294967296 >> m.bits), 2147483647) END AS shardmaxvalue,
           p.rel AS relation
    FROM shardman.part_bounds AS p
         CROSS JOIN LATERAL (
             SELECT pg_catalog.reverse(p.remainder::bit(10)::text)::bit(10)::integer,
                    CASE WHEN p.modulus & (p.modulus - 1) = 0 THEN pg_catalog.log(2, p.modulus)::integer END) AS m(place, bits);
COMMENT ON VIEW shardman.pg_shard_map IS 'which node holds which range of hashes, for each sharded table; without ranges if the number of its partitions is no power of two';
COMMENT ON COLUMN shardman.pg_shard_map.shardid IS 'number of the range, from 1';
COMMENT ON COLUMN shardman.pg_shard_map.nodeoid IS 'node that holds it';
COMMENT ON COLUMN shardman.pg_shard_map.shardminvalue IS 'where the range begins; hashes are read with their bits in reverse order';
COMMENT ON COLUMN shardman.pg_shard_map.shardmaxvalue IS 'where it ends';
COMMENT ON COLUMN shardman.pg_shard_map.relation IS 'the sharded table';
GRANT SELECT ON shardman.pg_shard_map TO PUBLIC;
ALTER VIEW shardman.pg_shard_map SET SCHEMA pg_catalog;

