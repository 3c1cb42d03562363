//! polarx: `CREATE SERVER … FOREIGN DATA WRAPPER polarx`, which adds a member.

use cluster::coming_from::polarx_server::{Entry, Place, Problem, read};
use pg::Report;
use pg::lists::cells;
use pg::rows::Required;
use pg::strings::text_of;
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::ddl::Step;
use crate::node::address::Address;
use crate::node::identity::my_identity_if_any;

/// Executes a CREATE SERVER for the wrapper `polarx`, and passes any other on.
///
/// # Safety
/// `statement` is valid.
#[allow(unsafe_code)]
pub unsafe fn before(statement: *mut pg_sys::CreateForeignServerStmt) -> Result<Step, Report> {
    // SAFETY: `statement` is valid, and its options are DefElems with values.
    let (kind, options) = unsafe {
        if text_of((*statement).fdwname) != "polarx"
            || !pg_sys::GetForeignDataWrapperByName((*statement).fdwname, true).is_null()
        {
            return Ok(Step::Pass);
        }
        let kind = (*statement).servertype;
        let options = cells::<pg_sys::DefElem>((*statement).options);
        let pair =
            |it: *mut pg_sys::DefElem| (text_of((*it).defname), text_of(pg_sys::defGetString(it)));
        ((!kind.is_null()).then(|| text_of(kind)), options.map(pair).collect::<Vec<_>>())
    };
    match read(kind.as_deref(), &options).map_err(invalid_server)? {
        Entry::List => notice!("the nodes keep the list of members by themselves"),
        Entry::Own(place) => create_cluster(&place)?,
        Entry::Other(place) => add_node(&place)?,
    }
    Ok(Step::DoneAs(pg_sys::CommandTag::CMDTAG_CREATE_SERVER))
}

fn create_cluster(place: &Place) -> Result<(), Report> {
    if let Some(identity) = my_identity_if_any()? {
        notice!("this server is node {} already", identity.node_id);
        return Ok(());
    }
    let sql = "SELECT shardman.create_cluster($1)";
    Ok(Spi::run_with_args(sql, &[place.connstr().into()])?)
}

/// Adds a node unless it is a member already, since the same statements may be run on every member.
fn add_node(place: &Place) -> Result<(), Report> {
    let known = registry()?;
    let is_there = |connstr: &str| {
        Address::parse(connstr).is_ok_and(|it| it.host == place.host && it.port == place.port)
    };
    if let Some(member) = known.members().iter().find(|member| is_there(&member.connstr)) {
        notice!("the server at {} is node {} already", place.connstr(), member.id);
        return Ok(());
    }
    if my_identity_if_any()?.is_none() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this server is not a member of a cluster",
        )
        .hint("Enter this server first, with nodeis_local 'true'."));
    }
    let sql = "SELECT shardman.add_node($1)";
    let node =
        Spi::get_one_with_args::<i32>(sql, &[place.connstr().into()])?.required("the node id")?;
    notice!("the server at {} is node {node} now", place.connstr());
    Ok(())
}

/// The report of invalid options of CREATE SERVER.
fn invalid_server(problem: Problem) -> Report {
    let code = match problem {
        Problem::Unknown(_) => PgSqlErrorCode::ERRCODE_FDW_INVALID_OPTION_NAME,
        Problem::NoHost => PgSqlErrorCode::ERRCODE_FDW_OPTION_NAME_NOT_FOUND,
        _ => PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
    };
    Report::new(code, problem.to_string()).hint(
            "Write for example CREATE SERVER n2 TYPE 'D' FOREIGN DATA WRAPPER polarx OPTIONS (host '10.0.0.5', port '5432').",
        )
}
