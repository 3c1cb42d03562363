//! post_parse_analyze_hook: which sessions may name a leaf, and EXECUTE of what is not prepared.
//!
//! A user's statement never writes to a leaf directly. A node session's top-level statement does little else, and the
//! coordinator has already checked the user's privileges on the parent: no privileges on leaves are granted to anyone,
//! so the check on the leaf is left out there.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char};

use cluster::sharding::Share;
use fdw::node_statement;
use pg::lists::entry_at;
use pg::walk::{Step, walk_tree};
use pg::{Report, compat, lists};
use pgrx::PgRelation;
use pgrx::prelude::*;

use super::{builtin_names, exact_results, partial_state};
use crate::catalog::database;
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::is_leaf_schema;
use crate::ddl::{self, is_off_limits};
use crate::entry::coming_from::polarx_direct;
use crate::entry::gateway;
use crate::ha::standby;
use crate::node::session_kind::{is_known_user_session, is_node_session};
use crate::settings;
use crate::tables::range_ctids;

static mut PREVIOUS: pg_sys::post_parse_analyze_hook_type = None;

pub fn install() {
    // SAFETY: the postmaster sets the hook before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::post_parse_analyze_hook;
        pg_sys::post_parse_analyze_hook = Some(post_parse_analyze);
    }
}

unsafe extern "C-unwind" fn post_parse_analyze(
    pstate: *mut pg_sys::ParseState,
    query: *mut pg_sys::Query,
    jumble: *mut pg_sys::JumbleState,
) {
    // SAFETY: PostgreSQL passes valid arguments to its hook, and this frame has no destructors.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(pstate, query, jumble);
        }
        if standby::is_watched() && !is_rollback((*query).utilityStmt) {
            pg::callback(|| Ok(standby::refuse_clients()?));
        }
        if (*query).commandType == pg_sys::CmdType::CMD_UTILITY
            && (*(*query).utilityStmt).type_ == pg_sys::NodeTag::T_ExecuteStmt
        {
            pg::callback(|| Ok(polarx_direct::resolve((*query).utilityStmt.cast())?));
        }
        if gateway::is_sent_by_gateway((*pstate).p_sourcetext) {
            pg::callback(|| gateway::after_analysis(query));
        }
        check_leaf_access(pstate, query);
    }
}

/// SAFETY: null or a valid statement.
unsafe fn is_rollback(statement: *mut pg_sys::Node) -> bool {
    // SAFETY: the cast follows the tag.
    unsafe {
        pg::nodes::is_a(statement, pg_sys::NodeTag::T_TransactionStmt)
            && (*statement.cast::<pg_sys::TransactionStmt>()).kind
                == pg_sys::TransactionStmtKind::TRANS_STMT_ROLLBACK
    }
}

/// Adjusts another node's statement, or refuses a user's writes to leaves. A frame without destructors.
unsafe fn check_leaf_access(pstate: *mut pg_sys::ParseState, query: *mut pg_sys::Query) {
    // SAFETY: analysis hands over a valid query and its parse state.
    unsafe {
        let is_utility = (*query).commandType == pg_sys::CmdType::CMD_UTILITY;
        let writes = (*query).resultRelation > 0 || !(*query).cteList.is_null();
        // Most statements of most sessions end here.
        if is_utility || (!writes && is_known_user_session()) {
            return;
        }
        pg::callback(|| {
            if !database::in_cluster_database() {
                return Ok(());
            }
            if is_node_session() && (*pstate).p_sourcetext == pg_sys::debug_query_string {
                builtin_names::resolve_as_sent(pstate, query);
                walk_tree(query.cast(), |node, tag| trust_the_coordinator(node, tag));
                compat::take_identity_as_given(query);
                if is_for_own_partitions((*pstate).p_sourcetext) {
                    node_statement::trust(query);
                }
                range_ctids::disambiguate_ctids(query)?;
                exact_results::send_as_text(query);
                Ok(partial_state::unwrap_calls(query)?)
            } else if OwnWork::is_going_on() {
                Ok(())
            } else {
                Ok(refuse_writes(query)?)
            }
        })
    }
}

/// SAFETY: a C string.
unsafe fn is_for_own_partitions(source: *const c_char) -> bool {
    // SAFETY: `source` is the statement's NUL-terminated text.
    let text = unsafe { CStr::from_ptr(source) };
    text.to_str().is_ok_and(|text| Share::begins(text).is_some())
}

/// A visitor that drops the privilege check of every leaf in a statement: in FROM, in WITH queries
/// and in sub-selects.
unsafe fn trust_the_coordinator(node: *mut pg_sys::Node, tag: pg_sys::NodeTag) -> Step {
    // SAFETY: the cast follows the tag, and a range table holds RangeTblEntry nodes.
    unsafe {
        if tag != pg_sys::NodeTag::T_Query {
            return Step::Enter;
        }
        let query: *mut pg_sys::Query = node.cast();
        let mut has_others = (*query).hasSubLinks || !(*query).cteList.is_null();
        for entry in lists::cells::<pg_sys::RangeTblEntry>((*query).rtable) {
            has_others |= (*entry).rtekind == pg_sys::RTEKind::RTE_SUBQUERY;
            if (*entry).rtekind == pg_sys::RTEKind::RTE_RELATION
                && is_leaf_schema((*entry).relid)
                && let Some(permissions) = compat::permissions(query, entry).as_mut()
            {
                permissions.requiredPerms = 0;
            }
        }
        if has_others { Step::Enter } else { Step::Skip }
    }
}

/// SAFETY: `query` is valid.
unsafe fn refuse_writes(query: *mut pg_sys::Query) -> Result<(), Report> {
    // SAFETY: resultRelation is an index into the range table. Only the top level and its CTEs can write.
    unsafe {
        let target = (*query).resultRelation;
        if target > 0 {
            let entry = entry_at((*query).rtable, target);
            let table = table_behind(&*entry);
            if is_off_limits(table)
                && !pg::session::is_referential_query()
                && !settings::restoring()
            {
                return Err(ddl::direct_change_error(table));
            }
        }
        lists::cells::<pg_sys::CommonTableExpr>((*query).cteList)
            .try_for_each(|cte| refuse_writes((*cte).ctequery.cast()))
    }
}

/// The relation that a write to an entry reaches through updatable views.
fn table_behind(entry: &pg_sys::RangeTblEntry) -> pg_sys::Oid {
    let (mut rel, mut kind, mut seen) = (entry.relid, entry.relkind, Vec::new());
    // Views may refer to each other, which the rewriter reports.
    while kind as u8 == pg_sys::RELKIND_VIEW && !seen.contains(&rel) {
        seen.push(rel);
        // SAFETY: the view's query is read while the view is open. An updatable one has a single relation in FROM.
        unsafe {
            let view = PgRelation::with_lock(rel, pg_sys::AccessShareLock as i32);
            let query = pg_sys::get_view_query(view.as_ptr());
            if pg_sys::view_query_is_auto_updatable(query, false).is_null() {
                let from: *mut pg_sys::RangeTblRef =
                    pg_sys::list_nth((*(*query).jointree).fromlist, 0).cast();
                let base = entry_at((*query).rtable, (*from).rtindex);
                (rel, kind) = ((*base).relid, (*base).relkind);
            }
        }
    }
    rel
}
