//! A cluster of servers: DISCOVER, JOIN and LEAVE CLUSTER, CREATE and DROP DISTRIBUTED TABLE, CREATE
//! REPLICATED TABLE. PostgreSQL's parser cannot be taught them, so they come as texts.

use std::ops::Range;

use thiserror::Error;

use crate::conninfo::quoted;
use crate::sql_text::{Piece, literal, pieces};

/// What a statement asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    /// List the members of a server's cluster.
    Discover {
        /// The server, as a connection string.
        server: String,
    },
    /// Join a server's cluster.
    Join {
        /// The server, as a connection string.
        server: String,
    },
    /// Leave the cluster.
    Leave,
    /// A new table.
    Create {
        /// The statement, rewritten with options that PostgreSQL can parse.
        sql: String,
    },
    /// Tables that are to be dropped if all of them are distributed.
    Drop {
        /// The tables' names as they are written.
        tables: Vec<String>,
        /// The equivalent DROP TABLE.
        sql: String,
    },
}

/// Why a text is not a valid cluster statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Problem {
    /// The text begins with other keywords.
    #[error("this is no statement about a cluster or its tables")]
    Other,
    /// A second statement follows.
    #[error("the text has more than one statement")]
    Several,
    /// ON and what follows it is missing.
    #[error("the statement names no server")]
    NoServer,
    /// More text follows LEAVE CLUSTER.
    #[error("LEAVE CLUSTER takes nothing else")]
    TooMuch,
    /// BY HASH is missing.
    #[error("the statement does not say by which column the table is distributed")]
    NoKey,
    /// A string, a name or a parenthesis does not end.
    #[error("the statement is incomplete")]
    Incomplete,
}

/// The keywords that begin each kind of statement.
const BEGINNINGS: [(&[&str], Kind); 7] = [
    (&["discover", "cluster"], Kind::Discover),
    (&["join", "cluster"], Kind::Join),
    (&["leave", "cluster"], Kind::Leave),
    (&["create", "distributed", "table"], Kind::CreateDistributed),
    (&["create", "replicated", "table"], Kind::CreateReplicated),
    (&["drop", "distributed", "table"], Kind::Drop),
    (&["drop", "replicated", "table"], Kind::Drop),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Discover,
    Join,
    Leave,
    CreateDistributed,
    CreateReplicated,
    Drop,
}

/// Whether a text begins as one of these statements.
pub fn is_one(text: &str) -> bool {
    beginning(text).is_some()
}

/// The kind of a statement, and where its first words end.
fn beginning(text: &str) -> Option<(Kind, usize)> {
    BEGINNINGS.iter().find_map(|(words, kind)| {
        let mut found = pieces(text);
        let mut end = 0;
        for word in *words {
            let (at, _) = found.next().filter(|(_, piece)| piece.is(word))?;
            end = at + word.len();
        }
        Some((*kind, end))
    })
}

/// Reads a statement.
pub fn read(text: &str) -> Result<Statement, Problem> {
    let text = single_statement(text)?;
    let (kind, end) = beginning(text).ok_or(Problem::Other)?;
    let rest = &text[end..];
    Ok(match kind {
        Kind::Discover => Statement::Discover { server: server(rest)? },
        Kind::Join => Statement::Join { server: server(rest)? },
        Kind::Leave if rest.trim().is_empty() => Statement::Leave,
        Kind::Leave => return Err(Problem::TooMuch),
        Kind::CreateDistributed => {
            let (key, without) = take_key(rest)?;
            let option = format!("distributed_by = {}", literal(key.trim()));
            Statement::Create { sql: format!("CREATE TABLE{}", with_option(&without, &option)) }
        }
        Kind::CreateReplicated => {
            Statement::Create { sql: format!("CREATE TABLE{}", with_option(rest, "replicated")) }
        }
        Kind::Drop => Statement::Drop { tables: names(rest), sql: format!("DROP TABLE{rest}") },
    })
}

/// The one statement of a text, without its semicolon.
fn single_statement(text: &str) -> Result<&str, Problem> {
    let mut end = None;
    let mut depth = 0u32;
    for (at, piece) in pieces(text) {
        match piece {
            Piece::Open => return Err(Problem::Incomplete),
            Piece::Sign(';') if end.is_none() && depth == 0 => end = Some(at),
            Piece::Sign(';') => {}
            _ if end.is_some() => return Err(Problem::Several),
            Piece::Sign('(') => depth += 1,
            Piece::Sign(')') => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    if depth > 0 {
        return Err(Problem::Incomplete);
    }
    Ok(&text[..end.unwrap_or(text.len())])
}

/// `ON server` as a connection string: it may be one, or a host with or without a port.
fn server(rest: &str) -> Result<String, Problem> {
    let mut found = pieces(rest);
    found.next().filter(|(_, piece)| piece.is("on")).ok_or(Problem::NoServer)?;
    let (at, first) = found.next().ok_or(Problem::NoServer)?;
    let written = rest[at..].trim_end();
    let is_literal = matches!(first, Piece::Text(_)) && written.ends_with('\'');
    let server = match first {
        _ if is_literal => written[1..written.len() - 1].replace("''", "'"),
        Piece::Name(name) => name.trim_matches('"').to_owned(),
        _ => written.to_owned(),
    };
    let server = server.trim();
    if server.is_empty() {
        return Err(Problem::NoServer);
    }
    if server.contains('=') || server.contains("://") {
        return Ok(server.to_owned());
    }
    let (host, port) = match server.rsplit_once(':') {
        // An address of IPv6 has colons of its own.
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, Some(port)),
        _ => (server, None),
    };
    let host = quoted(host.trim_start_matches('[').trim_end_matches(']'));
    Ok(match port {
        Some(port) => format!("host={host} port={}", quoted(port)),
        None => format!("host={host}"),
    })
}

/// The pieces outside of all parentheses, with those themselves.
fn outer(text: &str) -> Vec<(usize, Piece<'_>)> {
    let mut depth = 0u32;
    let mut outer = Vec::new();
    for (at, piece) in pieces(text) {
        if piece == Piece::Sign(')') {
            depth = depth.saturating_sub(1);
        }
        if depth == 0 {
            outer.push((at, piece));
        }
        if piece == Piece::Sign('(') {
            depth += 1;
        }
    }
    outer
}

/// Takes `BY HASH (columns)` out of a definition: the columns, and the rest.
fn take_key(definition: &str) -> Result<(String, String), Problem> {
    let outer = outer(definition);
    let found = outer.windows(4).enumerate().find_map(|(index, part)| {
        let [(by, first), (_, second), (open, Piece::Sign('(')), (close, Piece::Sign(')'))] = part
        else {
            return None;
        };
        // PARTITION BY HASH is PostgreSQL's own.
        let is_partition = index > 0 && outer[index - 1].1.is("partition");
        let is_key = first.is("by") && second.is("hash") && !is_partition;
        is_key.then_some((*by, *open, *close))
    });
    let (by, open, close) = found.ok_or(Problem::NoKey)?;
    let without = format!("{}{}", definition[..by].trim_end(), &definition[close + 1..]);
    Ok((definition[open + 1..close].to_owned(), without))
}

/// A definition, from the table's name on, with one more option in its WITH list.
fn with_option(definition: &str, option: &str) -> String {
    let outer = outer(definition);
    let after_name = name(&outer).end;
    let mut end = definition.trim_end().len();
    for (index, (at, piece)) in outer.iter().enumerate().skip(after_name) {
        if piece.is("with")
            && let Some((open, Piece::Sign('('))) = outer.get(index + 1)
        {
            let (before, after) = definition.split_at(open + 1);
            return format!("{before}{option}, {after}");
        }
        if ["on", "tablespace", "as"].iter().any(|word| piece.is(word)) {
            end = *at;
            break;
        }
    }
    let (before, after) = definition.split_at(end);
    let gap = if after.trim().is_empty() { "" } else { " " };
    format!("{} WITH ({option}){gap}{after}", before.trim_end())
}

/// Which pieces are the first name, after IF NOT EXISTS.
fn name(outer: &[(usize, Piece<'_>)]) -> Range<usize> {
    let conditions = ["if", "not", "exists"];
    let begin = outer.iter().take_while(|(_, piece)| conditions.iter().any(|it| piece.is(it)));
    let begin = begin.count();
    let mut end = begin + 1;
    while outer.get(end).is_some_and(|(_, piece)| *piece == Piece::Sign('.')) {
        end += 2;
    }
    begin..end
}

/// The names in a list of tables.
fn names(list: &str) -> Vec<String> {
    let outer = outer(list);
    let mut names = Vec::new();
    let mut index = name(&outer).start;
    while index < outer.len() {
        let end = index + name(&outer[index..]).end;
        let (begin, _) = outer[index];
        let stop = outer.get(end).map_or(list.len(), |(at, _)| *at);
        names.push(list[begin..stop].trim().to_owned());
        if outer.get(end).is_none_or(|(_, piece)| *piece != Piece::Sign(',')) {
            break;
        }
        index = end + 1;
    }
    names
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sql(text: &str) -> String {
        match read(text) {
            Ok(Statement::Create { sql }) => sql,
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn a_server_is_a_host_or_a_connection_string() {
        for (written, server) in [
            ("db1", "host=db1"),
            ("db1:5433;", "host=db1 port=5433"),
            ("'10.0.0.1'", "host=10.0.0.1"),
            ("[::1]:5433", "host=::1 port=5433"),
            ("\"Db one\"", "host='Db one'"),
            ("'host=a password=''x'' '", "host=a password='x'"),
            ("host=a port=1 ;", "host=a port=1"),
            ("postgresql://a/b", "postgresql://a/b"),
        ] {
            let server = server.to_owned();
            assert_eq!(read(&format!("Join Cluster on {written}")), Ok(Statement::Join { server }));
        }
        let server = "host=a".to_owned();
        assert_eq!(read("DISCOVER CLUSTER ON a"), Ok(Statement::Discover { server }));
        assert_eq!(read("DISCOVER CLUSTER"), Err(Problem::NoServer));
        assert_eq!(read("JOIN CLUSTER ON ''"), Err(Problem::NoServer));
    }

    #[test]
    fn leaving_takes_no_more_words() {
        assert_eq!(read("LEAVE CLUSTER ;\n-- done"), Ok(Statement::Leave));
        assert_eq!(read("LEAVE CLUSTER now"), Err(Problem::TooMuch));
    }

    #[test]
    fn tables_get_options_that_postgresql_can_parse() {
        for (written, sql_of_it) in [
            (
                "DISTRIBUTED TABLE t (a int, b text CHECK (b <> 'by hash (b)')) BY HASH (a)",
                "t (a int, b text CHECK (b <> 'by hash (b)')) WITH (distributed_by = 'a')",
            ),
            (
                "DISTRIBUTED TABLE IF NOT EXISTS s.\"T\" (a int) BY HASH (\"a'\", b) TABLESPACE x;",
                "IF NOT EXISTS s.\"T\" (a int) WITH (distributed_by = '\"a''\", b') TABLESPACE x",
            ),
            (
                "DISTRIBUTED TABLE t (a int) BY HASH (a) WITH (fillfactor = 70)",
                "t (a int) WITH (distributed_by = 'a', fillfactor = 70)",
            ),
            (
                "DISTRIBUTED TABLE t BY HASH (a) AS WITH x AS (SELECT 1 AS a) SELECT * FROM x",
                "t WITH (distributed_by = 'a') AS WITH x AS (SELECT 1 AS a) SELECT * FROM x",
            ),
            ("REPLICATED TABLE t (a int)", "t (a int) WITH (replicated)"),
            (
                "replicated table tablespace (a int) with (fillfactor = 70) ;",
                "tablespace (a int) with (replicated, fillfactor = 70) ",
            ),
        ] {
            assert_eq!(sql(&format!("CREATE {written}")), format!("CREATE TABLE {sql_of_it}"));
        }
        let keyless = "CREATE DISTRIBUTED TABLE t (a int) PARTITION BY HASH (a)";
        assert_eq!(read(keyless), Err(Problem::NoKey));
    }

    #[test]
    fn tables_to_be_dropped_are_named() {
        let drop = |text| match read(text) {
            Ok(Statement::Drop { tables, sql }) => (tables, sql),
            other => panic!("{text}: {other:?}"),
        };
        let (tables, sql) = drop("DROP DISTRIBUTED TABLE IF EXISTS a, s . \"B, c\" CASCADE;");
        assert_eq!(tables, ["a", "s . \"B, c\""]);
        assert_eq!(sql, "DROP TABLE IF EXISTS a, s . \"B, c\" CASCADE");
        assert_eq!(drop("drop replicated table a").0, ["a"]);
    }

    #[test]
    fn what_is_none_of_them_is_refused() {
        assert_eq!(read("CREATE TABLE t (a int)"), Err(Problem::Other));
        assert_eq!(read(""), Err(Problem::Other));
        assert_eq!(read("LEAVE CLUSTER; SELECT 1"), Err(Problem::Several));
        assert_eq!(read("CREATE REPLICATED TABLE t (a int"), Err(Problem::Incomplete));
        assert_eq!(read("JOIN CLUSTER ON 'a"), Err(Problem::Incomplete));
    }

    proptest! {
        #[test]
        fn any_text_is_read_or_refused(
            begins in prop::sample::select(vec!["JOIN CLUSTER ON", "CREATE DISTRIBUTED TABLE", "DROP DISTRIBUTED TABLE", "CREATE REPLICATED TABLE"]),
            rest in "( |BY HASH|\\(|\\)|a|é|,|;|'|\"|\\.|WITH|IF|:|\\[){0,12}",
        ) {
            let _ = read(&format!("{begins} {rest}"));
        }
    }
}
