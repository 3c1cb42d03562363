//! INSERT of several rows, from VALUES or SELECT.
//!
//! The analysed statement fills unmentioned columns from its target list, for each row. PostgreSQL's printer writes
//! only the VALUES or SELECT, so those expressions are moved into it.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::ptr::null_mut;

use pg::lists::{cells, entry_at, list_of};
use pg::nodes::{column_like, depends_on_rows, make_node};
use pg::{Error, Report, strings};
use pgrx::pg_sys::{self, CmdType, List, Node, NodeTag, RTEKind, TargetEntry};

use super::column_ref::OwnColumn;

/// The VALUES of an INSERT that takes its rows from there.
///
/// # Safety
/// `query` is a valid analysed statement.
pub unsafe fn values_of(query: *const pg_sys::Query) -> Option<(i32, *mut pg_sys::RangeTblEntry)> {
    // SAFETY: `query` is a valid analysed statement.
    unsafe { source_of(query).filter(|(_, entry)| (**entry).rtekind == RTEKind::RTE_VALUES) }
}

/// What an INSERT takes its rows from, if that is one thing.
unsafe fn source_of(query: *const pg_sys::Query) -> Option<(i32, *mut pg_sys::RangeTblEntry)> {
    // SAFETY: `query` is a valid analysed statement; casts follow the tags.
    unsafe {
        let from = (*query).jointree;
        if (*query).commandType != CmdType::CMD_INSERT || from.is_null() || !(*from).quals.is_null()
        {
            return None;
        }
        let mut items = cells::<Node>((*from).fromlist);
        let (Some(item), None) = (items.next(), items.next()) else { return None };
        if (*item).type_ != NodeTag::T_RangeTblRef {
            return None;
        }
        let index = (*item.cast::<pg_sys::RangeTblRef>()).rtindex;
        let entry = entry_at((*query).rtable, index);
        Some((index, entry))
    }
}

/// The statement, or a copy that has in VALUES or in its SELECT one column for each that
/// it fills, in their order.
///
/// # Safety
/// `query` is a valid analysed statement. It is not changed.
pub unsafe fn complete(query: *mut pg_sys::Query) -> Result<*mut pg_sys::Query, Error> {
    // SAFETY: `query` is a valid analysed statement; what is changed is a copy.
    unsafe {
        match source_of(query) {
            Some((_, entry)) if (*entry).rtekind == RTEKind::RTE_VALUES => {}
            Some((index, entry))
                if (*entry).rtekind == RTEKind::RTE_SUBQUERY
                    && !passes_on_all(query, index, (*entry).subquery) =>
            {
                return Ok(around_select(query));
            }
            _ => return Ok(query),
        }
        let query: *mut pg_sys::Query = pg_sys::copyObjectImpl(query.cast()).cast();
        let Some((index, entry)) = values_of(query) else { return Ok(query) };
        // PostgreSQL computes a row of VALUES as it is written, and then the defaults.
        let turn = |target: *mut TargetEntry| {
            OwnColumn::of((*target).expr.cast()).map_or(i16::MAX, |column| column.number)
        };
        let turns: Vec<i16> = cells((*query).targetList).map(turn).collect();
        let is_reordered = !turns.is_sorted();
        let mut rows: *mut List = null_mut();
        for row in cells::<List>((*entry).values_lists) {
            let mut all: *mut List = null_mut();
            for target in cells::<TargetEntry>((*query).targetList) {
                all = pg_sys::lappend(all, cell(row, index, (*target).expr.cast())?.cast());
            }
            let volatile = cells::<Node>(all).map(|it| pg_sys::contain_volatile_functions(it));
            let calls = turns.iter().zip(volatile).filter_map(|(turn, is)| is.then_some(turn));
            if is_reordered && !calls.is_sorted() {
                let reason = "its volatile functions would be called in another order";
                return Err(Report::not_supported(reason).into());
            }
            rows = pg_sys::lappend(rows, all.cast());
        }
        let (mut types, mut modifiers, mut collations) = (null_mut(), null_mut(), null_mut());
        let mut names: *mut List = null_mut();
        for (number, target) in (1..).zip(cells::<TargetEntry>((*query).targetList)) {
            let old: *mut Node = (*target).expr.cast();
            let (kind, modifier) = (pg_sys::exprType(old), pg_sys::exprTypmod(old));
            let collation = pg_sys::exprCollation(old);
            types = pg_sys::lappend_oid(types, kind);
            modifiers = pg_sys::lappend_int(modifiers, modifier);
            collations = pg_sys::lappend_oid(collations, collation);
            let name = strings::string_node(format!("column{number}").as_bytes());
            names = pg_sys::lappend(names, name.cast());
            (*target).expr = pg_sys::makeVar(index, number, kind, modifier, collation, 0).cast();
        }
        (*entry).values_lists = rows;
        (*entry).coltypes = types;
        (*entry).coltypmods = modifiers;
        (*entry).colcollations = collations;
        (*(*entry).eref).colnames = names;
        Ok(query)
    }
}

/// Whether an INSERT fills its columns with those of its SELECT and nothing else.
unsafe fn passes_on_all(
    query: *const pg_sys::Query,
    index: i32,
    select: *const pg_sys::Query,
) -> bool {
    // SAFETY: a valid query; casts follow the tag.
    unsafe {
        let outputs = cells::<TargetEntry>((*select).targetList).filter(|e| !(**e).resjunk);
        let mut columns = 0;
        for target in cells::<TargetEntry>((*query).targetList) {
            columns += 1;
            let passed_on = OwnColumn { entry: index as u32, number: columns };
            if OwnColumn::of((*target).expr.cast()) != Some(passed_on) {
                return false;
            }
        }
        outputs.count() as i16 == columns
    }
}

/// `INSERT INTO t SELECT …` as `INSERT INTO t SELECT all that it fills FROM (SELECT …)`.
unsafe fn around_select(query: *mut pg_sys::Query) -> *mut pg_sys::Query {
    // SAFETY: a copy, and nodes made here.
    unsafe {
        let query: *mut pg_sys::Query = pg_sys::copyObjectImpl(query.cast()).cast();
        let Some((index, entry)) = source_of(query) else { return query };
        let inner: *mut pg_sys::RangeTblEntry = pg_sys::copyObjectImpl(entry.cast()).cast();
        pg_sys::IncrementVarSublevelsUp((*inner).subquery.cast(), 1, 1);
        let select = select_from(inner);
        let mut names: *mut List = null_mut();
        for (number, target) in (1..).zip(cells::<TargetEntry>((*query).targetList)) {
            let old: *mut Node = (*target).expr.cast();
            let value = pg_sys::copyObjectImpl(old.cast()).cast();
            pg_sys::ChangeVarNodes(value, index, 1, 0);
            let name = format!("column{number}");
            let name = strings::string_node(name.as_bytes());
            names = pg_sys::lappend(names, name.cast());
            let named = (*name.cast::<pg_sys::String>()).sval;
            let output = pg_sys::makeTargetEntry(value.cast(), number, named, false);
            (*select).targetList = pg_sys::lappend((*select).targetList, output.cast());
            (*target).expr = column_like(index, number, old).cast();
        }
        (*entry).subquery = select;
        (*(*entry).eref).colnames = names;
        query
    }
}

/// `FROM` the first entry of a range table.
pub fn from_first() -> *mut pg_sys::FromExpr {
    // SAFETY: only nodes that are allocated here are written.
    unsafe {
        let reference: *mut pg_sys::RangeTblRef = make_node(NodeTag::T_RangeTblRef);
        (*reference).rtindex = 1;
        pg_sys::makeFromExpr(pg_sys::lappend(null_mut(), reference.cast()), null_mut())
    }
}

/// `(query) name` for a range table.
///
/// # Safety
/// `query` is valid, and its outputs have names.
pub unsafe fn subquery_entry(name: &CStr, query: *mut pg_sys::Query) -> *mut pg_sys::RangeTblEntry {
    // SAFETY: `query` is valid, and its outputs have names; new nodes are allocated here.
    unsafe {
        let outputs = cells::<TargetEntry>((*query).targetList);
        let names = outputs.map(|output| pg_sys::makeString((*output).resname));
        let entry: *mut pg_sys::RangeTblEntry = make_node(NodeTag::T_RangeTblEntry);
        (*entry).rtekind = RTEKind::RTE_SUBQUERY;
        (*entry).subquery = query;
        (*entry).eref = pg_sys::makeAlias(name.as_ptr(), list_of(names.collect::<Vec<_>>()));
        (*entry).alias = (*entry).eref;
        (*entry).inFromCl = true;
        entry
    }
}

/// Puts a subquery in the place of a table, under the same names.
///
/// # Safety
/// `entry` is the caller's own copy of the table's entry.
pub unsafe fn put_subquery(entry: *mut pg_sys::RangeTblEntry, subquery: *mut pg_sys::Query) {
    // SAFETY: `entry` is the caller's own copy of the table's entry; a node made here.
    unsafe {
        let read: *mut pg_sys::RangeTblEntry = make_node(NodeTag::T_RangeTblEntry);
        (*read).rtekind = RTEKind::RTE_SUBQUERY;
        (*read).subquery = subquery;
        // The outputs have the columns' aliases already, and a list of them would not count dropped columns.
        let alias = (*entry).alias.as_ref();
        (*read).alias = alias.map_or(null_mut(), |it| pg_sys::makeAlias(it.aliasname, null_mut()));
        (*read).eref = (*entry).eref;
        (*read).inFromCl = true;
        entry.copy_from(read, 1);
    }
}

/// `SELECT FROM` one entry.
///
/// # Safety
/// The entry is the caller's own.
pub unsafe fn select_from(entry: *mut pg_sys::RangeTblEntry) -> *mut pg_sys::Query {
    // SAFETY: the entry is the caller's own; new nodes are allocated here.
    unsafe {
        // Else it would not be printed.
        (*entry).inFromCl = true;
        let select: *mut pg_sys::Query = make_node(NodeTag::T_Query);
        (*select).commandType = CmdType::CMD_SELECT;
        (*select).querySource = pg_sys::QuerySource::QSRC_ORIGINAL;
        (*select).canSetTag = true;
        (*select).rtable = pg_sys::lappend(null_mut(), entry.cast());
        (*select).jointree = from_first();
        select
    }
}

/// What one column of one row is filled with.
unsafe fn cell(row: *mut List, index: i32, expression: *mut Node) -> Result<*mut Node, Error> {
    // SAFETY: the caller's valid copy; casts follow the tag.
    unsafe {
        if let Some(column) = OwnColumn::of(expression)
            && column.entry == index as u32
            && column.is_ordinary()
        {
            return Ok(pg_sys::list_nth(row, i32::from(column.number) - 1).cast());
        }
        if depends_on_rows(expression) {
            return Err(Report::not_supported("it computes something from its rows").into());
        }
        Ok(pg_sys::copyObjectImpl(expression.cast()).cast())
    }
}
