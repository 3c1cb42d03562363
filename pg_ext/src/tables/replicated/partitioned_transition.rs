//! The transition tables of a partitioned table, sorted by partitions.

use std::collections::BTreeMap;
use std::ptr::null_mut;

use pg::Report;
use pg::compat::{self, raw};
use pg::routing::Routing;
use pg::transition::{Rows, compute_generated};
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{self, NodeTag, Relation, Tuplestorestate};
use pgrx::{PgBox, check_for_interrupts};

/// The transition tables with the old and the new rows; null where there is none.
pub type Transition = [*mut Tuplestorestate; 2];

/// What happens to a row in a partition. Applying the variants in this order violates no unique index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    Leaves,
    Stays,
    Comes,
}

/// Calls `take` for each partition that has some of the rows, with those in its own layout.
///
/// With `in_pairs` the rows of an UPDATE come in up to three calls: those that have left the partition, those that
/// have stayed, and those that have come. A writer that waits on another node can follow only a row that is updated.
///
/// # Safety
/// An open partitioned table that the statement has written, and its transition tables.
#[allow(unsafe_code)]
pub unsafe fn each_partition(
    table: Relation,
    rows: Transition,
    in_pairs: bool,
    mut take: impl FnMut(Relation, Transition) -> Result<(), Report>,
) -> Result<(), Report> {
    // SAFETY: `table` is open and partitioned. Rows are routed as logical replication does it, by guarded calls; what
    // is begun ends below or with the transaction.
    unsafe {
        let estate = pg_sys::CreateExecutorState();
        compat::begin_range_table(estate, table, null_mut());
        let root = PgBox::<pg_sys::ResultRelInfo>::alloc_node(NodeTag::T_ResultRelInfo).into_pg();
        pg_sys::InitResultRelInfo(root, table, 1, null_mut(), 0);
        let routing = Routing::begin(estate, root);
        let context = pg_sys::MakePerTupleExprContext(estate);
        // A trigger may swallow a row on its way to another partition.
        let [before, after] =
            rows.map(|it| (!it.is_null()).then(|| pg_sys::tuplestore_tuple_count(it)));
        let mut sorted: BTreeMap<(u32, Fate), (Relation, Transition)> = BTreeMap::new();
        let mut sides = rows.map(|store| Rows::of((*table).rd_att, store));
        loop {
            check_for_interrupts();
            let pair = sides.each_mut().map(|rows| {
                let row = rows.as_mut()?.next()?;
                Some((routing.partition_of(row), row))
            });
            let fates = match pair {
                [None, None] => break,
                [Some((from, _)), Some((to, _))] if from == to && before == after => {
                    [Fate::Stays; 2]
                }
                _ if in_pairs => [Fate::Leaves, Fate::Comes],
                _ => [Fate::Stays; 2],
            };
            for (side, found) in pair.into_iter().enumerate() {
                let Some((home, row)) = found else { continue };
                let (partition, slot) = ((*home).ri_RelationDesc, (*home).ri_PartitionTupleSlot);
                let row = pg_guard_ffi_boundary(|| {
                    let map = compat::map_to_partition(estate, home).as_ref();
                    map.map_or(row, |it| raw::execute_attr_map_slot(it.attrMap, row, slot))
                });
                if row == slot && pair[0].is_none_or(|(from, _)| from != home) {
                    compute_generated(estate, home, row);
                }
                let (_, stores) = sorted
                    .entry(((*partition).rd_id.to_u32(), fates[side]))
                    .or_insert((partition, [null_mut(); 2]));
                if stores[side].is_null() {
                    stores[side] = pg_sys::tuplestore_begin_heap(false, false, pg_sys::work_mem);
                }
                pg_sys::tuplestore_puttupleslot(stores[side], row);
            }
            pg_sys::MemoryContextReset((*context).ecxt_per_tuple_memory);
        }
        sides.into_iter().flatten().for_each(Rows::end);
        for (partition, stores) in sorted.into_values() {
            take(partition, stores)?;
            stores.into_iter().filter(|it| !it.is_null()).for_each(|it| pg_sys::tuplestore_end(it));
        }
        pg_sys::ExecResetTupleTable((*estate).es_tupleTable, false);
        routing.end();
        pg_sys::FreeExecutorState(estate);
    }
    Ok(())
}
