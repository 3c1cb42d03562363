//! `shardmanctl gateway` in front of a cluster under test.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use anyhow::Context;

use crate::{ORDINARY_ROLE, Session, TestCluster, shardmanctl};

/// A gateway that runs until it is dropped.
pub struct Gateway {
    child: Child,
    port: u16,
}

impl Gateway {
    /// Starts one with these options, which knows of node 1 at first.
    pub fn start(cluster: &TestCluster, options: &[&str]) -> anyhow::Result<Gateway> {
        let child = Command::new(shardmanctl()?)
            .args(["gateway", "--listen", "127.0.0.1:0", &cluster.superuser_connstr(1)])
            .args(["--connect-timeout", "60"])
            .args(options)
            .stdout(Stdio::piped())
            .spawn()
            .context("could not run the gateway")?;
        let (mut gateway, mut address) = (Gateway { child, port: 0 }, String::new());
        let output = gateway.child.stdout.take().context("no output")?;
        BufReader::new(output).read_line(&mut address)?;
        let (_, port) = address.trim().rsplit_once(':').context("the gateway has not started")?;
        gateway.port = port.parse()?;
        Ok(gateway)
    }

    /// The port on which it listens.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// How psql would connect as `role`.
    pub fn connstr_of(&self, role: &str) -> String {
        format!("host=127.0.0.1 port={} user={role} dbname=postgres", self.port)
    }

    /// A new client, which is the ordinary role.
    pub fn session(&self) -> anyhow::Result<Session> {
        Session::open(&self.connstr_of(ORDINARY_ROLE))
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // One that has ended already is fine as well.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
