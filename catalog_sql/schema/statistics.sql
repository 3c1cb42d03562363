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
    SELECT r.rel, p.pnum, n.node_id, p.part_name, p.bytes, p.rows, p.rows_read, p.rows_written
    FROM shardman.on_all_nodes('parts') AS n
         CROSS JOIN LATERAL pg_catalog.jsonb_to_recordset(n.answer) AS p(
             rel text, pnum integer, part_name name, bytes bigint, rows bigint, rows_read bigint, rows_written bigint)
         -- A table may have been dropped or renamed since the node answered.
         JOIN LATERAL pg_catalog.to_regclass(p.rel) AS r(rel) ON r.rel IS NOT NULL;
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
