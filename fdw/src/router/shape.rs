//! What a statement must not contain to be sent as a whole: looked at query by
//! query and table by table, before anything is known of values.
#![allow(unsafe_code)]

use std::ffi::c_char;
use std::ptr::null_mut;

use pg::Error;
use pg::compat::{self, Clause, Clauses};
use pg::lists::{cells, entry_at};
use pgrx::pg_sys::{self, CmdType, Node, NodeTag, RTEKind};

use super::column_names::{merges_generated_name, misprinted_name};
use super::column_ref::OwnColumn;
use super::columns::takes_whole_rows;
use super::decision::refuse;
use super::levels::{Level, Levels};
use super::merge::actions;
use super::routed::Table;
use crate::cluster_map;
use crate::row_triggers::fire_before;
use crate::shippable::implied_operators;
use crate::types::{find_within, is_builtin, names_an_object};

/// Marks a query whose replicated tables count as tables of this node. The rewriter has no such source,
/// and the planner does not look at it.
pub const OWN_COPIES: pg_sys::QuerySource::Type = 65;

/// The clauses that PostgreSQL's printer writes out, so that they mean the same on another node.
/// Their expressions are checked later. Check options and policies cannot be printed: `security`
/// turns them into conditions or refuses the statement.
const SENT: &[Clause] = &[
    Clause::Insert,
    Clause::Update,
    Clause::Delete,
    Clause::Merge,
    Clause::OnConflict,
    Clause::Returning,
    Clause::CheckOption,
    Clause::With,
    Clause::SubSelect,
    Clause::Aggregate,
    Clause::GroupBy,
    Clause::GroupingSets,
    Clause::Having,
    Clause::FunctionalDependency,
    Clause::Window,
    Clause::SetReturning,
    Clause::Distinct,
    Clause::DistinctOn,
    Clause::OrderBy,
    Clause::Limit,
    Clause::WithTies,
    Clause::RowLocks,
    Clause::SetOperation,
    Clause::Table,
    Clause::Subquery,
    Clause::JoinColumns,
    Clause::JoinAlias,
    Clause::Function,
    Clause::Values,
    Clause::WithReference,
    Clause::Placeholder,
    Clause::Only,
    Clause::Sample,
    Clause::Lateral,
    Clause::Barrier,
    Clause::Policy,
    Clause::InnerJoin,
    Clause::OneSidedJoin,
    Clause::FullJoin,
];

/// Refuses the kinds of statement that cannot run as one statement on another node.
///
/// # Safety
/// `query` is a valid analysed statement.
pub unsafe fn check_shape(query: *const pg_sys::Query) -> Result<(), Error> {
    // SAFETY: a valid query.
    let q = unsafe { &*query };
    if !matches!(
        q.commandType,
        CmdType::CMD_SELECT
            | CmdType::CMD_INSERT
            | CmdType::CMD_UPDATE
            | CmdType::CMD_DELETE
            | CmdType::CMD_MERGE
    ) {
        return refuse("it is a command that is not routed");
    }
    if q.querySource != pg_sys::QuerySource::QSRC_ORIGINAL {
        return refuse("it comes from a rule");
    }
    if q.hasModifyingCTE {
        return refuse("it contains a WITH query that writes");
    }
    Ok(())
}

/// Refuses clauses that cannot be sent at any query level.
///
/// # Safety
/// The level's query is valid and analysed.
pub unsafe fn check_level(level: &Level) -> Result<(), Error> {
    // SAFETY: a valid query.
    unsafe {
        let q = &*level.query;
        if q.hasRecursive {
            return refuse("it contains a recursive query");
        }
        if q.commandType == CmdType::CMD_SELECT && has_unwritten_source(q) {
            return refuse("a rule has added to its FROM");
        }
        // The other node could not have such results printed with their schemas.
        let names_object = |entry: *mut pg_sys::TargetEntry| {
            find_within(pg_sys::exprType((*entry).expr.cast()), &names_an_object).is_some()
        };
        if !q.setOperations.is_null() && cells(q.targetList).any(names_object) {
            return refuse("it is a set operation whose results name objects");
        }
        for clause in cells::<pg_sys::RowMarkClause>(q.rowMarks) {
            let entry = entry_at(q.rtable, (*clause).rti);
            if level.outer.is_some() || (*entry).rtekind != RTEKind::RTE_RELATION {
                return refuse("it locks rows of a subquery");
            }
        }
        if !Clauses::of_query(q).are_among(SENT) || !joins_are_sent(q.jointree.cast()) {
            return refuse("it has a clause that cannot be sent to other nodes");
        }
        Ok(())
    }
}

/// Whether FROM has an entry that the user has not written, which PostgreSQL's printer leaves out.
///
/// SAFETY: `query` is valid.
unsafe fn has_unwritten_source(query: &pg_sys::Query) -> bool {
    // SAFETY: the cast follows the tag, and a reference is to an entry of the range table.
    unsafe {
        let items = query.jointree.as_ref().map_or(null_mut(), |from| from.fromlist);
        cells::<Node>(items).filter(|item| (**item).type_ == NodeTag::T_RangeTblRef).any(|item| {
            let at = (*item.cast::<pg_sys::RangeTblRef>()).rtindex - 1;
            !(*pg_sys::list_nth(query.rtable, at).cast::<pg_sys::RangeTblEntry>()).inFromCl
        })
    }
}

/// Whether all joins of a join tree can be sent.
///
/// SAFETY: `item` is null or part of a valid join tree.
unsafe fn joins_are_sent(item: *mut Node) -> bool {
    // SAFETY: casts follow the tags.
    unsafe {
        match item.as_ref().map(|item| item.type_) {
            None | Some(NodeTag::T_RangeTblRef) => true,
            Some(NodeTag::T_FromExpr) => {
                cells((*item.cast::<pg_sys::FromExpr>()).fromlist).all(|item| joins_are_sent(item))
            }
            Some(NodeTag::T_JoinExpr) => {
                let join = &*item.cast::<pg_sys::JoinExpr>();
                Clauses::of_join(join).are_among(SENT)
                    && (join.usingClause.is_null() || implied_operators(join.quals).is_ok())
                    && joins_are_sent(join.larg)
                    && joins_are_sent(join.rarg)
            }
            Some(_) => false,
        }
    }
}

/// Checks which relations the level `at` reads and writes, and how.
///
/// # Safety
/// The statement is valid and its relations are locked.
pub unsafe fn check_range_table(levels: &Levels, at: usize, tables: &[Table]) -> Result<(), Error> {
    // SAFETY: a valid query, its relations locked.
    unsafe {
        if let Some(reason) = misprinted_name(levels, at) {
            return refuse(reason);
        }
        let query = levels.level(at).query;
        if merges_generated_name(query) {
            return refuse("USING merges a column with a name like c1");
        }
        // A MERGE has no other plan.
        if at == 0 && (*query).commandType != CmdType::CMD_MERGE {
            check_grouped_sub_selects(levels)?;
        }
        let command = (*query).commandType;
        let is_insert = command == CmdType::CMD_INSERT;
        let excluded = (*query).onConflict.as_ref().map_or(0, |c| c.exclRelIndex as u32);
        for (index, entry) in (1u32..).zip(cells::<pg_sys::RangeTblEntry>((*query).rtable)) {
            let e = &*entry;
            if !Clauses::of_entry(e).are_among(SENT) {
                return refuse("it reads more than sharded and replicated tables");
            }
            // A view that has been expanded is left for the check of privileges alone.
            let is_view = e.rtekind == RTEKind::RTE_RELATION
                && e.relkind == pg_sys::RELKIND_VIEW as c_char
                && index != (*query).resultRelation as u32;
            let is_read_here = matches!(
                e.rtekind,
                RTEKind::RTE_JOIN
                    | RTEKind::RTE_SUBQUERY
                    | RTEKind::RTE_VALUES
                    | RTEKind::RTE_RESULT
                    | RTEKind::RTE_FUNCTION
            ) || (e.rtekind == RTEKind::RTE_CTE
                && levels.behind(at, entry).is_some());
            if is_view || is_read_here || index == excluded {
                continue;
            }
            if !tables.iter().any(|table| table.place == (at, index)) {
                check_replicated(query, index, entry)?;
                continue;
            }
            if !e.inh && !is_insert {
                return refuse("it reads a table with ONLY");
            }
            if !e.tablesample.is_null() && !is_share(e.tablesample) {
                return refuse("it reads a sample that is no share of the rows");
            }
            let relation = pg_sys::table_open(e.relid, pg_sys::NoLock as i32);
            let is_target = index == (*query).resultRelation as u32;
            let sees_rows = is_target
                && (sees_rows_together((*relation).trigdesc, command, (*query).onConflict)
                    || actions(query).any(|action| {
                        let does = (*action).commandType;
                        sees_rows_together((*relation).trigdesc, does, null_mut())
                    }));
            let may_update = (*query).onConflict.as_ref().is_some_and(|conflict| {
                conflict.action == pg_sys::OnConflictAction::ONCONFLICT_UPDATE
            });
            let fires_here = is_target
                && (fire_before((*relation).trigdesc, command)
                    || may_update && fire_before((*relation).trigdesc, CmdType::CMD_UPDATE));
            let has_dropped = compat::attributes((*relation).rd_att).iter().any(|a| a.attisdropped);
            pg_sys::table_close(relation, pg_sys::NoLock as i32);
            if has_dropped && takes_whole_rows(levels.level(0).query) {
                return refuse("it takes rows as a whole of a table that had columns dropped");
            }
            if sees_rows {
                return refuse("the table has triggers with transition tables");
            }
            if fires_here {
                return refuse("the table has triggers BEFORE each row that fire here");
            }
        }
        Ok(())
    }
}

/// Refuses a statement that may repeat a grouping key with a sub-select. Rewrites would make the repetitions differ.
///
/// # Safety
/// The statement of `levels` is still valid.
pub unsafe fn check_grouped_sub_selects(levels: &Levels) -> Result<(), Error> {
    // SAFETY: the clauses of a valid query refer to its target list.
    let may_repeat = levels.iter().any(|(_, level)| unsafe {
        let query = &*level.query;
        let keys = pg_sys::get_sortgrouplist_exprs(query.groupClause, query.targetList);
        let above = cells::<Node>(query.targetList).chain([query.havingQual]);
        pg_sys::checkExprHasSubLink(keys.cast())
            && above.filter(|it| pg_sys::checkExprHasSubLink(*it)).count() > 1
    });
    if may_repeat { refuse("it groups by a sub-select and may repeat it") } else { Ok(()) }
}

/// Whether a sample is made of the same share of each partition, and the share is written in the
/// statement.
unsafe fn is_share(sample: *const pg_sys::TableSampleClause) -> bool {
    // SAFETY: a valid clause of the caller's statement.
    unsafe {
        let is_constant = |node: *mut Node| {
            (*pg_sys::eval_const_expressions(null_mut(), node)).type_ == NodeTag::T_Const
        };
        is_builtin((*sample).tsmhandler)
            && cells::<Node>((*sample).args).all(is_constant)
            && ((*sample).repeatable.is_null() || is_constant((*sample).repeatable.cast()))
    }
}

/// Whether a table has triggers that see all changed rows together. Row triggers are
/// the leaf's, and those FOR EACH STATEMENT are fired here.
unsafe fn sees_rows_together(
    triggers: *const pg_sys::TriggerDesc,
    command: CmdType::Type,
    conflict: *const pg_sys::OnConflictExpr,
) -> bool {
    // SAFETY: null or the relation's own, while it is open.
    let Some(t) = (unsafe { triggers.as_ref() }) else { return false };
    let updates = t.trig_update_old_table || t.trig_update_new_table;
    match command {
        CmdType::CMD_INSERT => t.trig_insert_new_table || (!conflict.is_null() && updates),
        CmdType::CMD_UPDATE => updates,
        CmdType::CMD_DELETE => t.trig_delete_old_table,
        _ => false,
    }
}

/// Checks that an entry is a replicated table that can be read on the partition's node: it is only read, and with the
/// user's own privileges, which that node checks again.
unsafe fn check_replicated(
    query: *const pg_sys::Query,
    index: u32,
    entry: *const pg_sys::RangeTblEntry,
) -> Result<(), Error> {
    // SAFETY: the caller's valid query and entry.
    unsafe {
        let e = &*entry;
        let is_replicated = e.rtekind == RTEKind::RTE_RELATION
            && match cluster_map::map() {
                Some(map) => map.is_replicated(e.relid)?,
                None => false,
            };
        if !is_replicated {
            return refuse("it reads more than sharded and replicated tables");
        }
        if needs_own_copy(query, index) {
            return refuse("it has to read this node's copy of a replicated table");
        }
        if !e.inh || !e.tablesample.is_null() {
            return refuse("it reads a replicated table with ONLY, or a sample of it");
        }
        let permissions = compat::permissions(query, entry).as_ref();
        if permissions.is_some_and(|p| p.checkAsUser != pg_sys::InvalidOid) {
            return refuse("it reads a replicated table through a view");
        }
        if cells::<pg_sys::RowMarkClause>((*query).rowMarks).any(|mark| (*mark).rti == index) {
            return refuse("it locks rows of a replicated table");
        }
        Ok(())
    }
}

/// Whether the replicated table at `index` has to be read on this node. System columns differ between its copies.
///
/// # Safety
/// `query` is valid and analysed.
pub unsafe fn needs_own_copy(query: *const pg_sys::Query, index: u32) -> bool {
    // SAFETY: the walk only reads the query.
    unsafe {
        (*query).querySource == OWN_COPIES
            || OwnColumn::numbers_in(query.cast_mut().cast(), index).iter().any(|it| *it < 0)
    }
}
