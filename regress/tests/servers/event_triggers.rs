//! Event triggers see the statements of users, and not those that make partitions and copies.

use regress::{TestCluster, schemas_are_equal};

use crate::privileges::{administer, superusers};

const TRIGGERS: &str = "
    CREATE TABLE seen (number serial, what text);
    GRANT ALL ON seen, seen_number_seq TO PUBLIC;
    CREATE FUNCTION protect() RETURNS event_trigger LANGUAGE plpgsql AS $$ DECLARE name text; BEGIN
        INSERT INTO public.seen (what) VALUES (tg_tag);
        FOR name IN SELECT object_identity FROM pg_event_trigger_ddl_commands()
                    WHERE command_tag = 'CREATE TABLE' AND object_type = 'table' AND object_identity NOT LIKE '%ordinary' LOOP
            EXECUTE format('ALTER TABLE %s ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY', name);
        END LOOP;
    END $$;
    CREATE EVENT TRIGGER protect ON ddl_command_end EXECUTE FUNCTION protect()";

const SEEN: &str = "SELECT coalesce(string_agg(what, ', ' ORDER BY number), '') FROM seen";

#[test]
fn a_trigger_that_protects_new_tables_leaves_partitions_alone() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run(
        "CREATE TABLE old (id int PRIMARY KEY, u int UNIQUE) WITH (distributed_by = 'id', num_parts = 2);
         INSERT INTO old SELECT g, g FROM generate_series(1, 30) AS g",
    )?;
    administer(&cluster, TRIGGERS)?;
    one.run(
        "CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3);
         CREATE POLICY small ON t USING (id <= 20) WITH CHECK (true);
         INSERT INTO t SELECT generate_series(1, 30);
         CREATE INDEX down ON t (id DESC);
         DROP INDEX down;
         CREATE TABLE gone (id int) WITH (replicated);
         DROP TABLE gone",
    )?;
    one.run("SET shardman.broadcast_ddl = on; CREATE TABLE ordinary ()")?;
    let admin = cluster.superuser(1)?;
    let moved = admin.value(
        "SELECT shardman.wait_cmd(shardman.move_part(part_name, 1)) FROM shardman.parts WHERE rel = 'old'::regclass AND node_id = 2",
    )?;
    assert_eq!(moved, "success");
    one.run("ALTER TABLE old SET (num_parts = 4)")?;
    for session in [&one, &two] {
        for (table, rows) in [("t", 20), ("old", 30)] {
            let locked = format!("SELECT count(*) FROM (SELECT FROM {table} FOR UPDATE) AS locked");
            assert_eq!(session.integer(&locked)?, rows, "{table}");
        }
    }
    assert_eq!(
        one.value(SEEN)?,
        "CREATE TABLE, ALTER TABLE, CREATE POLICY, CREATE INDEX, DROP INDEX, CREATE TABLE, ALTER TABLE, DROP TABLE, CREATE TABLE"
    );
    assert_eq!(two.value(SEEN)?, "CREATE TABLE");
    schemas_are_equal(&superusers(&cluster)?)
}
