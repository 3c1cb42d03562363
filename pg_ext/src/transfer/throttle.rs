//! Throttles a transfer to `shardman.move_rate`.

use std::time::{Duration, Instant};

use pg::wait::WaitEvent;
use pg::{wait, worker};

use crate::settings;

/// A throttled transfer reads each second's bytes in this many pieces.
const PIECES_A_SECOND: u64 = 10;

/// The rate limit and the progress of one transfer.
#[derive(Clone, Copy)]
pub struct Throttle {
    /// Bytes per second; 0 for no limit.
    rate: u64,
    began: Instant,
    bytes: u64,
}

impl Throttle {
    /// Starts timing a transfer.
    pub fn begin() -> Throttle {
        Throttle { rate: settings::move_rate(), began: Instant::now(), bytes: 0 }
    }

    /// How many bytes to read at once into a buffer of `room` bytes.
    pub fn at_once(&self, room: usize) -> usize {
        match self.rate {
            0 => room,
            rate => room.min((rate / PIECES_A_SECOND) as usize),
        }
    }

    /// Counts `bytes` as transferred, and sleeps until the rate allows them. A reload changes the rate at once.
    pub fn keep(&mut self, bytes: u64) {
        self.bytes += bytes;
        loop {
            if worker::reread_settings() && settings::move_rate() != self.rate {
                *self = Throttle::begin();
            }
            let Some(due) = (self.bytes * 1000).checked_div(self.rate) else { return };
            // Less than a millisecond is carried over to the next call.
            match due.saturating_sub(self.began.elapsed().as_millis() as u64) {
                0 => return,
                left => wait::pause(WaitEvent::Throttle, Duration::from_millis(left)),
            }
        }
    }
}
