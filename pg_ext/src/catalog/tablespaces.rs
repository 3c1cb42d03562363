//! The tablespace of a relation, as a clause of SQL.

use cluster::identifier::quote_identifier;
use pg::strings::text_of;
use pgrx::prelude::*;

/// What puts a new partition beside the others of its parent: a clause of CREATE TABLE, or
/// nothing.
#[allow(unsafe_code)]
pub fn tablespace_clause(parent: pg_sys::Oid) -> String {
    // SAFETY: syscache look-ups; a palloc'd name or null.
    let name = unsafe { text_of(pg_sys::get_tablespace_name(pg_sys::get_rel_tablespace(parent))) };
    if name.is_empty() { name } else { format!(" TABLESPACE {}", quote_identifier(&name)) }
}
