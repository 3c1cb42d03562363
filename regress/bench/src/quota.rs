//! Gives each server the same small share of a core, by the CPU controller of cgroups version 1.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;

const CONTROLLER: &str = "/sys/fs/cgroup/cpu";
/// Microseconds in which a server may use its share.
const PERIOD: f64 = 20_000.0;

/// A control group for each of some servers. They are dropped after their servers, which leaves them empty.
pub struct Quotas(Vec<PathBuf>);

impl Quotas {
    /// Creates `count` groups without a limit.
    pub fn new(name: &str, count: u16) -> anyhow::Result<Quotas> {
        let mut quotas = Quotas(Vec::new());
        for number in 1..=count {
            let group = Path::new(CONTROLLER)
                .join(format!("shardman-{}-{name}-{number}", std::process::id()));
            fs::create_dir(&group).with_context(|| {
                format!("could not make {}; this needs root and cgroups version 1", group.display())
            })?;
            quotas.0.push(group.clone());
            write(&group, "cpu.cfs_period_us", PERIOD)?;
        }
        Ok(quotas)
    }

    /// Moves each postmaster into its group, with the processes that it has started.
    pub fn enter(&self, postmasters: &[u32]) -> anyhow::Result<()> {
        for (group, postmaster) in self.0.iter().zip(postmasters) {
            write(group, "cgroup.procs", postmaster)?;
            for child in crate::cpu::children_of(*postmaster)? {
                let moved = write(group, "cgroup.procs", child);
                // A process may end before it is moved.
                if Path::new(&format!("/proc/{child}")).exists() {
                    moved?;
                }
            }
        }
        Ok(())
    }

    /// Limits each server to a share of one core, or not at all.
    pub fn limit(&self, share: Option<f64>) -> anyhow::Result<()> {
        let quota = share.map_or(-1.0, |share| (share * PERIOD).round());
        self.0.iter().try_for_each(|group| write(group, "cpu.cfs_quota_us", quota))
    }
}

impl Drop for Quotas {
    fn drop(&mut self) {
        for group in &self.0 {
            if let Err(error) = fs::remove_dir(group) {
                eprintln!("could not remove {}: {error}", group.display());
            }
        }
    }
}

fn write(group: &Path, file: &str, value: impl ToString) -> anyhow::Result<()> {
    let path = group.join(file);
    fs::write(&path, value.to_string())
        .with_context(|| format!("could not write {}", path.display()))
}
