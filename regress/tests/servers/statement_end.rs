//! Keys are enforced when the client's statement or transaction ends, however many requests a node gets for it.

use regress::{TestCluster, key_on_node};

use crate::twins::Twins;
use crate::via_parent::contents;

const COLOCATED: &str = "distributed_by = 'k', colocate_with = 'tenant'";

/// A chain of three rows for each tenant, in which each row references the one before it.
const CHAINS: &str =
    "INSERT INTO tree SELECT k, n, nullif(n - 1, 0) FROM tenant, generate_series(1, 3) AS n";

/// Twins with six tenants, and a trigger function `look()` that has to run on the client's node.
fn tenants(cluster: &TestCluster) -> anyhow::Result<Twins> {
    let twins = Twins::on(cluster)?;
    twins
        .create("CREATE TABLE tenant (k int PRIMARY KEY)", "distributed_by = 'k', num_parts = 6")?;
    twins.compare(
        &[
            "INSERT INTO tenant SELECT generate_series(1, 6)",
            "CREATE FUNCTION look() RETURNS trigger LANGUAGE plpgsql AS $$
             BEGIN PERFORM FROM tenant LIMIT 1; RETURN coalesce(NEW, OLD); END $$",
        ],
        "SELECT",
    )?;
    Ok(twins)
}

/// Creates the table `tree`, whose rows reference their tenant and each other with these actions.
fn create_tree(twins: &Twins, to_tenant: &str, to_itself: &str) -> anyhow::Result<()> {
    let table = format!(
        "CREATE TABLE tree (k int REFERENCES tenant {to_tenant}, n int, up int, PRIMARY KEY (k, n),
                            FOREIGN KEY (k, up) REFERENCES tree {to_itself})"
    );
    twins.create(&table, COLOCATED)
}

/// Gives a table the trigger `look`, through the node that has its function.
fn add_trigger(twins: &Twins, table: &str) -> anyhow::Result<()> {
    let trigger = format!(
        "CREATE TRIGGER look BEFORE INSERT OR UPDATE OR DELETE ON {table} FOR EACH ROW EXECUTE FUNCTION look()"
    );
    twins.compare(&["SELECT", &trigger], "SELECT")
}

#[test]
fn rows_that_are_changed_one_by_one_may_reference_each_other() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = tenants(&cluster)?;
    create_tree(&twins, "", "")?;
    let statements = [
        CHAINS,
        "UPDATE tree SET n = n + 10, up = up + 10 WHERE random() < 2",
        "INSERT INTO tree SELECT * FROM tree ORDER BY k, n
         ON CONFLICT (k, n) DO UPDATE SET n = tree.n + 10, up = tree.up + 10 WHERE random() < 2",
        "DELETE FROM tree WHERE up IS NULL AND random() < 2",
        "DELETE FROM tree WHERE random() < 2",
        CHAINS,
        "MERGE INTO tree USING (TABLE tree) AS s ON (s.k, s.n) = (tree.k, tree.n) WHEN MATCHED THEN DELETE",
    ];
    twins.compare(&statements, &contents(&["tree"]))?;
    add_trigger(&twins, "tree")?;
    twins.compare(&statements, &contents(&["tree"]))
}

#[test]
fn an_inserted_row_may_reference_a_later_one() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = tenants(&cluster)?;
    create_tree(&twins, "", "")?;
    add_trigger(&twins, "tree")?;
    let rows =
        "SELECT k, n, nullif(n + 1, 4) AS up FROM tenant, generate_series(1, 3) AS n ORDER BY k, n";
    twins.compare(
        &[
            &format!("INSERT INTO tree {rows}"),
            "TRUNCATE tree",
            &format!("INSERT INTO tree {rows} ON CONFLICT DO NOTHING"),
            "TRUNCATE tree",
            &format!(
                "MERGE INTO tree USING ({rows}) AS s ON (s.k, s.n) = (tree.k, tree.n)
                 WHEN NOT MATCHED THEN INSERT VALUES (k, n, up)"
            ),
            "INSERT INTO tree SELECT k, 7, 8 FROM tenant",
        ],
        &contents(&["tree"]),
    )
}

#[test]
fn a_function_of_a_statement_may_supply_the_rows_that_it_references() -> anyhow::Result<()> {
    for options in [COLOCATED, "replicated"] {
        let cluster = TestCluster::up(3)?;
        let twins = tenants(&cluster)?;
        twins.create("CREATE TABLE shelf (k int, n int, PRIMARY KEY (k, n))", options)?;
        twins.create(
            "CREATE TABLE book (k int, id int, n int, FOREIGN KEY (k, n) REFERENCES shelf)",
            COLOCATED,
        )?;
        let on_first_node =
            |statement: &str| twins.compare(&[statement], &contents(&["shelf", "book"]));
        on_first_node(
            "CREATE FUNCTION supply(int, int) RETURNS int LANGUAGE sql AS 'INSERT INTO shelf VALUES ($1, $2) ON CONFLICT DO NOTHING; SELECT 1'",
        )?;
        on_first_node("INSERT INTO book SELECT k, 1, 1 FROM tenant RETURNING supply(k, n)")?;
        on_first_node("UPDATE book SET n = 2 RETURNING supply(k, n)")?;
        for k in 1..=6 {
            on_first_node(&format!("INSERT INTO book VALUES ({k}, 2, 3) RETURNING supply(k, n)"))?;
        }
        on_first_node(
            "CREATE FUNCTION late() RETURNS trigger LANGUAGE plpgsql AS $$
             BEGIN IF NEW.id = 4 THEN PERFORM supply(NEW.k, NEW.n); END IF; RETURN NEW; END $$",
        )?;
        on_first_node(
            "CREATE TRIGGER late BEFORE INSERT ON book FOR EACH ROW EXECUTE FUNCTION late()",
        )?;
        let rows = "SELECT k, id FROM tenant, generate_series(3, 4) AS id ORDER BY id";
        on_first_node(&format!("INSERT INTO book SELECT *, 4 FROM ({rows}) AS s"))?;
        on_first_node(&format!(
            "MERGE INTO book USING ({rows}) AS s ON s.k = book.k AND book.n = 5 WHEN NOT MATCHED THEN INSERT VALUES (k, id, 5)"
        ))?;
    }
    Ok(())
}

#[test]
fn the_cascade_of_an_upsert_follows_the_functions_in_its_returning() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = tenants(&cluster)?;
    create_tree(&twins, "", "ON UPDATE CASCADE")?;
    let look = contents(&["tree"]);
    let detach = "CREATE FUNCTION detach(int) RETURNS void LANGUAGE sql AS 'UPDATE tree SET up = NULL WHERE (k, up) = ($1, 1)'";
    twins.compare(&[detach, CHAINS], &look)?;
    (1..=6).try_for_each(|k| {
        let upsert = format!("INSERT INTO tree VALUES ({k}, 1) ON CONFLICT (k, n) DO UPDATE SET n = 7 RETURNING detach(k)");
        twins.compare(&[&upsert], &look)
    })
}

#[test]
fn a_cascade_leaves_the_rows_that_its_merge_gives_another_reference() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = tenants(&cluster)?;
    create_tree(&twins, "", "ON DELETE CASCADE")?;
    add_trigger(&twins, "tree")?;
    twins.compare(
        &[
            CHAINS,
            "MERGE INTO tree USING (SELECT k, n FROM tenant, generate_series(1, 2) AS n) AS s ON (s.k, s.n) = (tree.k, tree.n)
             WHEN MATCHED AND tree.n = 1 THEN DELETE WHEN MATCHED THEN UPDATE SET up = NULL",
        ],
        &contents(&["tree"]),
    )
}

#[test]
fn actions_under_before_triggers_come_before_the_checks() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = tenants(&cluster)?;
    create_tree(&twins, "ON DELETE CASCADE", "")?;
    twins.create(
        "CREATE TABLE note (k int REFERENCES tenant ON DELETE CASCADE, n int, FOREIGN KEY (k, n) REFERENCES tree ON UPDATE CASCADE,
                            UNIQUE (k, n) DEFERRABLE)",
        COLOCATED,
    )?;
    let look = contents(&["tenant", "tree", "note"]);
    twins.compare(&[CHAINS, "INSERT INTO note SELECT k, n FROM tree"], &look)?;
    add_trigger(&twins, "note")?;
    twins.compare(&["DELETE FROM tenant WHERE k = 1"], &look)?;
    add_trigger(&twins, "tree")?;
    twins.compare(
        &[
            "UPDATE tree SET n = n + 10, up = up + 10",
            "DELETE FROM tenant WHERE k = 2",
            "MERGE INTO tenant USING (VALUES (3), (4)) AS s (k) ON s.k = tenant.k WHEN MATCHED THEN DELETE",
            "DELETE FROM tenant",
        ],
        &look,
    )
}

#[test]
fn an_upsert_or_merge_may_swap_the_values_of_a_deferrable_key() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = tenants(&cluster)?;
    twins.create(
        "CREATE TABLE seat (k int, n int, place int, code int UNIQUE DEFERRABLE, PRIMARY KEY (k, n), UNIQUE (k, place) DEFERRABLE)",
        COLOCATED,
    )?;
    let statements = [
        "INSERT INTO seat SELECT k, n, n, k * 2 + n FROM tenant, generate_series(1, 2) AS n ON CONFLICT (k, n) DO NOTHING",
        "INSERT INTO seat SELECT k, n, place, 17 - code FROM seat ON CONFLICT (k, n) DO UPDATE SET code = excluded.code",
        "INSERT INTO seat SELECT * FROM seat ON CONFLICT (k, n) DO UPDATE SET place = 3 - seat.place WHERE random() < 2",
        "INSERT INTO seat SELECT * FROM seat ON CONFLICT (k, n) DO UPDATE SET place = 1",
        "MERGE INTO seat USING (TABLE seat) AS s ON (s.k, s.n) = (seat.k, seat.n) WHEN MATCHED THEN UPDATE SET place = 3 - s.place",
    ];
    twins.compare(&statements, &contents(&["seat"]))?;
    add_trigger(&twins, "seat")?;
    twins.compare(&statements, &contents(&["seat"]))
}

#[test]
fn an_upsert_fails_if_its_function_changes_the_conflicting_row() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = tenants(&cluster)?;
    twins.create("CREATE TABLE counter (k int PRIMARY KEY, n int)", COLOCATED)?;
    let look = contents(&["counter"]);
    let bump = "CREATE FUNCTION bump(int) RETURNS int LANGUAGE sql AS 'UPDATE counter SET n = n + 1 WHERE k = $1 RETURNING 10'";
    twins.compare(&[bump, "INSERT INTO counter SELECT k, 0 FROM tenant"], &look)?;
    for (k, changed) in (1..=6).flat_map(|k| [(k, k), (k, 1)]) {
        let upsert = format!(
            "INSERT INTO counter VALUES ({k}, 0) ON CONFLICT (k) DO UPDATE SET n = bump({changed})"
        );
        twins.compare(&[&upsert], &look)?;
    }
    Ok(())
}

#[test]
fn a_key_stays_deferred_when_it_is_renamed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let twins = tenants(&cluster)?;
    twins.create(
        "CREATE TABLE seat (k int, code int CONSTRAINT old UNIQUE DEFERRABLE)",
        COLOCATED,
    )?;
    twins.compare(
        &[
            "INSERT INTO seat SELECT k, k FROM tenant",
            "BEGIN; SET CONSTRAINTS old DEFERRED; ALTER TABLE seat RENAME CONSTRAINT old TO new;
             UPDATE seat SET code = 2 WHERE k = 1; UPDATE seat SET code = 1 WHERE k = 2; COMMIT",
        ],
        &contents(&["seat"]),
    )
}

#[test]
fn a_failed_commit_closes_the_cursors_that_its_transaction_has_declared() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let session = cluster.session(1)?;
    session.run(
        "CREATE TABLE seat (k int, code int UNIQUE DEFERRABLE INITIALLY DEFERRED) WITH (distributed_by = 'k', num_parts = 6);
         INSERT INTO seat VALUES (1, 1)",
    )?;
    session.run("DECLARE earlier CURSOR WITH HOLD FOR SELECT k FROM seat")?;
    session.run("BEGIN")?;
    assert_eq!(
        session.failure("DECLARE earlier CURSOR WITH HOLD FOR SELECT")?.code().code(),
        "42P03"
    );
    session.run("ROLLBACK")?;
    let other = key_on_node(&cluster, "seat", 2)?;
    let own = key_on_node(&cluster, "seat", 1)?;
    session.run(&format!("BEGIN; INSERT INTO seat VALUES ({own}, 2), ({other}, 2)"))?;
    session.run("DECLARE failed CURSOR WITH HOLD FOR SELECT k FROM seat")?;
    assert_eq!(session.failure("COMMIT")?.code().code(), "23505");
    assert_eq!(session.failure("FETCH ALL FROM failed")?.code().code(), "34000");
    assert_eq!(session.value("FETCH ALL FROM earlier")?, "1");
    Ok(())
}
