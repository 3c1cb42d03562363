//! What is known of a fragment when it is planned, on its way into the plan.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use cluster::TableId;
use pg::lists::{cells, int_list, ints, list_of, oids};
use pg::strings::{c_string_node, string_node};
use pgrx::pg_sys::{self, List, Node, NodeTag, Query, RTEKind, RangeTblEntry};

use super::spread::Spread;
use crate::router::routed::Key;

/// What a statement does to the nodes' partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writing {
    /// The statement only reads.
    No,
    /// The statement writes on one node after another.
    InOrder,
    /// The statement writes on all nodes at the same time.
    Together,
}

/// Rows of a source of which each goes to one partition, and to its node alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The source's first column among those of all sources.
    pub first: usize,
    /// The number of the source's columns.
    pub count: usize,
    /// The columns that decide the partition, in the order of the distribution columns.
    pub key: Vec<CutColumn>,
    /// Whether each row of the statement needs a row of the source, so that a node without any has nothing to do.
    pub is_in_each_row: bool,
}

/// A key column of a [`Cut`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CutColumn {
    /// The column's index among those of all sources.
    pub column: usize,
    /// The hash function.
    pub function: pg_sys::Oid,
    /// The collation for hashing.
    pub collation: pg_sys::Oid,
}

impl Cut {
    fn to_numbers(&self) -> Vec<i32> {
        let columns = self.key.iter().flat_map(|part| {
            let oids = [part.function, part.collation].map(|oid| oid.to_u32() as i32);
            [part.column as i32, oids[0], oids[1]]
        });
        let head = [self.first, self.count, usize::from(self.is_in_each_row), self.key.len()];
        let head = head.map(|number| number as i32);
        head.into_iter().chain(columns).collect()
    }

    fn all_from(numbers: &[i32]) -> Vec<Cut> {
        let (mut cuts, mut rest) = (Vec::new(), numbers);
        while let [first, count, is_in_each_row, length, others @ ..] = rest {
            let (key, next) = others.split_at((3 * *length as usize).min(others.len()));
            let key = key.as_chunks::<3>().0.iter().map(|part| CutColumn {
                column: part[0] as usize,
                function: pg_sys::Oid::from(part[1] as u32),
                collation: pg_sys::Oid::from(part[2] as u32),
            });
            cuts.push(Cut {
                first: *first as usize,
                count: *count as usize,
                key: key.collect(),
                is_in_each_row: *is_in_each_row != 0,
            });
            rest = next;
        }
        cuts
    }
}

/// A table whose rows the nodes exchange.
pub struct ExchangedTable {
    /// The index, among the columns of all sources, of the one that says what each node keeps.
    pub column: usize,
    /// The table and its key columns, as EXPLAIN shows them.
    pub name: Vec<u8>,
}

/// The other nodes' side of a fragment. Its list's parts: SQL, integers, values, OIDs,
/// pairs of integers, cuts as integers, queries, and of exchanged tables columns and names.
pub struct Fragment {
    /// The statement, with `$n`.
    pub sql: Vec<u8>,
    /// What `$1`, `$2`, … stand for, computed here; then values that only tell which nodes to ask.
    pub values: Vec<*mut Node>,
    /// How many of `values` are sent.
    pub sent: usize,
    /// The colocation group of its tables.
    pub group: TableId,
    /// Whether the fragment returns transition states of aggregates.
    pub has_states: bool,
    /// The key that selects the partitions to read; empty if rows may be in any.
    pub key: Vec<Key>,
    /// The key's parameter is an array of values.
    pub is_list: bool,
    /// Whether each node gets only the values for its own partitions, because nothing else reads the array.
    pub splits_list: bool,
    /// The parameters of the key's list, if each of its values is sent as one.
    pub spread: Option<Spread>,
    /// The fragment's sharded tables.
    pub tables: Vec<pg_sys::Oid>,
    /// Whether and how the fragment writes.
    pub writing: Writing,
    /// Queries that are run first, here, each for one row.
    pub sources: Vec<*mut Query>,
    /// The sources whose rows each go to one node.
    pub cuts: Vec<Cut>,
    /// The values that come from sources: the index in `values`, and that among the columns of all sources.
    pub gathered: Vec<(usize, usize)>,
    /// This node's share, with `$n`, if it can be planned only after the sources have been read; otherwise null.
    pub here: *mut Query,
    /// Tables whose rows the nodes exchange for it; the first source names that exchange.
    pub exchanged: Vec<ExchangedTable>,
    /// Whether the statement is prepared for one execution only, because its text names an exchange.
    pub is_once: bool,
}

/// Whether a plan node for the nodes has one value of the key, and so goes to one partition.
///
/// # Safety
/// `scan` is such a node.
pub unsafe fn has_one_key(scan: &pg_sys::CustomScan) -> bool {
    // SAFETY: the node's list is that of a fragment.
    let fragment = unsafe { Fragment::from_list(scan.custom_private) };
    !fragment.key.is_empty() && !fragment.is_list
}

impl Fragment {
    /// Encodes the fragment for its range table entry, path and plan.
    pub fn to_list(&self) -> *mut List {
        let group = [(self.group.0 >> 32) as i32, self.group.0 as i32];
        let flags = [self.has_states, self.is_list, self.splits_list, self.is_once];
        let flags = flags.map(i32::from);
        let spread = Spread::to_numbers(self.spread);
        let mut numbers =
            [&group[..], &flags, &[self.writing as i32, self.sent as i32], &spread].concat();
        numbers.extend(self.key.iter().map(|part| part.parameter.map_or(-1, |at| at as i32)));
        let functions = self.key.iter().flat_map(|part| [part.function, part.collation]);
        let oids = functions.chain(self.tables.iter().copied());
        // SAFETY: guarded calls that only allocate.
        unsafe {
            let values = list_of(self.values.iter().copied());
            let list = pg_sys::lappend(null_mut(), string_node(&self.sql).cast());
            let list = pg_sys::lappend(list, int_list(&numbers).cast());
            let list = pg_sys::lappend(list, values.cast());
            let oids = oids.fold(null_mut(), |list, oid| pg_sys::lappend_oid(list, oid));
            let list = pg_sys::lappend(list, oids.cast());
            let pairs = self.gathered.iter().flat_map(|(value, column)| [*value, *column]);
            let pairs: Vec<i32> = pairs.map(|number| number as i32).collect();
            let list = pg_sys::lappend(list, int_list(&pairs).cast());
            let cuts: Vec<i32> = self.cuts.iter().flat_map(Cut::to_numbers).collect();
            let list = pg_sys::lappend(list, int_list(&cuts).cast());
            let queries = self.sources.iter().copied().chain(Some(self.here));
            let queries = queries.filter(|query| !query.is_null());
            let list = pg_sys::lappend(list, list_of(queries).cast());
            let columns: Vec<i32> =
                self.exchanged.iter().map(|table| table.column as i32).collect();
            let list = pg_sys::lappend(list, int_list(&columns).cast());
            let names = self.exchanged.iter().map(|table| string_node(&table.name));
            pg_sys::lappend(list, list_of(names).cast())
        }
    }

    /// Whether a subquery is a fragment, which has its list in the field `functions`. PostgreSQL also leaves a list
    /// there when it inlines a function.
    ///
    /// # Safety
    /// `entry` is a valid RangeTblEntry.
    pub unsafe fn is_in(entry: *const RangeTblEntry) -> bool {
        // SAFETY: `entry` is a valid RangeTblEntry; a list of nodes.
        unsafe {
            let first = cells::<Node>((*entry).functions).next();
            (*entry).rtekind == RTEKind::RTE_SUBQUERY
                && first.is_some_and(|node| (*node).type_ == NodeTag::T_String)
        }
    }

    /// # Safety
    /// `list` was made by [`Fragment::to_list`].
    pub unsafe fn from_list(list: *const List) -> Fragment {
        // SAFETY: `list` was made by `Fragment::to_list`.
        unsafe {
            let mut parts = cells::<Node>(list);
            let sql = parts.next().map(|text| c_string_node(text)).unwrap_or_default();
            let numbers = parts.next().map(|list| ints(list.cast())).unwrap_or_default();
            let values = parts.next().unwrap_or_default();
            let all = parts.next().map(|list| oids(list.cast())).unwrap_or_default();
            let parameters = numbers.get(10..).unwrap_or_default();
            let (functions, tables) = all.split_at((2 * parameters.len()).min(all.len()));
            let key = functions.as_chunks::<2>().0.iter().zip(parameters).map(|(pair, at)| Key {
                parameter: usize::try_from(*at).ok(),
                function: pair[0],
                collation: pair[1],
            });
            let pairs = parts.next().map(|list| ints(list.cast())).unwrap_or_default();
            let pairs =
                pairs.as_chunks::<2>().0.iter().map(|pair| (pair[0] as usize, pair[1] as usize));
            let cuts = parts.next().map(|list| ints(list.cast())).unwrap_or_default();
            let mut sources: Vec<*mut Query> =
                cells(parts.next().unwrap_or_default().cast()).collect();
            let here = sources.pop().unwrap_or_default();
            let columns = parts.next().map(|list| ints(list.cast())).unwrap_or_default();
            let names = cells::<Node>(parts.next().unwrap_or_default().cast());
            let exchanged = columns.into_iter().zip(names).map(|(column, name)| ExchangedTable {
                column: column as usize,
                name: c_string_node(name),
            });
            let number = |at: usize| numbers.get(at).copied().unwrap_or(0);
            let group = (u64::from(number(0) as u32) << 32) | u64::from(number(1) as u32);
            Fragment {
                sql,
                values: cells(values.cast()).collect(),
                sent: number(7) as usize,
                group: TableId(group),
                has_states: number(2) != 0,
                is_list: number(3) != 0,
                splits_list: number(4) != 0,
                spread: Spread::from_numbers(number(8), number(9)),
                key: key.collect(),
                tables: tables.to_vec(),
                gathered: pairs.collect(),
                cuts: Cut::all_from(&cuts),
                sources,
                here,
                exchanged: exchanged.collect(),
                is_once: number(5) != 0,
                writing: match number(6) {
                    0 => Writing::No,
                    1 => Writing::InOrder,
                    _ => Writing::Together,
                },
            }
        }
    }
}
