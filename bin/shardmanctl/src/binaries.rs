//! Finding PostgreSQL's programs and checking their version.

use std::io::{BufRead, BufReader};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

use crate::exit::Refused;

/// The major versions of PostgreSQL that the extension can be built for. Those after 15 are for
/// work on shardman itself: some statements still fail there.
const MAJORS: RangeInclusive<u32> = 15..=18;

/// A directory with `initdb`, `pg_ctl` and `postgres`.
pub struct Binaries {
    dir: PathBuf,
}

impl Binaries {
    /// Uses the directory `named` if given, else the one that pg_config reports, else Debian's newest.
    pub fn find(named: Option<&Path>) -> anyhow::Result<Self> {
        let dir = match named {
            Some(dir) => dir.to_path_buf(),
            None => from_pg_config().unwrap_or_else(debian_bindir),
        };
        let binaries = Self { dir };
        for program in ["initdb", "pg_ctl", "postgres"] {
            if !binaries.program(program).is_file() {
                bail!(Refused(format!(
                    "there is no {program} in {}; install PostgreSQL (bin/setup does) or name \
                     the directory with --pg-bindir or SHARDMAN_PG_BINDIR",
                    binaries.dir.display()
                )));
            }
        }
        let major = binaries.major_version()?;
        if !MAJORS.contains(&major) {
            bail!(Refused(format!(
                "{} has PostgreSQL {major}; shardman needs PostgreSQL {} to {}: name another \
                 directory with --pg-bindir or SHARDMAN_PG_BINDIR",
                binaries.dir.display(),
                MAJORS.start(),
                MAJORS.end()
            )));
        }
        Ok(binaries)
    }

    /// The path of one program.
    pub fn program(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The directory that contains the programs.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn major_version(&self) -> anyhow::Result<u32> {
        // The server's program takes several times as long to load.
        let output = Command::new(self.program("pg_ctl"))
            .arg("--version")
            .output()
            .context("could not run pg_ctl --version")?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        parse_major(&text).with_context(|| format!("could not read a version from \"{text}\""))
    }
}

/// Runs a program. If it fails, the error includes its output.
pub fn run(command: Command, name: &str) -> anyhow::Result<()> {
    output_of(command, name).map(drop)
}

/// Runs a program and returns its standard output.
pub fn output_of(mut command: Command, name: &str) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("could not run {name}"))?;
    if !output.status.success() {
        let text = [output.stdout, output.stderr].concat();
        bail!("{name} failed ({}):\n{}", output.status, indent(&String::from_utf8_lossy(&text)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a program and passes each line of its standard error to `read` at once. `read` returns whether the line was a
/// progress report; only the other lines are included in an error.
pub fn run_reading(
    mut command: Command,
    name: &str,
    mut read: impl FnMut(&str) -> bool,
) -> anyhow::Result<()> {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("could not run {name}"))?;
    let mut said = String::new();
    for line in child.stderr.take().into_iter().flat_map(|pipe| BufReader::new(pipe).split(b'\n')) {
        let line = line.with_context(|| format!("could not read what {name} says"))?;
        let line = String::from_utf8_lossy(&line);
        if !read(&line) {
            said += &format!("{line}\n");
        }
    }
    let status = child.wait().with_context(|| format!("{name} was lost"))?;
    if !status.success() {
        bail!("{name} failed ({status}):\n{}", indent(&said));
    }
    Ok(())
}

/// Indents another program's output for inclusion in a message.
pub fn indent(text: &str) -> String {
    text.trim_end().lines().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}

fn from_pg_config() -> Option<PathBuf> {
    let program = std::env::var_os("SHARDMAN_PG_CONFIG").unwrap_or_else(|| "pg_config".into());
    let output = Command::new(program).arg("--bindir").output().ok()?;
    let dir = PathBuf::from(String::from_utf8(output.stdout).ok()?.trim());
    dir.join("postgres").is_file().then_some(dir)
}

fn debian_bindir() -> PathBuf {
    let of = |major| PathBuf::from(format!("/usr/lib/postgresql/{major}/bin"));
    let installed = MAJORS.rev().map(of).find(|dir| dir.join("postgres").is_file());
    installed.unwrap_or_else(|| of(*MAJORS.start()))
}

/// The major version in `postgres (PostgreSQL) 15.20 (Debian …)`.
fn parse_major(text: &str) -> Option<u32> {
    let version =
        text.split_whitespace().find(|word| word.starts_with(|c: char| c.is_numeric()))?;
    let digits: String = version.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn major_version_is_read_from_releases_and_betas() {
        let debian = "postgres (PostgreSQL) 15.20 (Debian 15.20-0+deb12u1)";
        assert_eq!(parse_major(debian), Some(15));
        assert_eq!(parse_major("postgres (PostgreSQL) 18beta1"), Some(18));
        assert_eq!(parse_major("nothing"), None);
    }
}
