//! The function with which the index scan of a partition picks its own keys from a list.

use fdw::node_statement::HashPartition;
use pg::OrRaise;
use pgrx::prelude::*;

#[allow(unsafe_code)]
#[pg_extern(sql = false)]
fn own_keys(
    list: pgrx::AnyArray,
    table: pg_sys::Oid,
    modulus: i32,
    remainder: i32,
) -> Option<pgrx::AnyArray> {
    // SAFETY: the function is strict, and returns an array of the type of `list`.
    unsafe {
        let own = HashPartition { table, modulus, remainder }.own_keys(list.datum()).or_raise();
        pgrx::AnyArray::from_polymorphic_datum(own, false, list.oid())
    }
}
