//! MERGE from rows that other nodes cannot read: a table of this node, one sharded
//! otherwise, a query over either, or any that has row security.
//!
//! The source is read here, once, as a plan of its own whose result is an array for
//! each column, and the statement becomes one that merges from `unnest($1, $2, …)`.
//! Types that such an array cannot have, or that are not built in, travel as text. Values that are drawn
//! for new rows, as from sequences, are drawn with the source.
#![allow(unsafe_code)]

use std::ffi::c_char;
use std::ptr::null_mut;

use pg::functions::own_function;
use pg::lists::{cells, entry_at, list_of};
use pg::nodes::{make_node, parameter};
use pg::plans::inherit_init_plan_parameters;
use pg::strings::string_node;
use pg::{Error, compat};
use pgrx::pg_sys::{self, CmdType, List, Node, NodeTag, Query, RTEKind, RangeTblEntry};

use super::column_ref::OwnColumn;
use super::drawn::draw_with_source;
use super::levels::Levels;
use super::merge::{actions, add_output, source_of};
use super::rows::{put_subquery, select_from};
use crate::shippable::{has_cast_function, is_typing_known};
use crate::types::{find_within, has_checked_elements, is_builtin};

/// The number of the first array parameter. A client's parameters end at 65535, the protocol's limit.
pub const FIRST: i32 = 1 << 20;

/// Marks the query over the array parameters, which is sent whatever it contains. The value is otherwise unused.
pub const FROM_PARAMETERS: pg_sys::QuerySource::Type = pg_sys::QuerySource::QSRC_PARSER;

/// `array_agg(anynonarray)` and `unnest(anyarray)`, the same in every database.
pub const ARRAY_AGG: u32 = pg_sys::F_ARRAY_AGG_ANYNONARRAY;
/// The `aggkind` of an ordinary aggregate.
pub const AGGKIND_NORMAL: c_char = b'n' as c_char;
const UNNEST: u32 = pg_sys::F_UNNEST_ANYARRAY;

/// A MERGE that has been separated from its source.
pub struct Gathered {
    /// The MERGE, from parameters with the numbers [`FIRST`] and up.
    pub query: *mut Query,
    /// The query that computes the parameters, one in each column.
    pub source: *mut Query,
}

/// Separates a MERGE from its source; `None` if that does not help.
///
/// # Safety
/// `query` is valid and analysed; nothing of it is changed.
pub unsafe fn separate_source(query: *const Query) -> Result<Option<Gathered>, Error> {
    // SAFETY: `query` is valid and analysed; what is changed is a copy, with nodes made here.
    unsafe {
        if (*query).commandType != CmdType::CMD_MERGE || (*query).hasModifyingCTE {
            return Ok(None);
        }
        let query: *mut Query = pg_sys::copyObjectImpl(query.cast()).cast();
        let Ok(index) = source_of(query) else { return Ok(None) };
        draw_with_source(query, index);
        let Some(read) = columns_read(query, index) else { return Ok(None) };
        let Some(source) = put_apart(query, index, &read, null_mut(), FIRST) else {
            return Ok(None);
        };
        // The WITH queries have moved to the source. A statement that still reads one is not sent.
        (*query).cteList = null_mut();
        let reads_ctes = Levels::of(query).iter().any(|(at, level)| {
            cells::<RangeTblEntry>((*level.query).rtable).any(|entry| {
                (*entry).rtekind == RTEKind::RTE_CTE
                    && (*entry).ctelevelsup as usize >= depth(query, at)
            })
        });
        Ok((!reads_ctes).then_some(Gathered { query, source }))
    }
}

/// Puts rows of arrays, which are parameters from number `first` on, in place of an entry of the
/// range table. Returns the query that makes the arrays, of the rows that meet the conditions;
/// `None` if a column cannot travel.
///
/// # Safety
/// `query` is the caller's own copy; the conditions read nothing but the entry.
pub unsafe fn put_apart(
    query: *mut Query,
    index: u32,
    read: &[i32],
    conditions: *mut List,
    first: i32,
) -> Option<*mut Query> {
    // SAFETY: `query` is the caller's own copy; the conditions read nothing but the entry; new nodes are allocated
    // here.
    unsafe {
        let entry = entry_at((*query).rtable, index);
        let (names, values) = compat::columns_of(entry, true);
        let mut columns = Vec::new();
        for (number, value) in (1..).zip(cells::<Node>(values)) {
            let is_read = read.contains(&number);
            columns.push(if is_read { Column::of(value)? } else { Column::unread() });
        }
        if columns.is_empty()
            || !columns.iter().all(|it| is_typing_known(it.kind, it.collation, query))
        {
            return None;
        }
        // At least one array is needed to give the number of rows.
        if !columns.iter().any(|column| column.is_read)
            && let Some(first) = columns.first_mut()
        {
            first.is_read = true;
        }
        let source = arrays_of(query, index, entry, &columns);
        if !conditions.is_null() {
            let conditions: *mut List = pg_sys::copyObjectImpl(conditions.cast()).cast();
            pg_sys::ChangeVarNodes(conditions.cast(), index as i32, 1, 0);
            let condition = pg_sys::make_ands_explicit(conditions).cast();
            (*source).hasSubLinks |= pg_sys::checkExprHasSubLink(condition);
            (*(*source).jointree).quals = condition;
        }
        let parameters = from_parameters(names, &columns, first);
        let outer: *mut RangeTblEntry = make_node(NodeTag::T_RangeTblEntry);
        (*outer).alias = (*entry).alias;
        put_subquery(outer, parameters);
        // All columns have names there, also in place of dropped ones.
        let names = cells::<pg_sys::TargetEntry>((*parameters).targetList);
        let names = list_of(names.map(|output| pg_sys::makeString((*output).resname)));
        (*outer).eref = pg_sys::makeAlias((*(*entry).eref).aliasname, names);
        let cell = (*(*query).rtable).elements.add(index as usize - 1);
        (*cell).ptr_value = outer.cast();
        Some(source)
    }
}

/// How many queries stand around the level `at`.
unsafe fn depth(query: *mut Query, at: usize) -> usize {
    // SAFETY: the caller's valid query.
    let levels = unsafe { Levels::of(query) };
    std::iter::successors(Some(at), |at| levels.level(*at).outer).count() - 1
}

/// The columns of the source that the statement reads; `None` if it takes a row as a
/// whole, or a system column.
unsafe fn columns_read(query: *const Query, source: u32) -> Option<Vec<i32>> {
    // SAFETY: a valid query.
    unsafe {
        let mut places = vec![compat::merge_condition(query), (*query).returningList.cast()];
        for action in actions(query) {
            places.extend([(*action).qual, (*action).targetList.cast()]);
        }
        let numbers = places.into_iter().flat_map(|place| OwnColumn::numbers_in(place, source));
        let columns: Vec<i32> = numbers.map(i32::from).collect();
        columns.iter().all(|number| *number > 0).then_some(columns)
    }
}

/// A column of the source.
struct Column {
    /// The expression, in the source's own query.
    value: *mut Node,
    kind: pg_sys::Oid,
    collation: pg_sys::Oid,
    /// The type in which the value is sent.
    sent: pg_sys::Oid,
    /// The function that prints the value, if a cast to text could round it.
    printer: Option<pg_sys::Oid>,
    array: pg_sys::Oid,
    /// Whether the statement reads the column. If not, no array is built.
    is_read: bool,
}

impl Column {
    /// SAFETY: `value` is a valid expression.
    unsafe fn of(value: *mut Node) -> Option<Column> {
        // SAFETY: `value` is a valid expression.
        unsafe {
            let kind = pg_sys::getBaseType(pg_sys::exprType(value));
            let collation = pg_sys::exprCollation(value);
            // No node can read an anonymous record from a parameter.
            if pg_sys::get_typtype(kind) as u8 == pg_sys::TYPTYPE_PSEUDO {
                return None;
            }
            // COLLATE cannot say that two collations are in conflict.
            if collation == pg_sys::InvalidOid && pg_sys::type_is_collatable(kind) {
                return None;
            }
            let own = pg_sys::get_array_type(kind);
            if is_builtin(kind) && own != pg_sys::InvalidOid {
                return Some(Column {
                    value,
                    kind,
                    collation,
                    sent: kind,
                    printer: None,
                    array: own,
                    is_read: true,
                });
            }
            // This node would read a null element back as a string.
            let loses_nulls = own == pg_sys::InvalidOid && !pg_sys::Array_nulls;
            let is_cast = has_cast_function(kind, pg_sys::TEXTOID)
                || has_cast_function(pg_sys::TEXTOID, kind);
            if loses_nulls
                || is_cast
                || has_checked_elements(kind)
                || !is_same_text_everywhere(kind)
            {
                return None;
            }
            let is_float = |it| matches!(it, pg_sys::FLOAT4OID | pg_sys::FLOAT8OID);
            let printer = match find_within(kind, &is_float) {
                Some(_) => Some(own_function(c"print_bound", &[pg_sys::ANYELEMENTOID])?),
                None => None,
            };
            let (sent, array) = (pg_sys::TEXTOID, pg_sys::TEXTARRAYOID);
            Some(Column { value, kind, collation, sent, printer, array, is_read: true })
        }
    }

    /// A placeholder for a column that the statement does not read.
    fn unread() -> Column {
        // SAFETY: the call takes no pointer, and only allocates a node.
        let value = unsafe {
            pg_sys::makeNullConst(pg_sys::INT4OID, -1, pg_sys::InvalidOid).cast::<Node>()
        };
        let (kind, array) = (pg_sys::INT4OID, pg_sys::INT4ARRAYOID);
        let collation = pg_sys::InvalidOid;
        Column { value, kind, collation, sent: kind, printer: None, array, is_read: false }
    }

    /// The expression for the value in the type that is sent.
    ///
    /// SAFETY: `value` is still valid.
    unsafe fn sent_value(&self) -> *mut Node {
        let (text, form) =
            (pg_sys::DEFAULT_COLLATION_OID, pg_sys::CoercionForm::COERCE_EXPLICIT_CALL);
        // SAFETY: `value` is still valid; new nodes are allocated here.
        unsafe {
            match self.printer {
                _ if self.sent == self.kind => self.value,
                Some(printer) => {
                    let arguments = list_of([self.value]);
                    pg_sys::makeFuncExpr(printer, self.sent, arguments, text, self.collation, form)
                        .cast()
                }
                None => Column::converted(self.value, self.sent, text),
            }
        }
    }

    /// `value` as another type, by way of text if it is not that already.
    unsafe fn converted(value: *mut Node, to: pg_sys::Oid, collation: pg_sys::Oid) -> *mut Node {
        // SAFETY: a valid expression; new nodes are allocated here.
        unsafe {
            if pg_sys::exprType(value) == to {
                return value;
            }
            let coerced: *mut pg_sys::CoerceViaIO = make_node(NodeTag::T_CoerceViaIO);
            (*coerced).arg = value.cast();
            (*coerced).resulttype = to;
            (*coerced).resultcollid = collation;
            (*coerced).coerceformat = pg_sys::CoercionForm::COERCE_EXPLICIT_CAST;
            (*coerced).location = -1;
            coerced.cast()
        }
    }
}

/// Whether values of a type look the same as text whatever the session's settings are:
/// enums, and arrays of what says nothing of time or money.
unsafe fn is_same_text_everywhere(kind: pg_sys::Oid) -> bool {
    // SAFETY: catalogue lookups take any OID, and pgrx guards them against errors.
    unsafe {
        if pg_sys::get_typtype(kind) as u8 == pg_sys::TYPTYPE_ENUM {
            return true;
        }
        let element = pg_sys::get_element_type(kind);
        if element == pg_sys::InvalidOid {
            return false;
        }
        let element = pg_sys::getBaseType(element);
        let (mut category, mut is_preferred) = (0, false);
        pg_sys::get_type_category_preferred(element, &raw mut category, &raw mut is_preferred);
        element != pg_sys::MONEYOID
            && (pg_sys::get_typtype(element) as u8 == pg_sys::TYPTYPE_ENUM
                || is_builtin(element) && matches!(category as u8, b'B' | b'N' | b'S' | b'U'))
    }
}

/// `SELECT array_agg(column), … FROM source`.
unsafe fn arrays_of(
    query: *const Query,
    index: u32,
    entry: *mut RangeTblEntry,
    columns: &[Column],
) -> *mut Query {
    // SAFETY: the caller's copy; new nodes are allocated here.
    unsafe {
        let entry: *mut RangeTblEntry = pg_sys::copyObjectImpl(entry.cast()).cast();
        pg_sys::ChangeVarNodes((*entry).securityQuals.cast(), index as i32, 1, 0);
        let select = select_from(entry);
        compat::take_permissions(select, query, entry);
        // A table needs no WITH queries, and those of the subquery that it stands in may refer to outer rows.
        if (*entry).rtekind != RTEKind::RTE_RELATION {
            (*select).cteList = pg_sys::copyObjectImpl((*query).cteList.cast()).cast();
        }
        (*select).hasRecursive = (*query).hasRecursive;
        (*select).hasRowSecurity = (*query).hasRowSecurity;
        // Policies may contain sub-selects.
        (*select).hasSubLinks = (*query).hasSubLinks;
        (*select).hasAggs = true;
        for (number, column) in (1..).zip(columns) {
            if !column.is_read {
                let none = pg_sys::makeNullConst(column.array, -1, pg_sys::InvalidOid);
                let output = pg_sys::makeTargetEntry(none.cast(), number, null_mut(), false);
                (*select).targetList = pg_sys::lappend((*select).targetList, output.cast());
                continue;
            }
            let value = column.sent_value();
            let argument = pg_sys::makeTargetEntry(value.cast(), 1, null_mut(), false);
            let collation = pg_sys::exprCollation(value);
            let aggregate: *mut pg_sys::Aggref = make_node(NodeTag::T_Aggref);
            (*aggregate).aggfnoid = pg_sys::Oid::from(ARRAY_AGG);
            (*aggregate).aggtype = column.array;
            (*aggregate).aggcollid = collation;
            (*aggregate).inputcollid = collation;
            (*aggregate).aggargtypes = pg_sys::lappend_oid(null_mut(), column.sent);
            (*aggregate).args = pg_sys::lappend(null_mut(), argument.cast());
            (*aggregate).aggkind = AGGKIND_NORMAL;
            (*aggregate).aggsplit = pg_sys::AggSplit::AGGSPLIT_SIMPLE;
            (*aggregate).aggno = -1;
            (*aggregate).aggtransno = -1;
            (*aggregate).location = -1;
            let output = pg_sys::makeTargetEntry(aggregate.cast(), number, null_mut(), false);
            (*select).targetList = pg_sys::lappend((*select).targetList, output.cast());
        }
        select
    }
}

/// `SELECT column, … FROM unnest($n, …)`, the columns being those of the source.
unsafe fn from_parameters(names: *mut List, columns: &[Column], first: i32) -> *mut Query {
    // SAFETY: nodes made here; names as [`compat::columns_of`] gives them.
    unsafe {
        let function: *mut RangeTblEntry = make_node(NodeTag::T_RangeTblEntry);
        let select = select_from(function);
        (*select).querySource = FROM_PARAMETERS;
        let mut inner: *mut List = null_mut();
        let names = cells::<pg_sys::String>(names);
        let mut arrays = 0;
        for ((number, column), name) in (1i16..).zip(columns).zip(names) {
            if !column.is_read {
                let none = pg_sys::makeNullConst(column.kind, -1, pg_sys::InvalidOid);
                add_output(select, none.cast(), number, name);
                continue;
            }
            arrays += 1;
            let kind = (column.array, -1, pg_sys::get_typcollation(column.array));
            let parameter = parameter(first + i32::from(number) - 1, kind);
            let collation = pg_sys::get_typcollation(column.sent);
            let call = unnest(parameter.cast(), column.sent);
            let item: *mut pg_sys::RangeTblFunction = make_node(NodeTag::T_RangeTblFunction);
            (*item).funcexpr = call.cast();
            (*item).funccolcount = 1;
            (*function).functions = pg_sys::lappend((*function).functions, item.cast());
            let label = string_node(format!("c{arrays}").as_bytes());
            inner = pg_sys::lappend(inner, label.cast());

            let value = pg_sys::makeVar(1, arrays, column.sent, -1, collation, 0).cast();
            // A cast is printed without its collation, so it has the one that the parser would give it.
            let derived =
                if column.collation == pg_sys::InvalidOid { column.collation } else { collation };
            let mut value = Column::converted(value, column.kind, derived);
            if pg_sys::exprCollation(value) != column.collation {
                let collate: *mut pg_sys::CollateExpr = make_node(NodeTag::T_CollateExpr);
                (*collate).arg = value.cast();
                (*collate).collOid = column.collation;
                (*collate).location = -1;
                value = collate.cast();
            }
            // Values of a domain travel as those of its base type, and the query around expects the domain.
            let declared = pg_sys::exprType(column.value);
            if declared != column.kind {
                let form = pg_sys::CoercionForm::COERCE_IMPLICIT_CAST;
                value = pg_sys::makeRelabelType(value.cast(), declared, -1, column.collation, form)
                    .cast();
            }
            add_output(select, value.cast(), number, name);
        }
        (*function).rtekind = RTEKind::RTE_FUNCTION;
        (*function).eref = pg_sys::makeAlias(c"gathered".as_ptr(), inner);
        (*function).alias = (*function).eref;
        (*function).inFromCl = true;
        select
    }
}

/// The elements of a list, a row each.
///
/// # Safety
/// `list` is a valid expression, of an array of the type `element`.
pub unsafe fn unnest(list: *mut Node, element: pg_sys::Oid) -> *mut pg_sys::FuncExpr {
    // SAFETY: `list` is a valid expression, of an array of the type `element`.
    unsafe {
        let collation = pg_sys::get_typcollation(element);
        let call = pg_sys::makeFuncExpr(
            pg_sys::Oid::from(UNNEST),
            element,
            pg_sys::lappend(null_mut(), list.cast()),
            collation,
            collation,
            pg_sys::CoercionForm::COERCE_EXPLICIT_CALL,
        );
        (*call).funcretset = true;
        call
    }
}

impl Gathered {
    /// Plans the source and puts it under the MERGE's own plan, as PostgreSQL does with
    /// a sub-select that is run once.
    ///
    /// # Safety
    /// `plan` is the router's for `self.query`; the rest are the planner's arguments.
    pub unsafe fn add_source(
        &self,
        plan: *mut pg_sys::PlannedStmt,
        source_text: *const c_char,
        parameters: pg_sys::ParamListInfo,
    ) {
        // SAFETY: `plan` is the router's for `self.query`; the rest are the planner's arguments; the source is a query
        // of our own. The plan's indexes into the range table are moved behind the source's.
        unsafe {
            let columns = cells::<pg_sys::TargetEntry>((*self.source).targetList).count() as i32;
            compat::name_groups(self.source);
            let source = pg_sys::standard_planner(self.source, source_text, 0, parameters);
            inherit_init_plan_parameters(source);
            let scan: *mut pg_sys::CustomScan = (*plan).planTree.cast();
            let offset = compat::put_range_table_first(plan, source);
            super::private::move_range_table(scan, offset);
            (*plan).rowMarks = (*source).rowMarks;
            (*plan).appendRelations = (*source).appendRelations;
            (*plan).relationOids =
                pg_sys::list_concat((*plan).relationOids, (*source).relationOids);
            (*plan).invalItems = pg_sys::list_concat((*plan).invalItems, (*source).invalItems);
            (*plan).dependsOnRole |= (*source).dependsOnRole;
            (*plan).transientPlan |= (*source).transientPlan;
            (*plan).subplans = pg_sys::lappend((*source).subplans, (*source).planTree.cast());
            (*plan).rewindPlanIDs = (*source).rewindPlanIDs;

            let first = (*source).paramExecTypes.as_ref().map_or(0, |list| list.length);
            let once: *mut pg_sys::SubPlan = make_node(NodeTag::T_SubPlan);
            (*once).subLinkType = pg_sys::SubLinkType::EXPR_SUBLINK;
            (*once).plan_id = cells::<Node>((*plan).subplans).count() as i32;
            (*once).plan_name = pg_sys::pstrdup(c"InitPlan (source of the MERGE)".as_ptr());
            (*once).firstColType = pg_sys::InvalidOid;
            (*once).firstColTypmod = -1;
            (*plan).paramExecTypes = (*source).paramExecTypes;
            let mut types = vec![pg_sys::InvalidOid; columns as usize];
            for value in cells::<Node>((*scan).custom_exprs) {
                let parameter: *mut pg_sys::Param = value.cast();
                if (*value).type_ == NodeTag::T_Param && (*parameter).paramid >= FIRST {
                    let at = (*parameter).paramid - FIRST;
                    types[at as usize] = (*parameter).paramtype;
                    (*parameter).paramkind = pg_sys::ParamKind::PARAM_EXEC;
                    (*parameter).paramid = first + at;
                }
            }
            for (at, kind) in (0..).zip(types) {
                (*once).setParam = pg_sys::lappend_int((*once).setParam, first + at);
                (*plan).paramExecTypes = pg_sys::lappend_oid((*plan).paramExecTypes, kind);
            }
            (*scan).scan.plan.initPlan = pg_sys::lappend((*scan).scan.plan.initPlan, once.cast());
        }
    }
}
