//! What another node's DDL does here, inside that node's transaction and as
//! its effective user.
#![allow(unsafe_code)]

use cluster::ddl::NodeCommand;
use pgrx::prelude::*;

use super::{
    OwnWork, as_printed, attach, broadcast, carry, create_from_definition, create_index, deferral,
    drop, foreign_keys, keep_off, needed, sequences, storage,
};
use crate::catalog::{begin_sequence_anew, note_table_id};
use crate::moving;
use crate::report::Report;
use crate::{replicas, row_log, schema_change, statement_snapshot, subparts, told_time};

/// Carries out one command.
pub fn apply(command: NodeCommand) -> Result<(), Report> {
    // Without a snapshot, for which others may wait that this waits for.
    match command {
        NodeCommand::ReachDdl { after, is_alone } => schema_change::wait_for(after, is_alone)?,
        NodeCommand::BeginDdl { after, .. } => schema_change::wait_for(after, false)?,
        _ => {}
    }
    // SAFETY: a snapshot for the queries that follow; popped at the end, or by
    // the transaction's abort.
    unsafe { pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot()) };
    let done = match command {
        NodeCommand::ReachDdl { .. } => Ok(()),
        NodeCommand::BeginDdl { token, now, .. } => schema_change::begin(token, now),
        NodeCommand::PinTime { now } => {
            told_time::pin_both(now);
            Ok(())
        }
        NodeCommand::NoteDdlPosition { position } => schema_change::note_position(position),
        NodeCommand::NoteTableId { last } => note_table_id(last),
        NodeCommand::Provide { objects, is_decided } => needed::provide(&objects, is_decided),
        NodeCommand::CreateTable(definition) => as_printed(|| {
            let _own_work = OwnWork::begin();
            definition.parent_statements().iter().try_for_each(|sql| Spi::run(sql))?;
            definition.sequences.iter().try_for_each(sequences::register_definition)?;
            create_from_definition(&definition)?;
            attach(&definition)
        }),
        NodeCommand::CreateIndex { schema, table, is_unique, statement } => {
            as_printed(|| create_index::apply(&schema, &table, is_unique, &statement))
        }
        NodeCommand::Attach(definition) => as_printed(|| attach(&definition)),
        NodeCommand::CreateSequence(definition) => sequences::create(&definition),
        NodeCommand::AlignSequences { table, sequences } => sequences::align(table, &sequences),
        NodeCommand::LockTable { table, lock, within } => {
            keep_off::lock_parent(table, lock, within)
        }
        NodeCommand::WaitForTables { locks } => statement_snapshot::wait_for_tables(&locks),
        NodeCommand::LockSequence { sequence } => sequences::lock(sequence),
        NodeCommand::BeginSequenceAnew { sequence, new, first, block_size } => {
            begin_sequence_anew(sequence, new, first, block_size)
        }
        NodeCommand::AddForeignKeys { table, foreign_keys } => {
            foreign_keys::add_defined(table, &foreign_keys)
        }
        NodeCommand::DropForeignKeys { table, names } => foreign_keys::drop_named(table, &names),
        NodeCommand::SetConstraints { names, is_deferred } => {
            deferral::apply(names.as_deref(), is_deferred)
        }
        NodeCommand::SetStorage { table, set, reset } => storage::apply(table, &set, &reset),
        NodeCommand::ChangeSubpart { table, change } => subparts::apply(table, &change),
        NodeCommand::ReachRowLog { log, table, position, shape } => {
            row_log::reach(log, table, position, shape)
        }
        NodeCommand::Carry(carried) => carry::apply(&carried),
        NodeCommand::Run { statement, settings, is_partial } => {
            broadcast::apply(&statement, &settings, is_partial)
        }
        NodeCommand::Move(command) => moving::apply(&command),
        NodeCommand::RecreatePartition(lost) => moving::recreate_partition(&lost),
        NodeCommand::PromoteReplica(promoted) => {
            crate::recovery::mark_promotion()?;
            moving::apply_promotion(&promoted)
        }
        NodeCommand::DropReplicas(dropped) => replicas::let_go(&dropped),
        NodeCommand::AlignReplicas { table } => replicas::align(table),
        NodeCommand::WantReplicas { group, count } => replicas::want(group, count),
        NodeCommand::Drop { tables, statement } => drop::apply(&tables, &statement),
    };
    // SAFETY: the one pushed above.
    unsafe { pg_sys::PopActiveSnapshot() };
    done
}
