//! The variables behind settings, looked at where they are.
//!
//! What a session has set is asked for with each statement that goes to another
//! node. Nothing tells of changes: SET is one way of many. So the variables are
//! compared, without a look-up by name. 16 and later copy and sort the list that
//! is read here: there the pointers are to be kept.
#![allow(unsafe_code)]

use std::cell::OnceCell;
use std::ffi::{CStr, CString};
use std::ops::Range;

use pg::compat;
use pg::strings::bytes_of;
use pgrx::pg_sys::{self, GucContext, GucSource, config_generic, config_type};

/// A variable's value.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// On or off.
    Bool(bool),
    /// In the variable's unit.
    Int(i32),
    /// In the variable's unit.
    Real(f64),
    /// A word of the enumeration, by number.
    Word(i32),
    /// Text.
    Text(CString),
}

/// A variable. It lives as long as the backend, unless it is an extension's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Variable(*const config_generic);

impl Variable {
    /// Of the setting.
    pub fn name(self) -> &'static CStr {
        // SAFETY: names outlive the variables, which only end with the backend or when
        // a library takes their place.
        unsafe { CStr::from_ptr((*self.0).name) }
    }

    /// Whether the session itself has its value: from the client, the user, the
    /// database or SET, not from the server's configuration.
    pub fn is_the_sessions(self) -> bool {
        // SAFETY: a variable of the server's list.
        unsafe { (*self.0).source > GucSource::PGC_S_ARGV }
    }

    /// Whether nothing but SET has made it.
    pub fn is_made_by_set(self) -> bool {
        // SAFETY: as above.
        unsafe { (*self.0).flags as u32 & pg_sys::GUC_CUSTOM_PLACEHOLDER != 0 }
    }

    /// Whether it stands in for a library's setting that the session may have no right to set. PostgreSQL checks that
    /// when the library is loaded.
    pub fn is_unchecked(self) -> bool {
        use GucContext::{PGC_POSTMASTER, PGC_SIGHUP, PGC_SU_BACKEND, PGC_SUSET};
        // SAFETY: a variable of the server's list.
        let set_by = unsafe { (*self.0).scontext };
        self.is_made_by_set()
            && !matches!(set_by, PGC_POSTMASTER | PGC_SIGHUP | PGC_SU_BACKEND | PGC_SUSET)
    }

    /// Whether the running transaction has changed it and not put it back.
    pub fn is_touched(self) -> bool {
        // SAFETY: as above.
        unsafe { !(*self.0).stack.is_null() }
    }

    /// Whether it has its value only until a function returns.
    pub fn is_saved(self) -> bool {
        // SAFETY: a variable of the server's list, whose stack is null or valid.
        unsafe {
            (*self.0).stack.as_ref().is_some_and(|it| it.state == pg_sys::GucStackState::GUC_SAVE)
        }
    }

    /// Whether it has a value.
    pub fn is(self, value: &Value) -> bool {
        // SAFETY: text is not copied; the variable is of the server's list.
        match (value, unsafe { (*self.0).vartype }) {
            // SAFETY: its type says that it is one.
            (Value::Text(known), config_type::PGC_STRING) => unsafe {
                self.text() == known.as_c_str()
            },
            (Value::Text(_), _) | (_, config_type::PGC_STRING) => false,
            _ => self.value() == *value,
        }
    }

    /// Its value.
    pub fn value(self) -> Value {
        // SAFETY: as above.
        unsafe {
            match (*self.0).vartype {
                config_type::PGC_BOOL => {
                    Value::Bool(*(*self.0.cast::<pg_sys::config_bool>()).variable)
                }
                config_type::PGC_INT => {
                    Value::Int(*(*self.0.cast::<pg_sys::config_int>()).variable)
                }
                config_type::PGC_REAL => {
                    Value::Real(*(*self.0.cast::<pg_sys::config_real>()).variable)
                }
                config_type::PGC_ENUM => {
                    Value::Word(*(*self.0.cast::<pg_sys::config_enum>()).variable)
                }
                _ => Value::Text(self.text().into()),
            }
        }
    }

    /// A value as SET takes it, in the database's encoding.
    pub fn print(self, value: &Value) -> Vec<u8> {
        match value {
            Value::Bool(true) => b"on".to_vec(),
            Value::Bool(false) => b"off".to_vec(),
            Value::Int(number) => number.to_string().into_bytes(),
            Value::Real(number) => number.to_string().into_bytes(),
            Value::Text(text) => text.to_bytes().to_vec(),
            // SAFETY: guarded; a value that the variable has had, so it has a word.
            Value::Word(number) => unsafe {
                let variable = self.0.cast::<pg_sys::config_enum>().cast_mut();
                bytes_of(pg_sys::config_enum_lookup_by_value(variable, *number))
            },
        }
    }

    /// What a string variable holds; nothing at all counts as empty.
    ///
    /// # Safety
    /// It is one.
    unsafe fn text<'a>(self) -> &'a CStr {
        // SAFETY: per the contract; read before anything can set it anew.
        unsafe {
            let text = *(*self.0.cast::<pg_sys::config_string>()).variable;
            if text.is_null() { c"" } else { CStr::from_ptr(text) }
        }
    }
}

/// The server's own variables that a session may change, and where all of those are.
struct BuiltIn {
    changeable: Vec<Variable>,
    place: Range<usize>,
}

thread_local! {
    static BUILT_IN: OnceCell<BuiltIn> = const { OnceCell::new() };
}

/// The variables that a session may change, until `see` returns false. Returns whether
/// it never has. `see` must not set any.
pub fn all(mut see: impl FnMut(Variable) -> bool) -> bool {
    BUILT_IN.with(|known| {
        let known = known.get_or_init(find_built_in);
        known.changeable.iter().all(|variable| see(*variable))
            && compat::settings()
                .iter()
                .filter(|variable| !known.place.contains(&(**variable as usize)))
                .all(|variable| !is_changeable(*variable) || see(Variable(*variable)))
    })
}

/// Those of the server stand in static tables of its own; libraries' and those that SET
/// has made, with a dot in their names, are allocated.
fn find_built_in() -> BuiltIn {
    // SAFETY: variables of the list, with names.
    let is_built_in =
        |variable: &&*const config_generic| unsafe { !name_of(**variable).contains(&b'.') };
    let mut built_in =
        BuiltIn { changeable: Vec::new(), place: Range { start: usize::MAX, end: 0 } };
    for variable in compat::settings().iter().filter(is_built_in) {
        let address = *variable as usize;
        built_in.place = built_in.place.start.min(address)..built_in.place.end.max(address + 1);
        if is_changeable(*variable) {
            built_in.changeable.push(Variable(*variable));
        }
    }
    built_in
}

/// # Safety
/// A variable of the server's list.
unsafe fn name_of<'a>(variable: *const config_generic) -> &'a [u8] {
    // SAFETY: per the contract.
    unsafe { CStr::from_ptr((*variable).name).to_bytes() }
}

fn is_changeable(variable: *const config_generic) -> bool {
    // SAFETY: variables of the server's list are valid.
    unsafe { matches!((*variable).context, GucContext::PGC_USERSET | GucContext::PGC_SUSET) }
}
