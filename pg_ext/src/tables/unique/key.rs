//! A key as its index and its trigger describe it.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

use pg::lists::cells;
use pg::relation::{owner_of, qualified_name};
use pg::strings::text_of;
use pg::{Report, guc, syscache};
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use crate::catalog::relation::find_by_name;
use crate::catalog::{ActingAs, queries, registry};
use crate::node::serving;

/// The schema of the tables that hold the values of keys.
pub const SCHEMA: &str = "shardman_unique";

/// A unique key without the distribution columns.
#[derive(Debug)]
pub struct Key {
    /// The table that has the key.
    pub rel: Oid,
    /// The key's unique index.
    pub index: Oid,
    /// The table that holds the key's values.
    pub entries: Oid,
    /// The qualified name of `entries`.
    pub kept_in: String,
    /// The key's columns, then the distribution columns.
    pub columns: Vec<Column>,
    /// How many of `columns` belong to the key.
    pub width: usize,
    /// Whether the key has expressions or a condition.
    pub is_computed: bool,
    /// False with NULLS NOT DISTINCT.
    pub are_nulls_distinct: bool,
    /// Whether the key is INITIALLY DEFERRED, if it is DEFERRABLE.
    pub deferral: Option<bool>,
}

/// A column of an entry.
#[derive(Clone, Debug)]
pub struct Column {
    /// The attribute number in the table; 0 for an expression.
    pub number: i16,
    /// The type, or a domain's base type: values are compared, but not checked again.
    pub type_oid: Oid,
    /// The collation for comparisons; invalid for types without collations.
    pub collation: Oid,
    /// The type's `typlen`.
    pub length: i16,
    /// Whether the type is passed by value.
    pub is_by_value: bool,
    /// Whether its type is an array type.
    pub is_array: bool,
    /// Whether its values contain a `tsquery`, which may change on its way to another node.
    pub has_tsquery: bool,
    /// The operator that compares for equality, as SQL.
    pub equals: String,
}

thread_local! {
    /// Cached keys, by the OIDs of the index and of the table with the values.
    static KNOWN: RefCell<HashMap<(Oid, Oid), Rc<Key>>> = RefCell::default();
    /// Cached equality operators, by type.
    static EQUALITIES: RefCell<HashMap<Oid, String>> = RefCell::default();
}

/// The keys of a table that is locked.
#[allow(unsafe_code)]
pub fn keys_of(rel: Oid) -> Result<Vec<Rc<Key>>, Report> {
    // SAFETY: the triggers are copied while the table is open, and there are as many as it says.
    unsafe {
        let table = pg_sys::relation_open(rel, pg_sys::NoLock as i32);
        let triggers = pg_sys::CopyTriggerDesc((*table).trigdesc);
        pg_sys::relation_close(table, pg_sys::NoLock as i32);
        let is_ours = |trigger: &&pg_sys::Trigger| {
            trigger.tgtype as u32 & pg_sys::TRIGGER_TYPE_ROW != 0
                && text_of(pg_sys::get_func_name(trigger.tgfoid)) == "keep_unique"
                && text_of(pg_sys::get_namespace_name(pg_sys::get_func_namespace(trigger.tgfoid)))
                    == "shardman"
        };
        let all = triggers.as_ref().map(|it| fdw::triggers_in(it));
        all.unwrap_or_default().iter().filter(is_ours).map(|it| key_of(rel, it)).collect()
    }
}

/// The key that a trigger enforces.
///
/// # Safety
/// A trigger of the table, or its copy on a partition.
#[allow(unsafe_code)]
pub unsafe fn key_of(rel: Oid, trigger: &pg_sys::Trigger) -> Result<Rc<Key>, Report> {
    // SAFETY: syscache lookups by the trigger's name.
    let index =
        unsafe { pg_sys::get_relname_relid(trigger.tgname, pg_sys::get_rel_namespace(rel)) };
    // SAFETY: there are as many arguments as it says.
    let entries = (trigger.tgnargs > 0).then(|| unsafe { text_of(*trigger.tgargs) });
    let entries = entries.and_then(|name| find_by_name(SCHEMA, &name));
    let Some(entries) = entries.filter(|_| index != pg_sys::InvalidOid) else {
        return Err(damaged("Its index or the table with its values is gone."));
    };
    if let Some(known) = KNOWN.with_borrow(|known| known.get(&(index, entries)).cloned()) {
        return Ok(known);
    }
    let key = Rc::new(Key { entries, kept_in: qualified_name(entries), ..Key::of_index(index)? });
    KNOWN.with_borrow_mut(|known| known.insert((index, entries), key.clone()));
    Ok(key)
}

impl Key {
    /// Describes a key that has no table for its values yet.
    #[allow(unsafe_code)]
    pub fn of_index(index: Oid) -> Result<Key, Report> {
        // SAFETY: the index has a collation for each column of its key, and an expression for each without a number. An
        // error leaves it to the transaction's end to close it.
        unsafe {
            let opened = pg_sys::index_open(index, pg_sys::AccessShareLock as i32);
            let form = &*(*opened).rd_index;
            let (rel, are_nulls_distinct) = (form.indrelid, !form.indnullsnotdistinct);
            let deferral =
                (!form.indimmediate).then(|| is_initially_deferred(index)).transpose()?;
            // `BuildIndexInfo` evaluates the constant parts of expressions.
            let info = &*as_owner(rel, || pg_sys::BuildIndexInfo(opened));
            let width = info.ii_NumIndexKeyAttrs as usize;
            let mut expressions = cells::<pg_sys::Node>(info.ii_Expressions);
            let mut columns = Vec::new();
            for (at, number) in info.ii_IndexAttrNumbers[..width].iter().enumerate() {
                let type_oid = match number {
                    0 => pg_sys::exprType(expressions.next().unwrap_or_default()),
                    number => pg_sys::get_atttype(rel, *number),
                };
                columns.push(Column::new(*number, type_oid, *(*opened).rd_indcollation.add(at))?);
            }
            pg_sys::index_close(opened, pg_sys::NoLock as i32);
            columns.extend(distribution_columns(rel)?);
            let is_computed = !info.ii_Expressions.is_null() || !info.ii_Predicate.is_null();
            let (entries, kept_in) = (pg_sys::InvalidOid, String::new());
            Ok(Key {
                rel,
                index,
                entries,
                kept_in,
                columns,
                width,
                is_computed,
                are_nulls_distinct,
                deferral,
            })
        }
    }

    /// Whether the key still exists: the transaction may have dropped it.
    pub fn exists(&self) -> bool {
        syscache::relation_kind(self.entries) != 0
    }

    /// The key's name as the user knows it.
    pub fn name(&self) -> String {
        syscache::relation_name(self.index)
    }
}

fn is_initially_deferred(index: Oid) -> Result<bool, Report> {
    let rows = queries::read_latest(
        pg_sys::IndexRelationId,
        "SELECT FROM pg_catalog.pg_constraint WHERE conindid OPERATOR(pg_catalog.=) $1 AND condeferred",
        &[index.into()],
    )?;
    Ok(!rows.is_empty())
}

/// Runs functions of a table's owner, as PostgreSQL does for an index: with the owner's privileges, and what they set
/// is undone.
pub fn as_owner<R>(rel: Oid, work: impl FnOnce() -> R) -> R {
    let _acting = ActingAs::restricted(owner_of(rel));
    guc::undoing_changes(work)
}

fn distribution_columns(rel: Oid) -> Result<Vec<Column>, Report> {
    let registry = registry()?;
    let table = registry.table_of(rel).ok_or_else(|| damaged("The table is not sharded."))?;
    let column = |name: &String| {
        let number = syscache::column_number(rel, name);
        let (type_oid, _, collation) = syscache::column_typing(rel, number);
        Column::new(number, type_oid, collation)
    };
    table.distribution_columns.iter().map(column).collect()
}

impl Column {
    #[allow(unsafe_code)]
    fn new(number: i16, type_oid: Oid, collation: Oid) -> Result<Column, Report> {
        let (mut length, mut is_by_value) = (0, false);
        // SAFETY: the lookups take any OID, and write only to the two local variables.
        let type_oid = unsafe {
            pg_sys::get_typlenbyval(type_oid, &mut length, &mut is_by_value);
            pg_sys::getBaseType(type_oid)
        };
        let equals = equality_of(type_oid)?;
        let is_array = syscache::element_type(type_oid) != pg_sys::InvalidOid;
        let has_tsquery = fdw::find_within(type_oid, &|it| it == pg_sys::TSQUERYOID).is_some();
        Ok(Column {
            number,
            type_oid,
            collation,
            length,
            is_by_value,
            is_array,
            has_tsquery,
            equals,
        })
    }
}

/// A function of ours that plans call.
pub fn function(name: &str) -> Result<Oid, Report> {
    let found = queries::look_up::<Oid>(
        "SELECT oid FROM pg_catalog.pg_proc
         WHERE proname OPERATOR(pg_catalog.=) $1::pg_catalog.name
           AND pronamespace OPERATOR(pg_catalog.=) 'shardman'::pg_catalog.regnamespace",
        &[name.into()],
    )?;
    found.ok_or_else(|| damaged(&format!("The function shardman.{name}() is gone.")))
}

#[pg_extern(sql = false)]
fn equality_operator(type_oid: Oid) -> Oid {
    fdw::equality_operator(type_oid).unwrap_or(pg_sys::InvalidOid)
}

/// The operator that compares values of a type for equality, as SQL.
pub fn equality_of(type_oid: Oid) -> Result<String, Report> {
    if let Some(known) = EQUALITIES.with_borrow(|known| known.get(&type_oid).cloned()) {
        return Ok(known);
    }
    let operator = equality_operator(type_oid);
    let printed = queries::look_up_pinned::<String>(
        "SELECT format('OPERATOR(%I.%s)', n.nspname, o.oprname)
         FROM pg_operator AS o
              JOIN pg_namespace AS n ON n.oid = o.oprnamespace
         WHERE o.oid = $1",
        &[operator.into()],
    )?;
    let printed = printed.ok_or_else(|| damaged("Its values cannot be compared."))?;
    EQUALITIES.with_borrow_mut(|known| known.insert(type_oid, printed.clone()));
    Ok(printed)
}

/// The error for a key that lacks a part, after a manual change of the catalogues or in the middle of a join.
pub fn damaged(detail: &str) -> Report {
    if serving::is_joining() {
        return serving::still_joining();
    }
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "a unique key without the distribution columns is damaged",
    )
    .detail(detail)
    .hint("Drop the key and create it again.")
}
