//! Stops a server process at a place that the extension names with `pg::failpoint::reach`.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use crate::{PausedProcess, TestCluster, eventually};

const TIMEOUT: Duration = Duration::from_secs(90);

/// A failpoint that will stop the first process of a cluster that reaches it.
pub struct Failpoint {
    directory: PathBuf,
    name: String,
}

impl Failpoint {
    /// Arms the failpoint `name` on all nodes.
    pub fn arm(cluster: &TestCluster, name: &str) -> anyhow::Result<Self> {
        let directory = cluster.failpoint_directory();
        fs::write(directory.join(format!("{name}.failpoint")), "")?;
        Ok(Self { directory, name: name.to_owned() })
    }

    /// Waits until a process has stopped there.
    pub fn reached(self) -> anyhow::Result<PausedProcess> {
        let Self { directory, name } = self;
        let pid = eventually(&format!("a process stops at {name}"), TIMEOUT, || {
            for entry in directory.read_dir()? {
                let file = entry?.file_name().to_string_lossy().into_owned();
                if let Some(pid) = file.strip_prefix(&format!("{name}."))
                    && pid != "failpoint"
                    && fs::read_to_string(format!("/proc/{pid}/status"))?.contains("(stopped)")
                {
                    return Ok(Some(pid.to_owned()));
                }
            }
            Ok(None)
        })?;
        fs::remove_file(directory.join(format!("{name}.{pid}")))?;
        PausedProcess::stop(&pid)
    }
}
