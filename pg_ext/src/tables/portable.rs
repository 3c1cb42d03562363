//! Finds values that would not be the same on another node.

use pg::Report;
use pg::relation::printed_name;
use pg::strings::text_of;
use pgrx::prelude::*;

/// A column whose values may contain a `tsquery` or a `reg*` value.
pub struct Column {
    pub table: pg_sys::Oid,
    pub number: i16,
    pub name: String,
    pub type_oid: pg_sys::Oid,
    /// Whether other nodes find a row by this column.
    pub identifies: bool,
    /// Whether the column is part of a unique key.
    pub is_unique: bool,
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
    // SAFETY: a guarded lookup gives a name or null; the column has the value's type.
    unsafe {
        let name = text_of(pg_sys::get_attname(table, number, true));
        Column { table, number, name, type_oid, identifies: false, is_unique: true }
            .check(value, true)
    }
}

/// Whether values of a type may change when they are sent as text.
pub fn is_inexact(base: pg_sys::Oid) -> bool {
    base == pg_sys::TSQUERYOID || fdw::names_an_object(base)
}

impl Column {
    /// # Safety
    /// `value` is of the column's type, and not null.
    #[allow(unsafe_code)]
    pub unsafe fn check(&self, value: pg_sys::Datum, is_new: bool) -> Result<(), Report> {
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
                    _ if text_of(printed).parse::<u32>().is_ok_and(|id| id != 0) => {
                        return Err(self.dropped_object());
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn dropped_object(&self) -> Report {
        Report::not_supported(format!("cannot change a row of table {} that names a dropped object", printed_name(self.table)),
        )
        .detail(format!("Other nodes find the row by column \"{}\", which holds another OID there.", self.name))
        .hint("Give the table a primary key without that column, or change the row after shardman.unreplicate_table().")
    }

    fn regrouped_query(&self) -> Report {
        Report::not_supported(format!(
            "cannot use this tsquery in a unique key of table {}",
            printed_name(self.table)
        ))
        .detail(format!(
            "The value of column \"{}\" would lose parentheses on other nodes.",
            self.name
        ))
        .hint("Cast the value to text and back to tsquery.")
    }
}

/// A value as text. In the transmission modes, that means the same on every node.
///
/// # Safety
/// A value of this type that is not null.
#[allow(unsafe_code)]
pub unsafe fn print(kind: pg_sys::Oid, value: pg_sys::Datum) -> String {
    let (mut output, mut is_varlena) = (pg_sys::InvalidOid, false);
    // SAFETY: the type's own output function is called with the value, and returns a C string.
    unsafe {
        pg_sys::getTypeOutputInfo(kind, &raw mut output, &raw mut is_varlena);
        text_of(pg_sys::OidOutputFunctionCall(output, value))
    }
}
