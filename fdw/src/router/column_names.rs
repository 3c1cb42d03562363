//! Names of columns that PostgreSQL's printer changes, or writes so that they mean another column.
//!
//! The printer makes the names of each table's columns unique. A column that USING merges from two, in a join without
//! an alias, is written without a table, and all other columns of that name in the query are renamed.

use pgrx::pg_sys;
use pgrx::pg_sys::{Node, NodeTag, Query, RTEKind, RangeTblEntry, SortGroupClause, TargetEntry};

use super::column_ref::{ColumnRef, OwnColumn};
use super::levels::Levels;
use crate::backend::{bytes_of, cells};

/// Why the text of the level `at` would have another meaning than the level, if it would.
///
/// # Safety
/// The statement of `levels` still lives.
#[allow(unsafe_code)]
pub unsafe fn misprinted_name(levels: &Levels, at: usize) -> Option<&'static str> {
    // SAFETY: each level's query is valid and analysed.
    unsafe {
        let query = levels.level(at).query;
        let merged = merged_columns(query);
        if hides_merged_column(levels, at) {
            Some("a subquery has a column with the name of one that USING merges")
        } else if merged.iter().any(|(column, name)| sorts_by_hidden(query, *column, name)) {
            Some("it sorts by a column that USING merges, and another result has that name")
        } else if renames_field(query, &merged) {
            Some("a field of a whole row or of a function's result has the name of another column")
        } else {
            None
        }
    }
}

/// SAFETY: `entry` is valid.
#[allow(unsafe_code)]
unsafe fn names_of(entry: *const RangeTblEntry) -> Vec<Vec<u8>> {
    // SAFETY: every entry lists its columns as Strings.
    unsafe {
        cells::<pg_sys::String>((*(*entry).eref).colnames).map(|it| bytes_of((*it).sval)).collect()
    }
}

/// The columns of a query that are written without a table, with their names.
///
/// SAFETY: `query` is valid and analysed.
#[allow(unsafe_code)]
unsafe fn merged_columns(query: *const Query) -> Vec<(OwnColumn, Vec<u8>)> {
    let mut merged = Vec::new();
    // SAFETY: only a join has merged columns, and they are the first of its values.
    unsafe {
        for (entry, join) in (1..).zip(cells::<RangeTblEntry>((*query).rtable)) {
            if (*join).joinmergedcols == 0 || !(*join).alias.is_null() {
                continue;
            }
            let columns = cells::<Node>((*join).joinaliasvars).zip(names_of(join));
            for (number, (value, name)) in (1..=(*join).joinmergedcols as i16).zip(columns) {
                if !pgrx::is_a(value, NodeTag::T_Var) {
                    merged.push((OwnColumn { entry, number }, name));
                }
            }
        }
    }
    merged
}

/// Whether ORDER BY or DISTINCT ON has `column`, and would take its bare `name` for another output.
///
/// SAFETY: `query` is valid and analysed.
#[allow(unsafe_code)]
unsafe fn sorts_by_hidden(query: *const Query, column: OwnColumn, name: &[u8]) -> bool {
    // SAFETY: the clauses refer to the query's target entries, and only junk ones lack a name.
    unsafe {
        let query = &*query;
        let is_column = |value: *mut Node| OwnColumn::of(value) == Some(column);
        let mut keys =
            cells::<SortGroupClause>(query.sortClause).chain(cells(query.distinctClause));
        keys.any(|key| is_column(pg_sys::get_sortgroupclause_expr(key, query.targetList)))
            && cells::<TargetEntry>(query.targetList).any(|output| {
                !(*output).resjunk
                    && bytes_of((*output).resname) == name
                    && !is_column((*output).expr.cast())
            })
    }
}

/// Whether a column would be renamed whose name a function can see, as `to_json()` and `json_to_record()` do.
///
/// SAFETY: `query` is valid and analysed.
#[allow(unsafe_code)]
unsafe fn renames_field(query: *mut Query, merged: &[(OwnColumn, Vec<u8>)]) -> bool {
    // SAFETY: the entries are the query's, and only one of functions has a list of them.
    unsafe {
        (1..).zip(cells::<RangeTblEntry>((*query).rtable)).any(|(index, entry)| {
            // The whole row of a table has the names of its type.
            if (*entry).rtekind == RTEKind::RTE_RELATION {
                return false;
            }
            let mut names = names_of(entry);
            names.retain(|name| !name.is_empty());
            names.sort_unstable();
            let may_be_renamed = names.windows(2).any(|pair| pair[0] == pair[1])
                || merged.iter().any(|(_, name)| names.contains(name));
            may_be_renamed
                && (cells::<pg_sys::RangeTblFunction>((*entry).functions)
                    .any(|it| !(*it).funccolnames.is_null())
                    || OwnColumn::numbers_in(query.cast(), index).contains(&0))
        })
    }
}

/// Whether a level refers to a column of a join around it that has no alias, and has a column of that name itself. Such
/// a column is printed without a table, so the other node would take it for the level's own. An alias of USING
/// or a rewrite may bring the reference there.
///
/// SAFETY: the statement of `levels` still lives.
#[allow(unsafe_code)]
unsafe fn hides_merged_column(levels: &Levels, at: usize) -> bool {
    // SAFETY: valid queries; the columns of an entry are listed as Strings, and a join has no system columns.
    unsafe {
        let query = levels.level(at).query;
        let names = |entry: *mut pg_sys::RangeTblEntry| cells::<Node>((*(*entry).eref).colnames);
        let is_own = |name: *mut Node| {
            cells((*query).rtable).flat_map(names).any(|own| pg_sys::equal(own.cast(), name.cast()))
        };
        (1..).map_while(|up| Some((up, levels.around(at, up)?))).any(|(up, outer)| {
            ColumnRef::all_in(query.cast(), up).into_iter().filter(|it| it.is_ordinary()).any(
                |column| {
                    let mut entries =
                        cells::<pg_sys::RangeTblEntry>((*levels.level(outer).query).rtable);
                    let join = entries
                        .nth(column.entry as usize - 1)
                        .filter(|it| (**it).rtekind == RTEKind::RTE_JOIN && (**it).alias.is_null());
                    join.and_then(|join| names(join).nth(column.number as usize - 1))
                        .is_some_and(is_own)
                },
            )
        })
    }
}
