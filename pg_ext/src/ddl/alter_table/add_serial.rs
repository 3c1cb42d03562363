//! `ALTER TABLE … ADD COLUMN … serial` of a sharded table.
//!
//! PostgreSQL would create a sequence on each node and give the existing rows the same numbers on every node. So a
//! managed sequence is created first, on all nodes, and the statement is propagated with `serial` expanded.
#![allow(unsafe_code)]

use std::ffi::CString;

use cluster::ddl::{CarriedStatement, ForeignLeaves, NodeCommand, Subject};
use cluster::identifier::{Qualified, quote_identifier};
use pg::Report;
use pg::lists::cells;
use pg::relation::qualified_name;
use pg::strings::text_of;
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use crate::catalog::own_work::OwnWork;
use crate::ddl::common::parse_tree::strings_of;
use crate::ddl::foreign_keys::is_skipped;
use crate::ddl::sequences;
use crate::schema_change::send;

/// An ALTER TABLE whose serial columns have been expanded.
pub struct AddedSerials {
    /// The text of the expanded statement.
    pub text: String,
    /// The parse tree of `text`.
    pub statement: *mut pg_sys::Node,
    /// An `ALTER SEQUENCE … OWNED BY …` for each new sequence.
    owned_by: Vec<String>,
}

/// Expands serial columns and creates their sequences on all nodes. `start` is where `text` begins in the string that
/// the statement was parsed from.
///
/// # Safety
/// `statement` is a valid AlterTableStmt about the sharded table `rel`.
pub unsafe fn expand_serials(
    statement: *mut pg_sys::AlterTableStmt,
    rel: pg_sys::Oid,
    text: &str,
    start: usize,
) -> Result<Option<AddedSerials>, Report> {
    let (mut replaced, mut owned_by) = (Vec::new(), Vec::new());
    // SAFETY: `cmds` is a list of AlterTableCmd, and `def` of ADD COLUMN is a ColumnDef.
    unsafe {
        for command in cells::<pg_sys::AlterTableCmd>((*statement).cmds) {
            if (*command).subtype != pg_sys::AlterTableType::AT_AddColumn {
                continue;
            }
            let column: *mut pg_sys::ColumnDef = (*command).def.cast();
            let name = text_of((*column).colname);
            let Some(type_name) = serial_type((*column).typeName) else { continue };
            if is_skipped(statement, command) {
                continue;
            }
            let at = usize::try_from((*(*column).typeName).location).unwrap_or(0);
            let at = at.saturating_sub(start);
            let sequence = make_sequence(rel, &name, type_name)?;
            let default = quote_literal(&sequence);
            let length = word_length(&text[at.min(text.len())..]);
            let with =
                format!("{type_name} NOT NULL DEFAULT nextval({default}::pg_catalog.regclass)");
            replaced.push((at..at + length, with));
            let column = quote_identifier(&name);
            owned_by.push(format!(
                "ALTER SEQUENCE {sequence} OWNED BY {}.{column}",
                qualified_name(rel)
            ));
        }
    }
    if replaced.is_empty() {
        return Ok(None);
    }
    let mut written = text.to_owned();
    replaced.sort_by_key(|(word, _)| std::cmp::Reverse(word.start));
    for (word, with) in replaced {
        written.replace_range(word, &with);
    }
    // SAFETY: `parse` takes no pointer, and its tree lives in the current memory context.
    let statement = unsafe { parse(&written)? };
    Ok(Some(AddedSerials { text: written, statement, owned_by }))
}

impl AddedSerials {
    /// Gives the sequences to their columns, on all nodes.
    pub fn finish(&self) -> Result<(), Report> {
        for statement in &self.owned_by {
            {
                let _own_work = OwnWork::begin();
                Spi::run(statement)?;
            }
            send::send_to_all(&NodeCommand::Carry(CarriedStatement {
                statement: statement.clone(),
                settings: Vec::new(),
                table: None,
                is_about_several: false,
                foreign_leaves: ForeignLeaves::Reach,
                is_schema_change: true,
                needs_every_node: false,
                moved: None,
                computed: Vec::new(),
                names_before: Vec::new(),
                names_after: Vec::new(),
                overloads: None,
                enables_keys: None,
                subject: Subject::default(),
                is_about_managed_role: false,
                new_constraints: Vec::new(),
            }))?;
        }
        Ok(())
    }
}

/// Whether a column is of a serial type.
///
/// # Safety
/// `column` is a valid ColumnDef.
pub unsafe fn is_serial(column: *mut pg_sys::ColumnDef) -> bool {
    // SAFETY: `column` is a valid ColumnDef.
    unsafe { serial_type((*column).typeName).is_some() }
}

/// The integer type behind a serial one.
unsafe fn serial_type(type_name: *mut pg_sys::TypeName) -> Option<&'static str> {
    // SAFETY: `type_name` is null or a TypeName, whose `names` are Strings.
    let names = unsafe { strings_of(type_name.as_ref()?.names) };
    let [name] = names.as_slice() else { return None };
    match name.as_str() {
        "smallserial" | "serial2" => Some("pg_catalog.int2"),
        "serial" | "serial4" => Some("pg_catalog.int4"),
        "bigserial" | "serial8" => Some("pg_catalog.int8"),
        _ => None,
    }
}

/// The length of the word, possibly quoted, with which `text` begins.
fn word_length(text: &str) -> usize {
    let quoted = text.strip_prefix('"').and_then(|rest| rest.find('"')).map(|end| end + 2);
    let is_part = |c: char| c.is_ascii_alphanumeric();
    quoted.unwrap_or_else(|| text.find(|c| !is_part(c)).unwrap_or(text.len()))
}

fn make_sequence(rel: pg_sys::Oid, column: &str, type_name: &str) -> Result<String, Report> {
    let column = CString::new(column).unwrap_or_default();
    // SAFETY: `rel` exists, so it has a name, and `column` outlives the call.
    let name = unsafe {
        let namespace = pg_sys::get_rel_namespace(rel);
        let table = pg_sys::get_rel_name(rel);
        let label = c"seq".as_ptr();
        let chosen = pg_sys::ChooseRelationName(table, column.as_ptr(), label, namespace, false);
        let schema = text_of(pg_sys::get_namespace_name(namespace));
        Qualified(&schema, &text_of(chosen)).to_string()
    };
    {
        let _own_work = OwnWork::begin();
        Spi::run(&format!("CREATE SEQUENCE {name} AS {type_name}"))?;
        Spi::run(&sequences::owner_statement(&name, rel))?;
    }
    let sequence = sequences::find_sequence(&name)?;
    if let Some(definition) = sequences::register(sequence)? {
        sequences::create_elsewhere(sequence, definition)?;
    }
    Ok(name)
}

unsafe fn parse(text: &str) -> Result<*mut pg_sys::Node, Report> {
    let text = CString::new(text).unwrap_or_default();
    // SAFETY: `text` outlives the call of the parser, which returns a list of RawStmt.
    unsafe {
        let parsed = pg_sys::raw_parser(text.as_ptr(), pg_sys::RawParseMode::RAW_PARSE_DEFAULT);
        let first = cells::<pg_sys::RawStmt>(parsed).next();
        first
            .map(|raw| (*raw).stmt)
            .ok_or_else(|| Report::internal("could not write out serial columns"))
    }
}
