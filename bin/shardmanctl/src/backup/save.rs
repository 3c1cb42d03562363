//! Taking a backup of all nodes.

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail};
use tls::driver::Config;
use tokio_postgres::Client;

use super::checks::check_wal;
use super::{Backup, MANIFEST, SavedNode, data_of, make_directories, tablespaces_of, wal_of};
use crate::binaries::run;
use crate::cli::BackupArguments;
use crate::connect;
use crate::durable;
use crate::exit::Refused;
use crate::inspect::Member;
use crate::output::Output;
use crate::programs::{Programs, absolute};
use crate::progress::{Progress, Unit};

/// Copies every node, marks one instant on all of them, and adds the WAL up to there.
pub fn save(arguments: &BackupArguments, output: Output) -> anyhow::Result<()> {
    let (target, dir) = (&arguments.target, &absolute(&arguments.to)?);
    let config = target.config()?;
    connect::runtime()?.block_on(async {
        let member = Member::open(config, target.connect_timeout).await?;
        let programs = Programs::find(arguments.pg_bindir.as_deref(), &member.config)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let name = format!("shardmanctl_{}", now.as_secs());
        let mut nodes = Vec::new();
        for node in nodes_with_rows(&member).await? {
            let address = connect::as_user_of(&member.config, connect::parse(&node.connstr)?);
            let client = connect::open(&address, target.connect_timeout).await?;
            let tablespaces = tablespaces(&client).await?;
            nodes.push(Source { node, address, client, tablespaces, dir, slot: &name });
        }
        if dir.exists() {
            bail!(Refused(format!("{} exists", dir.display())));
        }
        make_directories(dir, &programs.account)?;
        let saved = save_nodes(&member, &programs, &nodes, &name, output).await;
        for node in &nodes {
            node.give_up_slot(output).await;
        }
        saved?;
        let backup =
            Backup { name: name.clone(), nodes: nodes.into_iter().map(|it| it.node).collect() };
        let manifest = dir.join(MANIFEST);
        fs::write(&manifest, serde_json::to_vec_pretty(&backup)?)
            .with_context(|| format!("could not write {}", manifest.display()))?;
        // pg_basebackup and pg_receivewal have flushed their files.
        [&manifest, dir].into_iter().try_for_each(|path| durable::sync(path))?;
        output.print(&backup, |it| {
            format!("{} nodes saved as of restore point {}", it.nodes.len(), it.name)
        })
    })
}

/// Lists the members other than witnesses. All of them must be active.
async fn nodes_with_rows(member: &Member) -> anyhow::Result<Vec<SavedNode>> {
    let mut nodes = Vec::new();
    for row in
        member.rows("SELECT id, name, connstr, state FROM shardman.nodes ORDER BY id").await?
    {
        let node =
            SavedNode { id: row.try_get(0)?, name: row.try_get(1)?, connstr: row.try_get(2)? };
        let state: String = row.try_get(3)?;
        if state == "witness" {
            continue;
        }
        if state != "active" {
            bail!(Refused(format!("node {} is not active: its rows would be missing", node.id)));
        }
        nodes.push(node);
    }
    Ok(nodes)
}

async fn save_nodes(
    member: &Member,
    programs: &Programs,
    nodes: &[Source<'_>],
    name: &str,
    output: Output,
) -> anyhow::Result<()> {
    for node in nodes {
        // Drop the slots that interrupted backups left a day ago or more.
        let sql = "SELECT count(pg_drop_replication_slot(slot_name)) FROM pg_replication_slots
                   WHERE slot_name ~ '^shardmanctl_[0-9]+$' AND NOT active
                     AND split_part(slot_name, '_', 2)::bigint < extract(epoch FROM now()) - 86400";
        node.ask(sql, &[]).await?;
        // The slot makes the server retain its WAL from now on.
        let sql = "SELECT pg_create_physical_replication_slot($1, true)";
        node.ask(sql, &[&name]).await?;
    }
    let what = format!("copying {} nodes", nodes.len());
    let progress = Progress::begin(what, nodes.len(), Unit::Bytes, output).announced();
    std::thread::scope(|scope| {
        let copy = |(at, node): (usize, &Source<'_>)| {
            node.copy(programs, |done, total| progress.set(at, done, total))
        };
        let copying: Vec<_> =
            nodes.iter().enumerate().map(|part| scope.spawn(move || copy(part))).collect();
        copying.into_iter().try_for_each(|copy| copy.join().expect("a copy panicked"))
    })?;
    drop(progress);
    member.call("SELECT shardman.create_restore_point($1)", &[&name]).await?;
    // A new node may have partitions by now, and a server that has left or was replaced lacks the restore point.
    if !nodes_with_rows(member).await?.iter().eq(nodes.iter().map(|it| &it.node)) {
        bail!("the nodes of the cluster changed during the backup; make another");
    }
    for node in nodes {
        // Only tablespaces that were known beforehand are copied into the backup's directory.
        if tablespaces(&node.client).await? != node.tablespaces {
            bail!(
                "the tablespaces of node {} changed during the backup; make another",
                node.node.id
            );
        }
        // Only complete segments are used; pg_receivewal stops when it has received WAL past the end.
        node.ask("SELECT pg_switch_wal()", &[]).await?;
        let row = node.ask("SELECT pg_current_wal_lsn()::text", &[]).await?;
        node.ask("SELECT pg_create_restore_point($1)", &[&format!("{name}_end")]).await?;
        node.receive_wal(programs, row.try_get(0)?)?;
        check_wal(programs, node.dir, node.node.id)
            .context("the backup cannot be used; make another")?;
        output.progress(&format!("node {} is saved", node.node.id));
    }
    Ok(())
}

/// The OID and the path of each tablespace outside of the data directory.
async fn tablespaces(client: &Client) -> anyhow::Result<Vec<(u32, String)>> {
    let sql = "SELECT oid, pg_tablespace_location(oid) FROM pg_tablespace
               WHERE pg_tablespace_location(oid) LIKE '/%' ORDER BY oid";
    let rows = client.query(sql, &[]).await;
    let rows = rows.map_err(|error| anyhow::anyhow!("{}", connect::describe(&error)))?;
    rows.iter().map(|row| Ok((row.try_get(0)?, row.try_get(1)?))).collect()
}

/// A node that is being saved.
struct Source<'a> {
    node: SavedNode,
    address: Config,
    client: Client,
    tablespaces: Vec<(u32, String)>,
    dir: &'a Path,
    slot: &'a str,
}

impl Source<'_> {
    async fn ask(
        &self,
        sql: &str,
        parameters: &[&(dyn tokio_postgres::types::ToSql + Sync)],
    ) -> anyhow::Result<tokio_postgres::Row> {
        self.client.query_one(sql, parameters).await.map_err(|error| {
            anyhow::anyhow!("node {}: {}", self.node.id, connect::describe(&error))
        })
    }

    fn copy(&self, programs: &Programs, look: impl Fn(u64, u64)) -> anyhow::Result<()> {
        let pgdata = data_of(self.dir, self.node.id);
        let mapping = |(oid, path): &(u32, String)| {
            let saved = tablespaces_of(self.dir, self.node.id).join(oid.to_string());
            let [from, to] = [path, &saved.display().to_string()].map(|it| it.replace('=', "\\="));
            format!("--tablespace-mapping={from}={to}")
        };
        let mappings: Vec<_> = self.tablespaces.iter().map(mapping).collect();
        let mut options = vec!["--wal-method", "none"];
        options.extend(mappings.iter().map(String::as_str));
        programs.copy(&connect::conninfo(&self.address), &pgdata, &options, look)
    }

    /// Receives the WAL that was written since the slot was created, up to `end`.
    fn receive_wal(&self, programs: &Programs, end: String) -> anyhow::Result<()> {
        let wal = wal_of(self.dir, self.node.id);
        fs::create_dir(&wal).with_context(|| format!("could not make {}", wal.display()))?;
        programs.account.own(&wal)?;
        let mut receive = programs.command("pg_receivewal");
        receive.args(["--dbname", &connect::conninfo(&self.address), "--slot", self.slot]);
        receive.args(["--no-loop", "--endpos", &end, "--directory"]).arg(&wal);
        run(receive, "pg_receivewal")
    }

    async fn give_up_slot(&self, output: Output) {
        let sql = "SELECT count(pg_drop_replication_slot(slot_name)) FROM pg_replication_slots
                   WHERE slot_name = $1";
        if let Err(error) = self.ask(sql, &[&self.slot]).await {
            output.progress(&format!(
                "the replication slot \"{}\" of node {} is left, and keeps WAL there: {error:#}",
                self.slot, self.node.id
            ));
        }
    }
}
