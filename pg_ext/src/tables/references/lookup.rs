//! Looking for keys among the rows of all nodes: one request to each node that may have some.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use cluster::environment::ARRAY_NULLS;
use cluster::identifier::quote_identifier;
use cluster::sharding::{LEAF_SCHEMA, LeafName};
use cluster::{NodeId, TableId};
use fdw::session::{Call, Calling, Everywhere};
use pg::Report;
use pg::json::to_json;
use pg::relation::owner_of;
use pgrx::pg_sys::{self, Datum, Oid};
use pgrx::prelude::*;
use serde::{Deserialize, Serialize};

use super::cache::{Memory, recall};
use super::key::{End, ForeignKey, key_named};
use super::partitions::partitions;
use crate::catalog::{ActingAs, queries, registry};
use crate::node::identity::my_identity;
use crate::rpc::node_session::{for_nodes_only, is_called_by_node};
use crate::tables::unique::{Sees, run_kept_as};
use crate::txn::in_doubt;

/// The values of a key as text, none of them NULL.
pub type Values = Vec<String>;

/// The values, if none is NULL.
pub fn whole(row: &[Option<String>]) -> Option<Values> {
    row.iter().cloned().collect()
}

/// So many keys are asked for at once.
const MANY: usize = 10_000;

/// What one node is asked.
#[derive(Serialize, Deserialize)]
struct Question {
    /// The referencing table.
    table: TableId,
    /// The foreign key's name.
    name: String,
    /// Whose rows are looked for.
    at: End,
    /// Whose rows the values are from.
    of: End,
    /// Each with its partition, if that is known.
    keys: Vec<(Option<u16>, Values)>,
    /// The partitions that the node is taken to have, if keys may be in any. Release 0.2.0 sends none.
    #[serde(default)]
    partitions: Vec<u16>,
}

/// A partition on this node.
struct Part {
    number: u16,
    rel: Oid,
    name: String,
}

thread_local! {
    static PARTS: RefCell<Memory<Oid, Rc<[Part]>>> = RefCell::default();
}

/// Which of some keys, by their places in the list, rows at one end have. The values are those of rows at `of`.
///
/// Referenced rows are locked against deletion. Referencing ones are found whatever the transaction's
/// snapshot: those of other transactions count as soon as these are decided.
pub fn look(
    foreign_key: &ForeignKey,
    at: End,
    of: End,
    keys: &[&Values],
) -> Result<HashSet<usize>, Report> {
    let mut found = HashSet::new();
    for (part, keys) in keys.chunks(MANY).enumerate() {
        let some = Asked::about(foreign_key, at, of, keys)?.answers()?;
        found.extend(some.into_iter().map(|place| part * MANY + place));
    }
    Ok(found)
}

/// The same for the referenced rows of several foreign keys, which are asked for together.
pub fn look_for_referenced(
    wanted: &[(&ForeignKey, Vec<&Values>)],
) -> Result<Vec<HashSet<usize>>, Report> {
    let (at, of) = (End::Referenced, End::Referencing);
    if wanted.iter().any(|(_, keys)| keys.len() > MANY) {
        return wanted.iter().map(|(key, keys)| look(key, at, of, keys)).collect();
    }
    let asked = wanted.iter().map(|(key, keys)| Asked::about(key, at, of, keys));
    let asked = asked.collect::<Result<Vec<_>, _>>()?;
    asked.into_iter().map(|one| Ok(one.answers()?.into_iter().collect())).collect()
}

/// A question that nodes have been sent. What is not collected is waited for where their sessions are used next.
struct Asked {
    /// What this node is asked.
    own: Option<(Question, Vec<usize>)>,
    /// With the places of the keys that each of the others looks for.
    sent: Vec<(Calling, Vec<usize>)>,
}

impl Asked {
    fn about(
        foreign_key: &ForeignKey,
        at: End,
        of: End,
        keys: &[&Values],
    ) -> Result<Asked, Report> {
        let rel = foreign_key.rel(at);
        // The table keeps its number of partitions from here on.
        // SAFETY: a guarded call; any OID can be locked.
        unsafe { pg_sys::LockRelationOid(rel, pg_sys::RowShareLock as i32) };
        let registry = registry()?;
        let known = |rel| registry.table_of(rel).ok_or_else(not_sharded);
        let (table, group) =
            (known(foreign_key.rel(End::Referencing))?.table_id, known(rel)?.group_id);
        let placement = registry.placement(group).unwrap_or_default();
        let mut asked: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        let numbers = partitions(foreign_key, at, of, keys)?;
        for place in 0..keys.len() {
            let nodes: HashSet<NodeId> = match &numbers {
                Some(numbers) => {
                    placement.get(usize::from(numbers[place])).copied().into_iter().collect()
                }
                None => placement.iter().copied().collect(),
            };
            nodes.into_iter().for_each(|node| asked.entry(node).or_default().push(place));
        }
        let question = |node: NodeId, places: &[usize]| Question {
            table,
            name: foreign_key.name.clone(),
            at,
            of,
            keys: places
                .iter()
                .map(|place| (numbers.as_ref().map(|it| it[*place]), keys[*place].clone()))
                .collect(),
            partitions: match numbers {
                Some(_) => Vec::new(),
                None => (0..).zip(placement).filter(|it| *it.1 == node).map(|it| it.0).collect(),
            },
        };
        let me = my_identity()?.node_id;
        let own = asked.remove(&me);
        let others: Vec<_> = asked.keys().copied().collect();
        if !others.is_empty() {
            Everywhere::open(&others)?;
        }
        let mut sent = Vec::with_capacity(others.len());
        for (node, places) in asked {
            let text = to_json(&question(node, &places))?;
            let call = Call::new("SELECT shardman.look_for_keys($1)").text(&text);
            sent.push((Everywhere::open(&[node])?.call(call, false)?, places));
        }
        Ok(Asked { own: own.map(|places| (question(me, &places), places)), sent })
    }

    /// The places of the keys that were found.
    fn answers(self) -> Result<Vec<usize>, Report> {
        let mut found = Vec::new();
        if let Some((question, places)) = self.own {
            found.extend(answer(&question)?.into_iter().map(|at| places[at]));
        }
        for (calling, places) in self.sent {
            for answer in calling.answers()? {
                let numbers = answer.split_ascii_whitespace();
                let numbers = numbers.filter_map(|it| it.parse::<usize>().ok());
                found.extend(numbers.filter_map(|at| places.get(at).copied()));
            }
        }
        Ok(found)
    }
}

#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_finfo_look_for_keys_wrapper() -> &'static pg_sys::Pg_finfo_record {
    const V1: pg_sys::Pg_finfo_record = pg_sys::Pg_finfo_record { api_version: 1 };
    &V1
}

/// `shardman.look_for_keys(question)`: the places of those that are here.
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn look_for_keys_wrapper(call: pg_sys::FunctionCallInfo) -> Datum {
    // SAFETY: PostgreSQL calls it as a strict function of text that returns text; no destructor is live here.
    unsafe {
        pg::callback(|| {
            if !is_called_by_node("look_for_keys") {
                return Err(for_nodes_only().into());
            }
            let text = String::from_datum((*call).args.as_slice(1)[0].value, false);
            let question = text.and_then(|text| serde_json::from_str::<Question>(&text).ok());
            let found = answer(&question.ok_or_else(for_nodes_only)?)?;
            let found: Vec<_> = found.iter().map(usize::to_string).collect();
            Ok(found.join(" ").into_datum().unwrap_or(Datum::null()))
        })
    }
}

/// Looks on this node.
fn answer(question: &Question) -> Result<Vec<usize>, Report> {
    let rel = registry()?.managed_rel(question.table).ok_or_else(not_sharded)?;
    let foreign_key = key_named(rel, &question.name)?;
    // Partitions neither leave this node nor come to it from here on.
    // SAFETY: a guarded call; any OID can be locked.
    unsafe { pg_sys::LockRelationOid(foreign_key.rel(question.at), pg_sys::RowShareLock as i32) };
    let parts = parts_of(foreign_key.rel(question.at))?;
    let is_here = |number: u16| parts.iter().any(|part| part.number == number);
    let of_keys = question.keys.iter().filter_map(|(number, _)| *number);
    if !of_keys.chain(question.partitions.iter().copied()).all(is_here) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "could not check a foreign key while a partition moved",
        )
        .hint("Run the transaction again."));
    }
    if question.at == End::Referencing {
        // They let go of the referenced row before they are committed everywhere.
        let rels: Vec<_> = parts.iter().map(|part| part.rel).collect();
        in_doubt::wait_for_prepared(&rels)?;
    }
    let mut found = HashSet::new();
    for part in parts.iter() {
        let places: Vec<usize> = (0..question.keys.len())
            .filter(|place| question.keys[*place].0.is_none_or(|number| number == part.number))
            .filter(|place| !found.contains(place))
            .collect();
        if !places.is_empty() {
            let keys = places.iter().map(|place| &question.keys[*place].1).collect::<Vec<_>>();
            let some = look_into(part, &foreign_key, question, &keys)?;
            found.extend(some.into_iter().filter_map(|at| places.get(at).copied()));
        }
    }
    Ok(found.into_iter().collect())
}

fn look_into(
    part: &Part,
    foreign_key: &ForeignKey,
    question: &Question,
    keys: &[&Values],
) -> Result<Vec<usize>, Report> {
    let width = foreign_key.columns.len();
    let list =
        |item: &dyn Fn(usize) -> String| (1..=width).map(item).collect::<Vec<_>>().join(", ");
    let wanted = format!(
        "ROWS FROM ({}) WITH ORDINALITY AS w({}, n)",
        list(&|at| format!("pg_catalog.unnest(${at})")),
        list(&|at| format!("v{at}"))
    );
    let equal = foreign_key.equal(question.at, question.of, |at| {
        foreign_key.columns[at].column(question.of).read_from(&format!("w.v{}", at + 1))
    });
    let name = &part.name;
    let (statement, sees) = match question.at {
        End::Referenced => (
            format!("SELECT w.n FROM {wanted} JOIN {name} AS x ON {equal} FOR KEY SHARE OF x"),
            Sees::All,
        ),
        End::Referencing => (
            format!(
                "SELECT w.n FROM {wanted} WHERE EXISTS (SELECT FROM {name} AS x WHERE {equal})"
            ),
            Sees::Latest,
        ),
    };
    let column = |at: usize| keys.iter().map(|key| key.get(at).cloned()).collect::<Vec<_>>();
    let mut values: Vec<Datum> =
        (0..width).map(|at| column(at).into_datum().unwrap_or(Datum::null())).collect();
    let nulls = vec![b' ' as std::ffi::c_char; width];
    let types = vec![pg_sys::TEXTARRAYOID; width];
    // As PostgreSQL does it: types and casts may have code of a user's.
    let acting = ActingAs::restricted(owner_of(part.rel));
    // SAFETY: an array of texts for each column; SPI has the rows while they are read.
    reading_values(|| unsafe {
        run_kept_as(acting, statement, types, &mut values, &nulls, sees, || places())
    })
}

/// Runs code that reads [`Values`] back. Under `array_nulls = off` it would take a null element for a string.
pub fn reading_values<R>(work: impl FnOnce() -> R) -> R {
    // SAFETY: reads a variable of the backend.
    let settings: &[_] = if unsafe { pg_sys::Array_nulls } { &[] } else { &[ARRAY_NULLS] };
    fdw::TransmissionModes::within(settings, work)
}

/// The ordinal numbers that a statement has found, from 0.
///
/// SAFETY: SPI has rows of one bigint.
unsafe fn places() -> Vec<usize> {
    // SAFETY: the caller's; as many rows as it says.
    unsafe {
        let Some(table) = pg_sys::SPI_tuptable.as_ref() else { return Vec::new() };
        let rows = std::slice::from_raw_parts(table.vals, table.numvals as usize);
        let place = |row: &pg_sys::HeapTuple| {
            let mut is_null = false;
            pg_sys::SPI_getbinval(*row, table.tupdesc, 1, &raw mut is_null).value() - 1
        };
        rows.iter().map(place).collect()
    }
}

/// The partitions of a table that this node has.
fn parts_of(table: Oid) -> Result<Rc<[Part]>, Report> {
    recall(&PARTS, table, || {
        let rows = queries::read_latest(
            pg_sys::RelationRelationId,
            "SELECT c.oid, c.relname FROM pg_catalog.pg_inherits AS i
                  JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) i.inhrelid
             WHERE i.inhparent OPERATOR(pg_catalog.=) $1 AND c.relkind OPERATOR(pg_catalog.<>) 'f'",
            &[table.into()],
        )?;
        let part = |row: Vec<Option<String>>| {
            let mut row = row.into_iter().flatten();
            let rel = Oid::from(row.next()?.parse::<u32>().ok()?);
            let name = row.next()?;
            let number = LeafName::parse(&name)?.partition.0;
            Some(Part { number, rel, name: format!("{LEAF_SCHEMA}.{}", quote_identifier(&name)) })
        };
        Ok(rows.into_iter().filter_map(part).collect())
    })
}

fn not_sharded() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "could not check a foreign key: one of its tables is not sharded on this node",
    )
}
