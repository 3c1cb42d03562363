//! ENABLE and DISABLE TRIGGER ALL, which also apply to the triggers of foreign keys.

use pg::lists::cells;
use pg::relation::printed_name;
use pg::{Report, session};
use pgrx::pg_sys::AlterTableType::{AT_DisableTrigAll, AT_EnableTrigAll};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::node::serving::{has_catalog_0_3, needs_catalog_0_3};
use crate::tables::references;
use crate::tables::replicated::registration::keep_triggers_firing;

/// Whether an ALTER TABLE leaves the foreign keys of a managed table enabled; `None` if it does not concern them.
///
/// # Safety
/// `statement` is a valid AlterTableStmt about `rel`.
#[allow(unsafe_code)]
pub unsafe fn enables_keys(
    statement: *mut pg_sys::AlterTableStmt,
    rel: pg_sys::Oid,
) -> Result<Option<bool>, Report> {
    // SAFETY: the statement's list holds commands.
    let kinds =
        unsafe { cells::<pg_sys::AlterTableCmd>((*statement).cmds).map(|it| (*it).subtype) };
    let Some(last) = kinds.filter(|it| [AT_EnableTrigAll, AT_DisableTrigAll].contains(it)).last()
    else {
        return Ok(None);
    };
    let (registry, enables) = (registry()?, last == AT_EnableTrigAll);
    if registry.logged_of(rel).is_some() {
        return Err(Report::not_supported(
            "cannot enable or disable all triggers of a table with a log",
        )
        .detail("Its keys are checked when a change enters the log.")
        .hint("Name the triggers, or use DISABLE TRIGGER USER."));
    }
    if session::is_superuser() && has_catalog_0_3() {
        return Ok(Some(enables));
    }
    // Earlier releases let any owner run the statement where leaving the keys as they are does no harm.
    let is_harmless = registry.replicated_of(rel).is_none()
        && match enables {
            true => !references::has_disabled_keys(rel)?,
            false => {
                !references::has_cross_node_key(rel)?
                    && references::key_with_action_on(rel)?.is_none()
            }
        };
    if is_harmless {
        return Ok(None);
    }
    needs_catalog_0_3("disabling the triggers of foreign keys")?;
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
        format!("permission denied: table {} has system triggers", printed_name(rel)),
    )
    .detail("Only a superuser can enable or disable them.")
    .hint("Name the triggers, or use DISABLE TRIGGER USER."))
}

/// Completes such a statement on this node.
pub fn finish(rel: pg_sys::Oid, enables_keys: Option<bool>) -> Result<(), Report> {
    let Some(is_enabled) = enables_keys else { return Ok(()) };
    keep_triggers_firing(rel)?;
    references::set_keys_enabled(rel, is_enabled)
}
