//! `shardman.arbitrate()`: ON CONFLICT for a row whose rival may be in any partition.
//!
//! The row's entry is written ahead of it, unless it is there. If it is, DO NOTHING leaves the row out. DO
//! UPDATE locks the rival and gives the row its distribution columns: so the two meet in one partition, where
//! PostgreSQL does the rest.

use std::rc::Rc;
use std::time::Instant;

use cluster::identifier::quote_identifier;
use pg::guc::with_settings;
use pg::lists::oids;
use pg::relation::{owner_of, qualified_name};
use pg::rows::Required;
use pg::wait::{WaitEvent, pause};
use pg::{Report, session, syscache};
use pgrx::pg_sys::{Datum, FunctionCallInfo, Oid, TupleTableSlot};
use pgrx::prelude::*;

use super::entry::{Entry, Value, check_portable, entry_of, row_of};
use super::flush::{self, Operation};
use super::key::{Key, keys_of};
use super::lookup::for_plans_only;
use super::{claims, queries};
use crate::catalog::ActingAs;
use crate::tables::calls::function_info;
use crate::timeouts::{UNIQUE_CONFLICT_POLL_INTERVAL, UNIQUE_CONFLICT_TIMEOUT};

/// What a statement does in a conflict.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// DO NOTHING.
    Nothing,
    /// DO UPDATE.
    Update,
    /// DO UPDATE that reads distribution columns of EXCLUDED, which therefore must not change.
    UpdateInPlace,
    /// DO NOTHING in a function or trigger, or beside DO UPDATE. The statement around it may have taken the row of an
    /// entry away.
    NothingInside,
}

function_info!(pg_finfo_arbitrate_wrapper);

/// The row that is to be inserted; NULL for none. Plans call it with the row that is proposed, its table, an
/// [`Action`] and the arbiters' indexes. It is declared with one argument that users cannot give.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn arbitrate_wrapper(call: FunctionCallInfo) -> Datum {
    // SAFETY: PostgreSQL calls it; no destructor is live here.
    unsafe {
        let row = pg::callback(|| Ok(arbitrate(call)?));
        (*call).isnull = row.is_null();
        row
    }
}

/// SAFETY: a call by the function manager.
#[allow(unsafe_code)]
unsafe fn arbitrate(call: FunctionCallInfo) -> Result<Datum, Report> {
    // SAFETY: `call` comes from the function manager, and has `nargs` arguments.
    let (arguments, statement) =
        unsafe { ((*call).args.as_slice((*call).nargs as usize), (*(*call).flinfo).fn_mcxt) };
    let [proposed, rel, action, arbiters @ ..] = arguments else { return Err(for_plans_only()) };
    claims::begin(statement);
    let oid = |argument: &pg_sys::NullableDatum| Oid::from(argument.value.value() as u32);
    let arbiters: Vec<_> = arbiters.iter().map(oid).collect();
    let action = [Action::Nothing, Action::Update, Action::UpdateInPlace, Action::NothingInside]
        [action.value.value()];
    // SAFETY: the statement has locked the table, of whose row type the first argument is.
    unsafe { place(proposed.value, oid(rel), action, &arbiters) }
}

/// Arbitrates for an INSERT via the parent. Returns the row to offer to its partition: `proposed`, or one in `spare` that
/// meets the rival. `None` if the row is to be left out.
///
/// # Safety
/// `node` is a running INSERT with ON CONFLICT. Both slots have its table's columns, and `proposed` is filled.
#[allow(unsafe_code)]
pub unsafe fn arbitrate_row(
    node: *mut pg_sys::ModifyTableState,
    proposed: *mut TupleTableSlot,
    spare: *mut TupleTableSlot,
) -> Result<Option<*mut TupleTableSlot>, Report> {
    // SAFETY: the plan of `node` is a ModifyTable, which has locked its table.
    unsafe {
        let plan = &*(*node).ps.plan.cast::<pg_sys::ModifyTable>();
        let (rel, named) =
            ((*(*(*node).resultRelInfo).ri_RelationDesc).rd_id, oids(plan.arbiterIndexes));
        let keys =
            keys_of(rel)?.into_iter().filter(|key| key.deferral.is_none()).map(|key| key.index);
        let arbiters = Vec::from_iter(keys.filter(|it| named.is_empty() || named.contains(it)));
        if arbiters.is_empty() {
            return Ok(Some(proposed));
        }
        claims::begin((*(*node).ps.state).es_query_cxt);
        let action = match plan.onConflictAction {
            pg_sys::OnConflictAction::ONCONFLICT_UPDATE => Action::Update,
            _ => Action::NothingInside,
        };
        let row = pg_sys::ExecFetchSlotHeapTupleDatum(proposed);
        Ok(match place(row, rel, action, &arbiters)? {
            placed if placed.is_null() => None,
            placed if placed == row => Some(proposed),
            placed => {
                pg_sys::ExecStoreHeapTupleDatum(placed, spare);
                Some(spare)
            }
        })
    }
}

/// Claims a row's entries. Returns the row, one with the distribution columns of its rival, or null to leave it out.
///
/// SAFETY: `proposed` is of the row type of the locked table `rel`.
#[allow(unsafe_code)]
unsafe fn place(
    proposed: Datum,
    rel: Oid,
    action: Action,
    arbiters: &[Oid],
) -> Result<Datum, Report> {
    // A rival may be a row of a statement whose trigger runs this one.
    flush::flush_keys(arbiters)?;
    // SAFETY: the table is locked, and the value is a row.
    let (table, mut row) = unsafe { (pgrx::PgRelation::open(rel), row_of(proposed)) };
    for key in keys_of(rel)?.iter().filter(|key| arbiters.contains(&key.index)) {
        // SAFETY: a row of the table.
        let Some(entry) =
            (unsafe { entry_of(key, pg::relation::entry(&table).rd_att, &raw mut row) })
        else {
            continue;
        };
        check_portable(key, &entry)?;
        let Some(rival) = claim(key, &entry, action)? else { continue };
        return match action {
            Action::Nothing | Action::NothingInside => Ok(Datum::null()),
            _ if rival[key.width..] == entry[key.width..] => Ok(proposed),
            Action::UpdateInPlace => Err(is_elsewhere(key)),
            // SAFETY: `row` and `moved` are rows of the open table.
            Action::Update => unsafe {
                let moved = with_distribution_of(
                    key,
                    &rival,
                    pg::relation::entry(&table).rd_att,
                    &raw mut row,
                );
                let is_same = |now: Entry| now[..key.width] == entry[..key.width];
                let meets = !key.is_computed
                    || entry_of(key, pg::relation::entry(&table).rd_att, &mut row_of(moved))
                        .is_some_and(is_same);
                meets.then_some(moved).ok_or_else(|| is_elsewhere(key))
            },
        };
    }
    Ok(proposed)
}

/// Writes an entry, or returns the one that conflicts with it.
fn claim(key: &Rc<Key>, entry: &Entry, action: Action) -> Result<Option<Entry>, Report> {
    let updates = matches!(action, Action::Update | Action::UpdateInPlace);
    let mut missed = None;
    loop {
        if flush::run(key, Operation::InsertUnlessThere, &[entry])? == 1 {
            claims::record(key, entry.clone());
            return Ok(None);
        }
        if action == Action::Nothing && !claims::exist() {
            return Ok(Some(entry.clone()));
        }
        if let Some(rival) = find_entry(key, entry)? {
            let is_settled = match claims::has(key, &rival) {
                // DO NOTHING may have left its row out for another key.
                true => has_row(key, &rival, "")?,
                false if updates => has_row(key, &rival, "FOR NO KEY UPDATE")?,
                false => {
                    action == Action::Nothing
                        || has_row(key, &rival, "")?
                        || has_hidden_row(key, &rival)?
                }
            };
            if is_settled {
                if updates {
                    claims::record_locked(key, rival.clone());
                }
                return Ok(Some(rival));
            }
            if claims::take(key, &rival) {
                flush::run(key, Operation::Delete, &[&rival])?;
                continue;
            }
            // An earlier row of this statement has taken the value from that row, so its end writes the entry.
            if claims::has_locked(key, rival) {
                return Ok(None);
            }
        }
        // Another part of this statement may have done the same.
        if missed.get_or_insert_with(Instant::now).elapsed() > UNIQUE_CONFLICT_TIMEOUT {
            return Ok(None);
        }
        pause(WaitEvent::UniqueConflict, UNIQUE_CONFLICT_POLL_INTERVAL);
    }
}

/// The entry with the same key as this one.
fn find_entry(key: &Key, like: &Entry) -> Result<Option<Entry>, Report> {
    let own = &key.columns[..key.width];
    let query = format!("SELECT * FROM {} WHERE {}", key.kept_in, flush::condition(key, like, 0));
    let acting = ActingAs::owner_of_the_catalogs();
    let found =
        queries::run_with(acting, query, own.iter().zip(like), |it| queries::entries(key, it))?;
    Ok(found.into_iter().next())
}

/// Whether the row of an entry is there.
fn has_row(key: &Key, entry: &Entry, locking: &str) -> Result<bool, Report> {
    let query = query_for_row(key, entry, locking)?;
    let acting = match key.is_computed {
        // Functions of an index run as the user that writes, under that user's search path.
        true => ActingAs::client(session::user_id()),
        false => ActingAs::keeping_keys(owner_of(key.rel)),
    };
    Ok(queries::run_with(acting, query, key.columns.iter().zip(entry), |it| it.count)? > 0)
}

/// Whether the row of a computed key's entry is there though policies hide it from [`has_row`]. The
/// owner computes the key, so the user's search path must not count.
#[allow(unsafe_code)]
fn has_hidden_row(key: &Key, entry: &Entry) -> Result<bool, Report> {
    // SAFETY: the statement has locked the table.
    if !key.is_computed
        || !unsafe {
            (*pg::relation::entry(&pgrx::PgRelation::open(key.rel)).rd_rel).relrowsecurity
        }
    {
        return Ok(false);
    }
    with_settings(&[("search_path", "pg_catalog, pg_temp")], || {
        let query = query_for_row(key, entry, "")?;
        let acting = ActingAs::keeping_keys(owner_of(key.rel));
        Ok(queries::run_with(acting, query, key.columns.iter().zip(entry), |it| it.count)? > 0)
    })
}

/// A query whose parameters are the entry's values.
fn query_for_row(key: &Key, entry: &Entry, locking: &str) -> Result<String, Report> {
    let mut conditions = Vec::new();
    for ((at, column), value) in (1i32..).zip(&key.columns).zip(entry) {
        let name = match column.number {
            0 => {
                let print = "SELECT pg_catalog.pg_get_indexdef($1, $2, false)";
                crate::catalog::queries::look_up(print, &[key.index.into(), at.into()])?
                    .required("the expression of an index column")?
            }
            number => quote_identifier(&syscache::column_name(key.rel, number)),
        };
        conditions.push(match value {
            Value::Null => format!("{name} IS NULL"),
            _ => format!("({name}) {} ${at}", column.equals),
        });
    }
    if key.is_computed {
        conditions.extend(crate::catalog::queries::look_up::<String>(
            "SELECT pg_catalog.pg_get_expr(indpred, indrelid) FROM pg_catalog.pg_index
             WHERE indexrelid OPERATOR(pg_catalog.=) $1",
            &[key.index.into()],
        )?);
    }
    Ok(format!(
        "SELECT FROM {} WHERE {} {locking}",
        qualified_name(key.rel),
        conditions.join(" AND ")
    ))
}

/// A row with the distribution columns of another one.
///
/// SAFETY: a row of the key's table, and its descriptor.
#[allow(unsafe_code)]
unsafe fn with_distribution_of(
    key: &Key,
    rival: &Entry,
    descriptor: pg_sys::TupleDesc,
    row: pg_sys::HeapTuple,
) -> Datum {
    let changed = key.columns.iter().zip(rival).skip(key.width);
    let (mut numbers, mut values, mut nulls): (Vec<_>, Vec<_>, Vec<_>) = changed
        .map(|(column, it)| (i32::from(column.number), it.datum(), *it == Value::Null))
        .collect();
    let (count, numbers) = (numbers.len() as i32, numbers.as_mut_ptr());
    // SAFETY: `row` matches `descriptor`; as many values as columns, which are copied.
    unsafe {
        let (values, nulls) = (values.as_mut_ptr(), nulls.as_mut_ptr());
        let changed =
            pg_sys::heap_modify_tuple_by_cols(row, descriptor, count, numbers, values, nulls);
        pg_sys::heap_copy_tuple_as_datum(changed, descriptor)
    }
}

fn is_elsewhere(key: &Key) -> Report {
    Report::not_supported("ON CONFLICT DO UPDATE cannot read distribution columns of EXCLUDED that differ from those of the row",
    )
    .detail(format!("The two rows have the same values of \"{}\".", key.name()))
    .hint("Leave the distribution columns out of DO UPDATE, and out of the expressions of the key.")
}
