//! Keeps the triggers and tables of keys in step with utility statements that create, rename or drop their indexes.

use pg::lists::{cells, list_of};
use pg::relation::{check_owner, printed_name, relation_of, table_of_index};
use pg::strings::text_of;
use pg::{Report, session, syscache, transaction};
use pgrx::pg_sys::Oid;
use pgrx::pg_sys::panic::ErrorReport;
use pgrx::prelude::*;

use super::create::{
    KeyTrigger, drop_orphans, enforce_new_keys, has_keys, has_schema, is_internal_ddl, key_triggers,
};
use super::flush::flush_table;
use super::key::keys_of;
use crate::catalog::own_work::OwnWork;
use crate::catalog::{database, registry};
use crate::node::session_kind::is_node_session;
use crate::settings;

/// The work on keys that follows a utility statement.
pub enum KeyMaintenance {
    /// The statement creates this table.
    NewTable(*mut pg_sys::RangeVar),
    /// The statement changes a sharded table, which had these keys.
    Table(Oid, Vec<KeyTrigger>),
    /// The statement may drop tables or indexes.
    DropLost,
}

/// Whether the next statement may create keys without the distribution columns: this session will create their tables.
pub fn can_enforce_new_keys() -> bool {
    is_user_statement() && settings::sync_schema()
}

/// Whether the current statement is a user's.
fn is_user_statement() -> bool {
    !transaction::has_failed()
        && !session::is_creating_extension()
        && !session::is_major_upgrade()
        && !OwnWork::is_going_on()
        && !is_internal_ddl()
        && database::in_cluster_database()
        && !is_node_session()
        && has_schema()
}

/// Checks a utility statement before it runs, and returns the work that has to follow it.
///
/// # Safety
/// A valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn before(statement: *mut pg_sys::Node) -> Result<Option<KeyMaintenance>, Report> {
    use pg_sys::NodeTag::*;
    // SAFETY: `statement` is a valid parse tree; the tags name the structs.
    unsafe {
        let named = match (*statement).type_ {
            T_IndexStmt => (*statement.cast::<pg_sys::IndexStmt>()).relation,
            T_AlterTableStmt => (*statement.cast::<pg_sys::AlterTableStmt>()).relation,
            T_RenameStmt => (*statement.cast::<pg_sys::RenameStmt>()).relation,
            T_ReindexStmt => (*statement.cast::<pg_sys::ReindexStmt>()).relation,
            T_CreateTrigStmt => (*statement.cast::<pg_sys::CreateTrigStmt>()).relation,
            T_CreateStmt if is_user_statement() => {
                return Ok(Some(KeyMaintenance::NewTable(
                    (*statement.cast::<pg_sys::CreateStmt>()).relation,
                )));
            }
            T_DropStmt if is_user_statement() => return before_drop(statement.cast()).map(Some),
            T_DropOwnedStmt if is_user_statement() => return Ok(Some(KeyMaintenance::DropLost)),
            _ => return Ok(None),
        };
        let rel = if is_user_statement() { relation_of(named).map(table_of_index) } else { None };
        let Some(rel) = sharded(rel)? else { return Ok(None) };
        if (*statement).type_ == T_ReindexStmt {
            return warn_of_computed_keys(rel, relation_of(named)).map(|()| None);
        }
        let mut kept = if has_keys(rel)? { key_triggers(Some(rel))? } else { Vec::new() };
        match (*statement).type_ {
            T_AlterTableStmt => {
                flush_table(rel)?;
                kept = release_columns(statement.cast(), rel, kept)?;
            }
            T_CreateTrigStmt => {
                let create = &*statement.cast::<pg_sys::CreateTrigStmt>();
                if create.replace {
                    refuse_trigger_change(rel, &text_of(create.trigname), "replace")?;
                }
            }
            T_RenameStmt => {
                let rename = &*statement.cast::<pg_sys::RenameStmt>();
                if rename.renameType == pg_sys::ObjectType::OBJECT_TRIGGER {
                    refuse_trigger_change(rel, &text_of(rename.subname), "rename")?;
                }
            }
            _ => {}
        }
        Ok(Some(KeyMaintenance::Table(rel, kept)))
    }
}

/// After a function has been replaced, REINDEX is how users have an index follow it. `named` is the table or one index.
fn warn_of_computed_keys(rel: Oid, named: Option<Oid>) -> Result<(), Report> {
    let is_named = |index| [Some(rel), Some(index)].contains(&named);
    for key in keys_of(rel)?.iter().filter(|key| key.is_computed && is_named(key.index)) {
        let message =
            format!("REINDEX does not compute the values of unique key \"{}\" again", key.name());
        ErrorReport::new(PgSqlErrorCode::ERRCODE_WARNING, message, pgrx::function_name!())
            .set_detail("Rows of different partitions are compared by the values that were computed when they were written.")
            .set_hint("If a function of the key gives other results now, drop the index and create it again.")
            .report(PgLogLevel::WARNING);
    }
    Ok(())
}

impl KeyMaintenance {
    /// Updates the triggers and tables of keys after the statement has run.
    #[allow(unsafe_code)]
    pub fn run(&self) -> Result<(), Report> {
        transaction::next_command();
        let (rel, kept) = match self {
            // SAFETY: `name` belongs to the statement, which is still running.
            KeyMaintenance::NewTable(name) => (unsafe { relation_of(*name) }, &[][..]),
            KeyMaintenance::Table(rel, kept) => (Some(*rel), &kept[..]),
            KeyMaintenance::DropLost => return drop_orphans(),
        };
        // Another table may have taken its place.
        let Some(rel) = sharded(rel)? else { return Ok(()) };
        // Other transactions may have changed keys while the statement waited for its turn.
        if matches!(self, KeyMaintenance::Table(..)) {
            for now in key_triggers(Some(rel))? {
                let before = kept.iter().find(|it| it.triggers() == now.triggers());
                before.unwrap_or(&now).follow_index()?;
            }
        }
        enforce_new_keys(rel)
    }
}

fn sharded(rel: Option<Oid>) -> Result<Option<Oid>, Report> {
    let Some(rel) = rel else { return Ok(None) };
    Ok(registry()?.table_of(rel).map(|table| table.rel))
}

/// PostgreSQL neither drops nor changes a column that a trigger names. So the triggers and tables of such keys are
/// dropped, and rebuilt if their indexes are. Returns the other keys.
///
/// SAFETY: a valid ALTER TABLE of `rel`.
#[allow(unsafe_code)]
unsafe fn release_columns(
    statement: *mut pg_sys::AlterTableStmt,
    rel: Oid,
    kept: Vec<KeyTrigger>,
) -> Result<Vec<KeyTrigger>, Report> {
    use pg_sys::AlterTableType::{AT_AlterColumnType, AT_DropColumn};
    // SAFETY: `statement` is a valid parse tree; these commands name a column.
    let changed: Vec<_> = unsafe {
        cells::<pg_sys::AlterTableCmd>((*statement).cmds)
            .filter(|command| [AT_DropColumn, AT_AlterColumnType].contains(&(**command).subtype))
            .map(|command| pg_sys::get_attnum(rel, (*command).name))
            .collect()
    };
    // Entries have the distribution columns, also if their trigger names no column.
    let changes_placing = registry()?.table_of(rel).is_some_and(|table| {
        table
            .distribution_columns
            .iter()
            .any(|it| changed.contains(&syscache::column_number(rel, it)))
    });
    let (gone, others): (Vec<_>, _) = kept.into_iter().partition(|it| {
        changes_placing || changed.iter().any(|column| it.watched.contains(column))
    });
    for key_trigger in gone {
        check_owner(rel)?;
        key_trigger.remove()?;
    }
    Ok(others)
}

/// SAFETY: a valid DropStmt.
#[allow(unsafe_code)]
unsafe fn before_drop(statement: *mut pg_sys::DropStmt) -> Result<KeyMaintenance, Report> {
    // SAFETY: `statement` is a valid parse tree; a trigger is named by a list of strings: its table's name, then its
    // own.
    unsafe {
        if (*statement).removeType != pg_sys::ObjectType::OBJECT_TRIGGER {
            return Ok(KeyMaintenance::DropLost);
        }
        for names in cells::<pg_sys::List>((*statement).objects) {
            let mut names: Vec<_> = cells::<pg_sys::String>(names).collect();
            let Some(trigger) = names.pop() else { continue };
            if let Some(rel) = relation_of(pg_sys::makeRangeVarFromNameList(list_of(names))) {
                refuse_trigger_change(rel, &text_of((*trigger).sval), "drop")?;
            }
        }
    }
    Ok(KeyMaintenance::DropLost)
}

/// Refuses to drop, rename or replace a trigger that enforces a key.
fn refuse_trigger_change(rel: Oid, trigger: &String, verb: &str) -> Result<(), Report> {
    let all = key_triggers(Some(rel))?;
    let Some(key_trigger) = all.iter().find(|it| it.triggers().contains(trigger)) else {
        return Ok(());
    };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
        format!("cannot {verb} trigger {trigger} on table {}", printed_name(rel)),
    )
    .detail(format!("It keeps the unique key \"{}\".", key_trigger.name))
    .hint("It follows the key's index or constraint."))
}
