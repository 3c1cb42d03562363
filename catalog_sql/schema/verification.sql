-- Comparing what must be equal.
CREATE FUNCTION shardman.verify(relation regclass DEFAULT NULL, effort double precision DEFAULT 0.5)
    RETURNS TABLE ("check" text, rel regclass, node_id integer, difference text, repair text)
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'verify_wrapper';
COMMENT ON FUNCTION shardman.verify(regclass, double precision) IS 'compares copies, replicas, keys and partition bounds of a table, or of all, while they are in use, and returns each difference with its repair; effort is the share of the time in which it reads';

CREATE FUNCTION shardman.verify_on_node(request text) RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'verify_on_node_wrapper';
COMMENT ON FUNCTION shardman.verify_on_node(text) IS 'internal: one step of shardman.verify() on this node';

REVOKE ALL ON FUNCTION shardman.verify(regclass, double precision), shardman.verify_on_node(text) FROM PUBLIC;
