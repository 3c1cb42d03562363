//! `shardmanctl pg-upgrade`: what a node needs before and after PostgreSQL's own `pg_upgrade`.
//!
//! `pg_upgrade` refuses a server with prepared transactions, and creates a data directory without the folder
//! `shardman`, which holds the node's identity and the metadata log.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use serde::Serialize;
use serde_json::Value;

use crate::binaries::run;
use crate::certificates::{SERVER, SERVER_KEY};
use crate::cli::{FinishUpgradeArguments, PgUpgradeCommand, PrepareUpgradeArguments};
use crate::connect;
use crate::durable;
use crate::exit::Refused;
use crate::inspect::Member;
use crate::output::Output;
use crate::programs::{Programs, absolute, check_for_pg_ctl, shell_quoted};

const FOLDER: &str = "shardman";
const IDENTITY: &str = "identity.json";
/// The number of attempts to stop the server without prepared transactions. Clients of other nodes write to it until it
/// stops, and may just have prepared one.
const ATTEMPTS: u32 = 10;
/// The timeout for the nodes to resolve prepared transactions.
const SETTLED_WITHIN: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(200);

/// Runs one of the commands.
pub fn run_command(command: &PgUpgradeCommand, output: Output) -> anyhow::Result<()> {
    match command {
        PgUpgradeCommand::Prepare(arguments) => prepare(arguments, output),
        PgUpgradeCommand::Finish(arguments) => finish(arguments, output),
    }
}

#[derive(Serialize)]
struct Prepared {
    pgdata: String,
}

fn prepare(arguments: &PrepareUpgradeArguments, output: Output) -> anyhow::Result<()> {
    let target = &arguments.target;
    let config = target.config()?;
    let programs = Programs::find(arguments.pg_bindir.as_deref(), &config)?;
    connect::runtime()?.block_on(async {
        let member = Member::open(config.clone(), target.connect_timeout).await?;
        let moves: i64 = member.one("SELECT count(*) FROM shardman.move").await?.try_get(0)?;
        if moves > 0 {
            bail!(Refused(
                "partitions are being moved; wait until shardman.stat_progress_move is empty".into()
            ));
        }
        let places = "SELECT current_setting('data_directory'), current_setting('config_file')";
        let places = member.one(places).await?;
        let (pgdata, configuration): (String, String) = (places.try_get(0)?, places.try_get(1)?);
        drop(member);
        check_for_pg_ctl(Path::new(&pgdata))?;
        let server = Server { programs, pgdata: Path::new(&pgdata), configuration };
        for _ in 0..ATTEMPTS {
            server.programs.stop(server.pgdata)?;
            if !server.has_prepared()? {
                return output.print(&Prepared { pgdata: pgdata.clone() }, |it| {
                    format!(
                        "The server is stopped. Run pg_upgrade on {}, then shardmanctl pg-upgrade finish.",
                        it.pgdata
                    )
                });
            }
            output.progress("transactions of other nodes are prepared there: settling them first");
            server.start()?;
            until_settled(&config, target.connect_timeout).await?;
        }
        bail!("there were prepared transactions each time the server was stopped; it runs again: try at a quieter time")
    })
}

/// Waits for a moment in which the server has no prepared transactions.
async fn until_settled(config: &tls::driver::Config, patience: Duration) -> anyhow::Result<()> {
    let begun = Instant::now();
    loop {
        let member = Member::open(config.clone(), patience).await?;
        let left = "SELECT coalesce(string_agg(gid, ', '), '') FROM pg_prepared_xacts
                    WHERE prepared < now() - interval '1 s'";
        let left: String = member.one(left).await?.try_get(0)?;
        if left.is_empty() {
            return Ok(());
        }
        if begun.elapsed() > SETTLED_WITHIN {
            bail!(Refused(format!(
                "these transactions stay prepared: {left}; end those of your own with COMMIT PREPARED \
                 or ROLLBACK PREPARED, and look at shardman.in_doubt for the others"
            )));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

struct Server<'a> {
    programs: Programs,
    pgdata: &'a Path,
    /// The path of the configuration, which Debian keeps outside the data directory.
    configuration: String,
}

impl Server<'_> {
    fn start(&self) -> anyhow::Result<()> {
        let mut start = self.programs.command("pg_ctl");
        let log = format!("{}.log", self.pgdata.display());
        start.args(["start", "--wait", "--log", &log, "--pgdata"]).arg(self.pgdata);
        start.args(["--options", &format!("-c config_file={}", shell_quoted(&self.configuration))]);
        run(start, "pg_ctl start").map_err(|error| error.context(format!("its log is {log}")))
    }

    /// Whether the server has prepared transactions. After a clean shutdown it has a file for each.
    fn has_prepared(&self) -> anyhow::Result<bool> {
        let place = self.pgdata.join("pg_twophase");
        let mut files =
            place.read_dir().with_context(|| format!("could not read {}", place.display()))?;
        Ok(files.next().is_some())
    }
}

#[derive(Serialize)]
struct Finished {
    node_id: Value,
    pgdata: String,
}

fn finish(arguments: &FinishUpgradeArguments, output: Output) -> anyhow::Result<()> {
    let FinishUpgradeArguments { from, to, pg_bindir } = arguments;
    let (from, to) = (&absolute(from)?, &absolute(to)?);
    let config = connect::parse("")?;
    let programs = Programs::find(pg_bindir.as_deref(), &config)?;
    let (old, new) = (from.join(FOLDER), to.join(FOLDER));
    if !old.join(IDENTITY).exists() {
        bail!(Refused(format!("{} is no data directory of a node", from.display())));
    }
    if new.join(IDENTITY).exists() {
        bail!(Refused(format!("{} is the data directory of a node already", to.display())));
    }
    for pgdata in [from, to] {
        if pgdata.join("postmaster.pid").exists() {
            bail!(Refused(format!("a server runs in {}; stop it first", pgdata.display())));
        }
    }
    let system_identifier = programs
        .system_identifier(to)?
        .with_context(|| format!("pg_controldata says nothing of {}", to.display()))?;
    // A server that ran in the new directory without the node's folder has left one with its socket.
    let draft = to.join("shardman.new");
    for left in [&draft, &new] {
        if left.exists() {
            fs::remove_dir_all(left)
                .with_context(|| format!("could not remove {}", left.display()))?;
        }
    }
    let mut copy = programs.account.command("cp");
    copy.arg("--archive").arg(&old).arg(&draft);
    run(copy, "cp")?;
    // initdb creates no certificate or key.
    for file in [SERVER, SERVER_KEY] {
        if from.join(file).exists() && !to.join(file).exists() {
            let mut copy = programs.account.command("cp");
            copy.arg("--archive").arg(from.join(file)).arg(to.join(file));
            run(copy, "cp")?;
            durable::sync(&to.join(file))?;
        }
    }
    // How the old data directory was made says nothing of the new one.
    let origin = draft.join("origin");
    if origin.exists() {
        fs::remove_file(&origin)
            .with_context(|| format!("could not remove {}", origin.display()))?;
    }
    let path = draft.join(IDENTITY);
    let identity = fs::read(&path).with_context(|| format!("could not read {}", path.display()))?;
    let mut identity: Value = serde_json::from_slice(&identity)
        .map_err(|_| Refused(format!("{} is damaged", path.display())))?;
    identity["system_identifier"] = system_identifier.into();
    // Write in place, so that the file keeps its owner and mode.
    fs::write(&path, serde_json::to_vec_pretty(&identity)?)
        .with_context(|| format!("could not write {}", path.display()))?;
    // The metadata log has this node's votes: it is on disk before the directory gets its name.
    durable::sync_tree(&draft)?;
    fs::rename(&draft, &new).with_context(|| format!("could not write {}", new.display()))?;
    durable::sync(to)?;
    let finished =
        Finished { node_id: identity["node_id"].clone(), pgdata: to.display().to_string() };
    output.print(&finished, |it| {
        format!("{} is the data directory of node {} now. Start its server.", it.pgdata, it.node_id)
    })
}
