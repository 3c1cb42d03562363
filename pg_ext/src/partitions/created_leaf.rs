//! What PostgreSQL gives a new table, and a leaf must not have.
//!
//! No role has privileges on leaves, whatever default privileges their owner has given. A privilege on a leaf would
//! outlast REVOKE on its table, and would not be subject to the table's policies.
//!
//! A constraint that is NOT VALID is so on leaves, too. PostgreSQL takes a new table for empty, which a remote
//! partition is not, and its planner would leave the leaf out where a condition contradicts the constraint.

use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA};
use pg::relation::qualified_name;
use pg::strings::text_of;
use pg::{Report, transaction};
use pgrx::pg_sys::NodeTag::{T_CreateForeignTableStmt, T_CreateStmt};
use pgrx::prelude::*;

use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::{find_by_name, refresh_relation};
use crate::catalog::{ActingAs, queries};
use crate::txn::statement_snapshot::LatestHere;

/// A leaf, a replica or the copy of a move that the extension is creating.
pub struct CreatedLeaf {
    schema: String,
    name: String,
}

impl CreatedLeaf {
    /// The leaf that `statement` creates; `None` for any other statement.
    ///
    /// # Safety
    /// `statement` is a valid utility statement.
    #[allow(unsafe_code)]
    pub unsafe fn of(statement: *mut pg_sys::Node) -> Option<CreatedLeaf> {
        // SAFETY: both kinds of statement begin with a CreateStmt, which names a relation.
        let leaf = unsafe {
            if !matches!((*statement).type_, T_CreateStmt | T_CreateForeignTableStmt) {
                return None;
            }
            let relation = &*(*statement.cast::<pg_sys::CreateStmt>()).relation;
            CreatedLeaf { schema: text_of(relation.schemaname), name: text_of(relation.relname) }
        };
        let schemas = [LEAF_SCHEMA, REMOTE_SCHEMA, MOVING_SCHEMA, REPLICA_SCHEMA];
        schemas.contains(&leaf.schema.as_str()).then_some(leaf)
    }

    /// Takes away its default privileges, and the validation of constraints that are NOT VALID on its parent.
    pub fn finish(&self) -> Result<(), Report> {
        transaction::next_command();
        let Some(leaf) = find_by_name(&self.schema, &self.name) else { return Ok(()) };
        keep_unvalidated(leaf)?;
        if !has_rights(leaf) {
            return Ok(());
        }
        let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
        take_default_rights(&qualified_name(leaf))
    }
}

/// Marks a leaf's constraints NOT VALID where its parent's are. PostgreSQL has no statement for that.
fn keep_unvalidated(leaf: pg_sys::Oid) -> Result<(), Report> {
    // The parent's constraint may be newer than the transaction's snapshot.
    let _latest = LatestHere::begin();
    queries::write_pinned(
        "UPDATE pg_constraint AS own SET convalidated = false
         FROM pg_inherits AS i JOIN pg_constraint AS k ON k.conrelid = i.inhparent
         WHERE i.inhrelid = $1 AND own.conrelid = $1
           AND own.conname = k.conname AND k.contype = ANY ('{c,n}')
           AND own.convalidated AND NOT k.convalidated",
        &[leaf.into()],
    )?;
    refresh_relation(leaf);
    Ok(())
}

/// Whether a relation that exists has an access control list.
#[allow(unsafe_code)]
fn has_rights(rel: pg_sys::Oid) -> bool {
    let (cache, mut is_null) = (pg_sys::SysCacheIdentifier::RELOID as i32, false);
    // SAFETY: the relation has an entry, which is released after it was read.
    unsafe {
        let entry = pg_sys::SearchSysCache1(cache, rel.into());
        let column = pg_sys::Anum_pg_class_relacl as i16;
        pg_sys::SysCacheGetAttr(cache, entry, column, &raw mut is_null);
        pg_sys::ReleaseSysCache(entry);
    }
    !is_null
}

/// The statements that revoke the default privileges of a new table, which is to get those of another one.
pub fn without_default_rights(table: &str) -> Result<Vec<String>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let statements = Spi::get_one_with_args::<Vec<String>>(
        "SELECT pg_catalog.array_agg(DISTINCT pg_catalog.format('REVOKE ALL ON %s %I.%I FROM %s CASCADE',
                    CASE c.relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, n.nspname, c.relname,
                    CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(pg_catalog.pg_get_userbyid(a.grantee)) END))
         FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace,
              pg_catalog.aclexplode(c.relacl) AS a
         WHERE a.grantee OPERATOR(pg_catalog.<>) c.relowner
           AND (c.oid OPERATOR(pg_catalog.=) $1::pg_catalog.regclass
                OR c.oid OPERATOR(pg_catalog.=) ANY (SELECT s FROM shardman.owned_sequences($1::pg_catalog.regclass) AS s))",
        &[table.into()],
    )?;
    Ok(statements.unwrap_or_default())
}

/// Revokes the default privileges of a new table on this node alone. Its access control list is then stored as on a
/// node without default privileges, so that the nodes' schemas are equal.
pub fn take_default_rights(table: &str) -> Result<(), Report> {
    let statements = without_default_rights(table)?;
    if statements.is_empty() {
        return Ok(());
    }
    statements.iter().try_for_each(|sql| Spi::run(sql))?;
    queries::write(
        "UPDATE pg_catalog.pg_class SET relacl = NULL
         WHERE oid OPERATOR(pg_catalog.=) ANY (SELECT $1::pg_catalog.regclass::pg_catalog.oid
                                               UNION ALL SELECT shardman.owned_sequences($1::pg_catalog.regclass))
           AND relacl OPERATOR(pg_catalog.=) pg_catalog.acldefault(
                   CASE relkind WHEN 'S' THEN 's' ELSE 'r' END::pg_catalog.\"char\", relowner)",
        &[table.into()],
    )
}
