//! Sessions that have heard nothing of a move yet.

use anyhow::ensure;
use regress::{Moment, Session, TestCluster, db_error, eventually, jobs};

use crate::moving::MOVE_BOUND;

const QUERIES: [&str; 2] = [
    "EXECUTE one",
    // Of all partitions.
    "EXECUTE every",
];

/// A partition moves, and the third node is not told that it has. What it is asked
/// meanwhile, by plans from before, it answers rightly or with 40001.
pub fn a_node_that_has_not_heard_of_a_move_misses_no_rows(
    cluster: &TestCluster,
) -> anyhow::Result<()> {
    let first = cluster.session(1)?;
    let source = first
        .integer("SELECT node_id FROM shardman.parts WHERE rel = 'line'::regclass AND pnum = 0")?;
    let (destination, third) = (source % 3 + 1, (source + 1) % 3 + 1);
    let node = |id: i64| cluster.session(u16::try_from(id)?);
    let id = first.integer(
        "SELECT min(id) FROM generate_series(7000000, 7001000::bigint) AS id
         WHERE satisfies_hash_partition('line'::regclass, 4, 0, id)",
    )?;
    first.run(&format!(r#"INSERT INTO "Order's" VALUES ({id}, 0, 'late')"#))?;
    let prepare = |session: Session| -> anyhow::Result<Session> {
        session.run(&format!(
            r#"SET plan_cache_mode = force_generic_plan;
               PREPARE one AS SELECT value FROM "Order's" WHERE id = {id};
               PREPARE every AS SELECT count(*) FROM "Order's""#
        ))?;
        Ok(session)
    };
    let sessions = [prepare(node(third)?)?, prepare(node(source)?)?, prepare(node(destination)?)?];
    let expected = QUERIES.iter().map(|query| sessions[0].rows(query));
    let expected = expected.collect::<anyhow::Result<Vec<_>>>()?;
    let proxy = cluster.proxy(u16::try_from(third)?);
    let switch = proxy.stop_at(r#""move":"switch""#, Moment::Request);
    let job = cluster.superuser(u16::try_from(destination)?)?.integer(&format!(
        "SELECT shardman.move_part(part_name, {destination}) FROM shardman.parts WHERE rel = 'line'::regclass AND pnum = 0"
    ))?;
    switch.wait(MOVE_BOUND)?;
    // There are others before that.
    let stop = proxy.stop_at("COMMIT PREPARED", Moment::Request);
    switch.release();
    stop.wait(MOVE_BOUND)?;
    let mut refused = 0;
    for session in &sessions {
        for (query, expected) in QUERIES.iter().zip(&expected) {
            match session.rows(query) {
                Ok(rows) => ensure!(rows == *expected, "{query}: {rows:?}"),
                Err(error) => {
                    let code = db_error(&error).map(|error| error.code().code());
                    ensure!(code == Some("40001"), "{query}: {error:#}");
                    refused += 1;
                }
            }
        }
    }
    eprintln!("{refused} of {} were to be tried again", sessions.len() * QUERIES.len());
    stop.release();
    jobs::succeeded(cluster, job)?;
    for session in &sessions {
        for (query, expected) in QUERIES.iter().zip(&expected) {
            let rows = eventually("the node has heard of it", MOVE_BOUND, || {
                Ok(session.rows(query).ok())
            })?;
            ensure!(rows == *expected, "{query}: {rows:?}");
        }
    }
    Ok(())
}
