-- From 0.2.0 to 0.3.0. What a new database gets is in ../schema; a test checks that both come to the same.
\echo Use "ALTER EXTENSION shardman UPDATE" to load this file. \quit
