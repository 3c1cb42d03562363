-- From 0.2.0 to 0.3.0. What a new database gets is in ../schema; a test checks that both come to the same.
\echo Use "ALTER EXTENSION shardman UPDATE" to load this file. \quit

-- Constants in the definitions that these functions print are read back exactly.
ALTER FUNCTION shardman.schema_views(oid[]) SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3;
ALTER FUNCTION shardman.index_differences(oid, oid, name) SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3;

-- Subpartitions may have lists of values, or be the default.
ALTER TABLE shardman.second_level ADD is_list boolean NOT NULL DEFAULT false;
ALTER TABLE shardman.subpart ADD list text[], ADD is_default boolean NOT NULL DEFAULT false;
CREATE OR REPLACE VIEW shardman.subparts AS
    SELECT t.rel::pg_catalog.regclass AS rel, s.snum, a.attname AS partition_by,
           CASE WHEN NOT (l.is_list OR s.is_default) THEN coalesce(s.lower, 'minvalue') END AS lower_bound,
           CASE WHEN NOT (l.is_list OR s.is_default) THEN coalesce(s.upper, 'maxvalue') END AS upper_bound,
           s.is_detached, s.name, s.list, s.is_default
    FROM shardman.subpart AS s
         JOIN shardman.second_level AS l ON l.table_id = s.table_id
         JOIN shardman.sharded_table AS t ON t.table_id = s.table_id
         JOIN pg_catalog.pg_attribute AS a ON a.attrelid = t.rel AND a.attnum = l.attnum;
COMMENT ON COLUMN shardman.subparts.list IS 'the values of a subpartition of a table that is partitioned by lists';
COMMENT ON COLUMN shardman.subparts.is_default IS 'whether it has the values that belong to no other subpartition';

CREATE OR REPLACE FUNCTION shardman.restored_ranges(leaves oid[]) RETURNS text[]
    LANGUAGE sql STABLE STRICT PARALLEL SAFE
    SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
    AS $$
        SELECT ARRAY[(SELECT format(CASE p.partstrat WHEN 'l' THEN 'LIST (%I)' ELSE '%I' END, attname)
                      FROM pg_attribute WHERE attrelid = p.partrelid AND attnum = p.partattrs[0]),
                     '{' || coalesce(string_agg(format('{%s}', array_to_string(b.bound, ',')), ',' ORDER BY length(c.relname), c.relname) FILTER (WHERE c.oid IS NOT NULL), '') || '}']
        FROM pg_partitioned_table AS p
             LEFT JOIN pg_inherits AS i ON i.inhparent = p.partrelid
             LEFT JOIN pg_class AS c ON c.oid = i.inhrelid
             CROSS JOIN LATERAL regexp_match(pg_get_expr(c.relpartbound, c.oid),
                 '^(?:FOR VALUES FROM [(](.*)[)] TO [(](.*)[)]|FOR VALUES IN [(](.*)[)]|(DEFAULT))$') AS b(bound)
        WHERE p.partrelid = ANY (leaves) AND p.partstrat <> 'h'
        GROUP BY p.partrelid, p.partstrat, p.partattrs[0]
        LIMIT 1
    $$;

-- Ranges have the triggers of foreign keys between nodes.
CREATE OR REPLACE FUNCTION shardman.due_reference_triggers(foreign_key oid)
    RETURNS TABLE (rel oid, other oid, is_referencing boolean, events int, columns text[], is_deferrable boolean, is_deferred boolean, former text)
    LANGUAGE sql STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS $$
        WITH side(parent, other, is_referencing, events, numbers, can_wait) AS (
            SELECT conrelid, confrelid, true, 4 | 16, conkey, true FROM pg_constraint WHERE oid = foreign_key
            UNION ALL
            -- PostgreSQL puts off NO ACTION only.
            SELECT confrelid, conrelid, false, e.events, confkey, e.action = 'a'
            FROM pg_constraint, LATERAL (VALUES (8, confdeltype), (16, confupdtype)) AS e(events, action) WHERE oid = foreign_key),
        wanted AS (
            SELECT r.rel, s.other, s.is_referencing, s.events,
                   -- Triggers BEFORE each row may change more than a statement assigns.
                   CASE WHEN s.events & 16 = 0 OR shardman.changes_rows_before_update(s.parent) THEN '{}'
                        ELSE ARRAY(SELECT a.attname::text FROM pg_attribute AS a
                                   WHERE a.attrelid = s.parent AND a.attnum = ANY (s.numbers) ORDER BY a.attnum) END AS columns,
                   k.condeferrable AND s.can_wait AS is_deferrable, k.condeferred AND s.can_wait AS is_deferred
            FROM side AS s JOIN pg_constraint AS k ON k.oid = foreign_key
                 CROSS JOIN LATERAL (
                     SELECT s.parent
                     UNION ALL
                     -- The local partitions, or their ranges.
                     SELECT c.oid FROM pg_inherits AS i LEFT JOIN pg_inherits AS j ON j.inhparent = i.inhrelid
                          JOIN pg_class AS c ON c.oid = coalesce(j.inhrelid, i.inhrelid)
                     WHERE i.inhparent = s.parent AND c.relkind = 'r') AS r(rel))
        SELECT w.*, t.tgname::text
        FROM wanted AS w
             LEFT JOIN pg_trigger AS t ON t.tgconstraint = foreign_key AND t.tgrelid = w.rel AND t.tgtype & 28 = w.events
        WHERE t.oid IS NULL
           OR (t.tgdeferrable, t.tginitdeferred, cardinality(t.tgattr::int2[])) <> (w.is_deferrable, w.is_deferred, cardinality(w.columns))
    $$;

-- Every node prints a definition alike, whatever its session has set.
CREATE OR REPLACE FUNCTION shardman.schema_objects() RETURNS TABLE (object text, definition text)
    LANGUAGE sql STABLE PARALLEL SAFE
    SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3 SET jit = off
    SET timezone = 'UTC' SET bytea_output = 'hex' SET standard_conforming_strings = on SET quote_all_identifiers = off
    AS $$
        WITH managed AS MATERIALIZED (
            SELECT c.oid AS rel, format('%I.%I', n.nspname, c.relname) AS name, c.relowner, c.relacl, c.relkind, m.definition, c.reltype
            FROM (SELECT rel, concat_ws(' ', table_id, group_id, distribution_columns, leaf_options) FROM shardman.sharded_table
                  UNION ALL
                  SELECT rel, table_id::text FROM shardman.replicated_table
                  UNION ALL
                  -- Not those that went with a table which is this node's alone now.
                  SELECT q.rel, concat_ws(' ', q.sequence_id, q.first_value, q.block_size)
                  FROM shardman.managed_sequence AS q
                  WHERE NOT EXISTS (
                      SELECT FROM pg_depend AS d
                      WHERE d.classid = 'pg_class'::regclass AND d.objid = q.rel AND d.refclassid = 'pg_class'::regclass AND d.refobjsubid > 0
                            AND d.refobjid NOT IN (SELECT t.rel FROM shardman.sharded_table AS t)
                            AND d.refobjid NOT IN (SELECT t.rel FROM shardman.replicated_table AS t))) AS m(rel, definition)
                 JOIN pg_class AS c ON c.oid = m.rel
                 JOIN pg_namespace AS n ON n.oid = c.relnamespace),
        -- What hangs on tables: catalogue, OID, and what it is called.
        part AS MATERIALIZED (
            SELECT 'pg_constraint'::regclass AS class, k.oid, format('constraint %I of table %s', k.conname, m.name) AS name,
                   pg_get_constraintdef(k.oid) AS definition
            FROM pg_constraint AS k JOIN managed AS m ON m.rel = k.conrelid
            WHERE k.contype <> 't'
            UNION ALL
            SELECT 'pg_class', i.indexrelid, format('index %I of table %s', c.relname, m.name), pg_get_indexdef(i.indexrelid)
            FROM pg_index AS i JOIN managed AS m ON m.rel = i.indrelid JOIN pg_class AS c ON c.oid = i.indexrelid
            UNION ALL
            SELECT 'pg_trigger', t.oid, format('trigger %I of table %s', t.tgname, m.name), concat(t.tgenabled, pg_get_triggerdef(t.oid))
            FROM pg_trigger AS t JOIN managed AS m ON m.rel = t.tgrelid
            WHERE NOT t.tgisinternal
            UNION ALL
            SELECT 'pg_policy', p.oid, format('policy %I of table %s', p.polname, m.name),
                   concat_ws(' ', p.polpermissive, p.polcmd, pg_get_expr(p.polqual, p.polrelid), pg_get_expr(p.polwithcheck, p.polrelid),
                             (SELECT string_agg(CASE r WHEN 0 THEN '' ELSE pg_get_userbyid(r) END, ' ' ORDER BY pg_get_userbyid(r)) FROM unnest(p.polroles) AS r))
            FROM pg_policy AS p JOIN managed AS m ON m.rel = p.polrelid
            UNION ALL
            SELECT 'pg_statistic_ext', s.oid, format('statistics object %I of table %s', s.stxname, m.name), pg_get_statisticsobjdef(s.oid)
            FROM pg_statistic_ext AS s JOIN managed AS m ON m.rel = s.stxrelid
            UNION ALL
            SELECT 'pg_attrdef', d.oid, format('default of column %I of table %s', a.attname, m.name), pg_get_expr(d.adbin, d.adrelid)
            FROM pg_attrdef AS d JOIN managed AS m ON m.rel = d.adrelid JOIN pg_attribute AS a ON a.attrelid = d.adrelid AND a.attnum = d.adnum),
        attribute AS MATERIALIZED (
            SELECT m.name AS table_name, a.*, row_number() OVER (PARTITION BY a.attrelid ORDER BY a.attnum) AS position
            FROM managed AS m JOIN pg_attribute AS a ON a.attrelid = m.rel AND a.attnum > 0 AND NOT a.attisdropped
            WHERE m.relkind <> 'S'),
        used AS MATERIALIZED (
            SELECT DISTINCT d.refclassid, d.refobjid
            FROM part AS p JOIN pg_depend AS d ON d.classid = p.class AND d.objid = p.oid
            WHERE d.refobjid >= 16384
              AND (d.refclassid IN ('pg_proc'::regclass, 'pg_type'::regclass)
                   OR d.refclassid = 'pg_class'::regclass AND (SELECT c.relkind FROM pg_class AS c WHERE c.oid = d.refobjid) = 'v')
            UNION
            SELECT 'pg_type'::regclass, coalesce(nullif(t.typelem, 0), t.oid)
            FROM (SELECT DISTINCT atttypid FROM attribute WHERE atttypid >= 16384) AS a JOIN pg_type AS t ON t.oid = a.atttypid)
        SELECT CASE m.relkind WHEN 'S' THEN 'sequence ' ELSE 'table ' END || m.name,
               concat_ws(' ', m.definition, pg_get_userbyid(m.relowner), c.relrowsecurity, c.relforcerowsecurity,
                         nullif(c.reloftype, 0)::regtype, c.reloptions, s.spcname,
                         -- Not the type: PostgreSQL gives an identity column that comes from LIKE a sequence of bigint.
                         (SELECT concat_ws(' ', q.seqstart, q.seqincrement, q.seqmin, q.seqmax, q.seqcycle)
                          FROM pg_sequence AS q WHERE q.seqrelid = m.rel))
        FROM managed AS m JOIN pg_class AS c ON c.oid = m.rel LEFT JOIN pg_tablespace AS s ON s.oid = c.reltablespace
        UNION ALL
        SELECT name, definition FROM part
        UNION ALL
        SELECT format('column %I of table %s', a.attname, a.table_name),
               concat_ws(' ', a.position, format_type(a.atttypid, a.atttypmod), nullif(a.attcollation, 0)::regcollation, a.attnotnull, a.attidentity,
                         a.attgenerated, a.attstattarget, a.attstorage, a.attcompression,
                         -- Newer minor releases keep a version of their own among the options.
                         (SELECT string_agg(o, ' ') FROM unnest(a.attoptions) AS o WHERE o NOT LIKE 'pg\_attver=%'))
        FROM attribute AS a
        UNION ALL
        SELECT 'rights on ' || g.name, string_agg(concat_ws(' ', x.privilege_type, x.is_grantable, CASE x.grantee WHEN 0 THEN 'PUBLIC' ELSE pg_get_userbyid(x.grantee) END),
                                                  ',' ORDER BY x.privilege_type, pg_get_userbyid(x.grantee))
        FROM (SELECT m.name, m.relacl FROM managed AS m
              UNION ALL
              SELECT format('column %I of table %s', a.attname, a.table_name), a.attacl FROM attribute AS a) AS g(name, acl),
             aclexplode(g.acl) AS x
        GROUP BY g.name
        UNION ALL
        SELECT 'comment on ' || o.name, d.description
        FROM (SELECT 'pg_class'::regclass, m.rel, 0, m.name FROM managed AS m
              UNION ALL
              SELECT 'pg_class', a.attrelid, a.attnum, format('column %I of table %s', a.attname, a.table_name) FROM attribute AS a
              UNION ALL
              SELECT p.class, p.oid, 0, p.name FROM part AS p) AS o(class, id, column_number, name)
             JOIN pg_description AS d ON d.classoid = o.class AND d.objoid = o.id AND d.objsubid = o.column_number
        UNION ALL
        SELECT 'placement of table ' || m.name, p.nodes
        FROM managed AS m
             JOIN shardman.sharded_table AS t ON t.rel = m.rel
             JOIN (SELECT group_id, string_agg(node_id::text, ',' ORDER BY pnum) AS nodes FROM shardman.placement GROUP BY group_id) AS p USING (group_id)
        UNION ALL
        -- Partitions are the same relations everywhere, each a table on one node.
        SELECT 'partitions of table ' || m.name,
               -- Modulus and remainder; a regular expression takes longer than all the rest.
               string_agg(concat_ws(' ', c.relname, pg_get_userbyid(c.relowner),
                                    ':modulus ' || split_part(split_part(c.relpartbound::text, ':modulus ', 2), ' :listdatums', 1)),
                          ';' ORDER BY c.relname)
        FROM managed AS m JOIN pg_inherits AS i ON i.inhparent = m.rel JOIN pg_class AS c ON c.oid = i.inhrelid
        GROUP BY m.name
        UNION ALL
        SELECT 'ranges of table ' || m.name,
               string_agg(concat_ws(' ', s.snum, coalesce(s.lower, 'minvalue'), coalesce(s.upper, 'maxvalue'), s.is_detached, s.list, nullif(s.is_default, false)), ';' ORDER BY s.snum)
        FROM managed AS m JOIN shardman.sharded_table AS t ON t.rel = m.rel JOIN shardman.subpart AS s ON s.table_id = t.table_id
        GROUP BY m.name
        UNION ALL
        -- What their expressions and columns use, if it belongs to no extension.
        SELECT i.type || ' ' || i.identity,
               CASE u.refclassid
                   WHEN 'pg_proc'::regclass THEN
                       (SELECT concat_ws(' ', p.prosrc, p.probin, p.provolatile, p.proisstrict, p.prosecdef, p.proconfig, pg_get_function_result(p.oid),
                                         pg_get_function_sqlbody(p.oid)) FROM pg_proc AS p WHERE p.oid = u.refobjid)
                   WHEN 'pg_class'::regclass THEN pg_get_viewdef(u.refobjid)
                   ELSE (SELECT concat_ws(' ', t.typtype, t.typnotnull, pg_get_expr(t.typdefaultbin, 0), nullif(t.typbasetype, 0)::regtype,
                                          (SELECT string_agg(quote_literal(e.enumlabel), ',' ORDER BY e.enumsortorder) FROM pg_enum AS e WHERE e.enumtypid = t.oid),
                                          (SELECT string_agg(pg_get_constraintdef(k.oid), ',' ORDER BY k.conname) FROM pg_constraint AS k WHERE k.contypid = t.oid))
                         FROM pg_type AS t WHERE t.oid = u.refobjid) END
        FROM used AS u CROSS JOIN LATERAL pg_identify_object(u.refclassid, u.refobjid, 0) AS i
        WHERE NOT EXISTS (SELECT FROM pg_depend AS d WHERE d.classid = u.refclassid AND d.objid = u.refobjid AND d.deptype = 'e')
    $$;

-- Leaves and the tables of unique keys lose the rights that default privileges gave them.
WITH cleared AS (
    UPDATE pg_catalog.pg_class SET relacl = NULL
    WHERE relacl IS NOT NULL AND (starts_with(relname, 'shard_') OR relnamespace = 'shardman_unique'::regnamespace)
      AND relnamespace IN ('shardman_data'::regnamespace, 'shardman_remote'::regnamespace, 'shardman_unique'::regnamespace,
                           'shardman_moving'::regnamespace, 'shardman_replica'::regnamespace)
    RETURNING oid)
DELETE FROM pg_catalog.pg_shdepend
WHERE deptype = 'a' AND classid = 'pg_catalog.pg_class'::regclass AND objid IN (TABLE cleared)
  AND dbid = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database());

-- A constraint that is NOT VALID on a sharded table is so on its foreign leaves. Updating pg_class invalidates their cached descriptions.
WITH changed AS (
    UPDATE pg_catalog.pg_constraint AS own SET convalidated = false
    FROM shardman.sharded_table AS t
         JOIN pg_catalog.pg_constraint AS k ON k.conrelid = t.rel AND k.contype IN ('c', 'n') AND NOT k.convalidated
         CROSS JOIN LATERAL pg_catalog.pg_partition_tree(t.rel) AS leaf
    WHERE own.conrelid = leaf.relid AND own.conname = k.conname AND own.convalidated
    RETURNING own.conrelid)
UPDATE pg_catalog.pg_class SET relchecks = relchecks WHERE oid IN (TABLE changed);

-- Text search configurations are compared, too.
CREATE OR REPLACE FUNCTION shardman.definition_digest(kind text, name text) RETURNS text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp SET jit = off SET standard_conforming_strings = on
AS $$
    WITH object AS (
        SELECT CASE kind WHEN 'function' THEN to_regprocedure(name)::oid
                       WHEN 'operator' THEN (SELECT o.oprcode::oid FROM pg_operator AS o WHERE o.oid = to_regoperator(name)) END AS function,
               CASE kind WHEN 'type' THEN to_regtype(name)::oid END AS type),
    managed(rel) AS (SELECT rel FROM shardman.sharded_table UNION ALL SELECT rel FROM shardman.replicated_table),
    -- Objects that a body may use, and that may differ between nodes. Operators and casts are used without a name.
    made(class, id, name) AS (
        SELECT 'pg_type'::regclass, oid, typname FROM pg_type
        WHERE oid >= 16384 AND typrelid NOT IN (TABLE managed)
          -- Changes of an enum reach all nodes while such a table uses it.
          AND NOT (typtype = 'e' AND oid IN (SELECT atttypid FROM pg_attribute WHERE attrelid IN (TABLE managed)))
        UNION ALL SELECT 'pg_proc'::regclass, oid, proname FROM pg_proc WHERE oid >= 16384
        UNION ALL SELECT 'pg_collation'::regclass, oid, collname FROM pg_collation WHERE oid >= 16384
        UNION ALL SELECT 'pg_operator'::regclass, oid, NULL FROM pg_operator WHERE oid >= 16384
        UNION ALL SELECT 'pg_cast'::regclass, oid, NULL FROM pg_cast WHERE oid >= 16384),
    described(class, id, words) AS (
        SELECT 'pg_proc'::regclass, p.oid, concat_ws(' ', pg_get_functiondef(p.oid), p.proowner::regrole, p.proacl)
        FROM object AS o
             JOIN pg_proc AS p ON p.oid = o.function
             JOIN pg_language AS l ON l.oid = p.prolang
             CROSS JOIN LATERAL lower(pg_get_functiondef(p.oid)) AS d(definition)
             CROSS JOIN LATERAL lower(concat(p.prosrc, pg_get_function_sqlbody(p.oid)) COLLATE "default") AS b(body)
        WHERE p.prokind = 'f' AND p.provolatile = 'i' AND NOT p.proretset
          AND (l.lanname IN ('internal', 'c')
               OR l.lanname IN ('sql', 'plpgsql')
                  AND regexp_replace(b.body, '\m(extract|trim|substring|overlay)\s*\([^()]*\)', '', 'g')
                      !~ '\m(from|table|perform|execute|call|fetch)\M|_to_xml|u&"'
                  AND NOT EXISTS (
                      SELECT FROM made AS m
                           CROSS JOIN LATERAL (VALUES (CASE m.class WHEN 'pg_proc'::regclass THEN d.definition ELSE b.body END,
                                                       replace(lower(m.name COLLATE "default"), '"', '""'))) AS s(source, word)
                      WHERE CASE WHEN strpos(s.source, s.word) = 0 THEN false
                                 -- A longer name may have been cut.
                                 WHEN s.word ~ '^[a-z0-9_]{1,59}$' THEN s.source ~ ('\m' || s.word || '\M') ELSE true END
                        AND CASE m.class WHEN 'pg_proc'::regclass THEN m.id <> p.oid
                            ELSE NOT EXISTS (SELECT FROM pg_depend AS e WHERE e.classid = m.class AND e.objid = m.id AND e.deptype = 'e') END)
                  -- An argument or a setting may name a configuration or dictionary.
                  AND NOT (b.body ~ 'to_ts|\mts_|@@'
                           AND EXISTS (SELECT FROM pg_ts_config WHERE oid >= 16384 UNION ALL SELECT FROM pg_ts_dict WHERE oid >= 16384)))
        UNION ALL
        -- These are STABLE only because of settings that go with each statement, or of a dictionary.
        SELECT 'pg_proc'::regclass, p.oid, concat_ws(' ', p.prosrc, p.proisstrict, p.proconfig, p.proowner::regrole, p.proacl, y.dictinitoption)
        FROM object AS o JOIN pg_proc AS p ON p.oid = o.function
             LEFT JOIN pg_ts_dict AS y ON p.prosrc = 'unaccent_dict' AND y.dictnamespace = p.pronamespace AND y.dictname = 'unaccent'
        WHERE p.provolatile = 's'
          AND (p.probin ~ '\mpg_trgm$' AND p.prosrc ~ 'similarity.*_op$' OR p.probin ~ '\munaccent$' AND p.pronargs = 1)
        UNION ALL
        -- An extension's aggregate, unless its state could hold the OID of an argument's type, or its state or result
        -- would travel as text that may be rounded. That of hll is exact, and its functions are VOLATILE only by default.
        SELECT 'pg_proc'::regclass, p.oid, concat_ws(' ', p.proowner::regrole, p.proacl, a.agginitval, s.sources)
        FROM object AS o JOIN pg_proc AS p ON p.oid = o.function JOIN pg_aggregate AS a ON a.aggfnoid = p.oid
             JOIN pg_depend AS e ON e.classid = p.tableoid AND e.objid = p.oid AND e.deptype = 'e',
             LATERAL (SELECT string_agg(f.prosrc, ' ' ORDER BY f.prosrc COLLATE "C"),
                             bool_and(f.provolatile = 'i' AND l.lanname IN ('internal', 'c') AND f.prorettype < 16384
                                      OR l.lanname = 'c' AND f.probin ~ '\mhll$')
                      FROM pg_proc AS f JOIN pg_language AS l ON l.oid = f.prolang
                      WHERE f.oid IN (a.aggtransfn, a.aggfinalfn, a.aggcombinefn, a.aggserialfn, a.aggdeserialfn,
                                      a.aggmtransfn, a.aggminvtransfn, a.aggmfinalfn)) AS s(sources, can_be_sent)
        WHERE s.can_be_sent AND NOT EXISTS (SELECT FROM pg_type AS t WHERE t.oid = ANY (p.proargtypes) AND t.typtype <> 'b')
        UNION ALL
        SELECT 'pg_type'::regclass, t.oid,
               concat_ws(' ', t.typtype, t.typowner::regrole, t.typacl, CASE t.typtype
                   WHEN 'e' THEN (SELECT string_agg(quote_literal(e.enumlabel), ' ' ORDER BY e.enumsortorder) FROM pg_enum AS e WHERE e.enumtypid = t.oid)
                   WHEN 'd' THEN concat_ws(' ', format_type(t.typbasetype, t.typtypmod), t.typnotnull, t.typcollation::regcollation,
                                           (SELECT string_agg(pg_get_constraintdef(k.oid), ' ' ORDER BY k.conname) FROM pg_constraint AS k WHERE k.contypid = t.oid))
                   END)
        FROM object AS o JOIN pg_type AS t ON t.oid = o.type
        WHERE t.typtype = 'e'
           OR t.typtype = 'd' AND t.typbasetype < 16384 AND t.typcollation < 16384
              AND NOT EXISTS (SELECT FROM pg_constraint AS k JOIN pg_depend AS d ON d.classid = 'pg_constraint'::regclass AND d.objid = k.oid
                              WHERE k.contypid = t.oid AND d.deptype = 'n' AND d.refobjid >= 16384)
           OR t.typtype = 'b' AND t.typelem = 0
              AND EXISTS (SELECT FROM pg_depend AS d WHERE d.classid = 'pg_type'::regclass AND d.objid = t.oid AND d.deptype = 'e')
            UNION ALL
            SELECT 'pg_ts_config'::regclass, c.oid,
                   concat_ws(' ', (pg_identify_object('pg_ts_parser'::regclass, c.cfgparser, 0)).identity,
                       (SELECT string_agg(concat_ws(' ', m.maptokentype, (pg_identify_object('pg_ts_template'::regclass, y.dicttemplate, 0)).identity,
                                                    quote_nullable(y.dictinitoption)), ' ' ORDER BY m.maptokentype, m.mapseqno)
                        FROM pg_ts_config_map AS m JOIN pg_ts_dict AS y ON y.oid = m.mapdict WHERE m.mapcfg = c.oid))
            FROM pg_ts_config AS c
            WHERE kind = 'text search configuration' AND c.oid::regconfig::text = name)
    SELECT md5(concat_ws(' ', d.words, e.extname, e.extversion))
    FROM described AS d
         LEFT JOIN pg_depend AS p ON p.classid = d.class AND p.objid = d.id AND p.deptype = 'e'
         LEFT JOIN pg_extension AS e ON p.refclassid = 'pg_extension'::regclass AND e.oid = p.refobjid
$$;

CREATE FUNCTION shardman.qualified_text(value anyelement) RETURNS text
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT format('%s', value) $$;
COMMENT ON FUNCTION shardman.qualified_text(anyelement) IS 'internal: the text of a value for another node, in which the names of objects have their schemas';

CREATE FUNCTION shardman.verify(relation regclass DEFAULT NULL, effort double precision DEFAULT 0.5)
    RETURNS TABLE ("check" text, rel regclass, node_id integer, difference text, repair text)
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'verify_wrapper';
COMMENT ON FUNCTION shardman.verify(regclass, double precision) IS 'compares copies, replicas, keys and partition bounds of a table, or of all, while they are in use, and returns each difference with its repair; effort is the share of the time in which it reads';

CREATE FUNCTION shardman.verify_on_node(request text) RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'verify_on_node_wrapper';
COMMENT ON FUNCTION shardman.verify_on_node(text) IS 'internal: one step of shardman.verify() on this node';

REVOKE ALL ON FUNCTION shardman.verify(regclass, double precision), shardman.verify_on_node(text) FROM PUBLIC;

-- Descriptions of tables have the replica identity, statistics targets and storage parameters of keys.
CREATE OR REPLACE FUNCTION shardman.describe_attachments(rel oid) RETURNS jsonb
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE
    SET plan_cache_mode = force_generic_plan SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
    AS $$
    #variable_conflict use_column
    BEGIN RETURN (
        WITH commented(kind, name, classoid, objoid, objsubid) AS (
            SELECT CASE relkind WHEN 'f' THEN 'FOREIGN TABLE' ELSE 'TABLE' END, '', 'pg_class'::regclass, oid, 0
            FROM pg_class WHERE oid = rel
            UNION ALL
            SELECT 'COLUMN', '.' || quote_ident(attname), 'pg_class'::regclass, rel, attnum
            FROM pg_attribute WHERE attrelid = rel AND attnum > 0 AND NOT attisdropped
            UNION ALL
            SELECT 'INDEX', indexrelid::regclass::text, 'pg_class'::regclass, indexrelid, 0
            FROM pg_index WHERE indrelid = rel
            UNION ALL
            SELECT 'CONSTRAINT', quote_ident(conname) || ' ON ', 'pg_constraint'::regclass, oid, 0
            -- A foreign key's comment is part of its definition.
            FROM pg_constraint WHERE conrelid = rel AND contype <> 'f'
            UNION ALL
            SELECT 'TRIGGER', quote_ident(tgname) || ' ON ', 'pg_trigger'::regclass, oid, 0
            FROM pg_trigger WHERE tgrelid = rel AND NOT tgisinternal
            UNION ALL
            SELECT 'POLICY', quote_ident(polname) || ' ON ', 'pg_policy'::regclass, oid, 0
            FROM pg_policy WHERE polrelid = rel
            UNION ALL
            SELECT 'STATISTICS', quote_ident(n.nspname) || '.' || quote_ident(x.stxname), 'pg_statistic_ext'::regclass, x.oid, 0
            FROM pg_statistic_ext AS x JOIN pg_namespace AS n ON n.oid = x.stxnamespace WHERE x.stxrelid = rel),
        granted(columns, acl) AS (
            SELECT '', relacl FROM pg_class WHERE oid = rel
            UNION ALL
            SELECT ' (' || quote_ident(attname) || ')', attacl
            FROM pg_attribute WHERE attrelid = rel AND NOT attisdropped),
        statements(step, name, sql) AS (
            SELECT 1, x.stxname::text, pg_get_statisticsobjdef(x.oid)
            FROM pg_statistic_ext AS x WHERE x.stxrelid = rel
            UNION ALL
            SELECT 2, x.stxname, format('ALTER STATISTICS %s.%I SET STATISTICS %s', x.stxnamespace::regnamespace, x.stxname, x.stxstattarget)
            FROM pg_statistic_ext AS x WHERE x.stxrelid = rel AND x.stxstattarget >= 0
            UNION ALL
            SELECT 2, i.indexrelid::regclass::text, format('ALTER INDEX %s ALTER COLUMN %s SET STATISTICS %s', i.indexrelid::regclass, a.attnum, a.attstattarget)
            FROM pg_index AS i JOIN pg_attribute AS a ON a.attrelid = i.indexrelid
            WHERE i.indrelid = rel AND a.attstattarget >= 0
            UNION ALL
            SELECT 2, '', format('ALTER TABLE %s REPLICA IDENTITY %s', rel::regclass, CASE relreplident WHEN 'f' THEN 'FULL' ELSE coalesce(
                       -- Without its index the identity is as NOTHING.
                       (SELECT 'USING INDEX ' || quote_ident(c.relname) FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid
                        WHERE i.indrelid = rel AND i.indisreplident), 'NOTHING') END)
            FROM pg_class WHERE oid = rel AND relkind IN ('r', 'p') AND relreplident <> 'd'
            UNION ALL
            SELECT 2, tgname, pg_get_triggerdef(oid)
            FROM pg_trigger WHERE tgrelid = rel AND NOT tgisinternal AND tgparentid = 0
            UNION ALL
            SELECT 3, tgname, format('ALTER TABLE %s %s TRIGGER %I', rel::regclass, CASE tgenabled
                       WHEN 'D' THEN 'DISABLE' WHEN 'R' THEN 'ENABLE REPLICA' ELSE 'ENABLE ALWAYS' END, tgname)
            FROM pg_trigger WHERE tgrelid = rel AND NOT tgisinternal AND tgenabled <> 'O'
            UNION ALL
            SELECT 4, polname, format('CREATE POLICY %I ON %s AS %s FOR %s TO %s', polname, rel::regclass,
                       CASE WHEN polpermissive THEN 'PERMISSIVE' ELSE 'RESTRICTIVE' END,
                       CASE polcmd WHEN 'r' THEN 'SELECT' WHEN 'a' THEN 'INSERT' WHEN 'w' THEN 'UPDATE'
                                   WHEN 'd' THEN 'DELETE' ELSE 'ALL' END,
                       (SELECT string_agg(CASE r WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(r)) END, ', ' ORDER BY pg_get_userbyid(r))
                        FROM unnest(polroles) AS r))
                   || coalesce(' USING (' || pg_get_expr(polqual, polrelid) || ')', '')
                   || coalesce(' WITH CHECK (' || pg_get_expr(polwithcheck, polrelid) || ')', '')
            FROM pg_policy WHERE polrelid = rel
            UNION ALL
            SELECT 5, '1', format('ALTER TABLE %s ENABLE ROW LEVEL SECURITY', rel::regclass)
            FROM pg_class WHERE oid = rel AND relrowsecurity
            UNION ALL
            SELECT 5, '2', format('ALTER TABLE %s FORCE ROW LEVEL SECURITY', rel::regclass)
            FROM pg_class WHERE oid = rel AND relforcerowsecurity
            UNION ALL
            -- What the owner has by default goes first, since it may have been given away.
            SELECT 6, '', format('REVOKE ALL ON %s FROM %I', rel::regclass, pg_get_userbyid(relowner))
            FROM pg_class WHERE oid = rel AND relacl IS NOT NULL
            UNION ALL
            SELECT 7, g.columns, format('GRANT %s ON %s TO %s', string_agg(a.privilege_type || g.columns, ', ' ORDER BY a.privilege_type),
                       rel::regclass, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(a.grantee)) END)
                   || CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END
            FROM granted AS g, aclexplode(g.acl) AS a
            GROUP BY g.columns, a.grantee, a.is_grantable
            UNION ALL
            -- The row type has privileges of its own.
            SELECT 6, '', format('REVOKE ALL ON TYPE %s FROM PUBLIC, %I', rel::regclass, pg_get_userbyid(t.typowner))
            FROM pg_class AS c JOIN pg_type AS t ON t.oid = c.reltype WHERE c.oid = rel AND t.typacl IS NOT NULL
            UNION ALL
            SELECT 7, '', format('GRANT USAGE ON TYPE %s TO %s', rel::regclass,
                       CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(a.grantee)) END)
                   || CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END
            FROM pg_class AS c JOIN pg_type AS t ON t.oid = c.reltype, aclexplode(t.typacl) AS a WHERE c.oid = rel
            UNION ALL
            SELECT 8, kind || name, format('COMMENT ON %s %s IS %L', kind, CASE
                       WHEN kind IN ('INDEX', 'STATISTICS') THEN name
                       WHEN kind IN ('TABLE', 'FOREIGN TABLE', 'COLUMN') THEN rel::regclass || name
                       ELSE name || rel::regclass END, d.description)
            FROM commented JOIN pg_description AS d USING (classoid, objoid, objsubid))
        SELECT coalesce(jsonb_agg(sql ORDER BY step, name, sql), '[]') FROM statements);
    END $$;
COMMENT ON FUNCTION shardman.describe_attachments(oid) IS 'internal: statements that give a copy of a table its statistics objects and targets, replica identity, triggers, policies, grants and comments';
CREATE OR REPLACE FUNCTION shardman.describe_sequence(sequence oid) RETURNS jsonb
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE SET plan_cache_mode = force_generic_plan SET search_path = pg_catalog, pg_temp
    AS $$
    #variable_conflict use_column
    BEGIN RETURN (
        SELECT jsonb_build_object(
            'schema', n.nspname,
            'name', c.relname,
            'type_name', format_type(s.seqtypid, NULL),
            'is_unlogged', c.relpersistence = 'u',
            'start', s.seqstart,
            'increment', s.seqincrement,
            'min', s.seqmin,
            'max', s.seqmax,
            'cycle', s.seqcycle,
            'sequence_id', m.sequence_id,
            'first', m.first_value,
            'block_size', m.block_size,
            'column', a.attname,
            'table', o.oid::regclass::text,
            'identity', CASE a.attidentity WHEN 'a' THEN 'ALWAYS' WHEN 'd' THEN 'BY DEFAULT' END,
            'attachments', (
                SELECT coalesce(jsonb_agg(t.sql ORDER BY t.step, t.sql), '[]')
                FROM (
                    SELECT 1 AS step, format('REVOKE ALL ON SEQUENCE %s FROM %I', sequence::regclass, pg_get_userbyid(c.relowner)) AS sql
                    WHERE c.relacl IS NOT NULL
                    UNION ALL
                    SELECT 2, format('GRANT %s ON SEQUENCE %s TO %s', string_agg(g.privilege_type, ', ' ORDER BY g.privilege_type), sequence::regclass,
                                     CASE g.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(g.grantee)) END)
                              || CASE WHEN g.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END
                    FROM aclexplode(c.relacl) AS g GROUP BY g.grantee, g.is_grantable
                    UNION ALL
                    SELECT 3, format('COMMENT ON SEQUENCE %s IS %L', sequence::regclass, p.description)
                    FROM pg_description AS p
                    WHERE p.classoid = 'pg_class'::regclass AND p.objoid = sequence AND p.objsubid = 0) AS t))
        FROM pg_class AS c
             JOIN pg_namespace AS n ON n.oid = c.relnamespace
             JOIN pg_sequence AS s ON s.seqrelid = c.oid
             LEFT JOIN shardman.managed_sequence AS m ON m.rel = c.oid
             LEFT JOIN pg_depend AS d ON d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.objsubid = 0
                  AND d.refclassid = 'pg_class'::regclass AND d.refobjsubid > 0 AND d.deptype IN ('a', 'i')
             LEFT JOIN pg_class AS o ON o.oid = d.refobjid
             LEFT JOIN pg_attribute AS a ON a.attrelid = d.refobjid AND a.attnum = d.refobjsubid
        WHERE c.oid = sequence);
    END $$;
CREATE OR REPLACE FUNCTION shardman.describe_table(rel oid) RETURNS jsonb
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE
    -- With nothing else on the path every printed name comes out qualified; constants are printed so
    -- that every session reads them alike.
    SET plan_cache_mode = force_generic_plan SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
    AS $$
    #variable_conflict use_column
    BEGIN RETURN (
        SELECT jsonb_build_object(
            'schema', n.nspname,
            'name', c.relname,
            -- The name of partition 0's leaf, which a renamed table keeps.
            'leaf', (SELECT lc.relname FROM pg_inherits AS li JOIN pg_class AS lc ON lc.oid = li.inhrelid
                     WHERE li.inhparent = c.oid AND lc.relname LIKE E'%\\_0' LIMIT 1),
            'partition_key', (SELECT pg_get_partkeydef(c.oid) FROM pg_partitioned_table AS p
                              WHERE p.partrelid = c.oid
                                AND (p.partexprs IS NOT NULL OR c.oid IN (SELECT r.rel FROM shardman.replicated_table AS r))),
            'attaching', (SELECT format('ALTER TABLE %s ATTACH PARTITION %s %s', i.inhparent::regclass, c.oid::regclass,
                                        pg_get_expr(c.relpartbound, c.oid))
                          FROM pg_inherits AS i WHERE i.inhrelid = c.oid AND c.relispartition),
            'columns', (
                SELECT jsonb_agg(jsonb_build_object(
                           'name', a.attname,
                           'type_name', format_type(a.atttypid, a.atttypmod),
                           'collation', CASE WHEN a.attcollation <> t.typcollation AND a.attcollation <> 0 THEN
                               (SELECT quote_ident(cn.nspname) || '.' || quote_ident(co.collname)
                                FROM pg_collation AS co JOIN pg_namespace AS cn ON cn.oid = co.collnamespace
                                WHERE co.oid = a.attcollation) END,
                           'not_null', a.attnotnull,
                           'default', CASE WHEN a.attgenerated = '' THEN pg_get_expr(d.adbin, d.adrelid) END,
                           'generated', CASE WHEN a.attgenerated <> '' THEN pg_get_expr(d.adbin, d.adrelid) END,
                           'is_virtual', a.attgenerated = 'v')
                       ORDER BY a.attnum)
                FROM pg_attribute AS a
                     JOIN pg_type AS t ON t.oid = a.atttypid
                     LEFT JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
                WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped),
            'constraints', coalesce((
                SELECT jsonb_agg(jsonb_build_object('name', k.conname, 'definition', CASE
                           WHEN ic.reloptions IS NULL THEN pg_get_constraintdef(k.oid)
                           -- PostgreSQL prints a key without the storage parameters of its index.
                           ELSE regexp_replace(pg_get_constraintdef(k.oid), '( DEFERRABLE)?( INITIALLY DEFERRED)?$',
                                               format(E' WITH (%s)\\&', array_to_string(ic.reloptions, ', '))) END)
                                 ORDER BY k.contype, k.conname)
                FROM pg_constraint AS k LEFT JOIN pg_class AS ic ON ic.oid = k.conindid AND k.contype IN ('p', 'u')
                -- From 18 on NOT NULL has a name, too.
                WHERE k.conrelid = c.oid AND k.contype IN ('c', 'n', 'p', 'u', 'x')), '[]'),
            'indexes', coalesce((
                SELECT jsonb_agg(shardman.describe_index(i.indexrelid) ORDER BY ic.relname)
                FROM pg_index AS i JOIN pg_class AS ic ON ic.oid = i.indexrelid
                WHERE i.indrelid = c.oid
                  AND NOT EXISTS (SELECT FROM pg_constraint AS k WHERE k.conindid = i.indexrelid AND k.conrelid = c.oid AND k.contype <> 'f')),
                '[]'),
            'sequences', coalesce((
                SELECT jsonb_agg(shardman.describe_sequence(q.rel) ORDER BY q.n) FROM shardman.owned_sequences(c.oid) WITH ORDINALITY AS q(rel, n)), '[]'),
            -- Columns whose default draws from a sequence of one node alone.
            'local_sequence_columns', coalesce((
                SELECT jsonb_agg(DISTINCT a.attname)
                FROM pg_attribute AS a
                     JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
                     JOIN pg_depend AS p ON p.classid = 'pg_attrdef'::regclass AND p.objid = d.oid
                          AND p.refclassid = 'pg_class'::regclass
                     JOIN pg_class AS s ON s.oid = p.refobjid AND s.relkind = 'S'
                WHERE a.attrelid = c.oid
                  AND s.oid NOT IN (SELECT shardman.owned_sequences(c.oid))
                  AND s.oid NOT IN (SELECT m.rel FROM shardman.managed_sequence AS m)), '[]'),
            'foreign_keys', coalesce((
                SELECT jsonb_agg(jsonb_build_object('name', k.conname, 'definition', pg_get_constraintdef(k.oid),
                                                    'references', r.table_id,
                                                    'comment', obj_description(k.oid, 'pg_constraint')) ORDER BY k.conname)
                FROM pg_constraint AS k
                     JOIN (SELECT table_id, rel FROM shardman.sharded_table
                           UNION ALL SELECT table_id, rel FROM shardman.replicated_table) AS r ON r.rel = k.confrelid
                WHERE k.conrelid = c.oid AND k.contype = 'f' AND k.conparentid = 0), '[]'),
            'column_settings', (
                SELECT coalesce(jsonb_agg(format('ALTER TABLE %s ALTER COLUMN %I SET %s', c.oid::regclass, a.attname, s.clause)
                                          ORDER BY a.attnum, s.clause), '[]')
                FROM pg_attribute AS a
                     JOIN pg_type AS t ON t.oid = a.atttypid,
                     LATERAL (VALUES
                         (CASE WHEN a.attstattarget >= 0 THEN 'STATISTICS ' || a.attstattarget END),
                         (CASE WHEN a.attstorage <> t.typstorage THEN 'STORAGE ' || CASE a.attstorage
                             WHEN 'p' THEN 'PLAIN' WHEN 'e' THEN 'EXTERNAL' WHEN 'm' THEN 'MAIN' ELSE 'EXTENDED' END END),
                         ('COMPRESSION ' || CASE a.attcompression WHEN 'p' THEN 'pglz' WHEN 'l' THEN 'lz4' END),
                         -- Newer minor releases keep a version of their own among the options.
                         ((SELECT '(' || string_agg(o, ', ') || ')' FROM unnest(a.attoptions) AS o
                           WHERE o NOT LIKE E'pg\\_attver=%'))) AS s(clause)
                WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND s.clause IS NOT NULL)
                || CASE WHEN c.reloftype = 0 THEN '[]'
                        ELSE jsonb_build_array(format('ALTER TABLE %s OF %s', c.oid::regclass, c.reloftype::regtype)) END,
            -- Of a replicated table; a partitioned one has none of its own.
            'storage', coalesce((
                SELECT jsonb_agg(o.prefix || quote_ident(split_part(o.option, '=', 1)) || ' = '
                                 || quote_literal(substr(o.option, strpos(o.option, '=') + 1)) ORDER BY o.prefix, o.option)
                FROM (SELECT '', unnest(c.reloptions)
                      UNION ALL
                      SELECT 'toast.', unnest(s.reloptions) FROM pg_class AS s WHERE s.oid = c.reltoastrelid)
                     AS o(prefix, option)), '[]'),
            -- Of a partitioned table: that of its partitions.
            'tablespace', (SELECT spcname FROM pg_tablespace WHERE oid = c.reltablespace AND c.relkind = 'p'),
            'attachments', shardman.describe_attachments(c.oid))
        FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
        WHERE c.oid = rel);
    END $$;
COMMENT ON FUNCTION shardman.describe_table(oid) IS 'internal: a table''s definition with every name qualified, to make it again on another node';

CREATE TABLE shardman.restored_foreign_key (
    rel       oid,
    name      name,
    statement text NOT NULL,
    PRIMARY KEY (rel, name)
);
COMMENT ON TABLE shardman.restored_foreign_key IS 'foreign keys between restored tables, as the dump adds them; shardman.repair() runs the statements';

-- Names are in hexadecimal: where this table is missing, psql takes its rows for statements.
CREATE TABLE shardman.restored_schema (
    name_in_hex text NOT NULL
);
COMMENT ON TABLE shardman.restored_schema IS 'schemas that were distributed where a restored dump was taken; shardman.repair() distributes them again';
GRANT SELECT ON shardman.restored_schema TO PUBLIC;
-- pg_dump appends the condition to its query of the table, and so writes the schemas that are distributed now.
SELECT pg_catalog.pg_extension_config_dump('shardman.restored_schema',
    'UNION SELECT pg_catalog.encode(pg_catalog.convert_to(schema::pg_catalog.text, ''UTF8''), ''hex'') FROM shardman.distributed_schema');

CREATE FUNCTION shardman.given_values() RETURNS TABLE (rel oid, last_given bigint)
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'given_values_wrapper';
COMMENT ON FUNCTION shardman.given_values() IS 'internal: where the last block ends that any node was given, of the managed sequences that the caller may read';

CREATE FUNCTION shardman.name_in_hex(rel oid) RETURNS text
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT format('--%s.%s', encode(convert_to(n.nspname::text, 'UTF8'), 'hex'), encode(convert_to(c.relname::text, 'UTF8'), 'hex'))
        FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE c.oid = rel
    $$;
COMMENT ON FUNCTION shardman.name_in_hex(oid) IS 'internal: the name of a relation in the notes of a dump; it begins like a comment';

CREATE TABLE shardman.restored_range (
    name_in_hex text NOT NULL,
    options     text[] NOT NULL
);
COMMENT ON TABLE shardman.restored_range IS 'partition_by and partition_bounds of tables where a restored dump was taken, for shardman.repair()';
GRANT SELECT ON shardman.restored_range TO PUBLIC;
SELECT pg_catalog.pg_extension_config_dump('shardman.restored_range',
    'UNION SELECT shardman.name_in_hex(rel), shardman.describe_ranges(rel) FROM shardman.sharded_table JOIN shardman.second_level USING (table_id)');

-- pg_dump writes the position of one node for a sequence. Where this table is missing, psql takes its rows for comments.
CREATE TABLE shardman.restored_sequence (
    name_in_hex text NOT NULL,
    last_given  bigint NOT NULL
);
COMMENT ON TABLE shardman.restored_sequence IS 'how far managed sequences had got on any node where a restored dump was taken; shardman.repair() has them go on from there';
GRANT SELECT ON shardman.restored_sequence TO PUBLIC;
SELECT pg_catalog.pg_extension_config_dump('shardman.restored_sequence',
    'UNION SELECT shardman.name_in_hex(rel), last_given FROM shardman.given_values()');

CREATE OR REPLACE FUNCTION shardman.subparts_due(relid regclass, at timestamptz DEFAULT pg_catalog.now())
    RETURNS TABLE (action text, snum integer, partition_bound text[])
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE
    SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO'
    AS $$
    #variable_conflict use_column
    DECLARE
        rule record;
        begins timestamptz;
        ends timestamptz;
        number bigint;
        kept_from timestamptz;
        passed integer := 0;
        made integer := 0;
    BEGIN
        SELECT l.*, a.atttypid AS type INTO rule
        FROM shardman.second_level AS l
             JOIN shardman.sharded_table AS t ON t.table_id = l.table_id
             JOIN pg_attribute AS a ON a.attrelid = t.rel AND a.attnum = l.attnum
        WHERE t.rel = relid AND l.step IS NOT NULL;
        IF NOT FOUND THEN
            RETURN;
        END IF;
        -- In February '1 month -30 days' is less than nothing.
        kept_from := CASE WHEN at - rule.keep > at THEN at ELSE at - rule.keep END;
        RETURN QUERY
            SELECT 'drop', s.snum::integer, ARRAY[coalesce(s.lower, 'minvalue'), s.upper]
            FROM shardman.subpart AS s
            WHERE s.table_id = rule.table_id AND NOT s.is_detached AND s.upper::timestamptz <= kept_from
            ORDER BY s.upper::timestamptz;
        SELECT max(s.upper::timestamptz) FILTER (WHERE NOT s.is_detached), coalesce(max(s.snum) + 1, 0) INTO begins, number
        FROM shardman.subpart AS s WHERE s.table_id = rule.table_id;
        begins := coalesce(begins, date_trunc(CASE WHEN rule.step >= '1 month' THEN 'month'
                                                   WHEN rule.step >= '1 day' THEN 'day' ELSE 'hour' END, at));
        -- Steps without days and months are all of one length, and need not be taken one by one.
        IF isfinite(begins) AND begins < kept_from AND rule.step > '0' AND date_trunc('day', rule.step)::text = interval '0'::text THEN
            begins := date_bin(rule.step, kept_from, begins);
        END IF;
        WHILE begins <= at + rule.ahead * rule.step LOOP
            -- Without a time zone, the hour in which the clocks go back is there only once.
            ends := CASE rule.type WHEN 'timestamp'::regtype THEN (begins::timestamp + rule.step)::timestamptz ELSE begins + rule.step END;
            IF ends <= begins OR made >= 10000 OR passed >= 100000 THEN
                RAISE EXCEPTION 'invalid rule for the subpartitions of %', relid USING ERRCODE = 'invalid_parameter_value',
                    DETAIL = CASE WHEN ends <= begins THEN format('A step of %s does not advance from %s.', rule.step, begins)
                                  WHEN made >= 10000 THEN 'More than 10000 ranges are due.'
                                  ELSE 'The last range ended more than 100000 steps ago.' END,
                    HINT = 'Take a longer step, or create a range up to the present with shardman.create_subpart().';
            END IF;
            -- None that would be dropped at once.
            IF ends <= kept_from THEN
                passed := passed + 1;
            ELSE
                made := made + 1;
                RETURN QUERY SELECT 'create', number::integer, CASE rule.type
                    WHEN 'date'::regtype THEN ARRAY[begins::date::text, ends::date::text]
                    WHEN 'timestamp'::regtype THEN ARRAY[begins::timestamp::text, ends::timestamp::text]
                    ELSE ARRAY[begins::text, ends::text] END;
                number := number + 1;
            END IF;
            begins := ends;
        END LOOP;
    END $$;

CREATE OR REPLACE FUNCTION shardman.restored_tables()
    RETURNS TABLE (rel oid, distribution_columns text, num_parts integer, leaves oid[], kin text, obstacle text)
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        WITH leaf AS (
            SELECT c.oid, c.relnamespace = 'shardman_data'::regnamespace AS is_real, i.inhparent,
                   (regexp_match(c.relname, '^shard_([0-9]+)_'))[1]::bigint AS table_id,
                   (regexp_match(c.relname, '_([0-9]+)$'))[1]::integer AS pnum,
                   (regexp_match(pg_get_expr(c.relpartbound, c.oid), 'modulus ([0-9]+)'))[1]::integer AS modulus
            FROM pg_class AS c LEFT JOIN pg_inherits AS i ON i.inhrelid = c.oid
            WHERE c.relnamespace IN ('shardman_data'::regnamespace, 'shardman_remote'::regnamespace)
              AND c.relkind IN ('r', 'p') AND c.relname ~ '^shard_[0-9]+_.*_[0-9]+$'
              AND (i.inhparent IS NULL OR i.inhparent NOT IN (SELECT t.rel FROM shardman.sharded_table AS t))),
        restored AS (
            SELECT p.partrelid AS rel, p.partattrs, min(l.table_id) AS table_id, max(l.modulus) AS num_parts
            FROM pg_partitioned_table AS p JOIN leaf AS l ON l.inhparent = p.partrelid
            WHERE p.partstrat = 'h'
            GROUP BY p.partrelid, p.partattrs),
        -- Also those that another node's dump has brought, which are not attached.
        gathered AS (
            SELECT r.rel, array_agg(l.oid ORDER BY l.is_real DESC, l.pnum) AS leaves,
                   string_agg(l.pnum::text, ',' ORDER BY l.pnum) FILTER (WHERE l.is_real) AS held
            FROM restored AS r JOIN leaf AS l ON l.inhparent = r.rel OR (l.inhparent IS NULL AND l.table_id = r.table_id)
            GROUP BY r.rel)
        SELECT r.rel, k.columns, r.num_parts, (
                   -- With their subpartitions, which have the rows; tables without rows last.
                   SELECT array_agg(coalesce(s.relid, l.oid) ORDER BY NOT coalesce(s.isleaf, true), l.n)
                   FROM unnest(g.leaves) WITH ORDINALITY AS l(oid, n) LEFT JOIN pg_partition_tree(l.oid) AS s ON true), format('%s of %s: %s', g.held, r.num_parts, k.types), (
                   SELECT min(o.what) FROM (
                       SELECT format('Table %s references it.', f.conrelid::regclass) AS what
                       FROM pg_constraint AS f
                       WHERE f.confrelid = r.rel AND f.contype = 'f'
                         AND f.conrelid NOT IN (SELECT rel FROM restored) AND f.conrelid NOT IN (SELECT oid FROM leaf)
                       UNION ALL
                       SELECT format('Rule %I is on it, or the view %s reads it.', w.rulename, w.ev_class::regclass)
                       FROM pg_depend AS d JOIN pg_rewrite AS w ON w.oid = d.objid
                       WHERE d.classid = 'pg_rewrite'::regclass AND d.refclassid = 'pg_class'::regclass
                         AND d.refobjid = r.rel) AS o)
        FROM restored AS r JOIN gathered AS g USING (rel)
             CROSS JOIN LATERAL (
                 SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY u.n) AS columns,
                        string_agg(a.atttypid || ' ' || a.attcollation, ', ' ORDER BY u.n) AS types
                 FROM unnest(r.partattrs::int2[]) WITH ORDINALITY AS u(attnum, n)
                      JOIN pg_attribute AS a ON a.attrelid = r.rel AND a.attnum = u.attnum
                 HAVING 0 <> ALL (r.partattrs::int2[])
                 UNION ALL
                 -- The catalogues do not show the type of an expression, so such a table is colocated with no other.
                 SELECT substring(pg_get_partkeydef(r.rel) FROM '^HASH [(](.*)[)]$'), r.rel::text
                 WHERE 0 = ANY (r.partattrs::int2[])) AS k
        ORDER BY r.table_id, r.rel
    $$;

CREATE OR REPLACE FUNCTION shardman.restored_foreign_keys() RETURNS SETOF text
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        -- Those that were postponed, and the others as the leaves have them.
        WITH leaf AS (SELECT t.rel, l.oid FROM shardman.restored_tables() AS t, unnest(t.leaves) AS l(oid))
       (SELECT statement FROM shardman.restored_foreign_key WHERE rel IN (SELECT rel FROM leaf) ORDER BY rel, name)
        UNION ALL
       (SELECT DISTINCT ON (l.rel, k.conname)
               format('ALTER TABLE %s ADD CONSTRAINT %I %s', l.rel::regclass, k.conname,
                      overlay(pg_get_constraintdef(k.oid) PLACING coalesce(r.rel, k.confrelid)::regclass::text
                              FROM length(format('FOREIGN KEY (%s) REFERENCES ', n.columns)) + 1
                              FOR length(k.confrelid::regclass::text)))
        FROM leaf AS l JOIN pg_constraint AS k ON k.conrelid = l.oid AND k.contype = 'f'
             LEFT JOIN leaf AS r ON r.oid = k.confrelid
             CROSS JOIN LATERAL (
                 SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY e.n) AS columns
                 FROM unnest(k.conkey) WITH ORDINALITY AS e(attnum, n)
                      JOIN pg_attribute AS a ON a.attrelid = k.conrelid AND a.attnum = e.attnum) AS n
        WHERE (l.rel, k.conname) NOT IN (SELECT rel, name FROM shardman.restored_foreign_key)
        ORDER BY l.rel, k.conname, l.oid)
    $$;

CREATE FUNCTION shardman.describe_role_settings(oid) RETURNS SETOF text
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        WITH settings(role, is_of_database, name, value) AS (
            SELECT m.rolname, s.setdatabase <> 0, split_part(c, '=', 1), substr(c, strpos(c, '=') + 1)
            FROM pg_roles AS m JOIN pg_db_role_setting AS s ON s.setrole = m.oid
                     AND s.setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())),
                 unnest(s.setconfig) AS c
            WHERE m.oid = $1)
        -- Each element of a list is a literal: SET … FROM CURRENT stores any text that the setting accepts.
        SELECT format('ALTER ROLE %I%s SET %I TO %s', role,
                   CASE WHEN is_of_database THEN ' IN DATABASE ' || quote_ident(current_database()) END, name, CASE
                   WHEN name IN ('search_path', 'temp_tablespaces', 'local_preload_libraries', 'session_preload_libraries')
                   THEN coalesce((
                       SELECT string_agg(quote_literal(coalesce(replace(e.m[1], '""', '"'),
                                  CASE WHEN name LIKE '%libraries' THEN e.m[2] ELSE lower(e.m[2] COLLATE "C") END) COLLATE "C"), ', ' ORDER BY e.n)
                       FROM regexp_matches(value COLLATE "C", '"((?:[^"]|"")*)"|([^",[:space:]](?:[^,]*[^,[:space:]])?)', 'g') WITH ORDINALITY AS e(m, n)), quote_literal(''))
                   ELSE quote_literal(value) END)
        FROM settings
    $$;
COMMENT ON FUNCTION shardman.describe_role_settings(oid) IS 'internal: statements that give a role its settings on another node';
REVOKE ALL ON FUNCTION shardman.describe_role_settings(oid) FROM PUBLIC;

CREATE OR REPLACE FUNCTION shardman.describe_managed_roles() RETURNS text[]
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO'
    AS $$
        WITH managed AS (
            SELECT r.* FROM pg_authid AS r JOIN pg_auth_members AS m ON m.member = r.oid
            WHERE m.roleid = 'global'::regrole),
        statements(step, role, sql) AS (
            -- One of that name may be there from an earlier attempt.
            SELECT 1, rolname, format('DO %L', format(
                       'BEGIN IF NOT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname OPERATOR(pg_catalog.=) %L)
                        THEN CREATE ROLE %I; END IF; END', rolname, rolname))
            FROM managed
            UNION ALL
            SELECT 2, rolname, format('ALTER ROLE %I WITH %s %s %s %s %s %s %s CONNECTION LIMIT %s PASSWORD %L%s', rolname,
                       CASE WHEN rolsuper THEN 'SUPERUSER' ELSE 'NOSUPERUSER' END,
                       CASE WHEN rolinherit THEN 'INHERIT' ELSE 'NOINHERIT' END,
                       CASE WHEN rolcreaterole THEN 'CREATEROLE' ELSE 'NOCREATEROLE' END,
                       CASE WHEN rolcreatedb THEN 'CREATEDB' ELSE 'NOCREATEDB' END,
                       CASE WHEN rolcanlogin THEN 'LOGIN' ELSE 'NOLOGIN' END,
                       CASE WHEN rolreplication THEN 'REPLICATION' ELSE 'NOREPLICATION' END,
                       CASE WHEN rolbypassrls THEN 'BYPASSRLS' ELSE 'NOBYPASSRLS' END,
                       rolconnlimit, rolpassword, CASE WHEN rolvaliduntil IS NULL THEN '' ELSE format(' VALID UNTIL %L', rolvaliduntil) END)
            FROM managed
            UNION ALL
            -- Of other roles those exist on every node that PostgreSQL makes itself.
            SELECT 3, m.rolname, format('GRANT %I TO %I%s', g.rolname, m.rolname,
                       CASE WHEN am.admin_option THEN ' WITH ADMIN OPTION' ELSE '' END)
            FROM managed AS m JOIN pg_auth_members AS am ON am.member = m.oid JOIN pg_roles AS g ON g.oid = am.roleid
            WHERE g.rolname = 'global' OR g.oid < 16384 OR g.oid IN (SELECT oid FROM managed)
            UNION ALL
            SELECT 3, rolname, format('ALTER ROLE %I%s RESET ALL', rolname, scope)
            FROM managed, unnest(ARRAY['', ' IN DATABASE ' || quote_ident(current_database())]) AS scope
            UNION ALL
            SELECT 4, rolname, shardman.describe_role_settings(oid) FROM managed
            UNION ALL
            SELECT 5, rolname, format('COMMENT ON ROLE %I IS %L', rolname, shobj_description(oid, 'pg_authid'))
            FROM managed WHERE shobj_description(oid, 'pg_authid') IS NOT NULL)
        SELECT coalesce(array_agg(sql ORDER BY step, role, sql), '{}') FROM statements
    $$;

ALTER FUNCTION shardman.pgzlog_check(text) SECURITY DEFINER;

CREATE OR REPLACE FUNCTION shardman.local_schema() RETURNS jsonb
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

CREATE OR REPLACE FUNCTION shardman.local_health() RETURNS jsonb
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

CREATE OR REPLACE FUNCTION shardman.health() RETURNS TABLE ("check" text, ok boolean, detail text)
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

CREATE OR REPLACE VIEW shardman.stat_parts AS
    SELECT r.rel, p.pnum, n.node_id, p.part_name, p.bytes, p.rows, p.rows_read, p.rows_written
    FROM shardman.on_all_nodes('parts') AS n
         CROSS JOIN LATERAL pg_catalog.jsonb_to_recordset(n.answer) AS p(
             rel text, pnum integer, part_name name, bytes bigint, rows bigint, rows_read bigint, rows_written bigint)
         -- A table may have been dropped or renamed since the node answered.
         JOIN LATERAL pg_catalog.to_regclass(p.rel) AS r(rel) ON r.rel IS NOT NULL;

CREATE FUNCTION shardman.view_definition(view oid) RETURNS text
    LANGUAGE c STRICT STABLE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'view_definition_wrapper';
COMMENT ON FUNCTION shardman.view_definition(oid) IS 'internal: pg_get_viewdef(), which fails if the text may have another meaning than the view';
REVOKE ALL ON FUNCTION shardman.view_definition(oid) FROM PUBLIC;

CREATE OR REPLACE FUNCTION shardman.schema_views(rels oid[]) RETURNS text[]
    LANGUAGE sql STABLE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
    AS $$
        SELECT ARRAY(
            SELECT format('CREATE OR REPLACE VIEW %s%s AS %s', v.oid::regclass, ' WITH (' || array_to_string(v.reloptions, ', ') || ')',
                          shardman.view_definition(v.oid))
            FROM pg_class AS v
            WHERE v.relkind = 'v'
              AND EXISTS (SELECT FROM pg_rewrite AS r JOIN pg_depend AS d ON d.classid = 'pg_rewrite'::regclass AND d.objid = r.oid
                          WHERE r.ev_class = v.oid AND d.refclassid = 'pg_class'::regclass AND d.refobjid = ANY (rels))
            ORDER BY v.oid)
    $$;

CREATE FUNCTION shardman.equality_operator(type oid) RETURNS oid
    LANGUAGE c STRICT STABLE PARALLEL SAFE AS 'MODULE_PATHNAME', 'equality_operator_wrapper';
COMMENT ON FUNCTION shardman.equality_operator(oid) IS 'internal: the equality operator of a type''s default operator class; 0 if there is none';
REVOKE ALL ON FUNCTION shardman.equality_operator(oid) FROM PUBLIC;

CREATE OR REPLACE VIEW shardman.spanning_index AS
    SELECT i.indrelid AS rel, i.indexrelid AS index,
           CASE WHEN EXISTS (SELECT FROM unnest(i.indclass::oid[]) WITH ORDINALITY AS u(class, place)
                                  JOIN pg_opclass AS c ON c.oid = u.class
                                  JOIN pg_attribute AS a ON a.attrelid = i.indexrelid AND a.attnum = u.place
                             WHERE NOT EXISTS (SELECT FROM pg_amop AS o
                                               WHERE o.amopfamily = c.opcfamily AND o.amopstrategy = 3
                                                 -- An index stores a name as a cstring.
                                                 AND o.amopopr = shardman.equality_operator(CASE c.opckeytype WHEN 0 THEN a.atttypid ELSE c.opcintype END)))
                THEN 'It compares values by another equality than that of their type.' END AS obstacle
    FROM pg_index AS i
         JOIN shardman.sharded_table AS t ON t.rel = i.indrelid AND t.num_parts > 1
         JOIN pg_partitioned_table AS p ON p.partrelid = i.indrelid
    WHERE i.indisunique
      AND EXISTS (SELECT FROM unnest(p.partattrs::int2[], p.partcollation::oid[]) AS d(number, collated)
                  WHERE NOT EXISTS (SELECT FROM unnest(i.indkey::int2[], i.indcollation::oid[]) AS k(number, collated)
                                    WHERE k.number = d.number AND k.number > 0
                                      AND (k.collated = d.collated OR (SELECT collisdeterministic FROM pg_collation WHERE oid = k.collated))));

CREATE OR REPLACE FUNCTION shardman.rm_table(rel_name name) RETURNS void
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

CREATE OR REPLACE FUNCTION shardman.broadcast(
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

CREATE OR REPLACE FUNCTION shardman.advisory_xact_lock(key bigint) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
    AS 'BEGIN PERFORM shardman.take_advisory_lock($1, false, false, true); END';
CREATE OR REPLACE FUNCTION shardman.advisory_xact_lock(key1 integer, key2 integer) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
    AS 'BEGIN PERFORM shardman.take_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, false, true); END';
CREATE OR REPLACE FUNCTION shardman.advisory_xact_lock_shared(key bigint) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
    AS 'BEGIN PERFORM shardman.take_advisory_lock($1, false, true, true); END';
CREATE OR REPLACE FUNCTION shardman.advisory_xact_lock_shared(key1 integer, key2 integer) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
    AS 'BEGIN PERFORM shardman.take_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, true, true); END';
CREATE OR REPLACE FUNCTION shardman.advisory_lock(key bigint) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
    AS 'BEGIN PERFORM shardman.hold_advisory_lock($1, false, false, true); END';
CREATE OR REPLACE FUNCTION shardman.advisory_lock(key1 integer, key2 integer) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
    AS 'BEGIN PERFORM shardman.hold_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, false, true); END';
CREATE OR REPLACE FUNCTION shardman.advisory_lock_shared(key bigint) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
    AS 'BEGIN PERFORM shardman.hold_advisory_lock($1, false, true, true); END';
CREATE OR REPLACE FUNCTION shardman.advisory_lock_shared(key1 integer, key2 integer) RETURNS void
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
    AS 'BEGIN PERFORM shardman.hold_advisory_lock(pg_catalog.int8or(pg_catalog.int8shl($1, 32), pg_catalog.int8and($2, 4294967295)), true, true, true); END';

CREATE FUNCTION shardman.describe_ranges(relid regclass) RETURNS text[]
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT ARRAY[format(CASE WHEN l.is_list THEN 'LIST (%I)' ELSE '%I' END, a.attname), '{' || (
                         SELECT coalesce(string_agg('{' || CASE WHEN s.is_default THEN 'default' ELSE b.bound END || '}', ',' ORDER BY s.snum), '')
                         FROM shardman.subpart AS s, LATERAL (
                             SELECT string_agg(coalesce('''' || replace(v, '''', '''''') || '''',
                                                        CASE WHEN l.is_list THEN 'null' WHEN n = 1 THEN 'minvalue' ELSE 'maxvalue' END), ',' ORDER BY n)
                             FROM unnest(coalesce(s.list, ARRAY[s.lower, s.upper])) WITH ORDINALITY AS e(v, n)) AS b(bound)
                         WHERE s.table_id = l.table_id AND NOT s.is_detached) || '}']
        FROM shardman.second_level AS l
             JOIN shardman.sharded_table AS t ON t.table_id = l.table_id
             JOIN pg_attribute AS a ON a.attrelid = t.rel AND a.attnum = l.attnum
        WHERE t.rel = relid
    $$;
COMMENT ON FUNCTION shardman.describe_ranges(regclass) IS 'internal: the values of partition_by and partition_bounds for the present ranges of a table';

CREATE OR REPLACE FUNCTION shardman.partition_options(relid regclass) RETURNS text[]
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT ARRAY[format('partition_by = %L', r[1]), format('partition_bounds = %L', r[2])]
        FROM shardman.describe_ranges(relid) AS r WHERE r IS NOT NULL
    $$;

COMMENT ON FUNCTION shardman.undistribute_table(regclass) IS 'makes a sharded table, with its rows, an ordinary one of this node';

CREATE TABLE shardman.copied_decisions (node_id integer PRIMARY KEY);
COMMENT ON TABLE shardman.copied_decisions IS 'nodes all of whose commit decisions this node has in shardman_replica.commit_decision';
REVOKE ALL ON shardman.copied_decisions FROM PUBLIC;
GRANT SELECT ON shardman.copied_decisions TO PUBLIC;
INSERT INTO shardman.copied_decisions SELECT DISTINCT source FROM shardman.held_replica WHERE is_complete;

CREATE VIEW shardman.decision_followers AS
    SELECT h.node_id, h.in_sync FROM shardman.list_replica_holders() AS h JOIN shardman.node AS n ON n.id = h.node_id
    WHERE n.state = 'active' AND NOT EXISTS (SELECT FROM shardman.placement AS p WHERE p.node_id = h.node_id);
COMMENT ON VIEW shardman.decision_followers IS 'the nodes that keep the commit decisions of an active node without partitions, and end its transactions if it is lost';
COMMENT ON COLUMN shardman.decision_followers.node_id IS 'node without partitions';
COMMENT ON COLUMN shardman.decision_followers.in_sync IS 'nodes that have all its decisions';
GRANT SELECT ON shardman.decision_followers TO PUBLIC;

CREATE OR REPLACE VIEW shardman.replica_holders AS
    SELECT h.node_id, CASE WHEN h.node_id IN (SELECT node_id FROM shardman.decision_followers) THEN '{}' ELSE h.in_sync END AS in_sync
    FROM shardman.list_replica_holders() AS h;

CREATE FUNCTION shardman.copy_replica(table_id bigint, work text) RETURNS text
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'copy_replica_wrapper';
COMMENT ON FUNCTION shardman.copy_replica(bigint, text) IS 'internal: a step of copying the replicas of a table within the transaction that changes it';
GRANT EXECUTE ON FUNCTION shardman.copy_replica(bigint, text) TO PUBLIC;

ALTER TABLE shardman.move ADD replica_nodes integer[] NOT NULL DEFAULT '{}';
COMMENT ON COLUMN shardman.move.replica_nodes IS 'on the destination and on these nodes: they get replicas at the cutover, and follow the destination already';
COMMENT ON COLUMN shardman.stat_progress_move.phase IS 'starting, publishing, waiting for old transactions, preparing, copying, building indexes, building replicas, catching up, cleaning up or finished';

CREATE OR REPLACE FUNCTION shardman.local_leftovers() RETURNS jsonb
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
        WITH live AS (
            SELECT 'shardman_move_' || m.group_id || '_' || m.pnum AS name, m.group_id, m.pnum
            FROM shardman.move AS m JOIN shardman.cmd_log AS j ON j.id = m.job_id
            WHERE j.status IN ('waiting', 'in progress')
            UNION ALL
            -- A job has no such row while it cleans up, or after a schema change has restarted it.
            SELECT 'shardman_move_' || t.group_id || '_' || p.pnum, t.group_id, p.pnum
            FROM shardman.sharded_table AS t JOIN shardman.placement AS p ON p.group_id = t.group_id
                 JOIN shardman.cmd_log AS j ON j.cmd_opts[1] LIKE format('shard!_%s!_%%!_%s', t.table_id, p.pnum) ESCAPE '!'
            WHERE j.cmd_type IN ('move', 'create_replica') AND j.status IN ('waiting', 'in progress')),
        found AS (
            SELECT 'replication slot' AS kind, slot_name::text AS name,
                   format('holds back %s of WAL', pg_size_pretty(pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn))) AS detail
            FROM pg_replication_slots
            WHERE starts_with(slot_name, 'shardman_move_') AND NOT EXISTS (SELECT FROM live WHERE slot_name ~ ('^' || name || '(_|$)'))
            UNION ALL
            SELECT 'publication', pubname::text, ''
            FROM pg_publication
            WHERE starts_with(pubname, 'shardman_move_') AND NOT EXISTS (SELECT FROM live WHERE pubname ~ ('^' || name || '(_|$)'))
            UNION ALL
            SELECT 'table', format('shardman_moving.%I', c.relname),
                   pg_size_pretty(greatest(pg_table_size(c.oid), (SELECT sum(pg_table_size(s.relid)) FROM pg_partition_tree(c.oid) AS s)))
            FROM pg_class AS c
            WHERE c.relnamespace = 'shardman_moving'::regnamespace AND c.relkind IN ('r', 'p') AND NOT c.relispartition
              AND NOT EXISTS (SELECT FROM live AS v JOIN shardman.sharded_table AS t ON t.group_id = v.group_id
                              WHERE c.relname ~ ('^shard_' || t.table_id || '_.*_' || v.pnum || '$'))
            UNION ALL
            SELECT 'move', format('partition %s of group %s', m.pnum, m.group_id), format('of job %s', m.job_id)
            FROM shardman.move AS m
            WHERE (m.group_id, m.pnum) NOT IN (SELECT v.group_id, v.pnum FROM live AS v)
            UNION ALL
            SELECT 'replica identity', format('shardman_data.%I', c.relname), ''
            FROM pg_class AS c
            WHERE c.relnamespace = 'shardman_data'::regnamespace AND c.relreplident = 'f'
              -- Changes of those with replicas are sent for good.
              AND NOT EXISTS (SELECT FROM pg_publication_rel AS r JOIN pg_publication AS b ON b.oid = r.prpubid
                              WHERE r.prrelid IN (SELECT pg_partition_ancestors(c.oid)) AND starts_with(b.pubname, 'shardman_replica_'))
              AND NOT EXISTS (SELECT FROM live AS v JOIN shardman.sharded_table AS t ON t.group_id = v.group_id
                              WHERE c.relname ~ ('^shard_' || t.table_id || '_.*_' || v.pnum || '(_s[0-9]+)?$')))
        SELECT coalesce(jsonb_agg(to_jsonb(f)), '[]') FROM found AS f
    $$;

CREATE FUNCTION shardman.planner_failures() RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL SAFE AS 'MODULE_PATHNAME', 'planner_failures_wrapper';
COMMENT ON FUNCTION shardman.planner_failures() IS 'how often a fast path of the planner has failed on this node since its server started; the server log has the statements';
GRANT EXECUTE ON FUNCTION shardman.planner_failures() TO PUBLIC;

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

CREATE TABLE shardman.disabled_key (
    rel         oid,
    foreign_key oid,
    PRIMARY KEY (rel, foreign_key)
);
COMMENT ON TABLE shardman.disabled_key IS 'foreign keys whose triggers DISABLE TRIGGER ALL has disabled on a table, by their OIDs on this node';

CREATE FUNCTION shardman.hash_label(value anyenum, seed bigint) RETURNS bigint
    LANGUAGE c STRICT STABLE PARALLEL SAFE AS 'MODULE_PATHNAME', 'hash_label_wrapper';
COMMENT ON FUNCTION shardman.hash_label(anyenum, bigint) IS 'internal: the hash of an enum''s label, which unlike that of its OID is the same on every node';
GRANT EXECUTE ON FUNCTION shardman.hash_label(anyenum, bigint) TO PUBLIC;

-- For partition keys only, which need no function 1.
CREATE OPERATOR CLASS shardman.label_ops FOR TYPE anyenum USING hash AS
    OPERATOR 1 pg_catalog.=(anyenum, anyenum), FUNCTION 2 shardman.hash_label(anyenum, bigint);

CREATE FUNCTION shardman.own_keys(list anyarray, rel oid, modulus integer, remainder integer) RETURNS anyarray
    LANGUAGE c STRICT STABLE PARALLEL SAFE AS 'MODULE_PATHNAME', 'own_keys_wrapper';
COMMENT ON FUNCTION shardman.own_keys(anyarray, oid, integer, integer) IS 'internal: the values of a list that a hash partition of a table can have';
GRANT EXECUTE ON FUNCTION shardman.own_keys(anyarray, oid, integer, integer) TO PUBLIC;

-- Written by every node as part of a change of the schema.
CREATE TABLE shardman.distributed_function (
    function_schema name,
    function_name   name,
    argument_types  text[],
    key_position    integer NOT NULL,
    table_schema    name NOT NULL,
    table_name      name NOT NULL,
    PRIMARY KEY (function_schema, function_name, argument_types)
);
COMMENT ON TABLE shardman.distributed_function IS 'what shardman.distribute_function() has declared, by names; the same on every node';
GRANT SELECT ON shardman.distributed_function TO PUBLIC;

CREATE FUNCTION shardman.argument_types(types oidvector) RETURNS text[]
    LANGUAGE sql STRICT STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$
    SELECT ARRAY(SELECT n.nspname || '.' || t.typname
                 FROM unnest(types) WITH ORDINALITY AS a(type, position)
                      JOIN pg_type AS t ON t.oid = a.type JOIN pg_namespace AS n ON n.oid = t.typnamespace
                 ORDER BY a.position)
$$;
COMMENT ON FUNCTION shardman.argument_types(oidvector) IS 'internal: names of types that are the same on every node and under all settings';
GRANT EXECUTE ON FUNCTION shardman.argument_types(oidvector) TO PUBLIC;

CREATE FUNCTION shardman.input_names(function oid) RETURNS text[]
    LANGUAGE sql STRICT STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$
    SELECT ARRAY(SELECT a.name
                 FROM pg_proc AS p,
                      unnest(coalesce(p.proallargtypes, p.proargtypes), p.proargnames, p.proargmodes)
                          WITH ORDINALITY AS a(type, name, mode, position)
                 WHERE p.oid = function AND coalesce(a.mode, 'i') IN ('i', 'b', 'v')
                 ORDER BY a.position)
$$;
COMMENT ON FUNCTION shardman.input_names(oid) IS 'internal: the names of a function''s input arguments';
GRANT EXECUTE ON FUNCTION shardman.input_names(oid) TO PUBLIC;

CREATE VIEW shardman.distributed_functions AS
    SELECT p.oid::regprocedure AS function, d.key_position,
           nullif((shardman.input_names(p.oid))[d.key_position], '') AS key_name, t.rel::regclass AS colocated_with
    FROM shardman.distributed_function AS d
         JOIN pg_catalog.pg_namespace AS n ON n.nspname = d.function_schema
         JOIN pg_catalog.pg_proc AS p ON (p.pronamespace, p.proname) = (n.oid, d.function_name)
         JOIN pg_catalog.pg_namespace AS m ON m.nspname = d.table_schema
         JOIN pg_catalog.pg_class AS c ON (c.relnamespace, c.relname) = (m.oid, d.table_name)
         JOIN shardman.sharded_table AS t ON t.rel = c.oid
    WHERE shardman.argument_types(p.proargtypes) = d.argument_types AND p.prokind IN ('f', 'p');
COMMENT ON VIEW shardman.distributed_functions IS 'functions and procedures whose calls run on the node of their key';
COMMENT ON COLUMN shardman.distributed_functions.function IS 'function or procedure';
COMMENT ON COLUMN shardman.distributed_functions.key_position IS 'position of the key among its input arguments, from 1';
COMMENT ON COLUMN shardman.distributed_functions.key_name IS 'name of that argument; null if it has none';
COMMENT ON COLUMN shardman.distributed_functions.colocated_with IS 'sharded table that says which node a key belongs to';
GRANT SELECT ON shardman.distributed_functions TO PUBLIC;

CREATE FUNCTION shardman.distribute_function(function regprocedure, key text, colocate_with regclass) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'distribute_function_wrapper';
COMMENT ON FUNCTION shardman.distribute_function(regprocedure, text, regclass) IS 'has calls of a function or procedure that are all of their transaction run on the node where a table keeps the value of the argument key, which is a name or a position like $1';
GRANT EXECUTE ON FUNCTION shardman.distribute_function(regprocedure, text, regclass) TO PUBLIC;

CREATE FUNCTION shardman.undistribute_function(function regprocedure) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'undistribute_function_wrapper';
COMMENT ON FUNCTION shardman.undistribute_function(regprocedure) IS 'has all calls of a distributed function run in the client''s session again';
GRANT EXECUTE ON FUNCTION shardman.undistribute_function(regprocedure) TO PUBLIC;

CREATE FUNCTION shardman.note_distributed_functions() RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'note_distributed_functions_wrapper';
COMMENT ON FUNCTION shardman.note_distributed_functions() IS 'internal: has the sessions of this node read shardman.distributed_function again';
REVOKE ALL ON FUNCTION shardman.note_distributed_functions() FROM PUBLIC;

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
