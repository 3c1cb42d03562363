//! planner_hook: the router's plans, partitionwise plans for sharded tables, and
//! transition states for other nodes.
//!
//! `enable_partitionwise_aggregate` and `enable_partitionwise_join` are off by
//! default because they cost planning time and save little where all partitions
//! are local. Here they decide whether rows or results travel, so they are on
//! while a statement is planned that touches a sharded table.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int};

use cluster::metadata::LogVersion;
use cluster::sharding::Share;
use fdw::node_statement::{self, Rewritten, Write};
use fdw::router::{self, Planned};
use pg::compat::{self, raw};
use pg::lists::cells;
use pg::walk::{Step, walk_tree};
use pg::{Report, functions, plans};
use pgrx::PgMemoryContexts;
use pgrx::prelude::*;

use super::{
    check_plans, ctid, explain, fast_paths, guarded, merge, only, parallel, partial_state,
    partitionwise, scrolling, steady,
};
use crate::catalog::{database, registry};
use crate::entry::gateway;
use crate::node::session_kind::is_node_session;
use crate::node::{identity, serving};
use crate::rpc::effective_user;
use crate::rpc::node_session::wait_in_recv;
use crate::settings;
use crate::tables::{current_of, replicated, sequence, unique, via_parent};

static mut PREVIOUS: pg_sys::planner_hook_type = None;

/// What the guarded part decided, as plain data.
#[derive(Clone, Copy)]
struct Planning {
    /// Partitionwise plans are switched on, to be switched back afterwards.
    is_partitionwise: bool,
    /// The aggregates' states are wanted, not their results.
    returns_states: bool,
    /// Whether PostgreSQL may refuse a MERGE into a sharded table.
    may_refuse_merge: bool,
    /// The plan, if it is complete: PostgreSQL's planner has nothing to do. Null otherwise.
    routed: *mut pg_sys::PlannedStmt,
    /// What is to be planned: the query, or one that has the nodes run parts of it.
    query: *mut pg_sys::Query,
    /// The nodes return states of aggregates, which are combined here.
    combines: bool,
    /// The write that each node performs on its own partitions, or null.
    write: *mut Option<Write>,
    /// The factor by which a generic plan's cost exceeds a custom plan's, for partitions that are pruned at run time.
    excess: f64,
    /// Values to plan for, or to estimate by.
    parameters: pg_sys::ParamListInfo,
}

pub fn install() {
    // SAFETY: the postmaster sets the hook before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::planner_hook;
        pg_sys::planner_hook = Some(plan);
    }
}

unsafe extern "C-unwind" fn plan(
    query: *mut pg_sys::Query,
    query_string: *const c_char,
    cursor_options: c_int,
    parameters: pg_sys::ParamListInfo,
) -> *mut pg_sys::PlannedStmt {
    // SAFETY: PostgreSQL passes valid arguments to its hook, and this frame has no destructors.
    unsafe {
        if effective_user::is_to_be_resumed() {
            pg::callback(|| Ok(effective_user::resume()?));
        }
        let (checks, may_scroll) =
            (settings::check_plans(), scrolling::is_left_open(cursor_options));
        let is_clients =
            || Ok(database::in_cluster_database() && !is_node_session() && reads_sharded(query)?);
        let is_ours = (checks || may_scroll) && pg::callback(is_clients);
        let copy =
            (is_ours && checks).then(|| pg::callback(|| Ok(check_plans::copy_to_check(query))));
        let planned = choose_plan(query, query_string, cursor_options, parameters);
        if let Some(copy) = copy.flatten() {
            guarded(|| check_plans::attach(&mut *planned, copy));
        }
        if is_ours && may_scroll {
            guarded(|| scrolling::keep_small_result(&mut *planned));
        }
        planned
    }
}

/// A frame without destructors.
///
/// SAFETY: the arguments are those of the hook.
unsafe fn choose_plan(
    query: *mut pg_sys::Query,
    query_string: *const c_char,
    cursor_options: c_int,
    parameters: pg_sys::ParamListInfo,
) -> *mut pg_sys::PlannedStmt {
    // SAFETY: the query belongs to the planner, and this frame has no destructors.
    unsafe {
        let query = pg::callback(|| prepare(query, query_string));
        let planning = pg::callback(|| before(query, query_string, cursor_options, parameters));
        if !planning.routed.is_null() {
            return planning.routed;
        }
        if compat::GROUPS_ARE_ENTRIES {
            pg::callback(|| {
                if database::in_cluster_database() {
                    compat::name_groups(planning.query);
                }
                Ok(())
            });
        }
        let next = match PREVIOUS {
            Some(previous) => previous,
            None => raw::standard_planner,
        };
        let readers = pg::callback(|| Ok(fdw::Readers::of(planning.query)));
        let row_locks = pg::callback(|| Ok(fdw::choose_row_locks(query, cursor_options)));
        let may_prune_wrongly = compat::RECHECK_BREAKS_PRUNING
            && pg::callback(|| Ok(database::in_cluster_database() && reads_sharded(query)?));
        let mut context = merge::context();
        if planning.may_refuse_merge {
            pg_sys::error_context_stack = &raw mut context;
        }
        let planned = next(planning.query, query_string, cursor_options, planning.parameters);
        if planning.may_refuse_merge {
            pg_sys::error_context_stack = context.previous;
        }
        fdw::restore_row_locks(row_locks);
        if may_prune_wrongly {
            compat::avoid_pruning_after_recheck(&mut *planned);
        }
        if planning.is_partitionwise {
            partitionwise::switch_back();
        }
        (*(*planned).planTree).total_cost /= planning.excess;
        if !(*planned).subplans.is_null() {
            guarded(|| plans::inherit_init_plan_parameters(planned));
        }
        if planning.query != query || node_statement::is_marked(query) {
            guarded(|| node_statement::divide_key_lists(planned));
        }
        if planning.returns_states {
            pg::callback(|| Ok(partial_state::stop_before_final_functions(planned)?));
        }
        if !planning.write.is_null() {
            pg::callback(|| {
                if let Some(write) = (*planning.write).take() {
                    write.add_nodes(planned);
                }
                Ok(())
            });
        }
        if readers.are_any() {
            guarded(|| readers.note(planned));
        }
        if planning.query != query {
            guarded(|| node_statement::depend_on(planned, query));
        }
        if planning.combines {
            guarded(|| node_statement::combine(planned));
        }
        if parallel::concerns(planned) {
            pg::callback(|| Ok(parallel::keep_in_leader(planned)?));
        }
        planned
    }
}

/// SAFETY: `query` is valid, `source` null or its text.
unsafe fn prepare(
    query: *mut pg_sys::Query,
    source: *const c_char,
) -> Result<*mut pg_sys::Query, pg::Error> {
    if !database::in_cluster_database() {
        return Ok(query);
    }
    // SAFETY: `query` belongs to the planner, which may change it.
    unsafe {
        only::include_partitions(query)?;
        if reads_sharded(query)? {
            functions::spell_out_defaults(query.cast());
            if compat::GROUPS_ARE_ENTRIES {
                compat::spell_groups_out(query);
            }
        }
        let query = sequence::replace_identity_values(query)?;
        if !is_node_session() {
            let outer = unique::begin_planning(source);
            unique::arbitrate_inserts(query, |part| {
                Ok(via_parent::is_required_by(part)? && can_use_parent())
            })?;
            unique::end_planning(outer);
        }
        Ok(query)
    }
}

/// SAFETY: `query` is valid.
unsafe fn before(
    query: *mut pg_sys::Query,
    source: *const c_char,
    cursor_options: c_int,
    parameters: pg_sys::ParamListInfo,
) -> Result<Planning, pg::Error> {
    let mut planning = Planning {
        is_partitionwise: false,
        returns_states: false,
        may_refuse_merge: false,
        routed: std::ptr::null_mut(),
        query,
        combines: false,
        write: std::ptr::null_mut(),
        excess: 1.0,
        parameters,
    };
    if !database::in_cluster_database() {
        return Ok(planning);
    }
    // SAFETY: `query`, `source` and `parameters` belong to the planner and outlive this call.
    unsafe {
        if is_node_session() {
            planning.returns_states = partial_state::is_wanted(query);
            if let Some((share, text)) = own_share(source) {
                check_share(share)?;
                planning.parameters = steady::estimate_by(text, parameters);
                if parameters.is_null() {
                    planning.excess = node_statement::parts_of_list(query)?;
                }
                node_statement::mark(query);
            }
            return Ok(planning);
        }
        replicated::record_planning(source.is_null() || source != pg_sys::debug_query_string);
        let writes = via_parent::sharded_writes(query)?;
        let merges = merge::check(&writes)?;
        let why_via_parent = match via_parent::why_required(&writes, source)? {
            None if merges => merge::why_via_parent(query)?,
            reason => reason,
        };
        let needs_parent = why_via_parent.is_some() && can_use_parent();
        let mut by_partition = std::ptr::null_mut();
        let is_of_gateway = gateway::is_sent_by_gateway(source);
        if let Some(reason) = why_via_parent.filter(|_| needs_parent) {
            explain::record_not_routed(query, reason);
        } else if settings::enable_router() {
            let outer = unique::begin_planning(source);
            let planned = fast_paths::attempt("router", || {
                let report: router::KeyObserver<'_> =
                    &mut |table, values| gateway::report_key(query, table, values);
                let observer = is_of_gateway.then_some(report);
                router::plan(query, source, cursor_options, parameters, observer)
            })?;
            unique::end_planning(outer);
            match planned.unwrap_or(Planned::NotOurs) {
                Planned::Statement(routed) => {
                    // The source of a MERGE may be read from all partitions.
                    ctid::check_comparisons(query, !merges)?;
                    wait_in_recv();
                    planning.routed = routed;
                    return Ok(planning);
                }
                Planned::EachPartition(routed) => by_partition = routed,
                Planned::Refused(refusal, is_point) => {
                    let reason = refusal.message;
                    if merges || is_point {
                        explain::record_not_routed(query, &reason);
                    }
                    pgrx::debug1!("not routed: {reason}");
                }
                Planned::NotOurs => {}
            }
        }
        if is_of_gateway {
            gateway::report_keyless(query)?;
        }
        if reads_sharded(query)? {
            ctid::check_comparisons(query, false)?;
            // Nodes of release 0.1.0 cannot run node statements.
            let can_be_sent =
                settings::enable_node_statements() && serving::all_have(LogVersion(2));
            if can_be_sent && (!merges || !by_partition.is_null()) {
                let rewritten =
                    fast_paths::attempt("node_statement", || node_statement::rewrite(query))?;
                match rewritten.unwrap_or(Rewritten::No(None)) {
                    Rewritten::Yes(rewritten) => {
                        planning.query = rewritten;
                        planning.combines = node_statement::has_states(rewritten);
                    }
                    Rewritten::Write(_) | Rewritten::Planned(_) if needs_parent => {}
                    Rewritten::Write(write) => {
                        planning.query = write.query;
                        let write = PgMemoryContexts::CurrentMemoryContext
                            .leak_and_drop_on_delete(Some(write));
                        planning.write = write;
                    }
                    Rewritten::Planned(planned) => {
                        planning.routed = planned;
                        return Ok(planning);
                    }
                    Rewritten::No(Some(refusal)) => {
                        explain::record_not_divided(query, &refusal.message);
                        pgrx::debug1!("not divided: {}", refusal.message);
                    }
                    Rewritten::No(None) => {}
                }
            }
            if !by_partition.is_null() && planning.write.is_null() {
                wait_in_recv();
                planning.routed = by_partition;
                return Ok(planning);
            }
            if (merges || needs_parent) && planning.write.is_null() {
                match can_use_parent() {
                    true => via_parent::mark(planning.query)?,
                    false => planning.may_refuse_merge = merges,
                }
            }
            current_of::rewrite(planning.query)?;
            planning.is_partitionwise = true;
            partitionwise::switch_on();
        }
    }
    Ok(planning)
}

/// Whether all nodes understand the requests of a write via the parent.
fn can_use_parent() -> bool {
    serving::all_have(LogVersion(3))
}

/// Which partitions the sender of a statement thinks that this node has, if the statement is to be
/// run over those, and its text.
///
/// SAFETY: null or a C string.
unsafe fn own_share<'a>(source: *const c_char) -> Option<(Share, &'a str)> {
    // SAFETY: `source` is read only if it is the client's NUL-terminated query text.
    let text = unsafe {
        // What functions run is planned like any other statement.
        if source.is_null() || source != pg_sys::debug_query_string {
            return None;
        }
        CStr::from_ptr(source)
    };
    let text = text.to_str().ok()?;
    Some((Share::begins(text)?, text))
}

/// Refuses to run a statement over other partitions than its sender counts on.
fn check_share(share: Share) -> Result<(), Report> {
    let placement = registry()?.nodes_by_remainder(share.group);
    let here = identity::my_identity()?.node_id;
    if Share::of(share.group, &placement, here) == share {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "a partition has moved while the statement began",
    )
    .hint("Run the statement again."))
}

/// Whether a sharded table is read anywhere in the query. Views and subqueries
/// are already in its range tables. The registry is asked only about partitioned
/// tables: it reads plain ones itself when it is loaded, and planning that must
/// not lead back to it.
unsafe fn reads_sharded(query: *mut pg_sys::Query) -> Result<bool, Report> {
    let mut partitioned: Vec<pg_sys::Oid> = Vec::new();
    // SAFETY: `query` is valid, and the cast follows the tag.
    unsafe {
        if (*query).commandType == pg_sys::CmdType::CMD_UTILITY {
            return Ok(false);
        }
        if is_flat(query) {
            partitioned.extend(partitioned_tables(query));
        } else {
            walk_tree(query.cast(), |node, tag| {
                if tag == pg_sys::NodeTag::T_Query {
                    partitioned.extend(partitioned_tables(node.cast()));
                }
                Step::Enter
            });
        }
    }
    if partitioned.is_empty() {
        return Ok(false);
    }
    let registry = registry()?;
    Ok(partitioned.iter().any(|rel| registry.table_of(*rel).is_some()))
}

/// Whether there is no other query in this one.
unsafe fn is_flat(query: *mut pg_sys::Query) -> bool {
    // SAFETY: `query` is valid, and its range table holds RangeTblEntry nodes.
    unsafe {
        !(*query).hasSubLinks
            && (*query).cteList.is_null()
            && cells::<pg_sys::RangeTblEntry>((*query).rtable)
                .all(|entry| (*entry).rtekind != pg_sys::RTEKind::RTE_SUBQUERY)
    }
}

/// The partitioned tables in the query's own range table.
unsafe fn partitioned_tables(query: *mut pg_sys::Query) -> impl Iterator<Item = pg_sys::Oid> {
    // SAFETY: `query` is valid, and its range table holds RangeTblEntry nodes.
    unsafe {
        cells::<pg_sys::RangeTblEntry>((*query).rtable)
            .filter(|entry| {
                (**entry).rtekind == pg_sys::RTEKind::RTE_RELATION
                    && (**entry).relkind == pg_sys::RELKIND_PARTITIONED_TABLE as c_char
            })
            .map(|entry| (*entry).relid)
    }
}
