//! The statements of a script that pg_dump wrote for a schema.
//!
//! Strings, function bodies and quoted names can hold any text, including lines that look like
//! pg_dump's own. So a script is never read by lines, and is changed only by replacing whole tokens.

use std::ops::Range;

use anyhow::bail;
use cluster::identifier::{Qualified, parse_qualified_name};
use cluster::sql_text::{Piece, pieces};

/// The one form in which the dump compares and writes the names of tables.
pub fn qualified(schema: &str, name: &str) -> String {
    Qualified(schema, name).to_string()
}

/// A replacement for a byte range of the script.
pub struct Edit {
    pub range: Range<usize>,
    pub text: String,
}

/// The script with the edits, which must not overlap.
pub fn edited(script: &str, mut edits: Vec<Edit>) -> String {
    edits.sort_by_key(|edit| edit.range.start);
    let (mut written, mut done) = (String::with_capacity(script.len()), 0);
    for Edit { range, text } in edits {
        written.extend([&script[done..range.start], &text]);
        done = range.end;
    }
    written + &script[done..]
}

/// The tokens up to and including a semicolon. Rules and `BEGIN ATOMIC` bodies fall into several
/// such statements; that does no harm, since they cannot hold the DDL that a dump rewrites.
pub struct Statement<'a> {
    script: &'a str,
    tokens: Vec<Range<usize>>,
}

/// Splits a script. Comments and psql's commands belong to no statement.
pub fn statements(script: &str) -> anyhow::Result<Vec<Statement<'_>>> {
    let (mut found, mut tokens) = (Vec::new(), Vec::new());
    let mut command_end = 0;
    for (at, piece) in pieces(script) {
        let length = match piece {
            Piece::Word(text) | Piece::Name(text) | Piece::Text(text) => text.len(),
            Piece::Sign(sign) => sign.len_utf8(),
            Piece::Open => bail!("pg_dump's output ends within a string, a name or a comment"),
        };
        match piece {
            _ if at < command_end => {}
            Piece::Sign('\\') => {
                command_end = script[at..].find('\n').map_or(script.len(), |end| at + end);
            }
            _ => tokens.push(at..at + length),
        }
        if piece == Piece::Sign(';') && at >= command_end {
            found.push(Statement { script, tokens: std::mem::take(&mut tokens) });
        }
    }
    if !tokens.is_empty() {
        bail!("pg_dump's output ends within a statement");
    }
    Ok(found)
}

impl<'a> Statement<'a> {
    /// The index of the final semicolon.
    pub fn last(&self) -> usize {
        self.tokens.len() - 1
    }

    /// The text of a token; empty beyond the statement's end.
    pub fn token(&self, at: usize) -> &'a str {
        self.tokens.get(at).map_or("", |range| &self.script[range.clone()])
    }

    /// If the tokens from `at` on are `words`, the index after them. pg_dump writes key words in
    /// upper case and unquoted names in lower case, so neither is taken for the other.
    pub fn after(&self, at: usize, words: &str) -> Option<usize> {
        words.split(' ').try_fold(at, |at, word| (self.token(at) == word).then_some(at + 1))
    }

    /// The index of the first occurrence of `words` outside parentheses, from `from` on.
    pub fn find(&self, from: usize, words: &str) -> Option<usize> {
        let mut at = from;
        while at < self.last() {
            if self.after(at, words).is_some() {
                return Some(at);
            }
            at = self.closing(at).unwrap_or(at) + 1;
        }
        None
    }

    /// The parenthesis that closes the one at `open`; `None` if there is none at `open`.
    pub fn closing(&self, open: usize) -> Option<usize> {
        let mut depth = 1;
        (self.after(open, "(")?..self.last()).find(|at| {
            depth += i32::from(self.token(*at) == "(") - i32::from(self.token(*at) == ")");
            depth == 0
        })
    }

    /// The [`qualified`] name that begins at `at`, and the index after it.
    pub fn table(&self, at: usize) -> Option<(String, usize)> {
        let end = self.after(at + 1, ".").filter(|name| *name < self.last())? + 1;
        let (schema, name) = parse_qualified_name(self.text(at..end)).ok()?;
        Some((qualified(&schema?, &name), end))
    }

    /// The text of some tokens, with all that is between them.
    pub fn text(&self, tokens: Range<usize>) -> &'a str {
        &self.script[self.bytes(tokens)]
    }

    /// Replaces some tokens.
    pub fn replace(&self, tokens: Range<usize>, text: String) -> Edit {
        Edit { range: self.bytes(tokens), text }
    }

    /// Adds a text directly after a token.
    pub fn append(&self, token: usize, text: String) -> Edit {
        let end = self.tokens[token].end;
        Edit { range: end..end, text }
    }

    /// Removes one token and the blanks after it.
    pub fn remove_token(&self, token: usize) -> Edit {
        let range = self.tokens[token].start..self.tokens[token + 1].start;
        Edit { range, text: String::new() }
    }

    /// Removes the whole statement.
    pub fn remove(&self) -> Edit {
        self.replace(0..self.tokens.len(), String::new())
    }

    /// The byte after the semicolon.
    pub fn end(&self) -> usize {
        self.tokens[self.last()].end
    }

    fn bytes(&self, tokens: Range<usize>) -> Range<usize> {
        self.tokens[tokens.start].start..self.tokens[tokens.end - 1].end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_ends_no_statement() {
        let script = "\\restrict k\n-- a; 'b\nSELECT ';\r\n', $_$ ; $$ $_$;\nCOPY \"a\"\";\".\"\nb\" (c);\n\\unrestrict k\n";
        let found = statements(script).unwrap();
        assert_eq!(found.len(), 2);
        assert_eq!(found[0].text(0..found[0].last()), "SELECT ';\r\n', $_$ ; $$ $_$");
        assert_eq!(found[1].table(1), Some((qualified("a\";", "\nb"), 4)));
    }

    #[test]
    fn words_within_parentheses_are_not_found() {
        let found = statements("A (B (C) B) B C;").unwrap();
        assert_eq!(found[0].closing(1), Some(7));
        assert_eq!(found[0].find(0, "B"), Some(8));
        assert_eq!(found[0].find(0, "C B"), None);
    }

    #[test]
    fn a_script_that_was_cut_short_is_an_error() {
        assert!(statements("SELECT 'a;").is_err());
        assert!(statements("SELECT 1; SELECT").is_err());
    }
}
