//! The settings under which shardman does its own work.
//!
//! A server, a database or a role can give nearly every setting another default. Background
//! workers, jobs, replication streams, internal connections between nodes and `shardmanctl`
//! must not depend on those defaults, so they all take their settings from the lists here.
//!
//! Settings that only limit resources (`work_mem`, `temp_file_limit`, the cost constants), say
//! where or how data is stored (`default_tablespace`, `synchronous_commit`) or what is logged
//! stay the administrator's.

use crate::sql_text::literal;

/// A setting's name and its value, as `set_config()` takes them.
pub type Setting = (&'static str, &'static str);

/// The oldest major version of PostgreSQL that shardman runs on. Every supported server knows
/// the settings of this version, so it serves where the server's version is not known yet.
pub const OLDEST_MAJOR: u32 = 15;

/// Temporary objects are searched first unless the path names them last.
pub const SEARCH_PATH: Setting = ("search_path", "pg_catalog, pg_temp");

/// Without it, a null element of an array is read as the string `NULL`.
pub const ARRAY_NULLS: Setting = ("array_nulls", "on");

/// Floats are printed with all their digits.
pub const EXACT_FLOATS: Setting = ("extra_float_digits", "3");

/// The default form of `bytea` as text.
pub const HEX_BYTES: Setting = ("bytea_output", "hex");

/// Expressions are not compiled, which answers to neither a cancel nor a timeout.
pub const NO_JIT: Setting = ("jit", "off");

/// Internal statements choose their nodes themselves.
pub const NO_BROADCAST: Setting = ("shardman.broadcast_ddl", "off");

/// A query for the schemas in which extensions have equality operators, and `public` if it has any, as a part of a
/// search path. Printed definitions need them there: the operator of IS DISTINCT FROM has no name in the text.
pub const OPERATOR_SCHEMAS: &str = "
    SELECT pg_catalog.string_agg(DISTINCT o.oprnamespace::pg_catalog.regnamespace::pg_catalog.text, ', ')
    FROM pg_catalog.pg_operator AS o
         JOIN pg_catalog.pg_depend AS d ON d.objid OPERATOR(pg_catalog.=) o.oid AND d.classid OPERATOR(pg_catalog.=) o.tableoid
    WHERE o.oprname OPERATOR(pg_catalog.=) '='
      AND (d.deptype OPERATOR(pg_catalog.=) 'e' OR o.oprnamespace OPERATOR(pg_catalog.=) pg_catalog.to_regnamespace('public')::pg_catalog.oid)
      AND o.oprnamespace OPERATOR(pg_catalog.<>) 'pg_catalog'::pg_catalog.regnamespace::pg_catalog.oid";

/// With these and [`SEARCH_PATH`], a value has the same text on every node, and that text is read
/// back as the same value.
pub const VALUES: &[Setting] = &[
    // The order of day and month stays: it does not affect dates in this style.
    ("DateStyle", "ISO"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "UTC"),
    EXACT_FLOATS,
    HEX_BYTES,
    ("xmlbinary", "base64"),
    ("xmloption", "content"),
    ("lc_monetary", "C"),
    ARRAY_NULLS,
    ("quote_all_identifiers", "off"),
    ("standard_conforming_strings", "on"),
];

/// How transactions begin, and that no timeout ends them. Code that needs a timeout or another
/// isolation level asks for it in its own transaction.
pub const TRANSACTIONS: &[Setting] = &[
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_read_only", "off"),
    ("default_transaction_deferrable", "off"),
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("idle_session_timeout", "0"),
    // An error that is expected and handled must not end the process.
    ("exit_on_error", "off"),
];

/// The first major version that has [`TRANSACTION_TIMEOUT`]. Older servers refuse the name.
pub const TRANSACTION_TIMEOUT_SINCE: u32 = 17;

/// Belongs to [`TRANSACTIONS`] where the server has it.
pub const TRANSACTION_TIMEOUT: Setting = ("transaction_timeout", "0");

/// What a statement means, and which rows it sees.
pub const STATEMENTS: &[Setting] = &[
    // A policy that would hide rows raises an error instead, so that no copy is incomplete.
    ("row_security", "off"),
    ("transform_null_equals", "off"),
    ("backslash_quote", "safe_encoding"),
    ("gin_fuzzy_search_limit", "0"),
    NO_BROADCAST,
];

/// PostgreSQL's default plans, without compilation: internal queries are short, and a disabled
/// plan type makes their estimated cost high enough to have each of them compiled.
pub const PLANNER: &[Setting] = &[
    NO_JIT,
    ("enable_seqscan", "on"),
    ("enable_indexscan", "on"),
    ("enable_indexonlyscan", "on"),
    ("enable_bitmapscan", "on"),
    ("enable_tidscan", "on"),
    ("enable_sort", "on"),
    ("enable_hashagg", "on"),
    ("enable_material", "on"),
    ("enable_nestloop", "on"),
    ("enable_mergejoin", "on"),
    ("enable_hashjoin", "on"),
    ("enable_partition_pruning", "on"),
    ("plan_cache_mode", "auto"),
];

/// Settings that users' constraints, index expressions and generated columns depend on: their
/// functions look names up in the search path, compute days and amounts of money, and may read
/// tables with policies, as the validation of a foreign key does. A process that evaluates such
/// expressions keeps the values that the database gives its clients. Values stay exact if the
/// process that prints them uses the same time zone and currency as the reader.
pub const OF_USERS_CODE: [&str; 4] = ["search_path", "TimeZone", "lc_monetary", "row_security"];

/// [`TRANSACTIONS`] as a server of this major version knows them.
pub fn transactions(major: u32) -> impl Iterator<Item = Setting> {
    TRANSACTIONS
        .iter()
        .copied()
        .chain((major >= TRANSACTION_TIMEOUT_SINCE).then_some(TRANSACTION_TIMEOUT))
}

/// The whole environment for a server of this major version.
pub fn settings(major: u32) -> impl Iterator<Item = Setting> {
    let others = VALUES.iter().chain(STATEMENTS).chain(PLANNER).copied();
    transactions(major).chain([SEARCH_PATH]).chain(others)
}

/// The environment of a process that evaluates users' expressions: all but [`OF_USERS_CODE`].
pub fn settings_for_users_code(major: u32) -> impl Iterator<Item = Setting> {
    settings(major).filter(|(name, _)| !OF_USERS_CODE.contains(name))
}

/// The environment as `SET` statements for the rest of a session, one a line. The isolation level
/// and the access mode apply from the next transaction on.
pub fn set_statements(major: u32) -> String {
    settings(major).map(|setting| set_statement(setting) + ";\n").collect()
}

/// One setting as a `SET` statement, without a semicolon.
pub fn set_statement((name, value): (&str, &str)) -> String {
    // As one literal, the search path would be the name of one schema.
    let value = if name == SEARCH_PATH.0 { value.to_owned() } else { literal(value) };
    format!("SET {name} = {value}")
}

/// The environment as the value of libpq's `options` or of `PGOPTIONS`. It overrides the defaults
/// of server, database and role. Within a connection string the value still has to be quoted.
///
/// libpq sends `PGTZ` and `PGDATESTYLE` separately, and the server applies those last: remove
/// them from the environment of a program that is to use these options.
pub fn libpq_options(major: u32) -> String {
    let option = |(name, value): Setting| format!("-c {name}={}", value.replace(' ', "\\ "));
    settings(major).map(option).collect::<Vec<_>>().join(" ")
}

/// A query that completes the environment of [`OLDEST_MAJOR`] on a server of any version, for a
/// connection that was opened before the server's version was known.
pub fn completing_query() -> String {
    let (name, value) = (literal(TRANSACTION_TIMEOUT.0), literal(TRANSACTION_TIMEOUT.1));
    format!(
        "SELECT pg_catalog.set_config({name}, {value}, false) \
         WHERE pg_catalog.current_setting({name}, true) IS NOT NULL"
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_setting_is_listed_twice() {
        let names: BTreeSet<_> = settings(18).map(|(name, _)| name.to_lowercase()).collect();
        assert_eq!(names.len(), settings(18).count());
    }

    #[test]
    fn a_server_is_sent_only_settings_that_it_knows() {
        assert!(!libpq_options(16).contains("-c transaction_timeout"));
        assert!(libpq_options(17).contains("-c transaction_timeout=0"));
    }

    #[test]
    fn users_code_keeps_exactly_the_settings_that_it_depends_on() {
        assert_eq!(settings_for_users_code(18).count() + OF_USERS_CODE.len(), settings(18).count());
    }

    #[test]
    fn spaces_do_not_split_an_option() {
        let options = libpq_options(OLDEST_MAJOR);
        assert!(options.starts_with(r"-c default_transaction_isolation=read\ committed -c "));
        assert!(options.contains(r" -c search_path=pg_catalog,\ pg_temp "));
    }

    #[test]
    fn the_search_path_is_set_as_a_list() {
        let statements = set_statements(OLDEST_MAJOR);
        assert!(statements.contains("\nSET search_path = pg_catalog, pg_temp;\n"));
        assert!(statements.contains("\nSET DateStyle = 'ISO';\n"));
    }
}
