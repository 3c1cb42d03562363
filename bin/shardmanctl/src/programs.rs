//! PostgreSQL's own programs, run as the account that runs servers.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;

use anyhow::{Context, bail};
use tls::driver::Config;

use crate::account::Account;
use crate::binaries::{Binaries, indent, run, run_reading};
use crate::exit::BadUsage;

/// The file that ALTER SYSTEM writes.
pub const AUTO_CONF: &str = "postgresql.auto.conf";

/// The location of PostgreSQL's programs, and the credentials with which they run.
pub struct Programs {
    pub account: Account,
    binaries: Binaries,
    password: Option<String>,
}

impl Programs {
    /// Finds the programs in `pg_bindir`, or where pg_config says. They log in with the password of `login`.
    pub fn find(pg_bindir: Option<&Path>, login: &Config) -> anyhow::Result<Self> {
        let password = login.get_password().map(|it| String::from_utf8_lossy(it).into_owned());
        Ok(Programs {
            account: Account::for_servers()?,
            binaries: Binaries::find(pg_bindir)?,
            password,
        })
    }

    /// Builds a command that runs `program`.
    pub fn command(&self, program: &str) -> Command {
        let mut command = self.account.command(self.binaries.program(program));
        if let Some(password) = &self.password {
            command.env("PGPASSWORD", password);
        }
        command
    }

    /// The value of the line of pg_controldata that begins with `label`; `None` if `pgdata` is no data directory.
    pub fn control_value<T: FromStr>(
        &self,
        pgdata: &Path,
        label: &str,
    ) -> anyhow::Result<Option<T>> {
        let mut control = self.command("pg_controldata");
        let output = control
            .env("LC_ALL", "C")
            .arg(pgdata)
            .output()
            .context("could not run pg_controldata")?;
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(text.lines().find_map(|line| line.strip_prefix(label)?.trim().parse().ok()))
    }

    /// The system identifier of a data directory; `None` if `pgdata` is none.
    pub fn system_identifier(&self, pgdata: &Path) -> anyhow::Result<Option<u64>> {
        self.control_value(pgdata, "Database system identifier:")
    }

    /// Takes a base backup of the server at `conninfo`. `look` receives the bytes copied so far and the total.
    pub fn copy(
        &self,
        conninfo: &str,
        pgdata: &Path,
        options: &[&str],
        look: impl Fn(u64, u64),
    ) -> anyhow::Result<()> {
        let mut copy = self.command("pg_basebackup");
        copy.args(["--dbname", conninfo, "--checkpoint", "fast", "--progress"]).args(options);
        copy.arg("--pgdata").arg(pgdata);
        run_reading(copy, "pg_basebackup", |line| watch(line, &look))
    }

    /// Starts a server; the error says where its log is.
    pub fn start(&self, pgdata: &Path) -> anyhow::Result<()> {
        check_for_pg_ctl(pgdata)?;
        let log = format!("{}.log", pgdata.display());
        let mut start = self.command("pg_ctl");
        // The timeout is long because a restored server replays its WAL first.
        start.args(["start", "--wait", "--timeout", "3600", "--log", &log, "--pgdata"]).arg(pgdata);
        run(start, "pg_ctl start").map_err(|error| error.context(format!("its log is {log}")))
    }

    /// Stops a server, ending its sessions.
    pub fn stop(&self, pgdata: &Path) -> anyhow::Result<()> {
        let mut stop = self.command("pg_ctl");
        stop.args(["stop", "--wait", "--timeout", "3600", "--mode", "fast", "--pgdata"])
            .arg(pgdata);
        run(stop, "pg_ctl stop")
    }

    /// The value that the configuration files in `pgdata` give a setting.
    pub fn configured(&self, pgdata: &Path, name: &str) -> anyhow::Result<String> {
        let mut postgres = self.command("postgres");
        postgres.args(["-C", name, "-D"]).arg(pgdata);
        let output = postgres.output().context("could not run postgres")?;
        if !output.status.success() {
            let reason = indent(&String::from_utf8_lossy(&output.stderr));
            bail!("could not read the configuration in {}:\n{reason}", pgdata.display());
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim_end_matches('\n').to_owned())
    }

    /// Keeps the copy of a server out of the original's files, which its configuration may name by
    /// absolute paths. With the original's `data_directory` it would even run there.
    pub fn confine(&self, pgdata: &Path) -> anyhow::Result<()> {
        let own = pgdata.display().to_string();
        if Path::new(&self.configured(pgdata, "data_directory")?) != pgdata {
            // PostgreSQL looks for postgresql.auto.conf in the directory that this setting names.
            append(
                &pgdata.join("postgresql.conf"),
                &format!("\n{}", setting("data_directory", &own)),
            )?;
        }
        if !self.configured(pgdata, "external_pid_file")?.is_empty() {
            add_settings(pgdata, &[("external_pid_file", &format!("{own}/external.pid"))])?;
        }
        Ok(())
    }
}

/// Makes a path that the user gave absolute, since programs run in `/`.
pub fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    std::path::absolute(path).with_context(|| format!("could not find {}", path.display()))
}

/// Refuses a path that `pg_ctl start` would have the shell interpret: it only puts it in double
/// quotes. Line breaks are refused, too, since ALTER SYSTEM cannot keep them in a setting.
pub fn check_for_pg_ctl(path: &Path) -> anyhow::Result<()> {
    if path.to_str().is_none_or(|text| text.contains(['"', '$', '`', '\\', '\n', '\r'])) {
        bail!(BadUsage(format!(
            "a server cannot use the path {path:?}: it must be UTF-8 without \", $, `, \\ and line breaks"
        )));
    }
    Ok(())
}

/// Quotes `text` as one word of a shell command.
pub fn shell_quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Passes a progress report of pg_basebackup or pg_rewind to `look`. Returns false for any other line.
pub fn watch(line: &str, look: impl Fn(u64, u64)) -> bool {
    let Some((done, total)) = progress_in(line) else { return false };
    look(done * 1024, total * 1024);
    true
}

/// The kilobytes in ` 1234/56789 kB (2%), 0/1 tablespace`, whose words are the user's language.
fn progress_in(line: &str) -> Option<(u64, u64)> {
    let (done, rest) = line.trim_start().split_once('/')?;
    let (total, _) = rest.split_once(" kB ")?;
    Some((done.parse().ok()?, total.parse().ok()?))
}

/// A line of postgresql.conf.
pub fn setting(name: &str, value: &str) -> String {
    let value = value.replace('\\', "\\\\").replace('\'', "''");
    format!("{name} = '{}'\n", value.replace('\n', "\\n").replace('\r', "\\r"))
}

/// Appends settings to those of ALTER SYSTEM, which override all other files. The last assignment wins.
pub fn add_settings(pgdata: &Path, settings: &[(&str, &str)]) -> anyhow::Result<()> {
    let text: String = settings.iter().map(|(name, value)| setting(name, value)).collect();
    append(&pgdata.join(AUTO_CONF), &text)
}

fn append(path: &Path, text: &str) -> anyhow::Result<()> {
    let file = OpenOptions::new().append(true).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .with_context(|| format!("could not write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_cannot_end_its_line_or_its_word() {
        assert_eq!(setting("a", "x'\nport = 1"), "a = 'x''\\nport = 1'\n");
        let text = "it's $(id) `id` \\ \"";
        let script = format!("printf %s {}", shell_quoted(text));
        let printed = Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(printed.stdout, text.as_bytes());
    }

    #[test]
    fn paths_that_the_shell_would_expand_are_refused() {
        assert!(check_for_pg_ctl(Path::new("/srv/it's 100% größer")).is_ok());
        for path in ["/srv/$(id)", "/srv/`id`", "/srv/a\"b", "/srv/a\nb"] {
            assert!(check_for_pg_ctl(Path::new(path)).is_err(), "{path}");
        }
    }

    #[test]
    fn progress_is_told_from_errors() {
        let copied = "  7680/23456 kB (32%), 0/1 tablespace";
        assert_eq!(progress_in(copied), Some((7680, 23456)));
        assert_eq!(progress_in("23456/23456 kB (100%) copied"), Some((23456, 23456)));
        let error = "pg_basebackup: error: could not write to file \"/a/1/2 kB \"";
        assert_eq!(progress_in(error), None);
    }
}
