//! What EXPLAIN shows of a fragment: the other nodes, and what is sent to each of them. This node's
//! share is the plan below.
#![allow(unsafe_code)]

use pg::callback;
use pgrx::pg_sys;

use super::running::{NodesScan, Running};
use crate::cluster_map;
use crate::explain::{integer, text};

/// The EXPLAIN callback; a frame without destructors.
pub unsafe extern "C-unwind" fn explain(
    node: *mut pg_sys::CustomScanState,
    _ancestors: *mut pg_sys::List,
    es: *mut pg_sys::ExplainState,
) {
    let node: *mut NodesScan = node.cast();
    // SAFETY: called by EXPLAIN with the executor's pointers; no destructor is live in this frame.
    unsafe {
        callback(|| {
            let running = Running::of(node);
            let names: Vec<String> = running
                .shares()?
                .0
                .iter()
                .map(|(node, _)| {
                    let endpoint = cluster_map::map().and_then(|map| map.endpoint(*node).ok());
                    endpoint.map_or_else(|| node.to_string(), |endpoint| endpoint.name)
                })
                .collect();
            text(es, c"Nodes", names.join(", ").as_bytes());
            let exchanged = running.exchanged();
            if let Some((tables, _)) = &exchanged {
                text(es, c"Exchanged", tables.as_bytes());
            }
            if (*es).verbose {
                text(es, c"Remote SQL", running.sql());
            }
            if (*es).analyze
                && let Some((_, Some((rows, travelled)))) = exchanged
            {
                integer(es, c"Exchanged Rows", rows as i64);
                integer(es, c"Rows Sent to Other Nodes", travelled as i64);
            }
            if (*es).analyze && (*es).verbose {
                let (requests, rows) = running.effort();
                integer(es, c"Remote Requests", requests as i64);
                integer(es, c"Remote Rows", rows as i64);
            }
            Ok(())
        });
    }
}
