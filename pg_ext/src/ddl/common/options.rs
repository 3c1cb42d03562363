//! From a statement's option list to what it asks for, and back to SQL.

use cluster::identifier::quote_identifier;
use cluster::sharding::{OptionError, Requested, StorageParameter, separate_options};
use pg::Report;
use pg::lists::{cells, list_of};
use pg::strings::text_of;
use pgrx::prelude::*;

/// Reads a list of DefElem.
///
/// # Safety
/// `options` is NIL or a list of DefElem, as the grammar makes it for WITH.
#[allow(unsafe_code)]
pub unsafe fn read_options(options: *mut pg_sys::List) -> Result<Requested, Report> {
    // SAFETY: `options` is a list of DefElem.
    let read = unsafe { cells::<pg_sys::DefElem>(options).map(|option| read_parameter(option)) };
    separate_options(read).map_err(option_error)
}

/// Reads one element of an option list.
///
/// # Safety
/// `option` is a valid DefElem of a WITH or SET list.
#[allow(unsafe_code)]
pub unsafe fn read_parameter(option: *mut pg_sys::DefElem) -> StorageParameter {
    // SAFETY: `option` is a valid DefElem; defGetString returns a palloc'd or constant string for any DefElem with an
    // argument.
    unsafe {
        StorageParameter {
            namespace: (!(*option).defnamespace.is_null()).then(|| text_of((*option).defnamespace)),
            name: text_of((*option).defname),
            value: (!(*option).arg.is_null()).then(|| text_of(pg_sys::defGetString(option))),
        }
    }
}

/// A list of DefElem without shardman's options, which PostgreSQL does not know.
///
/// # Safety
/// `options` is NIL or a list of DefElem.
#[allow(unsafe_code)]
pub unsafe fn without_shardman_options(options: *mut pg_sys::List) -> *mut pg_sys::List {
    // SAFETY: `option` is a cell of `options`, a list of DefElem.
    let is_left =
        |option: &*mut pg_sys::DefElem| unsafe { !read_parameter(*option).is_of_creation() };
    // SAFETY: `options` is NIL or a list of DefElem.
    unsafe { list_of(cells::<pg_sys::DefElem>(options).filter(is_left)) }
}

/// `fillfactor='70'`: the parameter as an element of another WITH list.
pub fn print_parameter(parameter: &StorageParameter) -> String {
    let mut printed = String::new();
    if let Some(namespace) = &parameter.namespace {
        printed += &quote_identifier(namespace);
        printed += ".";
    }
    printed += &quote_identifier(&parameter.name);
    if let Some(value) = &parameter.value {
        printed += &format!(" = {}", pgrx::spi::quote_literal(value));
    }
    printed
}

/// The report of an invalid option of a table.
pub fn option_error(error: OptionError) -> Report {
    let message = error.to_string();
    let invalid = Report::new(PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE, message);
    match error {
            OptionError::ColumnsMissing => invalid
                .hint("Name the distribution columns, for example WITH (distributed_by = 'id')."),
            OptionError::Malformed { option: "colocate_with", reason, .. } => invalid
                .detail(format!("The value is not the name of a table: {reason}."))
                .hint("Write colocate_with = 'table' or colocate_with = 'schema.table'."),
            OptionError::Malformed { reason, .. } => invalid
                .detail(format!("The value is not a list of column names: {reason}."))
                .hint("Write distributed_by = 'column' or distributed_by = 'column, column'."),
            OptionError::DuplicateColumn(_) => {
                invalid.code(PgSqlErrorCode::ERRCODE_DUPLICATE_COLUMN)
            }
            OptionError::NumParts(_) => {
                invalid.detail("The number of partitions must be between 1 and 1024.")
            }
            OptionError::Replicas(_) => {
                invalid.detail("The number of replicas must be between 0 and 16.")
            }
            OptionError::NotBoolean { .. } => {
                invalid.detail("The option takes a boolean, or no value for true.")
            }
            OptionError::LogOfNothing => invalid
                .hint("Write WITH (replicated, log = 'name'); shardman.add_log() makes a log."),
            OptionError::Bounds(_) => invalid
                .detail("The value is not an array of pairs: from a value, up to another one.")
                .hint("Write partition_bounds = $${{minvalue,'2026-01-01'},{'2026-01-01','2026-02-01'}}$$."),
            OptionError::RangeColumn => invalid
                .hint("Write partition_by = 'column', and the ranges as partition_bounds."),
            OptionError::DistType(_) => {
                invalid.hint("Possible are \"shard\", \"hash\" and \"replication\".")
            }
            OptionError::LocalAndMore => invalid
                .code(PgSqlErrorCode::ERRCODE_SYNTAX_ERROR)
                .hint("Give is_local alone, or leave it out."),
            OptionError::Both => invalid
                .code(PgSqlErrorCode::ERRCODE_SYNTAX_ERROR)
                .hint("Give either distributed_by or replicated."),
            OptionError::Duplicate(_) => invalid.code(PgSqlErrorCode::ERRCODE_SYNTAX_ERROR),
        }
}
