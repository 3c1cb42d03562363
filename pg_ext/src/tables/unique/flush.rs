//! Flushes recorded changes to the tables of unique keys, at the end of a statement.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::{CStr, CString, c_char, c_int};
use std::rc::Rc;

use pg::compat::raw;
use pg::query::Rows;
use pg::session::trigger_depth;
use pg::strings::text_of;
use pg::{Report, privileges, syscache};
use pgrx::pg_sys::{self, ErrorData};

use super::changes::{self, Change, Keys, settle};
use super::deferral::{self, is_deferred};
use super::entry::{Entry, Value};
use super::key::{Column, Key};
use super::{claims, missing, queries};
use crate::catalog::ActingAs;

/// The numbers of rows that one statement may write.
const BATCH_SIZES: [usize; 5] = [2048, 256, 32, 4, 1];
/// A statement has less than 65,536 parameters.
const MAX_PARAMETERS: usize = 65_000;
/// The most entries in one DELETE for a key of several columns, whose conditions are evaluated one by one.
const MAX_CONDITIONS: usize = 32;

/// What is done with rows of a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Inserts entries, and fails on a duplicate.
    Insert,
    /// Inserts entries that do not exist; waits for a transaction that is writing the same key.
    InsertUnlessThere,
    /// Deletes entries by their keys alone, and returns them.
    Delete,
}

/// The user's names of a key that is being written.
pub struct Names {
    schema: CString,
    table: CString,
    key: CString,
    /// `(email)=`, as PostgreSQL prints it.
    columns: CString,
    /// `(k1)=`: the key's columns in the table that holds the values.
    own_columns: CString,
    /// Whether the user may see the key's values.
    shows_values: bool,
    /// `could not create unique index …`, if the key is being made.
    failure: CString,
}

thread_local! {
    /// The names of the key that is being written, or null. [`Written`] keeps them alive.
    static WRITTEN: Cell<*const Names> = const { Cell::new(std::ptr::null()) };
}

/// Whether the statements that run write a key.
pub fn is_writing() -> bool {
    !WRITTEN.get().is_null()
}

/// Queues the deletion of entries that a statement claimed for rows it did not insert. Called after the triggers of the
/// statement with this memory context have fired. Raises nothing.
pub fn end_statement(statement: pg_sys::MemoryContext) {
    for (key, entry) in claims::take_all_of(statement) {
        changes::record(Change { key, old: Some(entry), new: None }, trigger_depth() + 1);
    }
}

/// Flushes the keys that the ending statement has changed.
pub fn flush_statement() -> Result<(), Report> {
    if deferral::are_due() {
        changes::requeue_deferred();
    }
    // The statements that write the entries end here, too, and have nothing to flush.
    write(&changes::take(Keys::OfStatement, deferral::waits))
}

/// Flushes the keys with these indexes, whichever statement has changed them.
pub fn flush_keys(indexes: &[pg_sys::Oid]) -> Result<(), Report> {
    write(&changes::take(Keys::WithIndex(indexes), deferral::waits))
}

/// Flushes all changes, also those that were deferred, except for keys that go on waiting.
pub fn flush_unless(waits: impl Fn(&Key) -> bool) -> Result<(), Report> {
    changes::requeue_deferred();
    write(&changes::take(Keys::All, waits))
}

/// Flushes even the deferred changes of a table before it is emptied or altered: they would not fit afterwards.
pub fn flush_table(rel: pg_sys::Oid) -> Result<(), Report> {
    flush_unless(|key| key.rel != rel && deferral::waits(key))
}

/// Records a SET CONSTRAINTS and flushes what has become due. `None` stands for ALL.
pub fn set_constraints(names: Option<Vec<String>>, are_deferred: bool) -> Result<(), Report> {
    deferral::record(names, are_deferred)?;
    if are_deferred { Ok(()) } else { flush_unless(is_deferred) }
}

/// Flushes a key before the end of a large statement, if it has only insertions: the order matters where values pass
/// from row to row.
pub fn flush_insertions(index: pg_sys::Oid) -> Result<(), Report> {
    if changes::has_only_insertions(index) { flush_keys(&[index]) } else { Ok(()) }
}

fn write(by_key: &[Vec<Rc<Change>>]) -> Result<(), Report> {
    for changes in by_key {
        let Some(key) = changes.first().map(|it| &it.key).filter(|key| key.exists()) else {
            continue;
        };
        let (mut gone, mut come) = settle(changes.iter().map(Rc::as_ref));
        let successors = missing::settle(key, &mut come);
        for successor in &successors {
            match gone.iter().position(|it| *it == successor) {
                Some(at) => drop(gone.remove(at)),
                None => come.push(successor),
            }
        }
        // An entry is stored once at most, so its other rows have not been recorded yet.
        for pair in gone.windows(2).filter(|pair| pair[0] == pair[1]) {
            missing::record(key, pair[0]);
        }
        gone.dedup();
        let names = Names::of(key);
        let _written = Written::begin(&names);
        let missed = delete(key, &gone)?;
        insert_beside_missed(key, &come, &missed)?;
    }
    Ok(())
}

/// Inserts entries, of which some may belong to the same rows as the `missed` ones. A statement further out has yet to
/// delete the former entries of these rows, so a conflict with one of those is left to it.
fn insert_beside_missed(key: &Key, come: &[&Entry], missed: &[&Entry]) -> Result<(), Report> {
    let by_value: HashMap<_, _> = missed.iter().map(|it| (&it[..key.width], *it)).collect();
    let by_place: HashMap<_, _> = missed.iter().map(|it| (&it[key.width..], *it)).collect();
    let mut others = Vec::new();
    for &entry in come {
        let (value, place) = entry.split_at(key.width);
        let Some(former) = by_value.get(value).or_else(|| by_place.get(place)) else {
            others.push(entry);
            continue;
        };
        if run(key, Operation::InsertUnlessThere, &[entry])? == 1 {
            continue;
        }
        // An equal entry is a former one, since the partition's index would have found a row that has it.
        match by_value.contains_key(value) || is_stored(key, entry)? {
            true => missing::add_successor(key, former, entry)?,
            false => others.push(entry),
        }
    }
    insert(key, &others)
}

/// Whether the key's table has this entry, with the same distribution columns.
fn is_stored(key: &Key, entry: &Entry) -> Result<bool, Report> {
    let found = run_and_take(key, Operation::Delete, &[entry], |it| queries::entries(key, it))?;
    insert(key, &Vec::from_iter(&found))?;
    Ok(found.contains(entry))
}

/// Inserts entries, and fails if another row has one of the values.
pub fn insert(key: &Key, come: &[&Entry]) -> Result<(), Report> {
    in_batches(come, MAX_PARAMETERS / key.columns.len(), |rows| {
        run(key, Operation::Insert, rows).map(drop)
    })
}

/// Deletes entries, and returns those that are missing. Another transaction's row may become visible a moment before its
/// entry, since the two are on different nodes. So an entry that is not found is waited for.
fn delete<'a>(key: &Key, gone: &[&'a Entry]) -> Result<Vec<&'a Entry>, Report> {
    // Entries of one statement have their NULLs in the same columns.
    let mut alike: BTreeMap<Vec<bool>, Vec<&Entry>> = BTreeMap::new();
    for entry in gone {
        let nulls = entry[..key.width].iter().map(|value| *value == Value::Null).collect();
        alike.entry(nulls).or_default().push(entry);
    }
    let mut missed = Vec::new();
    alike.values().try_for_each(|gone| delete_alike(key, gone, &mut missed))?;
    Ok(missed)
}

fn delete_alike<'a>(
    key: &Key,
    gone: &[&'a Entry],
    missed: &mut Vec<&'a Entry>,
) -> Result<(), Report> {
    let most = if key.width == 1 { MAX_PARAMETERS } else { MAX_CONDITIONS };
    in_batches(gone, most, |rows| {
        let found = run_and_take(key, Operation::Delete, rows, |it| queries::entries(key, it))?;
        let found: HashSet<_> = found.into_iter().collect();
        let own: HashSet<_> = rows.iter().copied().collect();
        // Entries are deleted by their keys alone, so these may be of other rows.
        insert(key, &found.iter().filter(|it| !own.contains(it)).collect::<Vec<_>>())?;
        for row in rows.iter().filter(|row| !found.contains(**row)) {
            if !delete_one(key, row)? {
                missing::record(key, row);
                missed.push(row);
            }
        }
        Ok(())
    })
}

/// Deletes an entry that was not found as it is, and returns whether it was there. If it has not been written yet, a
/// running statement has still to record its row, and the value may be another row's until then.
fn delete_one(key: &Key, gone: &Entry) -> Result<bool, Report> {
    let was_free = run(key, Operation::InsertUnlessThere, &[gone])? == 1;
    let found = run_and_take(key, Operation::Delete, &[gone], |it| queries::entries(key, it))?;
    let others: Vec<_> = found.iter().filter(|it| it[key.width..] != gone[key.width..]).collect();
    insert(key, &others)?;
    Ok(!was_free && others.is_empty())
}

/// Calls `run` for batches of up to `most` rows. There are few batch sizes, since each needs a plan.
fn in_batches<'a>(
    rows: &[&'a Entry],
    most: usize,
    mut run: impl FnMut(&[&'a Entry]) -> Result<(), Report>,
) -> Result<(), Report> {
    let mut rest = rows;
    for count in BATCH_SIZES.into_iter().filter(|count| *count <= most) {
        while let Some((part, others)) = rest.split_at_checked(count) {
            run(part)?;
            rest = others;
        }
    }
    Ok(())
}

/// Runs an operation on entries, and returns how many it has changed.
pub fn run(key: &Key, operation: Operation, rows: &[&Entry]) -> Result<u64, Report> {
    run_and_take(key, operation, rows, |it| it.count)
}

fn run_and_take<R>(
    key: &Key,
    operation: Operation,
    rows: &[&Entry],
    take: impl FnOnce(&Rows<'_>) -> R,
) -> Result<R, Report> {
    let width = if operation == Operation::Delete { key.width } else { key.columns.len() };
    let values = rows.iter().flat_map(|row| key.columns.iter().zip(&row[..width]));
    let acting = ActingAs::owner_of_the_catalogs();
    queries::run_with(acting, statement(key, operation, rows), values, take)
}

/// Builds the WHERE condition that matches the key of `entry`. Its parameters begin at `$(before + 1)`.
pub fn condition(key: &Key, entry: &Entry, before: usize) -> String {
    let compare = |(place, (column, value)): (usize, (&Column, &Value))| match value {
        Value::Null => format!("k{place} IS NULL"),
        _ => format!("k{place} {} ${}", column.equals, before + place),
    };
    let own = key.columns[..key.width].iter().zip(entry);
    (1..).zip(own).map(compare).collect::<Vec<_>>().join(" AND ")
}

fn statement(key: &Key, operation: Operation, rows: &[&Entry]) -> String {
    let (kept_in, count, columns) = (&key.kept_in, rows.len(), key.columns.len());
    let row = |at: usize| (1..=columns).map(move |column| at * columns + column);
    let list = |items: Vec<String>, between: &str| items.join(between);
    match operation {
        Operation::Delete if key.width == 1 && count > 1 && !key.columns[0].is_array => {
            let values = list((1..=count).map(|at| format!("${at}")).collect(), ", ");
            let equals = &key.columns[0].equals;
            format!("DELETE FROM {kept_in} WHERE k1 {equals} ANY (ARRAY[{values}]) RETURNING *")
        }
        Operation::Delete => {
            let equal = |at: usize| format!("({})", condition(key, rows[at], at * key.width));
            let wanted = list((0..count).map(equal).collect(), " OR ");
            format!("DELETE FROM {kept_in} WHERE {wanted} RETURNING *")
        }
        Operation::Insert | Operation::InsertUnlessThere => {
            let values = |at| {
                format!("({})", list(row(at).map(|value| format!("${value}")).collect(), ", "))
            };
            let rows = list((0..count).map(values).collect(), ", ");
            let unless = match operation {
                Operation::InsertUnlessThere => " ON CONFLICT DO NOTHING",
                _ => "",
            };
            format!("INSERT INTO {kept_in} VALUES {rows}{unless}")
        }
    }
}

impl Names {
    #[allow(unsafe_code)]
    fn of(key: &Key) -> Names {
        // SAFETY: the lookup returns a C string or null.
        let columns = unsafe { text_of(pg_sys::pg_get_indexdef_columns(key.index, true)) };
        let own: Vec<_> = (1..=key.width).map(|place| format!("k{place}")).collect();
        let c_string = |text: String| CString::new(text).unwrap_or_default();
        Names {
            schema: c_string(syscache::schema_name_of(key.rel)),
            table: c_string(syscache::relation_name(key.rel)),
            key: c_string(key.name()),
            columns: c_string(format!("({columns})=")),
            own_columns: c_string(format!("({})=", own.join(", "))),
            shows_values: privileges::may_see_values(
                key.rel,
                key.columns[..key.width].iter().map(|column| column.number),
            ),
            failure: CString::default(),
        }
    }

    /// The names of a key that is being created.
    pub fn of_new(key: &Key) -> Names {
        let failure = format!("could not create unique index \"{}\"", key.name());
        Names { failure: CString::new(failure).unwrap_or_default(), ..Names::of(key) }
    }
}

/// While this guard lives, errors use the user's names of a key.
pub struct Written<'a>(std::marker::PhantomData<&'a Names>);

impl Written<'_> {
    /// Sets the names of the key that is about to be written.
    pub fn begin(names: &Names) -> Written<'_> {
        WRITTEN.set(names);
        Written(std::marker::PhantomData)
    }
}

impl Drop for Written<'_> {
    fn drop(&mut self) {
        WRITTEN.set(std::ptr::null());
    }
}

/// Puts the user's names into a violation that is raised while a key is written. A frame without destructors.
///
/// # Safety
/// `report` is a copy of the open report, about a violated constraint.
#[allow(unsafe_code)]
pub unsafe fn rewrite_constraint_names(report: &ErrorData) {
    const SCHEMA_NAME: c_int = b's' as c_int;
    const TABLE_NAME: c_int = b't' as c_int;
    const CONSTRAINT_NAME: c_int = b'n' as c_int;
    let verbatim: *const c_char = c"%s".as_ptr();
    // SAFETY: null, or the names of the key that is being written, further out on this stack; the
    // fields of the report are null or C strings; the setters copy their arguments.
    unsafe {
        let Some(names) = WRITTEN.get().as_ref() else { return };
        if report.constraint_name.is_null() {
            return;
        }
        let own = CStr::from_ptr(report.constraint_name);
        if !names.failure.is_empty() {
            raw::errmsg_internal(verbatim, names.failure.as_ptr());
        } else if let Some(message) = replaced(report.message, own, &names.key) {
            raw::errmsg_internal(verbatim, message);
        }
        if !names.shows_values {
            raw::errdetail_internal(c"Another row has the same key.".as_ptr());
        } else if let Some(mut detail) = replaced(report.detail, &names.own_columns, &names.columns)
        {
            if !names.failure.is_empty() {
                detail = replaced(detail, c"already exists", c"is duplicated").unwrap_or(detail);
            }
            raw::errdetail_internal(verbatim, detail);
        }
        raw::err_generic_string(SCHEMA_NAME, names.schema.as_ptr());
        raw::err_generic_string(TABLE_NAME, names.table.as_ptr());
        raw::err_generic_string(CONSTRAINT_NAME, names.key.as_ptr());
    }
}

/// The text with the first `old` replaced; `None` if there is none.
///
/// SAFETY: null or a C string.
#[allow(unsafe_code)]
unsafe fn replaced(text: *const c_char, old: &CStr, new: &CStr) -> Option<*const c_char> {
    // SAFETY: `text` is null or a C string; what is built is allocated where the report's copy is.
    unsafe {
        if text.is_null() || old.is_empty() {
            return None;
        }
        let (text, old) = (CStr::from_ptr(text).to_bytes(), old.to_bytes());
        let place = text.windows(old.len()).position(|part| part == old)?;
        let mut built = std::mem::zeroed::<pg_sys::StringInfoData>();
        raw::initStringInfo(&raw mut built);
        for part in [&text[..place], new.to_bytes(), &text[place + old.len()..]] {
            raw::appendBinaryStringInfo(&raw mut built, part.as_ptr().cast(), part.len() as c_int);
        }
        Some(built.data)
    }
}
