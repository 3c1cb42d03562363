//! Connections that must not be made: in clear text to a server that encrypts, to a server that skips
//! a step of the login, and from a new cluster to a server that is not its own.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use regress::certificates::write;
use regress::{Session, Shape, TestCluster, eventually};

const BOUND: Duration = Duration::from_secs(30);

/// As in PostgreSQL's manual. OpenSSL before 3.2 makes a certificate of X.509 version 1 with it.
const RECIPE: [&str; 3] = [
    "req -new -x509 -nodes -out root.crt -keyout root.key -subj /CN=root",
    "req -new -nodes -out server.csr -keyout server.key -subj /CN=127.0.0.1",
    "x509 -req -in server.csr -CA root.crt -CAkey root.key -CAcreateserial -out server.crt",
];

fn set(session: &Session, name: &str, value: &str) -> anyhow::Result<()> {
    session.run(&format!("ALTER SYSTEM SET {name} = '{value}'"))?;
    session.run("SELECT pg_reload_conf()")?;
    eventually("the setting is in force", BOUND, || {
        Ok((session.value(&format!("SHOW {name}"))? == value).then_some(()))
    })
}

#[test]
fn nothing_goes_in_clear_text_to_a_server_that_encrypts() -> anyhow::Result<()> {
    let cluster = TestCluster::up(2)?;
    let (one, two) = (cluster.superuser(1)?, cluster.superuser(2)?);
    let made = tempfile::tempdir()?;
    for command in RECIPE {
        let output =
            Command::new("openssl").args(command.split(' ')).current_dir(&made).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    let directory = PathBuf::from(two.value("SHOW data_directory")?);
    for name in ["root.crt", "server.crt", "server.key"] {
        write(&directory, name, &std::fs::read_to_string(made.path().join(name))?)?;
    }
    set(&two, "ssl", "on")?;
    let own = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    let by_node = format!("SELECT * FROM shardman.node_query('2', '{own}') AS t (ssl bool)");
    let by_program = || cluster.ctl(&["sql", &cluster.superuser_connstr(2), "--command", own]);
    assert_eq!(cluster.superuser(1)?.value(&by_node)?, "t");
    let answer = by_program()?.to_string();
    assert!(answer.contains("\"t\""), "{answer}");

    two.run(&format!("CREATE VIEW own_connection AS {own}"))?;
    one.run(&format!(
        "CREATE SERVER other FOREIGN DATA WRAPPER shardman_fdw
             OPTIONS (host '127.0.0.1', port '{}', dbname 'postgres', sslmode 'verify-full', sslrootcert '{}');
         CREATE USER MAPPING FOR postgres SERVER other;
         CREATE FOREIGN TABLE own_connection (ssl bool) SERVER other",
        cluster.port(2),
        directory.join("root.crt").display()
    ))?;
    assert_eq!(one.value("TABLE own_connection")?, "t");
    one.run("ALTER SERVER other OPTIONS (DROP sslmode, SET sslrootcert 'system')")?;
    assert_eq!(one.failure("TABLE own_connection")?.code().code(), "08001");

    // libpq encrypts with TLS 1.2, which shardman does not speak.
    set(&two, "ssl_max_protocol_version", "TLSv1.2")?;
    let refused = cluster.superuser(1)?.failure(&by_node)?;
    assert!(format!("{refused:?}").contains("TLS 1.3 handshake failed"), "{refused:?}");
    let refused = by_program().expect_err("shardmanctl has connected in clear text");
    assert!(format!("{refused:#}").contains("TLS"), "{refused:#}");
    Ok(())
}

/// An authentication message of a server.
fn request(code: u32, rest: &[u8]) -> Vec<u8> {
    [b"R", &(rest.len() as u32 + 8).to_be_bytes()[..], &code.to_be_bytes(), rest].concat()
}

/// Reads the body of a client's message whose type byte, if it has one, was read.
fn skip_message(client: &mut TcpStream) -> anyhow::Result<()> {
    let mut length = [0; 4];
    client.read_exact(&mut length)?;
    Ok(client.read_exact(&mut vec![0; u32::from_be_bytes(length) as usize - 4])?)
}

/// Stands in for a server that does not know the password: begins SCRAM if it is to, and sends `then`.
/// Returns whether the client has sent anything after that.
fn stand_in(listener: &TcpListener, begins_scram: bool, then: &[u8]) -> anyhow::Result<bool> {
    let mut client = eventually("the client connects", BOUND, || Ok(Some(listener.accept()?.0)))?;
    client.set_read_timeout(Some(BOUND))?;
    skip_message(&mut client)?;
    if begins_scram {
        client.write_all(&request(10, b"SCRAM-SHA-256\0\0"))?;
        client.read_exact(&mut [0])?;
        skip_message(&mut client)?;
    }
    client.write_all(then)?;
    Ok(client.read(&mut [0])? > 0)
}

#[test]
fn a_server_that_skips_a_step_of_the_login_gets_nothing() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    listener.set_nonblocking(true)?;
    cluster.superuser(1)?.run(&format!(
        "CREATE SERVER s FOREIGN DATA WRAPPER shardman_fdw OPTIONS (host '127.0.0.1', port '{}', sslmode 'disable');
         GRANT USAGE ON FOREIGN SERVER s TO app",
        listener.local_addr()?.port()
    ))?;
    session.run(
        "CREATE USER MAPPING FOR app SERVER s OPTIONS (password 'secret');
         CREATE FOREIGN TABLE f (id int) SERVER s",
    )?;
    let ready = b"Z\0\0\0\x05I".to_vec();
    for (begins_scram, then, reason) in [
        (true, [request(0, b""), ready.clone()].concat(), "could not prove"),
        (true, request(3, b""), "could not prove"),
        (false, ready, "skipped authentication"),
    ] {
        let (error, has_sent) = thread::scope(|scope| {
            let server = scope.spawn(|| stand_in(&listener, begins_scram, &then));
            (session.failure("TABLE f"), server.join().expect("the stand-in's thread"))
        });
        assert!(!has_sent?, "the client has gone on after {then:?}");
        let error = format!("{:?}", error?);
        assert!(error.contains(reason), "{error}");
    }
    Ok(())
}

#[test]
fn a_cluster_is_not_created_at_the_address_of_another_server() -> anyhow::Result<()> {
    let config = ["shared_preload_libraries=shardman"];
    let servers = TestCluster::untouched(&Shape { nodes: 2, is_plain: true, config: &config })?;
    let one = servers.session(1)?;
    one.run("CREATE EXTENSION shardman")?;
    let create = |node| format!("SELECT shardman.create_cluster('{}')", servers.connstr(node));
    let error = one.failure(&create(2))?;
    assert!(error.message().ends_with("leads to another server"), "{error:?}");
    assert_eq!(one.rows("SELECT shardman.my_id()")?, [[None]]);
    assert_eq!(one.integer(&create(1))?, 1);
    Ok(())
}
