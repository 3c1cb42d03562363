//! A violation names the table, the key and the schema that the user knows, not the
//! partition and its index, which stand in the context.
//!
//! All functions here are frames without destructors: a lookup that fails is an error within an error, which PostgreSQL
//! reports in its place, and jumps over what is here.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int};

use cluster::sharding::{LEAF_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA};
use pg::compat::raw;
use pg::error;
use pgrx::pg_sys::{self, ErrorData, Oid, StringInfoData};
use pgrx::prelude::PgSqlErrorCode;

use crate::ddl;
use crate::tables::{references, unique};

/// What the names of partitions and of their indexes begin with, in a message.
const QUOTED_LEAF: &[u8] = b"\"shard_";

/// Gives the open report the user's names, if it is about a constraint or a lock on rows. Records the names and the
/// SQLSTATE of any error, so that they survive if it is caught and raised again.
///
/// # Safety
/// Called by errfinish.
pub unsafe fn rewrite_constraint_names() {
    const VIOLATION: c_int = PgSqlErrorCode::ERRCODE_INTEGRITY_CONSTRAINT_VIOLATION as c_int;
    const CLASS: c_int = (1 << 12) - 1;
    const NOT_LOCKED: c_int = PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE as c_int;
    // SAFETY: a report is open; the copy is made outside of ErrorContext, which
    // PostgreSQL may reset, and is freed with the transaction.
    unsafe {
        let code = raw::geterrcode();
        if !pg_sys::IsTransactionState() || pg_sys::CurTransactionContext.is_null() {
            return;
        }
        let reporting = pg_sys::CurrentMemoryContext;
        pg_sys::CurrentMemoryContext = pg_sys::CurTransactionContext;
        let mut report = raw::CopyErrorData();
        if code & CLASS == VIOLATION & CLASS
            || code == NOT_LOCKED
            || !(*report).constraint_name.is_null()
        {
            rename(&*report);
            raw::FreeErrorData(report);
            report = raw::CopyErrorData();
            unique::rewrite_constraint_names(&*report);
            if (*report).constraint_name.is_null() {
                references::add_violation_fields();
            }
            raw::FreeErrorData(report);
            report = raw::CopyErrorData();
        }
        ddl::explain_missing_large_object(&*report);
        pg_sys::CurrentMemoryContext = reporting;
        if (*report).elevel >= pg_sys::PGERROR as i32 {
            raw::errcode(error::note_error(&*report));
        }
        raw::FreeErrorData(report);
    }
}

/// SAFETY: a copy of the open report.
unsafe fn rename(report: &ErrorData) {
    const SCHEMA_NAME: c_int = b's' as c_int;
    const TABLE_NAME: c_int = b't' as c_int;
    const CONSTRAINT_NAME: c_int = b'n' as c_int;
    let verbatim: *const c_char = c"%s".as_ptr();
    // SAFETY: the fields are null or C strings; the setters copy their arguments.
    unsafe {
        if let Some(message) = with_users_names(report.message) {
            raw::errmsg_internal(verbatim, message);
        }
        if let Some(detail) = with_users_names(report.detail) {
            raw::errdetail_internal(verbatim, detail);
        }
        if let Some(key) = root_of(report.constraint_name) {
            raw::err_generic_string(CONSTRAINT_NAME, raw::get_rel_name(key));
        }
        if let Some(table) = root_of(report.table_name) {
            let schema = raw::get_namespace_name(raw::get_rel_namespace(table));
            raw::err_generic_string(SCHEMA_NAME, schema);
            raw::err_generic_string(TABLE_NAME, raw::get_rel_name(table));
            raw::errcontext_msg(c"partition \"%s\"".as_ptr(), report.table_name);
        }
    }
}

/// The topmost parent of the partition or partition's index with this name; `None` if the name is of neither.
///
/// SAFETY: null or a C string.
unsafe fn root_of(name: *const c_char) -> Option<Oid> {
    // SAFETY: `name` is null or a C string, and the lookups by name return existing objects or none.
    unsafe {
        if name.is_null() || !CStr::from_ptr(name).to_bytes().starts_with(&QUOTED_LEAF[1..]) {
            return None;
        }
        let mut found = pg_sys::InvalidOid;
        for schema in [LEAF_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA] {
            let mut terminated = [0u8; 64];
            terminated[..schema.len()].copy_from_slice(schema.as_bytes());
            let schema = raw::get_namespace_oid(terminated.as_ptr().cast(), true);
            if schema != pg_sys::InvalidOid && found == pg_sys::InvalidOid {
                // During ALTER TABLE a remote partition may be hidden, with its replica in its place.
                let named = raw::get_relname_relid(name, schema);
                found = if raw::has_superclass(named) { named } else { found };
            }
        }
        let mut own = None;
        // A partition may have partitions itself.
        while found != pg_sys::InvalidOid && raw::get_rel_relispartition(found) {
            found = raw::get_partition_parent(found, true);
            own = Some(found);
        }
        own
    }
}

/// A text with the names of partitions and their indexes replaced; `None` if it has none.
///
/// SAFETY: null or a C string.
unsafe fn with_users_names(text: *const c_char) -> Option<*const c_char> {
    // SAFETY: `text` is null or a C string, and the result is allocated in the context of the report's copy.
    unsafe {
        if text.is_null() {
            return None;
        }
        let mut rest = CStr::from_ptr(text).to_bytes();
        let mut place = find(rest, QUOTED_LEAF)?;
        let mut built = std::mem::zeroed::<StringInfoData>();
        raw::initStringInfo(&raw mut built);
        loop {
            // Up to the quote, and with it.
            append(&mut built, &rest[..=place]);
            rest = &rest[place + 1..];
            let end = find(rest, b"\"").unwrap_or(rest.len());
            let mut name = [0u8; 64];
            let own = if end < name.len() {
                name[..end].copy_from_slice(&rest[..end]);
                root_of(name.as_ptr().cast())
            } else {
                None
            };
            match own {
                Some(own) => append(&mut built, CStr::from_ptr(raw::get_rel_name(own)).to_bytes()),
                None => append(&mut built, &rest[..end]),
            }
            rest = &rest[end..];
            match find(rest, QUOTED_LEAF) {
                Some(next) => place = next,
                None => break,
            }
        }
        append(&mut built, rest);
        Some(built.data)
    }
}

/// SAFETY: an initialised text.
unsafe fn append(text: &mut StringInfoData, bytes: &[u8]) {
    // SAFETY: `text` is initialised, and the length is that of `bytes`.
    unsafe { raw::appendBinaryStringInfo(text, bytes.as_ptr().cast(), bytes.len() as c_int) }
}

fn find(text: &[u8], sought: &[u8]) -> Option<usize> {
    text.windows(sought.len()).position(|part| part == sought)
}
