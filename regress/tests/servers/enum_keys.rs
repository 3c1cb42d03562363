//! Enums as distribution columns.

use regress::TestCluster;

use crate::twins::{Twins, are_unsupported};

#[test]
fn rows_are_placed_by_the_labels_of_an_enum() -> anyhow::Result<()> {
    let cluster = TestCluster::with_unusual_defaults(3)?;
    let twins = Twins::on(&cluster)?;
    let session = &twins.nodes[0];
    session.run("CREATE TYPE letter AS ENUM ('g', 'f', 'e', 'd', 'ç', 'b', 'a')")?;
    twins.create(
        "CREATE TABLE t (k public.letter PRIMARY KEY, n int UNIQUE)",
        "distributed_by = 'k', num_parts = 5",
    )?;
    twins.create(
        "CREATE TABLE c (k public.letter REFERENCES t ON UPDATE CASCADE, n int)",
        "distributed_by = 'k', colocate_with = 't'",
    )?;
    twins.create(
        "CREATE TABLE far (k public.letter REFERENCES t ON UPDATE CASCADE, word text)",
        "distributed_by = 'word', num_parts = 5",
    )?;
    session.run("ALTER TYPE letter ADD VALUE 'h'")?;
    let look = "SELECT * FROM t JOIN c USING (k) JOIN far USING (k) WHERE k IN ('a', 'ç', 'd', 'h') ORDER BY k";
    twins.compare(
        &[
            "INSERT INTO t SELECT * FROM unnest(enum_range(NULL, 'a'::public.letter)) WITH ORDINALITY",
            "INSERT INTO c TABLE t; INSERT INTO far SELECT k, k FROM t",
            "INSERT INTO t VALUES ('b', 0)",
            "INSERT INTO far VALUES ('h', 'h')",
            "UPDATE t SET k = 'h' WHERE k = 'a'",
            "SELECT * FROM t WHERE n = 3",
            "ALTER TABLE far ALTER word TYPE public.letter USING word::public.letter",
            "SELECT * FROM far WHERE word = 'd'",
        ],
        look,
    )?;
    // Stored rows depend on this hash.
    let differing =
        "SELECT count(*) FROM t WHERE shardman.hash_label(k, 7) <> hashtextextended(k::text, 7)";
    assert_eq!(session.integer(differing)?, 0);
    let rename = "ALTER TYPE letter RENAME VALUE 'b' TO 'z'";
    are_unsupported(&twins.nodes[1], &[rename])?;
    are_unsupported(
        &cluster.superuser(2)?,
        &[&format!("SET shardman.sync_schema = off; {rename}")],
    )?;
    session.run("ALTER TABLE t SET (num_parts = 3)")?;
    cluster.dev(&["add"])?;
    assert_eq!(cluster.session(4)?.integer("SELECT n FROM t WHERE k = 'ç'")?, 5);
    twins.compare(&["DELETE FROM c WHERE k = 'd'"], look)?;
    let dump =
        String::from_utf8(cluster.ctl_output(&["dump", &cluster.superuser_connstr(2)])?.stdout)?;
    assert!(dump.contains("distributed_by = 'k'") && !dump.contains("label_ops"), "{dump}");
    Ok(())
}
