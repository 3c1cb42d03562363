//! Leaves' foreign keys follow changes of their parents'.

use pg::{Report, query};
use pgrx::prelude::*;

use crate::catalog::ActingAs;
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
    let statements = query::select::<String>(
        "SELECT s.sql
             FROM pg_constraint AS k
                  JOIN shardman.sharded_table AS t ON t.rel = k.conrelid
                  JOIN pg_depend AS d ON d.refobjid = k.oid
                       AND d.refclassid = 'pg_constraint'::regclass
                       AND d.classid = 'pg_constraint'::regclass
                  JOIN pg_constraint AS lk ON lk.oid = d.objid AND lk.contype = 'f'
                  JOIN pg_class AS l ON l.oid = lk.conrelid
                  CROSS JOIN LATERAL (VALUES
                      (1, lk.conname <> k.conname,
                       format('ALTER TABLE shardman_data.%I RENAME CONSTRAINT %I TO %I', l.relname, lk.conname, k.conname)),
                      (2, (lk.condeferrable, lk.condeferred) <> (k.condeferrable, k.condeferred),
                       format('ALTER TABLE shardman_data.%I ALTER CONSTRAINT %I %s', l.relname, k.conname,
                           CASE WHEN k.condeferred THEN 'DEFERRABLE INITIALLY DEFERRED'
                                WHEN k.condeferrable THEN 'DEFERRABLE INITIALLY IMMEDIATE'
                                ELSE 'NOT DEFERRABLE' END))) AS s(step, is_due, sql)
             WHERE k.contype = 'f' AND s.is_due
             ORDER BY l.relname, s.step",
        &[],
    )?;
    Ok(statements.iter().try_for_each(|sql| Spi::run(sql))?)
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
    query::select(
        "SELECT format('ALTER TABLE shardman_data.%I VALIDATE CONSTRAINT %I', l.relname, lk.conname), l.relowner
             FROM pg_constraint AS lk
                  JOIN pg_class AS l ON l.oid = lk.conrelid
                       AND l.relnamespace = 'shardman_data'::regnamespace
                  JOIN pg_depend AS d ON d.objid = lk.oid
                       AND d.refclassid = 'pg_constraint'::regclass
                       AND d.classid = 'pg_constraint'::regclass
                  JOIN pg_constraint AS k ON k.oid = d.refobjid
             WHERE lk.contype = 'f' AND NOT lk.convalidated AND k.contype = 'f' AND k.convalidated
             ORDER BY l.relname, lk.conname",
        &[],
    )
}
