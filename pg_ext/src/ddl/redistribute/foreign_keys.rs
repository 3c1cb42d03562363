//! The foreign keys of rebuilt tables. They are added without checking rows, and validated when that blocks nobody.

use std::fmt;

use pg::{Report, transaction};
use pgrx::prelude::*;
use serde::{Deserialize, Serialize};

use crate::catalog::{ActingAs, queries};
use crate::jobs;

/// A foreign key that was valid before its table was rebuilt. Its names are quoted.
#[derive(PartialEq, Serialize, Deserialize)]
pub struct ForeignKey {
    /// The qualified name of the referencing table.
    table: String,
    name: String,
}

impl fmt::Display for ForeignKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "foreign key {} of table {}", self.name, self.table)
    }
}

impl ForeignKey {
    /// Validates the key unless it is valid or has been dropped. Acts as the table's owner, since the role that
    /// submitted the job may have lost its privileges.
    pub fn validate(&self) -> Result<(), Report> {
        const GONE: [PgSqlErrorCode; 2] =
            [PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT, PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE];
        let validated = transaction::in_transaction(|| {
            let owner = queries::look_up_pinned::<String>(
                "SELECT pg_get_userbyid(c.relowner)::text FROM pg_class AS c JOIN pg_constraint AS k ON k.conrelid = c.oid
                 WHERE c.oid = to_regclass($1) AND k.conname = (parse_ident($2))[1] AND NOT k.convalidated",
                &[self.table.as_str().into(), self.name.as_str().into()],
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

/// The valid foreign keys from and to `rels`.
pub fn valid(rels: Vec<pg_sys::Oid>) -> Result<Vec<ForeignKey>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let keys = pg::query::select::<(String, String)>(
        "SELECT format('%I.%I', n.nspname, c.relname), quote_ident(k.conname)
             FROM pg_constraint AS k
                  JOIN pg_class AS c ON c.oid = k.conrelid
                  JOIN pg_namespace AS n ON n.oid = c.relnamespace
             WHERE k.contype = 'f' AND k.convalidated
               AND (k.conrelid = ANY ($1) OR k.confrelid = ANY ($1))
               AND k.conrelid = ANY (SELECT rel FROM shardman.sharded_table UNION ALL SELECT unnest($1))",
        &[rels.into()],
    )?;
    Ok(keys.into_iter().map(|(table, name)| ForeignKey { table, name }).collect())
}
