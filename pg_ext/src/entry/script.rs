//! The files of the extension's SQL script.
//!
//! `bin/setup` joins them in the order in which they stand here, so each comes after those that it
//! requires. A build with `cargo pgrx` goes by `requires`.

use pgrx::extension_sql_file;

extension_sql_file!("../../../catalog_sql/schema/install.sql", name = "install", bootstrap);

macro_rules! sql_files {
    ($($path:tt as $name:tt requires $requires:tt;)*) => {
        $(extension_sql_file!($path, name = $name, requires = $requires);)*
    };
}

sql_files! {
    "../../../catalog_sql/schema/tables.sql" as "tables" requires ["install"];
    "../../../catalog_sql/schema/roles.sql" as "roles" requires ["tables"];
    "../../../catalog_sql/schema/functions.sql" as "functions" requires ["roles"];
    "../../../catalog_sql/schema/describe.sql" as "describe" requires ["functions"];
    "../../../catalog_sql/schema/wrapper.sql" as "wrapper" requires ["describe"];
    "../../../catalog_sql/schema/locks.sql" as "locks" requires ["wrapper"];
    "../../../catalog_sql/schema/views.sql" as "views" requires ["locks"];
    "../../../catalog_sql/schema/replicated.sql" as "replicated" requires ["views"];
    "../../../catalog_sql/schema/row_logs.sql" as "row_logs" requires ["replicated"];
    "../../../catalog_sql/schema/coming_from_pg_zlog.sql" as "coming_from_pg_zlog" requires ["row_logs"];
    "../../../catalog_sql/schema/coming_from_pg_paxos.sql" as "coming_from_pg_paxos" requires ["coming_from_pg_zlog"];
    "../../../catalog_sql/schema/advisory.sql" as "advisory" requires ["replicated"];
    "../../../catalog_sql/schema/standbys.sql" as "standbys" requires ["views"];
    "../../../catalog_sql/schema/zones.sql" as "zones" requires ["views"];
    "../../../catalog_sql/schema/calls.sql" as "calls" requires ["views"];
    "../../../catalog_sql/schema/routing.sql" as "routing" requires ["views"];
    "../../../catalog_sql/schema/sequences.sql" as "sequences" requires ["views"];
    "../../../catalog_sql/schema/repair.sql" as "repair" requires ["sequences"];
    "../../../catalog_sql/schema/coming_from_servers.sql" as "coming_from_servers" requires ["views"];
    "../../../catalog_sql/schema/jobs.sql" as "jobs" requires ["views"];
    "../../../catalog_sql/schema/moves.sql" as "moves" requires ["jobs"];
    "../../../catalog_sql/schema/replicas.sql" as "replicas" requires ["moves", "standbys"];
    "../../../catalog_sql/schema/health.sql" as "health"
        requires ["jobs", "moves", "replicas", "replicated", "row_logs", "standbys", "zones"];
    "../../../catalog_sql/schema/statistics.sql" as "statistics" requires ["health"];
    "../../../catalog_sql/schema/schemas.sql" as "schemas" requires ["statistics"];
    "../../../catalog_sql/schema/columns.sql" as "columns" requires ["advisory", "repair", "row_logs", "statistics"];
    "../../../catalog_sql/schema/subparts.sql" as "subparts" requires ["health"];
    "../../../catalog_sql/schema/unique.sql" as "unique" requires ["health"];
    "../../../catalog_sql/schema/references.sql" as "references" requires ["unique"];
    "../../../catalog_sql/schema/coming_from_shardman.sql" as "coming_from_shardman" requires ["health"];
    "../../../catalog_sql/schema/coming_from_pg_shardman.sql" as "coming_from_pg_shardman"
        requires ["coming_from_shardman", "replicas"];
    "../../../catalog_sql/schema/coming_from_polarx.sql" as "coming_from_polarx" requires ["views", "functions"];
    "../../../catalog_sql/schema/verification.sql" as "verification" requires ["unique", "replicas"];
}
