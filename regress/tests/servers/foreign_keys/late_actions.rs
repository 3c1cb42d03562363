//! An action that runs later than on one server does not meet rows that it was not meant for.

use regress::{TestCluster, key_on_node};

use crate::privileges::allow_programs;
use crate::twins::are_unsupported;

const SHARDED: &str = "WITH (distributed_by = 'id', num_parts = 2)";

/// SQL that creates a row trigger with its function. The name decides whether it fires before the triggers of foreign keys.
fn trigger(name: &str, event: &str, body: &str) -> String {
    format!(
        "CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; RETURN NEW; END $$;
         CREATE TRIGGER {name} {event} FOR EACH ROW EXECUTE FUNCTION {name}()"
    )
}

#[test]
fn a_value_is_recognised_in_another_form() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    for (name, options) in
        [("sharded", SHARDED), ("twice", SHARDED), ("copied", "WITH (replicated)")]
    {
        session.run(&format!(
            "CREATE TABLE {name} (id int PRIMARY KEY, u numeric UNIQUE, x int) {options};
             CREATE TABLE of_{name} (id int, u numeric REFERENCES {name} (u) ON UPDATE CASCADE ON DELETE CASCADE) {SHARDED};
             INSERT INTO {name} VALUES (1, 2.0), (2, 1.0);
             INSERT INTO of_{name} SELECT g, 1 + g % 2 FROM generate_series(1, 8) g"
        ))?;
    }
    session
        .run("ALTER TABLE of_twice ADD FOREIGN KEY (u) REFERENCES twice (u) ON UPDATE CASCADE")?;
    let reuse = "INSERT INTO sharded VALUES (3, 2); DELETE FROM sharded WHERE id = 3";
    session.run(&trigger("z", "AFTER UPDATE ON sharded", reuse))?;
    let reuse = "IF pg_trigger_depth() = 1 THEN UPDATE copied SET x = 1 WHERE id = 1; UPDATE copied SET u = 2 WHERE id = 2; END IF";
    session.run(&trigger("\"A\"", "AFTER UPDATE ON copied", reuse))?;
    are_unsupported(
        &session,
        &[
            "UPDATE sharded SET u = 9 WHERE id = 1",
            "UPDATE twice SET u = u::int + 1",
            "UPDATE copied SET u = 9 WHERE id = 1",
        ],
    )?;
    session.run("UPDATE twice SET u = u::int")
}

#[test]
fn a_reference_counts_however_a_trigger_writes_it() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    allow_programs(&cluster)?;
    let session = cluster.session(1)?;
    session.run("CREATE TABLE p (id int PRIMARY KEY) WITH (replicated); INSERT INTO p VALUES (0), (1), (2), (3)")?;
    let mut remote = 0;
    for (name, generation) in
        [("computed", "GENERATED ALWAYS AS (x) STORED"), ("triggered", ""), ("loaded", "")]
    {
        session.run(&format!(
            "CREATE TABLE {name} (id int, x int, r int {generation} REFERENCES p ON DELETE CASCADE) {SHARDED}"
        ))?;
        remote = key_on_node(&cluster, name, 2)?;
        session.run(&format!("INSERT INTO {name} VALUES ({remote}, 0)"))?;
    }
    session.run(&trigger("b", "BEFORE UPDATE ON triggered", "NEW.r := NEW.x"))?;
    let write = format!(
        "CASE OLD.id WHEN 1 THEN UPDATE computed SET x = 1; WHEN 2 THEN UPDATE triggered SET x = 2;
         ELSE COPY loaded FROM PROGRAM 'echo {remote},3,3' CSV; END CASE"
    );
    session.run(&trigger("a", "AFTER DELETE ON p", &write))?;
    are_unsupported(
        &session,
        &["DELETE FROM p WHERE id = 1", "DELETE FROM p WHERE id = 2", "DELETE FROM p WHERE id = 3"],
    )
}
