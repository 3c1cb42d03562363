//! Keys as arbiters of ON CONFLICT: each row passes `shardman.arbitrate()` before it is inserted.
//!
//! ```sql
//! INSERT INTO t SELECT (r).*
//! FROM (SELECT CASE WHEN conditions THEN arbitrate(r, …) ELSE r END AS r FROM (SELECT ROW(…)::t AS r FROM source))
//! WHERE r IS DISTINCT FROM NULL ON CONFLICT …
//! ```
//!
//! A row that does not meet the conditions of constraints and policies goes on as it is, for PostgreSQL to refuse it.
#![allow(unsafe_code)]

use std::ptr::null_mut;
use std::rc::Rc;

use fdw::OwnColumn;
use pg::Report;
use pg::compat::attributes;
use pg::lists::{cells, entry_at, list_of, oids};
use pg::nodes::{make_call, number_const};
use pg::walk::{Step, walk_levels};
use pgrx::PgRelation;
use pgrx::pg_sys::{InvalidOid, Node, NodeTag, Oid, Query, RangeTblEntry, TargetEntry};
use pgrx::prelude::*;

use super::conflict::Action;
use super::key::{Key, function, keys_of};
use super::lookup::is_for_client;
use super::proposed::{bases_of, conditions, is_not_null};

/// Rewrites the INSERTs of a statement whose arbiters are keys without the distribution columns. One that
/// `is_via_parent` arbitrates while it runs.
///
/// # Safety
/// A query that the planner is about to be given.
pub unsafe fn arbitrate_inserts(
    query: *mut Query,
    is_via_parent: impl Fn(*mut Query) -> Result<bool, Report>,
) -> Result<(), Report> {
    // SAFETY: `query` belongs to the planner; only the top level and its CTEs can write.
    unsafe {
        let ctes = cells::<pg_sys::CommonTableExpr>((*query).cteList);
        let parts: Vec<*mut Query> =
            ctes.map(|cte| (*cte).ctequery.cast()).chain([query]).collect();
        let changing = parts.iter().filter(|it| {
            (***it).resultRelation > 0 && (***it).commandType != pg_sys::CmdType::CMD_INSERT
        });
        let upserting = parts.iter().filter(|it| {
            let action = (***it).onConflict.as_ref().map(|clause| clause.action);
            action == Some(pg_sys::OnConflictAction::ONCONFLICT_UPDATE)
        });
        let target = |it: &*mut Query| (*entry_at((**it).rtable, (**it).resultRelation)).relid;
        let changed: Vec<_> = changing.map(target).collect();
        let upserted: Vec<_> = upserting.map(target).collect();
        for part in parts {
            let keys = arbiters(part)?;
            let Some(first) = keys.first() else { continue };
            if changed.contains(&first.rel) {
                return Err(refused(
                    first,
                    "Another part of the statement updates or deletes rows of the table.",
                ));
            }
            if !is_via_parent(part)? {
                arbitrate_insert(part, &keys, &upserted)?;
            }
        }
    }
    Ok(())
}

/// Whether an INSERT cannot arbitrate in its source: its keys are known only after triggers and generated columns, or
/// DO UPDATE reads the distribution columns that were proposed.
///
/// # Safety
/// `query` is valid and about to be planned.
pub unsafe fn needs_finished_rows(query: *mut Query) -> Result<bool, Report> {
    // SAFETY: a query with arbiters is an INSERT with ON CONFLICT, which has locked its table.
    unsafe {
        let keys = arbiters(query)?;
        let Some(first) = keys.first() else { return Ok(false) };
        let table = PgRelation::open(first.rel);
        Ok(obstacle(query, &table, &keys).is_some()
            || action_of(query, &table, first, &[]) == Action::UpdateInPlace)
    }
}

/// `upserted` are the tables for which the statement has DO UPDATE.
///
/// SAFETY: `query` is an INSERT that is about to be planned, and has one or more `keys` as arbiters.
unsafe fn arbitrate_insert(
    query: *mut Query,
    keys: &[Rc<Key>],
    upserted: &[Oid],
) -> Result<(), Report> {
    // SAFETY: `query` is a valid query tree; the statement has locked its table.
    unsafe {
        let (target, first) = (entry_at((*query).rtable, (*query).resultRelation), &keys[0]);
        let table = PgRelation::open(first.rel);
        if let Some(why) = obstacle(query, &table, keys) {
            return Err(refused(first, why));
        }
        let numbers = [first.rel.to_u32(), action_of(query, &table, first, upserted) as u32];
        let numbers = numbers.into_iter().chain(keys.iter().map(|key| key.index.to_u32()));
        let constant = |it: u32| number_const(pg_sys::OIDOID, it);
        let place = wrap_source(query, proposed_row(query, &table).cast());
        let row = || row_at(&table, place);
        let arguments = pg_sys::lcons(row().cast(), list_of(numbers.map(constant)));
        let (function, row_type) =
            (function("arbitrate")?, (*pg::relation::entry(&table).rd_rel).reltype);
        let call = make_call(function, row_type, arguments);
        let conditions = conditions(query, target, &table, |column| field_of(row(), column));
        let mut when = PgBox::<pg_sys::CaseWhen>::alloc_node(NodeTag::T_CaseWhen);
        when.expr = pg_sys::make_ands_explicit(list_of(conditions));
        (when.result, when.location) = (call.cast(), -1);
        let mut case = PgBox::<pg_sys::CaseExpr>::alloc_node(NodeTag::T_CaseExpr);
        (case.casetype, case.args) = (row_type, list_of([when.into_pg()]));
        (case.defresult, case.location) = (row().cast(), -1);
        insert_from(query, &table, wrap_source(query, case.into_pg().cast()));
    }
    Ok(())
}

/// The one column of a subquery that [`wrap_source`] has put at a place of the range table.
fn row_at(table: &PgRelation, place: i32) -> *mut Node {
    // SAFETY: the table is open; guarded.
    unsafe {
        pg_sys::makeVar(place, 1, (*pg::relation::entry(table).rd_rel).reltype, -1, InvalidOid, 0)
            .cast()
    }
}

fn field_of(row: *mut Node, column: &pg_sys::FormData_pg_attribute) -> *mut Node {
    // SAFETY: a zeroed node of the right size and tag.
    let mut field = unsafe { PgBox::<pg_sys::FieldSelect>::alloc_node(NodeTag::T_FieldSelect) };
    (field.arg, field.fieldnum) = (row.cast(), column.attnum);
    (field.resulttype, field.resulttypmod) = (column.atttypid, column.atttypmod);
    field.resultcollid = column.attcollation;
    field.into_pg().cast()
}

/// The keys that the ON CONFLICT clause uses as arbiters.
///
/// SAFETY: `query` is valid.
unsafe fn arbiters(query: *mut Query) -> Result<Vec<Rc<Key>>, Report> {
    // SAFETY: `query` is a valid query tree; the clause is copied, and gets the form in which the planner looks at it.
    unsafe {
        let clause = (*query).onConflict;
        if clause.is_null() {
            return Ok(Vec::new());
        }
        let target = entry_at((*query).rtable, (*query).resultRelation);
        let is_parent = (*target).relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE
            && !pg_sys::get_rel_relispartition((*target).relid);
        let mut keys = if is_parent { keys_of((*target).relid)? } else { Vec::new() };
        // PostgreSQL refuses deferrable keys as arbiters.
        keys.retain(|key| key.deferral.is_none());
        if keys.is_empty() || (*clause).arbiterElems.is_null() && (*clause).constraint == InvalidOid
        {
            return Ok(keys);
        }
        let clause = &mut *pg_sys::copyObjectImpl(clause.cast()).cast::<pg_sys::OnConflictExpr>();
        clause.arbiterElems =
            pg_sys::eval_const_expressions(null_mut(), clause.arbiterElems.cast()).cast();
        let condition = pg_sys::eval_const_expressions(null_mut(), clause.arbiterWhere);
        clause.arbiterWhere =
            pg_sys::make_ands_implicit(pg_sys::canonicalize_qual(condition.cast(), false)).cast();
        let mut parse = Query { onConflict: clause, ..*query };
        let mut root = pg_sys::PlannerInfo { parse: &raw mut parse, ..Default::default() };
        let named: Vec<Oid> = oids(pg_sys::infer_arbiter_indexes(&raw mut root));
        keys.retain(|key| named.contains(&key.index));
        Ok(keys)
    }
}

/// Why the values of the keys cannot be computed in the statement's source.
///
/// SAFETY: an INSERT into the table.
unsafe fn obstacle(
    query: *mut Query,
    table: &PgRelation,
    keys: &[Rc<Key>],
) -> Option<&'static str> {
    // SAFETY: `query` is a valid query tree; the parser puts references to the range table into an INSERT's FROM.
    unsafe {
        let columns = attributes(pg::relation::entry(table).rd_att);
        let is_generated = |key: &Rc<Key>| {
            let is_read =
                |number| key.is_computed || key.columns.iter().any(|it| it.number == number);
            columns.iter().any(|column| column.attgenerated != 0 && is_read(column.attnum))
        };
        let sources: Vec<_> = cells::<pg_sys::RangeTblRef>((*(*query).jointree).fromlist).collect();
        let is_as_written = match sources[..] {
            [] => true,
            [one] if (*one).type_ == NodeTag::T_RangeTblRef => {
                [pg_sys::RTEKind::RTE_SUBQUERY, pg_sys::RTEKind::RTE_VALUES]
                    .contains(&(*entry_at((*query).rtable, (*one).rtindex)).rtekind)
            }
            _ => false,
        };
        if pg::relation::entry(table)
            .trigdesc
            .as_ref()
            .is_some_and(|triggers| triggers.trig_insert_before_row)
        {
            Some("A trigger BEFORE INSERT may change the key.")
        } else if keys.iter().any(is_generated) {
            Some("The key may depend on a generated column.")
        } else {
            (!is_as_written).then_some("The statement is the action of a rule.")
        }
    }
}

fn refused(key: &Key, why: &str) -> Report {
    Report::not_supported(format!(
        "ON CONFLICT cannot use \"{}\", which lacks the distribution columns",
        key.name()
    ))
    .detail(why)
    .hint("Name a key that has the distribution columns.")
}

/// SAFETY: an INSERT with ON CONFLICT into the key's table.
unsafe fn action_of(query: *mut Query, table: &PgRelation, key: &Key, upserted: &[Oid]) -> Action {
    // SAFETY: `query` has an ON CONFLICT clause, and `table` is open.
    unsafe {
        let clause = &*(*query).onConflict;
        if clause.action == pg_sys::OnConflictAction::ONCONFLICT_NOTHING {
            let is_alone = is_for_client() && !upserted.contains(&key.rel);
            return if is_alone { Action::Nothing } else { Action::NothingInside };
        }
        let parts = list_of([clause.onConflictSet.cast(), clause.onConflictWhere]);
        let is_placing =
            |number| number == 0 || key.columns[key.width..].iter().any(|it| it.number == number);
        let read = OwnColumn::numbers_in(parts.cast(), clause.exclRelIndex as u32);
        match read.into_iter().flat_map(|number| bases_of(table, number)).any(is_placing) {
            true => Action::UpdateInPlace,
            false => Action::Update,
        }
    }
}

/// SAFETY: an INSERT into the table, with defaults among its values.
unsafe fn proposed_row(query: *mut Query, table: &PgRelation) -> *mut pg_sys::RowExpr {
    // SAFETY: `query` is a valid query tree; guarded calls that make nodes.
    unsafe {
        let value = |column: &pg_sys::FormData_pg_attribute| {
            let kind = if column.attisdropped { pg_sys::INT4OID } else { column.atttypid };
            let given = pg_sys::get_tle_by_resno((*query).targetList, column.attnum).as_ref();
            given.map_or_else(
                || pg_sys::makeNullConst(kind, -1, column.attcollation).cast(),
                |it| it.expr,
            )
        };
        let mut row = PgBox::<pg_sys::RowExpr>::alloc_node(NodeTag::T_RowExpr);
        row.args = list_of(attributes(pg::relation::entry(table).rd_att).iter().map(value));
        row.row_typeid = (*pg::relation::entry(table).rd_rel).reltype;
        row.row_format = pg_sys::CoercionForm::COERCE_EXPLICIT_CAST;
        row.location = -1;
        row.into_pg()
    }
}

/// Puts a subquery that computes `value` for each row into the place of the statement's source. Returns that
/// place in the range table.
///
/// SAFETY: an INSERT without an [`obstacle`], and an expression over its source.
unsafe fn wrap_source(query: *mut Query, value: *mut pg_sys::Expr) -> i32 {
    // SAFETY: `query` is a valid query tree; guarded calls that make nodes.
    unsafe {
        let name = || pg_sys::pstrdup(c"proposed".as_ptr());
        let inner = PgBox::<Query>::alloc_node(NodeTag::T_Query).into_pg();
        (*inner).commandType = pg_sys::CmdType::CMD_SELECT;
        (*inner).canSetTag = true;
        (*inner).hasSubLinks = (*query).hasSubLinks;
        (*inner).hasTargetSRFs = std::mem::take(&mut (*query).hasTargetSRFs);
        (*inner).targetList = list_of([pg_sys::makeTargetEntry(value, 1, name(), false)]);
        (*inner).jointree = (*query).jointree;
        let source = cells::<pg_sys::RangeTblRef>((*(*query).jointree).fromlist).next();
        let mut entries: Vec<_> = cells::<RangeTblEntry>((*query).rtable).collect();
        let place = source.map_or(entries.len() as i32 + 1, |source| (*source).rtindex);
        if source.is_some() {
            (*inner).rtable = list_of([entries.remove(place as usize - 1)]);
            pg_sys::ChangeVarNodes(inner.cast(), place, 1, 0);
        }
        // The query is one level further down now, and must still find the CTEs above it.
        walk_levels(inner.cast(), pg_sys::QTW_EXAMINE_RTES_BEFORE, |node, tag, depth| {
            if tag != NodeTag::T_RangeTblEntry {
                return Step::Enter;
            }
            let entry = &mut *node.cast::<RangeTblEntry>();
            if entry.rtekind == pg_sys::RTEKind::RTE_CTE && entry.ctelevelsup + 1 >= depth {
                entry.ctelevelsup += 1;
            }
            Step::Skip
        });
        let mut entry = PgBox::<RangeTblEntry>::alloc_node(NodeTag::T_RangeTblEntry);
        entry.rtekind = pg_sys::RTEKind::RTE_SUBQUERY;
        entry.subquery = inner;
        entry.eref = pg_sys::makeAlias(name(), list_of([pg_sys::makeString(name())]));
        entries.insert(place as usize - 1, entry.into_pg());
        (*query).rtable = list_of(entries);
        let mut source = PgBox::<pg_sys::RangeTblRef>::alloc_node(NodeTag::T_RangeTblRef);
        source.rtindex = place;
        (*query).jointree = pg_sys::makeFromExpr(list_of([source.into_pg()]), null_mut());
        place
    }
}

/// Has the statement insert the rows of the subquery at a place of its range table.
///
/// SAFETY: an INSERT into the table; the subquery has one column, of the table's row type.
unsafe fn insert_from(query: *mut Query, table: &PgRelation, place: i32) {
    // SAFETY: `query` is a valid query tree; guarded calls that make nodes.
    unsafe {
        let row = || row_at(table, place);
        // PostgreSQL checks the domain of a column that is left out.
        let is_given = |column: &&pg_sys::FormData_pg_attribute| {
            !pg_sys::get_tle_by_resno((*query).targetList, column.attnum).is_null()
                || pg_sys::getBaseType(column.atttypid) == column.atttypid
        };
        let field = |column: &pg_sys::FormData_pg_attribute| -> *mut TargetEntry {
            let name = pg_sys::pstrdup(column.attname.data.as_ptr());
            pg_sys::makeTargetEntry(field_of(row(), column).cast(), column.attnum, name, false)
        };
        let stored = attributes(pg::relation::entry(table).rd_att)
            .iter()
            .filter(|it| !it.attisdropped && it.attgenerated == 0);
        (*query).targetList = list_of(stored.filter(is_given).map(field));
        (*(*query).jointree).quals = is_not_null(row());
    }
}
