//! Subscriptions of logical replication cannot write sharded or replicated tables.
//!
//! The apply worker writes rows without the executor's hooks and without statement triggers. It would
//! change only this node's copy of a replicated table, and fail at the first row that belongs to
//! another node. So both ways to such a table are refused: subscribing to it, and converting a table
//! that has a subscription.

use std::ffi::c_char;

use pg::Report;
use pg::lists::cells;
use pg::relation::printed_name;
use pg::rows::Required;
use pg::strings::text_of;
use pgrx::prelude::*;

use crate::catalog::relation::is_leaf_schema;
use crate::catalog::{queries, registry};
use crate::ddl::common::parse_tree::run_utility;
use crate::ddl::common::step::{Finish, Step};
use crate::schema_change;

/// A subscription that PostgreSQL is about to create or alter. Its tables are known only afterwards,
/// because the publisher names them.
pub struct Subscription {
    /// The subscription's name, which belongs to the statement.
    name: *mut c_char,
    tables_before: Vec<pg_sys::Oid>,
    /// Whether the statement creates a replication slot on the publisher, which no rollback removes.
    creates_slot: bool,
}

/// Decides how to run a CREATE SUBSCRIPTION or an ALTER SUBSCRIPTION.
///
/// # Safety
/// `statement` is a valid statement of one of these two kinds.
#[allow(unsafe_code)]
pub unsafe fn before(statement: *mut pg_sys::Node) -> Result<Step, Report> {
    if registry()?.members().is_empty() {
        return Ok(Step::Pass);
    }
    // SAFETY: the casts follow the tag; the grammar sets the name, and a list of DefElem as options.
    let subscription = unsafe {
        let (name, creates_slot) = match (*statement).type_ {
            pg_sys::NodeTag::T_CreateSubscriptionStmt => {
                let create = &*statement.cast::<pg_sys::CreateSubscriptionStmt>();
                let mut options = cells::<pg_sys::DefElem>(create.options);
                let option = options.find(|it| text_of((**it).defname) == "create_slot");
                (create.subname, option.is_none_or(|it| pg_sys::defGetBoolean(it)))
            }
            _ => ((*statement.cast::<pg_sys::AlterSubscriptionStmt>()).subname, false),
        };
        Subscription { name, tables_before: tables_of(&text_of(name))?, creates_slot }
    };
    schema_change::note_other_work();
    Ok(Step::run_then(Finish::local(move || subscription.finish())))
}

impl Subscription {
    /// Fails if the statement has subscribed to a sharded or replicated table.
    #[allow(unsafe_code)]
    pub fn finish(&self) -> Result<(), Report> {
        // SAFETY: in a transaction; the name belongs to the statement, which is still running.
        let name = unsafe {
            pg_sys::CommandCounterIncrement();
            text_of(self.name)
        };
        let registry = registry()?;
        let mut added = tables_of(&name)?.into_iter().filter(|it| !self.tables_before.contains(it));
        let is_managed =
            |rel: &pg_sys::Oid| registry.managed_id(*rel).is_some() || is_leaf_schema(*rel);
        let Some(rel) = added.find(is_managed) else { return Ok(()) };
        if self.creates_slot {
            self.drop_with_slot();
        }
        Err(Report::not_supported(format!("subscription \"{name}\" cannot write table {}", printed_name(rel)),
        )
        .detail("The table is sharded or replicated, and a subscription writes on its own node only.")
        .hint("Subscribe to an ordinary table. When it has caught up, drop the subscription and distribute or replicate the table."))
    }

    /// Drops the subscription with its slot, which would otherwise make the publisher keep its WAL forever.
    #[allow(unsafe_code)]
    fn drop_with_slot(&self) {
        use pg_sys::NodeTag::T_DropSubscriptionStmt;
        // SAFETY: the nodes are zeroed, and their needed fields are set. A CREATE SUBSCRIPTION that creates a slot runs
        // at top level outside of a transaction block, as this must.
        unsafe {
            let mut drop =
                PgBox::<pg_sys::DropSubscriptionStmt>::alloc_node(T_DropSubscriptionStmt);
            drop.subname = self.name;
            let context = pg_sys::ProcessUtilityContext::PROCESS_UTILITY_TOPLEVEL;
            run_utility(drop.into_pg().cast(), c"DROP SUBSCRIPTION", context);
        }
    }
}

/// `pg_subscription_rel` belongs to one database, so subscriptions of others with that name have no rows in it.
fn tables_of(subscription: &str) -> Result<Vec<pg_sys::Oid>, Report> {
    let tables = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "SELECT ARRAY(SELECT r.srrelid FROM pg_subscription_rel AS r
                           JOIN pg_subscription AS s ON s.oid = r.srsubid
                      WHERE s.subname = $1::name ORDER BY 1)",
        &[subscription.into()],
    )?;
    tables.required("the list of subscribed tables")
}
