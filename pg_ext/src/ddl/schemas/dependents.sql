-- The body of a DO block that fails if more than views would be dropped together with some tables, whose names
-- are put in as an array. search_path is pg_catalog.
DECLARE
    obstacle text;
BEGIN
    WITH RECURSIVE dropped(rel) AS (
        SELECT p.relid::oid FROM unnest({tables}::text[]) AS t(name), pg_partition_tree(to_regclass(t.name)) AS p
        UNION
        SELECT shardman.owned_sequences(to_regclass(t.name)) FROM unnest({tables}::text[]) AS t(name)
        UNION
        SELECT r.ev_class
        FROM dropped AS o
             JOIN pg_depend AS d ON d.refclassid = 'pg_class'::regclass AND d.refobjid = o.rel AND d.classid = 'pg_rewrite'::regclass
             JOIN pg_rewrite AS r ON r.oid = d.objid AND r.rulename = '_RETURN'
             JOIN pg_class AS v ON v.oid = r.ev_class AND v.relkind = 'v')
    SELECT min(format('%s depends on %s.', pg_describe_object(d.classid, d.objid, d.objsubid), pg_describe_object('pg_class'::regclass, o.rel, 0)))
    INTO obstacle
    FROM dropped AS o
         LEFT JOIN pg_type AS t ON t.typrelid = o.rel
         JOIN pg_depend AS d ON d.deptype = 'n' AND (d.refclassid, d.refobjid) IN (('pg_class'::regclass, o.rel), (t.tableoid, t.oid), (t.tableoid, t.typarray))
    -- Neither one of the relations nor a part of one.
    WHERE NOT (d.classid = 'pg_class'::regclass AND d.objid IN (TABLE dropped))
      AND NOT EXISTS (SELECT FROM pg_depend AS part
                      WHERE (part.classid, part.objid) = (d.classid, d.objid) AND part.deptype IN ('a', 'i')
                        AND part.refclassid = 'pg_class'::regclass AND part.refobjid IN (TABLE dropped));
    IF obstacle IS NOT NULL THEN
        RAISE dependent_objects_still_exist USING
            MESSAGE = 'cannot drop the tables of a distributed schema on another node because other objects depend on them',
            DETAIL = 'On that node ' || obstacle,
            HINT = 'Drop what depends on them, and make it again afterwards.';
    END IF;
END
