//! `setval` of a managed sequence: every node continues from the new value.

use cluster::metadata::{MetadataCommand, SequenceBlock};
use pg::syscache::relation_name;
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use super::bounds::bounds_of;
use super::draw::{check_local_use, check_privileges, lock, propose, set_as_owner, set_native};
use super::{blocks, forget};
use crate::catalog::{ManagedSequence, registry};

/// `shardman.setval(regclass, bigint)`.
#[pg_extern(sql = false)]
fn setval(rel: pg_sys::Oid, value: i64) -> i64 {
    set(rel, value, true).or_raise()
}

/// `shardman.setval(regclass, bigint, boolean)`.
#[pg_extern(sql = false)]
fn setval_is_called(rel: pg_sys::Oid, value: i64, is_called: bool) -> i64 {
    set(rel, value, is_called).or_raise()
}

fn set(rel: pg_sys::Oid, value: i64, is_called: bool) -> Result<i64, Report> {
    lock(rel)?;
    let known = registry()?;
    match known.sequence(rel) {
        Some(sequence) => set_managed(sequence, value, is_called)?,
        None => {
            check_local_use(rel)?;
            set_native(rel, value, is_called);
        }
    }
    Ok(value)
}

#[allow(unsafe_code)]
fn set_managed(sequence: &ManagedSequence, value: i64, is_called: bool) -> Result<(), Report> {
    let rel = sequence.rel;
    let name = relation_name(rel);
    check_privileges(rel, pg_sys::ACL_UPDATE)?;
    // SAFETY: both take a C string, and raise what PostgreSQL's own setval raises.
    unsafe {
        pg_sys::PreventCommandIfReadOnly(c"setval()".as_ptr());
        pg_sys::PreventCommandIfParallelMode(c"setval()".as_ptr());
    }
    let bounds = bounds_of(sequence)?;
    if !bounds.contains(value) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_NUMERIC_VALUE_OUT_OF_RANGE,
            format!(
                "setval: value {value} is out of bounds for sequence \"{name}\" ({}..{})",
                bounds.min, bounds.max
            ),
        ));
    }
    let next = if is_called { bounds.after(value) } else { Some(value) };
    let command = MetadataCommand::SetSequence {
        sequence: sequence.id,
        bounds,
        next,
        count: sequence.block_size,
    };
    let block = propose(command)?.unwrap_or(SequenceBlock { first: value, count: 0 });
    blocks::install(rel, sequence.id, block.count, || set_as_owner(rel, value, is_called));
    forget::on_other_nodes(sequence.id)
}
