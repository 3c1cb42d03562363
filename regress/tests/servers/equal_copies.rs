//! Values that could differ between the copies of their row.

use regress::TestCluster;

use crate::operations::lost_disk::{are_equal, have_replicas};
use crate::twins::{are_refused, are_unsupported};

#[test]
fn copies_of_a_replicated_table_are_not_searched_by_an_oid() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run(
        "CREATE TABLE keyed (r regclass PRIMARY KEY, n int) WITH (replicated);
         CREATE TABLE logged (r regclass, n int) WITH (replicated, log = 'l');
         CREATE TABLE gone (n int) WITH (replicated)",
    )?;
    one.run("INSERT INTO keyed VALUES ('gone', 1), ('keyed', 2); INSERT INTO logged TABLE keyed")?;
    one.run("DROP TABLE gone")?;
    are_unsupported(&one, &["DELETE FROM logged", "DELETE FROM keyed"])?;
    one.run("DELETE FROM keyed WHERE n = 2")?;
    one.run("ALTER TABLE logged ADD PRIMARY KEY (n)")?;
    one.run("DELETE FROM logged WHERE n = 1")?;
    assert_eq!(cluster.session(2)?.integer("SELECT n FROM logged")?, 2);
    Ok(())
}

#[test]
fn a_replica_finds_rows_with_names_of_objects_by_all_columns() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let admins = [cluster.superuser(1)?, cluster.superuser(2)?];
    let one = cluster.session(1)?;
    one.run("CREATE TABLE t (id int, r regclass, PRIMARY KEY (id, r)) WITH (distributed_by = 'id', num_parts = 2, replicas = 1)")?;
    have_replicas(&admins.each_ref())?;
    let identity = "SELECT relreplident FROM pg_class WHERE relnamespace = 'shardman_data'::regnamespace AND relkind = 'r'";
    assert_eq!(one.value(identity)?, "f");
    one.run("INSERT INTO t SELECT generate_series(1, 9), 't'; DELETE FROM t WHERE id > 4")?;
    assert_eq!(admins[0].integer("SELECT count(*) FROM shardman.verify('t')")?, 0);
    Ok(())
}

#[test]
fn a_dropped_object_is_noticed_within_arrays_and_composites() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run(
        "CREATE TYPE used AS (n int, tables regclass[]);
         CREATE TABLE t (n int, uses used[]) WITH (replicated, log = 'l');
         CREATE TABLE gone (n int) WITH (replicated)",
    )?;
    one.run("INSERT INTO t VALUES (1, ARRAY[NULL, (7, '{t,gone}')::used]), (2, ARRAY[(7, '{t,NULL}')::used, '(,)'])")?;
    assert_eq!(cluster.session(2)?.integer("SELECT count(*) FROM t")?, 2);
    one.run("DROP TABLE gone")?;
    are_unsupported(&one, &["DELETE FROM t WHERE n = 1"])?;
    one.run("DELETE FROM t WHERE n = 2")?;
    assert_eq!(cluster.session(2)?.integer("SELECT sum(n) FROM t")?, 1);
    Ok(())
}

#[test]
fn a_key_takes_no_tsquery_that_its_text_would_regroup() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run("CREATE TABLE t (q tsquery PRIMARY KEY, free tsquery) WITH (replicated, log = 'l')")?;
    one.run(
        "CREATE TABLE p (id int, q tsquery) PARTITION BY LIST (id) WITH (replicated);
         CREATE TABLE p_1 PARTITION OF p (PRIMARY KEY (q)) FOR VALUES IN (1)",
    )?;
    are_unsupported(
        &one,
        &["INSERT INTO t VALUES ('a & (b & c)')", "INSERT INTO p VALUES (1, 'a & (b & c)')"],
    )?;
    one.run("INSERT INTO t VALUES ('a & (b & c)'::tsquery::text::tsquery, 'a & (b & c)'), ('', ''), ('1', '1')")?;
    cluster.session(2)?.run("DELETE FROM t")?;
    assert_eq!(one.integer("SELECT count(*) FROM t")?, 0);
    Ok(())
}

#[test]
fn all_copies_store_the_writers_generated_values() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    cluster.superuser(1)?.run("SELECT shardman.add_log('l')")?;
    one.run("SET bytea_output = escape")?;
    for (key, log) in [("", ", log = 'l'"), ("PRIMARY KEY", ", log = 'l'"), ("", "")] {
        one.run(&format!(
            "CREATE TABLE t (b bytea, g text GENERATED ALWAYS AS (b::text) STORED {key}) WITH (replicated{log})"
        ))?;
        one.run("INSERT INTO t VALUES ('a')")?;
        assert_eq!(two.value("SELECT g FROM t")?, "a");
        one.run("UPDATE t SET b = 'b'")?;
        assert_eq!(two.value("SELECT g FROM t")?, "b");
        two.run("DELETE FROM t")?;
        assert_eq!(one.integer("SELECT count(*) FROM t")?, 0);
        one.run("DROP TABLE t")?;
    }
    Ok(())
}

#[test]
fn no_partition_is_chosen_by_an_oid() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let one = cluster.session(1)?;
    one.run(
        "CREATE TYPE mood AS ENUM ('sad', 'glad'); CREATE TABLE own (m mood) PARTITION BY HASH (m)",
    )?;
    let columns = "(id int, m mood, r regclass, b bytea)";
    one.run(&format!("CREATE TABLE fine {columns} PARTITION BY RANGE (m) WITH (replicated)"))?;
    for options in [
        "PARTITION BY HASH (id, m) WITH (replicated)",
        "PARTITION BY HASH ((ARRAY[m])) WITH (replicated)",
        "PARTITION BY RANGE (r) WITH (replicated)",
        "PARTITION BY LIST ((r::int % 2)) WITH (replicated)",
        "PARTITION BY LIST ((b::text)) WITH (replicated)",
        "WITH (distributed_by = 'id', partition_by = 'r')",
    ] {
        are_unsupported(&one, &[&format!("CREATE TABLE t {columns} {options}")])?;
    }
    are_refused(
        &one,
        &[
            ("SELECT shardman.replicate_table('own')", "0A000"),
            ("CREATE TABLE t PARTITION OF fine DEFAULT PARTITION BY HASH (m)", "0A000"),
            (&format!("CREATE TABLE t {columns} WITH (distributed_by = '(r::oid)')"), "22023"),
        ],
    )
}

#[test]
fn copies_take_a_value_that_fits_only_compressed() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, admins) = (cluster.session(1)?, [cluster.superuser(1)?, cluster.superuser(2)?]);
    admins[0].run("SELECT shardman.add_log('l')")?;
    for (table, options) in [
        ("r", "replicated"),
        ("l", "replicated, log = 'l'"),
        ("s", "distributed_by = 'k', num_parts = 2, replicas = 1"),
    ] {
        one.run(&format!("CREATE TABLE {table} (k int PRIMARY KEY, n int, e text, p text) WITH ({options}); CREATE INDEX ON {table} (e)"))?;
        have_replicas(&admins.each_ref())?;
        one.run(&format!("INSERT INTO {table} SELECT generate_series(1, 4), 0, repeat('a', 20000), repeat('b', 20000)"))?;
        one.run(&format!(
            "ALTER TABLE {table} ALTER e SET STORAGE EXTERNAL, ALTER p SET STORAGE PLAIN"
        ))?;
        one.run(&format!("UPDATE {table} SET n = 1"))?;
        assert_eq!(
            admins[1].integer(&format!("SELECT sum(n * length(e || p)) FROM {table}"))?,
            160_000
        );
    }
    are_equal(&admins.each_ref())?;
    have_replicas(&admins.each_ref())
}

#[test]
fn partitions_and_replicas_have_the_compression_of_their_table() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, admins) = (cluster.session(1)?, [cluster.superuser(1)?, cluster.superuser(2)?]);
    for (statement, methods) in [
        (
            "CREATE TABLE t (k int PRIMARY KEY, packed text COMPRESSION pglz) WITH (distributed_by = 'k', num_parts = 2, replicas = 1)",
            "p,p",
        ),
        ("ALTER TABLE t ALTER packed SET COMPRESSION default", ","),
        (
            "CREATE TABLE u (k int, packed text COMPRESSION pglz) WITH (distributed_by = 'k', colocate_with = 't')",
            ",,p,p",
        ),
        ("ALTER TABLE u ALTER packed SET COMPRESSION default", ",,,"),
    ] {
        one.run(statement)?;
        have_replicas(&admins.each_ref())?;
        for admin in &admins {
            let found = admin.value("SELECT string_agg(attcompression::text, ',' ORDER BY attcompression)
                 FROM pg_attribute JOIN pg_class AS c ON c.oid = attrelid WHERE attname = 'packed' AND relkind = 'r'")?;
            assert_eq!(found, methods, "{statement}");
        }
    }
    Ok(())
}
