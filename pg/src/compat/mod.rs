//! What differs between PostgreSQL's major versions, one function each, with
//! the newest signature.
#![allow(unsafe_code)]

mod clauses;
mod commands;
mod executor;
mod groups;
mod paths;
mod permissions;
mod processes;
pub mod raw;
mod speculative;
mod trees;
mod tuples;
pub mod walreceiver;

use pgrx::pg_sys;

pub use clauses::{Clause, Clauses};
pub use commands::{
    PUBLISHES_GENERATED, changes_enforcement, create_temporary_slot, explain_query,
    hash_partition_spec, identity_sequence, init_eval_plan_qual, is_enforced,
    keep_generated_values, keep_slot, note_inserted_columns, owns_function, owns_relation,
    owns_tablespace, scram_verifier, skip_check_constraints, strategy_of, take_enforcement,
    take_identity_as_given, truncate, truncate_guarded, was_granted,
};
pub use executor::{
    ALL_INDEXES, Run, RunHook, UpdateIndexes, begin_range_table, compress, fire_before_delete,
    fire_before_update, fire_before_update_guarded, forget_generated, insert_index_entries,
    map_to_partition, returns_old, run_to_end,
};
pub use groups::{GROUPS_ARE_ENTRIES, name_groups, spell_groups_out};
pub use paths::{
    ForeignPath, join_path, members, modify_parent_only, scan_path, strategy, upper_path,
};
pub use permissions::{
    Permissions, add_to_plan, may_execute, may_use_schema, permissions, permissions_of_running,
    put_range_table_first, take_permissions, take_range_table, user_of_target,
};
pub use processes::{
    client_socket, do_commits_wait, handle_signal, has_begun_block, has_connections_left,
    has_standby_flushed, holds_lock, is_written_by_transaction, let_index_builds_pass,
    local_transaction_id, lock_once_more, process_number, relation_tag, renew_virtual_transaction,
    transaction_of,
};
pub use speculative::{Speculation, insert_speculatively};
pub use trees::{
    acts_without_source, columns_of, inserts_unmatched, is_merge_action, is_without_source,
    may_be_null, merge_condition, merge_condition_place, mutate_expression, mutate_query,
    replace_columns, updated_by_statement, user_of, without_joins,
};
pub use tuples::{attribute, attribute_map, attributes, form_minimal_tuple, full_attribute_map};

/// The OID of `pg_ts_config`, which the bindings lack.
pub const TEXT_SEARCH_CONFIGURATIONS: pg_sys::Oid = pg_sys::Oid::from_u32(3602);
/// The OID of `pg_ts_dict`, which the bindings lack.
pub const TEXT_SEARCH_DICTIONARIES: pg_sys::Oid = pg_sys::Oid::from_u32(3600);
/// The OID of `pg_cast`, which the bindings lack.
pub const CASTS: pg_sys::Oid = pg_sys::Oid::from_u32(2605);
/// Whether a foreign key's RESTRICT has another SQLSTATE and message than NO ACTION.
pub const RESTRICT_HAS_OWN_ERROR: bool = cfg!(feature = "pg18");

/// SAFETY: a valid list of such nodes.
unsafe fn elements<T>(list: *mut pg_sys::List) -> impl Iterator<Item = *mut T> {
    // SAFETY: `list` is valid, and each index is below its length.
    unsafe { (0..pg_sys::list_length(list)).map(move |at| pg_sys::list_nth(list, at).cast()) }
}

/// A wait event set that lives as long as the session.
pub fn create_wait_event_set(events: i32) -> *mut pg_sys::WaitEventSet {
    // SAFETY: TopMemoryContext outlives every connection, and a set without a resource owner does so too.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        let owner = pg_sys::TopMemoryContext;
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        let owner = std::ptr::null_mut();
        pg_sys::CreateWaitEventSet(owner, events)
    }
}

/// Returns the number of the wait event with this name. Before PostgreSQL 17 all extensions share one event.
#[cfg(any(feature = "pg15", feature = "pg16"))]
pub fn register_wait_event(_name: &std::ffi::CStr) -> u32 {
    pg_sys::PG_WAIT_EXTENSION
}

/// Returns the number of the wait event with this name. Needs shared memory, takes an LWLock and may raise an error.
#[cfg(not(any(feature = "pg15", feature = "pg16")))]
pub fn register_wait_event(name: &std::ffi::CStr) -> u32 {
    // SAFETY: `name` is a C string, which PostgreSQL copies.
    unsafe { pg_sys::WaitEventExtensionNew(name.as_ptr()) }
}

mod imported {
    #[allow(unused_imports)]
    use pgrx::pg_sys::ffi;
    #[pgrx::pg_guard]
    unsafe extern "C-unwind" {
        pub fn get_rel_all_updated_cols(
            root: *mut pgrx::pg_sys::PlannerInfo,
            rel: *mut pgrx::pg_sys::RelOptInfo,
        ) -> *mut pgrx::pg_sys::Bitmapset;

        #[link_name = "RelationGetPartitionQual"]
        pub fn get_partition_qual(relation: pgrx::pg_sys::Relation) -> *mut pgrx::pg_sys::List;

        #[link_name = "RelationGetPartitionKey"]
        pub fn partition_key(relation: pgrx::pg_sys::Relation) -> pgrx::pg_sys::PartitionKey;

        #[link_name = "get_partition_parent"]
        pub fn partition_parent(
            relation: pgrx::pg_sys::Oid,
            even_if_detached: bool,
        ) -> pgrx::pg_sys::Oid;

        #[link_name = "ResetSequenceCaches"]
        pub fn reset_sequence_caches();

        #[link_name = "RegisterTimeout"]
        pub fn register_timeout(id: u32, handler: unsafe extern "C-unwind" fn()) -> u32;
        #[link_name = "enable_timeout_after"]
        pub fn enable_timeout_after(id: u32, milliseconds: i32);
        #[link_name = "enable_timeout_every"]
        pub fn enable_timeout_every(id: u32, first: pgrx::pg_sys::TimestampTz, milliseconds: i32);
        #[link_name = "disable_timeout"]
        pub fn disable_timeout(id: u32, keeps_indicator: bool);
        #[link_name = "get_timeout_active"]
        pub fn is_timeout_active(id: u32) -> bool;

        pub fn datum_image_eq(
            one: pgrx::pg_sys::Datum,
            other: pgrx::pg_sys::Datum,
            is_by_value: bool,
            length: i32,
        ) -> bool;
        #[link_name = "datumCopy"]
        pub fn datum_copy(
            value: pgrx::pg_sys::Datum,
            is_by_value: bool,
            length: i32,
        ) -> pgrx::pg_sys::Datum;

        #[cfg(any(feature = "pg15", feature = "pg16"))]
        pub fn pq_buffer_has_data() -> bool;
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        pub fn pq_buffer_remaining_data() -> isize;
        pub fn pq_startmsgread();
        pub fn pq_peekbyte() -> ::core::ffi::c_int;
        pub fn pq_endmsgread();
        pub fn pq_check_connection() -> bool;
    }
}

/// Does what DISCARD SEQUENCES does.
pub fn discard_sequences() {
    // SAFETY: the function takes no arguments, and only frees a cache of this backend.
    unsafe { imported::reset_sequence_caches() }
}

/// The first timeout that an extension may have.
const USER_TIMEOUT: u32 = if cfg!(any(feature = "pg15", feature = "pg16")) { 12 } else { 13 };

/// Registers a timeout and returns its id. `handler` runs in a signal handler.
pub fn register_timeout(handler: unsafe extern "C-unwind" fn()) -> u32 {
    // SAFETY: the function lives as long as the process.
    unsafe { imported::register_timeout(USER_TIMEOUT, handler) }
}

/// Starts or restarts a timeout.
pub fn enable_timeout_after(id: u32, milliseconds: i32) {
    // SAFETY: the timeout was registered.
    unsafe { imported::enable_timeout_after(id, milliseconds) }
}

/// Starts a periodic timeout.
pub fn enable_timeout_every(id: u32, milliseconds: i32) {
    // SAFETY: the timeout was registered.
    unsafe {
        let first = pg_sys::GetCurrentTimestamp() + i64::from(milliseconds) * 1000;
        imported::enable_timeout_every(id, first, milliseconds);
    }
}

/// Stops a timeout.
pub fn disable_timeout(id: u32) {
    // SAFETY: the timeout was registered.
    unsafe { imported::disable_timeout(id, false) }
}

/// Whether a timeout is under way.
pub fn is_timeout_enabled(id: u32) -> bool {
    // SAFETY: only this process's main thread writes the state that is read.
    unsafe { imported::is_timeout_active(id) }
}

/// Whether the client has closed its connection. False in a process without a client.
pub fn has_client_gone() -> bool {
    // SAFETY: a backend with a client has the wait event set that the function polls.
    unsafe { !pg_sys::MyProcPort.is_null() && !imported::pq_check_connection() }
}

/// The type of the client's next message, if it has already come. Between two
/// messages only: while a statement runs.
pub fn next_message() -> Option<u8> {
    // SAFETY: with data in the buffer, peeking neither waits nor reads from the socket.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        let has_come = imported::pq_buffer_has_data();
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        let has_come = imported::pq_buffer_remaining_data() > 0;
        if !has_come {
            return None;
        }
        imported::pq_startmsgread();
        let byte = imported::pq_peekbyte();
        imported::pq_endmsgread();
        u8::try_from(byte).ok()
    }
}

/// A copy of a value in the current memory context.
///
/// # Safety
/// `value` is of a type that `is_by_value` and `length` describe.
pub unsafe fn copy_datum(value: pg_sys::Datum, is_by_value: bool, length: i16) -> pg_sys::Datum {
    // SAFETY: `is_by_value` and `length` describe the type of `value`.
    unsafe { imported::datum_copy(value, is_by_value, i32::from(length)) }
}

/// Whether two values have the same bytes, once they are detoasted.
///
/// # Safety
/// Both are values of one type, which `is_by_value` and `length` describe.
pub unsafe fn are_identical(values: [pg_sys::Datum; 2], is_by_value: bool, length: i16) -> bool {
    // SAFETY: a guarded call that reads as many bytes as the type has.
    unsafe { imported::datum_image_eq(values[0], values[1], is_by_value, i32::from(length)) }
}

/// The partition constraint, of its parents too, with Vars of number 1; NIL
/// for a table that is no partition.
///
/// # Safety
/// `relation` is open.
pub unsafe fn partition_constraint(relation: pg_sys::Relation) -> *mut pg_sys::List {
    // SAFETY: `relation` is open.
    unsafe { imported::get_partition_qual(relation) }
}

/// The partition key of a table, which the relation cache gets if it has none.
///
/// # Safety
/// `relation` is open.
pub unsafe fn partition_key(relation: pg_sys::Relation) -> pg_sys::PartitionKey {
    // SAFETY: guarded catalogue lookup for an open relation.
    unsafe { imported::partition_key(relation) }
}

/// The table that a partition belongs to.
pub fn partition_parent(relid: pg_sys::Oid) -> pg_sys::Oid {
    // SAFETY: guarded catalogue lookup; raises for a table that is no partition.
    unsafe { imported::partition_parent(relid, true) }
}

/// Columns that an UPDATE assigns, generated ones included, as attribute
/// numbers offset by `FirstLowInvalidHeapAttributeNumber`.
///
/// # Safety
/// `root` and `rel` are the planner's, `rel` an UPDATE target of `root`.
pub unsafe fn updated_columns(
    root: *mut pg_sys::PlannerInfo,
    rel: *mut pg_sys::RelOptInfo,
) -> *mut pg_sys::Bitmapset {
    // SAFETY: `root` and `rel` belong to the running planner.
    unsafe { imported::get_rel_all_updated_cols(root, rel) }
}

/// All configuration parameters. The slice is valid until another one is defined; from 16 on it is allocated.
pub fn settings() -> &'static [*const pg_sys::config_generic] {
    // SAFETY: a list of valid entries and its length.
    unsafe {
        #[cfg(feature = "pg15")]
        let (first, length) = (pg_sys::get_guc_variables(), pg_sys::GetNumConfigOptions());
        #[cfg(not(feature = "pg15"))]
        let (first, length) = {
            let mut length = 0;
            (pg_sys::get_guc_variables(&raw mut length), length)
        };
        std::slice::from_raw_parts(first.cast(), usize::try_from(length).unwrap_or(0))
    }
}

/// The run-time partition pruning of a MergeAppend; null if it has none.
///
/// # Safety
/// `append` is in the plan `statement`.
pub unsafe fn pruning(
    statement: *const pg_sys::PlannedStmt,
    append: *const pg_sys::MergeAppend,
) -> *const pg_sys::PartitionPruneInfo {
    // SAFETY: `append` is a node of `statement`, so its index is within that plan's list.
    unsafe {
        #[cfg(not(feature = "pg18"))]
        {
            let _ = statement;
            (*append).part_prune_info
        }
        #[cfg(feature = "pg18")]
        match (*append).part_prune_index {
            none if none < 0 => std::ptr::null(),
            index => pg_sys::list_nth((*statement).partPruneInfos, index).cast(),
        }
    }
}

/// Whether the recheck of a concurrently updated row takes over the plan's state of run-time pruning. The plan then goes
/// on pruning by the values of that row, and misses rows.
pub const RECHECK_BREAKS_PRUNING: bool = cfg!(feature = "pg18");

/// Takes run-time pruning by values of other rows out of a plan that may recheck rows, if [`RECHECK_BREAKS_PRUNING`].
///
/// # Safety
/// `plan` is a fresh plan.
pub unsafe fn avoid_pruning_after_recheck(plan: &mut pg_sys::PlannedStmt) {
    use pg_sys::CmdType::{CMD_INSERT, CMD_SELECT};
    let changes_rows = plan.hasModifyingCTE || !matches!(plan.commandType, CMD_SELECT | CMD_INSERT);
    if changes_rows || !plan.rowMarks.is_null() {
        #[cfg(feature = "pg18")]
        // SAFETY: each entry of a valid plan has a list of lists, with one element for each partitioned table.
        unsafe {
            use crate::lists::cells;
            let entries = cells::<pg_sys::PartitionPruneInfo>(plan.partPruneInfos);
            let hierarchies = entries.flat_map(|it| cells::<pg_sys::List>((*it).prune_infos));
            for table in hierarchies.flat_map(|it| cells::<pg_sys::PartitionedRelPruneInfo>(it)) {
                (*table).exec_pruning_steps = std::ptr::null_mut();
                (*table).execparamids = std::ptr::null_mut();
            }
        }
    }
}
