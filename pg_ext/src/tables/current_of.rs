//! `WHERE CURRENT OF` on a sharded table.
//!
//! PostgreSQL looks for the cursor's row in every partition, and fails for those that are remote or that the cursor has
//! pruned. So the condition becomes `is_current_partition(…, tableoid) AND ctid = (SELECT current_row(…))`. The planner
//! makes the first part a constant of each partition, so that only one of them is read.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::ptr::null_mut;

use cluster::identifier::quote_identifier;
use cluster::sharding::LEAF_SCHEMA;
use fdw::{OwnColumn, Placement};
use pg::functions::own_function;
use pg::lists::{cells, entry_at, list_of};
use pg::nodes::{make_call, make_node, number_const, parameter};
use pg::rows::Required;
use pg::{Error, OrRaise, Report, compat, syscache, tuples};
use pgrx::Internal;
use pgrx::itemptr::{item_pointer_to_u64, u64_to_item_pointer};
use pgrx::pg_sys::{
    InvalidOid, ItemPointerData, Node, NodeTag, OIDOID, Oid, Query, TEXTOID, TIDOID,
};
use pgrx::prelude::*;

use super::calls::function_info;
use super::range_ctids;
use super::via_parent::sharded_writes;
use crate::node::serving::needs_catalog_0_3;
use crate::rpc::node_session::{for_nodes_only, is_called_by_node};
use crate::rpc::query::RemoteQuery;

/// Replaces CURRENT OF in those parts of a statement that write sharded tables.
///
/// # Safety
/// `query` is valid and belongs to the planner.
pub unsafe fn rewrite(query: *mut Query) -> Result<(), Report> {
    // SAFETY: each part has a result relation, and CURRENT OF is its whole condition.
    unsafe {
        for part in sharded_writes(query)? {
            let condition = &mut (*(*part).jointree).quals;
            if pg::nodes::is_a(*condition, NodeTag::T_CurrentOfExpr) {
                let table = (*entry_at((*part).rtable, (*part).resultRelation)).relid;
                needs_catalog_0_3("WHERE CURRENT OF on a sharded table")?;
                *condition = replacement(&*condition.cast(), table)?;
                (*part).hasSubLinks = true;
            }
        }
    }
    Ok(())
}

/// SAFETY: `current` is the condition of a statement that writes `table`.
unsafe fn replacement(current: &pg_sys::CurrentOfExpr, table: Oid) -> Result<*mut Node, Report> {
    // SAFETY: the cursor has a name or a parameter, whose type is stored like text. All other nodes are made here.
    unsafe {
        let cursor = || -> *mut Node {
            if current.cursor_name.is_null() {
                let name = parameter(current.cursor_param, (pg_sys::REFCURSOROID, -1, InvalidOid));
                let form = pg_sys::CoercionForm::COERCE_IMPLICIT_CAST;
                return pg_sys::makeRelabelType(name.cast(), TEXTOID, -1, InvalidOid, form).cast();
            }
            let name = pg_sys::cstring_to_text(current.cursor_name);
            pg_sys::makeConst(TEXTOID, -1, InvalidOid, -1, name.into(), false, false).cast()
        };
        let call = |name, result, rel: *mut Node| {
            let function =
                own_function(name, &[TEXTOID, OIDOID]).required("a function for cursors")?;
            Ok::<_, Report>(make_call(function, result, list_of([cursor(), rel])))
        };
        let column = |number: i32, kind| {
            pg_sys::makeVar(current.cvarno as i32, number as i16, kind, -1, InvalidOid, 0)
        };
        let row = call(c"current_row", TIDOID, number_const(OIDOID, table.to_u32()))?;
        let select: *mut Query = make_node(NodeTag::T_Query);
        (*select).commandType = pg_sys::CmdType::CMD_SELECT;
        (*select).jointree = pg_sys::makeFromExpr(null_mut(), null_mut());
        (*select).targetList = list_of([pg_sys::makeTargetEntry(row.cast(), 1, null_mut(), false)]);
        let link: *mut pg_sys::SubLink = make_node(NodeTag::T_SubLink);
        (*link).subLinkType = pg_sys::SubLinkType::EXPR_SUBLINK;
        (*link).subselect = select.cast();
        (*link).location = -1;
        let (equals, ctid) = (
            pg_sys::TIDEqualOperator.into(),
            column(pg_sys::SelfItemPointerAttributeNumber, TIDOID),
        );
        let is_row = pg_sys::make_opclause(
            equals,
            pg_sys::BOOLOID,
            false,
            ctid.cast(),
            link.cast(),
            InvalidOid,
            InvalidOid,
        );
        let partition = column(pg_sys::TableOidAttributeNumber, OIDOID);
        Ok(pg_sys::make_and_qual(
            call(c"is_current_partition", pg_sys::BOOLOID, partition.cast())?,
            is_row.cast(),
        ))
    }
}

/// The planner's support function for `is_current_partition`. It replaces the `tableoid` of a leaf with its value.
#[pg_extern(sql = false)]
fn current_partition_support(request: Internal) -> Internal {
    let request = request
        .unwrap()
        .map_or(null_mut(), |it| it.cast_mut_ptr::<pg_sys::SupportRequestSimplify>());
    // SAFETY: the cast is used only after its tag was checked. The call has two arguments, whose columns belong to `root`.
    let simplified = || unsafe {
        let request = pg::nodes::is_a(request.cast(), NodeTag::T_SupportRequestSimplify)
            .then(|| &*request)?;
        let mut arguments = cells::<Node>((*request.fcall).args);
        let (cursor, column) = (arguments.next()?, OwnColumn::of(arguments.next()?)?);
        let root =
            request.root.as_ref().filter(|it| (column.entry as i32) < it.simple_rel_array_size)?;
        let entry = (*root.simple_rte_array.add(column.entry as usize)).as_ref()?;
        let is_of_leaf = i32::from(column.number) == pg_sys::TableOidAttributeNumber && !entry.inh;
        is_of_leaf.then(|| {
            make_call(
                (*request.fcall).funcid,
                pg_sys::BOOLOID,
                list_of([cursor, number_const(OIDOID, entry.relid.to_u32())]),
            )
        })
    };
    Internal::from(Some(pg_sys::Datum::from(simplified().unwrap_or(null_mut()))))
}

#[pg_extern(sql = false)]
fn is_current_partition(cursor: Option<&str>, leaf: Option<Oid>) -> bool {
    let leaf = leaf.unwrap_or_default();
    position(cursor, table_of(leaf)).or_raise().0 == leaf
}

function_info!(pg_finfo_current_row_wrapper);

/// `shardman.current_row(text, oid)`: the ctid of the newest version of a cursor's row in a sharded table.
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn current_row_wrapper(
    call: pg_sys::FunctionCallInfo,
) -> pg_sys::Datum {
    // SAFETY: PostgreSQL calls it as a strict function with these arguments; no destructor is live here.
    unsafe {
        pg::callback(|| {
            let arguments = (*call).args.as_slice(2);
            let (cursor, table) = (
                String::from_datum(arguments[0].value, false),
                Oid::from(arguments[1].value.value() as u32),
            );
            Ok(current_row(cursor.as_deref(), table)?.into_datum().required("a ctid")?)
        })
    }
}

fn current_row(cursor: Option<&str>, table: Oid) -> Result<ItemPointerData, Error> {
    let (leaf, mut ctid) = position(cursor, table)?;
    let newest = if syscache::relation_kind(leaf) == pg_sys::RELKIND_FOREIGN_TABLE
        && let Placement::Node(node) = Placement::of(leaf)?
    {
        let name = format!("{LEAF_SCHEMA}.{}", quote_identifier(&syscache::relation_name(leaf)));
        let found =
            RemoteQuery::call("newest_version", &[&name, &(item_pointer_to_u64(ctid) as i64)])
                .ask(node)?;
        found.optional::<i64>()?.map(|number| {
            u64_to_item_pointer(number as u64, &mut ctid);
            ctid
        })
    } else {
        tuples::newest_version(leaf, ctid)
    };
    Ok(newest.ok_or_else(|| {
        Report::not_supported("WHERE CURRENT OF cannot follow a row to another partition")
            .detail("The row has moved since the cursor returned it.")
            .hint("Change the row in one statement, or name it by its primary key.")
    })?)
}

/// Answers [`current_row`] of another node.
#[pg_extern(sql = false)]
fn newest_version(leaf: Oid, row: i64) -> Option<i64> {
    if !is_called_by_node("newest_version") {
        for_nodes_only().raise();
    }
    let mut ctid = ItemPointerData::default();
    u64_to_item_pointer(row as u64, &mut ctid);
    let newest = match syscache::relation_kind(leaf) {
        pg_sys::RELKIND_PARTITIONED_TABLE => range_ctids::newest_version(ctid).or_raise(),
        _ => tuples::newest_version(leaf, ctid),
    };
    newest.map(|it| item_pointer_to_u64(it) as i64)
}

fn table_of(rel: Oid) -> Oid {
    if syscache::is_partition(rel) { table_of(compat::partition_parent(rel)) } else { rel }
}

/// The leaf and the ctid of the row of `table` that a cursor has returned last. The errors are PostgreSQL's.
fn position(cursor: Option<&str>, table: Oid) -> Result<(Oid, ItemPointerData), Report> {
    let name = cursor.unwrap_or_default();
    let invalid = |what: &str| {
        Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_CURSOR_STATE,
            format!("cursor \"{name}\" {what}"),
        )
    };
    // SAFETY: text has no NUL, and a portal outlives a statement that does not close it.
    let portal = unsafe {
        pg_sys::GetPortalByName(CString::new(name).unwrap_or_default().as_ptr()).as_ref()
    };
    let Some(portal) = portal.filter(|_| cursor.is_some()) else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_CURSOR_NAME,
            format!("cursor \"{name}\" does not exist"),
        ));
    };
    if portal.strategy != pg_sys::PortalStrategy::PORTAL_ONE_SELECT {
        return Err(invalid("is not a SELECT query"));
    }
    // SAFETY: both pointers are null or belong to the portal.
    let Some(estate) = (unsafe { portal.queryDesc.as_ref().and_then(|it| it.estate.as_ref()) })
    else {
        return Err(invalid("is held from a previous transaction"));
    };
    // SAFETY: a running statement has its plan.
    if !unsafe { pg_sys::list_member_oid((*estate.es_plannedstmt).relationOids, table) } {
        return Err(invalid(&format!(
            "is not a simply updatable scan of table \"{}\"",
            syscache::relation_name(table)
        )));
    }
    if portal.atStart || portal.atEnd {
        return Err(invalid("is not positioned on a row"));
    }
    let count = if estate.es_rowmarks.is_null() { 0 } else { estate.es_range_table_size as usize };
    // SAFETY: the array has an entry for each of the range table, which is null or a row mark.
    let marks = (0..count).filter_map(|at| unsafe { (*estate.es_rowmarks.add(at)).as_ref() });
    // Under FOR KEY SHARE, other transactions could replace the row while the statement runs.
    let mut locked = marks.filter(|it| {
        it.markType <= pg_sys::RowMarkType::ROW_MARK_SHARE
            && it.curCtid.ip_posid != 0
            && table_of(it.relid) == table
    });
    let table = || syscache::relation_name(table);
    match (locked.next(), locked.next()) {
        (Some(mark), None) => Ok((mark.relid, mark.curCtid)),
        (Some(_), Some(_)) => Err(invalid(&format!(
            "has multiple FOR UPDATE/SHARE references to table \"{}\"",
            table()
        ))),
        (None, _) => Err(Report::not_supported(format!(
            "WHERE CURRENT OF needs a cursor that locks the rows of sharded table \"{}\"",
            table()
        ))
        .detail(format!("Cursor \"{name}\" does not keep the position of its row."))
        .hint("Declare the cursor FOR UPDATE.")),
    }
}
