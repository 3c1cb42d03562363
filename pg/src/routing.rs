//! Finds the partitions that rows belong to, as PostgreSQL's logical replication does.

use pgrx::PgBox;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{self, NodeTag, ResultRelInfo};

use crate::compat::raw;
use crate::executor::result_relation;

/// The tuple routing of a partitioned table. It keeps the partitions that it has found open.
#[derive(Clone, Copy)]
pub struct Routing {
    node: *mut pg_sys::ModifyTableState,
    routing: *mut pg_sys::PartitionTupleRouting,
}

#[allow(unsafe_code)]
impl Routing {
    /// Begins to route the rows of `root`.
    ///
    /// # Safety
    /// `root` is a result relation of `estate` and partitioned. Both, and the current memory context, live until
    /// [`Routing::end`]; after an error the value is not used.
    pub unsafe fn begin(estate: *mut pg_sys::EState, root: *mut ResultRelInfo) -> Routing {
        // SAFETY: routing reads only these fields of the node, and the table is open.
        unsafe {
            let node = PgBox::<pg_sys::ModifyTableState>::alloc_node(NodeTag::T_ModifyTableState)
                .into_pg();
            ((*node).ps.state, (*node).operation) = (estate, pg_sys::CmdType::CMD_NOTHING);
            ((*node).resultRelInfo, (*node).rootResultRelInfo) = (root, root);
            let table = (*root).ri_RelationDesc;
            Routing {
                node,
                routing: pg_guard_ffi_boundary(|| {
                    raw::ExecSetupPartitionTupleRouting(estate, table)
                }),
            }
        }
    }

    /// Begins a routing that ends with the statement.
    ///
    /// # Safety
    /// `table` is partitioned and stays open while `estate` runs, whose query context is current.
    pub unsafe fn until_end(estate: *mut pg_sys::EState, table: pg_sys::Relation) -> Routing {
        unsafe extern "C-unwind" fn end(node: pg_sys::Datum) {
            let node: *mut pg_sys::ModifyTableState = node.cast_mut_ptr();
            // SAFETY: the statement's memory is still there, and this frame has no destructors.
            unsafe { raw::ExecCleanupTupleRouting(node, (*node).mt_partition_tuple_routing) }
        }
        // SAFETY: the executor runs the callbacks of its expression contexts when it ends, but not after an error.
        unsafe {
            let begun = Routing::begin(estate, result_relation(estate, table, 0));
            (*begun.node).mt_partition_tuple_routing = begun.routing;
            pg_sys::RegisterExprContextCallback(
                pg_sys::CreateExprContext(estate),
                Some(end),
                begun.node.into(),
            );
            begun
        }
    }

    /// The OID of [`Routing::partition_of`].
    ///
    /// # Safety
    /// `row` holds a row in the layout of the partitioned table.
    pub unsafe fn oid_of_partition(&self, row: *mut pg_sys::TupleTableSlot) -> pg_sys::Oid {
        // SAFETY: the routing keeps the partition open.
        unsafe { (*(*self.partition_of(row)).ri_RelationDesc).rd_id }
    }

    /// The partition of a row. Raises an error if there is none.
    ///
    /// # Safety
    /// `row` holds a row in the layout of the partitioned table.
    pub unsafe fn partition_of(&self, row: *mut pg_sys::TupleTableSlot) -> *mut ResultRelInfo {
        let Routing { node, routing } = *self;
        // SAFETY: `begin` has set the node up, and what it points to is alive.
        unsafe {
            pg_guard_ffi_boundary(|| {
                raw::ExecFindPartition(node, (*node).resultRelInfo, routing, row, (*node).ps.state)
            })
        }
    }

    /// Closes the partitions.
    pub fn end(self) {
        // SAFETY: the caller of `begin` keeps the executor's state alive until now.
        unsafe { pg_guard_ffi_boundary(|| raw::ExecCleanupTupleRouting(self.node, self.routing)) }
    }
}
