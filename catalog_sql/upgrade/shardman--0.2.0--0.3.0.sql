-- From 0.2.0 to 0.3.0. What a new database gets is in ../schema; a test checks that both come to the same.
\echo Use "ALTER EXTENSION shardman UPDATE" to load this file. \quit

-- Constants in the definitions that these functions print are read back exactly.
ALTER FUNCTION shardman.schema_views(oid[]) SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3;
ALTER FUNCTION shardman.index_differences(oid, oid, name) SET datestyle = 'ISO' SET intervalstyle = 'postgres' SET extra_float_digits = 3;
