//! Reports which parameters or literals of a gateway's statement are its key.
//!
//! The report is only advice, since any node can run the statement. So a cast or a collation that changes the hash may
//! be overlooked.
#![allow(unsafe_code)]

use cluster::TableId;
use cluster::gateway::{Effects, Key, KeyType, ROUTE, Route, Source};
use pg::lists::{cells, oids};
use pg::nodes::is_a;
use pg::{Report, syscache};
use pgrx::pg_sys::{Node, NodeTag, Query};
use pgrx::prelude::*;

use crate::catalog::{distributed_functions, registry};
use crate::rpc::node_session::report_status;

/// Reports the key that the router has found. `values` are its expressions, with null for NULL.
///
/// # Safety
/// `query` is being planned, and `values` are expressions of it.
pub unsafe fn report_key(
    query: *mut Query,
    table: pg_sys::Oid,
    values: &[*mut Node],
) -> Result<(), Report> {
    let group = registry()?.table_of(table).map(|it| it.group_id);
    // SAFETY: `query` and `values` are valid.
    unsafe { report(effects_of(query), group.and_then(|group| key_of(group, values))) }
}

/// Reports that a statement without a key may run anywhere, if it uses a managed table.
///
/// # Safety
/// `query` is about to be planned.
pub unsafe fn report_keyless(query: *mut Query) -> Result<(), Report> {
    let (mut relations, mut items, mut depends_on_role) = Default::default();
    // SAFETY: `query` is rewritten, and the guarded call makes a new list of OIDs.
    unsafe {
        let (list, items) = (&raw mut relations, &raw mut items);
        pg_sys::extract_query_dependencies(query.cast(), list, items, &raw mut depends_on_role);
        let registry = registry()?;
        if oids(relations).into_iter().any(|rel| registry.managed_id(rel).is_some()) {
            report(effects_of(query), None)?;
        }
    }
    Ok(())
}

/// Reports the key of a statement that only calls a distributed function. Its plan no longer shows where that was.
///
/// # Safety
/// `query` has just been analysed.
pub unsafe fn report_call(query: *mut Query) -> Result<(), Report> {
    // SAFETY: `query` is valid, and so are the arguments of its call.
    unsafe {
        let Some((call, effects)) = call_of(query) else { return Ok(()) };
        let Some(declared) = distributed_functions::find((*call).funcid)? else { return Ok(()) };
        let value = cells::<Node>((*call).args).nth(declared.key);
        report(effects, value.and_then(|value| key_of(declared.group, &[value])))
    }
}

fn report(effects: Effects, key: Option<Key>) -> Result<(), Report> {
    let text = serde_json::to_string(&Route { effects, key })
        .map_err(|error| Report::internal(format!("could not write a route: {error}")))?;
    report_status(ROUTE, &text);
    Ok(())
}

/// The call of a user's function in `CALL p(…)`, `SELECT f(…)` or `SELECT … FROM f(…)`.
///
/// SAFETY: `query` is valid.
unsafe fn call_of(query: *mut Query) -> Option<(*mut pg_sys::FuncExpr, Effects)> {
    // SAFETY: each cast follows the tag or the kind of the list.
    unsafe {
        if is_a((*query).utilityStmt, NodeTag::T_CallStmt) {
            let call = (*(*query).utilityStmt.cast::<pg_sys::CallStmt>()).funcexpr;
            return Some((call, Effects::Commits));
        }
        let value: *mut Node = match cells::<pg_sys::RangeTblEntry>((*query).rtable).next() {
            None => (*cells::<pg_sys::TargetEntry>((*query).targetList).next()?).expr.cast(),
            Some(from) => (*cells::<pg_sys::RangeTblFunction>((*from).functions).next()?).funcexpr,
        };
        let call = is_a(value, NodeTag::T_FuncExpr).then(|| value.cast::<pg_sys::FuncExpr>())?;
        ((*call).funcid.to_u32() >= pg_sys::FirstNormalObjectId).then_some((call, Effects::Writes))
    }
}

/// SAFETY: `query` is valid.
unsafe fn effects_of(query: *mut Query) -> Effects {
    // SAFETY: the guarded call only reads the query, with its sub-selects.
    let only_reads = unsafe {
        (*query).commandType == pg_sys::CmdType::CMD_SELECT
            && !(*query).hasModifyingCTE
            && !pg_sys::contain_volatile_functions(query.cast())
    };
    if only_reads { Effects::None } else { Effects::Writes }
}

/// SAFETY: each value is null or a valid expression.
unsafe fn key_of(group: TableId, values: &[*mut Node]) -> Option<Key> {
    // SAFETY: each value is null or a valid expression.
    let columns = values.iter().map(|value| unsafe { column_of(*value) });
    Some(Key { group, columns: columns.collect::<Option<_>>()? })
}

/// SAFETY: `value` is null or a valid expression.
unsafe fn column_of(value: *mut Node) -> Option<(KeyType, Source)> {
    // SAFETY: each cast follows the tag.
    unsafe {
        let tag = value.as_ref()?.type_;
        let kind = match syscache::base_type(pg_sys::exprType(value)) {
            pg_sys::INT2OID | pg_sys::INT4OID | pg_sys::INT8OID => KeyType::Integer,
            pg_sys::TEXTOID | pg_sys::VARCHAROID => KeyType::Text,
            pg_sys::UUIDOID => KeyType::Uuid,
            _ => return None,
        };
        let argument: *mut Node = match tag {
            NodeTag::T_Const => {
                let at = usize::try_from((*value.cast::<pg_sys::Const>()).location).ok()?;
                return Some((kind, Source::Literal(at)));
            }
            NodeTag::T_Param => {
                let number = (*value.cast::<pg_sys::Param>()).paramid;
                return Some((kind, Source::Parameter(usize::try_from(number - 1).ok()?)));
            }
            NodeTag::T_RelabelType => (*value.cast::<pg_sys::RelabelType>()).arg.cast(),
            NodeTag::T_CoerceToDomain => (*value.cast::<pg_sys::CoerceToDomain>()).arg.cast(),
            NodeTag::T_FuncExpr => {
                let call = &*value.cast::<pg_sys::FuncExpr>();
                let is_cast = call.funcformat != pg_sys::CoercionForm::COERCE_EXPLICIT_CALL;
                cells(call.args).next().filter(|_| is_cast)?
            }
            _ => return None,
        };
        column_of(argument).filter(|(inner, _)| *inner == kind)
    }
}
