-- For each of the objects $1 (catalogues) and $2 (OIDs), or column of one, with a right that another role than the owner has
-- granted: the object, and a block that gives its copy the same list of rights. search_path is pg_catalog.
--
-- No GRANT could do that. The grantor would have to run it, and may have lost the use of the schema or become a superuser since.
WITH listed(class, id, catalog, acl_column, owner, acl, condition) AS (
    SELECT w.class, w.id, o.catalog, o.acl_column, o.owner, o.acl, o.condition
    FROM unnest($1, $2) AS w(class, id)
         CROSS JOIN LATERAL (
             SELECT 'pg_class', 'relacl', c.relowner, c.relacl,
                    format('oid OPERATOR(pg_catalog.=) pg_catalog.to_regclass(%L)', c.oid::regclass)
             FROM pg_class AS c WHERE w.class = c.tableoid AND c.oid = w.id
             UNION ALL
             SELECT 'pg_attribute', 'attacl', c.relowner, a.attacl,
                    format('attrelid OPERATOR(pg_catalog.=) pg_catalog.to_regclass(%L) AND attname OPERATOR(pg_catalog.=) %L', c.oid::regclass, a.attname)
             FROM pg_class AS c JOIN pg_attribute AS a ON a.attrelid = c.oid AND NOT a.attisdropped WHERE w.class = c.tableoid AND c.oid = w.id
             UNION ALL
             SELECT 'pg_proc', 'proacl', p.proowner, p.proacl,
                    format('oid OPERATOR(pg_catalog.=) pg_catalog.to_regprocedure(%L)', p.oid::regprocedure)
             FROM pg_proc AS p WHERE w.class = p.tableoid AND p.oid = w.id
             UNION ALL
             SELECT 'pg_type', 'typacl', t.typowner, t.typacl, format('oid OPERATOR(pg_catalog.=) pg_catalog.to_regtype(%L)', t.oid::regtype)
             FROM pg_type AS t WHERE w.class = t.tableoid AND t.oid = w.id
             UNION ALL
             -- A newcomer may have the schema already, with another owner.
             SELECT 'pg_namespace', 'nspacl', n.nspowner, n.nspacl,
                    format('nspname OPERATOR(pg_catalog.=) %L AND nspowner OPERATOR(pg_catalog.=) pg_catalog.to_regrole(%L)', n.nspname, n.nspowner::regrole)
             FROM pg_namespace AS n WHERE w.class = n.tableoid AND n.oid = w.id
             UNION ALL
             SELECT 'pg_foreign_data_wrapper', 'fdwacl', f.fdwowner, f.fdwacl, format('fdwname OPERATOR(pg_catalog.=) %L', f.fdwname)
             FROM pg_foreign_data_wrapper AS f WHERE w.class = f.tableoid AND f.oid = w.id
             UNION ALL
             SELECT 'pg_foreign_server', 'srvacl', s.srvowner, s.srvacl, format('srvname OPERATOR(pg_catalog.=) %L', s.srvname)
             FROM pg_foreign_server AS s WHERE w.class = s.tableoid AND s.oid = w.id) AS o(catalog, acl_column, owner, acl, condition)
    WHERE EXISTS (SELECT FROM unnest(o.acl) AS e(item), aclexplode(ARRAY[e.item]) AS a WHERE a.grantor <> o.owner))
-- Release 0.2.0 runs the block as the object's owner, so it does nothing there. Neither does it on a node that lacks a
-- grantor. The rights of other roles that the node lacks are left out.
SELECT json_agg(json_build_array(l.class::bigint, l.id::bigint, quote_literal(format(
           'BEGIN IF pg_catalog.has_table_privilege(%1$L, ''UPDATE'')
                     AND NOT EXISTS (SELECT FROM pg_catalog.unnest(%2$L::pg_catalog.text[]) AS r(name) WHERE pg_catalog.to_regrole(r.name) IS NULL) THEN
                UPDATE %1$s SET %3$s = ARRAY(
                    SELECT i.item::pg_catalog.aclitem
                    FROM ROWS FROM (pg_catalog.unnest(%4$L::pg_catalog.text[]), pg_catalog.unnest(%5$L::pg_catalog.text[])) WITH ORDINALITY AS i(item, grantee, n)
                    WHERE pg_catalog.to_regrole(i.grantee) IS NOT NULL ORDER BY i.n)
                WHERE %6$s;
            END IF; END',
           'pg_catalog.' || l.catalog, i.grantors, l.acl_column, i.items, i.grantees, l.condition))) ORDER BY l.condition)::text
FROM listed AS l
     CROSS JOIN LATERAL (
         -- PUBLIC is everywhere, so the grantor stands in for it.
         SELECT array_agg(DISTINCT r.grantor::regrole::text), array_agg(e.item::text ORDER BY e.n),
                array_agg(coalesce(nullif(r.grantee, 0), r.grantor)::regrole::text ORDER BY e.n)
         FROM unnest(l.acl) WITH ORDINALITY AS e(item, n)
              CROSS JOIN LATERAL (SELECT a.grantor, a.grantee FROM aclexplode(ARRAY[e.item]) AS a LIMIT 1) AS r) AS i(grantors, items, grantees)
