//! Restoring nodes to the instant of a backup.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use cluster::conninfo::{self, quoted};
use futures_util::future::try_join_all;
use serde::Serialize;
use tls::driver::Config;
use tokio_postgres::Client;

use super::checks::{check_files, check_wal};
use super::isolation::{self, Subscription};
use super::{Backup, data_of, make_directories, tablespaces_of, wal_of};
use crate::binaries::run;
use crate::certificates;
use crate::cli::RestoreArguments;
use crate::connect;
use crate::durable;
use crate::exit::{BadUsage, Refused};
use crate::output::{Output, or_dash};
use crate::programs::{
    AUTO_CONF, Programs, absolute, add_settings, check_for_pg_ctl, shell_quoted,
};
use crate::progress::{Progress, Unit};

/// The timeout for a server to replay its WAL.
const RECOVERS_WITHIN: Duration = Duration::from_secs(3600);
/// The interval between checks whether recovery has ended.
const PAUSE: Duration = Duration::from_millis(200);
/// The interval between measurements of the copy's progress.
const LOOK: Duration = Duration::from_secs(1);
/// The timeout of each connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A restored server that is running.
#[derive(Serialize)]
struct Restored {
    node: i32,
    connstr: String,
    pgdata: PathBuf,
    disabled_subscriptions: Vec<Subscription>,
}

/// Restores the nodes of a backup on this machine. All of them together begin a cluster of
/// their own.
pub fn restore(arguments: &RestoreArguments, output: Output) -> anyhow::Result<()> {
    let backup = Backup::read(&arguments.from)?;
    let wanted = |id: i32| arguments.ids.is_empty() || arguments.ids.contains(&id);
    if let Some(id) = arguments.ids.iter().find(|id| backup.nodes.iter().all(|it| it.id != **id)) {
        bail!(BadUsage(format!("the backup has no node {id}")));
    }
    let (from, to) = (absolute(&arguments.from)?, absolute(&arguments.to)?);
    [&from, &to].into_iter().try_for_each(|path| check_for_pg_ctl(path))?;
    let programs = Programs::find(arguments.pg_bindir.as_deref(), &connect::parse("")?)?;
    let mut copied = Vec::new();
    for (at, node) in (0u16..).zip(&backup.nodes).filter(|(_, node)| wanted(node.id)) {
        let port = arguments.base_port.checked_add(at).context("there is no such port")?;
        let mut connstr = format!("host={} port={port}", quoted(&arguments.host));
        let database = conninfo::value(&node.connstr, "dbname").map_err(anyhow::Error::msg)?;
        if let Some(database) = database.filter(|name| name != "postgres") {
            connstr += &format!(" dbname={}", quoted(&database));
        }
        let server = Server {
            node: node.id,
            pgdata: data_of(&to, node.id),
            login: connect::parse_written(&format!(
                "dbname=postgres {connstr} user={}",
                quoted(&arguments.user)
            ))?,
            connstr,
            programs: &programs,
        };
        let what = format!("copying node {}", node.id);
        let progress = Progress::begin(what, 1, Unit::Bytes, output).announced();
        server.copy(&from, &to, &progress)?;
        drop(progress);
        if !arguments.no_verify {
            output.progress(&format!("verifying node {}", node.id));
            check_files(&programs, &server.pgdata)
                .and_then(|()| check_wal(&programs, &from, node.id))
                .with_context(|| {
                    format!(
                        "the backup of node {} fails verification; no server was started",
                        node.id
                    )
                })?;
        }
        server.configure(&arguments.host, port)?;
        copied.push(server);
    }
    let mut started = Vec::new();
    for server in copied {
        output.progress(&format!("node {} replays its WAL", server.node));
        let lasting = server.begin_recovery(&wal_of(&from, server.node), &backup.name)?;
        started.push((server, lasting));
    }
    let restored = connect::runtime()?.block_on(async {
        // Concurrently: no majority confirms a restored server, so each delays its first statement by ten seconds.
        let disabled = try_join_all(started.iter().map(|(it, _)| it.end_recovery())).await?;
        let mut restored = Vec::new();
        for ((server, lasting), disabled) in started.iter().zip(disabled) {
            restored.push(server.restart(lasting, disabled)?);
            output.progress(&format!("node {} runs at {}", server.node, server.connstr));
        }
        if let Some((first, _)) = started.first().filter(|_| arguments.ids.is_empty()) {
            begin_cluster(&first.login, &restored).await?;
        }
        anyhow::Ok(restored)
    })?;
    output.print(&restored, |servers| {
        let mut lines = Vec::new();
        for server in servers {
            lines.push(format!("node {}: {}", server.node, server.connstr));
            for Subscription { database, name, slot } in &server.disabled_subscriptions {
                lines.push(format!(
                    "  subscription \"{name}\" of database \"{database}\" is disabled; its slot was {}",
                    or_dash(slot.as_ref())
                ));
            }
        }
        lines.push("these servers archive no WAL until ALTER SYSTEM sets that up again".into());
        if !arguments.ids.is_empty() {
            lines.push(
                "when all nodes run, call shardman.restore_cluster() with their addresses".into(),
            );
        }
        lines.join("\n")
    })
}

async fn begin_cluster(first: &Config, servers: &[Restored]) -> anyhow::Result<()> {
    let addresses: Vec<_> = servers.iter().map(|server| server.connstr.clone()).collect();
    let client = connect::open(first, CONNECT_TIMEOUT).await?;
    let begun = client.execute("SELECT shardman.restore_cluster($1)", &[&addresses]).await;
    begun.map(drop).map_err(|error| anyhow::anyhow!("{}", connect::describe(&error)))
}

/// The total size of the files in `dir`, in bytes. Files that are created or removed meanwhile may be missed.
fn size_of(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| match entry.metadata().ok()? {
        data if data.is_dir() => Some(size_of(&entry.path())),
        data => Some(data.len()),
    });
    sizes.sum()
}

/// The server of a node that is being restored.
struct Server<'a> {
    node: i32,
    pgdata: PathBuf,
    /// The address at which the other nodes reach this server.
    connstr: String,
    login: Config,
    programs: &'a Programs,
}

impl Server<'_> {
    /// Copies the node's data directory and tablespaces from the backup `from` into `to`.
    fn copy(&self, from: &Path, to: &Path, progress: &Progress) -> anyhow::Result<()> {
        let tablespaces = tablespaces_of(to, self.node);
        if let Some(taken) = [&self.pgdata, &tablespaces].into_iter().find(|it| it.exists()) {
            bail!(Refused(format!("{} exists", taken.display())));
        }
        make_directories(to, &self.programs.account)?;
        self.copy_directory(&data_of(from, self.node), &self.pgdata, progress)?;
        // Through the links that were copied, the server would write to the backup or to its original.
        let links = self.pgdata.join("pg_tblspc");
        let entries = fs::read_dir(&links).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for entry in entries.with_context(|| format!("could not read {}", links.display()))? {
            let link = entry.path();
            if !link.is_symlink() {
                continue;
            }
            let saved = tablespaces_of(from, self.node).join(entry.file_name());
            // Release 0.2.0 saved a tablespace at the path that it had on the node.
            let saved = if saved.exists() { &saved } else { &link };
            let own = tablespaces.join(entry.file_name());
            make_directories(&tablespaces, &self.programs.account)?;
            self.copy_directory(saved, &own, progress)?;
            fs::remove_file(&link)
                .and_then(|()| symlink(&own, &link))
                .with_context(|| format!("could not write {}", link.display()))?;
        }
        Ok(())
    }

    fn copy_directory(&self, saved: &Path, to: &Path, progress: &Progress) -> anyhow::Result<()> {
        let saved = &fs::canonicalize(saved)
            .with_context(|| format!("could not find {}", saved.display()))?;
        let mut copy = self.programs.account.command("cp");
        copy.args(["--archive", "--"]).arg(saved).arg(to);
        let total = size_of(saved);
        let (end, ended) = mpsc::channel();
        std::thread::scope(|scope| {
            scope.spawn(move || end.send(run(copy, "cp")));
            loop {
                match ended.recv_timeout(LOOK) {
                    Ok(result) => {
                        progress.set(0, size_of(to), total);
                        break result;
                    }
                    Err(RecvTimeoutError::Timeout) => progress.set(0, size_of(to), total),
                    Err(RecvTimeoutError::Disconnected) => bail!("the copy was lost"),
                }
            }
        })
    }

    /// Gives the restored server its own address, and isolates it from its original.
    fn configure(&self, host: &str, port: u16) -> anyhow::Result<()> {
        certificates::certify_copy(&self.pgdata, host)?;
        isolation::detach(self.programs, &self.pgdata)?;
        add_settings(&self.pgdata, &[("port", &port.to_string())])
    }

    /// Makes the server replay its WAL up to the restore point and begin a new timeline there. Returns
    /// postgresql.auto.conf without the settings that are only for recovery.
    fn begin_recovery(&self, wal: &Path, point: &str) -> anyhow::Result<Vec<u8>> {
        let path = self.pgdata.join(AUTO_CONF);
        let lasting =
            fs::read(&path).with_context(|| format!("could not read {}", path.display()))?;
        let wal = shell_quoted(&wal.display().to_string().replace('%', "%%"));
        add_settings(
            &self.pgdata,
            &[
                ("restore_command", &format!("cp {wal}/%f '%p'")),
                ("recovery_target_name", point),
                ("recovery_target_action", "promote"),
                ("recovery_target_timeline", "latest"),
                ("recovery_min_apply_delay", "0"),
                ("hot_standby", "on"),
                isolation::NO_SUBSCRIPTION_WORKERS,
            ],
        )?;
        let signal = self.pgdata.join("recovery.signal");
        File::create(&signal).with_context(|| format!("could not write {}", signal.display()))?;
        self.programs.account.own(&signal)?;
        self.programs.start(&self.pgdata)?;
        Ok(lasting)
    }

    /// Waits for the end of recovery, and disables subscriptions.
    async fn end_recovery(&self) -> anyhow::Result<Vec<Subscription>> {
        isolation::disable_subscriptions(&self.recovered().await?).await
    }

    /// Restarts the server with the `lasting` postgresql.auto.conf.
    fn restart(
        &self,
        lasting: &[u8],
        disabled_subscriptions: Vec<Subscription>,
    ) -> anyhow::Result<Restored> {
        self.programs.stop(&self.pgdata)?;
        let path = self.pgdata.join(AUTO_CONF);
        // Write in place, so that the file keeps its owner and mode.
        fs::write(&path, lasting).with_context(|| format!("could not write {}", path.display()))?;
        durable::sync(&path)?;
        self.programs.start(&self.pgdata)?;
        let (connstr, pgdata) = (self.connstr.clone(), self.pgdata.clone());
        Ok(Restored { node: self.node, connstr, pgdata, disabled_subscriptions })
    }

    /// Waits until the server accepts writes, and returns a session with it.
    async fn recovered(&self) -> anyhow::Result<Client> {
        let begun = Instant::now();
        loop {
            let client = connect::open(&self.login, CONNECT_TIMEOUT).await?;
            let row = client.query_one("SELECT pg_is_in_recovery()", &[]).await?;
            if !row.try_get::<_, bool>(0)? {
                return Ok(client);
            }
            if begun.elapsed() > RECOVERS_WITHIN {
                bail!("node {} still replays its WAL; look at its log", self.node);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
