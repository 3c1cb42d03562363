-- polarx, in its own words.
\getenv n1 N1
\getenv n2 N2
SELECT polardbx_build_shard_map(4);
CREATE TABLE test (f1 int) WITH (dist_type = 'shard', dist_col = 'f1');
SELECT shardid, shardminvalue, shardmaxvalue FROM pg_shard_map ORDER BY shardid;
SELECT tablename, locator_type FROM pg_distributed_tables WHERE tablename = 'test';
CREATE TABLE unquoted (id int, v text) WITH (dist_type = hash, dist_col = id);
CREATE TABLE copied (id int PRIMARY KEY) WITH (dist_type = replication);
CREATE TABLE somewhere (id int) WITH (dist_type = roundrobin);
CREATE TABLE neither (id int) WITH (dist_type = hash, is_local = true);
-- Each new table is sharded if the setting says so.
SET polarx.default_table_dist_type = 'shard';
CREATE TABLE by_first (f1 int, f2 int);
CREATE TABLE by_key (f1 int, f2 int, PRIMARY KEY (f2, f1));
CREATE TABLE by_unique (f1 int, f2 int UNIQUE);
CREATE TABLE by_select AS SELECT 1 AS f1, 2 AS f2;
CREATE TABLE here (f1 int) WITH (is_local = true);
-- Temporary, partitioned and inheriting tables are what they are.
CREATE TEMP TABLE passing (f1 int);
CREATE TABLE parent (f1 int) PARTITION BY RANGE (f1);
CREATE TABLE child PARTITION OF parent FOR VALUES FROM (1) TO (2);
CREATE TABLE heir (f2 int) INHERITS (here);
RESET polarx.default_table_dist_type;
CREATE TABLE ordinary (f1 int);
SELECT tablename, distribution, distribution_columns, num_parts FROM pg_distributed_tables ORDER BY tablename COLLATE "C";
-- Partitioned and temporary tables take either type.
CREATE TABLE parted (f1 int, day date) PARTITION BY RANGE (day) WITH (dist_type = 'shard', dist_col = 'f1');
CREATE TABLE early PARTITION OF parted FOR VALUES FROM (MINVALUE) TO ('2026-01-01');
CREATE TABLE late PARTITION OF parted FOR VALUES FROM ('2026-01-01') TO (date '2026-01-01' + 31);
CREATE TABLE IF NOT EXISTS late PARTITION OF parted FOR VALUES FROM ('2027-01-01') TO (MAXVALUE);
CREATE TABLE rest PARTITION OF parted DEFAULT;
DROP TABLE rest;
INSERT INTO parted SELECT i, date '2025-12-21' + i FROM generate_series(1, 30) AS i;
ALTER TABLE parted DETACH PARTITION late;
SELECT count(*) FROM parted;
ALTER TABLE parted ATTACH PARTITION late FOR VALUES FROM ('2026-01-01') TO (MAXVALUE);
DROP TABLE early;
SELECT name, lower_bound, upper_bound, (SELECT count(*) FROM parted) FROM shardman.subparts;
DROP TABLE parted;
CREATE TEMP TABLE passing_shard (f1 int) WITH (dist_type = 'shard', dist_col = 'f1');
INSERT INTO passing_shard VALUES (1) RETURNING f1;
-- What is refused, or called otherwise.
CREATE TABLE heirs (f2 int) INHERITS (test);
SELECT polardbx_update_shard_meta('{1}', 'node2');
-- Limits of polarx that there are no more: REINDEX, and keys of any type.
CREATE INDEX test_f1 ON test (f1);
REINDEX TABLE test;
CREATE TABLE by_day (day date, at timestamptz) WITH (dist_type = 'shard', dist_col = 'day');
INSERT INTO by_day VALUES ('2024-02-29', now());
INSERT INTO test SELECT generate_series(1, 100);
-- A statement on one node.
EXECUTE polarx_direct('node2', 'SELECT shardman.my_id() AS id, ''two'' AS name, 1 AS id');
EXECUTE polarx_direct('2', 'CREATE TABLE only_there (a int)');
EXECUTE polarx_direct('2', 'INSERT INTO only_there VALUES (1), (2) RETURNING a');
EXECUTE polarx_direct('1', 'SELECT * FROM only_there');
EXECUTE polarx_direct('2', 'DROP TABLE only_there');
EXECUTE polarx_direct('nowhere', 'SELECT 1');
EXECUTE polarx_direct(2, 'SELECT 1');
SELECT * FROM shardman.node_query('node3', 'SELECT shardman.my_id()') AS q(id int);
-- Servers are entered as members.
CREATE SERVER cluster_server FOREIGN DATA WRAPPER polarx;
CREATE SERVER n1 TYPE 'C' FOREIGN DATA WRAPPER polarx OPTIONS (host '127.0.0.1', port :'n1', nodeis_local 'true');
CREATE SERVER n9 TYPE 'X' FOREIGN DATA WRAPPER polarx OPTIONS (host '127.0.0.1');
-- The number of shards is changed for new tables.
SELECT polardbx_build_shard_map(8);
CREATE TABLE more (f1 int) WITH (dist_type = 'shard', dist_col = 'f1');
SELECT relation, count(*) FROM pg_shard_map WHERE relation IN ('test'::regclass, 'more'::regclass) GROUP BY relation ORDER BY 2;
\connect - - - :n2
SELECT count(*), sum(f1) FROM test;
SELECT count(*) FROM by_day WHERE day = '2024-02-29';
SHOW shardman.num_parts;
\connect - - - :n1
SELECT shardman.broadcast_all_sql(format('ALTER DATABASE %I RESET shardman.num_parts', current_database()));
DROP TABLE test, unquoted, copied, by_first, by_key, by_unique, by_select, by_day, more;
DROP TABLE here, heir, parent, ordinary;
