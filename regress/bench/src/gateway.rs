//! `shardmanctl gateway` in front of a cluster that is measured.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use anyhow::Context;

use crate::cpu;
use crate::tools::Tools;

/// A gateway that runs until it is dropped.
pub struct Gateway {
    child: Child,
    port: u16,
}

impl Gateway {
    /// Starts one for the cluster of the node on `node_port`.
    pub fn start(tools: &Tools, node_port: u16) -> anyhow::Result<Gateway> {
        let node = format!("host=127.0.0.1 port={node_port} user=postgres dbname=postgres");
        let mut command = tools.shardmanctl();
        command.args(["gateway", "--listen", "127.0.0.1:0", &node]).stdout(Stdio::piped());
        let child = command.spawn().context("could not run the gateway")?;
        let (mut gateway, mut address) = (Gateway { child, port: 0 }, String::new());
        BufReader::new(gateway.child.stdout.take().context("no output")?)
            .read_line(&mut address)?;
        let (_, port) = address.rsplit_once(':').context("the gateway has not started")?;
        gateway.port = port.trim().trim_end_matches('"').parse()?;
        Ok(gateway)
    }

    /// The port on which it listens.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The user and system seconds of all its threads so far.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        cpu::seconds_of(&[self.child.id()])
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // One that has ended already is fine as well.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
