//! ONLY before the name of a sharded table has no effect, as before that of a plain table.

use regress::TestCluster;

const TABLE: &str = "public.\"Bestellungen (größer) only\"";

/// A schema as pg_dump writes it for a plain table.
const DUMPED: &str = "
    ALTER TABLE ONLY {t} ALTER COLUMN note SET DEFAULT 'ä';
    ALTER TABLE ONLY {t}
        ADD CONSTRAINT \"schlüssel\" PRIMARY KEY (id);
    ALTER TABLE ONLY /* ONLY */ ({t}) ADD CONSTRAINT one_code UNIQUE (code);
    CREATE UNIQUE INDEX one_serial ON ONLY {t} (serial);
    CREATE INDEX by_note ON ONLY {t} (note);
    ALTER TABLE ONLY {t} ADD CONSTRAINT positive CHECK (id > 0), ADD COLUMN number serial;
    ALTER TABLE ONLY {t} ALTER COLUMN code SET NOT NULL;
    ALTER TABLE ONLY {t} RENAME COLUMN note TO remark;
    ALTER TABLE ONLY line ADD CONSTRAINT of_order FOREIGN KEY (id) REFERENCES {t}(id)";

#[test]
fn only_means_the_whole_sharded_table() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(2)?;
    let nodes = [cluster.session(1)?, cluster.session(2)?];
    let sql = |text: &str| text.replace("{t}", TABLE);
    nodes[0].run(&sql(
        "CREATE TABLE {t} (id int NOT NULL, code int, serial int, note text) WITH (distributed_by = 'id', num_parts = 4);
         CREATE TABLE line (id int) WITH (distributed_by = 'id', num_parts = 4)",
    ))?;
    nodes[0].run(&sql(DUMPED))?;
    nodes[0].run(&sql("INSERT INTO {t} SELECT g, g, g FROM generate_series(1, 8) AS g"))?;

    for node in &nodes {
        assert_eq!(node.integer("SELECT count(*) FROM pg_index WHERE NOT indisvalid")?, 0);
        for id in 1..=8 {
            for (row, constraint) in [
                (format!("{id}, 100, 100"), "schlüssel"),
                (format!("100, {id}, 100"), "one_code"),
                (format!("100, 100, {id}"), "one_serial"),
                (format!("-{id}, 100, 100"), "positive"),
            ] {
                let error = node.failure(&sql(&format!("INSERT INTO {{t}} VALUES ({row})")))?;
                assert_eq!(error.constraint(), Some(constraint), "{row}: {error:?}");
            }
        }
        assert_eq!(node.failure("INSERT INTO line VALUES (9)")?.constraint(), Some("of_order"));
        assert_eq!(node.integer(&sql("SELECT count(*) FROM ONLY {t} WHERE remark = 'ä'"))?, 8);
        let nested =
            "SELECT count(*) FROM generate_series(1, 9) AS g WHERE g IN (SELECT id FROM ONLY {t})";
        assert_eq!(node.integer(&sql(nested))?, 8);
    }

    nodes[1].run(&sql(
        "CREATE FUNCTION shout() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.remark := ''!''; RETURN new; END';
         CREATE TRIGGER shout BEFORE UPDATE ON {t} FOR EACH ROW EXECUTE FUNCTION shout();
         ALTER TABLE ONLY {t} DISABLE TRIGGER shout",
    ))?;
    assert_eq!(nodes[1].answer(&sql("UPDATE ONLY {t} SET remark = 'quiet'"))?.counts, [8]);
    assert_eq!(nodes[0].integer(&sql("SELECT count(*) FROM {t} WHERE remark = 'quiet'"))?, 8);
    nodes[0].run(&sql("CREATE TABLE copied AS SELECT id FROM ONLY {t}"))?;
    assert_eq!(nodes[0].integer("SELECT count(*) FROM copied")?, 8);
    assert_eq!(nodes[1].answer(&sql("DELETE FROM ONLY {t} WHERE id > 2"))?.counts, [6]);

    // Partitions that the user has made are left out, as ever.
    nodes[0].run(
        "CREATE TABLE own (id int) PARTITION BY LIST (id); CREATE TABLE own_1 PARTITION OF own DEFAULT;
         INSERT INTO own VALUES (1)",
    )?;
    assert_eq!(nodes[0].integer("SELECT count(*) FROM ONLY own")?, 0);
    Ok(())
}

#[test]
fn only_has_no_effect_in_stored_queries_either() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TABLE t (id int, n int) WITH (distributed_by = 'id', num_parts = 4);
         INSERT INTO t SELECT g, 0 FROM generate_series(1, 8) AS g;
         CREATE FUNCTION counted() RETURNS bigint RETURN (SELECT count(*) FROM ONLY t);
         CREATE FUNCTION inlined() RETURNS SETOF int STABLE BEGIN ATOMIC SELECT id FROM ONLY t; END;
         CREATE FUNCTION quoted() RETURNS SETOF int STABLE LANGUAGE sql AS 'SELECT id FROM ONLY t';
         CREATE PROCEDURE raised() BEGIN ATOMIC UPDATE ONLY t SET n = n + 1; END;
         CREATE VIEW shown AS SELECT * FROM ONLY t;
         CREATE TABLE guarded AS SELECT generate_series(1, 20) AS id;
         CREATE POLICY known ON guarded USING (id IN (SELECT id FROM ONLY t));
         ALTER TABLE guarded ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
         CREATE TABLE ruled (id int);
         CREATE RULE raise AS ON INSERT TO ruled DO ALSO UPDATE ONLY t SET n = n + 1",
    )?;
    one.run("CALL raised(); INSERT INTO ruled VALUES (1); UPDATE shown SET n = n + 1")?;
    for query in [
        "SELECT counted()",
        "SELECT count(*) FROM inlined()",
        "SELECT count(*) FROM quoted() AS q(id) JOIN t USING (id)",
        "SELECT count(*) FROM shown",
        "SELECT count(*) FROM guarded",
        "SELECT count(*) FROM t WHERE n = 3",
    ] {
        assert_eq!(one.integer(query)?, 8, "{query}");
    }
    Ok(())
}

#[test]
fn an_index_on_only_a_replicated_parent_stays_so_while_all_identifiers_are_quoted()
-> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    cluster.session(1)?.run(
        "CREATE TABLE r (k int) PARTITION BY LIST (k) WITH (replicated); CREATE TABLE r1 PARTITION OF r DEFAULT;
         SET quote_all_identifiers = on; CREATE INDEX i ON ONLY r (k)",
    )?;
    let indexes = "SELECT count(*) FROM pg_index WHERE indrelid = 'r1'::regclass";
    assert_eq!(cluster.session(2)?.integer(indexes)?, 0);
    Ok(())
}
