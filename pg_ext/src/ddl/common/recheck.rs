//! Fails a statement whose names have got another meaning while it waited.
//!
//! The hook decides which nodes a statement reaches before anything is locked. If the statement then waits for a
//! conversion, a swap of names or the second phase of a CREATE TABLE, it would change the wrong table, or the right
//! one on this node alone. So a schema change of the cluster is checked when it gets the DDL lock, and DDL of this
//! node when it has its own locks.

use std::ffi::c_void;
use std::ptr::null_mut;
use std::rc::Rc;

use pg::lists::cells;
use pg::relation::{relation_of, table_of_index};
use pg::{Report, compat, syscache};
use pgrx::pg_sys::{Node, NodeTag, Oid, RangeVar};
use pgrx::prelude::*;

use super::step::{Finish, Step};
use super::target::relations_of;
use crate::catalog::relation::changed_concurrently;
use crate::catalog::{Registry, forget_registry, registry};
use crate::node::session_kind::is_node_session;
use crate::schema_change::{self, CheckAfterWait, check_after_wait};

/// What a statement meant when the hook first looked at it.
pub struct Recheck {
    statement: *mut Node,
    registry: Rc<Registry>,
    /// The relations that the statement named.
    named: Vec<Oid>,
}

impl CheckAfterWait for Recheck {
    fn check(&self) -> Result<(), Report> {
        let (registry, named) = (registry()?, self.resolve()?);
        let is_same = |rel: &Oid| {
            self.named.contains(rel)
                && named.contains(rel)
                && is_managed(&self.registry, *rel) == is_managed(&registry, *rel)
        };
        // A schema or a role may have got more tables, and PostgreSQL reports one that is gone.
        let has_only_grown = !self.named.is_empty() && self.named.iter().all(is_same);
        let changed = named.iter().find(|rel| !has_only_grown && !is_same(rel));
        changed.map_or(Ok(()), |rel| Err(changed_concurrently(*rel)))
    }
}

#[allow(unsafe_code)]
impl Recheck {
    /// None unless the statement is a client's DDL or LOCK TABLE.
    ///
    /// # Safety
    /// `statement` is a valid utility statement, and stays so while the result is used.
    pub unsafe fn begin(statement: *mut Node) -> Result<Option<Rc<Self>>, Report> {
        // SAFETY: `statement` is valid and is only read; `creating_extension` is a variable of this backend.
        let is_ddl = unsafe {
            !pg_sys::creating_extension
                && ((*statement).type_ == NodeTag::T_LockStmt
                    || pg_sys::GetCommandLogLevel(statement) == pg_sys::LogStmtLevel::LOGSTMT_DDL)
        };
        if !is_ddl || is_node_session() || schema_change::current().is_some() {
            return Ok(None);
        }
        let mut recheck = Recheck { statement, registry: registry()?, named: Vec::new() };
        recheck.named = recheck.resolve()?;
        // GRANT and REVOKE take no lock, so they find a new table before its commit has invalidated the registry.
        if recheck.tag() == NodeTag::T_GrantStmt
            && !recheck.named.iter().all(|rel| is_managed(&recheck.registry, *rel))
        {
            forget_registry();
            recheck.registry = registry()?;
        }
        let recheck = Rc::new(recheck);
        check_after_wait(Some(Rc::<Recheck>::downgrade(&recheck)));
        Ok(Some(recheck))
    }

    /// Adds [`Self::check_local`] to a step that leaves the statement to this node.
    pub fn guard(self: Rc<Self>, step: Step) -> Result<Step, Report> {
        check_after_wait(None);
        let statement = match step {
            Step::Pass => null_mut(),
            Step::Run { statement, finish: None } => statement,
            _ => return Ok(step),
        };
        let Some((name, mode)) = self.early_lock() else {
            return Ok(Step::Run {
                statement,
                finish: Some(Finish::local(move || self.check_local())),
            });
        };
        let missing_ok = pg_sys::RVROption::RVR_MISSING_OK;
        // SAFETY: `name` is a RangeVar of the statement, and `check_owner` needs no argument.
        unsafe {
            pg_sys::RangeVarGetRelidExtended(
                name,
                mode as i32,
                missing_ok,
                Some(check_owner),
                null_mut(),
            )
        };
        self.check_local().map(|()| step)
    }

    /// The lock of a statement that has to be checked before it runs, since it commits by itself or takes the name away.
    fn early_lock(&self) -> Option<(*mut RangeVar, u32)> {
        // SAFETY: each cast follows the tag.
        let (name, is_about_index) = unsafe {
            match self.tag() {
                NodeTag::T_IndexStmt => {
                    let index = &*self.statement.cast::<pg_sys::IndexStmt>();
                    index.concurrent.then_some((index.relation, true))?
                }
                NodeTag::T_RenameStmt => {
                    let rename = &*self.statement.cast::<pg_sys::RenameStmt>();
                    let is_index = rename.renameType == pg_sys::ObjectType::OBJECT_INDEX;
                    rename.subname.is_null().then_some((rename.relation, is_index))?
                }
                NodeTag::T_AlterObjectSchemaStmt => {
                    ((*self.statement.cast::<pg_sys::AlterObjectSchemaStmt>()).relation, false)
                }
                _ => return None,
            }
        };
        let mode = if is_about_index {
            pg_sys::ShareUpdateExclusiveLock
        } else {
            pg_sys::AccessExclusiveLock
        };
        (!name.is_null()).then_some((name, mode))
    }

    /// Fails if DDL of this node has reached a managed relation that the hook did not take for one.
    pub fn check_local(&self) -> Result<(), Report> {
        // While a transaction holds the DDL lock, such changes are its own.
        if schema_change::current().is_some() {
            return Ok(());
        }
        // GRANT waits for rows of the catalogues, and reads no invalidations afterwards.
        syscache::accept_invalidations();
        let (now, mut reached) =
            (registry()?, if self.has_freed_name() { Vec::new() } else { self.resolve()? });
        let was_managed = |rel: &Oid| is_managed(&self.registry, *rel);
        reached.retain(|rel| {
            is_managed(&now, *rel) && !(was_managed(rel) && self.named.contains(rel))
        });
        if !Rc::ptr_eq(&self.registry, &now) {
            // Foreign keys, partitions and CASCADE reach tables beyond the statement's target.
            reached.extend(
                now.relations().iter().filter(|rel| is_locked_for_ddl(**rel) && !was_managed(rel)),
            );
        }
        reached.first().map_or(Ok(()), |rel| Err(changed_concurrently(*rel)))
    }

    /// Whether the name may find an object later in the search path by the time of the check. `drop::cascade` sees what
    /// a DROP drops.
    fn has_freed_name(&self) -> bool {
        // SAFETY: the cast follows the tag.
        self.tag() == NodeTag::T_DropStmt
            || self.tag() == NodeTag::T_RenameStmt
                && unsafe { (*self.statement.cast::<pg_sys::RenameStmt>()).relation.is_null() }
    }

    fn tag(&self) -> NodeTag {
        // SAFETY: the statement outlives this `Recheck`.
        unsafe { (*self.statement).type_ }
    }

    /// The relations that the statement names now.
    fn resolve(&self) -> Result<Vec<Oid>, Report> {
        // SAFETY: the statement outlives this `Recheck`, and the cast follows its tag.
        unsafe {
            if self.tag() != NodeTag::T_CreateStmt {
                return relations_of(self.statement);
            }
            let parents = cells((*self.statement.cast::<pg_sys::CreateStmt>()).inhRelations);
            Ok(parents.filter_map(|name| relation_of(name)).collect())
        }
    }
}

/// Whether a relation is a managed table, an index of one, or a managed sequence.
pub fn is_managed(registry: &Registry, rel: Oid) -> bool {
    registry.managed_id(table_of_index(rel)).is_some() || registry.sequence(rel).is_some()
}

fn is_locked_for_ddl(rel: Oid) -> bool {
    (pg_sys::ShareUpdateExclusiveLock..=pg_sys::AccessExclusiveLock)
        .any(|mode| compat::holds_lock(&compat::relation_tag(rel), mode as i32))
}

#[allow(unsafe_code)]
#[pg_guard]
unsafe extern "C-unwind" fn check_owner(
    name: *const RangeVar,
    rel: Oid,
    former: Oid,
    argument: *mut c_void,
) {
    // SAFETY: PostgreSQL's own callback gets the arguments that are meant for it.
    unsafe { pg_sys::RangeVarCallbackOwnsRelation(name, rel, former, argument) }
}
