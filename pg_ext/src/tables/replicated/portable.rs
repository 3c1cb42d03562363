//! Refusing values that would not be the same in the other copies of a table.
//!
//! `reg*` values and `tsquery` travel as text, which does not give every value back. A copy
//! would then change another row or none, and a log would stop at an entry that is already committed.

use fdw::TransmissionModes;
use pg::Report;
use pg::transition::Rows;
use pgrx::prelude::*;
use pgrx::{PgMemoryContexts, PgRelation};

use super::key::Key;
use super::partitioned_transition::Transition;
use crate::tables::portable::{Column, is_inexact};

/// Checks the rows that a statement has removed and written.
///
/// # Safety
/// `relation` is open, and each transition table is null or holds rows of it.
#[allow(unsafe_code)]
pub unsafe fn check(relation: pg_sys::Relation, [old, new]: Transition) -> Result<(), Report> {
    // SAFETY: each slot has the relation's descriptor, and is deformed before its arrays are read. Nothing
    // that is allocated for a value outlives its check.
    unsafe {
        let columns = columns_of(relation);
        let Some(last) = columns.last() else { return Ok(()) };
        let modes = TransmissionModes::enter(None);
        let mut memory = PgMemoryContexts::new("shardman value check");
        for (store, is_new) in [(old, false), (new, true)] {
            let Some(mut rows) = Rows::of((*relation).rd_att, store) else { continue };
            while let Some(slot) = rows.next() {
                check_for_interrupts();
                pg_sys::slot_getsomeattrs_int(slot, last.number.into());
                for column in &columns {
                    let at = column.number as usize - 1;
                    if !*(*slot).tts_isnull.add(at) {
                        memory.switch_to(|_| column.check(*(*slot).tts_values.add(at), is_new))?;
                    }
                }
                memory.reset();
            }
            rows.end();
        }
        modes.leave();
    }
    Ok(())
}

/// # Safety
/// `relation` is open and locked.
#[allow(unsafe_code)]
unsafe fn columns_of(relation: pg_sys::Relation) -> Vec<Column> {
    // SAFETY: the relation stays open; its bitmap counts attributes from the lowest system column.
    unsafe {
        let table = PgRelation::from_pg(relation);
        let describe = |it: pg_sys::FormData_pg_attribute| {
            let key = Key::of(relation);
            let kind = pg_sys::IndexAttrBitmapKind::INDEX_ATTR_BITMAP_KEY;
            let unique = pg_sys::RelationGetIndexAttrBitmap(relation, kind);
            let bit = i32::from(it.attnum) - pg_sys::FirstLowInvalidHeapAttributeNumber;
            Column {
                table: table.oid(),
                number: it.attnum,
                name: it.name().to_owned(),
                type_oid: it.atttypid,
                identifies: key.index.is_none() || key.columns.contains(&it.attnum),
                is_unique: pg_sys::bms_is_member(bit, unique),
            }
        };
        let descriptor = table.tuple_desc();
        let columns = descriptor.iter().filter(|it| !it.attisdropped);
        columns
            .filter(|it| fdw::find_within(it.atttypid, &is_inexact).is_some())
            .map(describe)
            .collect()
    }
}
