//! The text of SQL, piece by piece: as much of its grammar as it takes to tell names, strings and
//! comments apart.

use crate::identifier::{is_blank, is_of_word, parse_qualified_name};

/// A piece of a text. Blanks and comments are none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Piece<'a> {
    /// A key word, a number or a name without quotes.
    Word(&'a str),
    /// A name with its quotes.
    Name(&'a str),
    /// A string with its quotes or dollars, and with its continuations on later lines.
    Text(&'a str),
    /// Any other character.
    Sign(char),
    /// The rest, which begins a string, a name or a comment and does not end it.
    Open,
}

impl Piece<'_> {
    /// Whether the piece is that key word.
    pub fn is(&self, key_word: &str) -> bool {
        matches!(self, Piece::Word(word) if word.eq_ignore_ascii_case(key_word))
    }
}

/// The pieces of a text, each with the byte at which it begins.
pub fn pieces(text: &str) -> Pieces<'_> {
    Pieces { text, at: 0 }
}

/// What [`pieces`] returns.
#[derive(Clone, Debug)]
pub struct Pieces<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Iterator for Pieces<'a> {
    type Item = (usize, Piece<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let left = &self.text[self.at..];
            let text = left.trim_start_matches(is_blank);
            let at = self.at + left.len() - text.len();
            let first = text.chars().next()?;
            let comment = match text.as_bytes() {
                [b'-', b'-', ..] => Some(Some(text.find(['\n', '\r']).unwrap_or(text.len()))),
                [b'/', b'*', ..] => Some(length_of_comment(text)),
                _ => None,
            };
            if let Some(Some(length)) = comment {
                self.at = at + length;
                continue;
            }
            let found = if comment.is_some() { None } else { piece(text, first) };
            let (length, piece) = found.unwrap_or((text.len(), Piece::Open));
            self.at = at + length;
            return Some((at, piece));
        }
    }
}

/// The piece at the beginning of a text, with its length; `None` if it does not end.
fn piece(text: &str, first: char) -> Option<(usize, Piece<'_>)> {
    let has_escapes = matches!(first, 'e' | 'E') && text[1..].starts_with('\'');
    let length = match first {
        _ if has_escapes => 1 + length_of_constant(&text[1..], true)?,
        '\'' => length_of_constant(text, false)?,
        '"' => {
            let mut length = 0;
            while text[length..].starts_with('"') {
                length += 2 + text[length + 1..].find('"')?;
            }
            return Some((length, Piece::Name(&text[..length])));
        }
        '$' => match length_of_dollars(text)? {
            1 => return Some((1, Piece::Sign('$'))),
            length => length,
        },
        _ if is_of_word(first) => {
            let length = text.find(|c| !is_of_word(c)).unwrap_or(text.len());
            return Some((length, Piece::Word(&text[..length])));
        }
        other => return Some((other.len_utf8(), Piece::Sign(other))),
    };
    Some((length, Piece::Text(&text[..length])))
}

/// The first statement of a text without its semicolon, and what follows; `None` if it does not
/// end there.
pub fn first_statement(text: &str) -> Option<(&str, &str)> {
    let (mut depth, mut blocks) = (0u32, 0u32);
    let mut words = 0;
    let mut is_routine = false;
    for (at, piece) in pieces(text) {
        match piece {
            Piece::Sign('(') => depth += 1,
            Piece::Sign(')') => depth = depth.saturating_sub(1),
            Piece::Sign(';') if depth == 0 && blocks == 0 => {
                return Some((&text[..at], &text[at + 1..]));
            }
            Piece::Word(_) => {
                // The body of a routine in SQL has semicolons: BEGIN ATOMIC … END.
                words += 1;
                is_routine |= words <= 4 && (piece.is("function") || piece.is("procedure"));
                if is_routine && (piece.is("begin") || (blocks > 0 && piece.is("case"))) {
                    blocks += 1;
                } else if piece.is("end") {
                    blocks = blocks.saturating_sub(1);
                }
            }
            _ => {}
        }
    }
    None
}

/// A text with blanks in place of the ONLY before the table name at byte `name_at`, in the statement
/// that begins at byte `start`. Everything else keeps its position. `None` if there is no such ONLY.
pub fn without_only(text: &str, start: usize, name_at: usize) -> Option<String> {
    let before: Vec<_> = pieces(text.get(start..name_at)?).collect();
    let blanked = match before[..] {
        [.., (at, word)] if word.is("only") => vec![(start + at, 4)],
        [.., (at, word), (open, Piece::Sign('('))] if word.is("only") => {
            let (close, _) = pieces(&text[name_at..]).find(|(_, it)| *it == Piece::Sign(')'))?;
            vec![(start + at, 4), (start + open, 1), (name_at + close, 1)]
        }
        _ => return None,
    };
    let mut text = text.to_owned();
    for (at, length) in blanked {
        text.replace_range(at..at + length, &" ".repeat(length));
    }
    Some(text)
}

/// What a text may have looked up in the search path: its words and quoted names that follow no dot,
/// and strings that are one name, as those of `regclass` are.
pub fn unqualified_names(text: &str) -> Vec<String> {
    names_in(text, false)
}

/// Like [`unqualified_names`], but includes the names that follow a dot.
pub fn names(text: &str) -> Vec<String> {
    names_in(text, true)
}

fn names_in(text: &str, also_after_dots: bool) -> Vec<String> {
    let mut candidates = Vec::new();
    let mut is_after_dot = false;
    for (_, piece) in pieces(text) {
        if let Piece::Word(it) | Piece::Name(it) | Piece::Text(it) = piece
            && (also_after_dots || !is_after_dot)
        {
            candidates.push(it);
        }
        is_after_dot = piece == Piece::Sign('.');
    }
    let name = |written: &str| {
        let string = written.strip_prefix('\'').and_then(|it| it.strip_suffix('\''));
        match parse_qualified_name(&string.map_or(written.to_owned(), |it| it.replace("''", "'"))) {
            Ok((None, name)) => Some(name),
            Ok((Some(_), _)) | Err(_) => None,
        }
    };
    candidates.into_iter().filter_map(name).collect()
}

/// A text as a string of SQL, whatever `standard_conforming_strings` says.
pub fn literal(text: &str) -> String {
    let quoted = text.replace('\'', "''");
    if text.contains('\\') {
        format!("E'{}'", quoted.replace('\\', "\\\\"))
    } else {
        format!("'{quoted}'")
    }
}

/// The length of a comment, which may hold others; `None` if it does not end.
fn length_of_comment(text: &str) -> Option<usize> {
    let (mut at, mut depth) = (2, 1);
    while depth > 0 {
        at += text.get(at..)?.find(['*', '/'])?;
        let (length, change) = match text.get(at..at + 2) {
            Some("/*") => (2, 1),
            Some("*/") => (2, -1),
            _ => (1, 0),
        };
        at += length;
        depth += change;
    }
    Some(at)
}

/// The length of a string with its quotes; `None` if it does not end. A quote within is written twice, which reads as
/// two strings.
fn length_of_string(text: &str, has_escapes: bool) -> Option<usize> {
    let mut is_escaped = false;
    for (at, c) in text.char_indices().skip(1) {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' if has_escapes => is_escaped = true,
            '\'' => return Some(at + 1),
            _ => {}
        }
    }
    None
}

/// The length of a string with all its continuations: after a quote that is written twice, and on later lines.
/// `None` if it does not end.
fn length_of_constant(text: &str, has_escapes: bool) -> Option<usize> {
    let mut start = 0;
    loop {
        let end = start + length_of_string(&text[start..], has_escapes)?;
        let mut rest = text[end..].trim_start_matches(is_blank);
        while rest.starts_with("--") {
            rest = rest.trim_start_matches(|c| c != '\n' && c != '\r').trim_start_matches(is_blank);
        }
        start = text.len() - rest.len();
        let is_joined = start == end || text[end..start].contains(['\n', '\r']);
        if !is_joined || !rest.starts_with('\'') {
            return Some(end);
        }
    }
}

/// The length of `$tag$ … $tag$`, or of the dollar alone; `None` if the string does not end.
fn length_of_dollars(text: &str) -> Option<usize> {
    let end = text[1..].find(|c| !is_of_word(c) || c == '$').map(|at| at + 1);
    let Some(tag) = end.and_then(|end| text.get(..=end)).filter(|tag| tag.ends_with('$')) else {
        return Some(1);
    };
    text[tag.len()..].find(tag).map(|at| at + 2 * tag.len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_is_blanked_in_place() {
        let blanked = |text: &str| without_only(text, 0, text.find("\"ä").unwrap());
        let plain = blanked("ALTER TABLE Only /* only */ \"ä\" ADD b int");
        assert_eq!(plain.unwrap(), "ALTER TABLE      /* only */ \"ä\" ADD b int");
        let enclosed = blanked("CREATE INDEX \"only\" ON ONLY(\"ä)\".t) (b)");
        assert_eq!(enclosed.unwrap(), "CREATE INDEX \"only\" ON      \"ä)\".t  (b)");
        assert_eq!(blanked("CREATE INDEX \"only\" ON \"ä\" (b)"), None);
    }

    #[test]
    fn pieces_are_told_apart() {
        let text = "a.\"B\"\"c\" -- x\n /* /* */ ' */ 'it''s' E'\\'' $q$ ; $q$ 1;";
        let found: Vec<_> = pieces(text).map(|(_, piece)| piece).collect();
        let expected = [
            Piece::Word("a"),
            Piece::Sign('.'),
            Piece::Name("\"B\"\"c\""),
            Piece::Text("'it''s'"),
            Piece::Text("E'\\''"),
            Piece::Text("$q$ ; $q$"),
            Piece::Word("1"),
            Piece::Sign(';'),
        ];
        assert_eq!(found, expected);
        for open in ["'", "E'\\'", "\"", "$a$ $b$", "/*/", "/* /* */"] {
            assert_eq!(pieces(open).last(), Some((0, Piece::Open)), "{open}");
        }
    }

    #[test]
    fn names_with_a_schema_are_not_looked_up_in_the_search_path() {
        let text = r#"Like s."a""b", "C""d" /* e */ ('F'::g, '"h''i"', 's.j', 'k l')"#;
        assert_eq!(unqualified_names(text), ["like", "s", "C\"d", "f", "g", "h'i"]);
    }

    #[test]
    fn no_text_can_end_its_literal() {
        assert_eq!(literal("it's"), "'it''s'");
        assert_eq!(literal(r"a'b\"), r"E'a''b\\'");
    }

    #[test]
    fn a_statement_ends_at_its_own_semicolon() {
        fn after(text: &str) -> Option<&str> {
            first_statement(text).map(|(statement, _)| statement.trim())
        }
        assert_eq!(after("SELECT ';' -- ;\n; x"), Some("SELECT ';' -- ;"));
        assert_eq!(after("SELECT 1"), None);
        assert_eq!(after("SELECT ';"), None);
        assert_eq!(after("BEGIN; x"), Some("BEGIN"));
        let rule = "CREATE RULE r AS ON INSERT TO t DO (DELETE FROM a; DELETE FROM b)";
        assert_eq!(after(&format!("{rule}; x")), Some(rule));
        let routine = "CREATE OR REPLACE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT CASE WHEN true THEN 1 END; SELECT 2; END";
        assert_eq!(after(&format!("{routine}; x")), Some(routine));
    }

    proptest! {
        #[test]
        fn any_text_ends(text in "[a-z'\"$/*\\-;()\\\\é \n]{0,40}") {
            let total: usize = pieces(&text).count();
            prop_assert!(total <= text.len());
            prop_assert!(unqualified_names(&text).len() <= total);
            if let Some((statement, rest)) = first_statement(&text) {
                prop_assert_eq!(format!("{statement};{rest}"), text);
            }
        }
    }
}
