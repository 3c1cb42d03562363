//! The privilege checks of a range table. PostgreSQL 15 keeps them in the entries, later versions in a separate list.
#![allow(unsafe_code)]

#[cfg(not(feature = "pg15"))]
use pgrx::pg_sys::List;
use pgrx::pg_sys::{self, PlannedStmt, Query, RangeTblEntry};

/// The privilege check of a relation, which PostgreSQL 15 keeps in its range table entry.
#[cfg(feature = "pg15")]
pub type Permissions = RangeTblEntry;
/// The privilege check of a relation in a range table.
#[cfg(not(feature = "pg15"))]
pub type Permissions = pg_sys::RTEPermissionInfo;

/// The privilege check of an entry of a query's range table; null if it has none.
///
/// # Safety
/// `entry` is in the range table of `query`.
pub unsafe fn permissions(query: *const Query, entry: *const RangeTblEntry) -> *mut Permissions {
    #[cfg(feature = "pg15")]
    {
        let _ = query;
        entry.cast_mut()
    }
    #[cfg(not(feature = "pg15"))]
    // SAFETY: `entry` is in the range table of `query`.
    unsafe {
        listed_permissions((*query).rteperminfos, entry)
    }
}

/// The privilege check of an entry of a running statement's range table; null if it has none.
///
/// # Safety
/// `entry` is in the range table of `estate`.
pub unsafe fn permissions_of_running(
    estate: *const pg_sys::EState,
    entry: *mut RangeTblEntry,
) -> *mut Permissions {
    #[cfg(feature = "pg15")]
    {
        let _ = estate;
        entry
    }
    #[cfg(not(feature = "pg15"))]
    // SAFETY: `entry` is in the range table of `estate`.
    unsafe {
        listed_permissions((*estate).es_rteperminfos, entry)
    }
}

/// SAFETY: `list` belongs to the range table of `entry`.
#[cfg(not(feature = "pg15"))]
unsafe fn listed_permissions(list: *mut List, entry: *const RangeTblEntry) -> *mut Permissions {
    // SAFETY: the entry's index refers to `list`, and counts from 1.
    unsafe {
        match (*entry).perminfoindex {
            0 => std::ptr::null_mut(),
            index => pg_sys::list_nth(list, index as i32 - 1).cast(),
        }
    }
}

/// The privilege check of the table that a running statement changes, of which `info` may be a partition.
///
/// SAFETY: `info` is a target of `estate`, or a partition of one.
unsafe fn permissions_of_target<'a>(
    estate: *const pg_sys::EState,
    info: *const pg_sys::ResultRelInfo,
) -> Option<&'a Permissions> {
    // SAFETY: indexes count from 1, and 0 is a relation without an entry.
    unsafe {
        let root = (*info).ri_RootResultRelInfo.cast_const();
        let target = if root.is_null() { info } else { root };
        let index = i32::try_from((*target).ri_RangeTableIndex).ok().filter(|index| *index > 0)?;
        let entry = pg_sys::list_nth((*estate).es_range_table, index - 1).cast();
        permissions_of_running(estate, entry).as_ref()
    }
}

/// The user whose privileges a running statement changes a relation with; `InvalidOid` for the current one.
///
/// # Safety
/// `info` is a target of `estate`, or a partition of one.
pub unsafe fn user_of_target(
    estate: *const pg_sys::EState,
    info: *const pg_sys::ResultRelInfo,
) -> pg_sys::Oid {
    // SAFETY: `info` is a result relation of `estate`.
    let permissions = unsafe { permissions_of_target(estate, info) };
    permissions.map_or(pg_sys::InvalidOid, |permissions| permissions.checkAsUser)
}

/// Copies the privilege check of `entry` from `source` to `target`, which now has the entry.
///
/// # Safety
/// `entry` is a copy of one of `source`, and only `target` has it; both are valid.
pub unsafe fn take_permissions(
    target: *mut Query,
    source: *const Query,
    entry: *mut RangeTblEntry,
) {
    #[cfg(feature = "pg15")]
    let _ = (target, source, entry);
    #[cfg(not(feature = "pg15"))]
    // SAFETY: both queries are valid, and the entry's index still refers to the list of `source`.
    unsafe {
        copy_permissions(&raw mut (*target).rteperminfos, (*source).rteperminfos, entry);
    }
}

/// Gives `target` the range table of `source`.
///
/// # Safety
/// Both are valid; `source` is not used any more.
pub unsafe fn take_range_table(target: *mut Query, source: *const Query) {
    // SAFETY: both queries are valid, and `source` is not used again.
    unsafe {
        (*target).rtable = (*source).rtable;
        #[cfg(not(feature = "pg15"))]
        {
            (*target).rteperminfos = (*source).rteperminfos;
        }
    }
}

/// Adds a copy of an entry of `query` to the range table of a plan, with its privilege check.
///
/// # Safety
/// All are valid, and `entry` is in the range table of `query`.
pub unsafe fn add_to_plan(
    plan: *mut PlannedStmt,
    query: *const Query,
    entry: *const RangeTblEntry,
) -> *mut RangeTblEntry {
    // SAFETY: `plan` is valid, and `entry` is in the range table of `query`.
    unsafe {
        let copy: *mut RangeTblEntry = pg_sys::copyObjectImpl(entry.cast()).cast();
        (*plan).rtable = pg_sys::lappend((*plan).rtable, copy.cast());
        #[cfg(feature = "pg15")]
        let _ = query;
        #[cfg(not(feature = "pg15"))]
        copy_permissions(&raw mut (*plan).permInfos, (*query).rteperminfos, copy);
        #[cfg(feature = "pg18")]
        if (*copy).rtekind == pg_sys::RTEKind::RTE_RELATION {
            let index = (*(*plan).rtable).length;
            (*plan).unprunableRelids = pg_sys::bms_add_member((*plan).unprunableRelids, index);
        }
        copy
    }
}

/// Puts the range table of `first` in front of that of `plan`, whose own numbers grow by the
/// number that this returns.
///
/// # Safety
/// Both are valid; `first` is not used any more.
pub unsafe fn put_range_table_first(plan: *mut PlannedStmt, first: *const PlannedStmt) -> i32 {
    // SAFETY: both plans are valid, and the lists of `first` are not used again.
    unsafe {
        let offset = (*first).rtable.as_ref().map_or(0, |list| list.length);
        #[cfg(not(feature = "pg15"))]
        {
            let known = (*first).permInfos.as_ref().map_or(0, |list| list.length as u32);
            for entry in super::elements::<RangeTblEntry>((*plan).rtable) {
                if (*entry).perminfoindex > 0 {
                    (*entry).perminfoindex += known;
                }
            }
            (*plan).permInfos = pg_sys::list_concat((*first).permInfos, (*plan).permInfos);
        }
        #[cfg(feature = "pg18")]
        {
            let mut all = (*first).unprunableRelids;
            let mut member = pg_sys::bms_next_member((*plan).unprunableRelids, -1);
            while member >= 0 {
                all = pg_sys::bms_add_member(all, member + offset);
                member = pg_sys::bms_next_member((*plan).unprunableRelids, member);
            }
            (*plan).unprunableRelids = all;
        }
        (*plan).rtable = pg_sys::list_concat((*first).rtable, (*plan).rtable);
        offset
    }
}

/// Copies the privilege check of `entry` from one list to another, and points the entry at the copy.
///
/// SAFETY: `from` belongs to the range table that the entry was in.
#[cfg(not(feature = "pg15"))]
unsafe fn copy_permissions(to: *mut *mut List, from: *mut List, entry: *mut RangeTblEntry) {
    // SAFETY: the entry's index refers to `from`, and `to` points to a valid list.
    unsafe {
        let permissions = listed_permissions(from, entry);
        if !permissions.is_null() {
            *to = pg_sys::lappend(*to, pg_sys::copyObjectImpl(permissions.cast()));
            (*entry).perminfoindex = (**to).length as u32;
        }
    }
}

/// Whether the current user may look up names in a schema.
pub fn may_use_schema(schema: pg_sys::Oid) -> bool {
    let usage = pg_sys::ACL_USAGE as pg_sys::AclMode;
    // SAFETY: the lookups take no pointers. From 16 on one function serves all catalogues.
    let result = unsafe {
        let user = pg_sys::GetUserId();
        #[cfg(feature = "pg15")]
        {
            pg_sys::pg_namespace_aclcheck(schema, user, usage)
        }
        #[cfg(not(feature = "pg15"))]
        pg_sys::object_aclcheck(pg_sys::NamespaceRelationId, schema, user, usage)
    };
    result == pg_sys::AclResult::ACLCHECK_OK
}

/// Whether the current user may call a function or procedure.
pub fn may_execute(function: pg_sys::Oid) -> bool {
    let execute = pg_sys::ACL_EXECUTE as pg_sys::AclMode;
    // SAFETY: the lookups take no pointers. From 16 on one function serves all catalogues.
    let result = unsafe {
        let user = pg_sys::GetUserId();
        #[cfg(feature = "pg15")]
        {
            pg_sys::pg_proc_aclcheck(function, user, execute)
        }
        #[cfg(not(feature = "pg15"))]
        pg_sys::object_aclcheck(pg_sys::ProcedureRelationId, function, user, execute)
    };
    result == pg_sys::AclResult::ACLCHECK_OK
}
