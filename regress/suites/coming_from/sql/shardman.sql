-- Shardman: nodes under the name of replication groups.
\getenv n2 N2
SELECT id, srvid IS NULL AS is_own FROM shardman.repgroups ORDER BY id;
\connect - - - :n2
SELECT id, srvid IS NULL AS is_own FROM shardman.repgroups ORDER BY id;
CREATE TABLE grouped (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 6);
SELECT rgid, count(*) FROM shardman.parts WHERE rel = 'grouped'::regclass GROUP BY rgid ORDER BY rgid;
SELECT p.rgid = v.rgid AS is_there FROM shardman.get_partition_for_value('grouped', 42) AS v
    JOIN shardman.parts AS p ON p.rel = 'grouped'::regclass AND p.part_name::text IN (v.remote_relname, v.local_relname);
-- Tables are colocated with any table of their group, and the number of partitions can change.
CREATE TABLE chained (id int PRIMARY KEY) WITH (distributed_by = 'id', colocate_with = 'grouped');
CREATE TABLE further (id int PRIMARY KEY) WITH (distributed_by = 'id', colocate_with = 'chained');
SELECT relname, nparts, colocated_with FROM shardman.sharded_tables ORDER BY relname;
SELECT shardman.redistribute_table('further', distributed_by => 'id', num_parts => 4);
SELECT relname, nparts, colocated_with FROM shardman.sharded_tables ORDER BY relname;
DROP TABLE chained;
-- Temporary tables take part in transactions over nodes, and tables of one node in joins.
CREATE TABLE here (id int PRIMARY KEY);
BEGIN;
CREATE TEMP TABLE passing (id int);
INSERT INTO passing SELECT generate_series(1, 10);
INSERT INTO further SELECT id FROM passing;
INSERT INTO here SELECT id FROM further WHERE id > 5;
COMMIT;
SELECT count(*) FROM further JOIN here USING (id) JOIN passing USING (id);
-- Statements that reach every node.
CREATE ROLE grouped_owner IN ROLE global;
ALTER TABLE further RENAME TO renamed;
CREATE INDEX renamed_index ON renamed (id);
ALTER INDEX renamed_index RENAME TO other_index;
ALTER TABLE renamed OWNER TO grouped_owner;
BEGIN;
SET CONSTRAINTS ALL DEFERRED;
DELETE FROM renamed;
COMMIT;
SELECT * FROM shardman.broadcast_query('SELECT tableowner, indexname FROM pg_tables JOIN pg_indexes USING (schemaname, tablename) WHERE tablename = ''renamed''', true)
    AS t(rgid int, owner name, index name) ORDER BY rgid, index;
-- Only the table itself is changed, not one of its partitions.
SELECT part_name FROM shardman.parts WHERE rel = 'renamed'::regclass AND node_id = 2 ORDER BY pnum LIMIT 1 \gset
\set VERBOSITY sqlstate
ALTER TABLE shardman_data.:part_name ADD COLUMN a int;
\set VERBOSITY default
DROP TABLE renamed, here;
DROP ROLE grouped_owner;
-- What PostgreSQL cannot parse.
CREATE SEQUENCE counted WITH (global);
CREATE SEQUENCE counted;
ALTER SEQUENCE counted SET (global, block_size = 100);
DROP SEQUENCE counted;
CREATE USER grouped_user GLOBAL;
-- Its lists, with the columns that its manual shows.
CREATE TABLE colocated (id int) WITH (distributed_by = 'id', colocate_with = 'grouped');
CREATE TABLE global (id bigserial PRIMARY KEY) WITH (global);
SELECT s.rel = c.oid AS is_oid, s.nparts, s.colocated_with, s.relname, s.nspname
    FROM shardman.sharded_tables AS s JOIN pg_class AS c ON c.oid = s.rel ORDER BY s.relname;
SELECT relid, main_rgid, relname, nspname FROM shardman.global_tables;
SELECT seqns, seqname, seqmin, seqmax, seqblk FROM shardman.sequence;
-- A replicated table can do without the primary key that it asks for.
CREATE TABLE keyless (code text) WITH (global);
INSERT INTO keyless VALUES ('a'), ('a');
-- And it can be partitioned.
CREATE TABLE rate (year int PRIMARY KEY) PARTITION BY RANGE (year) WITH (global);
CREATE TABLE rate_past PARTITION OF rate FOR VALUES FROM (MINVALUE) TO (2027);
INSERT INTO rate VALUES (2026);
SELECT * FROM shardman.broadcast_query('TABLE rate_past', true) AS t(rgid int, year int) ORDER BY rgid;
DROP TABLE colocated, global, keyless, rate;
DROP TABLE grouped;
