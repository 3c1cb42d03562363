//! VACUUM, ANALYZE, CLUSTER and REINDEX of managed tables, on the nodes that hold the rows: those of a replicated table
//! are on every node. They commit as they go, so they run in sessions of their own and not in the user's transaction;
//! an ANALYZE within one is sent to the transaction's own participants.

use std::ffi::CString;
use std::ptr::null_mut;

use cluster::NodeId;
use cluster::ddl::{Maintenance, NodeCommand, Subject};
use cluster::identifier::quote_identifier;
use cluster::sharding::{LEAF_SCHEMA, LeafName};
use pg::guc::effective_search_path;
use pg::json::to_json;
use pg::lists::{cells, list_of};
use pg::relation::{qualified_name, relation_of, table_of_index};
use pg::strings::text_of;
use pg::{OrRaise, Report, compat, query, session};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::common::step::{Finish, Step};
use super::common::target::is_here;
use crate::catalog::own_work::OwnWork;
use crate::catalog::{Registry, ReplicatedTable, ShardedTable, registry};
use crate::ddl::common::parse_tree::{range_var, strings_of};
use crate::node::identity::my_identity;
use crate::node::session_kind::is_node_session;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::node_session::{self, MAINTAIN};
use crate::rpc::peers;
use crate::rpc::query::RemoteQuery;
use crate::schema_change;

/// Whether a statement is a CONCURRENTLY form, which no transaction of several nodes can have.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn is_concurrent(statement: *mut pg_sys::Node) -> bool {
    use pg_sys::AlterTableType::{AT_DetachPartition, AT_DetachPartitionFinalize};
    // SAFETY: the cast follows the tag; DETACH has a PartitionCmd.
    unsafe {
        match (*statement).type_ {
            pg_sys::NodeTag::T_IndexStmt => (*statement.cast::<pg_sys::IndexStmt>()).concurrent,
            pg_sys::NodeTag::T_DropStmt => (*statement.cast::<pg_sys::DropStmt>()).concurrent,
            pg_sys::NodeTag::T_AlterTableStmt => {
                cells::<pg_sys::AlterTableCmd>((*statement.cast::<pg_sys::AlterTableStmt>()).cmds)
                    .any(|command| {
                        let subtype = (*command).subtype;
                        subtype == AT_DetachPartitionFinalize
                            || (subtype == AT_DetachPartition
                                && (*(*command).def.cast::<pg_sys::PartitionCmd>()).concurrent)
                    })
            }
            _ => false,
        }
    }
}

/// Runs a broadcast CONCURRENTLY statement about unmanaged objects: here first, then on all other nodes at once.
pub fn on_every_node(statement: String, subject: Subject) -> Result<Step, Report> {
    schema_change::need_every_member()?;
    let elsewhere = on_other_nodes(my_identity()?.node_id, &*registry()?, &statement);
    Ok(Step::run_then(Finish::local(move || Sent::to(&elsewhere, false, &subject)?.collect())))
}

/// Decides how to run a VACUUM, ANALYZE, CLUSTER or REINDEX.
///
/// # Safety
/// `pstmt` is a valid utility statement: VACUUM, CLUSTER or REINDEX.
#[allow(unsafe_code)]
pub unsafe fn before(pstmt: *mut pg_sys::PlannedStmt, at_top: bool) -> Result<Step, Report> {
    if is_node_session() || registry()?.members().len() < 2 {
        return Ok(Step::Pass);
    }
    // SAFETY: `pstmt` holds the statement that is about to run; each cast follows the tag. IsInTransactionBlock reads
    // the backend's state.
    unsafe {
        let statement = (*pstmt).utilityStmt;
        let is_in_transaction = pg_sys::IsInTransactionBlock(at_top);
        match (*statement).type_ {
            pg_sys::NodeTag::T_VacuumStmt => vacuum(pstmt, statement.cast(), is_in_transaction),
            // In a transaction PostgreSQL refuses CLUSTER and REINDEX.
            _ if is_in_transaction => Ok(Step::Pass),
            pg_sys::NodeTag::T_ClusterStmt => cluster(statement.cast()),
            _ => reindex(statement.cast()),
        }
    }
}

/// A table that other nodes have rows of.
#[derive(Clone, Copy)]
enum Managed<'a> {
    Sharded(&'a ShardedTable),
    Replicated(ReplicatedTable),
}

impl Managed<'_> {
    fn rel(self) -> pg_sys::Oid {
        match self {
            Managed::Sharded(table) => table.rel,
            Managed::Replicated(table) => table.rel,
        }
    }
}

/// A relation that VACUUM or ANALYZE names, and the managed table that it is.
type Named<'a> = (*mut pg_sys::VacuumRelation, Option<Managed<'a>>);

/// SAFETY: `statement` is that of `pstmt`.
#[allow(unsafe_code)]
unsafe fn vacuum(
    pstmt: *mut pg_sys::PlannedStmt,
    statement: *mut pg_sys::VacuumStmt,
    is_in_transaction: bool,
) -> Result<Step, Report> {
    let registry = registry()?;
    // SAFETY: the grammar makes lists of VacuumRelation and DefElem.
    unsafe {
        let named: Vec<Named<'_>> = cells::<pg_sys::VacuumRelation>((*statement).rels)
            .map(|item| (item, managed(&registry, (*item).relation)))
            .collect();
        if named.iter().all(|(_, table)| table.is_none()) {
            return Ok(Step::Pass);
        }
        match ((*statement).is_vacuumcmd, is_in_transaction) {
            (true, true) => Ok(Step::Pass),
            (true, false) => vacuum_alone(pstmt, &named, &registry),
            (false, true) => analyze_within((*statement).options, &named, &registry),
            (false, false) => {
                let options = print_options((*statement).options, |_| true);
                let sql = format!("ANALYZE {options}{}", print_managed(&named));
                let elsewhere = on_owners(&registry, &named, &sql)?;
                Ok(Step::run_then(finish(elsewhere, None)))
            }
        }
    }
}

/// Plans a VACUUM. PostgreSQL would warn of each partition that is on another node, so it gets a list without them. The
/// statistics of the tables as a whole come last.
///
/// SAFETY: `pstmt` is a VACUUM, `named` its relations.
#[allow(unsafe_code)]
unsafe fn vacuum_alone(
    pstmt: *mut pg_sys::PlannedStmt,
    named: &[Named<'_>],
    registry: &Registry,
) -> Result<Step, Report> {
    // SAFETY: `pstmt` holds the statement that is about to run; the copy is ours.
    unsafe {
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        let local: *mut pg_sys::VacuumStmt = (*copy).utilityStmt.cast();
        let options = (*local).options;
        let sql = format!("VACUUM {}{}", print_options(options, |_| true), print_managed(named));
        let elsewhere = on_owners(registry, named, &sql)?;
        let analyzes = cells::<pg_sys::DefElem>(options)
            .any(|option| name_of(option) == "analyze" && pg_sys::defGetBoolean(option));
        let finally = analyzes.then(|| {
            let for_both = print_options(options, |option| {
                matches!(name_of(option).as_str(), "verbose" | "skip_locked")
            });
            let all = named.iter().filter_map(|(item, _)| {
                let name = qualified_name(relation_of((**item).relation)?);
                Some(name + &print_columns((**item).va_cols))
            });
            format!("ANALYZE {for_both}{}", all.collect::<Vec<_>>().join(", "))
        });
        only_local_leaves(local, registry)?;
        for item in cells::<pg_sys::VacuumRelation>((*local).rels) {
            (*item).va_cols = null_mut();
        }
        let others = cells::<pg_sys::DefElem>(options);
        (*local).options = list_of(others.filter(|option| name_of(*option) != "analyze"));
        if (*local).rels.is_null() {
            return Ok(Step::Only(finish(elsewhere, finally)));
        }
        Ok(Step::Run { statement: copy, finish: Some(finish(elsewhere, finally)) })
    }
}

/// Plans an ANALYZE in the user's transaction. There a node session cannot read from other nodes, so each owner is
/// given the names of its own partitions and copies.
///
/// SAFETY: options and relations of an ANALYZE.
#[allow(unsafe_code)]
unsafe fn analyze_within(
    options: *mut pg_sys::List,
    named: &[Named<'_>],
    registry: &Registry,
) -> Result<Step, Report> {
    let mut elsewhere = Vec::new();
    for (node, _) in on_owners(registry, named, "")? {
        let mut leaves = Vec::new();
        for (item, table) in named {
            // SAFETY: `item` is a VacuumRelation of the statement, and `va_cols` is a list of Strings.
            let columns = unsafe { print_columns((**item).va_cols) };
            let table = match table {
                None => continue,
                Some(Managed::Replicated(table)) => {
                    leaves.push(qualified_name(table.rel) + &columns);
                    continue;
                }
                Some(Managed::Sharded(table)) => table,
            };
            let names = leaves_of(registry, table, node)?.into_iter();
            leaves.extend(
                names.map(|leaf| format!("{LEAF_SCHEMA}.{}{columns}", quote_identifier(&leaf))),
            );
        }
        // SAFETY: `options` is the statement's list of DefElem.
        let options = unsafe { print_options(options, |_| true) };
        let statement = format!("ANALYZE {options}{}", leaves.join(", "));
        let command = NodeCommand::Run { statement, settings: Vec::new(), is_partial: true };
        elsewhere.push((node, command));
    }
    Ok(Step::run_then(Finish::local(move || {
        elsewhere.iter().try_for_each(|(node, command)| peers::send_command(&[*node], command))
    })))
}

/// SAFETY: a valid DefElem.
#[allow(unsafe_code)]
unsafe fn name_of(option: *mut pg_sys::DefElem) -> String {
    // SAFETY: `option` is a valid DefElem.
    unsafe { text_of((*option).defname) }
}

#[allow(unsafe_code)]
unsafe fn cluster(statement: *mut pg_sys::ClusterStmt) -> Result<Step, Report> {
    let registry = registry()?;
    // SAFETY: `statement` is the ClusterStmt that is about to run.
    unsafe {
        let Some(table) = managed(&registry, (*statement).relation) else { return Ok(Step::Pass) };
        let mut sql = format!(
            "CLUSTER {}{}",
            print_options((*statement).params, |_| true),
            qualified_name(table.rel())
        );
        if !(*statement).indexname.is_null() {
            sql += &format!(" USING {}", quote_identifier(&text_of((*statement).indexname)));
        }
        everywhere(&registry, table, &sql)
    }
}

#[allow(unsafe_code)]
unsafe fn reindex(statement: *mut pg_sys::ReindexStmt) -> Result<Step, Report> {
    use pg_sys::ReindexObjectType::{REINDEX_OBJECT_INDEX, REINDEX_OBJECT_TABLE};
    let registry = registry()?;
    // SAFETY: `statement` is the ReindexStmt that is about to run.
    unsafe {
        let noun = match (*statement).kind {
            REINDEX_OBJECT_INDEX => "INDEX",
            REINDEX_OBJECT_TABLE => "TABLE",
            _ => return Ok(Step::Pass),
        };
        let Some(rel) = relation_of((*statement).relation) else { return Ok(Step::Pass) };
        let Some(table) = managed_of(&registry, table_of_index(rel)) else {
            return Ok(Step::Pass);
        };
        let options = print_options((*statement).params, |_| true);
        let sql = format!("REINDEX {options}{noun} {}", qualified_name(rel));
        everywhere(&registry, table, &sql)
    }
}

/// Runs the statement unchanged, and then `sql` on the other nodes that have rows of the table.
fn everywhere(registry: &Registry, table: Managed<'_>, sql: &str) -> Result<Step, Report> {
    let elsewhere = on_owners(registry, &[(null_mut(), Some(table))], sql)?;
    Ok(Step::run_then(finish(elsewhere, None)))
}

/// Runs statements on other nodes, outside of the transaction. When all have ended, `finally` runs here.
fn finish(elsewhere: Vec<(NodeId, String)>, finally: Option<String>) -> Finish {
    Finish::local(move || {
        Sent::to(&elsewhere, false, &Subject::default())?.collect()?;
        finally.as_deref().map_or(Ok(()), run_here)
    })
}

/// The same statement for each of the other active nodes.
fn on_other_nodes(me: NodeId, registry: &Registry, sql: &str) -> Vec<(NodeId, String)> {
    let others = registry.members().iter().filter(|member| member.is_active && member.id != me);
    others.map(|member| (member.id, sql.to_owned())).collect()
}

/// Runs a statement on this node alone.
fn run_here(sql: &str) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    Ok(Spi::run(sql)?)
}

/// Statements that are running on other nodes.
struct Sent(Vec<(AutonomousConnection, u64, String)>);

impl Sent {
    fn to(
        statements: &[(NodeId, String)],
        is_whole: bool,
        subject: &Subject,
    ) -> Result<Sent, Report> {
        let user = session::current_user();
        let path = effective_search_path();
        let registry = registry()?;
        let open = |(node, statement): &(NodeId, String)| {
            let member = registry.member(*node).ok_or_else(|| peers::no_such_node(*node))?;
            let mut connection = AutonomousConnection::to_member(member, None)?;
            let set_path = "SELECT pg_catalog.set_config('search_path', $1, false)";
            connection.ask(RemoteQuery::new(set_path, &[&path]))?;
            let statement = statement.clone();
            let subject = subject.clone();
            let command = Maintenance { user: user.clone(), statement, is_whole, subject };
            let json = to_json(&command)?;
            Ok((connection, format!("SET {MAINTAIN} TO {}", quote_literal(json))))
        };
        let opened = statements.iter().map(open).collect::<Result<Vec<_>, Report>>()?;
        let send = |(connection, sql): (AutonomousConnection, String)| {
            let ticket = connection.send(&sql)?;
            Ok((connection, ticket, sql))
        };
        Ok(Sent(opened.into_iter().map(send).collect::<Result<_, Report>>()?))
    }

    /// Waits for all statements; an error on one node does not stop the others. A cancel is passed on.
    fn collect(self) -> Result<(), Report> {
        let mut first = Ok(());
        for (connection, ticket, sql) in &self.0 {
            let done = connection.receive(*ticket, sql, None).map(drop);
            first = first.and(done);
        }
        first
    }
}

/// Runs `SET shardman.maintain` from another node.
#[allow(unsafe_code)]
pub fn receive(value: &str) -> Result<Step, Report> {
    let unreadable = |detail: String| {
        let violation = PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION;
        Report::new(violation, "could not read a command of another node").detail(detail)
    };
    let command: Maintenance =
        serde_json::from_str(value).map_err(|error| unreadable(error.to_string()))?;
    let sql = CString::new(command.statement).map_err(|error| unreadable(error.to_string()))?;
    // SAFETY: `sql` outlives the call of the parser; the tree lives in the portal's context, as does any utility
    // statement.
    unsafe {
        let statements = pg_sys::pg_parse_query(sql.as_ptr());
        let Some(raw) = cells::<pg_sys::RawStmt>(statements).next() else {
            return Ok(Step::Done);
        };
        let statement = (*raw).stmt;
        let is_known = matches!(
            (*statement).type_,
            pg_sys::NodeTag::T_VacuumStmt
                | pg_sys::NodeTag::T_ClusterStmt
                | pg_sys::NodeTag::T_ReindexStmt
        ) || is_concurrent(statement);
        if !is_known {
            return Err(unreadable("The statement is not a maintenance command.".to_owned()));
        }
        // Switch the user first: a role without USAGE on a schema finds nothing in it.
        node_session::maintain_as(&command.user)?;
        if !is_here(&command.subject)? {
            node_session::end_maintenance();
            return Ok(Step::Done);
        }
        if (*statement).type_ == pg_sys::NodeTag::T_VacuumStmt && !command.is_whole {
            let vacuum: *mut pg_sys::VacuumStmt = statement.cast();
            only_local_leaves(vacuum, &*registry()?)?;
            if (*vacuum).rels.is_null() {
                node_session::end_maintenance();
                return Ok(Step::Done);
            }
        }
        let mut planned =
            pgrx::PgBox::<pg_sys::PlannedStmt>::alloc_node(pg_sys::NodeTag::T_PlannedStmt);
        planned.commandType = pg_sys::CmdType::CMD_UTILITY;
        planned.canSetTag = true;
        planned.utilityStmt = statement;
        planned.stmt_location = -1;
        // The statement's own portal would have an active snapshot, and VACUUM pops one.
        if !pg_sys::ActiveSnapshotSet() {
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        }
        let finish = Finish::local(end_received);
        Ok(Step::Run { statement: planned.into_pg(), finish: Some(finish) })
    }
}

/// Restores the user and pops the snapshot after another node's maintenance statement.
#[allow(unsafe_code)]
fn end_received() -> Result<(), Report> {
    node_session::end_maintenance();
    // SAFETY: a snapshot is popped only if one is active; VACUUM and some other statements have popped it already.
    unsafe {
        if pg_sys::ActiveSnapshotSet() {
            pg_sys::PopActiveSnapshot();
        }
    }
    Ok(())
}

/// Puts this node's partitions in the place of sharded tables. The list may
/// become empty, which would mean every table there is.
///
/// SAFETY: `statement` is a valid VacuumStmt that may be modified.
#[allow(unsafe_code)]
unsafe fn only_local_leaves(
    statement: *mut pg_sys::VacuumStmt,
    registry: &Registry,
) -> Result<(), Report> {
    let me = my_identity()?.node_id;
    let mut list = null_mut();
    // SAFETY: `statement` is a valid VacuumStmt; copies live in the current context.
    unsafe {
        for item in cells::<pg_sys::VacuumRelation>((*statement).rels) {
            let Some(table) = relation_of((*item).relation).and_then(|rel| registry.table_of(rel))
            else {
                list = pg_sys::lappend(list, item.cast());
                continue;
            };
            for leaf in leaves_of(registry, table, me)? {
                let range = range_var(LEAF_SCHEMA, &leaf);
                let one = pg_sys::makeVacuumRelation(range, pg_sys::InvalidOid, (*item).va_cols);
                list = pg_sys::lappend(list, one.cast());
            }
        }
        (*statement).rels = list;
    }
    Ok(())
}

/// SAFETY: null or a valid RangeVar.
#[allow(unsafe_code)]
unsafe fn managed(registry: &Registry, range: *mut pg_sys::RangeVar) -> Option<Managed<'_>> {
    // SAFETY: `range` is null or a valid RangeVar.
    unsafe { relation_of(range) }.and_then(|rel| managed_of(registry, rel))
}

fn managed_of(registry: &Registry, rel: pg_sys::Oid) -> Option<Managed<'_>> {
    let sharded = registry.table_of(rel).map(Managed::Sharded);
    sharded.or_else(|| registry.replicated_of(rel).map(Managed::Replicated))
}

/// A statement for each of the other nodes that hold partitions or copies of some
/// tables. A node that is down has no copy that counts.
fn on_owners(
    registry: &Registry,
    named: &[Named<'_>],
    sql: &str,
) -> Result<Vec<(NodeId, String)>, Report> {
    let me = my_identity()?.node_id;
    let tables = named.iter().filter_map(|(_, table)| *table);
    let nodes_of = |table| match table {
        Managed::Sharded(table) => registry.placement(table.group_id).unwrap_or_default().to_vec(),
        Managed::Replicated(_) => {
            let active = registry.members().iter().filter(|member| member.is_active);
            active.map(|member| member.id).collect()
        }
    };
    let mut owners: Vec<_> = tables.flat_map(nodes_of).filter(|node| *node != me).collect();
    owners.sort_unstable();
    owners.dedup();
    Ok(owners.into_iter().map(|node| (node, sql.to_owned())).collect())
}

/// The names of a node's partitions of a table: those of the relations here
/// that are these partitions or stand for them.
fn leaves_of(
    registry: &Registry,
    table: &ShardedTable,
    node: NodeId,
) -> Result<Vec<String>, Report> {
    let placement = registry.placement(table.group_id).unwrap_or_default();
    let is_there = |name: &String| {
        let leaf = LeafName::parse(name);
        leaf.and_then(|leaf| placement.get(usize::from(leaf.partition.0))) == Some(&node)
    };
    let names = query::get_one::<Vec<String>>(
        "SELECT array_agg(c.relname::text ORDER BY c.relname)
         FROM pg_inherits AS i
              JOIN pg_class AS c ON c.oid = i.inhrelid
         WHERE i.inhparent = $1",
        &[table.rel.into()],
    )?;
    Ok(names.unwrap_or_default().into_iter().filter(is_there).collect())
}

/// SAFETY: `named` points to the VacuumRelations of a running statement.
#[allow(unsafe_code)]
unsafe fn print_managed(named: &[Named<'_>]) -> String {
    let tables = named.iter().filter_map(|(item, table)| {
        // SAFETY: `item` is a valid VacuumRelation, and `va_cols` is a list of Strings.
        let columns = unsafe { print_columns((**item).va_cols) };
        Some(qualified_name((*table)?.rel()) + &columns)
    });
    tables.collect::<Vec<_>>().join(", ")
}

/// SAFETY: NIL or a list of name strings.
#[allow(unsafe_code)]
unsafe fn print_columns(columns: *mut pg_sys::List) -> String {
    // SAFETY: `columns` is NIL or a list of Strings.
    let names: Vec<_> =
        unsafe { strings_of(columns) }.iter().map(|it| quote_identifier(it)).collect();
    if names.is_empty() { String::new() } else { format!("({})", names.join(", ")) }
}

/// SAFETY: NIL or a list of DefElem.
#[allow(unsafe_code)]
unsafe fn print_options(
    options: *mut pg_sys::List,
    is_meant: impl Fn(*mut pg_sys::DefElem) -> bool,
) -> String {
    // SAFETY: `option` is a DefElem of `options`, and `defGetString` is called only if it has an argument.
    let print = |option: *mut pg_sys::DefElem| unsafe {
        let name = quote_identifier(&text_of((*option).defname));
        if (*option).arg.is_null() {
            return name;
        }
        let value = text_of(pg_sys::defGetString(option));
        let is_number = value.parse::<i64>().is_ok();
        let value = if is_number { value } else { quote_literal(&value) };
        format!("{name} {value}")
    };
    // SAFETY: `options` is NIL or a list of DefElem.
    let printed: Vec<_> = unsafe {
        cells::<pg_sys::DefElem>(options).filter(|option| is_meant(*option)).map(print).collect()
    };
    if printed.is_empty() { String::new() } else { format!("({}) ", printed.join(", ")) }
}

/// ANALYZE of all managed tables of the current user, on every node.
#[pg_extern(sql = false)]
fn global_analyze() {
    analyze_everywhere().or_raise()
}

fn analyze_everywhere() -> Result<(), Report> {
    let me = my_identity()?.node_id;
    let registry = registry()?;
    let sharded = registry.tables().iter().map(|table| table.rel);
    let replicated = registry.replicated_tables().into_iter().map(|table| table.rel);
    let tables = sharded.chain(replicated).filter(|rel| compat::owns_relation(*rel));
    let names: Vec<_> = tables.map(qualified_name).collect();
    if names.is_empty() {
        return Ok(());
    }
    let statement = format!("ANALYZE {}", names.join(", "));
    let others = on_other_nodes(me, &registry, &statement);
    let sent = Sent::to(&others, true, &Subject::default())?;
    run_here(&statement)?;
    sent.collect()
}
