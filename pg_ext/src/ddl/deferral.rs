//! `SET CONSTRAINTS`: the constraints that can be deferred are those of leaves and of
//! replicated tables, on all nodes.

use cluster::ddl::NodeCommand;
use pg::lists::cells;
use pg::rows::Required;
use pg::transaction::set_all_constraints;
use pg::{Report, strings};
use pgrx::prelude::*;

use super::common::step::{Finish, Step};
use crate::catalog::own_work::OwnWork;
use crate::catalog::{is_installed, queries};
use crate::node::identity;
use crate::schema_change::send;
use crate::tables::unique;

/// Decides how to run a SET CONSTRAINTS.
///
/// # Safety
/// `pstmt` is a valid ConstraintsSetStmt.
#[allow(unsafe_code)]
pub unsafe fn before(pstmt: *mut pg_sys::PlannedStmt) -> Result<Step, Report> {
    if !is_installed() || identity::my_identity_if_any()?.is_none() {
        return Ok(Step::Pass);
    }
    // SAFETY: `pstmt` holds the statement that is about to run, with a list of RangeVar.
    let (names, is_deferred): (Option<Vec<_>>, _) = unsafe {
        let statement: *mut pg_sys::ConstraintsSetStmt = (*pstmt).utilityStmt.cast();
        let names = cells::<pg_sys::RangeVar>((*statement).constraints)
            .map(|range| strings::text_of((*range).relname));
        ((!(*statement).constraints.is_null()).then(|| names.collect()), (*statement).deferred)
    };
    Ok(Step::run_then(Finish::everywhere(move || set_on_leaves(names.clone(), is_deferred))))
}

/// Sets the constraints of the leaves on all nodes, after PostgreSQL has set those of the parents. `None` means ALL.
fn set_on_leaves(names: Option<Vec<String>>, is_deferred: bool) -> Result<(), Report> {
    unique::set_constraints(names.clone(), is_deferred)?;
    if !has_deferrable()? {
        return Ok(());
    }
    let _own_work = OwnWork::begin();
    names.as_ref().map_or(Ok(()), |names| set_named(names, is_deferred))?;
    send::send_to_all(&NodeCommand::SetConstraints { names, is_deferred })
}

/// Applies a SET CONSTRAINTS that another node has forwarded.
pub fn apply(names: Option<&[String]>, is_deferred: bool) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    if let Some(names) = names {
        return set_named(names, is_deferred);
    }
    set_all_constraints(is_deferred);
    Ok(())
}

/// Sets those constraints that have the names: of sharded tables, of which the keys of local partitions are parts; of
/// local partitions, whose foreign keys stand alone; and of replicated tables.
fn set_named(names: &[String], is_deferred: bool) -> Result<(), Report> {
    let present = queries::look_up_pinned::<Vec<String>>(
        "SELECT array_agg(DISTINCT format('%I.%I', n.nspname, k.conname))
         FROM pg_constraint AS k
              JOIN pg_namespace AS n ON n.oid = k.connamespace
         WHERE k.condeferrable AND k.conname::text = ANY ($1)
           AND (n.nspname = 'shardman_data'
                OR k.conrelid = ANY (
                    SELECT rel FROM shardman.sharded_table
                    UNION ALL SELECT rel FROM shardman.replicated_table))",
        &[names.to_vec().into()],
    )?;
    let Some(present) = present else { return Ok(()) };
    let mode = if is_deferred { "DEFERRED" } else { "IMMEDIATE" };
    Ok(Spi::run(&format!("SET CONSTRAINTS {} {mode}", present.join(", ")))?)
}

/// Whether there is a constraint that can be deferred and that other nodes check, too.
fn has_deferrable() -> Result<bool, Report> {
    let found = queries::look_up_pinned::<bool>(
        "SELECT EXISTS (
             SELECT FROM pg_constraint
             WHERE condeferrable AND conrelid = ANY (
                 SELECT rel FROM shardman.sharded_table
                 UNION ALL SELECT rel FROM shardman.replicated_table WHERE log_id IS NULL))",
        &[],
    )?;
    found.required("the result of EXISTS")
}
