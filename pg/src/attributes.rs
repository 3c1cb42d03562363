//! Columns of a relation as values.
#![allow(unsafe_code)]

use pgrx::pg_sys;

use crate::compat;
use crate::strings::name_of;
use crate::tuples::system_column;

/// One attribute of a tuple descriptor.
#[derive(Clone, Debug)]
pub struct Attribute {
    /// The attribute number, counted from 1.
    pub number: i16,
    /// The column's name on this server.
    pub name: Vec<u8>,
    /// The column's type.
    pub type_oid: pg_sys::Oid,
    /// Type modifier, -1 for none.
    pub typmod: i32,
    /// Whether the column is generated.
    pub is_generated: bool,
}

/// The attributes that are not dropped, in order.
///
/// # Safety
/// `descriptor` is a valid tuple descriptor.
pub unsafe fn attributes(descriptor: pg_sys::TupleDesc) -> Vec<Attribute> {
    // SAFETY: `descriptor` is valid, so `natts` entries follow its header.
    unsafe {
        compat::attributes(descriptor)
            .iter()
            .filter(|a| !a.attisdropped)
            .map(|a| Attribute {
                number: a.attnum,
                name: name_of(&a.attname),
                type_oid: a.atttypid,
                typmod: a.atttypmod,
                is_generated: a.attgenerated != 0,
            })
            .collect()
    }
}

/// The type and type modifier of the column with this number, which may be a system column.
pub fn column_type(attributes: &[Attribute], number: i32) -> (pg_sys::Oid, i32) {
    let found = attributes.iter().find(|a| i32::from(a.number) == number);
    found.map_or((system_column(number).1, -1), |a| (a.type_oid, a.typmod))
}
