//! The last message of a connection. Its sender may have nothing but its bytes: a signal
//! handler, or a process that closes what others have left.

use std::io;

use crate::{Keys, Records};

const TERMINATE: [u8; 5] = [b'X', 0, 0, 0, 4];
/// The size of an encrypted Terminate message, with record header, content type and authentication tag.
const LONGEST: usize = 5 + TERMINATE.len() + 1 + 16;
const WORDS: usize = 4;

/// A Terminate message, encoded as the server expects the next message.
#[derive(Clone, Copy)]
pub struct Goodbye {
    length: usize,
    bytes: [u8; LONGEST],
}

impl Goodbye {
    /// Builds the message without advancing the keys' counters: nothing is sent after it.
    pub fn new(records: Option<&mut Records>) -> io::Result<Goodbye> {
        let mut bytes = [0; LONGEST];
        let Some(records) = records else {
            bytes[..TERMINATE.len()].copy_from_slice(&TERMINATE);
            return Ok(Goodbye { length: TERMINATE.len(), bytes });
        };
        let sealed = records.encrypt_ahead(&TERMINATE)?;
        let place = bytes.get_mut(..sealed.len()).ok_or_else(|| io::Error::other("too long"))?;
        place.copy_from_slice(&sealed);
        Ok(Goodbye { length: sealed.len(), bytes })
    }

    /// Builds the message with keys received from another process.
    pub fn with_keys(keys: Option<Keys>) -> io::Result<Goodbye> {
        Goodbye::new(keys.map(Records::new).transpose()?.as_mut())
    }

    /// What to send.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.length]
    }

    /// Packs the message for atomics, which a signal handler may read.
    pub fn to_words(self) -> [u64; WORDS] {
        let mut words = [[0; 8]; WORDS];
        words.as_flattened_mut()[0] = self.length as u8;
        words.as_flattened_mut()[1..=LONGEST].copy_from_slice(&self.bytes);
        words.map(u64::from_ne_bytes)
    }

    /// Reads what [`Goodbye::to_words`] has written. Allocates nothing.
    pub fn from_words(words: [u64; WORDS]) -> Goodbye {
        let words = words.map(u64::to_ne_bytes);
        let mut bytes = [0; LONGEST];
        bytes.copy_from_slice(&words.as_flattened()[1..=LONGEST]);
        Goodbye { length: usize::from(words.as_flattened()[0]).min(LONGEST), bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_survives_as_words() {
        let plain = Goodbye::with_keys(None).unwrap();
        assert_eq!(Goodbye::from_words(plain.to_words()).bytes(), TERMINATE);
    }
}
