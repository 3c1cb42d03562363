//! The connection parameters of a user-created foreign server, and the checks of who may use them.
#![allow(unsafe_code)]

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use pg::Report;
use pg::strings::text_of;
use pgrx::{PgSqlErrorCode, pg_sys};

use super::lookup::OptionList;

/// A server and a mapping, resolved.
pub struct ServerConnection {
    /// Local name of the server.
    pub server_name: String,
    /// A hash of the options of the server and the user mapping.
    pub generation: u64,
    /// Host name, address or socket directory.
    pub host: String,
    /// Port.
    pub port: u16,
    /// Whether and how the connection is encrypted.
    pub tls: tls::Options,
    /// The host that the server's certificate has to name.
    pub certified_host: String,
    /// Database.
    pub dbname: String,
    /// Remote role.
    pub user: String,
    /// The remote role's password.
    pub password: Option<String>,
    /// A connection that did not need the password is refused.
    pub password_must_be_used: bool,
    /// The `application_name` of the remote session.
    pub application_name: Option<String>,
    /// The timeout for connecting to each address.
    pub connect_timeout: Option<Duration>,
    /// Command-line options of the remote session.
    pub options: Option<String>,
    /// The session stays open for the next transaction.
    pub is_kept: bool,
}

/// The foreign server of all remote partitions. Everybody may use it, since owners of sharded tables must. The shard
/// map says where its tables are.
const LEAVES_SERVER: &str = "shardman";

/// Resolves a server for a local user. A user who is no superuser must bring a
/// password, so that the local server's own identity is never lent.
pub fn connection(server: pg_sys::Oid, user: pg_sys::Oid) -> Result<ServerConnection, Report> {
    // SAFETY: the lookups take any OID, and their results are copied at once.
    let (server_name, local_user, options, mapping, is_superuser) = unsafe {
        let found = pg_sys::GetForeignServer(server);
        let mapping = pg_sys::GetUserMapping(user, server);
        (
            text_of((*found).servername),
            text_of(pg_sys::GetUserNameFromId(user, false)),
            OptionList::read((*found).options),
            OptionList::read((*mapping).options),
            pg_sys::superuser_arg(user),
        )
    };
    if server_name == LEAVES_SERVER {
        let message = format!("server \"{server_name}\" has no tables but partitions");
        return Err(Report::new(PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE, message)
            .hint("Use CREATE SERVER for tables on other servers."));
    }
    let mut hasher = DefaultHasher::new();
    (&options, &mapping).hash(&mut hasher);
    let password = mapping.get("password").filter(|p| !p.is_empty()).map(str::to_string);
    let is_exempt = is_superuser || mapping.get_bool("password_required") == Some(false);
    if password.is_none() && !is_exempt {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_S_R_E_PROHIBITED_SQL_STATEMENT_ATTEMPTED,
            "password is required",
        )
        .detail("Users who are no superusers must give a password in the user mapping."));
    }
    let mut tls = tls::Options::default();
    for keyword in tls::KEYWORDS {
        let value = mapping.get(keyword).or_else(|| options.get(keyword)).unwrap_or_default();
        tls.set(keyword, value).map_err(|problem| Report::internal(problem.to_string()))?;
    }
    if let Some(home) = std::env::home_dir() {
        tls.fill_from_folder(&home.join(".postgresql"));
    }
    let host = options.get("host").or_else(|| options.get("hostaddr")).unwrap_or("localhost");
    let remote_user = mapping.get("user").unwrap_or(&local_user).to_string();
    Ok(ServerConnection {
        generation: hasher.finish(),
        options: options.get("options").map(str::to_string),
        is_kept: options.get_bool("keep_connections").unwrap_or(true),
        host: options.get("hostaddr").unwrap_or(host).to_string(),
        certified_host: host.to_string(),
        tls,
        port: options.get_number("port").unwrap_or(5432),
        dbname: options.get("dbname").unwrap_or(&remote_user).to_string(),
        user: remote_user,
        password,
        password_must_be_used: !is_exempt,
        application_name: options.get("application_name").map(str::to_string),
        connect_timeout: options.get_number("connect_timeout").map(Duration::from_secs),
        server_name,
    })
}
