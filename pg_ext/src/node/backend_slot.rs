//! Each backend's slot in shared memory, where it publishes facts about its transaction.

use std::ffi::CString;
use std::sync::atomic::{AtomicI32, AtomicI64, AtomicU8, AtomicU32, AtomicU64, Ordering};

use cluster::NodeId;
use cluster::deadlock::{Coordinator, residue};
use pg::clock::{self, EPOCH};
use pg::shared_memory::Shared;
use pg::{compat, error_context, session};
use pgrx::pg_sys;

/// A longer DETAIL is cut.
pub const LONGEST_DETAIL: usize = 2000;

/// A backend's slot in shared memory, empty if all zeroes. What an earlier process left is recognised by its pid.
pub struct BackendSlot {
    /// The process to which `coordinator` applies; written last.
    owner: AtomicI32,
    /// The backend that opened this session: node, process id, start.
    coordinator: (AtomicU32, AtomicI32, AtomicI64),
    /// The local transaction that turned to other nodes.
    transaction: AtomicU32,
    /// The nodes that `transaction` has used, a bit for each [`residue`].
    nodes: [AtomicU64; 4],
    /// Why the backend's transaction is to fail: see `txn::deadlock::victim`.
    pub verdict: Verdict,
    /// The number of the backend's request for the DDL lock: see `schema_change::token`.
    pub ddl_request: AtomicU64,
    /// Since when the backend has waited for the DDL lock, in microseconds of the Unix epoch; 0 if it holds it.
    pub ddl_since: AtomicI64,
    /// Whether the backend has appended changes to a row log: see `tables::row_log`.
    pub asked_log: AtomicU32,
}

/// Why a backend's transaction is to fail.
pub struct Verdict {
    /// One of `victim`'s states.
    pub state: AtomicU32,
    /// The local transaction that is meant.
    pub transaction: AtomicU32,
    /// The wait that is meant; 0 if it is to fail wherever it is, since a log has
    /// decided about its rows.
    pub since: AtomicI64,
    /// Length of the DETAIL.
    pub length: AtomicU32,
    /// The DETAIL.
    pub detail: [AtomicU8; LONGEST_DETAIL],
}

impl BackendSlot {
    /// For whom the session of process `pid` works, if another node opened it.
    pub fn serves(&self, pid: i32) -> Option<Coordinator> {
        if self.owner.load(Ordering::Acquire) != pid {
            return None;
        }
        let (node, pid, started) = &self.coordinator;
        Some(Coordinator {
            node: NodeId(node.load(Ordering::Relaxed)),
            pid: pid.load(Ordering::Relaxed),
            started: started.load(Ordering::Relaxed),
        })
    }

    /// Since when the backend has waited for the DDL lock; 0 if it holds it, `None` if it has not requested it.
    pub fn schema_since(&self) -> Option<i64> {
        let wants = self.ddl_request.load(Ordering::SeqCst) != 0;
        wants.then(|| self.ddl_since.load(Ordering::SeqCst))
    }

    /// The nodes, by [`residue`], that the backend's local transaction
    /// `transaction` has turned to.
    pub fn coordinates(&self, transaction: u32) -> Vec<u32> {
        if transaction == 0 || self.transaction.load(Ordering::Acquire) != transaction {
            return Vec::new();
        }
        let words = self.nodes.iter().map(|word| word.load(Ordering::Relaxed));
        words
            .zip((0..).step_by(64))
            .flat_map(|(word, first)| {
                (0..64).filter(move |bit| word & (1 << bit) != 0).map(move |bit| first + bit)
            })
            .collect()
    }
}

/// Records that this backend's transaction turns to a node. Called for each statement.
pub fn coordinate(node: NodeId) {
    let Some(slot) = my_backend_slot() else { return };
    let transaction = compat::local_transaction_id();
    if slot.transaction.load(Ordering::Relaxed) != transaction {
        slot.nodes.iter().for_each(|word| word.store(0, Ordering::Relaxed));
        slot.transaction.store(transaction, Ordering::Release);
    }
    let residue = residue(node);
    slot.nodes[residue as usize / 64].fetch_or(1 << (residue % 64), Ordering::Relaxed);
    error_context::listen();
}

/// Records for whom this session works.
pub fn serve(coordinator: Coordinator) {
    let Some(slot) = my_backend_slot() else { return };
    slot.owner.store(0, Ordering::Release);
    let (node, pid, started) = &slot.coordinator;
    node.store(coordinator.node.0, Ordering::Relaxed);
    pid.store(coordinator.pid, Ordering::Relaxed);
    started.store(coordinator.started, Ordering::Relaxed);
    slot.owner.store(session::process_id(), Ordering::Release);
}

/// Records that this session takes part in no other node's transactions.
pub fn serve_nobody() {
    if let Some(slot) = my_backend_slot() {
        slot.owner.store(0, Ordering::Release);
    }
}

/// The node that has opened the session of process `pid`, if one has.
pub fn served_node(pid: i32) -> Option<NodeId> {
    slot_of_pid(pid)?.serves(pid).map(|coordinator| coordinator.node)
}

/// How many sessions here work for the node that this one works for.
pub fn sessions_of_its_node() -> usize {
    let node = |slot: &BackendSlot, pid| slot.serves(pid).map(|coordinator| coordinator.node);
    let Some(own) = my_backend_slot().and_then(|slot| node(slot, session::process_id())) else {
        return 0;
    };
    backends_with_slots().filter(|(pid, _, slot)| node(slot, *pid) == Some(own)).count()
}

/// Now, in microseconds of the Unix epoch.
pub fn now() -> i64 {
    clock::timestamp() + EPOCH
}

/// When this process was started, in microseconds of the Unix epoch.
#[allow(unsafe_code)]
pub fn my_start() -> i64 {
    // SAFETY: reads a variable that does not change.
    unsafe { pg_sys::MyStartTimestamp + EPOCH }
}

/// A DETAIL as a C string, cut to what fits.
pub fn cut(detail: &str) -> CString {
    let mut end = detail.len().min(LONGEST_DETAIL);
    while !detail.is_char_boundary(end) {
        end -= 1;
    }
    CString::new(detail[..end].replace('\0', "")).unwrap_or_default()
}

/// The slots of all backends.
#[allow(unsafe_code)]
pub static BACKEND_SLOTS: Shared<BackendSlot> =
    // SAFETY: a slot consists of atomic integers, for which zero is valid.
    unsafe { Shared::zeroed(c"shardman backends", backends) };

/// The slots of all backends, in the order of their PGPROCs; none before the
/// server has started up.
pub fn backend_slots() -> &'static [BackendSlot] {
    BACKEND_SLOTS.all()
}

/// This backend's slot; `None` in processes that run no transactions.
#[allow(unsafe_code)]
pub fn my_backend_slot() -> Option<&'static BackendSlot> {
    // SAFETY: MyProc is null or this process's PGPROC.
    unsafe { slot_of(pg_sys::MyProc) }
}

/// The slot of the backend with this process id.
#[allow(unsafe_code)]
pub fn slot_of_pid(pid: i32) -> Option<&'static BackendSlot> {
    // SAFETY: the lookup returns null or a PGPROC, which is never freed.
    unsafe { slot_of(pg_sys::BackendPidGetProc(pid)) }
}

/// The slot of a process, if it is a backend.
///
/// # Safety
/// `process` is null or a PGPROC in shared memory.
#[allow(unsafe_code)]
pub unsafe fn slot_of(process: *mut pg_sys::PGPROC) -> Option<&'static BackendSlot> {
    // SAFETY: `process` is a PGPROC if it is not null.
    backend_slots().get((!process.is_null()).then(|| unsafe { compat::process_number(process) })?)
}

/// The process id, PGPROC and slot of each backend, also of unused ones. Their contents may change at any time.
#[allow(unsafe_code)]
pub fn backends_with_slots()
-> impl Iterator<Item = (i32, *mut pg_sys::PGPROC, &'static BackendSlot)> {
    // SAFETY: the first PGPROCs are the backends', one for each slot, and are never freed.
    (0..backend_slots().len()).filter_map(|at| unsafe {
        let process = (*pg_sys::ProcGlobal).allProcs.add(at);
        Some(((*process).pid, process, slot_of(process)?))
    })
}

/// MaxBackends is known by the time that memory is asked for.
#[allow(unsafe_code)]
fn backends() -> usize {
    // SAFETY: reads a variable that does not change any more.
    usize::try_from(unsafe { pg_sys::MaxBackends }).unwrap_or(0)
}
