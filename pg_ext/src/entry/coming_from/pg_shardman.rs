//! pg_shardman: a command that another node may have to carry out, and what users may not do by hand.

use cluster::NodeId;
use cluster::identifier::parse_identifiers;
use cluster::jobs::JobKind;
use cluster::sharding::{StorageParameter, separate_options};
use cluster::sql_text::literal;
use pg::functions::not_null;
use pg::session::not_in_a_block;
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use crate::catalog::own_work::OwnWork;
use crate::catalog::{ActingAs, queries, registry};
use crate::ddl::common::options::option_error;
use crate::ddl::common::placement::NewPartitionsHere;
use crate::node::identity::my_identity;
use crate::rpc::peers::active;
use crate::{jobs, schema_change};

/// Makes a table of any node a sharded one. Another node does it as a job, and so does this one unless the
/// caller `waits`: then the job's id is returned.
#[pg_extern(sql = false)]
fn distribute_on(
    node: Option<i32>,
    relation: &str,
    columns: Option<&str>,
    num_parts: Option<i32>,
    stays: bool,
    waits: bool,
) -> Option<i64> {
    let node = not_null(node, "the node").or_raise();
    let columns = not_null(columns, "the distribution key").or_raise();
    // In pg_shardman an expression needs no parentheses.
    let key =
        parse_identifiers(columns).map_or_else(|_| format!("({columns})"), |_| columns.to_owned());
    let columns = key.as_str();
    let distributed = || -> Result<Option<i64>, Report> {
        let node = active(&*registry()?, node)?.id;
        if waits && node == my_identity()?.node_id {
            let _here = stays.then(NewPartitionsHere::begin);
            Spi::run_with_args(
                "SELECT shardman.distribute_table($1::pg_catalog.regclass, $2, $3)",
                &[relation.into(), columns.into(), num_parts.into()],
            )?;
            return Ok(None);
        }
        // Invalid options are reported now rather than by the job.
        let option = |name: &str, value: String| StorageParameter {
            namespace: None,
            name: name.into(),
            value: Some(value),
        };
        let number = num_parts.map(|number| option("num_parts", number.to_string()));
        separate_options([option("distributed_by", columns.into())].into_iter().chain(number))
            .map_err(option_error)?;
        // The job needs what this transaction may have locked.
        const WHAT: &str = "create_hash_partitions() as a job";
        not_in_a_block(WHAT)?;
        if schema_change::is_going_on() {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_ACTIVE_SQL_TRANSACTION,
                format!("{WHAT} cannot run in a transaction that has changed the schema"),
            )
            .hint("Call it in a statement of its own."));
        }
        check_owner_on(node, relation)?;
        let (relation, columns) = (relation.to_owned(), columns.to_owned());
        let job = JobKind::DistributeTable { node, relation, columns, num_parts, stays };
        if waits {
            jobs::run(job).map(|()| None)
        } else {
            jobs::submit(job).map(|id| Some(id.0 as i64))
        }
    };
    distributed().or_raise()
}

/// Refuses a job for a table that the current user does not own on `node`.
fn check_owner_on(node: NodeId, relation: &str) -> Result<(), Report> {
    let question = format!(
        "SELECT pg_catalog.pg_has_role(relowner, 'USAGE') FROM pg_catalog.pg_class
         WHERE oid OPERATOR(pg_catalog.=) {}::pg_catalog.regclass",
        literal(relation)
    );
    let is_owner = queries::select_one::<bool>(
        "SELECT pg_catalog.bool_and(owns) FROM shardman.node_query($1, $2) AS answer (owns boolean)",
        &[node.to_string().into(), question.into()],
    )?;
    if is_owner == Some(true) {
        return Ok(());
    }
    let code = PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE;
    Err(Report::new(code, format!("must be owner of table {relation}"))
        .hint("Call the function as the table's owner."))
}

/// For `wipe_state()`: drops a table that a move has filled half-way, or resets a partition's replica identity. `name`
/// is qualified and quoted.
#[pg_extern(sql = false)]
fn clear_leftover(kind: &str, name: &str) {
    let statement = match kind {
        "table" => format!("DROP TABLE {name}"),
        "replica identity" => format!("ALTER TABLE {name} REPLICA IDENTITY DEFAULT"),
        _ => return,
    };
    let _own_work = OwnWork::begin();
    let _acting = ActingAs::owner_of_the_catalogs();
    Spi::run(&statement).map_err(Report::from).or_raise();
}
