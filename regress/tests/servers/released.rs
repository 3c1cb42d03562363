//! What releases have stored opens with this version, and means the same; what they offered to
//! programs is still there.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use regress::{Session, TestCluster, jobs, pg_config};

use crate::waiting::until;

/// Of the nodes of the stored clusters.
pub const FIRST_PORT: u16 = 14100;

/// What is kept of a release; `regress/released` says how it came to be.
pub fn folder(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(release)
}

fn releases() -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in folder("").read_dir()? {
        let entry = entry?;
        if entry.path().is_dir() {
            found.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    ensure!(!found.is_empty());
    found.sort();
    Ok(found)
}

/// Everything that belongs to the extension in a database, with its definition, in order.
fn catalog(session: &Session) -> anyhow::Result<Vec<String>> {
    let objects = session.value(
        r"SELECT string_agg(concat_ws(' ', object.identity, definition, rights, comment), E'\x01' ORDER BY object.identity)
          FROM pg_depend AS d
               CROSS JOIN LATERAL pg_identify_object(d.classid, d.objid, 0) AS object
               CROSS JOIN LATERAL obj_description(d.objid, d.classid::regclass::name) AS comment
               CROSS JOIN LATERAL (
                   SELECT pg_get_functiondef(oid), proacl::text FROM pg_proc
                   WHERE d.classid = 'pg_proc'::regclass AND oid = d.objid AND prokind <> 'a'
                   UNION ALL
                   SELECT concat_ws(' ', relkind, relreplident, pg_get_viewdef(oid),
                                    (SELECT string_agg(concat_ws(' ', attname, format_type(atttypid, atttypmod), attnotnull, col_description(c.oid, attnum)),
                                                    ', ' ORDER BY attnum)
                                     FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped),
                                    (SELECT string_agg(pg_get_constraintdef(oid), ', ' ORDER BY conname)
                                     FROM pg_constraint WHERE conrelid = c.oid)),
                          relacl::text
                   FROM pg_class AS c WHERE d.classid = 'pg_class'::regclass AND oid = d.objid
                   UNION ALL
                   SELECT NULL, NULL WHERE d.classid NOT IN ('pg_proc'::regclass, 'pg_class'::regclass)
               ) AS described(definition, rights)
          WHERE d.deptype = 'e' AND d.refclassid = 'pg_extension'::regclass
            AND d.refobjid = (SELECT oid FROM pg_extension WHERE extname = 'shardman')",
    )?;
    let mut objects: Vec<_> = objects.split('\u{1}').map(str::to_owned).collect();
    // PostgreSQL's own functions that ask the planner for help, and the node role's settings.
    objects.push(session.value(
        "SELECT string_agg(oid::regprocedure || ' ' || prosupport::regproc, ', ' ORDER BY oid::regprocedure::text)
         FROM pg_proc WHERE prosupport::text LIKE 'shardman.%'",
    )?);
    objects.push(session.value(
        "SELECT string_agg(setconfig::text, ' ') FROM pg_db_role_setting WHERE setrole = 'shardman_node'::regrole",
    )?);
    Ok(objects)
}

#[test]
fn the_clusters_that_releases_stored_answer_as_they_did() -> anyhow::Result<()> {
    let ours = String::from_utf8(
        Command::new(pg_config("--bindir")?.join("postgres")).arg("--version").output()?.stdout,
    )?;
    for release in releases()? {
        let folder = folder(&release);
        let stored = Command::new("tar")
            .args(["--extract", "--to-stdout", "--file"])
            .arg(folder.join("cluster.tar.xz"))
            .arg("dev/node1/PG_VERSION")
            .output()?;
        let major = String::from_utf8(stored.stdout)?.trim().to_owned();
        ensure!(!major.is_empty(), "{}", String::from_utf8_lossy(&stored.stderr));
        // A major version of PostgreSQL opens its own data directories only.
        if !ours.contains(&format!(" {major}.")) {
            eprintln!("release {release} has stored a cluster of PostgreSQL {major}: not opened");
            continue;
        }
        opens(&folder).with_context(|| format!("the cluster of release {release}"))?;
        if release == "0.2.0" {
            moves_while_catalogs_differ(&folder)?;
        }
    }
    Ok(())
}

/// The driver's node could bring the replicas along, and the others could not.
fn moves_while_catalogs_differ(folder: &Path) -> anyhow::Result<()> {
    let cluster = TestCluster::stored(&folder.join("cluster.tar.xz"), FIRST_PORT)?;
    let one = cluster.session(1)?;
    until(&one, "cluster = library FROM shardman.version_info()")?;
    one.run("ALTER EXTENSION shardman UPDATE")?;
    one.run("CREATE TABLE moved (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 1, replicas = 1)")?;
    until(&one, "count(*) = 1 FROM shardman.replicas WHERE rel = 'moved'::regclass AND in_sync")?;
    let job = "SELECT shardman.move_part(part_name, node_id % 3 + 1) FROM shardman.parts WHERE rel = 'moved'::regclass";
    jobs::succeeded(&cluster, one.integer(job)?)
}

fn opens(folder: &Path) -> anyhow::Result<()> {
    let cluster = TestCluster::stored(&folder.join("cluster.tar.xz"), FIRST_PORT)?;
    let expected = std::fs::read_to_string(folder.join("check.out"))?;
    let psql = pg_config("--bindir")?.join("psql");
    for node in 1..=3 {
        let mut command = Command::new(&psql);
        command.args(["--no-psqlrc", "--quiet", &cluster.connstr(node), "--file"]);
        let output = command.arg(folder.join("check.sql")).output()?;
        let answers = String::from_utf8(output.stdout)?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(answers == expected, "node {node} answers\n{answers}{errors}");
    }
    // One node after the other gets what is new in SQL, whatever the others have.
    let fresh = TestCluster::up(1)?;
    let expected = catalog(&fresh.superuser(1)?)?;
    cluster
        .session(1)?
        .run("ALTER TABLE app.customer ADD CONSTRAINT named CHECK (name <> '') NOT VALID")?;
    for node in 1..=3 {
        let session = cluster.session(node)?;
        // As a move did in the releases.
        let validated = "UPDATE pg_constraint SET convalidated = true WHERE conname = 'named' AND coninhcount > 0 RETURNING 1";
        ensure!(!session.rows(validated)?.is_empty());
        // As default privileges did in the releases.
        let leaves = "relkind IN ('r', 'p') AND relnamespace::regnamespace::text IN ('shardman_data', 'shardman_unique')";
        session.run(&format!(
            "UPDATE pg_class SET relacl = acldefault('r', relowner) || makeaclitem(0, relowner, 'SELECT', false)
             WHERE {leaves}"
        ))?;
        session.run("ALTER EXTENSION shardman UPDATE")?;
        let granted = format!("SELECT count(relacl) FROM pg_class WHERE {leaves}");
        ensure!(session.integer(&granted)? == 0, "node {node} has rights on leaves");
        let validated =
            "SELECT count(*) FROM pg_constraint WHERE conname = 'named' AND convalidated";
        ensure!(session.integer(validated)? == 0, "node {node} takes a constraint for valid");
        let updated = catalog(&session)?;
        let differs = expected.iter().zip(&updated).find(|(fresh, updated)| fresh != updated);
        ensure!(differs.is_none(), "node {node}: {differs:#?}");
        ensure!(expected.len() == updated.len(), "node {node} has more or less");
        session.run("INSERT INTO app.customer (name, country) VALUES ('between', 'fr')")?;
    }
    let unwell = "SELECT count(*) FROM shardman.health() WHERE NOT ok";
    ensure!(cluster.session(1)?.integer(unwell)? == 0);

    // It goes on from there.
    let session = cluster.session(2)?;
    session.run("ALTER TABLE app.customer ADD COLUMN since date")?;
    session.run("INSERT INTO app.customer (name, country, since) VALUES ('new', 'fr', now())")?;
    let count = "SELECT count(*) FROM app.customer WHERE since IS NOT NULL";
    ensure!(cluster.session(3)?.integer(count)? == 1);
    Ok(())
}

#[test]
fn what_releases_offered_to_programs_is_still_there() -> anyhow::Result<()> {
    let fresh = TestCluster::up(1)?;
    let offered = std::fs::read_to_string(folder("offered.sql"))?;
    let today = fresh.superuser(1)?.rows(&offered)?.concat();
    for release in releases()? {
        let promised = std::fs::read_to_string(folder(&release).join("offered.txt"))?;
        let missing: Vec<_> =
            promised.lines().filter(|object| !today.contains(&Some((*object).into()))).collect();
        ensure!(missing.is_empty(), "release {release} had {missing:#?}");
    }
    Ok(())
}
