//! Direct access to the variables behind configuration parameters.
//!
//! Each statement that goes to another node needs the session's settings. No hook reports changes, and SET is only one
//! way to make them. So the variables are compared, without a lookup by name. PostgreSQL 16 and later copy and sort the
//! list that is read here, so there the pointers have to be cached.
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
    /// An integer, in the variable's unit.
    Int(i32),
    /// A floating-point number, in the variable's unit.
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
    /// The name of the setting.
    pub fn name(self) -> &'static CStr {
        // SAFETY: names outlive the variables, which only end with the backend or when
        // a library takes their place.
        unsafe { CStr::from_ptr((*self.0).name) }
    }

    /// Whether the name begins with `prefix`. This does not measure the name, since each statement asks every variable.
    pub fn has_prefix(self, prefix: &CStr) -> bool {
        // SAFETY: the name ends with a NUL, which differs from every byte of the prefix and so ends the comparison.
        (prefix.to_bytes().iter().enumerate())
            .all(|(at, byte)| unsafe { *(*self.0).name.add(at) } as u8 == *byte)
    }

    /// Whether the value comes from the client, the role, the database or SET, and not from the server's configuration.
    pub fn is_set_by_session(self) -> bool {
        // SAFETY: the pointer comes from the server's list of variables.
        unsafe { (*self.0).source > GucSource::PGC_S_ARGV }
    }

    /// Whether the value comes from SET or `set_config()`.
    pub fn is_set_by_command(self) -> bool {
        // SAFETY: the pointer comes from the server's list of variables.
        unsafe { (*self.0).source == GucSource::PGC_S_SESSION }
    }

    /// Whether only superusers, and roles that were granted it, may set the variable.
    pub fn needs_privilege(self) -> bool {
        // SAFETY: the pointer comes from the server's list of variables.
        unsafe { (*self.0).context == GucContext::PGC_SUSET }
    }

    /// Whether the variable is a placeholder, which no loaded library has defined.
    pub fn is_placeholder(self) -> bool {
        // SAFETY: the pointer comes from the server's list of variables.
        unsafe { (*self.0).flags as u32 & pg_sys::GUC_CUSTOM_PLACEHOLDER != 0 }
    }

    /// Whether the variable is a placeholder that the session may lack the privilege to set. PostgreSQL checks that
    /// when the library is loaded.
    pub fn is_unchecked(self) -> bool {
        use GucContext::{PGC_POSTMASTER, PGC_SIGHUP, PGC_SU_BACKEND, PGC_SUSET};
        // SAFETY: the pointer comes from the server's list of variables.
        let set_by = unsafe { (*self.0).scontext };
        self.is_placeholder()
            && !matches!(set_by, PGC_POSTMASTER | PGC_SIGHUP | PGC_SU_BACKEND | PGC_SUSET)
    }

    /// Whether the running transaction has changed the variable and not restored it.
    pub fn is_touched(self) -> bool {
        // SAFETY: the pointer comes from the server's list of variables.
        unsafe { !(*self.0).stack.is_null() }
    }

    /// Whether the running transaction has set the variable to a value that outlasts its commit.
    pub fn is_set_for_session(self) -> bool {
        use pg_sys::GucStackState::{GUC_SET, GUC_SET_LOCAL};
        // SAFETY: a variable of the server's list, whose stack is null or valid.
        unsafe {
            (*self.0).stack.as_ref().is_some_and(|it| matches!(it.state, GUC_SET | GUC_SET_LOCAL))
        }
    }

    /// Whether the variable has its value only until a function returns.
    pub fn is_saved(self) -> bool {
        // SAFETY: a variable of the server's list, whose stack is null or valid.
        unsafe {
            (*self.0).stack.as_ref().is_some_and(|it| it.state == pg_sys::GucStackState::GUC_SAVE)
        }
    }

    /// Whether the variable's current value equals `value`.
    pub fn is(self, value: &Value) -> bool {
        // SAFETY: text is not copied; the variable is of the server's list.
        match (value, unsafe { (*self.0).vartype }) {
            // SAFETY: `vartype` says that this is a string variable.
            (Value::Text(known), config_type::PGC_STRING) => unsafe {
                self.text() == known.as_c_str()
            },
            (Value::Text(_), _) | (_, config_type::PGC_STRING) => false,
            _ => self.value() == *value,
        }
    }

    /// The variable's current value.
    pub fn value(self) -> Value {
        // SAFETY: the pointer comes from the server's list of variables, and each cast follows `vartype`.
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
            // SAFETY: a value that the variable has had, so it has a word.
            Value::Word(number) => unsafe {
                let variable = self.0.cast::<pg_sys::config_enum>().cast_mut();
                bytes_of(pg_sys::config_enum_lookup_by_value(variable, *number))
            },
        }
    }

    /// The value of a string variable; null counts as empty.
    ///
    /// # Safety
    /// The variable is a string variable.
    unsafe fn text<'a>(self) -> &'a CStr {
        // SAFETY: this is a string variable, and its value is read before anything can set it again.
        unsafe {
            let text = *(*self.0.cast::<pg_sys::config_string>()).variable;
            if text.is_null() { c"" } else { CStr::from_ptr(text) }
        }
    }
}

/// The built-in variables that a session may change, and the address range of all built-in ones.
struct BuiltIn {
    changeable: Vec<Variable>,
    place: Range<usize>,
}

thread_local! {
    static BUILT_IN: OnceCell<BuiltIn> = const { OnceCell::new() };
}

/// Calls `see` for each variable that a session may change. Stops and returns false as soon as `see` does. `see` must
/// not set any variable.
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

/// Finds the built-in variables, which are in static tables. Those of libraries and placeholders have a dot in their
/// names and are allocated.
fn find_built_in() -> BuiltIn {
    // SAFETY: each variable in the server's list has a name, which is a C string.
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
    // SAFETY: each variable in the server's list has a name, which is a C string.
    unsafe { CStr::from_ptr((*variable).name).to_bytes() }
}

fn is_changeable(variable: *const config_generic) -> bool {
    // SAFETY: variables of the server's list are valid.
    unsafe { matches!((*variable).context, GucContext::PGC_USERSET | GucContext::PGC_SUSET) }
}
