//! A partition that takes minutes.

use std::time::{Duration, Instant};

use anyhow::ensure;
use regress::{TestCluster, db_error};

use crate::moving::checks::check_rows;
use crate::moving::client::RETRYABLE;

const BOUND: Duration = Duration::from_secs(3600);
/// Bytes of a row, with its header.
const ROW: i64 = 1040;

#[test]
#[ignore = "moves 5 GB"]
fn a_partition_of_5_gb_moves_while_it_is_written_to() -> anyhow::Result<()> {
    let megabytes = std::env::var("SHARDMAN_TEST_MB").ok().and_then(|mb| mb.parse().ok());
    let rows = megabytes.unwrap_or(5 * 1024) * 1024 * 1024 / ROW;
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE large (id bigint PRIMARY KEY, v integer DEFAULT 0, w text) WITH (distributed_by = 'id', num_parts = 1)",
    )?;
    for first in (1..=rows).step_by(100_000) {
        let last = rows.min(first + 99_999);
        session.run(&format!(
            "INSERT INTO large (id, w) SELECT i, repeat(md5(i::text), 31) FROM generate_series({first}, {last}) AS i"
        ))?;
    }
    let sum = "SELECT count(*) || ' ' || sum(id) || ' ' || sum(hashtext(w)::bigint) FROM large";
    let before = session.value(sum)?;
    let began = Instant::now();
    let job = cluster.superuser(1)?.integer(
        "SELECT shardman.move_part(part_name, 3 - node_id) FROM shardman.parts WHERE rel = 'large'::regclass",
    )?;
    let status = format!("SELECT status FROM shardman.cmd_log WHERE id = {job}");
    let (mut written, mut longest) = (0, Duration::ZERO);
    while ["waiting", "in progress"].contains(&session.value(&status)?.as_str()) {
        ensure!(began.elapsed() < BOUND, "it takes too long");
        let id = written * 7919 % rows + 1;
        let update = format!("UPDATE large SET v = v + 1 WHERE id = {id}");
        let asked = Instant::now();
        while let Err(error) = session.run(&update) {
            let code = db_error(&error).map(|error| error.code().code().to_owned());
            ensure!(code.is_some_and(|code| RETRYABLE.contains(&code.as_str())), "{error:#}");
        }
        longest = longest.max(asked.elapsed());
        written += 1;
    }
    eprintln!(
        "{rows} rows in {:.1?}; {written} updates, the longest {longest:.1?}",
        began.elapsed()
    );
    ensure!(session.value(&status)? == "success", "{}", session.value(&status)?);
    ensure!(session.value(sum)? == before, "rows differ");
    ensure!(session.integer("SELECT sum(v) FROM large")? == written, "updates are lost");
    check_rows(&cluster, &[1, 2])
}
