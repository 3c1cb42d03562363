-- How to make the roles with the OIDs $1, without their memberships. search_path is pg_catalog.
SELECT json_agg(json_build_object(
           'name', format('role %I', r.rolname),
           'id', format('to_regrole(%L)::oid', quote_ident(r.rolname)),
           'owner', NULL,
           'definition', ARRAY[format('CREATE ROLE %I WITH %s %s %s %s %s %s %s CONNECTION LIMIT %s PASSWORD %L%s', r.rolname,
                                      CASE WHEN r.rolsuper THEN 'SUPERUSER' ELSE 'NOSUPERUSER' END,
                                      CASE WHEN r.rolinherit THEN 'INHERIT' ELSE 'NOINHERIT' END,
                                      CASE WHEN r.rolcreaterole THEN 'CREATEROLE' ELSE 'NOCREATEROLE' END,
                                      CASE WHEN r.rolcreatedb THEN 'CREATEDB' ELSE 'NOCREATEDB' END,
                                      CASE WHEN r.rolcanlogin THEN 'LOGIN' ELSE 'NOLOGIN' END,
                                      CASE WHEN r.rolreplication THEN 'REPLICATION' ELSE 'NOREPLICATION' END,
                                      CASE WHEN r.rolbypassrls THEN 'BYPASSRLS' ELSE 'NOBYPASSRLS' END,
                                      r.rolconnlimit, r.rolpassword, ' VALID UNTIL ' || quote_literal(r.rolvaliduntil))]
               || ARRAY(SELECT shardman.describe_role_settings(r.oid))) ORDER BY r.rolname)::text
FROM pg_authid AS r
WHERE r.oid = ANY ($1)
