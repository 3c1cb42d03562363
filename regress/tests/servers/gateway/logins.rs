//! The gateway lets in those whom the nodes let in, with TLS and SCRAM on both sides.

use std::path::PathBuf;
use std::process::Command;

use anyhow::ensure;
use regress::certificates::{Authority, write};
use regress::{Gateway, eventually, key_on_node, pg_config};

use super::scene;

/// What psql prints, or the error with which it fails.
fn psql(connstr: &str, statements: &[&str]) -> anyhow::Result<String> {
    let mut psql = Command::new(pg_config("--bindir")?.join("psql"));
    psql.args(["--no-psqlrc", "--no-password", "--quiet", "--tuples-only", "--no-align", connstr]);
    let output = psql.args(statements.iter().flat_map(|it| ["--command", it])).output()?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?.trim().to_owned())
}

#[test]
fn a_client_needs_what_the_nodes_ask_of_it() -> anyhow::Result<()> {
    let (cluster, _) = scene(2, 1)?;
    let (admin, authority, folder) =
        (cluster.superuser(1)?, Authority::new()?, tempfile::tempdir()?);
    admin.run(
        "SET shardman.broadcast_ddl = on; CREATE ROLE ann LOGIN PASSWORD 'it''s ü'; GRANT SELECT ON t TO ann;
         CREATE ROLE barred LOGIN PASSWORD 'x'",
    )?;
    for node in 1..=2 {
        let admin = cluster.superuser(node)?;
        let directory = PathBuf::from(admin.value("SHOW data_directory")?);
        authority.certify(&directory, "127.0.0.1")?;
        let rules = std::fs::read_to_string(directory.join("pg_hba.conf"))?;
        let own = "hostssl all ann,nobody 127.0.0.1/32 scram-sha-256\nhost all ann,barred 127.0.0.1/32 reject\n";
        write(&directory, "pg_hba.conf", &format!("{own}{rules}"))?;
        admin.run("ALTER SYSTEM SET ssl = on")?;
        admin.run("SELECT pg_reload_conf()")?;
        eventually("the node has the new rules", std::time::Duration::from_secs(60), || {
            Ok(cluster.session_as("barred", node).is_err().then_some(()))
        })?;
    }
    authority.certify(folder.path(), "127.0.0.1")?;
    write(folder.path(), "root.crt", &authority.certificate())?;
    let file = |name| folder.path().join(name).display().to_string();
    let gateway = Gateway::start(
        &cluster,
        &["--certificate", &file("server.crt"), "--key", &file("server.key")],
    )?;
    let strict =
        format!("sslmode=verify-full channel_binding=require sslrootcert={}", file("root.crt"));
    let connstr =
        |role, password| format!("{} {strict} password='{password}'", gateway.connstr_of(role));
    let ann = connstr("ann", r"it\'s ü");

    let read = format!("SELECT FROM t WHERE k = {}", key_on_node(&cluster, "t", 2)?);
    let who =
        "SELECT shardman.my_id(), session_user, ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    ensure!(psql(&ann, &[&read, "BEGIN", &read, who])? == "2|ann|t");
    let refusal = |connstr: &str, wanted: &str| {
        let said = psql(connstr, &["SELECT 'let in'"])?;
        ensure!(said.contains(wanted), "{connstr}: {said}");
        Ok(())
    };
    refusal(&connstr("ann", "wrong"), "password authentication failed for user \"ann\"")?;
    refusal(&connstr("nobody", "wrong"), "password authentication failed for user \"nobody\"")?;
    refusal(&gateway.connstr_of("ann"), "no password supplied")?;
    refusal(&connstr("barred", "x"), "pg_hba.conf rejects")?;
    refusal(&format!("{ann} dbname=unknown"), "database \"unknown\" does not exist")?;
    refusal(&format!("{ann} replication=database"), "no replication connections")?;
    refusal(&format!("{ann} options='-c shardman.gateway=off'"), "let in")?;
    // The pools still have sessions of the role.
    admin.run("ALTER ROLE ann VALID UNTIL '2000-01-01'")?;
    refusal(&ann, "password authentication failed")?;
    admin.run("ALTER ROLE ann VALID UNTIL 'infinity' NOLOGIN")?;
    refusal(&ann, "not permitted to log in")?;

    let open =
        cluster.ctl_output(&["gateway", "--listen", "0.0.0.0:0", &cluster.superuser_connstr(1)])?;
    ensure!(open.status.code() == Some(2), "other machines need TLS");
    let ordinary =
        cluster.ctl_output(&["gateway", "--listen", "127.0.0.1:0", &cluster.connstr(1)])?;
    ensure!(ordinary.status.code() == Some(4), "the gateway's own role is no superuser");
    Ok(())
}
