//! The bytes of an encrypted connection: records of TLS 1.3.

use std::io;

use aws_lc_rs::aead::{
    AES_128_GCM, AES_256_GCM, Aad, Algorithm, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey,
};
use aws_lc_rs::error::Unspecified;
use rustls::{AlertDescription, ConnectionTrafficSecrets, ExtractedSecrets};

/// The size of a record's header: its type, a version and the length of its body.
pub const HEADER: usize = 5;
/// The most plaintext bytes in one record.
const LONGEST: usize = 16 * 1024;
/// The number of records after which a key becomes less safe (RFC 8446, 5.5).
const MAX_RECORDS_PER_KEY: u64 = 1 << 24;
/// Types of records, as RFC 8446 numbers them.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;
/// A message of the handshake that gives a ticket for another connection.
const TICKET: u8 = 4;
const LONGEST_KEY: usize = 32;
const VECTOR: usize = 12;
const HALF: usize = LONGEST_KEY + VECTOR + 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cipher {
    Aes128 = 1,
    Aes256 = 2,
    Chacha20 = 3,
}

impl Cipher {
    fn algorithm(self) -> &'static Algorithm {
        match self {
            Cipher::Aes128 => &AES_128_GCM,
            Cipher::Aes256 => &AES_256_GCM,
            Cipher::Chacha20 => &CHACHA20_POLY1305,
        }
    }
}

/// The key and counter of one direction.
#[derive(Clone)]
struct Half {
    /// The key, padded with zeros if the cipher's is shorter.
    key: [u8; LONGEST_KEY],
    vector: [u8; VECTOR],
    /// Records so far.
    count: u64,
}

impl Half {
    fn cipher(&self, cipher: Cipher) -> io::Result<LessSafeKey> {
        let algorithm = cipher.algorithm();
        let key = UnboundKey::new(algorithm, &self.key[..algorithm.key_len()]).map_err(failed)?;
        Ok(LessSafeKey::new(key))
    }

    /// The nonce of the next record. Advances the counter.
    fn nonce(&mut self) -> Nonce {
        let mut nonce = self.vector;
        for (byte, count) in nonce[VECTOR - 8..].iter_mut().zip(self.count.to_be_bytes()) {
            *byte ^= count;
        }
        self.count += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

fn failed(_: Unspecified) -> io::Error {
    io::Error::other("an encrypted message is damaged")
}

/// All that another process needs to continue with a connection.
#[derive(Clone)]
pub struct Keys {
    cipher: Cipher,
    sending: Half,
    receiving: Half,
}

impl Keys {
    /// The length of the serialized keys.
    pub const LENGTH: usize = 1 + 2 * HALF;

    pub(crate) fn of(secrets: ExtractedSecrets) -> io::Result<Keys> {
        let (cipher, sending) = half(secrets.tx)?;
        let (_, receiving) = half(secrets.rx)?;
        Ok(Keys { cipher, sending, receiving })
    }

    /// Serializes the keys for [`Keys::from_bytes`].
    pub fn to_bytes(&self) -> [u8; Self::LENGTH] {
        let mut bytes = [0; Self::LENGTH];
        bytes[0] = self.cipher as u8;
        let halves = [&self.sending, &self.receiving];
        for (half, into) in halves.iter().zip(bytes[1..].chunks_mut(HALF)) {
            into[..LONGEST_KEY].copy_from_slice(&half.key);
            into[LONGEST_KEY..LONGEST_KEY + VECTOR].copy_from_slice(&half.vector);
            into[LONGEST_KEY + VECTOR..].copy_from_slice(&half.count.to_ne_bytes());
        }
        bytes
    }

    /// Reads what [`Keys::to_bytes`] has written.
    pub fn from_bytes(bytes: &[u8; Self::LENGTH]) -> Option<Keys> {
        let ciphers = [Cipher::Aes128, Cipher::Aes256, Cipher::Chacha20];
        let cipher = ciphers.into_iter().find(|it| *it as u8 == bytes[0])?;
        let half = |from: usize| {
            let bytes = &bytes[from..from + HALF];
            Some(Half {
                key: bytes[..LONGEST_KEY].try_into().ok()?,
                vector: bytes[LONGEST_KEY..LONGEST_KEY + VECTOR].try_into().ok()?,
                count: u64::from_ne_bytes(bytes[LONGEST_KEY + VECTOR..].try_into().ok()?),
            })
        };
        Some(Keys { cipher, sending: half(1)?, receiving: half(1 + HALF)? })
    }
}

fn half((count, secrets): (u64, ConnectionTrafficSecrets)) -> io::Result<(Cipher, Half)> {
    let (cipher, secret, iv) = match secrets {
        ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (Cipher::Aes128, key, iv),
        ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (Cipher::Aes256, key, iv),
        ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (Cipher::Chacha20, key, iv),
        _ => return Err(io::Error::other("the server has chosen an unknown cipher")),
    };
    let mut key = [0; LONGEST_KEY];
    key[..secret.as_ref().len()].copy_from_slice(secret.as_ref());
    let vector = iv.as_ref().try_into();
    let vector = vector.map_err(|_| io::Error::other("the server has chosen an unknown cipher"))?;
    Ok((cipher, Half { key, vector, count }))
}

/// What was in a record.
pub enum Content<'a> {
    /// The user's bytes.
    Data(&'a [u8]),
    /// Something that the connection itself needs no answer to.
    Nothing,
    /// The server says that it closes.
    End,
}

/// Encrypts and decrypts.
pub struct Records {
    keys: Keys,
    sealing: LessSafeKey,
    opening: LessSafeKey,
}

impl Records {
    /// Continues where the keys' counters stand.
    pub fn new(keys: Keys) -> io::Result<Records> {
        let sealing = keys.sending.cipher(keys.cipher)?;
        let opening = keys.receiving.cipher(keys.cipher)?;
        Ok(Records { keys, sealing, opening })
    }

    /// The keys, for handing the connection over. This object must not be used afterwards.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Whether the connection had better be replaced by another, with new keys.
    pub fn are_worn(&self) -> bool {
        self.keys.sending.count.max(self.keys.receiving.count) >= MAX_RECORDS_PER_KEY
    }

    /// Appends the records for some bytes.
    pub fn encrypt(&mut self, bytes: &[u8], into: &mut Vec<u8>) -> io::Result<()> {
        let tag = self.keys.cipher.algorithm().tag_len();
        for piece in bytes.chunks(LONGEST) {
            let length = u16::try_from(piece.len() + 1 + tag).map_err(io::Error::other)?;
            let [high, low] = length.to_be_bytes();
            let header = [DATA, 3, 3, high, low];
            into.extend_from_slice(&header);
            let body = into.len();
            into.extend_from_slice(piece);
            into.push(DATA);
            let nonce = self.keys.sending.nonce();
            let sealed = &mut into[body..];
            let tag = self.sealing.seal_in_place_separate_tag(nonce, Aad::from(header), sealed);
            into.extend_from_slice(tag.map_err(failed)?.as_ref());
        }
        Ok(())
    }

    /// A record for the bytes that end the connection. It may be thrown away and the connection continue: the next
    /// record takes its place.
    pub fn encrypt_ahead(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut last = Vec::new();
        let count = self.keys.sending.count;
        self.encrypt(bytes, &mut last)?;
        self.keys.sending.count = count;
        Ok(last)
    }

    /// The length of the record at the beginning of some bytes, if it is there whole.
    pub fn length(bytes: &[u8]) -> Option<usize> {
        body_length(bytes).map(|length| HEADER + length).filter(|length| *length <= bytes.len())
    }

    /// Decrypts one record, in its place.
    pub fn decrypt<'a>(&mut self, record: &'a mut [u8]) -> io::Result<Content<'a>> {
        let (header, body) =
            record.split_first_chunk_mut::<HEADER>().ok_or(Unspecified).map_err(failed)?;
        let nonce = self.keys.receiving.nonce();
        let opened = self.opening.open_in_place(nonce, Aad::from(*header), body).map_err(failed)?;
        // The type is after the content, and zeros may be after that.
        let end = opened.iter().rposition(|byte| *byte != 0).unwrap_or_default();
        let kind = opened.get(end).copied();
        match (kind, &opened[..end]) {
            (Some(DATA), data) => Ok(Content::Data(data)),
            (Some(HANDSHAKE), [TICKET, ..]) => Ok(Content::Nothing),
            (Some(ALERT), [_, 0]) => Ok(Content::End),
            (Some(ALERT), [_, reason]) => {
                let reason = AlertDescription::from(*reason);
                Err(io::Error::other(rustls::Error::AlertReceived(reason)))
            }
            _ => Err(io::Error::other("the server has sent a TLS message that is not supported")),
        }
    }
}

/// The body length in the record header at the start of `bytes`, if the header is complete.
pub fn body_length(bytes: &[u8]) -> Option<usize> {
    let length = bytes.get(3..HEADER)?;
    Some(usize::from(u16::from_be_bytes([length[0], length[1]])))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::{Index, select};
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Keys with which a connection reads what it has written itself.
    fn looped_keys(cipher: u8) -> Records {
        let mut bytes = [7; Keys::LENGTH];
        bytes[0] = cipher;
        Records::new(Keys::from_bytes(&bytes).unwrap()).unwrap()
    }

    /// The data in front of the first record that is damaged or incomplete. The keys are handed over after each.
    fn read(mut records: Records, mut stream: &mut [u8]) -> Vec<u8> {
        let mut data = Vec::new();
        while let Some(length) = Records::length(stream) {
            let record = stream.split_off_mut(..length).unwrap();
            let Ok(Content::Data(piece)) = records.decrypt(record) else { break };
            data.extend(piece);
            records = Records::new(Keys::from_bytes(&records.keys().to_bytes()).unwrap()).unwrap();
        }
        data
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn data_arrives_whole_or_up_to_the_damage(
            cipher in 1..=3u8,
            writes in prop::collection::vec((0..3u8, select(&[1, 100, LONGEST, LONGEST + 1][..])), 1..4),
            (place, flipped) in (any::<Index>(), 1..=255u8),
        ) {
            let (mut sender, mut stream, mut sent) = (looped_keys(cipher), Vec::new(), Vec::new());
            for (byte, count) in writes {
                sender.encrypt(&vec![byte; count], &mut stream).unwrap();
                sent.resize(sent.len() + count, byte);
            }
            prop_assert!(read(looped_keys(cipher), &mut stream.clone()) == sent);
            *place.get_mut(&mut stream) ^= flipped;
            let received = read(looped_keys(cipher), &mut stream);
            prop_assert!(received.len() < sent.len() && sent.starts_with(&received));
        }
    }
}
