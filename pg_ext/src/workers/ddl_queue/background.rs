//! The main loop of the DDL queue's worker.

use pgrx::prelude::*;

use super::pass::Queue;
use crate::node::worker;
use crate::timeouts::{DDL_QUEUE_FIRST_RETRY_INTERVAL, DDL_QUEUE_RETRY_INTERVAL};
use crate::txn::gate;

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
    gate::exempt_process();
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
