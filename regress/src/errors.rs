//! `docs/reference/errors.md`: what the extension's source says of its errors.
//! `error_advice.txt` explains those for which the source has no literal detail or hint.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

/// SQLSTATE, its names in the source, and what to do about it. Of those without advice the
/// messages are left out: they are PostgreSQL's own, or come from a node that does what it should not.
const STATES: &[(&str, &[&str], &str)] = &[
    (
        "08001",
        &["SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION", "UNABLE_TO_ESTABLISH_CONNECTION"],
        "A node cannot be reached. `shardman.nodes` shows the address of each, `shardman.health()` which ones do not answer.",
    ),
    (
        "08004",
        &["SQLSERVER_REJECTED_ESTABLISHMENT_OF_SQLCONNECTION"],
        "A server refuses to be the node that another one takes it for.",
    ),
    (
        "08006",
        &["CONNECTION_FAILURE"],
        "A node was lost while it was used. The transaction is rolled back: run it again.",
    ),
    (
        "08007",
        &["TRANSACTION_RESOLUTION_UNKNOWN"],
        "COMMIT was asked for, and a node was lost before it answered. The transaction takes effect on all nodes or on none. Look whether it did before you run it again.",
    ),
    ("08P01", &["PROTOCOL_VIOLATION"], ""),
    (
        "0A000",
        &["FEATURE_NOT_SUPPORTED"],
        "The statement is not possible on sharded or replicated tables. [Limits](../limits.md) has these cases together.",
    ),
    ("21000", &["CARDINALITY_VIOLATION"], ""),
    ("22003", &["NUMERIC_VALUE_OUT_OF_RANGE"], ""),
    ("22004", &["NULL_VALUE_NOT_ALLOWED"], "An argument is NULL where a value is required."),
    ("22023", &["INVALID_PARAMETER_VALUE"], "An option or an argument has an impossible value."),
    (
        "2200H",
        &["SEQUENCE_GENERATOR_LIMIT_EXCEEDED"],
        "A sequence has no values left. See [sequences](../sequences.md).",
    ),
    ("2201W", &["INVALID_ROW_COUNT_IN_LIMIT_CLAUSE"], ""),
    ("23000", &["INTEGRITY_CONSTRAINT_VIOLATION"], ""),
    ("23505", &["UNIQUE_VIOLATION"], ""),
    ("24000", &["INVALID_CURSOR_STATE"], ""),
    ("25001", &["ACTIVE_SQL_TRANSACTION"], "Call the function outside of a transaction block."),
    ("25006", &["READ_ONLY_SQL_TRANSACTION"], "Use a transaction that may write."),
    ("25P01", &["NO_ACTIVE_SQL_TRANSACTION"], ""),
    (
        "25P02",
        &["IN_FAILED_SQL_TRANSACTION"],
        "The transaction has failed on another node. Roll it back.",
    ),
    ("27000", &["TRIGGERED_DATA_CHANGE_VIOLATION"], ""),
    ("28000", &["INVALID_AUTHORIZATION_SPECIFICATION"], ""),
    ("28P01", &["INVALID_PASSWORD"], "The password that nodes log in to each other with is wrong."),
    (
        "2F003",
        &["S_R_E_PROHIBITED_SQL_STATEMENT_ATTEMPTED"],
        "As `postgres_fdw` has it, for [other servers](../foreign-servers.md).",
    ),
    ("34000", &["INVALID_CURSOR_NAME"], ""),
    ("39P01", &["E_R_I_E_TRIGGER_PROTOCOL_VIOLATED"], ""),
    (
        "40000",
        &["TRANSACTION_ROLLBACK"],
        "The transaction was rolled back on another node: run it again.",
    ),
    ("3F000", &["INVALID_SCHEMA_NAME"], ""),
    (
        "40001",
        &["T_R_SERIALIZATION_FAILURE", "SERIALIZATION_FAILURE"],
        "Run the transaction again. Programs should do so by themselves.",
    ),
    (
        "40P01",
        &["T_R_DEADLOCK_DETECTED"],
        "Run the transaction again. `shardman.lock_graph` shows who waits for whom.",
    ),
    ("42501", &["INSUFFICIENT_PRIVILEGE"], "The role lacks a privilege."),
    ("42601", &["SYNTAX_ERROR"], "The statement cannot be read."),
    ("42602", &["INVALID_NAME"], "A name is impossible."),
    ("42701", &["DUPLICATE_COLUMN"], ""),
    ("42703", &["UNDEFINED_COLUMN"], "There is no such column."),
    ("42704", &["UNDEFINED_OBJECT"], "There is no such object, or not on the node that is named."),
    ("42710", &["DUPLICATE_OBJECT"], "The name is taken."),
    ("42804", &["DATATYPE_MISMATCH"], "Types do not fit."),
    ("42809", &["WRONG_OBJECT_TYPE"], "The table is of another kind than the statement needs."),
    ("42883", &["UNDEFINED_FUNCTION"], "There is no such function."),
    ("42939", &["RESERVED_NAME"], "The name is one of shardman's own."),
    ("42P01", &["UNDEFINED_TABLE"], "There is no such table, or not on the node that is named."),
    ("42P07", &["DUPLICATE_TABLE"], "The name is taken."),
    ("42P16", &["INVALID_TABLE_DEFINITION"], ""),
    ("42P17", &["INVALID_OBJECT_DEFINITION"], "The object cannot be as it is described."),
    ("42P18", &["INDETERMINATE_DATATYPE"], "Cast the value."),
    (
        "53000",
        &["INSUFFICIENT_RESOURCES"],
        "A server is too small for what it is to do. See [sizing](../sizing.md).",
    ),
    (
        "53300",
        &["TOO_MANY_CONNECTIONS"],
        "A node has no connection left. See [sizing](../sizing.md).",
    ),
    ("54000", &["PROGRAM_LIMIT_EXCEEDED"], "There is a fixed limit."),
    (
        "54001",
        &["STATEMENT_TOO_COMPLEX"],
        "A statement [does not scale](../scaling.md#finding-statements-that-do-not-scale).",
    ),
    (
        "55000",
        &["OBJECT_NOT_IN_PREREQUISITE_STATE", "WRONG_STATE"],
        "Something has to be done or to happen first.",
    ),
    (
        "55006",
        &["OBJECT_IN_USE"],
        "Another session or job is using the object. Wait for it, or stop it.",
    ),
    ("55P03", &["LOCK_NOT_AVAILABLE"], "As PostgreSQL has it, for locks on all nodes."),
    ("57014", &["QUERY_CANCELED"], "The statement or job was canceled."),
    ("57P01", &["ADMIN_SHUTDOWN"], "The server is shutting down."),
    ("57P02", &["CRASH_SHUTDOWN"], ""),
    (
        "57P03",
        &["CANNOT_CONNECT_NOW"],
        "A node, or a majority of them, is not ready. It is worth another try in a moment.",
    ),
    ("58000", &["SYSTEM_ERROR"], "The operating system refuses something."),
    (
        "58030",
        &["IO_ERROR"],
        "The operating system refuses something about a file in the data directory.",
    ),
    ("2BP01", &["DEPENDENT_OBJECTS_STILL_EXIST"], "Something else needs the object."),
    ("HV00D", &["FDW_INVALID_OPTION_NAME"], "`shardman.wrapper_options()` lists the options."),
    (
        "HV00L",
        &["FDW_UNABLE_TO_CREATE_EXECUTION"],
        "As `postgres_fdw` has it, for [other servers](../foreign-servers.md).",
    ),
    (
        "HV00Q",
        &["FDW_SCHEMA_NOT_FOUND"],
        "As `postgres_fdw` has it, for [other servers](../foreign-servers.md).",
    ),
    ("F0000", &["CONFIG_FILE_ERROR"], "A file that a setting names cannot be used."),
    ("XX000", &["INTERNAL_ERROR", "INTERNAL"], ""),
    (
        "XX001",
        &["DATA_CORRUPTED"],
        "Something differs that has to be the same. `shardman.health()` tells more.",
    ),
];

/// Reasons for another plan, not errors.
const PLANNERS: [&str; 2] = ["fdw/src/router", "fdw/src/node_statement"];

/// Files of `cluster` whose error types become errors of this state.
const TYPES: [(&str, &str); 1] = [("cluster/src/sharding/options.rs", "INVALID_PARAMETER_VALUE")];

const ADVICE_FILE: &str = include_str!("error_advice.txt");

/// One error as the source has it.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Message {
    message: String,
    detail: String,
    hint: String,
}

/// Where the parenthesis closes that opens at `open`.
fn closing(source: &str, open: usize) -> usize {
    let (mut depth, mut is_text, mut is_escaped) = (0, false, false);
    for (at, c) in source[open..].char_indices() {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' if is_text => is_escaped = true,
            '"' => is_text = !is_text,
            _ if is_text => {}
            '(' => depth += 1,
            ')' if depth == 1 => return open + at,
            ')' => depth -= 1,
            _ => {}
        }
    }
    source.len()
}

/// The first string literal, with `…` for what is only known when it runs.
fn literal(arguments: &str) -> Option<String> {
    let (_, rest) = arguments.split_once('"')?;
    let (mut text, mut is_value) = (String::new(), false);
    let mut chars = rest.chars();
    while let Some(c) = chars.next() {
        match c {
            '"' => return Some(text),
            '\\' => match chars.next()? {
                '\n' => {
                    let skipped = chars.as_str().trim_start();
                    chars = skipped.chars();
                }
                other => text.push(other),
            },
            '{' => {
                is_value = true;
                text.push('…');
            }
            '}' => is_value = false,
            _ if !is_value => text.push(c),
            _ => {}
        }
    }
    None
}

/// The name after `ERRCODE_` or `SqlState::` that `text` begins with.
fn state_name(text: &str) -> Option<&str> {
    let text = text.trim_start();
    let name = text.strip_prefix("PgSqlErrorCode::ERRCODE_").or(text.strip_prefix("SqlState::"))?;
    let end = name.find(|c: char| !c.is_ascii_uppercase() && !c.is_ascii_digit() && c != '_');
    Some(&name[..end.unwrap_or(name.len())]).filter(|name| !name.is_empty())
}

/// The state that `arguments` begin with, by name or by a variable that was set above.
fn state<'a>(above: &'a str, arguments: &'a str) -> Option<&'a str> {
    state_name(arguments).or_else(|| {
        let variable = arguments.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_');
        let setting = format!("let {} = ", variable.into_iter().next()?);
        state_name(&above[above.rfind(&setting)? + setting.len()..])
    })
}

/// What the variable is that `arguments` consist of, if the same function sets it.
fn value_of<'a>(above: &'a str, arguments: &str) -> Option<&'a str> {
    let variable = arguments.trim_matches(|c: char| c.is_whitespace() || c == ',');
    let function = &above[above.rfind("fn ")?..];
    let (_, value) = function.rsplit_once(&format!("let {variable} = "))?;
    value.split(";\n").next()
}

/// What makes an error of a message alone: `let refused = |message| Report::new(STATE, message)`.
fn makers(source: &str) -> Vec<(String, &str)> {
    let mut makers = vec![("Report::not_supported(".to_owned(), "FEATURE_NOT_SUPPORTED")];
    for (at, call) in source.match_indices("Report::new(") {
        let arguments = &source[at + call.len()..];
        let Some((first, second)) = arguments.split_once(',') else { continue };
        if !second.trim_start().starts_with("message)") {
            continue;
        }
        let before = source[..at].trim_end_matches(|c: char| c.is_whitespace() || c == '{');
        let line = before.rfind("let ").max(before.rfind("fn "));
        let Some((_, named)) = line.and_then(|line| before[line..].split_once(' ')) else {
            continue;
        };
        let name: String = named.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
        let is_maker = before.ends_with('|') || before.contains(&format!("fn {name}(message: "));
        if let (true, Some(state)) = (is_maker, state_name(first)) {
            makers.push((format!("{name}("), state));
        }
    }
    makers
}

/// All errors of a file.
fn errors(source: &str) -> Vec<(&str, Message)> {
    let source = source.split("#[cfg(test)]\nmod tests").next().unwrap_or(source);
    let mut found = Vec::new();
    let mut note = |state, at: usize, arguments: &str| {
        let set_above = || literal(value_of(&source[..at], arguments)?);
        let Some(message) = literal(arguments).or_else(set_above) else { return };
        // All but "cannot …" is a variable.
        if message.chars().filter(|c| c.is_alphabetic()).count() < 8 {
            return;
        }
        let mut it = Message { message, detail: String::new(), hint: String::new() };
        let mut rest = &source[closing(source, at) + 1..];
        while let Some((method, _)) =
            rest.trim_start().strip_prefix('.').and_then(|r| r.split_once('('))
        {
            let open = rest.find('(').unwrap_or_default();
            let end = closing(rest, open);
            match method {
                "detail" | "with_detail" => {
                    it.detail = literal(&rest[open..end]).unwrap_or_default()
                }
                "hint" | "with_hint" => it.hint = literal(&rest[open..end]).unwrap_or_default(),
                _ => {}
            }
            rest = &rest[end + 1..];
        }
        found.push((state, it));
    };
    for call in ["Report::new(", "ErrorFields::error("] {
        for (at, _) in source.match_indices(call) {
            let open = at + call.len() - 1;
            let arguments = &source[open + 1..closing(source, open)];
            if let Some((first, rest)) = arguments.split_once(',')
                && let Some(state) = state(&source[..at], first)
            {
                note(state, open, rest);
            }
        }
    }
    for (call, state) in makers(source) {
        for (at, _) in source.match_indices(&call) {
            let is_whole = !source[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_');
            let open = at + call.len() - 1;
            let arguments = &source[open + 1..closing(source, open)];
            if is_whole && !source[..at].ends_with("fn ") {
                note(state, open, arguments);
            }
        }
    }
    // These functions put "cannot" before their argument.
    let own = source.contains("fn refused(what: &str)").then_some("refused(");
    for call in own.into_iter().chain(["refused_for_replicated("]) {
        for (at, _) in source.match_indices(call) {
            let open = at + call.len() - 1;
            let arguments = source[open + 1..closing(source, open)].replacen('"', "\"cannot ", 1);
            note("FEATURE_NOT_SUPPORTED", open, &arguments);
        }
    }
    found
}

/// The messages of a file's errors with 0A000.
pub fn refusals(source: &str) -> Vec<String> {
    let refusals = errors(source).into_iter().filter(|it| it.0 == "FEATURE_NOT_SUPPORTED");
    refusals.map(|(_, error)| error.message).collect()
}

/// The path and text of each source file that may raise errors.
pub fn sources() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut pending = Vec::from(["pg_ext/src", "fdw/src", "pg/src"].map(|it| root.join(it)));
    let mut sources = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_file() {
            let source = fs::read_to_string(&path).unwrap();
            sources.push((path, source));
        } else if !PLANNERS.iter().any(|planner| path.ends_with(planner)) {
            pending.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        }
    }
    sources
}

/// The cause and advice of each entry of `error_advice.txt`, by its first line.
fn explanations(text: &str) -> BTreeMap<&str, [&str; 2]> {
    let mut entries = BTreeMap::new();
    let lines = text.lines().map(str::trim).filter(|it| !it.is_empty() && !it.starts_with('#'));
    let mut lines = lines.peekable();
    while let Some(row) = lines.next() {
        let cells = ["why: ", "do: "].map(|label| {
            lines.next_if(|line| line.starts_with(label)).map_or("", |line| &line[label.len()..])
        });
        assert!(cells != ["", ""], "error_advice.txt has neither cause nor advice after: {row}");
        assert!(entries.insert(row, cells).is_none(), "error_advice.txt repeats: {row}");
    }
    entries
}

/// The reference. Panics unless `advice_file` explains exactly the rows that the source does not.
fn print(advice_file: &str) -> String {
    let (mut unused, mut unexplained) = (explanations(advice_file), Vec::new());
    let mut named = BTreeMap::<String, BTreeSet<Message>>::new();
    for (_, source) in sources() {
        for (state, message) in errors(&source) {
            named.entry(state.to_owned()).or_default().insert(message);
        }
    }
    for (file, state) in TYPES {
        let source =
            fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file));
        let source = source.unwrap();
        let messages = source.split("#[error(").skip(1).filter_map(literal);
        let messages = messages.map(|message| Message { message, ..Message::default() });
        named.entry(state.to_owned()).or_default().extend(messages);
    }
    let mut page = String::from(
        "# Errors\n\n\
         Printed from the source by `UPDATE_DOCS=1 bin/test unit the_reference`; do not edit.\n\
         These are the extension's own errors, by SQLSTATE. `…` stands for names and numbers. Others are PostgreSQL's. One with 08P01 or XX000\n\
         comes from nodes with different versions of shardman, or from a bug.\n",
    );
    let mut states: Vec<_> = STATES.iter().collect();
    states.sort();
    for (sqlstate, names, advice) in states {
        let messages: BTreeSet<_> =
            names.iter().filter_map(|name| named.remove(*name)).flatten().collect();
        if messages.is_empty() || advice.is_empty() {
            continue;
        }
        write!(
            page,
            "\n## {sqlstate}\n\n{advice}\n\n| message | why | what to do |\n| --- | --- | --- |\n"
        )
        .unwrap();
        for Message { message, mut detail, mut hint } in messages {
            if !detail.contains(char::is_alphabetic) && !hint.contains(char::is_alphabetic) {
                let row = format!("{sqlstate} {message}");
                match unused.remove(row.as_str()) {
                    Some(cells) => [detail, hint] = cells.map(str::to_owned),
                    None => unexplained.push(row),
                }
            }
            let [message, detail, hint] =
                [message, detail, hint].map(|cell| cell.replace('|', "\\|"));
            writeln!(page, "| {message} | {detail} | {hint} |").unwrap();
        }
    }
    assert!(named.is_empty(), "STATES lacks {:?}", named.keys());
    assert!(
        unexplained.is_empty(),
        "these errors need a detail, a hint or an entry in error_advice.txt:\n{}",
        unexplained.join("\n")
    );
    assert!(
        unused.is_empty(),
        "these entries of error_advice.txt match no row that lacks cause and advice:\n{}",
        Vec::from_iter(unused.into_keys()).join("\n")
    );
    page
}

#[test]
fn the_reference_has_all_errors() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/errors.md");
    let printed = print(ADVICE_FILE);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, &printed).unwrap();
    }
    assert!(
        fs::read_to_string(&path).unwrap() == printed,
        "docs/reference/errors.md is old: UPDATE_DOCS=1 bin/test unit the_reference"
    );
}

#[test]
#[should_panic(expected = "need a detail, a hint or an entry")]
fn a_row_without_cause_and_advice_is_refused() {
    print("");
}

#[test]
#[should_panic(expected = "match no row")]
fn advice_without_a_row_is_refused() {
    print(&format!("{ADVICE_FILE}\n08001 no such message\nwhy: It was removed."));
}

#[test]
fn errors_are_read_as_they_are_written() {
    let source = r#"
        fn a() {
            let code = PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT;
            Report::new(code, format!("node \"{name}\" (or {}) \
                                       is gone", x)).detail(why).hint("Look (there).");
        }
        fn unsupported(message: String) -> Report {
            Report::new(PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED, message)
        }
        fn b() { unsupported(format!("cannot divide {what}")).detail("It would not \"do\".") }
        fn c() {
            let message = format!("could not find \"{it}\"");
            ErrorFields::error(SqlState::UNDEFINED_TABLE, message)
        }
    "#;
    let message = |message: &str, detail: &str, hint: &str| {
        let [message, detail, hint] = [message, detail, hint].map(str::to_owned);
        Message { message, detail, hint }
    };
    assert_eq!(
        errors(source),
        [
            ("UNDEFINED_OBJECT", message("node \"…\" (or …) is gone", "", "Look (there).")),
            ("UNDEFINED_TABLE", message("could not find \"…\"", "", "")),
            ("FEATURE_NOT_SUPPORTED", message("cannot divide …", "It would not \"do\".", "")),
        ]
    );
}
