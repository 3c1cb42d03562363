//! PostgreSQL's hash of a partition key: Bob Jenkins's lookup3 with a seed, as little-endian servers compute it.

use cluster::gateway::KeyType;

use super::wire::Value;

const PARTITION_SEED: u64 = 0x7A5B_2236_7996_DCFD;

/// The hash of a key whose earlier columns have the hash `before`, or 0. `None` if the value cannot be read.
pub fn add_column(before: u64, kind: KeyType, value: &Value<'_>) -> Option<u64> {
    let hash = match kind {
        KeyType::Integer => {
            let number = integer(value)?;
            // The halves are combined so that a small bigint hashes like an integer.
            let (low, high) = (number as u32, (number >> 32) as u32);
            hash_bytes(&(low ^ if number < 0 { !high } else { high }).to_le_bytes())
        }
        KeyType::Uuid if !value.is_binary => {
            let digits = std::str::from_utf8(value.bytes).ok()?.replace(['-', '{', '}'], "");
            hash_bytes(&u128::from_str_radix(&digits, 16).ok()?.to_be_bytes())
        }
        KeyType::Text | KeyType::Uuid => hash_bytes(value.bytes),
    };
    let spread = (before << 54).wrapping_add(before >> 7);
    Some(before ^ hash.wrapping_add(0x49A0_F4DD_15E5_A8E3).wrapping_add(spread))
}

fn integer(value: &Value<'_>) -> Option<i64> {
    match (value.is_binary, value.bytes) {
        (false, text) => std::str::from_utf8(text).ok()?.trim().parse().ok(),
        (true, &[a, b]) => Some(i16::from_be_bytes([a, b]).into()),
        (true, &[a, b, c, d]) => Some(i32::from_be_bytes([a, b, c, d]).into()),
        (true, bytes) => Some(i64::from_be_bytes(bytes.try_into().ok()?)),
    }
}

fn hash_bytes(bytes: &[u8]) -> u64 {
    let mut state = [0x9E37_79B9_u32.wrapping_add(bytes.len() as u32).wrapping_add(3_923_095); 3];
    add(&mut state, [(PARTITION_SEED >> 32) as u32, PARTITION_SEED as u32, 0]);
    mix(&mut state);
    let (blocks, rest) = bytes.as_chunks::<12>();
    for block in blocks {
        add(&mut state, words(block));
        mix(&mut state);
    }
    let mut last = [0; 12];
    last[..rest.len()].copy_from_slice(rest);
    let [a, b, c] = words(&last);
    add(&mut state, [a, b, c << 8]);
    for (round, bits) in [14, 11, 25, 16, 4, 14, 24].into_iter().enumerate() {
        let (to, from) = ((round + 2) % 3, (round + 1) % 3);
        state[to] = (state[to] ^ state[from]).wrapping_sub(state[from].rotate_left(bits));
    }
    u64::from(state[1]) << 32 | u64::from(state[2])
}

fn words(block: &[u8; 12]) -> [u32; 3] {
    std::array::from_fn(|at| u32::from_le_bytes(block.as_chunks().0[at]))
}

fn add(state: &mut [u32; 3], words: [u32; 3]) {
    *state = std::array::from_fn(|at| state[at].wrapping_add(words[at]));
}

fn mix(state: &mut [u32; 3]) {
    for (round, bits) in [4, 6, 8, 16, 19, 4].into_iter().enumerate() {
        let (this, next, last) = (round % 3, (round + 1) % 3, (round + 2) % 3);
        state[this] = state[this].wrapping_sub(state[last]) ^ state[last].rotate_left(bits);
        state[last] = state[last].wrapping_add(state[next]);
    }
}
