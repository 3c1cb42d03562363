//! The main loop of the DDL queue's worker.

use std::time::Duration;

use pgrx::prelude::*;

use super::pass::Queue;
use crate::node::worker;
use crate::txn::gate;

/// The DDL queue's pause while there is no metadata log, or an entry keeps failing.
const DDL_QUEUE_RETRY_INTERVAL: Duration = Duration::from_millis(1000);
/// The DDL queue's pause for its first retries: after a start the log is available soon, and clients are waiting.
const DDL_QUEUE_FIRST_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const SHORT_PAUSES: u32 = 20;

/// Registers the worker. Called while the library is preloaded.
pub fn register() {
    worker::register("shardman schema worker", "shardman_schema_main");
}

#[allow(missing_docs, unsafe_code)]
#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn shardman_schema_main(_argument: pg_sys::Datum) {
    worker::run(apply_changes);
}

fn apply_changes() {
    // A snapshot of the cluster is not about schema changes.
    gate::pass_freely();
    let mut queue = Queue::default();
    let (mut logged, mut pauses) = (None, 0);
    while !worker::is_shutdown_requested() {
        worker::reread_settings();
        let last_error = match queue.pass() {
            Ok(true) => {
                pauses = 0;
                None
            }
            done => {
                let lasts = pauses >= SHORT_PAUSES;
                worker::wait(if lasts {
                    DDL_QUEUE_RETRY_INTERVAL
                } else {
                    DDL_QUEUE_FIRST_RETRY_INTERVAL
                });
                pauses += 1;
                done.err().filter(|_| lasts).map(|report| match report.detail {
                    Some(detail) => format!("{}: {detail}", report.message),
                    None => report.message,
                })
            }
        };
        // A repeated error is logged once, not every second.
        if let Some(last_error) = &last_error
            && logged.as_ref() != Some(last_error)
            && !worker::is_shutdown_requested()
        {
            warning!("shardman: schema changes are not being applied: {last_error}");
        }
        if last_error.is_some() {
            logged = last_error;
        }
    }
}
