//! Restoring what pg_dump took from a node (`shardman.restoring`): partitions are created as it wrote them, on this
//! node alone, and `shardman.repair()` makes sharded tables of them.
#![allow(unsafe_code)]

use cluster::sharding::{LEAF_SCHEMA, REMOTE_SCHEMA};
use pg::lists::cells;
use pg::relation::{check_owner, relation_of, table_of_index};
use pg::strings::text_of;
use pg::{Report, query};
use pgrx::prelude::*;

use crate::catalog::relation::is_leaf_schema;
use crate::catalog::{ActingAs, find_catalog, queries, registry};
use crate::ddl::common::options::read_options;
use crate::ddl::common::recheck::is_managed;
use crate::ddl::common::step::Step;
use crate::ddl::common::target::relations_of;

/// How a statement runs while a dump is restored: on this node, by PostgreSQL
/// alone, if it is about relations that are not managed. `None` for all others.
///
/// # Safety
/// `pstmt` is a valid utility statement.
pub unsafe fn before(pstmt: *mut pg_sys::PlannedStmt) -> Result<Option<Step>, Report> {
    use pg_sys::NodeTag;
    // SAFETY: `pstmt` holds the statement that is about to run; each arm casts to the struct that the tag names.
    unsafe {
        let statement = (*pstmt).utilityStmt;
        let must_be_leaf = (*statement).type_ == NodeTag::T_CopyStmt;
        let about = match (*statement).type_ {
            NodeTag::T_CreateForeignTableStmt => {
                let create: *mut pg_sys::CreateForeignTableStmt = statement.cast();
                let schema = text_of((*(*create).base.relation).schemaname);
                return Ok((schema == REMOTE_SCHEMA).then(|| as_table(pstmt)));
            }
            NodeTag::T_CreateStmt => {
                let create: *mut pg_sys::CreateStmt = statement.cast();
                // A statement that asks for a sharded or replicated table gets one.
                let requested = read_options((*create).options)?;
                let is_ours = requested.distribution.is_some() || requested.is_replicated;
                return Ok((!is_ours).then_some(Step::Pass));
            }
            NodeTag::T_CreateSeqStmt | NodeTag::T_ViewStmt => return Ok(Some(Step::Pass)),
            NodeTag::T_AlterTableStmt if postpone_foreign_key(statement.cast())? => {
                return Ok(Some(Step::Done));
            }
            NodeTag::T_AlterTableStmt => (*statement.cast::<pg_sys::AlterTableStmt>()).relation,
            NodeTag::T_IndexStmt => (*statement.cast::<pg_sys::IndexStmt>()).relation,
            NodeTag::T_AlterSeqStmt => (*statement.cast::<pg_sys::AlterSeqStmt>()).sequence,
            NodeTag::T_CreateTrigStmt => (*statement.cast::<pg_sys::CreateTrigStmt>()).relation,
            NodeTag::T_CreatePolicyStmt => (*statement.cast::<pg_sys::CreatePolicyStmt>()).table,
            NodeTag::T_CopyStmt => (*statement.cast::<pg_sys::CopyStmt>()).relation,
            NodeTag::T_GrantStmt | NodeTag::T_CommentStmt | NodeTag::T_CreateStatsStmt => {
                let named = relations_of(statement)?;
                let known = registry()?;
                let is_ours =
                    !named.is_empty() && named.iter().all(|rel| !is_managed(&known, *rel));
                return Ok(is_ours.then_some(Step::Pass));
            }
            _ => return Ok(None),
        };
        let Some(rel) = relation_of(about) else { return Ok(None) };
        let is_known = is_managed(&*registry()?, rel);
        if is_known || (must_be_leaf && !is_leaf_schema(rel)) || is_attached(rel)? {
            return Ok(None);
        }
        Ok(Some(alter_as_table(pstmt)))
    }
}

/// Keeps pg_dump's statement that adds a foreign key between two restored tables for
/// `shardman.repair()`, and says whether it did. PostgreSQL would refuse the statement: the
/// referenced key is not valid, since the partitions of other nodes come without indexes.
///
/// # Safety
/// `alter` is the valid statement that is about to run.
unsafe fn postpone_foreign_key(alter: *mut pg_sys::AlterTableStmt) -> Result<bool, Report> {
    // SAFETY: `cmds` is a list of AlterTableCmd, and `def` of AT_AddConstraint is a Constraint.
    let (name, ends) = unsafe {
        let commands: Vec<_> = cells::<pg_sys::AlterTableCmd>((*alter).cmds).collect();
        let [command] = commands[..] else { return Ok(false) };
        if (*command).subtype != pg_sys::AlterTableType::AT_AddConstraint {
            return Ok(false);
        }
        let key: *mut pg_sys::Constraint = (*command).def.cast();
        if (*key).contype != pg_sys::ConstrType::CONSTR_FOREIGN || (*key).conname.is_null() {
            return Ok(false);
        }
        // With qualified names the statement means the same under any search path.
        let find = |range: *mut pg_sys::RangeVar| {
            relation_of(range).filter(|_| !(*range).schemaname.is_null())
        };
        (text_of((*key).conname), [(*alter).relation, (*key).pktable].map(find))
    };
    let [Some(rel), Some(referenced)] = ends else { return Ok(false) };
    // The catalogue of an earlier release has no place for it.
    if find_catalog(c"restored_foreign_key").is_none()
        || !awaits_repair(rel)?
        || !awaits_repair(referenced)?
    {
        return Ok(false);
    }
    // SAFETY: `alter` is a valid node.
    let Some(statement) = (unsafe { text_from_client(alter.cast()) }) else { return Ok(false) };
    check_owner(rel)?;
    check_owner(referenced)?;
    queries::write(
        "INSERT INTO shardman.restored_foreign_key VALUES ($1, $2, $3)
         ON CONFLICT (rel, name) DO UPDATE SET statement = excluded.statement",
        &[rel.into(), name.into(), statement.into()],
    )?;
    Ok(true)
}

/// The client's query, if it is this statement alone, as psql sends the statements of a dump.
///
/// # Safety
/// `statement` is a valid node.
unsafe fn text_from_client(statement: *mut pg_sys::Node) -> Option<String> {
    // SAFETY: `debug_query_string` is null or the client's query, which PostgreSQL has parsed
    // before; the parser returns a list of RawStmt.
    unsafe {
        let query = pg_sys::debug_query_string;
        if query.is_null() {
            return None;
        }
        let parsed: Vec<_> = cells::<pg_sys::RawStmt>(pg_sys::pg_parse_query(query)).collect();
        let [only] = parsed[..] else { return None };
        pg_sys::equal((*only).stmt.cast(), statement.cast()).then(|| text_of(query))
    }
}

/// Whether a table is the parent of a sharded table of another cluster, which `shardman.repair()`
/// will shard again.
fn awaits_repair(rel: pg_sys::Oid) -> Result<bool, Report> {
    let has_leaves = queries::look_up_pinned::<bool>(
        "SELECT EXISTS (
             SELECT FROM pg_partitioned_table AS p
                  JOIN pg_inherits AS i ON i.inhparent = p.partrelid
                  JOIN pg_class AS c ON c.oid = i.inhrelid
             WHERE p.partrelid = $1 AND p.partstrat = 'h'
               AND c.relnamespace = ANY ($2::regnamespace[]))",
        &[rel.into(), vec![LEAF_SCHEMA, REMOTE_SCHEMA].into()],
    )?;
    Ok(has_leaves == Some(true) && registry()?.managed_id(rel).is_none())
}

/// Whether a relation is a partition of a table of this cluster.
fn is_attached(rel: pg_sys::Oid) -> Result<bool, Report> {
    let table = table_of_index(rel);
    if !is_leaf_schema(table) {
        return Ok(false);
    }
    let parent = {
        let _acting = ActingAs::owner_of_the_catalogs();
        query::get_one::<pg_sys::Oid>(
            "SELECT max(inhparent) FROM pg_inherits WHERE inhrelid = $1",
            &[table.into()],
        )?
    };
    let Some(parent) = parent else { return Ok(false) };
    Ok(registry()?.managed_id(parent).is_some())
}

/// Turns CREATE FOREIGN TABLE of a remote partition into CREATE TABLE, to take the rows that pg_dump has read.
///
/// SAFETY: a valid CREATE FOREIGN TABLE.
unsafe fn as_table(pstmt: *mut pg_sys::PlannedStmt) -> Step {
    // SAFETY: `pstmt` holds the statement that is about to run; the statement begins with a CreateStmt, so the copy may
    // be taken for one.
    unsafe {
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        (*(*copy).utilityStmt).type_ = pg_sys::NodeTag::T_CreateStmt;
        Step::Run { statement: copy, finish: None }
    }
}

/// Turns ALTER FOREIGN TABLE of a restored remote partition into ALTER TABLE.
///
/// SAFETY: a valid utility statement.
unsafe fn alter_as_table(pstmt: *mut pg_sys::PlannedStmt) -> Step {
    // SAFETY: `pstmt` holds the statement that is about to run; casts follow the tag.
    unsafe {
        let statement = (*pstmt).utilityStmt;
        let is_foreign = (*statement).type_ == pg_sys::NodeTag::T_AlterTableStmt
            && (*statement.cast::<pg_sys::AlterTableStmt>()).objtype
                == pg_sys::ObjectType::OBJECT_FOREIGN_TABLE;
        if !is_foreign {
            return Step::Pass;
        }
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        let alter: *mut pg_sys::AlterTableStmt = (*copy).utilityStmt.cast();
        (*alter).objtype = pg_sys::ObjectType::OBJECT_TABLE;
        Step::Run { statement: copy, finish: None }
    }
}
