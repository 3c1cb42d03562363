//! The functions by which nodes exchange rows: see `fdw::node_statement`.

use cluster::sharding::Exchange;
use cluster::{NodeId, TableId};
use fdw::node_statement::{self, KeptPart};
use pg::functions::elements;
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::node::session_kind::is_node_session;

const V1: pg_sys::Pg_finfo_record = pg_sys::Pg_finfo_record { api_version: 1 };

#[allow(unsafe_code)]
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_finfo_scatter_wrapper() -> &'static pg_sys::Pg_finfo_record {
    &V1
}

/// The transition function of `shardman.scatter`: its arguments are of any types.
#[allow(unsafe_code)]
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn scatter_wrapper(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: PostgreSQL passes the arguments of the aggregate's transition function.
    unsafe { node_statement::scatter(call) }
}

#[allow(unsafe_code)]
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_finfo_scattered_wrapper() -> &'static pg_sys::Pg_finfo_record {
    &V1
}

/// The final function of `shardman.scatter`.
#[allow(unsafe_code)]
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn scattered_wrapper(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: PostgreSQL passes the arguments of the aggregate's final function.
    unsafe { node_statement::finish_scattering(call) }
}

/// `shardman.exchanged(…)`: runs only where no plan node stands in its place.
#[pg_extern(sql = false)]
fn exchanged() {
    Report::not_supported("cannot call exchanged() outside of a statement from another node")
        .detail("Nodes call this function to run parts of a statement.")
        .raise()
}

/// Names a new exchange.
#[pg_extern(sql = false)]
fn begin_exchange(colocation_group: i64) -> String {
    let id = u64::from_ne_bytes(pg::random::bytes().or_raise());
    let registry = registry().or_raise();
    let placement = registry.nodes_by_remainder(TableId(colocation_group as u64));
    Exchange { id, placement: placement.to_vec() }.to_string()
}

fn id_of(exchange: &str) -> u64 {
    let wrong = || {
        let invalid = PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE;
        Report::new(invalid, format!("there is no exchange \"{exchange}\""))
            .detail("The name of an exchange is a hexadecimal number.")
    };
    u64::from_str_radix(exchange, 16).map_err(|_| wrong()).or_raise()
}

/// The rows of an exchange that this server keeps for a node, in blocks.
#[allow(unsafe_code)]
#[pg_extern(sql = false)]
fn kept_rows(
    exchange: &str,
    relation: i32,
    node: i32,
    tablespaces: Vec<Option<i64>>,
) -> SetOfIterator<'static, Vec<u8>> {
    if !is_node_session() {
        Report::new(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "only nodes may fetch rows that are exchanged",
        )
        .detail("Nodes call this function to run parts of a statement.")
        .raise()
    }
    let tablespaces: Vec<u32> =
        elements(tablespaces).or_raise().into_iter().map(|oid| oid as u32).collect();
    let (id, node) = (id_of(exchange), NodeId(node as u32));
    // SAFETY: the transaction's memory context outlives this statement.
    let part =
        unsafe { KeptPart::open(id, relation, &tablespaces, node, pg_sys::TopTransactionContext) };
    let mut part = Some(part.or_raise());
    SetOfIterator::new(std::iter::from_fn(move || {
        let open = part.as_mut()?;
        let Some(size) = open.next_size().map_err(Report::from).or_raise() else {
            part.take()?.close();
            return None;
        };
        let mut block = vec![0; size];
        open.take(&mut block).map_err(Report::from).or_raise();
        Some(block)
    }))
}

/// Deletes what this session keeps of an exchange.
#[pg_extern(sql = false)]
fn end_exchange(exchange: &str) {
    node_statement::end_exchange(id_of(exchange));
}
