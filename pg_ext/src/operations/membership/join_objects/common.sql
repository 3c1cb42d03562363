-- What there is in the database besides managed tables, by names that mean the same on every server; only if $1 what may
-- be this server's own: tables, sequences, and what leads to other servers or acts by itself. search_path is pg_catalog.
WITH internal AS (SELECT nspname FROM pg_namespace WHERE nspname ~ '^(pg_|shardman(_(data|remote|replica|moving|unique|new_.*))?$)')
SELECT coalesce(json_agg(json_build_array(o.class::bigint, o.id::bigint, i.type || ' ' || i.identity)), '[]')::text
FROM (SELECT 'pg_namespace'::regclass::oid, oid FROM pg_namespace WHERE nspname NOT IN (TABLE internal)
      UNION ALL
      SELECT 'pg_extension'::regclass, oid FROM pg_extension WHERE extname <> 'shardman'
      UNION ALL
      SELECT 'pg_type'::regclass, t.oid
      FROM pg_type AS t LEFT JOIN pg_class AS c ON c.oid = t.typrelid
      WHERE t.typtype IN ('e', 'd', 'r') OR t.typtype = 'c' AND c.relkind = 'c'
      UNION ALL
      SELECT 'pg_proc'::regclass, oid FROM pg_proc
      UNION ALL
      SELECT 'pg_collation'::regclass, oid FROM pg_collation
      UNION ALL
      SELECT 'pg_ts_dict'::regclass, oid FROM pg_ts_dict
      UNION ALL
      SELECT 'pg_ts_config'::regclass, oid FROM pg_ts_config
      UNION ALL
      SELECT 'pg_default_acl'::regclass, oid FROM pg_default_acl
      UNION ALL
      SELECT 'pg_operator'::regclass, oid FROM pg_operator WHERE oprcode <> 0
      UNION ALL
      SELECT 'pg_opfamily'::regclass, oid FROM pg_opfamily
      UNION ALL
      SELECT 'pg_opclass'::regclass, oid FROM pg_opclass
      UNION ALL
      SELECT 'pg_cast'::regclass, oid FROM pg_cast
      UNION ALL
      SELECT 'pg_foreign_data_wrapper'::regclass, oid FROM pg_foreign_data_wrapper WHERE $1
      UNION ALL
      SELECT 'pg_foreign_server'::regclass, oid FROM pg_foreign_server WHERE $1
      UNION ALL
      SELECT 'pg_user_mapping'::regclass, umid FROM pg_user_mappings WHERE $1 AND srvname <> 'shardman'
      UNION ALL
      SELECT 'pg_event_trigger'::regclass, oid FROM pg_event_trigger WHERE $1
      UNION ALL
      SELECT 'pg_class'::regclass, c.oid
      FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
      WHERE n.nspname NOT IN (TABLE internal) AND c.relpersistence <> 't'
        AND (c.relkind = 'v'
             OR $1 AND c.relkind IN ('r', 'p', 'f', 'm', 'S')
                AND c.oid NOT IN (SELECT rel FROM shardman.sharded_table UNION ALL SELECT rel FROM shardman.replicated_table
                                  UNION ALL SELECT rel FROM shardman.managed_sequence)
                -- Identity columns bring theirs.
                AND NOT EXISTS (SELECT FROM pg_depend AS d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid
                                  AND d.refclassid = 'pg_class'::regclass AND d.refobjsubid > 0 AND d.deptype = 'i')))
     AS o(class, id)
     CROSS JOIN LATERAL pg_identify_object(o.class, o.id, 0) AS i
WHERE o.id >= 16384 AND coalesce(i.schema, '') NOT IN (TABLE internal)
  AND NOT EXISTS (SELECT FROM pg_depend AS d WHERE d.classid = o.class AND d.objid = o.id
                    AND (d.deptype = 'e' OR d.deptype = 'i' AND d.classid IN ('pg_proc'::regclass, 'pg_cast'::regclass)))
