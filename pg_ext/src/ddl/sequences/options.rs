//! `ALTER SEQUENCE … SET (global)` and `SET (block_size = n)`: PostgreSQL's grammar has room for
//! them, and sequences have no storage parameters of its own.

use pg::lists::cells;
use pg::relation::{self, is_temporary_relation, qualified_name, relation_of};
use pg::strings::text_of;
use pg::{Report, compat, locks, syscache};
use pgrx::prelude::*;

use super::{change_block_size, owner_of};
use crate::catalog::{ActingAs, future_definition_of_sequence, registry};
use crate::ddl::common::broadcast_state::is_broadcasting;
use crate::ddl::common::step::Step;
use crate::node::session_kind::is_node_session;
use crate::partitions::lookup::catalog_list;
use crate::schema_change::lock_ddl;

/// What a statement asks for.
#[derive(Default)]
struct Wanted {
    is_global: Option<bool>,
    block_size: Option<u32>,
}

/// Runs an ALTER SEQUENCE that only sets these options. The grammar represents it as an ALTER TABLE.
///
/// # Safety
/// `statement` is a valid AlterTableStmt.
#[allow(unsafe_code)]
pub unsafe fn before(statement: *mut pg_sys::AlterTableStmt) -> Result<Step, Report> {
    // SAFETY: `statement` is a valid AlterTableStmt; ownership is a catalogue lookup, and the lock that of ALTER
    // SEQUENCE.
    unsafe {
        let concerns_us = (*statement).objtype == pg_sys::ObjectType::OBJECT_SEQUENCE
            && !is_node_session()
            && !is_broadcasting();
        if !concerns_us || registry()?.members().is_empty() {
            return Ok(Step::Pass);
        }
        let Some(wanted) = read_options(statement)? else { return Ok(Step::Pass) };
        let Some(rel) = relation_of((*statement).relation) else { return Ok(Step::Pass) };
        if syscache::relation_kind(rel) != pg_sys::RELKIND_SEQUENCE {
            return Ok(Step::Pass);
        }
        if !compat::owns_relation(rel) {
            let denied = PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE;
            let name = syscache::relation_name(rel);
            return Err(Report::new(denied, format!("must be owner of sequence {name}")));
        }
        lock_ddl()?;
        pg_sys::LockRelationOid(rel, pg_sys::ShareRowExclusiveLock as i32);
        match (registry()?.sequence(rel).is_some(), wanted) {
            (true, Wanted { is_global: Some(false), .. }) => {
                return Err(Report::not_supported(format!(
                    "sequence {} cannot become one of this node",
                    qualified_name(rel)
                ))
                .detail("It exists on every node.")
                .hint("Create another sequence."));
            }
            (true, Wanted { block_size, .. }) => {
                block_size.map_or(Ok(()), |size| change_block_size(rel, size))?;
            }
            (false, Wanted { is_global: Some(true), block_size }) => manage(rel, block_size)?,
            (false, Wanted { block_size: None, .. }) => {}
            (false, _) => {
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                    format!("sequence {} has no blocks", qualified_name(rel)),
                )
                .detail("It belongs to this node alone.")
                .hint("SET (global) makes it one of all nodes."));
            }
        }
    }
    Ok(Step::DoneAs(pg_sys::CommandTag::CMDTAG_ALTER_SEQUENCE))
}

/// Reads the options. `None` if the statement says anything else, too: PostgreSQL refuses it.
///
/// SAFETY: `statement` is a valid AlterTableStmt.
#[allow(unsafe_code)]
unsafe fn read_options(statement: *mut pg_sys::AlterTableStmt) -> Result<Option<Wanted>, Report> {
    let mut wanted = Wanted::default();
    // SAFETY: `statement` is a valid AlterTableStmt; SET has a list of DefElem, whose values raise what is wrong with
    // them.
    unsafe {
        for command in cells::<pg_sys::AlterTableCmd>((*statement).cmds) {
            if (*command).subtype != pg_sys::AlterTableType::AT_SetRelOptions {
                return Ok(None);
            }
            for option in cells::<pg_sys::DefElem>((*command).def.cast()) {
                match text_of((*option).defname).as_str() {
                    "global" => wanted.is_global = Some(pg_sys::defGetBoolean(option)),
                    "block_size" => {
                        let size = pg_sys::defGetInt64(option);
                        wanted.block_size = Some(block_size(size)?);
                    }
                    _ => return Ok(None),
                }
            }
        }
    }
    Ok(Some(wanted))
}

fn block_size(size: i64) -> Result<u32, Report> {
    let fits = i32::try_from(size).ok().filter(|size| *size > 0).map(i32::unsigned_abs);
    fits.ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("value {size} out of bounds for option \"block_size\""),
        )
        .detail(format!("Valid values are between \"1\" and \"{}\".", i32::MAX))
    })
}

/// Makes the ordinary sequences in a table's defaults managed, except those that the user does not own or that belong
/// to a table. The DDL lock is held.
pub fn share_used_sequences(table: pg_sys::Oid) -> Result<(), Report> {
    let used = catalog_list::<pg_sys::Oid>(
        "SELECT array_agg(DISTINCT s.seqrelid)
             FROM pg_attrdef AS d
                  JOIN pg_depend AS p ON p.classid = 'pg_attrdef'::regclass AND p.objid = d.oid
                      AND p.refclassid = 'pg_class'::regclass
                  JOIN pg_sequence AS s ON s.seqrelid = p.refobjid
             WHERE d.adrelid = $1
               AND s.seqrelid <> ALL (ARRAY(SELECT rel FROM shardman.managed_sequence))",
        &[table.into()],
    )?;
    for sequence in used {
        if owner_of(sequence).is_some()
            || is_temporary_relation(sequence)
            || !compat::owns_relation(sequence)
        {
            continue;
        }
        // nextval() takes a lock that waits for this one.
        locks::lock_relation(sequence, pg_sys::ShareRowExclusiveLock);
        let _acting = ActingAs::user(relation::owner_of(sequence));
        manage(sequence, None)?;
    }
    Ok(())
}

/// Makes an ordinary sequence a managed one that continues from its current value. The sequence is locked.
fn manage(rel: pg_sys::Oid, block_size: Option<u32>) -> Result<(), Report> {
    let mut definition = future_definition_of_sequence(rel)?;
    if definition.column.is_some() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("sequence {} belongs to a table of this node", qualified_name(rel)),
        )
        .hint("Distribute the table by shardman.distribute_table(), or ALTER SEQUENCE … OWNED BY NONE first."));
    }
    definition.block_size = block_size.unwrap_or(definition.block_size);
    super::register_definition(&definition)?;
    super::create_elsewhere(rel, definition)
}
