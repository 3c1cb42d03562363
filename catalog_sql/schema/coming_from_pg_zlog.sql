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
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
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
