-- What pg_dump took from a node of another cluster, as psql restores it: hash-partitioned tables that this
-- cluster does not know, whose partitions have names of leaves and lie in the schemas of leaves.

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

CREATE FUNCTION shardman.restored_tables()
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
COMMENT ON FUNCTION shardman.restored_tables() IS 'internal: tables that were sharded where pg_dump took them; those with the same kin were colocated, as far as can be told';
REVOKE ALL ON FUNCTION shardman.restored_tables() FROM PUBLIC;

CREATE FUNCTION shardman.restored_foreign_keys() RETURNS SETOF text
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
COMMENT ON FUNCTION shardman.restored_foreign_keys() IS 'internal: the foreign keys of restored tables, to be added when the tables are sharded';
REVOKE ALL ON FUNCTION shardman.restored_foreign_keys() FROM PUBLIC;

CREATE FUNCTION shardman.restored_references() RETURNS SETOF oid
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        -- A sharded table can reference no other ones than sharded and replicated ones.
        WITH RECURSIVE leaf AS (SELECT t.rel, l.oid FROM shardman.restored_tables() AS t, unnest(t.leaves) AS l(oid)),
        referenced(rel, depth) AS (
            SELECT k.confrelid, 1 FROM leaf AS l JOIN pg_constraint AS k ON k.conrelid = l.oid AND k.contype = 'f'
            UNION
            SELECT k.confrelid, r.depth + 1
            FROM referenced AS r JOIN pg_constraint AS k ON k.conrelid = r.rel AND k.contype = 'f'
            WHERE k.confrelid <> k.conrelid AND r.depth < 100)
        SELECT c.oid FROM referenced AS r JOIN pg_class AS c ON c.oid = r.rel
        WHERE c.relkind = 'r' AND c.oid NOT IN (SELECT oid FROM leaf)
          AND c.oid NOT IN (SELECT t.rel FROM shardman.replicated_table AS t)
        GROUP BY c.oid ORDER BY max(r.depth) DESC, c.oid
    $$;
COMMENT ON FUNCTION shardman.restored_references() IS 'internal: ordinary tables that restored ones reference, those first that others of them reference';
REVOKE ALL ON FUNCTION shardman.restored_references() FROM PUBLIC;

CREATE FUNCTION shardman.repair() RETURNS integer
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'repair_wrapper';
COMMENT ON FUNCTION shardman.repair() IS 'makes tables sharded again that pg_dump took from a node of another cluster and psql restored here under shardman.restoring; returns how many';
REVOKE ALL ON FUNCTION shardman.repair() FROM PUBLIC;
