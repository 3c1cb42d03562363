-- A second level of partitions, below those of a sharded table.
CREATE TABLE shardman.second_level (
    table_id bigint PRIMARY KEY,
    attnum   smallint NOT NULL,
    step     interval,
    ahead    integer,
    keep     interval,
    is_list  boolean NOT NULL DEFAULT false
);
COMMENT ON TABLE shardman.second_level IS 'sharded tables whose partitions are partitioned by ranges of a column';
COMMENT ON COLUMN shardman.second_level.attnum IS 'number of the column on this node';
COMMENT ON COLUMN shardman.second_level.step IS 'null if ranges do not come and go by themselves';

CREATE TABLE shardman.subpart (
    table_id    bigint,
    snum        bigint,
    lower       text,
    upper       text,
    is_detached boolean NOT NULL DEFAULT false,
    name        text,
    list        text[],
    is_default  boolean NOT NULL DEFAULT false,
    PRIMARY KEY (table_id, snum)
);
COMMENT ON TABLE shardman.subpart IS 'ranges below each partition of a sharded table, the same on every node';
COMMENT ON COLUMN shardman.subpart.lower IS 'null for MINVALUE';
COMMENT ON COLUMN shardman.subpart.upper IS 'null for MAXVALUE';

REVOKE ALL ON shardman.second_level, shardman.subpart FROM PUBLIC;
GRANT SELECT ON shardman.second_level, shardman.subpart TO PUBLIC;

CREATE VIEW shardman.subparts AS
    SELECT t.rel::pg_catalog.regclass AS rel, s.snum, a.attname AS partition_by,
           CASE WHEN NOT (l.is_list OR s.is_default) THEN coalesce(s.lower, 'minvalue') END AS lower_bound,
           CASE WHEN NOT (l.is_list OR s.is_default) THEN coalesce(s.upper, 'maxvalue') END AS upper_bound,
           s.is_detached, s.name, s.list, s.is_default
    FROM shardman.subpart AS s
         JOIN shardman.second_level AS l ON l.table_id = s.table_id
         JOIN shardman.sharded_table AS t ON t.table_id = s.table_id
         JOIN pg_catalog.pg_attribute AS a ON a.attrelid = t.rel AND a.attnum = l.attnum;
COMMENT ON VIEW shardman.subparts IS 'the ranges that each partition of a sharded table is divided into, see partition_by of CREATE TABLE';
COMMENT ON COLUMN shardman.subparts.rel IS 'sharded table';
COMMENT ON COLUMN shardman.subparts.snum IS 'number of the subpartition, for shardman.drop_subpart() and the like';
COMMENT ON COLUMN shardman.subparts.partition_by IS 'column of the ranges';
COMMENT ON COLUMN shardman.subparts.lower_bound IS 'the range begins with this value';
COMMENT ON COLUMN shardman.subparts.upper_bound IS 'the range ends before this value';
COMMENT ON COLUMN shardman.subparts.is_detached IS 'whether the rows are in tables of their own, see shardman.detach_subpart()';
COMMENT ON COLUMN shardman.subparts.name IS 'what CREATE TABLE ... PARTITION OF has called it';
COMMENT ON COLUMN shardman.subparts.list IS 'the values of a subpartition of a table that is partitioned by lists';
COMMENT ON COLUMN shardman.subparts.is_default IS 'whether it has the values that belong to no other subpartition';
GRANT SELECT ON shardman.subparts TO PUBLIC;

-- The value is read as the session reads it, and printed so that every session reads it alike.
CREATE FUNCTION shardman.print_bound(value anyelement) RETURNS text
    LANGUAGE sql STABLE STRICT PARALLEL SAFE
    SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
    AS $$ SELECT value::text $$;
COMMENT ON FUNCTION shardman.print_bound(anyelement) IS 'internal: a bound of a range as all nodes understand it';

CREATE FUNCTION shardman.create_subpart(relid regclass, snum integer, partition_bound text[]) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'create_subpart_wrapper';
COMMENT ON FUNCTION shardman.create_subpart(regclass, integer, text[]) IS 'divides a range off in every partition of a sharded table, on all nodes: from the first bound up to the second one, without it';

CREATE FUNCTION shardman.drop_subpart(relid regclass, snum integer) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'drop_subpart_wrapper';
COMMENT ON FUNCTION shardman.drop_subpart(regclass, integer) IS 'drops a range from every partition of a sharded table, on all nodes, with its rows';

CREATE FUNCTION shardman.detach_subpart(relid regclass, snum integer) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'detach_subpart_wrapper';
COMMENT ON FUNCTION shardman.detach_subpart(regclass, integer) IS 'takes a range out of every partition of a sharded table, on all nodes; its rows stay in tables of their own in schema shardman_data';

CREATE FUNCTION shardman.attach_subpart(relid regclass, snum integer, partition_bound text[] DEFAULT NULL) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'attach_subpart_wrapper';
COMMENT ON FUNCTION shardman.attach_subpart(regclass, integer, text[]) IS 'makes a range that was detached part of the sharded table again, by default with the bounds that it had';

CREATE FUNCTION shardman.retention(relid regclass, step interval, ahead integer DEFAULT 2, keep interval DEFAULT NULL) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'retention_wrapper';
COMMENT ON FUNCTION shardman.retention(regclass, interval, integer, interval) IS 'has ranges of a sharded table come and go by themselves: each as long as step, so many of them ahead of the present one, and those dropped that ended longer ago than keep; with a null step they do not';

CREATE VIEW shardman.retention AS
    SELECT t.rel::pg_catalog.regclass AS rel, l.step, l.ahead, l.keep
    FROM shardman.second_level AS l JOIN shardman.sharded_table AS t ON t.table_id = l.table_id
    WHERE l.step IS NOT NULL;
COMMENT ON VIEW shardman.retention IS 'sharded tables whose ranges come and go by themselves, as the function shardman.retention() has set it';
COMMENT ON COLUMN shardman.retention.rel IS 'sharded table';
COMMENT ON COLUMN shardman.retention.step IS 'length of each new range';
COMMENT ON COLUMN shardman.retention.ahead IS 'how many ranges there are after the present one';
COMMENT ON COLUMN shardman.retention.keep IS 'ranges that ended longer ago are dropped; null if none are';
GRANT SELECT ON shardman.retention TO PUBLIC;

-- PostgreSQL knows calendars and time zones.
CREATE FUNCTION shardman.subparts_due(relid regclass, at timestamptz DEFAULT pg_catalog.now())
    RETURNS TABLE (action text, snum integer, partition_bound text[])
    LANGUAGE plpgsql STABLE STRICT PARALLEL SAFE
    SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO'
    AS $$
    #variable_conflict use_column
    DECLARE
        rule record;
        begins timestamptz;
        ends timestamptz;
        number bigint;
        kept_from timestamptz;
        passed integer := 0;
        made integer := 0;
    BEGIN
        SELECT l.*, a.atttypid AS type INTO rule
        FROM shardman.second_level AS l
             JOIN shardman.sharded_table AS t ON t.table_id = l.table_id
             JOIN pg_attribute AS a ON a.attrelid = t.rel AND a.attnum = l.attnum
        WHERE t.rel = relid AND l.step IS NOT NULL;
        IF NOT FOUND THEN
            RETURN;
        END IF;
        -- In February '1 month -30 days' is less than nothing.
        kept_from := CASE WHEN at - rule.keep > at THEN at ELSE at - rule.keep END;
        RETURN QUERY
            SELECT 'drop', s.snum::integer, ARRAY[coalesce(s.lower, 'minvalue'), s.upper]
            FROM shardman.subpart AS s
            WHERE s.table_id = rule.table_id AND NOT s.is_detached AND s.upper::timestamptz <= kept_from
            ORDER BY s.upper::timestamptz;
        SELECT max(s.upper::timestamptz) FILTER (WHERE NOT s.is_detached), coalesce(max(s.snum) + 1, 0) INTO begins, number
        FROM shardman.subpart AS s WHERE s.table_id = rule.table_id;
        begins := coalesce(begins, date_trunc(CASE WHEN rule.step >= '1 month' THEN 'month'
                                                   WHEN rule.step >= '1 day' THEN 'day' ELSE 'hour' END, at));
        -- Steps without days and months are all of one length, and need not be taken one by one.
        IF isfinite(begins) AND begins < kept_from AND rule.step > '0' AND date_trunc('day', rule.step)::text = interval '0'::text THEN
            begins := date_bin(rule.step, kept_from, begins);
        END IF;
        WHILE begins <= at + rule.ahead * rule.step LOOP
            -- Without a time zone, the hour in which the clocks go back is there only once.
            ends := CASE rule.type WHEN 'timestamp'::regtype THEN (begins::timestamp + rule.step)::timestamptz ELSE begins + rule.step END;
            IF ends <= begins OR made >= 10000 OR passed >= 100000 THEN
                RAISE EXCEPTION 'invalid rule for the subpartitions of %', relid USING ERRCODE = 'invalid_parameter_value',
                    DETAIL = CASE WHEN ends <= begins THEN format('A step of %s does not advance from %s.', rule.step, begins)
                                  WHEN made >= 10000 THEN 'More than 10000 ranges are due.'
                                  ELSE 'The last range ended more than 100000 steps ago.' END,
                    HINT = 'Take a longer step, or create a range up to the present with shardman.create_subpart().';
            END IF;
            -- None that would be dropped at once.
            IF ends <= kept_from THEN
                passed := passed + 1;
            ELSE
                made := made + 1;
                RETURN QUERY SELECT 'create', number::integer, CASE rule.type
                    WHEN 'date'::regtype THEN ARRAY[begins::date::text, ends::date::text]
                    WHEN 'timestamp'::regtype THEN ARRAY[begins::timestamp::text, ends::timestamp::text]
                    ELSE ARRAY[begins::text, ends::text] END;
                number := number + 1;
            END IF;
            begins := ends;
        END LOOP;
    END $$;
COMMENT ON FUNCTION shardman.subparts_due(regclass, timestamptz) IS 'which ranges of a table shardman.retention() has dropped and created at a time';

CREATE FUNCTION shardman.describe_ranges(relid regclass) RETURNS text[]
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT ARRAY[format(CASE WHEN l.is_list THEN 'LIST (%I)' ELSE '%I' END, a.attname), '{' || (
                         SELECT coalesce(string_agg('{' || CASE WHEN s.is_default THEN 'default' ELSE b.bound END || '}', ',' ORDER BY s.snum), '')
                         FROM shardman.subpart AS s, LATERAL (
                             SELECT string_agg(coalesce('''' || replace(v, '''', '''''') || '''',
                                                        CASE WHEN l.is_list THEN 'null' WHEN n = 1 THEN 'minvalue' ELSE 'maxvalue' END), ',' ORDER BY n)
                             FROM unnest(coalesce(s.list, ARRAY[s.lower, s.upper])) WITH ORDINALITY AS e(v, n)) AS b(bound)
                         WHERE s.table_id = l.table_id AND NOT s.is_detached) || '}']
        FROM shardman.second_level AS l
             JOIN shardman.sharded_table AS t ON t.table_id = l.table_id
             JOIN pg_attribute AS a ON a.attrelid = t.rel AND a.attnum = l.attnum
        WHERE t.rel = relid
    $$;
COMMENT ON FUNCTION shardman.describe_ranges(regclass) IS 'internal: the values of partition_by and partition_bounds for the present ranges of a table';

CREATE FUNCTION shardman.partition_options(relid regclass) RETURNS text[]
    LANGUAGE sql STABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp
    AS $$
        SELECT ARRAY[format('partition_by = %L', r[1]), format('partition_bounds = %L', r[2])]
        FROM shardman.describe_ranges(relid) AS r WHERE r IS NOT NULL
    $$;
COMMENT ON FUNCTION shardman.partition_options(regclass) IS 'the options partition_by and partition_bounds of CREATE TABLE that make the ranges of a table again, numbered anew';

CREATE FUNCTION shardman.restored_ranges(leaves oid[]) RETURNS text[]
    LANGUAGE sql STABLE STRICT PARALLEL SAFE
    SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3
    AS $$
        SELECT ARRAY[(SELECT format(CASE p.partstrat WHEN 'l' THEN 'LIST (%I)' ELSE '%I' END, attname)
                      FROM pg_attribute WHERE attrelid = p.partrelid AND attnum = p.partattrs[0]),
                     '{' || coalesce(string_agg(format('{%s}', array_to_string(b.bound, ',')), ',' ORDER BY length(c.relname), c.relname) FILTER (WHERE c.oid IS NOT NULL), '') || '}']
        FROM pg_partitioned_table AS p
             LEFT JOIN pg_inherits AS i ON i.inhparent = p.partrelid
             LEFT JOIN pg_class AS c ON c.oid = i.inhrelid
             CROSS JOIN LATERAL regexp_match(pg_get_expr(c.relpartbound, c.oid),
                 '^(?:FOR VALUES FROM [(](.*)[)] TO [(](.*)[)]|FOR VALUES IN [(](.*)[)]|(DEFAULT))$') AS b(bound)
        WHERE p.partrelid = ANY (leaves) AND p.partstrat <> 'h'
        GROUP BY p.partrelid, p.partstrat, p.partattrs[0]
        LIMIT 1
    $$;
COMMENT ON FUNCTION shardman.restored_ranges(oid[]) IS 'internal: partition_by and partition_bounds of a table that shardman.repair() makes sharded again, from its partitions';
REVOKE ALL ON FUNCTION shardman.restored_ranges(oid[]) FROM PUBLIC;

CREATE FUNCTION shardman.place(tableoid oid, ctid tid) RETURNS tid
    LANGUAGE c STRICT STABLE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'place_wrapper';
COMMENT ON FUNCTION shardman.place(oid, tid) IS 'internal: a row''s ctid together with the range that it is in, for other nodes';

CREATE FUNCTION shardman.ctid_of_place(place tid) RETURNS tid
    LANGUAGE c STRICT STABLE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'ctid_of_place_wrapper';
COMMENT ON FUNCTION shardman.ctid_of_place(tid) IS 'internal: the ctid in what shardman.place() has returned';
