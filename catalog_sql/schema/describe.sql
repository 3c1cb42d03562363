-- Those in PL/pgSQL are planned once in a session, which takes longer than to run them.

CREATE FUNCTION shardman.describe_index(index oid) RETURNS text
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE
    SET plan_cache_mode = force_generic_plan SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
    AS $$
    #variable_conflict use_column
    BEGIN RETURN (
        -- "ON ONLY" is how a partitioned index is printed; made again it must reach the leaves.
        SELECT CASE WHEN c.relkind = 'I'
                    THEN overlay(pg_get_indexdef(index) PLACING ' ON ' FROM
                                 length('CREATE ' || CASE WHEN i.indisunique THEN 'UNIQUE ' ELSE '' END
                                        || 'INDEX ' || quote_ident(c.relname)) + 1 FOR length(' ON ONLY '))
                    ELSE pg_get_indexdef(index) END
        FROM pg_class AS c JOIN pg_index AS i ON i.indexrelid = c.oid
        WHERE c.oid = index);
    END $$;
COMMENT ON FUNCTION shardman.describe_index(oid) IS 'internal: CREATE INDEX with every name qualified, to make it again on another node';
REVOKE ALL ON FUNCTION shardman.describe_index(oid) FROM PUBLIC;

CREATE FUNCTION shardman.describe_leaf_foreign_key(foreign_key oid, leaf oid, referenced_leaf oid) RETURNS text
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        -- The parent's definition with the leaf in place of the referenced parent.
        SELECT format('ALTER TABLE %s ADD CONSTRAINT %I %s', leaf::regclass, k.conname,
                      overlay(pg_get_constraintdef(k.oid) PLACING referenced_leaf::regclass::text
                              FROM length(format('FOREIGN KEY (%s) REFERENCES ', n.columns)) + 1
                              FOR length(k.confrelid::regclass::text)))
        FROM pg_constraint AS k
             CROSS JOIN LATERAL (
                 -- From 18 on the last may be a period.
                 SELECT string_agg(CASE WHEN e.n = cardinality(k.conkey) AND (to_jsonb(k) ->> 'conperiod')::boolean THEN 'PERIOD ' ELSE '' END
                                   || quote_ident(a.attname), ', ' ORDER BY e.n) AS columns
                 FROM unnest(k.conkey) WITH ORDINALITY AS e(attnum, n)
                      JOIN pg_attribute AS a ON a.attrelid = k.conrelid AND a.attnum = e.attnum) AS n
        WHERE k.oid = foreign_key
    $$;
COMMENT ON FUNCTION shardman.describe_leaf_foreign_key(oid, oid, oid) IS 'internal: the statement that has a leaf reference the leaf of the same partition';
REVOKE ALL ON FUNCTION shardman.describe_leaf_foreign_key(oid, oid, oid) FROM PUBLIC;

CREATE FUNCTION shardman.describe_attachments(rel oid) RETURNS jsonb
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
REVOKE ALL ON FUNCTION shardman.describe_attachments(oid) FROM PUBLIC;

CREATE FUNCTION shardman.describe_sequence(sequence oid) RETURNS jsonb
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
COMMENT ON FUNCTION shardman.describe_sequence(oid) IS 'internal: a sequence''s definition, to make it again on another node';
REVOKE ALL ON FUNCTION shardman.describe_sequence(oid) FROM PUBLIC;

CREATE FUNCTION shardman.owned_sequences(rel oid) RETURNS SETOF oid
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE SET plan_cache_mode = force_generic_plan SET search_path = pg_catalog, pg_temp
    AS $$
    #variable_conflict use_column
    BEGIN RETURN QUERY
        SELECT d.objid
        FROM pg_depend AS d JOIN pg_class AS s ON s.oid = d.objid
        WHERE d.refclassid = 'pg_class'::regclass AND d.refobjid = rel AND d.refobjsubid > 0
          AND d.classid = 'pg_class'::regclass AND d.deptype IN ('a', 'i') AND s.relkind = 'S'
        ORDER BY d.refobjsubid, s.relname;
    END $$;
COMMENT ON FUNCTION shardman.owned_sequences(oid) IS 'internal: the sequences that belong to columns of a table';
REVOKE ALL ON FUNCTION shardman.owned_sequences(oid) FROM PUBLIC;

CREATE FUNCTION shardman.describe_table(rel oid) RETURNS jsonb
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
REVOKE ALL ON FUNCTION shardman.describe_table(oid) FROM PUBLIC;

CREATE FUNCTION shardman.schema_objects() RETURNS TABLE (object text, definition text)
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
COMMENT ON FUNCTION shardman.schema_objects() IS 'everything managed, and what its expressions use, by names and definitions that are the same on all nodes';
REVOKE ALL ON FUNCTION shardman.schema_objects() FROM PUBLIC;

-- What a user-made function, operator or type does, in few letters; for statements that are to run on other nodes, too.
-- NULL if it is not there, or if it may give another result elsewhere though its definition is the same: immutable
-- functions may read tables all the same, call others that do, or use objects that differ.
CREATE FUNCTION shardman.definition_digest(kind text, name text) RETURNS text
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
COMMENT ON FUNCTION shardman.definition_digest(text, text) IS 'internal: whether an object is the same on all nodes';

CREATE FUNCTION shardman.schema_digest() RETURNS text
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT md5(coalesce(string_agg(concat(object, definition), E'\n' ORDER BY object COLLATE "C", definition COLLATE "C"), '')) FROM shardman.schema_objects() $$;
COMMENT ON FUNCTION shardman.schema_digest() IS 'a digest of everything managed: equal on all nodes whose managed schema is the same';
REVOKE ALL ON FUNCTION shardman.schema_digest() FROM PUBLIC;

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

CREATE FUNCTION shardman.describe_managed_roles() RETURNS text[]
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
COMMENT ON FUNCTION shardman.describe_managed_roles() IS 'internal: statements that make the managed roles on another node';
REVOKE ALL ON FUNCTION shardman.describe_managed_roles() FROM PUBLIC;
