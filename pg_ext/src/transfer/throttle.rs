//! Keeping a copy to `shardman.move_rate`.

use std::time::{Duration, Instant};

use super::slots::sleep;
use crate::settings;

/// One sleep at most, in milliseconds: a cancel need not wait longer.
const LONGEST_SLEEP: u64 = 1000;
/// A slow copy takes as many bytes at once as it may in a second, divided by this.
const PIECES_A_SECOND: u64 = 10;

/// How fast a copy may be.
#[derive(Clone, Copy)]
pub struct Pace {
    /// Bytes a second; 0 for any number.
    rate: u64,
    began: Instant,
    bytes: u64,
}

impl Pace {
    /// Of a copy that begins now.
    pub fn begin() -> Pace {
        Pace { rate: settings::move_rate(), began: Instant::now(), bytes: 0 }
    }

    /// How many bytes to take, of as many as there is room for.
    pub fn at_once(&self, room: usize) -> usize {
        match self.rate {
            0 => room,
            rate => room.min((rate / PIECES_A_SECOND) as usize),
        }
    }

    /// Sleeps until so many more bytes are due.
    pub fn keep(&mut self, bytes: u64) {
        self.bytes += bytes;
        if self.rate == 0 {
            return;
        }
        let due = Duration::from_secs_f64(self.bytes as f64 / self.rate as f64);
        loop {
            let left = due.saturating_sub(self.began.elapsed()).as_millis() as u64;
            if left == 0 {
                return;
            }
            sleep(left.min(LONGEST_SLEEP) as i64);
        }
    }
}
