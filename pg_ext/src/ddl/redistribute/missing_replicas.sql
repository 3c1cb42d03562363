-- How many replicas in sync the colocation group $1 and the tables of its unique keys lack, of those that the nodes $2 can hold.
WITH groups(group_id) AS (
    SELECT $1
    UNION
    SELECT v.group_id
    FROM shardman.sharded_table AS t
         JOIN shardman.unique_keys AS k ON k.rel::pg_catalog.oid OPERATOR(pg_catalog.=) t.rel
         JOIN shardman.sharded_table AS v
              ON v.rel OPERATOR(pg_catalog.=) pg_catalog.to_regclass(pg_catalog.format('shardman_unique.%I', k.kept_in))
    WHERE t.group_id OPERATOR(pg_catalog.=) $1),
present AS MATERIALIZED (
    SELECT t.group_id, r.pnum, pg_catalog.count(DISTINCT r.node_id) AS replicas
    FROM shardman.replicas AS r JOIN shardman.sharded_table AS t ON t.rel OPERATOR(pg_catalog.=) r.rel::pg_catalog.oid
    WHERE r.in_sync
    GROUP BY t.group_id, r.pnum)
SELECT pg_catalog.sum(greatest(0, least(l.replicas, pg_catalog.cardinality($2) OPERATOR(pg_catalog.-) 1)
                                  OPERATOR(pg_catalog.-) coalesce(h.replicas, 0)))::pg_catalog.int8
FROM groups
     JOIN shardman.replica_level AS l USING (group_id)
     JOIN shardman.placement AS p USING (group_id)
     LEFT JOIN present AS h USING (group_id, pnum)
WHERE p.node_id OPERATOR(pg_catalog.=) ANY ($2)
