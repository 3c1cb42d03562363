//! `shardman.verify()` and `shardmanctl verify` name each difference, and no other.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regress::{Moment, ODD_COLUMN, ODD_TABLE, Session, TestCluster, eventually};

use crate::operations::lost_disk::have_replicas;
use crate::twins::are_refused;
use crate::waiting::pause_worker;

/// Its partitions' names are cut, and everything about it needs quotes.
const PERSON: &str = r#""Kunden's ""größte"" 顧客の注文の明細と履歴の記録""#;

/// Tables of each kind, which belong to a role that is no superuser. Their values print differently
/// under each node's defaults.
fn cluster() -> anyhow::Result<(TestCluster, Vec<Session>)> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let owner = cluster.session(1)?;
    for statement in [
        "CREATE FUNCTION folded(text) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$
             BEGIN IF current_user <> 'app' THEN RAISE 'run by %', current_user; END IF; RETURN lower($1); END $$",
        "CREATE TABLE land (code char(4) PRIMARY KEY, at timestamptz DEFAULT now(), n int) WITH (replicated)",
        "CREATE TABLE remark (topic text, size float8) WITH (replicated)",
        "CREATE TABLE city (id int PRIMARY KEY, at timestamptz DEFAULT now(), n int DEFAULT 0)
             WITH (distributed_by = 'id', num_parts = 3, replicas = 1)",
        &format!(
            "CREATE TABLE {PERSON} (id int PRIMARY KEY, \"E-Mail\" text, city bigint CONSTRAINT lives REFERENCES city,
                                    land varchar(4) REFERENCES land) WITH (distributed_by = 'id', num_parts = 6)"
        ),
        &format!("CREATE UNIQUE INDEX mail ON {PERSON} (folded(\"E-Mail\")) WHERE id > 1"),
        "INSERT INTO land (code, n) VALUES ('NL', 0), ('FR', 0), ('IT', 0)",
        "INSERT INTO remark VALUES ('twice', 0.1), ('twice', 0.1), (NULL, 1e-300)",
        "INSERT INTO city (id) SELECT generate_series(1, 30)",
        &format!("INSERT INTO {PERSON} SELECT i, 'Mail' || nullif(i, 2), nullif(i, 3), 'NL' FROM generate_series(1, 30) AS i"),
        "ALTER TABLE city ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
        "CREATE POLICY visible ON city USING (id > 0)",
    ] {
        owner.run(statement)?;
    }
    let nodes = (1..=3).map(|node| cluster.superuser(node)).collect::<anyhow::Result<Vec<_>>>()?;
    nodes[0].run("SELECT shardman.add_log('ledger')")?;
    owner.run(&format!(
        "CREATE TABLE {ODD_TABLE} ({ODD_COLUMN} text PRIMARY KEY, n int) WITH (replicated, log = 'ledger')"
    ))?;
    have_replicas(&nodes.iter().collect::<Vec<_>>())?;
    Ok((cluster, nodes))
}

/// What is found, a line each.
fn verify(session: &Session, relation: &str) -> anyhow::Result<Vec<String>> {
    let rows = session.rows(&format!(
        "SELECT concat_ws(' | ', \"check\", node_id, difference) FROM shardman.verify({relation}, effort => 1)"
    ))?;
    Ok(rows.into_iter().flatten().flatten().collect())
}

/// Changes the rows of one node alone, as a fault would: no trigger and no key sees it.
fn damage(node: &Session, table: &str, statement: &str) -> anyhow::Result<()> {
    node.run(&format!(
        "BEGIN;
         CREATE TEMP TABLE triggers ON COMMIT DROP AS SELECT oid, tgenabled FROM pg_trigger WHERE tgrelid = $${table}$$::regclass;
         UPDATE pg_trigger SET tgenabled = 'D' WHERE oid IN (SELECT oid FROM triggers);
         UPDATE pg_class SET relkind = relkind WHERE oid = $${table}$$::regclass;
         SET LOCAL shardman.restoring = on;
         {statement};
         UPDATE pg_trigger AS t SET tgenabled = s.tgenabled FROM triggers AS s WHERE s.oid = t.oid;
         UPDATE pg_class SET relkind = relkind WHERE oid = $${table}$$::regclass;
         COMMIT"
    ))
}

/// The node and the name of the partition with a key.
fn place(session: &Session, table: &str, key: i32) -> anyhow::Result<(usize, String)> {
    let place = format!("shardman.get_partition_for_value($${table}$$, {key})");
    let node = session.integer(&format!("SELECT rgid FROM {place}"))?;
    let name = session.value(&format!("SELECT quote_ident(local_relname) FROM {place}"))?;
    Ok((usize::try_from(node)?, name))
}

#[test]
fn each_kind_of_difference_is_named_and_its_repair_ends_it() -> anyhow::Result<()> {
    let (cluster, nodes) = cluster()?;
    let (one, person) = (&nodes[0], format!("$${PERSON}$$"));
    assert_eq!(verify(one, "NULL")?, [""; 0]);
    assert_eq!(cluster.ctl(&["verify", &cluster.superuser_connstr(2)])?, serde_json::json!([]));
    let repair = |relation: &str| {
        let sql = format!(
            "SELECT DISTINCT substring(repair, 'SELECT .*\\)') FROM shardman.verify({relation})"
        );
        one.run(&one.value(&sql)?)
    };

    damage(
        &nodes[1],
        "land",
        "UPDATE land SET n = 1 WHERE code = 'FR'; DELETE FROM land WHERE code = 'IT'",
    )?;
    damage(&nodes[2], "remark", "INSERT INTO remark VALUES ('twice', 0.1)")?;
    assert_eq!(
        verify(one, "NULL")?,
        [
            r#"copies | 2 | Row ("FR  ") has other values in the copy on node 2 than in the copy on node 1."#,
            r#"copies | 2 | Row ("IT  ") is in the copy on node 1, but not in the copy on node 2."#,
            "copies | 3 | The count of row (twice,0.1) is 2 in the copy on node 1, and 3 in the copy on node 3.",
        ]
    );
    let run =
        cluster.ctl_output(&["verify", "--table", "remark", &cluster.superuser_connstr(1)])?;
    let found: serde_json::Value = serde_json::from_slice(&run.stdout)?;
    assert_eq!((run.status.code(), &found[0]["node_id"]), (Some(1), &3.into()), "{found}");
    repair("'land'")?;
    repair("'remark'")?;

    let (source, partition) = place(one, "city", 7)?;
    let node = one.integer(&format!(
        "SELECT node_id FROM shardman.replicas WHERE part_name = '{partition}'"
    ))?;
    let replica = format!("shardman_replica.{partition}");
    damage(&nodes[node as usize - 1], &replica, &format!("DELETE FROM {replica} WHERE id = 7"))?;
    let missing = format!(
        "Row (7) is in partition {partition} on node {source}, but not in its replica on node {node}."
    );
    assert_eq!(verify(one, "NULL")?, [format!("replicas | {node} | {missing}")]);
    let advice = one.value("SELECT repair FROM shardman.verify('city')")?;
    assert!(advice.contains("first save the right rows from shardman_replica."), "{advice}");
    repair("'city'")?;
    have_replicas(&nodes.iter().collect::<Vec<_>>())?;
    assert_eq!(verify(&nodes[2], "NULL")?, [""; 0]);

    let (node, partition) = place(one, PERSON, 5)?;
    let (owner, partition) = (&nodes[node - 1], format!("shardman_data.{partition}"));
    let update = |values: &str| {
        let update =
            format!("SET ROLE app; UPDATE {partition} SET {values} WHERE id = 5; RESET ROLE");
        damage(owner, &partition, &update)
    };
    update("\"E-Mail\" = 'Other', city = 99, land = 'XX'")?;
    let land = one.value("SELECT conname FROM pg_constraint WHERE confrelid = 'land'::regclass AND connamespace = 'public'::regnamespace")?;
    assert_eq!(
        verify(one, &person)?,
        [
            format!(
                "unique keys | Row (mail5) is in the hidden table of key \"mail\", but not in table \"public\".{PERSON}."
            ),
            format!(
                "unique keys | Row (other) is in table \"public\".{PERSON}, but not in the hidden table of key \"mail\"."
            ),
            format!(
                "foreign keys | Key (XX) of foreign key \"{land}\" is not present in table public.land."
            ),
            "foreign keys | Key (99) of foreign key \"lives\" is not present in table public.city."
                .to_owned(),
        ]
    );
    update("\"E-Mail\" = 'Mail5', city = 5, land = 'NL'")?;
    assert_eq!(verify(one, &person)?, [""; 0]);

    owner.run(&format!(
        "UPDATE pg_index SET indisvalid = false WHERE indrelid = {person}::regclass AND indisprimary;
         UPDATE pg_trigger SET tgenabled = 'D' FROM pg_constraint AS k
         WHERE k.oid = tgconstraint AND conname = 'lives' AND tgrelid = $${partition}$$::regclass"
    ))?;
    let found = verify(one, &person)?;
    assert_eq!(found.len(), 2, "{found:#?}");
    assert!(found[0].ends_with("_pkey\" is not enforced: its index is not valid."), "{found:#?}");
    let unchecked = format!("enforced keys | {node} | Key \"lives\" is not enforced: partition ");
    assert!(found[1].starts_with(&unchecked), "{found:#?}");
    Ok(())
}

#[test]
fn misplaced_rows_are_named_up_to_a_limit_and_for_superusers_only() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let (owner, admin) = (cluster.session(1)?, cluster.superuser(1)?);
    owner.run(
        "CREATE TABLE t (id int) WITH (distributed_by = 'id', num_parts = 2); CREATE TABLE own ()",
    )?;
    owner.run("INSERT INTO t SELECT generate_series(1, 150)")?;
    // The two partitions change places.
    admin.run(
        "UPDATE pg_class AS c SET relpartbound = o.relpartbound FROM pg_class AS o
         WHERE c.oid <> o.oid AND ARRAY[c.oid, o.oid] <@ ARRAY(SELECT inhrelid FROM pg_inherits WHERE inhparent = 't'::regclass)",
    )?;
    admin.run("SET constraint_exclusion = on")?;
    let found = verify(&admin, "'t'")?;
    let first = "partition bounds | 1 | Row (1) is outside of the bounds of partition shardman_data.shard_1_t_0.";
    let last = "partition bounds | There are more than these 100 differences.";
    assert_eq!((found.len(), &*found[0], &*found[100]), (101, first, last));
    owner.run("ALTER TABLE t SET (num_parts = 3)")?;
    assert_eq!(verify(&admin, "'t'")?, [""; 0]);
    assert_eq!(owner.integer("SELECT count(*) FROM t WHERE id IN (1, 75, 150)")?, 3);

    admin.run("GRANT EXECUTE ON FUNCTION shardman.verify, shardman.verify_on_node TO app")?;
    let calls = ["SELECT shardman.verify('t')", "SELECT shardman.verify_on_node('{}')"];
    are_refused(&owner, &calls.map(|call| (call, "42501")))?;
    are_refused(
        &admin,
        &[
            ("SELECT shardman.verify('own')", "42809"),
            ("SELECT shardman.verify('t', effort => 0)", "22023"),
            ("SELECT shardman.verify('t', effort => NULL)", "22023"),
            ("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT shardman.verify('t')", "0A000"),
        ],
    )
}

#[test]
fn rows_that_are_being_written_are_no_differences() -> anyhow::Result<()> {
    let (cluster, nodes) = cluster()?;
    let is_over = AtomicBool::new(false);
    let write = |node: u16| {
        let (session, id) = (cluster.session(node)?, 100 + node);
        let mut rounds = 0;
        while !is_over.load(Ordering::Relaxed) {
            for statement in [
                format!(
                    "BEGIN; INSERT INTO city (id) VALUES ({id}); INSERT INTO {PERSON} VALUES ({id} * 7, 'new{id}', {id}); COMMIT"
                ),
                format!("UPDATE city SET n = n + 1 WHERE id = {node}"),
                format!("INSERT INTO remark VALUES ('new', {id})"),
                format!("INSERT INTO {ODD_TABLE} VALUES ('{id}', 0)"),
                format!(
                    "BEGIN; DELETE FROM {PERSON} WHERE id = {id} * 7; DELETE FROM city WHERE id = {id}; COMMIT"
                ),
                format!("DELETE FROM remark WHERE size = {id}"),
                format!("DELETE FROM {ODD_TABLE} WHERE {ODD_COLUMN} = '{id}'"),
            ] {
                session.run(&statement)?;
            }
            rounds += 1;
        }
        anyhow::Ok(rounds)
    };
    std::thread::scope(|scope| {
        let writers = [2, 3].map(|node| scope.spawn(move || write(node)));
        let found =
            nodes.iter().map(|node| verify(node, "NULL")).collect::<anyhow::Result<Vec<_>>>();
        is_over.store(true, Ordering::Relaxed);
        for writer in writers {
            assert!(writer.join().expect("no writer panics")? > 0);
        }
        assert_eq!(found?.concat(), [""; 0]);
        Ok(())
    })
}

#[test]
fn a_commit_that_takes_long_does_not_end_the_verification() -> anyhow::Result<()> {
    const BOUND: Duration = Duration::from_secs(20);
    let cluster = TestCluster::with_proxies(2)?;
    let (writer, admin) = (cluster.session(1)?, cluster.superuser(2)?);
    writer.run(
        "CREATE TABLE node (id int PRIMARY KEY, parent int REFERENCES node) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE other (id int) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    std::thread::scope(|scope| {
        // Node 1 cannot close its gate while this commit is inside.
        let commit = cluster.proxy(2).stop_at("COMMIT PREPARED", Moment::Request);
        let writing =
            scope.spawn(move || writer.run("INSERT INTO other SELECT generate_series(1, 20)"));
        commit.wait(BOUND)?;
        let refusal = cluster.proxy(1).stop_at("turnstile", Moment::Reply);
        let verifying = scope.spawn(move || verify(&admin, "'node'"));
        refusal.wait(BOUND)?;
        commit.release();
        writing.join().expect("no panic")?;
        refusal.release();
        assert_eq!(verifying.join().expect("no panic")?, Vec::<String>::new());
        Ok(())
    })
}

#[test]
fn rows_that_a_node_has_yet_to_apply_from_a_log_are_no_differences() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (owner, admin, two) = (cluster.session(1)?, cluster.superuser(1)?, cluster.superuser(2)?);
    admin.run("SELECT shardman.add_log('events')")?;
    owner.run("CREATE TABLE t (id int PRIMARY KEY) WITH (replicated, log = 'events')")?;
    let paused = pause_worker(&two, "log worker")?;
    owner.run("INSERT INTO t VALUES (1)")?;
    std::thread::scope(|scope| {
        let verifying = scope.spawn(move || verify(&admin, "'t'"));
        let waiting = "SELECT count(*) FROM pg_stat_activity
                       WHERE query LIKE '%verify_on_node%' AND wait_event_type = 'Extension'";
        eventually("verification waits or ends", Duration::from_secs(20), || {
            Ok((verifying.is_finished() || two.integer(waiting)? > 0).then_some(()))
        })?;
        paused.resume();
        assert_eq!(verifying.join().expect("no panic")?, Vec::<String>::new());
        Ok(())
    })
}

#[test]
fn a_log_puts_no_duplicate_into_a_damaged_copy() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.superuser(2)?);
    two.run("SELECT shardman.add_log('events')")?;
    one.run("CREATE TABLE t (id int PRIMARY KEY, u int UNIQUE) WITH (replicated, log = 'events')")?;
    damage(&two, "t", "INSERT INTO t VALUES (9, 1)")?;
    // The parts of an upsert overlap, so their keys are checked late.
    one.run("INSERT INTO t VALUES (1, 1) ON CONFLICT (id) DO UPDATE SET u = 2")?;
    let reason = eventually("the log stops", Duration::from_secs(30), || {
        Ok(two.rows("SELECT last_error FROM shardman.logs")?.into_iter().flatten().flatten().next())
    })?;
    assert!(reason.contains("t_u_key"), "{reason}");
    Ok(())
}

#[test]
fn a_disabled_trigger_of_a_referenced_table_is_named() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let admin = cluster.superuser(1)?;
    cluster.session(1)?.run(
        "CREATE TABLE p (id int PRIMARY KEY) WITH (replicated);
         CREATE TABLE t (id int REFERENCES p) WITH (distributed_by = 'id', num_parts = 2)",
    )?;
    assert_eq!(verify(&admin, "'t'")?, [""; 0]);
    admin.run(
        "UPDATE pg_trigger SET tgenabled = 'D' WHERE tgrelid = 'p'::regclass AND tgconstraint <> 0",
    )?;
    assert_eq!(
        verify(&admin, "'t'")?,
        [
            "enforced keys | 1 | Key \"t_id_fkey\" is not enforced: a trigger of table p that checks it is disabled."
        ]
    );
    Ok(())
}
