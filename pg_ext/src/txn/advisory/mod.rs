//! Advisory locks over all nodes: `shardman.advisory_lock` and its like.
//!
//! They are PostgreSQL's own advisory locks in separate classes, taken by the client's session here or by its sessions
//! on other nodes. So the deadlock detectors see them, and they end with their transaction, savepoint or session.
//!
//! `cluster::advisory` says on which nodes a lock is taken, and `held` checks that it is still there.
//! Those nodes may free it before its holder's commit has reached all nodes. So each lock has a
//! *guard*, a second lock that a writing transaction holds on the nodes where it writes, and that
//! stays with its prepared parts. A new holder waits for the guard on every active node.
//!
//! With `shardman.global_advisory_locks` they take the place of PostgreSQL's functions.
//! Those have a planner support function that replaces the calls.

mod held;

use std::ffi::{CStr, c_void};

use cluster::NodeId;
use cluster::advisory::{arbiters, keeps_others_out};
use pg::interrupts::interrupts_would_be_processed;
use pg::lists::{cells, list_of};
use pg::transaction::run_and_roll_back;
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use crate::catalog::{database, registry};
use crate::node::{identity, serving};
use crate::rpc::node_session::is_called_by_node;
use crate::rpc::query::{Argument, RemoteQuery};
use crate::settings;
use held::{Held, Place};

pub use held::{
    at_subtransaction, at_transaction, check_locks, holds_any, is_check_due, release_all,
};

/// Values of the lock tag's field in which PostgreSQL distinguishes a single key from a pair of keys.
const ONE_NUMBER: u16 = 0x5331;
const TWO_NUMBERS: u16 = 0x5332;
/// What `pg_locks.objsubid` shows for advisory locks of the cluster.
pub const LOCK_CLASSES: [u16; 2] = [ONE_NUMBER, TWO_NUMBERS];
/// A guard's key differs from its lock's by these arbitrary bits. So guards need no call that nodes of
/// release 0.2.0 lack, and a user's key that happens to be a guard's only waits longer.
const GUARD: i64 = 0x5ad3_9c17_e86b_42f1;

/// The key and mode of an advisory lock.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Lock {
    key: i64,
    is_pair: bool,
    is_shared: bool,
}

/// The cluster as far as locks are concerned.
struct Nodes {
    me: NodeId,
    arbiters: Vec<NodeId>,
    /// The active nodes, in the order of their ids.
    active: Vec<NodeId>,
    /// `serving::lease_term` from before any node was asked.
    lease_term: Option<u64>,
}

/// Takes a lock until the transaction ends.
#[pg_extern(sql = false)]
fn take_advisory_lock(key: i64, is_pair: bool, is_shared: bool, waits: bool) -> bool {
    let lock = Lock { key, is_pair, is_shared };
    match nodes_for("take_advisory_lock").or_raise() {
        Some(nodes) => take_for_transaction(lock, &nodes, waits).or_raise(),
        None => lock.acquire(false, waits),
    }
}

/// Takes a lock until it is released or the session ends.
#[pg_extern(sql = false)]
fn hold_advisory_lock(key: i64, is_pair: bool, is_shared: bool, waits: bool) -> bool {
    let lock = Lock { key, is_pair, is_shared };
    match nodes_for("hold_advisory_lock").or_raise() {
        Some(nodes) => take_for_session(lock, &nodes, waits).or_raise(),
        None => lock.acquire(true, waits),
    }
}

/// Releases a session-level lock. Returns false, with a WARNING, if it was not held.
#[pg_extern(sql = false)]
fn release_advisory_lock(key: i64, is_pair: bool, is_shared: bool) -> bool {
    let lock = Lock { key, is_pair, is_shared };
    let not_held = || held::release_scheduled().map(|_| lock.release_here());
    held::remove(lock).map_or_else(not_held, Held::release).or_raise()
}

#[allow(unsafe_code)]
#[pg_extern(sql = false)]
fn release_advisory_locks() {
    release_all().or_raise();
    // SAFETY: the function takes no pointer, and `USER_LOCKMETHOD` is a valid lock method.
    unsafe { pg_sys::LockReleaseSession(pg_sys::USER_LOCKMETHOD as u16) }
}

fn take_for_transaction(lock: Lock, nodes: &Nodes, waits: bool) -> Result<bool, Report> {
    if !lock.take_with_guards(nodes, waits)? {
        return Ok(false);
    }
    let places = nodes.places().map(|node| Place::of(node, nodes)).collect::<Result<_, _>>()?;
    held::add(Held::of_transaction(lock, places, nodes));
    Ok(true)
}

/// All waiting is done for locks of a subtransaction, so that an error leaves nothing behind. Its
/// rollback then leaves only the session's locks: PostgreSQL cannot prepare a transaction that has both
/// kinds on one key.
fn take_for_session(lock: Lock, nodes: &Nodes, waits: bool) -> Result<bool, Report> {
    let mut held = Held::of_session(lock, nodes);
    let taken = run_and_roll_back(|| {
        if !lock.take_with_guards(nodes, waits)? {
            return Ok(false);
        }
        for node in nodes.places() {
            if !held.extend_to(node, nodes)? {
                return Ok(false);
            }
        }
        Ok(true)
    });
    // The rollback has waited for other nodes with interrupts held off. A cancel request from that time would fail
    // the statement and leave the lock with the session.
    let taken = taken.and_then(|is_taken| pending_cancel().map(|()| is_taken));
    if matches!(taken, Ok(true)) {
        held::add(held);
        return taken;
    }
    let released = held.release();
    taken.and(released).map(|_| false)
}

/// Returns the error of a pending cancel request instead of raising it.
fn pending_cancel() -> Result<(), Report> {
    if !interrupts_would_be_processed() {
        return Ok(());
    }
    run_and_roll_back(|| {
        check_for_interrupts!();
        Ok(())
    })
}

/// `None` if a lock is to be taken here alone: for another node, or outside of a cluster.
fn nodes_for(function: &str) -> Result<Option<Nodes>, Report> {
    if is_called_by_node(function) {
        return Ok(None);
    }
    // A server that was removed still has its cluster's tables. Its clients would lock nobody out.
    if !registry()?.relations().is_empty() {
        identity::my_identity()?;
    }
    Nodes::now()
}

impl Nodes {
    /// The current nodes; `None` outside of a cluster.
    fn now() -> Result<Option<Nodes>, Report> {
        let Some(identity) = identity::my_identity_if_any()? else { return Ok(None) };
        let registry = registry()?;
        let members = || registry.members().iter().filter(|member| !member.is_witness);
        let arbiters = arbiters(members().filter(|it| it.is_active || it.is_down).map(|it| it.id));
        let active = members().filter(|it| it.is_active).map(|it| it.id).collect();
        let (me, lease_term) = (identity.node_id, serving::lease_term());
        Ok((!arbiters.is_empty()).then_some(Nodes { me, arbiters, active, lease_term }))
    }

    /// The nodes on which a new lock is taken.
    fn places(&self) -> impl Iterator<Item = NodeId> {
        self.arbiters.iter().copied().filter(|node| self.active.contains(node))
    }

    fn check_enough_are_active(&self) -> Result<(), Report> {
        if keeps_others_out(&self.arbiters, &self.active, self.lease_term.map(|_| self.me)) {
            return Ok(());
        }
        let arbiters: Vec<_> = self.arbiters.iter().map(NodeId::to_string).collect();
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "too few of the nodes that keep advisory locks are active",
        )
        .detail(format!("Advisory locks need a majority of nodes {}.", arbiters.join(", ")))
        .hint("Start the nodes that are down, or remove them with shardman.rm_node()."))
    }
}

impl Lock {
    /// The key as it is passed to the SQL functions.
    fn name(self) -> String {
        match self.is_pair {
            true => format!("({}, {})", self.key >> 32, self.key as i32),
            false => self.key.to_string(),
        }
    }

    fn guard(self) -> Lock {
        Lock { key: self.key ^ GUARD, ..self }
    }

    /// Takes the lock on the arbiters and then its guard on all active nodes, until the transaction ends.
    fn take_with_guards(self, nodes: &Nodes, waits: bool) -> Result<bool, Report> {
        nodes.check_enough_are_active()?;
        let guards = nodes.active.iter().map(|node| (self.guard(), *node));
        for (lock, node) in nodes.places().map(|node| (self, node)).chain(guards) {
            if !lock.take(node, nodes, waits)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Takes the lock on one node, until the transaction ends.
    fn take(self, node: NodeId, nodes: &Nodes, waits: bool) -> Result<bool, Report> {
        match node == nodes.me {
            true => Ok(self.acquire(false, waits)),
            false => self.call_on(node, "take_advisory_lock", Some(waits)),
        }
    }

    #[allow(unsafe_code)]
    fn release_here(self) -> bool {
        // SAFETY: the tag is complete and outlives the call.
        unsafe { pg_sys::LockRelease(&self.tag(), self.mode(), true) }
    }

    /// Calls a lock function on another node for this session, and returns its result.
    fn call_on(self, node: NodeId, function: &str, waits: Option<bool>) -> Result<bool, Report> {
        let mut arguments: Vec<&dyn Argument> = vec![&self.key, &self.is_pair, &self.is_shared];
        arguments.extend(waits.as_ref().map(|waits| waits as &dyn Argument));
        RemoteQuery::call(function, &arguments).ask(node)?.one()
    }

    /// Takes the lock on this node. Returns false if it is not free and `waits` is false.
    #[allow(unsafe_code)]
    fn acquire(self, is_session_level: bool, waits: bool) -> bool {
        // SAFETY: the tag is complete and outlives the call.
        let outcome =
            unsafe { pg_sys::LockAcquire(&self.tag(), self.mode(), is_session_level, !waits) };
        outcome != pg_sys::LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
    }

    fn mode(self) -> i32 {
        let mode = if self.is_shared { pg_sys::ShareLock } else { pg_sys::ExclusiveLock };
        mode as i32
    }

    fn tag(self) -> pg_sys::LOCKTAG {
        let class = if self.is_pair { TWO_NUMBERS } else { ONE_NUMBER };
        pg::locks::advisory_tag(class, (self.key >> 32) as u32, self.key as u32)
    }
}

#[allow(unsafe_code)]
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_finfo_advisory_support_wrapper() -> &'static pg_sys::Pg_finfo_record {
    const V1: pg_sys::Pg_finfo_record = pg_sys::Pg_finfo_record { api_version: 1 };
    &V1
}

/// `shardman.advisory_support(internal)`.
#[allow(unsafe_code)]
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn advisory_support_wrapper(
    call: pg_sys::FunctionCallInfo,
) -> pg_sys::Datum {
    // SAFETY: PostgreSQL calls it with a support request; no destructor is live here.
    unsafe {
        pg::callback(|| {
            let request: *mut c_void = (*call).args.as_slice(1)[0].value.cast_mut_ptr();
            Ok(pg_sys::Datum::from(replace(request.cast())))
        })
    }
}

/// The call of shardman's function that replaces a call of PostgreSQL's; null to keep that call.
#[allow(unsafe_code)]
unsafe fn replace(request: *mut pg_sys::Node) -> *mut pg_sys::Node {
    const PREFIX: &[u8] = b"pg_";
    let nothing = std::ptr::null_mut();
    // SAFETY: `request` is a valid node, casts follow the tags, and the names are NUL-terminated.
    unsafe {
        if (*request).type_ != pg_sys::NodeTag::T_SupportRequestSimplify
            || !settings::global_advisory_locks()
            || !database::in_cluster_database()
        {
            return nothing;
        }
        let call = (*request.cast::<pg_sys::SupportRequestSimplify>()).fcall;
        let name = pg_sys::get_func_name((*call).funcid);
        if name.is_null() || !CStr::from_ptr(name).to_bytes().starts_with(PREFIX) {
            return nothing;
        }
        let types: Vec<_> = cells::<pg_sys::Node>((*call).args)
            .map(|argument| pg_sys::exprType(argument))
            .collect();
        let names = [pg_sys::pstrdup(c"shardman".as_ptr()), name.add(PREFIX.len())];
        let names = list_of(names.map(|part| pg_sys::makeString(part)));
        let ours = pg_sys::LookupFuncName(names, types.len() as i32, types.as_ptr(), true);
        if ours == pg_sys::InvalidOid {
            return nothing;
        }
        // The planner has decided on workers by PostgreSQL's function, and ours is PARALLEL UNSAFE.
        let root = (*request.cast::<pg_sys::SupportRequestSimplify>()).root;
        if let Some(global) = root.as_ref().and_then(|root| root.glob.as_mut()) {
            (global.parallelModeOK, global.parallelModeNeeded) = (false, false);
        }
        let copy: *mut pg_sys::FuncExpr = pg_sys::copyObjectImpl(call.cast()).cast();
        (*copy).funcid = ours;
        copy.cast()
    }
}
