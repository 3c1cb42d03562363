//! Statements in and about distributed schemas.
#![allow(unsafe_code)]

use std::ffi::CString;

use pg::lists::cells;
use pg::relation::relation_of;
use pg::strings::text_of;
use pg::{Report, session, syscache, transaction};
use pgrx::prelude::*;

use super::convert::{convert, convert_tables};
use super::sql::is_by_default;
use crate::catalog::registry;
use crate::ddl::common::broadcast_state::is_broadcasting;
use crate::ddl::common::distributed_schemas::{all, find_home, found, note_dropped, note_new_name};
use crate::ddl::common::step::{Finish, Step};
use crate::ddl::objects::schemas::is_about_one_of;
use crate::node::session_kind::is_node_session;
use crate::schema_change::{self, lock_ddl};

/// What a statement has made that is to be part of a distributed schema.
pub enum Created {
    /// A new schema, which is to be distributed.
    Schema(String),
    /// A table that has come from another schema.
    Table(pg_sys::Oid),
    /// Another name for a distributed schema, the old one first.
    Name(String, String),
    /// Nothing: distributed schemas may be gone.
    Nothing,
}

/// Whether a statement makes or changes something else than a table in a distributed schema: that is
/// the same on every node, whatever `shardman.broadcast_ddl` is.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn reaches_every_node(
    statement: *mut pg_sys::Node,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Result<bool, Report> {
    let is_part = context == pg_sys::ProcessUtilityContext::PROCESS_UTILITY_SUBCOMMAND;
    let is_script = session::is_creating_extension();
    // SAFETY: `statement` is a valid node, which begins with its tag.
    if is_part || is_script || !is_ddl(unsafe { (*statement).type_ }) || !is_users_own()? {
        return Ok(false);
    }
    let schemas = all()?;
    // SAFETY: `statement` is a valid utility statement.
    Ok(!schemas.is_empty() && unsafe { is_about_one_of(statement, &schemas) }?)
}

/// Whether a kind of statement can concern an object in a schema, other than a table.
fn is_ddl(tag: pg_sys::NodeTag) -> bool {
    use pg_sys::NodeTag::*;
    matches!(
        tag,
        T_ViewStmt
            | T_CreateSeqStmt
            | T_AlterSeqStmt
            | T_CompositeTypeStmt
            | T_CreateFunctionStmt
            | T_AlterFunctionStmt
            | T_DefineStmt
            | T_CreateEnumStmt
            | T_AlterEnumStmt
            | T_CreateRangeStmt
            | T_CreateDomainStmt
            | T_AlterDomainStmt
            | T_AlterTSConfigurationStmt
            | T_AlterTSDictionaryStmt
            | T_AlterTableStmt
            | T_AlterObjectSchemaStmt
            | T_AlterOwnerStmt
            | T_RenameStmt
            | T_CreateTrigStmt
            | T_RuleStmt
            | T_AlterDefaultPrivilegesStmt
            | T_GrantStmt
            | T_CommentStmt
            | T_DropStmt
    )
}

fn is_users_own() -> Result<bool, Report> {
    Ok(!is_node_session() && !is_broadcasting() && !registry()?.members().is_empty())
}

/// What comes after a statement for the sake of distributed schemas.
///
/// # Safety
/// `statement` is a valid utility statement, and `step` what was decided about it.
pub unsafe fn after(statement: *mut pg_sys::Node, step: Step) -> Result<Step, Report> {
    use pg_sys::NodeTag::*;
    use pg_sys::ObjectType::{OBJECT_SCHEMA, OBJECT_TABLE};
    // SAFETY: `statement` is a valid utility statement, and each cast follows its tag.
    let created = unsafe {
        match (*statement).type_ {
            T_CreateSchemaStmt if is_by_default() => {
                new_schema(statement.cast()).map(Created::Schema)
            }
            T_AlterObjectSchemaStmt => {
                let alter: *mut pg_sys::AlterObjectSchemaStmt = statement.cast();
                match (*alter).objectType {
                    OBJECT_TABLE => table_that_comes(alter)?.map(Created::Table),
                    _ => None,
                }
            }
            T_RenameStmt => {
                let rename: *mut pg_sys::RenameStmt = statement.cast();
                let is_schema = (*rename).renameType == OBJECT_SCHEMA;
                let is_one = is_schema
                    && find_home(pg_sys::get_namespace_oid((*rename).subname, true))?.is_some();
                is_one
                    .then(|| Created::Name(text_of((*rename).subname), text_of((*rename).newname)))
            }
            T_DropOwnedStmt => (!all()?.is_empty()).then_some(Created::Nothing),
            T_DropStmt => {
                let drop: *mut pg_sys::DropStmt = statement.cast();
                let mut schemas = cells::<pg_sys::String>((*drop).objects)
                    .filter(|_| (*drop).removeType == OBJECT_SCHEMA)
                    .map(|name| pg_sys::get_namespace_oid((*name).sval, true));
                let is_one = schemas
                    .try_fold(false, |any, it| Ok::<_, Report>(any || find_home(it)?.is_some()))?;
                is_one.then_some(Created::Nothing)
            }
            _ => None,
        }
    };
    let is_script = session::is_creating_extension();
    let Some(created) = created.filter(|_| !is_script) else { return Ok(step) };
    if !is_users_own()? {
        return Ok(step);
    }
    // Before the statement locks anything.
    lock_ddl()?;
    let (statement, finish) = match step {
        Step::Pass => {
            // What PostgreSQL does here by itself.
            schema_change::note_other_work();
            (std::ptr::null_mut(), None)
        }
        Step::Run { statement, finish } => (statement, finish),
        other => return Ok(other),
    };
    let finish =
        Some(Finish::around(finish, move |inner| inner.run().and_then(|()| created.finish())));
    Ok(Step::Run { statement, finish })
}

/// The name of the schema that a statement creates; `None` if it exists already.
///
/// SAFETY: a valid CreateSchemaStmt.
unsafe fn new_schema(statement: *mut pg_sys::CreateSchemaStmt) -> Option<String> {
    // SAFETY: `statement` is valid, and names an owner if it names no schema. An unknown role raises the error that
    // CREATE SCHEMA would.
    unsafe {
        let mut name = text_of((*statement).schemaname);
        if name.is_empty() {
            let owner = pg_sys::get_rolespec_oid((*statement).authrole, false);
            name = text_of(pg_sys::GetUserNameFromId(owner, false));
        }
        let c_name = CString::new(name.as_str()).unwrap_or_default();
        let is_there = pg_sys::get_namespace_oid(c_name.as_ptr(), true) != pg_sys::InvalidOid;
        (!is_there).then_some(name)
    }
}

/// A table of this node that is about to enter a distributed schema.
///
/// SAFETY: a valid ALTER TABLE … SET SCHEMA.
unsafe fn table_that_comes(
    statement: *mut pg_sys::AlterObjectSchemaStmt,
) -> Result<Option<pg_sys::Oid>, Report> {
    // SAFETY: `statement` is valid, so it has a RangeVar and the name of the new schema.
    let (rel, schema) = unsafe {
        let Some(rel) = relation_of((*statement).relation) else { return Ok(None) };
        (rel, pg_sys::get_namespace_oid((*statement).newschema, true))
    };
    let is_table = syscache::relation_kind(rel) == pg_sys::RELKIND_RELATION;
    let is_own = is_table && registry()?.managed_id(rel).is_none();
    Ok(if is_own && find_home(schema)?.is_some() { Some(rel) } else { None })
}

impl Created {
    /// Brings the distributed schemas up to date after the statement has run.
    pub fn finish(&self) -> Result<(), Report> {
        match self {
            Created::Schema(name) => {
                let c_name = CString::new(name.as_str()).unwrap_or_default();
                // SAFETY: makes visible what the statement did; a syscache lookup.
                let schema = unsafe {
                    pg_sys::CommandCounterIncrement();
                    pg_sys::get_namespace_oid(c_name.as_ptr(), false)
                };
                found(schema, name, None)?;
                convert(schema)
            }
            Created::Table(rel) => {
                transaction::next_command();
                convert_tables(syscache::schema_of(*rel), &[*rel])
            }
            Created::Name(old, new) => note_new_name(old, new),
            Created::Nothing => note_dropped(),
        }
    }
}
