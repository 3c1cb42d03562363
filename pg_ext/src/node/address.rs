//! Connection strings as users give them.

use cluster::conninfo;
use cluster::metadata::LogVersion;
use pg::Report;
use pgrx::prelude::*;
use tls::Options;
use tokio_postgres::config::{Config, Host};

use super::identity::folder;
use super::serving::all_have;
use crate::settings;

/// The first version whose nodes understand `sslmode` in an address.
const KNOWS_SSLMODE: LogVersion = LogVersion(2);

/// A server as another one reaches it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// Host name, address, or directory of a Unix socket.
    pub host: String,
    /// TCP port.
    pub port: u16,
    /// Whether and how connections are encrypted.
    pub tls: Options,
    /// Database.
    pub dbname: String,
    /// The user that logs in; the cluster has its own role and ignores it.
    pub user: Option<String>,
    /// The password of `user`.
    pub password: Option<String>,
}

impl Address {
    /// Reads libpq keywords or a URI.
    pub fn parse(connstr: &str) -> Result<Self, Report> {
        // The offending text is not repeated: it may hold a password.
        let invalid = |detail: String| {
            Report::new(
                PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
                "invalid connection string",
            )
            .detail(detail)
            .hint("Write for example 'host=10.0.0.5 port=5432 dbname=postgres user=postgres'.")
        };
        let (connstr, mut tls) =
            Options::take_out(connstr).map_err(|problem| invalid(format!("{problem}.")))?;
        let config: Config = connstr.parse().map_err(|_| {
            invalid("It is neither a list of libpq's keywords with values nor a URI.".into())
        })?;
        // The metadata log keeps the mode without the files, so the mode that a file implies is written out.
        tls.mode = tls.chosen_mode();
        // The cluster's own authority, or any other that the administrators trust.
        tls.fill(&Options { root: Some(folder().join("root.crt")), ..Options::default() });
        let host = match config.get_hosts() {
            [Host::Tcp(name)] => name.clone(),
            [Host::Unix(directory)] => directory.to_string_lossy().into_owned(),
            [] => return Err(invalid("It names no host.".into())),
            _ => return Err(invalid("It names more than one host.".into())),
        };
        let dbname = config.get_dbname().map_or_else(settings::database, str::to_owned);
        if dbname != settings::database() {
            return Err(invalid(format!(
                "The cluster lives in database \"{}\" (shardman.database), not in \"{dbname}\".",
                settings::database()
            )));
        }
        Ok(Address {
            host,
            port: config.get_ports().first().copied().unwrap_or(5432),
            tls,
            dbname,
            user: config.get_user().map(str::to_owned),
            password: config
                .get_password()
                .map(|password| String::from_utf8_lossy(password).into_owned()),
        })
    }

    /// Takes the encryption options that this address leaves open from the node's `present` one, so that a change of
    /// address never turns encryption off by accident.
    pub fn encrypted_like(mut self, present: &str) -> Result<Self, Report> {
        let Options { mode, binding, .. } = Address::parse(present)?.tls;
        self.tls.fill(&Options { mode, binding, ..Options::default() });
        Ok(self)
    }

    /// The connection string that the metadata log stores. Fails while a node of the cluster could not read it.
    pub fn for_the_log(&self) -> Result<String, Report> {
        let says_more = self.tls.mode.is_some() || self.tls.binding.is_some();
        if says_more && !all_have(KNOWS_SSLMODE) {
            let release = KNOWS_SSLMODE.release();
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("sslmode needs shardman {release} on all nodes"),
            )
            .hint("See shardman.version_info() on each node, and upgrade those that are behind."));
        }
        Ok(self.without_user())
    }

    /// The connection string without user, password and the files of one server.
    pub fn without_user(&self) -> String {
        let (host, dbname) = (conninfo::quoted(&self.host), conninfo::quoted(&self.dbname));
        let Options { mode, binding, .. } = self.tls;
        let tls = Options { mode, binding, ..Options::default() };
        format!("host={host} port={} dbname={dbname}{}", self.port, tls.conninfo())
    }
}
