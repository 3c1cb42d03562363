//! Reads the bounds of a sequence from PostgreSQL's catalogue.

use cluster::metadata::SequenceBounds;
use pg::Report;
use pgrx::prelude::*;

use crate::catalog::ManagedSequence;

/// A row of pg_sequence, the same in 15 to 18.
#[repr(C)]
struct SequenceRow {
    rel: pg_sys::Oid,
    type_oid: pg_sys::Oid,
    start: i64,
    increment: i64,
    max: i64,
    min: i64,
    cache: i64,
    cycle: bool,
}

/// The bounds that are in force on this node.
#[allow(unsafe_code)]
pub fn bounds_of(sequence: &ManagedSequence) -> Result<SequenceBounds, Report> {
    // SAFETY: a syscache lookup; the row is read before it is given back.
    unsafe {
        let cache = pg_sys::SysCacheIdentifier::SEQRELID as i32;
        let tuple = pg_sys::SearchSysCache1(cache, pg_sys::Datum::from(sequence.rel));
        if tuple.is_null() {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
                format!("sequence with OID {} does not exist", sequence.rel.to_u32()),
            )
            .detail("It may have been dropped by another transaction."));
        }
        let row: *const SequenceRow = pg_sys::GETSTRUCT!(tuple).get().cast();
        let bounds = SequenceBounds {
            first: sequence.first,
            increment: (*row).increment,
            min: (*row).min,
            max: (*row).max,
            cycle: (*row).cycle,
        };
        pg_sys::ReleaseSysCache(tuple);
        Ok(bounds)
    }
}
