//! Reads and builds parts of the parse trees of utility statements.

use std::ffi::{CStr, CString, c_void};
use std::ptr::null_mut;

use pg::lists::cells;
use pg::relation::relation_of;
use pg::strings::text_of;
use pgrx::pg_sys::{Node, Oid, PlannedStmt, ProcessUtilityContext, RangeVar};
use pgrx::prelude::*;

use crate::schema_change::lock_ddl;

/// The strings of a list.
///
/// # Safety
/// `list` is NIL or a list of String nodes.
#[allow(unsafe_code)]
pub unsafe fn strings_of(list: *mut pg_sys::List) -> Vec<String> {
    // SAFETY: each String node holds a C string.
    unsafe { cells::<pg_sys::String>(list).map(|it| text_of((*it).sval)).collect() }
}

/// The column references of an expression that has not been analysed.
///
/// # Safety
/// `expression` is null or valid, as the grammar makes it.
#[allow(unsafe_code)]
pub unsafe fn column_references(expression: *mut Node) -> Vec<*mut pg_sys::ColumnRef> {
    #[pg_guard]
    unsafe extern "C-unwind" fn collect(node: *mut Node, found: *mut c_void) -> bool {
        // SAFETY: `found` is the vector below, and the walker accepts null.
        unsafe {
            if pg::nodes::is_a(node, pg_sys::NodeTag::T_ColumnRef) {
                (*found.cast::<Vec<*mut pg_sys::ColumnRef>>()).push(node.cast());
            }
            pg_sys::raw_expression_tree_walker(node, Some(collect), found)
        }
    }
    let mut found = Vec::new();
    // SAFETY: the vector outlives the walk.
    unsafe { collect(expression, (&raw mut found).cast()) };
    found
}

/// The existing relations that a DROP names.
///
/// # Safety
/// `statement` is a valid DROP of a kind of relation.
#[allow(unsafe_code)]
pub unsafe fn dropped_relations(statement: *mut pg_sys::DropStmt) -> Vec<Oid> {
    // SAFETY: the objects of such a statement are lists of names.
    unsafe {
        let names = cells((*statement).objects).map(|it| pg_sys::makeRangeVarFromNameList(it));
        names.filter_map(|name| relation_of(name)).collect()
    }
}

/// A qualified name of a relation, in the current memory context.
#[allow(unsafe_code)]
pub fn range_var(schema: &str, name: &str) -> *mut RangeVar {
    // SAFETY: `pnstrdup` reads at most the given number of bytes, and terminates its copy.
    unsafe {
        let copy = |text: &str| pg_sys::pnstrdup(text.as_ptr().cast(), text.len());
        pg_sys::makeRangeVar(copy(schema), copy(name), -1)
    }
}

/// Runs a utility statement through all hooks. `text` is only quoted in messages.
///
/// # Safety
/// `statement` is a valid utility statement that may be modified.
#[allow(unsafe_code)]
pub unsafe fn run_utility(statement: *mut Node, text: &CStr, context: ProcessUtilityContext::Type) {
    // SAFETY: the node is zeroed and tagged; parameters, environment and completion are optional.
    unsafe {
        let mut planned = PgBox::<PlannedStmt>::alloc_node(pg_sys::NodeTag::T_PlannedStmt);
        planned.commandType = pg_sys::CmdType::CMD_UTILITY;
        planned.utilityStmt = statement;
        planned.stmt_location = -1;
        let (planned, text) = (planned.into_pg(), text.as_ptr());
        let sink = pg_sys::CreateDestReceiver(pg_sys::CommandDest::DestNone);
        pg_sys::ProcessUtility(
            planned,
            text,
            false,
            context,
            null_mut(),
            null_mut(),
            sink,
            null_mut(),
        );
    }
}

/// The name of a relation that a statement is about to create.
pub struct NewRelation {
    schema: Oid,
    name: CString,
    /// Whether a relation had the name when it was resolved.
    pub was_taken: bool,
    /// Whether the schema is a temporary one.
    pub is_temporary: bool,
}

impl NewRelation {
    /// Finds and locks the schema, and raises an error unless the user may create relations in it.
    ///
    /// # Safety
    /// `range` is a valid RangeVar.
    #[allow(unsafe_code)]
    pub unsafe fn resolve(range: *mut RangeVar) -> Self {
        let (lock, mut existing) = (pg_sys::NoLock as i32, Oid::INVALID);
        // SAFETY: a valid RangeVar has a name, which is a C string.
        unsafe {
            let schema = pg_sys::RangeVarGetAndCheckCreationNamespace(range, lock, &mut existing);
            let name = CStr::from_ptr((*range).relname).to_owned();
            let is_temporary = pg_sys::isAnyTempNamespace(schema);
            NewRelation { schema, name, was_taken: existing != Oid::INVALID, is_temporary }
        }
    }

    /// Whether the name is free. If so, the DDL lock is held.
    pub fn claim(&self) -> Result<bool, pg::Report> {
        if self.was_taken {
            return Ok(false);
        }
        lock_ddl()?;
        // Another transaction may have taken the name meanwhile.
        Ok(self.find() == Oid::INVALID)
    }

    /// The relation, once the statement has run.
    pub fn created(&self) -> Oid {
        pg::transaction::next_command();
        self.find()
    }

    #[allow(unsafe_code)]
    fn find(&self) -> Oid {
        // SAFETY: the name is a C string.
        unsafe { pg_sys::get_relname_relid(self.name.as_ptr(), self.schema) }
    }
}
