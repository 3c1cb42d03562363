//! One form for keys that are equal and print differently, as 1.0 and 1 do.

use pgrx::pg_sys::{self, AsPgCStr};

use super::key::{Column, End, ForeignKey};
use super::lookup::{Values, reading_values};
use crate::catalog::value_hash::ValueHash;

/// Stands for all keys that the referenced columns take for equal. Two other keys may share it, too, so it only
/// tells which keys differ.
#[derive(PartialEq, Eq, Hash)]
pub struct Canonical(Vec<String>);

impl Canonical {
    /// The form of a key's values.
    pub fn of(key: &ForeignKey, values: &Values) -> Canonical {
        let form = |(column, text): (&Column, &String)| {
            hash(key.rel(End::Referenced), column, text)
                .map_or_else(|| text.clone(), |it| it.to_string())
        };
        Canonical(key.columns(End::Referenced).zip(values).map(form).collect())
    }
}

/// Hashes a value. `None` if its text must serve instead: the type has no hash, or only one text for each value.
#[allow(unsafe_code)]
fn hash(table: pg_sys::Oid, column: &Column, text: &str) -> Option<u64> {
    let (mut kind, mut typmod, mut collation, mut input, mut parameter) = Default::default();
    // SAFETY: guarded lookups of a column that a constraint names; the hash gets the result of its type's input
    // function.
    unsafe {
        pg_sys::get_atttypetypmodcoll(table, column.number, &mut kind, &mut typmod, &mut collation);
        let kind = pg_sys::getBaseType(kind);
        if pg_sys::get_typbyval(kind) && ![pg_sys::FLOAT4OID, pg_sys::FLOAT8OID].contains(&kind) {
            return None;
        }
        let hash = ValueHash::of(kind, collation)?;
        pg_sys::getTypeInputInfo(kind, &mut input, &mut parameter);
        let value = reading_values(|| {
            pg_sys::OidInputFunctionCall(input, text.as_pg_cstr(), parameter, -1)
        });
        Some(hash.add(0, value))
    }
}
