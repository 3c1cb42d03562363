-- Groups of servers that may fail together.
CREATE FUNCTION shardman.set_zone(node integer, zone text, standby boolean DEFAULT false) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'set_zone_wrapper';
COMMENT ON FUNCTION shardman.set_zone(integer, text, boolean) IS 'puts the server of a node, or its standby, into a zone, or with NULL into none; replicas and voters are spread over the zones';
REVOKE ALL ON FUNCTION shardman.set_zone(integer, text, boolean) FROM PUBLIC;

CREATE FUNCTION shardman.list_zones() RETURNS TABLE (node_id integer, zone text, standby_zone text)
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'list_zones_wrapper';
COMMENT ON FUNCTION shardman.list_zones() IS 'internal: the rows of shardman.zones';

CREATE VIEW shardman.zones AS SELECT * FROM shardman.list_zones();
COMMENT ON VIEW shardman.zones IS 'the zone of each node, and that of its standby';
COMMENT ON COLUMN shardman.zones.node_id IS 'number of the node';
COMMENT ON COLUMN shardman.zones.zone IS 'zone of its server; null if none is set';
COMMENT ON COLUMN shardman.zones.standby_zone IS 'zone of its standby; null if it has no standby or none is set';
GRANT SELECT ON shardman.zones TO PUBLIC;
