//! Functions for utility statements and for writing rows that differ between major versions, with the newest
//! signature.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_int};

use pgrx::prelude::*;

use super::raw;
use crate::lists::list_of;
use crate::strings::text_of;

/// The option with which a publication includes generated columns. From 18 on PostgreSQL refuses to change rows that
/// are told apart by columns which are not published; before, it leaves such columns out.
pub const PUBLISHES_GENERATED: &str =
    if cfg!(feature = "pg18") { " WITH (publish_generated_columns = stored)" } else { "" };

/// Whether a role has been granted to a member. From 16 on there may be several grantors.
pub fn was_granted(role: pg_sys::Oid, member: pg_sys::Oid) -> bool {
    let cache = pg_sys::SysCacheIdentifier::AUTHMEMROLEMEM as i32;
    let none = pg_sys::Datum::null();
    // SAFETY: guarded lookups; the list is released at once.
    unsafe {
        #[cfg(feature = "pg15")]
        {
            pg_sys::SearchSysCacheExists(cache, role.into(), member.into(), none, none)
        }
        #[cfg(not(feature = "pg15"))]
        {
            let grants = pg_sys::SearchSysCacheList(cache, 2, role.into(), member.into(), none);
            let was_granted = (*grants).n_members > 0;
            pg_sys::ReleaseCatCacheList(grants);
            was_granted
        }
    }
}

/// `PARTITION BY HASH (columns)` as a parse node in the current memory context.
/// In PostgreSQL 15 the strategy is a string, from 16 on an enum.
pub fn hash_partition_spec(columns: &[CString]) -> *mut pg_sys::PartitionSpec {
    // SAFETY: nodes are zeroed and tagged in the current memory context;
    // strings are copied into it.
    unsafe {
        let elements = columns.iter().map(|column| {
            let mut element =
                PgBox::<pg_sys::PartitionElem>::alloc_node(pg_sys::NodeTag::T_PartitionElem);
            element.name = pg_sys::pstrdup(column.as_ptr());
            element.location = -1;
            element.into_pg()
        });
        let elements = list_of(elements);
        let mut spec = PgBox::<pg_sys::PartitionSpec>::alloc_node(pg_sys::NodeTag::T_PartitionSpec);
        #[cfg(feature = "pg15")]
        {
            spec.strategy = pg_sys::pstrdup(c"hash".as_ptr());
        }
        #[cfg(not(feature = "pg15"))]
        {
            spec.strategy = pg_sys::PartitionStrategy::PARTITION_STRATEGY_HASH;
        }
        spec.partParams = elements;
        spec.location = -1;
        spec.into_pg()
    }
}

/// The name of a partitioning strategy: `hash`, `range` or `list`.
///
/// # Safety
/// `spec` is a valid PartitionSpec.
pub unsafe fn strategy_of(spec: *mut pg_sys::PartitionSpec) -> String {
    // SAFETY: `spec` is a valid PartitionSpec.
    unsafe {
        #[cfg(feature = "pg15")]
        {
            text_of((*spec).strategy).to_ascii_lowercase()
        }
        #[cfg(not(feature = "pg15"))]
        {
            String::from(match (*spec).strategy {
                pg_sys::PartitionStrategy::PARTITION_STRATEGY_HASH => "hash",
                pg_sys::PartitionStrategy::PARTITION_STRATEGY_RANGE => "range",
                _ => "list",
            })
        }
    }
}

/// Creates a temporary logical replication slot, as the SQL function does. From 17 on that
/// has one more argument, for standbys.
pub fn create_temporary_slot(name: &str, plugin: &str, is_two_phase: bool) {
    let mut function = pg_sys::FmgrInfo::default();
    let as_name = |text: &str| {
        let (mut name, text) =
            (pg_sys::NameData::default(), CString::new(text).unwrap_or_default());
        // SAFETY: copies a C string, cut to fit.
        unsafe { pg_sys::namestrcpy(&raw mut name, text.as_ptr()) };
        name
    };
    let (name, plugin) = (as_name(name), as_name(plugin));
    // SAFETY: guarded calls; two names and the rest booleans are what the function takes, and
    // they live until it has returned.
    unsafe {
        pg_sys::fmgr_info(pg_sys::F_PG_CREATE_LOGICAL_REPLICATION_SLOT.into(), &raw mut function);
        let (yes, is_two_phase) = (pg_sys::Datum::from(true), pg_sys::Datum::from(is_two_phase));
        let (name, plugin) =
            (pg_sys::Datum::from(&raw const name), pg_sys::Datum::from(&raw const plugin));
        let none = pg_sys::InvalidOid;
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        pg_sys::FunctionCall4Coll(&raw mut function, none, name, plugin, yes, is_two_phase);
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        pg_sys::FunctionCall5Coll(
            &raw mut function,
            none,
            name,
            plugin,
            yes,
            is_two_phase,
            pg_sys::Datum::from(false),
        );
    }
}

/// Makes a temporary slot of this session persistent. From 18 on a slot that is invalid can be refused at once.
pub fn keep_slot(name: &str) {
    let name = CString::new(name).unwrap_or_default();
    // SAFETY: guarded calls; the slot is acquired for the two that need it, and an error releases it.
    unsafe {
        #[cfg(not(feature = "pg18"))]
        pg_sys::ReplicationSlotAcquire(name.as_ptr(), true);
        #[cfg(feature = "pg18")]
        pg_sys::ReplicationSlotAcquire(name.as_ptr(), true, true);
        pg_sys::ReplicationSlotPersist();
        pg_sys::ReplicationSlotRelease();
    }
}

/// A SCRAM verifier of a password, as `ALTER ROLE … PASSWORD` takes it. From 16 on the
/// function wants to know the hash and its length as well.
pub fn scram_verifier(password: &CStr, salt: &[u8], iterations: i32) -> String {
    mod imported {
        #[allow(unused_imports)]
        use pgrx::pg_sys::ffi;
        #[cfg(feature = "pg15")]
        #[pgrx::pg_guard]
        unsafe extern "C-unwind" {
            pub fn scram_build_secret(
                salt: *const ::core::ffi::c_char,
                length: ::core::ffi::c_int,
                iterations: ::core::ffi::c_int,
                password: *const ::core::ffi::c_char,
                error: *mut *const ::core::ffi::c_char,
            ) -> *mut ::core::ffi::c_char;
        }
        #[cfg(not(feature = "pg15"))]
        #[pgrx::pg_guard]
        unsafe extern "C-unwind" {
            pub fn scram_build_secret(
                hash: u32,
                key_length: ::core::ffi::c_int,
                salt: *const ::core::ffi::c_char,
                length: ::core::ffi::c_int,
                iterations: ::core::ffi::c_int,
                password: *const ::core::ffi::c_char,
                error: *mut *const ::core::ffi::c_char,
            ) -> *mut ::core::ffi::c_char;
        }
    }
    /// `PG_SHA256`
    #[cfg(not(feature = "pg15"))]
    const SHA_256: u32 = 3;
    let (length, mut error) = (salt.len() as i32, std::ptr::null());
    // SAFETY: all pointers are valid for the call, and it returns a C string: in a server its failures are raised.
    unsafe {
        let (salt, password) = (salt.as_ptr().cast(), password.as_ptr());
        let verifier = imported::scram_build_secret(
            #[cfg(not(feature = "pg15"))]
            SHA_256,
            #[cfg(not(feature = "pg15"))]
            32,
            salt,
            length,
            iterations,
            password,
            &raw mut error,
        );
        text_of(verifier)
    }
}

/// Records in a relation's range table entry (from 16 on, in its permission info) that a list of columns is inserted
/// into. A frame without destructors.
///
/// # Safety
/// `item` is valid; `columns` is a list of attribute numbers.
pub unsafe fn note_inserted_columns(
    item: *mut pg_sys::ParseNamespaceItem,
    columns: *mut pg_sys::List,
) {
    // SAFETY: `item` is valid, and the cells of `columns` hold integers.
    unsafe {
        #[cfg(feature = "pg15")]
        let entry = (*item).p_rte;
        #[cfg(not(feature = "pg15"))]
        let entry = (*item).p_perminfo;
        let count = columns.as_ref().map_or(0, |list| list.length);
        for i in 0..count as usize {
            let number = (*(*columns).elements.add(i)).int_value;
            let member = number - pg_sys::FirstLowInvalidHeapAttributeNumber;
            (*entry).insertedCols = raw::bms_add_member((*entry).insertedCols, member);
        }
    }
}

/// TRUNCATE of open relations that are locked, as the current user, whose privileges are not checked. From 16 on it
/// takes whether to run as the owner (not). A frame without destructors.
///
/// # Safety
/// The three lists are built as by PostgreSQL's own TRUNCATE.
pub unsafe fn truncate(
    relations: *mut pg_sys::List,
    oids: *mut pg_sys::List,
    logged: *mut pg_sys::List,
    behavior: pg_sys::DropBehavior::Type,
    restarts_sequences: bool,
) {
    // SAFETY: the lists hold open, locked relations and their OIDs.
    unsafe {
        raw::ExecuteTruncateGuts(
            relations,
            oids,
            logged,
            behavior,
            restarts_sequences,
            #[cfg(not(feature = "pg15"))]
            false,
        )
    }
}

/// A guarded [`truncate`] for frames with destructors. It restarts no sequences.
///
/// # Safety
/// The three lists are built as by PostgreSQL's own TRUNCATE.
pub unsafe fn truncate_guarded(
    relations: *mut pg_sys::List,
    oids: *mut pg_sys::List,
    logged: *mut pg_sys::List,
    behavior: pg_sys::DropBehavior::Type,
) {
    // SAFETY: the lists hold open, locked relations and their OIDs.
    unsafe {
        pg_sys::ExecuteTruncateGuts(
            relations,
            oids,
            logged,
            behavior,
            false,
            #[cfg(not(feature = "pg15"))]
            false,
        )
    }
}

/// Whether the current user owns a relation or has its owner's privileges.
pub fn owns_relation(rel: pg_sys::Oid) -> bool {
    owns(pg_sys::RelationRelationId, rel)
}

/// Whether the current user owns a tablespace or has its owner's privileges.
pub fn owns_tablespace(tablespace: pg_sys::Oid) -> bool {
    owns(pg_sys::TableSpaceRelationId, tablespace)
}

/// Whether the current user owns a function or procedure, or has its owner's privileges.
pub fn owns_function(function: pg_sys::Oid) -> bool {
    owns(pg_sys::ProcedureRelationId, function)
}

fn owns(catalog: pg_sys::Oid, object: pg_sys::Oid) -> bool {
    // SAFETY: the lookups take no pointers. From 16 on one function serves all catalogues.
    unsafe {
        let user = pg_sys::GetUserId();
        // For a relation that was dropped meanwhile, this raises 42P01. The check below would raise XX000 on 18.
        if cfg!(feature = "pg18") && catalog == pg_sys::RelationRelationId && !pg_sys::superuser() {
            pg_sys::pg_class_aclcheck(object, user, pg_sys::ACL_SELECT as pg_sys::AclMode);
        }
        #[cfg(feature = "pg15")]
        match catalog {
            pg_sys::TableSpaceRelationId => pg_sys::pg_tablespace_ownercheck(object, user),
            pg_sys::ProcedureRelationId => pg_sys::pg_proc_ownercheck(object, user),
            _ => pg_sys::pg_class_ownercheck(object, user),
        }
        #[cfg(not(feature = "pg15"))]
        pg_sys::object_ownercheck(catalog, object, user)
    }
}

/// The sequence of an identity column; `InvalidOid` if it has none.
///
/// # Safety
/// `relation` is open.
pub unsafe fn identity_sequence(relation: pg_sys::Relation, column: i16) -> pg_sys::Oid {
    // SAFETY: `relation` is open. From 17 on the function takes the relation instead of its OID.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        let relation = (*relation).rd_id;
        pg_sys::getIdentitySequence(relation, column, true)
    }
}

/// Whether rows have to obey a constraint. From 18 on it can be NOT ENFORCED.
///
/// # Safety
/// `constraint` is valid.
pub unsafe fn is_enforced(constraint: *const pg_sys::Constraint) -> bool {
    #[cfg(not(feature = "pg18"))]
    {
        let _ = constraint;
        true
    }
    #[cfg(feature = "pg18")]
    // SAFETY: `constraint` is a valid node.
    unsafe {
        (*constraint).is_enforced
    }
}

/// Applies an ENFORCED or NOT ENFORCED clause to the foreign key before it. Returns false for any other clause.
///
/// # Safety
/// Both nodes are valid, and `foreign_key` may be changed.
pub unsafe fn take_enforcement(
    clause: *const pg_sys::Constraint,
    foreign_key: *mut pg_sys::Constraint,
) -> bool {
    #[cfg(not(feature = "pg18"))]
    {
        let _ = (clause, foreign_key);
        false
    }
    #[cfg(feature = "pg18")]
    // SAFETY: both nodes are valid, and `foreign_key` may be changed.
    unsafe {
        use pg_sys::ConstrType::{CONSTR_ATTR_ENFORCED, CONSTR_ATTR_NOT_ENFORCED};
        let kind = (*clause).contype;
        if kind == CONSTR_ATTR_ENFORCED || kind == CONSTR_ATTR_NOT_ENFORCED {
            (*foreign_key).is_enforced = kind == CONSTR_ATTR_ENFORCED;
            return true;
        }
        false
    }
}

/// The constraint that an ALTER TABLE begins, or ceases, to enforce. Always `None` before PostgreSQL 18.
///
/// # Safety
/// `command` is valid.
pub unsafe fn changes_enforcement(command: *const pg_sys::AlterTableCmd) -> Option<String> {
    #[cfg(not(feature = "pg18"))]
    {
        let _ = command;
        None
    }
    #[cfg(feature = "pg18")]
    // SAFETY: the definition of such a command is this struct.
    unsafe {
        if (*command).subtype != pg_sys::AlterTableType::AT_AlterConstraint {
            return None;
        }
        let change = (*command).def.cast::<pg_sys::ATAlterConstraint>();
        (*change).alterEnforceability.then(|| text_of((*change).conname))
    }
}

/// Lets a statement give the identity columns of a partition any value. The node that has sent it has drawn the value
/// from the table's sequence, or has seen to it that the user may give one. From 17 on partitions have the identity
/// columns of their table.
///
/// # Safety
/// `query` is valid and analysed; it is rewritten next.
pub unsafe fn take_identity_as_given(query: *const pg_sys::Query) {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    let _ = query;
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    // SAFETY: `query` is valid. The statement has locked the relation, so its descriptor stays until it is rewritten.
    // It is this session's own, and nothing but the rewriter looks at the mark.
    unsafe {
        let target = (*query).resultRelation;
        if target == 0 {
            return;
        }
        let entry: *const pg_sys::RangeTblEntry =
            pg_sys::list_nth((*query).rtable, target - 1).cast();
        let relation = pg_sys::RelationIdGetRelation((*entry).relid);
        if relation.is_null() {
            return;
        }
        if (*(*relation).rd_rel).relispartition {
            for at in 0..(*(*relation).rd_att).natts as usize {
                (*super::attribute((*relation).rd_att, at)).attidentity = 0;
            }
        }
        pg_sys::RelationClose(relation);
    }
}

/// EXPLAIN of a query as PostgreSQL does it itself. A frame without destructors.
///
/// # Safety
/// The arguments are those that PostgreSQL has passed to `ExplainOneQuery_hook`.
pub unsafe fn explain_query(
    query: *mut pg_sys::Query,
    cursor_options: c_int,
    into: *mut pg_sys::IntoClause,
    es: *mut pg_sys::ExplainState,
    query_string: *const c_char,
    parameters: pg_sys::ParamListInfo,
    environment: *mut pg_sys::QueryEnvironment,
) {
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    // SAFETY: the arguments are those of `ExplainOneQuery_hook`.
    unsafe {
        raw::standard_ExplainOneQuery(
            query,
            cursor_options,
            into,
            es,
            query_string,
            parameters,
            environment,
        );
    }
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    // SAFETY: the arguments are those of `ExplainOneQuery_hook`, and no local has a destructor.
    unsafe {
        let buffers_before = pg_sys::pgBufferUsage;
        let began = std::time::Instant::now();
        let plan = raw::pg_plan_query(query, query_string, cursor_options, parameters);
        let duration = instr_time(began.elapsed());
        let mut buffers: pg_sys::BufferUsage = std::mem::zeroed();
        let mut shown = std::ptr::null();
        if (*es).buffers {
            pg_sys::BufferUsageAccumDiff(
                &raw mut buffers,
                &raw const pg_sys::pgBufferUsage,
                &raw const buffers_before,
            );
            shown = &raw const buffers;
        }
        raw::ExplainOnePlan(
            plan,
            into,
            es,
            query_string,
            parameters,
            environment,
            &raw const duration,
            shown,
        );
    }
}

/// A duration as EXPLAIN takes it.
#[cfg(any(feature = "pg15", feature = "pg16"))]
fn instr_time(duration: std::time::Duration) -> pg_sys::instr_time {
    #[cfg(feature = "pg15")]
    {
        let (tv_sec, tv_nsec) = (duration.as_secs() as i64, i64::from(duration.subsec_nanos()));
        pg_sys::instr_time { tv_sec, tv_nsec }
    }
    #[cfg(feature = "pg16")]
    {
        pg_sys::instr_time { ticks: i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX) }
    }
}

/// Makes the executor treat all CHECK constraints of a table as satisfied.
///
/// # Safety
/// `result` is initialised, and no row has been written with it.
pub unsafe fn skip_check_constraints(result: *mut pg_sys::ResultRelInfo) {
    // SAFETY: `result` is initialised. The executor prepares the expressions only while the array is null, and takes a
    // null expression as true.
    unsafe {
        let count = (*(*(*result).ri_RelationDesc).rd_rel).relchecks as usize;
        #[cfg(not(feature = "pg18"))]
        let expressions = &raw mut (*result).ri_ConstraintExprs;
        #[cfg(feature = "pg18")]
        let expressions = &raw mut (*result).ri_CheckConstraintExprs;
        *expressions = pg_sys::palloc0(count * size_of::<*mut pg_sys::ExprState>()).cast();
    }
}

/// Has the executor store the values that a row brings for its generated columns.
///
/// # Safety
/// `result` is initialised for `estate`, and no row has been written with it.
#[cfg_attr(not(feature = "pg15"), allow(unused_variables))]
pub unsafe fn keep_generated_values(
    result: *mut pg_sys::ResultRelInfo,
    estate: *mut pg_sys::EState,
) {
    // SAFETY: the executor prepares the expressions only while their array is null, and keeps the value
    // of a column whose expression is null. The other fields are what it asserts of a prepared relation.
    unsafe {
        let count = (*(*(*result).ri_RelationDesc).rd_att).natts as usize;
        let none = pg_sys::palloc0(count * size_of::<*mut pg_sys::ExprState>()).cast();
        #[cfg(feature = "pg15")]
        {
            (*result).ri_GeneratedExprs = none;
            let mut extra = pgrx::PgBox::<pg_sys::ResultRelInfoExtra>::alloc0();
            extra.rinfo = result;
            let extras = &raw mut (*estate).es_resultrelinfo_extra;
            *extras = pg_sys::lappend(*extras, extra.into_pg().cast());
        }
        #[cfg(not(feature = "pg15"))]
        {
            (*result).ri_GeneratedExprsI = none;
            (*result).ri_GeneratedExprsU = none;
            (*result).ri_NumGeneratedNeededI = 1;
        }
        #[cfg(feature = "pg18")]
        {
            (*result).ri_extraUpdatedCols_valid = true;
        }
    }
}

/// Creates the EvalPlanQual state, with which the executor rechecks a concurrently updated row.
///
/// # Safety
/// `estate` is valid, and outlives the result.
pub unsafe fn init_eval_plan_qual(estate: *mut pg_sys::EState) -> pg_sys::EPQState {
    // SAFETY: `estate` outlives the new state, which is for a scan without other tables.
    unsafe {
        let mut again = std::mem::zeroed();
        pg_sys::EvalPlanQualInit(
            &raw mut again,
            estate,
            std::ptr::null_mut(),
            std::ptr::null_mut(),
            -1,
            #[cfg(not(feature = "pg15"))]
            std::ptr::null_mut(),
        );
        again
    }
}
