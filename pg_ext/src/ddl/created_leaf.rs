//! What PostgreSQL gives a new table, and a leaf must not have.
//!
//! No role has rights on leaves, whatever default privileges their owner has given. A right on a leaf would outlast
//! REVOKE on its table, and would not be subject to the table's policies.
//!
//! A constraint that is NOT VALID is so on leaves, too. PostgreSQL takes a new table for empty, which a foreign leaf
//! is not, and its planner would leave the leaf out where a condition contradicts the constraint.
#![allow(unsafe_code)]

use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA};
use pgrx::pg_sys::NodeTag::{T_CreateForeignTableStmt, T_CreateStmt};
use pgrx::prelude::*;

use super::OwnWork;
use super::dependents::take_default_rights;
use crate::catalog::{ActingAs, plans, qualified_name};
use crate::copies::find;
use crate::lists::text;
use crate::report::Report;
use crate::statement_snapshot::LatestHere;

/// A leaf, a replica or the copy of a move that the extension is creating.
pub struct CreatedLeaf {
    schema: String,
    name: String,
}

impl CreatedLeaf {
    /// `None` for any other statement.
    ///
    /// # Safety
    /// `statement` is a valid utility statement.
    pub unsafe fn of(statement: *mut pg_sys::Node) -> Option<CreatedLeaf> {
        // SAFETY: both kinds of statement begin with a CreateStmt, which names a relation.
        let leaf = unsafe {
            if !matches!((*statement).type_, T_CreateStmt | T_CreateForeignTableStmt) {
                return None;
            }
            let relation = &*(*statement.cast::<pg_sys::CreateStmt>()).relation;
            CreatedLeaf { schema: text(relation.schemaname), name: text(relation.relname) }
        };
        let schemas = [LEAF_SCHEMA, REMOTE_SCHEMA, MOVING_SCHEMA, REPLICA_SCHEMA];
        schemas.contains(&leaf.schema.as_str()).then_some(leaf)
    }

    /// Takes away its default rights, and the validation of constraints that are NOT VALID on its parent.
    pub fn finish(&self) -> Result<(), Report> {
        // SAFETY: guarded; makes the new relation visible.
        unsafe { pg_sys::CommandCounterIncrement() };
        let Some(leaf) = find(&self.schema, &self.name) else { return Ok(()) };
        keep_unvalidated(leaf)?;
        if !has_rights(leaf) {
            return Ok(());
        }
        let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
        take_default_rights(&qualified_name(leaf))
    }
}

/// No statement of PostgreSQL takes the validation of a constraint back.
fn keep_unvalidated(leaf: pg_sys::Oid) -> Result<(), Report> {
    // The parent's constraint may be newer than the transaction's snapshot.
    let _latest = LatestHere::begin();
    plans::write(
        "UPDATE pg_catalog.pg_constraint AS own SET convalidated = false
         FROM pg_catalog.pg_inherits AS i JOIN pg_catalog.pg_constraint AS k ON k.conrelid OPERATOR(pg_catalog.=) i.inhparent
         WHERE i.inhrelid OPERATOR(pg_catalog.=) $1 AND own.conrelid OPERATOR(pg_catalog.=) $1
           AND own.conname OPERATOR(pg_catalog.=) k.conname AND k.contype OPERATOR(pg_catalog.=) ANY ('{c,n}')
           AND own.convalidated AND NOT k.convalidated",
        &[leaf.into()],
    )?;
    // SAFETY: guarded; the relation exists.
    unsafe {
        pg_sys::CacheInvalidateRelcacheByRelid(leaf);
        pg_sys::CommandCounterIncrement();
    }
    Ok(())
}

/// Whether a relation that exists has an access control list.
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
