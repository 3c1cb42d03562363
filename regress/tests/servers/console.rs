//! `shardmanctl console`, asked as a browser and as Prometheus ask it.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use regress::{TestCluster, eventually, shardmanctl};
use serde_json::Value;

const BOUND: Duration = Duration::from_secs(30);

/// One that runs until the test ends.
struct Console {
    child: Child,
    /// Host and port.
    address: String,
}

impl Console {
    fn start(cluster: &TestCluster, node: u16) -> anyhow::Result<Console> {
        let mut child = Command::new(shardmanctl()?)
            .args(["console", "--listen", "127.0.0.1:0", &cluster.superuser_connstr(node)])
            .stdout(Stdio::piped())
            .spawn()
            .context("could not run the console")?;
        let mut line = String::new();
        let out = child.stdout.take().context("no output")?;
        BufReader::new(out).read_line(&mut line).context("the console says nothing")?;
        let address = line.trim().trim_start_matches("http://").trim_end_matches('/').to_owned();
        Ok(Console { child, address })
    }

    /// Status and body of an answer.
    fn get(&self, path: &str, host: &str) -> anyhow::Result<(u16, String)> {
        let mut stream = TcpStream::connect(&self.address)?;
        stream.set_read_timeout(Some(BOUND))?;
        write!(stream, "GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let (head, body) = answer.split_once("\r\n\r\n").context("no end of the headers")?;
        let status = head.split(' ').nth(1).context("no status")?.parse()?;
        Ok((status, body.to_owned()))
    }

    /// The rows of an answer.
    fn rows(&self, question: &str) -> anyhow::Result<Vec<Value>> {
        let (status, body) = self.get(&format!("/data/{question}"), "localhost")?;
        ensure!(status == 200, "{question}: {status} {body}");
        serde_json::from_str(&body).with_context(|| format!("{question}: {body}"))
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        // One that has ended already is fine as well.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

#[test]
fn the_console_goes_on_without_the_node_that_was_named() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (one, two) = (cluster.session(1)?, cluster.session(2)?);
    one.run("CREATE TABLE t (id integer PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 6)")?;
    let console = Console::start(&cluster, 1)?;

    let (status, page) = console.get("/", &console.address)?;
    ensure!(status == 200 && page.contains("console.js"), "{status} {page}");
    for file in ["/console.js", "/console.css"] {
        ensure!(console.get(file, "localhost")?.0 == 200, "{file}");
    }
    ensure!(console.get("/data/nodes", "shop.example")?.0 == 403, "another site may read it");
    ensure!(console.get("/data/pg_authid", "localhost")?.0 == 404, "an unknown question");
    ensure!(console.rows("parts")?.len() == 6, "other partitions");
    for question in ["moves", "progress", "jobs", "waits", "statements"] {
        ensure!(console.rows(question)?.is_empty(), "{question}");
    }
    let wrong = |rows: Vec<Value>| rows.into_iter().filter(|row| row["ok"] != true).count();
    ensure!(wrong(console.rows("health")?) == 0, "all is well");

    two.run("CREATE TABLE own (); BEGIN; LOCK own; PREPARE TRANSACTION 'mine'")?;
    let (status, text) = console.get("/metrics", "localhost")?;
    let value = |name: &str| {
        text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok())
    };
    ensure!(status == 200, "{status} {text}");
    ensure!(value("shardman_node_up{node=\"3\",name=\"node3\"}") == Some(1.0), "{text}");
    let prepared = value("shardman_oldest_prepared_seconds{node=\"2\",name=\"node2\"}");
    ensure!(prepared.is_some_and(|age| age > 0.0), "{text}");
    two.run("ROLLBACK PREPARED 'mine'")?;

    cluster.on_node("kill", 1)?;
    eventually("another node tells of the lost one", BOUND, || {
        let nodes = console.rows("nodes")?;
        let answers: Vec<bool> = nodes.iter().map(|node| node["answers"] == true).collect();
        Ok((answers == [false, true, true]).then_some(()))
    })?;
    Ok(())
}
