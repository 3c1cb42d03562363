//! Changes as they are kept between a node that has written them and one with replicas of its
//! partitions.
//!
//! A *unit* is what becomes of one transaction at one time: all of its changes, when it is committed
//! or prepared, or the end of one that was prepared. It can be read without what came before it,
//! though PostgreSQL describes a relation only once for all transactions.

use std::collections::{BTreeSet, HashMap};

use super::{Change, Lsn, Malformed, decode};

/// Long units come in several pieces, of about so many bytes.
const PIECE: usize = 1024 * 1024;

/// Part of a unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Messages, for [`messages`].
    pub bytes: Vec<u8>,
    /// In a unit's last piece, the position up to which the server's changes are then known.
    pub end: Option<Lsn>,
}

/// Makes pieces of messages.
#[derive(Debug, Default)]
pub struct Cutter {
    /// The latest Relation message of each relation.
    relations: HashMap<u32, Vec<u8>>,
    /// The relations that the current unit describes.
    described: BTreeSet<u32>,
    bytes: Vec<u8>,
    is_open: bool,
}

impl Cutter {
    /// Whether a unit is not complete.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Takes a message; returns a piece if one is complete.
    pub fn take(&mut self, message: &[u8]) -> Result<Option<Piece>, Malformed> {
        if message.first() == Some(&b'R') {
            let id = number(message, 1)?;
            self.relations.insert(id, message.to_vec());
            self.described.remove(&id);
            return Ok(None);
        }
        self.is_open = true;
        for id in named(message)? {
            if self.described.insert(id) {
                let relation = self.relations.get(&id).ok_or(Malformed)?;
                push(&mut self.bytes, relation);
            }
        }
        push(&mut self.bytes, message);
        let end = match ends_unit(message) {
            true => match decode(message)? {
                Change::Commit { end }
                | Change::Prepare { end, .. }
                | Change::CommitPrepared { end, .. }
                | Change::RollbackPrepared { end, .. } => Some(end),
                _ => return Err(Malformed),
            },
            false if self.bytes.len() < PIECE => return Ok(None),
            false => None,
        };
        if end.is_some() {
            self.described.clear();
            self.is_open = false;
        }
        Ok(Some(Piece { bytes: std::mem::take(&mut self.bytes), end }))
    }
}

/// Whether a message is the last one of its unit.
pub fn ends_unit(message: &[u8]) -> bool {
    matches!(message.first(), Some(b'C' | b'P' | b'K' | b'r'))
}

/// The relations that a change names.
fn named(message: &[u8]) -> Result<Vec<u32>, Malformed> {
    match message.first() {
        Some(b'I' | b'U' | b'D') => Ok(vec![number(message, 1)?]),
        Some(b'T') => match decode(message)? {
            Change::Truncate { relations } => Ok(relations),
            _ => Err(Malformed),
        },
        _ => Ok(Vec::new()),
    }
}

fn number(bytes: &[u8], at: usize) -> Result<u32, Malformed> {
    let four = bytes.get(at..at + 4).ok_or(Malformed)?;
    four.try_into().map(u32::from_be_bytes).map_err(|_| Malformed)
}

fn push(bytes: &mut Vec<u8>, message: &[u8]) {
    bytes.extend((message.len() as u32).to_be_bytes());
    bytes.extend(message);
}

/// The messages in a piece.
pub fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Result<&[u8], Malformed>> {
    std::iter::from_fn(move || {
        if bytes.is_empty() {
            return None;
        }
        let length = number(bytes, 0).unwrap_or(u32::MAX) as usize;
        let Some(message) = length.checked_add(4).and_then(|end| bytes.get(4..end)) else {
            bytes = &[];
            return Some(Err(Malformed));
        };
        bytes = &bytes[4 + length..];
        Some(Ok(message))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELATION: &[u8] = b"R\0\0\0\x07s\0t\0d\0\0";
    const INSERT: &[u8] = b"I\0\0\0\x07N\0\0";

    fn begin() -> Vec<u8> {
        [b"B".as_slice(), &[0; 20]].concat()
    }

    fn commit(end: u64) -> Vec<u8> {
        [b"C".as_slice(), &[0; 9], &end.to_be_bytes(), &[0; 8]].concat()
    }

    fn read(piece: &Piece) -> Vec<Vec<u8>> {
        messages(&piece.bytes).map(|it| it.expect("well-formed").to_vec()).collect()
    }

    #[test]
    fn each_unit_describes_what_it_changes() {
        let mut cutter = Cutter::default();
        let first: Vec<_> = [&begin(), RELATION, INSERT, INSERT]
            .map(|message| cutter.take(message).expect("well-formed"))
            .to_vec();
        assert!(first.iter().all(Option::is_none) && cutter.is_open());
        let piece = cutter.take(&commit(5)).expect("well-formed").expect("it is complete");
        assert_eq!(piece.end, Some(Lsn(5)));
        assert_eq!(read(&piece), [&begin(), RELATION, INSERT, INSERT, &commit(5)]);
        assert!(!cutter.is_open());
        for message in [&begin(), INSERT] {
            assert_eq!(cutter.take(message), Ok(None));
        }
        let piece = cutter.take(&commit(9)).expect("well-formed").expect("it is complete");
        assert_eq!(read(&piece), [&begin(), RELATION, INSERT, &commit(9)]);
    }

    #[test]
    fn a_long_unit_comes_in_pieces_of_which_the_last_has_its_end() {
        let mut cutter = Cutter::default();
        let long = [INSERT, &vec![b'x'; PIECE]].concat();
        let mut pieces = Vec::new();
        for message in [&begin(), RELATION, &long, &long, &commit(5)] {
            pieces.extend(cutter.take(message).expect("well-formed"));
        }
        assert_eq!(pieces.iter().map(|it| it.end).collect::<Vec<_>>(), [None, None, Some(Lsn(5))]);
        assert_eq!(pieces.iter().map(|it| read(it).len()).sum::<usize>(), 5);
    }

    #[test]
    fn a_change_of_what_was_never_described_is_malformed() {
        assert_eq!(Cutter::default().take(INSERT), Err(Malformed));
        assert_eq!(messages(&[0, 0, 0, 9, 1]).next(), Some(Err(Malformed)));
    }
}
