//! Rewrites a table whose rows are exchanged into a query that scatters them and a subquery that reads them.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use cluster::TableId;
use pg::lists::{cells, entry_at, int_list, list_of};
use pg::nodes::{make_node, number_const, parameter, type_of};
use pg::strings::{string_node, text_of};
use pg::syscache;
use pgrx::pg_sys::{self, Aggref, CmdType, Node, NodeTag, Query, RangeTblEntry, TargetEntry};

use super::estimate::Estimate;
use super::functions;
use crate::cluster_map;
use crate::router::gather::{AGGKIND_NORMAL, FROM_PARAMETERS};
use crate::router::partition_key::KeyColumn;
use crate::router::rows::{select_from, subquery_entry};
use crate::types::{Format, base_type, is_builtin, wire_format};

/// The most arguments of a function, less the aggregate's state and the arguments before the columns.
const MOST_COLUMNS: usize = pg_sys::FUNC_MAX_ARGS as usize - 4;

const TEXT: (pg_sys::Oid, i32, pg_sys::Oid) = (pg_sys::TEXTOID, -1, pg_sys::DEFAULT_COLLATION_OID);

/// What stands in the place of a table whose rows are exchanged.
pub struct Exchanged {
    /// The subquery of its entry in the range table.
    pub query: *mut Query,
    /// The columns by which the rows are divided.
    pub key: Vec<KeyColumn>,
    /// The index, among the columns of all sources, of the one that says what each node keeps.
    pub column: usize,
    /// The description that EXPLAIN shows.
    pub name: Vec<u8>,
}

/// `table by column, …`, as the query calls them.
///
/// # Safety
/// `entry` is a valid range table entry that has the columns of `key`.
pub unsafe fn name_of(entry: *const RangeTblEntry, key: &[KeyColumn]) -> Vec<u8> {
    // SAFETY: `entry` is a valid range table entry that has the columns of `key`.
    unsafe {
        let names = &*(*entry).eref;
        let column = |column: &KeyColumn| {
            let name: *mut pg_sys::String =
                pg_sys::list_nth(names.colnames, i32::from(column.attribute) - 1).cast();
            text_of((*name).sval)
        };
        let columns: Vec<String> = key.iter().map(column).collect();
        format!("{} by {}", text_of(names.aliasname), columns.join(" and ")).into_bytes()
    }
}

/// The operator family, type and collation that hash a key column, as OIDs that mean the same on every
/// node; `None` if there are none such. Only OIDs from PostgreSQL's sources do.
fn same_on_all_nodes(column: &KeyColumn) -> Option<[pg_sys::Oid; 3]> {
    let collation = match column.collation {
        own if own == pg_sys::InvalidOid || is_builtin(own) => own,
        // All deterministic collations hash the bytes of a string.
        own if syscache::is_deterministic(own) => pg_sys::C_COLLATION_OID,
        _ => return None,
    };
    let are_builtin = is_builtin(column.family) && is_builtin(column.input_type);
    are_builtin.then_some([column.family, column.input_type, collation])
}

/// The exchange of a statement.
#[derive(Clone, Copy)]
pub struct Exchanging {
    /// The colocation group whose placement decides where rows go.
    pub group: TableId,
    /// The parameter that holds the exchange's name.
    pub name: i32,
}

/// `SELECT shardman.begin_exchange(group)`.
pub fn beginning(group: TableId) -> Option<*mut Query> {
    let function = functions::begin_exchange()?;
    // SAFETY: only nodes that are allocated here are written.
    unsafe {
        let select: *mut Query = make_node(NodeTag::T_Query);
        (*select).commandType = CmdType::CMD_SELECT;
        (*select).canSetTag = true;
        (*select).jointree = pg_sys::makeFromExpr(null_mut(), null_mut());
        add(select, call(function, TEXT.0, [number_const(pg_sys::INT8OID, group.0)]).cast());
        Some(select)
    }
}

unsafe fn call(
    function: pg_sys::Oid,
    result: pg_sys::Oid,
    arguments: impl IntoIterator<Item = *mut Node>,
) -> *mut pg_sys::FuncExpr {
    let form = pg_sys::CoercionForm::COERCE_EXPLICIT_CALL;
    let collation = if result == TEXT.0 { TEXT.2 } else { pg_sys::InvalidOid };
    // SAFETY: valid expressions.
    unsafe { pg_sys::makeFuncExpr(function, result, list_of(arguments), collation, TEXT.2, form) }
}

unsafe fn add(select: *mut Query, value: *mut Node) {
    // SAFETY: `select` is a valid query that the caller owns.
    unsafe {
        let number = cells::<TargetEntry>((*select).targetList).count() as i16 + 1;
        let name = string_node(format!("c{number}").as_bytes());
        let name = (*name.cast::<pg_sys::String>()).sval;
        let output = pg_sys::makeTargetEntry(value.cast(), number, name, false);
        (*select).targetList = pg_sys::lappend((*select).targetList, output.cast());
    }
}

unsafe fn text(value: &str) -> *mut Node {
    // SAFETY: the pointer and length are those of `value`, which is copied.
    unsafe {
        let value = pg_sys::cstring_to_text_with_len(value.as_ptr().cast(), value.len() as i32);
        let value = pg_sys::Datum::from(value);
        pg_sys::makeConst(TEXT.0, TEXT.1, TEXT.2, -1, value, false, false).cast()
    }
}

fn number(value: i32) -> *mut Node {
    number_const(pg_sys::INT4OID, value)
}

/// Builds an aggregating `SELECT FROM (query)` that has no outputs yet.
unsafe fn around(query: *mut Query) -> *mut Query {
    // SAFETY: only nodes that are allocated here are written.
    unsafe {
        let select = select_from(subquery_entry(c"kept", query));
        (*select).hasAggs = true;
        select
    }
}

/// An aggregate of the outputs of a query, behind other arguments.
unsafe fn aggregate(
    function: pg_sys::Oid,
    arguments: impl IntoIterator<Item = *mut Node>,
) -> *mut Aggref {
    // SAFETY: valid expressions; new nodes are allocated here.
    unsafe {
        let aggregate: *mut Aggref = make_node(NodeTag::T_Aggref);
        for (at, argument) in (1..).zip(arguments) {
            let kind = pg_sys::exprType(argument);
            (*aggregate).aggargtypes = pg_sys::lappend_oid((*aggregate).aggargtypes, kind);
            let argument = pg_sys::makeTargetEntry(argument.cast(), at, null_mut(), false);
            (*aggregate).args = pg_sys::lappend((*aggregate).args, argument.cast());
        }
        (*aggregate).aggfnoid = function;
        (*aggregate).aggtype = TEXT.0;
        (*aggregate).aggcollid = TEXT.2;
        (*aggregate).inputcollid = TEXT.2;
        (*aggregate).aggkind = AGGKIND_NORMAL;
        (*aggregate).aggsplit = pg_sys::AggSplit::AGGSPLIT_SIMPLE;
        (*aggregate).aggno = -1;
        (*aggregate).aggtransno = -1;
        (*aggregate).location = -1;
        aggregate
    }
}

impl Exchanging {
    /// How many nodes the rows go to.
    fn nodes(self) -> Option<f64> {
        let mut nodes = cluster_map::map()?.placement(self.group).ok()?.to_vec();
        nodes.sort_unstable();
        nodes.dedup();
        Some(nodes.len().max(1) as f64)
    }

    /// Turns a table that is read first into one whose rows are exchanged. `source` returns it as arrays,
    /// `entry` stands in its place and reads those. `key` says what its rows are divided by; the parameter `kept` will
    /// say what each node keeps of them, and is also the table's number. Returns the source in their place; `None` if a
    /// column cannot travel so.
    ///
    /// # Safety
    /// `source` and `entry` come from [`put_apart`](crate::router::gather::put_apart), for the caller's own query.
    pub unsafe fn exchange(
        self,
        source: *mut Query,
        entry: *mut RangeTblEntry,
        key: &[KeyColumn],
        kept: i32,
        rows: f64,
        distinct: impl Fn(i16) -> Option<f64>,
    ) -> Option<*mut Query> {
        // SAFETY: `source` and `entry` have the form that `put_apart` gives them; casts follow the tags.
        unsafe {
            // `SELECT column, … FROM table WHERE …`, of the columns that are read.
            let outputs: Vec<_> = cells::<TargetEntry>((*source).targetList).collect();
            let is_read =
                |output: &&*mut TargetEntry| (*(***output).expr).type_ == NodeTag::T_Aggref;
            let read: Vec<_> = outputs.iter().filter(is_read).copied().collect();
            let value = |output: &*mut TargetEntry| -> *mut Node {
                let call: *mut Aggref = (**output).expr.cast();
                let argument: *mut TargetEntry = pg_sys::list_nth((*call).args, 0).cast();
                (*argument).expr.cast()
            };
            let values: Vec<_> = read.iter().map(value).collect();
            let types: Vec<_> = values.iter().map(|value| type_of(*value)).collect();
            let is_alike = |(kind, ..): &(pg_sys::Oid, i32, pg_sys::Oid)| {
                wire_format(base_type(*kind, -1).0) == Format::Binary
            };
            if values.len() > MOST_COLUMNS || !types.iter().all(is_alike) {
                return None;
            }
            let part = |column: &KeyColumn| {
                let at = read.iter().position(|output| (**output).resno == column.attribute)?;
                column.hash_function_for(types[at].0)?;
                let oids = same_on_all_nodes(column)?;
                Some(format!("{at}.{}.{}.{}", oids[0].to_u32(), oids[1].to_u32(), oids[2].to_u32()))
            };
            let parts = key.iter().map(part).collect::<Option<Vec<_>>>()?.join(",");
            // Each node gets only its share of the values of a key column.
            let nodes = self.nodes()?;
            let distinct_in = |output: &*mut TargetEntry| {
                let number = (**output).resno;
                let all = distinct(number).unwrap_or(0.0);
                let is_key = key.iter().any(|column| column.attribute == number);
                (if is_key { all / nodes } else { all }).min(rows / nodes)
            };
            let estimate =
                Estimate { rows: rows / nodes, distinct: read.iter().map(distinct_in).collect() };
            (*source).targetList = null_mut();
            (*source).hasAggs = false;
            values.iter().for_each(|value| add(source, *value));

            let name = || parameter(self.name, TEXT).cast::<Node>();
            let scattering = around(source);
            let columns = (1i16..).zip(&types).map(|(at, (kind, modifier, collation))| {
                pg_sys::makeVar(1, at, *kind, *modifier, *collation, 0).cast::<Node>()
            });
            let arguments = [name(), number(kept), text(&parts)].into_iter().chain(columns);
            add(scattering, aggregate(functions::scatter()?, arguments).cast());
            (*scattering).querySource = FROM_PARAMETERS;
            let all = around(scattering);
            let of_node = pg_sys::makeVar(1, 1, TEXT.0, TEXT.1, TEXT.2, 0).cast();
            let together = pg_sys::Oid::from(pg_sys::F_STRING_AGG_TEXT_TEXT);
            add(all, aggregate(together, [of_node, text(" ")]).cast());

            let rest =
                [name(), number(kept), parameter(kept, TEXT).cast(), text(&estimate.to_string())];
            let item: *mut pg_sys::RangeTblFunction = make_node(NodeTag::T_RangeTblFunction);
            let call = call(functions::exchanged()?, pg_sys::RECORDOID, rest);
            (*call).funcretset = true;
            (*item).funcexpr = call.cast();
            (*item).funccolcount = types.len() as i32;
            let function = entry_at((*(*entry).subquery).rtable, 1);
            (*item).funccolnames =
                pg_sys::copyObjectImpl((*(*function).eref).colnames.cast()).cast();
            for (kind, ..) in &types {
                // The query around the call reads the values of a domain as those of its base type.
                let (kind, _) = base_type(*kind, -1);
                let collation = pg_sys::get_typcollation(kind);
                (*item).funccoltypes = pg_sys::lappend_oid((*item).funccoltypes, kind);
                (*item).funccolcollations =
                    pg_sys::lappend_oid((*item).funccolcollations, collation);
            }
            (*item).funccoltypmods = int_list(&vec![-1; types.len()]);
            (*function).functions = list_of([item]);
            Some(all)
        }
    }
}
