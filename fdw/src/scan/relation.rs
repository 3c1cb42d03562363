//! GetForeignRelSize: decides which conditions are sent, and estimates the number of rows.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::attributes::{Attribute, attributes};
use pg::lists::cells;
use pg::{Error, Report, callback};
use pgrx::{PgMemoryContexts, pg_sys};

use super::asynchronous::{may_run_asynchronously, must_repeat_its_rows};
use super::facts::{Facts, facts};
use super::notes::Reasons;
use super::plan::row_lock;
use super::remote_estimate::{RemoteEstimate, remote_estimate};
use super::rescans::{is_written_elsewhere, needs_late_value};
use super::row_marks::locks_in_scan_order;
use crate::options::{self, OptionList, column_name};
use crate::placement::Placement;
use crate::shippable::{is_shippable, may_run_sub_select};
use crate::types::is_builtin;

/// What planning has found out about a foreign relation; `rel->fdw_private`.
pub struct RelationPlan {
    /// The placement at planning; a cached plan checks it again when it runs.
    pub placement: Placement,
    /// RestrictInfos to be sent.
    pub remote: *mut pg_sys::List,
    /// Rows that are expected to travel.
    pub retrieved_rows: f64,
    /// Table and server options.
    pub options: OptionList,
    /// Scans may run at the same time as others under an Append.
    pub is_async: bool,
    /// Rows are locked there as they are read.
    pub locks_rows: bool,
    /// The scan has TABLESAMPLE.
    pub is_sample: bool,
    /// What the remote server expects the scan to cost, if it was asked.
    pub asked: Option<RemoteEstimate>,
    /// The leading columns of remote indexes; looked up only if the relation is joined.
    pub indexed: Vec<i16>,
    /// Why a join or grouping built on it stays here.
    pub above: Reasons,
}

impl RelationPlan {
    /// Whether the remote server evaluates all conditions on the rows of `rel`.
    ///
    /// # Safety
    /// `rel` is the planner's, with this plan.
    pub unsafe fn has_no_local_conditions(&self, rel: *const pg_sys::RelOptInfo) -> bool {
        // SAFETY: `baserestrictinfo` and `remote` are lists of RestrictInfos.
        unsafe {
            cells::<pg_sys::RestrictInfo>((*rel).baserestrictinfo).all(|clause| {
                (*clause).pseudoconstant || pg_sys::list_member_ptr(self.remote, clause.cast())
            })
        }
    }
}

/// GetForeignRelSize. A frame without destructors.
pub unsafe extern "C-unwind" fn get_rel_size(
    root: *mut pg_sys::PlannerInfo,
    rel: *mut pg_sys::RelOptInfo,
    relid: pg_sys::Oid,
) {
    // SAFETY: the planner passes valid pointers; this frame has no destructors.
    unsafe { callback(|| estimate(root, rel, relid)) }
}

unsafe fn estimate(
    root: *mut pg_sys::PlannerInfo,
    rel: *mut pg_sys::RelOptInfo,
    relid: pg_sys::Oid,
) -> Result<(), Error> {
    let placement = Placement::of(relid)?;
    let (server, own) = options::table_options(relid);
    let options = match placement {
        Placement::Server(_) => own.or(options::server_options(server)),
        Placement::Node(_) => own,
    };
    let there = placement;
    // SAFETY: `rel` is a base relation of `root`, whose memory context takes over the `RelationPlan`.
    unsafe {
        let rte = *(*root).simple_rte_array.add((*rel).relid as usize);
        check_sample((*rte).tablesample, placement)?;
        let (mut remote, mut local) = (null_mut(), null_mut());
        // The target of UPDATE and DELETE is read once, mostly before anything is written to
        // it: rows may move to partitions that have not been read yet.
        let is_target = pg_sys::bms_is_member((*rel).relid as i32, (*root).all_result_relids)
            && !(*root).partColsUpdated
            && !is_written_elsewhere(root);
        for info in cells::<pg_sys::RestrictInfo>((*rel).baserestrictinfo) {
            // Remote conditions run in any order, so one that could leak what a security condition hides is evaluated
            // here.
            let keeps_secrets =
                (*info).security_level <= (*rel).baserestrict_min_security || (*info).leakproof;
            let stays_here = || match is_target {
                true => may_run_sub_select(root, (*info).clause.cast()),
                false => needs_late_value(root, there, (*info).clause.cast()),
            };
            let ships = keeps_secrets
                && !stays_here()
                && is_shippable((*info).clause.cast(), (*rel).relid, there).is_ok();
            let list = if ships { &mut remote } else { &mut local };
            *list = pg_sys::lappend(*list, info.cast());
        }
        let joins = !(*rel).joininfo.is_null() || (*rel).has_eclass_joins;
        let known = if joins { facts(relid, placement) } else { None };
        if let Some(known) = &known {
            (*rel).pages = (*rel).pages.max(known.pages as u32);
            let guess = || {
                let width = f64::from((*(*rel).reltarget).width) + 28.0;
                known.pages * f64::from(pg_sys::BLCKSZ) / width
            };
            // Counted here once, but it may have grown since.
            if known.pages > 0.0 {
                (*rel).tuples = (*rel).tuples.max(known.tuples.unwrap_or_else(guess));
            }
        }
        let indexed = known.map_or(Vec::new(), |known| indexed_columns(relid, placement, &known));
        if (*rel).tuples < 0.0 {
            // Never analysed: as for an empty local table, ten pages.
            (*rel).pages = 10;
            let width = f64::from((*(*rel).reltarget).width) + 24.0;
            (*rel).tuples = f64::from(10 * pg_sys::BLCKSZ) / width;
        }
        pg_sys::set_baserel_size_estimates(root, rel);
        let selectivity = pg_sys::clauselist_selectivity(
            root,
            remote,
            (*rel).relid as i32,
            pg_sys::JoinType::JOIN_INNER,
            null_mut(),
        );
        let mut retrieved_rows = pg_sys::clamp_row_est((*rel).tuples * selectivity);
        let asks = matches!(placement, Placement::Server(_))
            && options.get_bool("use_remote_estimate") == Some(true);
        let asked = if asks { remote_estimate(rel, rte, placement, remote)? } else { None };
        if let Some(asked) = asked {
            retrieved_rows = pg_sys::clamp_row_est(asked.rows);
            let here = pg_sys::clauselist_selectivity(
                root,
                local,
                (*rel).relid as i32,
                pg_sys::JoinType::JOIN_INNER,
                null_mut(),
            );
            (*rel).rows = pg_sys::clamp_row_est(retrieved_rows * here);
        }
        let locks_rows = row_lock(root, rel, placement).is_some();
        let keeps_order = locks_in_scan_order(root, rel, placement) || must_repeat_its_rows(root);
        let is_async = may_run_asynchronously(placement, &options, keeps_order);
        let plan = RelationPlan {
            placement,
            remote,
            retrieved_rows,
            options,
            is_async,
            locks_rows,
            is_sample: !(*rte).tablesample.is_null(),
            indexed,
            asked,
            above: Reasons::default(),
        };
        let mut context = PgMemoryContexts::For((*root).planner_cxt);
        (*rel).fdw_private = context.leak_and_drop_on_delete(plan).cast();
    }
    Ok(())
}

/// The local numbers of the leading columns of remote indexes.
fn indexed_columns(relid: pg_sys::Oid, placement: Placement, known: &Facts) -> Vec<i16> {
    // SAFETY: the planner holds a lock on the relation.
    let attributes = unsafe {
        let relation = pg_sys::table_open(relid, pg_sys::NoLock as i32);
        let attributes = attributes((*relation).rd_att);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        attributes
    };
    let has_own_names = matches!(placement, Placement::Server(_));
    let is_indexed = |attribute: &&Attribute| {
        let own = if has_own_names { column_name(relid, attribute.number) } else { None };
        known.indexed.contains(own.as_ref().unwrap_or(&attribute.name))
    };
    attributes.iter().filter(is_indexed).map(|attribute| attribute.number).collect()
}

/// Refuses a TABLESAMPLE that cannot be sent, for which PostgreSQL would return all rows of a remote partition.
///
/// SAFETY: `sample` is null or a clause of the query that is being planned.
unsafe fn check_sample(
    sample: *mut pg_sys::TableSampleClause,
    placement: Placement,
) -> Result<(), Error> {
    // SAFETY: the clause is not null when this is called, and the walks only read it.
    let can_be_sent = || unsafe {
        is_builtin((*sample).tsmhandler)
            && !pg_sys::contain_var_clause(sample.cast())
            && !pg_sys::contain_subplans(sample.cast())
            && !pg_sys::contain_volatile_functions(sample.cast())
    };
    if sample.is_null() || matches!(placement, Placement::Node(_)) && can_be_sent() {
        return Ok(());
    }
    Err(Report::not_supported("cannot take a TABLESAMPLE of rows on another node")
        .hint("Use a condition such as random() < 0.01 instead.")
        .into())
}
