//! Whether a transaction may have done something that its rollback does not undo, such as sending mail or taking a
//! session's lock. Its statement must not run again then.
//!
//! The hooks note every function that is prepared for a call, at any depth. So functions and triggers in SQL and PL/pgSQL
//! are judged by what they have called. A trigger fires on another node only if it does no more than change its row.

use std::cell::RefCell;

use pg::syscache;
use pg::txn_local::{InTransaction, TxnLocal};
use pgrx::pg_catalog::pg_proc::{PgProc, ProVolatile};
use pgrx::pg_sys::{NodeTag, Oid};
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::catalog::own_work::OwnWork;

/// PostgreSQL's volatile functions that may be called again.
const REPEATABLE_FUNCTIONS: [&str; 16] = [
    "clock_timestamp",
    "gen_random_uuid",
    "nextval",
    "pg_advisory_xact_lock",
    "pg_advisory_xact_lock_shared",
    "pg_notify",
    "pg_sleep",
    "pg_try_advisory_xact_lock",
    "pg_try_advisory_xact_lock_shared",
    "plpgsql_inline_handler",
    "random",
    "random_normal",
    "set_config",
    "timeofday",
    "uuidv4",
    "uuidv7",
];

/// The extension's volatile functions that users' statements call, and whose work ends with the transaction.
const OWN_REPEATABLE_FUNCTIONS: [&str; 18] = [
    "arbitrate",
    "before_update",
    "begin_exchange",
    "current_command",
    "end_exchange",
    "exchanged",
    "is_first_change",
    "kept_rows",
    "look_for_keys",
    "nextval",
    "note_conflict",
    "partial_state",
    "proposed_row",
    "row_is_allowed",
    "scatter_row",
    "scattered",
    "take_advisory_lock",
    "take_conflict",
];

/// The result types of functions that only PostgreSQL calls, and that are volatile because nobody declares otherwise.
const HANDLER_TYPES: [Oid; 5] = [
    pg_sys::FDW_HANDLEROID,
    pg_sys::INDEX_AM_HANDLEROID,
    pg_sys::INTERNALOID,
    pg_sys::TABLE_AM_HANDLEROID,
    pg_sys::TSM_HANDLEROID,
];

#[derive(Default)]
struct Noted {
    /// The functions, in ascending order.
    functions: Vec<Oid>,
    /// Whether a utility statement has run that may outlast a rollback, as PREPARE and COPY to a file do.
    has_utility: bool,
    /// Whether another node has got a delegated call, and has not declined it.
    has_delegated: bool,
}

thread_local! {
    static CURRENT: TxnLocal<Noted> = const { TxnLocal::unset() };
    /// What was noted in the transaction that has been rolled back.
    static ROLLED_BACK: RefCell<Noted> = RefCell::default();
}

/// Notes a function that may be called. Raises nothing.
pub fn note_function(function: Oid) {
    if is_for_extension() {
        return;
    }
    CURRENT.with_current(|noted| {
        if let Err(at) = noted.functions.binary_search_by_key(&function.to_u32(), |it| it.to_u32())
        {
            noted.functions.insert(at, function);
        }
    });
}

/// Notes a utility statement that runs within another statement. Raises nothing.
pub fn note_utility(kind: NodeTag) {
    let is_undone = matches!(
        kind,
        NodeTag::T_CallStmt
            | NodeTag::T_ConstraintsSetStmt
            | NodeTag::T_DoStmt
            | NodeTag::T_ExecuteStmt
            | NodeTag::T_ExplainStmt
            | NodeTag::T_LockStmt
            | NodeTag::T_NotifyStmt
            | NodeTag::T_VariableSetStmt
            | NodeTag::T_VariableShowStmt
    );
    if !is_undone && !is_for_extension() {
        CURRENT.with_current(|noted| noted.has_utility = true);
    }
}

/// Notes whether the transaction's call may run on another node, where it is not watched. Raises nothing.
pub fn note_delegation(has_delegated: bool) {
    CURRENT.with_current(|noted| noted.has_delegated = has_delegated);
}

fn is_for_extension() -> bool {
    ActingAs::has_rights_of_extension() || OwnWork::is_going_on()
}

/// Keeps the notes of a failed transaction for [`possible_cause`], which needs the catalogues. Raises nothing.
pub fn before_rollback() {
    ROLLED_BACK.set(CURRENT.with_current(std::mem::take));
}

/// What may have left effects in the transaction that was rolled back; `None` if nothing has.
pub fn possible_cause() -> Option<String> {
    let Noted { functions, has_utility, has_delegated } = ROLLED_BACK.take();
    if has_utility || has_delegated {
        return Some(if has_utility { "a utility statement" } else { "a delegated call" }.into());
    }
    let function = functions.into_iter().find(|it| has_effects(*it))?;
    Some(format!("the function {}", syscache::function_name(function)))
}

fn has_effects(oid: Oid) -> bool {
    let Some(function) = PgProc::new(oid) else { return true };
    let (name, schema) = (syscache::function_name(oid), syscache::function_schema(oid));
    // A redistribution has a trigger function of this library in its own schema.
    let is_ours = schema == syscache::find_schema(c"shardman")
        || function.probin().is_some_and(|library| library == "$libdir/shardman");
    let is_postgresqls = schema == pg_sys::PG_CATALOG_NAMESPACE.into();
    let is_harmless = !matches!(function.provolatile(), ProVolatile::Volatile)
        || ["sql", "plpgsql"].contains(&&*syscache::language_name(function.prolang()))
        || HANDLER_TYPES.contains(&function.prorettype())
        || is_ours && function.prorettype() == pg_sys::TRIGGEROID
        || is_ours && OWN_REPEATABLE_FUNCTIONS.contains(&&*name)
        || is_postgresqls && REPEATABLE_FUNCTIONS.contains(&&*name);
    !is_harmless
}
