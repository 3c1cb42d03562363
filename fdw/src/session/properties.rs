//! What a remote session of a node must be told: user, search path, and what else
//! this session has set.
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

/// The values of these two settings.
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

/// Sent likewise: the session's own values of the settings that [`Look::Exact`] replaces, as `name=value;…`.
pub const OWN_STYLES: &CStr = c"shardman_client.styles";

/// How values of types that travel as text look in what is returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Look {
    /// As the session has it: nothing of the kind is returned.
    TheSessions,
    /// As it can be read again without loss.
    Exact,
}

/// Settings that stay here, or that are told otherwise: the user and the search path;
/// what a transaction is, which BEGIN says; how the text of statements is read, since
/// nodes write it in one way; the client's connection and its time-outs, which end what
/// runs elsewhere from here; places that other nodes need not have.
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

/// Settings that are told whatever has set them: servers may be configured differently.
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

/// The last answer, and what it was made of.
struct Forwarded {
    user: pg_sys::Oid,
    path: Box<CStr>,
    settings: Vec<(Variable, Value)>,
    triggers: TriggerOrders,
    command: Rc<str>,
    /// The same for [`Look::Exact`].
    exact: Rc<str>,
}

/// The variables of [`NOT_TOLD`] and [`ALWAYS_TOLD`].
struct Exceptions {
    not_told: Vec<Variable>,
    always_told: Vec<Variable>,
}

thread_local! {
    static LAST: RefCell<Option<Forwarded>> = const { RefCell::new(None) };
    static EXCEPTIONS: OnceCell<Exceptions> = const { OnceCell::new() };
    /// Some role has changed since: its name, perhaps.
    static IS_STALE: Cell<bool> = const { Cell::new(false) };
}

/// Has changes of roles noticed; once, at load.
pub fn init() {
    // SAFETY: guarded; a plain function that only sets a flag.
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
pub fn opening_statement(look: Look, triggers: TriggerOrders) -> Result<Rc<str>, Report> {
    // SAFETY: guarded; the setting's variable is a valid C string, which lives on
    // while it is compared and copied here.
    let (user, path) =
        unsafe { (pg_sys::GetUserId(), CStr::from_ptr(pg_sys::namespace_search_path)) };
    if IS_STALE.replace(false) {
        LAST.take();
    }
    let known = LAST.with_borrow(|last| {
        let last = last.as_ref()?;
        let is_same = last.user == user
            && last.triggers == triggers
            && *last.path == *path
            && are_in_force(&last.settings);
        is_same.then(|| last.told(look))
    });
    if let Some(command) = known {
        return Ok(command);
    }
    // SAFETY: guarded; a palloc'd name.
    let name = unsafe { bytes_of(pg_sys::GetUserNameFromId(user, false)) };
    let settings = in_force();
    let compose = |look| {
        let mut command = format!("{}{}, 'stays'", naming(&name), quote(path.to_bytes()));
        let own = settings.iter().map(|(it, value)| (it.name(), print(*it, value, look)));
        for (name, value) in own.chain(triggers.settings()).chain(remarks(&settings, look)) {
            for text in [name.to_bytes(), &value] {
                command.push_str(", ");
                command.push_str(&quote(text));
            }
        }
        Rc::<str>::from(command)
    };
    let (command, exact) = (compose(Look::TheSessions), compose(Look::Exact));
    let exact = if exact == command { command.clone() } else { exact };
    let told = Forwarded { user, path: path.into(), settings, triggers, command, exact };
    let command = told.told(look);
    LAST.set(Some(told));
    Ok(command)
}

/// How an [`opening_statement`] begins.
fn naming(user: &[u8]) -> String {
    format!("SET shardman.effective_user = {}, ", quote(user))
}

/// Whether the user of earlier properties has been neither renamed nor dropped.
pub fn still_name(properties: &str, user: pg_sys::Oid) -> bool {
    // SAFETY: a guarded look-up, which gives a palloc'd name or null.
    unsafe {
        let name = pg_sys::GetUserNameFromId(user, true);
        !name.is_null() && properties.starts_with(&naming(&bytes_of(name)))
    }
}

/// [`UNCHECKED_SETTINGS`] and [`OWN_STYLES`], unless they are empty.
fn remarks(
    settings: &[(Variable, Value)],
    look: Look,
) -> impl Iterator<Item = (&'static CStr, Vec<u8>)> {
    let (mut unchecked, mut styles) = (Vec::new(), Vec::new());
    for (variable, value) in settings {
        let (name, own) = (variable.name().to_bytes(), variable.print(value));
        if variable.is_unchecked() {
            unchecked.push(name);
        }
        // All positive values of extra_float_digits print alike.
        if own != print(*variable, value, look) && !matches!(value, Value::Int(1..)) {
            styles.push([name, b"=", &own].concat());
        }
    }
    [(UNCHECKED_SETTINGS, unchecked.join(&b',')), (OWN_STYLES, styles.join(&b';'))]
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
}

impl Forwarded {
    fn told(&self, look: Look) -> Rc<str> {
        match look {
            Look::TheSessions => self.command.clone(),
            Look::Exact => self.exact.clone(),
        }
    }
}

/// What the session has set, in the order of the server's list.
fn in_force() -> Vec<(Variable, Value)> {
    let mut settings = Vec::new();
    to_tell(|variable| {
        settings.push((variable, variable.value()));
        true
    });
    settings
}

/// Whether that is still what was found before. Each statement asks this.
fn are_in_force(settings: &[(Variable, Value)]) -> bool {
    let mut rest = settings.iter();
    let is_next = |variable: Variable| {
        rest.next().is_some_and(|(known, value)| *known == variable && variable.is(value))
    };
    to_tell(is_next) && rest.next().is_none()
}

/// The variables that other nodes are told, until `see` returns false.
fn to_tell(mut see: impl FnMut(Variable) -> bool) -> bool {
    EXCEPTIONS.with(|known| {
        let known = known.get_or_init(find_exceptions);
        variables::all(|variable| {
            let is_told = if variable.is_the_sessions() {
                !known.not_told.contains(&variable) && !is_ours(variable)
            } else {
                // RESET leaves it empty, where it would be unknown otherwise.
                known.always_told.contains(&variable)
                    || variable.is_made_by_set() && !is_ours(variable)
            };
            !is_told || see(variable)
        })
    })
}

/// Each node has its own: they say how it does its part.
fn is_ours(variable: Variable) -> bool {
    let name = variable.name().to_bytes();
    name.starts_with(b"shardman.")
        || [UNCHECKED_SETTINGS, OWN_STYLES]
            .iter()
            .any(|it| it.to_bytes().eq_ignore_ascii_case(name))
}

fn find_exceptions() -> Exceptions {
    let mut exceptions = Exceptions { not_told: Vec::new(), always_told: Vec::new() };
    variables::all(|variable| {
        if NEVER_FORWARDED.contains(&variable.name()) {
            exceptions.not_told.push(variable);
        } else if ALWAYS_FORWARDED.contains(&variable.name()) {
            exceptions.always_told.push(variable);
        }
        true
    });
    exceptions
}

fn print(variable: Variable, value: &Value, look: Look) -> Vec<u8> {
    let text = variable.print(value);
    match variable.name().to_bytes() {
        // The order of day and month is about what is read.
        b"DateStyle" if look == Look::Exact => {
            let order = text.rsplit(|byte| *byte == b' ').next().unwrap_or_default();
            [b"ISO, ", order].concat()
        }
        b"IntervalStyle" if look == Look::Exact => b"postgres".to_vec(),
        b"extra_float_digits" if look == Look::Exact => b"3".to_vec(),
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
        // The same in LATIN1.
        assert_eq!(quote(b"M\xfcller's"), "E'M\\xfcller\\x27s'");
    }
}
