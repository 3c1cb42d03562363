//! No role has rights on leaves, whatever default privileges their owner has given.
//!
//! A right on a leaf would outlast REVOKE on its table, and would not be subject to the table's policies.
#![allow(unsafe_code)]

use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA};
use pgrx::pg_sys::NodeTag::{T_CreateForeignTableStmt, T_CreateStmt};
use pgrx::prelude::*;

use super::OwnWork;
use super::dependents::take_default_rights;
use crate::catalog::{ActingAs, qualified_name};
use crate::copies::find;
use crate::lists::text;
use crate::report::Report;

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

    /// Takes away what it was given by default.
    pub fn finish(&self) -> Result<(), Report> {
        // SAFETY: guarded; makes the new relation visible.
        unsafe { pg_sys::CommandCounterIncrement() };
        let Some(leaf) = find(&self.schema, &self.name).filter(|it| has_rights(*it)) else {
            return Ok(());
        };
        let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
        take_default_rights(&qualified_name(leaf))
    }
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
