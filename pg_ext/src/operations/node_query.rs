//! `shardman.node_query`: a statement that runs on one node, as the caller and in the
//! caller's transaction.

use std::ffi::CString;

use cluster::NodeId;
use pg::lists::cells;
use pg::strings::text_of;
use pg::{OrRaise, Report, compat};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::ddl::propagation::broadcast::{fill, not_in_a_function, rows_on};
use crate::node::identity::my_identity;
use crate::rpc::query::RemoteQuery;

#[allow(unsafe_code)]
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_finfo_node_query_wrapper() -> &'static pg_sys::Pg_finfo_record {
    const V1: pg_sys::Pg_finfo_record = pg_sys::Pg_finfo_record { api_version: 1 };
    &V1
}

/// `shardman.node_query(node, statement)`.
#[allow(unsafe_code)]
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn node_query_wrapper(
    call: pg_sys::FunctionCallInfo,
) -> pg_sys::Datum {
    // SAFETY: PostgreSQL calls it as a strict function of (text, text) that returns records; no
    // destructor is live here.
    unsafe {
        pg::callback(|| {
            let arguments = (*call).args.as_slice(2);
            let node = String::from_datum(arguments[0].value, false).unwrap_or_default();
            let statement = String::from_datum(arguments[1].value, false).unwrap_or_default();
            Ok(fill(call, rows_on(node_named(&node)?, &statement)?)?)
        })
    }
}

/// Names and types of the columns that a statement returns on a node; types that every server
/// has, and text for others.
#[pg_extern(sql = false)]
fn query_columns(
    node: &str,
    statement: &str,
) -> TableIterator<'static, (name!(name, String), name!(type, String))> {
    TableIterator::new(node_named(node).and_then(|node| columns_on(node, statement)).or_raise())
}

fn columns_on(node: NodeId, statement: &str) -> Result<Vec<(String, String)>, Report> {
    if node == my_identity()?.node_id {
        return columns_here(statement);
    }
    let sql = "SELECT name, type FROM shardman.query_columns($1, $2)";
    RemoteQuery::new(sql, &[&node, &statement]).ask(node)?.all()
}

/// The column names and types of the last command in `statement` that returns rows.
#[allow(unsafe_code)]
fn columns_here(statement: &str) -> Result<Vec<(String, String)>, Report> {
    let statement = CString::new(statement).map_err(|_| not_in_a_function())?;
    // SAFETY: the plan and its descriptors live until `SPI_finish`, and the results are copied before that.
    unsafe {
        pg_sys::SPI_connect();
        let plan = pg_sys::SPI_prepare(statement.as_ptr(), 0, std::ptr::null_mut());
        let mut columns = Vec::new();
        if !plan.is_null() {
            let sources = pg_sys::SPI_plan_get_plan_sources(plan);
            for source in cells::<pg_sys::CachedPlanSource>(sources) {
                let descriptor = (*source).resultDesc;
                if descriptor.is_null() {
                    continue;
                }
                let attributes = compat::attributes(descriptor);
                let column = |it: &pg_sys::FormData_pg_attribute| {
                    let is_common = it.atttypid.to_u32() < pg_sys::FirstNormalObjectId;
                    let type_oid = if is_common { it.atttypid } else { pg_sys::TEXTOID };
                    let name = text_of(it.attname.data.as_ptr());
                    (name, text_of(pg_sys::format_type_with_typemod(type_oid, -1)))
                };
                columns = attributes.iter().map(column).collect();
            }
        }
        pg_sys::SPI_finish();
        if plan.is_null() { Err(not_in_a_function()) } else { Ok(columns) }
    }
}

/// A member by its name or number.
fn node_named(node: &str) -> Result<NodeId, Report> {
    my_identity()?;
    let registry = registry()?;
    let is_it = |name: &str, id: NodeId| name == node || id.to_string() == node;
    let found = registry.members().iter().find(|member| is_it(&member.name, member.id));
    found.map(|member| member.id).ok_or_else(|| {
        let code = PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT;
        Report::new(code, format!("node \"{node}\" does not exist")).hint("Look at shardman.nodes.")
    })
}
