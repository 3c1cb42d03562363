//! CREATE and DROP TABLESPACE on every node, and where partitions lie.
#![allow(unsafe_code)]

use cluster::jobs::JobKind;
use cluster::sharding::StorageParameter;
use pg::lists::cells;
use pg::relation::{qualified_name, relation_of};
use pg::session::current_user;
use pg::strings::text_of;
use pg::{Report, compat, syscache};
use pgrx::prelude::*;

use super::common::options::print_parameter;
use super::common::step::Step;
use super::common::target::check_top_level;
use crate::catalog::ActingAs;
use crate::catalog::generated::run_generated;
use crate::catalog::own_work::OwnWork;
use crate::ddl::common::options::read_parameter;
use crate::jobs::submit_and_wait;
use crate::node::identity::my_identity_if_any;
use crate::node::log_client::local_metadata;
use crate::settings;

/// The placeholder for the node's id in a location.
const NODE: &str = "{rgid}";
/// The option that asks for every node.
const GLOBAL: &str = "global";

/// A tablespace is created on every node if its location says where on each, if it is asked for by WITH (global), or if
/// all DDL is to reach every node.
///
/// # Safety
/// `statement` is a valid CreateTableSpaceStmt.
pub unsafe fn before_create(
    statement: *mut pg_sys::CreateTableSpaceStmt,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Result<Step, Report> {
    if my_identity_if_any()?.is_none() {
        return Ok(Step::Pass);
    }
    // SAFETY: `statement` is a valid CreateTableSpaceStmt; the grammar makes a list of DefElem and a RoleSpec or null.
    unsafe {
        let (name, location) =
            (text_of((*statement).tablespacename), text_of((*statement).location));
        let options: Vec<_> = cells::<pg_sys::DefElem>((*statement).options).collect();
        let is_global = options.iter().any(|option| text_of((**option).defname) == GLOBAL);
        if !is_global && !location.contains(NODE) && !settings::broadcast_ddl() {
            return Ok(Step::Pass);
        }
        if !pg_sys::superuser() {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
                format!("permission denied to create tablespace \"{name}\""),
            )
            .hint("Must be superuser to create a tablespace."));
        }
        check_top_level(context, c"CREATE TABLESPACE")?;
        let owner = match (*statement).owner.is_null() {
            true => current_user(),
            false => syscache::role_name(pg_sys::get_rolespec_oid((*statement).owner, false)),
        };
        let options = options.into_iter().filter(|option| text_of((**option).defname) != GLOBAL);
        let options = options.map(|it| StorageParameter { namespace: None, ..read_parameter(it) });
        let options = options.map(|option| print_parameter(&option)).collect();
        submit_and_wait(JobKind::CreateTablespace { name, owner, location, options })?;
    }
    Ok(Step::DoneAs(pg_sys::CommandTag::CMDTAG_CREATE_TABLESPACE))
}

/// Drops a tablespace on every node if it was created on every node.
///
/// # Safety
/// `statement` is a valid DropTableSpaceStmt.
pub unsafe fn before_drop(
    statement: *mut pg_sys::DropTableSpaceStmt,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Result<Step, Report> {
    // SAFETY: `statement` is a valid DropTableSpaceStmt.
    let name = unsafe { text_of((*statement).tablespacename) };
    if !is_on_every_node(&name)? {
        return Ok(Step::Pass);
    }
    let c_name = std::ffi::CString::new(&*name).unwrap_or_default();
    // SAFETY: the name lives through the call.
    unsafe {
        let tablespace = pg_sys::get_tablespace_oid(c_name.as_ptr(), true);
        // A node that has joined later may lack it, and so does not know its owner.
        if !pg_sys::superuser()
            && (tablespace == pg_sys::InvalidOid || !compat::owns_tablespace(tablespace))
        {
            let code = PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE;
            return Err(Report::new(code, format!("must be owner of tablespace {name}")));
        }
        check_top_level(context, c"DROP TABLESPACE")?;
    }
    submit_and_wait(JobKind::DropTablespace { name })?;
    Ok(Step::DoneAs(pg_sys::CommandTag::CMDTAG_DROP_TABLESPACE))
}

/// The tablespace that an ALTER, COMMENT or rename is about, if it was created on every node.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn managed_tablespace(statement: *mut pg_sys::Node) -> Result<Option<String>, Report> {
    use pg_sys::NodeTag;
    use pg_sys::ObjectType::OBJECT_TABLESPACE;
    // SAFETY: each cast follows the tag; an object without arguments is named by a string.
    let name = unsafe {
        let named = |kind, object: *mut pg_sys::Node| {
            (kind == OBJECT_TABLESPACE).then(|| text_of((*object.cast::<pg_sys::String>()).sval))
        };
        match (*statement).type_ {
            NodeTag::T_AlterTableSpaceOptionsStmt => {
                let alter: *mut pg_sys::AlterTableSpaceOptionsStmt = statement.cast();
                Some(text_of((*alter).tablespacename))
            }
            NodeTag::T_AlterOwnerStmt => {
                let alter: *mut pg_sys::AlterOwnerStmt = statement.cast();
                named((*alter).objectType, (*alter).object)
            }
            NodeTag::T_CommentStmt => {
                let comment: *mut pg_sys::CommentStmt = statement.cast();
                named((*comment).objtype, (*comment).object)
            }
            NodeTag::T_RenameStmt => {
                let rename: *mut pg_sys::RenameStmt = statement.cast();
                ((*rename).renameType == OBJECT_TABLESPACE).then(|| text_of((*rename).subname))
            }
            _ => None,
        }
    };
    let Some(name) = name else { return Ok(None) };
    Ok(is_on_every_node(&name)?.then_some(name))
}

/// The tablespace of a table, if it was created on every node.
pub fn common_tablespace_of(rel: pg_sys::Oid) -> Result<Option<String>, Report> {
    let name = syscache::tablespace_name_of(rel);
    Ok((!name.is_empty() && is_on_every_node(&name)?).then_some(name))
}

/// Whether a tablespace was created on every node.
pub fn is_on_every_node(name: &str) -> Result<bool, Report> {
    if my_identity_if_any()?.is_none() {
        return Ok(false);
    }
    let metadata = local_metadata()?;
    Ok(metadata.jobs().has_tablespace(name))
}

/// The table or index that an ALTER gives another tablespace, qualified.
///
/// # Safety
/// `statement` is a valid AlterTableStmt.
pub unsafe fn moved_by(statement: *mut pg_sys::AlterTableStmt) -> Option<String> {
    // SAFETY: `statement` is a valid AlterTableStmt, with a list of AlterTableCmd.
    unsafe {
        let mut commands = cells::<pg_sys::AlterTableCmd>((*statement).cmds);
        let moves = |command: *mut pg_sys::AlterTableCmd| {
            (*command).subtype == pg_sys::AlterTableType::AT_SetTableSpace
        };
        let rel = commands.any(moves).then(|| relation_of((*statement).relation)).flatten();
        rel.map(qualified_name)
    }
}

/// Brings the partitions of a table or an index that are on this node to its tablespace.
pub fn move_partitions(parent: &str) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    // Files are copied; nothing of the user's is evaluated.
    let _acting = ActingAs::owner_of_the_catalogs();
    run_generated(&format!(
        "SELECT pg_catalog.format('ALTER %s %I.%I SET TABLESPACE %I',
                CASE WHEN c.relkind OPERATOR(pg_catalog.=) ANY (ARRAY['i', 'I']::pg_catalog.\"char\"[]) THEN 'INDEX' ELSE 'TABLE' END, n.nspname, c.relname, s.spcname)
         FROM pg_catalog.pg_class AS p
              CROSS JOIN LATERAL pg_catalog.pg_partition_tree(p.oid) AS t
              JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) t.relid AND t.level OPERATOR(pg_catalog.>) 0
              JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace
              JOIN pg_catalog.pg_database AS d ON d.datname OPERATOR(pg_catalog.=) pg_catalog.current_database()
              -- None is that of the database.
              JOIN pg_catalog.pg_tablespace AS s ON s.oid OPERATOR(pg_catalog.=)
                   CASE WHEN p.reltablespace OPERATOR(pg_catalog.=) 0::pg_catalog.oid THEN d.dattablespace ELSE p.reltablespace END
         WHERE p.oid OPERATOR(pg_catalog.=) {}::pg_catalog.regclass AND c.relkind OPERATOR(pg_catalog.<>) 'f'",
        pgrx::spi::quote_literal(parent)
    ))
}
