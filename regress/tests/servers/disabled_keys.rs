//! Foreign keys under DISABLE TRIGGER ALL.

use regress::{TestCluster, jobs};

use crate::twins::{Twins, are_refused};

const TABLES: [&str; 4] = ["unit", "p", "near", "far"];
const ROWS: &str =
    "SELECT 1, id, 0 FROM unit UNION ALL SELECT 2, * FROM p UNION ALL SELECT 3, id, 0 FROM near
    UNION ALL SELECT 4, * FROM far ORDER BY 1, 2, 3";

fn all_triggers(verb: &str) -> String {
    TABLES.map(|table| format!("ALTER TABLE {table} {verb} TRIGGER ALL")).join("; ")
}

#[test]
fn disabled_keys_neither_check_nor_act_until_they_are_enabled() -> anyhow::Result<()> {
    const CASCADE: &str = "ON DELETE CASCADE ON UPDATE CASCADE";
    let cluster = TestCluster::up(3)?;
    let twins = Twins::opened_by(&cluster, TestCluster::superuser)?;
    let by_id = "distributed_by = 'id', num_parts = 2";
    twins.create("CREATE TABLE unit (id int PRIMARY KEY)", "replicated")?;
    twins.create(
        &format!("CREATE TABLE p (id int PRIMARY KEY, unit int REFERENCES unit {CASCADE})"),
        by_id,
    )?;
    twins.create(
        &format!("CREATE TABLE near (id int REFERENCES p {CASCADE})"),
        "distributed_by = 'id', colocate_with = 'p'",
    )?;
    twins.create(
        &format!("CREATE TABLE far (id int UNIQUE, p int UNIQUE REFERENCES p {CASCADE})"),
        by_id,
    )?;
    twins.compare(
        &[
            &all_triggers("DISABLE"),
            "INSERT INTO near SELECT generate_series(1, 30)",
            "INSERT INTO far SELECT -id, id FROM near",
            "INSERT INTO far SELECT 7, 7",
        ],
        ROWS,
    )?;
    let admin = &twins.nodes[0];
    let part =
        admin.value("SELECT min(part_name) FROM shardman.parts WHERE rel = 'p'::regclass")?;
    let free =
        admin.value("SELECT 6 - sum(node_id) FROM shardman.parts WHERE rel = 'p'::regclass")?;
    jobs::succeeded(
        &cluster,
        admin.integer(&format!("SELECT shardman.move_part('{part}', {free})"))?,
    )?;
    are_refused(admin, &[("ALTER TABLE near SET (num_parts = 3)", "55000")])?;
    twins.compare(
        &[
            "INSERT INTO p SELECT id, id % 5 FROM near",
            "INSERT INTO unit SELECT generate_series(0, 4)",
            "DELETE FROM unit WHERE id = 0",
            "DELETE FROM p WHERE id < 6",
            "UPDATE p SET id = -id WHERE id < 10",
            &format!("BEGIN; {}; ROLLBACK", all_triggers("ENABLE")),
            "ALTER TABLE near ENABLE TRIGGER ALL",
            "INSERT INTO near VALUES (99)",
            "DELETE FROM p WHERE id BETWEEN 10 AND 15",
            &all_triggers("ENABLE"),
            "INSERT INTO far VALUES (99, 99)",
            "INSERT INTO p VALUES (99, 99)",
            "UPDATE p SET id = id + 100 WHERE id > 20 AND unit > 0",
            "DELETE FROM unit WHERE id < 3",
        ],
        ROWS,
    )
}

#[test]
fn an_owner_cannot_disable_keys() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (owner, admin) = (cluster.session(1)?, cluster.superuser(2)?);
    owner.run(
        "CREATE TABLE p (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2);
         CREATE TABLE c (id int REFERENCES p ON DELETE CASCADE) WITH (distributed_by = 'id', colocate_with = 'p');
         ALTER TABLE c DISABLE TRIGGER ALL",
    )?;
    are_refused(
        &owner,
        &[("ALTER TABLE p DISABLE TRIGGER ALL", "42501"), ("INSERT INTO c VALUES (1)", "23503")],
    )?;
    admin.run("ALTER TABLE c DISABLE TRIGGER ALL")?;
    are_refused(&owner, &[("ALTER TABLE c ENABLE TRIGGER ALL", "42501")])
}
