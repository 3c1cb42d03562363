-- pg_shardman, in its own words.
\getenv n1 N1
\getenv n3 N3
SELECT id, connstring LIKE '%port%' AS has_address, worker_status FROM shardman.nodes ORDER BY id;
SELECT count(*) FROM shardman.nodes WHERE lord;
SELECT shardman.my_id();
CREATE TABLE horns (id int PRIMARY KEY, branchness int);
INSERT INTO horns SELECT i, i % 7 FROM generate_series(1, 100) AS i;
SELECT shardman.create_hash_partitions(node_id => 1, relation => 'horns', expr => 'id', partitions_count => 6, rebalance => false);
SELECT * FROM shardman.tables;
SELECT relation, count(DISTINCT part_name), array_agg(DISTINCT owner) FROM shardman.partitions GROUP BY relation;
-- Commands that move partitions return their ids at once.
SELECT shardman.rebalance('horns') AS cmd \gset
SELECT shardman.wait_cmd(:cmd);
SELECT relation, count(DISTINCT part_name), array_agg(DISTINCT owner) FROM shardman.partitions GROUP BY relation;
SELECT cmd_type, status, array_agg(opt ORDER BY o.id) AS opts
    FROM shardman.cmd_log AS l JOIN shardman.cmd_opts AS o ON o.cmd_id = l.id WHERE l.id = :cmd GROUP BY l.id, cmd_type, status;
SELECT shardman.wait_cmd(shardman.move_part(part_name => part_name, dest => owner % 3 + 1, src => owner))
    FROM shardman.partitions ORDER BY part_name LIMIT 1;
-- A replica of one partition.
SELECT shardman.create_replica(part_name => 'horns_9', dest => 2);
SELECT part_name AS part, owner % 3 + 1 AS dest FROM shardman.partitions ORDER BY part_name LIMIT 1 \gset
SELECT shardman.wait_cmd(shardman.create_replica(part_name => :'part', dest => :dest));
SELECT owner = :dest AS is_replica, prv IS NULL AS is_first, nxt IS NULL AS is_last FROM shardman.partitions WHERE part_name = :'part' ORDER BY 1;
SELECT shardman.drop_replica(:'part', :dest);
SELECT count(*) FROM shardman.partitions WHERE part_name = :'part';
-- Its limits that there are no more: ALTER TABLE, DROP TABLE, transactions over nodes, any node takes commands.
\connect - - - :n3
SELECT shardman.alter_table('horns', 'ADD COLUMN colour text DEFAULT ''brown''');
BEGIN;
UPDATE horns SET branchness = 0;
ROLLBACK;
SELECT count(*), sum(branchness), min(colour) FROM horns;
-- On all nodes, and on single ones.
SELECT shardman.forall('CREATE TABLE here (node int)');
SELECT shardman.broadcast('1:INSERT INTO here VALUES (1); 2:INSERT INTO here VALUES (2); {3:INSERT INTO here VALUES (3); SELECT node + 1 FROM here;} 0:SELECT 7');
SELECT * FROM shardman.broadcast_query('SELECT node FROM here', true) AS t(id int, node int) ORDER BY id;
SELECT shardman.broadcast('2:SELECT 1 / 0; 1:SELECT 5', ignore_errors => true);
SELECT shardman.broadcast('9:SELECT 1');
-- A table that another node holds, by an expression.
SELECT shardman.broadcast('2:CREATE TABLE hoofs (name text, number int); 2:INSERT INTO hoofs VALUES (''Left'', 1), (''right'', 2)');
\set VERBOSITY terse
SELECT shardman.create_hash_partitions(2, 'hoofs', 'lower(name) || number', 4, rebalance => true, wait => false) AS cmd \gset
SELECT shardman.wait_cmd(:cmd);
SELECT * FROM shardman.tables WHERE relation = 'hoofs';
SELECT * FROM hoofs ORDER BY number;
SELECT shardman.create_hash_partitions(2, 'hoofs', 'name', 4);
SELECT shardman.create_hash_partitions(2, 'nowhere', 'name', 4);
\set VERBOSITY default
DROP TABLE hoofs;
-- A node leaves when it is empty.
SELECT shardman.rm_node(node_id => 2);
-- What its later versions call otherwise.
SELECT shardman.mv_partition('horns_1', 2);
SELECT shardman.create_index('create index', 'i', 'horns', 'using btree (id)');
SELECT * FROM shardman.replication_lag;
-- Nodes recover by themselves; what is not well is said. What moves have left can be dropped, not the slots of others.
SELECT slot_name FROM pg_create_physical_replication_slot('standby');
SELECT part_name AS part FROM shardman.partitions WHERE relation = 'horns' ORDER BY part_name LIMIT 1 \gset
INSERT INTO shardman.move (group_id, pnum, job_id, source, destination)
    SELECT group_id, 0, 0, 1, 3 FROM shardman.sharded_table WHERE rel = 'horns'::regclass
    RETURNING format('shardman_move_%s_0', group_id) AS move \gset
SELECT slot_name = :'move' AS is_made FROM pg_create_logical_replication_slot(:'move', 'pgoutput');
CREATE PUBLICATION :move;
SET search_path = shardman_moving;
CREATE TABLE :part (id int, branchness int);
RESET search_path;
SELECT shardman.alter_table('horns', 'ADD COLUMN weight int');
\set VERBOSITY sqlstate
SET client_min_messages = warning;
SELECT shardman.wipe_state();
RESET client_min_messages;
\set VERBOSITY default
SELECT count(*) FROM pg_class WHERE relnamespace = 'shardman_moving'::regnamespace;
SELECT * FROM shardman.leftovers();
SELECT shardman.alter_table('horns', 'ADD COLUMN weight int');
SELECT slot_name FROM pg_replication_slots WHERE slot_name !~ '^shardman_replica';
SELECT pg_drop_replication_slot('standby');
SELECT shardman.recover();
SELECT shardman.rm_table('here');
SELECT shardman.forall('DROP TABLE here');
SELECT shardman.rm_table('horns');
\connect - - - :n1
SELECT * FROM shardman.tables;
-- Each partition gets its replicas by itself.
CREATE TABLE tails (id int, length int);
SELECT shardman.create_hash_partitions('tails', 'id', 4, redundancy => 1);
SELECT replicas FROM shardman.replica_level JOIN shardman.sharded_table USING (group_id) WHERE rel = 'tails'::regclass;
SELECT shardman.set_replevel(relation => 'tails', replevel => 0);
DROP TABLE tails;
