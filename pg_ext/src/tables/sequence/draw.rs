//! `nextval` of a managed sequence.

use std::cell::Cell;

use cluster::metadata::{MetadataCommand, Outcome, Refusal, SequenceBlock, SequenceBounds};
use pg::compat::{self, raw};
use pg::relation::qualified_name;
use pg::session::user_id;
use pg::syscache::relation_name;
use pg::{OrRaise, Report};
use pgrx::prelude::*;
use raft::RaftError;

use super::blocks;
use super::bounds::bounds_of;
use super::identity::is_identity_call;
use crate::catalog::{ActingAs, ManagedSequence, registry};
use crate::node::log_client;
use crate::rpc::first_node;

/// The sub-id of the object lock that serializes refills. Nothing else locks a relation with it.
const REFILL: u16 = 1;
/// The privileges of which one is needed to draw values.
const DRAW: u32 = pg_sys::ACL_USAGE | pg_sys::ACL_UPDATE;

thread_local! {
    /// The sequence that this transaction has locked last.
    static LOCKED: Cell<(pg_sys::Oid, pg_sys::LocalTransactionId)> =
        const { Cell::new((pg_sys::InvalidOid, 0)) };
}

/// `shardman.nextval(regclass)`: what PostgreSQL's own is replaced by.
#[allow(unsafe_code)]
#[pg_extern(sql = false)]
fn nextval(rel: pg_sys::Oid, fcinfo: pg_sys::FunctionCallInfo) -> i64 {
    // SAFETY: the function manager keeps the call's data valid until it returns.
    let checks_permissions = unsafe { !is_identity_call(fcinfo) };
    next_value(rel, checks_permissions).or_raise()
}

fn next_value(rel: pg_sys::Oid, checks_permissions: bool) -> Result<i64, Report> {
    lock(rel)?;
    let known = registry()?;
    let Some(sequence) = known.sequence(rel) else {
        check_local_use(rel)?;
        return Ok(native(rel, checks_permissions));
    };
    let next = || native(rel, checks_permissions);
    loop {
        if let Some(value) = blocks::draw(rel, sequence.id, next) {
            return Ok(value);
        }
        if checks_permissions {
            check_privileges(rel, DRAW)?;
        }
        refill(sequence)?;
    }
}

/// `shardman.unused_value(regclass)`: for dumps. Returns the last value if the sequence is exhausted.
#[pg_extern(sql = false)]
fn unused_value(rel: pg_sys::Oid) -> i64 {
    let taken = || {
        check_privileges(rel, DRAW)?;
        let known = registry()?;
        match known.sequence(rel) {
            Some(sequence) => {
                let bounds = bounds_of(sequence)?;
                Ok(take_block(sequence, &bounds, 1)?.map_or(bounds.end(), |block| block.first))
            }
            None => Ok(native(rel, true)),
        }
    };
    taken().or_raise()
}

/// `shardman.given_values()`: for pg_dump, which is to work without a majority of the voters, too.
/// So this node's copy of the log answers.
#[pg_extern(sql = false)]
fn given_values() -> TableIterator<'static, (name!(rel, pg_sys::Oid), name!(last_given, i64))> {
    TableIterator::new(read_given_values().or_raise())
}

#[allow(unsafe_code)]
fn read_given_values() -> Result<Vec<(pg_sys::Oid, i64)>, Report> {
    let known = registry()?;
    if known.has_no_sequences() {
        return Ok(Vec::new());
    }
    let metadata = match log_client::local_metadata() {
        Ok(metadata) => metadata,
        // The rows of a server that has no log to ask are still worth a dump.
        Err(report) => {
            warning!(
                "could not read how far sequences have got on other nodes: {}",
                report.message
            );
            return Ok(Vec::new());
        }
    };
    let mut given = Vec::new();
    for sequence in known.sequences() {
        let (privileges, mut is_missing) = (pg_sys::ACL_SELECT as pg_sys::AclMode, false);
        // SAFETY: a syscache lookup, which sets `is_missing` for a relation that is gone.
        let result = unsafe {
            pg_sys::pg_class_aclcheck_ext(sequence.rel, user_id(), privileges, &mut is_missing)
        };
        if result == pg_sys::AclResult::ACLCHECK_OK {
            let last = metadata.last_given(sequence.id, &bounds_of(sequence)?);
            given.extend(last.map(|last| (sequence.rel, last)));
        }
    }
    Ok(given)
}

/// The value after all that a sequence has given under `bounds`, which are being changed. It may lie beyond them.
pub fn take_value(sequence: &ManagedSequence, bounds: &SequenceBounds) -> Result<i64, Report> {
    let unbounded = SequenceBounds { min: i64::MIN, max: i64::MAX, cycle: false, ..*bounds };
    let next = take_block(sequence, &unbounded, 1)?.map(|block| block.first);
    next.or_else(|| bounds.first_beyond()).ok_or_else(|| exhausted(sequence.rel, bounds))
}

/// Keeps the clients of a gateway from counting with the sequences of several nodes, if this one is not managed.
pub fn check_local_use(rel: pg_sys::Oid) -> Result<(), Report> {
    match first_node::is_to_be_checked() {
        true => {
            first_node::require_first_node(&format!("the ordinary sequence {}", relation_name(rel)))
        }
        false => Ok(()),
    }
}

/// Calls PostgreSQL's own `nextval`.
#[allow(unsafe_code)]
fn native(rel: pg_sys::Oid, checks_permissions: bool) -> i64 {
    // SAFETY: a guarded call of a function that takes any OID.
    unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| raw::nextval_internal(rel, checks_permissions)) }
}

/// Takes the lock that PostgreSQL's nextval takes itself, once a transaction: it must not be awaited under a
/// lightweight lock. It conflicts with ALTER and DROP.
#[allow(unsafe_code)]
pub fn lock(rel: pg_sys::Oid) -> Result<(), Report> {
    let mine = (rel, compat::local_transaction_id());
    if LOCKED.get() == mine {
        return Ok(());
    }
    let name = relation_name(rel);
    // SAFETY: any OID can be locked. The transaction keeps the lock, as `LOCKED` has it, when a savepoint is rolled
    // back; an abort brings the owner back.
    unsafe {
        let owner = pg_sys::CurrentResourceOwner;
        pg_sys::CurrentResourceOwner = pg_sys::TopTransactionResourceOwner;
        pg_sys::LockRelationOid(rel, pg_sys::RowExclusiveLock as i32);
        pg_sys::CurrentResourceOwner = owner;
    }
    if !name.is_empty() && pg::syscache::relation_kind(rel) == 0 {
        let code = PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE;
        return Err(Report::new(
            code,
            format!("sequence {name} was dropped or replaced meanwhile"),
        )
        .hint("Retry the transaction."));
    }
    LOCKED.set(mine);
    Ok(())
}

/// Fails like PostgreSQL's own functions unless the user has one of `privileges` on a sequence.
pub fn check_privileges(rel: pg_sys::Oid, privileges: u32) -> Result<(), Report> {
    if pg::privileges::has_any(rel, privileges) {
        return Ok(());
    }
    let name = relation_name(rel);
    let denied = format!("permission denied for sequence {name}");
    Err(Report::new(PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE, denied))
}

/// Takes a new block, unless another backend on this node just has.
#[allow(unsafe_code)]
fn refill(sequence: &ManagedSequence) -> Result<(), Report> {
    let rel = sequence.rel;
    let mode = pg_sys::ExclusiveLock as i32;
    // SAFETY: an error on the way releases the lock with the (sub)transaction.
    unsafe { pg_sys::LockDatabaseObject(pg_sys::RelationRelationId, rel, REFILL, mode) };
    let is_there = blocks::has_values(rel, sequence.id);
    if !is_there {
        let bounds = bounds_of(sequence)?;
        let Some(block) = take_block(sequence, &bounds, sequence.block_size)? else {
            return Err(exhausted(rel, &bounds));
        };
        blocks::install(rel, sequence.id, block.count, || set_as_owner(rel, block.first, false));
    }
    // SAFETY: this transaction has taken the lock at the start of the function.
    unsafe { pg_sys::UnlockDatabaseObject(pg_sys::RelationRelationId, rel, REFILL, mode) };
    Ok(())
}

/// Calls PostgreSQL's own `setval` as the extension's owner: a user who may draw values may lack the privilege.
pub fn set_as_owner(rel: pg_sys::Oid, value: i64, is_called: bool) {
    let _acting = ActingAs::owner_of_the_catalogs();
    set_native(rel, value, is_called);
}

/// Calls PostgreSQL's own `setval`.
#[allow(unsafe_code)]
pub fn set_native(rel: pg_sys::Oid, value: i64, is_called: bool) {
    // SAFETY: a guarded call of a function of (oid, bigint, boolean).
    unsafe {
        pgrx::direct_function_call_as_datum(
            pg_sys::setval3_oid,
            &[rel.into_datum(), value.into_datum(), is_called.into_datum()],
        );
    }
}

/// Takes a block from the metadata log; `None` if the sequence is exhausted.
fn take_block(
    sequence: &ManagedSequence,
    bounds: &SequenceBounds,
    count: u32,
) -> Result<Option<SequenceBlock>, Report> {
    let command =
        MetadataCommand::TakeSequenceBlock { sequence: sequence.id, bounds: *bounds, count };
    propose(command).map_err(|report| match report.code {
        // Whether a block was lost is of no concern to the client, whose statement is rolled back.
        PgSqlErrorCode::ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN => {
            log_client::log_error(RaftError::NoLeader)
        }
        _ => report,
    })
}

/// Has the log hand out a block.
pub fn propose(command: MetadataCommand) -> Result<Option<SequenceBlock>, Report> {
    match log_client::propose_any(command)? {
        Outcome::SequenceBlock(block) => Ok(Some(block)),
        Outcome::Refused(Refusal::SequenceExhausted) => Ok(None),
        _ => Err(log_client::unexpected_answer()),
    }
}

fn exhausted(rel: pg_sys::Oid, bounds: &SequenceBounds) -> Report {
    let name = qualified_name(rel);
    let (what, end) = match bounds.increment > 0 {
        true => ("maximum", bounds.max),
        false => ("minimum", bounds.min),
    };
    Report::new(
        PgSqlErrorCode::ERRCODE_SEQUENCE_GENERATOR_LIMIT_EXCEEDED,
        format!("nextval: reached {what} value of sequence {name} ({end})"),
    )
    .detail("All of its values have been handed out to the nodes of the cluster.")
}
