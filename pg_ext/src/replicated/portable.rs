//! Refusing values that would not be the same in the other copies of a table.
//!
//! `reg*` values and `tsquery` travel as text, which does not give every value back. A copy
//! would then change another row or none, and a log would stop at an entry that is already committed.

use fdw::TransmissionModes;
use pgrx::prelude::*;
use pgrx::{PgMemoryContexts, PgRelation};

use super::key::Key;
use super::sorting::Transition;
use super::transition::Rows;
use crate::catalog::printed_name;
use crate::lists::text;
use crate::report::Report;

/// A column whose values may contain such types.
struct Column {
    table: pg_sys::Oid,
    number: i16,
    name: String,
    type_oid: pg_sys::Oid,
    /// Other nodes find a row by it.
    identifies: bool,
    /// It is part of a unique key.
    is_unique: bool,
}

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
                check_for_interrupts!();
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

/// Checks a value that a row of a sharded table is to get in a unique key without the distribution columns.
///
/// # Safety
/// `value` is of this type, and not null.
#[allow(unsafe_code)]
pub unsafe fn check_unique_value(
    table: pg_sys::Oid,
    number: i16,
    type_oid: pg_sys::Oid,
    value: pg_sys::Datum,
) -> Result<(), Report> {
    // SAFETY: a guarded look-up gives a name or null; the column has the value's type.
    unsafe {
        let name = text(pg_sys::get_attname(table, number, true));
        Column { table, number, name, type_oid, identifies: false, is_unique: true }
            .check(value, true)
    }
}

fn is_inexact(base: pg_sys::Oid) -> bool {
    base == pg_sys::TSQUERYOID || fdw::names_an_object(base)
}

/// # Safety
/// `relation` is open and locked.
#[allow(unsafe_code)]
unsafe fn columns_of(relation: pg_sys::Relation) -> Vec<Column> {
    // SAFETY: the relation stays open; its bitmap counts attributes from the lowest system column.
    unsafe {
        let table = PgRelation::from_pg(relation);
        let describe = |it: &pg_sys::FormData_pg_attribute| {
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

impl Column {
    /// # Safety
    /// `value` is of the column's type, and not null.
    #[allow(unsafe_code)]
    unsafe fn check(&self, value: pg_sys::Datum, is_new: bool) -> Result<(), Report> {
        let none = pg_sys::InvalidOid;
        // SAFETY: each scalar is given to the guarded functions of its own type.
        unsafe {
            let scalars = fdw::scalars_of(self.type_oid, value);
            for (kind, scalar) in scalars.into_iter().filter(|(kind, _)| is_inexact(*kind)) {
                let (mut output, mut input, mut parameter, mut is_varlena) =
                    (none, none, none, false);
                pg_sys::getTypeOutputInfo(kind, &raw mut output, &raw mut is_varlena);
                pg_sys::getTypeInputInfo(kind, &raw mut input, &raw mut parameter);
                let printed = pg_sys::OidOutputFunctionCall(output, scalar);
                let read_back = || pg_sys::OidInputFunctionCall(input, printed, parameter, -1);
                match kind {
                    // Reading an empty one would raise a notice.
                    pg_sys::TSQUERYOID if !self.is_unique || *printed == 0 => {}
                    pg_sys::TSQUERYOID => {
                        let equals = pg_sys::F_TSQUERY_EQ.into();
                        if pg_sys::OidFunctionCall2Coll(equals, none, scalar, read_back()).value()
                            == 0
                        {
                            return Err(self.regrouped_query());
                        }
                    }
                    // PostgreSQL raises the error for an overloaded name.
                    pg_sys::REGPROCOID | pg_sys::REGOPEROID if is_new => _ = read_back(),
                    _ if is_new || !self.identifies => {}
                    _ if text(printed).parse::<u32>().is_ok_and(|id| id != 0) => {
                        return Err(self.dropped_object());
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn dropped_object(&self) -> Report {
        Report::new(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            format!("cannot change a row of table {} that names a dropped object", printed_name(self.table)),
        )
        .detail(format!("Other nodes find the row by column \"{}\", which holds another OID there.", self.name))
        .hint("Give the table a primary key without that column, or change the row after shardman.unreplicate_table().")
    }

    fn regrouped_query(&self) -> Report {
        Report::new(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            format!(
                "cannot use this tsquery in a unique key of table {}",
                printed_name(self.table)
            ),
        )
        .detail(format!(
            "The value of column \"{}\" would lose parentheses on other nodes.",
            self.name
        ))
        .hint("Cast the value to text and back to tsquery.")
    }
}
