//! The ways in which users' servers and clients differ from those of a development cluster.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;

use anyhow::Context;

/// The role of clients that are no superusers.
pub const ORDINARY_ROLE: &str = "app";

/// The name of a table as SQL: it needs quotes, and has so many bytes that names made of it are cut.
pub const ODD_TABLE: &str = r#""Bestellung ""groß"" 日本語の注文と明細の記録です""#;

/// Such a name for a column.
pub const ODD_COLUMN: &str = r#""Größe, ""netto"" お客様が選んだ商品の大きさの値""#;

/// Legal defaults that few servers have.
const UNUSUAL_DEFAULTS: &str = "\
default_transaction_isolation = 'repeatable read'
datestyle = 'SQL, DMY'
IntervalStyle = 'sql_standard'
extra_float_digits = 0
bytea_output = 'escape'
";

/// One for each node. India's abbreviation is read back as Israel's.
const TIME_ZONES: [&str; 3] = ["Asia/Kolkata", "America/St_Johns", "Pacific/Chatham"];

/// For the connection string of a client on such a server. Under a default of REPEATABLE READ a
/// statement outside of a transaction block may use one node only.
pub const READ_COMMITTED: &str = r"options='-c default_transaction_isolation=read\\ committed'";

/// Gives the stopped server of node `node` in the cluster's directory the unusual defaults.
pub fn set_unusual_defaults(dir: &Path, node: u16) -> anyhow::Result<()> {
    let path = dir.join(format!("node{node}/postgresql.auto.conf"));
    let zone = TIME_ZONES[usize::from(node - 1) % TIME_ZONES.len()];
    let file = OpenOptions::new().append(true).open(&path);
    let mut file = file.with_context(|| format!("could not open {}", path.display()))?;
    Ok(writeln!(file, "{UNUSUAL_DEFAULTS}timezone = '{zone}'")?)
}

/// Statements that use up another number of OIDs on each node and leave nothing behind. Servers
/// that have the same history give objects the same OIDs, which hides each OID that leaves its node.
pub fn use_up_oids(node: u16) -> String {
    let labels: Vec<_> = (0..node * 101).map(|label| format!("'{label}'")).collect();
    format!("BEGIN; CREATE TYPE pg_temp.unused AS ENUM ({}); ROLLBACK", labels.join(", "))
}

/// Statements that create [`ORDINARY_ROLE`] with the rights of an application that owns its tables.
pub fn create_ordinary_role(is_plain: bool) -> String {
    let (broadcast, managed) = match is_plain {
        true => ("", ""),
        false => ("SET shardman.broadcast_ddl = on;", "IN ROLE global"),
    };
    format!(
        "{broadcast}
         CREATE ROLE {ORDINARY_ROLE} LOGIN {managed};
         GRANT CREATE ON DATABASE postgres TO {ORDINARY_ROLE};
         GRANT CREATE ON SCHEMA public TO {ORDINARY_ROLE}"
    )
}
