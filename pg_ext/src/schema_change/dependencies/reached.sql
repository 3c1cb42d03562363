-- What the objects of the catalogues $1 with the OIDs $2 need, as pairs: an object, and one that must be there
-- before it; with the latter's kind: that of pg_class for relations, "k" for a foreign key, "d" for what has a
-- definition of its own, "T" for a temporary relation or schema. search_path is pg_catalog.
WITH RECURSIVE reached(from_class, from_id, class, id) AS (
    SELECT 0::oid, 0::oid, r.class, r.id FROM unnest($1, $2) AS r(class, id)
    UNION
    SELECT n.from_class, n.from_id, n.class, n.id
    FROM reached AS o
         CROSS JOIN LATERAL (
             SELECT o.class, o.id, d.refclassid, d.refobjid
             FROM pg_depend AS d
             WHERE d.classid = o.class AND d.objid = o.id AND d.refobjid >= 16384 AND d.deptype IN ('n', 'a', 'i', 'e')
               -- A sequence comes before the table that it belongs to.
               AND NOT (d.deptype = 'a' AND d.classid = 'pg_class'::regclass
                        AND (SELECT s.relkind FROM pg_class AS s WHERE s.oid = d.objid) = 'S')
             UNION ALL
             -- An expression that calls the function of a cast may be written as that cast, which PostgreSQL does not record.
             SELECT o.from_class, o.from_id, d.classid, d.objid
             FROM pg_depend AS d
             WHERE o.class = 'pg_proc'::regclass AND o.from_class <> 'pg_cast'::regclass
               AND d.refclassid = o.class AND d.refobjid = o.id AND d.classid = 'pg_cast'::regclass
             UNION ALL
             -- Its parts, each with needs of its own; a composite type's columns are those of a relation.
             SELECT o.class, o.id, d.classid, d.objid
             FROM pg_depend AS d
             WHERE d.refclassid = o.class AND d.refobjid = o.id AND d.deptype IN ('a', 'i')
               AND (d.classid IN ('pg_attrdef'::regclass, 'pg_constraint'::regclass, 'pg_trigger'::regclass,
                                  'pg_policy'::regclass, 'pg_rewrite'::regclass, 'pg_statistic_ext'::regclass,
                                  'pg_amop'::regclass, 'pg_amproc'::regclass)
                    OR d.classid = 'pg_class'::regclass
                       AND (SELECT i.relkind FROM pg_class AS i WHERE i.oid = d.objid) IN ('i', 'I', 'c'))) AS n(from_class, from_id, class, id)
    -- Another table is managed, or this node's own.
    WHERE CASE WHEN o.class <> 'pg_class'::regclass OR o.id = ANY ($2) THEN true
               ELSE (SELECT c.relkind FROM pg_class AS c WHERE c.oid = o.id) NOT IN ('r', 'p', 'f', 'm', 'S') END)
SELECT json_agg(json_build_array(from_class::bigint, from_id::bigint, class::bigint, id::bigint, kind))::text
FROM (SELECT DISTINCT from_class, from_id, class, id,
             CASE class WHEN 'pg_class'::regclass THEN (SELECT CASE c.relpersistence WHEN 't' THEN 'T' ELSE c.relkind::text END
                                                        FROM pg_class AS c WHERE c.oid = id)
                        WHEN 'pg_namespace'::regclass THEN CASE id WHEN pg_my_temp_schema() THEN 'T' ELSE 'd' END
                        WHEN 'pg_constraint'::regclass THEN (SELECT 'k' FROM pg_constraint AS k WHERE k.oid = id AND k.contype = 'f')
                        ELSE CASE WHEN class IN ('pg_extension'::regclass, 'pg_type'::regclass, 'pg_proc'::regclass,
                                                 'pg_collation'::regclass, 'pg_ts_dict'::regclass, 'pg_ts_config'::regclass, 'pg_operator'::regclass,
                                                 'pg_opfamily'::regclass, 'pg_opclass'::regclass, 'pg_cast'::regclass) THEN 'd' END
                        END AS kind
      FROM reached ORDER BY 1, 2, 3, 4) AS r
