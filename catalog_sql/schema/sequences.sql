-- Managed sequences: each node counts through blocks that the metadata log
-- hands out. A column's default stays nextval('…'): PostgreSQL's functions lead
-- to ours by their planner support function.

CREATE FUNCTION shardman.nextval(sequence regclass) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'nextval_wrapper';
COMMENT ON FUNCTION shardman.nextval(regclass) IS 'the next value of a sequence, unique in the cluster if the sequence is managed; calls of nextval() become calls of this';

CREATE FUNCTION shardman.setval(sequence regclass, value bigint) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'setval_wrapper';
COMMENT ON FUNCTION shardman.setval(regclass, bigint) IS 'has every node go on after a value; calls of setval() become calls of this';

CREATE FUNCTION shardman.setval(sequence regclass, value bigint, is_called boolean) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'setval_is_called_wrapper';
COMMENT ON FUNCTION shardman.setval(regclass, bigint, boolean) IS 'has every node go on after a value, or, if is_called is false, with it';

CREATE FUNCTION shardman.unused_value(sequence regclass) RETURNS bigint
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'unused_value_wrapper';
COMMENT ON FUNCTION shardman.unused_value(regclass) IS 'a value of a managed sequence after all that any node has been given; it is not given again';

CREATE FUNCTION shardman.next_value(seq regclass) RETURNS bigint
    LANGUAGE sql VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS 'SELECT nextval(seq)';
COMMENT ON FUNCTION shardman.next_value(regclass) IS 'nextval() under the name that Postgres Pro Shardman once gave it';

CREATE FUNCTION shardman.sequence_support(internal) RETURNS internal
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'sequence_support_wrapper';
COMMENT ON FUNCTION shardman.sequence_support(internal) IS 'internal: the planner support function of nextval() and setval()';

CREATE FUNCTION shardman.restore_sequence_functions() RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'restore_sequence_functions_wrapper';
COMMENT ON FUNCTION shardman.restore_sequence_functions() IS 'internal: takes shardman out of nextval() and setval(), as DROP EXTENSION does';

CREATE FUNCTION shardman.forget_sequence_block(sequence_id bigint) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'forget_sequence_block_wrapper';
COMMENT ON FUNCTION shardman.forget_sequence_block(bigint) IS 'internal: another node has set a sequence';

REVOKE ALL ON FUNCTION shardman.restore_sequence_functions() FROM PUBLIC;

-- Without a row in pg_depend, which would make built-in functions depend on the
-- extension; they are put back when it is dropped.
UPDATE pg_catalog.pg_proc SET prosupport = 'shardman.sequence_support(internal)'::pg_catalog.regprocedure
    WHERE oid = ANY (ARRAY['pg_catalog.nextval(regclass)', 'pg_catalog.setval(regclass,bigint)',
                           'pg_catalog.setval(regclass,bigint,boolean)']::pg_catalog.regprocedure[]);

CREATE VIEW shardman.sequence AS
    SELECT n.nspname AS seqns, c.relname AS seqname, s.seqmin, s.seqmax, m.block_size AS seqblk,
           m.rel::regclass AS rel, s.seqincrement, s.seqcycle
    FROM shardman.managed_sequence AS m
         JOIN pg_catalog.pg_class AS c ON c.oid = m.rel
         JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace
         JOIN pg_catalog.pg_sequence AS s ON s.seqrelid = m.rel;
COMMENT ON VIEW shardman.sequence IS 'managed sequences: seqblk values are handed to a node at a time';
GRANT SELECT ON shardman.sequence TO PUBLIC;

CREATE FUNCTION shardman.distribute_table(rel regclass, distributed_by text, num_parts integer DEFAULT NULL, colocate_with text DEFAULT NULL)
    RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'distribute_table_wrapper';
COMMENT ON FUNCTION shardman.distribute_table(regclass, text, integer, text) IS 'makes a table of this node, with its rows, a sharded one';

CREATE FUNCTION shardman.distribute_tables(rels regclass[], num_parts integer DEFAULT NULL) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'distribute_tables_wrapper';
COMMENT ON FUNCTION shardman.distribute_tables(regclass[], integer) IS 'makes tables of this node sharded ones together, with the foreign keys among them, each by the first column of its primary key; they cannot be written to meanwhile';

CREATE FUNCTION shardman.split_partition(part_name text, dest integer DEFAULT NULL) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'split_partition_wrapper';
COMMENT ON FUNCTION shardman.split_partition(text, integer) IS 'divides a partition in two, also in the tables that are colocated, while they are used; the second half goes to dest, or stays';

CREATE FUNCTION shardman.merge_partition(part_name text) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'merge_partition_wrapper';
COMMENT ON FUNCTION shardman.merge_partition(text) IS 'brings the other half of a partition to it and makes the two one, also in the tables that are colocated, while they are used';

CREATE FUNCTION shardman.pace_copy(bytes integer) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'pace_copy_wrapper';
COMMENT ON FUNCTION shardman.pace_copy(integer) IS 'internal: counts a row that a job copies, and keeps the job to shardman.move_rate';

CREATE FUNCTION shardman.redistribute_table(relation regclass, distributed_by text DEFAULT NULL, num_parts integer DEFAULT NULL, colocate_with text DEFAULT NULL)
    RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'redistribute_table_wrapper';
COMMENT ON FUNCTION shardman.redistribute_table(regclass, text, integer, text) IS 'gives a sharded table, with its rows, other distribution columns, another number of partitions or other tables to be colocated with; outside of a transaction block others go on writing to it';

CREATE FUNCTION shardman.undistribute_table(relation regclass) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'undistribute_table_wrapper';
COMMENT ON FUNCTION shardman.undistribute_table(regclass) IS 'makes a sharded table, with its rows, an ordinary one of this node';
