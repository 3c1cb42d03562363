//! The CHECK constraints of a copy.
//!
//! The partition's node has checked each row. A copy must not refuse one, as a constraint would that is NOT VALID or
//! depends on the time or on a session's settings. So a copy has those only while it is attached.
#![allow(unsafe_code)]

use cluster::identifier::quote_identifier;
use pg::relation::qualified_name;
use pg::strings::text_of;
use pg::{Report, compat, functions, transaction};
use pgrx::PgRelation;
use pgrx::datum::DatumWithOid;
use pgrx::pg_sys::{Node, Oid};
use pgrx::prelude::*;

use crate::catalog::generated::run_generated;
use crate::catalog::queries;

/// Takes the constraints off a copy that might refuse rows of its partition.
pub fn drop_refusing_checks(parent: Oid, copy: Oid) -> Result<(), Report> {
    run_generated(&format!(
        "SELECT pg_catalog.format('ALTER TABLE %s DROP CONSTRAINT %I', {}::pg_catalog.regclass, conname) FROM pg_catalog.pg_constraint
         WHERE conrelid OPERATOR(pg_catalog.=) {} AND contype OPERATOR(pg_catalog.=) ANY ('{{c,n}}') AND NOT convalidated",
        copy.to_u32(),
        parent.to_u32()
    ))?;
    for (name, condition) in current_checks(copy) {
        // SAFETY: `condition` is a valid expression tree in the current memory context.
        if unsafe { pg_sys::contain_mutable_functions(functions::spell_out_defaults(condition)) } {
            let (copy, name) = (qualified_name(copy), quote_identifier(&name));
            Spi::run(&format!("ALTER TABLE {copy} DROP CONSTRAINT {name}"))?;
        }
    }
    Ok(())
}

/// Adds the parent's CHECK and NOT NULL constraints that the copy lacks, without scanning its rows.
pub fn add_missing(parent: Oid, copy: Oid) -> Result<(), Report> {
    let had: Vec<String> = current_checks(copy).into_iter().map(|(name, _)| name).collect();
    let (from, to) = (parent.to_u32(), copy.to_u32());
    run_generated(&format!(
        "SELECT pg_catalog.format('ALTER TABLE %s ADD CONSTRAINT %I %s %s', {to}::pg_catalog.regclass, k.conname,
                                  pg_catalog.pg_get_constraintdef(k.oid), CASE WHEN k.convalidated THEN 'NOT VALID' END)
         FROM pg_catalog.pg_constraint AS k
              LEFT JOIN pg_catalog.pg_attribute AS a ON (a.attrelid, a.attnum) OPERATOR(pg_catalog.=) (k.conrelid, k.conkey[1])
         WHERE k.conrelid OPERATOR(pg_catalog.=) {from}
           AND CASE k.contype
                   WHEN 'c' THEN k.conname OPERATOR(pg_catalog.<>) ALL (
                       SELECT conname FROM pg_catalog.pg_constraint WHERE conrelid OPERATOR(pg_catalog.=) {to})
                   WHEN 'n' THEN a.attname OPERATOR(pg_catalog.<>) ALL (
                       SELECT attname FROM pg_catalog.pg_attribute WHERE attrelid OPERATOR(pg_catalog.=) {to} AND attnotnull)
               END"
    ))?;
    let mut added = current_checks(parent).into_iter().filter(|(name, _)| !had.contains(name));
    added.try_for_each(|(name, condition)| set_condition(copy, &name, condition, parent))
}

/// Replaces the condition of a copy's constraint by that of its parent's. A condition that was printed and read again
/// may have another form (`BETWEEN` beside `AND`, `IN` of a `varchar`), which ATTACH PARTITION takes for another one.
fn set_condition(copy: Oid, name: &str, condition: *mut Node, parent: Oid) -> Result<(), Report> {
    // SAFETY: both tables are locked; `condition` is a stored expression over the parent, and the text of a node
    // tree is the value of a `pg_node_tree`.
    let stored = unsafe {
        let (from, to) = (PgRelation::open(parent), PgRelation::open(copy));
        let (map, mut has_whole_row) = (
            compat::attribute_map(
                pg::relation::entry(&to).rd_att,
                pg::relation::entry(&from).rd_att,
            ),
            false,
        );
        let condition = match map.is_null() {
            true => condition,
            false => {
                let none = pg_sys::InvalidOid;
                pg_sys::map_variable_attnos(condition, 1, 0, map, none, &raw mut has_whole_row)
            }
        };
        let stored = pg_sys::cstring_to_text(pg_sys::nodeToString(condition.cast()));
        DatumWithOid::new(pg_sys::Datum::from(stored), pg_sys::PG_NODE_TREEOID)
    };
    let sql = "UPDATE pg_constraint SET conbin = $3 WHERE conrelid = $1 AND conname = $2::name";
    queries::write_pinned(sql, &[copy.into(), name.into(), stored])
}

/// The names and conditions of a table's CHECK constraints, in the current memory context.
pub fn checks_of(table: &PgRelation) -> Vec<(String, *mut Node)> {
    // SAFETY: the constraints are copied while `table` is open, and `check` has `num_check` elements.
    unsafe {
        let Some(constraints) = (*pg::relation::entry(table).rd_att).constr.as_ref() else {
            return Vec::new();
        };
        let checks = (0..usize::from(constraints.num_check)).map(|at| &*constraints.check.add(at));
        checks.map(|it| (text_of(it.ccname), pg_sys::stringToNode(it.ccbin).cast())).collect()
    }
}

/// [`checks_of`] a table as this transaction has changed it.
fn current_checks(table: Oid) -> Vec<(String, *mut Node)> {
    transaction::next_command();
    // SAFETY: the relation is opened with a lock, and closed within this transaction.
    checks_of(&unsafe { PgRelation::with_lock(table, pg_sys::AccessShareLock as i32) })
}
