-- What an operator asks first.
CREATE FUNCTION shardman.sizes(nodes integer, clients integer, logs integer DEFAULT 0)
    RETURNS TABLE (name text, minimum integer, recommended integer)
    LANGUAGE c STRICT IMMUTABLE PARALLEL SAFE AS 'MODULE_PATHNAME', 'sizes_wrapper';
COMMENT ON FUNCTION shardman.sizes(integer, integer, integer) IS 'what settings of each server have to be in a cluster of so many nodes with so many clients each and so many logs: with less than the minimum something never goes on, with less than what is recommended something waits';

CREATE FUNCTION shardman.local_schema() RETURNS jsonb
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
    BEGIN
        FOR attempts_left IN REVERSE 4..0 LOOP
            BEGIN
                RETURN (SELECT coalesce(jsonb_object_agg(object, md5(definition)), '{}') FROM shardman.schema_objects());
            EXCEPTION WHEN internal_error THEN
                -- PostgreSQL's functions that print definitions fail so when their object is dropped meanwhile.
                -- Locks on all tables would prevent that, but hold up schema changes.
                IF attempts_left = 0 THEN
                    RAISE;
                END IF;
            END;
        END LOOP;
    END
    $$;
COMMENT ON FUNCTION shardman.local_schema() IS 'internal: what this node tells shardman.health() when schemas differ';

CREATE FUNCTION shardman.local_digest() RETURNS text
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp SET lock_timeout = '4s'
    AS $$
    BEGIN
        RETURN md5(shardman.local_schema()::text);
    EXCEPTION WHEN lock_not_available THEN
        -- A schema change that waits for a lost node keeps its locks, and the rest of the report is needed most then.
        RETURN NULL;
    END
    $$;
COMMENT ON FUNCTION shardman.local_digest() IS 'internal: a digest of shardman.local_schema(), or NULL if a table stays locked';
REVOKE ALL ON FUNCTION shardman.local_digest() FROM PUBLIC;

CREATE FUNCTION shardman.local_health() RETURNS jsonb
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT jsonb_build_object(
            'raft', shardman.raft_status_json()::jsonb,
            'positions', (SELECT jsonb_object_agg(queue, applied_index) FROM shardman.log_position),
            'failures', (SELECT coalesce(jsonb_agg(format('entry %s: %s', log_position, message)), '[]') FROM shardman.ddl_failure),
            'digest', shardman.local_digest(),
            'prepared', (SELECT coalesce(jsonb_agg(jsonb_build_object(
                                    'gid', gid, 'age', extract(epoch FROM clock_timestamp() - prepared))), '[]')
                         FROM pg_prepared_xacts
                         WHERE database = current_database()
                           -- Those of users count if they lock a managed table: a promotion may be waiting for them.
                           AND (starts_with(gid, 'sc_') OR transaction IN (
                               SELECT own.transactionid
                               FROM pg_locks AS own JOIN pg_locks AS held USING (virtualtransaction)
                               WHERE held.relation IN (
                                   SELECT rel FROM shardman.sharded_table
                                   UNION ALL SELECT rel FROM shardman.replicated_table
                                   UNION ALL SELECT oid FROM pg_class WHERE relnamespace = 'shardman_data'::regnamespace)))),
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
            'asked', extract(epoch FROM statement_timestamp()),
            'clock', extract(epoch FROM clock_timestamp()))
    $$;
COMMENT ON FUNCTION shardman.local_health() IS 'internal: what this node tells shardman.health() of itself';

CREATE FUNCTION shardman.health() RETURNS TABLE ("check" text, ok boolean, detail text)
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off
    AS $$
        WITH answer AS MATERIALIZED (SELECT node_id AS id, answer AS a FROM shardman.on_all_nodes('health')),
        job AS MATERIALIZED (SELECT * FROM shardman.cmd_log WHERE status IN ('waiting', 'in progress')),
        -- One that has just ended may have moved what this statement's snapshot shows elsewhere.
        mover AS MATERIALIZED (
            SELECT FROM shardman.cmd_log
            WHERE cmd_type IN ('pin', 'rebalance', 'move', 'drain_node') AND (ended IS NULL OR ended > statement_timestamp() - interval '2 s')),
        witness AS (SELECT id FROM shardman.node WHERE state = 'witness'),
        -- Empty unless a zone is set.
        zone AS MATERIALIZED (
            SELECT z.*, n.raft_role IN ('leader', 'voter') AS votes
            FROM shardman.zones AS z JOIN shardman.nodes AS n ON n.id = z.node_id
            WHERE EXISTS (SELECT FROM shardman.zones WHERE zone IS NOT NULL)),
        replica AS MATERIALIZED (SELECT * FROM shardman.replicas WHERE in_sync),
        replicated AS MATERIALIZED (
            SELECT p.rel, p.part_name, p.node_id, l.replicas
            FROM shardman.replica_level AS l
                 -- The oldest table stands for its group.
                 CROSS JOIN LATERAL (SELECT o.rel FROM shardman.sharded_table AS o
                                     WHERE o.group_id = l.group_id ORDER BY o.table_id LIMIT 1) AS t
                 JOIN shardman.parts AS p ON p.rel = t.rel
            WHERE l.replicas > 0),
        -- How many replicas of a source each node has. A failover needs one node that has them all.
        holder AS MATERIALIZED (
            SELECT r.source, r.node_id, count(*) AS number, (SELECT count(*) FROM replicated WHERE node_id = r.source) AS needed
            FROM replica AS r JOIN replicated USING (part_name)
            WHERE r.source NOT IN (SELECT node_id FROM shardman.standbys WHERE in_sync)
            GROUP BY r.source, r.node_id),
        -- Asked for only if there is a difference.
        definition AS MATERIALIZED (
            SELECT n.node_id AS id, o.key AS object, o.value AS hash
            FROM shardman.on_all_nodes('schema') AS n, jsonb_each_text(n.answer) AS o
            WHERE n.node_id NOT IN (SELECT id FROM witness)
              AND (SELECT count(DISTINCT a->>'digest') > 1 AND every(a->>'digest' IS NOT NULL)
                   FROM answer WHERE id NOT IN (SELECT id FROM witness))),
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
            SELECT 'schema is the same', format('not compared: a table of node %s is locked exclusively', id)
            FROM answer WHERE a->>'digest' IS NULL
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
            SELECT 'partitions have their replicas', format('%s of %s: %s of %s are there', p.part_name, p.rel, count(r.node_id), p.replicas)
            FROM replicated AS p LEFT JOIN replica AS r ON r.part_name = p.part_name
            GROUP BY p.part_name, p.rel, p.replicas HAVING count(r.node_id) < p.replicas
            UNION ALL
            SELECT 'partitions have their replicas',
                   format('node %s cannot fail over: its replicas are spread over nodes %s', source, string_agg(node_id::text, ', ' ORDER BY node_id))
            FROM holder GROUP BY source, needed HAVING max(number) < needed AND sum(number) >= needed
            UNION ALL
            SELECT 'loss of a zone is survived', format('no one node outside of zone "%s" has all replicas of node %s', z.zone, z.node_id)
            FROM zone AS z JOIN holder AS h ON h.source = z.node_id JOIN zone AS o ON o.node_id = h.node_id AND o.zone <> z.zone
            GROUP BY z.node_id, z.zone, needed HAVING max(number) < needed AND sum(number) >= needed
            UNION ALL
            SELECT 'loss of a zone is survived', format('node %s has no zone', node_id) FROM zone WHERE zone IS NULL
            UNION ALL
            SELECT 'loss of a zone is survived', format('zone "%s" has %s of %s voters', zone, count(*), voters)
            FROM zone, (SELECT count(*) AS voters FROM zone WHERE votes) AS v
            WHERE votes AND zone IS NOT NULL GROUP BY zone, voters HAVING 2 * count(*) >= voters
            UNION ALL
            SELECT 'loss of a zone is survived',
                   format('%s partitions on node %s have no replica or standby in sync outside of zone "%s"', count(*), z.node_id, z.zone)
            FROM zone AS z JOIN shardman.parts AS p ON p.node_id = z.node_id
            WHERE z.zone IS NOT NULL
              AND NOT EXISTS (SELECT FROM shardman.standbys AS s WHERE s.node_id = z.node_id AND s.in_sync AND z.standby_zone <> z.zone)
              AND p.part_name NOT IN (SELECT r.part_name FROM replica AS r JOIN zone AS o ON o.node_id = r.node_id WHERE o.zone <> z.zone)
            GROUP BY z.node_id, z.zone
            UNION ALL
            -- A node with a standby in sync does not fail over to its replicas.
            SELECT 'loss of a zone is survived', format('the standby of node %s is not known to be outside of zone "%s"', node_id, zone)
            FROM zone JOIN shardman.standbys USING (node_id) WHERE zone IS NOT NULL AND (standby_zone <> zone) IS NOT TRUE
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
            -- All nodes are asked at once, but one may take longer than another to answer.
            SELECT 'clocks agree', format('they are %s s apart', round(max((a->>'asked')::numeric) - min((a->>'clock')::numeric)))
            FROM answer HAVING max((a->>'asked')::numeric) - min((a->>'clock')::numeric) > 5
            UNION ALL
            SELECT 'jobs go on', format('job %s: %s', id, message) FROM job WHERE message <> ''),
        checks AS (
            SELECT * FROM unnest(ARRAY[
                'nodes answer', 'nodes are active', 'metadata log has a leader', 'metadata log is applied',
                'schema changes are applied', 'schema is the same', 'no old prepared transactions', 'indexes are valid',
                'nothing is left over', 'partitions have a node', 'pinned partitions are in place', 'standbys are in sync',
                'partitions have their replicas', 'settings fit', 'versions are the same', 'clocks agree',
                'jobs go on', 'loss of a zone is survived']) WITH ORDINALITY AS c(name, position))
        SELECT c.name, count(t.name) = 0, coalesce(string_agg(t.detail, '; ' ORDER BY t.detail), '')
        FROM checks AS c LEFT JOIN trouble AS t ON t.name = c.name
        GROUP BY c.position, c.name ORDER BY c.position
    $$;
COMMENT ON FUNCTION shardman.health() IS 'what may be wrong with the cluster, a row a check: whether all is well, and what is not';

REVOKE ALL ON FUNCTION shardman.local_health(), shardman.local_schema(), shardman.health() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION shardman.local_health(), shardman.local_schema() TO shardman_node;
GRANT EXECUTE ON FUNCTION shardman.health() TO pg_monitor;
