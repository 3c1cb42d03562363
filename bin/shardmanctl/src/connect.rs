//! Connections to nodes. Attempts have a timeout, and fail with [`CannotConnect`].

use std::time::Duration;

use anyhow::Context;
use cluster::conninfo::quoted;
use cluster::environment;
use tls::driver::{self, Config};
use tokio_postgres::Client;
use tokio_postgres::config::Host;

use crate::exit::{BadUsage, CannotConnect};
use crate::surroundings::Surroundings;

/// A node that has just started holds a client's first statement for up to ten seconds.
const FIRST_STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The runtime on which one command's connections live.
pub fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("could not start the I/O runtime")
}

/// Parses a connection string that the user gave, and adds the defaults that libpq would add.
pub fn parse_written(connstr: &str) -> anyhow::Result<Config> {
    let around = Surroundings::here();
    let mut config = with_defaults(around.complete(connstr)?);
    if config.get_password().is_none()
        && let Some(password) = around.password(&config)
    {
        config.password(password);
    }
    Ok(config)
}

/// Reads a connection string: libpq keywords or a `postgresql://` URL.
pub fn parse(connstr: &str) -> anyhow::Result<Config> {
    let config = connstr.parse().map_err(|error| {
        BadUsage(format!("could not read the connection string \"{connstr}\": {error}"))
    })?;
    Ok(with_defaults(config))
}

fn with_defaults(mut config: Config) -> Config {
    if config.get_user().is_none() {
        config.user("postgres");
    }
    if config.get_dbname().is_none() {
        config.dbname("postgres");
    }
    if config.get_hosts().is_empty() {
        config.host("127.0.0.1");
    }
    config.application_name("shardmanctl");
    config
}

/// The first address in `config`.
pub fn host_and_port(config: &Config) -> (String, u16) {
    let host = match config.get_hosts().first() {
        Some(Host::Tcp(name)) => name.clone(),
        Some(Host::Unix(path)) => path.display().to_string(),
        None => "127.0.0.1".to_owned(),
    };
    (host, config.get_ports().first().copied().unwrap_or(5432))
}

/// The address in `config`, without user and password.
pub fn address(config: &Config) -> String {
    let (host, port) = host_and_port(config);
    format!("{host}:{port}")
}

/// `address` with the user, the password and the encryption of `ours`.
pub fn as_user_of(ours: &Config, mut address: Config) -> Config {
    if let Some(user) = ours.get_user() {
        address.user(user);
    }
    // Nodes verify each other with certificate files that are not available here.
    address.tls = ours.tls.clone();
    let own = Surroundings::here().password(&address);
    match own.map(String::into_bytes).or_else(|| ours.get_password().map(<[u8]>::to_vec)) {
        Some(password) => address.password(password),
        None => &mut address,
    };
    address
}

/// Formats `config` as a connection string for PostgreSQL's own programs, without the password.
pub fn conninfo(config: &Config) -> String {
    let (host, port) = host_and_port(config);
    format!(
        "host={} port={port} user={} dbname={}{}",
        quoted(&host),
        quoted(config.get_user().unwrap_or("postgres")),
        quoted(config.get_dbname().unwrap_or("postgres")),
        config.tls.conninfo()
    )
}

/// A session for shardmanctl's own work. It runs under the settings of [`environment`], whatever
/// the defaults of server, database and role are.
///
/// They are set after logging in, so that the user's own search path stays known as the
/// setting's reset value.
pub async fn open(config: &Config, timeout: Duration) -> anyhow::Result<Client> {
    let client = open_as_configured(config, timeout).await?;
    let enter = async {
        client.batch_execute(&environment::set_statements(environment::OLDEST_MAJOR)).await?;
        client.batch_execute(&environment::completing_query()).await
    };
    let reason = match tokio::time::timeout(timeout.max(FIRST_STATEMENT_TIMEOUT), enter).await {
        Ok(Ok(())) => return Ok(client),
        Ok(Err(error)) => describe(&error),
        Err(_) => "no answer to the first statement".to_owned(),
    };
    Err(CannotConnect(format!("could not connect to {}: {reason}", address(config))).into())
}

/// A session with the user's own settings, or [`CannotConnect`] after at most `timeout`.
pub async fn open_as_configured(config: &Config, timeout: Duration) -> anyhow::Result<Client> {
    let attempt = tokio::time::timeout(timeout, config.connect()).await;
    let (client, connection) = match attempt {
        Ok(Ok(pair)) => pair,
        Ok(Err(error)) => {
            let reason = match &error {
                driver::Error::Driver(error) => describe(error),
                driver::Error::Options(problem) => problem.to_string(),
            };
            return Err(CannotConnect(format!(
                "could not connect to {}: {reason}",
                address(config)
            ))
            .into());
        }
        Err(_) => {
            return Err(CannotConnect(format!(
                "could not connect to {}: no answer within {} s",
                address(config),
                timeout.as_secs()
            ))
            .into());
        }
    };
    // An error of the connection reaches the client's pending query as well.
    tokio::spawn(async move { connection.await.ok() });
    Ok(client)
}

/// The server's message with detail and hint, or the driver's with its cause.
pub fn describe(error: &tokio_postgres::Error) -> String {
    let Some(db) = error.as_db_error() else {
        return match std::error::Error::source(error) {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        };
    };
    let mut text = format!("{} ({})", db.message(), db.code().code());
    for (label, part) in [("DETAIL", db.detail()), ("HINT", db.hint()), ("CONTEXT", db.where_())] {
        if let Some(part) = part {
            text.push_str(&format!("\n{label}: {part}"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_parts_get_the_defaults_of_a_development_cluster() {
        let config = parse("port=15501").unwrap();
        assert_eq!(config.get_user(), Some("postgres"));
        assert_eq!(config.get_dbname(), Some("postgres"));
        assert_eq!(address(&config), "127.0.0.1:15501");
    }

    #[test]
    fn nonsense_is_a_usage_error() {
        let error = parse("port=many").unwrap_err();
        assert_eq!(crate::exit::code_of(&error), 2);
    }
}
