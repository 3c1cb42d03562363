//! Whether a scan of a statement is not limited to one partition of its table. The answer does not depend on where the partitions
//! are, so a small cluster gives that of a large one.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_void};

use cluster::sharding::{LEAF_SCHEMA, LeafName, REMOTE_SCHEMA};
use cluster::{PartitionNumber, TableId};
use pg::lists::entry_at;
use pg::syscache;
use pgrx::pg_guard;
use pgrx::pg_sys::{self, NodeTag, PlanState};

use crate::cluster_map::map;
use crate::{node_statement, router};

/// Whether a scan of a statement may read several partitions of a sharded table. Inserted rows do not count, and neither
/// does a scan whose partitions are chosen while it runs.
///
/// # Safety
/// `statement` has been started.
pub unsafe fn fans_out(statement: *mut pg_sys::QueryDesc) -> bool {
    let mut scans = Scans::default();
    // SAFETY: a started statement has the states of its plan's nodes.
    unsafe { visit((*statement).planstate, (&raw mut scans).cast()) }
}

/// The scans of sharded tables below a plan node. One that aggregates a remote partition does not say which.
#[derive(Default)]
struct Scans(Vec<(TableId, Option<PartitionNumber>)>);

impl Scans {
    fn have_several_partitions(&self) -> bool {
        self.0.iter().enumerate().any(|(at, (table, partition))| {
            let is_other =
                |it: &(_, _)| it.0 == *table && (it.1 != *partition || partition.is_none());
            self.0[..at].iter().any(is_other)
        })
    }

    fn add(&mut self, rel: pg_sys::Oid) {
        let group = |rel| map()?.colocation_group(rel).ok().flatten();
        if [LEAF_SCHEMA, REMOTE_SCHEMA].contains(&&*syscache::schema_name_of(rel)) {
            let leaf = LeafName::parse_any(&syscache::relation_name(rel));
            self.0.extend(leaf.map(|(leaf, _)| (leaf.table, Some(leaf.partition))));
        } else {
            self.0.extend(group(rel).map(|group| (group, None)));
        }
    }
}

/// A walker that adds to the [`Scans`] at `found`, and returns true as soon as the statement fans out.
#[pg_guard]
unsafe extern "C-unwind" fn visit(node: *mut PlanState, found: *mut c_void) -> bool {
    // SAFETY: the walker passes valid nodes and the context that it was given, and each cast follows the tag.
    unsafe {
        let (plan, scans) = ((*node).plan, found.cast::<Scans>());
        let relation = |at| (*entry_at((*(*node).state).es_range_table, at)).relid;
        // The set is empty while the choice among the children is left to run time.
        let chosen = match (*node).type_ {
            NodeTag::T_AppendState => (*node.cast::<pg_sys::AppendState>()).as_valid_subplans,
            NodeTag::T_MergeAppendState => {
                (*node.cast::<pg_sys::MergeAppendState>()).ms_valid_subplans
            }
            kind => {
                match kind {
                    NodeTag::T_CustomScanState => {
                        let scan = &*plan.cast::<pg_sys::CustomScan>();
                        let name = CStr::from_ptr((*scan.methods).CustomName);
                        if name == c"Router" && router::runs_for_each_partition(scan) {
                            return true;
                        }
                        // The plan below is that for this node's partitions, whichever the key selects.
                        if name == c"Nodes" {
                            return !node_statement::has_one_key(scan);
                        }
                    }
                    NodeTag::T_ForeignScanState => {
                        let first = pg_sys::bms_next_member(
                            (*plan.cast::<pg_sys::ForeignScan>()).fs_relids,
                            -1,
                        );
                        (first > 0).then(|| (*scans).add(relation(first)));
                    }
                    NodeTag::T_SeqScanState
                    | NodeTag::T_SampleScanState
                    | NodeTag::T_IndexScanState
                    | NodeTag::T_IndexOnlyScanState
                    | NodeTag::T_BitmapHeapScanState => {
                        (*scans).add(relation((*plan.cast::<pg_sys::Scan>()).scanrelid as i32));
                    }
                    _ => {}
                }
                return pg_sys::planstate_tree_walker(node, Some(visit), found);
            }
        };
        let mut below = Scans::default();
        pg_sys::planstate_tree_walker(node, Some(visit), (&raw mut below).cast())
            || !chosen.is_null() && below.have_several_partitions()
    }
}
