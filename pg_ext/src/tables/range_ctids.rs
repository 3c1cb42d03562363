//! Distinguishes rows that have the same ctid in different ranges of a partition.
//!
//! Another node that changes a row which it has read names it by its ctid. A partition with ranges has
//! a row of that ctid in each of them. So in statements of other nodes about such a partition a ctid is
//! a *place*, which has the number of the range's table in bits that heap tables leave free. Places mean
//! something to the session alone that gave them; the transaction of the other node has one.
#![allow(unsafe_code)]

use std::cell::RefCell;

use pg::Report;
use pg::functions::own_function;
use pg::lists::{cells, entry_at, list_of};
use pg::nodes::make_call;
use pg::rows::Required;
use pg::walk::{replace_children, replace_in_query};
use pgrx::prelude::*;

use crate::catalog::relation::is_leaf_schema;

/// An offset on a page of 8 kB needs 9 bits of 16.
const OFFSET_BITS: u32 = 9;
/// A table of 128 GB needs 24 bits of 32 for its blocks.
const BLOCK_BITS: u32 = 24;
/// How many table numbers fit into the remaining bits.
const MAX_TABLES: usize = 1 << (16 - OFFSET_BITS + 32 - BLOCK_BITS);

thread_local! {
    /// The range tables for which this session has returned places, indexed by their numbers.
    static TABLES: RefCell<Vec<pg_sys::Oid>> = const { RefCell::new(Vec::new()) };
}

#[pg_extern(sql = false)]
fn place(table: pg_sys::Oid, ctid: pg_sys::ItemPointerData) -> pg_sys::ItemPointerData {
    let number = TABLES.with_borrow_mut(|tables| {
        tables.iter().position(|known| *known == table).unwrap_or_else(|| {
            tables.push(table);
            tables.len() - 1
        })
    });
    let (block, offset) = pgrx::itemptr::item_pointer_get_both(ctid);
    let fits = number < MAX_TABLES && block >> BLOCK_BITS == 0 && offset >> OFFSET_BITS == 0;
    if !fits {
        let code = PgSqlErrorCode::ERRCODE_PROGRAM_LIMIT_EXCEEDED;
        Report::new(
            code,
            "a range of a partition is too large to change its rows from another node",
        )
        .detail("Ranges can have 128 GB in each partition for that.")
        .raise()
    }
    let (low, high) = (number as u32 & 0xff, number as u32 >> 8);
    item_pointer(block | low << BLOCK_BITS, offset | (high << OFFSET_BITS) as u16)
}

#[pg_extern(sql = false)]
fn ctid_of_place(place: pg_sys::ItemPointerData) -> pg_sys::ItemPointerData {
    let (block, offset) = pgrx::itemptr::item_pointer_get_both(place);
    item_pointer(block & ((1 << BLOCK_BITS) - 1), offset & ((1 << OFFSET_BITS) - 1))
}

fn item_pointer(block: u32, offset: u16) -> pg_sys::ItemPointerData {
    let ip_blkid = pg_sys::BlockIdData { bi_hi: (block >> 16) as u16, bi_lo: block as u16 };
    pg_sys::ItemPointerData { ip_blkid, ip_posid: offset }
}

/// [`pg::tuples::newest_version`] for a place that this session has given.
pub fn newest_version(
    of: pg_sys::ItemPointerData,
) -> Result<Option<pg_sys::ItemPointerData>, Report> {
    let table = TABLES
        .with_borrow(|it| it.get(number_of_table(of)).copied())
        .required("the range of a row")?;
    Ok(pg::tuples::newest_version(table, ctid_of_place(of)).map(|ctid| place(table, ctid)))
}

fn number_of_table(place: pg_sys::ItemPointerData) -> usize {
    let (block, offset) = pgrx::itemptr::item_pointer_get_both(place);
    (block >> BLOCK_BITS) as usize | usize::from(offset >> OFFSET_BITS) << (32 - BLOCK_BITS)
}

/// Whether two places that one session has given have the number of the same table.
pub fn are_in_one_range(places: [pg_sys::ItemPointerData; 2]) -> bool {
    let [first, second] = places.map(number_of_table);
    first == second
}

/// Replaces ctids by places, with these two functions.
struct Rewriter {
    place: pg_sys::Oid,
    ctid_of_place: pg_sys::Oid,
    /// The queries around an expression, the innermost one last.
    queries: Vec<*mut pg_sys::Query>,
}

/// Rewrites another node's statement to use places instead of the ctids of partitions with ranges.
///
/// # Safety
/// `query` is valid and just analysed.
pub unsafe fn disambiguate_ctids(query: *mut pg_sys::Query) -> Result<(), Report> {
    // SAFETY: `query` is an analysed query tree.
    unsafe {
        if !has_partitioned_leaf(query) {
            return Ok(());
        }
        let find = |name, types| own_function(name, types).required("a function for ctids");
        let mut rewriter = Rewriter {
            place: find(c"place", &[pg_sys::OIDOID, pg_sys::TIDOID])?,
            ctid_of_place: find(c"ctid_of_place", &[pg_sys::TIDOID])?,
            queries: Vec::new(),
        };
        rewriter.rewrite(query.cast());
    }
    Ok(())
}

/// SAFETY: `query` is valid.
unsafe fn has_partitioned_leaf(query: *mut pg_sys::Query) -> bool {
    // SAFETY: `query` is an analysed query tree; the tags name the structs.
    unsafe {
        cells::<pg_sys::RangeTblEntry>((*query).rtable).any(|entry| match (*entry).rtekind {
            pg_sys::RTEKind::RTE_RELATION => is_partitioned_leaf(entry),
            pg_sys::RTEKind::RTE_SUBQUERY => has_partitioned_leaf((*entry).subquery),
            _ => false,
        }) || cells::<pg_sys::CommonTableExpr>((*query).cteList)
            .any(|cte| has_partitioned_leaf((*cte).ctequery.cast()))
    }
}

/// SAFETY: `entry` is valid.
unsafe fn is_partitioned_leaf(entry: *mut pg_sys::RangeTblEntry) -> bool {
    // SAFETY: `entry` belongs to the range table of a valid query.
    unsafe {
        (*entry).rtekind == pg_sys::RTEKind::RTE_RELATION
            && (*entry).relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE
            && is_leaf_schema((*entry).relid)
    }
}

impl Rewriter {
    /// SAFETY: a valid node of the innermost query. A query is changed in place.
    unsafe fn rewrite(&mut self, node: *mut pg_sys::Node) -> *mut pg_sys::Node {
        // SAFETY: casts follow the tags.
        unsafe {
            if (*node).type_ == pg_sys::NodeTag::T_Query {
                self.queries.push(node.cast());
                let flags = pg_sys::QTW_DONT_COPY_QUERY;
                replace_in_query(node.cast(), flags, &mut |part, _| Some(self.rewrite(part)));
                self.queries.pop();
                return node;
            } else if self.is_ctid(node) {
                return self.place_of(node.cast());
            }
            let copy = replace_children(node, |child| self.rewrite(child));
            let comparison = ((*node).type_ == pg_sys::NodeTag::T_OpExpr).then_some(node.cast());
            // The ctid lets PostgreSQL find the rows, and the place selects the right one.
            let found = comparison.and_then(|it| self.by_ctid(it));
            found.map_or(copy, |found| pg_sys::make_and_qual(found, copy))
        }
    }

    /// SAFETY: a valid node of the innermost query.
    unsafe fn is_ctid(&self, node: *mut pg_sys::Node) -> bool {
        // SAFETY: `node` is valid and cast by its tag; a Var refers to one of the enclosing queries.
        unsafe {
            if (*node).type_ != pg_sys::NodeTag::T_Var {
                return false;
            }
            let variable: *mut pg_sys::Var = node.cast();
            let around = self.queries.len().checked_sub(1 + (*variable).varlevelsup as usize);
            let Some(query) = around.and_then(|at| self.queries.get(at)) else { return false };
            i32::from((*variable).varattno) == pg_sys::SelfItemPointerAttributeNumber
                && (*variable).varno > 0
                && is_partitioned_leaf(entry_at((**query).rtable, (*variable).varno))
        }
    }

    /// `place(tableoid, ctid)`.
    ///
    /// SAFETY: a valid ctid.
    unsafe fn place_of(&self, ctid: *mut pg_sys::Var) -> *mut pg_sys::Node {
        // SAFETY: `ctid` is a valid Var, and so is its copy.
        unsafe {
            let table: *mut pg_sys::Var = pg_sys::copyObjectImpl(ctid.cast()).cast();
            (*table).varattno = pg_sys::TableOidAttributeNumber as i16;
            (*table).varattnosyn = (*table).varattno;
            (*table).vartype = pg_sys::OIDOID;
            make_call(self.place, pg_sys::TIDOID, list_of([table, ctid]))
        }
    }

    /// `ctid = ctid_of_place($1)` for `ctid = $1`.
    ///
    /// SAFETY: a valid comparison of the innermost query.
    unsafe fn by_ctid(&self, compared: *mut pg_sys::OpExpr) -> Option<*mut pg_sys::Node> {
        // SAFETY: `compared` is a valid OpExpr, whose arguments are expression nodes.
        unsafe {
            if (*compared).opno.to_u32() != pg_sys::TIDEqualOperator {
                return None;
            }
            let mut arguments = cells::<pg_sys::Node>((*compared).args);
            let (ctid, value) = (arguments.next()?, arguments.next()?);
            if !self.is_ctid(ctid) || (*value).type_ != pg_sys::NodeTag::T_Param {
                return None;
            }
            let found: *mut pg_sys::OpExpr = pg_sys::copyObjectImpl(compared.cast()).cast();
            let value = make_call(self.ctid_of_place, pg_sys::TIDOID, list_of([value]));
            (*found).args = list_of([ctid, value]);
            Some(found.cast())
        }
    }
}
