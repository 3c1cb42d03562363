//! What a statement that cannot reach a node may expect, in shared memory.
//!
//! All clients of a node may wait for one failover. If each asked the metadata worker, that would miss its heartbeats
//! and lose the node's lease.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use cluster::metadata::{Metadata, Outlook};
use cluster::{LogIndex, NodeId};
use pg::shared_memory::Shared;

/// Statements do not wait for further nodes that can fail over.
const MOST_NODES: usize = 1024;

/// The outlooks as of one position of the metadata log. Only the metadata worker writes them.
pub struct Outlooks {
    position: AtomicU64,
    slots: [Slot; MOST_NODES],
}

/// A node keeps its slot for as long as its outlook is not [`Outlook::Settled`], which is zero.
struct Slot {
    node: AtomicU32,
    outlook: AtomicU32,
}

/// The outlooks of all nodes.
#[allow(unsafe_code)]
pub static OUTLOOKS: Shared<Outlooks> =
    // SAFETY: zero is a valid atomic integer.
    unsafe { Shared::zeroed(c"shardman outlooks", || 1) };

impl Slot {
    fn node(&self) -> NodeId {
        NodeId(self.node.load(Ordering::Acquire))
    }

    fn outlook(&self) -> Outlook {
        let stored = self.outlook.load(Ordering::Acquire);
        let open = [Outlook::Undecided, Outlook::FailingOver];
        open.into_iter().find(|it| *it as u32 == stored).unwrap_or(Outlook::Settled)
    }
}

/// The position of the metadata log that the outlooks have reached.
pub fn position() -> LogIndex {
    LogIndex(OUTLOOKS.get().map_or(0, |it| it.position.load(Ordering::Acquire)))
}

/// The nodes that may fail over or are doing so, each with its outlook.
pub fn unsettled() -> impl Iterator<Item = (NodeId, Outlook)> {
    let slots = OUTLOOKS.get().into_iter().flat_map(|it| &it.slots);
    slots.map(|slot| (slot.node(), slot.outlook())).filter(|(_, it)| *it != Outlook::Settled)
}

/// Records the outlooks of a new state of the log.
pub fn note(position: LogIndex, metadata: &Metadata) {
    let Some(shared) = OUTLOOKS.get() else { return };
    let mut new: Vec<_> = metadata.nodes().map(|it| it.id).collect();
    for slot in shared.slots.iter().filter(|it| it.outlook() != Outlook::Settled) {
        slot.outlook.store(metadata.outlook(slot.node()) as u32, Ordering::Release);
        new.retain(|node| *node != slot.node());
    }
    new.retain(|node| metadata.outlook(*node) != Outlook::Settled);
    let free = shared.slots.iter().filter(|it| it.outlook() == Outlook::Settled);
    for (node, slot) in new.into_iter().zip(free) {
        slot.node.store(node.0, Ordering::Release);
        slot.outlook.store(metadata.outlook(node) as u32, Ordering::Release);
    }
    shared.position.store(position.0, Ordering::Release);
}
