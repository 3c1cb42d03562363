//! Tenants by schema: what one server can do with the tables of a schema, every node can when the
//! schema is distributed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use regress::{Session, TestCluster, db_error, eventually, jobs, schemas_are_equal};

use crate::privileges::superusers;

/// Tables that refer to each other, with rows, and what tenants' applications put beside them.
const TENANT: &str = "
    CREATE SCHEMA shop;
    SET search_path = shop;
    CREATE TYPE state AS ENUM ('new', 'paid');
    CREATE SEQUENCE ticket;
    CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN NEW.changed := coalesce(NEW.changed, 0) + 1; RETURN NEW; END $$;
    CREATE TABLE customer (id int PRIMARY KEY, email text UNIQUE NOT NULL, sponsor int REFERENCES customer ON DELETE SET NULL);
    CREATE TABLE purchase (
        id int PRIMARY KEY, customer int NOT NULL REFERENCES customer ON DELETE CASCADE,
        email text CONSTRAINT reachable REFERENCES customer (email) ON UPDATE CASCADE ON DELETE CASCADE,
        state state DEFAULT 'new', changed int);
    CREATE TABLE line (purchase int REFERENCES purchase ON DELETE RESTRICT DEFERRABLE INITIALLY DEFERRED, item text, n int CHECK (n > 0),
                       PRIMARY KEY (purchase, item));
    CREATE TRIGGER stamp BEFORE INSERT OR UPDATE ON purchase FOR EACH ROW EXECUTE FUNCTION stamp();
    CREATE UNIQUE INDEX ON customer (lower(email));
    INSERT INTO customer SELECT i, 'c' || i, nullif(i - 1, 0) FROM generate_series(1, 20) AS i;
    INSERT INTO purchase SELECT i, i, 'c' || i FROM generate_series(1, 20) AS i;
    INSERT INTO line SELECT id, 'item ' || l, l FROM purchase, generate_series(1, 3) AS l WHERE id > 5;
    CREATE VIEW turnover WITH (security_barrier) AS
        SELECT c.email, sum(l.n) AS n FROM customer AS c JOIN purchase AS p ON p.customer = c.id JOIN line AS l ON l.purchase = p.id GROUP BY 1;
    CREATE VIEW best AS SELECT * FROM turnover WHERE n > 5";

/// What happens to it. Each gives the same on every server, if it is an error or not.
const LIFE: &[&str] = &[
    "SELECT * FROM best ORDER BY 1",
    "INSERT INTO customer VALUES (21, 'c3', 1)",
    "INSERT INTO customer VALUES (21, 'C3', 1)",
    "INSERT INTO customer VALUES (21, 'c3', 1) ON CONFLICT (email) DO UPDATE SET sponsor = 7 RETURNING id",
    "INSERT INTO purchase VALUES (21, 3, 'nobody')",
    "UPDATE customer SET email = 'new', id = 103 WHERE id = 3",
    "UPDATE customer SET email = 'new' WHERE id = 3",
    "SELECT * FROM purchase WHERE customer = 3",
    "DELETE FROM customer WHERE id = 2",
    "DELETE FROM customer WHERE id = 9",
    "SELECT * FROM customer WHERE id < 6 ORDER BY id",
    "BEGIN; INSERT INTO line VALUES (99, 'early', 1); INSERT INTO purchase VALUES (99, 7); COMMIT",
    "INSERT INTO line VALUES (98, 'early', 1)",
    "CREATE TABLE note (body text, customer int REFERENCES customer ON UPDATE CASCADE ON DELETE SET DEFAULT, UNIQUE (customer))",
    "INSERT INTO note VALUES ('a', 4), ('b', 5), ('c', NULL)",
    "INSERT INTO note VALUES ('d', 4)",
    "UPDATE customer SET id = 104 WHERE id = 4",
    "DELETE FROM note WHERE body = 'a'",
    "CREATE TABLE kept AS SELECT customer.id, email FROM customer WHERE id < 12",
    "CREATE TABLE like_it (LIKE customer INCLUDING ALL)",
    "CREATE TYPE pair AS (a int, b text)",
    "CREATE TABLE typed OF pair",
    "INSERT INTO typed VALUES (1, 'x') RETURNING *",
    "INSERT INTO like_it SELECT * FROM customer",
    "INSERT INTO like_it VALUES (-1, 'c5')",
    "ALTER TABLE kept ADD PRIMARY KEY (email), ADD COLUMN line int, ADD FOREIGN KEY (id) REFERENCES customer (id) ON DELETE CASCADE",
    "ALTER TABLE kept DROP COLUMN id",
    "ALTER TABLE kept ALTER email TYPE varchar(20)",
    "SELECT * FROM kept ORDER BY email",
    "MERGE INTO kept USING (VALUES ('c5', 1), ('new one', 2)) AS s (email, line) ON kept.email = s.email
     WHEN MATCHED THEN UPDATE SET email = s.email || '!', line = s.line WHEN NOT MATCHED THEN INSERT VALUES (s.email, s.line)",
    "MERGE INTO purchase USING customer ON purchase.email = customer.email AND customer.id > 15 WHEN MATCHED THEN UPDATE SET id = customer.id + 1000",
    "MERGE INTO kept USING purchase ON kept.email = purchase.email WHEN MATCHED AND purchase.id < 8 THEN DELETE WHEN MATCHED THEN UPDATE SET line = purchase.id",
    "SELECT * FROM kept ORDER BY email",
    "SELECT id FROM purchase WHERE email = 'c17' FOR UPDATE",
    "ALTER TABLE purchase DROP CONSTRAINT reachable",
    "INSERT INTO purchase VALUES (22, 5, 'nobody')",
    "ALTER TABLE purchase ADD CONSTRAINT reachable FOREIGN KEY (email) REFERENCES customer (email)",
    "ALTER TYPE state ADD VALUE 'sent'",
    "UPDATE purchase SET state = 'sent' WHERE id = 22",
    "CREATE FUNCTION items(int) RETURNS bigint LANGUAGE sql AS 'SELECT sum(n) FROM shop.line WHERE purchase = $1'",
    "CREATE VIEW sent AS SELECT id, items(id) FROM purchase WHERE state = 'sent'",
    "SELECT * FROM sent",
    "DROP VIEW sent",
    "DROP FUNCTION items(int)",
    "SELECT * FROM sent",
    "WITH gone AS (DELETE FROM line WHERE n = 1 RETURNING *) SELECT count(*), (SELECT count(*) FROM line) FROM gone",
    "TRUNCATE line",
    "TRUNCATE customer",
    "SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint WHERE connamespace = 'shop'::regnamespace AND contype IN ('f', 'p', 'u') ORDER BY 1",
    "SELECT * FROM customer ORDER BY id",
    "SELECT * FROM purchase ORDER BY id",
];

/// What a client sees: an answer, or the code of an error.
fn outcome(session: &Session, sql: &str) -> anyhow::Result<String> {
    match session.answer(sql) {
        Ok(answer) => Ok(format!("{answer:?}")),
        Err(error) => match db_error(&error) {
            Some(report) => {
                let code = report.code().code().to_owned();
                session.run("ROLLBACK")?;
                Ok(code)
            }
            None => Err(error),
        },
    }
}

fn sessions(cluster: &TestCluster, nodes: u16) -> anyhow::Result<Vec<Session>> {
    (1..=nodes).map(|node| cluster.session(node)).collect()
}

#[test]
fn a_tenant_lives_on_all_nodes_as_on_one_server() -> anyhow::Result<()> {
    let (plain, cluster) = (TestCluster::plain()?, TestCluster::up(3)?);
    let (single, nodes) = (plain.session(1)?, sessions(&cluster, 3)?);
    single.run(TENANT)?;
    nodes[0].run(TENANT)?;
    nodes[0].run("SELECT shardman.distribute_schema('shop', 2)")?;
    nodes.iter().try_for_each(|node| node.run("SET search_path = shop"))?;
    for (at, statement) in LIFE.iter().enumerate() {
        let (expected, got) = (outcome(&single, statement)?, outcome(&nodes[at % 3], statement)?);
        ensure!(got == expected, "{statement}\n{got}\ninstead of\n{expected}");
    }
    schemas_are_equal(&superusers(&cluster)?)?;

    // A node that joins has it as well, and can have the whole of it.
    cluster.dev(&["add"])?;
    let new = cluster.session(4)?;
    new.run(
        "SET search_path = shop; CREATE TABLE last (id int, customer int REFERENCES customer)",
    )?;
    let homes = "SELECT schema, node_id, tables FROM shardman.distributed_schemas";
    let home = |node: &str| vec![vec![Some("shop".into()), Some(node.into()), Some("8".into())]];
    ensure!(new.rows(homes)? == home("2"), "{:?}", new.rows(homes)?);
    let job = cluster.superuser(3)?.integer("SELECT shardman.move_schema('shop', 4)")?;
    jobs::succeeded(&cluster, job)?;
    ensure!(nodes[0].rows(homes)? == home("4"), "{:?}", nodes[0].rows(homes)?);
    let refused = nodes[0].failure("INSERT INTO last VALUES (1, -1)")?;
    ensure!(refused.code().code() == "23503" && refused.constraint() == Some("last_customer_fkey"));
    let all = "SELECT count(*) FROM customer JOIN purchase ON customer.id = customer";
    ensure!(new.value(all)? == single.value(all)?);

    // Back to one server and on all nodes again, with the same rows.
    nodes[0].run("DROP TABLE last; SELECT shardman.undistribute_schema('shop')")?;
    ensure!(nodes[1].failure("TABLE customer")?.code().code() == "42P01");
    let same = |session: &Session| {
        LIFE.iter().rev().take(3).try_for_each(|statement| {
            let (expected, got) = (outcome(&single, statement)?, outcome(session, statement)?);
            ensure!(got == expected, "{statement}\n{got}\ninstead of\n{expected}");
            Ok(())
        })
    };
    same(&nodes[0])?;
    nodes[0].run("SELECT shardman.distribute_schema('shop', 3)")?;
    same(&nodes[1])?;
    schemas_are_equal(&superusers(&cluster)?)?;

    // It goes from all nodes at once.
    nodes[1].run("DROP SCHEMA shop CASCADE; CREATE SCHEMA shop; CREATE TABLE shop.own (id int)")?;
    ensure!(nodes[0].failure("TABLE shop.own")?.code().code() == "42P01");
    ensure!(new.rows(homes)?.is_empty());
    Ok(())
}

#[test]
fn schemas_move_whole_while_they_are_written_to() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let nodes = sessions(&cluster, 3)?;
    for schema in ["a", "b"] {
        nodes[0].run(&format!(
            "CREATE SCHEMA {schema};
             CREATE TABLE {schema}.account (id int PRIMARY KEY, owner text UNIQUE, balance int CHECK (balance >= 0));
             CREATE TABLE {schema}.entry (id serial PRIMARY KEY, owner text REFERENCES {schema}.account (owner), amount int);
             INSERT INTO {schema}.account SELECT i, 'o' || i, 100000 FROM generate_series(1, 10) AS i;
             SELECT shardman.distribute_schema('{schema}')"
        ))?;
    }
    let homes = "SELECT count(DISTINCT node_id) FROM shardman.distributed_schemas";
    ensure!(nodes[2].value(homes)? == "2");

    let is_over = AtomicBool::new(false);
    let (nodes, is_over) = (&nodes, &is_over);
    std::thread::scope(|scope| {
        let writers = (1..=3u16).map(|node| {
            let session = cluster.session(node);
            scope.spawn(move || {
                let (session, mut written) = (session?, 0);
                while !is_over.load(Ordering::Relaxed) {
                    for schema in ["a", "b"] {
                        let owner = written % 10 + 1;
                        let transfer = session.run(&format!(
                            "BEGIN; UPDATE {schema}.account SET balance = balance - 1 WHERE owner = 'o{owner}';
                             INSERT INTO {schema}.entry (owner, amount) VALUES ('o{owner}', 1); COMMIT"
                        ));
                        match transfer.as_ref().err().map(db_error) {
                            None => written += 1,
                            // The switch of the move came in between.
                            Some(Some(report)) if report.code().code() == "40001" => {
                                session.run("ROLLBACK")?;
                            }
                            Some(_) => transfer?,
                        }
                    }
                }
                anyhow::Ok(written)
            })
        });
        let writers: Vec<_> = writers.collect();
        let moved = || {
            for _ in 0..2 {
                let home = nodes[0].integer(
                    "SELECT node_id FROM shardman.distributed_schemas WHERE schema = 'a'",
                )?;
                let job = cluster
                    .superuser(1)?
                    .integer(&format!("SELECT shardman.move_schema('a', {})", home % 3 + 1))?;
                jobs::succeeded(&cluster, job)?;
            }
            anyhow::Ok(())
        };
        let moved = moved();
        is_over.store(true, Ordering::Relaxed);
        let mut written = 0;
        for writer in writers {
            written += writer.join().expect("a writer does not panic")?;
        }
        moved?;
        ensure!(written > 0);
        let mut entered = 0;
        for schema in ["a", "b"] {
            let entries = nodes[1].integer(&format!("SELECT count(*) FROM {schema}.entry"))?;
            let paid = nodes[2]
                .integer(&format!("SELECT 1000000 - sum(balance) FROM {schema}.account"))?;
            ensure!(entries == paid, "{schema}: {entries} entries for {paid}");
            entered += entries;
        }
        ensure!(entered == written, "{entered} entries of {written}");
        Ok(())
    })
}

#[test]
fn users_make_schemas_that_are_spread_evenly() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let nodes = superusers(&cluster)?;
    nodes[0]
        .run("CREATE ROLE seller LOGIN IN ROLE global; CREATE ROLE other LOGIN IN ROLE global")?;
    nodes.iter().try_for_each(|node| node.run("GRANT CREATE ON DATABASE postgres TO seller"))?;
    let log_in = |user: &str, node: u16| {
        Session::open(
            &cluster.superuser_connstr(node).replace("user=postgres", &format!("user={user}")),
        )
    };
    let seller = log_in("seller", 2)?;
    seller.run("SET shardman.schema_based_sharding = on")?;
    for number in 1..=6 {
        // As a migration does it.
        seller.run(&format!(
            "BEGIN;
             CREATE SCHEMA t{number};
             CREATE TABLE t{number}.a (id serial PRIMARY KEY, name text UNIQUE);
             CREATE TABLE t{number}.b (name text REFERENCES t{number}.a (name) ON DELETE CASCADE);
             INSERT INTO t{number}.a (name) VALUES ('x');
             INSERT INTO t{number}.b VALUES ('x');
             COMMIT"
        ))?;
    }
    let spread = "SELECT node_id, count(*), sum(tables) FROM shardman.distributed_schemas GROUP BY 1 ORDER BY 1";
    let row = |node: &str| vec![Some(node.to_owned()), Some("2".into()), Some("4".into())];
    let spread = seller.rows(spread)?;
    ensure!(spread == [row("1"), row("2"), row("3")], "{spread:?}");

    let elsewhere = log_in("seller", 3)?;
    elsewhere
        .run("DELETE FROM t1.a; CREATE TABLE t1.c (id int); ALTER TABLE t1.a DROP COLUMN id")?;
    ensure!(seller.value("SELECT count(*) FROM t1.b")? == "0");
    // A table that comes from elsewhere, with its rows.
    elsewhere.run("CREATE SCHEMA own; CREATE TABLE own.guest (id int UNIQUE); INSERT INTO own.guest VALUES (7)")?;
    ensure!(seller.failure("TABLE own.guest")?.code().code() == "42P01");
    elsewhere.run("ALTER TABLE own.guest SET SCHEMA t2")?;
    ensure!(seller.value("TABLE t2.guest")? == "7");

    let other = log_in("other", 1)?;
    for refused in [
        "SELECT shardman.distribute_schema('t2')",
        "TABLE t2.guest",
        "CREATE TABLE t2.mine (id int)",
    ] {
        ensure!(other.failure(refused)?.code().code() == "42501", "{refused}");
    }
    // What cannot be on one node alone is refused, and nothing of it is left.
    elsewhere.run("CREATE TABLE own.kept (id int PRIMARY KEY); CREATE TABLE own.partitioned (id int) PARTITION BY RANGE (id)")?;
    let refused = elsewhere.failure("SELECT shardman.distribute_schema('own')")?;
    ensure!(refused.code().code() == "2BP01", "{refused:?}");
    elsewhere.run("DROP TABLE own.partitioned; SELECT shardman.distribute_schema('own', 1)")?;
    seller.run("INSERT INTO own.kept VALUES (1)")?;
    schemas_are_equal(&superusers(&cluster)?)
}

#[test]
fn a_snapshot_from_before_undistribute_schema_is_refused() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (owner, reader) = (cluster.session(1)?, cluster.session(1)?);
    owner.run("CREATE SCHEMA s CREATE TABLE t (id int); INSERT INTO s.t VALUES (1)")?;
    owner.run("SELECT shardman.distribute_schema('s', node => 2)")?;
    reader.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")?;
    owner.run("SELECT shardman.undistribute_schema('s')")?;
    assert_eq!(reader.failure("TABLE s.t")?.code().code(), "40001");
    reader.run("ROLLBACK")?;
    assert_eq!(reader.integer("TABLE s.t")?, 1);
    Ok(())
}

#[test]
fn a_schema_that_gets_its_first_table_is_not_moved_as_an_empty_one() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (creator, mover, watcher) =
        (cluster.superuser(1)?, cluster.superuser(1)?, cluster.superuser(1)?);
    creator.run("SET shardman.schema_based_sharding = on")?;
    creator.run("CREATE SCHEMA a")?;
    let home = watcher.integer("SELECT node_id FROM shardman.distributed_schemas")?;
    let pid = mover.integer("SELECT pg_backend_pid()")?;
    creator.run("BEGIN; CREATE TABLE a.t (id int)")?;
    let moving = std::thread::spawn(move || {
        mover.failure(&format!("SELECT shardman.move_schema('a', {})", 3 - home))
    });
    let waits = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE pid = {pid} AND wait_event_type = 'Extension'"
    );
    eventually("the move waits for the DDL lock", Duration::from_secs(60), || {
        Ok((watcher.integer(&waits)? == 1).then_some(()))
    })?;
    creator.run("COMMIT")?;
    assert_eq!(moving.join().expect("no panic")?.code().code(), "40001");
    Ok(())
}
