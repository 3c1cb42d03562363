//! The name under which a standby receives WAL.

use cluster::conninfo;
use pg::Report;
use pg::guc::value_of;
use pgrx::prelude::*;

/// The `application_name` of this server's WAL receiver, chosen as PostgreSQL does.
pub fn name() -> Result<String, Report> {
    let conninfo = value_of(c"primary_conninfo");
    let named = if conninfo.starts_with("postgres") && conninfo.contains("://") {
        let parsed = conninfo.parse::<tokio_postgres::Config>();
        parsed.map(|it| it.get_application_name().map(str::to_owned)).map_err(|it| it.to_string())
    } else {
        conninfo::value(&conninfo, "application_name")
    };
    let named = named.map_err(|problem| {
        Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("primary_conninfo cannot be read: {problem}"),
        )
        .hint("Write primary_conninfo on the standby as keyword=value pairs.")
    })?;
    let default = || Some(value_of(c"cluster_name")).filter(|name| !name.is_empty());
    Ok(named.or_else(default).unwrap_or_else(|| "walreceiver".into()))
}
