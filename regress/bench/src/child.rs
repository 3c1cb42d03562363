//! Runs a subject in its own process, so that a panic or a hang costs only the rest of its table.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use crate::options::Options;
use crate::tools::{Tools, output};

/// Runs the command `line` of the template. Its output is added to `text` even if it fails.
pub fn run(tools: &Tools, options: &Options, line: &str, text: &mut String) -> anyhow::Result<()> {
    let base = options.dir.clone().unwrap_or_else(std::env::temp_dir);
    let dir = base.join(format!("shardman-subject-{}", std::process::id()));
    fs::create_dir_all(&dir).with_context(|| format!("could not make {}", dir.display()))?;
    let ended = Command::new("timeout")
        .arg("--verbose")
        .arg(options.timeout.to_string())
        .arg(std::env::current_exe()?)
        .args(line.split(' ').skip(1))
        .env("SHARDMAN_TEST_DIR", &dir)
        .stderr(Stdio::inherit())
        .output()
        .context("could not run timeout")?;
    text.push_str(&String::from_utf8_lossy(&ended.stdout));
    // A process that was killed leaves its servers running.
    for entry in fs::read_dir(&dir)? {
        let cluster = entry?.path();
        if cluster.join("node1").exists() {
            let mut destroy = tools.shardmanctl();
            destroy.args(["dev", "destroy", "--dir"]).arg(cluster);
            output(destroy, "shardmanctl dev destroy")?;
        }
    }
    fs::remove_dir_all(&dir).with_context(|| format!("could not remove {}", dir.display()))?;
    ensure!(ended.status.success(), "{}", ended.status);
    Ok(())
}
