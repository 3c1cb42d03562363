//! Advisory locks over all nodes: `shardman.advisory_lock` and its like.
//!
//! They are PostgreSQL's own advisory locks in separate classes, taken by the client's session here or by its sessions
//! on other nodes. So the deadlock detectors see them, and they end with their transaction, savepoint or session.
//!
//! `cluster::advisory` has the order of steps. `held` carries them out, and keeps this session's locks.
//!
//! With `shardman.global_advisory_locks` they take the place of PostgreSQL's functions.
//! Those have a planner support function that replaces the calls.

mod held;

use std::ffi::{CStr, c_void};

use cluster::NodeId;
use cluster::advisory::{self, Held, Nodes, arbiters};
use cluster::protocol::block_on;
use pg::interrupts::interrupts_would_be_processed;
use pg::lists::{cells, list_of};
use pg::transaction::{nest_level, run_and_roll_back};
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use crate::catalog::{database, registry};
use crate::node::{identity, serving};
use crate::rpc::call_session;
use crate::rpc::node_session::is_called_by_node;
use crate::rpc::query::{Argument, RemoteQuery};
use crate::settings;
use held::ThisSession;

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
    check_is_own_session();
    let lock = Lock { key, is_pair, is_shared };
    match nodes_for("hold_advisory_lock").or_raise() {
        Some(nodes) => take_for_session(lock, &nodes, waits).or_raise(),
        None => lock.acquire(true, waits),
    }
}

/// Releases a session-level lock. Returns false, with a WARNING, if it was not held.
#[pg_extern(sql = false)]
fn release_advisory_lock(key: i64, is_pair: bool, is_shared: bool) -> bool {
    check_is_own_session();
    held::check_before_release().or_raise();
    let lock = Lock { key, is_pair, is_shared };
    let not_held = || held::release_scheduled().map(|_| lock.release_here());
    held::remove(lock).map_or_else(not_held, held::release).or_raise()
}

#[allow(unsafe_code)]
#[pg_extern(sql = false)]
fn release_advisory_locks() {
    check_is_own_session();
    held::check_before_release().or_raise();
    release_all().or_raise();
    // SAFETY: the function takes no pointer, and `USER_LOCKMETHOD` is a valid lock method.
    unsafe { pg_sys::LockReleaseSession(pg_sys::USER_LOCKMETHOD as u16) }
}

/// The session-level locks of a call session would not be its client's.
fn check_is_own_session() {
    if call_session::is_calling() {
        call_session::decline("a session-level advisory lock").raise();
    }
}

fn take_for_transaction(lock: Lock, nodes: &Nodes, waits: bool) -> Result<bool, Report> {
    if !block_on(advisory::take_with_guards(&mut ThisSession(nodes.me), lock, nodes, waits))? {
        return Ok(false);
    }
    let places =
        nodes.places().map(|node| ThisSession(nodes.me).place(node)).collect::<Result<_, _>>()?;
    held::add(Held::of_transaction(lock, places, nest_level(), nodes));
    Ok(true)
}

/// All waiting is done for locks of a subtransaction, so that an error leaves nothing behind. Its
/// rollback then leaves only the session's locks: PostgreSQL cannot prepare a transaction that has both
/// kinds on one key.
fn take_for_session(lock: Lock, nodes: &Nodes, waits: bool) -> Result<bool, Report> {
    let mut held = Held::of_session(lock, nodes);
    let taken = run_and_roll_back(|| {
        block_on(advisory::take_for_session(&mut ThisSession(nodes.me), &mut held, nodes, waits))
    });
    // The rollback has waited for other nodes with interrupts held off. A cancel request from that time would fail
    // the statement and leave the lock with the session.
    let taken = taken.and_then(|is_taken| pending_cancel().map(|()| is_taken));
    if matches!(taken, Ok(true)) {
        held::add(held);
        return taken;
    }
    let released = held::release(held);
    taken.and(released).map(|_| false)
}

/// Returns the error of a pending cancel request instead of raising it.
fn pending_cancel() -> Result<(), Report> {
    if !interrupts_would_be_processed() {
        return Ok(());
    }
    run_and_roll_back(|| {
        check_for_interrupts();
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
    let nodes = current_nodes()?;
    if let Some(nodes) = nodes.as_ref().filter(|_| pg::session::is_standby()) {
        return Err(serving::refused_by_standby(nodes.me, "advisory locks of the cluster"));
    }
    nodes.as_ref().map(check_enough_are_active).transpose()?;
    Ok(nodes)
}

/// The current nodes; `None` outside of a cluster.
fn current_nodes() -> Result<Option<Nodes>, Report> {
    let Some(identity) = identity::my_identity_if_any()? else { return Ok(None) };
    let registry = registry()?;
    let members = || registry.members().iter().filter(|member| !member.is_witness);
    let arbiters = arbiters(members().filter(|it| it.is_active || it.is_down).map(|it| it.id));
    let active = members().filter(|it| it.is_active).map(|it| it.id).collect();
    let (me, lease_term) = (identity.node_id, serving::lease_term());
    Ok((!arbiters.is_empty()).then_some(Nodes { me, arbiters, active, lease_term }))
}

fn check_enough_are_active(nodes: &Nodes) -> Result<(), Report> {
    if nodes.are_enough_active() {
        return Ok(());
    }
    let arbiters: Vec<_> = nodes.arbiters.iter().map(NodeId::to_string).collect();
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        "too few of the nodes that keep advisory locks are active",
    )
    .detail(format!("Advisory locks need a majority of nodes {}.", arbiters.join(", ")))
    .hint("Start the nodes that are down, or remove them with shardman.rm_node()."))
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
