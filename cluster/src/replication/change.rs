//! One change of a row, in front of its images.

/// What stands in front of each change that travels to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// A new row follows.
    Insert,
    /// The key of the row as it was follows, then the row as it is.
    Update,
    /// The key of the row as it was follows.
    Delete,
    /// The old key follows of a row that an UPDATE has moved to another partition.
    Moved,
    /// A key follows, then the row that has it now.
    Present,
    /// A key follows that no row has now.
    Absent,
    /// A key follows whose row makes room: its new version comes later, and what refers
    /// to it is left alone.
    Replaced,
    /// All rows are gone.
    Truncate,
    /// A key follows whose row is locked FOR UPDATE and stays as it is. No log has it.
    Lock,
    /// A statement whose changes are yet to come begins to write rows that reference the table. No log has it.
    Mark,
    /// The changes that follow must not have foreign keys act on rows written since the mark. No log has it.
    Guard,
}

impl Change {
    /// Encodes the change as one byte.
    pub fn code(self) -> u8 {
        match self {
            Change::Insert => b'I',
            Change::Update => b'U',
            Change::Delete => b'D',
            Change::Moved => b'M',
            Change::Present => b'P',
            Change::Absent => b'A',
            Change::Replaced => b'R',
            Change::Truncate => b'T',
            Change::Lock => b'L',
            Change::Mark => b'K',
            Change::Guard => b'G',
        }
    }

    /// Whether a key follows.
    pub fn has_key(self) -> bool {
        !matches!(self, Change::Insert | Change::Truncate | Change::Mark | Change::Guard)
    }

    /// Whether a row follows, after the key if there is one.
    pub fn has_row(self) -> bool {
        matches!(self, Change::Insert | Change::Update | Change::Present)
    }

    /// The inverse of [`Change::code`].
    pub fn of_code(code: u8) -> Option<Self> {
        let all = [
            Change::Insert,
            Change::Update,
            Change::Delete,
            Change::Moved,
            Change::Present,
            Change::Absent,
            Change::Replaced,
            Change::Truncate,
            Change::Lock,
            Change::Mark,
            Change::Guard,
        ];
        all.into_iter().find(|change| change.code() == code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_distinct_and_read_back() {
        for code in 0..=u8::MAX {
            if let Some(change) = Change::of_code(code) {
                assert_eq!(change.code(), code);
            }
        }
        assert_eq!((0..=u8::MAX).filter_map(Change::of_code).count(), 11);
    }
}
