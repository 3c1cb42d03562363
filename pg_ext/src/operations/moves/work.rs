//! What the driver of a move has this node do, each piece in a transaction of
//! its own.

use std::cell::Cell;

use cluster::rebalance::MoveWork;
use pg::json::to_json;
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use super::{blockers, catch_up, copy, destination, source};
use crate::catalog::own_work::OwnWork;
use crate::ha::replicas;
use crate::transfer::flush_wal;

thread_local! {
    static IS_MOVER: Cell<bool> = const { Cell::new(false) };
}

/// Whether this session works for a move's driver. It may connect to the source, since it takes part in no transaction
/// of the driver's node.
pub fn is_mover() -> bool {
    IS_MOVER.get()
}

#[pg_extern(sql = false)]
fn move_work(work: &str) -> String {
    run(work).or_raise()
}

fn run(work: &str) -> Result<String, Report> {
    let work = serde_json::from_str::<MoveWork>(work).map_err(|error| {
        Report::new(PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, "could not read what to move")
            .detail(error.to_string())
            .hint("All nodes must run the same version of shardman.")
    })?;
    IS_MOVER.set(true);
    let _own_work = OwnWork::begin();
    match work {
        MoveWork::ObserveSource(relocation) => to_json(&source::observe(&relocation)?),
        MoveWork::ObserveDestination(relocation) => to_json(&destination::observe(&relocation)?),
        MoveWork::Publish(relocation) => nothing(source::publish(&relocation)),
        MoveWork::MakeSlot(relocation) => nothing(source::make_slot(&relocation)),
        MoveWork::Describe(relocation) => to_json(&source::describe(&relocation)?),
        MoveWork::MakeLeaves { relocation, description } => {
            nothing(destination::make_leaves(&relocation, &description))
        }
        MoveWork::Copy(relocation) => nothing(copy::copy(&relocation)),
        MoveWork::MakeIndexes { relocation, description } => {
            nothing(destination::make_indexes(&relocation, &description))
        }
        MoveWork::CatchUp { relocation, is_last } => {
            to_json(&catch_up::catch_up(&relocation, is_last)?)
        }
        MoveWork::HoldersOfLocks(relocation) => to_json(&blockers::holders_of_locks(&relocation)?),
        MoveWork::OldTransactions => to_json(&blockers::old_transactions()?),
        MoveWork::Discard(relocation) => nothing(destination::discard(relocation.place())),
        MoveWork::CleanUp(relocation) => {
            source::limit_lock_waits()?;
            source::clean_up(relocation.place())?;
            nothing(destination::discard(relocation.place()))
        }
        MoveWork::NameStream(_) => to_json(&replicas::own_stream()?),
        MoveWork::OpenStream { name } => nothing(replicas::publish(&name)),
        MoveWork::KeepChanges { name } => nothing(replicas::create_stream_slot(&name)),
        MoveWork::Hold { relocation, timeout_ms } => {
            to_json(&replicas::hold(&relocation, timeout_ms)?)
        }
        MoveWork::Adopt { relocation, since } => nothing(replicas::adopt(&relocation, since)),
        MoveWork::AddToStream { relocation, name } => nothing(replicas::add(&relocation, &name)),
        MoveWork::Decisions => to_json(&replicas::decisions()?),
        MoveWork::Complete { relocation, decisions } => {
            nothing(replicas::complete(&relocation, &decisions))
        }
        MoveWork::ExpectReplicas { relocation, nodes } => {
            replicas::expect(&relocation, &nodes)?;
            to_json(&flush_wal())
        }
        MoveWork::WaitForHolders { holders } => nothing(replicas::wait_for_replica_nodes(&holders)),
        MoveWork::Note { relocation, phase } => {
            nothing(destination::record_phase(&relocation, &phase))
        }
    }
}

fn nothing(done: Result<(), Report>) -> Result<String, Report> {
    done.map(|()| String::new())
}
