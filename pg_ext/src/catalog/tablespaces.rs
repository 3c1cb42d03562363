//! The tablespace of a relation, as a clause of SQL.

use cluster::identifier::quote_identifier;
use pg::syscache;
use pgrx::prelude::*;

/// The TABLESPACE clause that puts a new partition into its parent's tablespace; empty for the default one.
pub fn tablespace_clause(parent: pg_sys::Oid) -> String {
    let name = syscache::tablespace_name_of(parent);
    if name.is_empty() { name } else { format!(" TABLESPACE {}", quote_identifier(&name)) }
}
