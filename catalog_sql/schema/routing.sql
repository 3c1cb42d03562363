CREATE FUNCTION shardman.node_of(relation regclass, VARIADIC key "any") RETURNS integer
    LANGUAGE c STABLE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'node_of_wrapper';
COMMENT ON FUNCTION shardman.node_of(regclass, "any") IS 'the node that has the rows of a sharded table with these values of its distribution columns';
GRANT EXECUTE ON FUNCTION shardman.node_of(regclass, "any") TO PUBLIC;

CREATE FUNCTION shardman.routing_version() RETURNS bigint
    LANGUAGE sql STABLE PARALLEL SAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT hashtextextended(concat(
        (SELECT string_agg((table_id, group_id, bounds)::text, '' ORDER BY table_id) FROM shardman.sharded_table),
        (SELECT string_agg((group_id, pnum, node_id)::text, '' ORDER BY group_id, pnum) FROM shardman.placement),
        (SELECT string_agg((id, connstr)::text, '' ORDER BY id) FROM shardman.node)) COLLATE "C", 0)
$$;
COMMENT ON FUNCTION shardman.routing_version() IS 'a number that changes whenever shardman.routing does, and is the same on nodes that agree; it does not grow';
GRANT EXECUTE ON FUNCTION shardman.routing_version() TO PUBLIC;

CREATE VIEW shardman.routing AS
    SELECT b.rel, b.modulus, b.remainder, b.node_id, n.connstr, (SELECT shardman.routing_version()) AS version
    FROM shardman.part_bounds AS b LEFT JOIN shardman.node AS n ON n.id = b.node_id;
COMMENT ON VIEW shardman.routing IS 'the routing table: at which address the rows of each partition are';
COMMENT ON COLUMN shardman.routing.rel IS 'sharded table';
COMMENT ON COLUMN shardman.routing.modulus IS 'what the hash of a key is divided by';
COMMENT ON COLUMN shardman.routing.remainder IS 'what is left for the keys of this partition';
COMMENT ON COLUMN shardman.routing.node_id IS 'node that holds the partition';
COMMENT ON COLUMN shardman.routing.connstr IS 'address of that node; null if it was removed';
COMMENT ON COLUMN shardman.routing.version IS 'shardman.routing_version(), the same in all rows';
GRANT SELECT ON shardman.routing TO PUBLIC;
