//! How long the switch of a move keeps others waiting, and with what.

use std::time::Instant;

/// A watch that runs from the first lock on.
pub struct Pause {
    began: Instant,
    last: Instant,
    parts: Vec<String>,
}

impl Pause {
    /// Starts it.
    pub fn begin() -> Self {
        let now = Instant::now();
        Pause { began: now, last: now, parts: Vec::new() }
    }

    /// Notes what the time since the last note was spent on.
    pub fn note(&mut self, what: &str) {
        let now = Instant::now();
        self.parts.push(format!("{what} {} ms", (now - self.last).as_millis()));
        self.last = now;
    }

    /// The whole of it, for the server's log; `what` came last.
    pub fn end(mut self, what: &str) -> String {
        self.note(what);
        let whole = (self.last - self.began).as_millis();
        format!("its tables were locked for {whole} ms: {}", self.parts.join(", "))
    }
}
