-- What there is in the schema $1 besides tables and sequences. search_path is pg_catalog.
SELECT json_agg(json_build_array(o.class::bigint, o.id::bigint))::text
FROM (SELECT 'pg_type'::regclass::oid, t.oid
      FROM pg_type AS t LEFT JOIN pg_class AS c ON c.oid = t.typrelid
      WHERE t.typnamespace = $1 AND (t.typtype IN ('e', 'd', 'r') OR t.typtype = 'c' AND c.relkind = 'c')
      UNION ALL
      SELECT 'pg_proc'::regclass, oid FROM pg_proc WHERE pronamespace = $1
      UNION ALL
      SELECT 'pg_collation'::regclass, oid FROM pg_collation WHERE collnamespace = $1
      UNION ALL
      SELECT 'pg_ts_dict'::regclass, oid FROM pg_ts_dict WHERE dictnamespace = $1
      UNION ALL
      SELECT 'pg_ts_config'::regclass, oid FROM pg_ts_config WHERE cfgnamespace = $1
      UNION ALL
      SELECT 'pg_operator'::regclass, oid FROM pg_operator WHERE oprnamespace = $1 AND oprcode <> 0
      UNION ALL
      SELECT 'pg_default_acl'::regclass, oid FROM pg_default_acl WHERE defaclnamespace = $1
      UNION ALL
      SELECT 'pg_class'::regclass, oid FROM pg_class WHERE relnamespace = $1 AND relkind = 'v')
     AS o(class, id)
WHERE NOT EXISTS (SELECT FROM pg_depend AS d WHERE d.classid = o.class AND d.objid = o.id
                    AND (d.deptype = 'e' OR d.deptype = 'i' AND d.classid = 'pg_proc'::regclass))
