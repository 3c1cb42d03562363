-- Foreign keys whose rows may be on other nodes than those they reference. PostgreSQL has the constraint, and
-- triggers of ours that depend on it keep it.

CREATE FUNCTION shardman.keep_reference() RETURNS trigger
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'keep_reference_wrapper';
COMMENT ON FUNCTION shardman.keep_reference() IS 'internal: notes rows that reference others, for a foreign key between nodes';
REVOKE ALL ON FUNCTION shardman.keep_reference() FROM PUBLIC;

CREATE FUNCTION shardman.keep_referenced() RETURNS trigger
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'keep_referenced_wrapper';
COMMENT ON FUNCTION shardman.keep_referenced() IS 'internal: notes referenced rows that go or change, for a foreign key between nodes';
REVOKE ALL ON FUNCTION shardman.keep_referenced() FROM PUBLIC;

CREATE FUNCTION shardman.look_for_keys(looked_for text) RETURNS text
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'look_for_keys_wrapper';
COMMENT ON FUNCTION shardman.look_for_keys(text) IS 'internal: which keys are in partitions of this node, asked by other nodes';
-- It answers sessions of other nodes only.
GRANT EXECUTE ON FUNCTION shardman.look_for_keys(text) TO PUBLIC;

-- Statements name it under any search_path, and no domain's constraint is evaluated with the values that they compare.
CREATE FUNCTION shardman.base_type(type oid) RETURNS text
    LANGUAGE sql STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS $$
        WITH RECURSIVE base(kind, below, schema, name) AS (
            SELECT typtype, typbasetype, typnamespace, typname FROM pg_type WHERE oid = type
            UNION ALL
            SELECT t.typtype, t.typbasetype, t.typnamespace, t.typname FROM base AS b JOIN pg_type AS t ON t.oid = b.below WHERE b.kind = 'd')
        SELECT format('%I.%I', n.nspname, b.name) FROM base AS b JOIN pg_namespace AS n ON n.oid = b.schema WHERE b.kind <> 'd'
    $$;
COMMENT ON FUNCTION shardman.base_type(oid) IS 'internal: a type, or that of a domain, with its schema';
REVOKE ALL ON FUNCTION shardman.base_type(oid) FROM PUBLIC;

CREATE FUNCTION shardman.describe_reference(foreign_key oid) RETURNS jsonb
    LANGUAGE sql STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT jsonb_build_object(
            'name', k.conname, 'referencing', k.conrelid::bigint, 'referenced', k.confrelid::bigint,
            'on_update', k.confupdtype, 'on_delete', k.confdeltype, 'is_full', k.confmatchtype = 'f',
            'columns', (
                SELECT jsonb_agg(jsonb_build_object(
                           'referencing', jsonb_build_object(
                               'name', a.attname, 'number', a.attnum, 'type', shardman.base_type(a.atttypid), 'equals', o.own,
                               'is_set', k.confdelsetcols IS NULL OR a.attnum = ANY (k.confdelsetcols)),
                           'referenced', jsonb_build_object(
                               'name', r.attname, 'number', r.attnum, 'type', shardman.base_type(r.atttypid), 'equals', o.other,
                               'is_set', false),
                           'equals', o.mixed) ORDER BY c.place)
                FROM ROWS FROM (unnest(k.conkey), unnest(k.confkey), unnest(k.conpfeqop), unnest(k.conppeqop), unnest(k.conffeqop))
                          WITH ORDINALITY AS c(own, other, mixed_operator, other_operator, own_operator, place)
                     JOIN pg_attribute AS a ON a.attrelid = k.conrelid AND a.attnum = c.own
                     JOIN pg_attribute AS r ON r.attrelid = k.confrelid AND r.attnum = c.other
                     CROSS JOIN LATERAL (
                         SELECT max(s.printed) FILTER (WHERE p.oid = c.mixed_operator) AS mixed,
                                max(s.printed) FILTER (WHERE p.oid = c.other_operator) AS other,
                                max(s.printed) FILTER (WHERE p.oid = c.own_operator) AS own
                         FROM pg_operator AS p JOIN pg_namespace AS n ON n.oid = p.oprnamespace
                              CROSS JOIN LATERAL (SELECT format('OPERATOR(%I.%s)', n.nspname, p.oprname)) AS s(printed)
                         WHERE p.oid IN (c.mixed_operator, c.other_operator, c.own_operator)) AS o))
        FROM pg_constraint AS k WHERE k.oid = foreign_key
    $$;
COMMENT ON FUNCTION shardman.describe_reference(oid) IS 'internal: a foreign key between nodes, as it is kept';
REVOKE ALL ON FUNCTION shardman.describe_reference(oid) FROM PUBLIC;

-- What keeps a foreign key: a trigger on the referencing table, and two on the referenced one, each also on the
-- partitions that are here. Those that are missing or are not what they should be.
CREATE FUNCTION shardman.due_reference_triggers(foreign_key oid)
    RETURNS TABLE (rel oid, other oid, is_referencing boolean, events int, columns text[], is_deferrable boolean, is_deferred boolean, former text)
    LANGUAGE sql STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS $$
        WITH side(parent, other, is_referencing, events, numbers, can_wait) AS (
            SELECT conrelid, confrelid, true, 4 | 16, conkey, true FROM pg_constraint WHERE oid = foreign_key
            UNION ALL
            -- PostgreSQL puts off NO ACTION only.
            SELECT confrelid, conrelid, false, e.events, confkey, e.action = 'a'
            FROM pg_constraint, LATERAL (VALUES (8, confdeltype), (16, confupdtype)) AS e(events, action) WHERE oid = foreign_key),
        wanted AS (
            SELECT r.rel, s.other, s.is_referencing, s.events,
                   -- Triggers BEFORE each row may change more than a statement assigns.
                   CASE WHEN s.events & 16 = 0 OR shardman.changes_rows_before_update(s.parent) THEN '{}'
                        ELSE ARRAY(SELECT a.attname::text FROM pg_attribute AS a
                                   WHERE a.attrelid = s.parent AND a.attnum = ANY (s.numbers) ORDER BY a.attnum) END AS columns,
                   k.condeferrable AND s.can_wait AS is_deferrable, k.condeferred AND s.can_wait AS is_deferred
            FROM side AS s JOIN pg_constraint AS k ON k.oid = foreign_key
                 CROSS JOIN LATERAL (
                     SELECT s.parent
                     UNION ALL
                     -- The local partitions, or their ranges.
                     SELECT c.oid FROM pg_inherits AS i LEFT JOIN pg_inherits AS j ON j.inhparent = i.inhrelid
                          JOIN pg_class AS c ON c.oid = coalesce(j.inhrelid, i.inhrelid)
                     WHERE i.inhparent = s.parent AND c.relkind = 'r') AS r(rel))
        SELECT w.*, t.tgname::text
        FROM wanted AS w
             LEFT JOIN pg_trigger AS t ON t.tgconstraint = foreign_key AND t.tgrelid = w.rel AND t.tgtype & 28 = w.events
        WHERE t.oid IS NULL
           OR (t.tgdeferrable, t.tginitdeferred, cardinality(t.tgattr::int2[])) <> (w.is_deferrable, w.is_deferred, cardinality(w.columns))
    $$;
COMMENT ON FUNCTION shardman.due_reference_triggers(oid) IS 'internal: triggers that a foreign key between nodes lacks on this node';
REVOKE ALL ON FUNCTION shardman.due_reference_triggers(oid) FROM PUBLIC;

CREATE TABLE shardman.disabled_key (
    rel         oid,
    foreign_key oid,
    PRIMARY KEY (rel, foreign_key)
);
COMMENT ON TABLE shardman.disabled_key IS 'foreign keys whose triggers DISABLE TRIGGER ALL has disabled on a table, by their OIDs on this node';
