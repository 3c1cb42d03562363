//! `DROP EXTENSION shardman` and `ALTER EXTENSION shardman`.

use pg::lists::cells;
use pg::relation::printed_name;
use pg::strings::text_of;
use pg::{Report, locks, session};
use pgrx::prelude::*;

use super::common::step::Step;
use crate::catalog::registry;
use crate::node::identity::my_identity_if_any;
use crate::partitions::lookup::catalog_list;

const NAME: &str = "shardman";

/// Whether a DROP names the extension.
///
/// # Safety
/// `statement` is a valid DropStmt.
#[allow(unsafe_code)]
pub unsafe fn is_dropped(statement: *mut pg_sys::DropStmt) -> bool {
    // SAFETY: `statement` is a valid DropStmt; extensions are named by strings.
    unsafe {
        (*statement).removeType == pg_sys::ObjectType::OBJECT_EXTENSION
            && cells::<pg_sys::String>((*statement).objects).any(|it| text_of((*it).sval) == NAME)
    }
}

/// Refuses to drop the extension while other nodes count on this one, or rows would go with it.
pub fn before_drop() -> Result<Step, Report> {
    // PostgreSQL itself refuses other users.
    if !session::is_superuser() {
        return Ok(Step::Pass);
    }
    let registry = registry()?;
    let refused = |why: String| {
        let code = PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST;
        Report::new(code, format!("cannot drop extension {NAME} {why}"))
    };
    match (my_identity_if_any()?, registry.tables().first()) {
        (Some(identity), _) if registry.members().len() > 1 => {
            return Err(refused(format!("on node {} of a cluster", identity.node_id))
                .detail("The other nodes could not change the schema any more.")
                .hint("Take this server out of the cluster first: SELECT shardman.execute('LEAVE CLUSTER') moves its partitions to the other nodes."));
        }
        (Some(_), Some(table)) => {
            return Err(refused(format!("while table {} is sharded", printed_name(table.rel)))
                .detail("The rows of sharded tables would go with it.")
                .hint("\"shardmanctl dump --plain\" writes sharded tables as ordinary ones."));
        }
        // The server has left its cluster, or has nothing that would be lost.
        _ => {}
    }
    lock_catalogs()?;
    Ok(Step::Pass)
}

/// Keeps everybody out of the extension's tables before it changes.
pub fn before_alter() -> Result<Step, Report> {
    if session::is_superuser() {
        lock_catalogs()?;
    }
    Ok(Step::Pass)
}

/// Locks all of the extension's relations. Workers and sessions of other nodes read several of
/// them in a transaction, in any order, so nothing is held while one is waited for.
fn lock_catalogs() -> Result<(), Report> {
    const MODE: u32 = pg_sys::AccessExclusiveLock;
    let mut relations = catalog_list::<pg_sys::Oid>(
        "SELECT array_agg(d.objid)
             FROM pg_depend AS d JOIN pg_extension AS e ON e.oid = d.refobjid
             WHERE d.refclassid = 'pg_extension'::regclass AND d.classid = 'pg_class'::regclass
               AND d.deptype = 'e' AND e.extname = 'shardman'",
        &[],
    )?;
    while let Some((first, others)) = relations.split_first() {
        locks::lock_relation(*first, MODE);
        let is_taken = |rel: &pg_sys::Oid| !locks::try_lock_relation(*rel, MODE);
        let Some(taken) = others.iter().position(is_taken) else { break };
        for rel in &relations[..=taken] {
            locks::unlock_relation(*rel, MODE);
        }
        relations.swap(0, taken + 1);
    }
    Ok(())
}
