//! Keeping clear-text passwords off the wire and out of other nodes' logs.

use crate::sql_text::{Piece, pieces};

/// A statement whose password literal is replaced, or `None` if there is none
/// after `offset`: the byte position of the option `PASSWORD` in `statement`.
/// `verifier` is what the server stored; NULL stays as it is.
pub fn replace_password(statement: &str, offset: usize, verifier: &str) -> Option<String> {
    let tail = statement.get(offset..)?;
    let (at, literal) = pieces(tail).find_map(|(at, piece)| match piece {
        Piece::Text(literal) => Some((at, literal)),
        _ => None,
    })?;
    let (before, end) = (&statement[..offset + at], offset + at + literal.len());
    // The U& that gives the literal another reading goes with it.
    let before = before.strip_suffix("U&").or_else(|| before.strip_suffix("u&")).unwrap_or(before);
    let quoted = verifier.replace('\'', "''");
    Some(format!("{before} '{quoted}'{}", &statement[end..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replaced(statement: &str) -> Option<String> {
        let offset = statement.find("PASSWORD").unwrap();
        replace_password(statement, offset, "SCRAM$x")
    }

    #[test]
    fn every_spelling_of_a_literal_is_replaced() {
        for literal in [
            "'secret'",
            "'it''s secret'",
            r"E'it\'s secret'",
            "'top'\n  'secret'",
            "/* it's */ 'secret'",
            "$$secret$$",
            "$a$sec$ret$a$",
            "U&'secret'",
        ] {
            let got = replaced(&format!("CREATE ROLE r PASSWORD {literal} LOGIN")).unwrap();
            assert!(!got.contains("sec"), "{literal}: {got}");
            assert!(
                got.ends_with("'SCRAM$x' LOGIN") && got.starts_with("CREATE ROLE r PASSWORD "),
                "{got}"
            );
        }
    }

    #[test]
    fn no_password_stays_none() {
        assert_eq!(replaced("ALTER ROLE r PASSWORD NULL"), None);
        assert_eq!(replaced("ALTER ROLE r PASSWORD 'open"), None);
    }
}
