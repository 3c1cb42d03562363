//! Statements that write one row, found by its primary key: they lock that key
//! instead of the whole table.
//!
//! The plan shows this: the rows of one scan (or one row of values), whose key is compared with (or set to) constants
//! and parameters. If a trigger or a second unique index brings further rows in, two writers may deadlock over them, as
//! two clients of one server may; copies stay equal whatever is locked here.
#![allow(unsafe_code)]

use std::slice::from_raw_parts;

use cluster::TableId;
use cluster::replication::WriterLock;
use pg::compat;
use pg::lists::{cells, entry_at, ints};
use pgrx::prelude::*;

use super::key::{Key, each_unique_index};
use crate::node::identity::my_identity;

/// The number of the plain hash function in a hash operator family.
const HASH_FUNCTION: i16 = 1;
const EQUAL: i32 = pg_sys::BTEqualStrategyNumber as i32;

/// The lock of the only key that the statement writes; `None` for more than one or if it cannot be determined.
///
/// # Safety
/// `statement` is about to be started; `rel` is the only table it writes.
pub unsafe fn lock_of(
    statement: *mut pg_sys::QueryDesc,
    table: TableId,
    rel: pg_sys::Oid,
) -> Option<WriterLock> {
    // SAFETY: `statement` has its plan; the plan tree's nodes are what their tags say, and the relation was locked when
    // it was planned.
    unsafe {
        let planned = (*statement).plannedstmt;
        let top: *mut pg_sys::ModifyTable = (*planned).planTree.cast();
        if (*top).plan.type_ != pg_sys::NodeTag::T_ModifyTable
            || (*planned).hasModifyingCTE
            || (*(*top).resultRelations).length != 1
        {
            return None;
        }
        let relation = pg_sys::table_open(rel, pg_sys::NoLock as i32);
        let lock = match Unique::of(relation) {
            Some(unique) => hash_of(statement, top, &unique),
            None => own_key(relation, top),
        };
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        lock.map(|key| WriterLock::Key(table, key))
    }
}

/// The lock of the only key that a statement locks without writing, if it has just one row mark.
///
/// # Safety
/// `statement` is about to be started, and `mark` is one of its row marks.
pub unsafe fn lock_of_marked(
    statement: *mut pg_sys::QueryDesc,
    table: TableId,
    mark: *mut pg_sys::PlanRowMark,
) -> Option<WriterLock> {
    // SAFETY: `statement` has its plan; the plan tree's nodes are what their tags say.
    unsafe {
        let planned = (*statement).plannedstmt;
        let locking = locking_node(statement)?;
        if (*(*planned).rowMarks).length != 1 {
            return None;
        }
        let entry = entry_at((*planned).rtable, (*mark).rti);
        let relation = pg_sys::table_open((*entry).relid, pg_sys::NoLock as i32);
        let lock = Unique::of(relation)
            .and_then(|unique| hash_of_found(statement, (*locking).lefttree, (*mark).rti, &unique));
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        lock.map(|key| WriterLock::Key(table, key))
    }
}

/// The node that locks the rows which the statement returns; `None` if locking is only a
/// part of it.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn locking_node(statement: *mut pg_sys::QueryDesc) -> Option<*mut pg_sys::Plan> {
    // SAFETY: `statement` has its plan; the plan tree's nodes are what their tags say.
    unsafe {
        let mut node = (*(*statement).plannedstmt).planTree;
        while (*node).type_ == pg_sys::NodeTag::T_Limit {
            node = (*node).lefttree;
        }
        ((*node).type_ == pg_sys::NodeTag::T_LockRows).then_some(node)
    }
}

/// What makes rows of a table unique.
pub struct Unique {
    key: Key,
    families: Vec<pg_sys::Oid>,
    types: Vec<pg_sys::Oid>,
    collations: Vec<pg_sys::Oid>,
    /// Columns of other unique indexes; `None` if one of them has expressions.
    others: Option<Vec<i16>>,
}

impl Unique {
    /// `None` if rows of the table cannot be told apart by a key alone.
    ///
    /// # Safety
    /// An open relation.
    pub unsafe fn of(relation: pg_sys::Relation) -> Option<Unique> {
        // SAFETY: `relation` is open and locked; indexes are opened, read and closed.
        unsafe {
            let key = Key::of(relation);
            let primary = key.index?;
            // Rows that refer to the one that is written are rows of the table.
            let rel = (*relation).rd_id;
            let keys = pg_sys::RelationGetFKeyList(relation);
            if cells::<pg_sys::ForeignKeyCacheInfo>(keys).any(|key| (*key).confrelid == rel) {
                return None;
            }
            let attributes = compat::attributes((*relation).rd_att);
            let of = |number: &i16| attributes.get(usize::try_from(*number - 1).ok()?);
            let types =
                key.columns.iter().map(|c| of(c).map(|a| a.atttypid)).collect::<Option<_>>()?;
            let (mut families, mut collations, mut others) = (Vec::new(), Vec::new(), Vec::new());
            each_unique_index(relation, |index, columns| {
                if (*index).rd_id == primary {
                    families = from_raw_parts((*index).rd_opfamily, columns.len()).to_vec();
                    collations = from_raw_parts((*index).rd_indcollation, columns.len()).to_vec();
                } else {
                    others.extend_from_slice(columns);
                }
            });
            let others = others.iter().all(|column| *column > 0).then_some(others);
            Some(Unique { key, families, types, collations, others })
        }
    }

    /// The hash of a row's key; `None` if its types have no hashes.
    ///
    /// # Safety
    /// A row of the relation.
    pub unsafe fn hash_of_row(&self, row: *mut pg_sys::TupleTableSlot) -> Option<u32> {
        // SAFETY: `row` holds a row of the relation, which has the key's columns.
        let value = |at: usize, column: i16| unsafe {
            let mut is_null = false;
            let value = pg_sys::slot_getattr(row, i32::from(column), &raw mut is_null);
            (!is_null).then_some((value, self.types[at]))
        };
        // SAFETY: values of the columns' types.
        unsafe { self.combine(value) }
    }

    /// The hash of all key columns, equal for values that are equal, on every node.
    ///
    /// SAFETY: `value` gives valid values, with their types.
    unsafe fn combine(
        &self,
        value: impl Fn(usize, i16) -> Option<(pg_sys::Datum, pg_sys::Oid)>,
    ) -> Option<u32> {
        let mut hash = 0u32;
        for (at, column) in self.key.columns.iter().enumerate() {
            let (datum, type_oid) = value(at, *column)?;
            // SAFETY: `datum` is of type `type_oid`; the entry of the type cache lives as long as the backend.
            unsafe {
                let hashes = pg_sys::TYPECACHE_HASH_OPFAMILY as i32;
                let family = (*pg_sys::lookup_type_cache(self.types[at], hashes)).hash_opf;
                if family == pg_sys::InvalidOid {
                    return None;
                }
                let class = pg_sys::get_opfamily_proc(family, type_oid, type_oid, HASH_FUNCTION);
                if class == pg_sys::InvalidOid {
                    return None;
                }
                let own = pg_sys::OidFunctionCall1Coll(class, *self.collations.get(at)?, datum);
                hash = hash.rotate_left(1) ^ own.value() as u32;
            }
        }
        Some(hash)
    }
}

/// For an INSERT whose rows cannot conflict with others: a key that no other backend locks.
///
/// SAFETY: `relation` is open, and `top` is the plan node that writes it.
unsafe fn own_key(relation: pg_sys::Relation, top: *mut pg_sys::ModifyTable) -> Option<u32> {
    // SAFETY: `relation` is open and locked; indexes are opened, read and closed.
    unsafe {
        if (*top).operation != pg_sys::CmdType::CMD_INSERT {
            return None;
        }
        let mut has_unique = false;
        each_unique_index(relation, |_, _| has_unique = true);
        let node = my_identity().ok()?.node_id;
        (!has_unique).then(|| (pg_sys::MyProcPid as u32).rotate_left(10) ^ node.0)
    }
}

/// SAFETY: `statement` is about to be started, and `top` is the root of its plan.
unsafe fn hash_of(
    statement: *mut pg_sys::QueryDesc,
    top: *mut pg_sys::ModifyTable,
    unique: &Unique,
) -> Option<u32> {
    // SAFETY: `top` is a valid ModifyTable node, which has an input plan.
    unsafe {
        let source = (*top).plan.lefttree;
        let others = unique.others.as_ref()?;
        let sets = |list: *mut pg_sys::List| {
            let mut columns = ints(list).into_iter().map(|column| column as i16);
            columns.any(|c| unique.key.columns.contains(&c) || others.contains(&c))
        };
        match (*top).operation {
            pg_sys::CmdType::CMD_INSERT => {
                let is_one_row =
                    (*source).type_ == pg_sys::NodeTag::T_Result && (*source).lefttree.is_null();
                let conflict = (*top).onConflictAction;
                let changes_key = conflict == pg_sys::OnConflictAction::ONCONFLICT_UPDATE
                    && sets((*top).onConflictCols);
                if !is_one_row || !others.is_empty() || changes_key {
                    return None;
                }
                let value = |column: i16| {
                    let entry = cells::<pg_sys::TargetEntry>((*source).targetlist)
                        .find(|entry| (**entry).resno == column)?;
                    Some((*entry).expr.cast::<pg_sys::Node>())
                };
                unique.combine(|_, column| constant(statement, value(column)?))
            }
            pg_sys::CmdType::CMD_UPDATE | pg_sys::CmdType::CMD_DELETE => {
                let target = pg_sys::list_nth_int((*top).resultRelations, 0) as u32;
                let updated = (*top).updateColnosLists;
                if !updated.is_null() && sets(pg_sys::list_nth(updated, 0).cast()) {
                    return None;
                }
                hash_of_found(statement, source, target, unique)
            }
            _ => None,
        }
    }
}

/// The hash of the key of the only row that a scan can find.
///
/// SAFETY: `statement` is about to be started; `source` is a node of the plan.
unsafe fn hash_of_found(
    statement: *mut pg_sys::QueryDesc,
    source: *mut pg_sys::Plan,
    target: u32,
    unique: &Unique,
) -> Option<u32> {
    // SAFETY: `source` is a valid plan node; casts follow the tag.
    unsafe {
        let more = match (*source).type_ {
            pg_sys::NodeTag::T_SeqScan => std::ptr::null_mut(),
            pg_sys::NodeTag::T_IndexScan => (*source.cast::<pg_sys::IndexScan>()).indexqualorig,
            pg_sys::NodeTag::T_BitmapHeapScan => {
                (*source.cast::<pg_sys::BitmapHeapScan>()).bitmapqualorig
            }
            _ => return None,
        };
        if (*source.cast::<pg_sys::Scan>()).scanrelid != target {
            return None;
        }
        let conditions: Vec<*mut pg_sys::Node> = cells((*source).qual).chain(cells(more)).collect();
        let value = |column: i16| {
            let at = unique.key.columns.iter().position(|c| *c == column)?;
            let family = *unique.families.get(at)?;
            conditions.iter().find_map(|c| compared_with(*c, target, column, family))
        };
        unique.combine(|_, column| constant(statement, value(column)?))
    }
}

/// The other side of `column = …`.
unsafe fn compared_with(
    condition: *mut pg_sys::Node,
    target: u32,
    column: i16,
    family: pg_sys::Oid,
) -> Option<*mut pg_sys::Node> {
    // SAFETY: a valid expression; casts follow the tag.
    unsafe {
        if (*condition).type_ != pg_sys::NodeTag::T_OpExpr {
            return None;
        }
        let operator: *mut pg_sys::OpExpr = condition.cast();
        let sides: Vec<*mut pg_sys::Node> = cells((*operator).args).collect();
        let [left, right] = sides[..] else { return None };
        let is_column = |node: *mut pg_sys::Node| {
            (*node).type_ == pg_sys::NodeTag::T_Var && {
                let var: *mut pg_sys::Var = node.cast();
                (*var).varno as u32 == target && (*var).varattno == column
            }
        };
        let value = match (is_column(left), is_column(right)) {
            (true, false) => right,
            (false, true) => left,
            _ => return None,
        };
        let strategy = pg_sys::get_op_opfamily_strategy((*operator).opno, family);
        (strategy == EQUAL).then_some(value)
    }
}

/// The value of a constant or of a parameter that the client or a function has
/// given; `None` for NULL and anything else.
unsafe fn constant(
    statement: *mut pg_sys::QueryDesc,
    node: *mut pg_sys::Node,
) -> Option<(pg_sys::Datum, pg_sys::Oid)> {
    // SAFETY: casts follow the tag; parameters are read as the executor does.
    unsafe {
        match (*node).type_ {
            pg_sys::NodeTag::T_Const => {
                let constant: *mut pg_sys::Const = node.cast();
                (!(*constant).constisnull)
                    .then_some(((*constant).constvalue, (*constant).consttype))
            }
            pg_sys::NodeTag::T_Param => {
                let parameter: *mut pg_sys::Param = node.cast();
                let params = (*statement).params;
                let id = (*parameter).paramid;
                if (*parameter).paramkind != pg_sys::ParamKind::PARAM_EXTERN
                    || params.is_null()
                    || id < 1
                    || id > (*params).numParams
                {
                    return None;
                }
                let mut space = std::mem::zeroed::<pg_sys::ParamExternData>();
                let given = match (*params).paramFetch {
                    Some(fetch) => *fetch(params, id, false, &raw mut space),
                    None => *(*params).params.as_ptr().add(id as usize - 1),
                };
                (given.ptype == (*parameter).paramtype && !given.isnull)
                    .then_some((given.value, given.ptype))
            }
            _ => None,
        }
    }
}
