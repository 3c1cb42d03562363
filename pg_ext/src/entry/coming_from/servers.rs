//! `shardman.execute(text)`: the statements of a cluster of servers.

use cluster::coming_from::servers::{Problem, Statement, read};
use cluster::conninfo::quoted;
use cluster::jobs::{JobId, JobStatus};
use pg::session::{is_superuser, not_in_a_block};
use pg::{OrRaise, Report, compat};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::node::address::Address;
use crate::node::identity::{self, my_identity_if_any};
use crate::node::secrets::hide_statement;
use crate::node::{description, member_list};
use crate::operations::job_kinds::remove_node;
use crate::operations::{membership, moves};
use crate::rpc::autonomous::AutonomousConnection;
use crate::{jobs, settings};

/// Id, name, connection string and state.
type Member = (pg_sys::Oid, String, String, String);

/// Runs a statement. Returns the members of the cluster that it is about.
#[pg_extern(sql = false)]
fn execute(
    statement: &str,
) -> TableIterator<
    'static,
    (name!(oid, pg_sys::Oid), name!(name, String), name!(conn, String), name!(state, String)),
> {
    TableIterator::new(run(statement).or_raise())
}

fn run(text: &str) -> Result<Vec<Member>, Report> {
    let statement = read(text).map_err(syntax_error)?;
    if let Statement::Create { sql } = statement {
        Spi::run(&sql)?;
        return Ok(Vec::new());
    }
    if let Statement::Drop { tables, sql } = statement {
        check_distributed(tables)?;
        Spi::run(&sql)?;
        return Ok(Vec::new());
    }
    if !is_superuser() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "must be superuser to discover, join or leave a cluster",
        ));
    }
    hide_statement();
    match statement {
        Statement::Discover { server } => {
            let address = Address::parse(&server)?;
            members_there(&mut AutonomousConnection::as_user(&address, None)?, &address)
        }
        Statement::Join { server } => {
            not_in_a_block("JOIN CLUSTER")?;
            join(&server)
        }
        _ => {
            not_in_a_block("LEAVE CLUSTER")?;
            leave().map(|()| Vec::new())
        }
    }
}

/// Refuses to drop an ordinary table by a statement that says otherwise.
fn check_distributed(tables: Vec<String>) -> Result<(), Report> {
    let ordinary = Spi::get_one_with_args::<String>(
        "SELECT pg_catalog.min(name) FROM pg_catalog.unnest($1) AS name
         WHERE pg_catalog.to_regclass(name) IS NOT NULL
           AND NOT EXISTS (SELECT FROM shardman.sharded_table AS t WHERE t.rel OPERATOR(pg_catalog.=) pg_catalog.to_regclass(name))
           AND NOT EXISTS (SELECT FROM shardman.replicated_table AS t WHERE t.rel OPERATOR(pg_catalog.=) pg_catalog.to_regclass(name))",
        &[tables.into()],
    )?;
    let Some(name) = ordinary else { return Ok(()) };
    let code = PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE;
    Err(Report::new(code, format!("table {name} is neither distributed nor replicated"))
        .hint("Use DROP TABLE to remove an ordinary table."))
}

/// The members that a server knows of.
fn members_there(
    there: &mut AutonomousConnection,
    address: &Address,
) -> Result<Vec<Member>, Report> {
    there
        .ask("SELECT id, name, connstr, state FROM shardman.node ORDER BY id")
        .map_err(|report| without_extension(report, address))?
        .all()
}

fn without_extension(report: Report, address: &Address) -> Report {
    if report.code != PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE {
        return report;
    }
    let server = address.without_user();
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("the server at {server} can be in no cluster"),
    )
    .detail("Extension shardman does not exist there.")
    .hint("Run CREATE EXTENSION shardman there.")
}

/// Brings this server into another one's cluster, which begins with the two if there is none.
#[allow(unsafe_code)]
fn join(server: &str) -> Result<Vec<Member>, Report> {
    let address = Address::parse(server)?;
    let mut there = AutonomousConnection::as_user(&address, None)?;
    let known = members_there(&mut there, &address)?;
    let identifier = "SELECT system_identifier FROM pg_catalog.pg_control_system()";
    if there.ask(identifier)?.one::<i64>()? == identity::system_identifier().0 as i64 {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "a server cannot join itself",
        )
        .hint("Name another server: one that is in a cluster, or is to begin one with this one."));
    }
    // Checked before the other server creates a cluster in vain.
    if let Some(identity) = my_identity_if_any()? {
        return Err(membership::already_member(&identity));
    }
    let reached = there.ask("SELECT pg_catalog.host(pg_catalog.inet_client_addr())")?;
    let Some(reached) = reached.optional()? else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "the other server does not see at which address this one is reached",
        )
        .hint("Name it by a host instead of a socket's directory."));
    };
    let present = match known.is_empty() {
        true => {
            let own = address.without_user();
            there.call("create_cluster", &[&own])?;
            own
        }
        false => there.ask(
            "SELECT connstr FROM shardman.node WHERE id OPERATOR(pg_catalog.=) shardman.my_id()",
        )?.one()?,
    };
    let own = Address {
        host: reached,
        // SAFETY: the port is fixed when the postmaster starts.
        port: unsafe { pg_sys::PostPortNumber } as u16,
        tls: tls::Options::default(),
        dbname: settings::database(),
        user: None,
        password: None,
    };
    let mut own = own.encrypted_like(&present)?.without_user();
    // The other server logs in here as this one does there.
    for (keyword, value) in [("user", &address.user), ("password", &address.password)] {
        if let Some(value) = value {
            own += &format!(" {keyword}={}", quoted(value));
        }
    }
    membership::join_cluster(server, &own)?;
    members_there(&mut there, &address)
}

/// Takes this server out of its cluster, with its partitions moved to the others, and makes it
/// ready to join one again. What was interrupted goes on when it is called again.
fn leave() -> Result<(), Report> {
    let Some(identity) = my_identity_if_any()? else {
        return match description::describe_this_server()?.has_managed_tables {
            true => drop_drained_tables(),
            false => identity::my_identity().map(drop),
        };
    };
    compat::let_index_builds_pass();
    let me = identity.node_id;
    let registry = registry()?;
    let mut groups = registry.tables().iter().filter_map(|it| registry.placement(it.group_id));
    // Moves wait for transactions that have written, so this one must not have written yet.
    if groups.any(|nodes| nodes.contains(&me)) {
        let job = jobs::wait(JobId(moves::drain(me)? as u64))?;
        if job.status != JobStatus::Success {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "could not move the partitions of this node to the others",
            )
            .detail(job.message)
            .hint("Look at shardman.cmd_log."));
        }
    }
    let job = remove_node::remove_node(me, false)?;
    let is_gone = || Ok(my_identity_if_any()?.is_none());
    let gone = member_list::wait_for_catalogs(is_gone, "the cluster to let go of this node");
    gone.map_err(|report| {
        report.hint(format!("Job {} is at it: look at shardman.cmd_log on another node. Then run LEAVE CLUSTER again.", job.0))
    })?;
    drop_drained_tables()
}

/// A server that was removed by force still has its partitions.
fn drop_drained_tables() -> Result<(), Report> {
    let has_partitions = pg::query::get_one::<bool>(
        "SELECT EXISTS (SELECT FROM pg_class
                        WHERE relnamespace = 'shardman_data'::regnamespace AND relispartition)",
        &[],
    )?;
    if has_partitions == Some(false) {
        return membership::drop_managed_tables();
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "this server was removed from its cluster while it had partitions",
    )
    .detail("They may hold rows that are nowhere else.")
    .hint("Copy what the cluster lacks from schema shardman_data. Then shardman.leave_cluster(drop_tables => true) drops them."))
}

/// The report of a statement that `shardman.execute()` cannot parse.
fn syntax_error(problem: Problem) -> Report {
    let report = Report::new(PgSqlErrorCode::ERRCODE_SYNTAX_ERROR, problem.to_string());
    match problem {
            Problem::Other => report
                .detail("Possible are DISCOVER CLUSTER, JOIN CLUSTER, LEAVE CLUSTER, CREATE DISTRIBUTED TABLE, CREATE REPLICATED TABLE and DROP DISTRIBUTED TABLE.")
                .hint("Run any other statement as it is."),
            Problem::Several => report.hint("Call shardman.execute() for each."),
            Problem::NoServer => report.hint("Write for example JOIN CLUSTER ON 'host=10.0.0.5 port=5432'."),
            Problem::NoKey => report.hint("Write CREATE DISTRIBUTED TABLE name (...) BY HASH (column)."),
            Problem::TooMuch | Problem::Incomplete => report,
        }
}
