//! Applications on the drivers and ORMs that people use (`regress/apps`), the same
//! on one PostgreSQL and on a cluster, where each connection leads to another node.
//! They look at their results themselves.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Instant;

use anyhow::{Context, ensure};
use regress::{Balancer, Gateway, ORDINARY_ROLE, TestCluster};

use crate::manual::{blocks, page};
use crate::privileges::superusers;

/// For one application; its statements have closer bounds.
const BOUND_SECONDS: &str = "240";
/// For what is installed, from the registries.
const SETUP_BOUND_SECONDS: &str = "600";

/// Their folders.
const APPLICATIONS: [&str; 4] = ["psycopg", "sqlalchemy", "django", "node"];

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("apps")
}

fn said(output: &Output) -> String {
    let streams = [&output.stdout, &output.stderr];
    streams.map(|stream| String::from_utf8_lossy(stream).into_owned()).concat()
}

/// What runs them.
struct Tools {
    python: String,
    node_path: String,
}

impl Tools {
    fn install() -> anyhow::Result<Self> {
        let output = Command::new("timeout")
            .args(["--kill-after=5", SETUP_BOUND_SECONDS])
            .arg(folder().join("setup"))
            .output()?;
        ensure!(output.status.success(), "regress/apps/setup: {}", said(&output));
        let printed = String::from_utf8(output.stdout)?;
        let value = |name: &str| {
            let line = printed.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
            line.map(str::to_owned).with_context(|| format!("no {name} in: {printed}"))
        };
        Ok(Self { python: value("PYTHON")?, node_path: value("NODE_PATH")? })
    }

    /// Runs an application to its end.
    fn run(&self, application: &str, port: u16) -> anyhow::Result<()> {
        let file = if application == "node" { "app.js" } else { "app.py" };
        let start = Instant::now();
        finish(self.script(application, file).env("PGPORT", port.to_string()))
            .context(application.to_owned())?;
        println!("{application}: {:.1} s", start.elapsed().as_secs_f32());
        Ok(())
    }

    /// The command for a script in one of the folders.
    fn script(&self, application: &str, file: &str) -> Command {
        let program = if file.ends_with(".js") { "node" } else { &self.python };
        let mut command = Command::new("timeout");
        command
            .args(["--kill-after=5", BOUND_SECONDS, program, file])
            .current_dir(folder().join(application))
            .env("PGHOST", "127.0.0.1")
            .env("PGUSER", ORDINARY_ROLE)
            .env("PGDATABASE", "postgres")
            .env("NODE_PATH", &self.node_path)
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .env_remove("PGOPTIONS");
        command
    }
}

/// Runs a script, which must say that it has reached its end.
fn finish(script: &mut Command) -> anyhow::Result<()> {
    let output = script.output()?;
    let is_done = output.status.success() && said(&output).contains("all done");
    ensure!(is_done, "ended with {}:\n{}", output.status, said(&output));
    Ok(())
}

#[test]
fn applications_run_unchanged() -> anyhow::Result<()> {
    let tools = Tools::install()?;
    {
        let plain = TestCluster::plain()?;
        for application in APPLICATIONS {
            tools.run(application, plain.port(1)).context("on one PostgreSQL")?;
        }
    }
    let cluster = TestCluster::up(3)?;
    let balancer = Balancer::start((1..=3).map(|node| cluster.port(node)).collect())?;
    for application in APPLICATIONS {
        tools.run(application, balancer.port()).context("on a cluster")?;
    }
    regress::schemas_are_equal(&superusers(&cluster)?)
}

#[test]
fn applications_run_unchanged_through_a_gateway() -> anyhow::Result<()> {
    let (tools, cluster) = (Tools::install()?, TestCluster::up(3)?);
    let gateway = Gateway::start(&cluster, &[])?;
    APPLICATIONS.iter().try_for_each(|application| tools.run(application, gateway.port()))
}

#[test]
fn the_pools_of_the_manual_find_the_node_of_a_key_and_follow_a_move() -> anyhow::Result<()> {
    let (tools, modules) = (Tools::install()?, tempfile::tempdir()?);
    let page = page("docs/pools.md")?;
    let cluster = TestCluster::up(3)?;
    cluster.session(1)?.run(
        "CREATE TABLE orders (id bigint PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 6);
         INSERT INTO orders SELECT generate_series(1, 40)",
    )?;
    for (language, module, check) in
        [("python", "node_pools.py", "check.py"), ("js", "node_pools.mjs", "check.js")]
    {
        std::fs::write(modules.path().join(module), blocks(&page, language))?;
        let mut script = tools.script("pools", check);
        script
            .args((1..=3).map(|node| cluster.port(node).to_string()))
            .env("PYTHONPATH", modules.path())
            .env("NODE_PATH", std::env::join_paths([Path::new(&tools.node_path), modules.path()])?);
        finish(&mut script).context(language)?;
    }
    Ok(())
}
