-- Whether a sharded or replicated table, a managed sequence, or a view, function or type in one of the schemas $3, needs one of the objects of
-- the catalogues $1 with the OIDs $2. search_path is pg_catalog.
WITH RECURSIVE using_it(class, id) AS (
    SELECT o.class, o.id FROM unnest($1, $2) AS o(class, id)
    UNION
    -- A table needs its own row type.
    SELECT c.tableoid, c.oid
    FROM unnest($1, $2) AS o(class, id)
         JOIN pg_type AS t ON t.tableoid = o.class AND t.oid = o.id
         JOIN pg_class AS c ON c.oid = t.typrelid AND c.relkind IN ('r', 'p')
    UNION
    SELECT n.class, n.id
    FROM using_it AS u
         CROSS JOIN LATERAL (
             SELECT d.classid, d.objid
             FROM pg_depend AS d
             WHERE d.refclassid = u.class AND d.refobjid = u.id
               AND (d.deptype IN ('n', 'a', 'i') OR d.deptype = 'e' AND u.class = 'pg_extension'::regclass)
             UNION ALL
             -- From a part to what it is a part of.
             SELECT d.refclassid, d.refobjid
             FROM pg_depend AS d
             WHERE d.classid = u.class AND d.objid = u.id AND d.deptype IN ('a', 'i')
               AND u.class IN ('pg_class'::regclass, 'pg_attrdef'::regclass, 'pg_constraint'::regclass, 'pg_trigger'::regclass,
                               'pg_policy'::regclass, 'pg_rewrite'::regclass, 'pg_statistic_ext'::regclass)) AS n(class, id)
    WHERE CASE WHEN u.class = 'pg_class'::regclass
               THEN (SELECT c.relkind FROM pg_class AS c WHERE c.oid = u.id) NOT IN ('r', 'p', 'f', 'm', 'S') ELSE true END)
SELECT EXISTS (SELECT FROM using_it AS u
               WHERE u.class = 'pg_class'::regclass
                 AND u.id IN (SELECT rel FROM shardman.sharded_table UNION ALL SELECT rel FROM shardman.replicated_table
                              UNION ALL SELECT rel FROM shardman.managed_sequence)
                  OR CASE u.class WHEN 'pg_class'::regclass THEN (SELECT relnamespace FROM pg_class WHERE oid = u.id AND relkind IN ('v', 'c'))
                                  WHEN 'pg_proc'::regclass THEN (SELECT pronamespace FROM pg_proc WHERE oid = u.id)
                                  WHEN 'pg_type'::regclass THEN (SELECT typnamespace FROM pg_type WHERE oid = u.id AND typtype IN ('d', 'r'))
                     END = ANY ($3))
