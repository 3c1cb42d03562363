//! What another node's DDL does here, inside that node's transaction and as
//! its effective user.

use cluster::ddl::NodeCommand;
use pg::Report;
use pgrx::prelude::*;

use super::moves;
use crate::catalog::own_work::OwnWork;
use crate::catalog::printed::as_printed;
use crate::catalog::{note_table_id, restart_sequence};
use crate::ddl::alter_table::storage;
use crate::ddl::index::create;
use crate::ddl::propagation::{broadcast, carry};
use crate::ddl::{attach, create_from_definition, deferral, drop, foreign_keys, ranges, sequences};
use crate::ha::replicas;
use crate::rpc::forwarded_time;
use crate::schema_change::{self, dependencies, table_locks};
use crate::tables::row_log;
use crate::txn::recovery;

/// Carries out one command.
#[allow(unsafe_code)]
pub fn apply(command: NodeCommand) -> Result<(), Report> {
    // Wait without a snapshot: the sessions that this one waits for might wait for it.
    match command {
        NodeCommand::ReachDdl { after, is_alone } => schema_change::wait_for(after, is_alone)?,
        NodeCommand::BeginDdl { after, .. } => schema_change::wait_for(after, false)?,
        _ => {}
    }
    // SAFETY: a transaction is open; the snapshot is popped below, or by the abort.
    unsafe { pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot()) };
    let done = match command {
        NodeCommand::ReachDdl { .. } => Ok(()),
        NodeCommand::BeginDdl { token, now, .. } => schema_change::begin(token, now),
        NodeCommand::PinTime { now } => {
            forwarded_time::pin_both(now);
            Ok(())
        }
        NodeCommand::NoteDdlPosition { position } => schema_change::note_position(position),
        NodeCommand::NoteTableId { last } => note_table_id(last),
        NodeCommand::Provide { objects, is_decided } => dependencies::provide(&objects, is_decided),
        NodeCommand::CreateTable(definition) => as_printed(|| {
            let _own_work = OwnWork::begin();
            definition.parent_statements().iter().try_for_each(|sql| Spi::run(sql))?;
            definition.sequences.iter().try_for_each(sequences::register_definition)?;
            create_from_definition(&definition)?;
            attach(&definition)
        }),
        NodeCommand::CreateIndex { schema, table, is_unique, statement } => {
            as_printed(|| create::apply(&schema, &table, is_unique, &statement))
        }
        NodeCommand::Attach(definition) => as_printed(|| attach(&definition)),
        NodeCommand::CreateSequence(definition) => sequences::create(&definition),
        NodeCommand::AlignSequences { table, sequences } => sequences::align(table, &sequences),
        NodeCommand::LockTable { table, lock, within } => {
            table_locks::lock_parent(table, lock, within)
        }
        NodeCommand::WaitForTables { locks } => crate::txn::table_locks::wait_for_tables(&locks),
        NodeCommand::LockSequence { sequence } => sequences::lock(sequence),
        NodeCommand::RestartSequence { sequence, new, first, block_size } => {
            restart_sequence(sequence, new, first, block_size)
        }
        NodeCommand::AddForeignKeys { table, foreign_keys } => {
            foreign_keys::add_defined(table, &foreign_keys)
        }
        NodeCommand::DropForeignKeys { table, names } => foreign_keys::drop_named(table, &names),
        NodeCommand::SetConstraints { names, is_deferred } => {
            deferral::apply(names.as_deref(), is_deferred)
        }
        NodeCommand::SetStorage { table, set, reset } => storage::apply(table, &set, &reset),
        NodeCommand::ChangeSubpart { table, change } => ranges::apply(table, &change),
        NodeCommand::ReachRowLog { log, table, position, shape } => {
            row_log::wait_for_fence(log, table, position, shape)
        }
        NodeCommand::Carry(carried) => carry::apply(&carried),
        NodeCommand::Run { statement, settings, is_partial } => {
            broadcast::apply(&statement, &settings, is_partial)
        }
        NodeCommand::Move(command) => moves::apply(&command),
        NodeCommand::RecreatePartition(lost) => moves::recreate_partition(&lost),
        NodeCommand::PromoteReplica(promoted) => {
            recovery::evict_blockers()?;
            moves::apply_promotion(&promoted)
        }
        NodeCommand::DropReplicas(dropped) => replicas::drop_replicas(&dropped),
        NodeCommand::AlignReplicas { table } => replicas::align(table),
        NodeCommand::SetReplicasAside { table } => replicas::set_aside_here(table),
        NodeCommand::WantReplicas { group, count } => replicas::set_wanted_count(group, count),
        NodeCommand::Drop { tables, statement } => drop::apply(&tables, &statement),
    };
    // SAFETY: the active snapshot is the one that this function has pushed.
    unsafe { pg_sys::PopActiveSnapshot() };
    done
}
