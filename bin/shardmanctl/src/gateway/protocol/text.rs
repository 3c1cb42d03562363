//! The little that the gateway reads of SQL: where the literals are, and a few commands by their words.
//!
//! A mistake about a literal only sends a statement to another node. Commands are recognised in their plain forms.

use std::borrow::Cow;
use std::hash::Hasher;
use std::ops::Range;

/// No command that is recognised by all its words is longer.
const LONGEST_COMMAND: usize = 256;

const TRANSACTION_MODES: [&str; 8] = [
    "isolation level serializable",
    "isolation level repeatable read",
    "isolation level read committed",
    "isolation level read uncommitted",
    "read write",
    "read only",
    "deferrable",
    "not deferrable",
];

/// The commands that matter to the gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A well-formed BEGIN or START TRANSACTION and nothing else, with its command tag.
    Begin(&'static str),
    Copy,
    /// COMMIT or ROLLBACK, in any form.
    End,
    /// DEALLOCATE of the statement with this name, and nothing else.
    Deallocate(Vec<u8>),
    /// DISCARD, or another DEALLOCATE.
    Discard,
    Other,
}

/// What a pass over a statement's text has found.
#[derive(Debug)]
pub struct Text {
    pub command: Command,
    pub literals: Vec<Range<usize>>,
    /// Whether no other statement follows the first.
    pub is_single: bool,
}

impl Text {
    /// Reads `sql`, and gives `pattern` all of it but literals and comments.
    pub fn read(sql: &[u8], pattern: &mut impl Hasher) -> Text {
        let mut text = Text { command: Command::Other, literals: Vec::new(), is_single: true };
        let (mut at, mut hashed, mut has_begun, mut has_ended) = (0, 0, false, false);
        while at < sql.len() {
            let (token, length) = token_at(&sql[at..]);
            if matches!(token, Token::Literal | Token::Comment) {
                pattern.write(&sql[hashed..at]);
                pattern.write_u8(token as u8);
                hashed = at + length;
            }
            match token {
                Token::Space | Token::Comment => {}
                Token::Semicolon => has_ended = has_begun,
                Token::Literal | Token::Other => {
                    if !has_begun {
                        text.command = command_of(&sql[at..], length);
                    }
                    (has_begun, text.is_single) = (true, text.is_single && !has_ended);
                    text.literals.extend((token == Token::Literal).then_some(at..at + length));
                }
            }
            at += length;
        }
        pattern.write(&sql[hashed..]);
        text
    }
}

/// The value of a literal, unless it has escapes with backslashes or dollar quotes.
pub fn value_of(literal: &[u8]) -> Option<Cow<'_, [u8]>> {
    let quoted = match literal {
        [b'\'', quoted @ .., b'\''] | [b'e' | b'E', b'\'', quoted @ .., b'\''] => quoted,
        [b'-' | b'0'..=b'9', ..] => return Some(literal.into()),
        _ => return None,
    };
    if literal[0] != b'\'' && quoted.contains(&b'\\') {
        return None;
    }
    if !quoted.contains(&b'\'') {
        return Some(quoted.into());
    }
    let parts: Vec<_> = quoted.split(|byte| *byte == b'\'').step_by(2).collect();
    Some(parts.join(&b'\'').into())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    Space,
    Comment,
    Literal,
    Semicolon,
    Other,
}

fn is_in_word(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | 0x80..)
}

/// The kind and the length of the token with which `sql` begins.
fn token_at(sql: &[u8]) -> (Token, usize) {
    let run = |from: usize, is_in: fn(&u8) -> bool| {
        from + sql[from..].iter().take_while(|byte| is_in(byte)).count()
    };
    match sql {
        [b';', ..] => (Token::Semicolon, 1),
        [b'-', b'-', ..] => (Token::Comment, run(2, |byte| !matches!(byte, b'\n' | b'\r'))),
        [b'/', b'*', ..] => (Token::Comment, end_of_comment(sql)),
        [b'\'', ..] => (Token::Literal, end_of_quotes(sql, 0, false)),
        [b'e' | b'E', b'\'', ..] => (Token::Literal, end_of_quotes(sql, 1, true)),
        [b'"', ..] => (Token::Other, end_of_quotes(sql, 0, false)),
        [b'0'..=b'9', ..] | [b'-', b'0'..=b'9', ..] => {
            (Token::Literal, run(1, |byte| byte.is_ascii_alphanumeric() || b"._".contains(byte)))
        }
        [b'$', b'0'..=b'9', ..] => (Token::Other, run(1, u8::is_ascii_digit)),
        [b'$', ..] => {
            let Some(tag) = sql.get(..=run(1, |byte| is_in_word(byte) && *byte != b'$')) else {
                return (Token::Other, 1);
            };
            let end = sql[tag.len()..].windows(tag.len()).position(|it| it == tag);
            (Token::Literal, end.map_or(sql.len(), |at| at + 2 * tag.len()))
        }
        [byte, ..] if byte.is_ascii_whitespace() => (Token::Space, run(1, u8::is_ascii_whitespace)),
        [byte, ..] if is_in_word(byte) => (Token::Other, run(1, is_in_word)),
        _ => (Token::Other, 1),
    }
}

/// Where the text ends whose opening quote is at `start`.
fn end_of_quotes(sql: &[u8], start: usize, has_escapes: bool) -> usize {
    let (quote, mut at) = (sql[start], start + 1);
    while at < sql.len() {
        match sql[at] {
            b'\\' if has_escapes => at += 2,
            byte if byte != quote => at += 1,
            _ if sql.get(at + 1) == Some(&quote) => at += 2,
            _ => return at + 1,
        }
    }
    sql.len()
}

fn end_of_comment(sql: &[u8]) -> usize {
    let (mut depth, mut at) = (1, 2);
    while depth > 0 && at < sql.len() {
        (depth, at) = match &sql[at..] {
            [b'/', b'*', ..] => (depth + 1, at + 2),
            [b'*', b'/', ..] => (depth - 1, at + 2),
            _ => (depth, at + 1),
        };
    }
    at
}

/// The command of `sql`, whose first word has this length.
fn command_of(sql: &[u8], length: usize) -> Command {
    let begins_with = |word: &str| sql[..length].eq_ignore_ascii_case(word.as_bytes());
    if begins_with("begin") || begins_with("start") {
        tokens_of(sql).and_then(|tokens| begin_of(&tokens)).unwrap_or(Command::Other)
    } else if begins_with("deallocate") {
        tokens_of(sql).and_then(|tokens| deallocate_of(&tokens)).unwrap_or(Command::Discard)
    } else if begins_with("discard") {
        Command::Discard
    } else if ["commit", "end", "rollback", "abort"].into_iter().any(begins_with) {
        Command::End
    } else if begins_with("copy") {
        Command::Copy
    } else {
        Command::Other
    }
}

/// The tokens of a short command, without its closing semicolon. All but quoted names are in lower case.
fn tokens_of(sql: &[u8]) -> Option<Vec<String>> {
    let mut rest = std::str::from_utf8(sql).ok().filter(|sql| sql.len() <= LONGEST_COMMAND)?;
    let mut tokens = Vec::new();
    while !rest.is_empty() {
        let (token, length) = token_at(rest.as_bytes());
        let (text, after) = rest.split_at_checked(length)?;
        match token {
            Token::Space => {}
            // One that is not closed is a syntax error.
            Token::Comment
                if text.starts_with("--")
                    || text.matches("/*").count() == text.matches("*/").count() => {}
            _ if text.starts_with('"') => tokens.push(text.to_owned()),
            _ => tokens.push(text.to_ascii_lowercase()),
        }
        rest = after;
    }
    tokens.pop_if(|last| last == ";");
    Some(tokens)
}

fn begin_of(tokens: &[String]) -> Option<Command> {
    let words = tokens.join(" ") + " ";
    let forms = [
        ("begin work ", "BEGIN"),
        ("begin transaction ", "BEGIN"),
        ("begin ", "BEGIN"),
        ("start transaction ", "START TRANSACTION"),
    ];
    let (mut rest, tag) =
        forms.iter().find_map(|(form, tag)| Some((words.strip_prefix(form)?, *tag)))?;
    while !rest.is_empty() {
        rest =
            TRANSACTION_MODES.iter().find_map(|mode| rest.strip_prefix(mode)?.strip_prefix(' '))?;
        rest = rest.strip_prefix(", ").filter(|more| !more.is_empty()).unwrap_or(rest);
    }
    Some(Command::Begin(tag))
}

fn deallocate_of(tokens: &[String]) -> Option<Command> {
    let name = match tokens {
        [_, name] => name,
        [_, prepare, name] if prepare == "prepare" => name,
        _ => return None,
    };
    let quoted = name.strip_prefix('"').and_then(|name| name.strip_suffix('"'));
    let unquoted = quoted.map_or_else(|| name.clone(), |name| name.replace("\"\"", "\""));
    (name != "all").then(|| Command::Deallocate(unquoted.into_bytes()))
}

#[cfg(test)]
mod tests {
    use std::hash::DefaultHasher;

    use super::*;

    fn read(sql: &str) -> (Text, u64) {
        let mut pattern = DefaultHasher::new();
        (Text::read(sql.as_bytes(), &mut pattern), pattern.finish())
    }

    #[test]
    fn statements_that_differ_in_literals_and_comments_have_one_pattern() {
        let pattern = |sql| read(sql).1;
        let one = pattern("SELECT a1 FROM t WHERE k = 1 AND s = 'x' /* trace 1 */");
        assert_eq!(one, pattern("SELECT a1 FROM t WHERE k = -20 AND s = $q$'$q$ /* /* 2 */ */"));
        assert_ne!(one, pattern("SELECT a2 FROM t WHERE k = 1 AND s = 'x' /* trace 1 */"));
        assert_ne!(pattern("SELECT $1"), pattern("SELECT $2"));
    }

    #[test]
    fn literals_are_found_with_their_values() {
        let sql = r#"SELECT "a'1", t2, -7, 'it''s', E'\'', e'x', $$;$$, '' -- 'no';"#;
        let text = read(sql).0;
        let value = |at: &Range<usize>| value_of(sql[at.clone()].as_bytes()).map(Cow::into_owned);
        let wanted = [Some("-7"), Some("it's"), None, Some("x"), None, Some("")];
        let wanted = wanted.map(|it| it.map(|text| text.as_bytes().to_vec()));
        assert_eq!(text.literals.iter().map(value).collect::<Vec<_>>(), wanted);
        assert!(text.is_single && read("; SELECT 1;; ").0.is_single);
        assert!(!read("SELECT 1; DELETE FROM t").0.is_single);
    }

    #[test]
    fn only_a_begin_that_cannot_be_a_syntax_error_is_recognised() {
        let command = |sql| read(sql).0.command;
        for sql in
            ["BEGIN", " begin work ; ", "/* a */ BEGIN READ ONLY,ISOLATION LEVEL READ COMMITTED"]
        {
            assert_eq!(command(sql), Command::Begin("BEGIN"), "{sql}");
        }
        assert_eq!(
            command("START TRANSACTION NOT DEFERRABLE"),
            Command::Begin("START TRANSACTION")
        );
        for sql in
            ["BEGIN; COMMIT", "BEGIN READ", "BEGIN READ ONLY,", "START", "BEGIN /* a", "\"begin\""]
        {
            assert_eq!(command(sql), Command::Other, "{sql}");
        }
    }

    #[test]
    fn deallocate_names_its_statement_as_postgresql_does() {
        let command = |sql| read(sql).0.command;
        assert_eq!(command("DEALLOCATE Pdo_1;"), Command::Deallocate(b"pdo_1".to_vec()));
        assert_eq!(command(r#"deallocate prepare "A""b""#), Command::Deallocate(b"A\"b".to_vec()));
        assert_eq!(command("DEALLOCATE ALL"), Command::Discard);
    }

    #[test]
    fn text_that_ends_anywhere_is_read() {
        let sql = "BEGIN é $a$ x $a$ E'\\' ' \"q\" /* c */ $1 $ -";
        for (from, to) in (0..=sql.len()).flat_map(|to| (0..=to).map(move |from| (from, to))) {
            let text = Text::read(&sql.as_bytes()[from..to], &mut DefaultHasher::new());
            assert!(text.literals.iter().all(|literal| literal.end <= to - from));
        }
    }
}
