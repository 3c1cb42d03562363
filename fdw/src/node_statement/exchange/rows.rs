//! Rows on their way: minimal tuples, each beginning at a multiple of eight bytes.
#![allow(unsafe_code)]

use pgrx::pg_sys;

/// The alignment of each row in a block.
pub const ALIGNMENT: usize = size_of::<u64>();
/// The greatest size of a row or block.
const LONGEST: usize = 1 << 30;

/// A block of rows.
#[derive(Default)]
pub struct Rows {
    room: Vec<u64>,
    /// The byte offset of the next row.
    at: usize,
    end: usize,
}

impl Rows {
    /// Discards the contents and returns a buffer for a block of `size` bytes; `None` if that is too large.
    pub fn make_room(&mut self, size: usize) -> Option<&mut [u8]> {
        (self.at, self.end) = (0, 0);
        if size > LONGEST {
            return None;
        }
        let words = size.div_ceil(ALIGNMENT);
        if self.room.len() < words {
            self.room.resize(words, 0);
        }
        self.end = size;
        // SAFETY: `room` has at least `size` initialised bytes.
        Some(unsafe { std::slice::from_raw_parts_mut(self.room.as_mut_ptr().cast(), size) })
    }

    /// The next row, valid until [`Rows::make_room`]; null at the end or if the data is not a row. Has no destructor,
    /// and raises nothing.
    pub fn next(&mut self) -> pg_sys::MinimalTuple {
        let left = self.end - self.at;
        if left < size_of::<pg_sys::MinimalTupleData>() {
            return std::ptr::null_mut();
        }
        // SAFETY: within the room, at a multiple of eight bytes.
        let (row, length) = unsafe {
            let row = self.room.as_mut_ptr().byte_add(self.at).cast::<pg_sys::MinimalTupleData>();
            (row, (*row).t_len as usize)
        };
        if length < size_of::<pg_sys::MinimalTupleData>() || length > left {
            return std::ptr::null_mut();
        }
        self.at = (self.at + length.next_multiple_of(ALIGNMENT)).min(self.end);
        row
    }

    /// Whether all rows have been returned.
    pub fn is_empty(&self) -> bool {
        self.at == self.end
    }
}
