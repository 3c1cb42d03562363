//! Refuses an UPDATE or MERGE at the moment when it takes a row to another partition, if that would do harm.
//!
//! Such a row is deleted and inserted. PostgreSQL and the wrapper both decide that by the partition's
//! constraint, whatever led to the change: the statement, a part of its WITH, a rule, a trigger or the action of a
//! foreign key. So the executor's check of that constraint is wrapped, and no form of statement gets round it.
#![allow(unsafe_code)]

use std::ffi::CStr;

use cluster::sharding::LeafName;
use pg::lists::cells;
use pg::relation::printed_name;
use pg::strings::text_of;
use pg::{Report, compat};
use pgrx::pg_sys::{CmdType, Datum, EState, ExprContext, ExprState, Relation, ResultRelInfo};
use pgrx::prelude::*;

use crate::catalog::{database, registry};
use crate::tables::references;

/// The check of a partition's constraint, followed by a check of the rows that fail it.
#[repr(C)]
struct Check {
    /// What the executor evaluates. It comes first, so that a pointer to it is one to the whole.
    expression: ExprState,
    estate: *mut EState,
    partition: *mut ResultRelInfo,
    /// PostgreSQL's own check, which it prepares for the first row.
    original: *mut ExprState,
    table: Kind,
}

/// What a watched partition belongs to.
#[derive(Clone, Copy)]
enum Kind {
    Sharded,
    Replicated,
}

/// Whether a statement may update rows. Cheap, and raises nothing.
///
/// # Safety
/// `statement` is valid and its executor started.
pub unsafe fn concerns(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: a started statement has its plan.
    unsafe { is_update(statement) || (*(*statement).plannedstmt).hasModifyingCTE }
}

/// SAFETY: `statement` is valid.
unsafe fn is_update(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: `statement` belongs to the executor and outlives this call.
    matches!(unsafe { (*statement).operation }, CmdType::CMD_UPDATE | CmdType::CMD_MERGE)
}

/// Wraps the checks of the partitions that rows may leave.
///
/// # Safety
/// `statement` is valid and its executor started.
pub unsafe fn watch(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    if !database::in_cluster_database() {
        return Ok(());
    }
    // SAFETY: the executor lists the result relations of all parts of the statement, which are open, and
    // the ModifyTable nodes of WITH.
    unsafe {
        let estate = (*statement).estate;
        for partition in cells::<ResultRelInfo>((*estate).es_opened_result_relations) {
            let relation = (*partition).ri_RelationDesc;
            let may_lose_rows = !(*partition).ri_RootResultRelInfo.is_null()
                || is_update(statement) && has_before_update(relation);
            if may_lose_rows && is_leaf(relation) {
                wrap(estate, partition, Kind::Sharded);
            }
        }
        let parts = cells::<pg_sys::PlanState>((*estate).es_auxmodifytables);
        for node in parts.chain([(*statement).planstate]) {
            if (*node).type_ == pg_sys::NodeTag::T_ModifyTableState {
                watch_merge(node.cast())?;
            }
        }
    }
    Ok(())
}

/// PostgreSQL puts a row that MERGE moves into the transition tables of DELETE and INSERT, but fires the triggers
/// that read them only if the statement has such actions. Other copies of a replicated table would miss the change.
///
/// SAFETY: a node of a started statement.
unsafe fn watch_merge(node: *mut pg_sys::ModifyTableState) -> Result<(), Report> {
    const BOTH: i32 = (pg_sys::MERGE_INSERT | pg_sys::MERGE_DELETE) as i32;
    // SAFETY: the node has `mt_nrels` open result relations, and an open root.
    unsafe {
        let root = (*node).rootResultRelInfo;
        if (*node).operation != CmdType::CMD_MERGE
            || (*node).mt_merge_subcommands & BOTH == BOTH
            || root == (*node).resultRelInfo
            || registry()?.replicated_of((*(*root).ri_RelationDesc).rd_id).is_none()
        {
            return Ok(());
        }
        for at in 0..(*node).mt_nrels as usize {
            wrap((*node).ps.state, (*node).resultRelInfo.add(at), Kind::Replicated);
        }
    }
    Ok(())
}

/// Whether a relation is named like a partition of a sharded table. A range within a partition is not.
///
/// SAFETY: an open relation.
unsafe fn is_leaf(relation: Relation) -> bool {
    // SAFETY: an open relation has its row of pg_class, whose name ends with a NUL.
    unsafe {
        let class = &*(*relation).rd_rel;
        let name = CStr::from_ptr(class.relname.data.as_ptr());
        class.relispartition && LeafName::parse(&name.to_string_lossy()).is_some()
    }
}

/// SAFETY: an open relation.
unsafe fn has_before_update(relation: Relation) -> bool {
    // SAFETY: the description of an open relation's triggers is null or valid.
    unsafe { (*relation).trigdesc.as_ref() }.is_some_and(|it| it.trig_update_before_row)
}

/// SAFETY: a result relation of the started statement that `estate` runs.
unsafe fn wrap(estate: *mut EState, partition: *mut ResultRelInfo, table: Kind) {
    let expression = ExprState {
        type_: pg_sys::NodeTag::T_ExprState,
        evalfunc: Some(evaluate),
        ..Default::default()
    };
    // SAFETY: the memory has the size of a `Check`, and lives as long as the result relation.
    unsafe {
        let check: *mut Check =
            pg_sys::MemoryContextAlloc((*estate).es_query_cxt, size_of::<Check>()).cast();
        let original = (*partition).ri_PartitionCheckExpr;
        check.write(Check { expression, estate, partition, original, table });
        (*partition).ri_PartitionCheckExpr = check.cast();
    }
}

/// Whether the row belongs to the partition. A frame without destructors.
unsafe extern "C-unwind" fn evaluate(
    expression: *mut ExprState,
    context: *mut ExprContext,
    is_null: *mut bool,
) -> Datum {
    // SAFETY: only `wrap` makes expressions with this function, and ExecPartitionCheck evaluates them with the
    // row as the scan tuple. An error ends the statement, and nothing is evaluated afterwards.
    unsafe {
        let check: *mut Check = expression.cast();
        let Check { estate, partition, table, .. } = *check;
        let stays = pg::callback(|| {
            (*partition).ri_PartitionCheckExpr = (*check).original;
            let row = (*context).ecxt_scantuple;
            let stays = pg_sys::ExecPartitionCheck(partition, row, estate, false);
            (*check).original = (*partition).ri_PartitionCheckExpr;
            (*partition).ri_PartitionCheckExpr = expression;
            match table {
                _ if stays => {}
                Kind::Sharded => {
                    check_move(estate, partition)?;
                    references::record_move(table_of(partition), &*partition, row)?;
                }
                Kind::Replicated => return Err(moved_by_merge(table_of(partition)).into()),
            }
            Ok(stays)
        });
        *is_null = false;
        Datum::from(stays)
    }
}

/// The table that the statement names, or the parent of the partition that it names.
///
/// SAFETY: an open result relation that is a partition.
unsafe fn table_of(partition: *mut ResultRelInfo) -> pg_sys::Oid {
    // SAFETY: the root is null or open, too.
    unsafe {
        match (*partition).ri_RootResultRelInfo.as_ref() {
            Some(root) => (*root.ri_RelationDesc).rd_id,
            None => compat::partition_parent((*(*partition).ri_RelationDesc).rd_id),
        }
    }
}

/// Refuses to let a row leave its partition of a sharded table where that would not count as an update.
///
/// SAFETY: an open result relation of the running statement.
unsafe fn check_move(estate: *mut EState, partition: *mut ResultRelInfo) -> Result<(), Report> {
    let registry = registry()?;
    // SAFETY: `partition` is an open result relation of the statement that `estate` runs.
    let Some(table) = registry.table_of(unsafe { table_of(partition) }) else { return Ok(()) };
    let refused = || {
        let (column, table) = (table.distribution_columns.join("\", \""), printed_name(table.rel));
        Report::not_supported(format!("cannot change distribution column \"{column}\" of {table}"))
    };
    if let Some(constraint) = references::key_against_moves(table.rel)? {
        return Err(refused()
            .detail(format!("Foreign key constraint \"{constraint}\" references the table, and its ON DELETE or ON UPDATE action cannot follow a row to another partition."))
            .hint("Insert a row with the new value, change the referencing rows, and delete the old row."));
    }
    // SAFETY: `partition` is an open result relation of the statement that `estate` runs.
    if unsafe { can_move_rows(estate, partition, &table.distribution_columns) } {
        return Ok(());
    }
    Err(refused()
        .detail("A BEFORE UPDATE trigger would move the row to another partition, but the statement was planned for rows that stay in theirs.")
        .hint("Assign the new value in an UPDATE statement instead of in the trigger."))
}

/// Whether the statement takes the rows of all nodes one by one through this one. That is so if it assigns to a
/// distribution column, or has BEFORE triggers that fire where the client is. Otherwise each node changes its own
/// rows, and could neither hand one over nor know that it has got one which is updated already.
///
/// SAFETY: `partition` is an open result relation of the statement that `estate` runs.
unsafe fn can_move_rows(
    estate: *mut EState,
    partition: *mut ResultRelInfo,
    distribution_columns: &[String],
) -> bool {
    const OFFSET: i32 = pg_sys::FirstLowInvalidHeapAttributeNumber;
    // SAFETY: the root is null or open; the set has numbers of the root's columns, less the offset.
    unsafe {
        let root = (*partition).ri_RootResultRelInfo;
        if root.is_null() {
            return false;
        }
        let table = (*root).ri_RelationDesc;
        if !has_before_update(table) || fdw::FiredBySender::before_update((*table).trigdesc) {
            return true;
        }
        let assigned = compat::updated_by_statement(estate, root);
        compat::attributes((*table).rd_att).iter().any(|column| {
            pg_sys::bms_is_member(i32::from(column.attnum) - OFFSET, assigned)
                && distribution_columns.contains(&text_of(column.attname.data.as_ptr().cast_mut()))
        })
    }
}

fn moved_by_merge(table: pg_sys::Oid) -> Report {
    let table = printed_name(table);
    Report::not_supported(format!(
        "MERGE cannot move a row of replicated table {table} to another partition"
    ))
    .detail("PostgreSQL does not report such a row to the triggers that keep the copies equal.")
    .hint("Change the partition key with UPDATE.")
}
