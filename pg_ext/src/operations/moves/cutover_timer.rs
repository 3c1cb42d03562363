//! Measures how long each phase of a move's cutover blocks other sessions.

use std::time::Instant;

/// A stopwatch that runs from the cutover's first lock.
pub struct CutoverTimer {
    began: Instant,
    last: Instant,
    parts: Vec<String>,
}

impl CutoverTimer {
    /// Starts the stopwatch.
    pub fn begin() -> Self {
        let now = Instant::now();
        CutoverTimer { began: now, last: now, parts: Vec::new() }
    }

    /// Records the end of the phase `what`.
    pub fn end_phase(&mut self, what: &str) {
        let now = Instant::now();
        self.parts.push(format!("{what} {} ms", (now - self.last).as_millis()));
        self.last = now;
    }

    /// Ends the last phase, `what`, and returns a summary for the server log.
    pub fn end(mut self, what: &str) -> String {
        self.end_phase(what);
        let whole = (self.last - self.began).as_millis();
        format!("its tables were locked for {whole} ms: {}", self.parts.join(", "))
    }
}
