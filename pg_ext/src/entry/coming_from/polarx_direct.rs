//! polarx: `EXECUTE polarx_direct('node', 'statement')`.
//!
//! PostgreSQL takes it for a prepared statement. So one is made, before anybody asks what it
//! returns: a query of `shardman.node_query` with the columns that the node names.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ffi::{CStr, CString};

use cluster::identifier::quote_identifier;
use pg::Report;
use pg::lists::cells;
use pg::strings::text_of;
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use crate::catalog::database;

const NAME: &CStr = c"polarx_direct";
/// A driver may run them again.
const KEPT: usize = 100;

#[derive(Default)]
struct Made {
    count: u64,
    names: VecDeque<CString>,
}

thread_local! {
    static MADE: RefCell<Made> = RefCell::default();
}

/// Looks at an EXECUTE that has been analysed, and has it run what it means.
///
/// # Safety
/// `statement` is valid.
pub unsafe fn resolve(statement: *mut pg_sys::ExecuteStmt) -> Result<(), Report> {
    // SAFETY: the caller's; the grammar sets the name. The new one lives as long as the tree.
    unsafe {
        if CStr::from_ptr((*statement).name) != NAME
            || !database::in_cluster_database()
            || !pg_sys::FetchPreparedStatement((*statement).name, false).is_null()
        {
            return Ok(());
        }
        let literals = cells::<pg_sys::Node>((*statement).params).map(|node| literal(node));
        let literals = literals.collect::<Option<Vec<_>>>();
        let Some([node, query]) = literals.as_deref() else {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_SYNTAX_ERROR,
                "polarx_direct takes the name of a node and a statement, both in quotes",
            )
            .hint("Write for example EXECUTE polarx_direct('node2', 'SELECT 1')."));
        };
        // Nothing has been run yet. An error leaves it to the transaction's end.
        pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        let name = make(node, query)?;
        pg_sys::PopActiveSnapshot();
        (*statement).name = pg_sys::pstrdup(name.as_ptr());
        (*statement).params = std::ptr::null_mut();
    }
    Ok(())
}

/// SAFETY: an expression as parsed.
unsafe fn literal(node: *mut pg_sys::Node) -> Option<String> {
    // SAFETY: the caller's; casts follow the tags.
    unsafe {
        if (*node).type_ != pg_sys::NodeTag::T_A_Const {
            return None;
        }
        let constant: *mut pg_sys::A_Const = node.cast();
        let value = &(*constant).val;
        let is_text = !(*constant).isnull && value.node.type_ == pg_sys::NodeTag::T_String;
        is_text.then(|| text_of(value.sval.sval))
    }
}

/// Prepares the query and returns its name.
fn make(node: &str, query: &str) -> Result<CString, Report> {
    let columns = Spi::connect(|client| {
        let sql = "SELECT name, type FROM shardman.query_columns($1, $2)";
        let rows = client.select(sql, None, &[node.into(), query.into()])?;
        let read = |row: pgrx::spi::SpiHeapTupleData| {
            let value = |at| Ok::<_, Report>(row.get::<String>(at)?.unwrap_or_default());
            Ok::<_, Report>((value(1)?, value(2)?))
        };
        rows.map(read).collect::<Result<Vec<_>, _>>()
    })?;
    // Two may have the same name, but not in the list; which must not be empty, while a statement
    // without columns has no rows either.
    let mut listed = Vec::new();
    let mut shown = Vec::new();
    for (at, (name, kind)) in (1..).zip(&columns) {
        listed.push(format!("c{at} {kind}"));
        shown.push(format!("c{at} AS {}", quote_identifier(name)));
    }
    if columns.is_empty() {
        listed.push("nothing pg_catalog.text".to_owned());
    }
    let (listed, shown) = (listed.join(", "), shown.join(", "));
    let (old, name) = MADE.with_borrow_mut(|made| {
        made.count += 1;
        let name = CString::new(format!("polarx_direct {}", made.count)).unwrap_or_default();
        made.names.push_back(name.clone());
        let old = if made.names.len() > KEPT { made.names.pop_front() } else { None };
        (old, name)
    });
    if let Some(old) = old {
        // SAFETY: no error if it is gone.
        unsafe { pg_sys::DropPreparedStatement(old.as_ptr(), false) };
    }
    let (node, query) = (quote_literal(node), quote_literal(query));
    Spi::run(&format!(
        "PREPARE \"{}\" AS SELECT {shown} FROM shardman.node_query({node}, {query}) AS t({listed})",
        name.to_string_lossy()
    ))?;
    Ok(name)
}
