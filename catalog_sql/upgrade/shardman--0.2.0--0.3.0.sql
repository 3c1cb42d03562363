-- From 0.2.0 to 0.3.0. What a new database gets is in ../schema; a test checks that both come to the same.
\echo Use "ALTER EXTENSION shardman UPDATE" to load this file. \quit

-- Constants in the definitions that these functions print are read back exactly.
ALTER FUNCTION shardman.schema_views(oid[]) SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3;
ALTER FUNCTION shardman.index_differences(oid, oid, name) SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3;

CREATE FUNCTION shardman.verify(relation regclass DEFAULT NULL, effort double precision DEFAULT 0.5)
    RETURNS TABLE ("check" text, rel regclass, node_id integer, difference text, repair text)
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'verify_wrapper';
COMMENT ON FUNCTION shardman.verify(regclass, double precision) IS 'compares copies, replicas, keys and partition bounds of a table, or of all, while they are in use, and returns each difference with its repair; effort is the share of the time in which it reads';

CREATE FUNCTION shardman.verify_on_node(request text) RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'verify_on_node_wrapper';
COMMENT ON FUNCTION shardman.verify_on_node(text) IS 'internal: one step of shardman.verify() on this node';

REVOKE ALL ON FUNCTION shardman.verify(regclass, double precision), shardman.verify_on_node(text) FROM PUBLIC;
