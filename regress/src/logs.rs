//! What a server's log must not say, whatever the test was about.

use std::path::Path;

/// Puts the SQLSTATE into each line, where [`Tolerated::first_fault`] looks for it.
pub const LINE_PREFIX: &str = "%m [%p] %e %q%u@%d %a ";

/// The faults that a test causes on purpose.
#[derive(Clone, Debug, Default)]
pub struct Tolerated {
    /// The test ends single processes with SIGKILL. A server that it kills as a whole has no
    /// time to log that.
    pub killed_processes: bool,
    /// Parts of the messages of internal errors.
    pub internal_errors: Vec<String>,
}

impl Tolerated {
    /// The first line that tells of a signal, a panic, an internal error (XX000) or a lock that is given back twice.
    pub fn first_fault<'a>(&self, log: &'a str) -> Option<&'a str> {
        // For the modes of advisory locks it is PostgreSQL's answer to a client.
        let is_unowned_lock =
            |line: &str| line.contains("WARNING:  you don't own a lock of type RowExclusiveLock");
        log.lines().find(|line| {
            self.is_crash(line) || self.is_internal_error(line) || is_unowned_lock(line)
        })
    }

    fn is_crash(&self, line: &str) -> bool {
        let is_killed = self.killed_processes && line.contains("was terminated by signal 9");
        (line.contains("was terminated by signal") && !is_killed)
            || line.contains("PANIC:  ")
            || (line.starts_with("thread '") && line.contains(" panicked at "))
    }

    fn is_internal_error(&self, line: &str) -> bool {
        line.contains("] XX000 ")
            && [" ERROR:  ", " FATAL:  ", " LOG:  fast path "]
                .iter()
                .any(|level| line.contains(level))
            && !self.internal_errors.iter().any(|message| line.contains(message))
    }
}

/// The text of each file in `dir` whose name ends in `.log`, by that name.
pub fn read_all(dir: &Path) -> std::io::Result<Vec<(String, String)>> {
    // Some tests destroy their cluster themselves.
    if !dir.exists() {
        return Ok(Vec::new());
    }
    let mut logs = Vec::new();
    for entry in dir.read_dir()? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".log") {
            logs.push((name, String::from_utf8_lossy(&std::fs::read(entry.path())?).into_owned()));
        }
    }
    Ok(logs)
}

/// Fails the running test if one of the logs tells of a fault, unless it has failed already.
pub fn assert_no_fault(logs: &[(String, String)], tolerated: &Tolerated) {
    for (name, text) in logs {
        if let Some(line) = tolerated.first_fault(text)
            && !std::thread::panicking()
        {
            panic!("a server had a fault, says {name}: {line}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crashes_are_told_from_ordinary_errors() {
        let crash = "x [1] 00000 LOG:  server process (PID 7) was terminated by signal 11: Segm";
        let killed = "x [1] 00000 LOG:  server process (PID 7) was terminated by signal 9: Killed";
        let farewell = "x [1] 57P01 FATAL:  terminating connection due to administrator command";
        let panic = "thread 'raft' (7) panicked at raft/src/thread.rs:1:1:";
        for killed_processes in [false, true] {
            let tolerated = Tolerated { killed_processes, ..Tolerated::default() };
            assert_eq!(tolerated.first_fault(&format!("first\n{crash}\nlast")), Some(crash));
            assert_eq!(tolerated.first_fault(panic), Some(panic));
            assert_eq!(tolerated.first_fault(farewell), None);
            assert_eq!(tolerated.first_fault(killed).is_none(), killed_processes);
        }
    }

    #[test]
    fn an_internal_error_is_a_fault_unless_the_test_names_it() {
        let internal = "x [1] XX000 app@postgres psql ERROR:  cache lookup failed for type 7";
        let quoting = "x [1] 42601 app@postgres psql STATEMENT:  SELECT 'XX000'";
        assert_eq!(Tolerated::default().first_fault(internal), Some(internal));
        assert_eq!(Tolerated::default().first_fault(quoting), None);
        let naming = |message: &str| Tolerated {
            internal_errors: vec![message.to_owned()],
            ..Tolerated::default()
        };
        assert_eq!(naming("cache lookup failed").first_fault(internal), None);
        assert_eq!(naming("something else").first_fault(internal), Some(internal));
    }
}
