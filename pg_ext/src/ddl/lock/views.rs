//! LOCK TABLE of a view locks the view's tables. Those that are sharded or replicated are locked on all nodes first.

use pg::relation::qualified_name;
use pg::rows::Required;
use pg::{Report, syscache};
use pgrx::prelude::*;

use crate::catalog::{ActingAs, queries, registry};
use crate::ddl::common::broadcast_state::is_broadcasting;
use crate::ddl::common::target::relations_of;
use crate::node::session_kind::is_node_session;

/// The modes from ROW SHARE on, in PostgreSQL's order. ACCESS SHARE is always taken on this node only.
const MODES: [&str; 7] = [
    "ROW SHARE",
    "ROW EXCLUSIVE",
    "SHARE UPDATE EXCLUSIVE",
    "SHARE",
    "SHARE ROW EXCLUSIVE",
    "EXCLUSIVE",
    "ACCESS EXCLUSIVE",
];

/// The role with whose privileges the tables of view `$1` are locked, if role `$2` may lock the view. `$3` is the
/// current user. No row for anything but a view.
const LOCKING_ROLE: &str = "
    SELECT coalesce((SELECT $3 FROM pg_options_to_table(reloptions)
                     WHERE option_name = 'security_invoker' AND option_value::boolean), relowner)
    FROM pg_class
    WHERE oid = $1 AND relkind = 'v'
      AND has_table_privilege($2, oid, 'UPDATE, DELETE, TRUNCATE')";

/// The other views that view `$1` reads, and those of the tables `$2`.
const READ: &str = "
    SELECT ARRAY(
        SELECT DISTINCT c.oid FROM pg_rewrite AS r
             JOIN pg_depend AS d ON d.objid = r.oid
                  AND d.classid = 'pg_rewrite'::regclass
                  AND d.refclassid = 'pg_class'::regclass
             JOIN pg_class AS c ON c.oid = d.refobjid
        WHERE r.ev_class = $1 AND r.ev_type = '1'
          AND (c.relkind = 'v' OR c.oid = ANY ($2))
        ORDER BY 1)";

/// Locks the managed tables under the views that a LOCK TABLE names.
///
/// # Safety
/// `lock` is a valid statement that is about to run.
#[allow(unsafe_code)]
pub unsafe fn before(lock: *mut pg_sys::LockStmt) -> Result<(), Report> {
    // SAFETY: the statement is valid; the user is a variable of the backend.
    let (named, mode, is_nowait, user) =
        unsafe { (relations_of(lock.cast())?, (*lock).mode, (*lock).nowait, pg_sys::GetUserId()) };
    let mode =
        usize::try_from(mode - pg_sys::RowShareLock as i32).ok().and_then(|at| MODES.get(at));
    let Some(mode) = mode.filter(|_| !is_node_session() && !is_broadcasting()) else {
        return Ok(());
    };
    let managed = registry()?.relations();
    let mut seen = named.clone();
    // A query would take the transaction's snapshot, which PostgreSQL leaves until after the lock.
    let is_view = |rel: &pg_sys::Oid| syscache::relation_kind(*rel) == pg_sys::RELKIND_VIEW;
    let mut views: Vec<_> =
        named.into_iter().filter(is_view).rev().map(|rel| (rel, user)).collect();
    while let Some((view, locker)) = views.pop() {
        let Some(role) =
            queries::look_up_pinned(LOCKING_ROLE, &[view.into(), locker.into(), user.into()])?
        else {
            continue;
        };
        let read = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
            READ,
            &[view.into(), managed.clone().into()],
        )?;
        for rel in read.required("the list of relations of a view")? {
            if managed.contains(&rel) {
                let _acting = ActingAs::client(role);
                let nowait = if is_nowait { "NOWAIT" } else { "" };
                Spi::run(&format!("LOCK TABLE {} IN {mode} MODE {nowait}", qualified_name(rel)))?;
            } else if !seen.contains(&rel) {
                seen.push(rel);
                views.push((rel, role));
            }
        }
    }
    Ok(())
}
