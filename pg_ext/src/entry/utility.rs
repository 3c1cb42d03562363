//! Dispatches utility statements to the modules that handle them.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString};

use cluster::ddl::NodeCommand;
use cluster::sharding::LEAF_SCHEMA;
use cluster::txn::GateRequest;
use fdw::session::FOR_CALLS;
use pg::guc::with_settings;
use pg::lists::cells;
use pg::strings::text_of;
use pg::{Report, session, transaction};
use pgrx::prelude::*;

use super::coming_from::polarx_server;
use crate::catalog::database;
use crate::catalog::own_work::{OwnWork, is_own_work};
use crate::ddl::alter_table::{self, key_type, storage};
use crate::ddl::common::only::WholeTable;
use crate::ddl::common::recheck::Recheck;
use crate::ddl::common::step::{Finish, Received, Step};
use crate::ddl::common::{keyless, partition_guard, typed_tables};
use crate::ddl::drop::{self, cascade};
use crate::ddl::index::{concurrently, create, jobs};
use crate::ddl::lock::views;
use crate::ddl::logical_replication::{publications, subscriptions};
use crate::ddl::propagation::{carry, extension_settings, relation_lists};
use crate::ddl::restore::{pg_dump, pg_upgrade};
use crate::ddl::roles::node_role;
use crate::ddl::sequences::{self, options};
use crate::ddl::{
    copy_freeze, copy_out, create_table, deferral, distribute, guards, maintenance, own_extension,
    ranges, schemas, tablespace, truncate,
};
use crate::node::serving;
use crate::node::session_kind::{is_call_session, is_node_session};
use crate::operations::receive;
use crate::partitions::created_leaf::CreatedLeaf;
use crate::rpc::{call_session, effective_user, forwarded_time, node_session};
use crate::tables::replicated::{self, late_actions};
use crate::tables::{row_log, sequence};
use crate::txn::sync_commit::wait;
use crate::txn::{deadlock, gate, in_doubt, old_snapshots, recovery, snapshot};
use crate::{schema_change, settings};

/// Decides how a utility statement runs.
///
/// # Safety
/// `pstmt` is a valid utility statement of `query`, NUL-terminated.
pub unsafe fn before_utility(
    pstmt: *mut pg_sys::PlannedStmt,
    query: *const std::ffi::c_char,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Result<Step, Report> {
    // SAFETY: `pstmt` is a valid utility statement, and `query` is its NUL-terminated text.
    unsafe {
        let step = decide(pstmt, query, context)?;
        let needs_no_catalogue = pg_sys::IsAbortedTransactionBlockState()
            || session::is_major_upgrade()
            || !database::in_cluster_database();
        if needs_no_catalogue {
            return Ok(step);
        }
        key_type::around((*pstmt).utilityStmt, keyless::around(pstmt, context, step)?)
    }
}

/// SAFETY: `pstmt` is a valid utility statement of the NUL-terminated `query`.
unsafe fn decide(
    pstmt: *mut pg_sys::PlannedStmt,
    query: *const std::ffi::c_char,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Result<Step, Report> {
    if session::is_major_upgrade() {
        if OwnWork::is_going_on() {
            return Ok(Step::Pass);
        }
        // SAFETY: `pstmt` holds a valid utility statement.
        return unsafe { keyless::around_restored(pstmt, || pg_upgrade::before(pstmt)) };
    }
    let aborted = transaction::has_failed();
    if !aborted && (is_own_work() || is_node_session()) {
        // SAFETY: `pstmt` holds a valid utility statement.
        unsafe { extension_settings::define((*pstmt).utilityStmt) }?;
    }
    // In an aborted block only ROLLBACK and the like get here, and catalogues
    // cannot be read.
    if aborted || OwnWork::is_going_on() {
        // SAFETY: `pstmt` holds a valid utility statement.
        unsafe {
            if !aborted && let Some(step) = carry::as_on_coordinator(pstmt)? {
                return Ok(step);
            }
            if !aborted && let Some(step) = relation_lists::shorten(pstmt)? {
                return Ok(step);
            }
            let ordinary = if aborted { None } else { create_table::without_options(pstmt) };
            let leaf = CreatedLeaf::of((*pstmt).utilityStmt);
            return Ok(match (ordinary, leaf.map(|leaf| Finish::local(move || leaf.finish()))) {
                (None, None) => Step::Pass,
                (Some(statement), finish) => Step::Run { statement, finish },
                (None, finish) => Step::Run { statement: std::ptr::null_mut(), finish },
            });
        }
    }
    // Checked in every database, because roles belong to the whole server.
    // SAFETY: `pstmt` holds a valid utility statement.
    if unsafe { node_role::is_left_alone((*pstmt).utilityStmt) }? {
        return Ok(Step::DoneAs(pg_sys::CommandTag::CMDTAG_ALTER_ROLE));
    }
    if !database::in_cluster_database() {
        return Ok(Step::Pass);
    }
    cascade::forget_reached();
    // SAFETY: `pstmt` holds a valid utility statement.
    unsafe { guards::check((*pstmt).utilityStmt) }?;
    let was_serving = serving::is_serving();
    // SAFETY: `pstmt` holds a valid utility statement.
    unsafe {
        serving::check_utility((*pstmt).utilityStmt)?;
        if !was_serving {
            replicated::check_copy((*pstmt).utilityStmt)?;
        }
    }
    // SAFETY: `pstmt` holds a valid utility statement.
    unsafe { resume_effective_user((*pstmt).utilityStmt) }?;
    // SAFETY: `pstmt` holds a valid utility statement.
    let recheck = unsafe { Recheck::begin((*pstmt).utilityStmt) }?;
    // SAFETY: `pstmt` holds a valid utility statement.
    let restored = if settings::restoring() { unsafe { pg_dump::before(pstmt) }? } else { None };
    let step = match restored {
        Some(step) => {
            schema_change::note_other_work();
            step
        }
        // SAFETY: `pstmt` is a valid utility statement, and `query` is its NUL-terminated text.
        None => unsafe {
            let statement = (*pstmt).utilityStmt;
            let reaches_all = schemas::reaches_every_node(statement, context)?;
            let step = broadcasting(reaches_all, || step_for(pstmt, query, context))?;
            schemas::after(statement, step)?
        },
    };
    // SAFETY: `pstmt` holds a valid utility statement.
    let kind = unsafe { (*(*pstmt).utilityStmt).type_ };
    // The metadata log cannot repeat a change of rows, whatever else the extension does for it.
    let changes_rows =
        matches!(kind, pg_sys::NodeTag::T_TruncateStmt | pg_sys::NodeTag::T_CopyStmt);
    if changes_rows || matches!(step, Step::Pass | Step::Receive(_)) {
        // SAFETY: `pstmt` holds a valid utility statement.
        unsafe { schema_change::note_utility((*pstmt).utilityStmt, context) };
    }
    match recheck {
        Some(recheck) => recheck.guard(step),
        None => Ok(step),
    }
}

/// Decides as if `shardman.broadcast_ddl` were on, if `is_on`.
fn broadcasting<R>(is_on: bool, decide: impl FnOnce() -> Result<R, Report>) -> Result<R, Report> {
    match is_on {
        true => with_settings(&[("shardman.broadcast_ddl", "on")], decide),
        false => decide(),
    }
}

/// SAFETY: `pstmt` is a valid utility statement of the NUL-terminated `query`.
unsafe fn step_for(
    pstmt: *mut pg_sys::PlannedStmt,
    query: *const std::ffi::c_char,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Result<Step, Report> {
    use pg_sys::NodeTag;
    // SAFETY: each arm casts to the struct that the tag names.
    unsafe {
        if let Some(whole) = WholeTable::of(pstmt, query)? {
            return Ok(whole.run_in(step_for(whole.statement, whole.query, context)?));
        }
        let statement = (*pstmt).utilityStmt;
        let at_top = context == pg_sys::ProcessUtilityContext::PROCESS_UTILITY_TOPLEVEL;
        // Propagates the statement unchanged, if it has to reach every node and `step` has not handled it.
        let or_carry = |step| match step {
            Step::Pass => carry::before(pstmt, query, context),
            taken => Ok(taken),
        };
        ranges::refuse_range_as_table(statement)?;
        typed_tables::refuse_cascade(statement)?;
        jobs::check(statement)?;
        publications::warn_of_sharded_table(statement)?;
        match (*statement).type_ {
            NodeTag::T_VariableSetStmt => set(statement.cast(), at_top),
            NodeTag::T_PrepareStmt => prepare(statement.cast()).map(|()| Step::Pass),
            NodeTag::T_TransactionStmt => {
                let pg_sys::TransactionStmt { kind, gid, .. } = *statement.cast();
                if kind == pg_sys::TransactionStmtKind::TRANS_STMT_COMMIT_PREPARED {
                    in_doubt::before_commit_prepared(&text_of(gid))?;
                }
                if at_top && is_node_session() {
                    forwarded_time::use_forwarded_start();
                    end_of_transaction(statement.cast())?;
                }
                Ok(begin_of_transaction(statement.cast(), at_top))
            }
            NodeTag::T_CreateStmt => {
                let step = create_table::before(pstmt, statement.cast())?;
                let step = or_carry(step)?;
                Ok(create_table::leave_out_options(pstmt, step))
            }
            NodeTag::T_AlterTableStmt if ranges::alter_partition(statement.cast())? => {
                Ok(Step::DoneAs(pg_sys::CommandTag::CMDTAG_ALTER_TABLE))
            }
            NodeTag::T_DropStmt if ranges::drop_partitions(statement.cast())? => {
                Ok(Step::DoneAs(pg_sys::CommandTag::CMDTAG_DROP_TABLE))
            }
            NodeTag::T_AlterTableStmt => {
                alter_table::refuse_managed_partition(statement.cast())?;
                match options::before(statement.cast())? {
                    Step::Pass => or_carry(storage::before(statement.cast())?),
                    taken => Ok(taken),
                }
            }
            NodeTag::T_DropOwnedStmt => or_carry(drop::before_owned(statement.cast())?),
            NodeTag::T_IndexStmt => or_carry(create::before(statement.cast(), context)?),
            NodeTag::T_DropStmt if own_extension::is_dropped(statement.cast()) => {
                own_extension::before_drop()
            }
            NodeTag::T_DropStmt => match concurrently::before_drop(statement.cast(), context)? {
                Step::Pass => or_carry(drop::before(statement.cast())?),
                taken => Ok(taken),
            },
            NodeTag::T_ReindexStmt => {
                match concurrently::before_reindex(statement.cast(), context)? {
                    Step::Pass => maintenance::before(pstmt, at_top),
                    taken => Ok(taken),
                }
            }
            NodeTag::T_CreateForeignTableStmt => {
                partition_guard::check(statement)?;
                let create = statement.cast::<pg_sys::CreateForeignTableStmt>();
                create_table::refuse_managed_parent(&raw mut (*create).base)?;
                carry::before(pstmt, query, context)
            }
            NodeTag::T_CreateForeignServerStmt => match polarx_server::before(statement.cast())? {
                Step::Pass => {
                    partition_guard::check(statement)?;
                    carry::before(pstmt, query, context)
                }
                taken => Ok(taken),
            },
            NodeTag::T_CreateTableSpaceStmt => {
                or_carry(tablespace::before_create(statement.cast(), context)?)
            }
            NodeTag::T_DropTableSpaceStmt => {
                or_carry(tablespace::before_drop(statement.cast(), context)?)
            }
            // Each node has its own catalogue of the extension, and gets a new one by itself.
            NodeTag::T_AlterExtensionStmt
                if text_of((*statement.cast::<pg_sys::AlterExtensionStmt>()).extname)
                    == "shardman" =>
            {
                own_extension::before_alter()
            }
            NodeTag::T_CopyStmt if at_top && is_rows_for_leaf(statement.cast()) => {
                Ok(Step::Receive(Received::Copy))
            }
            NodeTag::T_TruncateStmt if at_top && is_for_leaves(statement.cast()) => {
                Ok(Step::Receive(Received::Truncate))
            }
            NodeTag::T_CopyStmt => {
                partition_guard::check(statement)?;
                row_log::before_copy(statement.cast())?;
                late_actions::before_copy(statement.cast())?;
                old_snapshots::check_snapshot_of_copy(statement.cast())?;
                fdw::note_readers_of_copy(statement.cast());
                let finish = sequence::before_copy(statement.cast())?.map(|defaults| {
                    Finish::local(move || {
                        defaults.take_back();
                        Ok(())
                    })
                });
                match (copy_freeze::without_option(pstmt)?, finish) {
                    (Some(statement), finish) => Ok(Step::Run { statement, finish }),
                    (None, Some(finish)) => Ok(Step::run_then(finish)),
                    (None, None) => copy_out::before(pstmt),
                }
            }
            NodeTag::T_CreateTableAsStmt => {
                partition_guard::check(statement)?;
                or_carry(distribute::before_table_as(pstmt)?)
            }
            NodeTag::T_CreateSeqStmt => {
                sequences::before_create(statement.cast(), is_subcommand(context))
            }
            // A part of ALTER TABLE, which has the lock and propagates the whole statement.
            NodeTag::T_AlterSeqStmt if is_subcommand(context) => {
                let change = sequences::before_alter(statement.cast(), true)?;
                Ok(change.map_or(Step::Pass, |change| {
                    Step::run_then(Finish::everywhere(move || change.finish()))
                }))
            }
            NodeTag::T_TruncateStmt => {
                partition_guard::check(statement)?;
                replicated::before_truncate(statement.cast())?;
                truncate::before(pstmt)
            }
            NodeTag::T_CreateSubscriptionStmt | NodeTag::T_AlterSubscriptionStmt => {
                subscriptions::before(statement)
            }
            NodeTag::T_LockStmt => {
                partition_guard::check(statement)?;
                views::before(statement.cast())?;
                carry::before(pstmt, query, context)
            }
            NodeTag::T_VacuumStmt | NodeTag::T_ClusterStmt => maintenance::before(pstmt, at_top),
            NodeTag::T_ConstraintsSetStmt if !is_node_session() => deferral::before(pstmt),
            _ => {
                partition_guard::check(statement)?;
                carry::before(pstmt, query, context)
            }
        }
    }
}

/// Resumes the session-level effective user, unless the statement has to run as the node role.
///
/// SAFETY: `statement` is a valid utility statement.
unsafe fn resume_effective_user(statement: *mut pg_sys::Node) -> Result<(), Report> {
    use pg_sys::TransactionStmtKind::{
        TRANS_STMT_BEGIN, TRANS_STMT_COMMIT_PREPARED, TRANS_STMT_ROLLBACK_PREPARED,
    };
    if !effective_user::is_to_be_resumed() {
        return Ok(());
    }
    // SAFETY: `statement` is valid, and the casts follow its tag.
    unsafe {
        match (*statement).type_ {
            pg_sys::NodeTag::T_TransactionStmt => {
                let kind = (*statement.cast::<pg_sys::TransactionStmt>()).kind;
                if matches!(kind, TRANS_STMT_COMMIT_PREPARED | TRANS_STMT_ROLLBACK_PREPARED) {
                    // The prepared transaction is the node role's.
                    node_session::leave_user();
                    return Ok(());
                }
                // Another user may be named next, and this one may have been dropped.
                let needs_none = kind == TRANS_STMT_BEGIN || effective_user::is_lost();
                if needs_none { Ok(()) } else { effective_user::resume() }
            }
            // Another user is being named, or will be.
            pg_sys::NodeTag::T_VariableSetStmt
                if [node_session::EFFECTIVE_USER, node_session::SERVE].contains(
                    &text_of((*statement.cast::<pg_sys::VariableSetStmt>()).name).as_str(),
                ) =>
            {
                Ok(())
            }
            _ => effective_user::resume(),
        }
    }
}

fn is_subcommand(context: pg_sys::ProcessUtilityContext::Type) -> bool {
    context == pg_sys::ProcessUtilityContext::PROCESS_UTILITY_SUBCOMMAND
}

/// `SET shardman.effective_user` and `SET shardman.apply` from another node.
/// Anyone else gets PostgreSQL's own answer: there are no such settings.
unsafe fn set(statement: *mut pg_sys::VariableSetStmt, at_top: bool) -> Result<Step, Report> {
    // SAFETY: the grammar makes a VariableSetStmt with a name for SET, and a
    // list of nodes for its values; the tags name the structs.
    unsafe {
        let name = text_of((*statement).name);
        let is_import = name == "TRANSACTION SNAPSHOT";
        if is_import || name == "TRANSACTION" || name.eq_ignore_ascii_case("transaction_isolation")
        {
            if is_import {
                snapshot::check_import()?;
            }
            return Ok(after_isolation(is_import, at_top));
        }
        if !at_top || (*statement).kind != pg_sys::VariableSetKind::VAR_SET_VALUE {
            return Ok(Step::Pass);
        }
        let names_user_of_calls = is_call_session() && name == node_session::EFFECTIVE_USER;
        if !name.starts_with("shardman.") || !(is_node_session() || names_user_of_calls) {
            return Ok(Step::Pass);
        }
        let mut strings = cells::<pg_sys::A_Const>((*statement).args)
            .filter(|value| {
                (**value).type_ == pg_sys::NodeTag::T_A_Const
                    && (**value).val.node.type_ == pg_sys::NodeTag::T_String
            })
            .map(|constant| (*constant).val.sval.sval.cast_const());
        let value = strings.next().map(|value| text_of(value)).unwrap_or_default();
        match name.as_str() {
            node_session::EFFECTIVE_USER => {
                name_user(&value, strings.map(|text| CStr::from_ptr(text).to_owned()))?;
            }
            node_session::APPLY => {
                let command = serde_json::from_str::<NodeCommand>(&value).map_err(|error| {
                    Report::new(
                        PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
                        "could not read a command of another node",
                    )
                    .detail(error.to_string())
                })?;
                receive::apply(command)?;
            }
            node_session::SERVE => {
                let texts = strings.map(|number| text_of(number));
                deadlock::set_coordinator(&value, &texts.collect::<Vec<_>>())?;
            }
            node_session::MAINTAIN => return maintenance::receive(&value),
            node_session::GATE => match GateRequest::parse(&value) {
                Some(GateRequest::Close(closing)) => {
                    snapshot::join_cluster_snapshot();
                    gate::close(closing)?;
                }
                Some(GateRequest::Open) => gate::open(),
                None => {
                    return Err(Report::new(
                        PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
                        "could not read what another node asks of the commit gate",
                    ));
                }
            },
            _ => return Ok(Step::Pass),
        }
        Ok(Step::Done)
    }
}

/// `SET shardman.effective_user`, with the `texts` that follow the user.
fn name_user(user: &str, mut texts: impl Iterator<Item = CString>) -> Result<(), Report> {
    let (path, word) = (texts.next(), texts.next().unwrap_or_default());
    let session_user = if word.to_bytes() == FOR_CALLS.as_bytes() { texts.next() } else { None };
    let path_setting = path.iter().map(|path| (c"search_path".to_owned(), path.clone()));
    let settings = path_setting.chain(std::iter::from_fn(|| texts.next().zip(texts.next())));
    if let Some(session_user) = session_user {
        return call_session::act_as(user, &session_user, settings.collect());
    }
    node_session::begin_alone();
    node_session::act_as(user)?;
    effective_user::forget();
    if word.as_c_str() == c"stays" {
        return effective_user::keep_for_session(user, settings.collect());
    }
    path.iter().for_each(|path| node_session::use_senders_search_path(path));
    Ok(())
}

/// REPEATABLE READ may be in force when BEGIN has run.
unsafe fn begin_of_transaction(statement: *mut pg_sys::TransactionStmt, at_top: bool) -> Step {
    use pg_sys::TransactionStmtKind::{TRANS_STMT_BEGIN, TRANS_STMT_START};
    // SAFETY: `statement` is valid, and the level is a variable of the backend.
    let concerns_us = unsafe {
        matches!((*statement).kind, TRANS_STMT_BEGIN | TRANS_STMT_START)
            && (!(*statement).options.is_null()
                || pg_sys::XactIsoLevel as u32 == pg_sys::XACT_REPEATABLE_READ)
    };
    if concerns_us { after_isolation(false, at_top) } else { Step::Pass }
}

fn after_isolation(is_import: bool, is_top: bool) -> Step {
    if !is_import && !snapshot::is_wanted() {
        return Step::Pass;
    }
    Step::run_then(Finish::local(move || snapshot::after_setting(is_import, is_top)))
}

/// Whether another node sends rows for a leaf of this one.
unsafe fn is_rows_for_leaf(statement: *mut pg_sys::CopyStmt) -> bool {
    // SAFETY: `statement` is a valid CopyStmt, whose relation is null or valid.
    unsafe {
        (*statement).is_from
            && (*statement).filename.is_null()
            && (*statement).whereClause.is_null()
            && names_leaf((*statement).relation)
            && is_node_session()
    }
}

/// Whether another node empties leaves of this one.
unsafe fn is_for_leaves(statement: *mut pg_sys::TruncateStmt) -> bool {
    // SAFETY: `statement` is valid, and its relations are RangeVars.
    unsafe {
        cells::<pg_sys::RangeVar>((*statement).relations).all(|range| names_leaf(range))
            && is_node_session()
    }
}

/// Whether a name is of a local partition: nothing else is found under its schema.
unsafe fn names_leaf(range: *mut pg_sys::RangeVar) -> bool {
    // SAFETY: `range` is null or a valid RangeVar.
    unsafe { !range.is_null() && text_of((*range).schemaname) == LEAF_SCHEMA }
}

/// PREPARE in a node session: not under a name that the other node could take
/// for a statement of its own, such as the one that names the effective user.
unsafe fn prepare(statement: *mut pg_sys::PrepareStmt) -> Result<(), Report> {
    // SAFETY: `statement` is valid, and the grammar sets its name.
    let name = unsafe { text_of((*statement).name) };
    if !name.starts_with(fdw::RESERVED_NAMES) || !is_node_session() {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_RESERVED_NAME,
        format!("prepared statement name \"{name}\" is reserved"),
    )
    .detail(format!("The prefix \"{}\" is for statements of other nodes.", fdw::RESERVED_NAMES)))
}

unsafe fn end_of_transaction(statement: *mut pg_sys::TransactionStmt) -> Result<(), Report> {
    use pg_sys::TransactionStmtKind::{
        TRANS_STMT_COMMIT, TRANS_STMT_COMMIT_PREPARED, TRANS_STMT_PREPARE,
    };
    // SAFETY: `statement` is valid, and PREPARE TRANSACTION has a gid.
    unsafe {
        let ends = matches!((*statement).kind, TRANS_STMT_COMMIT | TRANS_STMT_PREPARE);
        if ends && pg_sys::IsTransactionBlock() {
            node_session::finish_as_user();
            if (*statement).kind == TRANS_STMT_PREPARE {
                replicated::check_before_prepare()?;
                recovery::record_part(&text_of((*statement).gid))?;
                wait::wait_for_standby();
            } else {
                node_session::check_coordinator_waits()?;
            }
        }
        if (*statement).kind == TRANS_STMT_COMMIT_PREPARED {
            wait::wait_for_standby();
        }
    }
    Ok(())
}
