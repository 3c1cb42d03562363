//! What this server says of itself.

use cluster::ServerDescription;
use pg::Report;
use pgrx::prelude::*;

use super::identity::{my_identity_if_any, system_identifier};
use crate::catalog::ActingAs;
use crate::settings;

/// Everything that decides whether two servers can be nodes of one cluster.
pub fn describe_this_server() -> Result<ServerDescription, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let text = |value: Option<String>| value.unwrap_or_default();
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
            server_version_num: row.get::<i32>(1)?.unwrap_or_default(),
            extension_version: text(row.get(2)?),
            system_identifier: system_identifier(),
            database: settings::database(),
            encoding: text(row.get(3)?),
            locale_provider: text(row.get(4)?),
            collate: text(row.get(5)?),
            ctype: text(row.get(6)?),
            collation_version: row.get(7)?,
            max_prepared_transactions: row.get::<i32>(8)?.unwrap_or_default(),
            member_of: my_identity_if_any()?.map(|identity| identity.cluster_id.clone()),
            has_managed_tables: row.get::<bool>(9)?.unwrap_or_default(),
            icu_locale: row.get(10)?,
            icu_version: row.get(11)?,
            hashes_by_icu: row.get::<bool>(12)?.unwrap_or_default(),
        })
    })
}
