//! Row security and views that are security barriers.
//!
//! SQL cannot express that some conditions must be checked before all others. They become ordinary conditions if
//! nothing could see a row before them, that is, if the other conditions are leakproof.
//!
//! A policy's check of new rows cannot be sent at all. For an UPDATE it holds if the same policy accepted the old row
//! and no column that it reads is assigned. For an INSERT it is checked here, where the values are known.
#![allow(unsafe_code)]

use pg::length_checks::spell_out_length_checks;
use pg::lists::{cells, entry_at, list_of};
use pg::nodes::{depends_on_rows, make_call, null_like};
use pg::strings::{string_node, text_of};
use pg::walk::replace_nodes;
use pg::{Error, compat};
use pgrx::pg_sys::{self, CmdType, Node, NodeTag, RTEKind};

use super::column_names::has_join_alias;
use super::column_ref::{ColumnRef, OwnColumn, repointed};
use super::decision::refuse;
use super::expressions::conditions;
use super::levels::{Level, Levels, Role};
use super::merge::actions;
use super::routed::Violation;
use crate::deparse::is_assigned_by_sub_select;
use crate::types::is_builtin;

/// What must be true of an INSERT's values.
pub struct Check {
    /// The condition, which refers to no column.
    pub condition: *mut Node,
    /// What to report if the check fails.
    pub violation: Violation,
}

/// An equivalent statement without security conditions.
pub struct Secured {
    /// The statement; a copy if anything had to be changed.
    pub query: *mut pg_sys::Query,
    /// The levels of `query`.
    pub levels: Levels,
    /// The checks that must pass before the statement runs.
    pub checks: Vec<Check>,
}

impl Secured {
    /// # Safety
    /// `query` is a valid statement and `levels` are its own; it is not changed.
    pub unsafe fn of(query: *mut pg_sys::Query, levels: Levels) -> Result<Secured, Error> {
        // SAFETY: `query` is a valid statement and `levels` are its own; what is changed is a copy.
        unsafe {
            let has_barrier = levels
                .iter()
                .any(|(_, level)| !(*level.query).withCheckOptions.is_null() || hides_rows(level));
            if !has_barrier {
                return Ok(Secured { query, levels, checks: Vec::new() });
            }
            let hides_late = levels.iter().any(|(at, _)| hides_rows_by_join(&levels, at));
            for (at, level) in levels.iter().filter(|(at, _)| !sees_all_its_rows(&levels, *at)) {
                // The planner moves the parts of HAVING that have no aggregates to WHERE.
                let mut all =
                    conditions(level.query).into_iter().chain([(*level.query).havingQual]);
                if all.any(|condition| may_leak(&levels, at, condition)) {
                    return refuse("row security must come before one of its conditions");
                }
                if hides_late && may_leak_below_joins(&levels, at) {
                    return refuse("a security barrier must come before one of its expressions");
                }
            }
            let query: *mut pg_sys::Query = pg_sys::copyObjectImpl(query.cast()).cast();
            let levels = Levels::of(query);
            let checks = match (*query).commandType {
                CmdType::CMD_MERGE => check_merge(query).map(|()| Vec::new())?,
                _ => extract_checks(query)?,
            };
            for (_, level) in levels.iter() {
                inline_security_conditions(level)?;
            }
            Ok(Secured { query, levels, checks })
        }
    }
}

/// Whether an expression of the query `at` may reveal a row that it is evaluated for. The planner
/// replaces a column of a subquery by the expression behind it, so that expression counts, too.
///
/// SAFETY: the statement is still valid; `expression` is null or belongs to that query.
unsafe fn may_leak(levels: &Levels, at: usize, expression: *mut Node) -> bool {
    // SAFETY: the expression is valid, and the columns that it reads are of the levels around it.
    unsafe {
        if expression.is_null() {
            return false;
        }
        // Aggregates are computed after all conditions on rows.
        let expression = replace_nodes(expression, |node, tag| {
            matches!(tag, NodeTag::T_Aggref | NodeTag::T_GroupingFunc).then(|| null_like(node))
        });
        // PostgreSQL counts only columns of the expression's own query, which those of LATERAL become later.
        let as_own = |node: *mut Node, _| ColumnRef::of(node).map(|_| repointed(node, 0, 1));
        if pg_sys::contain_leaked_vars(replace_nodes(expression, as_own)) {
            return true;
        }
        let mut around = (0..).zip(levels.outwards(at));
        around.any(|(levels_up, level)| {
            let columns = ColumnRef::all_in(expression, levels_up);
            columns.into_iter().any(|column| column_may_leak(levels, level, column))
        })
    }
}

/// Whether a query has an expression that may reveal a row and that the planner may compute before all joins are made:
/// an output of a subquery, a sort key, or an argument of something LATERAL.
///
/// SAFETY: the statement is still valid.
unsafe fn may_leak_below_joins(levels: &Levels, at: usize) -> bool {
    // SAFETY: the lists of a query hold what analysis has put there.
    unsafe {
        let query = &*levels.level(at).query;
        cells::<pg_sys::RangeTblEntry>(query.rtable).any(|entry| (*entry).lateral)
            || cells::<pg_sys::TargetEntry>(query.targetList)
                .filter(|output| at != 0 || (**output).ressortgroupref != 0)
                .any(|output| may_leak(levels, at, (*output).expr.cast()))
    }
}

/// Whether a column of the query `at` is computed by a subquery in a way that may reveal a row.
///
/// SAFETY: the statement is still valid; `column` belongs to that query.
unsafe fn column_may_leak(levels: &Levels, at: usize, column: OwnColumn) -> bool {
    // SAFETY: the column's entry is in the range table, and lists hold what analysis put there.
    unsafe {
        let rtable = (*levels.level(at).query).rtable;
        let entry = entry_at(rtable, column.entry);
        let is_meant = |number: i16| column.number == 0 || column.number == number;
        if (*entry).rtekind == RTEKind::RTE_JOIN {
            let sources = (1..).zip(cells::<Node>((*entry).joinaliasvars));
            let mut read = sources
                .filter(|(number, _)| is_meant(*number))
                .flat_map(|(_, source)| OwnColumn::all_in(source));
            return read.any(|column| column_may_leak(levels, at, column));
        }
        if (*entry).rtekind == RTEKind::RTE_VALUES {
            return may_leak(levels, at, (*entry).values_lists.cast());
        }
        let Some(inner) = levels.behind(at, entry) else { return false };
        if !levels.is_correlated(inner) && !has_hidden_rows(levels, at, entry) {
            return false;
        }
        let query = &*levels.level(inner).query;
        if !query.setOperations.is_null() {
            let arms = 1..=cells::<Node>(query.rtable).count() as u32;
            let mut columns = arms.map(|entry| OwnColumn { entry, ..column });
            return columns.any(|column| column_may_leak(levels, inner, column));
        }
        cells::<pg_sys::TargetEntry>(query.targetList).any(|output| {
            let value: *mut Node = (*output).expr.cast();
            // Window functions are computed after all conditions on rows.
            is_meant((*output).resno)
                && !pg_sys::contain_windowfuncs(value)
                && may_leak(levels, inner, value)
        })
    }
}

/// Whether an entry of the query `at`, or anything that it reads, hides rows by a policy or a barrier.
///
/// SAFETY: the statement is still valid; `entry` belongs to that query.
unsafe fn has_hidden_rows(levels: &Levels, at: usize, entry: *const pg_sys::RangeTblEntry) -> bool {
    // SAFETY: the range tables of the statement's queries hold valid entries.
    unsafe {
        (*entry).security_barrier
            || !(*entry).securityQuals.is_null()
            || levels.behind(at, entry).is_some_and(|inner| {
                cells::<pg_sys::RangeTblEntry>((*levels.level(inner).query).rtable)
                    .any(|entry| has_hidden_rows(levels, inner, entry))
            })
    }
}

/// Whether one of a query's own entries has a policy or is a barrier.
///
/// SAFETY: the statement is still valid.
unsafe fn hides_rows(level: &Level) -> bool {
    // SAFETY: a range table holds such entries.
    unsafe {
        cells::<pg_sys::RangeTblEntry>((*level.query).rtable)
            .any(|entry| (*entry).security_barrier || !(*entry).securityQuals.is_null())
    }
}

/// The innermost barrier view that a query is, or belongs to.
///
/// SAFETY: the statement is still valid.
unsafe fn barrier_around(levels: &Levels, at: usize) -> Option<usize> {
    levels.outwards(at).find(|at| {
        let level = levels.level(*at);
        let (Some(outer), Role::From(index)) = (level.outer, level.role) else { return false };
        // SAFETY: the index is of the query around.
        unsafe {
            let entry = entry_at((*levels.level(outer).query).rtable, index);
            (*entry).security_barrier
        }
    })
}

/// Whether a query belongs to a barrier view and may reject a row after the scan of its table has returned it.
///
/// SAFETY: the statement is still valid.
unsafe fn hides_rows_by_join(levels: &Levels, at: usize) -> bool {
    // SAFETY: the query of a view has a join tree.
    unsafe {
        let query = &*levels.level(at).query;
        let is_join = |(position, item): (usize, *mut Node)| {
            position > 0 || (*item).type_ != NodeTag::T_RangeTblRef
        };
        barrier_around(levels, at).is_some()
            && (query.hasSubLinks || cells((*query.jointree).fromlist).enumerate().any(is_join))
    }
}

/// Whether a query belongs to a barrier view from which no rows are hidden in turn. Its conditions may look at any row.
///
/// SAFETY: the statement is still valid.
unsafe fn sees_all_its_rows(levels: &Levels, at: usize) -> bool {
    // SAFETY: the statement is still valid.
    unsafe { barrier_around(levels, at) }.is_some_and(|view| {
        let mut within = levels.iter().filter(|(at, _)| levels.outwards(*at).any(|it| it == view));
        // SAFETY: levels of the same statement.
        !within.any(|(_, level)| unsafe { hides_rows(level) })
    })
}

/// Makes the security conditions of a query's tables conditions of the query.
unsafe fn inline_security_conditions(level: &Level) -> Result<(), Error> {
    // SAFETY: a copy; lists hold what analysis has put there.
    unsafe {
        let query = level.query;
        for (index, entry) in (1u32..).zip(cells::<pg_sys::RangeTblEntry>((*query).rtable)) {
            let security = (*entry).securityQuals;
            if security.is_null() {
                continue;
            }
            // A MERGE's condition decides which rows of the target match; it does not filter the source.
            let is_decided = match (*query).commandType {
                CmdType::CMD_MERGE => index == (*query).resultRelation as u32,
                _ if has_join_alias(query) => {
                    return refuse("an alias of a join may hide a table with row security");
                }
                _ => is_always_there((*query).jointree.cast(), index),
            };
            if (*entry).rtekind != RTEKind::RTE_RELATION || !is_decided {
                return refuse("row security applies to a table that may be left out of a row");
            }
            (*entry).securityQuals = std::ptr::null_mut();
            for (number, condition) in cells::<Node>(security).enumerate() {
                // A subquery may be joined in, and that after what looks at the row.
                if pg_sys::checkExprHasSubLink(condition) {
                    return refuse("row security reads more than the row");
                }
                // Each is to be checked before the next.
                if number > 0 && pg_sys::contain_leaked_vars(condition) {
                    return refuse("row security must come before one of its conditions");
                }
                if (*query).commandType == CmdType::CMD_MERGE {
                    let place = compat::merge_condition_place(query);
                    *place = pg_sys::make_and_qual(condition, *place);
                    hide_from_unmatched(query, condition)?;
                } else {
                    let from = (*query).jointree;
                    (*from).quals = pg_sys::make_and_qual(condition, (*from).quals);
                }
            }
        }
        Ok(())
    }
}

/// Adds `condition` to the NOT MATCHED BY SOURCE actions: a hidden row matches nothing, so they would apply to it.
unsafe fn hide_from_unmatched(
    query: *const pg_sys::Query,
    condition: *mut Node,
) -> Result<(), Error> {
    // SAFETY: a copy of a valid MERGE.
    unsafe {
        for action in actions(query).filter(|action| compat::is_without_source(*action)) {
            if pg_sys::contain_leaked_vars((*action).qual) {
                return refuse("row security must come before one of its conditions");
            }
            let condition = pg_sys::copyObjectImpl(condition.cast()).cast();
            (*action).qual = pg_sys::make_and_qual(condition, (*action).qual);
        }
        Ok(())
    }
}

/// Whether each row of a join tree has a row of this entry in it.
///
/// # Safety
/// `node` is a join tree of an analysed query.
pub unsafe fn is_always_there(node: *mut Node, index: u32) -> bool {
    // SAFETY: a join tree; casts follow the tags.
    unsafe {
        match (*node).type_ {
            NodeTag::T_RangeTblRef => (*node.cast::<pg_sys::RangeTblRef>()).rtindex as u32 == index,
            NodeTag::T_FromExpr => cells::<Node>((*node.cast::<pg_sys::FromExpr>()).fromlist)
                .any(|item| is_always_there(item, index)),
            NodeTag::T_JoinExpr => {
                let join = &*node.cast::<pg_sys::JoinExpr>();
                let (left, right) = match join.jointype {
                    pg_sys::JoinType::JOIN_INNER => (true, true),
                    pg_sys::JoinType::JOIN_LEFT => (true, false),
                    pg_sys::JoinType::JOIN_RIGHT => (false, true),
                    _ => (false, false),
                };
                (left && is_always_there(join.larg, index))
                    || (right && is_always_there(join.rarg, index))
            }
            _ => false,
        }
    }
}

/// Takes the checks of new rows off a statement.
unsafe fn extract_checks(query: *mut pg_sys::Query) -> Result<Vec<Check>, Error> {
    // SAFETY: a copy; lists hold what analysis has put there.
    unsafe {
        let options = (*query).withCheckOptions;
        if options.is_null() {
            return Ok(Vec::new());
        }
        let target = entry_at((*query).rtable, (*query).resultRelation);
        let mut checks = Vec::new();
        for option in cells::<pg_sys::WithCheckOption>(options) {
            let condition: *mut Node = (*option).qual.cast();
            match (*query).commandType {
                CmdType::CMD_UPDATE => {
                    let held_before = cells::<Node>((*target).securityQuals)
                        .any(|old| pg_sys::equal(old.cast(), condition.cast()));
                    if !held_before || reads_assigned(query, (*query).targetList, condition) {
                        return refuse("a check of new rows cannot be made on another node");
                    }
                }
                CmdType::CMD_INSERT if is_check_of_conflict(query, option)? => {}
                CmdType::CMD_INSERT => checks.push(check_of_values(query, target, option)?),
                _ => return refuse("a check of new rows cannot be made on another node"),
            }
        }
        (*query).withCheckOptions = std::ptr::null_mut();
        Ok(checks)
    }
}

/// Takes the checks off a MERGE. Those of rows that match hold if the same policy shows
/// the row and nothing that it reads is assigned; any other becomes a condition of what
/// is done, which raises if it does not hold.
unsafe fn check_merge(query: *mut pg_sys::Query) -> Result<(), Error> {
    use pg_sys::WCOKind::*;
    // SAFETY: a copy; lists hold what analysis has put there.
    unsafe {
        let target = entry_at((*query).rtable, (*query).resultRelation);
        for option in cells::<pg_sys::WithCheckOption>((*query).withCheckOptions) {
            let condition: *mut Node = (*option).qual.cast();
            let held_before = cells::<Node>((*target).securityQuals)
                .any(|old| pg_sys::equal(old.cast(), condition.cast()));
            let (command, is_old) = match (*option).kind {
                WCO_RLS_MERGE_UPDATE_CHECK => (CmdType::CMD_UPDATE, true),
                WCO_RLS_MERGE_DELETE_CHECK => (CmdType::CMD_DELETE, true),
                WCO_RLS_UPDATE_CHECK => (CmdType::CMD_UPDATE, false),
                WCO_RLS_INSERT_CHECK => (CmdType::CMD_INSERT, false),
                _ => return refuse("a check of new rows cannot be made on another node"),
            };
            for action in actions(query).filter(|action| (**action).commandType == command) {
                let holds = match command {
                    CmdType::CMD_INSERT => false,
                    _ if is_old => held_before,
                    _ => held_before && !reads_assigned(query, (*action).targetList, condition),
                };
                if !holds {
                    guard(query, action, option, is_old)?;
                }
            }
        }
        (*query).withCheckOptions = std::ptr::null_mut();
        Ok(())
    }
}

/// Has a part of a MERGE check its row, the one that is there or the new one:
/// `WHEN … AND shardman.row_is_allowed(…)`.
unsafe fn guard(
    query: *const pg_sys::Query,
    action: *mut pg_sys::MergeAction,
    option: *const pg_sys::WithCheckOption,
    is_old: bool,
) -> Result<(), Error> {
    // SAFETY: a copy of a valid query; new nodes are allocated here.
    unsafe {
        let target = (*query).resultRelation;
        let entry = entry_at((*query).rtable, target);
        let read = OwnColumn::numbers_in((*option).qual, target as u32);
        let reads = |attribute: i16| read.contains(&attribute);
        let command = (*action).commandType;
        if read.iter().any(|attribute| *attribute <= 0)
            || pg_sys::checkExprHasSubLink((*option).qual)
            || !is_old && has_generated_or_triggers((*entry).relid, &reads, command)
        {
            return refuse("a check of new rows cannot be made on another node");
        }
        let mut assigned = cells::<pg_sys::TargetEntry>((*action).targetList);
        if !is_old && assigned.any(|it| reads((*it).resno) && is_assigned_by_sub_select(it)) {
            return refuse(
                "row security checks a column that it assigns by SET (...) = (SELECT ...)",
            );
        }
        let condition: *mut Node = if is_old {
            pg_sys::copyObjectImpl((*option).qual.cast()).cast()
        } else {
            let keeps_others = command == CmdType::CMD_UPDATE;
            let values = Values { target, list: (*action).targetList, keeps_others };
            substitute((*option).qual.cast(), &values)
        };
        spell_out_length_checks(condition);
        let name = |name: *const std::ffi::c_char| {
            if name.is_null() {
                return pg_sys::makeNullConst(pg_sys::TEXTOID, -1, pg_sys::DEFAULT_COLLATION_OID);
            }
            let text = pg_sys::cstring_to_text(name);
            let collation = pg_sys::DEFAULT_COLLATION_OID;
            pg_sys::makeConst(pg_sys::TEXTOID, -1, collation, -1, text.into(), false, false)
        };
        let is_old = pg_sys::makeBoolConst(is_old, false);
        let relation = name((*option).relname).cast();
        let arguments = [condition, relation, name((*option).polname).cast(), is_old];
        let arguments = list_of(arguments);
        let path = list_of(["shardman", GUARD].map(|name| string_node(name.as_bytes())));
        let types = [pg_sys::BOOLOID, pg_sys::TEXTOID, pg_sys::TEXTOID, pg_sys::BOOLOID];
        let guard = make_call(
            pg_sys::LookupFuncName(path, 4, types.as_ptr(), false),
            pg_sys::BOOLOID,
            arguments,
        );
        (*action).qual = match (*action).qual.is_null() {
            true => guard,
            false => pg_sys::make_and_qual((*action).qual, guard.cast()),
        };
        Ok(())
    }
}

/// The name of the function that [`guard`] adds a call of.
const GUARD: &str = "row_is_allowed";

/// The condition inside a call of [`GUARD`]; any other condition is returned unchanged.
///
/// # Safety
/// `condition` is null or a valid condition.
pub unsafe fn behind_guard(condition: *mut Node) -> *mut Node {
    // SAFETY: `condition` is null or a valid condition; the cast follows the tag.
    unsafe {
        if condition.is_null() || (*condition).type_ != NodeTag::T_FuncExpr {
            return condition;
        }
        let call = &*condition.cast::<pg_sys::FuncExpr>();
        let schema = pg_sys::get_namespace_name(pg_sys::get_func_namespace(call.funcid));
        let is_guard = !is_builtin(call.funcid)
            && text_of(pg_sys::get_func_name(call.funcid)) == GUARD
            && !schema.is_null()
            && text_of(schema) == "shardman";
        if is_guard { pg_sys::list_nth(call.args, 0).cast() } else { condition }
    }
}

/// Whether a condition on the target reads a column that an UPDATE assigns to, one
/// that is computed from others, or the row as a whole.
unsafe fn reads_assigned(
    query: *const pg_sys::Query,
    assigned: *mut pg_sys::List,
    condition: *mut Node,
) -> bool {
    // SAFETY: a valid query.
    unsafe {
        let target = (*query).resultRelation;
        let read = OwnColumn::numbers_in(condition, target as u32);
        let reads = |attribute: i16| read.contains(&attribute);
        let reads_below_columns = read.iter().any(|attribute| *attribute <= 0);
        let has_subquery = pg_sys::checkExprHasSubLink(condition);
        has_subquery || reads_below_columns || may_change(query, assigned, &reads)
    }
}

/// Whether a row of the target that is updated with the assignments `assigned` may get another value in
/// a column that counts.
///
/// # Safety
/// `query` is a valid statement that writes, and its target is locked.
pub unsafe fn may_change(
    query: *const pg_sys::Query,
    assigned: *mut pg_sys::List,
    counts: &dyn Fn(i16) -> bool,
) -> bool {
    // SAFETY: `query` is a valid statement that writes, and its target is locked; the target is an entry of the range
    // table.
    unsafe {
        let target = entry_at((*query).rtable, (*query).resultRelation);
        cells::<pg_sys::TargetEntry>(assigned)
            .any(|entry| !(*entry).resjunk && counts((*entry).resno))
            || has_generated_or_triggers((*target).relid, counts, CmdType::CMD_UPDATE)
    }
}

/// Whether a new row may differ from what the statement gives it, in columns that
/// count.
unsafe fn has_generated_or_triggers(
    relid: pg_sys::Oid,
    counts: &dyn Fn(i16) -> bool,
    command: CmdType::Type,
) -> bool {
    // SAFETY: the relation is locked; read while it is open.
    unsafe {
        let relation = pg_sys::table_open(relid, pg_sys::NoLock as i32);
        let descriptor = (*relation).rd_att;
        let is_generated = compat::attributes(descriptor)
            .iter()
            .any(|attribute| attribute.attgenerated != 0 && counts(attribute.attnum));
        let has_triggers = (*relation).trigdesc.as_ref().is_some_and(|t| match command {
            CmdType::CMD_INSERT => t.trig_insert_before_row,
            _ => t.trig_update_before_row,
        });
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        is_generated || has_triggers
    }
}

/// Whether `option` checks the old or new row of ON CONFLICT DO UPDATE. Such a check holds if the proposed row passed
/// the same condition, and that reads only columns which both rows have in common.
unsafe fn is_check_of_conflict(
    query: *const pg_sys::Query,
    option: *const pg_sys::WithCheckOption,
) -> Result<bool, Error> {
    // SAFETY: a copy of a valid query; lists hold what analysis has put there.
    unsafe {
        if (*option).kind == pg_sys::WCOKind::WCO_RLS_INSERT_CHECK {
            return Ok(false);
        }
        let lets_in = cells::<pg_sys::WithCheckOption>((*query).withCheckOptions).any(|other| {
            (*other).kind == pg_sys::WCOKind::WCO_RLS_INSERT_CHECK
                && pg_sys::equal((*other).qual.cast(), (*option).qual.cast())
        });
        let conflict = (*query).onConflict;
        if !lets_in || conflict.is_null() || pg_sys::checkExprHasSubLink((*option).qual) {
            return refuse("a check of new rows cannot be made on another node");
        }
        let read = OwnColumn::numbers_in((*option).qual, (*query).resultRelation as u32);
        let is_common = |number: &i16| {
            let mut arbiters = cells::<pg_sys::InferenceElem>((*conflict).arbiterElems);
            arbiters.any(|it| OwnColumn::of((*it).expr).is_some_and(|it| it.number == *number))
                && !may_change(query, (*conflict).onConflictSet, &|it| it == *number)
        };
        match read.iter().all(is_common) {
            true => Ok(true),
            false => refuse("a check of new rows cannot be made on another node"),
        }
    }
}

struct Values {
    target: i32,
    list: *mut pg_sys::List,
    /// Whether unassigned columns keep their values; otherwise they are NULL.
    keeps_others: bool,
}

unsafe fn check_of_values(
    query: *const pg_sys::Query,
    target: *const pg_sys::RangeTblEntry,
    option: *const pg_sys::WithCheckOption,
) -> Result<Check, Error> {
    // SAFETY: a copy of a valid query; names are C strings or null.
    unsafe {
        let from = (*query).jointree;
        let is_one_row = from.is_null() || (*from).fromlist.is_null();
        if !is_one_row
            || (*option).kind != pg_sys::WCOKind::WCO_RLS_INSERT_CHECK
            || has_generated_or_triggers((*target).relid, &|_| true, CmdType::CMD_INSERT)
        {
            return refuse("a check of new rows cannot be made on another node");
        }
        let values = Values {
            target: (*query).resultRelation,
            list: (*query).targetList,
            keeps_others: false,
        };
        let condition = substitute((*option).qual.cast(), &values);
        if depends_on_rows(condition) || pg_sys::contain_volatile_functions(condition) {
            return refuse("a check of new rows cannot be made on another node");
        }
        let relation = text_of((*option).relname);
        let policy = (!(*option).polname.is_null()).then(|| text_of((*option).polname));
        Ok(Check { condition, violation: Violation { relation, policy } })
    }
}

/// Puts the values of the new row in place of its columns.
unsafe fn substitute(condition: *mut Node, values: &Values) -> *mut Node {
    let is_of_row = |it: &OwnColumn| it.entry == values.target as u32 && it.is_ordinary();
    // SAFETY: `condition` is valid, and the list of `values` holds TargetEntries.
    unsafe {
        replace_nodes(condition, |node, _| {
            let column = OwnColumn::of(node).filter(is_of_row)?;
            let value = cells::<pg_sys::TargetEntry>(values.list)
                .find(|entry| (**entry).resno == column.number && !(**entry).resjunk);
            Some(match value {
                Some(entry) => pg_sys::copyObjectImpl((*entry).expr.cast()).cast(),
                None if values.keeps_others => pg_sys::copyObjectImpl(node.cast()).cast(),
                None => null_like(node),
            })
        })
    }
}
