-- The OIDs of the roles that have to do with the objects of the catalogues $1 with the OIDs $2, as owners, by rights or by
-- policies; of managed roles; and of all that these are members of. search_path is pg_catalog.
WITH RECURSIVE named(class, id) AS (SELECT * FROM unnest($1, $2)),
objects(class, id) AS (
    TABLE named
    UNION ALL
    SELECT p.tableoid, p.oid FROM pg_policy AS p JOIN named AS n ON n.class = 'pg_class'::regclass AND n.id = p.polrelid),
roles(id) AS (
    SELECT d.refobjid
    FROM objects AS o JOIN pg_shdepend AS d ON d.classid = o.class AND d.objid = o.id
    WHERE d.refclassid = 'pg_authid'::regclass
      AND d.dbid = (SELECT b.oid FROM pg_database AS b WHERE b.datname = current_database())
    UNION
    SELECT member FROM pg_auth_members WHERE roleid = 'global'::regrole
    UNION
    SELECT m.roleid FROM roles AS r JOIN pg_auth_members AS m ON m.member = r.id)
SELECT json_agg(id::bigint)::text FROM roles WHERE id >= 16384 AND id <> 'shardman_node'::regrole
