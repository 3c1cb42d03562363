-- The words of pg_shardman. There is no shardlord: every node takes every command.
CREATE VIEW shardman.tables AS
    SELECT t.rel::regclass::text AS relation,
           pg_catalog.substring(pg_catalog.pg_get_partkeydef(t.rel), '^HASH [(](.*)[)]$') AS expr,
           t.num_parts AS partitions_count
    FROM shardman.sharded_table AS t;
COMMENT ON VIEW shardman.tables IS 'sharded tables, as pg_shardman shows them';
COMMENT ON COLUMN shardman.tables.relation IS 'name of the table';
COMMENT ON COLUMN shardman.tables.expr IS 'its distribution columns, or the expression that it is sharded by';
COMMENT ON COLUMN shardman.tables.partitions_count IS 'number of its partitions';

CREATE VIEW shardman.partitions AS
    SELECT c.part_name::text AS part_name, c.owner, c.rel::text AS relation,
           pg_catalog.lag(c.owner) OVER chain AS prv, pg_catalog.lead(c.owner) OVER chain AS nxt
    FROM (SELECT part_name, node_id AS owner, rel, false AS is_replica FROM shardman.parts
          UNION ALL
          SELECT part_name, node_id, rel, true FROM shardman.replicas) AS c
    WINDOW chain AS (PARTITION BY c.part_name ORDER BY c.is_replica, c.owner);
COMMENT ON VIEW shardman.partitions IS 'partitions and their replicas, as pg_shardman shows them';
COMMENT ON COLUMN shardman.partitions.part_name IS 'name of the partition, for shardman.move_part()';
COMMENT ON COLUMN shardman.partitions.owner IS 'node that holds it';
COMMENT ON COLUMN shardman.partitions.relation IS 'name of the table';
COMMENT ON COLUMN shardman.partitions.prv IS 'node with the copy before this one; none for the partition itself';
COMMENT ON COLUMN shardman.partitions.nxt IS 'node with the next replica, if there is one';

GRANT SELECT ON shardman.tables, shardman.partitions TO PUBLIC;

CREATE FUNCTION shardman.forall(sql text, use_2pc boolean DEFAULT false, including_shardlord boolean DEFAULT false) RETURNS void
    LANGUAGE sql VOLATILE PARALLEL UNSAFE
    AS $$ SELECT shardman.broadcast_all_sql(sql) $$;
COMMENT ON FUNCTION shardman.forall(text, boolean, boolean) IS 'broadcast_all_sql() as pg_shardman spelled it: always in the transaction of the caller, so that all nodes commit or none';

CREATE FUNCTION shardman.rm_table(rel_name name) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
    AS $$
        DECLARE
            named CONSTANT regclass := coalesce(pg_catalog.to_regclass(pg_catalog.quote_ident(rel_name)), rel_name::text::regclass);
        BEGIN
            IF NOT EXISTS (SELECT FROM shardman.sharded_table AS t WHERE t.rel OPERATOR(pg_catalog.=) named) THEN
                RAISE EXCEPTION 'table "%" is not sharded', rel_name
                    USING ERRCODE = 'wrong_object_type', HINT = 'Look at shardman.tables. DROP TABLE removes any table.';
            END IF;
            IF pg_catalog.octet_length(rel_name) OPERATOR(pg_catalog.=) 63 AND pg_catalog.to_regclass(pg_catalog.quote_ident(rel_name)) IS NULL THEN
                RAISE EXCEPTION 'name "%" may have been truncated', rel_name USING ERRCODE = 'name_too_long', HINT = 'Use DROP TABLE.';
            END IF;
            EXECUTE pg_catalog.format('DROP TABLE %s', named);
        END
    $$;
COMMENT ON FUNCTION shardman.rm_table(name) IS 'DROP TABLE of a sharded table as pg_shardman spelled it';

CREATE FUNCTION shardman.alter_table(rel regclass, alter_clause text) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
    AS $$ BEGIN EXECUTE pg_catalog.format('ALTER TABLE %s %s', rel, alter_clause); END $$;
COMMENT ON FUNCTION shardman.alter_table(regclass, text) IS 'ALTER TABLE as pg_shardman spelled it';

CREATE FUNCTION shardman.recover() RETURNS void
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        DECLARE
            trouble record;
        BEGIN
            PERFORM shardman.recover_xacts();
            FOR trouble IN SELECT h."check", h.detail FROM shardman.health() AS h WHERE NOT h.ok LOOP
                RAISE WARNING 'not so: %', trouble."check" USING DETAIL = trouble.detail;
            END LOOP;
        END
    $$;
COMMENT ON FUNCTION shardman.recover() IS 'finishes what a crash left prepared, and warns of what shardman.health() finds; all else nodes mend by themselves';

CREATE FUNCTION shardman.clear_leftover(kind text, name text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'clear_leftover_wrapper';
COMMENT ON FUNCTION shardman.clear_leftover(text, text) IS 'internal: this node''s part of shardman.wipe_state() that cannot be done by hand';

CREATE FUNCTION shardman.wipe_state(drop_slots_with_force boolean DEFAULT true) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        DECLARE
            item record;
        BEGIN
            -- These are of moves alone: standbys have other slots. A slot does not come back with the transaction.
            FOR item IN SELECT f.kind, f.name
                        FROM jsonb_to_recordset(shardman.local_leftovers()) AS f(kind text, name text)
                        ORDER BY f.kind = 'replication slot', f.kind, f.name LOOP
                IF item.kind = 'publication' THEN
                    EXECUTE format('DROP PUBLICATION %I', item.name);
                ELSIF item.kind = 'replication slot' THEN
                    IF drop_slots_with_force THEN
                        PERFORM pg_terminate_backend(s.active_pid, 10000) FROM pg_replication_slots AS s
                        WHERE s.slot_name = item.name AND s.active_pid IS NOT NULL;
                    END IF;
                    PERFORM pg_drop_replication_slot(item.name::name);
                ELSIF item.kind = 'move' THEN
                    DELETE FROM shardman.move AS m
                    WHERE format('partition %s of group %s', m.pnum, m.group_id) = item.name;
                ELSE
                    PERFORM shardman.clear_leftover(item.kind, item.name);
                END IF;
                RAISE NOTICE 'cleared away: % %', item.kind, item.name;
            END LOOP;
        END
    $$;
COMMENT ON FUNCTION shardman.wipe_state(boolean) IS 'clears away what moves have left on this node whose jobs are no more, see shardman.leftovers(): publications, replication slots, half-filled tables; by force also slots in use; what standbys use stays';

REVOKE ALL ON FUNCTION shardman.recover(), shardman.wipe_state(boolean), shardman.clear_leftover(text, text) FROM PUBLIC;

CREATE FUNCTION shardman.broadcast(
    cmds text, ignore_errors boolean DEFAULT false, two_phase boolean DEFAULT false, sync_commit_on boolean DEFAULT false,
    sequential boolean DEFAULT false, super_connstr boolean DEFAULT false, iso_level text DEFAULT NULL)
    RETURNS text
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE
    AS $$
        DECLARE
            command text[];
            statement text;
            node integer;
            answer text;
            answers text[] := '{}';
            form CONSTANT text := E'\\{\\s*(\\d+)\\s*:([^}]*)\\}|(\\d+)\\s*:([^;]*);?';
            rest CONSTANT text := pg_catalog.btrim(pg_catalog.regexp_replace(cmds, form, '', 'g'), E' ,;\n\r\t');
        BEGIN
            IF rest OPERATOR(pg_catalog.<>) '' THEN
                RAISE EXCEPTION 'no node is given for "%"', rest
                    USING ERRCODE = 'syntax_error', HINT = 'Write 1:statement; or {1:statement; statement}, with nothing in between.';
            END IF;
            FOR command IN SELECT pg_catalog.regexp_matches(cmds, form, 'g') LOOP
                node := coalesce(nullif(coalesce(command[1], command[3])::integer, 0), shardman.my_id());
                IF NOT EXISTS (SELECT FROM shardman.node AS n WHERE n.id OPERATOR(pg_catalog.=) node AND n.state OPERATOR(pg_catalog.=) 'active') THEN
                    RAISE EXCEPTION 'node % is not active', node USING ERRCODE = 'undefined_object', HINT = 'Look at shardman.nodes.';
                END IF;
                answer := NULL;
                BEGIN
                    FOREACH statement IN ARRAY pg_catalog.string_to_array(coalesce(command[2], command[4]), ';') LOOP
                        CONTINUE WHEN pg_catalog.btrim(statement, E' \n\r\t') OPERATOR(pg_catalog.=) '';
                        -- Each node is asked, and one of them runs it.
                        SELECT coalesce(a.value, answer) INTO answer
                        FROM shardman.broadcast_query(pg_catalog.format(
                                 'SELECT CASE WHEN shardman.my_id() OPERATOR(pg_catalog.=) %s THEN (SELECT q::pg_catalog.jsonb OPERATOR(pg_catalog.->>) 0 FROM shardman.query_rows(%L) AS q LIMIT 1) END',
                                 node, statement), true) AS a(node_id integer, value text)
                        WHERE a.node_id OPERATOR(pg_catalog.=) node;
                    END LOOP;
                EXCEPTION WHEN OTHERS THEN
                    IF NOT ignore_errors THEN
                        RAISE;
                    END IF;
                    answer := pg_catalog.format('<error>%s:%s</error>', node, SQLERRM);
                END;
                answers := pg_catalog.array_append(answers, coalesce(answer, ''));
            END LOOP;
            RETURN pg_catalog.array_to_string(answers, ',');
        END
    $$;
COMMENT ON FUNCTION shardman.broadcast(text, boolean, boolean, boolean, boolean, boolean, text) IS 'runs statements on single nodes, as pg_shardman did: ''1:statement; 2:statement;'' or ''{1:statement; statement}''; returns the first value of each, separated by commas; always in the transaction of the caller, whatever the options after ignore_errors say';

CREATE FUNCTION shardman.create_hash_partitions(rel_name name, expr text, part_count integer, redundancy integer DEFAULT 0)
    RETURNS void
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE
    AS $$
        DECLARE
            rel regclass := pg_catalog.quote_ident(rel_name)::pg_catalog.regclass;
        BEGIN
            PERFORM shardman.distribute_on(shardman.my_id(), rel::text, expr, part_count, false, true);
            IF redundancy OPERATOR(pg_catalog.<>) 0 THEN
                PERFORM shardman.set_replevel(pg_catalog.quote_ident(rel_name)::pg_catalog.regclass, redundancy);
            END IF;
        END
    $$;
COMMENT ON FUNCTION shardman.create_hash_partitions(name, text, integer, integer) IS 'distribute_table() as pg_shardman spelled it; expr is a column, a list of columns or an expression, redundancy the number of replicas';

CREATE FUNCTION shardman.distribute_on(node integer, relation text, columns text, num_parts integer, stays boolean, waits boolean) RETURNS bigint
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'distribute_on_wrapper';
COMMENT ON FUNCTION shardman.distribute_on(integer, text, text, integer, boolean, boolean) IS 'internal: create_hash_partitions() once the name of the table is known';

CREATE FUNCTION shardman.create_hash_partitions(node_id integer, relation text, expr text, partitions_count integer, rebalance boolean, wait boolean)
    RETURNS bigint
    LANGUAGE plpgsql VOLATILE PARALLEL UNSAFE
    AS $$
        DECLARE
            found_name text;
        BEGIN
            -- As the user's search_path has it, on the node that holds the table.
            SELECT q.name INTO found_name
            FROM shardman.node_query(node_id::text, pg_catalog.format(
                     'SELECT pg_catalog.format(''%%I.%%I'', n.nspname, c.relname)
                      FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace
                      WHERE c.oid OPERATOR(pg_catalog.=) %L::pg_catalog.regclass', relation)) AS q(name text);
            IF found_name IS NULL OR expr IS NULL THEN
                RAISE EXCEPTION 'a node, a table of it and distribution columns are needed' USING ERRCODE = 'null_value_not_allowed';
            END IF;
            IF EXISTS (SELECT FROM shardman.sharded_table AS t WHERE t.rel OPERATOR(pg_catalog.=) pg_catalog.to_regclass(found_name)) THEN
                RAISE EXCEPTION 'table "%" is sharded already', relation
                    USING ERRCODE = 'object_not_in_prerequisite_state', HINT = 'shardman.redistribute_table() gives it other partitions.';
            END IF;
            RETURN shardman.distribute_on(node_id, found_name, expr, partitions_count, rebalance IS FALSE, wait IS NOT FALSE);
        END
    $$;
COMMENT ON FUNCTION shardman.create_hash_partitions(integer, text, text, integer, boolean, boolean) IS 'with wait => false it returns the id of a job at once, as pg_shardman did; else null when it is done';

CREATE FUNCTION shardman.create_hash_partitions(node_id integer, relation text, expr text, partitions_count integer, rebalance boolean DEFAULT true)
    RETURNS void
    LANGUAGE sql VOLATILE PARALLEL UNSAFE
    AS $$ SELECT shardman.create_hash_partitions(node_id, relation, expr, partitions_count, rebalance, wait => true) $$;
COMMENT ON FUNCTION shardman.create_hash_partitions(integer, text, text, integer, boolean) IS 'makes a table of any node, with its rows, a sharded one; without rebalance all partitions stay on that node at first';

-- Arguments as they are called there. By their types PostgreSQL tells these functions from ours.
CREATE FUNCTION shardman.add_node(connstring varchar, rebalance boolean DEFAULT false) RETURNS integer
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'add_node_wrapper';
COMMENT ON FUNCTION shardman.add_node(varchar, boolean) IS 'add_node() with the name that pg_shardman gave the argument';

CREATE FUNCTION shardman.rm_node(node_id oid, force boolean DEFAULT false) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'rm_node_wrapper';
COMMENT ON FUNCTION shardman.rm_node(oid, boolean) IS 'rm_node() with the name that pg_shardman gave the argument';

REVOKE ALL ON FUNCTION shardman.add_node(varchar, boolean), shardman.rm_node(oid, boolean) FROM PUBLIC;
