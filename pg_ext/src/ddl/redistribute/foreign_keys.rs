//! Foreign keys come back without a look at the rows, and are validated when nothing waits for it.

use std::fmt;

use pg::{Report, transaction};
use pgrx::prelude::*;
use serde::{Deserialize, Serialize};

use crate::catalog::{ActingAs, queries};
use crate::jobs;

/// One that was valid before its table was made anew; quoted.
#[derive(PartialEq, Serialize, Deserialize)]
pub struct ForeignKey {
    /// Qualified.
    table: String,
    name: String,
}

impl fmt::Display for ForeignKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "foreign key {} of table {}", self.name, self.table)
    }
}

impl ForeignKey {
    /// Validates it, unless it is gone. The table's owner acts: the role that has submitted the job may have
    /// lost its rights.
    pub fn validate(&self) -> Result<(), Report> {
        const GONE: [PgSqlErrorCode; 2] =
            [PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT, PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE];
        let validated = transaction::in_transaction(|| {
            let owner = queries::look_up::<String>(
                "SELECT pg_catalog.pg_get_userbyid(relowner)::pg_catalog.text FROM pg_catalog.pg_class
                 WHERE oid OPERATOR(pg_catalog.=) pg_catalog.to_regclass($1)",
                &[self.table.as_str().into()],
            )?;
            let ForeignKey { table, name } = self;
            let statement = format!("ALTER TABLE {table} VALIDATE CONSTRAINT {name}");
            owner.map_or(Ok(()), |owner| jobs::run_as(&owner, &statement))
        });
        match validated {
            Err(report) if GONE.contains(&report.code) => Ok(()),
            other => other,
        }
    }
}

/// Those from and to tables that are valid.
pub fn valid(rels: Vec<pg_sys::Oid>) -> Result<Vec<ForeignKey>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Spi::connect(|client| {
        let rows = client.select(
            "SELECT pg_catalog.format('%I.%I', n.nspname, c.relname), pg_catalog.quote_ident(k.conname)
             FROM pg_catalog.pg_constraint AS k
                  JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) k.conrelid
                  JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace
             WHERE k.contype OPERATOR(pg_catalog.=) 'f' AND k.convalidated
               AND (k.conrelid OPERATOR(pg_catalog.=) ANY ($1) OR k.confrelid OPERATOR(pg_catalog.=) ANY ($1))
               AND k.conrelid OPERATOR(pg_catalog.=) ANY (SELECT rel FROM shardman.sharded_table UNION ALL SELECT pg_catalog.unnest($1))",
            None,
            &[rels.into()],
        )?;
        let mut keys = Vec::new();
        for row in rows {
            let text = |at| Ok::<_, Report>(row.get::<String>(at)?.unwrap_or_default());
            keys.push(ForeignKey { table: text(1)?, name: text(2)? });
        }
        Ok(keys)
    })
}
