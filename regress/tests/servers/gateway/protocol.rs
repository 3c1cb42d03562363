//! Whatever clients send, they get the replies that a session of their own would give.

use anyhow::ensure;
use regress::random::Prng;
use regress::{eventually, key_on_node};

use super::scene;
use super::wire::Request::{self, *};
use super::wire::Wire;
use crate::waiting::until;

const NAMES: [&str; 3] = ["", "a", "b"];

/// `?` stands for a key.
const STATEMENTS: [&str; 20] = [
    "SELECT v FROM t WHERE k = ?",
    "SELECT v FROM t WHERE k = ?",
    "SELECT v, current_setting('work_mem'), '2020-01-01 00:00+00'::timestamptz FROM t WHERE k = ?",
    "SELECT 1 / (v % 3) FROM t WHERE k = ?",
    "SELECT k FROM t WHERE k < ? % 5 ORDER BY k",
    "SELECT current_setting('work_mem') WHERE ? > 0",
    "BEGIN",
    "BEGIN",
    "START TRANSACTION READ ONLY",
    "COMMIT",
    "ROLLBACK",
    "ROLLBACK",
    "SET work_mem = '5MB'",
    "SET TimeZone = 'Asia/Tokyo'",
    "RESET ALL",
    "DEALLOCATE a",
    "DEALLOCATE ALL",
    "COPY (SELECT 1) TO STDOUT",
    "SELECT FROM nowhere",
    "",
];

/// Messages that end with one Sync or Query. A statement's name may stand for anything by then, or for nothing.
fn batch(random: &mut Prng) -> Vec<Request> {
    let mut requests = Vec::new();
    for _ in 0..=random.below(3) {
        let (name, sql) = (NAMES[random.below(3)], STATEMENTS[random.below(STATEMENTS.len())]);
        let key = (1 + random.below(40)).to_string();
        let parse = Parse(name, sql.replace('?', "$1"));
        let run = |has_key: bool| {
            [Bind(name, has_key.then(|| key.clone()).into_iter().collect()), DescribePortal]
        };
        match random.below(12) {
            0..=3 if requests.is_empty() => return vec![Query(sql.replace('?', &key))],
            0..=5 => requests
                .extend([parse].into_iter().chain(run(sql.contains('?'))).chain([Execute(0)])),
            6 => requests.extend([Close(name), parse, DescribeStatement(name)]),
            7..=9 => requests.extend(
                run(random.below(3) > 0).into_iter().chain([Execute(random.below(3) as u8)]),
            ),
            10 => requests.push(Close(name)),
            _ => requests.push(Flush),
        }
    }
    requests.push(Sync);
    requests
}

/// The replies, without the codes of errors for which there may be two reasons: the transaction has failed already, or a
/// Parse has both a name that is in use and an unknown table.
fn replies(
    wire: &mut Wire,
    batches: &[Vec<Request>],
    has_failed: bool,
) -> anyhow::Result<Vec<String>> {
    wire.send(&batches.concat())?;
    let mut all = Vec::<String>::new();
    for _ in batches {
        let has_failed = all.last().map_or(has_failed, |ready| ready == "ZE");
        let is_vague =
            |it: &str| it.starts_with('E') && (has_failed || ["E42P05", "E42P01"].contains(&it));
        all.extend(
            wire.until("Z")?.into_iter().map(|it| if is_vague(&it) { "E".into() } else { it }),
        );
    }
    Ok(all)
}

#[test]
fn random_messages_of_clients_that_share_sessions_get_the_replies_of_a_node() -> anyhow::Result<()>
{
    let (cluster, gateway) = scene(2, 3)?;
    let rounds = std::env::var("GATEWAY_ROUNDS").map_or(Ok(3000), |it| it.parse())?;
    let pair =
        |_| anyhow::Ok((Wire::open(cluster.port(1))?, Wire::open(gateway.port())?, Vec::new()));
    let (mut clients, mut random) =
        ((0..3).map(pair).collect::<Result<Vec<_>, _>>()?, Prng::new(38));
    for round in 0..rounds {
        let (direct, through, history) = &mut clients[random.below(3)];
        let pipeline: Vec<_> = (0..1 + random.below(4) / 2).map(|_| batch(&mut random)).collect();
        let has_failed = history.last().is_some_and(|it: &String| it.ends_with("\"ZE\"]"));
        let wanted = replies(direct, &pipeline, has_failed)?;
        let found = replies(through, &pipeline, has_failed);
        history.push(format!("{pipeline:?} => {wanted:?}"));
        let recent = history[history.len().saturating_sub(6)..].join("\n");
        ensure!(found.as_ref().ok() == Some(&wanted), "round {round}: {found:?} after\n{recent}");
    }
    Ok(())
}

#[test]
fn copy_cancel_and_schema_changes_work_as_on_a_node() -> anyhow::Result<()> {
    let (cluster, gateway) = scene(2, 1)?;
    let (mut one, mut other) = (Wire::open(gateway.port())?, Wire::open(gateway.port())?);
    let admin = cluster.superuser(1)?;

    // The server ignores the first Sync, as libpq expects.
    let copy = [Parse("", "COPY t FROM STDIN".into()), Bind("", vec![]), Execute(0), Sync];
    for (rows, wanted) in [("101\t1\n102\t2\n", "CCOPY 2 ZI"), ("x\t1\n", "E22P02 ZI")] {
        one.send(&copy)?;
        one.until("G")?;
        ensure!(one.ask(&[CopyData(rows), CopyDone, Sync])? == wanted);
        ensure!(other.query("SELECT count(*) FROM t WHERE k > 100")? == "T D2 CSELECT 1 ZI");
    }

    // Some drivers send the rows at once.
    let eager = [Query("SELECT; COPY t FROM STDIN".into()), CopyData("103\t3\n"), CopyDone];
    ensure!(one.ask(&eager)?.ends_with("CCOPY 1 ZI"));

    // A result that exceeds all buffers, asked for by a message that does too.
    let long = "x".repeat(3 << 20);
    ensure!(one.query(&format!("SELECT '{long}' FROM generate_series(1, 3)"))?.len() > 9 << 20);

    one.send(&[Query("SELECT pg_sleep(80)".into())])?;
    until(&admin, "count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'")?;
    // The only session of the first node is in use, so this one waits in the gateway.
    ensure!(other.query("BEGIN")? == "CBEGIN ZT");
    other.send(&[Query("SELECT 1".into())])?;
    eventually("the waiting statement is canceled", std::time::Duration::from_secs(60), || {
        other.cancel()?;
        Ok(other.has_reply()?.then_some(()))
    })?;
    ensure!(other.until("Z")? == ["E57014", "ZE"]);
    one.cancel()?;
    ensure!(one.until("Z")? == ["T", "E57014", "ZI"]);
    ensure!(other.query("SELECT 1")? == "E25P02 ZE" && other.query("COMMIT")? == "CROLLBACK ZI");

    // No session has the statement of `one` any more, or has it as it was.
    let keys = [key_on_node(&cluster, "t", 1)?, key_on_node(&cluster, "t", 2)?];
    let prepare = [Parse("a", "SELECT * FROM t WHERE k = $1".into()), Sync];
    let run = |key: i64| [Bind("a", vec![key.to_string()]), Execute(0), Sync];
    one.ask(&prepare)?;
    ensure!(one.ask(&run(keys[0]))?.contains("SELECT 1"));
    cluster.session(1)?.run("ALTER TABLE t ADD w text")?;
    other.ask(&prepare)?;
    for key in keys {
        ensure!(other.ask(&run(key))?.contains("SELECT 1"));
        ensure!(one.ask(&run(key))? == "E0A000 ZI");
    }
    Ok(())
}
