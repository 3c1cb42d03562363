//! The PostgreSQL server of this machine: its state, its settings and its files.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::unistd::{Gid, Uid, User, setegid, seteuid};
use tls::driver::Config;
use tokio_postgres::{Client, Row};

use super::access::Rule;
use super::settings::Present;
use crate::connect;
use crate::exit::Refused;

/// The timeout for logging in, and for a reload of the configuration.
const BOUND: Duration = Duration::from_secs(10);
/// The timeout for a restart.
const UP_WITHIN: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(100);

/// Where Debian and PostgreSQL itself put sockets.
const SOCKETS: [&str; 2] = ["/var/run/postgresql", "/tmp"];

/// Switches to the account that runs PostgreSQL, if the caller is root. Root's own commands are still run as root
/// later.
pub fn become_postgres() -> anyhow::Result<()> {
    if !Uid::effective().is_root() {
        return Ok(());
    }
    let user = User::from_name("postgres").context("could not read the account database")?;
    let user = user.ok_or_else(|| {
        Refused("there is no account \"postgres\"; run this as the one that runs PostgreSQL".into())
    })?;
    setegid(user.gid).and_then(|()| seteuid(user.uid)).context("could not become \"postgres\"")
}

/// What libpq's defaults mean for `connstr`: the local socket, and the user's own name.
pub fn config(connstr: &str) -> anyhow::Result<Config> {
    let named = connect::parse_written(connstr)?;
    let names_host = connstr.contains("host") || connstr.contains("://");
    let has_variable = ["PGHOST", "PGSERVICE"].iter().any(|name| std::env::var_os(name).is_some());
    if names_host || has_variable {
        return Ok(named);
    }
    let port = named.get_ports().first().copied().unwrap_or(5432);
    let socket = |dir: &&str| Path::new(dir).join(format!(".s.PGSQL.{port}")).exists();
    match SOCKETS.iter().find(|dir| socket(dir)) {
        Some(dir) => connect::parse_written(&format!("{connstr} host={dir}")),
        None => Ok(named),
    }
}

/// A session of a superuser, and where the server keeps its files.
pub struct Server {
    client: Client,
    config: Config,
    pub pgdata: PathBuf,
    pub config_file: PathBuf,
    pub hba_file: PathBuf,
    pub port: u16,
    pub database: String,
    pub user: String,
}

impl Server {
    /// Connects to the server.
    pub async fn open(config: &Config) -> anyhow::Result<Self> {
        let client = connect::open(config, BOUND).await?;
        let sql = "SELECT current_setting('is_superuser') = 'on', pg_is_in_recovery(),
                          current_setting('port')::integer, current_database()::text, current_user::text";
        let row = one(&client, sql).await?;
        if !row.try_get::<_, bool>(0)? {
            bail!(Refused(format!("user {} is no superuser", row.try_get::<_, String>(4)?)));
        }
        if row.try_get(1)? {
            bail!(Refused("this server is a standby".into()));
        }
        let port = u16::try_from(row.try_get::<_, i32>(2)?)?;
        let (database, user) = (row.try_get(3)?, row.try_get(4)?);
        let places = "SELECT current_setting('data_directory'), current_setting('config_file'),
                             current_setting('hba_file')";
        let places = one(&client, places).await?;
        let place = |at| anyhow::Ok(PathBuf::from(places.try_get::<_, String>(at)?));
        let (pgdata, config_file, hba_file) = (place(0)?, place(1)?, place(2)?);
        if !pgdata.join("PG_VERSION").exists() {
            bail!(Refused(format!(
                "{} cannot be read here: run this on the server's machine, as the user that runs PostgreSQL",
                pgdata.display()
            )));
        }
        let config = config.clone();
        Ok(Server { client, config, pgdata, config_file, hba_file, port, database, user })
    }

    /// The rows of a statement.
    pub async fn rows(&self, sql: &str) -> anyhow::Result<Vec<Row>> {
        rows(&self.client, sql).await
    }

    /// The only row of a statement.
    pub async fn one(&self, sql: &str) -> anyhow::Result<Row> {
        one(&self.client, sql).await
    }

    /// Runs statements that return no rows.
    pub async fn run(&self, sql: &str) -> anyhow::Result<()> {
        let done = self.client.batch_execute(sql).await;
        done.map_err(|error| anyhow::anyhow!("{}", connect::describe(&error)))
    }

    /// Calls a function with one text argument, without a timeout.
    pub async fn call(&self, sql: &str, argument: &str) -> anyhow::Result<Row> {
        let row = self.client.query_one(sql, &[&argument]).await;
        row.map_err(|error| anyhow::anyhow!("{}", connect::describe(&error)))
    }

    /// The server's node id, if it is a member of a cluster.
    pub async fn node_id(&self) -> anyhow::Result<Option<i32>> {
        Ok(self.one("SELECT shardman.my_id()").await?.try_get(0)?)
    }

    /// The server's node id, if it has finished joining.
    pub async fn active_id(&self) -> anyhow::Result<Option<i32>> {
        let sql = "SELECT (SELECT id FROM shardman.nodes WHERE id = shardman.my_id() AND state <> 'joining')";
        Ok(self.one(sql).await?.try_get(0)?)
    }

    /// The host at which other nodes reach the server.
    pub async fn host(&self) -> anyhow::Result<Option<String>> {
        let sql = "SELECT (SELECT connstr FROM shardman.nodes WHERE id = shardman.my_id())";
        let connstr: Option<String> = self.one(sql).await?.try_get(0)?;
        let host = connstr.map(|it| cluster::conninfo::value(&it, "host"));
        Ok(host.transpose().map_err(anyhow::Error::msg)?.flatten())
    }

    /// The current value of the setting `name`.
    pub async fn running(&self, name: &str) -> anyhow::Result<String> {
        let sql = "SELECT coalesce(current_setting($1, true), '')";
        Ok(self.call(sql, name).await?.try_get(0)?)
    }

    /// The value that the setting `name` will have after a restart. The last assignment in the files applies, unless an
    /// option given at the server's start overrides it.
    pub async fn after_restart(&self, name: &str) -> anyhow::Result<Present> {
        let sql = "SELECT f.setting, f.sourcefile, f.sourceline, s.boot_val, s.setting, s.source, s.unit IS NOT NULL
                   FROM (SELECT 1) AS one LEFT JOIN pg_settings AS s ON s.name = $1
                        LEFT JOIN pg_file_settings AS f ON lower(f.name) = $1
                   ORDER BY f.seqno DESC LIMIT 1";
        let row = self.call(sql, name).await?;
        let source: Option<String> = row.try_get(5)?;
        if source.as_deref() == Some("command line") {
            let place = Some(("the options that the server was started with".to_owned(), 0));
            return Ok(Present { value: row.try_get(4)?, place });
        }
        let value: Option<String> = row.try_get(0)?;
        match value {
            Some(value) => Ok(Present { value, place: Some((row.try_get(1)?, row.try_get(2)?)) }),
            None => {
                let value: Option<String> = row.try_get(3)?;
                Ok(Present { value: value.unwrap_or_default(), place: None })
            }
        }
    }

    /// pg_hba.conf as the server understands it.
    pub async fn rules(&self) -> anyhow::Result<Vec<Rule>> {
        let sql = "SELECT type, database, user_name, auth_method FROM pg_hba_file_rules
                   WHERE error IS NULL ORDER BY line_number";
        let rows = self.rows(sql).await?;
        let rule = |row: Row| {
            Ok(Rule {
                kind: row.try_get(0)?,
                databases: row.try_get(1)?,
                users: row.try_get(2)?,
                method: row.try_get(3)?,
            })
        };
        rows.into_iter().map(rule).collect()
    }

    /// Reloads the server's configuration, and waits until new sessions use it.
    pub async fn reload(&self) -> anyhow::Result<()> {
        let before = "SELECT clock_timestamp()::text";
        let before: String = self.one(before).await?.try_get(0)?;
        self.one("SELECT pg_reload_conf()").await?;
        let begun = Instant::now();
        loop {
            let client = connect::open(&self.config, BOUND).await?;
            let sql = format!("SELECT pg_conf_load_time() > '{before}'::timestamptz");
            if one(&client, &sql).await?.try_get(0)? {
                return Ok(());
            }
            if begun.elapsed() > BOUND {
                bail!("the server has not reloaded its configuration; look at its log");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Restarts the server with the administrator's command.
    pub async fn restart(self, command: &str) -> anyhow::Result<Self> {
        let started = "SELECT pg_postmaster_start_time()::text";
        let before: String = self.one(started).await?.try_get(0)?;
        let config = self.config.clone();
        drop(self);
        run_as_caller(command)?;
        let begun = Instant::now();
        loop {
            let up = match Server::open(&config).await {
                Ok(server) => {
                    let now: String = server.one(started).await?.try_get(0)?;
                    if now != before {
                        return Ok(server);
                    }
                    "it still runs as it did".to_owned()
                }
                Err(error) => format!("{error:#}"),
            };
            if begun.elapsed() > UP_WITHIN {
                bail!("\"{command}\" has not restarted the server: {up}");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Runs a command of the shell as the user that has called this program.
fn run_as_caller(command: &str) -> anyhow::Result<()> {
    let (us, group) = (Uid::effective(), Gid::effective());
    let is_other = Uid::current() != us;
    if is_other {
        seteuid(Uid::current()).and_then(|()| setegid(Gid::current()))?;
    }
    let status = Command::new("sh").args(["-c", command]).current_dir("/").status();
    if is_other {
        setegid(group).and_then(|()| seteuid(us))?;
    }
    let status = status.context("could not run sh")?;
    if !status.success() {
        bail!("\"{command}\" failed ({status})");
    }
    Ok(())
}

async fn rows(client: &Client, sql: &str) -> anyhow::Result<Vec<Row>> {
    let rows = client.query(sql, &[]).await;
    rows.map_err(|error| anyhow::anyhow!("{}", connect::describe(&error)))
}

async fn one(client: &Client, sql: &str) -> anyhow::Result<Row> {
    rows(client, sql).await?.into_iter().next().with_context(|| format!("no row from: {sql}"))
}

/// The text of a file of the server.
pub fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("could not read {}", path.display()))
}

/// Replaces a file atomically, keeping its mode.
pub fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let replace = || {
        // Replace the target of a symbolic link, not the link.
        let path = fs::canonicalize(path)?;
        let new = PathBuf::from(format!("{}.shardmanctl", path.display()));
        let mut file = fs::File::create(&new)?;
        file.set_permissions(path.metadata()?.permissions())?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, &path)
    };
    let replaced: std::io::Result<()> = replace();
    replaced.with_context(|| format!("could not write {}", path.display()))
}
