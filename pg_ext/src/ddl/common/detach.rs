//! Hides remote partitions during a statement that PostgreSQL refuses over them, or that must reach replicas instead.

use cluster::ddl::ForeignLeaves;
use pg::Report;
use pgrx::prelude::*;

use super::create_partitions::{inherit_compression, make_foreign_leaves};
use crate::catalog::own_work::OwnWork;
use crate::catalog::{definition_of, registry};
use crate::ha::replicas::Following;
use crate::partitions::hide::Hidden;
use crate::partitions::row_triggers::RowTriggers;
use crate::partitions::schema_rights::SchemaRights;

/// The remote partitions of a parent, set aside until [`Aside::put_back`].
#[must_use]
pub struct Aside {
    parent: pg_sys::Oid,
    hidden: Hidden,
    rights: SchemaRights,
    /// Present if the remote partitions are rebuilt.
    replicas: Option<Following>,
}

impl Aside {
    /// Sets the remote partitions aside if `how` says so. Locks the parent ACCESS EXCLUSIVE.
    pub fn set(parent: pg_sys::Oid, how: ForeignLeaves) -> Result<Option<Self>, Report> {
        if how == ForeignLeaves::Reach {
            return Ok(None);
        }
        let replicas = (how == ForeignLeaves::Remake).then(|| Following::of(parent)).transpose()?;
        let hidden = Hidden::hide(parent)?;
        if let Some(replicas) = &replicas {
            hidden.release_defaults()?;
            replicas.attach()?;
        }
        let rights = SchemaRights::borrow()?;
        Ok(Some(Aside { parent, hidden, rights, replicas }))
    }

    /// Restores the remote partitions, with the parent's current columns if they are rebuilt.
    pub fn put_back(&self) -> Result<(), Report> {
        self.replicas.as_ref().map_or(Ok(()), Following::detach)?;
        // Shown in any case: PostgreSQL looks for the parent of a leaf to drop.
        self.hidden.show()?;
        if self.replicas.is_some() {
            inherit_compression(self.parent)?;
            let _own_work = OwnWork::begin();
            // The definition contains the names of the leaves, so it is read before they are dropped.
            let registry = registry()?;
            let definition = registry.table_of(self.parent).map(definition_of).transpose()?;
            self.hidden.drop_leaves()?;
            if let Some(definition) = definition {
                let triggers = RowTriggers::hide(self.parent)?;
                make_foreign_leaves(&definition, self.parent)?;
                triggers.back()?;
            }
        }
        self.rights.give_back()
    }
}
