//! References to columns, with the query level that they belong to.
//!
//! A `Var` numbers its table within one query, which is `varlevelsup` queries further out than the
//! expression it stands in. Entry 1 of a sub-select and entry 1 of the query around it are different
//! tables, so the numbers mean nothing without the level. The router and the node statements read
//! them only through this file; `regress/src/column_levels.rs` checks that.

use pg::lists::cells;
use pgrx::pg_sys::{self, Node, NodeTag, Var};

/// A column as an expression names it: of its own query, or of one around that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ColumnRef {
    levels_up: u32,
    entry: u32,
    number: i16,
}

/// A column of one query, whose level the caller has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnColumn {
    /// The index in that query's range table.
    pub entry: u32,
    /// The attribute number: 0 for the whole row, negative for a system column.
    pub number: i16,
}

#[allow(unsafe_code)]
impl ColumnRef {
    /// The column that `node` is; `None` for any other expression.
    ///
    /// # Safety
    /// `node` is null or a valid node.
    pub unsafe fn of(node: *const Node) -> Option<ColumnRef> {
        // SAFETY: the caller passes null or a valid node, and the cast follows its tag.
        let variable = unsafe {
            node.as_ref().filter(|node| node.type_ == NodeTag::T_Var)?;
            &*node.cast::<Var>()
        };
        // Only finished plans have the negative numbers.
        let entry = u32::try_from(variable.varno).ok()?;
        Some(ColumnRef { levels_up: variable.varlevelsup, entry, number: variable.varattno })
    }

    /// The columns of the query `levels_up` further out that an expression reads, also from inside
    /// its sub-selects.
    ///
    /// # Safety
    /// `node` is null, or a valid expression or list of an analysed query.
    pub unsafe fn all_in(node: *mut Node, levels_up: u32) -> Vec<OwnColumn> {
        // SAFETY: before planning, the list that PostgreSQL returns holds nothing but Vars.
        unsafe {
            cells::<Node>(pg_sys::pull_vars_of_level(node, levels_up as i32))
                .filter_map(|variable| ColumnRef::of(variable))
                .map(|ColumnRef { entry, number, .. }| OwnColumn { entry, number })
                .collect()
        }
    }

    /// How many queries further out the column's table is.
    pub fn levels_up(self) -> u32 {
        self.levels_up
    }

    /// The column, if it belongs to the query `levels_up` further out.
    pub fn at(self, levels_up: u32) -> Option<OwnColumn> {
        let ColumnRef { entry, number, .. } = self;
        (self.levels_up == levels_up).then_some(OwnColumn { entry, number })
    }

    /// Whether it is neither a whole row nor a system column.
    pub fn is_ordinary(self) -> bool {
        self.number > 0
    }

    /// Whether it stands for the whole row of its table.
    pub fn is_whole_row(self) -> bool {
        self.number == 0
    }
}

#[allow(unsafe_code)]
impl OwnColumn {
    /// The column that `node` is, if it belongs to the query that `node` stands in.
    ///
    /// # Safety
    /// `node` is null or a valid node.
    pub unsafe fn of(node: *const Node) -> Option<OwnColumn> {
        // SAFETY: the caller passes null or a valid node.
        unsafe { ColumnRef::of(node) }?.at(0)
    }

    /// The columns of its own query that an expression reads, also from inside its sub-selects.
    ///
    /// # Safety
    /// `node` is null, or a valid expression or list of an analysed query.
    pub unsafe fn all_in(node: *mut Node) -> Vec<OwnColumn> {
        // SAFETY: the caller passes null or a valid expression.
        unsafe { ColumnRef::all_in(node, 0) }
    }

    /// The numbers of the columns of one range table entry among [`OwnColumn::all_in`].
    ///
    /// # Safety
    /// `node` is null, or a valid expression or list of an analysed query.
    pub unsafe fn numbers_in(node: *mut Node, entry: u32) -> Vec<i16> {
        // SAFETY: the caller passes what `all_in` takes.
        let all = unsafe { OwnColumn::all_in(node) };
        all.into_iter().filter(|column| column.entry == entry).map(|column| column.number).collect()
    }

    /// Whether it is neither a whole row nor a system column.
    pub fn is_ordinary(self) -> bool {
        self.number > 0
    }
}

/// A copy of a column reference that names the range table entry `entry` of the query `levels_up`
/// further out.
///
/// # Safety
/// `variable` is a valid `Var`.
#[allow(unsafe_code)]
pub unsafe fn repointed(variable: *const Node, levels_up: u32, entry: u32) -> *mut Node {
    // SAFETY: the copy of a Var is a Var, and nothing else points to it yet.
    unsafe {
        let copy: *mut Var = pg_sys::copyObjectImpl(variable.cast()).cast();
        if (*copy).varno != entry as i32 {
            // The printer goes by these two, which may name a join that the new query lacks.
            ((*copy).varnosyn, (*copy).varattnosyn) = (entry, (*copy).varattno);
        }
        ((*copy).varno, (*copy).varlevelsup) = (entry as i32, levels_up);
        copy.cast()
    }
}

/// The number of the index column that an operand of a finished index scan is.
///
/// # Safety
/// `node` is a valid node.
#[allow(unsafe_code)]
pub unsafe fn index_column(node: *mut Node) -> Option<usize> {
    // SAFETY: the cast follows the tag.
    let variable = unsafe { pg::nodes::is_a(node, NodeTag::T_Var).then(|| &*node.cast::<Var>())? };
    (variable.varno == pg_sys::INDEX_VAR).then_some(variable.varattno as usize)
}
