//! Which statements fire event triggers.
//!
//! The extension's own statements do not. The triggers would see unfinished partitions and tables, and what they did to
//! these would be on one node only, or be part of a table that was to stay as it is.

use std::cell::Cell;

use pgrx::pg_sys::ProcessUtilityContext::{
    PROCESS_UTILITY_QUERY, PROCESS_UTILITY_SUBCOMMAND, Type,
};

use super::own_work::OwnWork;
use crate::settings;

thread_local! {
    /// Whether statements fire event triggers; `None` leaves the decision to [`OwnWork`].
    static DO_FIRE: Cell<Option<bool>> = const { Cell::new(None) };
}

/// While alive, says whether statements fire event triggers, be they [`OwnWork`] or not.
pub struct EventTriggers {
    outer: Option<bool>,
}

impl EventTriggers {
    /// Suppresses event triggers, for generated statements that go through the same checks as those of users.
    pub fn pass_over() -> Self {
        EventTriggers { outer: DO_FIRE.replace(Some(false)) }
    }

    /// Lets event triggers fire, for a user's statement that another node has sent.
    pub fn fire() -> Self {
        EventTriggers { outer: DO_FIRE.replace(Some(true)) }
    }

    /// The context that PostgreSQL is to run the statement at hand in: it fires no event triggers for a part of
    /// another statement. Raises nothing.
    pub fn context_for(context: Type) -> Type {
        let do_fire =
            DO_FIRE.get().unwrap_or(!OwnWork::is_going_on()) || settings::internal_event_triggers();
        if context == PROCESS_UTILITY_QUERY && !do_fire {
            PROCESS_UTILITY_SUBCOMMAND
        } else {
            context
        }
    }
}

impl Drop for EventTriggers {
    fn drop(&mut self) {
        DO_FIRE.set(self.outer);
    }
}
