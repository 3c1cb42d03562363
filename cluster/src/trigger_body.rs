//! What the text of a function in PL/pgSQL shows: which names it uses, and of a trigger function whether it looks at
//! nothing but its row, and whether it lets all rows pass.

use crate::sharding::LONGEST_NAME;
use crate::sql_text::{Piece, pieces};

/// Words that begin a statement of SQL, or a query within an expression.
const STATEMENTS: [&str; 43] = [
    "alter",
    "analyse",
    "analyze",
    "call",
    "checkpoint",
    "cluster",
    "comment",
    "copy",
    "create",
    "deallocate",
    "delete",
    "discard",
    "do",
    "drop",
    "execute",
    "explain",
    "grant",
    "import",
    "insert",
    "listen",
    "load",
    "lock",
    "merge",
    "notify",
    "perform",
    "prepare",
    "reassign",
    "refresh",
    "reindex",
    "reset",
    "revoke",
    "savepoint",
    "security",
    "select",
    "set",
    "show",
    "table",
    "truncate",
    "unlisten",
    "update",
    "vacuum",
    "values",
    "with",
];

/// Words that mean something else on the row's node: the role that has connected there, the call stack, OIDs, and what names a
/// collation, a schema, a cursor or a table (`%TYPE`) that the node may lack.
const OF_THE_NODE: [&str; 23] = [
    "close",
    "collate",
    "current_schema",
    "fetch",
    "move",
    "pg_context",
    "pg_exception_context",
    "pg_routine_oid",
    "regclass",
    "regcollation",
    "regdictionary",
    "regnamespace",
    "regoper",
    "regoperator",
    "regproc",
    "regprocedure",
    "regrole",
    "regtype",
    "rowtype",
    "session_user",
    "system_user",
    "tg_relid",
    "type",
];

/// A piece of the function's text.
#[derive(Debug, PartialEq)]
enum Token<'a> {
    /// A name or a key word.
    Word(&'a str),
    /// A string without its quotes.
    Text(&'a str),
    /// `.` or `(`, which say what the word beside them is.
    Dot,
    Open,
    /// The semicolon that ends a statement.
    End,
    /// `=`, or the colon of `:=`.
    Equals,
    /// Anything else.
    Other,
}

/// Whether the function reads and writes no tables and calls only functions that are
/// `harmless`, by their names without schema and the string that is their first argument, if it
/// is one. It may be mistaken about a text that does neither, not about one that does.
pub fn minds_its_row_only(source: &str, is_harmless: impl Fn(&str, Option<&str>) -> bool) -> bool {
    let tokens: Vec<_> = tokens(source).collect();
    !is_unreadable(source)
        && tokens.iter().enumerate().all(|(at, token)| {
            let Token::Word(written) = token else { return true };
            let word = written.to_ascii_lowercase();
            let is_field = at > 0 && tokens[at - 1] == Token::Dot;
            // `(value).name` calls a function of that name if the value has no such field.
            let owner =
                tokens[..at].rchunks(2).find(|it| !matches!(it, [Token::Word(_), Token::Dot]));
            let is_call =
                tokens.get(at + 1) == Some(&Token::Open) || matches!(owner, Some([_, Token::Dot]));
            let reaches_out =
                STATEMENTS.contains(&word.as_str()) || OF_THE_NODE.contains(&word.as_str());
            let argument = match tokens.get(at + 2) {
                Some(Token::Text(text)) => Some(*text),
                _ => None,
            };
            // A quoted name keeps its case, and a long one is cut.
            let calls_nothing_harmful = || {
                word.len() <= LONGEST_NAME
                    && is_harmless(&word, argument)
                    && is_harmless(written, argument)
            };
            (is_field || !reaches_out) && (!is_call || calls_nothing_harmful())
        })
}

/// Whether the text may have a quoted name with escapes, which [`tokens`] does not decode, or a string whose end
/// depends on `standard_conforming_strings`.
fn is_unreadable(source: &str) -> bool {
    pieces(source).any(|(at, piece)| match piece {
        Piece::Name(name) => name.contains("\"\"") || source[..at].ends_with('&'),
        Piece::Text(text) => text.starts_with('\'') && text.contains("\\'"),
        Piece::Open => true,
        Piece::Word(_) | Piece::Sign(_) => false,
    })
}

/// Whether a function for INSERT returns the new row wherever it returns.
pub fn lets_rows_pass(source: &str) -> bool {
    let is = |token: Option<&Token<'_>>, wanted: &str| matches!(token, Some(Token::Word(word)) if word.eq_ignore_ascii_case(wanted));
    let tokens: Vec<_> = tokens(source).collect();
    let is_harmless = |(at, token): (usize, &Token<'_>)| {
        if is(Some(token), "return") {
            return is(tokens.get(at + 1), "new") && tokens.get(at + 2) == Some(&Token::End);
        }
        // Elsewhere the whole row may be the target of an assignment, which can make it NULL.
        let before = tokens[..at].last();
        let is_read = is(before, "return") || before == Some(&Token::Open);
        !is(Some(token), "new") || is_read || tokens.get(at + 1) == Some(&Token::Dot)
    };
    !is_unreadable(source) && tokens.iter().enumerate().all(is_harmless)
}

/// Whether a trigger function visibly gives a field of the new row a value, or replaces the whole row. An assignment
/// through an alias or an output parameter is not found.
pub fn assigns_field(source: &str, field: &str) -> bool {
    let is = |token: &Token<'_>, wanted: &[&str]| matches!(token, Token::Word(word) if wanted.iter().any(|it| word.eq_ignore_ascii_case(it)));
    let tokens: Vec<_> = tokens(source).collect();
    let is_target = |at: usize, next: &Token<'_>| {
        // The targets of INTO are names with dots and commas between them, so two words in a row end the list.
        let mut pairs = tokens[..=at].windows(2).rev();
        let start = pairs.find(|it| !it.iter().any(|it| matches!(it, Token::Dot | Token::Other)));
        let ends_statement =
            |it: &Token<'_>| *it == Token::End || is(it, &["begin", "else", "loop", "then"]);
        start.is_some_and(|it| is(&it[0], &["into", "strict"]))
            || *next == Token::Equals && tokens[..at].last().is_some_and(ends_statement)
    };
    (0..tokens.len()).any(|at| match &tokens[at..] {
        [new, Token::Dot, name, next, ..] => {
            is(new, &["new"]) && is(name, &[field]) && is_target(at, next)
        }
        [word, row @ Token::Word(_), next, ..] if is(word, &["return"]) => {
            is(row, &["row"]) || *next == Token::End && !is(row, &["new", "null", "old"])
        }
        [new, next, ..] => is(new, &["new"]) && is_target(at, next),
        _ => false,
    })
}

/// Every word that could be the name of a table or function, also in a body in SQL. `None` if the function
/// may run a statement that its text does not spell out, or has a name that cannot be told here.
pub fn names_used(source: &str) -> Option<Vec<String>> {
    if is_unreadable(source) {
        return None;
    }
    let mut names = Vec::new();
    for token in tokens(source) {
        let Token::Word(word) = token else { continue };
        let folded = word.to_ascii_lowercase();
        let runs_text =
            ["do", "execute", "fetch", "ts_rewrite", "ts_stat"].contains(&folded.as_str());
        if runs_text || folded.contains("_to_xml") {
            return None;
        }
        names.extend([word.to_owned(), folded]);
    }
    Some(names)
}

fn tokens(source: &str) -> impl Iterator<Item = Token<'_>> {
    // Two dots separate the bounds of a loop.
    let is_single = |at: usize| !source[..at].ends_with('.') && !source[at..].starts_with("..");
    pieces(source).map(move |(at, piece)| match piece {
        Piece::Word(word) if !word.starts_with(|c: char| c.is_ascii_digit()) => Token::Word(word),
        Piece::Name(name) => Token::Word(&name[1..name.len() - 1]),
        Piece::Text(text) if text.starts_with('\'') => Token::Text(&text[1..text.len() - 1]),
        Piece::Sign('.') if is_single(at) => Token::Dot,
        Piece::Sign('(') => Token::Open,
        Piece::Sign(';') => Token::End,
        Piece::Sign('=') => Token::Equals,
        Piece::Sign(':') if source[at..].starts_with(":=") => Token::Equals,
        _ => Token::Other,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignments_to_a_field_are_told_from_reads() {
        let assigns = |body: &str| assigns_field(&format!("BEGIN {body}; RETURN NEW; END"), "org");
        for body in [
            "NEW.org := 1",
            "IF true THEN new.\"org\" = 1; END IF",
            "SELECT 1, 2 INTO NEW.n, NEW.org FROM t",
            "SELECT * INTO STRICT NEW FROM t",
            "NEW := OLD",
            "RETURN copy",
            "RETURN ROW(1, 2)",
        ] {
            assert!(assigns(body), "{body}");
        }
        for body in [
            "NEW.n := NEW.org",
            "NEW.n := CASE WHEN true THEN NEW.org ELSE NEW::text END",
            "IF NEW.org = 1 THEN RETURN NULL; END IF",
            "SELECT 1 INTO NEW.n FROM t WHERE t.org = NEW.org",
            "INSERT INTO t VALUES (1, NEW.org)",
            "RETURN CASE WHEN true THEN OLD ELSE NEW END",
        ] {
            assert!(!assigns(body), "{body}");
        }
    }

    #[test]
    fn names_are_known_unless_a_statement_is_composed() {
        let names =
            names_used("SELECT count(*) FROM App.\"Order Lines\" -- not_this").expect("known");
        assert!(
            ["app", "Order Lines", "count"].iter().all(|name| names.contains(&name.to_string()))
        );
        assert!(!names.contains(&"not_this".to_owned()));
        for source in [
            "EXECUTE 'TABLE t'",
            "SELECT query_to_xml($1)",
            "TABLE \"a\"\"b\"",
            "TABLE U&\"\\0074\"",
        ] {
            assert_eq!(names_used(source), None, "{source}");
        }
    }

    #[test]
    fn no_name_hides_behind_an_escaped_quote() {
        for string in ["E'a'\n'\\''", "E'a' -- b\n '\\''", r"E'a''\''", r"'\''"] {
            let source = format!("{string} || audit() || {string}");
            assert!(!check(&source), "{source}");
            assert!(names_used(&source).is_none_or(|it| it.contains(&"audit".into())), "{source}");
            assert!(!lets_rows_pass(&format!("RAISE {string}; RETURN NULL; RAISE {string}")));
        }
    }

    #[test]
    fn every_character_beyond_ascii_belongs_to_a_name() {
        for name in ["संख्या", "in_€", "\u{a0}f"] {
            assert_eq!(names_used(&format!(" {name}()")).expect("known"), [name, name]);
        }
    }

    fn check(source: &str) -> bool {
        minds_its_row_only(source, |function, argument| match function {
            "audit" | "nextval" | "Log" | "Ändern" => false,
            "current_setting" => argument == Some("app.user"),
            _ => true,
        })
    }

    #[test]
    fn functions_that_change_their_row_mind_no_more() {
        for source in [
            "BEGIN NEW.updated_at := now(); RETURN NEW; END",
            "begin if TG_OP = 'UPDATE' and NEW.comment is distinct from OLD.comment then
                 raise exception 'no select here: %', NEW.\"table\"; end if; return null; end",
            "BEGIN -- update the row\n /* select /* insert */ delete */ NEW.a = lower(NEW.b) || $x$ select $x$; RETURN NEW; END",
            "BEGIN NEW.t := E'it\\'s select' || 'it''s update'; RETURN NEW; END",
            "BEGIN FOR i IN 1..3 LOOP NEW.n := NEW.n + i; END LOOP; RETURN NEW; END",
            "BEGIN NEW.by := current_setting('app.user', true); RETURN NEW; END",
            "BEGIN NEW.session_user := CURRENT_USER; RETURN NEW; END",
            "BEGIN NEW.audit := (NEW.place).street; RETURN NEW; END",
            "",
        ] {
            assert!(check(source), "{source}");
        }
    }

    #[test]
    fn whatever_reaches_further_is_found() {
        for source in [
            "BEGIN INSERT INTO log VALUES (NEW.id); RETURN NEW; END",
            "BEGIN NEW.n := (SELECT count(*) FROM t); RETURN NEW; END",
            "BEGIN PERFORM pg_notify('a', 'b'); RETURN NEW; END",
            "BEGIN EXECUTE 'DROP TABLE t'; RETURN NEW; END",
            "BEGIN NEW.id := nextval('s'); RETURN NEW; END",
            "BEGIN NEW.id := public . Audit (NEW); RETURN NEW; END",
            "BEGIN NEW.by := SESSION_USER; RETURN NEW; END",
            "BEGIN ANALYSE t; RETURN NEW; END",
            "BEGIN NEW.by := SYSTEM_USER; RETURN NEW; END",
            "BEGIN NEW.tenant := CURRENT_SCHEMA; RETURN NEW; END",
            "DECLARE c refcursor := 'ids'; BEGIN FETCH c INTO NEW.id; RETURN NEW; END",
            "DECLARE c refcursor := 'ids'; BEGIN CLOSE c; RETURN NEW; END",
            "BEGIN NEW.of := TG_RELID; RETURN NEW; END",
            "BEGIN NEW.of := 't'::regclass; RETURN NEW; END",
            "DECLARE a own.a%TYPE; BEGIN RETURN NEW; END",
            "BEGIN NEW.id := (NEW).audit; RETURN NEW; END",
            "BEGIN NEW.id := NEW.all[1].id.audit; RETURN NEW; END",
            "BEGIN NEW.id := \"Log\"(NEW); RETURN NEW; END",
            "BEGIN NEW.id := ÄNDERN(NEW); RETURN NEW; END",
            "BEGIN NEW.id := U&\"\\0061udit\"(NEW); RETURN NEW; END",
            &format!("BEGIN NEW.id := {}(NEW); RETURN NEW; END", "f".repeat(64)),
            "BEGIN -- \r UPDATE t SET a = 1;\n RETURN NEW; END",
            "BEGIN NEW.by := current_setting('is_superuser'); RETURN NEW; END",
            "BEGIN NEW.by := current_setting(TG_ARGV[0]); RETURN NEW; END",
            "BEGIN NEW.id := \"audit\"(NEW); RETURN NEW; END",
            "BEGIN NEW.id := 'a\\'; UPDATE t SET a = 1; RETURN NEW; END",
            "BEGIN /* */ UPDATE t SET a = 1; -- */\n RETURN NEW; END",
        ] {
            assert!(!check(source), "{source}");
        }
    }

    #[test]
    fn functions_that_may_hold_rows_back_are_found() {
        for (source, passes) in [
            ("BEGIN NEW.at := now(); RETURN NEW; END", true),
            ("begin if new.a is null then return new; end if; return new; end", true),
            ("BEGIN -- return null\n RAISE 'return null'; RETURN NEW; END", true),
            ("BEGIN IF NEW.a THEN RETURN NULL; END IF; RETURN NEW; END", false),
            ("BEGIN NEW.j := to_json(NEW); RETURN NEW; END", true),
            ("BEGIN NEW := NULL; RETURN NEW; END", false),
            ("BEGIN RETURN NEW #= NEW.changes; END", false),
            ("BEGIN RETURN OLD; END", false),
            ("BEGIN RETURN NEW.other; END", false),
            ("BEGIN RETURN (NEW); END", false),
            ("BEGIN RETURN", false),
        ] {
            assert_eq!(lets_rows_pass(source), passes, "{source}");
        }
    }

    #[test]
    fn text_that_is_cut_short_ends() {
        for source in ["'", "E'", "E'\\", "\"", "$", "$a", "$a$", "$$", "/*", "/*/", "--", "."] {
            check(source);
            lets_rows_pass(source);
        }
    }
}
