//! Running definitions that PostgreSQL has printed, so that they mean what they meant.
//!
//! Their names have schemas, but the operator of IS DISTINCT FROM, NULLIF, a simple CASE or USING has no name in the
//! text. Without its schema in the search path, that of `text` would be taken for that of `citext`.
#![allow(unsafe_code)]

use cluster::environment::{ARRAY_NULLS, OPERATOR_SCHEMAS};
use pgrx::prelude::*;

use super::meaning::set;
use crate::catalog::plans;
use crate::lists::text;
use crate::report::Report;

/// Runs `work`, which executes such definitions here or sends them to other nodes with the search path.
pub fn as_printed<R>(work: impl FnOnce() -> Result<R, Report>) -> Result<R, Report> {
    // SAFETY: a nest level that is left below; an abort leaves it too. The setting's variable is a C string.
    let (level, path) = unsafe { (pg_sys::NewGUCNestLevel(), text(pg_sys::namespace_search_path)) };
    set(ARRAY_NULLS.0, ARRAY_NULLS.1)?;
    set("xmloption", "content")?;
    if let Some(schemas) = plans::look_up::<String>(OPERATOR_SCHEMAS, &[])? {
        let own = if path.trim().is_empty() { "pg_catalog" } else { &path };
        set("search_path", &format!("{own}, {schemas}"))?;
    }
    let done = work();
    // SAFETY: the level of above.
    unsafe { pg_sys::AtEOXact_GUC(true, level) };
    done
}
