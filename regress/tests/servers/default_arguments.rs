//! The default of a function's argument counts as if the call had it, and so does a call in a view that the function reads.

use regress::TestCluster;

use crate::twins::Twins;

#[test]
fn an_immutable_function_does_not_hide_its_defaults() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE t (k int, n int)", "distributed_by = 'k', num_parts = 4")?;
    twins.nodes[0].run(
        "SET shardman.broadcast_ddl = on;
         CREATE FUNCTION following() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN coalesce(max(n), 0) + 1 FROM t; END';
         CREATE FUNCTION numbered(x int DEFAULT following()) RETURNS int IMMUTABLE RETURN x;
         CREATE FUNCTION signed(x int, who name DEFAULT session_user) RETURNS text IMMUTABLE RETURN x::text || who;
         CREATE FUNCTION counted(x int, VARIADIC more int[] DEFAULT '{1, 2}') RETURNS int IMMUTABLE RETURN x + more[2];
         CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.n = old.n; RETURN new; END';
         CREATE VIEW upcoming AS SELECT following() AS n;
         CREATE FUNCTION viewed(int) RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RETURN n FROM public.upcoming; END';
         RESET shardman.broadcast_ddl",
    )?;
    twins.compare(
        &[
            "INSERT INTO t SELECT k, public.numbered() FROM generate_series(1, 9) AS k",
"INSERT INTO t SELECT k, public.viewed(k) FROM generate_series(11, 19) AS k",
            "SELECT public.signed(n), count(*) FROM t GROUP BY 1 ORDER BY 1",
            "SELECT public.signed(n) FROM t WHERE k = 1 ORDER BY 1",
            "UPDATE t SET n = public.counted(n)",
            "CREATE TRIGGER keep BEFORE UPDATE ON t FOR EACH ROW WHEN (public.signed(1) = '1app') EXECUTE FUNCTION public.keep()",
            "UPDATE t SET n = 0",
        ],
        "SELECT * FROM t ORDER BY k, n",
    )
}
