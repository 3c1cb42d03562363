//! Parameters whose values are much the same each time: what the sender of a statement computes of the
//! clock, like `now() - interval '1 hour'`, and short lists that it has read first.
//!
//! PostgreSQL plans a statement for any values as if it knew nothing of them, finds that this costs too much, and plans
//! it again each time. So the sender names such parameters in a comment, after the one of [`Share`](super::Share), and
//! the receiver plans for values like those that it has seen.

use std::fmt;

const BEGIN: &str = "/* steady ";
const END: &str = " */ ";

/// Some of a statement's parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Steady {
    /// The parameters' numbers, from 1 on.
    pub parameters: Vec<u16>,
    /// A digest of how the parameters are computed: the same text may stand for an hour here, and for a year there.
    pub digest: u64,
}

impl Steady {
    /// The steady parameters that a statement names, after its first comment.
    pub fn of(statement: &str) -> Option<Steady> {
        let (_, rest) = statement.split_once(END)?;
        let (words, _) = rest.strip_prefix(BEGIN)?.split_once(END)?;
        let mut words = words.split(' ');
        let digest = u64::from_str_radix(words.next()?, 16).ok()?;
        let parameters = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
        Some(Steady { parameters, digest })
    }

    /// The statement that stands after the comment, if there is one.
    pub fn skip(statement: &[u8]) -> &[u8] {
        let end = END.as_bytes();
        match statement.windows(end.len()).position(|part| part == end) {
            Some(at) if statement.starts_with(BEGIN.as_bytes()) => &statement[at + end.len()..],
            _ => statement,
        }
    }
}

impl fmt::Display for Steady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.parameters.is_empty() {
            return Ok(());
        }
        write!(f, "{BEGIN}{:x}", self.digest)?;
        self.parameters.iter().try_for_each(|number| write!(f, " {number}"))?;
        f.write_str(END)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_statement_names_its_steady_parameters() {
        let steady = Steady { parameters: vec![1, 12], digest: 0xabc };
        let text = format!("/* own partitions 1 f */ {steady}SELECT $1, $12");
        assert_eq!(text, "/* own partitions 1 f */ /* steady abc 1 12 */ SELECT $1, $12");
        assert_eq!(Steady::of(&text), Some(steady));
        for other in ["SELECT 1", "/* own partitions 1 f */ SELECT '/* steady abc 1 */ '"] {
            assert_eq!(Steady::of(other), None, "{other}");
        }
        assert_eq!(Steady::default().to_string(), "");
        assert_eq!(Steady::skip(b"/* steady abc 1 */ SELECT $1"), b"SELECT $1");
        assert_eq!(Steady::skip(b"SELECT 1 /* */ "), b"SELECT 1 /* */ ");
    }
}
