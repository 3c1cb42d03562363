//! Servers as packages install them: what initdb makes, and nothing else.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context, ensure};

use crate::account;
use crate::logs::{self, Tolerated};
use crate::places;
use crate::ports::PortBlock;
use crate::session::Session;

/// Where they are reached.
const HOST: &str = "127.0.0.1";

/// Some of them, on ports of their own. Dropped, they and their files are gone.
pub struct Installed {
    directory: PathBuf,
    ports: PortBlock,
}

impl Installed {
    /// Starts `count` servers, numbered from 1.
    pub fn start(count: u16) -> anyhow::Result<Self> {
        crate::admission::wait_for_turn()?;
        let servers = Self { directory: places::scratch("i")?, ports: PortBlock::reserve()? };
        fs::create_dir(&servers.directory)?;
        account::own(&servers.directory)?;
        for server in 1..=count {
            let mut initdb = servers.program("initdb")?;
            initdb.args([
                "--no-sync",
                "--username=postgres",
                "--locale=C.UTF-8",
                "--encoding=UTF8",
            ]);
            initdb.arg("--pgdata").arg(servers.pgdata(server));
            let output = initdb.output().context("could not run initdb")?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            servers.set(server, &format!("port = {}", servers.port(server)))?;
            servers.set(
                server,
                &format!("unix_socket_directories = '{}'", servers.directory.display()),
            )?;
            servers.set(server, "fsync = off")?;
            servers.set(server, &format!("log_line_prefix = '{}'", logs::LINE_PREFIX))?;
            servers.control(server, "start")?;
        }
        Ok(servers)
    }

    fn program(&self, name: &str) -> anyhow::Result<Command> {
        let mut command = Command::new(places::pg_config("--bindir")?.join(name));
        command.current_dir("/").env_remove("RUST_BACKTRACE");
        account::switch(&mut command)?;
        Ok(command)
    }

    /// Where all their files are, and those of copies: servers in folders of it, or one below,
    /// are ended with it.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Its data directory.
    pub fn pgdata(&self, server: u16) -> PathBuf {
        self.directory.join(format!("data{server}"))
    }

    /// The text of one of its files.
    pub fn file(&self, server: u16, name: &str) -> anyhow::Result<String> {
        let path = self.pgdata(server).join(name);
        fs::read_to_string(&path).with_context(|| format!("could not read {}", path.display()))
    }

    /// What it has logged.
    pub fn log(&self, server: u16) -> anyhow::Result<String> {
        Ok(fs::read_to_string(self.log_file(server))?)
    }

    fn log_file(&self, server: u16) -> PathBuf {
        self.directory.join(format!("server{server}.log"))
    }

    /// Its port.
    pub fn port(&self, server: u16) -> u16 {
        self.ports.base() + server - 1
    }

    /// How a superuser reaches it.
    pub fn connstr(&self, server: u16) -> String {
        format!("host={HOST} port={} user=postgres dbname=postgres", self.port(server))
    }

    /// A superuser's session.
    pub fn session(&self, server: u16) -> anyhow::Result<Session> {
        Session::open(&self.connstr(server))
    }

    /// Adds a line to its postgresql.conf.
    pub fn set(&self, server: u16, line: &str) -> anyhow::Result<()> {
        let path = self.pgdata(server).join("postgresql.conf");
        Ok(writeln!(OpenOptions::new().append(true).open(path)?, "{line}")?)
    }

    /// `start`, `stop` or `restart`.
    pub fn control(&self, server: u16, action: &str) -> anyhow::Result<()> {
        let log = (action != "stop").then(|| self.log_file(server));
        self.control_in(&self.pgdata(server), action, log)
    }

    fn control_in(&self, pgdata: &Path, action: &str, log: Option<PathBuf>) -> anyhow::Result<()> {
        let mut control = self.program("pg_ctl")?;
        control.args([action, "--wait", "--silent", "--pgdata"]).arg(pgdata);
        if let Some(log) = log {
            control.arg("--log").arg(log);
        }
        // Not captured: a server that is started keeps what it inherits open.
        let status = control.status().context("could not run pg_ctl")?;
        ensure!(status.success(), "pg_ctl {action} ended with {status}");
        Ok(())
    }

    /// A shell's command that restarts it, for whoever may.
    pub fn restart_command(&self, server: u16) -> anyhow::Result<String> {
        let program = places::pg_config("--bindir")?.join("pg_ctl");
        let (data, log) = (self.pgdata(server), self.log_file(server));
        let command = format!(
            "{} restart --wait --silent --pgdata {} --log {}",
            program.display(),
            data.display(),
            log.display()
        );
        let is_root = nix::unistd::Uid::effective().is_root();
        Ok(if is_root { format!("su postgres -c '{command}'") } else { command })
    }

    /// Runs shardmanctl for a server of this machine.
    pub fn ctl(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let mut command = Command::new("timeout");
        command.args(["--kill-after=5", "240"]).arg(places::shardmanctl()?).args(arguments);
        command.env_remove("SHARDMAN_CONNSTR").stdin(std::process::Stdio::null());
        command.output().context("could not run shardmanctl")
    }

    /// Makes server 1 a cluster, as its administrator does.
    pub fn init(&self, options: &[&str]) -> anyhow::Result<()> {
        self.set_up(1, &[&["init"], options].concat())
    }

    /// Has another server join it.
    pub fn join(&self, server: u16) -> anyhow::Result<()> {
        self.set_up(server, &["join", &self.connstr(1)])
    }

    fn set_up(&self, server: u16, command: &[&str]) -> anyhow::Result<()> {
        let (here, restart) = (self.here(server), self.restart_command(server)?);
        let rest = ["--host", HOST, &here, "--yes", "--restart", &restart];
        let output = self.ctl(&[command, &rest].concat())?;
        let said = |text: &[u8]| String::from_utf8_lossy(text).into_owned();
        ensure!(output.status.success(), "{}: {}", said(&output.stdout), said(&output.stderr));
        Ok(())
    }

    /// The option that names a server of this machine by its socket.
    pub fn here(&self, server: u16) -> String {
        let (directory, port) = (Path::display(&self.directory), self.port(server));
        format!("--connstr=host={directory} port={port}")
    }
}

impl Drop for Installed {
    fn drop(&mut self) {
        for pgdata in folders(&self.directory) {
            if pgdata.join("postmaster.pid").exists()
                && let Err(error) = self.control_in(&pgdata, "stop", None)
            {
                eprintln!("{error:#}");
            }
        }
        let logs = logs::read_all(&self.directory).expect("the servers' logs can be read");
        if let Err(error) = fs::remove_dir_all(&self.directory) {
            eprintln!("could not remove {}: {error}", self.directory.display());
        }
        logs::assert_no_fault(&logs, &Tolerated::default());
    }
}

/// Those in a folder, and those in them.
fn folders(of: &Path) -> Vec<PathBuf> {
    let inside = |folder: &Path| -> Vec<PathBuf> {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
    };
    let first = inside(of);
    let second: Vec<_> = first.iter().flat_map(|folder| inside(folder)).collect();
    [first, second].concat()
}
