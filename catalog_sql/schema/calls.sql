-- Written by every node as part of a change of the schema.
CREATE TABLE shardman.distributed_function (
    function_schema name,
    function_name   name,
    argument_types  text[],
    key_position    integer NOT NULL,
    table_schema    name NOT NULL,
    table_name      name NOT NULL,
    PRIMARY KEY (function_schema, function_name, argument_types)
);
COMMENT ON TABLE shardman.distributed_function IS 'what shardman.distribute_function() has declared, by names; the same on every node';
GRANT SELECT ON shardman.distributed_function TO PUBLIC;

CREATE FUNCTION shardman.argument_types(types oidvector) RETURNS text[]
    LANGUAGE sql STRICT STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$
    SELECT ARRAY(SELECT n.nspname || '.' || t.typname
                 FROM unnest(types) WITH ORDINALITY AS a(type, position)
                      JOIN pg_type AS t ON t.oid = a.type JOIN pg_namespace AS n ON n.oid = t.typnamespace
                 ORDER BY a.position)
$$;
COMMENT ON FUNCTION shardman.argument_types(oidvector) IS 'internal: names of types that are the same on every node and under all settings';
GRANT EXECUTE ON FUNCTION shardman.argument_types(oidvector) TO PUBLIC;

CREATE FUNCTION shardman.input_names(function oid) RETURNS text[]
    LANGUAGE sql STRICT STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$
    SELECT ARRAY(SELECT a.name
                 FROM pg_proc AS p,
                      unnest(coalesce(p.proallargtypes, p.proargtypes), p.proargnames, p.proargmodes)
                          WITH ORDINALITY AS a(type, name, mode, position)
                 WHERE p.oid = function AND coalesce(a.mode, 'i') IN ('i', 'b', 'v')
                 ORDER BY a.position)
$$;
COMMENT ON FUNCTION shardman.input_names(oid) IS 'internal: the names of a function''s input arguments';
GRANT EXECUTE ON FUNCTION shardman.input_names(oid) TO PUBLIC;

CREATE VIEW shardman.distributed_functions AS
    SELECT p.oid::regprocedure AS function, d.key_position,
           nullif((shardman.input_names(p.oid))[d.key_position], '') AS key_name, t.rel::regclass AS colocated_with
    FROM shardman.distributed_function AS d
         JOIN pg_catalog.pg_namespace AS n ON n.nspname = d.function_schema
         JOIN pg_catalog.pg_proc AS p ON (p.pronamespace, p.proname) = (n.oid, d.function_name)
         JOIN pg_catalog.pg_namespace AS m ON m.nspname = d.table_schema
         JOIN pg_catalog.pg_class AS c ON (c.relnamespace, c.relname) = (m.oid, d.table_name)
         JOIN shardman.sharded_table AS t ON t.rel = c.oid
    WHERE shardman.argument_types(p.proargtypes) = d.argument_types AND p.prokind IN ('f', 'p');
COMMENT ON VIEW shardman.distributed_functions IS 'functions and procedures whose calls run on the node of their key';
COMMENT ON COLUMN shardman.distributed_functions.function IS 'function or procedure';
COMMENT ON COLUMN shardman.distributed_functions.key_position IS 'position of the key among its input arguments, from 1';
COMMENT ON COLUMN shardman.distributed_functions.key_name IS 'name of that argument; null if it has none';
COMMENT ON COLUMN shardman.distributed_functions.colocated_with IS 'sharded table that says which node a key belongs to';
GRANT SELECT ON shardman.distributed_functions TO PUBLIC;

CREATE FUNCTION shardman.distribute_function(function regprocedure, key text, colocate_with regclass) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'distribute_function_wrapper';
COMMENT ON FUNCTION shardman.distribute_function(regprocedure, text, regclass) IS 'has calls of a function or procedure that are all of their transaction run on the node where a table keeps the value of the argument key, which is a name or a position like $1';
GRANT EXECUTE ON FUNCTION shardman.distribute_function(regprocedure, text, regclass) TO PUBLIC;

CREATE FUNCTION shardman.undistribute_function(function regprocedure) RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'undistribute_function_wrapper';
COMMENT ON FUNCTION shardman.undistribute_function(regprocedure) IS 'has all calls of a distributed function run in the client''s session again';
GRANT EXECUTE ON FUNCTION shardman.undistribute_function(regprocedure) TO PUBLIC;

CREATE FUNCTION shardman.note_distributed_functions() RETURNS void
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'note_distributed_functions_wrapper';
COMMENT ON FUNCTION shardman.note_distributed_functions() IS 'internal: has the sessions of this node read shardman.distributed_function again';
REVOKE ALL ON FUNCTION shardman.note_distributed_functions() FROM PUBLIC;
