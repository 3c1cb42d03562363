//! The extension's areas of shared memory.

use pg::shared_memory::Area;

use crate::ha::replicas;
use crate::node::backend_slot::BACKEND_SLOTS;
use crate::node::serving::SERVING_STATE;
use crate::node::{outages, outlooks, unconfirmed_commits};
use crate::tables::row_log::progress::ROW_LOGS;
use crate::tables::sequence;
use crate::txn::counters::COUNTERS;
use crate::txn::{gate, in_doubt};

/// Everything of ours in shared memory.
pub static AREAS: [&(dyn Area + Sync); 13] = [
    &BACKEND_SLOTS,
    &COUNTERS,
    &SERVING_STATE,
    &ROW_LOGS,
    &gate::GATE,
    &in_doubt::LATE_COMMITS,
    &sequence::SLOTS,
    &sequence::LOCK,
    &replicas::PROGRESS,
    &replicas::LEASES,
    &outages::OUTAGES,
    &outlooks::OUTLOOKS,
    &unconfirmed_commits::UNCONFIRMED,
];
