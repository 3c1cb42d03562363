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

CREATE TABLE shardman.copied_decisions (node_id integer PRIMARY KEY);
COMMENT ON TABLE shardman.copied_decisions IS 'nodes all of whose commit decisions this node has in shardman_replica.commit_decision';
REVOKE ALL ON shardman.copied_decisions FROM PUBLIC;
GRANT SELECT ON shardman.copied_decisions TO PUBLIC;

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

CREATE FUNCTION shardman.copy_replica(table_id bigint, work text) RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'copy_replica_wrapper';
COMMENT ON FUNCTION shardman.copy_replica(bigint, text) IS 'internal: a step of copying the replicas of a table within the transaction that changes it';
GRANT EXECUTE ON FUNCTION shardman.copy_replica(bigint, text) TO PUBLIC;

CREATE FUNCTION shardman.settle_replicas(table_id bigint) RETURNS SETOF integer
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'settle_replicas_wrapper';
COMMENT ON FUNCTION shardman.settle_replicas(bigint) IS 'internal: sends all changes of a table that is about to be altered; returns the nodes whose replicas lack some';
GRANT EXECUTE ON FUNCTION shardman.settle_replicas(bigint) TO PUBLIC;

-- Indexes of constraints come and go with these. Equal indexes are told apart by their number.
CREATE FUNCTION shardman.index_differences(parent oid, replica oid, finder name) RETURNS SETOF text
    LANGUAGE sql VOLATILE STRICT SET search_path = pg_catalog, pg_temp
    SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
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

CREATE VIEW shardman.decision_followers AS
    SELECT h.node_id, h.in_sync FROM shardman.list_replica_holders() AS h JOIN shardman.node AS n ON n.id = h.node_id
    WHERE n.state = 'active' AND NOT EXISTS (SELECT FROM shardman.placement AS p WHERE p.node_id = h.node_id);
COMMENT ON VIEW shardman.decision_followers IS 'the nodes that keep the commit decisions of an active node without partitions, and end its transactions if it is lost';
COMMENT ON COLUMN shardman.decision_followers.node_id IS 'node without partitions';
COMMENT ON COLUMN shardman.decision_followers.in_sync IS 'nodes that have all its decisions';
GRANT SELECT ON shardman.decision_followers TO PUBLIC;

CREATE VIEW shardman.replica_holders AS
    SELECT h.node_id, CASE WHEN h.node_id IN (SELECT node_id FROM shardman.decision_followers) THEN '{}' ELSE h.in_sync END AS in_sync
    FROM shardman.list_replica_holders() AS h;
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
