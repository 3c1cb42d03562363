//! object_access_hook: managed tables, and what belongs to them, disappear on every
//! node; never through a cascade from something local. The hook also reports new and dropped columns, new large objects,
//! and functions that are about to be called.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};

use pg::{Report, strings};
use pgrx::prelude::*;

use super::{calls, guarded, users_functions};
use crate::catalog::{ActingAs, database};
use crate::ddl;
use crate::entry::gateway;
use crate::node::serving;
use crate::rpc::{effective_user, first_node};
use crate::tables::sequence;
use crate::txn::lasting_effects;

/// The OID of `pg_largeobject`, which the bindings lack.
const LARGE_OBJECTS: pg_sys::Oid = pg_sys::Oid::from_u32(2613);

static mut PREVIOUS: pg_sys::object_access_hook_type = None;

pub fn install() {
    // SAFETY: the postmaster sets the hook before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::object_access_hook;
        pg_sys::object_access_hook = Some(object_access);
    }
}

unsafe extern "C-unwind" fn object_access(
    access: pg_sys::ObjectAccessType::Type,
    class: pg_sys::Oid,
    object: pg_sys::Oid,
    sub_object: c_int,
    argument: *mut c_void,
) {
    // SAFETY: PostgreSQL passes valid arguments to its hook, and this frame has no destructors.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(access, class, object, sub_object, argument);
        }
        if access == pg_sys::ObjectAccessType::OAT_NAMESPACE_SEARCH {
            // Searching a schema is the first thing that a session's statement does.
            guarded(serving::wait_for_names);
        }
        if access == pg_sys::ObjectAccessType::OAT_FUNCTION_EXECUTE {
            lasting_effects::note_function(object);
            calls::before_function(object);
            if first_node::is_gateway_session() {
                pg::callback(|| Ok(gateway::before_function(object)?));
            }
            if ActingAs::has_rights_of_extension() {
                pg::callback(|| Ok(users_functions::before_lookup(object)?));
            } else if effective_user::is_to_be_resumed() {
                // Domains of parameters and constants are checked before a statement is planned.
                pg::callback(|| Ok(effective_user::resume()?));
            }
        }
        if access == pg_sys::ObjectAccessType::OAT_POST_CREATE && class == LARGE_OBJECTS {
            in_cluster(|| ddl::after_large_object(object));
        }
        if access == pg_sys::ObjectAccessType::OAT_DROP {
            let flags = (*argument.cast::<pg_sys::ObjectAccessDrop>()).dropflags;
            let is_internal = flags & pg_sys::PERFORM_DELETION_INTERNAL as c_int != 0;
            in_cluster(|| ddl::before_drop(class, object, sub_object, is_internal));
            if class == pg_sys::ExtensionRelationId {
                pg::callback(|| {
                    if strings::text_of(pg_sys::get_extension_name(object)) == "shardman" {
                        sequence::restore_functions()?;
                    }
                    Ok(())
                });
            }
        }
        let comes_or_goes = matches!(
            access,
            pg_sys::ObjectAccessType::OAT_POST_CREATE | pg_sys::ObjectAccessType::OAT_DROP
        );
        if comes_or_goes && class == pg_sys::RelationRelationId && sub_object > 0 {
            in_cluster(|| ddl::check_field_change(object));
        }
    }
}

/// Runs a guarded check, but only in the cluster's database. A frame without destructors.
unsafe fn in_cluster(check: impl FnOnce() -> Result<(), Report>) {
    // SAFETY: no destructor is live here or in the caller.
    unsafe { pg::callback(|| if database::in_cluster_database() { Ok(check()?) } else { Ok(()) }) }
}
