//! Cuts a restored server off from what its original writes to.
//!
//! A base backup has the original's configuration and catalogues. Left as they are, the copy would
//! put its own timeline into the original's WAL archive, clean that archive up, and consume the
//! changes that publishers keep for the original's subscriptions.

use std::path::Path;

use serde::Serialize;
use tokio_postgres::Client;

use crate::connect;
use crate::programs::{Programs, add_settings};

/// Settings that a restored server keeps until its administrator changes them.
const DETACHED: &[(&str, &str)] = &[
    ("archive_mode", "off"),
    ("archive_command", ""),
    ("archive_library", ""),
    ("archive_cleanup_command", ""),
    ("recovery_end_command", ""),
    ("restore_command", ""),
    // The original may once have been a standby, or have been restored itself.
    ("primary_conninfo", ""),
    ("primary_slot_name", ""),
    ("recovery_target", ""),
    ("recovery_target_lsn", ""),
    ("recovery_target_name", ""),
    ("recovery_target_time", ""),
    ("recovery_target_xid", ""),
    // The original's standbys do not follow this server.
    ("synchronous_standby_names", ""),
];

/// In force from the first start until [`disable_subscriptions`] is done.
pub const NO_SUBSCRIPTION_WORKERS: (&str, &str) = ("max_logical_replication_workers", "0");

/// Isolates the configuration of a restored server that has not been started yet.
pub fn detach(programs: &Programs, pgdata: &Path) -> anyhow::Result<()> {
    programs.confine(pgdata)?;
    add_settings(pgdata, DETACHED)?;
    if Path::new(&programs.configured(pgdata, "log_directory")?).is_absolute() {
        add_settings(pgdata, &[("log_directory", "log")])?;
    }
    let sockets = programs.configured(pgdata, "unix_socket_directories")?;
    let mut dirs = sockets.split(',').map(|dir| Path::new(dir.trim().trim_matches('"')));
    if dirs.any(|dir| dir.is_absolute() && !dir.is_dir()) {
        add_settings(pgdata, &[("unix_socket_directories", "")])?;
    }
    Ok(())
}

/// A subscription that was disabled.
#[derive(Serialize)]
pub struct Subscription {
    pub database: String,
    pub name: String,
    /// The slot on the publisher, which still belongs to the original server.
    pub slot: Option<String>,
}

/// Disables the subscriptions of all databases and makes them forget their slots, so that DROP
/// SUBSCRIPTION leaves those alone, too.
pub async fn disable_subscriptions(client: &Client) -> anyhow::Result<Vec<Subscription>> {
    // The catalogue is shared, while ALTER SUBSCRIPTION needs a session in each database. No worker
    // runs that would have to be notified.
    let sql = "UPDATE pg_subscription AS s SET subenabled = false, subslotname = NULL
               FROM pg_subscription AS was JOIN pg_database AS d ON d.oid = was.subdbid
               WHERE was.oid = s.oid AND (was.subenabled OR was.subslotname IS NOT NULL)
               RETURNING d.datname, was.subname, was.subslotname";
    let disable = async {
        client.batch_execute("SET synchronous_commit = local").await?;
        client.query(sql, &[]).await
    };
    let rows = disable.await.map_err(|error| {
        anyhow::anyhow!("could not disable subscriptions: {}", connect::describe(&error))
    })?;
    let read = |row: &tokio_postgres::Row| {
        Ok(Subscription { database: row.try_get(0)?, name: row.try_get(1)?, slot: row.try_get(2)? })
    };
    rows.iter().map(read).collect()
}
