-- How the rights on what a newcomer has by itself (the database, parameters, objects of PostgreSQL and of extensions) differ from
-- those that it begins with. For each difference: catalogue, OID, and a statement that makes it on any server that has the object
-- and the role. search_path is pg_catalog.
WITH listed(class, id, part, kind, letter, owner, acl, finder) AS (
    SELECT tableoid, oid, 0, 'ROUTINE', 'f', proowner, proacl, 'to_regprocedure(%L)' FROM pg_proc
    UNION ALL
    SELECT tableoid, oid, 0, 'TABLE', CASE relkind WHEN 'S' THEN 's' ELSE 'r' END, relowner, relacl, 'to_regclass(%L)' FROM pg_class
    UNION ALL
    SELECT c.tableoid, c.oid, a.attnum, 'TABLE', 'c', c.relowner, coalesce(a.attacl, '{}'), 'to_regclass(%L)'
    FROM pg_class AS c JOIN pg_attribute AS a ON a.attrelid = c.oid AND NOT a.attisdropped
    WHERE a.attacl IS NOT NULL OR (c.tableoid, c.oid, a.attnum) IN (SELECT classoid, objoid, objsubid FROM pg_init_privs)
    UNION ALL
    SELECT tableoid, oid, 0, 'TYPE', 'T', typowner, typacl, 'to_regtype(%L)' FROM pg_type
    UNION ALL
    SELECT tableoid, oid, 0, 'SCHEMA', 'n', nspowner, nspacl, 'to_regnamespace(%L)' FROM pg_namespace
    UNION ALL
    SELECT tableoid, oid, 0, 'LANGUAGE', 'l', lanowner, lanacl, '(SELECT oid FROM pg_language WHERE quote_ident(lanname) = %L)' FROM pg_language
    UNION ALL
    SELECT tableoid, oid, 0, 'FOREIGN DATA WRAPPER', 'F', fdwowner, fdwacl,
           '(SELECT oid FROM pg_foreign_data_wrapper WHERE quote_ident(fdwname) = %L)' FROM pg_foreign_data_wrapper
    UNION ALL
    SELECT tableoid, oid, 0, 'PARAMETER', 'p', 10::oid, paracl, '%L' FROM pg_parameter_acl
    UNION ALL
    SELECT tableoid, oid, 0, 'DATABASE', 'd', datdba, datacl, 'current_database()' FROM pg_database WHERE datname = current_database()),
compared AS MATERIALIZED (
    SELECT l.*, coalesce(p.initprivs, acldefault(l.letter::"char", l.owner)) AS first
    FROM listed AS l LEFT JOIN pg_init_privs AS p ON (p.classoid, p.objoid, p.objsubid) = (l.class, l.id, l.part)
    WHERE l.acl IS NOT NULL AND l.acl IS DISTINCT FROM p.initprivs
      AND (l.id < 16384 OR l.letter IN ('d', 'p') OR (l.class, l.id) IN (SELECT classid, objid FROM pg_depend WHERE deptype = 'e')))
SELECT coalesce(json_agg(json_build_array(c.class::bigint, c.id::bigint, format('DO %L', format(
           'BEGIN IF %s IS NOT NULL AND %s THEN EXECUTE %L || %s || %L; END IF; END',
           format(c.finder, o.identity),
           CASE d.grantee WHEN 0 THEN 'true' ELSE format('to_regrole(%L) IS NOT NULL', d.grantee::regrole) END,
           format('%s %s%s ON %s ', d.verb, d.privilege,
                  (SELECT format(' (%I)', attname) FROM pg_attribute WHERE c.letter = 'c' AND attrelid = c.id AND attnum = c.part), c.kind),
           CASE c.letter WHEN 'd' THEN 'quote_ident(current_database())' WHEN 'p' THEN quote_literal(quote_ident(o.identity))
                         ELSE quote_literal(o.identity) END,
           format(d.ending, CASE d.grantee WHEN 0 THEN 'PUBLIC' ELSE d.grantee::regrole::text END))))
           -- REVOKE on a table takes rights on its columns, too. Nodes keep their way into the database all the time.
           ORDER BY c.part <> 0, d.verb), '[]')::text
FROM compared AS c
     CROSS JOIN LATERAL pg_identify_object(c.class, c.id, 0) AS o
     CROSS JOIN LATERAL (
         -- The rights of owners go with the objects, whichever role owns them.
         WITH present AS (SELECT a.grantee, a.privilege_type, a.is_grantable
                          FROM unnest(c.acl) AS e(item), aclexplode(ARRAY[e.item]) AS a WHERE a.grantee <> c.owner),
              initial AS (SELECT a.grantee, a.privilege_type, a.is_grantable
                          FROM unnest(c.first) AS e(item), aclexplode(ARRAY[e.item]) AS a
                          WHERE a.grantee <> a.grantor AND (a.grantee = 0 OR a.grantee IN (SELECT oid FROM pg_roles))
                          UNION
                          -- pg_init_privs knows nothing of the information schema.
                          SELECT 0, CASE c.letter WHEN 'r' THEN 'SELECT' ELSE 'USAGE' END, false
                          WHERE c.letter = 'r' AND o.schema = 'information_schema' OR c.letter = 'n' AND o.identity = 'information_schema')
         SELECT 'GRANT', grantee, privilege_type, CASE WHEN is_grantable THEN ' TO %s WITH GRANT OPTION' ELSE ' TO %s' END
         FROM (TABLE present EXCEPT TABLE initial) AS given
         UNION ALL
         SELECT 'REVOKE', grantee, privilege_type, ' FROM %s'
         FROM (SELECT grantee, privilege_type FROM initial EXCEPT SELECT grantee, privilege_type FROM present) AS taken
     ) AS d(verb, grantee, privilege, ending)
