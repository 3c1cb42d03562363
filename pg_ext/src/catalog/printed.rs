//! Running definitions that PostgreSQL has printed, so that they mean what they meant.
//!
//! Their names have schemas, but the operator of IS DISTINCT FROM, NULLIF, a simple CASE or USING has no name in the
//! text. Without its schema in the search path, that of `text` would be taken for that of `citext`.

use cluster::environment::{ARRAY_NULLS, NO_BROADCAST, OPERATOR_SCHEMAS};
use pg::guc::with_settings;
use pg::{Report, guc};

use super::event_triggers::EventTriggers;
use super::queries;

/// Runs `work`, which executes such definitions here or sends them to other nodes with the search path.
pub fn as_printed<R>(work: impl FnOnce() -> Result<R, Report>) -> Result<R, Report> {
    let path = search_path()?;
    let mut settings = vec![ARRAY_NULLS, NO_BROADCAST, ("xmloption", "content")];
    settings.extend(path.as_deref().map(|path| ("search_path", path)));
    let _event_triggers = EventTriggers::pass_over();
    with_settings(&settings, work)
}

/// The current search path with the schemas of such operators; `None` if there are none.
pub fn search_path() -> Result<Option<String>, Report> {
    Ok(queries::look_up::<String>(OPERATOR_SCHEMAS, &[])?.map(|schemas| {
        let own = guc::value_of(c"search_path");
        format!("{}, {schemas}", if own.trim().is_empty() { "pg_catalog" } else { &own })
    }))
}
