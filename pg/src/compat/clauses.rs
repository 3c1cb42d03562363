//! The clauses that a query, a range table entry or a join has.
//!
//! This is the one place that names every field of `Query`, `RangeTblEntry` and `JoinExpr`. The
//! patterns have no `..`, so a field that a new PostgreSQL adds breaks the build until it is either
//! a [`Clause`] or explained here. A fast path lists the clauses that it handles and declines a
//! query with any other, so a new `Clause` goes to the general plan until someone adds it to a list.

use pgrx::pg_sys::{CmdType, JoinExpr, JoinType, LimitOption, Query, RTEKind, RangeTblEntry};

/// Something in a statement that changes what it means. A plain `SELECT … FROM … WHERE …` has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clause {
    /// The query is an INSERT.
    Insert,
    /// The query is an UPDATE.
    Update,
    /// The query is a DELETE.
    Delete,
    /// The query is a MERGE. Its join condition does not filter like a WHERE.
    Merge,
    /// ON CONFLICT.
    OnConflict,
    /// RETURNING.
    Returning,
    /// New rows are checked by a policy or by a view's CHECK OPTION.
    CheckOption,
    /// WITH.
    With,
    /// WITH RECURSIVE.
    RecursiveWith,
    /// A WITH query writes.
    WritingWith,
    /// An expression or a policy contains a sub-select.
    SubSelect,
    /// An aggregate belongs to this query.
    Aggregate,
    /// GROUP BY with at least one expression.
    GroupBy,
    /// GROUPING SETS, ROLLUP, CUBE or `GROUP BY ()`.
    GroupingSets,
    /// HAVING. Even alone it makes all rows one group.
    Having,
    /// A column may be used without being grouped by, because its table's primary key is.
    FunctionalDependency,
    /// PostgreSQL 18 refers to the grouping expressions through a range table entry.
    GroupEntry,
    /// A window function or a WINDOW clause.
    Window,
    /// A set-returning function in the select list.
    SetReturning,
    /// DISTINCT, without ON.
    Distinct,
    /// DISTINCT ON.
    DistinctOn,
    /// ORDER BY.
    OrderBy,
    /// LIMIT, FETCH FIRST or OFFSET.
    Limit,
    /// FETCH FIRST … WITH TIES.
    WithTies,
    /// FOR UPDATE, FOR SHARE and their weaker forms.
    RowLocks,
    /// UNION, INTERSECT or EXCEPT.
    SetOperation,

    /// The entry is a table, or a view that remains only for the privilege check.
    Table,
    /// The entry is a subquery or an expanded view.
    Subquery,
    /// The entry holds the column names of a join.
    JoinColumns,
    /// The join has an alias, which hides the names of its tables. A condition on its columns cannot
    /// be printed outside of it, nor a condition on its tables beside it.
    JoinAlias,
    /// The entry is a function in FROM.
    Function,
    /// The entry is a VALUES list.
    Values,
    /// The entry reads a WITH query.
    WithReference,
    /// The entry stands for an empty FROM, or is a placeholder.
    Placeholder,
    /// The table is used without its partitions: ONLY, or the target of an INSERT.
    Only,
    /// TABLESAMPLE.
    Sample,
    /// LATERAL.
    Lateral,
    /// The subquery is a view with `security_barrier`.
    Barrier,
    /// Row security, or an updatable barrier view, filters the entry's rows.
    Policy,

    /// An inner or cross join.
    InnerJoin,
    /// A left or right join.
    OneSidedJoin,
    /// A full join.
    FullJoin,

    /// Anything else: a utility command, XMLTABLE, a transition table. No fast path takes it.
    Other,
}

/// The clauses of one query, entry or join, without those of what is nested in it.
pub struct Clauses(Vec<Clause>);

impl Clauses {
    /// The clauses of an analysed query.
    pub fn of_query(query: &Query) -> Clauses {
        let Query {
            commandType: command,
            utilityStmt: utility,
            resultRelation: target,
            hasAggs: has_aggregates,
            hasWindowFuncs: has_window_functions,
            hasTargetSRFs: returns_sets,
            hasSubLinks: has_sub_selects,
            hasDistinctOn: has_distinct_on,
            hasRecursive: is_recursive,
            hasModifyingCTE: has_writing_with,
            #[cfg(feature = "pg18")]
                hasGroupRTE: has_group_entry,
            cteList: with,
            mergeActionList: merge_actions,
            #[cfg(not(any(feature = "pg15", feature = "pg16")))]
                mergeTargetRelation: merge_target,
            onConflict: on_conflict,
            returningList: returning,
            groupClause: group_by,
            groupingSets: grouping_sets,
            havingQual: having,
            windowClause: windows,
            distinctClause: distinct,
            sortClause: order_by,
            limitOffset: offset,
            limitCount: count,
            limitOption: limit_option,
            rowMarks: row_locks,
            setOperations: set_operations,
            constraintDeps: dependencies,
            withCheckOptions: check_options,

            // Every query has these, and every fast path works on them.
            rtable: _,
            jointree: _,
            targetList: _,
            // These refine a clause above, and are copied and printed with it.
            hasForUpdate: _,
            groupDistinct: _,
            override_: _,
            #[cfg(any(feature = "pg15", feature = "pg16"))]
                mergeUseOuterJoin: _,
            #[cfg(not(any(feature = "pg15", feature = "pg16")))]
                mergeJoinCondition: _,
            #[cfg(feature = "pg18")]
                returningOldAlias: _,
            #[cfg(feature = "pg18")]
                returningNewAlias: _,
            // Privileges and plan invalidation are taken from the original statement.
            #[cfg(not(feature = "pg15"))]
                rteperminfos: _,
            hasRowSecurity: _,
            // `RETURN x` in a function body means `SELECT x`, and is sent as that.
            isReturn: _,
            // These say where the statement came from, not what it computes.
            type_: _,
            querySource: _,
            queryId: _,
            canSetTag: _,
            stmt_location: _,
            stmt_len: _,
        } = *query;
        #[cfg(not(feature = "pg18"))]
        let has_group_entry = false;
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        let merge_target = target;

        let kind = match command {
            CmdType::CMD_SELECT => None,
            CmdType::CMD_INSERT => Some(Clause::Insert),
            CmdType::CMD_UPDATE => Some(Clause::Update),
            CmdType::CMD_DELETE => Some(Clause::Delete),
            // The two differ if the target is a view with INSTEAD OF triggers.
            CmdType::CMD_MERGE if merge_target == target && !merge_actions.is_null() => {
                Some(Clause::Merge)
            }
            _ => Some(Clause::Other),
        };
        let has_ties = limit_option == LimitOption::LIMIT_OPTION_WITH_TIES && !count.is_null();
        Clauses::found(
            kind,
            [
                (Clause::Other, !utility.is_null()),
                (Clause::OnConflict, !on_conflict.is_null()),
                (Clause::Returning, !returning.is_null()),
                (Clause::CheckOption, !check_options.is_null()),
                (Clause::With, !with.is_null()),
                (Clause::RecursiveWith, is_recursive),
                (Clause::WritingWith, has_writing_with),
                (Clause::SubSelect, has_sub_selects),
                (Clause::Aggregate, has_aggregates),
                (Clause::GroupBy, !group_by.is_null()),
                (Clause::GroupingSets, !grouping_sets.is_null()),
                (Clause::Having, !having.is_null()),
                (Clause::FunctionalDependency, !dependencies.is_null()),
                (Clause::GroupEntry, has_group_entry),
                (Clause::Window, has_window_functions || !windows.is_null()),
                (Clause::SetReturning, returns_sets),
                (Clause::Distinct, !distinct.is_null() && !has_distinct_on),
                (Clause::DistinctOn, has_distinct_on),
                (Clause::OrderBy, !order_by.is_null()),
                (Clause::Limit, !count.is_null() || !offset.is_null()),
                (Clause::WithTies, has_ties),
                (Clause::RowLocks, !row_locks.is_null()),
                (Clause::SetOperation, !set_operations.is_null()),
            ],
        )
    }

    /// The clauses of a range table entry.
    pub fn of_entry(entry: &RangeTblEntry) -> Clauses {
        let RangeTblEntry {
            rtekind: kind,
            inh: has_partitions,
            tablesample: sample,
            lateral: is_lateral,
            security_barrier: is_barrier,
            securityQuals: policies,
            self_reference: is_recursive,
            alias,

            // What a table, subquery, function, VALUES list or WITH reference consists of.
            relid: _,
            relkind: _,
            rellockmode: _,
            subquery: _,
            functions: _,
            funcordinality: _,
            values_lists: _,
            ctename: _,
            ctelevelsup: _,
            coltypes: _,
            coltypmods: _,
            colcollations: _,
            // The columns of a join. Its kind is taken from the JoinExpr.
            jointype: _,
            joinmergedcols: _,
            joinaliasvars: _,
            joinleftcols: _,
            joinrightcols: _,
            // These belong to kinds of entries that count as `Other`.
            tablefunc: _,
            enrname: _,
            enrtuples: _,
            #[cfg(feature = "pg18")]
                groupexprs: _,
            // Privileges are checked on the entries of the original statement.
            #[cfg(feature = "pg15")]
                requiredPerms: _,
            #[cfg(feature = "pg15")]
                checkAsUser: _,
            #[cfg(feature = "pg15")]
                selectedCols: _,
            #[cfg(feature = "pg15")]
                insertedCols: _,
            #[cfg(feature = "pg15")]
                updatedCols: _,
            #[cfg(feature = "pg15")]
                extraUpdatedCols: _,
            #[cfg(not(feature = "pg15"))]
                perminfoindex: _,
            // Names, which matter only for printing.
            type_: _,
            eref: _,
            join_using_alias: _,
            inFromCl: _,
        } = *entry;
        let kind = match kind {
            RTEKind::RTE_RELATION => Clause::Table,
            RTEKind::RTE_SUBQUERY => Clause::Subquery,
            RTEKind::RTE_JOIN => Clause::JoinColumns,
            RTEKind::RTE_FUNCTION => Clause::Function,
            RTEKind::RTE_VALUES => Clause::Values,
            RTEKind::RTE_CTE => Clause::WithReference,
            RTEKind::RTE_RESULT => Clause::Placeholder,
            _ => Clause::Other,
        };
        Clauses::found(
            Some(kind),
            [
                (Clause::Only, kind == Clause::Table && !has_partitions),
                (Clause::JoinAlias, kind == Clause::JoinColumns && !alias.is_null()),
                (Clause::Sample, !sample.is_null()),
                (Clause::Lateral, is_lateral),
                (Clause::Barrier, is_barrier),
                (Clause::Policy, !policies.is_null()),
                (Clause::RecursiveWith, is_recursive),
            ],
        )
    }

    /// The clauses of a join in FROM.
    pub fn of_join(join: &JoinExpr) -> Clauses {
        let JoinExpr {
            jointype: kind,

            // Every join has these.
            larg: _,
            rarg: _,
            quals: _,
            rtindex: _,
            // Analysis has turned these into the condition and the columns of the join's entry.
            isNatural: _,
            usingClause: _,
            // The join's entry has the same names.
            type_: _,
            join_using_alias: _,
            alias: _,
        } = *join;
        Clauses(vec![match kind {
            JoinType::JOIN_INNER => Clause::InnerJoin,
            JoinType::JOIN_LEFT | JoinType::JOIN_RIGHT => Clause::OneSidedJoin,
            JoinType::JOIN_FULL => Clause::FullJoin,
            _ => Clause::Other,
        }])
    }

    fn found<const N: usize>(kind: Option<Clause>, others: [(Clause, bool); N]) -> Clauses {
        let others = others.into_iter().filter_map(|(clause, is_there)| is_there.then_some(clause));
        Clauses(kind.into_iter().chain(others).collect())
    }

    /// Whether `clause` is present.
    pub fn has(&self, clause: Clause) -> bool {
        self.0.contains(&clause)
    }

    /// Whether there is no clause besides those that the caller handles.
    pub fn are_among(&self, handled: &[Clause]) -> bool {
        self.all(|clause| handled.contains(&clause))
    }

    /// Whether each clause is `handled`, or only groups, projects, sorts or limits the rows of FROM and WHERE.
    pub fn shape_result_or_are_among(&self, handled: &[Clause]) -> bool {
        use Clause::*;
        let grouping = [Aggregate, GroupBy, GroupingSets, Having, FunctionalDependency];
        let output = [Window, SetReturning, Distinct, DistinctOn, OrderBy, Limit, WithTies];
        self.all(|it| grouping.contains(&it) || output.contains(&it) || handled.contains(&it))
    }

    /// Whether the caller handles each clause, where that depends on more than its kind.
    pub fn all(&self, is_handled: impl FnMut(Clause) -> bool) -> bool {
        self.0.iter().copied().all(is_handled)
    }

    /// Whether the query returns groups instead of rows.
    pub fn is_grouped(&self) -> bool {
        [Clause::Aggregate, Clause::GroupBy, Clause::GroupingSets, Clause::Having]
            .into_iter()
            .any(|clause| self.has(clause))
    }

    /// Whether the order in which a query finds its rows may decide which it returns, or how it numbers them.
    pub fn picks_rows(self) -> bool {
        self.has(Clause::Limit) || self.has(Clause::DistinctOn) || self.has(Clause::Window)
    }
}
