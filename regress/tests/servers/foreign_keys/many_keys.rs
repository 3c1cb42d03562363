//! Actions of foreign keys between nodes for more keys than one statement takes.

use regress::TestCluster;

use crate::twins::Twins;

const BY_ID: &str = "distributed_by = 'id', num_parts = 4";

#[test]
fn an_action_for_many_keys_changes_each_row_once() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let twins = Twins::on(&cluster)?;
    for (referenced, referencing, code) in [
        ("bigint", "int", "{}"),
        ("numeric", "numeric(8, 2)", "{}"),
        ("text", "varchar(9) COLLATE \"C\"", "'it''s ' || {}"),
        ("int[]", "int[]", "ARRAY[{}, NULL]"),
    ] {
        let code = |number: &str| code.replace("{}", number);
        twins.create(&format!("CREATE TABLE seat (id int, code {referenced} UNIQUE)"), BY_ID)?;
        let key = "REFERENCES seat (code) ON UPDATE CASCADE ON DELETE CASCADE";
        twins.create(&format!("CREATE TABLE guest (id int, seat {referencing} {key})"), BY_ID)?;
        let fill = format!(
            "INSERT INTO seat SELECT i, {} FROM generate_series(1100, 1, -1) AS i;
             CREATE INDEX ON guest (seat); INSERT INTO guest SELECT * FROM seat",
            code("i")
        );
        let shift = format!("UPDATE seat SET code = {}", code("(id + 1)"));
        let delete = "DELETE FROM seat WHERE id % 10 > 0";
        twins.compare(&[&fill, &shift, delete], "SELECT * FROM guest ORDER BY id")?;
        twins.compare(&["DROP TABLE guest, seat"], "SELECT 1")?;
    }
    Ok(())
}

/// Compilation answers to no cancel, and would take minutes for one statement with all keys.
#[test]
fn a_cascade_for_many_keys_is_divided_and_not_compiled() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let session = cluster.session(1)?;
    session.run(&format!(
        "CREATE TABLE seat (id int PRIMARY KEY) WITH ({BY_ID});
         CREATE TABLE guest (id int, seat int REFERENCES seat ON UPDATE CASCADE, jit text) WITH ({BY_ID});
         INSERT INTO seat SELECT generate_series(1, 1100); INSERT INTO guest SELECT id, id FROM seat;
         CREATE FUNCTION note_jit() RETURNS trigger LANGUAGE plpgsql
             AS $$BEGIN NEW.jit := current_setting('jit'); RETURN NEW; END$$;
         CREATE TRIGGER note_jit BEFORE UPDATE ON guest FOR EACH ROW EXECUTE FUNCTION note_jit();
         CREATE TABLE sizes (rows bigint);
         CREATE FUNCTION note_size() RETURNS trigger LANGUAGE plpgsql
             AS $$BEGIN INSERT INTO sizes SELECT count(*) FROM changed; RETURN NULL; END$$;
         CREATE TRIGGER note_size AFTER UPDATE ON guest REFERENCING NEW TABLE AS changed
             FOR EACH STATEMENT EXECUTE FUNCTION note_size()"
    ))?;
    session.run("SET jit = on")?;
    session.run("UPDATE seat SET id = -id")?;
    let uncompiled =
        session.value("SELECT count(*) FROM guest WHERE seat = -id AND jit = 'off'")?;
    let sizes = session.value("SELECT array_agg(rows ORDER BY rows) FROM sizes")?;
    assert_eq!([uncompiled, sizes], ["1100", "{100,500,500}"]);
    assert_eq!(session.value("SHOW jit")?, "on");
    Ok(())
}
