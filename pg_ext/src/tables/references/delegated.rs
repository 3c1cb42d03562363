//! Finds the actions of colocated keys that a node would delegate to the client's node, row by row.
//!
//! A node leaves a change undone if the row's BEFORE triggers fire on the client's node, and goes on to check its other
//! constraints. Where that could make a check fail, the statement writes via the parent, which runs all actions first.

use std::collections::BTreeSet;

use pg::Report;
use pgrx::pg_sys::{self, CmdType, Oid};

use super::actions::Event;
use super::colocated::colocated_keys;
use super::key::{Action, End, ForeignKey};
use super::scope::{has_constraint_across_rows, may_act_under_triggers, references_several};
use crate::catalog::database;

/// Whether an UPDATE or DELETE of a table may cause a delegated action that a constraint depends on. `is_changed` says
/// which of the table's columns the command changes.
pub fn has_delegated_action(
    rel: Oid,
    command: CmdType::Type,
    is_changed: impl Fn(&str) -> bool,
) -> Result<bool, Report> {
    // Keys are costly to read, and the catalogue of 0.1.0 cannot describe them.
    if !database::is_upgraded() || !may_act_under_triggers(rel)? {
        return Ok(false);
    }
    let keys = colocated_keys(rel)?;
    let acting =
        keys.iter().filter(|key| key.columns(End::Referenced).any(|it| is_changed(&it.name)));
    let mut due = Vec::from_iter(acting.map(|key| (key.clone(), command)));
    let mut seen = BTreeSet::new();
    while let Some((key, command)) = due.pop() {
        let Some(caused) = command_of_action(&key, command) else { continue };
        let table = key.rel(End::Referencing);
        if !seen.insert((table.to_u32(), caused)) {
            continue;
        }
        if fires_before_here(table, caused)
            && (has_constraint_across_rows(table)? || references_several(table)?)
        {
            return Ok(true);
        }
        due.extend(colocated_keys(table)?.iter().map(|key| (key.clone(), caused)));
    }
    Ok(false)
}

/// The command that a key runs on referencing rows when `cause` changes a referenced one.
fn command_of_action(key: &ForeignKey, cause: CmdType::Type) -> Option<CmdType::Type> {
    let event = if cause == CmdType::CMD_DELETE { Event::Delete } else { Event::Update };
    let action = event.action_of(key);
    let command = if action == Action::Cascade { cause } else { CmdType::CMD_UPDATE };
    action.changes_rows().then_some(command)
}

/// Whether BEFORE triggers of a table fire on this node for rows of others. Locks the table, which may be gone.
#[allow(unsafe_code)]
fn fires_before_here(rel: Oid, command: CmdType::Type) -> bool {
    // SAFETY: guarded calls, and the triggers are read while the table is open.
    unsafe {
        let table = pg_sys::try_relation_open(rel, pg_sys::AccessShareLock as i32);
        if table.is_null() {
            return false;
        }
        let fires = fdw::fire_before((*table).trigdesc, command);
        pg_sys::relation_close(table, pg_sys::NoLock as i32);
        fires
    }
}
