//! `shardmanctl standby`: creating a standby to which a node can fail over.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, bail};
use serde::Serialize;

use crate::binaries::run_reading;
use crate::certificates;
use crate::cli::AddStandbyArguments;
use crate::connect;
use crate::exit::Refused;
use crate::inspect::Member;
use crate::output::{Output, table};
use crate::programs::{Programs, absolute, add_settings, check_for_pg_ctl, watch};
use crate::progress::{Progress, Unit};

/// The timeout for the standby to catch up with what was written while it was created.
const IN_SYNC_WITHIN: Duration = Duration::from_secs(120);
/// The interval at which the standby's state is polled.
const PAUSE: Duration = Duration::from_millis(200);

/// A row of `shardman.standbys`.
#[derive(Serialize)]
struct Standby {
    node_id: i32,
    name: String,
    connstr: String,
    in_sync: bool,
}

/// Makes the standby, starts it, registers it, and waits until commits wait for it.
pub fn add(arguments: &AddStandbyArguments, output: Output) -> anyhow::Result<()> {
    let target = &arguments.target;
    let config = target.config()?;
    let pgdata = absolute(&arguments.pgdata)?;
    check_for_pg_ctl(&pgdata)?;
    connect::runtime()?.block_on(async {
        let member = Member::open(config, target.connect_timeout).await?;
        let id = arguments.id;
        let node = format!("SELECT connstr, system_identifier FROM shardman.nodes WHERE id = {id}");
        let Some(node) = member.rows(&node).await?.into_iter().next() else {
            bail!(Refused(format!("node {id} does not exist")));
        };
        let source = connect::parse(&node.try_get::<_, String>(0)?)?;
        let source = connect::as_user_of(&member.config, source);
        let to = connect::parse(&arguments.to)?;
        // PostgreSQL knows standbys by name alone, and a former one may still run.
        let name = format!("standby_of_node_{id}_{:x}", UNIX_EPOCH.elapsed()?.as_millis());
        let server = Server {
            programs: Programs::find(arguments.pg_bindir.as_deref(), &member.config)?,
            pgdata: &pgdata,
            node: id,
            // SQL returns the unsigned identifier as a bigint with the same 64 bits.
            system_identifier: node.try_get::<_, i64>(1)? as u64,
            port: to.get_ports().first().copied().unwrap_or(5432),
            host: connect::address(&to).rsplit_once(':').map_or("", |(host, _)| host).to_owned(),
            source: format!("{} application_name={name}", connect::conninfo(&source)),
        };
        if arguments.replace {
            // pg_rewind asks the last checkpoint for the timeline. After a promotion the next
            // one may take minutes; until then the old server would pass for up to date.
            let node = Member::open(source, target.connect_timeout).await?;
            node.call("CHECKPOINT", &[]).await?;
            let timeline = node.one("SELECT timeline_id FROM pg_control_checkpoint()").await?;
            server.replace(timeline.try_get(0)?, output)?;
        } else {
            server.copy(server.pgdata, output)?;
        }
        server.start()?;
        output.progress("the standby runs; waiting until it is in sync");
        member.call("SELECT shardman.add_standby($1, $2)", &[&id, &arguments.to]).await?;
        let standby = in_sync(&member, id).await?;
        output.print(&standby, |it| {
            let mut table = table(&["NODE", "NAME", "ADDRESS"]);
            table.add_row([it.node_id.to_string(), it.name.clone(), it.connstr.clone()]);
            table.to_string()
        })
    })
}

async fn in_sync(member: &Member, id: i32) -> anyhow::Result<Standby> {
    let begun = Instant::now();
    let look = format!("SELECT name, connstr, in_sync FROM shardman.standbys WHERE node_id = {id}");
    loop {
        let row = member.one(&look).await?;
        let standby = Standby {
            node_id: id,
            name: row.try_get(0)?,
            connstr: row.try_get(1)?,
            in_sync: row.try_get(2)?,
        };
        if standby.in_sync {
            return Ok(standby);
        }
        if begun.elapsed() > IN_SYNC_WITHIN {
            bail!(
                "the standby is not in sync after {} s; shardman.standbys shows when it is, and \
                 its log what it waits for",
                IN_SYNC_WITHIN.as_secs()
            );
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The standby's server, on this machine.
struct Server<'a> {
    programs: Programs,
    pgdata: &'a Path,
    port: u16,
    /// The host at which other nodes reach the standby.
    host: String,
    node: i32,
    /// The system identifier of the node's data directory.
    system_identifier: u64,
    /// The connection string by which the standby reaches the node.
    source: String,
}

impl Server<'_> {
    fn copy(&self, pgdata: &Path, output: Output) -> anyhow::Result<()> {
        let what = format!("copying node {}", self.node);
        let progress = Progress::begin(what, 1, Unit::Bytes, output).announced();
        let look = |done, total| progress.set(0, done, total);
        self.programs.copy(&self.source, pgdata, &["--write-recovery-conf"], look)
    }

    /// Rewinds the old data directory if that is possible, or else copies everything. The node writes `timeline`.
    fn replace(&self, timeline: i32, output: Output) -> anyhow::Result<()> {
        self.check_old()?;
        let Err(reason) = self.rewind(timeline, output) else { return Ok(()) };
        output.progress(&format!("copying the whole node, since {reason:#}"));
        let new = PathBuf::from(format!("{}.new", self.pgdata.display()));
        self.copy(&new, output)?;
        let old = self.kept();
        fs::rename(self.pgdata, &old)
            .and_then(|()| fs::rename(&new, self.pgdata))
            .with_context(|| format!("could not put {} in its place", new.display()))?;
        output.progress(&format!("{} is of no more use; delete it", old.display()));
        Ok(())
    }

    fn rewind(&self, timeline: i32, output: Output) -> anyhow::Result<()> {
        let mut rewind = self.programs.command("pg_rewind");
        rewind.args(["--source-server", &self.source, "--write-recovery-conf", "--progress"]);
        rewind.arg("--target-pgdata").arg(self.pgdata);
        let what = format!("copying what has changed on node {}", self.node);
        let progress = Progress::begin(what, 1, Unit::Bytes, output).announced();
        let look = |line: &str| watch(line, |done, total| progress.set(0, done, total));
        run_reading(rewind, "pg_rewind", look)?;
        // pg_rewind takes two servers on one timeline to agree. But a base backup that is started without recovery keeps
        // its timeline, and so does a standby that crashes at the end of its promotion.
        let is_rewound = self.pgdata.join("backup_label").exists();
        if !is_rewound
            && self.programs.control_value(self.pgdata, "Latest checkpoint's TimeLineID:")?
                == Some(timeline)
        {
            bail!(
                "both servers are on timeline {timeline}, so pg_rewind cannot tell where they differ"
            );
        }
        Ok(())
    }

    /// The path to which the old data directory is moved.
    fn kept(&self) -> PathBuf {
        PathBuf::from(format!("{}.old", self.pgdata.display()))
    }

    /// Refuses a data directory that does not belong to this node, or is in use.
    fn check_old(&self) -> anyhow::Result<()> {
        let shown = self.pgdata.display();
        if self.kept().exists() {
            bail!(Refused(format!("{} exists; delete it first", self.kept().display())));
        }
        if self.programs.system_identifier(self.pgdata)? != Some(self.system_identifier) {
            bail!(Refused(format!("{shown} is no data directory of node {}", self.node)));
        }
        let mut status = self.programs.command("pg_ctl");
        if status.args(["status", "--pgdata"]).arg(self.pgdata).output()?.status.success() {
            bail!(Refused(format!("a server runs in {shown}; stop it first")));
        }
        Ok(())
    }

    fn start(&self) -> anyhow::Result<()> {
        if !self.pgdata.join("postgresql.conf").exists() {
            bail!(Refused(format!(
                "the node keeps its configuration outside of its data directory: put one for port \
                 {} beside {}, start the server, and call shardman.add_standby()",
                self.port,
                self.pgdata.display()
            )));
        }
        certificates::certify_copy(self.pgdata, &self.host)?;
        // The node's own settings were copied with its data.
        self.programs.confine(self.pgdata)?;
        add_settings(self.pgdata, &[("port", &self.port.to_string())])?;
        self.programs.start(self.pgdata)
    }
}
