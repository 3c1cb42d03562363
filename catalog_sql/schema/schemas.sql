-- Distributed schemas: all tables of one are together on one node.

CREATE TABLE shardman.distributed_schema (
    -- pg_upgrade gives schemas other OIDs.
    schema   name PRIMARY KEY,
    group_id bigint NOT NULL UNIQUE,
    node_id  integer NOT NULL
);
COMMENT ON TABLE shardman.distributed_schema IS 'schemas whose tables are kept together on one node';
COMMENT ON COLUMN shardman.distributed_schema.group_id IS 'the colocation group of its tables';
COMMENT ON COLUMN shardman.distributed_schema.node_id IS 'where its first table goes; with tables, the shard map says where they are';

-- Run by every node as part of a change of the schema, with all rights.
CREATE FUNCTION shardman.note_schema(schema name, group_id bigint, node_id integer) RETURNS void
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        INSERT INTO shardman.distributed_schema AS s VALUES ($1, $2, $3)
        ON CONFLICT (schema) DO UPDATE SET group_id = excluded.group_id, node_id = excluded.node_id;
        -- No table may get the group's number.
        UPDATE shardman.ddl_state SET last_table_id = greatest(last_table_id, $2);
    $$;
COMMENT ON FUNCTION shardman.note_schema(name, bigint, integer) IS 'internal: enters a distributed schema on this node';

CREATE FUNCTION shardman.forget_dropped_schemas() RETURNS void
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$ DELETE FROM shardman.distributed_schema WHERE schema NOT IN (SELECT nspname FROM pg_namespace) $$;
COMMENT ON FUNCTION shardman.forget_dropped_schemas() IS 'internal: removes distributed schemas that are no more from the catalogue of this node';

CREATE FUNCTION shardman.distribute_schema(schema regnamespace, node integer DEFAULT NULL) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'distribute_schema_wrapper';
COMMENT ON FUNCTION shardman.distribute_schema(regnamespace, integer) IS 'keeps all tables of a schema, with their rows, together on one node and has every node use them; new tables follow';

CREATE FUNCTION shardman.move_schema(schema regnamespace, node integer) RETURNS bigint
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'move_schema_wrapper';
COMMENT ON FUNCTION shardman.move_schema(regnamespace, integer) IS 'moves a distributed schema to another node while it is in use; returns the id of a job, or null if there was no table to move';

CREATE FUNCTION shardman.undistribute_schema(schema regnamespace) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'undistribute_schema_wrapper';
COMMENT ON FUNCTION shardman.undistribute_schema(regnamespace) IS 'makes the tables of a distributed schema, with their rows, ordinary ones of this node';

-- What stands in the way of tables that are to be made anew together; search_path is pg_catalog.
CREATE FUNCTION shardman.schema_obstacle(rels oid[]) RETURNS text
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT min(o.what) FROM (
            SELECT format('Table %s has partitions, inherits from a table, or another inherits from it.', c.oid::regclass) AS what
            FROM pg_class AS c
            WHERE c.oid = ANY (rels) AND (c.relkind = 'p' OR EXISTS (SELECT FROM pg_inherits AS i WHERE c.oid IN (i.inhrelid, i.inhparent)))
              AND c.oid NOT IN (SELECT rel FROM shardman.sharded_table)
            UNION ALL
            SELECT format('Table %s is unlogged.', c.oid::regclass) FROM pg_class AS c WHERE c.oid = ANY (rels) AND c.relpersistence = 'u'
            UNION ALL
            SELECT format('Table %s references table %s from another schema.', k.conrelid::regclass, k.confrelid::regclass)
            FROM pg_constraint AS k WHERE k.contype = 'f' AND k.confrelid = ANY (rels) AND k.conrelid <> ALL (rels)
            UNION ALL
            SELECT format('Table %s references table %s, which is in another schema and not replicated.', k.conrelid::regclass, k.confrelid::regclass)
            FROM pg_constraint AS k
            WHERE k.contype = 'f' AND k.conrelid = ANY (rels) AND k.confrelid <> ALL (rels)
              AND k.confrelid NOT IN (SELECT rel FROM shardman.replicated_table)
            UNION ALL
            SELECT format('Rule %I is on table %s.', r.rulename, r.ev_class::regclass) FROM pg_rewrite AS r WHERE r.ev_class = ANY (rels)
            UNION ALL
            SELECT format('Constraint %I of table %s excludes rows.', k.conname, k.conrelid::regclass)
            FROM pg_constraint AS k WHERE k.contype = 'x' AND k.conrelid = ANY (rels)
            UNION ALL
            -- Views are made to read the new tables.
            SELECT format('%s depends on table %s.', initcap(left(i.description, 1)) || substr(i.description, 2), t.rel::regclass)
            FROM (SELECT c.oid AS rel, 'pg_class'::regclass AS class, c.oid AS id FROM pg_class AS c WHERE c.oid = ANY (rels)
                  UNION ALL
                  SELECT c.oid, 'pg_type'::regclass, u.id
                  FROM pg_class AS c JOIN pg_type AS y ON y.oid = c.reltype CROSS JOIN LATERAL (VALUES (y.oid), (y.typarray)) AS u(id)
                  WHERE c.oid = ANY (rels)) AS t
                 JOIN pg_depend AS d ON d.refclassid = t.class AND d.refobjid = t.id AND d.deptype = 'n'
                 CROSS JOIN LATERAL (SELECT pg_describe_object(d.classid, d.objid, d.objsubid)) AS i(description)
            WHERE NOT (d.classid = 'pg_rewrite'::regclass
                       AND (SELECT c.relkind FROM pg_rewrite AS r JOIN pg_class AS c ON c.oid = r.ev_class WHERE r.oid = d.objid) = 'v')
              AND d.classid <> 'pg_constraint'::regclass
              AND NOT (d.classid = 'pg_attrdef'::regclass AND (SELECT a.adrelid FROM pg_attrdef AS a WHERE a.oid = d.objid) = t.rel)
              AND NOT (d.classid = 'pg_policy'::regclass AND (SELECT p.polrelid FROM pg_policy AS p WHERE p.oid = d.objid) = ANY (rels))
              AND NOT (d.classid = 'pg_trigger'::regclass AND (SELECT g.tgrelid FROM pg_trigger AS g WHERE g.oid = d.objid) = ANY (rels))) AS o
    $$;
COMMENT ON FUNCTION shardman.schema_obstacle(oid[]) IS 'internal: why tables cannot be made a distributed schema''s; null if they can';

CREATE FUNCTION shardman.view_definition(view oid) RETURNS text
    LANGUAGE c STRICT STABLE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'view_definition_wrapper';
COMMENT ON FUNCTION shardman.view_definition(oid) IS 'internal: pg_get_viewdef(), which fails if the text may have another meaning than the view';
REVOKE ALL ON FUNCTION shardman.view_definition(oid) FROM PUBLIC;

CREATE FUNCTION shardman.schema_views(rels oid[]) RETURNS text[]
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
COMMENT ON FUNCTION shardman.schema_views(oid[]) IS 'internal: statements that have views read the tables that are called as these are now';

CREATE FUNCTION shardman.schema_foreign_keys(rels oid[]) RETURNS jsonb
    LANGUAGE sql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT coalesce(jsonb_agg(jsonb_build_array(k.conrelid::bigint, k.confrelid::bigint, k.conname, pg_get_constraintdef(k.oid),
                                                    obj_description(k.oid, 'pg_constraint')) ORDER BY k.conrelid, k.conname), '[]')
        FROM pg_constraint AS k
        WHERE k.contype = 'f' AND k.conrelid = ANY (rels) AND k.confrelid = ANY (rels)
    $$;
COMMENT ON FUNCTION shardman.schema_foreign_keys(oid[]) IS 'internal: the foreign keys among tables';

CREATE VIEW shardman.distributed_schemas AS
    SELECT s.schema, coalesce(p.node_id, s.node_id) AS node_id,
           (SELECT pg_catalog.count(*) FROM shardman.sharded_table AS t WHERE t.group_id = s.group_id) AS tables,
           CASE WHEN pg_catalog.pg_has_role('pg_monitor', 'USAGE')
                THEN coalesce((SELECT pg_catalog.sum(b.bytes) FROM shardman.stat_parts AS b
                               WHERE b.rel IN (SELECT t.rel FROM shardman.sharded_table AS t WHERE t.group_id = s.group_id)), 0)::bigint
           END AS bytes
    FROM shardman.distributed_schema AS s
         LEFT JOIN shardman.placement AS p ON p.group_id = s.group_id;
COMMENT ON VIEW shardman.distributed_schemas IS 'schemas whose tables are together on one node: how many tables they have, and, for members of pg_monitor, their bytes with indexes';

COMMENT ON COLUMN shardman.distributed_schemas.schema IS 'its name';
COMMENT ON COLUMN shardman.distributed_schemas.node_id IS 'node that holds its tables, or will hold the first';
COMMENT ON COLUMN shardman.distributed_schemas.tables IS 'how many tables are kept together with it';
COMMENT ON COLUMN shardman.distributed_schemas.bytes IS 'of all of them, with indexes; null without the rights of pg_monitor';

REVOKE ALL ON shardman.distributed_schema FROM PUBLIC;
GRANT SELECT ON shardman.distributed_schema, shardman.distributed_schemas TO PUBLIC;
REVOKE ALL ON FUNCTION
    shardman.note_schema(name, bigint, integer), shardman.forget_dropped_schemas(), shardman.schema_obstacle(oid[]),
    shardman.schema_views(oid[]), shardman.schema_foreign_keys(oid[]), shardman.move_schema(regnamespace, integer)
    FROM PUBLIC;
