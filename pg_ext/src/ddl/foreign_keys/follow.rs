//! Leaves' foreign keys follow changes of their parents'.

use pg::{Report, rows};
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::catalog::generated::run_generated;
use crate::catalog::own_work::OwnWork;
use crate::tables::references;
use crate::txn::statement_snapshot::LatestHere;

/// After a statement changed parents: gives the foreign keys of local partitions the names and the deferrability of
/// their parents', and checks the rows of those whose parents' was validated.
pub fn follow() -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    // The foreign keys of leaves may be newer than the transaction's snapshot.
    let _latest = LatestHere::begin();
    references::update_all_triggers()?;
    rename_and_defer()?;
    validate()
}

fn rename_and_defer() -> Result<(), Report> {
    // Neither change evaluates anything of the user's.
    let _acting = ActingAs::owner_of_the_catalogs();
    run_generated(
            "SELECT s.sql
             FROM pg_catalog.pg_constraint AS k
                  JOIN shardman.sharded_table AS t ON t.rel OPERATOR(pg_catalog.=) k.conrelid
                  JOIN pg_catalog.pg_depend AS d ON d.refobjid OPERATOR(pg_catalog.=) k.oid
                       AND d.refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_constraint'::pg_catalog.regclass
                       AND d.classid OPERATOR(pg_catalog.=) 'pg_catalog.pg_constraint'::pg_catalog.regclass
                  JOIN pg_catalog.pg_constraint AS lk ON lk.oid OPERATOR(pg_catalog.=) d.objid
                       AND lk.contype OPERATOR(pg_catalog.=) 'f'
                  JOIN pg_catalog.pg_class AS l ON l.oid OPERATOR(pg_catalog.=) lk.conrelid
                  CROSS JOIN LATERAL (VALUES
                      (1, lk.conname OPERATOR(pg_catalog.<>) k.conname,
                       pg_catalog.format('ALTER TABLE shardman_data.%I RENAME CONSTRAINT %I TO %I', l.relname, lk.conname, k.conname)),
                      (2, (lk.condeferrable, lk.condeferred) OPERATOR(pg_catalog.<>) (k.condeferrable, k.condeferred),
                       pg_catalog.format('ALTER TABLE shardman_data.%I ALTER CONSTRAINT %I %s', l.relname, k.conname,
                           CASE WHEN k.condeferred THEN 'DEFERRABLE INITIALLY DEFERRED'
                                WHEN k.condeferrable THEN 'DEFERRABLE INITIALLY IMMEDIATE'
                                ELSE 'NOT DEFERRABLE' END))) AS s(step, is_due, sql)
             WHERE k.contype OPERATOR(pg_catalog.=) 'f' AND s.is_due
             ORDER BY l.relname, s.step",
    )
}

fn validate() -> Result<(), Report> {
    for (statement, owner) in to_validate()? {
        // As the leaf's owner: checking the rows may run the owner's code.
        let _acting = ActingAs::user(owner);
        Spi::run(&statement)?;
    }
    Ok(())
}

/// The VALIDATE CONSTRAINT statements that are due on leaves, each with the role to run it as.
fn to_validate() -> Result<Vec<(String, pg_sys::Oid)>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    rows::select(
        "SELECT pg_catalog.format('ALTER TABLE shardman_data.%I VALIDATE CONSTRAINT %I', l.relname, lk.conname), l.relowner
             FROM pg_catalog.pg_constraint AS lk
                  JOIN pg_catalog.pg_class AS l ON l.oid OPERATOR(pg_catalog.=) lk.conrelid
                       AND l.relnamespace OPERATOR(pg_catalog.=) 'shardman_data'::pg_catalog.regnamespace
                  JOIN pg_catalog.pg_depend AS d ON d.objid OPERATOR(pg_catalog.=) lk.oid
                       AND d.refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_constraint'::pg_catalog.regclass
                       AND d.classid OPERATOR(pg_catalog.=) 'pg_catalog.pg_constraint'::pg_catalog.regclass
                  JOIN pg_catalog.pg_constraint AS k ON k.oid OPERATOR(pg_catalog.=) d.refobjid
             WHERE lk.contype OPERATOR(pg_catalog.=) 'f' AND NOT lk.convalidated
               AND k.contype OPERATOR(pg_catalog.=) 'f' AND k.convalidated
             ORDER BY l.relname, lk.conname",
        &[],
    )
}
