//! Index scans for `distribution column = ANY (list)`.
//!
//! PostgreSQL looks for each value in every partition that any of the values needs. Here the scan of a partition gets
//! only the values that hash to it.
#![allow(unsafe_code)]

use pg::functions::own_function;
use pg::lists::{cells, entry_at, list_of};
use pg::nodes::{make_call, number_const};
use pg::plans::for_each_plan_node;
use pg::{Report, compat, syscache};
use pgrx::pg_sys::{
    self, ANYARRAYOID, Datum, INT4OID, Node, NodeTag, OIDOID, Oid, Plan, PlannedStmt,
    ScalarArrayOpExpr,
};

use super::arrays::{Owners, elements, length, part_of};
use super::spread::MAX_SPREAD_VALUES;
use crate::router::column_pins::equates;
use crate::router::column_ref::index_column;
use crate::router::partition_key::hash_key;

/// A hash partition of a table.
#[derive(Clone, Copy)]
pub struct HashPartition {
    /// The partitioned table.
    pub table: Oid,
    /// The modulus of the partition's bound.
    pub modulus: i32,
    /// The remainder of the partition's bound.
    pub remainder: i32,
}

impl HashPartition {
    /// The hash partition that a locked relation is, or is a range of.
    fn of(rel: Oid) -> Option<HashPartition> {
        let table = syscache::is_partition(rel).then(|| compat::partition_parent(rel))?;
        let (cache, mut is_null) = (pg_sys::SysCacheIdentifier::RELOID as i32, false);
        // SAFETY: a locked relation has its row in pg_class, and the bound is parsed before that is released.
        let bound = unsafe {
            let row = pg_sys::SearchSysCache1(cache, rel.into());
            let text = pg_sys::SysCacheGetAttr(
                cache,
                row,
                pg_sys::Anum_pg_class_relpartbound as i16,
                &raw mut is_null,
            );
            let bound = (!is_null)
                .then(|| pg_sys::stringToNode(pg_sys::text_to_cstring(text.cast_mut_ptr())));
            pg_sys::ReleaseSysCache(row);
            *bound?.cast::<pg_sys::PartitionBoundSpec>()
        };
        match bound.strategy as u8 {
            b'h' => {
                Some(HashPartition { table, modulus: bound.modulus, remainder: bound.remainder })
            }
            _ => HashPartition::of(table),
        }
    }

    /// The values of a list that the partition can have; the whole list if they cannot be hashed.
    ///
    /// # Safety
    /// `list` is a valid array.
    pub unsafe fn own_keys(self, list: Datum) -> Result<Datum, Report> {
        // SAFETY: the function is the one for the type of the array's elements.
        unsafe {
            let array = pg_sys::pg_detoast_datum(list.cast_mut_ptr()).cast::<pg_sys::ArrayType>();
            let [column] = hash_key(self.table)?[..] else { return Ok(list) };
            let Some(function) = column.hash_function_for((*array).elemtype) else {
                return Ok(list);
            };
            let mut hasher = Owners::of([(function, column.collation)].into_iter(), &[]);
            let is_own = |value| {
                hasher.hash(&[value]).checked_rem(self.modulus as u64)
                    == Some(self.remainder as u64)
            };
            let are_own = Vec::from_iter(elements(array.into()).into_iter().map(is_own));
            Ok(part_of(array.into(), |at| are_own[at]))
        }
    }
}

/// Gives each index scan of a partition its own part of the lists of keys.
///
/// # Safety
/// `planned` has just been planned.
pub unsafe fn divide_key_lists(planned: *mut PlannedStmt) {
    // SAFETY: the casts follow the tags, and scans name entries of the plan's range table.
    unsafe {
        if !pg_sys::enable_partition_pruning {
            return;
        }
        let mut divide = |plan: *mut Plan| {
            let (index, conditions) = match (*plan).type_ {
                NodeTag::T_IndexScan => {
                    let scan = &*plan.cast::<pg_sys::IndexScan>();
                    (scan.indexid, scan.indexqual)
                }
                NodeTag::T_IndexOnlyScan => {
                    let scan = &*plan.cast::<pg_sys::IndexOnlyScan>();
                    (scan.indexid, scan.indexqual)
                }
                NodeTag::T_BitmapIndexScan => {
                    let scan = &*plan.cast::<pg_sys::BitmapIndexScan>();
                    (scan.indexid, scan.indexqual)
                }
                _ => return,
            };
            for any in
                cells::<Node>(conditions).filter(|it| (**it).type_ == NodeTag::T_ScalarArrayOpExpr)
            {
                let any = &mut *any.cast::<ScalarArrayOpExpr>();
                let leaf =
                    (*entry_at((*planned).rtable, (*plan.cast::<pg_sys::Scan>()).scanrelid)).relid;
                any.args = own_operands(any, leaf, index).map_or(any.args, list_of);
            }
        };
        for plan in cells::<Plan>((*planned).subplans).chain([(*planned).planTree]) {
            for_each_plan_node(plan, &mut divide);
        }
    }
}

/// The operands with only the leaf's keys; `None` if the list is not one of keys, or is known to be short.
///
/// SAFETY: `any` is a condition of a scan of `index`, which belongs to `leaf`. Both are locked.
unsafe fn own_operands(any: &ScalarArrayOpExpr, leaf: Oid, index: Oid) -> Option<[*mut Node; 2]> {
    // SAFETY: such a condition compares a column of the index with an array. The casts follow the tags.
    unsafe {
        let [left, list] = Vec::from_iter(cells::<Node>(any.args))[..] else { return None };
        let is_short = match (*list).type_ {
            NodeTag::T_Const => {
                let list = &*list.cast::<pg_sys::Const>();
                list.constisnull || length(list.constvalue) <= MAX_SPREAD_VALUES
            }
            NodeTag::T_ArrayExpr => {
                cells::<Node>((*list.cast::<pg_sys::ArrayExpr>()).elements).count()
                    <= MAX_SPREAD_VALUES
            }
            _ => false,
        };
        let partition = (any.useOr && !is_short).then(|| HashPartition::of(leaf))??;
        let [key] = hash_key(partition.table).ok()?[..] else { return None };
        equates(any.opno, any.inputcollid, &key)?;
        let at = index_column(left)?;
        let column = (*pg::relation::entry(&pgrx::PgRelation::open(index)).rd_index)
            .indkey
            .values
            .as_slice(at)[at - 1];
        if column
            != syscache::column_number(leaf, &syscache::column_name(partition.table, key.attribute))
        {
            return None;
        }
        let function = own_function(c"own_keys", &[ANYARRAYOID, OIDOID, INT4OID, INT4OID])?;
        let [modulus, remainder] =
            [partition.modulus, partition.remainder].map(|it| number_const(INT4OID, it));
        let arguments =
            list_of([list, number_const(OIDOID, partition.table.to_u32()), modulus, remainder]);
        Some([left, make_call(function, pg_sys::exprType(list), arguments)])
    }
}
