-- Unique keys without the distribution columns. Each has a sharded table of its own, which holds the
-- columns of the key (k1, k2, ...) and the distribution columns (d1, ...) of every row. Nobody but the extension writes it.

CREATE SCHEMA shardman_unique;
COMMENT ON SCHEMA shardman_unique IS 'one sharded table for each unique key without the distribution columns; written by shardman only';

CREATE FUNCTION shardman.keep_unique() RETURNS trigger
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'keep_unique_wrapper';
COMMENT ON FUNCTION shardman.keep_unique() IS 'internal: notes what changed rows mean for a unique key without the distribution columns';
REVOKE ALL ON FUNCTION shardman.keep_unique() FROM PUBLIC;

-- The trigger on the table has the name of the key's index, and names the table that holds its values.
CREATE VIEW shardman.unique_keys AS
    SELECT t.tgrelid::regclass AS rel, t.tgname AS name, i.indisprimary AS is_primary,
           ARRAY(SELECT pg_get_indexdef(i.indexrelid, place, true) FROM generate_series(1, i.indnkeyatts) AS place) AS columns,
           split_part(encode(t.tgargs, 'escape'), E'\\000', 1)::name AS kept_in, i.indexrelid::regclass AS index
    FROM pg_trigger AS t
         LEFT JOIN (pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid) ON i.indrelid = t.tgrelid AND c.relname = t.tgname
    WHERE t.tgfoid = 'shardman.keep_unique'::regproc AND t.tgtype & 1 = 1 AND t.tgparentid = 0;
COMMENT ON VIEW shardman.unique_keys IS 'unique keys of sharded tables that do not contain the distribution columns; kept_in is the table in shardman_unique that holds their values';
COMMENT ON COLUMN shardman.unique_keys.rel IS 'sharded table';
COMMENT ON COLUMN shardman.unique_keys.name IS 'of the constraint or index';
COMMENT ON COLUMN shardman.unique_keys.is_primary IS 'whether it is the primary key';
COMMENT ON COLUMN shardman.unique_keys.columns IS 'its columns and expressions, in order';
COMMENT ON COLUMN shardman.unique_keys.kept_in IS 'table in schema shardman_unique that holds the values';
COMMENT ON COLUMN shardman.unique_keys.index IS 'index that keeps it within each partition';
GRANT SELECT ON shardman.unique_keys TO PUBLIC;

CREATE FUNCTION shardman.equality_operator(type oid) RETURNS oid
    LANGUAGE c STRICT STABLE PARALLEL SAFE AS 'MODULE_PATHNAME', 'equality_operator_wrapper';
COMMENT ON FUNCTION shardman.equality_operator(oid) IS 'internal: the equality operator of a type''s default operator class; 0 if there is none';
REVOKE ALL ON FUNCTION shardman.equality_operator(oid) FROM PUBLIC;

CREATE VIEW shardman.spanning_index AS
    SELECT i.indrelid AS rel, i.indexrelid AS index,
           CASE WHEN EXISTS (SELECT FROM unnest(i.indclass::oid[]) WITH ORDINALITY AS u(class, place)
                                  JOIN pg_opclass AS c ON c.oid = u.class
                                  JOIN pg_attribute AS a ON a.attrelid = i.indexrelid AND a.attnum = u.place
                             WHERE NOT EXISTS (SELECT FROM pg_amop AS o
                                               WHERE o.amopfamily = c.opcfamily AND o.amopstrategy = 3
                                                 -- An index stores a name as a cstring.
                                                 AND o.amopopr = shardman.equality_operator(CASE c.opckeytype WHEN 0 THEN a.atttypid ELSE c.opcintype END)))
                THEN 'It compares values by another equality than that of their type.' END AS obstacle
    FROM pg_index AS i
         JOIN shardman.sharded_table AS t ON t.rel = i.indrelid AND t.num_parts > 1
         JOIN pg_partitioned_table AS p ON p.partrelid = i.indrelid
    WHERE i.indisunique
      AND EXISTS (SELECT FROM unnest(p.partattrs::int2[], p.partcollation::oid[]) AS d(number, collated)
                  WHERE NOT EXISTS (SELECT FROM unnest(i.indkey::int2[], i.indcollation::oid[]) AS k(number, collated)
                                    WHERE k.number = d.number AND k.number > 0
                                      AND (k.collated = d.collated OR (SELECT collisdeterministic FROM pg_collation WHERE oid = k.collated))));
COMMENT ON VIEW shardman.spanning_index IS 'internal: unique indexes whose equal values may be in several partitions, and why some cannot be kept';

-- UPDATE OF looks at what a statement assigns, and a trigger BEFORE each row may change more.
CREATE FUNCTION shardman.changes_rows_before_update(rel regclass) RETURNS boolean
    LANGUAGE sql STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS $$ SELECT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = rel AND NOT tgisinternal AND tgtype & 19 = 19) $$;
COMMENT ON FUNCTION shardman.changes_rows_before_update(regclass) IS 'internal: whether a table has triggers BEFORE UPDATE for each row';
REVOKE ALL ON FUNCTION shardman.changes_rows_before_update(regclass) FROM PUBLIC;

CREATE FUNCTION shardman.unique_key_trigger(index regclass, kept_in text) RETURNS text
    LANGUAGE sql STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT format('CREATE TRIGGER %I AFTER INSERT OR DELETE OR UPDATE %s ON %s FOR EACH ROW EXECUTE FUNCTION shardman.keep_unique(%L)',
                      c.relname, 'OF ' || w.columns, i.indrelid::regclass, kept_in)
        FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid JOIN shardman.sharded_table AS s ON s.rel = i.indrelid,
             LATERAL (
                 SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY a.attnum)
                 FROM pg_attribute AS a
                 WHERE a.attrelid = i.indrelid
                   AND (a.attnum = ANY (i.indkey::int2[]) OR a.attname = ANY (s.distribution_columns)
                        OR concat(i.indexprs, i.indpred) LIKE '%:varattno ' || a.attnum || ' %')
                   -- An expression may take the whole row.
                   AND concat(i.indexprs, i.indpred) NOT LIKE '%:varattno 0 %'
                   AND NOT shardman.changes_rows_before_update(i.indrelid)) AS w(columns)
        WHERE i.indexrelid = index
    $$;
COMMENT ON FUNCTION shardman.unique_key_trigger(regclass, text) IS 'internal: what keeps a unique key without the distribution columns';
REVOKE ALL ON FUNCTION shardman.unique_key_trigger(regclass, text) FROM PUBLIC;

CREATE FUNCTION shardman.arbitrate(internal) RETURNS internal
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'arbitrate_wrapper';
COMMENT ON FUNCTION shardman.arbitrate(internal) IS 'internal: what ON CONFLICT makes of a row, as far as other partitions are concerned';
GRANT EXECUTE ON FUNCTION shardman.arbitrate(internal) TO PUBLIC;

-- Plans call it with more arguments, of other types.
CREATE FUNCTION shardman.find_by_unique_key(internal) RETURNS internal
    LANGUAGE c STABLE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'find_by_unique_key_wrapper';
COMMENT ON FUNCTION shardman.find_by_unique_key(internal) IS 'internal: the distribution column of the row with some values of a unique key';
GRANT EXECUTE ON FUNCTION shardman.find_by_unique_key(internal) TO PUBLIC;
