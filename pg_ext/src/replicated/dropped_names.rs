//! A `reg*` value of a dropped object is only a number, and each copy of its row has another.

use pgrx::PgRelation;
use pgrx::prelude::*;

use super::key::Key;
use super::transition::Rows;
use crate::catalog::printed_name;
use crate::lists::text;
use crate::report::Report;

/// Refuses changes of rows that other nodes would look for by such a number.
///
/// # Safety
/// `relation` is open, and `old` is null or holds rows of it.
#[allow(unsafe_code)]
pub unsafe fn refuse(
    relation: pg_sys::Relation,
    old: *mut pg_sys::Tuplestorestate,
) -> Result<(), Report> {
    // SAFETY: each slot has the relation's descriptor, and is deformed before its arrays are read.
    unsafe {
        let table = PgRelation::from_pg(relation);
        for column in table.tuple_desc().iter().filter(|it| !it.attisdropped && !old.is_null()) {
            if !fdw::names_an_object(pg_sys::getBaseType(column.atttypid)) {
                continue;
            }
            let key = Key::of(relation);
            if key.index.is_some() && !key.columns.contains(&column.attnum) {
                continue;
            }
            let Some(mut rows) = Rows::of((*relation).rd_att, old) else { continue };
            let (mut output, mut is_varlena) = (pg_sys::InvalidOid, false);
            pg_sys::getTypeOutputInfo(column.atttypid, &raw mut output, &raw mut is_varlena);
            let at = column.attnum as usize - 1;
            while let Some(slot) = rows.next() {
                if (*slot).tts_nvalid < column.attnum {
                    pg_sys::slot_getsomeattrs_int(slot, column.attnum.into());
                }
                if !*(*slot).tts_isnull.add(at) {
                    let printed =
                        text(pg_sys::OidOutputFunctionCall(output, *(*slot).tts_values.add(at)));
                    if printed.parse::<u32>().is_ok_and(|id| id != 0) {
                        return Err(refusal(table.oid(), column.name()));
                    }
                }
            }
            rows.end();
        }
    }
    Ok(())
}

fn refusal(table: pg_sys::Oid, column: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("cannot change a row of table {} that names a dropped object", printed_name(table)),
    )
    .detail(format!("Other nodes find the row by column \"{column}\", which holds another OID there."))
    .hint("Give the table a primary key without that column, or change the row after shardman.unreplicate_table().")
}
