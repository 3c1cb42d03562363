//! The trigger functions of replicated tables.

use cluster::replication::Change;
use pg::Report;
use pg::relation::printed_name;
use pgrx::prelude::*;

use super::references::moving_actions;
use super::replicated::key_changes::changes_a_value_twice;
use super::replicated::overlap::{self, Overlap};
use super::replicated::partitioned_transition::each_partition;
use super::replicated::partitions::is_partitioned;
use super::replicated::ship::{Outgoing, send};
use super::replicated::{apply, portable, referrers, send_again, statement_locks, unsent};
use super::{references, row_log, unique};
use crate::catalog::registry;
use crate::node::session_kind::is_node_session;
use crate::tables::calls::{function_info, trigger_data};

macro_rules! trigger_function {
    ($info:ident, $name:ident, $body:path, $doc:literal) => {
        function_info!($info);

        #[doc = $doc]
        #[allow(unsafe_code)]
        #[unsafe(no_mangle)]
        pub unsafe extern "C-unwind" fn $name(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
            // SAFETY: PostgreSQL calls it; no destructor is live here.
            unsafe {
                pg::callback(|| {
                    let data = trigger_data(call, "replicated tables")?;
                    if apply::is_truncating() {
                        return Ok(());
                    }
                    not_on_a_participant()?;
                    Ok($body(data)?)
                });
                // Process the reports of rows that foreign keys have changed on other nodes.
                fdw::process_reports_now();
            }
            // Values may pass between those rows and this node's, whose triggers are yet to fire.
            unique::leave_to_statement();
            references::leave_to_statement();
            pg_sys::Datum::from(0)
        }
    };
}

trigger_function!(
    pg_finfo_lock_replicated_table_wrapper,
    lock_replicated_table_wrapper,
    before,
    "The BEFORE STATEMENT trigger: takes the writer locks."
);
trigger_function!(
    pg_finfo_replicate_changes_wrapper,
    replicate_changes_wrapper,
    after,
    "The AFTER STATEMENT trigger: sends or records the changes."
);

/// A statement that another node runs here cannot reach further nodes.
fn not_on_a_participant() -> Result<(), Report> {
    if !is_node_session() && !apply::is_applying() {
        return Ok(());
    }
    Err(Report::not_supported("cannot write a replicated table from a function that another node's statement runs here",
    )
    .detail("A trigger or function of a sharded table runs on the node of the row, and from there the write could not reach all nodes.")
    .hint("Write the replicated table in a statement of its own."))
}

#[allow(unsafe_code)]
unsafe fn before(data: *mut pg_sys::TriggerData) -> Result<(), Report> {
    // SAFETY: PostgreSQL keeps `data`, its relation and its transition tables valid during the trigger's call.
    unsafe {
        let relation = (*data).tg_relation;
        if !overlap::is_being_written((*relation).rd_id) {
            row_log::before((*relation).rd_id)?;
        }
        overlap::begin((*relation).rd_id);
        unsent::invalidate_plans((*relation).rd_id);
        statement_locks::before_writing(relation)?;
        match (*data).tg_event & pg_sys::TRIGGER_EVENT_OPMASK {
            pg_sys::TRIGGER_EVENT_INSERT => Ok(()),
            _ => statement_locks::wait_for_referrers(relation),
        }
    }
}

/// Sends a statement's changes to the other nodes, or records them for the table's log.
///
/// # Safety
/// `data` is PostgreSQL's own, of an AFTER STATEMENT trigger with the transition
/// tables of its event.
#[allow(unsafe_code)]
unsafe fn after(data: *mut pg_sys::TriggerData) -> Result<(), Report> {
    // SAFETY: PostgreSQL keeps `data`, its relation and its transition tables valid during the trigger's call.
    unsafe {
        let relation = (*data).tg_relation;
        let rel = (*relation).rd_id;
        let Some(table) = registry()?.replicated_of(rel) else { return Ok(()) };
        let rows = [(*data).tg_oldtable, (*data).tg_newtable];
        portable::check(relation, rows)?;
        if let Some(log) = table.log {
            return row_log::after(data, table, log);
        }
        let is_guarded = overlap::is_marked(rel) && !(*data).tg_oldtable.is_null();
        if !is_partitioned(rel) && changes_a_value_twice(relation, rows)? {
            referrers::refuse_actions(rel, &Outgoing::to_others(table.table_id)?.nodes, false)?;
        }
        let overlap = overlap::end(rel);
        if !is_partitioned(rel) {
            let actions = moving_actions::due(relation, rows)?;
            let is_in_order = matches!(overlap, Overlap::None | Overlap::Parts { is_first: true });
            if !actions.is_empty()
                && (is_guarded || !is_in_order || moving_actions::may_overtake_a_part())
            {
                return Err(late_moving_action(rel));
            }
            send(relation, rows, overlap, Change::Delete, is_guarded)?;
            actions.run_alone()?;
            // Triggers AFTER TRUNCATE that fire before ours may have written rows, which the others have just lost.
            let is_refilled = rows.iter().all(|it| it.is_null())
                && pg_sys::RelationGetNumberOfBlocksInFork(
                    relation,
                    pg_sys::ForkNumber::MAIN_FORKNUM,
                ) > 0;
            return if is_refilled { send_again(rel) } else { Ok(()) };
        }
        let gone = if (*data).tg_newtable.is_null() { Change::Delete } else { Change::Moved };
        each_partition(relation, rows, overlap == Overlap::None, |partition, rows| {
            // A partition may have unique keys of its own.
            portable::check(partition, rows)?;
            send(partition, rows, overlap, gone, is_guarded)
        })
    }
}

fn late_moving_action(rel: pg_sys::Oid) -> Report {
    Report::not_supported(format!("cannot delete or change a key of replicated table {} together with other writes", printed_name(rel)))
        .detail("The action of a foreign key changes a distribution column. It runs last, and could meet rows that it is not meant for.")
        .hint("Use a statement of its own, whose triggers and functions write neither the table nor references to it.")
}
