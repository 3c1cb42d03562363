//! The properties that are forwarded to a node session: the user, the search path and this session's other settings.
#![allow(unsafe_code)]

use std::cell::{Cell, OnceCell, RefCell};
use std::ffi::CStr;
use std::rc::Rc;

use pg::Report;
use pg::strings::{bytes_of, quote_literal};
use pgrx::pg_sys;

use super::variables::{self, Value, Variable};

/// The setting by which a node session learns that it is to fire no row triggers of users.
pub const COORDINATOR_FIRES_TRIGGERS: &CStr = c"shardman.coordinator_fires_triggers";

/// The setting that names the statement until whose end a node session postpones the triggers of foreign keys.
pub const POSTPONING_STATEMENT: &CStr = c"shardman.postponing_statement";

/// The values of [`COORDINATOR_FIRES_TRIGGERS`] and [`POSTPONING_STATEMENT`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TriggerOrders {
    pub are_fired_here: bool,
    pub postponed_for: Option<u32>,
}

impl TriggerOrders {
    /// The settings that differ from their defaults.
    fn settings(self) -> impl Iterator<Item = (&'static CStr, Vec<u8>)> {
        let fired = self.are_fired_here.then(|| (COORDINATOR_FIRES_TRIGGERS, "on".into()));
        let postponed = self.postponed_for.map(|it| (POSTPONING_STATEMENT, it.to_string().into()));
        fired.into_iter().chain(postponed)
    }
}

/// Sent among the settings: the names of those that are [unchecked](Variable::is_unchecked), with commas. Release 0.2.0
/// takes it for a user's setting, whereas it would refuse an unknown one of `shardman`.
pub const UNCHECKED_SETTINGS: &CStr = c"shardman_client.unchecked";

/// Sent among the settings: the session's own values of those that [`OutputStyle::Exact`] replaces, as `name=value;…`.
pub const OWN_STYLES: &CStr = c"shardman_client.styles";

/// Follows user and search path in the properties of a call session. The session user comes next.
pub const FOR_CALLS: &str = "calls";

/// What a node session works on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Parts of this session's transactions.
    Parts(TriggerOrders),
    /// Delegated calls, for which the node is the coordinator.
    Calls { session_user: pg_sys::Oid },
}

impl Work {
    fn is_calls(self) -> bool {
        matches!(self, Work::Calls { .. })
    }

    /// The words after user and search path.
    fn words(self) -> String {
        match self {
            Work::Parts(_) => "'stays'".to_owned(),
            Work::Calls { session_user } => {
                format!("'{FOR_CALLS}', {}", quote(&role_name(session_user)))
            }
        }
    }

    /// The settings that say more about the work.
    fn settings(self) -> impl Iterator<Item = (&'static CStr, Vec<u8>)> {
        let orders = if let Work::Parts(orders) = self { Some(orders) } else { None };
        orders.into_iter().flat_map(TriggerOrders::settings)
    }
}

/// The output styles for returned values of types that travel as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputStyle {
    /// The session's own styles, for a statement that returns no such values.
    Session,
    /// Styles that can be read back without loss.
    Exact,
}

/// Settings that stay here or are sent in another way: the user and the search path; the transaction's characteristics,
/// which BEGIN carries; how statement text is parsed, since nodes write it in one way; the client's connection and its
/// timeouts, which end remote work from here; and locations that other nodes need not have.
const NEVER_FORWARDED: [&CStr; 34] = [
    c"search_path",
    c"role",
    c"session_authorization",
    c"is_superuser",
    c"transaction_isolation",
    c"transaction_read_only",
    c"transaction_deferrable",
    c"default_transaction_isolation",
    c"default_transaction_read_only",
    c"default_transaction_deferrable",
    c"client_encoding",
    c"standard_conforming_strings",
    c"array_nulls",
    c"xmloption",
    c"client_min_messages",
    c"statement_timeout",
    c"idle_in_transaction_session_timeout",
    c"idle_session_timeout",
    c"transaction_timeout",
    c"client_connection_check_interval",
    c"tcp_keepalives_idle",
    c"tcp_keepalives_interval",
    c"tcp_keepalives_count",
    c"tcp_user_timeout",
    c"temp_buffers",
    c"temp_tablespaces",
    c"default_tablespace",
    c"exit_on_error",
    c"seed",
    c"local_preload_libraries",
    c"session_preload_libraries",
    c"dynamic_library_path",
    c"enable_partitionwise_aggregate",
    c"enable_partitionwise_join",
];

/// Settings that a call session always gets, besides this extension's, since it parses, plans and reports in the place of
/// the client's session.
const FORWARDED_FOR_CALLS: [&CStr; 12] = [
    c"client_min_messages",
    c"default_text_search_config",
    c"enable_partitionwise_aggregate",
    c"enable_partitionwise_join",
    c"gin_fuzzy_search_limit",
    c"lc_numeric",
    c"lc_time",
    c"row_security",
    c"session_replication_role",
    c"synchronous_commit",
    c"timezone_abbreviations",
    c"transform_null_equals",
];

/// Settings that are forwarded whatever their source, because servers may be configured differently.
const ALWAYS_FORWARDED: [&CStr; 9] = [
    c"DateStyle",
    c"IntervalStyle",
    c"TimeZone",
    c"extra_float_digits",
    c"bytea_output",
    c"xmlbinary",
    c"lc_monetary",
    c"quote_all_identifiers",
    c"lock_timeout",
];

/// The same goes for the thresholds of `pg_trgm`, whose operators run on other nodes.
const ALWAYS_FORWARDED_PREFIX: &CStr = c"pg_trgm.";

/// The last result of [`opening_statement`], and the inputs that it was built from.
struct Forwarded {
    user: pg_sys::Oid,
    path: Box<CStr>,
    settings: Vec<(Variable, Value)>,
    work: Work,
    command: Rc<str>,
    /// The variant of `command` for [`OutputStyle::Exact`].
    exact: Rc<str>,
}

/// The variables of [`NEVER_FORWARDED`], [`ALWAYS_FORWARDED`] and [`FORWARDED_FOR_CALLS`].
#[derive(Default)]
struct Exceptions {
    never_forwarded: Vec<Variable>,
    always_forwarded: Vec<Variable>,
    for_calls: Vec<Variable>,
}

thread_local! {
    /// For parts of transactions, and for calls.
    static LAST: RefCell<[Option<Forwarded>; 2]> = const { RefCell::new([None, None]) };
    static EXCEPTIONS: OnceCell<Exceptions> = const { OnceCell::new() };
    /// Whether a role has changed, and may have been renamed, since `LAST` was built.
    static IS_STALE: Cell<bool> = const { Cell::new(false) };
}

/// Registers the invalidation callback for roles when the library is loaded.
pub fn init() {
    // SAFETY: a plain function that only sets a flag.
    unsafe {
        pg_sys::CacheRegisterSyscacheCallback(
            pg_sys::SysCacheIdentifier::AUTHOID as i32,
            Some(at_change_of_roles),
            pg_sys::Datum::from(0usize),
        );
    }
}

unsafe extern "C-unwind" fn at_change_of_roles(_arg: pg_sys::Datum, _cache: i32, _hash: u32) {
    IS_STALE.set(true);
}

/// `SET shardman.effective_user` to the current user; after it the sender's search
/// path, so that functions find there what they find here; then the names and values
/// of all that this session has set. Values are texts, to be set as they are. All of it
/// stays in force there for transactions to come, until one fails.
pub fn opening_statement(style: OutputStyle, work: Work) -> Result<Rc<str>, Report> {
    // SAFETY: the setting's variable is a valid C string, which lives on while it is compared and copied here.
    let (user, path) =
        unsafe { (pg_sys::GetUserId(), CStr::from_ptr(pg_sys::namespace_search_path)) };
    if IS_STALE.replace(false) {
        LAST.take();
    }
    let known = LAST.with_borrow(|last| {
        let last = last[usize::from(work.is_calls())].as_ref()?;
        let is_same = last.user == user
            && last.work == work
            && *last.path == *path
            && are_in_force(&last.settings, work);
        is_same.then(|| last.command_for(style))
    });
    if let Some(command) = known {
        return Ok(command);
    }
    let (name, words, settings) = (role_name(user), work.words(), in_force(work));
    let compose = |style| {
        let mut command = format!("{}{}, {words}", naming(&name), quote(path.to_bytes()));
        let own = settings.iter().map(|(it, value)| (it.name(), print(*it, value, style)));
        for (name, value) in own.chain(work.settings()).chain(remarks(&settings, style)) {
            for text in [name.to_bytes(), &value] {
                command.push_str(", ");
                command.push_str(&quote(text));
            }
        }
        Rc::<str>::from(command)
    };
    let (command, exact) = (compose(OutputStyle::Session), compose(OutputStyle::Exact));
    let exact = if exact == command { command.clone() } else { exact };
    let forwarded = Forwarded { user, path: path.into(), settings, work, command, exact };
    let command = forwarded.command_for(style);
    LAST.with_borrow_mut(|last| last[usize::from(work.is_calls())] = Some(forwarded));
    Ok(command)
}

fn role_name(role: pg_sys::Oid) -> Vec<u8> {
    // SAFETY: the lookup returns a palloc'd C string or raises an error.
    unsafe { bytes_of(pg_sys::GetUserNameFromId(role, false)) }
}

/// How an [`opening_statement`] begins.
fn naming(user: &[u8]) -> String {
    format!("SET shardman.effective_user = {}, ", quote(user))
}

/// Whether the user of earlier properties has been neither renamed nor dropped.
pub fn user_still_exists(properties: &str, user: pg_sys::Oid) -> bool {
    // SAFETY: a guarded lookup, which gives a palloc'd name or null.
    unsafe {
        let name = pg_sys::GetUserNameFromId(user, true);
        !name.is_null() && properties.starts_with(&naming(&bytes_of(name)))
    }
}

/// [`UNCHECKED_SETTINGS`] and [`OWN_STYLES`], unless they are empty.
fn remarks(
    settings: &[(Variable, Value)],
    style: OutputStyle,
) -> impl Iterator<Item = (&'static CStr, Vec<u8>)> {
    let (mut unchecked, mut styles) = (Vec::new(), Vec::new());
    for (variable, value) in settings {
        let (name, own) = (variable.name().to_bytes(), variable.print(value));
        if variable.is_unchecked() {
            unchecked.push(name);
        }
        // All positive values of extra_float_digits print alike.
        if own != print(*variable, value, style) && !matches!(value, Value::Int(1..)) {
            styles.push([name, b"=", &own].concat());
        }
    }
    [(UNCHECKED_SETTINGS, unchecked.join(&b',')), (OWN_STYLES, styles.join(&b';'))]
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
}

impl Forwarded {
    fn command_for(&self, style: OutputStyle) -> Rc<str> {
        match style {
            OutputStyle::Session => self.command.clone(),
            OutputStyle::Exact => self.exact.clone(),
        }
    }
}

/// What the session has set, in the order of the server's list.
fn in_force(work: Work) -> Vec<(Variable, Value)> {
    let mut settings = Vec::new();
    all_forwarded(work, |variable| {
        settings.push((variable, variable.value()));
        true
    });
    settings
}

/// Whether the settings to forward still equal `settings`. This runs for each statement.
fn are_in_force(settings: &[(Variable, Value)], work: Work) -> bool {
    let mut rest = settings.iter();
    let is_next = |variable: Variable| {
        rest.next().is_some_and(|(known, value)| *known == variable && variable.is(value))
    };
    all_forwarded(work, is_next) && rest.next().is_none()
}

/// Calls `see` for each variable that is forwarded to other nodes, until it returns false.
fn all_forwarded(work: Work, mut see: impl FnMut(Variable) -> bool) -> bool {
    EXCEPTIONS.with(|known| {
        let known = known.get_or_init(find_exceptions);
        variables::all(|variable| {
            let is_forwarded = if variable.is_set_by_session() {
                !known.never_forwarded.contains(&variable) && !is_ours(variable)
            } else {
                // RESET leaves it empty, where it would be unknown otherwise.
                known.always_forwarded.contains(&variable)
                    || variable.has_prefix(ALWAYS_FORWARDED_PREFIX)
                    || variable.is_placeholder() && !is_ours(variable)
            };
            let is_for_calls =
                || known.for_calls.contains(&variable) || variable.has_prefix(c"shardman.");
            !(is_forwarded || work.is_calls() && is_for_calls()) || see(variable)
        })
    })
}

/// Whether a variable belongs to this extension. Those are not forwarded: each node has its own values.
fn is_ours(variable: Variable) -> bool {
    let name = variable.name().to_bytes();
    name.starts_with(b"shardman.")
        || [UNCHECKED_SETTINGS, OWN_STYLES]
            .iter()
            .any(|it| it.to_bytes().eq_ignore_ascii_case(name))
}

fn find_exceptions() -> Exceptions {
    let mut exceptions = Exceptions::default();
    variables::all(|variable| {
        if NEVER_FORWARDED.contains(&variable.name()) {
            exceptions.never_forwarded.push(variable);
        } else if ALWAYS_FORWARDED.contains(&variable.name()) {
            exceptions.always_forwarded.push(variable);
        }
        if FORWARDED_FOR_CALLS.contains(&variable.name()) {
            exceptions.for_calls.push(variable);
        }
        true
    });
    exceptions
}

fn print(variable: Variable, value: &Value, style: OutputStyle) -> Vec<u8> {
    let text = variable.print(value);
    match variable.name().to_bytes() {
        // Keep the order of day and month, which affects input.
        b"DateStyle" if style == OutputStyle::Exact => {
            let order = text.rsplit(|byte| *byte == b' ').next().unwrap_or_default();
            [b"ISO, ", order].concat()
        }
        b"IntervalStyle" if style == OutputStyle::Exact => b"postgres".to_vec(),
        b"extra_float_digits" if style == OutputStyle::Exact => b"3".to_vec(),
        _ => text,
    }
}

/// A literal of text in the database's encoding. What is no UTF-8 is written byte by
/// byte, so that the command is text here.
fn quote(text: &[u8]) -> String {
    if let Ok(text) = std::str::from_utf8(text) {
        return quote_literal(text);
    }
    let escape = |byte: &u8| match *byte {
        b'\'' | b'\\' | 0x80.. => format!("\\x{byte:02x}"),
        plain => char::from(plain).to_string(),
    };
    format!("E'{}'", text.iter().map(escape).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::quote;

    #[test]
    fn text_of_any_encoding_is_quoted() {
        assert_eq!(quote(b"it's"), "'it''s'");
        assert_eq!(quote("Müller".as_bytes()), "'Müller'");
        // Text in LATIN1.
        assert_eq!(quote(b"M\xfcller's"), "E'M\\xfcller\\x27s'");
    }
}
