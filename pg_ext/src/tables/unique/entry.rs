//! What the table of a key holds of a row.
#![allow(unsafe_code)]

use std::ptr::null_mut;
use std::rc::Rc;

use cluster::environment::{EXACT_FLOATS, HEX_BYTES};
use fdw::TransmissionModes;
use pg::Report;
use pgrx::pg_sys::{self, Datum, HeapTuple, TupleDesc, TupleTableSlot};

use super::key::{Column, Key};
use crate::tables::portable::check_unique_value;

/// A value that outlives the row it was in. Equal ones are the same byte for byte.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Value {
    /// NULL.
    Null,
    /// A value that is passed by value.
    Word(usize),
    /// A value that is passed by reference, in memory that is aligned for any type.
    Bytes(Rc<[u64]>),
}

impl Value {
    /// Copies a value, detoasting it.
    ///
    /// # Safety
    /// A value of this column, unless it is null.
    pub unsafe fn copy(column: &Column, value: Datum, is_null: bool) -> Value {
        if is_null {
            return Value::Null;
        }
        if column.is_by_value {
            return Value::Word(value.value());
        }
        // SAFETY: `value` is of the column's type; as many bytes as the type or the value says.
        unsafe {
            let (start, size) = match column.length {
                -1 => {
                    let mut whole = pg_sys::pg_detoast_datum(value.cast_mut_ptr());
                    if column.is_array {
                        whole = without_unused_bitmap(whole.cast()).cast();
                    }
                    (whole.cast::<u8>().cast_const(), pg_sys::VARSIZE_ANY!(whole).get() as usize)
                }
                -2 => {
                    let text = std::ffi::CStr::from_ptr(value.cast_mut_ptr());
                    (text.as_ptr().cast(), text.to_bytes_with_nul().len())
                }
                length => (value.cast_mut_ptr::<u8>().cast_const(), length as usize),
            };
            let mut words = vec![0u64; size.div_ceil(size_of::<u64>())];
            words.as_mut_ptr().cast::<u8>().copy_from_nonoverlapping(start, size);
            Value::Bytes(words.into())
        }
    }

    /// The value as a Datum, which is valid as long as `self`.
    pub fn datum(&self) -> Datum {
        match self {
            Value::Null => Datum::null(),
            Value::Word(word) => Datum::from(*word),
            Value::Bytes(words) => Datum::from(words.as_ptr()),
        }
    }
}

/// The array as it comes back from another node. A slice or an assignment keeps the bitmap of NULLs when none is left.
///
/// SAFETY: a detoasted array.
unsafe fn without_unused_bitmap(array: *mut pg_sys::ArrayType) -> *mut pg_sys::ArrayType {
    // SAFETY: an array's header is followed by `ndim` lengths and as many lower bounds.
    unsafe {
        let pg_sys::ArrayType { ndim, dataoffset, elemtype, .. } = *array;
        if dataoffset == 0 || pg_sys::array_contains_nulls(array) {
            return array;
        }
        let (mut length, mut by_value, mut align) = (0, false, 0);
        pg_sys::get_typlenbyvalalign(elemtype, &mut length, &mut by_value, &mut align);
        let (length, mut values, mut count) = (length.into(), null_mut(), 0);
        pg_sys::deconstruct_array(
            array,
            elemtype,
            length,
            by_value,
            align,
            &mut values,
            null_mut(),
            &mut count,
        );
        let lengths = array.add(1).cast::<i32>();
        let bounds = lengths.add(ndim as usize);
        pg_sys::construct_md_array(
            values,
            null_mut(),
            ndim,
            lengths,
            bounds,
            elemtype,
            length,
            by_value,
            align,
        )
    }
}

/// The columns of a key, then the distribution columns.
pub type Entry = Vec<Value>;

/// The entry of a row. One that a partial index leaves out has none, nor one with a NULL in the key if those are
/// distinct: such rows conflict with no other.
///
/// # Safety
/// A row of the key's table, and its descriptor.
pub unsafe fn entry_of(key: &Key, descriptor: TupleDesc, row: HeapTuple) -> Option<Entry> {
    // SAFETY: `row` matches `descriptor`; the slot has all columns, and is dropped after they are copied.
    let entry = unsafe {
        let slot = pg_sys::MakeSingleTupleTableSlot(descriptor, &raw const pg_sys::TTSOpsHeapTuple);
        pg_sys::ExecStoreHeapTuple(row, slot, false);
        pg_sys::slot_getallattrs(slot);
        let stored = |column: &Column| {
            let at = column.number as usize - 1;
            Value::copy(column, *(*slot).tts_values.add(at), *(*slot).tts_isnull.add(at))
        };
        // A row's entry is computed again to delete it, and casts that PostgreSQL takes for immutable follow these
        // settings.
        let mut entry = match key.is_computed {
            true => TransmissionModes::within(&[EXACT_FLOATS, HEX_BYTES], || compute(key, slot)),
            false => Some(Vec::new()),
        };
        if let Some(entry) = &mut entry {
            entry.extend(key.columns[entry.len()..].iter().map(stored));
        }
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        entry
    };
    entry.filter(|entry| !key.are_nulls_distinct || !entry[..key.width].contains(&Value::Null))
}

/// Refuses a new entry that would not equal its row once one of the two has gone to another node.
pub fn check_portable(key: &Key, entry: &Entry) -> Result<(), Report> {
    let values = key.columns.iter().zip(entry);
    let mut doubtful =
        values.filter(|(it, value)| it.has_tsquery && it.number > 0 && **value != Value::Null);
    // SAFETY: an entry has a value of each column's type.
    doubtful.try_for_each(|(it, value)| unsafe {
        check_unique_value(key.rel, it.number, it.type_oid, value.datum())
    })
}

/// Computes the index values of a row; `None` if the index's condition excludes it.
///
/// SAFETY: the slot holds a row of the key's table.
unsafe fn compute(key: &Key, slot: *mut TupleTableSlot) -> Option<Entry> {
    const MAX_COLUMNS: usize = pg_sys::INDEX_MAX_KEYS as usize;
    let (mut values, mut nulls) = ([Datum::null(); MAX_COLUMNS], [true; MAX_COLUMNS]);
    // SAFETY: the slot holds a row of the index's table; all lives in the executor's state, out of which the values are
    // copied.
    unsafe {
        let estate = pg_sys::CreateExecutorState();
        let outer = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
        let index = pg_sys::index_open(key.index, pg_sys::AccessShareLock as i32);
        let info = pg_sys::BuildIndexInfo(index);
        pg_sys::index_close(index, pg_sys::NoLock as i32);
        let context = pg_sys::MakePerTupleExprContext(estate);
        (*context).ecxt_scantuple = slot;
        let condition = pg_sys::ExecPrepareQual((*info).ii_Predicate, estate);
        let entry = pg_sys::ExecQual(condition, context).then(|| {
            pg_sys::FormIndexDatum(info, slot, estate, values.as_mut_ptr(), nulls.as_mut_ptr());
            (0..key.width).map(|at| Value::copy(&key.columns[at], values[at], nulls[at])).collect()
        });
        pg_sys::MemoryContextSwitchTo(outer);
        pg_sys::FreeExecutorState(estate);
        entry
    }
}

/// A value of a table's row type as a row.
///
/// # Safety
/// `value` is a composite value, and not null.
pub unsafe fn row_of(value: Datum) -> pg_sys::HeapTupleData {
    // SAFETY: `value` is a composite value, and not null.
    unsafe {
        let whole = pg_sys::pg_detoast_datum(value.cast_mut_ptr());
        let t_len = pg_sys::VARSIZE_ANY!(whole).get() as u32;
        pg_sys::HeapTupleData { t_len, t_data: whole.cast(), ..Default::default() }
    }
}
