//! `shardman.broadcast_all_sql`, `broadcast_sql` and `broadcast_query`: a text
//! that runs on every node, as the current user and in the user's transaction.

use std::ffi::CString;
use std::ptr::null_mut;

use cluster::NodeId;
use cluster::ddl::NodeCommand;
use fdw::session;
use pg::json::to_json;
use pg::rows::TextRow;
use pg::strings::text_of;
use pg::{OrRaise, Report, guc, rows, transaction};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::ddl::common::broadcast_state::Broadcasting;
use crate::ddl::common::statement_settings::current_settings;
use crate::node::identity::my_identity;
use crate::node::member_list::wait_for_returned_nodes;
use crate::rpc::peers;

#[pg_extern(sql = false)]
fn broadcast_all_sql(statement: &str) {
    run_everywhere(statement, true).or_raise()
}

#[pg_extern(sql = false)]
fn broadcast_sql(statement: &str) {
    run_everywhere(statement, false).or_raise()
}

fn run_everywhere(statement: &str, also_here: bool) -> Result<(), Report> {
    let _broadcasting = Broadcasting::begin()?;
    let mut others = all_other_nodes()?;
    if also_here {
        run_here(statement)?;
        // A node may have gone down or joined meanwhile.
        others = all_other_nodes()?;
    }
    others.iter().copied().try_for_each(pass_on_read_only)?;
    let (statement, settings) = (statement.to_owned(), current_settings());
    peers::send_command(&others, &NodeCommand::Run { statement, settings, is_partial: !also_here })
}

/// The other nodes, none of which may be down.
fn all_other_nodes() -> Result<Vec<NodeId>, Report> {
    my_identity()?;
    wait_for_returned_nodes()?;
    let registry = registry()?;
    if let Some(down) = registry.members().iter().find(|it| it.is_down) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("cannot broadcast a statement while node \"{}\" is down", down.name),
        )
        .detail("The node would not run it when it returns.")
        .hint("Retry when the node is back, or use shardman.broadcast_ddl for a schema change."));
    }
    peers::others_in(&registry)
}

/// Makes the transaction read-only on a node if it is here. Other statements need none of this, since this node's
/// executor sees them before they are sent.
fn pass_on_read_only(node: NodeId) -> Result<(), Report> {
    if transaction::is_read_only() {
        let remote = session::for_node(node)?;
        remote.mark_writer()?;
        remote.query("SET TRANSACTION READ ONLY", &[])?;
    }
    Ok(())
}

/// Runs a statement that another node has broadcast: below the top level, so that nothing is
/// trusted that the user could not do in a session of this node.
pub fn apply(
    statement: &str,
    settings: &[(String, String)],
    is_partial: bool,
) -> Result<(), Report> {
    let settings: Vec<_> = settings.iter().map(|(name, value)| (&**name, &**value)).collect();
    guc::with_settings(&settings, || {
        let _broadcasting = Broadcasting::received(is_partial);
        run_here(statement)
    })
}

/// Runs a statement through SPI. Other errors are raised, so an error code means that no function may run it.
fn run_here(statement: &str) -> Result<(), Report> {
    Spi::run(statement).map_err(|_| not_in_a_function())
}

/// The error for a statement that no function may run.
pub fn not_in_a_function() -> Report {
    Report::not_supported("cannot run this statement on other nodes")
        .hint("Transaction control and COPY are not possible here.")
}

/// The rows of a statement, each as a JSON array of texts and nulls.
#[pg_extern(sql = false)]
fn query_rows(statement: &str) -> SetOfIterator<'static, String> {
    let rows = rows_here(statement).or_raise();
    SetOfIterator::new(rows.iter().map(to_json).collect::<Result<Vec<_>, _>>().or_raise())
}

/// The rows of a statement on this node, each value as text.
#[allow(unsafe_code)]
pub fn rows_here(statement: &str) -> Result<Vec<TextRow>, Report> {
    let query = CString::new(statement).map_err(|_| {
        Report::new(PgSqlErrorCode::ERRCODE_SYNTAX_ERROR, "the statement contains a zero byte")
    })?;
    // SAFETY: the table and its descriptor live until SPI_finish, values are copied before.
    unsafe {
        pg_sys::SPI_connect();
        let code = pg_sys::SPI_execute(query.as_ptr(), false, 0);
        let mut rows = Vec::new();
        if code > 0 && !pg_sys::SPI_tuptable.is_null() {
            let table = &*pg_sys::SPI_tuptable;
            let columns = (*table.tupdesc).natts;
            for at in 0..table.numvals as usize {
                let tuple = *table.vals.add(at);
                let value = |column| {
                    let value = pg_sys::SPI_getvalue(tuple, table.tupdesc, column);
                    (!value.is_null()).then(|| text_of(value))
                };
                rows.push((1..=columns).map(value).collect());
            }
        }
        pg_sys::SPI_finish();
        if code < 0 {
            return Err(not_in_a_function());
        }
        Ok(rows)
    }
}

#[allow(unsafe_code)]
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_finfo_broadcast_query_wrapper() -> &'static pg_sys::Pg_finfo_record {
    const V1: pg_sys::Pg_finfo_record = pg_sys::Pg_finfo_record { api_version: 1 };
    &V1
}

/// `shardman.broadcast_query(statement, include_rgid)`: no Rust type stands for
/// rows whose columns the caller names.
#[allow(unsafe_code)]
#[allow(missing_docs)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn broadcast_query_wrapper(
    call: pg_sys::FunctionCallInfo,
) -> pg_sys::Datum {
    // SAFETY: PostgreSQL calls it as a function of (text, boolean), strict; no
    // destructor is live here.
    unsafe { pg::callback(|| Ok(broadcast_query(call)?)) }
}

#[allow(unsafe_code)]
unsafe fn broadcast_query(call: pg_sys::FunctionCallInfo) -> Result<pg_sys::Datum, Report> {
    // SAFETY: `call` has two arguments, which are not null because the function is strict.
    unsafe {
        let arguments = (*call).args.as_slice(2);
        let statement = String::from_datum(arguments[0].value, false).unwrap_or_default();
        let include_node = bool::from_datum(arguments[1].value, false).unwrap_or_default();
        fill(call, rows_everywhere(&statement, include_node)?)
    }
}

/// Returns rows from a function that returns a set of records.
///
/// # Safety
/// `call` is that of such a function.
#[allow(unsafe_code)]
pub unsafe fn fill(
    call: pg_sys::FunctionCallInfo,
    rows: Vec<TextRow>,
) -> Result<pg_sys::Datum, Report> {
    // SAFETY: `call` is that of a set-returning function, and InitMaterializedSRF sets up its result info.
    unsafe {
        pg_sys::InitMaterializedSRF(call, pg_sys::MAT_SRF_USE_EXPECTED_DESC);
        let result: *mut pg_sys::ReturnSetInfo = (*call).resultinfo.cast();
        let descriptor = (*result).setDesc;
        let wanted = (*descriptor).natts as usize;
        let input = pg_sys::TupleDescGetAttInMetadata(descriptor);
        for row in rows {
            if row.len() != wanted {
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_DATATYPE_MISMATCH,
                    "the column definition list does not fit the rows of the query",
                )
                .detail(format!("It names {wanted} columns; the rows have {}.", row.len())));
            }
            let texts: Vec<_> = row
                .into_iter()
                .map(|value| value.map(|value| CString::new(value).unwrap_or_default()))
                .collect();
            let mut pointers: Vec<_> = texts
                .iter()
                .map(|text| text.as_ref().map_or(null_mut(), |t| t.as_ptr().cast_mut()))
                .collect();
            let tuple = pg_sys::BuildTupleFromCStrings(input, pointers.as_mut_ptr());
            pg_sys::tuplestore_puttuple((*result).setResult, tuple);
        }
        (*call).isnull = true;
        Ok(pg_sys::Datum::from(0))
    }
}

fn rows_everywhere(statement: &str, include_node: bool) -> Result<Vec<TextRow>, Report> {
    let _broadcasting = Broadcasting::begin()?;
    let registry = registry()?;
    for down in registry.members().iter().filter(|it| it.is_down) {
        warning!("node \"{}\" is down, and does not run the query", down.name);
    }
    let mut all = Vec::new();
    for member in registry.members().iter().filter(|member| member.is_active) {
        let node = include_node.then(|| Some(member.id.to_string()));
        let rows = rows_of(member.id, statement)?;
        all.extend(
            rows.into_iter().map(|row| node.iter().cloned().chain(row).collect::<TextRow>()),
        );
    }
    Ok(all)
}

/// The rows of a statement on one node alone.
pub fn rows_on(node: NodeId, statement: &str) -> Result<Vec<TextRow>, Report> {
    let _broadcasting = Broadcasting::begin()?.partial();
    rows_of(node, statement)
}

fn rows_of(node: NodeId, statement: &str) -> Result<Vec<TextRow>, Report> {
    if node == my_identity()?.node_id {
        return rows_here(statement);
    }
    pass_on_read_only(node)?;
    let remote = session::for_node(node)?;
    remote.mark_writer()?;
    let rows = remote.query("SELECT shardman.query_rows($1)", &[Some(statement)])?;
    let rows = rows::parse_all::<String>(&rows)?.into_iter();
    rows.map(|row| serde_json::from_str::<TextRow>(&row).map_err(unreadable)).collect()
}

fn unreadable(error: serde_json::Error) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, "could not read rows of another node")
        .detail(error.to_string())
}
