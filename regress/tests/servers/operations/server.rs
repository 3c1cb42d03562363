//! Servers that `shardmanctl dev` knows nothing of: copies of a cluster's nodes.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use regress::{ORDINARY_ROLE, Session, TestCluster};

/// A data directory and what runs on it. Stopped when it is dropped.
pub struct Server {
    pub directory: PathBuf,
    port: u16,
}

/// A program of PostgreSQL, run as the owner of `directory`.
fn program(name: &str, directory: &Path) -> anyhow::Result<Command> {
    let path =
        std::env::var("SHARDMAN_PG_BINDIR").map_or(name.to_owned(), |dir| format!("{dir}/{name}"));
    let owner = fs::metadata(directory)?;
    let mut command = Command::new(path);
    command.current_dir("/").env_remove("RUST_BACKTRACE");
    if owner.uid() != fs::metadata("/proc/self")?.uid() {
        command.uid(owner.uid()).gid(owner.gid());
    }
    Ok(command)
}

fn run(mut command: Command) -> anyhow::Result<()> {
    // Not captured: a server that is started keeps what it inherits open.
    let status = command.status().context("could not be run")?;
    ensure!(status.success(), "{command:?} ended with {status}");
    Ok(())
}

/// Stops the server of a data directory.
pub fn stop(directory: &Path) -> anyhow::Result<()> {
    let mut stop = program("pg_ctl", directory)?;
    stop.args(["stop", "--mode=fast", "--silent", "--pgdata"]).arg(directory);
    run(stop)
}

/// A data directory of which nothing is left but how its server is configured.
pub struct Erased {
    directory: PathBuf,
    configuration: Vec<(&'static str, Vec<u8>)>,
}

impl Erased {
    /// Deletes what a node that was killed has on its disk.
    pub fn erase(directory: PathBuf) -> anyhow::Result<Self> {
        let files = ["postgresql.conf", "pg_hba.conf", "shardman-dev.conf"];
        let read = |name| Ok((name, fs::read(directory.join(name))?));
        let configuration = files.into_iter().map(read).collect::<anyhow::Result<_>>()?;
        for entry in fs::read_dir(&directory)? {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
        }
        Ok(Erased { directory, configuration })
    }

    /// Makes an empty server there.
    pub fn recreate(self) -> anyhow::Result<()> {
        let mut make = program("initdb", &self.directory)?;
        make.args(["--username=postgres", "--auth=trust", "--encoding=UTF8", "--locale=C.UTF-8"]);
        make.args(["--no-sync", "--no-instructions", "--pgdata"]).arg(&self.directory);
        make.stdout(Stdio::null());
        run(make)?;
        for (name, content) in self.configuration {
            fs::write(self.directory.join(name), content)?;
        }
        Ok(())
    }
}

impl Server {
    /// A base backup of node `node`, to be started on the port that the cluster's node
    /// `place` would have.
    pub fn backup_of(cluster: &TestCluster, node: u16, place: u16) -> anyhow::Result<Self> {
        Self::copy_of(cluster, node, place, &[])
    }

    /// The same of any server.
    pub fn backup_at(cluster: &TestCluster, connstr: &str, place: u16) -> anyhow::Result<Self> {
        Self::copy_at(connstr, cluster.port(place), &[])
    }

    /// The same as a streaming standby.
    pub fn standby_of(cluster: &TestCluster, node: u16, place: u16) -> anyhow::Result<Self> {
        Self::copy_of(cluster, node, place, &["--write-recovery-conf"])
    }

    /// A streaming standby of a server, to be started on the port that the cluster's node
    /// `place` would have.
    pub fn standby_at(cluster: &TestCluster, connstr: &str, place: u16) -> anyhow::Result<Self> {
        Self::copy_at(connstr, cluster.port(place), &["--write-recovery-conf"])
    }

    fn copy_of(
        cluster: &TestCluster,
        node: u16,
        place: u16,
        options: &[&str],
    ) -> anyhow::Result<Self> {
        Self::copy_at(&cluster.superuser_connstr(node), cluster.port(place), options)
    }

    fn copy_at(connstr: &str, port: u16, options: &[&str]) -> anyhow::Result<Self> {
        let source = PathBuf::from(Session::open(connstr)?.value("SHOW data_directory")?);
        let directory = source.with_file_name(format!("copy-on-{port}"));
        let mut backup = program("pg_basebackup", &source)?;
        backup.args(["--dbname", connstr, "--pgdata"]).arg(&directory);
        run({
            backup.args(["--wal-method=stream", "--checkpoint=fast", "--no-sync"]).args(options);
            backup
        })?;
        let server = Server { directory, port };
        server.set(&format!("port = {}\nunix_socket_directories = ''", server.port))?;
        Ok(server)
    }

    /// A copy of the files of a stopped server, as a snapshot of its disk would be.
    pub fn snapshot_of(cluster: &TestCluster, source: &Path, place: u16) -> anyhow::Result<Self> {
        let directory = source.with_file_name(format!("copy-on-{}", cluster.port(place)));
        let mut copy = Command::new("cp");
        copy.arg("--archive").arg(source).arg(&directory);
        run(copy)?;
        Self::moved(cluster, directory, place)
    }

    /// The data directory of a node whose server is stopped, to be started on the port that the
    /// cluster's node `place` would have.
    pub fn moved(cluster: &TestCluster, directory: PathBuf, place: u16) -> anyhow::Result<Self> {
        let server = Server { directory, port: cluster.port(place) };
        server.set(&format!("port = {}\nunix_socket_directories = ''", server.port))?;
        Ok(server)
    }

    /// Adds lines to its configuration.
    pub fn set(&self, lines: &str) -> anyhow::Result<()> {
        let path = self.directory.join("postgresql.conf");
        Ok(writeln!(OpenOptions::new().append(true).open(path)?, "{lines}")?)
    }

    pub fn start(&self) -> anyhow::Result<()> {
        let mut start = program("pg_ctl", &self.directory)?;
        start.args(["start", "--wait", "--silent", "--pgdata"]).arg(&self.directory);
        start.arg("--log").arg(self.directory.with_extension("log"));
        run(start)
    }

    /// Makes a standby a server that is written to.
    pub fn promote(&self) -> anyhow::Result<()> {
        let mut promote = program("pg_ctl", &self.directory)?;
        promote.args(["promote", "--wait", "--silent", "--pgdata"]).arg(&self.directory);
        run(promote)
    }

    /// Its processes end when they see that the first one is gone.
    pub fn kill(&self) -> anyhow::Result<()> {
        let file = self.directory.join("postmaster.pid");
        let content = fs::read_to_string(&file)?;
        let id = content.lines().next().context("the file is empty")?;
        let mut kill = Command::new("kill");
        kill.args(["-KILL", id]);
        run(kill)?;
        Ok(fs::remove_file(file)?)
    }

    pub fn stop(&self) -> anyhow::Result<()> {
        stop(&self.directory)
    }

    pub fn connstr(&self) -> String {
        format!("host=127.0.0.1 port={} user={ORDINARY_ROLE} dbname=postgres", self.port)
    }

    pub fn superuser_connstr(&self) -> String {
        format!("host=127.0.0.1 port={} user=postgres dbname=postgres", self.port)
    }

    pub fn superuser(&self) -> anyhow::Result<Session> {
        Session::open(&self.superuser_connstr())
    }

    pub fn session(&self) -> anyhow::Result<Session> {
        Session::open(&self.connstr())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.directory.join("postmaster.pid").exists()
            && let Err(error) = self.stop()
        {
            eprintln!("{error:#}");
        }
    }
}
