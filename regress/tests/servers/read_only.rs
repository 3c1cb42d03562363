//! A read-only transaction changes neither rows nor definitions, on any node.

use regress::{TestCluster, db_error};

const CHANGES: &[&str] = &[
    "SELECT shardman.broadcast_sql('DELETE FROM public.own')",
    "SELECT * FROM shardman.node_query('2', 'DELETE FROM public.own RETURNING id') AS r (id int)",
    "CREATE INDEX CONCURRENTLY ON t (id)",
    "DROP INDEX CONCURRENTLY by_v",
    "TRUNCATE t",
    "TRUNCATE r",
    "SELECT nextval('t_id_seq')",
    "SELECT setval('t_id_seq', 7)",
    "ALTER SEQUENCE t_id_seq RESTART",
    "ALTER TABLE t SET (fillfactor = 50)",
    "ALTER TABLE t SET (num_parts = 3)",
    "SELECT shardman.set_replevel('t', 1)",
    "SELECT shardman.undistribute_table('t')",
    "SELECT shardman.unreplicate_table('r')",
    "SELECT shardman.distribute_table('plain', 'id')",
    "SELECT shardman.distribute_schema('tenant')",
];

#[test]
fn a_read_only_transaction_changes_nothing() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.superuser(1)?;
    session.run(
        "CREATE TABLE t (id serial PRIMARY KEY, v int) WITH (distributed_by = 'id', num_parts = 2);
         CREATE INDEX by_v ON t (v);
         CREATE TABLE r (id int PRIMARY KEY) WITH (replicated);
         CREATE TABLE plain (id int PRIMARY KEY); INSERT INTO plain VALUES (1);
         CREATE SCHEMA tenant",
    )?;
    session
        .run("SELECT shardman.broadcast_all_sql('CREATE TABLE public.own AS SELECT 1 AS id')")?;
    session.run("SET default_transaction_read_only = on")?;
    let is_refused =
        |error: &anyhow::Error| db_error(error).is_some_and(|it| it.code().code() == "25006");
    let outcomes = CHANGES.iter().map(|statement| (statement, session.run(statement)));
    let others: Vec<_> =
        outcomes.filter(|(_, outcome)| !outcome.as_ref().is_err_and(is_refused)).collect();
    assert!(others.is_empty(), "{others:#?}");

    let count = "SELECT count(*) FROM shardman.broadcast_query('TABLE public.own') AS r (id int)";
    assert_eq!(session.integer(count)?, 2);
    session.run("SELECT shardman.broadcast_sql('SELECT 1')")?;
    let moved = "SELECT shardman.move_part(part_name, 2) FROM shardman.parts WHERE node_id = 1";
    let job = session.integer(moved)?;
    assert_eq!(session.value(&format!("SELECT shardman.wait_cmd({job})"))?, "success");
    // The mode ends with the savepoint in which it was set.
    session.run(&format!(
        "BEGIN READ WRITE; SAVEPOINT s; SET TRANSACTION READ ONLY; {count}; RELEASE s; {}; COMMIT",
        CHANGES[0]
    ))?;
    assert_eq!(session.integer(count)?, 1);
    Ok(())
}
