//! Statements whose functions may read tables while the statement runs.
//!
//! A volatile function sees the rows that its statement has inserted so far, so such a statement sends each row at
//! once. Rows cannot be held back until the function asks: it may run as another user, or in a subtransaction whose
//! rollback would take them away.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashSet;
use std::ffi::c_void;
use std::ptr::null_mut;

use pg::attributes::attributes;
use pg::functions::{calls_any, spell_out_defaults};
use pg::lists::cells;
use pg::strings::text_of;
use pgrx::pg_sys::{self, CmdType};

use crate::shippable::{is_users_volatile, sees_inserted_rows};

/// Marks a plan that calls a function which may read the rows inserted so far. The mark is stored among the plan's
/// dependencies, where PostgreSQL takes it for the id of a cache that never changes.
const HAS_READERS: i32 = -1;
/// Marks, like [`HAS_READERS`], a plan that writes and calls any user-defined volatile function.
const HAS_EFFECTS: i32 = -2;

/// PostgreSQL's functions that run a query under the snapshot of their statement.
const RUN_QUERIES: [u32; 11] = [
    pg_sys::F_QUERY_TO_XML,
    pg_sys::F_QUERY_TO_XML_AND_XMLSCHEMA,
    pg_sys::F_TABLE_TO_XML,
    pg_sys::F_TABLE_TO_XML_AND_XMLSCHEMA,
    pg_sys::F_SCHEMA_TO_XML,
    pg_sys::F_SCHEMA_TO_XML_AND_XMLSCHEMA,
    pg_sys::F_DATABASE_TO_XML,
    pg_sys::F_DATABASE_TO_XML_AND_XMLSCHEMA,
    pg_sys::F_TS_STAT_TEXT,
    pg_sys::F_TS_STAT_TEXT_TEXT,
    pg_sys::F_TS_REWRITE_TSQUERY_TEXT,
];

thread_local! {
    /// The tables whose last COPY FROM calls a function that may read inserted rows. COPY has no plan to mark.
    static COPIED_WITH_READERS: RefCell<HashSet<pg_sys::Oid>> = RefCell::default();
}

/// What a query calls that its plan would not show.
#[derive(Clone, Copy)]
pub struct Readers {
    /// A function that may read the rows which the statement has inserted.
    of_inserted_rows: bool,
    /// Any volatile function of a user's, in a statement that writes.
    with_effects: bool,
    /// One of [`RUN_QUERIES`].
    built_in: bool,
}

impl Readers {
    /// Finds the functions that `query` calls. Call this before planning, which changes the query.
    ///
    /// # Safety
    /// `query` is valid.
    pub unsafe fn of(query: *mut pg_sys::Query) -> Readers {
        let runs_queries = |function: pg_sys::Oid| RUN_QUERIES.contains(&function.to_u32());
        // SAFETY: a valid query is a node.
        unsafe {
            let inserts = (*query).commandType == CmdType::CMD_INSERT || (*query).hasModifyingCTE;
            let writes = inserts || (*query).resultRelation > 0;
            Readers {
                with_effects: writes && calls_any(query.cast(), is_users_volatile),
                of_inserted_rows: inserts && calls_any(query.cast(), sees_inserted_rows),
                built_in: calls_any(query.cast(), runs_queries),
            }
        }
    }

    /// Whether [`Readers::note`] has anything to do. Raises nothing.
    pub fn are_any(self) -> bool {
        self.of_inserted_rows || self.with_effects || self.built_in
    }

    /// Records the findings among the plan's dependencies. A built-in function is recorded like a user-defined one,
    /// with which the statement shares its snapshots of other nodes.
    ///
    /// # Safety
    /// `planned` has just been made, in the current memory context.
    pub unsafe fn note(self, planned: *mut pg_sys::PlannedStmt) {
        let functions = pg_sys::SysCacheIdentifier::PROCOID as i32;
        let caches = [
            self.of_inserted_rows.then_some(HAS_READERS),
            self.with_effects.then_some(HAS_EFFECTS),
            self.built_in.then_some(functions),
        ];
        for cache in caches.into_iter().flatten() {
            // SAFETY: a node of this size is written before the plan's list takes it.
            unsafe {
                let item: *mut pg_sys::PlanInvalItem =
                    pg_sys::palloc(size_of::<pg_sys::PlanInvalItem>()).cast();
                item.write(pg_sys::PlanInvalItem {
                    type_: pg_sys::NodeTag::T_PlanInvalItem,
                    cacheId: cache,
                    hashValue: 0,
                });
                (*planned).invalItems = pg_sys::lappend((*planned).invalItems, item.cast());
            }
        }
    }
}

/// Records whether the defaults or the condition of a COPY that is about to run may read the inserted rows.
///
/// # Safety
/// `copy` is a valid statement.
pub unsafe fn note_readers_of_copy(copy: *mut pg_sys::CopyStmt) {
    // SAFETY: the table is locked as COPY will lock it, and is read while it is open.
    let (table, has_readers) = unsafe {
        if !(*copy).is_from || (*copy).relation.is_null() {
            return;
        }
        let lock = pg_sys::RowExclusiveLock as i32;
        let relation = pg_sys::table_openrv_extended((*copy).relation, lock, true);
        if relation.is_null() {
            return;
        }
        let table = (*relation).rd_id;
        let given: Vec<_> =
            cells::<pg_sys::String>((*copy).attlist).map(|it| text_of((*it).sval)).collect();
        let is_left_out = |column| {
            !given.is_empty()
                && !given.contains(&text_of(pg_sys::get_attname(table, column, false)))
        };
        // From PostgreSQL 16 on the data may ask for any default.
        let asks_for_defaults = cells::<pg_sys::DefElem>((*copy).options)
            .any(|option| text_of((*option).defname) == "default");
        let has_readers = names_a_reader((*copy).whereClause, null_mut())
            || attributes((*relation).rd_att).iter().any(|column| {
                (asks_for_defaults || is_left_out(column.number))
                    && calls_any(
                        spell_out_defaults(pg_sys::build_column_default(
                            relation,
                            column.number.into(),
                        )),
                        sees_inserted_rows,
                    )
            });
        pg_sys::relation_close(relation, pg_sys::NoLock as i32);
        (table, has_readers)
    };
    COPIED_WITH_READERS.with_borrow_mut(|tables| match has_readers {
        true => tables.insert(table),
        false => tables.remove(&table),
    });
}

/// Whether an expression that has not been analysed, or null, names a function that [`sees_inserted_rows`].
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn names_a_reader(node: *mut pg_sys::Node, nothing: *mut c_void) -> bool {
    // SAFETY: the walker passes null or valid nodes; the cast follows the tag; the candidates are a linked list.
    unsafe {
        if node.as_ref().is_some_and(|it| it.type_ == pg_sys::NodeTag::T_FuncCall) {
            let name = (*node.cast::<pg_sys::FuncCall>()).funcname;
            let first =
                pg_sys::FuncnameGetCandidates(name, -1, null_mut(), false, false, false, true);
            let mut candidates = std::iter::successors(first.as_ref(), |it| it.next.as_ref());
            if candidates.any(|it| sees_inserted_rows(it.oid)) {
                return true;
            }
        }
        pg_sys::raw_expression_tree_walker(node, Some(names_a_reader), nothing)
    }
}

/// Whether a statement that inserts into `table` has to send each row at once.
///
/// # Safety
/// `estate` is null or a running statement's.
pub unsafe fn has_readers(estate: *mut pg_sys::EState, table: pg_sys::Oid) -> bool {
    // SAFETY: `estate` is null or belongs to a running statement.
    let noted = unsafe { is_noted(estate, HAS_READERS) };
    noted.unwrap_or_else(|| COPIED_WITH_READERS.with_borrow(|tables| tables.contains(&table)))
}

/// Whether a statement writes, and calls a volatile function of a user's.
///
/// # Safety
/// `estate` is null or belongs to a running statement.
pub unsafe fn has_effects(estate: *mut pg_sys::EState) -> bool {
    // SAFETY: `estate` is null or belongs to a running statement.
    unsafe { is_noted(estate, HAS_EFFECTS) == Some(true) }
}

/// Whether the plan carries the mark `note`; `None` for COPY, which has no plan.
///
/// SAFETY: `estate` is null or belongs to a running statement.
unsafe fn is_noted(estate: *mut pg_sys::EState, note: i32) -> Option<bool> {
    // SAFETY: a plan has a list of PlanInvalItems.
    unsafe {
        let planned = estate.as_ref()?.es_plannedstmt.as_ref()?;
        Some(cells::<pg_sys::PlanInvalItem>(planned.invalItems).any(|item| (*item).cacheId == note))
    }
}
