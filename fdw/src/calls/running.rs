//! Evaluates a call's arguments, sends it to the node of its key, and gives the rows to the client.
#![allow(unsafe_code)]

use std::rc::Rc;

use cluster::NodeId;
use pg::compat::{self, attributes};
use pg::lists::cells;
use pg::{Error, functions, syscache};
use pgrx::pg_sys;

use super::key::KeyHash;
use super::shape::{Call, Form, is_users};
use super::text::statement_for;
use crate::cluster_map::local_node;
use crate::session::{Delegated, Request, Statement, delegate};
use crate::transport::{Outage, Phase, RowBuffer};
use crate::types::{
    ColumnReader, EncodingGuard, Format, ParameterWriter, RowReader, TransmissionModes,
    find_within, wire_format,
};

/// What is known of a distributed function.
pub struct Distributed<'a> {
    /// The key's place among the input arguments, from 0.
    pub key: usize,
    /// How the key is hashed.
    pub hash: KeyHash,
    /// The node for each remainder of that hash.
    pub nodes: &'a [NodeId],
    /// Computes what the node has to agree on, which it compares with its own.
    pub fingerprint: &'a dyn Fn() -> String,
}

/// Why a call is to run in the client's session.
pub enum Declined {
    /// Its key belongs to this node, or is null.
    IsHere,
    /// It was not sent, for this reason.
    NotSent(&'static str),
    /// The node could not be reached or has rolled the call back, with this message.
    ByNode(NodeId, String),
}

/// Runs a call that [is all of its transaction](Call::is_whole_transaction) on the node of its key, unless `is_avoided` holds for that.
pub fn run_elsewhere(
    call: Call,
    function: &Distributed<'_>,
    is_avoided: impl FnOnce(NodeId) -> bool,
) -> Result<Result<(), Declined>, Error> {
    // SAFETY: `call` belongs to the statement that is about to run.
    let arguments: Vec<*mut pg_sys::Expr> = unsafe {
        if functions::calls_any((*call.expression).args.cast(), must_run_once) {
            return Ok(Err(Declined::NotSent("an argument calls a volatile or a user's function")));
        }
        cells((*call.expression).args).collect()
    };
    let evaluator = Evaluator::new(call);
    let Some(node) = node_of_key(function, &arguments, &evaluator)? else {
        return Ok(Err(Declined::IsHere));
    };
    if Outage::of(node).phase != Phase::Over || is_avoided(node) {
        return Ok(Err(Declined::NotSent("its node is down, or has just declined a call")));
    }
    let row = result_row(call);
    if let Some(reason) = why_different(call, row) {
        return Ok(Err(Declined::NotSent(reason)));
    }
    let Some(sql) = statement_for(call) else {
        return Ok(Err(Declined::NotSent("the query does more than select columns of the result")));
    };
    let (writers, parameters) = evaluator.write(&arguments);
    let statement = Statement {
        types: writers.iter().map(ParameterWriter::type_oid).collect(),
        parameter_formats: writers.iter().map(|it| it.format().code()).collect(),
        result_formats: Rc::new([Format::Binary.code()]),
        ..Statement::prepared(sql.into())
    };
    let request =
        Request { portal: &(function.fingerprint)(), ..Request::new(&statement, &parameters) };
    Ok(match delegate(node, &request)? {
        Delegated::Done(rows) => Ok(send_rows(call, row, &rows)?),
        Delegated::Declined(message) => Err(Declined::ByNode(node, message)),
    })
}

/// The arguments of a call that stays here are evaluated again.
fn must_run_once(function: pg_sys::Oid) -> bool {
    is_users(function) || syscache::volatility(function) == pg_sys::PROVOLATILE_VOLATILE
}

/// The node of the key, if that is another one.
fn node_of_key(
    function: &Distributed<'_>,
    arguments: &[*mut pg_sys::Expr],
    evaluator: &Evaluator,
) -> Result<Option<NodeId>, Error> {
    let key = arguments.get(function.key).and_then(|key| evaluator.evaluate(*key));
    // SAFETY: the hash was chosen for the type of this argument.
    let hash = key.map(|key| unsafe { function.hash.hash(key) });
    let remainder = hash.and_then(|hash| hash.checked_rem(function.nodes.len() as u64));
    let here = local_node()?;
    Ok(remainder.map(|at| function.nodes[at as usize]).filter(|node| Some(*node) != here))
}

/// The row that the client gets; null for a procedure without output arguments.
fn result_row(call: Call) -> pg_sys::TupleDesc {
    // SAFETY: the pointers belong to the statement that is about to run.
    unsafe {
        match call.form {
            Form::Procedure(statement) => pg_sys::CallStmtResultDesc(statement),
            Form::Selected(query) | Form::Scanned(query) => (*query).tupDesc,
        }
    }
}

/// What would make a delegated call differ from one that runs here.
fn why_different(call: Call, row: pg_sys::TupleDesc) -> Option<&'static str> {
    // SAFETY: `row` is null or valid, and the other reads are of this backend's variables.
    unsafe {
        let columns = if row.is_null() { &[] } else { attributes(row) };
        let mut types = columns.iter().map(|it| it.atttypid).filter(|it| *it != pg_sys::VOIDOID);
        let is_converted = pg_sys::pg_get_client_encoding() != pg_sys::GetDatabaseEncoding();
        let arguments =
            cells::<pg_sys::Node>((*call.expression).args).map(|it| pg_sys::exprType(it));
        let collation = (*call.expression).inputcollid;
        if !compat::may_execute(call.function()) {
            Some("the user may not execute it")
        } else if ![pg_sys::InvalidOid, pg_sys::DEFAULT_COLLATION_OID].contains(&collation) {
            Some("an argument has a collation of its own")
        } else if !pg_sys::standard_conforming_strings
            || !pg_sys::Array_nulls
            || pg::guc::value_of(c"xmloption") != "content"
        {
            Some("standard_conforming_strings, array_nulls or xmloption is not at its default")
        } else if arguments
            .chain(types.clone())
            .any(|it| find_within(it, &does_not_travel).is_some())
        {
            Some("an argument or the result has a type whose values may change on the way")
        } else if is_converted && types.clone().next().is_some() {
            // A conversion could fail after the commit.
            Some("the result would be converted to the client's encoding")
        } else if types.any(|it| wire_format(syscache::base_type(it)) == Format::Text) {
            // The session's styles of output may lose something of such a value.
            Some("a column of the result is not of a built-in type or an enum")
        } else {
            None
        }
    }
}

/// An OID names another object on the node, text does not give back each `tsquery` or `xml`, and nothing reads a
/// `pg_node_tree`.
fn does_not_travel(scalar: pg_sys::Oid) -> bool {
    use pg_sys::{OIDOID, PG_NODE_TREEOID, TSQUERYOID, XMLOID};
    matches!(scalar, OIDOID | PG_NODE_TREEOID | TSQUERYOID | XMLOID)
}

/// Evaluates arguments. Its memory goes with the statement's.
struct Evaluator(*mut pg_sys::EState);

impl Evaluator {
    fn new(call: Call) -> Evaluator {
        // SAFETY: the parameters outlive the state.
        unsafe {
            let state = pg_sys::CreateExecutorState();
            (*state).es_param_list_info = call.parameters;
            Evaluator(state)
        }
    }

    fn evaluate(&self, argument: *mut pg_sys::Expr) -> Option<pg_sys::Datum> {
        let mut is_null = false;
        // SAFETY: an argument of the call, which refers to nothing but the statement's parameters.
        let value = unsafe {
            let expression = pg_sys::ExecPrepareExpr(argument, self.0);
            let context = pg_sys::MakePerTupleExprContext(self.0);
            pg_sys::ExecEvalExprSwitchContext(expression, context, &raw mut is_null)
        };
        (!is_null).then_some(value)
    }

    /// Evaluates all arguments, and returns their writers and their bytes on the wire.
    fn write(&self, arguments: &[*mut pg_sys::Expr]) -> (Vec<ParameterWriter>, Vec<u8>) {
        let values: Vec<_> = arguments.iter().map(|it| self.evaluate(*it)).collect();
        // SAFETY: the arguments are valid expressions, and the state's memory outlives the writers.
        let mut writers: Vec<_> = (arguments.iter())
            .map(|it| unsafe {
                ParameterWriter::new(pg_sys::exprType(it.cast()), (*self.0).es_query_cxt)
            })
            .collect();
        let has_text = writers.iter().any(|it| it.format() == Format::Text);
        let modes = has_text.then(|| TransmissionModes::enter(None));
        let (mut bytes, _encoding) = (Vec::new(), EncodingGuard::enter());
        for (writer, value) in writers.iter_mut().zip(values) {
            // SAFETY: each writer was made for its value's type, and guard and modes are in force.
            unsafe { writer.write(value.unwrap_or(0.into()), value.is_none(), &mut bytes) };
        }
        modes.into_iter().for_each(TransmissionModes::leave);
        (writers, bytes)
    }
}

/// Gives the rows to the statement's receiver, as the executor would.
fn send_rows(call: Call, row: pg_sys::TupleDesc, rows: &RowBuffer) -> Result<(), Error> {
    if row.is_null() {
        return Ok(());
    }
    // SAFETY: the slot has a place for each column of `row`, and the readers' memory is the statement's.
    unsafe {
        let (memory, columns) = (pg_sys::CurrentMemoryContext, attributes(row));
        let reader =
            |it: &pg_sys::FormData_pg_attribute| ColumnReader::new(it.atttypid, -1, memory);
        let readers = (1..).zip(columns.iter().map(reader)).collect();
        let mut reader = RowReader::of(readers, columns.len(), memory);
        let output =
            pg_sys::begin_tup_output_tupdesc(call.receiver, row, &raw const pg_sys::TTSOpsVirtual);
        let (mut values, mut nulls) = (vec![0.into(); columns.len()], vec![true; columns.len()]);
        let mut position = 0;
        while let Some(body) = rows.next_row(&mut position) {
            reader.read(body, values.as_mut_ptr(), nulls.as_mut_ptr())?;
            pg_sys::do_tup_output(output, values.as_mut_ptr(), nulls.as_mut_ptr());
        }
        pg_sys::end_tup_output(output);
        if let Form::Selected(query) | Form::Scanned(query) = call.form {
            (*(*query).estate).es_processed = rows.len() as u64;
        }
    }
    Ok(())
}
