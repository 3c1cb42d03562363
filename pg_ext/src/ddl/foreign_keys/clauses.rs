//! FOREIGN KEY clauses of a statement, apart from the rest of it.
#![allow(unsafe_code)]

use std::cell::Cell;

use pg::lists::{cells, list_of};
use pg::relation::relation_of;
use pg::strings::text_of;
use pg::{Report, compat};
use pgrx::prelude::*;

/// A statement's FOREIGN KEY clauses, in order, as table constraints. The nodes live as long as the statement's copy.
#[derive(Default)]
pub struct Taken {
    pub(super) constraints: Vec<*mut pg_sys::Constraint>,
    /// The earlier constraints that VALIDATE CONSTRAINT names, which stays in the statement.
    pub(super) validated: Vec<String>,
}

impl Taken {
    /// Whether the statement adds no foreign key.
    pub fn is_empty(&self) -> bool {
        self.constraints.is_empty()
    }
}

/// Takes the foreign keys out of a CREATE TABLE.
///
/// # Safety
/// `statement` is a valid CreateStmt that may be modified.
pub unsafe fn take_from_create(statement: *mut pg_sys::CreateStmt) -> Result<Taken, Report> {
    let mut taken = Taken::default();
    // SAFETY: `statement` is a valid CreateStmt; its lists hold the node types that the grammar gives them.
    unsafe {
        let mut kept = Vec::new();
        for element in cells::<pg_sys::Node>((*statement).tableElts) {
            match (*element).type_ {
                pg_sys::NodeTag::T_ColumnDef => take_from_column(element.cast(), &mut taken)?,
                pg_sys::NodeTag::T_Constraint if is_foreign_key(element.cast()) => {
                    // A table without rows satisfies the key, whatever NOT VALID says.
                    (*element.cast::<pg_sys::Constraint>()).initially_valid = true;
                    taken.constraints.push(element.cast());
                    continue;
                }
                _ => {}
            }
            kept.push(element);
        }
        if !taken.is_empty() {
            (*statement).tableElts = list_of(kept);
        }
    }
    Ok(taken)
}

/// Takes the foreign keys out of an ALTER TABLE, which may be left without commands.
///
/// # Safety
/// `statement` is a valid AlterTableStmt that may be modified.
pub unsafe fn take_from_alter(statement: *mut pg_sys::AlterTableStmt) -> Result<Taken, Report> {
    use pg_sys::AlterTableType as Alter;
    let mut taken = Taken::default();
    // SAFETY: `statement` is a valid AlterTableStmt; its lists hold the node types that the grammar gives them.
    unsafe {
        let mut kept = Vec::new();
        for command in cells::<pg_sys::AlterTableCmd>((*statement).cmds) {
            match (*command).subtype {
                Alter::AT_AddColumn if is_skipped(statement, command) => {
                    take_from_column((*command).def.cast(), &mut Taken::default())?;
                }
                Alter::AT_AddColumn => take_from_column((*command).def.cast(), &mut taken)?,
                Alter::AT_AddConstraint if is_foreign_key((*command).def.cast()) => {
                    taken.constraints.push((*command).def.cast());
                    continue;
                }
                _ => {}
            }
            kept.push(command);
        }
        // PostgreSQL validates constraints after it has added all, wherever that stands.
        kept.retain(|command| {
            if (**command).subtype != Alter::AT_ValidateConstraint {
                return true;
            }
            let name = text_of((**command).name);
            let mut added = taken.constraints.iter().copied();
            let added =
                added.find(|key| text_of((**key).conname) == name && compat::is_enforced(*key));
            match added {
                Some(key) => ((*key).initially_valid, (*key).skip_validation) = (true, false),
                None => taken.validated.push(name),
            }
            added.is_none()
        });
        if !taken.is_empty() {
            (*statement).cmds = list_of(kept);
        }
    }
    Ok(taken)
}

/// Whether ADD COLUMN IF NOT EXISTS finds the column: then PostgreSQL leaves its constraints out, too.
///
/// # Safety
/// A valid AlterTableStmt, and an ADD COLUMN of it.
pub unsafe fn is_skipped(
    statement: *mut pg_sys::AlterTableStmt,
    add: *mut pg_sys::AlterTableCmd,
) -> bool {
    use pg_sys::AlterTableType::{AT_AddColumn, AT_DropColumn};
    // SAFETY: `statement` is a valid AlterTableStmt and `add` is a valid AlterTableCmd; its lists hold the node types
    // that the grammar gives them.
    unsafe {
        let added = |command: *mut pg_sys::AlterTableCmd| {
            (*(*command).def.cast::<pg_sys::ColumnDef>()).colname
        };
        let commands = || cells::<pg_sys::AlterTableCmd>((*statement).cmds);
        let name = text_of(added(add));
        // Columns are dropped before any is added, wherever that stands.
        let is_dropped =
            commands().any(|it| (*it).subtype == AT_DropColumn && text_of((*it).name) == name);
        let is_there = relation_of((*statement).relation)
            .is_some_and(|rel| pg_sys::get_attnum(rel, added(add)) != 0);
        let is_added = commands()
            .take_while(|it| *it != add)
            .any(|it| (*it).subtype == AT_AddColumn && text_of(added(it)) == name);
        (*add).missing_ok && (is_there && !is_dropped || is_added)
    }
}

/// SAFETY: a valid Constraint.
unsafe fn is_foreign_key(constraint: *mut pg_sys::Constraint) -> bool {
    // SAFETY: `constraint` is a valid Constraint.
    unsafe { (*constraint).contype == pg_sys::ConstrType::CONSTR_FOREIGN }
}

/// `REFERENCES` of a column, with the DEFERRABLE and INITIALLY that follow it,
/// which the grammar has as constraints of their own.
///
/// SAFETY: a valid ColumnDef that may be modified.
unsafe fn take_from_column(
    column: *mut pg_sys::ColumnDef,
    taken: &mut Taken,
) -> Result<(), Report> {
    use pg_sys::ConstrType::*;
    // SAFETY: `column` is a valid ColumnDef; a column's constraints are Constraint nodes. The name is copied into the
    // current memory context.
    unsafe {
        let mut kept = Vec::new();
        let mut open: Option<*mut pg_sys::Constraint> = None;
        let mut is_deferrable: Option<bool> = None;
        let had = taken.constraints.len();
        for constraint in cells::<pg_sys::Constraint>((*column).constraints) {
            match ((*constraint).contype, open) {
                (CONSTR_FOREIGN, _) => {
                    let name = pg_sys::makeString((*column).colname);
                    (*constraint).fk_attrs = list_of([name]);
                    taken.constraints.push(constraint);
                    open = Some(constraint);
                    is_deferrable = None;
                }
                (CONSTR_ATTR_DEFERRABLE, Some(key)) => {
                    (*key).deferrable = true;
                    is_deferrable = Some(true);
                }
                (CONSTR_ATTR_NOT_DEFERRABLE, Some(key)) => {
                    if (*key).initdeferred {
                        return Err(deferred_must_be_deferrable());
                    }
                    (*key).deferrable = false;
                    is_deferrable = Some(false);
                }
                (CONSTR_ATTR_DEFERRED, Some(key)) => {
                    if is_deferrable == Some(false) {
                        return Err(deferred_must_be_deferrable());
                    }
                    (*key).deferrable = true;
                    (*key).initdeferred = true;
                }
                (CONSTR_ATTR_IMMEDIATE, Some(key)) => (*key).initdeferred = false,
                (_, Some(key)) if compat::take_enforcement(constraint, key) => {}
                _ => {
                    open = None;
                    kept.push(constraint);
                }
            }
        }
        if taken.constraints.len() > had {
            (*column).constraints = list_of(kept);
        }
    }
    Ok(())
}

fn deferred_must_be_deferrable() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_SYNTAX_ERROR,
        "constraint declared INITIALLY DEFERRED must be DEFERRABLE",
    )
}

thread_local! {
    static LEFT_OUT: Cell<bool> = const { Cell::new(false) };
}

/// While alive, foreign keys are taken out of the ALTER TABLE that the extension
/// itself runs: another node's statement, whose foreign keys come as definitions.
pub struct LeftOut(());

impl LeftOut {
    /// Begins leaving out foreign keys.
    pub fn begin() -> Self {
        LEFT_OUT.set(true);
        LeftOut(())
    }
}

impl Drop for LeftOut {
    fn drop(&mut self) {
        LEFT_OUT.set(false);
    }
}

/// Whether foreign keys are to be taken out of this utility statement.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn are_left_out(statement: *mut pg_sys::Node) -> bool {
    // SAFETY: `statement` is a valid utility statement; the cast follows the tag.
    unsafe {
        LEFT_OUT.get()
            && (*statement).type_ == pg_sys::NodeTag::T_AlterTableStmt
            && has_keys(statement.cast())
    }
}

/// SAFETY: a valid AlterTableStmt.
unsafe fn has_keys(statement: *mut pg_sys::AlterTableStmt) -> bool {
    use pg_sys::AlterTableType as Alter;
    // SAFETY: `statement` is a valid AlterTableStmt; its lists hold the node types that the grammar gives them.
    unsafe {
        cells::<pg_sys::AlterTableCmd>((*statement).cmds).any(|command| match (*command).subtype {
            Alter::AT_AddConstraint => is_foreign_key((*command).def.cast()),
            Alter::AT_AddColumn => {
                let column: *mut pg_sys::ColumnDef = (*command).def.cast();
                cells::<pg_sys::Constraint>((*column).constraints).any(|constraint| {
                    use pg_sys::ConstrType::{CONSTR_FOREIGN, CONSTR_PRIMARY, CONSTR_UNIQUE};
                    [CONSTR_FOREIGN, CONSTR_PRIMARY, CONSTR_UNIQUE].contains(&(*constraint).contype)
                })
            }
            _ => false,
        })
    }
}

/// The referenced table's name as written, for messages.
///
/// # Safety
/// A valid foreign-key Constraint.
pub(super) unsafe fn referenced_name(constraint: *mut pg_sys::Constraint) -> String {
    // SAFETY: `constraint` is a valid Constraint; the grammar sets pktable.
    unsafe { text_of((*(*constraint).pktable).relname) }
}
