//! MERGE of rows for more than one partition.
//!
//! PostgreSQL merges into local tables only. Where each row of the source can meet,
//! and become, rows of one partition only, the statement is the sum of itself over
//! the partitions: it is run for each of them, on its node. The condition must equate
//! the distribution columns with columns of the source, and what is inserted must
//! have those values. The source is cut either by being a colocated table itself, or
//! by a condition that lets through, for each partition, the rows that hash there.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::ptr::null_mut;

use pg::lists::{cells, entry_at, list_of, oids};
use pg::nodes::{number_const, type_of};
use pg::strings::string_node;
use pg::{Error, compat};
use pgrx::pg_sys::{self, CmdType, Node, NodeTag, Query, RTEKind, RangeTblEntry, TargetEntry};

use super::column_pins::{ColumnPins, equates};
use super::column_ref::OwnColumn;
use super::decision::refuse;
use super::equalities::under_relabelling;
use super::levels::Levels;
use super::order_dependence::picking_once;
use super::partition_key::{KeyColumn, hash_key};
use super::plan::{partitions, repeats_leaf};
use super::routed::Table;
use super::rows::{put_subquery, select_from};
use super::security::is_always_there;
use crate::types::is_builtin;

/// A MERGE that is to be run for every partition.
pub struct ByPartition {
    /// The statement, or a copy whose source is cut.
    pub query: *mut Query,
    /// The placeholder for the partition's number, if the source is filtered by it.
    pub partition: Option<*mut Node>,
}

/// The actions of a MERGE, in order.
///
/// # Safety
/// `query` is valid.
pub unsafe fn actions(query: *const Query) -> impl Iterator<Item = *mut pg_sys::MergeAction> {
    // SAFETY: `query` is valid; null for other commands.
    unsafe { cells::<pg_sys::MergeAction>((*query).mergeActionList) }
}

/// Refuses to send a MERGE with a list of values of types that users made.
///
/// # Safety
/// `levels` are a valid statement's.
pub unsafe fn check_values(levels: &Levels) -> Result<(), Error> {
    for (_, level) in levels.iter() {
        // SAFETY: `levels` are a valid statement's; each entry's list holds types.
        unsafe {
            for entry in cells::<RangeTblEntry>((*level.query).rtable) {
                if !(*entry).values_lists.is_null()
                    && !oids((*entry).coltypes).into_iter().all(is_builtin)
                {
                    return refuse("its list of values has a type that is not built in");
                }
            }
        }
    }
    Ok(())
}

/// The statement, to be run for each partition of its target.
///
/// # Safety
/// `query` is a valid MERGE into one of `tables`, whose key is `columns`; `levels` and `pins` are its own.
pub unsafe fn by_partition(
    query: *mut Query,
    levels: &Levels,
    pins: &ColumnPins<'_>,
    tables: &[Table],
    columns: &[KeyColumn],
) -> Result<ByPartition, Error> {
    // SAFETY: `query` is a valid MERGE into one of `tables`, whose key is `columns`; `levels` and `pins` are its own.
    unsafe {
        // With one partition every row is for that one.
        if partitions(tables[0].relid)? == 1 {
            return Ok(ByPartition { query, partition: None });
        }
        let Matched { source, keys, is_colocated } = matched(query, levels, pins, tables, columns)?;
        if picks_from_copies(levels, source, tables) {
            return refuse("its source picks rows of a replicated table by their order");
        }
        match is_colocated {
            true => Ok(ByPartition { query, partition: None }),
            false => cut(query, source, columns, &keys),
        }
    }
}

/// Whether the entry `source` could have other rows on each node, as the order of a replicated table's rows differs.
///
/// SAFETY: `levels` are those of a valid MERGE with that source and the sharded `tables`.
unsafe fn picks_from_copies(levels: &Levels, source: u32, tables: &[Table]) -> bool {
    let sharded: Vec<_> = tables.iter().map(|it| it.place.0).collect();
    let all = || levels.iter().map(|(at, _)| at);
    // SAFETY: all queries and entries are parts of that statement.
    unsafe {
        let entries = |at: usize| (*levels.level(at).query).rtable;
        let entry = &*pg_sys::list_nth(entries(0), source as i32 - 1).cast::<RangeTblEntry>();
        let parts = [entry.functions.cast(), entry.values_lists.cast(), entry.tablefunc.cast()];
        let is_source = |at| levels.behind(0, entry) == Some(at) || levels.is_within(at, &parts);
        let names_table = |at| {
            cells::<RangeTblEntry>(entries(at)).any(|it| (*it).rtekind == RTEKind::RTE_RELATION)
        };
        picking_once(levels, &sharded).into_iter().any(|picking| {
            all().any(|at| is_source(at) && levels.reads(at, picking))
                && all().any(|at| names_table(at) && levels.reads(picking, at))
        })
    }
}

/// A column of a MERGE's source that is compared with a distribution column.
#[derive(Clone, Copy)]
pub struct SourceKey {
    /// The source's column.
    pub column: OwnColumn,
    /// Its type, modifier and collation.
    pub kind: (pg_sys::Oid, i32, pg_sys::Oid),
}

/// How the source of a MERGE goes with its target.
pub struct Matched {
    /// The source's range table index.
    pub source: u32,
    /// Its columns that the distribution columns are compared with, in their order.
    pub keys: Vec<SourceKey>,
    /// Whether the source is, or reads, a table that is colocated with the target.
    pub is_colocated: bool,
}

/// Finds columns of the source that say which partition each of its rows is for.
///
/// # Safety
/// `query` is a valid MERGE into one of `tables`, whose key is `columns`; `levels` and
/// `pins` are its own. Nothing of it is changed.
pub unsafe fn matched(
    query: *mut Query,
    levels: &Levels,
    pins: &ColumnPins<'_>,
    tables: &[Table],
    columns: &[KeyColumn],
) -> Result<Matched, Error> {
    // SAFETY: `query` is a valid MERGE into one of `tables`, whose key is `columns`; `levels` and `pins` are its own.
    unsafe {
        let target = (*query).resultRelation as u32;
        let source = source_of(query)?;
        let mut keys = Vec::new();
        for column in columns {
            keys.push(matched_with(query, source, column)?);
        }
        for action in actions(query).filter(|a| (**a).commandType == CmdType::CMD_INSERT) {
            for (column, key) in columns.iter().zip(&keys) {
                let inserts = cells::<TargetEntry>((*action).targetList)
                    .find(|entry| (**entry).resno == column.attribute)
                    .and_then(|entry| {
                        column_of(pg_sys::strip_implicit_coercions((*entry).expr.cast()))
                    });
                if inserts != Some(key.column) {
                    return refuse(
                        "it inserts another value of a distribution column than the one it compares with",
                    );
                }
            }
        }
        let mut others = tables.iter().filter(|table| table.place != (0, target));
        match (others.next(), others.next()) {
            (None, _) => Ok(Matched { source, keys, is_colocated: false }),
            (Some(other), None) => {
                for (column, key) in hash_key(other.relid)?.iter().zip(&keys) {
                    let inner = (other.place.0, other.place.1, column.attribute);
                    let outer = (0, source, key.column.number);
                    if !pins.is_passed_on(inner, outer, |at, index| {
                        at == 0 || is_always_there((*levels.level(at).query).jointree.cast(), index)
                    }) {
                        return refuse(
                            "it does not compare the distribution columns of its source and its target",
                        );
                    }
                }
                Ok(Matched { source, keys, is_colocated: true })
            }
            _ => refuse("its source reads more than one sharded table"),
        }
    }
}

/// The range table index of the source.
///
/// # Safety
/// `query` is a valid MERGE.
pub unsafe fn source_of(query: *const Query) -> Result<u32, Error> {
    // SAFETY: a valid MERGE; the cast follows the tag.
    unsafe {
        let mut items = cells::<Node>((*(*query).jointree).fromlist);
        match (items.next(), items.next()) {
            (Some(item), None) if (*item).type_ == NodeTag::T_RangeTblRef => {
                Ok((*item.cast::<pg_sys::RangeTblRef>()).rtindex as u32)
            }
            _ => refuse("its source is a join, which is not in a subquery"),
        }
    }
}

/// The column of the source that the condition equates with a key column.
unsafe fn matched_with(
    query: *const Query,
    source: u32,
    column: &KeyColumn,
) -> Result<SourceKey, Error> {
    // SAFETY: a valid MERGE; casts follow the tags.
    unsafe {
        let key = OwnColumn { entry: (*query).resultRelation as u32, number: column.attribute };
        let is_key = |node: *mut Node| column_of(node) == Some(key);
        for condition in conjuncts(compat::merge_condition(query)) {
            if (*condition).type_ != NodeTag::T_OpExpr {
                continue;
            }
            let comparison = &*condition.cast::<pg_sys::OpExpr>();
            let mut sides = cells::<Node>(comparison.args);
            let (Some(left), Some(right)) = (sides.next(), sides.next()) else { continue };
            let other = match (is_key(left), is_key(right)) {
                (true, false) => right,
                (false, true) => left,
                _ => continue,
            };
            if let Some(found) =
                column_of(other).filter(|it| it.entry == source && it.is_ordinary())
                && equates(comparison.opno, comparison.inputcollid, column).is_some()
            {
                return Ok(SourceKey { column: found, kind: type_of(under_relabelling(other)) });
            }
        }
        refuse("its condition does not equate a distribution column with a column of the source")
    }
}

/// The conditions that all must hold.
///
/// # Safety
/// `node` is null or a valid condition.
pub unsafe fn conjuncts(node: *mut Node) -> Vec<*mut Node> {
    // SAFETY: a condition; casts follow the tags.
    unsafe {
        if node.is_null() {
            return Vec::new();
        }
        let is_and = (*node).type_ == NodeTag::T_BoolExpr
            && (*node.cast::<pg_sys::BoolExpr>()).boolop == pg_sys::BoolExprType::AND_EXPR;
        let list = match (*node).type_ {
            NodeTag::T_List => node.cast(),
            _ if is_and => (*node.cast::<pg_sys::BoolExpr>()).args,
            _ => return vec![node],
        };
        cells::<Node>(list).flat_map(|part| conjuncts(part)).collect()
    }
}

/// A column of the statement's own tables, under relabelling.
unsafe fn column_of(node: *mut Node) -> Option<OwnColumn> {
    // SAFETY: the callers pass expressions of the statement, or null.
    unsafe { OwnColumn::of(under_relabelling(node)) }
}

/// `SELECT FROM source`, to stand in its place, and the source in it.
///
/// # Safety
/// `query` is the caller's own MERGE, `source` its source.
pub(super) unsafe fn select_from_source(
    query: *mut Query,
    source: u32,
) -> (*mut Query, *mut RangeTblEntry) {
    // SAFETY: `query` is the caller's own MERGE, `source` its source; a copy, and nodes made here.
    unsafe {
        let entry = entry_at((*query).rtable, source);
        let inner: *mut RangeTblEntry = pg_sys::copyObjectImpl(entry.cast()).cast();
        pg_sys::ChangeVarNodes((*inner).securityQuals.cast(), source as i32, 1, 0);
        // The policies of a table refer to the table itself, which moves with them.
        let policies = std::mem::replace(&mut (*inner).securityQuals, null_mut());
        pg_sys::IncrementVarSublevelsUp_rtable(list_of([inner]), 1, 0);
        (*inner).securityQuals = policies;
        let select = select_from(inner);
        compat::take_permissions(select, query, inner);
        (select, inner)
    }
}

/// A copy whose source is `(SELECT * FROM source WHERE its key hashes to a partition)`.
unsafe fn cut(
    query: *const Query,
    source: u32,
    columns: &[KeyColumn],
    keys: &[SourceKey],
) -> Result<ByPartition, Error> {
    // SAFETY: a copy of a valid MERGE, and nodes made here.
    unsafe {
        let query: *mut Query = pg_sys::copyObjectImpl(query.cast()).cast();
        let at = |index: u32| -> *mut RangeTblEntry { entry_at((*query).rtable, index) };
        let relid = (*at((*query).resultRelation as u32)).relid;
        // It runs for each remainder, and would take the rows of the leaf's other ones for unmatched.
        if compat::acts_without_source(query) {
            let modulus = partitions(relid)?;
            for remainder in 0..modulus {
                if repeats_leaf(relid, modulus, remainder)? {
                    return refuse(
                        "it has NOT MATCHED BY SOURCE, and single partitions of the table are split",
                    );
                }
            }
        }
        let entry = at(source);
        let (select, inner) = select_from_source(query, source);
        let mut arguments: *mut pg_sys::List = null_mut();
        let mut add = |node: *mut Node| arguments = pg_sys::lappend(arguments, node.cast());
        add(number_const(pg_sys::REGCLASSOID, relid));
        add(number_const(pg_sys::INT4OID, partitions(relid)? as i32));
        let partition = number_const(pg_sys::INT4OID, 0);
        add(partition);
        for (column, key) in columns.iter().zip(keys) {
            let (kind, modifier, collation) = key.kind;
            let value = pg_sys::makeVar(1, key.column.number, kind, modifier, collation, 0);
            let value = pg_sys::coerce_to_target_type(
                null_mut(),
                value.cast(),
                kind,
                pg_sys::get_atttype(relid, column.attribute),
                -1,
                pg_sys::CoercionContext::COERCION_IMPLICIT,
                pg_sys::CoercionForm::COERCE_IMPLICIT_CAST,
                -1,
            );
            if value.is_null() {
                return refuse("it compares a distribution column with a column of another type");
            }
            add(value);
        }
        let hashes_there = pg_sys::makeFuncExpr(
            pg_sys::Oid::from(pg_sys::F_SATISFIES_HASH_PARTITION),
            pg_sys::BOOLOID,
            arguments,
            pg_sys::InvalidOid,
            columns[0].collation,
            pg_sys::CoercionForm::COERCE_EXPLICIT_CALL,
        );
        (*(*select).jointree).quals = hashes_there.cast();
        add_columns_of(select, inner);
        put_subquery(entry, select);
        Ok(ByPartition { query, partition: Some(partition) })
    }
}

/// Has a subquery return the columns of what it reads. Returns how many.
///
/// # Safety
/// `inner` is what `select` reads, and nothing else.
pub(super) unsafe fn add_columns_of(select: *mut Query, inner: *mut RangeTblEntry) -> i16 {
    // SAFETY: `inner` is what `select` reads, and nothing else.
    unsafe {
        let (names, values) = compat::columns_of(inner, true);
        let names = cells::<pg_sys::String>(names);
        let mut count = 0;
        for ((number, name), value) in (1..).zip(names).zip(cells::<Node>(values)) {
            add_output(select, value.cast(), number, name);
            count = number;
        }
        count
    }
}

/// Adds a column to what a subquery that stands for a table returns.
///
/// SAFETY: `name` is the table's name for it.
pub(super) unsafe fn add_output(
    select: *mut Query,
    value: *mut pg_sys::Expr,
    number: i16,
    name: *mut pg_sys::String,
) {
    // SAFETY: `select` is a valid query, and `name` is a String node.
    unsafe {
        // A column that was dropped has no name.
        let name = match CStr::from_ptr((*name).sval).is_empty() {
            true => string_node(format!("column{number}").as_bytes()).cast(),
            false => name,
        };
        let output = pg_sys::makeTargetEntry(value, number, (*name).sval, false);
        (*select).targetList = pg_sys::lappend((*select).targetList, output.cast());
    }
}
