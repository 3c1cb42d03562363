//! Keys from distribution columns to a replicated table.

use regress::TestCluster;

use crate::twins::{Twins, are_unsupported};

const LOOK: &str = "SELECT 'o' || o FROM orders AS o UNION ALL SELECT 'l' || l FROM lines AS l
    UNION ALL SELECT 'n' || n FROM notes AS n UNION ALL SELECT 't' || t FROM tenants AS t ORDER BY 1";

#[test]
fn an_action_from_a_replicated_table_moves_rows() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE tenants (id int PRIMARY KEY)", "replicated")?;
    let tenant = "tenant int REFERENCES tenants ON UPDATE CASCADE ON DELETE CASCADE";
    twins.create(
        &format!("CREATE TABLE orders ({tenant}, id int UNIQUE, PRIMARY KEY (tenant, id))"),
        "distributed_by = 'tenant', num_parts = 6",
    )?;
    twins.create(
        &format!(
            "CREATE TABLE lines ({tenant}, id int, FOREIGN KEY (tenant, id) REFERENCES orders)"
        ),
        "distributed_by = 'tenant', colocate_with = 'orders'",
    )?;
    twins.create(
        &format!("CREATE TABLE notes (author int DEFAULT 9 REFERENCES tenants ON UPDATE SET NULL ON DELETE SET DEFAULT, {tenant})"),
        "distributed_by = 'author', num_parts = 3",
    )?;
    twins.compare(
        &[
            "INSERT INTO tenants SELECT generate_series(1, 9); INSERT INTO orders SELECT 1 + i % 8, i FROM generate_series(1, 24) AS i;
             INSERT INTO lines TABLE orders; INSERT INTO notes SELECT tenant, 1 + id % 7 FROM orders",
            "UPDATE tenants SET id = id - 1 WHERE id < 4",
            "UPDATE tenants SET id = 40 WHERE id = 4",
            "DELETE FROM tenants WHERE id = 5",
            "DELETE FROM tenants WHERE id = 9",
            "INSERT INTO tenants VALUES (6), (10) ON CONFLICT (id) DO UPDATE SET id = 60",
            "BEGIN ISOLATION LEVEL REPEATABLE READ; UPDATE tenants SET id = id + 100; COMMIT",
            "INSERT INTO orders VALUES (4, 100)",
        ],
        LOOK,
    )?;
    are_unsupported(
        &twins.nodes[1],
        &["WITH n AS (UPDATE notes SET author = 101) UPDATE tenants SET id = 1 WHERE id = 101"],
    )?;
    twins.compare(&["SELECT 1", "UPDATE tenants SET id = 2 WHERE id = 102"], LOOK)?;
    twins.nodes[0].run(
        "CREATE FUNCTION again() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO tenants VALUES (OLD.id); RETURN NULL; END';
         CREATE TRIGGER again AFTER UPDATE ON tenants FOR EACH ROW EXECUTE FUNCTION again()",
    )?;
    are_unsupported(&twins.nodes[1], &["UPDATE tenants SET id = 1 WHERE id = 101"])
}

#[test]
fn a_key_to_a_replicated_table_is_checked_after_all_parts_of_a_statement() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = Twins::on(&cluster)?;
    twins.create("CREATE TABLE tenants (id int PRIMARY KEY)", "replicated")?;
    twins.create(
        "CREATE TABLE users (id int, tenant int REFERENCES tenants)",
        "distributed_by = 'id', num_parts = 6",
    )?;
    let orphans = (1..=6).map(|id| {
        format!("WITH t AS (INSERT INTO tenants VALUES (8)) INSERT INTO users VALUES ({id}, 9)")
    });
    let orphans = Vec::from_iter(orphans);
    let statements = [
        "WITH t AS (INSERT INTO tenants VALUES (1) RETURNING id) INSERT INTO users SELECT generate_series(1, 3000), id FROM t",
        "WITH u AS (INSERT INTO users SELECT generate_series(1, 12), 2) INSERT INTO tenants VALUES (2)",
        "WITH t AS (INSERT INTO tenants VALUES (3)) UPDATE users SET tenant = 3 WHERE id < 10",
        "WITH t AS (INSERT INTO tenants VALUES (4)) UPDATE users SET tenant = 4, id = id + 1 WHERE id < 10",
    ];
    let all = Vec::from_iter(statements.into_iter().chain(orphans.iter().map(String::as_str)));
    twins.compare(&all, "SELECT tenant, sum(id) FROM users GROUP BY 1 ORDER BY 1")
}
