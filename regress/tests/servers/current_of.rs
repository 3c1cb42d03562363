//! UPDATE and DELETE with WHERE CURRENT OF.

use regress::TestCluster;

use crate::twins::{Twins, are_refused};

/// A loop that runs `body` for each row `r` of a cursor `c` over `query`.
fn for_each(query: &str, body: &str) -> String {
    format!("DO $$ DECLARE c CURSOR FOR {query}; BEGIN FOR r IN c LOOP {body}; END LOOP; END $$")
}

#[test]
fn the_row_of_a_cursor_is_changed_wherever_it_is() -> anyhow::Result<()> {
    const ALL: &str = "SELECT * FROM t ORDER BY id FOR UPDATE";
    const ADD: &str = "UPDATE t SET n = n + r.id WHERE CURRENT OF c";
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let twins = Twins::on(&cluster)?;
    for ranges in ["", ", partition_by = 'LIST (kind)', partition_bounds = '{{0},{1}}'"] {
        twins.create(
            "CREATE TABLE t (id int, kind int, n int)",
            &format!("distributed_by = 'id', num_parts = 4{ranges}"),
        )?;
        twins.compare(
            &[
                "INSERT INTO t SELECT i, i % 2, 0 FROM generate_series(1, 24) AS i",
                &for_each(ALL, ADD),
                &for_each("SELECT 1 AS id", ADD),
                &for_each(ALL, &format!("{ADD}; UPDATE t SET n = n * 2 WHERE id = r.id; {ADD}")),
                &for_each(ALL, &format!("BEGIN {ADD}; RAISE 'undo'; EXCEPTION WHEN raise_exception THEN END; {ADD}")),
                &for_each("SELECT * FROM t WHERE id = 5 FOR SHARE", ADD),
                &for_each("SELECT t.* FROM t JOIN t AS u ON u.id = t.id + 1 FOR UPDATE OF t", ADD),
                &for_each("SELECT * FROM t, t AS u FOR UPDATE", "DELETE FROM t WHERE CURRENT OF c"),
                &for_each(ALL, "UPDATE t SET id = id + 100, kind = 1 - kind WHERE CURRENT OF c"),
                &for_each(ALL, &format!("CONTINUE WHEN r.id % 3 > 0; DELETE FROM t WHERE CURRENT OF c; {ADD}")),
                &format!("DECLARE c CURSOR FOR {ALL}; DELETE FROM t WHERE CURRENT OF c"),
                &format!("DECLARE c CURSOR FOR {ALL}; MOVE 3 IN c; WITH d AS (DELETE FROM t WHERE CURRENT OF c RETURNING *) TABLE d"),
            ],
            "SELECT * FROM t ORDER BY id",
        )?;
        let after_move = for_each(ALL, &format!("UPDATE t SET id = -id WHERE CURRENT OF c; {ADD}"));
        for node in &twins.nodes {
            are_refused(
                node,
                &[(&after_move, "0A000"), ("DELETE FROM t WHERE CURRENT OF none_such", "34000")],
            )?;
        }
        twins.compare(&["DROP TABLE t"], "SELECT")?;
    }
    Ok(())
}
