-- The words of polarx. Its options of CREATE TABLE are read in Rust.
CREATE FUNCTION pg_catalog.polardbx_build_shard_map(shardcount integer) RETURNS boolean
    LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE SET search_path = pg_catalog, pg_temp
    AS $$
        BEGIN
            PERFORM shardman.broadcast_all_sql(
                format('ALTER DATABASE %I SET shardman.num_parts = %s', current_database(), shardcount));
            PERFORM set_config('shardman.num_parts', shardcount::text, false);
            RETURN true;
        END
    $$;
COMMENT ON FUNCTION pg_catalog.polardbx_build_shard_map(integer) IS 'has new sharded tables have so many partitions, in this session and in those that begin from now on; for the owner of the database';

-- PostgreSQL puts a row into the partition whose number is the rest of its hash. With a power of two these are the
-- hash's lower bits, which in reverse order divide the 32-bit numbers into ranges.
CREATE VIEW shardman.pg_shard_map AS
    SELECT pg_catalog.row_number() OVER (PARTITION BY p.rel ORDER BY CASE WHEN m.bits IS NULL THEN p.pnum ELSE m.place END) AS shardid,
           p.node_id AS nodeoid,
           CASE WHEN m.bits IS NOT NULL THEN m.place * 4194304::bigint - 2147483648 END AS shardminvalue,
           CASE WHEN m.bits IS NOT NULL
                THEN least(m.place * 4194304::bigint - 2147483648 + (4294967296 >> m.bits), 2147483647) END AS shardmaxvalue,
           p.rel AS relation
    FROM shardman.part_bounds AS p
         CROSS JOIN LATERAL (
             SELECT pg_catalog.reverse(p.remainder::bit(10)::text)::bit(10)::integer,
                    CASE WHEN p.modulus & (p.modulus - 1) = 0 THEN pg_catalog.log(2, p.modulus)::integer END) AS m(place, bits);
COMMENT ON VIEW shardman.pg_shard_map IS 'which node holds which range of hashes, for each sharded table; without ranges if the number of its partitions is no power of two';
COMMENT ON COLUMN shardman.pg_shard_map.shardid IS 'number of the range, from 1';
COMMENT ON COLUMN shardman.pg_shard_map.nodeoid IS 'node that holds it';
COMMENT ON COLUMN shardman.pg_shard_map.shardminvalue IS 'where the range begins; hashes are read with their bits in reverse order';
COMMENT ON COLUMN shardman.pg_shard_map.shardmaxvalue IS 'where it ends';
COMMENT ON COLUMN shardman.pg_shard_map.relation IS 'the sharded table';
GRANT SELECT ON shardman.pg_shard_map TO PUBLIC;
ALTER VIEW shardman.pg_shard_map SET SCHEMA pg_catalog;
