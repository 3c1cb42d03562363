//! Statements that name several relations, of which a node may have some only: GRANT, REVOKE,
//! LOCK TABLE and DROP SEQUENCE. On other nodes the rest is taken out of the list.

use std::cell::RefCell;

use cluster::ddl::Subject;
use pg::Report;
use pg::lists::{cells, list_of};
use pg::relation::{qualified_name, relation_of};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::ddl::common::recheck::is_managed;
use crate::ddl::common::step::Step;

thread_local! {
    static SUBJECT: RefCell<Option<Subject>> = const { RefCell::new(None) };
}

/// While alive, lists of relations are restricted to the subject of another node's statement.
pub struct SubjectFilter(());

impl SubjectFilter {
    pub fn begin(subject: &Subject) -> Self {
        SUBJECT.set(Some(subject.clone()));
        Self(())
    }
}

impl Drop for SubjectFilter {
    fn drop(&mut self) {
        SUBJECT.take();
    }
}

/// Whether a statement has a list of relations that each could be named alone.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn has_list(statement: *mut pg_sys::Node) -> bool {
    use pg_sys::ObjectType::{OBJECT_SEQUENCE, OBJECT_TABLE};
    // SAFETY: each cast follows the tag.
    unsafe {
        match (*statement).type_ {
            pg_sys::NodeTag::T_LockStmt => true,
            pg_sys::NodeTag::T_DropStmt => {
                (*statement.cast::<pg_sys::DropStmt>()).removeType == OBJECT_SEQUENCE
            }
            pg_sys::NodeTag::T_GrantStmt => {
                let grant: *mut pg_sys::GrantStmt = statement.cast();
                (*grant).targtype == pg_sys::GrantTargetType::ACL_TARGET_OBJECT
                    && matches!((*grant).objtype, OBJECT_TABLE | OBJECT_SEQUENCE)
            }
            _ => false,
        }
    }
}

/// The statement with a shorter list; `None` if it runs as it is.
///
/// # Safety
/// `pstmt` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn shorten(pstmt: *mut pg_sys::PlannedStmt) -> Result<Option<Step>, Report> {
    let Some(subject) = SUBJECT.with_borrow(Clone::clone) else { return Ok(None) };
    // SAFETY: `pstmt` holds the statement that is about to run; the copy is ours; each cast follows the tag, and the
    // grammar makes lists of RangeVar, for DROP of lists of names.
    unsafe {
        if !has_list((*pstmt).utilityStmt) {
            return Ok(None);
        }
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        let statement = (*copy).utilityStmt;
        let (list, are_names) = match (*statement).type_ {
            pg_sys::NodeTag::T_LockStmt => {
                (&mut (*statement.cast::<pg_sys::LockStmt>()).relations, false)
            }
            pg_sys::NodeTag::T_DropStmt => {
                (&mut (*statement.cast::<pg_sys::DropStmt>()).objects, true)
            }
            _ => (&mut (*statement.cast::<pg_sys::GrantStmt>()).objects, false),
        };
        let registry = registry()?;
        let is_meant = |object: *mut pg_sys::Node| {
            let range = match are_names {
                true => pg_sys::makeRangeVarFromNameList(object.cast()),
                false => object.cast(),
            };
            relation_of(range).is_some_and(|rel| {
                is_managed(&registry, rel) || subject.relations.contains(&qualified_name(rel))
            })
        };
        *list = list_of(cells(*list).filter(|object| is_meant(*object)));
        Ok(Some(match list.is_null() {
            true => Step::Done,
            false => Step::Run { statement: copy, finish: None },
        }))
    }
}
