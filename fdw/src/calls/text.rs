//! The statement that a node gets for a call. Its parameters are the input arguments, in their order.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::compat::attributes;
use pg::lists::cells;
use pg::strings::{bytes_of, name_of, quote_identifier};
use pgrx::pg_sys::{self, NodeTag};

use super::shape::{Call, Form};

/// `None` if the statement computes something from the function's result.
pub(super) fn statement_for(call: Call) -> Option<Vec<u8>> {
    let function = function_with_arguments(call);
    Some(match call.form {
        Form::Procedure(_) => [b"CALL ", &*function].concat(),
        Form::Selected(_) => [b"SELECT ", &*function].concat(),
        Form::Scanned(_) => {
            let (columns, alias) = scanned_columns(call)?;
            [b"SELECT ", &*columns.join(&b','), b" FROM ", &function, b" AS ", alias].concat()
        }
    })
}

fn function_with_arguments(call: Call) -> Vec<u8> {
    let function = call.function();
    // SAFETY: guarded lookups of a function that the statement has resolved. `get_func_arg_info` gives `count` types,
    // and as many modes unless all arguments are inputs.
    unsafe {
        let cache = pg_sys::SysCacheIdentifier::PROCOID as i32;
        let row = pg_sys::SearchSysCache1(cache, function.into());
        let (mut types, mut names, mut modes) = (null_mut(), null_mut(), null_mut());
        let count = match row.is_null() {
            true => 0,
            false => pg_sys::get_func_arg_info(row, &mut types, &mut names, &mut modes),
        };
        if !row.is_null() {
            pg_sys::ReleaseSysCache(row);
        }
        let (mut arguments, mut inputs) = (Vec::new(), 0);
        for at in 0..count as usize {
            let mode = if modes.is_null() { pg_sys::PROARGMODE_IN } else { *modes.add(at) as u8 };
            let value = match mode {
                pg_sys::PROARGMODE_OUT if matches!(call.form, Form::Procedure(_)) => "NULL".into(),
                pg_sys::PROARGMODE_OUT | pg_sys::PROARGMODE_TABLE => continue,
                _ => {
                    inputs += 1;
                    let is_variadic = mode == pg_sys::PROARGMODE_VARIADIC;
                    format!("{}${inputs}", if is_variadic { "VARIADIC " } else { "" })
                }
            };
            arguments.push(cast(value.as_bytes(), *types.add(at)));
        }
        let schema = bytes_of(pg_sys::get_namespace_name(pg_sys::get_func_namespace(function)));
        let name = quote_identifier(&bytes_of(pg_sys::get_func_name(function)));
        [&*quote_identifier(&schema), b".", &name, b"(", &arguments.join(&b','), b")"].concat()
    }
}

/// The select list of a scan, and the alias for its function.
fn scanned_columns(call: Call) -> Option<(Vec<Vec<u8>>, &'static [u8])> {
    // SAFETY: the plan is a FunctionScan, whose Vars refer to the columns of the function's result.
    unsafe {
        let mut row = null_mut();
        pg_sys::get_expr_result_type(call.expression.cast(), null_mut(), &mut row);
        let column = |entry: *mut pg_sys::TargetEntry| {
            let is_column = pg::nodes::is_a((*entry).expr.cast(), NodeTag::T_Var);
            let column = is_column.then(|| &*(*entry).expr.cast::<pg_sys::Var>())?;
            let at = usize::try_from(column.varattno - 1).ok()?;
            let name = match row.is_null() {
                true => b"c".to_vec(),
                false => quote_identifier(&name_of(&attributes(row).get(at)?.attname)),
            };
            // A row type may be another one on the node.
            Some(cast(&[b"t.", &*name].concat(), column.vartype))
        };
        let columns = cells((*(*call.plan).planTree).targetlist).map(column);
        Some((columns.collect::<Option<_>>()?, if row.is_null() { b"t(c)" } else { b"t" }))
    }
}

fn cast(value: &[u8], kind: pg_sys::Oid) -> Vec<u8> {
    // A cast to "character" or "bit" without a length would cut the value to one.
    let flags = (pg_sys::FORMAT_TYPE_TYPEMOD_GIVEN | pg_sys::FORMAT_TYPE_FORCE_QUALIFY) as u16;
    // SAFETY: a guarded lookup that returns a palloc'd name.
    let kind = unsafe { bytes_of(pg_sys::format_type_extended(kind, -1, flags)) };
    [value, b"::", &kind].concat()
}
