//! How fast a job copies rows, and how far it is in `pg_stat_progress_copy`.

use std::cell::RefCell;

use pg::copy_progress::CopyProgress;
use pgrx::PgRelation;
use pgrx::prelude::*;

use crate::transfer::Throttle;

thread_local! {
    /// The throttle and progress report of the running copy, and the bytes copied so far.
    static COPY: RefCell<Option<(Throttle, CopyProgress, i64)>> = const { RefCell::new(None) };
}

/// Throttles and reports the copy of a table's rows for as long as it is alive.
pub struct Pacing(());

impl Pacing {
    /// Begins to throttle the copy of `rel`.
    #[allow(unsafe_code)]
    pub fn begin(rel: pg_sys::Oid) -> Pacing {
        // SAFETY: `table` stays open and locked while its size is read.
        let blocks = unsafe {
            let table = PgRelation::with_lock(rel, pg_sys::AccessShareLock as i32);
            let main = pg_sys::ForkNumber::MAIN_FORKNUM;
            if table.is_table() {
                pg_sys::RelationGetNumberOfBlocksInFork(table.as_ptr(), main)
            } else {
                0
            }
        };
        COPY.set(Some((Throttle::begin(), CopyProgress::begin(rel, blocks.into()), 0)));
        Pacing(())
    }
}

impl Drop for Pacing {
    fn drop(&mut self) {
        if let Some((_, progress, _)) = COPY.take() {
            progress.end();
        }
    }
}

#[pg_extern(sql = false)]
fn pace_copy(bytes: i32) -> bool {
    if let Some((mut pace, mut progress, before)) = COPY.take() {
        let all = before + i64::from(bytes);
        progress.advance(1, all / i64::from(pg_sys::BLCKSZ));
        pace.keep(bytes.unsigned_abs().into());
        COPY.set(Some((pace, progress, all)));
    }
    true
}
