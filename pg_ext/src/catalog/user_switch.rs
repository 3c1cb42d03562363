//! Running a piece of our own work as another user.

use std::cell::Cell;

use pg::session;
use pgrx::pg_sys;

thread_local! {
    static DEPTH: Cell<u32> = const { Cell::new(0) };
    static IS_FOR_EXTENSION: Cell<bool> = const { Cell::new(false) };
}

/// While alive, the current user is another one, as in a SECURITY DEFINER
/// function: SET ROLE and the like are refused meanwhile. Dropping it brings
/// back what was in force; that cannot raise.
pub struct ActingAs {
    user: pg_sys::Oid,
    security_context: i32,
    is_own_work: bool,
    was_for_extension: bool,
    /// The session's `jit` and `quote_all_identifiers`, while both are switched off.
    settings: Option<(bool, bool)>,
}

impl ActingAs {
    /// The bootstrap superuser, for statements on our own catalogues and tables: no expression of a user is to be
    /// evaluated meanwhile. Where PostgreSQL does so in passing, `entry::hooks::users_functions` steps in.
    ///
    /// Two of the session's settings do not apply to these statements. With `jit`, a disabled plan
    /// type would have each of them compiled. With `quote_all_identifiers`, definitions would be
    /// printed differently from those that they are compared with.
    #[allow(unsafe_code)]
    pub fn owner_of_the_catalogs() -> Self {
        let mut acting = Self::user(pg_sys::Oid::from(pg_sys::BOOTSTRAP_SUPERUSERID));
        IS_FOR_EXTENSION.set(true);
        // SAFETY: plain variables of this backend, without assign hooks.
        unsafe {
            acting.settings = Some((pg_sys::jit_enabled, pg_sys::quote_all_identifiers));
            (pg_sys::jit_enabled, pg_sys::quote_all_identifiers) = (false, false);
        }
        acting
    }

    /// Whether an [`ActingAs`] for the extension's own work is alive.
    pub fn is_anyone() -> bool {
        DEPTH.get() > 0
    }

    /// Records that this process is a worker of the extension, which logs in as the bootstrap superuser.
    pub fn note_worker() {
        IS_FOR_EXTENSION.set(true);
    }

    /// Whether the current user is a superuser only because the extension has made it one. Raises nothing.
    pub fn has_rights_of_extension() -> bool {
        IS_FOR_EXTENSION.get() && session::user_id().to_u32() == pg_sys::BOOTSTRAP_SUPERUSERID
    }

    /// Acts as `user` for the extension's own work.
    pub fn user(user: pg_sys::Oid) -> Self {
        Self::within(user, pg_sys::SECURITY_LOCAL_USERID_CHANGE)
    }

    /// Acts as `user` for statements that count as a user's, and not as the extension's own work.
    pub fn client(user: pg_sys::Oid) -> Self {
        let mut acting = Self::user(user);
        acting.is_own_work = false;
        DEPTH.set(DEPTH.get() - 1);
        acting
    }

    /// Acts as a table's owner for the checks and actions of a foreign key, from which policies hide no rows.
    pub fn keeping_keys(owner: pg_sys::Oid) -> Self {
        let context = pg_sys::SECURITY_LOCAL_USERID_CHANGE | pg_sys::SECURITY_NOFORCE_RLS;
        let mut acting = Self::within(owner, context);
        acting.is_own_work = false;
        DEPTH.set(DEPTH.get() - 1);
        acting
    }

    /// Acts as `user` in a restricted operation, whose code leaves nothing behind that the session would run later.
    pub fn restricted(user: pg_sys::Oid) -> Self {
        let restricted = pg_sys::SECURITY_RESTRICTED_OPERATION;
        Self::within(user, pg_sys::SECURITY_LOCAL_USERID_CHANGE | restricted)
    }

    #[allow(unsafe_code)]
    fn within(user: pg_sys::Oid, context: u32) -> Self {
        let mut before = ActingAs {
            user: pg_sys::InvalidOid,
            security_context: 0,
            is_own_work: true,
            was_for_extension: IS_FOR_EXTENSION.replace(false),
            settings: None,
        };
        DEPTH.set(DEPTH.get() + 1);
        // SAFETY: both functions read and write two variables of the backend
        // and raise nothing.
        unsafe {
            pg_sys::GetUserIdAndSecContext(&mut before.user, &mut before.security_context);
            pg_sys::SetUserIdAndSecContext(user, before.security_context | context as i32);
        }
        before
    }
}

impl Drop for ActingAs {
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        DEPTH.set(DEPTH.get() - u32::from(self.is_own_work));
        IS_FOR_EXTENSION.set(self.was_for_extension);
        if let Some(settings) = self.settings {
            // SAFETY: both are plain variables of this backend, without assign hooks.
            unsafe { (pg_sys::jit_enabled, pg_sys::quote_all_identifiers) = settings };
        }
        // SAFETY: the function writes two variables of this backend and raises nothing.
        unsafe { pg_sys::SetUserIdAndSecContext(self.user, self.security_context) }
    }
}
