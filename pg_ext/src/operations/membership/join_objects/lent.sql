-- Rights on schemas that the owners of the objects of the catalogues $1 with the OIDs $2 lack, since somebody else has made
-- these for them, or what their objects use: the statements that lend them such rights and take them back. search_path is
-- pg_catalog.
WITH owned(schema, owner) AS MATERIALIZED (
    SELECT DISTINCT p.schema, p.owner
    FROM unnest($1, $2) AS o(class, id)
         CROSS JOIN LATERAL (
             SELECT relnamespace, relowner FROM pg_class WHERE o.class = 'pg_class'::regclass AND oid = o.id
             UNION ALL
             SELECT pronamespace, proowner FROM pg_proc WHERE o.class = 'pg_proc'::regclass AND oid = o.id
             UNION ALL
             SELECT typnamespace, typowner FROM pg_type WHERE o.class = 'pg_type'::regclass AND oid = o.id
             UNION ALL
             SELECT oprnamespace, oprowner FROM pg_operator WHERE o.class = 'pg_operator'::regclass AND oid = o.id
             UNION ALL
             SELECT cfgnamespace, cfgowner FROM pg_ts_config WHERE o.class = 'pg_ts_config'::regclass AND oid = o.id
             UNION ALL
             SELECT dictnamespace, dictowner FROM pg_ts_dict WHERE o.class = 'pg_ts_dict'::regclass AND oid = o.id
             UNION ALL
             SELECT collnamespace, collowner FROM pg_collation WHERE o.class = 'pg_collation'::regclass AND oid = o.id) AS p(schema, owner))
SELECT json_agg(json_build_array(format('GRANT %s ON SCHEMA %I TO %I', l.rights, l.nspname, l.owner),
                                 format('REVOKE %s ON SCHEMA %I FROM %I', l.rights, l.nspname, l.owner)))::text
FROM (SELECT n.nspname, pg_get_userbyid(o.owner) AS owner,
             concat_ws(', ', CASE WHEN NOT has_schema_privilege(o.owner, n.oid, 'USAGE') THEN 'USAGE' END,
                             CASE WHEN (n.oid, o.owner) IN (SELECT schema, owner FROM owned) AND NOT has_schema_privilege(o.owner, n.oid, 'CREATE')
                                  THEN 'CREATE' END) AS rights
      FROM (SELECT DISTINCT owner FROM owned) AS o
           CROSS JOIN pg_namespace AS n
      WHERE n.oid IN (SELECT schema FROM owned)) AS l
WHERE l.rights <> ''
