//! Splits a query into the fragment that each node runs over its own partitions, and the query that combines their
//! rows.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use cluster::TableId;
use pg::Error;
use pg::compat::{Clause, Clauses};
use pg::lists::{cells, entry_at, list_of};
use pg::nodes::make_node;
use pgrx::pg_sys::{self, Aggref, CmdType, List, Node, NodeTag, Query, RTEKind, RangeTblEntry};

use super::apart::{Apart, Divided};
use super::claim::claim;
use super::constants::interchangeable_constants;
use super::exchange::{Exchanged, is_cheaper, is_forced, is_open};
use super::flatten::flatten;
use super::gather::gather;
use super::gathered::Gathered;
use super::lift::shown;
use super::lists::join_with_lists;
use super::meeting::exchange;
use super::own_partitions::mark;
use super::parts::{Parts, send_groups, send_rows, send_whole};
use super::private::{Cut, ExchangedTable, Fragment, Writing};
use super::query_checks::{no_limit, refers_to_outer_query, refused};
use super::spread::Spread;
use super::states::mark_as_begun;
use super::tables::check_copies_agree;
use super::values::{from_sources, is_list_of_expressions, is_read_once, steady};
use crate::deparse::{state_function, statement};
use crate::router::column_names::has_join_alias;
use crate::router::column_pins::KeyValue;
use crate::router::decision::{Named, refuse};
use crate::router::expressions::check_expressions;
use crate::router::gather::{FIRST, FROM_PARAMETERS};
use crate::router::hoist::Hoist;
use crate::router::levels::Levels;
use crate::router::partition_key::KeyColumn;
use crate::router::routed::Key;
use crate::router::security::Secured;
use crate::router::shape::{check_grouped_sub_selects, check_level, check_range_table};

/// The clauses that a query that is cut in two always sends. Of those that shape its result, `send_whole` sends all and
/// repeats DISTINCT, ORDER BY and LIMIT here; `send_groups` and `send_rows` keep them here.
const DIVIDED: &[Clause] = &[Clause::With, Clause::SubSelect];

/// Where a query stands in its statement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// Where it cannot become part of a UNION ALL.
    Single,
    /// In FROM or WITH, from where the planner may pull it up into an arm of a UNION ALL.
    Arm,
}

/// What the parts have in common.
struct SplitContext {
    group: TableId,
    place: Place,
    /// The value of the distribution columns that is asked for, or an array of them.
    key: Vec<KeyValue>,
    is_list: bool,
    columns: Vec<KeyColumn>,
    tables: Vec<pg_sys::Oid>,
    /// Queries whose results it reads as parameters.
    sources: Vec<*mut Query>,
    /// The parameters that stand for sub-selects.
    selects: Vec<i32>,
    cuts: Vec<Cut>,
    /// What the nodes exchange.
    exchanged: Vec<(usize, Vec<u8>)>,
    /// Whether the fragment is sent only once, because it names an exchange.
    is_once: bool,
}

/// The query with a fragment in place of its FROM; `None` if there is no sharded table in it.
///
/// # Safety
/// `query` is a valid SELECT; it is not changed.
pub unsafe fn split(query: *mut Query, place: Place) -> Result<Option<*mut Query>, Error> {
    // SAFETY: `query` is a valid SELECT.
    unsafe {
        if refers_to_outer_query(query) {
            return refuse("it refers to a query around it");
        }
        match split_colocated(query, place, None) {
            Err(error) => {
                let flat = flatten(query);
                if let Some(flat) = flat
                    && let Ok(outer) = split_colocated(flat, place, None)
                {
                    pgrx::debug2!("rewrite: a subquery is flattened");
                    return Ok(outer);
                }
                let flat = flat.unwrap_or(query);
                check_grouped_sub_selects(&Levels::of(flat))?;
                let gathered = match is_open() && is_forced() {
                    true => None,
                    false => gather(flat)?,
                };
                let gathered = match gathered {
                    None if is_open() => exchange(flat)?,
                    gathered => gathered,
                };
                let Some(gathered) = gathered else { return Err(error) };
                let outer = match split_colocated(gathered.query, place, Some(&gathered)) {
                    Ok(outer) => outer,
                    Err(other) => {
                        let refusal = refused(other)?;
                        pgrx::debug1!("not divided with other tables apart: {}", refusal.message);
                        return Err(error);
                    }
                };
                if let (Some(outer), Some(_)) = (outer, &gathered.exchange)
                    && !is_cheaper(query, outer, &gathered.sources)
                {
                    return Err(error);
                }
                match gathered.exchange {
                    Some(_) => pgrx::debug2!("rewrite: nodes exchange rows"),
                    None => pgrx::debug2!("rewrite: other tables are read first"),
                }
                Ok(outer.map(|outer| gathered.put_back(outer)))
            }
            done => done,
        }
    }
}

/// Splits a query whose sharded tables are colocated.
unsafe fn split_colocated(
    query: *mut Query,
    place: Place,
    gathered: Option<&Gathered>,
) -> Result<Option<*mut Query>, Error> {
    // SAFETY: `query` is a valid SELECT, and only copies of it are changed.
    unsafe {
        let levels = Levels::of(query);
        let exchange = gathered.and_then(|gathered| gathered.exchange.as_ref());
        let named = match (Named::in_levels(&levels)?, exchange) {
            (Some(named), _) => named,
            (None, Some((exchange, _))) => {
                Named { tables: Vec::new(), group: Some(exchange.group) }
            }
            (None, None) => return Ok(None),
        };
        let Some(group) = named.group else {
            return refuse("its tables are in different colocation groups");
        };
        if !(*query).rowMarks.is_null() {
            let Some(outer) = claim(query, &named.tables)? else { return refuse("it locks rows") };
            pgrx::debug2!("rewrite: rows are claimed in order");
            return Ok(Some(outer));
        }
        for (at, level) in levels.iter() {
            check_level(level)?;
            check_range_table(&levels, at, &named.tables)?;
        }
        check_copies_agree(&levels)?;
        let mut divided: Vec<_> = named.tables.iter().map(Divided::of).collect::<Result<_, _>>()?;
        if let Some((_, exchanged)) = exchange {
            let tables = places_of(&levels, exchanged);
            if tables.len() != exchanged.len() {
                return refuse("a table whose rows are exchanged stands in it more than once");
            }
            divided.extend(tables);
        }
        let apart = Apart::of_select(&levels, &divided)?;
        let clauses = Clauses::of_query(&*query);
        if !clauses.shape_result_or_are_among(DIVIDED) {
            return refuse("it has a clause that cannot be divided among the nodes");
        }
        let (key, is_list) = apart.key_values();
        let columns = apart.key().to_vec();
        let mut tables: Vec<_> = named.tables.iter().map(|table| table.relid).collect();
        tables.dedup();
        let (sources, cuts) =
            gathered.map(|g| (g.sources.clone(), g.cuts.clone())).unwrap_or_default();
        let q = &*query;
        let context = SplitContext {
            group,
            place,
            key,
            is_list,
            columns,
            tables,
            sources,
            selects: gathered.iter().flat_map(|it| &it.selects).map(|it| it.0).collect(),
            cuts,
            exchanged: exchange.map_or_else(Vec::new, |(_, tables)| {
                tables.iter().map(|table| (table.column, table.name.clone())).collect()
            }),
            is_once: q.querySource == FROM_PARAMETERS,
        };
        let is_grouped = clauses.is_grouped();
        let is_plain = !is_grouped && !q.hasWindowFuncs;
        // Rows that were read first have no primary key for other columns to depend on.
        let lacks_key = gathered.is_some() && clauses.has(Clause::FunctionalDependency);
        // A query that the extension has built for the nodes is always sent whole.
        let is_whole = (apart.is_whole() && !lacks_key) || q.querySource == FROM_PARAMETERS;
        // PostgreSQL calls set-returning functions after it has sorted and applied DISTINCT ON.
        let expands_sorted_rows = q.hasTargetSRFs && (q.hasDistinctOn || !q.sortClause.is_null());
        if (is_whole || is_plain) && !expands_sorted_rows {
            let whole = finish(send_whole(query, is_whole), &context);
            if whole.is_ok() || !is_plain && !is_grouped {
                pgrx::debug2!("rewrite: nodes run the whole query");
                return whole.map(Some);
            }
        }
        if has_join_alias(query) {
            return refuse("it computes something here from the columns of a join with an alias");
        }
        if is_grouped
            && !q.hasTargetSRFs
            && let Some(parts) = send_groups(query)
            && let Ok(outer) = finish(parts, &context)
        {
            pgrx::debug2!("rewrite: nodes group their rows");
            return Ok(Some(outer));
        }
        pgrx::debug2!("rewrite: nodes return their rows");
        finish(send_rows(query)?, &context).map(Some)
    }
}

/// Where the tables stand whose rows are exchanged.
unsafe fn places_of(levels: &Levels, exchanged: &[Exchanged]) -> Vec<Divided> {
    let mut found = Vec::new();
    for (at, level) in levels.iter() {
        // SAFETY: the statement is still valid.
        let entries = unsafe { cells::<RangeTblEntry>((*level.query).rtable) };
        for (index, entry) in (1u32..).zip(entries) {
            // SAFETY: `entry` is in a range table of the statement.
            let is_it = |table: &&Exchanged| table.query == unsafe { (*entry).subquery };
            if let Some(table) = exchanged.iter().find(is_it) {
                found.push(Divided { place: (at, index), key: table.key.clone() });
            }
        }
    }
    found
}

/// The statement with `$n`, as this node runs it.
///
/// # Safety
/// `sent` and `here` are valid queries with the same columns.
pub unsafe fn for_this_node(sent: *mut Query, here: *mut Query, states: &[i16]) -> *mut Query {
    // SAFETY: copies of the caller's queries, which have the same columns.
    unsafe {
        let query: *mut Query = pg_sys::copyObjectImpl(sent.cast()).cast();
        for number in states {
            let output = |list: *mut List| -> *mut Aggref {
                let at = i32::from(*number) - 1;
                let entry: *mut pg_sys::TargetEntry = pg_sys::list_nth(list, at).cast();
                (*entry).expr.cast()
            };
            let (call, marked) = (output((*query).targetList), output((*here).targetList));
            mark_as_begun(&mut *call, (*marked).aggtype);
        }
        mark(query);
        query
    }
}

/// A statement as SQL for other nodes.
///
/// # Safety
/// `query` is the caller's own copy.
pub unsafe fn sql_of(query: *mut Query) -> Vec<u8> {
    // SAFETY: `query` is the caller's own copy.
    unsafe {
        if matches!((*query).commandType, CmdType::CMD_UPDATE | CmdType::CMD_DELETE) {
            // A target that came through a view is still marked as part of FROM.
            let target = entry_at((*query).rtable, (*query).resultRelation);
            (*target).inFromCl = false;
        }
        statement(query)
    }
}

/// Wraps an aggregate so that its state is returned.
unsafe fn ask_for_state(output: *mut pg_sys::TargetEntry) -> Result<(), Error> {
    let Some(function) = state_function() else {
        return refuse("the extension here is too old to ask for the state of an aggregate");
    };
    // SAFETY: an aggregate of the caller's own copy.
    unsafe {
        let (bytea, none) = (pg_sys::BYTEAOID, pg_sys::InvalidOid);
        let arguments = pg_sys::lappend(null_mut(), (*output).expr.cast());
        let form = pg_sys::CoercionForm::COERCE_EXPLICIT_CALL;
        (*output).expr = pg_sys::makeFuncExpr(function, bytea, arguments, none, none, form).cast();
    }
    Ok(())
}

/// Whether what stays on this node reads a WITH query, all of which have gone with the fragment.
///
/// SAFETY: `outer` is valid.
unsafe fn reads_missing_with(outer: *mut Query) -> bool {
    // SAFETY: the query outlives its levels, and each entry is asked for at its own level.
    unsafe {
        let levels = Levels::of(outer);
        levels.iter().any(|(at, level)| {
            cells::<RangeTblEntry>((*level.query).rtable).any(|entry| {
                (*entry).rtekind == RTEKind::RTE_CTE && levels.behind(at, entry).is_none()
            })
        })
    }
}

/// Puts the fragment under the query, with the SQL for the other nodes, if all of it means the same
/// there.
unsafe fn finish(parts: Parts, context: &SplitContext) -> Result<*mut Query, Error> {
    // SAFETY: the caller's own copies; new nodes are allocated here.
    unsafe {
        let Parts { here, there, outer, states } = parts;
        if cells::<Node>((*there).targetList).count() > pg_sys::MaxTupleAttributeNumber as usize {
            return refuse("the nodes would return more columns than a row can have");
        }
        if reads_missing_with(outer) {
            return refuse("a sub-select that is computed here reads one of its WITH queries");
        }
        join_with_lists(here);
        join_with_lists(there);
        let secured = Secured::of(there, Levels::of(there))?;
        if !secured.checks.is_empty() || (*there).commandType != CmdType::CMD_SELECT {
            return refuse("it writes");
        }
        let mut hoist = Hoist::default();
        interchangeable_constants(secured.query).into_iter().for_each(|it| hoist.want(it));
        // A list of keys is computed here in any case, to find its nodes.
        if let [list] = &context.key[..]
            && context.is_list
            && is_list_of_expressions(list.value)
        {
            hoist.want_everywhere(list.value);
        }
        let sent = hoist.rewrite(secured.query);
        for (_, level) in Levels::of(sent).iter() {
            check_expressions(level)?;
        }
        let run_later = match context.sources.is_empty() {
            true => null_mut(),
            false => for_this_node(sent, here, &states),
        };
        for number in &states {
            ask_for_state(pg_sys::list_nth((*sent).targetList, i32::from(*number) - 1).cast())?;
        }
        let mut count = hoist.values.len();
        let key = context.columns.iter().zip(&context.key).map(|(column, part)| Key {
            parameter: Some(hoist.index_or_add(part.value)),
            function: part.function,
            collation: column.collation,
        });
        let mut key: Vec<Key> = key.collect();
        let mut spread = None;
        if context.is_list
            && context.sources.is_empty()
            && is_read_once(sent, &key, count)
            && let [Key { parameter: Some(list), .. }] = key.as_mut_slice()
            && let Some(values) = Spread::of(sent, &mut hoist.values, *list)
        {
            count = hoist.values.len() - 1;
            *list = count;
            spread = Some(values);
        }
        let gathered = from_sources(&hoist.values)?;
        // The arrays of a table that is read first must keep the same rows.
        let is_of_table = |part: &Key| {
            gathered.iter().any(|(at, column)| {
                Some(*at) == part.parameter && !context.selects.contains(&(FIRST + *column as i32))
            })
        };
        let splits_list =
            context.is_list && !key.iter().any(is_of_table) && is_read_once(sent, &key, count);
        let exchanged = context.exchanged.iter().cloned();
        let steady = steady(&hoist.values[..count]);
        let fragment = Fragment {
            sql: [steady.as_bytes(), &sql_of(sent)].concat(),
            values: hoist.values,
            sent: count,
            group: context.group,
            has_states: !states.is_empty(),
            key,
            is_list: context.is_list,
            splits_list,
            spread,
            tables: context.tables.clone(),
            writing: Writing::No,
            sources: context.sources.clone(),
            cuts: context.cuts.clone(),
            gathered,
            here: run_later,
            exchanged: exchanged.map(|(column, name)| ExchangedTable { column, name }).collect(),
            is_once: context.is_once,
        };
        if (*here).limitCount.is_null() {
            // The LIMIT also keeps the planner from pushing down conditions that the other nodes would not see.
            (*here).limitCount = no_limit();
            if context.place == Place::Arm {
                // An arm needs a real limit: the planner drops arms without rows on this node, unless a plan node is on
                // top of them.
                let largest = (*here).limitCount.cast::<pg_sys::Const>();
                (*largest).constvalue = pg_sys::Datum::from(i64::MAX);
                (*largest).constisnull = false;
            }
        }
        mark(here);
        let entry: *mut RangeTblEntry = make_node(NodeTag::T_RangeTblEntry);
        (*entry).rtekind = RTEKind::RTE_SUBQUERY;
        (*entry).subquery = here;
        (*entry).inFromCl = true;
        (*entry).functions = fragment.to_list();
        let names = list_of(shown((*here).targetList).map(|it| pg_sys::makeString((*it).resname)));
        (*entry).eref = pg_sys::makeAlias(c"nodes".as_ptr(), names);
        (*outer).rtable = pg_sys::lappend(null_mut(), entry.cast());
        Ok(outer)
    }
}
