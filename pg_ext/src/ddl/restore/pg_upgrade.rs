//! What `pg_upgrade` does to a node's tables.
//!
//! It recreates them from pg_dump's statements, on a server of the new version where no other part of shardman runs,
//! and then moves their files in. This module restores what is special about sharded tables: keys and indexes of
//! parents with remote partitions, row triggers that those partitions lack, the parents' foreign keys, which exist only
//! to be shown, and the planner support functions of `nextval` and the advisory locks.

use cluster::sharding::{LEAF_SCHEMA, REMOTE_SCHEMA};
use pg::lists::cells;
use pg::relation::{relation_of, table_of_index};
use pg::rows::Required;
use pg::strings::text_of;
use pg::{Report, query};
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::ddl::common::parse_tree::strings_of;
use crate::ddl::common::step::{Finish, Step};
use crate::ddl::foreign_keys;
use crate::partitions::hide::Hidden;

/// Installs each planner support function that exists by now, as `catalog_sql` does.
const SUPPORT: &str = "
    UPDATE pg_catalog.pg_proc SET prosupport = pg_catalog.to_regprocedure('shardman.sequence_support(internal)')
    WHERE oid OPERATOR(pg_catalog.=) ANY (ARRAY[
              'pg_catalog.nextval(regclass)', 'pg_catalog.setval(regclass,bigint)',
              'pg_catalog.setval(regclass,bigint,boolean)']::pg_catalog.regprocedure[])
      AND pg_catalog.to_regprocedure('shardman.sequence_support(internal)') IS NOT NULL;
    UPDATE pg_catalog.pg_proc SET prosupport = pg_catalog.to_regprocedure('shardman.advisory_support(internal)')
    WHERE proname OPERATOR(pg_catalog.~) '^pg_(try_)?advisory_'
      AND pronamespace OPERATOR(pg_catalog.=) 'pg_catalog'::pg_catalog.regnamespace
      AND pg_catalog.to_regprocedure('shardman.advisory_support(internal)') IS NOT NULL";

/// Decides how one of pg_dump's statements runs.
///
/// # Safety
/// `pstmt` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn before(pstmt: *mut pg_sys::PlannedStmt) -> Result<Step, Report> {
    use pg_sys::NodeTag;
    // SAFETY: `pstmt` holds the statement that is about to run; each arm casts to the struct that the tag names.
    unsafe {
        let statement = (*pstmt).utilityStmt;
        let (about, added) = match (*statement).type_ {
            NodeTag::T_IndexStmt => ((*statement.cast::<pg_sys::IndexStmt>()).relation, None),
            NodeTag::T_CreateTrigStmt => {
                ((*statement.cast::<pg_sys::CreateTrigStmt>()).relation, None)
            }
            NodeTag::T_AlterTableStmt => {
                let alter: *mut pg_sys::AlterTableStmt = statement.cast();
                let Some(command) = cells::<pg_sys::AlterTableCmd>((*alter).cmds).next() else {
                    return Ok(Step::Pass);
                };
                match (*command).subtype {
                    pg_sys::AlterTableType::AT_AddConstraint => {
                        ((*alter).relation, Some((*command).def.cast::<pg_sys::Constraint>()))
                    }
                    // A leaf's index is attached to that of the parent.
                    pg_sys::AlterTableType::AT_AttachPartition
                        if (*alter).objtype == pg_sys::ObjectType::OBJECT_INDEX =>
                    {
                        ((*alter).relation, None)
                    }
                    _ => return Ok(Step::Pass),
                }
            }
            NodeTag::T_ViewStmt => {
                let view = (*statement.cast::<pg_sys::ViewStmt>()).view;
                // The extension has moved some views into pg_catalog. This server only restores what pg_dump wrote.
                if text_of((*view).schemaname) == "pg_catalog" {
                    pg_sys::allowSystemTableMods = true;
                }
                return Ok(Step::Pass);
            }
            NodeTag::T_CreateFunctionStmt => {
                let create: *mut pg_sys::CreateFunctionStmt = statement.cast();
                let name = strings_of((*create).funcname);
                let is_support = name.first().is_some_and(|schema| schema == "shardman")
                    && name.last().is_some_and(|name| name.ends_with("_support"));
                return Ok(if is_support { finish_with(install_support) } else { Step::Pass });
            }
            _ => return Ok(Step::Pass),
        };
        let Some(rel) = relation_of(about).map(table_of_index) else { return Ok(Step::Pass) };
        let foreign_key =
            added.filter(|constraint| (**constraint).contype == pg_sys::ConstrType::CONSTR_FOREIGN);
        if let Some(constraint) = foreign_key {
            let hidden = match relation_of((*constraint).pktable) {
                Some(referenced) if is_sharded(rel)? => {
                    Some((Hidden::hide_all(rel)?, Hidden::hide_all(referenced)?))
                }
                _ => None,
            };
            return Ok(finish_with(move || {
                if let Some((own, referenced)) = &hidden {
                    own.show()?;
                    referenced.show()?;
                    foreign_keys::drop_parent_triggers(rel)?;
                }
                foreign_keys::link_leaf_keys(rel)
            }));
        }
        // Attaching the last index of a range validates the indexes above it.
        let root = "SELECT pg_partition_root($1)::oid";
        let rel = query::get_one(root, &[rel.into()])?.unwrap_or(rel);
        if !is_sharded(rel)? {
            return Ok(Step::Pass);
        }
        let hidden = Hidden::hide(rel)?;
        Ok(finish_with(move || hidden.show()))
    }
}

/// Whether a table has partitions in the schemas of leaves. The shard map is still empty.
fn is_sharded(rel: pg_sys::Oid) -> Result<bool, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let found = query::get_one::<bool>(
        "SELECT EXISTS (
             SELECT FROM pg_inherits AS i
                  JOIN pg_class AS c ON c.oid = i.inhrelid
                  JOIN pg_namespace AS n ON n.oid = c.relnamespace
             WHERE i.inhparent = $1 AND c.relkind = ANY ('{r,f,p}') AND n.nspname = ANY ($2))",
        &[rel.into(), vec![LEAF_SCHEMA, REMOTE_SCHEMA].into()],
    )?;
    found.required("the result of EXISTS")
}

fn finish_with(work: impl Fn() -> Result<(), Report> + 'static) -> Step {
    Step::run_then(Finish::local(work))
}

fn install_support() -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Ok(Spi::run(SUPPORT)?)
}
