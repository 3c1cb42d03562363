//! Distribution columns of enum types.
//!
//! PostgreSQL hashes the OID of a value, which differs between nodes. So their partition keys get an operator class that
//! hashes the label.

use pg::{Report, syscache};
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use super::queries;

/// Whether a type is an enum itself, and not a domain or container of one.
pub fn is_enum(type_oid: Oid) -> bool {
    syscache::type_kind(type_oid) == pg_sys::TYPTYPE_ENUM
}

/// The operator class that hashes labels.
pub fn label_class() -> Result<Oid, Report> {
    let class = queries::look_up_pinned(
        "SELECT oid FROM pg_opclass WHERE opcname = 'label_ops' AND opcnamespace = 'shardman'::regnamespace",
        &[],
    )?;
    class.ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot distribute a table by an enum",
        )
        .detail("The extension's catalogue on this node is of an earlier release.")
        .hint("Run ALTER EXTENSION shardman UPDATE, and try again.")
    })
}

/// The hash that the label has as text. Stored rows are placed by it.
#[allow(unsafe_code)]
#[pg_extern(sql = false)]
fn hash_label(value: Oid, seed: i64) -> i64 {
    // SAFETY: an enum's value is an OID. Both strings are allocated here, and freed because rows may be routed in
    // long-lived memory.
    unsafe {
        let label = pg_sys::OidOutputFunctionCall(pg_sys::F_ENUM_OUT.into(), value.into());
        let text = pg_sys::cstring_to_text(label);
        let hash = pg_sys::OidFunctionCall2Coll(
            pg_sys::F_HASHTEXTEXTENDED.into(),
            pg_sys::C_COLLATION_OID,
            text.into(),
            seed.into(),
        );
        pg_sys::pfree(label.cast());
        pg_sys::pfree(text.cast());
        hash.value() as i64
    }
}
