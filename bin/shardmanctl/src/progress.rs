//! Progress reports of long commands, on standard error: one line that is overwritten on a terminal, and periodic new
//! lines elsewhere, such as in a log.

use std::io::{self, IsTerminal, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::output::Output;

/// The intervals between new lines, and between updates of an overwritten line.
const PERIODS: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(200));

/// The unit in which progress is counted.
#[derive(Clone, Copy)]
pub enum Unit {
    Bytes,
    Lines,
}

/// The progress of an operation that has one or more concurrent parts.
pub struct Progress {
    unit: Unit,
    form: Form,
    state: Mutex<State>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Silent,
    Lines,
    WrittenOver,
}

struct State {
    what: String,
    /// The amount done and the total, for each part.
    parts: Vec<(u64, u64)>,
    /// When the last line was written, or else when the operation began.
    written: Instant,
}

impl Progress {
    /// Begins to report progress. Nothing is shown if the output is JSON.
    pub fn begin(what: String, parts: usize, unit: Unit, output: Output) -> Progress {
        let form = match (output.is_json, io::stderr().is_terminal()) {
            (true, _) => Form::Silent,
            (false, true) => Form::WrittenOver,
            (false, false) => Form::Lines,
        };
        let state = State { what, parts: vec![(0, 0); parts], written: Instant::now() };
        Progress { unit, form, state: Mutex::new(state) }
    }

    /// Announces the operation at once.
    pub fn announced(self) -> Progress {
        if self.form != Form::Silent {
            self.write(&self.state().what);
        }
        self
    }

    /// Changes the description of the operation.
    pub fn turn_to(&self, what: String) {
        self.state().what = what;
    }

    /// Records the progress of one part. `total` is 0 while it is unknown.
    pub fn set(&self, part: usize, done: u64, total: u64) {
        let mut state = self.state();
        if let Some(share) = state.parts.get_mut(part) {
            *share = (done, total);
        }
        let period = match self.form {
            Form::Silent => return,
            Form::Lines => PERIODS.0,
            Form::WrittenOver => PERIODS.1,
        };
        if state.written.elapsed() >= period {
            state.written = Instant::now();
            self.write(&line(&state.what, &state.parts, self.unit));
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A thread that panicked leaves nothing worse than an outdated line.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, line: &str) {
        let mut stderr = io::stderr().lock();
        let written = match self.form {
            Form::WrittenOver => write!(stderr, "\r\x1b[K{line}"),
            _ => writeln!(stderr, "{line}"),
        };
        // A closed standard error is no reason to end the command.
        written.and_then(|()| stderr.flush()).unwrap_or_default();
    }
}

impl Drop for Progress {
    /// The last state stays on the terminal, and what comes next begins a line.
    fn drop(&mut self) {
        if self.form == Form::WrittenOver {
            let state = self.state();
            self.write(&(line(&state.what, &state.parts, self.unit) + "\n"));
        }
    }
}

fn line(what: &str, parts: &[(u64, u64)], unit: Unit) -> String {
    let done: u64 = parts.iter().map(|(done, _)| done).sum();
    let total: u64 = parts.iter().map(|(_, total)| total).sum();
    let is_known = parts.iter().all(|(_, total)| *total > 0);
    let amount = |count| match unit {
        Unit::Bytes => size(count),
        Unit::Lines => format!("{count} lines"),
    };
    match is_known {
        true => format!("{what}: {} % of {}", (100 * done / total).min(100), amount(total)),
        false => format!("{what}: {}", amount(done)),
    }
}

/// Bytes as pg_size_pretty() prints them.
fn size(bytes: u64) -> String {
    let (mut count, mut units) = (bytes, ["bytes", "kB", "MB", "GB", "TB"].iter());
    let mut unit = units.next();
    while count >= 10 * 1024 {
        let Some(next) = units.next() else { break };
        (count, unit) = (count / 1024, Some(next));
    }
    format!("{count} {}", unit.unwrap_or(&"bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_shown_together() {
        let mebibyte = 1 << 20;
        let parts = [(5 * mebibyte, 20 * mebibyte), (10 * mebibyte, 10 * mebibyte)];
        assert_eq!(line("copying", &parts, Unit::Bytes), "copying: 50 % of 30 MB");
        // While the total of one part is unknown, so is the overall total.
        assert_eq!(line("copying", &[(5, 20), (7, 0)], Unit::Bytes), "copying: 12 bytes");
        // Where the total is an estimate there may be more.
        assert_eq!(line("dumping", &[(7, 5)], Unit::Lines), "dumping: 100 % of 5 lines");
    }

    #[test]
    fn sizes_are_postgresqls() {
        let shown = [0, 10_239, 10_240, 11 << 20, 3 << 40, 90 << 50].map(size);
        assert_eq!(shown, ["0 bytes", "10239 bytes", "10 kB", "11 MB", "3072 GB", "92160 TB"]);
    }
}
