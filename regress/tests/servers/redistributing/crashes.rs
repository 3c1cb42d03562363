//! A server dies at each step of each job that rebuilds a table.
//!
//! The job's workers on node 1 stop at a step for an advisory lock: in an event trigger, or in a check of
//! the table's rows.

use std::thread;

use anyhow::{Context, ensure};
use regress::{Session, TestCluster, eventually, jobs};

use super::kinds::{DISTRIBUTE, account};
use super::{BOUND, ROWS, nothing_is_left};

/// The number is that of its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Making = 1,
    Watching = 2,
    Copying = 3,
    CatchingUp = 4,
    Switching = 5,
    Validating = 6,
}

const STEPS: [Step; 6] = [
    Step::Making,
    Step::Watching,
    Step::Copying,
    Step::CatchingUp,
    Step::Switching,
    Step::Validating,
];

/// The owner of a table does not see in `pg_stat_activity` what kind of process does its job.
const STOPS: &str = "
    CREATE FUNCTION stop_at(step int) RETURNS boolean LANGUAGE sql SECURITY DEFINER SET lock_timeout = 0 AS $$
        SELECT pg_advisory_xact_lock_shared(step) FROM pg_stat_activity
        WHERE pid = pg_backend_pid() AND backend_type = 'shardman job worker' AND current_setting('port') = '{port}';
        SELECT true $$;
    CREATE FUNCTION stop() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
        PERFORM public.stop_at(CASE WHEN tg_tag = 'CREATE TABLE' THEN 1 WHEN tg_tag = 'CREATE TRIGGER' THEN 2 WHEN tg_tag = 'DROP TABLE' THEN 5
            WHEN tg_tag = 'ALTER TABLE' AND NOT EXISTS (SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock')
                 AND NOT EXISTS (SELECT FROM pg_namespace WHERE nspname LIKE 'shardman_new%') THEN 6 ELSE 0 END);
    END $$;
    CREATE EVENT TRIGGER stop ON ddl_command_start EXECUTE FUNCTION stop()";

/// Each with what tells that it is done: kind, partitions and indexes.
const CHANGES: [(&str, &str); 6] = [
    (DISTRIBUTE, "(p,3,1)"),
    ("ALTER TABLE account SET (num_parts = 6)", "(p,6,1)"),
    ("ALTER TABLE account SET (num_parts = 4)", "(p,4,1)"),
    ("CREATE UNIQUE INDEX CONCURRENTLY ON account (s)", "(p,4,2)"),
    ("SELECT shardman.undistribute_table('account')", "(r,0,2)"),
    ("SELECT shardman.replicate_table('account')", "(r,1,2)"),
];
const SHAPE: &str = "
    SELECT (relkind, (SELECT count(*) FROM pg_inherits WHERE inhparent = c.oid) + (SELECT count(*) FROM shardman.replicated_table WHERE rel = c.oid),
            (SELECT count(*) FROM pg_index WHERE indrelid = c.oid))
    FROM pg_class AS c WHERE relname = 'account'";

#[test]
fn a_job_survives_the_death_of_its_server_amid_the_switch() -> anyhow::Result<()> {
    die_at(Step::Switching, &[1], &CHANGES[..2])
}

#[test]
#[ignore = "takes ten minutes"]
fn jobs_survive_any_death_at_any_step() -> anyhow::Result<()> {
    thread::scope(|scope| {
        let runs = STEPS.map(|step| scope.spawn(move || die_at(step, &[1, 3], &CHANGES)));
        runs.into_iter().try_for_each(|run| run.join().expect("no panic"))
    })
}

fn die_at(step: Step, victims: &[u16], changes: &[(&str, &str)]) -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let admin = cluster.superuser(1)?;
    admin.run("ALTER SYSTEM SET shardman.internal_event_triggers = on")?;
    admin.run("SELECT pg_reload_conf()")?;
    admin.run(&STOPS.replace("{port}", &cluster.port(1).to_string()))?;
    for victim in victims {
        account(&cluster)?.run(
            "ALTER TABLE account ADD CHECK (id > 60 OR stop_at(CASE WHEN owner < 0 THEN 4 ELSE 3 END))",
        )?;
        for (change, shape) in changes {
            let case = || format!("node {victim} dies at {step:?} of {change}");
            die_in(&cluster, step, *victim, change, shape).with_context(case)?;
        }
        cluster.session(1)?.run("DROP VIEW rich; DROP TABLE account, kind")?;
    }
    Ok(())
}

fn die_in(
    cluster: &TestCluster,
    step: Step,
    victim: u16,
    change: &str,
    shape: &str,
) -> anyhow::Result<()> {
    let (session, asking) = (cluster.session(1)?, cluster.session(1)?);
    session.run("UPDATE account SET owner = 0 WHERE id <= 60")?;
    let (before, mut sum) =
        (session.value(SHAPE)?, session.integer("SELECT sum(sum) FROM account")?);
    let first = if step == Step::CatchingUp { Step::Copying } else { step };
    session.run(&format!(
        "SELECT pg_advisory_lock({}), pg_advisory_lock({})",
        first as i32, step as i32
    ))?;
    let sql = change.to_owned();
    // What its client hears depends on the victim.
    let asked = thread::spawn(move || drop(asking.run(&sql)));
    stops_at(&session, first)?;
    if first == Step::Copying {
        session.run("UPDATE account SET owner = -1, sum = sum + 1 WHERE id <= 60")?;
        sum += 60;
    }
    if first != step {
        session.run(&format!("SELECT pg_advisory_unlock({})", first as i32))?;
        stops_at(&session, step)?;
    }
    let job = session.integer("SELECT max(id) FROM shardman.cmd_log")?;
    cluster.on_node("kill", victim)?;
    drop(session);
    cluster.on_node("start", victim)?;
    let (status, message) = jobs::ended(cluster, job)?;
    asked.join().expect("no panic");

    // Only the node that has an ordinary table, or is to have it, can go on with it.
    let is_given_up = victim == 1 && message.contains("went down");
    ensure!(status == "success" || is_given_up, "{status}: {message}");
    let session = cluster.session(1)?;
    let found = eventually("the table is served", BOUND, || {
        session
            .value(
                "SELECT (count(*), count(DISTINCT s), sum(sum), (SELECT count(*) FROM rich),
                         (SELECT bool_and(convalidated) FROM pg_constraint WHERE contype = 'f')) FROM account",
            )
            .map(Some)
    })?;
    ensure!(found == format!("({ROWS},{ROWS},{sum},{ROWS},t)"), "{found}");
    nothing_is_left(cluster)?;
    if is_given_up {
        ensure!(session.value(SHAPE)? == before);
        session.run(change)?;
    }
    ensure!(session.value(SHAPE)? == shape);
    Ok(())
}

fn stops_at(session: &Session, step: Step) -> anyhow::Result<()> {
    let waiting = format!(
        "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = {} AND NOT granted",
        step as i32
    );
    eventually(&format!("the job stops at {step:?}"), BOUND, || {
        Ok((session.integer(&waiting)? > 0).then_some(()))
    })
}
