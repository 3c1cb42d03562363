//! Names of columns that PostgreSQL's printer changes, or writes so that they mean another column.
//!
//! The printer makes the names of each table's columns unique. A column that USING merges from two, in a join without
//! an alias, is written without a table. Each name of each USING in that query is then made unique in the whole query,
//! by a suffix like `_1` for all other columns.

use pg::compat::{Clause, Clauses};
use pg::lists::cells;
use pg::strings::bytes_of;
use pgrx::pg_sys::{
    self, Node, NodeTag, Query, RTEKind, RangeTblEntry, SortGroupClause, TargetEntry,
};

use super::column_ref::{ColumnRef, OwnColumn};
use super::levels::Levels;

/// Why the text of the level `at` would have another meaning than the level, if it would.
///
/// # Safety
/// The statement of `levels` is still valid.
#[allow(unsafe_code)]
pub unsafe fn misprinted_name(levels: &Levels, at: usize) -> Option<&'static str> {
    // SAFETY: each level's query is valid and analysed.
    unsafe {
        let query = levels.level(at).query;
        let merged = merged_columns(query);
        if hides_merged_column(levels, at) {
            Some("a subquery has a column with the name of one that USING merges")
        } else if hides_table(levels, at) {
            Some("an alias of USING has the name of a table")
        } else if merged.iter().any(|(column, name)| sorts_by_hidden(query, *column, name)) {
            Some("it sorts by a column that USING merges, and another result has that name")
        } else if !merged.is_empty() && renames_target(query) {
            Some("the table that it writes has a column with the name of one that USING merges")
        } else if renames_field(query, !merged.is_empty()) {
            Some("a field of a whole row or of a function's result has the name of another column")
        } else {
            None
        }
    }
}

/// Whether a column without a table has a name like `c1`, which rewrites give to outputs after the names were checked.
///
/// # Safety
/// `query` is valid and analysed.
#[allow(unsafe_code)]
pub unsafe fn merges_generated_name(query: *const Query) -> bool {
    // SAFETY: the query is valid and analysed.
    let merged = unsafe { merged_columns(query) };
    merged.iter().any(|(_, name)| matches!(name[..], [b'c', b'0'..=b'9', ..]))
}

/// Whether a query has a join with an alias, so that its conditions can be printed only where they stand.
///
/// # Safety
/// `query` is valid.
#[allow(unsafe_code)]
pub unsafe fn has_join_alias(query: *const Query) -> bool {
    // SAFETY: the range table of a valid query holds valid entries.
    unsafe {
        cells::<RangeTblEntry>((*query).rtable)
            .any(|entry| Clauses::of_entry(&*entry).has(Clause::JoinAlias))
    }
}

/// Whether two names are equal, or may be once the printer has given one of them a suffix.
fn may_clash(one: &[u8], other: &[u8]) -> bool {
    /// A longer name may be cut to make room for its suffix.
    const UNCUT: usize = 56;
    let common = one.iter().zip(other).take_while(|(a, b)| a == b).count();
    common >= UNCUT
        || matches!(
            (&one[common..], &other[common..]),
            ([], []) | ([], [b'_', b'1'..=b'9', ..]) | ([b'_', b'1'..=b'9', ..], [])
        )
}

fn any_clash(some: &[Vec<u8>], others: &[Vec<u8>]) -> bool {
    some.iter().any(|one| others.iter().any(|other| may_clash(one, other)))
}

/// The names of an entry's columns in order. For a table they are followed by those of the catalogue, which may have
/// changed since the query was stored.
///
/// SAFETY: `entry` is valid.
#[allow(unsafe_code)]
unsafe fn names_of(entry: *const RangeTblEntry) -> Vec<Vec<u8>> {
    // SAFETY: every entry lists its columns as Strings; the guarded lookup gives null after the last column.
    unsafe {
        let stored = cells::<pg_sys::String>((*(*entry).eref).colnames).map(|it| (*it).sval);
        let present = (1..).take_while(|_| (*entry).rtekind == RTEKind::RTE_RELATION);
        let present = present.map(|number| pg_sys::get_attname((*entry).relid, number, true));
        stored.chain(present.take_while(|it| !it.is_null())).map(|it| bytes_of(it)).collect()
    }
}

/// Whether an alias of USING, which the printer does not reserve, may capture references to a table of this level or an
/// outer one.
///
/// SAFETY: the statement of `levels` is still valid.
#[allow(unsafe_code)]
unsafe fn hides_table(levels: &Levels, at: usize) -> bool {
    // SAFETY: every entry has a name, and only a join may have such an alias.
    unsafe {
        let entries = |at| cells::<RangeTblEntry>((*levels.level(at).query).rtable);
        entries(at).filter_map(|it| (*it).join_using_alias.as_ref()).any(|alias| {
            let mut tables = levels.outwards(at).flat_map(entries);
            tables
                .any(|it| may_clash(&bytes_of((*(*it).eref).aliasname), &bytes_of(alias.aliasname)))
        })
    }
}

/// The names in all USING clauses of a query.
///
/// SAFETY: `query` is valid and analysed.
#[allow(unsafe_code)]
unsafe fn using_names(query: *const Query) -> Vec<Vec<u8>> {
    // SAFETY: only a join has merged columns, and they are its first.
    unsafe {
        let joins = cells::<RangeTblEntry>((*query).rtable).filter(|it| (**it).joinmergedcols > 0);
        joins.flat_map(|it| names_of(it).into_iter().take((*it).joinmergedcols as usize)).collect()
    }
}

/// Whether a column of the written table would be renamed, for which the statement's text has no place.
///
/// SAFETY: `query` is valid and analysed.
#[allow(unsafe_code)]
unsafe fn renames_target(query: *const Query) -> bool {
    // SAFETY: the entries are the query's.
    unsafe {
        (1..).zip(cells::<RangeTblEntry>((*query).rtable)).any(|(index, entry)| {
            index == (*query).resultRelation && any_clash(&names_of(entry), &using_names(query))
        })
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
                if !pg::nodes::is_a(value, NodeTag::T_Var) {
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
                    && may_clash(&bytes_of((*output).resname), name)
                    && !is_column((*output).expr.cast())
            })
    }
}

/// Whether a column would be renamed whose name a function can see, as `to_json()` and `json_to_record()` do.
///
/// SAFETY: `query` is valid and analysed.
#[allow(unsafe_code)]
unsafe fn renames_field(query: *mut Query, has_merged: bool) -> bool {
    // SAFETY: the entries are the query's, and only one of functions has a list of them.
    unsafe {
        let reserved = if has_merged { using_names(query) } else { Vec::new() };
        // The name that a join's alias gives to a merged column is passed down to both sides.
        let is_passed_down = cells::<RangeTblEntry>((*query).rtable).any(|it| {
            (*it).joinmergedcols > 0
                && (*it).alias.as_ref().is_some_and(|it| !it.colnames.is_null())
        });
        (1..).zip(cells::<RangeTblEntry>((*query).rtable)).any(|(index, entry)| {
            // The whole row of a table has the names of its type.
            if (*entry).rtekind == RTEKind::RTE_RELATION {
                return false;
            }
            let mut names = names_of(entry);
            names.retain(|name| !name.is_empty());
            names.sort_unstable();
            let may_be_renamed = names.windows(2).any(|pair| pair[0] == pair[1])
                || is_passed_down
                || any_clash(&names, &reserved);
            may_be_renamed
                && (cells::<pg_sys::RangeTblFunction>((*entry).functions)
                    .any(|it| !(*it).funccolnames.is_null())
                    || (*entry).rtekind == RTEKind::RTE_TABLEFUNC
                    || OwnColumn::numbers_in(query.cast(), index).contains(&0))
        })
    }
}

/// Whether a level refers to a column of a join around it that has no alias, and has a column or sorted output of that
/// name itself. Such a column is printed without a table, so the other node would take it for the level's own.
/// An alias of USING or a rewrite may bring the reference there.
///
/// SAFETY: the statement of `levels` is still valid.
#[allow(unsafe_code)]
unsafe fn hides_merged_column(levels: &Levels, at: usize) -> bool {
    // SAFETY: valid queries; the columns of an entry are listed as Strings, and a join has no system columns.
    unsafe {
        let query = levels.level(at).query;
        let is_own = |name: Vec<u8>| {
            let is_sorted = !(*query).sortClause.is_null() || (*query).hasDistinctOn;
            let outputs =
                cells::<TargetEntry>((*query).targetList).filter(|it| is_sorted && !(**it).resjunk);
            let columns = cells::<RangeTblEntry>((*query).rtable).flat_map(|it| names_of(it));
            columns
                .chain(outputs.map(|it| bytes_of((*it).resname)))
                .any(|own| may_clash(&own, &name))
        };
        (1..).map_while(|up| Some((up, levels.around(at, up)?))).any(|(up, outer)| {
            ColumnRef::all_in(query.cast(), up).into_iter().filter(|it| it.is_ordinary()).any(
                |column| {
                    let mut entries =
                        cells::<pg_sys::RangeTblEntry>((*levels.level(outer).query).rtable);
                    let join = entries
                        .nth(column.entry as usize - 1)
                        .filter(|it| (**it).rtekind == RTEKind::RTE_JOIN && (**it).alias.is_null());
                    join.and_then(|join| names_of(join).into_iter().nth(column.number as usize - 1))
                        .is_some_and(is_own)
                },
            )
        })
    }
}
