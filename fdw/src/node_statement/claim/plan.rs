//! From a query that locks rows to one that reads a claim.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::Error;
use pg::compat::{Clause, Clauses};
use pg::lists::{cells, entry_at, int_list, ints};
use pg::nodes::{make_node, parameter};
use pgrx::pg_sys::{self, List, Node, NodeTag, Query, RTEKind, RangeTblEntry, TargetEntry};

use super::super::lift::shown;
use crate::node_statement::query_checks::no_limit;
use crate::router::gather::FIRST;
use crate::router::hoist::Hoist;
use crate::router::routed::Table;
use crate::router::rows::from_first;
use crate::types::equality_operator;

/// The queries of a claim, as they are stored in the plan.
pub struct Claim {
    /// Returns the primary keys of rows in their order; a limit is put in.
    pub candidates: *mut Query,
    /// Locks the row of a key, and returns it.
    pub lock: *mut Query,
    /// The indexes of the parameters of `lock` that hold the key.
    pub key: Vec<i32>,
}

impl Claim {
    /// The table whose rows are locked.
    ///
    /// # Safety
    /// `lock` is still valid.
    pub unsafe fn table(&self) -> pg_sys::Oid {
        // SAFETY: `claim` takes only queries with one row mark, which is of a table in their range table.
        unsafe {
            let mark: *const pg_sys::RowMarkClause =
                pg_sys::list_nth((*self.lock).rowMarks, 0).cast();
            let entry = entry_at((*self.lock).rtable, (*mark).rti);
            (*entry).relid
        }
    }

    unsafe fn to_list(&self) -> *mut List {
        // SAFETY: only nodes that are allocated here are written.
        unsafe {
            let list = pg_sys::lappend(null_mut(), self.candidates.cast());
            let list = pg_sys::lappend(list, self.lock.cast());
            pg_sys::lappend(list, int_list(&self.key).cast())
        }
    }

    /// # Safety
    /// `list` was made by [`Claim::to_list`], or is a copy.
    pub unsafe fn from_list(list: *const List) -> Option<Claim> {
        // SAFETY: `list` was made by `Claim::to_list`, or is a copy.
        unsafe {
            let mut parts = cells::<Node>(list);
            let (candidates, lock) = (parts.next()?.cast(), parts.next()?.cast());
            Some(Claim { candidates, lock, key: ints(parts.next()?.cast()) })
        }
    }
}

/// The query with a claim in place of its FROM; `None` if it locks rows in another way.
///
/// # Safety
/// `query` is a valid SELECT that locks rows, `tables` are its sharded ones; it is not changed.
pub unsafe fn claim(query: *mut Query, tables: &[Table]) -> Result<Option<*mut Query>, Error> {
    // SAFETY: `query` is a valid SELECT that locks rows, `tables` are its sharded ones; what is changed is a copy; new
    // nodes are allocated here.
    unsafe {
        let q = &*query;
        let ([table], [lock]) =
            (tables, &cells::<pg_sys::RowMarkClause>(q.rowMarks).collect::<Vec<_>>()[..])
        else {
            return Ok(None);
        };
        let is_table = |index: u32| {
            let entry = entry_at(q.rtable, index);
            Clauses::of_entry(&*entry).are_among(&[Clause::Table, Clause::Only, Clause::Policy])
        };
        let handled = [Clause::OrderBy, Clause::Limit, Clause::RowLocks];
        let is_plain = Clauses::of_query(q).are_among(&handled)
            && (**lock).waitPolicy == pg_sys::LockWaitPolicy::LockWaitSkip
            && !q.limitCount.is_null()
            && q.limitOffset.is_null()
            && table.place == (0, (**lock).rti)
            && is_table(table.place.1)
            && reads_only(query, table.place.1)
            && !pg_sys::contain_volatile_functions(query.cast());
        let key = primary_key(table.relid);
        if !is_plain || key.is_empty() {
            return Ok(None);
        }
        let copy = || pg_sys::copyObjectImpl(query.cast()).cast::<Query>();
        let column = |number: i16| {
            let (mut kind, mut modifier, mut collation) =
                (pg_sys::InvalidOid, -1, pg_sys::InvalidOid);
            pg_sys::get_atttypetypmodcoll(
                table.relid,
                number,
                &mut kind,
                &mut modifier,
                &mut collation,
            );
            pg_sys::makeVar(table.place.1 as i32, number, kind, modifier, collation, 0)
        };

        let candidates = copy();
        (*candidates).rowMarks = null_mut();
        (*candidates).hasForUpdate = false;
        let mut sorted = Vec::new();
        for entry in cells::<TargetEntry>((*candidates).targetList) {
            if (*entry).ressortgroupref != 0 {
                (*entry).resjunk = true;
                sorted.push(entry);
            }
        }
        (*candidates).targetList = null_mut();
        for (at, number) in (1i16..).zip(&key) {
            let name = pg_sys::get_attname(table.relid, *number, false);
            let output = pg_sys::makeTargetEntry(column(*number).cast(), at, name, false);
            (*candidates).targetList = pg_sys::lappend((*candidates).targetList, output.cast());
        }
        for (at, entry) in (key.len() as i16 + 1..).zip(sorted) {
            (*entry).resno = at;
            (*candidates).targetList = pg_sys::lappend((*candidates).targetList, entry.cast());
        }
        // The limit is added at execution.
        (*candidates).limitCount = null_mut();

        let lock = copy();
        (*lock).sortClause = null_mut();
        (*lock).limitCount = null_mut();
        (*lock).targetList = shown((*lock).targetList).fold(null_mut(), |list, entry| {
            (*entry).ressortgroupref = 0;
            pg_sys::lappend(list, entry.cast())
        });
        for (at, number) in (0..).zip(&key) {
            let variable = column(*number);
            let Some(operator) = equality_operator((*variable).vartype) else { return Ok(None) };
            let value = parameter(FIRST + at, ((*variable).vartype, -1, (*variable).varcollid));
            let (none, collation) = (pg_sys::InvalidOid, (*variable).varcollid);
            let is_it = pg_sys::make_opclause(
                operator,
                pg_sys::BOOLOID,
                false,
                variable.cast(),
                value.cast(),
                none,
                collation,
            );
            let from = (*lock).jointree;
            (*from).quals = pg_sys::make_and_qual((*from).quals, is_it.cast());
        }

        // Values of parameters, and of what is the same for the whole statement, are computed once.
        let mut hoist = Hoist::default();
        let candidates = hoist.rewrite(candidates);
        let lock = hoist.rewrite(lock);
        let mut places = Vec::new();
        let mut values: *mut List = null_mut();
        for (at, value) in (0..).zip(&hoist.values) {
            let parameter = value.cast::<pg_sys::Param>();
            let is_key = (**value).type_ == NodeTag::T_Param && (*parameter).paramid >= FIRST;
            let value: *mut Node = if is_key {
                places.push(((*parameter).paramid, at));
                let (kind, collation) = ((*parameter).paramtype, (*parameter).paramcollid);
                pg_sys::makeNullConst(kind, -1, collation).cast()
            } else {
                *value
            };
            values = pg_sys::lappend(values, value.cast());
        }
        places.sort_unstable();
        let claim = Claim { candidates, lock, key: places.into_iter().map(|(_, at)| at).collect() };
        // The last value is the number of rows wanted.
        values = pg_sys::lappend(values, pg_sys::copyObjectImpl(q.limitCount.cast()));
        Ok(Some(around(lock, claim, values)))
    }
}

/// `SELECT columns FROM claim`.
unsafe fn around(lock: *mut Query, claim: Claim, values: *mut List) -> *mut Query {
    // SAFETY: only nodes that are allocated here are written.
    unsafe {
        let entry: *mut RangeTblEntry = make_node(NodeTag::T_RangeTblEntry);
        let (outer, columns): (*mut Query, *mut Query) =
            (make_node(NodeTag::T_Query), make_node(NodeTag::T_Query));
        let mut names = null_mut();
        for output in shown((*lock).targetList) {
            let expression: *mut Node = (*output).expr.cast();
            let number = (*output).resno;
            let (kind, modifier) = (pg_sys::exprType(expression), pg_sys::exprTypmod(expression));
            let collation = pg_sys::exprCollation(expression);
            let name = if (*output).resname.is_null() {
                c"column".as_ptr().cast_mut()
            } else {
                (*output).resname
            };
            let nothing = pg_sys::makeNullConst(kind, modifier, collation);
            let stand_in = pg_sys::makeTargetEntry(nothing.cast(), number, name, false);
            (*columns).targetList = pg_sys::lappend((*columns).targetList, stand_in.cast());
            let variable = pg_sys::makeVar(1, number, kind, modifier, collation, 0);
            let column = pg_sys::makeTargetEntry(variable.cast(), number, name, false);
            (*column).resorigtbl = (*output).resorigtbl;
            (*column).resorigcol = (*output).resorigcol;
            (*outer).targetList = pg_sys::lappend((*outer).targetList, column.cast());
            names = pg_sys::lappend(names, pg_sys::makeString(name).cast());
        }
        // The planner sees the columns, and nothing that it could look into.
        for query in [outer, columns] {
            (*query).commandType = pg_sys::CmdType::CMD_SELECT;
            (*query).canSetTag = true;
        }
        (*columns).jointree = pg_sys::makeFromExpr(null_mut(), null_mut());
        for query in [outer, columns] {
            (*query).limitCount = no_limit();
        }
        (*entry).rtekind = RTEKind::RTE_SUBQUERY;
        (*entry).subquery = columns;
        (*entry).inFromCl = true;
        (*entry).eref = pg_sys::makeAlias(c"claim".as_ptr(), names);
        (*entry).values_lists = pg_sys::lappend(claim.to_list(), values.cast());
        (*outer).rtable = pg_sys::lappend(null_mut(), entry.cast());
        (*outer).jointree = from_first();
        outer
    }
}

/// Whether one entry of the range table is all that a query reads.
unsafe fn reads_only(query: *const Query, index: u32) -> bool {
    // SAFETY: a valid query; the cast follows the tag.
    unsafe {
        let mut items = cells::<Node>((*(*query).jointree).fromlist);
        match (items.next(), items.next()) {
            (Some(item), None) if (*item).type_ == NodeTag::T_RangeTblRef => {
                (*item.cast::<pg_sys::RangeTblRef>()).rtindex == index as i32
            }
            _ => false,
        }
    }
}

/// The columns of a table's primary key; none if it has none.
fn primary_key(relid: pg_sys::Oid) -> Vec<i16> {
    let kind = pg_sys::IndexAttrBitmapKind::INDEX_ATTR_BITMAP_PRIMARY_KEY;
    // SAFETY: the relation is read while it is open; a set in this context.
    unsafe {
        let relation = pg_sys::table_open(relid, pg_sys::NoLock as i32);
        let columns = pg_sys::RelationGetIndexAttrBitmap(relation, kind);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        let mut found = Vec::new();
        let mut member = pg_sys::bms_next_member(columns, -1);
        while member >= 0 {
            found.push((member + pg_sys::FirstLowInvalidHeapAttributeNumber) as i16);
            member = pg_sys::bms_next_member(columns, member);
        }
        found
    }
}
