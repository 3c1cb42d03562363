//! What this server says of itself.

use cluster::ServerDescription;
use pg::Report;
use pg::rows::Required;
use pgrx::prelude::*;

use super::identity::{my_identity_if_any, system_identifier};
use crate::catalog::ActingAs;
use crate::settings;

/// Everything that decides whether two servers can be nodes of one cluster.
pub fn describe_this_server() -> Result<ServerDescription, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Spi::connect(|client| {
        let row = client.select(
            "SELECT pg_catalog.current_setting('server_version_num')::pg_catalog.int4,
                    e.extversion, pg_catalog.pg_encoding_to_char(d.encoding)::pg_catalog.text,
                    d.datlocprovider::pg_catalog.text, d.datcollate, d.datctype, d.datcollversion,
                    pg_catalog.current_setting('max_prepared_transactions')::pg_catalog.int4,
                    EXISTS (SELECT FROM shardman.sharded_table) OR EXISTS (SELECT FROM shardman.replicated_table),
                    -- The column's name differs between versions.
                    coalesce(pg_catalog.to_jsonb(d) OPERATOR(pg_catalog.->>) 'daticulocale',
                             pg_catalog.to_jsonb(d) OPERATOR(pg_catalog.->>) 'datlocale'),
                    (SELECT pg_catalog.pg_collation_actual_version(i.oid) FROM pg_catalog.pg_collation AS i
                     WHERE i.collname OPERATOR(pg_catalog.=) 'und-x-icu'
                       AND i.collnamespace OPERATOR(pg_catalog.=) 'pg_catalog'::pg_catalog.regnamespace),
                    EXISTS (SELECT
                            FROM shardman.sharded_table AS t
                                 JOIN pg_catalog.pg_attribute AS a
                                      ON a.attrelid OPERATOR(pg_catalog.=) t.rel
                                     AND a.attname OPERATOR(pg_catalog.=) ANY (t.distribution_columns)
                                 JOIN pg_catalog.pg_collation AS k ON k.oid OPERATOR(pg_catalog.=) a.attcollation
                            WHERE NOT k.collisdeterministic)
             FROM pg_catalog.pg_database AS d, pg_catalog.pg_extension AS e
             WHERE d.datname OPERATOR(pg_catalog.=) pg_catalog.current_database()
               AND e.extname OPERATOR(pg_catalog.=) 'shardman'",
            None,
            &[],
        )?;
        let row = row.first();
        Ok(ServerDescription {
            server_version_num: row.get(1)?.required("the server's version")?,
            extension_version: row.get(2)?.required("the extension's version")?,
            system_identifier: system_identifier(),
            database: settings::database(),
            encoding: row.get(3)?.required("the database's encoding")?,
            locale_provider: row.get(4)?.required("the database's locale provider")?,
            collate: row.get(5)?.required("the database's LC_COLLATE")?,
            ctype: row.get(6)?.required("the database's LC_CTYPE")?,
            collation_version: row.get(7)?,
            max_prepared_transactions: row.get(8)?.required("max_prepared_transactions")?,
            member_of: my_identity_if_any()?.map(|identity| identity.cluster_id.clone()),
            has_managed_tables: row.get(9)?.required("the check for managed tables")?,
            icu_locale: row.get(10)?,
            icu_version: row.get(11)?,
            hashes_by_icu: row.get(12)?.required("the check for ICU collations")?,
        })
    })
}
