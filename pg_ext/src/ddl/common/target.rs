//! Which sharded or replicated table a statement is about.
#![allow(unsafe_code)]

use cluster::ddl::Subject;
use pg::lists::cells;
use pg::relation::{relation_of, table_of_index};
use pg::rows::Required;
use pg::strings::text_of;
use pg::{Report, query};
use pgrx::prelude::*;

use super::partition_guard::{direct_change_error, is_off_limits};
use crate::catalog::{self, ActingAs, registry};
use crate::ddl::common::parse_tree::strings_of;
use crate::node::session_kind::is_node_session;

/// A sharded or replicated table that the statement changes: itself, or its columns, indexes,
/// constraints, triggers, policies, rules or statistics objects. One of them if
/// there are several. An error if it would change a leaf.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn sharded_target(statement: *mut pg_sys::Node) -> Result<Option<pg_sys::Oid>, Report> {
    // SAFETY: `statement` is a valid utility statement.
    let named = unsafe { relations_of(statement) }?;
    // SAFETY: `statement` is a valid utility statement.
    let only_locks = unsafe { (*statement).type_ == pg_sys::NodeTag::T_LockStmt };
    if let Some(leaf) = named.iter().find(|rel| is_off_limits(**rel))
        && !only_locks
    {
        return Err(direct_change_error(*leaf));
    }
    let registry = registry()?;
    Ok(named.into_iter().map(table_of_index).find(|rel| registry.managed_id(*rel).is_some()))
}

/// The relations that a statement names, as far as it can be about tables.
pub unsafe fn relations_of(statement: *mut pg_sys::Node) -> Result<Vec<pg_sys::Oid>, Report> {
    use pg_sys::NodeTag;
    // SAFETY: each arm casts to the struct that the tag names.
    let ranges: Vec<*mut pg_sys::RangeVar> = unsafe {
        match (*statement).type_ {
            NodeTag::T_IndexStmt => vec![(*statement.cast::<pg_sys::IndexStmt>()).relation],
            NodeTag::T_AlterTableStmt => {
                vec![(*statement.cast::<pg_sys::AlterTableStmt>()).relation]
            }
            NodeTag::T_RenameStmt => {
                let rename: *mut pg_sys::RenameStmt = statement.cast();
                if (*rename).renameType == pg_sys::ObjectType::OBJECT_SCHEMA {
                    return in_schema(&text_of((*rename).subname));
                }
                if (*rename).renameType == pg_sys::ObjectType::OBJECT_STATISTIC_EXT {
                    return statistics_table((*rename).object.cast());
                }
                vec![(*rename).relation]
            }
            NodeTag::T_AlterObjectSchemaStmt => {
                vec![(*statement.cast::<pg_sys::AlterObjectSchemaStmt>()).relation]
            }
            NodeTag::T_AlterObjectDependsStmt => {
                vec![(*statement.cast::<pg_sys::AlterObjectDependsStmt>()).relation]
            }
            NodeTag::T_AlterOwnerStmt => {
                let alter: *mut pg_sys::AlterOwnerStmt = statement.cast();
                if (*alter).objectType == pg_sys::ObjectType::OBJECT_SCHEMA {
                    return in_schema(&text_of((*(*alter).object.cast::<pg_sys::String>()).sval));
                }
                if (*alter).objectType == pg_sys::ObjectType::OBJECT_STATISTIC_EXT {
                    return statistics_table((*alter).object.cast());
                }
                return Ok(Vec::new());
            }
            NodeTag::T_AlterStatsStmt => {
                return statistics_table((*statement.cast::<pg_sys::AlterStatsStmt>()).defnames);
            }
            NodeTag::T_AlterSeqStmt => vec![(*statement.cast::<pg_sys::AlterSeqStmt>()).sequence],
            NodeTag::T_CreateTrigStmt => {
                vec![(*statement.cast::<pg_sys::CreateTrigStmt>()).relation]
            }
            NodeTag::T_RuleStmt => vec![(*statement.cast::<pg_sys::RuleStmt>()).relation],
            NodeTag::T_CreatePolicyStmt => {
                vec![(*statement.cast::<pg_sys::CreatePolicyStmt>()).table]
            }
            NodeTag::T_AlterPolicyStmt => {
                vec![(*statement.cast::<pg_sys::AlterPolicyStmt>()).table]
            }
            NodeTag::T_CreateStatsStmt => {
                cells((*statement.cast::<pg_sys::CreateStatsStmt>()).relations).collect()
            }
            NodeTag::T_LockStmt => {
                cells((*statement.cast::<pg_sys::LockStmt>()).relations).collect()
            }
            NodeTag::T_GrantStmt => {
                let grant: *mut pg_sys::GrantStmt = statement.cast();
                if (*grant).objtype == pg_sys::ObjectType::OBJECT_SEQUENCE {
                    if (*grant).targtype == pg_sys::GrantTargetType::ACL_TARGET_OBJECT {
                        let sequences = cells::<pg_sys::RangeVar>((*grant).objects);
                        return Ok(sequences.filter_map(|range| relation_of(range)).collect());
                    }
                    return sequences_in(strings_of((*grant).objects));
                }
                // A role that may not use a schema may not use its tables.
                let is_schema = (*grant).objtype == pg_sys::ObjectType::OBJECT_SCHEMA;
                if (*grant).objtype != pg_sys::ObjectType::OBJECT_TABLE && !is_schema {
                    return Ok(Vec::new());
                }
                if is_schema
                    || (*grant).targtype == pg_sys::GrantTargetType::ACL_TARGET_ALL_IN_SCHEMA
                {
                    let schemas = cells::<pg_sys::String>((*grant).objects);
                    let tables = schemas.map(|schema| in_schema(&text_of((*schema).sval)));
                    return Ok(tables.collect::<Result<Vec<_>, _>>()?.concat());
                }
                cells((*grant).objects).collect()
            }
            NodeTag::T_CommentStmt => {
                let comment: *mut pg_sys::CommentStmt = statement.cast();
                return object_table((*comment).objtype, (*comment).object);
            }
            NodeTag::T_SecLabelStmt => {
                let label: *mut pg_sys::SecLabelStmt = statement.cast();
                return object_table((*label).objtype, (*label).object);
            }
            NodeTag::T_DropStmt => {
                let drop: *mut pg_sys::DropStmt = statement.cast();
                let objects = cells::<pg_sys::Node>((*drop).objects);
                let tables = objects.map(|object| object_table((*drop).removeType, object));
                return Ok(tables.collect::<Result<Vec<_>, _>>()?.concat());
            }
            NodeTag::T_ReassignOwnedStmt => {
                let reassign: *mut pg_sys::ReassignOwnedStmt = statement.cast();
                return owned_by((*reassign).roles);
            }
            _ => Vec::new(),
        }
    };
    // SAFETY: each `range` is null or a RangeVar of the statement.
    Ok(ranges.into_iter().filter_map(|range| unsafe { relation_of(range) }).collect())
}

/// The relation that an object name of COMMENT, SECURITY LABEL or DROP is about.
unsafe fn object_table(
    kind: pg_sys::ObjectType::Type,
    object: *mut pg_sys::Node,
) -> Result<Vec<pg_sys::Oid>, Report> {
    use pg_sys::ObjectType::*;
    // SAFETY: for these kinds the grammar makes a list of name strings, the
    // object's own name last where it has one beside its table's.
    unsafe {
        let names: *mut pg_sys::List = object.cast();
        let relation = match kind {
            OBJECT_TABLE | OBJECT_INDEX | OBJECT_SEQUENCE | OBJECT_VIEW | OBJECT_MATVIEW
            | OBJECT_FOREIGN_TABLE => names,
            OBJECT_COLUMN | OBJECT_TABCONSTRAINT | OBJECT_TRIGGER | OBJECT_POLICY | OBJECT_RULE => {
                if names.is_null() || (*names).length < 2 {
                    return Ok(Vec::new());
                }
                pg_sys::list_truncate(pg_sys::list_copy(names), (*names).length - 1)
            }
            OBJECT_STATISTIC_EXT => return statistics_table(names),
            _ => return Ok(Vec::new()),
        };
        let range = pg_sys::makeRangeVarFromNameList(relation);
        Ok(relation_of(range).into_iter().collect())
    }
}

unsafe fn statistics_table(names: *mut pg_sys::List) -> Result<Vec<pg_sys::Oid>, Report> {
    // SAFETY: `names` is a list of Strings.
    let oid = unsafe { pg_sys::get_statistics_object_oid(names, true) };
    if oid == pg_sys::InvalidOid {
        return Ok(Vec::new());
    }
    relations("SELECT stxrelid FROM pg_statistic_ext WHERE oid = $1", oid.into())
}

/// The managed tables in a schema.
pub fn in_schema(schema: &str) -> Result<Vec<pg_sys::Oid>, Report> {
    relations(
        "SELECT t.rel FROM (SELECT rel FROM shardman.sharded_table UNION ALL SELECT rel FROM shardman.replicated_table) AS t
              JOIN pg_class AS c ON c.oid = t.rel
              JOIN pg_namespace AS n ON n.oid = c.relnamespace
         WHERE n.nspname = $1::name",
        schema.into(),
    )
}

/// The managed sequences in some schemas.
fn sequences_in(schemas: Vec<String>) -> Result<Vec<pg_sys::Oid>, Report> {
    relations(
        "SELECT s.rel FROM shardman.managed_sequence AS s
              JOIN pg_class AS c ON c.oid = s.rel
              JOIN pg_namespace AS n ON n.oid = c.relnamespace
         WHERE n.nspname = ANY ($1::name[])",
        schemas.into(),
    )
}

/// The managed tables of some roles.
pub unsafe fn owned_by(roles: *mut pg_sys::List) -> Result<Vec<pg_sys::Oid>, Report> {
    // SAFETY: `roles` is a list of RoleSpec.
    let owners = unsafe { oids_of(roles) };
    relations(
        "SELECT t.rel FROM (SELECT rel FROM shardman.sharded_table UNION ALL SELECT rel FROM shardman.replicated_table) AS t
              JOIN pg_class AS c ON c.oid = t.rel
         WHERE c.relowner = ANY ($1)",
        owners.into(),
    )
}

/// The managed tables that some roles have privileges on, or policies of.
pub unsafe fn granted_to(roles: *mut pg_sys::List) -> Result<Vec<pg_sys::Oid>, Report> {
    // SAFETY: `roles` is a list of RoleSpec.
    let roles = unsafe { oids_of(roles) };
    relations(
        "SELECT t.rel FROM (SELECT rel FROM shardman.sharded_table UNION ALL SELECT rel FROM shardman.replicated_table) AS t
         WHERE EXISTS (SELECT FROM pg_shdepend AS d
                       WHERE d.refclassid = 'pg_authid'::regclass
                         AND d.refobjid = ANY ($1)
                         AND d.dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
                         AND (d.classid = 'pg_class'::regclass AND d.objid = t.rel
                              OR d.classid = 'pg_policy'::regclass
                                 AND d.objid = ANY (SELECT oid FROM pg_policy WHERE polrelid = t.rel)))",
        roles.into(),
    )
}

/// The OIDs of a list of RoleSpecs.
pub unsafe fn oids_of(roles: *mut pg_sys::List) -> Vec<pg_sys::Oid> {
    // SAFETY: `roles` is a list of RoleSpec.
    unsafe {
        cells::<pg_sys::RoleSpec>(roles).map(|role| pg_sys::get_rolespec_oid(role, true)).collect()
    }
}

fn relations(
    query: &'static str,
    argument: pgrx::datum::DatumWithOid<'_>,
) -> Result<Vec<pg_sys::Oid>, Report> {
    if !catalog::is_installed() {
        return Ok(Vec::new());
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    query::select(query, &[argument])
}

/// Whether this node has what a statement is about.
pub fn is_here(subject: &Subject) -> Result<bool, Report> {
    if subject.is_everywhere() || subject.is_list {
        return Ok(true);
    }
    let Subject { relations, schemas, roles, replaced, .. } = subject.clone();
    let _acting = ActingAs::owner_of_the_catalogs();
    let found = Spi::get_one_with_args::<bool>(
        "SELECT NOT EXISTS (SELECT FROM pg_catalog.unnest($1) AS r(name) WHERE pg_catalog.to_regclass(name) IS NULL)
            AND (pg_catalog.cardinality($2) OPERATOR(pg_catalog.=) 0
                 OR EXISTS (SELECT FROM pg_catalog.unnest($2) AS s(name) WHERE pg_catalog.to_regnamespace(name) IS NOT NULL))
            AND (pg_catalog.cardinality($3) OPERATOR(pg_catalog.=) 0
                 OR EXISTS (SELECT FROM pg_catalog.unnest($3) AS r(name) WHERE pg_catalog.to_regrole(name) IS NOT NULL))
             OR pg_catalog.to_regclass($4) IS NOT NULL",
        &[relations.into(), schemas.into(), roles.into(), replaced.into()],
    )?;
    found.required("the result of EXISTS")
}

/// Refuses a statement in a transaction block or node session: its job must not wait for what its transaction holds.
///
/// # Safety
/// Called for a utility statement, in its context.
pub unsafe fn check_top_level(
    context: pg_sys::ProcessUtilityContext::Type,
    tag: &'static std::ffi::CStr,
) -> Result<(), Report> {
    if is_node_session() {
        return Err(Report::not_supported(format!(
            "cannot run {} from another node's session",
            tag.to_string_lossy()
        ))
        .hint("Connect to a node and run the statement directly."));
    }
    let at_top = context == pg_sys::ProcessUtilityContext::PROCESS_UTILITY_TOPLEVEL;
    // SAFETY: `tag` is a static C string.
    unsafe { pg_sys::PreventInTransactionBlock(at_top, tag.as_ptr()) };
    Ok(())
}
