//! How other nodes identify a row of a replicated table: by its primary key, or by its whole content.

use pg::lists::oids;
use pgrx::prelude::*;

/// The primary key. A table that has none, or one that is checked late, goes by digests
/// of whole rows (`fdw::RowDigest`), which several rows may have in common.
pub struct Key {
    /// OID of the index.
    pub index: Option<pg_sys::Oid>,
    /// Attribute numbers, in the index's order.
    pub columns: Vec<i16>,
}

impl Key {
    /// The key of an open relation.
    ///
    /// # Safety
    /// `relation` is open and locked.
    #[allow(unsafe_code)]
    pub unsafe fn of(relation: pg_sys::Relation) -> Key {
        let none = Key { index: None, columns: Vec::new() };
        // SAFETY: `relation` is open and locked; rd_pkindex is valid after the list was read, and an index holds its
        // pg_index row with as many key attributes as it says.
        unsafe {
            pg_sys::list_free(pg_sys::RelationGetIndexList(relation));
            let index = (*relation).rd_pkindex;
            if index == pg_sys::InvalidOid {
                return none;
            }
            let opened = pg_sys::index_open(index, pg_sys::AccessShareLock as i32);
            let form = (*opened).rd_index;
            let is_immediate = (*form).indimmediate;
            let count = (*form).indnkeyatts as usize;
            let columns = (*form).indkey.values.as_slice(count).to_vec();
            pg_sys::index_close(opened, pg_sys::AccessShareLock as i32);
            if is_immediate { Key { index: Some(index), columns } } else { none }
        }
    }

    /// The key of a table, which is locked until the transaction ends.
    #[allow(unsafe_code)]
    pub fn of_table(rel: pg_sys::Oid) -> Key {
        // SAFETY: opened with a lock that is kept; an error unwinds to the
        // transaction's end, which closes it.
        unsafe {
            let relation = pg_sys::table_open(rel, pg_sys::AccessShareLock as i32);
            let key = Key::of(relation);
            pg_sys::table_close(relation, pg_sys::NoLock as i32);
            key
        }
    }
}

/// Calls `visit` with each open unique or exclusion index of a relation, and the numbers of its key columns.
///
/// SAFETY: `relation` is open and locked.
#[allow(unsafe_code)]
pub unsafe fn each_unique_index(
    relation: pg_sys::Relation,
    mut visit: impl FnMut(pg_sys::Relation, &[i16]),
) {
    // SAFETY: an open index holds its pg_index row, with as many key attributes as that says.
    unsafe {
        let list = pg_sys::RelationGetIndexList(relation);
        for oid in oids(list) {
            let index = pg_sys::index_open(oid, pg_sys::AccessShareLock as i32);
            let form = (*index).rd_index;
            if (*form).indisunique || (*form).indisexclusion {
                visit(index, (*form).indkey.values.as_slice((*form).indnkeyatts as usize));
            }
            pg_sys::index_close(index, pg_sys::AccessShareLock as i32);
        }
        pg_sys::list_free(list);
    }
}
