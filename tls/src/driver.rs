//! Connections by tokio-postgres.

use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::str::FromStr;

use tokio_postgres::Client;
use tokio_postgres::config::{ChannelBinding, Host, SslMode};
use tokio_postgres::error::SqlState;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::{Binding, Options, Problem, Way};

/// The driver's configuration with all that libpq knows of encryption.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    driver: tokio_postgres::Config,
    /// The TLS options.
    pub tls: Options,
}

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An error of tokio-postgres.
    #[error(transparent)]
    Driver(#[from] tokio_postgres::Error),
    /// The TLS options are invalid or unusable.
    #[error(transparent)]
    Options(#[from] Problem),
}

/// Moves the bytes of a connection; to be polled until it ends.
pub type Driving = Pin<Box<dyn Future<Output = Result<(), tokio_postgres::Error>> + Send>>;

impl FromStr for Config {
    type Err = Error;

    fn from_str(connstr: &str) -> Result<Config, Error> {
        let (rest, tls) = Options::take_out(connstr)?;
        Ok(Config { driver: rest.parse()?, tls })
    }
}

impl Deref for Config {
    type Target = tokio_postgres::Config;

    fn deref(&self) -> &tokio_postgres::Config {
        &self.driver
    }
}

impl DerefMut for Config {
    fn deref_mut(&mut self) -> &mut tokio_postgres::Config {
        &mut self.driver
    }
}

impl Config {
    /// Connects as `sslmode` says, one way after the other.
    pub async fn connect(&self) -> Result<(Client, Driving), Error> {
        let mut driver = self.driver.clone();
        driver.channel_binding(match self.tls.binding() {
            Binding::Disable => ChannelBinding::Disable,
            Binding::Prefer => ChannelBinding::Prefer,
            Binding::Require => ChannelBinding::Require,
        });
        let is_local = |host: &Host| matches!(host, Host::Unix(_));
        if driver.get_hostaddrs().is_empty() && driver.get_hosts().iter().all(is_local) {
            driver.ssl_mode(SslMode::Disable);
            return open(&driver, &self.tls).await;
        }
        let mut ways = self.tls.ways()?.iter();
        loop {
            let way = ways.next().copied().unwrap_or(Way::Plain);
            driver.ssl_mode(match way {
                Way::Plain => SslMode::Disable,
                Way::EncryptedIfOffered => SslMode::Prefer,
                Way::Encrypted => SslMode::Require,
            });
            match open(&driver, &self.tls).await {
                Err(Error::Driver(error)) if ways.len() > 0 && is_refused_by_rules(&error) => {}
                outcome => return outcome,
            }
        }
    }
}

async fn open(driver: &tokio_postgres::Config, tls: &Options) -> Result<(Client, Driving), Error> {
    let client = match driver.get_ssl_mode() {
        // The options may name files that are not there.
        SslMode::Disable => Options::default().client()?,
        _ => tls.client()?,
    };
    let (client, connection) = driver.connect(MakeRustlsConnect::new((*client).clone())).await?;
    Ok((client, Box::pin(connection)))
}

/// Whether the server has refused the login as `pg_hba.conf` does when it wants another way.
fn is_refused_by_rules(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
}
