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

CREATE FUNCTION shardman.current_partition_support(internal) RETURNS internal
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'current_partition_support_wrapper';
COMMENT ON FUNCTION shardman.current_partition_support(internal) IS 'internal: has the planner call is_current_partition() once for each partition';

CREATE FUNCTION shardman.is_current_partition(cursor_name text, leaf oid) RETURNS boolean
    LANGUAGE c STABLE PARALLEL UNSAFE SUPPORT shardman.current_partition_support AS 'MODULE_PATHNAME', 'is_current_partition_wrapper';
COMMENT ON FUNCTION shardman.is_current_partition(text, oid) IS 'internal: whether a partition has the row of a cursor, for WHERE CURRENT OF';
GRANT EXECUTE ON FUNCTION shardman.is_current_partition(text, oid) TO PUBLIC;

CREATE FUNCTION shardman.current_row(cursor_name text, rel oid) RETURNS tid
    LANGUAGE c STRICT STABLE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'current_row_wrapper';
COMMENT ON FUNCTION shardman.current_row(text, oid) IS 'internal: where the row of a cursor is within its partition, for WHERE CURRENT OF';
GRANT EXECUTE ON FUNCTION shardman.current_row(text, oid) TO PUBLIC;

CREATE FUNCTION shardman.newest_version(leaf regclass, place bigint) RETURNS bigint
    LANGUAGE c STRICT STABLE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'newest_version_wrapper';
COMMENT ON FUNCTION shardman.newest_version(regclass, bigint) IS 'internal: where a locked row of a partition is now, asked by other nodes';
GRANT EXECUTE ON FUNCTION shardman.newest_version(regclass, bigint) TO PUBLIC;

CREATE FUNCTION shardman.own_keys(list anyarray, rel oid, modulus integer, remainder integer) RETURNS anyarray
    LANGUAGE c STRICT STABLE PARALLEL SAFE AS 'MODULE_PATHNAME', 'own_keys_wrapper';
COMMENT ON FUNCTION shardman.own_keys(anyarray, oid, integer, integer) IS 'internal: the values of a list that a hash partition of a table can have';
GRANT EXECUTE ON FUNCTION shardman.own_keys(anyarray, oid, integer, integer) TO PUBLIC;
