//! The tablespace of a relation, as a clause of SQL.

use cluster::identifier::quote_identifier;
use pg::strings::text_of;
use pgrx::prelude::*;

/// The TABLESPACE clause that puts a new partition into its parent's tablespace; empty for the default one.
#[allow(unsafe_code)]
pub fn tablespace_clause(parent: pg_sys::Oid) -> String {
    // SAFETY: syscache lookups; a palloc'd name or null.
    let name = unsafe { text_of(pg_sys::get_tablespace_name(pg_sys::get_rel_tablespace(parent))) };
    if name.is_empty() { name } else { format!(" TABLESPACE {}", quote_identifier(&name)) }
}
