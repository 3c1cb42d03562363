//! What the metadata log says of nodes that are or were down, where a signal handler can read it.
//!
//! A frozen server's machine goes on acknowledging packets, so only the log can end a wait for it. An outage keeps its
//! number when it is over: a failover may begin and end between two polls of a waiting backend.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};

use cluster::NodeId;
use cluster::metadata::{Metadata, NodeState};
use fdw::{Outage, Phase};
use pg::shared_memory::Shared;
use pg::{Report, clock};
use pgrx::PgSqlErrorCode;

use super::outlooks;

/// The latest outage of one node. Only the metadata worker writes it.
pub struct Latest {
    /// Zero while the slot is free.
    node: AtomicU32,
    number: AtomicU32,
    phase: AtomicU32,
    /// When this node learned that the other was down, as a `timestamptz`, and the other's incarnation then.
    began: AtomicI64,
    incarnation: AtomicU64,
    /// Whether the node has had another incarnation since.
    has_new_server: AtomicBool,
    /// As in [`Outage`].
    replaced: AtomicU32,
    /// Whether the outage has led to a failover to the node's replicas.
    has_failed_over: AtomicBool,
}

/// The latest outages of up to 64 nodes. If more nodes have had one, the oldest is forgotten.
#[allow(unsafe_code)]
pub static OUTAGES: Shared<Latest> =
    // SAFETY: zero is a valid atomic integer or boolean.
    unsafe { Shared::zeroed(c"shardman outages", || 64) };

/// The latest outage of a node. Reads only atomics, so a signal handler may call it.
pub fn latest(node: NodeId) -> Outage {
    let Some(slot) = slot_of(node) else { return Outage::NONE };
    let phase = slot.phase.load(Ordering::Acquire);
    let phase = [Phase::Down, Phase::FailingOver].into_iter().find(|it| *it as u32 == phase);
    Outage {
        number: slot.number.load(Ordering::Relaxed),
        phase: phase.unwrap_or(Phase::Over),
        replaced: slot.replaced.load(Ordering::Relaxed),
    }
}

/// The nodes that are down, each with the number of its outage.
pub fn going_on() -> impl Iterator<Item = (NodeId, u32)> {
    let nodes = OUTAGES.all().iter().map(|slot| NodeId(slot.node.load(Ordering::Acquire)));
    let outages = nodes.filter(|node| node.0 != 0).map(|node| (node, latest(node)));
    outages.filter(|(_, it)| it.phase != Phase::Over).map(|(node, it)| (node, it.number))
}

/// The nodes whose server was restarted or replaced after it was marked down, each with the time of that mark.
pub fn with_new_server() -> impl Iterator<Item = (NodeId, i64)> {
    let slots = OUTAGES.all().iter().filter(|slot| slot.has_new_server.load(Ordering::Acquire));
    slots.map(|it| (NodeId(it.node.load(Ordering::Acquire)), it.began.load(Ordering::Relaxed)))
}

/// Whether a node is down, and keeps its partitions until it returns: no failover has taken them or is to be expected.
pub fn is_lasting(node: NodeId) -> bool {
    latest(node).phase == Phase::Down
        && slot_of(node).is_some_and(|slot| !slot.has_failed_over.load(Ordering::Acquire))
        && outlooks::unsettled().all(|(other, _)| other != node)
}

/// The error for a statement that needs a node which is down, but presumably not for long.
pub fn failing_over(node: NodeId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("node {node} is failing over or returning"),
    )
    .hint(
        "Retry the transaction, or use another node. shardman.nodes shows the state of all nodes.",
    )
}

/// Whether a message is that of [`failing_over`], on this node or another. Raises nothing.
pub fn is_about_failover(message: &[u8]) -> bool {
    message.starts_with(b"node ") && message.ends_with(b" is failing over or returning")
}

/// A number that grows whenever a node is marked down, and when a failover begins or ends.
fn changes() -> u32 {
    OUTAGES.all().iter().map(|slot| slot.number.load(Ordering::Relaxed)).max().unwrap_or(0)
}

fn slot_of(node: NodeId) -> Option<&'static Latest> {
    OUTAGES.all().iter().find(|slot| slot.node.load(Ordering::Acquire) == node.0)
}

/// Records the outages that begin or end with a new state of the log.
pub fn note(metadata: &Metadata) {
    for member in metadata.nodes() {
        let phase = match member.state {
            _ if metadata.is_failing_over(member.id) => Phase::FailingOver,
            NodeState::Down => Phase::Down,
            _ => Phase::Over,
        };
        let before = latest(member.id).phase;
        let begins = before == Phase::Over && phase != Phase::Over;
        let incarnation = metadata.incarnation_of(member.id).map_or(0, |it| it.0);
        // A new server is recorded before the end of the outage, after which old connections would be trusted again.
        if let Some(slot) = slot_of(member.id).filter(|_| !begins)
            && slot.incarnation.load(Ordering::Relaxed) != incarnation
            && !slot.has_new_server.swap(true, Ordering::AcqRel)
        {
            slot.replaced.store(slot.number.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        if before != phase {
            record_phase(member.id, phase);
        }
        let Some(slot) = slot_of(member.id) else { continue };
        let has_failed_over = metadata.failover_outcome(member.id).is_some();
        slot.has_failed_over.store(has_failed_over, Ordering::Release);
        if begins {
            slot.has_new_server.store(false, Ordering::Release);
            slot.began.store(clock::timestamp(), Ordering::Relaxed);
            slot.incarnation.store(incarnation, Ordering::Relaxed);
        }
    }
}

fn record_phase(node: NodeId, phase: Phase) {
    let number = |slot: &Latest| slot.number.load(Ordering::Relaxed);
    let oldest = || OUTAGES.all().iter().min_by_key(|slot| number(slot));
    let Some(slot) = slot_of(node).or_else(oldest) else { return };
    if slot_of(node).is_none() {
        slot.replaced.store(0, Ordering::Relaxed);
    }
    if phase != Phase::Over {
        slot.number.store(changes() + 1, Ordering::Relaxed);
    }
    slot.phase.store(phase as u32, Ordering::Release);
    slot.node.store(node.0, Ordering::Release);
}
