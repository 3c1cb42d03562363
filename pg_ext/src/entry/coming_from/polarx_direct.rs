//! polarx: `EXECUTE polarx_direct('node', 'statement')`.
//!
//! PostgreSQL takes it for a prepared statement. So one is made, before anybody asks what it
//! returns: a query of `shardman.node_query` with the columns that the node names.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ffi::{CStr, CString};

use cluster::identifier::quote_identifier;
use pg::lists::cells;
use pg::strings::text_of;
use pg::{Report, rows};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use crate::catalog::database;

const NAME: &CStr = c"polarx_direct";
/// The number of prepared statements that are kept, because a driver may run them again.
const MAX_PREPARED: usize = 100;

#[derive(Default)]
struct Prepared {
    count: u64,
    names: VecDeque<CString>,
}

thread_local! {
    static PREPARED: RefCell<Prepared> = RefCell::default();
}

/// Redirects an analysed `EXECUTE polarx_direct` to a statement that is prepared for it.
///
/// # Safety
/// `statement` is valid.
pub unsafe fn resolve(statement: *mut pg_sys::ExecuteStmt) -> Result<(), Report> {
    // SAFETY: the grammar sets the name. The new one lives as long as the tree.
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
        // No snapshot is active yet. After an error the transaction's abort pops this one.
        pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        let name = prepare(node, query)?;
        pg_sys::PopActiveSnapshot();
        (*statement).name = pg_sys::pstrdup(name.as_ptr());
        (*statement).params = std::ptr::null_mut();
    }
    Ok(())
}

/// SAFETY: an expression as parsed.
unsafe fn literal(node: *mut pg_sys::Node) -> Option<String> {
    // SAFETY: `node` is a valid parse node, and casts follow the tags.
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
fn prepare(node: &str, query: &str) -> Result<CString, Report> {
    let sql = "SELECT name, type FROM shardman.query_columns($1, $2)";
    let columns = rows::select::<(String, String)>(sql, &[node.into(), query.into()])?;
    // Result columns may share a name, but those of a column definition list may not. The list must not be empty
    // either; a statement without columns has no rows.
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
    let (old, name) = PREPARED.with_borrow_mut(|all| {
        all.count += 1;
        let name = CString::new(format!("polarx_direct {}", all.count)).unwrap_or_default();
        all.names.push_back(name.clone());
        let old = if all.names.len() > MAX_PREPARED { all.names.pop_front() } else { None };
        (old, name)
    });
    if let Some(old) = old {
        // SAFETY: `old` is a C string, and a statement that is gone raises no error.
        unsafe { pg_sys::DropPreparedStatement(old.as_ptr(), false) };
    }
    let (node, query) = (quote_literal(node), quote_literal(query));
    Spi::run(&format!(
        "PREPARE \"{}\" AS SELECT {shown} FROM shardman.node_query({node}, {query}) AS t({listed})",
        name.to_string_lossy()
    ))?;
    Ok(name)
}
