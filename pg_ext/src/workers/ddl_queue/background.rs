//! The main loop of the DDL queue's worker.

use super::pass::Queue;
use crate::node::worker;
use crate::timeouts::{DDL_QUEUE_FIRST_RETRY_INTERVAL, DDL_QUEUE_RETRY_INTERVAL};
use crate::txn::gate;

const SHORT_PAUSES: u32 = 20;

/// Registers the worker. Called while the library is preloaded.
pub fn register() {
    worker::register("shardman schema worker", "shardman_schema_main");
}

pg::worker_main!(shardman_schema_main, worker::run(apply_changes));

fn apply_changes() {
    // A snapshot of the cluster is not about schema changes.
    gate::exempt_process();
    let mut queue = Queue::default();
    let (mut logged, mut pauses) = (worker::LastWarnings::default(), 0);
    worker::repeat(|| {
        let done = queue.pass();
        if matches!(done, Ok(true)) {
            pauses = 0;
            return None;
        }
        if pauses < SHORT_PAUSES {
            pauses += 1;
            return Some(DDL_QUEUE_FIRST_RETRY_INTERVAL);
        }
        if let Err(report) = done
            && !worker::is_shutdown_requested()
        {
            let detail = report.detail.map_or(String::new(), |detail| format!(": {detail}"));
            let message = report.message;
            logged.note(vec![format!("schema changes are not being applied: {message}{detail}")]);
        }
        Some(DDL_QUEUE_RETRY_INTERVAL)
    });
}
