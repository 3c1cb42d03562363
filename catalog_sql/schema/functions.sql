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

CREATE FUNCTION shardman.qualified_text(value anyelement) RETURNS text
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT format('%s', value) $$;
COMMENT ON FUNCTION shardman.qualified_text(anyelement) IS 'internal: the text of a value for another node, in which the names of objects have their schemas';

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

CREATE FUNCTION shardman.hash_label(value anyenum, seed bigint) RETURNS bigint
    LANGUAGE c STRICT STABLE PARALLEL SAFE AS 'MODULE_PATHNAME', 'hash_label_wrapper';
COMMENT ON FUNCTION shardman.hash_label(anyenum, bigint) IS 'internal: the hash of an enum''s label, which unlike that of its OID is the same on every node';
GRANT EXECUTE ON FUNCTION shardman.hash_label(anyenum, bigint) TO PUBLIC;

-- For partition keys only, which need no function 1.
CREATE OPERATOR CLASS shardman.label_ops FOR TYPE anyenum USING hash AS
    OPERATOR 1 pg_catalog.=(anyenum, anyenum), FUNCTION 2 shardman.hash_label(anyenum, bigint);
