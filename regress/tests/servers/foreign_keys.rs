//! Foreign keys between sharded tables: PostgreSQL checks them where the rows
//! are, and a user finds on the parents what a plain table would show.

use regress::{Session, TestCluster, key_on_node};

use crate::privileges::{administer, superusers};

mod between_nodes;
mod existing_rows;
mod key_changes;
mod late_actions;
mod many_keys;
mod surroundings;
mod to_replicated;

const DIGEST: &str = "SELECT shardman.schema_digest()";

/// What tools read of the foreign keys of a table.
const SHOWN: &str = "
    SELECT string_agg(conname || ' ' || pg_get_constraintdef(oid), '; ' ORDER BY conname)
    FROM pg_constraint WHERE conrelid = 'lines'::regclass AND contype = 'f'";

/// Foreign keys of real leaves, of all nodes.
const OF_LEAVES: &str = "
    SELECT count(*) FROM shardman.broadcast_query($$
        SELECT conname::text FROM pg_constraint
        WHERE connamespace = 'shardman_data'::regnamespace AND contype = 'f'$$) AS t(name text)";

struct Stage {
    cluster: TestCluster,
    nodes: Vec<Session>,
    superusers: Vec<Session>,
}

impl Stage {
    fn set() -> anyhow::Result<Self> {
        Self::on(TestCluster::up(3)?)
    }

    fn on(cluster: TestCluster) -> anyhow::Result<Self> {
        let nodes = (1..=3).map(|node| cluster.session(node)).collect::<Result<Vec<_>, _>>()?;
        nodes[0].run(
            "CREATE TABLE orders (id int PRIMARY KEY, customer int, UNIQUE (id, customer))
                 WITH (distributed_by = 'id', num_parts = 6);
             CREATE TABLE lines (order_id int REFERENCES orders ON DELETE CASCADE, line int, customer int,
                                 PRIMARY KEY (order_id, line))
                 WITH (distributed_by = 'order_id', colocate_with = 'orders')",
        )?;
        nodes[1].run(
            "INSERT INTO orders SELECT i, i FROM generate_series(1, 30) AS i;
             INSERT INTO lines SELECT i, l, i FROM generate_series(1, 30) AS i, generate_series(1, 2) AS l",
        )?;
        let stage = Stage { superusers: superusers(&cluster)?, cluster, nodes };
        stage.agree()?;
        Ok(stage)
    }

    fn agree(&self) -> anyhow::Result<()> {
        let digests = self.superusers.iter().map(|node| node.value(DIGEST));
        let digests = digests.collect::<Result<Vec<_>, _>>()?;
        anyhow::ensure!(digests.iter().all(|digest| *digest == digests[0]), "{digests:?}");
        Ok(())
    }

    fn fails(&self, at: usize, sql: &str, code: &str) -> anyhow::Result<()> {
        let error = self.nodes[at].failure(sql)?;
        anyhow::ensure!(error.code().code() == code, "{sql}: {error:?}");
        self.nodes[at].run("ROLLBACK")
    }
}

#[test]
fn rows_reference_rows_through_every_node() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let nodes = &stage.nodes;
    for owner in 1..=3u16 {
        let key = key_on_node(&stage.cluster, "orders", owner)?;
        for (at, node) in nodes.iter().enumerate() {
            // The one-row way, the bulk way, and UPDATE.
            stage.fails(at, &format!("INSERT INTO lines VALUES ({key} + 1000, 1, 1)"), "23503")?;
            stage.fails(
                at,
                &format!(
                    "INSERT INTO lines SELECT i, 9, 1 FROM generate_series({key}, {key} + 100) AS i"
                ),
                "23503",
            )?;
            stage.fails(
                at,
                &format!("UPDATE lines SET order_id = order_id + 1000 WHERE order_id = {key}"),
                "23503",
            )?;
            // The other side: the cascade stays in the transaction.
            node.run(&format!("BEGIN; DELETE FROM orders WHERE id = {key}"))?;
            assert_eq!(
                node.integer(&format!("SELECT count(*) FROM lines WHERE order_id = {key}"))?,
                0
            );
            node.run("ROLLBACK")?;
        }
    }
    nodes[2].run("DELETE FROM orders WHERE id > 20")?;
    assert_eq!(nodes[0].integer("SELECT count(*) FROM lines")?, 40);
    stage.fails(0, "UPDATE orders SET id = id + 1000", "23503")?;
    stage.fails(1, "TRUNCATE orders", "0A000")?;
    nodes[1].run("BEGIN; TRUNCATE orders CASCADE")?;
    assert_eq!(nodes[1].integer("SELECT count(*) FROM lines")?, 0);
    nodes[1].run("ROLLBACK; TRUNCATE lines, orders")?;
    assert_eq!(nodes[2].integer("SELECT count(*) FROM lines")?, 0);
    Ok(())
}

#[test]
fn deferred_checks_wait_for_the_commit_or_set_constraints_on_every_node() -> anyhow::Result<()> {
    let stage = Stage::on(TestCluster::with_unusual_defaults(3)?)?;
    let nodes = &stage.nodes;
    nodes[1].run(
        "ALTER TABLE lines ADD CONSTRAINT both_columns FOREIGN KEY (order_id, customer)
             REFERENCES orders (id, customer) ON UPDATE CASCADE DEFERRABLE INITIALLY DEFERRED",
    )?;
    stage.agree()?;
    for owner in 1..=3u16 {
        let key = key_on_node(&stage.cluster, "orders", owner)?;
        for (at, node) in nodes.iter().enumerate() {
            let wrong = format!("BEGIN; UPDATE lines SET customer = -1 WHERE order_id = {key}");
            stage.fails(at, &format!("{wrong}; COMMIT"), "23503")?;
            stage.fails(at, &format!("{wrong}; SET CONSTRAINTS ALL IMMEDIATE"), "23503")?;
            stage.fails(
                at,
                &format!("{wrong}; SET CONSTRAINTS both_columns IMMEDIATE"),
                "23503",
            )?;
            stage.fails(at, &format!("BEGIN; SET CONSTRAINTS ALL IMMEDIATE; UPDATE lines SET customer = -1 WHERE order_id = {key}"), "23503")?;
            node.run(&format!(
                "{wrong}; UPDATE lines SET customer = {key} WHERE order_id = {key}; COMMIT"
            ))?;
        }
        nodes[0].run(&format!("UPDATE orders SET customer = -5 WHERE id = {key}"))?;
        let sql = format!("SELECT count(*) FROM lines WHERE order_id = {key} AND customer = -5");
        assert_eq!(nodes[1].integer(&sql)?, 2);
    }
    Ok(())
}

#[test]
fn the_parent_shows_a_foreign_key_and_ddl_changes_it_everywhere() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let nodes = &stage.nodes;
    let cascading =
        "lines_order_id_fkey FOREIGN KEY (order_id) REFERENCES orders(id) ON DELETE CASCADE";
    for node in nodes {
        assert_eq!(node.value(SHOWN)?, cascading);
    }
    assert_eq!(nodes[0].integer(OF_LEAVES)?, 6);
    let sql = "SELECT delete_rule || ' ' || unique_constraint_name FROM information_schema.referential_constraints
               WHERE constraint_schema = 'public' AND constraint_name = 'lines_order_id_fkey'";
    assert_eq!(nodes[2].value(sql)?, "CASCADE orders_pkey");

    nodes[1].run(
        "ALTER TABLE lines ADD FOREIGN KEY (order_id, customer) REFERENCES orders (id, customer), ADD COLUMN more int;
         COMMENT ON CONSTRAINT lines_order_id_customer_fkey ON lines IS 'both'",
    )?;
    stage.agree()?;
    assert_eq!(nodes[0].integer(OF_LEAVES)?, 12);
    for sql in [
        "ALTER TABLE lines RENAME CONSTRAINT lines_order_id_customer_fkey TO renamed",
        "ALTER TABLE lines ALTER CONSTRAINT renamed DEFERRABLE INITIALLY DEFERRED",
        "ALTER TABLE lines ALTER COLUMN customer TYPE bigint",
        "ALTER TABLE orders ALTER COLUMN customer TYPE bigint",
        "ALTER TABLE orders RENAME COLUMN customer TO buyer",
        "ALTER TABLE orders RENAME TO purchases",
        "ALTER TABLE purchases ADD UNIQUE (buyer, id)",
    ] {
        nodes[2].run(sql)?;
        stage.agree()?;
    }
    let renamed = "renamed FOREIGN KEY (order_id, customer) REFERENCES purchases(id, buyer) DEFERRABLE INITIALLY DEFERRED";
    for node in nodes {
        assert!(node.value(SHOWN)?.ends_with(renamed), "{}", node.value(SHOWN)?);
        let comment = "SELECT obj_description(oid, 'pg_constraint') FROM pg_constraint
                       WHERE conrelid = 'lines'::regclass AND conname = 'renamed'";
        assert_eq!(node.value(comment)?, "both");
    }
    let sql = "SELECT count(*) FROM shardman.broadcast_query($$
                   SELECT 1 FROM pg_constraint WHERE connamespace = 'shardman_data'::regnamespace
                   AND conname = 'renamed' AND condeferred$$) AS t(n int)";
    assert_eq!(nodes[0].integer(sql)?, 6);

    assert_eq!(nodes[1].integer("SELECT count(*) FROM purchases")?, 30);

    // A table that is made, and a node that joins, later.
    nodes[2].run(
        "CREATE TABLE notes (order_id int, line int, note text,
             FOREIGN KEY (order_id, line) REFERENCES lines DEFERRABLE, PRIMARY KEY (order_id, line))
             WITH (distributed_by = 'order_id', colocate_with = 'lines')",
    )?;
    stage.cluster.dev(&["add"])?;
    let fourth = stage.cluster.session(4)?;
    assert_eq!(stage.cluster.superuser(4)?.value(DIGEST)?, stage.superusers[0].value(DIGEST)?);
    assert_eq!(fourth.failure("INSERT INTO notes VALUES (1, 5, '')")?.code().code(), "23503");
    fourth.run("INSERT INTO notes VALUES (1, 2, '')")?;

    stage.fails(0, "DROP TABLE purchases", "2BP01")?;
    stage.fails(0, "ALTER TABLE purchases DROP CONSTRAINT orders_pkey", "2BP01")?;
    nodes[0].run("ALTER TABLE lines DROP CONSTRAINT renamed")?;
    stage.agree()?;
    fourth.run("DROP TABLE purchases CASCADE")?;
    stage.agree()?;
    // The leaves of notes are left with theirs.
    assert_eq!(nodes[0].integer(OF_LEAVES)?, 6);
    nodes[1].run("INSERT INTO lines VALUES (12345, 1, 1)")
}

#[test]
fn a_foreign_key_that_is_not_valid_is_checked_of_new_rows_and_then_of_all() -> anyhow::Result<()> {
    let stage = Stage::on(TestCluster::with_unusual_defaults(3)?)?;
    let nodes = &stage.nodes;
    nodes[0].run(
        "CREATE TABLE kinds (kind int PRIMARY KEY) WITH (replicated); INSERT INTO kinds VALUES (1);
         CREATE TABLE notes (order_id int, n int, kind int, PRIMARY KEY (order_id, n))
             WITH (distributed_by = 'order_id', colocate_with = 'orders');
         INSERT INTO notes SELECT i, 1, i FROM generate_series(1, 40) AS i;
         ALTER TABLE notes ADD CONSTRAINT to_order FOREIGN KEY (order_id) REFERENCES orders NOT VALID",
    )?;
    nodes[1].run(
        "ALTER TABLE notes ADD CONSTRAINT to_kind FOREIGN KEY (kind) REFERENCES kinds NOT VALID",
    )?;
    stage.agree()?;
    let not_valid = "SELECT string_agg(conname || coalesce(substr(pg_get_constraintdef(oid), strpos(pg_get_constraintdef(oid), ' NOT VALID')), ''), ',' ORDER BY conname)
                     FROM pg_constraint WHERE conrelid = 'notes'::regclass AND contype = 'f' AND NOT convalidated";
    let of_leaves = "SELECT count(*) FROM shardman.broadcast_query($$
        SELECT conname::text FROM pg_constraint
        WHERE connamespace = 'shardman_data'::regnamespace AND conname IN ('to_order', 'to_kind') AND NOT convalidated$$) AS t(name text)";
    for (at, node) in nodes.iter().enumerate() {
        assert_eq!(node.value(not_valid)?, "to_kind NOT VALID,to_order NOT VALID");
        // New rows are checked, old ones are not.
        for owner in 1..=3u16 {
            let key = key_on_node(&stage.cluster, "orders", owner)?;
            stage.fails(at, &format!("INSERT INTO notes VALUES ({key} + 1000, 2, 1)"), "23503")?;
            stage.fails(at, &format!("INSERT INTO notes VALUES ({key}, 2, -1)"), "23503")?;
        }
    }
    assert_eq!(nodes[0].integer(of_leaves)?, 12);
    for name in ["to_order", "to_kind"] {
        stage.fails(2, &format!("ALTER TABLE notes VALIDATE CONSTRAINT {name}"), "23503")?;
    }
    let at_once = "ALTER TABLE notes VALIDATE CONSTRAINT again, ALTER n SET DEFAULT 1,
                   ADD CONSTRAINT again FOREIGN KEY (order_id) REFERENCES orders NOT VALID";
    stage.fails(1, at_once, "23503")?;
    assert_eq!(nodes[0].integer(of_leaves)?, 12);
    nodes[0].run("DELETE FROM notes WHERE order_id > 30; UPDATE notes SET kind = 1")?;
    nodes[1].run(at_once)?;
    nodes[1].run("ALTER TABLE notes VALIDATE CONSTRAINT to_order")?;
    nodes[2].run("ALTER TABLE notes VALIDATE CONSTRAINT to_kind")?;
    assert_eq!(nodes[0].integer(of_leaves)?, 0);
    let invalid = "SELECT count(*) FROM pg_constraint WHERE conrelid = 'notes'::regclass AND NOT convalidated";
    for node in nodes {
        assert_eq!(node.integer(invalid)?, 0);
    }
    stage.agree()
}

#[test]
fn what_cannot_be_checked_is_refused_with_the_reason() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    stage.nodes[0].run("CREATE TABLE plain (id int PRIMARY KEY, o int)")?;
    let refused = [
        (
            "ALTER TABLE lines ADD FOREIGN KEY (order_id) REFERENCES plain",
            "WITH (distributed_by = …)",
        ),
        ("ALTER TABLE plain ADD FOREIGN KEY (o) REFERENCES orders", "colocate_with = 'orders'"),
        ("CREATE TABLE other (o int REFERENCES orders)", "colocate_with = 'orders'"),
        (
            "CREATE TABLE seen (place int, at date, o int REFERENCES orders DEFERRABLE) WITH (distributed_by = 'place', partition_by = 'at')",
            "NOT DEFERRABLE",
        ),
    ];
    for (sql, hint) in refused {
        let error = stage.nodes[0].failure(sql)?;
        assert_eq!(error.code().code(), "0A000", "{sql}: {error:?}");
        assert!(error.hint().is_some_and(|h| h.contains(hint)), "{sql}: {error:?}");
    }
    // What PostgreSQL refuses comes from PostgreSQL.
    for (sql, code) in [
        ("ALTER TABLE lines ADD FOREIGN KEY (order_id) REFERENCES nowhere", "42P01"),
        (
            "ALTER TABLE lines ADD FOREIGN KEY (order_id, line) REFERENCES orders (id, customer), ADD CHECK (absent > 0)",
            "42703",
        ),
        ("ALTER TABLE orders ADD FOREIGN KEY (id) REFERENCES lines (order_id)", "42830"),
        ("ALTER TABLE orders ADD FOREIGN KEY (id, customer) REFERENCES lines", "23503"),
        (
            "ALTER TABLE lines ADD CONSTRAINT lines_pkey FOREIGN KEY (order_id) REFERENCES orders",
            "42710",
        ),
    ] {
        stage.fails(0, sql, code)?;
    }
    stage.agree()
}

#[test]
fn another_role_may_reference_with_the_right_to() -> anyhow::Result<()> {
    let stage = Stage::set()?;
    let nodes = &stage.nodes;
    administer(
        &stage.cluster,
        "CREATE ROLE other ROLE app; GRANT CREATE ON SCHEMA public TO other",
    )?;
    nodes[0].run("GRANT SELECT ON orders TO other; SET ROLE other")?;
    let create = "CREATE TABLE mine (o int PRIMARY KEY REFERENCES orders ON DELETE CASCADE)
                  WITH (distributed_by = 'o', colocate_with = 'orders')";
    assert_eq!(nodes[0].failure(create)?.code().code(), "42501");
    nodes[0].run("RESET ROLE; GRANT REFERENCES ON orders TO other; SET ROLE other")?;
    nodes[0].run(create)?;
    nodes[0].run("INSERT INTO mine SELECT generate_series(1, 30)")?;
    stage.fails(0, "INSERT INTO mine VALUES (31)", "23503")?;
    nodes[1].run("DELETE FROM orders WHERE id <= 10")?;
    assert_eq!(nodes[2].integer("SELECT count(*) FROM mine")?, 20);
    // No right on a leaf is left behind.
    nodes[0].run("RESET ROLE")?;
    let sql = "SELECT count(*) FROM pg_class, aclexplode(relacl) AS a
               WHERE relnamespace = 'shardman_data'::regnamespace AND a.grantee = 'other'::regrole AND relname LIKE '%orders%'";
    assert_eq!(nodes[1].integer(sql)?, 0);
    stage.agree()
}

#[test]
fn a_row_does_not_move_past_the_restriction_of_a_deferred_key() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE p (k int PRIMARY KEY) WITH (distributed_by = 'k', num_parts = 3);
         CREATE TABLE c (k int REFERENCES p ON UPDATE RESTRICT INITIALLY DEFERRED) WITH (distributed_by = 'k', colocate_with = 'p');
         INSERT INTO p VALUES (3); INSERT INTO c VALUES (3)",
    )?;
    let error = session.failure("UPDATE p SET k = 41; INSERT INTO p VALUES (3)")?;
    let restricted =
        if session.integer("SHOW server_version_num")? < 180000 { "23503" } else { "23001" };
    assert_eq!(error.code().code(), restricted);
    Ok(())
}

#[test]
fn dropping_a_key_does_not_deadlock_with_a_reader_of_the_referenced_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let reader = cluster.session(1)?;
    reader
        .run("CREATE TABLE p (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 4)")?;
    let drops = [
        "DROP TABLE c",
        "ALTER TABLE c DROP CONSTRAINT c_p_fkey",
        "ALTER TABLE c DROP COLUMN p",
        "ALTER TABLE c SET (num_parts = 3)",
    ];
    for drop in drops {
        reader.run(
            "DROP TABLE IF EXISTS c;
             CREATE TABLE c (id int PRIMARY KEY, p int REFERENCES p) WITH (distributed_by = 'id', num_parts = 2)",
        )?;
        // A statement locks the parent first, and its partitions when it runs.
        reader.run("BEGIN; SELECT FROM p WHERE false")?;
        let dropper = cluster.session(1)?;
        let dropping = std::thread::spawn(move || dropper.run(drop));
        crate::waiting::until(
            &cluster.superuser(1)?,
            "count(*) > 0 FROM pg_locks WHERE relation = 'p'::regclass AND NOT granted",
        )?;
        assert_eq!(reader.integer("SELECT count(*) FROM p")?, 0, "{drop}");
        reader.run("COMMIT")?;
        dropping.join().expect("no panic")?;
    }
    Ok(())
}
