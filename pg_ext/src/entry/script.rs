//! The files of the extension's SQL script.
//!
//! `bin/setup` joins them in the order in which they stand here, so each comes after those that it
//! requires. A build with `cargo pgrx` goes by `requires`.

use pgrx::extension_sql_file;

extension_sql_file!("../../../catalog_sql/schema/install.sql", name = "install", bootstrap);
extension_sql_file!(
    "../../../catalog_sql/schema/tables.sql",
    name = "tables",
    requires = ["install"]
);
extension_sql_file!("../../../catalog_sql/schema/roles.sql", name = "roles", requires = ["tables"]);
extension_sql_file!(
    "../../../catalog_sql/schema/functions.sql",
    name = "functions",
    requires = ["roles"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/describe.sql",
    name = "describe",
    requires = ["functions"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/wrapper.sql",
    name = "wrapper",
    requires = ["describe"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/locks.sql",
    name = "locks",
    requires = ["wrapper"]
);
extension_sql_file!("../../../catalog_sql/schema/views.sql", name = "views", requires = ["locks"]);
extension_sql_file!(
    "../../../catalog_sql/schema/replicated.sql",
    name = "replicated",
    requires = ["views"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/row_logs.sql",
    name = "row_logs",
    requires = ["replicated"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/coming_from_pg_zlog.sql",
    name = "coming_from_pg_zlog",
    requires = ["row_logs"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/coming_from_pg_paxos.sql",
    name = "coming_from_pg_paxos",
    requires = ["coming_from_pg_zlog"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/advisory.sql",
    name = "advisory",
    requires = ["replicated"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/standbys.sql",
    name = "standbys",
    requires = ["views"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/sequences.sql",
    name = "sequences",
    requires = ["views"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/repair.sql",
    name = "repair",
    requires = ["sequences"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/coming_from_servers.sql",
    name = "coming_from_servers",
    requires = ["views"]
);
extension_sql_file!("../../../catalog_sql/schema/jobs.sql", name = "jobs", requires = ["views"]);
extension_sql_file!("../../../catalog_sql/schema/moves.sql", name = "moves", requires = ["jobs"]);
extension_sql_file!(
    "../../../catalog_sql/schema/replicas.sql",
    name = "replicas",
    requires = ["moves", "standbys"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/health.sql",
    name = "health",
    requires = ["jobs", "moves", "replicas", "replicated", "row_logs", "standbys"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/statistics.sql",
    name = "statistics",
    requires = ["health"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/schemas.sql",
    name = "schemas",
    requires = ["statistics"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/columns.sql",
    name = "columns",
    requires = ["advisory", "repair", "row_logs", "statistics"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/subparts.sql",
    name = "subparts",
    requires = ["health"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/unique.sql",
    name = "unique",
    requires = ["health"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/references.sql",
    name = "references",
    requires = ["unique"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/coming_from_shardman.sql",
    name = "coming_from_shardman",
    requires = ["health"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/coming_from_pg_shardman.sql",
    name = "coming_from_pg_shardman",
    requires = ["coming_from_shardman", "replicas"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/coming_from_polarx.sql",
    name = "coming_from_polarx",
    requires = ["views", "functions"]
);
extension_sql_file!(
    "../../../catalog_sql/schema/verification.sql",
    name = "verification",
    requires = ["unique", "replicas"]
);
