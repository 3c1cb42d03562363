//! The metadata worker's main thread.

use cluster::restored_server;
use crossbeam_channel::Receiver;
use pg::OrRaise;
use pg::interrupts::BlockedSignals;
use pg::wait::WaitEvent;
use pgrx::prelude::*;
use raft::{Event, Level};

use super::applier::Applier;
use super::server_state;
use super::wake_up::WakeUp;
use crate::node::{credential, identity, incarnation, origin, outages, outlooks, serving, worker};
use crate::txn::gate;
use crate::{schema_change, settings};

/// What could not be applied is tried again after this time, in milliseconds.
const RETRY_AFTER_MS: i64 = 1000;

/// Registers the worker. Called while the library is preloaded.
pub fn register() {
    worker::register("shardman metadata worker", "shardman_worker_main");
}

pg::worker_main!(shardman_worker_main, worker::run(serve_log));

fn serve_log() {
    // A snapshot that waits for a lost node keeps the gate closed until this worker has recorded the loss.
    gate::exempt_process();
    let (mut wake_up, ring) = match WakeUp::new() {
        Ok(pair) => pair,
        Err(error) => error!("could not create a socket pair: {error}"),
    };
    let (sender, events) = crossbeam_channel::unbounded();
    let mut config = raft::Config::new(
        identity::folder(),
        identity::system_identifier(),
        sender,
        Box::new(ring),
    );
    config.major = pg_sys::PG_VERSION_NUM / 10000;
    let (is_copy, left, origin) = match inspect_data_directory() {
        Ok(found) => found,
        Err(error) => error!("could not read or write files about this data directory: {error}"),
    };
    (config.is_copy, config.left) = (is_copy, left);
    config.caught_up = Box::new(move || origin::note_origin(&origin));
    config.taken_back = Box::new(incarnation::forget_earlier);
    config.others = server_state::known_members().or_raise();
    config.credentials = credential::known_credentials().or_raise();
    config.incarnation = incarnation::current_incarnation();
    config.remembers = Box::new(incarnation::is_own_or_replaced);
    config.is_wanted = Box::new(schema_change::is_wanted);
    config.renew_lease = Box::new(serving::renew_lease);
    let limits = config.limits.clone();
    limits.set_lease(settings::lease_timeout());
    limits.set_node_timeout(settings::node_timeout());
    // The thread inherits the mask, so that PostgreSQL's handlers run in the main thread only.
    let blocked = BlockedSignals::all();
    let spawned = raft::spawn(config);
    drop(blocked);
    let thread = match spawned {
        Ok(thread) => thread,
        Err(error) => error!("could not start the metadata log: {error}"),
    };
    let mut applier = Applier::default();
    while !worker::is_shutdown_requested() && !thread.is_finished() {
        wake_up.clear();
        if worker::reread_settings() {
            limits.set_node_timeout(settings::node_timeout());
            limits.set_lease(settings::lease_timeout());
        }
        if let Err(reason) = take_events(&events, &mut applier) {
            stop(thread);
            error!("the metadata log failed: {reason}");
        }
        let timeout = applier.apply_pending().then_some(RETRY_AFTER_MS);
        wait(&wake_up, timeout);
    }
    if worker::is_shutdown_requested() {
        server_state::report_shutdown();
    }
    stop(thread);
}

/// Returns whether the data directory was made from a copy, the timelines that it has left, and its origin. Also records
/// the current incarnation, which is later than any that the log can know.
fn inspect_data_directory() -> std::io::Result<(bool, Vec<restored_server::WalPosition>, String)> {
    let is_copy = origin::is_copy()?;
    if is_copy {
        incarnation::begin_after_promotion()?;
    }
    incarnation::ensure_incarnation_recorded()?;
    Ok((is_copy, origin::timelines_left()?, origin::origin()?))
}

fn stop(thread: raft::RaftThread) {
    if let Err(reason) = thread.shutdown() {
        warning!("shardman: the metadata log did not stop cleanly: {reason}");
    }
}

/// Moves events to the applier and the server log. An error ends the worker;
/// the postmaster starts it again.
fn take_events(events: &Receiver<Event>, applier: &mut Applier) -> Result<(), String> {
    for event in events.try_iter() {
        match event {
            Event::Applied { index, metadata } => {
                serving::note_metadata(&metadata);
                outages::note(&metadata);
                outlooks::note(index, &metadata);
                applier.enqueue(index, metadata);
            }
            Event::Adopted(identity) => {
                log!("shardman: node {} of cluster {}", identity.node_id, identity.cluster_id);
            }
            Event::Left => {
                applier.forget();
                serving::note_new_identity();
                log!("shardman: this server has left its cluster");
            }
            Event::Log { level: Level::Log, message } => log!("shardman: {message}"),
            Event::Log { level: Level::Warning, message } => warning!("shardman: {message}"),
            Event::Stopped(reason) => warning!("shardman: the metadata log is stopped: {reason}"),
            Event::Failed(reason) => return Err(reason),
        }
    }
    Ok(())
}

/// Sleeps until a signal or the Raft thread wakes us, or the timeout passes.
#[allow(unsafe_code)]
fn wait(wake_up: &WakeUp, timeout_ms: Option<i64>) {
    // SAFETY: MyLatch is this process's latch, the socket stays open during
    // the call.
    unsafe {
        let events =
            pg_sys::WL_LATCH_SET | pg_sys::WL_SOCKET_READABLE | pg_sys::WL_EXIT_ON_PM_DEATH;
        let events = match timeout_ms {
            Some(_) => events | pg_sys::WL_TIMEOUT,
            None => events,
        };
        pg_sys::WaitLatchOrSocket(
            pg_sys::MyLatch,
            events as i32,
            wake_up.socket(),
            timeout_ms.unwrap_or(-1),
            WaitEvent::WorkerIdle.id(),
        );
        pg_sys::ResetLatch(pg_sys::MyLatch);
    }
    pgrx::check_for_interrupts();
}
