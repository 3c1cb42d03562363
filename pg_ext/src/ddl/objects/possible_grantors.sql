-- An object for which the role $6 may grant the privileges $5 (all if there are none) in the name of several others, and those.
-- The objects are $1 (catalogues) with $2 (OIDs), and those of the kind $3 with the names $4. search_path is pg_catalog.
WITH named(class, id) AS (SELECT * FROM unnest($1, $2)),
relations AS (
    SELECT c.tableoid AS class, c.oid, c.relowner, c.relacl FROM named AS n JOIN pg_class AS c ON n.class = c.tableoid AND c.oid = n.id
    UNION ALL
    SELECT c.tableoid, c.oid, c.relowner, c.relacl
    FROM pg_namespace AS n JOIN pg_class AS c ON c.relnamespace = n.oid
    WHERE n.nspname = ANY ($4) AND $3 = CASE c.relkind WHEN 'S' THEN 'sequences in schema' ELSE 'tables in schema' END),
listed(class, id, part, owner, acl) AS (
    SELECT class, oid, 0, relowner, relacl FROM relations
    UNION ALL
    SELECT c.class, c.oid, a.attnum, c.relowner, c.relacl || a.attacl
    FROM relations AS c JOIN pg_attribute AS a ON a.attrelid = c.oid AND NOT a.attisdropped AND a.attacl IS NOT NULL
    UNION ALL
    SELECT n.class, n.id, 0, p.proowner, p.proacl FROM named AS n JOIN pg_proc AS p ON n.class = p.tableoid AND p.oid = n.id
    UNION ALL
    SELECT n.class, n.id, 0, t.typowner, t.typacl FROM named AS n JOIN pg_type AS t ON n.class = t.tableoid AND t.oid = n.id
    UNION ALL
    SELECT tableoid, oid, 0, nspowner, nspacl FROM pg_namespace WHERE $3 = 'schema' AND nspname = ANY ($4)
    UNION ALL
    SELECT tableoid, oid, 0, lanowner, lanacl FROM pg_language WHERE $3 = 'language' AND lanname = ANY ($4)
    UNION ALL
    SELECT tableoid, oid, 0, datdba, datacl FROM pg_database WHERE $3 = 'database' AND datname = ANY ($4)
    UNION ALL
    SELECT tableoid, oid, 0, spcowner, spcacl FROM pg_tablespace WHERE $3 = 'tablespace' AND spcname = ANY ($4)
    UNION ALL
    SELECT tableoid, oid, 0, fdwowner, fdwacl FROM pg_foreign_data_wrapper WHERE $3 = 'wrapper' AND fdwname = ANY ($4)
    UNION ALL
    SELECT tableoid, oid, 0, srvowner, srvacl FROM pg_foreign_server WHERE $3 = 'server' AND srvname = ANY ($4)
    UNION ALL
    SELECT tableoid, oid, 0, 10::oid, paracl FROM pg_parameter_acl WHERE $3 = 'parameter' AND parname IN (SELECT lower(unnest($4))))
SELECT pg_describe_object(l.class, l.id, l.part), g.names
FROM listed AS l
     CROSS JOIN LATERAL (
         WITH options(role, privilege) AS (
             SELECT a.grantee, a.privilege_type FROM unnest(l.acl) AS e(item), aclexplode(ARRAY[e.item]) AS a
             WHERE a.is_grantable AND (cardinality($5) = 0 OR a.privilege_type = ANY ($5))
             UNION ALL
             SELECT l.owner, unnest(CASE cardinality($5) WHEN 0 THEN '{ALL}' ELSE $5 END))
         SELECT count(DISTINCT o.role), string_agg(DISTINCT o.role::regrole::text, ', ')
         FROM options AS o
         -- The role itself is asked first, and another one is taken only if it may grant more.
         WHERE pg_has_role($6, o.role, 'USAGE') AND o.privilege NOT IN (SELECT privilege FROM options WHERE role = $6)) AS g(count, names)
WHERE l.owner <> $6 AND l.acl IS NOT NULL AND g.count > 1
LIMIT 1
