//! What nodes say to each other, on the wire.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use regress::certificates::{Authority, write};
use regress::{Moment, Session, TestCluster, eventually, key_on_node};

use crate::operations::lost_disk::have_replicas;
use crate::waiting::code_of;

const BOUND: Duration = Duration::from_secs(30);
/// Where the nodes reach each other.
const HOST: &str = "127.0.0.2";

fn data_directory(session: &Session) -> anyhow::Result<PathBuf> {
    Ok(session.value("SHOW data_directory")?.into())
}

/// Has all nodes reach a node with an sslmode.
fn reach(cluster: &TestCluster, node: u16, sslmode: &str) -> anyhow::Result<()> {
    let port = cluster.port(node);
    cluster.superuser(1)?.run(&format!(
        "SELECT shardman.set_node_address({node}, 'host={HOST} port={port} sslmode={sslmode}')"
    ))
}

/// What a statement that reads another node's row says when it cannot.
fn refusal(cluster: &TestCluster, sql: &str) -> anyhow::Result<String> {
    let error = cluster.session(1)?.value(sql).err();
    error.map(|error| format!("{error:#}")).ok_or_else(|| anyhow::anyhow!("it was answered"))
}

/// Gives the two nodes of a running cluster certificates, and has them verify each other.
fn encrypt(cluster: &TestCluster, admins: &[Session; 2]) -> anyhow::Result<Authority> {
    let authority = Authority::new()?;
    for session in admins {
        let directory = data_directory(session)?;
        authority.certify(&directory, HOST)?;
        write(&directory.join("shardman"), "root.crt", &authority.certificate())?;
        session.run("ALTER SYSTEM SET ssl = on")?;
        session.run("SELECT pg_reload_conf()")?;
        eventually("the server encrypts", BOUND, || {
            Ok((session.value("SHOW ssl")? == "on").then_some(()))
        })?;
    }
    for node in [1, 2] {
        reach(cluster, node, "verify-full")?;
    }
    Ok(authority)
}

fn wait_until_all_is_encrypted(session: &Session) -> anyhow::Result<()> {
    let plain = "SELECT application_name, query FROM pg_stat_ssl JOIN pg_stat_activity USING (pid)
                 WHERE usename = 'shardman_node' AND NOT ssl";
    eventually("connections from before are gone", BOUND, || {
        let left = session.rows(plain)?;
        ensure!(left.is_empty(), "left: {left:?}");
        Ok(Some(()))
    })
}

#[test]
fn streams_to_replicas_are_encrypted_with_the_rest() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(2)?;
    let admins = [cluster.superuser(1)?, cluster.superuser(2)?];
    cluster.session(1)?.run("CREATE TABLE t (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 2, replicas = 1)")?;
    have_replicas(&[&cluster.superuser(1)?, &cluster.superuser(2)?])?;
    encrypt(&cluster, &admins)?;
    assert_eq!(code_of(&reach(&cluster, 2, "verify-full sslcrl=revoked.crl")), Some("0A000"));
    admins.iter().try_for_each(wait_until_all_is_encrypted)?;
    have_replicas(&admins.each_ref())
}

#[test]
fn nothing_that_nodes_say_can_be_read() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(2)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    let admins = [cluster.superuser(1)?, cluster.superuser(2)?];
    // The coordinator is late, so node 2 commits its part by a session with itself. That must not stay.
    let late = cluster.proxy(2).stop_at("COMMIT PREPARED", Moment::Request);
    thread::scope(|scope| {
        let creating = scope.spawn(|| {
            one.run("CREATE TABLE note (id int PRIMARY KEY, v text) WITH (distributed_by = 'id', num_parts = 4)")
        });
        late.wait(BOUND)?;
        eventually("node 2 has the table", BOUND, || {
            two.rows("SELECT 'note'::regclass").map(Some)
        })?;
        late.release();
        creating.join().expect("the session's thread")
    })?;
    let far = key_on_node(&cluster, "note", 2)?;
    let read = format!("SELECT v FROM note WHERE id = {far}");

    // The wire can be read: else the rest would show nothing.
    cluster.proxy(2).record();
    one.run(&format!("INSERT INTO note VALUES ({far}, 'in_clear_text')"))?;
    let has = |bytes: &[u8], text: &str| bytes.windows(text.len()).any(|it| it == text.as_bytes());
    assert!(has(&cluster.proxy(2).recorded(), "in_clear_text"));

    let authority = encrypt(&cluster, &admins)?;
    // A client's own connections are renewed when they are used next.
    assert_eq!(one.value(&read)?, "in_clear_text");
    for (node, session) in (1..).zip(&admins) {
        wait_until_all_is_encrypted(session)?;
        cluster.proxy(node).record();
    }
    // Longer than any record, in both directions, by every way that rows take.
    let long = |letter: &str| format!("repeat('{letter}_secret_', 20000)");
    one.run(&format!("UPDATE note SET v = {} WHERE id = {far}", long("a")))?;
    assert_eq!(one.value(&read)?, "a_secret_".repeat(20_000));
    one.run(&format!(
        "INSERT INTO note SELECT g + 100000, {} || g FROM generate_series(1, 40) g",
        long("b")
    ))?;
    let sums = "SELECT concat_ws(' ', count(*), sum(length(v)), count(DISTINCT v)) FROM note WHERE id > 100000";
    assert_eq!(two.value(sums)?, one.value(sums)?);
    one.run("CREATE INDEX secret_index ON note (id)")?;
    // A cancel request of its own.
    one.run("SET statement_timeout = 300")?;
    assert!(one.run(&format!("SELECT pg_sleep(60), v FROM note WHERE id = {far}")).is_err());
    one.run("RESET statement_timeout")?;
    let left = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT pg_sleep%' AND state = 'active'";
    eventually("the statement is cancelled", BOUND, || {
        Ok((admins[1].integer(left)? == 0).then_some(()))
    })?;
    for node in [1, 2] {
        let recorded = cluster.proxy(node).recorded();
        assert!(recorded.len() > 100_000, "node {node}: {} bytes", recorded.len());
        for text in ["secret", "SELECT", "shardman", &cluster.credential(1)?] {
            assert!(!has(&recorded, text), "{text} can be read on the way to node {node}");
        }
    }

    // An idle session is closed as the server expects it.
    one.run("SET shardman.idle_connection_timeout = 200")?;
    one.value(&read)?;
    let open = "SELECT count(*) FROM pg_stat_activity
                WHERE query LIKE '%shard%note%' AND usename = 'shardman_node'";
    eventually("the idle session is closed", BOUND, || {
        Ok((admins[1].integer(open)? == 0).then_some(()))
    })?;
    let log = std::fs::read_to_string(cluster.dir().join("node2.log"))?;
    let of_sessions = log.lines().filter(|line| line.contains("shardman of node"));
    let is_complaint = |line: &&str| ["SSL error", "could not"].iter().any(|it| line.contains(it));
    assert_eq!(of_sessions.filter(is_complaint).collect::<Vec<_>>(), Vec::<&str>::new());

    a_users_server(&cluster, &authority)?;

    // A certificate for another host, and one of another authority.
    let directory = data_directory(&admins[1])?;
    authority.certify(&directory, "127.0.0.3")?;
    admins[1].run("SELECT pg_reload_conf()")?;
    let text = refusal(&cluster, &read)?;
    assert!(text.contains("certificate") && text.contains("127.0.0.3"), "{text}");
    Authority::new()?.certify(&directory, HOST)?;
    admins[1].run("SELECT pg_reload_conf()")?;
    let text = refusal(&cluster, &read)?;
    assert!(text.contains("certificate"), "{text}");
    authority.certify(&directory, HOST)?;
    admins[1].run("SELECT pg_reload_conf()")?;
    eventually("the certificate counts", BOUND, || {
        Ok(cluster.session(1)?.value(&read).ok().filter(|v| v.len() > 100_000))
    })?;

    // A server that does not encrypt any more gets nothing.
    admins[1].run("ALTER SYSTEM SET ssl = off")?;
    admins[1].run("SELECT pg_reload_conf()")?;
    let text = refusal(&cluster, &read)?;
    assert!(text.contains("the server does not encrypt connections"), "{text}");
    Ok(())
}

/// The wrapper by itself has the options of libpq.
fn a_users_server(cluster: &TestCluster, authority: &Authority) -> anyhow::Result<()> {
    let (one, two) = (cluster.superuser(1)?, cluster.superuser(2)?);
    two.run(
        "CREATE VIEW own_connection AS SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()",
    )?;
    let roots = data_directory(&one)?;
    write(&roots, "known.crt", &authority.certificate())?;
    write(&roots, "unknown.crt", &Authority::new()?.certificate())?;
    one.run(&format!(
        "CREATE SERVER other FOREIGN DATA WRAPPER shardman_fdw
             OPTIONS (host '{HOST}', port '{}', dbname 'postgres');
         CREATE USER MAPPING FOR postgres SERVER other;
         CREATE FOREIGN TABLE own_connection (ssl bool) SERVER other",
        cluster.port(2)
    ))?;
    let is_encrypted = || one.value("SELECT ssl FROM own_connection");
    assert_eq!(is_encrypted()?, "t", "sslmode is prefer");
    one.run("ALTER SERVER other OPTIONS (sslmode 'disable')")?;
    assert_eq!(is_encrypted()?, "f");
    let known = roots.join("known.crt");
    let options = format!("SET sslmode 'verify-full', ADD sslrootcert '{}'", known.display());
    one.run(&format!("ALTER SERVER other OPTIONS ({options}, ADD channel_binding 'disable')"))?;
    assert_eq!(is_encrypted()?, "t");
    let unknown = roots.join("unknown.crt");
    one.run(&format!("ALTER SERVER other OPTIONS (SET sslrootcert '{}')", unknown.display()))?;
    let error = format!("{:#}", is_encrypted().expect_err("the authority is another"));
    assert!(error.contains("certificate"), "{error}");
    one.run("ALTER SERVER other OPTIONS (SET sslmode 'disable', SET channel_binding 'require')")?;
    let error = format!("{:#}", is_encrypted().expect_err("nothing binds the password"));
    assert!(error.contains("channel_binding is required"), "{error}");
    Ok(())
}

#[test]
fn an_sslmode_that_would_cut_a_running_node_off_is_refused() -> anyhow::Result<()> {
    let cluster = TestCluster::with_proxies(2)?;
    let error = reach(&cluster, 2, "require").expect_err("the server has no certificate");
    assert!(format!("{error:#}").contains("does not encrypt connections"), "{error:#}");
    // 127.2 is another name of `HOST`.
    let renamed = format!("host=127.2 port={} sslmode=require", cluster.port(2));
    cluster.superuser(1)?.failure(&format!("SELECT shardman.set_node_address(2, '{renamed}')"))?;
    let required = "SELECT count(*) FROM shardman.nodes WHERE connstring ~ 'require'";
    assert_eq!(cluster.superuser(1)?.integer(required)?, 0);
    Ok(())
}
