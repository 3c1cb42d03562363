//! Searches the rows of all nodes for keys, with one request to each node that may have some.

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
use pg::locks::lock_relation;
use pg::query::{Access, Query, Rows};
use pg::relation::{owner_of, qualified_name};
use pg::rows::{Required, parse, parse_all};
use pgrx::pg_sys::{self, Datum, Oid};
use pgrx::prelude::*;
use serde::{Deserialize, Serialize};

use super::cache::{Cache, get_or_load};
use super::key::{End, ForeignKey, key_named};
use super::partitions::partitions;
use crate::catalog::{ActingAs, queries, registry};
use crate::node::identity::my_identity;
use crate::rpc::node_session::{for_nodes_only, is_called_by_node};
use crate::tables::calls::function_info;
use crate::txn::in_doubt;

/// The values of a key as text, none of them NULL.
pub type Values = Vec<String>;

/// The values, if none is NULL.
pub fn without_nulls(row: &[Option<String>]) -> Option<Values> {
    row.iter().cloned().collect()
}

/// The maximum number of keys in one request.
const KEYS_PER_REQUEST: usize = 10_000;

/// A search request for one node.
#[derive(Serialize, Deserialize)]
struct Request {
    /// The referencing table.
    table: TableId,
    /// The foreign key's name.
    name: String,
    /// The table to search.
    at: End,
    /// The table that the values come from.
    of: End,
    /// The keys, each with its partition if that is known.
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
    static PARTS: RefCell<Cache<Oid, Rc<[Part]>>> = RefCell::default();
}

/// Returns the indexes of the `keys` that rows of the table `at` have. The values are those of rows at `of`.
///
/// Referenced rows are locked against deletion. Referencing ones are found whatever the transaction's
/// snapshot: those of other transactions count as soon as these are decided.
pub fn find_keys(
    foreign_key: &ForeignKey,
    at: End,
    of: End,
    keys: &[&Values],
) -> Result<HashSet<usize>, Report> {
    let mut found = HashSet::new();
    for (part, keys) in keys.chunks(KEYS_PER_REQUEST).enumerate() {
        let some = Lookup::start(foreign_key, at, of, keys)?.answers()?;
        found.extend(some.into_iter().map(|place| part * KEYS_PER_REQUEST + place));
    }
    Ok(found)
}

/// Runs [`find_keys`] for the referenced rows of several foreign keys, sending all requests first.
pub fn find_referenced_keys(
    wanted: &[(&ForeignKey, Vec<&Values>)],
) -> Result<Vec<HashSet<usize>>, Report> {
    let (at, of) = (End::Referenced, End::Referencing);
    if wanted.iter().any(|(_, keys)| keys.len() > KEYS_PER_REQUEST) {
        return wanted.iter().map(|(key, keys)| find_keys(key, at, of, keys)).collect();
    }
    let asked = wanted.iter().map(|(key, keys)| Lookup::start(key, at, of, keys));
    let asked = asked.collect::<Result<Vec<_>, _>>()?;
    asked.into_iter().map(|one| Ok(one.answers()?.into_iter().collect())).collect()
}

/// A search that has been sent to nodes. An uncollected answer is awaited when its session is next used.
struct Lookup {
    /// The request for this node, with the indexes of its keys.
    own: Option<(Request, Vec<usize>)>,
    /// The calls to other nodes, each with the indexes of its keys.
    sent: Vec<(Calling, Vec<usize>)>,
}

impl Lookup {
    fn start(
        foreign_key: &ForeignKey,
        at: End,
        of: End,
        keys: &[&Values],
    ) -> Result<Lookup, Report> {
        let rel = foreign_key.rel(at);
        // The table keeps its number of partitions from here on.
        lock_relation(rel, pg_sys::RowShareLock);
        let registry = registry()?;
        let known = |rel| registry.table_of(rel).ok_or_else(not_sharded);
        let (table, me) =
            (known(foreign_key.rel(End::Referencing))?.table_id, my_identity()?.node_id);
        // This node's copy of a replicated table counts as its only partition.
        let (placement, numbers) = match registry.replicated_of(rel) {
            Some(_) => (&[me][..], None),
            None => (
                registry
                    .placement(known(rel)?.group_id)
                    .required("the placement of a sharded table")?,
                partitions(foreign_key, at, of, keys)?,
            ),
        };
        let mut asked: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for place in 0..keys.len() {
            let nodes: HashSet<NodeId> = match &numbers {
                Some(numbers) => {
                    placement.get(usize::from(numbers[place])).copied().into_iter().collect()
                }
                None => placement.iter().copied().collect(),
            };
            nodes.into_iter().for_each(|node| asked.entry(node).or_default().push(place));
        }
        let request = |node: NodeId, places: &[usize]| Request {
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
        let own = asked.remove(&me);
        let others: Vec<_> = asked.keys().copied().collect();
        if !others.is_empty() {
            Everywhere::open(&others)?;
        }
        let mut sent = Vec::with_capacity(others.len());
        for (node, places) in asked {
            let text = to_json(&request(node, &places))?;
            let call = Call::new("SELECT shardman.look_for_keys($1)").text(&text);
            sent.push((Everywhere::open(&[node])?.call(call, false)?, places));
        }
        Ok(Lookup { own: own.map(|places| (request(me, &places), places)), sent })
    }

    /// The indexes of the keys that were found.
    fn answers(self) -> Result<Vec<usize>, Report> {
        let mut found = Vec::new();
        if let Some((request, places)) = self.own {
            found.extend(search_locally(&request)?.into_iter().map(|at| places[at]));
        }
        for (calling, places) in self.sent {
            for answer in calling.answers()? {
                for number in answer.split_ascii_whitespace() {
                    let place = places.get(parse::<usize>(number)?);
                    found.push(*place.required("the key that a node has found")?);
                }
            }
        }
        Ok(found)
    }
}

function_info!(pg_finfo_look_for_keys_wrapper);

/// `shardman.look_for_keys(question)`: the indexes of the keys that exist on this node.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn look_for_keys_wrapper(call: pg_sys::FunctionCallInfo) -> Datum {
    // SAFETY: PostgreSQL calls it as a strict function of text that returns text; no destructor is live here.
    unsafe {
        pg::callback(|| {
            if !is_called_by_node("look_for_keys") {
                return Err(for_nodes_only().into());
            }
            let text = String::from_datum((*call).args.as_slice(1)[0].value, false);
            let request = text.and_then(|text| serde_json::from_str::<Request>(&text).ok());
            let found = search_locally(&request.ok_or_else(for_nodes_only)?)?;
            let found: Vec<_> = found.iter().map(usize::to_string).collect();
            Ok(found.join(" ").into_datum().unwrap_or(Datum::null()))
        })
    }
}

/// Searches the local partitions.
fn search_locally(request: &Request) -> Result<Vec<usize>, Report> {
    let rel = registry()?.managed_rel(request.table).ok_or_else(not_sharded)?;
    let foreign_key = key_named(rel, &request.name)?;
    // Partitions neither leave this node nor come to it from here on.
    lock_relation(foreign_key.rel(request.at), pg_sys::RowShareLock);
    let parts = local_partitions(foreign_key.rel(request.at))?;
    let is_here = |number: u16| parts.iter().any(|part| part.number == number);
    let of_keys = request.keys.iter().filter_map(|(number, _)| *number);
    if !of_keys.chain(request.partitions.iter().copied()).all(is_here) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "could not check a foreign key while a partition moved",
        )
        .hint("Run the transaction again."));
    }
    if request.at == End::Referencing {
        // Transactions release the referenced row before they are committed on all nodes.
        let rels: Vec<_> = parts.iter().map(|part| part.rel).collect();
        in_doubt::wait_for_prepared(&rels)?;
    }
    let mut found = HashSet::new();
    for part in parts.iter() {
        let places: Vec<usize> = (0..request.keys.len())
            .filter(|place| request.keys[*place].0.is_none_or(|number| number == part.number))
            .filter(|place| !found.contains(place))
            .collect();
        if !places.is_empty() {
            let keys = places.iter().map(|place| &request.keys[*place].1).collect::<Vec<_>>();
            let some = search_partition(part, &foreign_key, request, &keys)?;
            found.extend(some.into_iter().filter_map(|at| places.get(at).copied()));
        }
    }
    Ok(found.into_iter().collect())
}

fn search_partition(
    part: &Part,
    foreign_key: &ForeignKey,
    request: &Request,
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
    let equal = foreign_key.equal(request.at, request.of, |at| {
        foreign_key.columns[at].column(request.of).read_from(&format!("w.v{}", at + 1))
    });
    let name = &part.name;
    let (statement, access) = match request.at {
        End::Referenced => (
            format!("SELECT w.n FROM {wanted} JOIN {name} AS x ON {equal} FOR KEY SHARE OF x"),
            Access::Transaction,
        ),
        End::Referencing => (
            format!(
                "SELECT w.n FROM {wanted} WHERE EXISTS (SELECT FROM {name} AS x WHERE {equal})"
            ),
            Access::Committed,
        ),
    };
    let column = |at: usize| keys.iter().map(|key| key.get(at).cloned()).collect::<Vec<_>>();
    let arguments = Vec::from_iter((0..width).map(|at| column(at).into()));
    let places = |rows: &Rows<'_>| {
        rows.datums().map(|row| Ok(row(1).required("the number of a key")?.value() - 1)).collect()
    };
    // Act as the owner, like PostgreSQL: types and casts may run a user's code.
    // Unlike a partition, a replicated table may force row security on its owner.
    let act_as = match registry()?.replicated_of(part.rel) {
        Some(_) => ActingAs::keeping_keys,
        None => ActingAs::restricted,
    };
    let _acting = act_as(owner_of(part.rel));
    reading_values(|| Query::Unpinned(&statement).run(access, &arguments, places))
}

/// Runs code that reads [`Values`] back. Under `array_nulls = off` it would take a null element for a string.
#[allow(unsafe_code)]
pub fn reading_values<R>(work: impl FnOnce() -> R) -> R {
    // SAFETY: reads a variable of the backend.
    let settings: &[_] = if unsafe { pg_sys::Array_nulls } { &[] } else { &[ARRAY_NULLS] };
    fdw::TransmissionModes::within(settings, work)
}

/// The partitions of a table that this node has.
fn local_partitions(table: Oid) -> Result<Rc<[Part]>, Report> {
    if registry()?.replicated_of(table).is_some() {
        return Ok(Rc::new([Part { number: 0, rel: table, name: qualified_name(table) }]));
    }
    get_or_load(&PARTS, table, || {
        let rows = queries::read_latest(
            pg_sys::RelationRelationId,
            "SELECT c.oid, c.relname FROM pg_catalog.pg_inherits AS i
                  JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) i.inhrelid
             WHERE i.inhparent OPERATOR(pg_catalog.=) $1 AND c.relkind OPERATOR(pg_catalog.<>) 'f'",
            &[table.into()],
        )?;
        let part = |(rel, name): (Oid, String)| {
            let number = LeafName::parse(&name)?.partition.0;
            Some(Part { number, rel, name: format!("{LEAF_SCHEMA}.{}", quote_identifier(&name)) })
        };
        Ok(parse_all(&rows)?.into_iter().filter_map(part).collect())
    })
}

fn not_sharded() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "could not check a foreign key: one of its tables is not sharded on this node",
    )
    .hint("Run the statement again. If it still fails, look at shardman.health().")
}
