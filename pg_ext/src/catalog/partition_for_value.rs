//! Which partition a key belongs to, and `shardman.get_partition_for_value` and `shardman.node_of`, which say where
//! that is.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::num::NonZeroUsize;

use cluster::PartitionNumber;
use pg::relation::printed_name;
use pg::strings::text_of;
use pg::{Report, locks};
use pgrx::heap_tuple::PgHeapTuple;
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::distribution_key::type_of_key_expression;
use super::registry::{ShardedTable, registry};
use super::relation::column_type;

/// Exports a function of (regclass, "any", …): no Rust type stands for a value of any type.
macro_rules! sql_function {
    ($info:ident, $name:ident, $body:path) => {
        #[allow(missing_docs)]
        #[allow(unsafe_code)]
        #[unsafe(no_mangle)]
        pub extern "C-unwind" fn $info() -> &'static pg_sys::Pg_finfo_record {
            const V1: pg_sys::Pg_finfo_record = pg_sys::Pg_finfo_record { api_version: 1 };
            &V1
        }

        #[allow(missing_docs)]
        #[allow(unsafe_code)]
        #[unsafe(no_mangle)]
        pub unsafe extern "C-unwind" fn $name(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
            // SAFETY: PostgreSQL passes a valid `call` for the declared signature; this frame has no destructors.
            unsafe { pg::callback(|| Ok($body(call)?)) }
        }
    };
}
pub(crate) use sql_function;

sql_function!(
    pg_finfo_get_partition_for_value_wrapper,
    get_partition_for_value_wrapper,
    partition_for_arguments
);
sql_function!(pg_finfo_node_of_wrapper, node_of_wrapper, node_of);

/// The sharded table `rel`; an error if it is none.
pub fn sharded(rel: pg_sys::Oid) -> Result<ShardedTable, Report> {
    registry()?.table_of(rel).cloned().ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{} is not a sharded table", printed_name(rel)),
        )
        .hint("Look at shardman.sharded_tables.")
    })
}

/// A table, and a text for each of its distribution columns.
type TableAndKey = (pg_sys::Oid, Vec<Option<String>>);

/// Reads the arguments `(regclass, VARIADIC "any")`, and makes the result null. `None` if the table is null.
unsafe fn table_and_key(call: pg_sys::FunctionCallInfo) -> Result<Option<TableAndKey>, Report> {
    // SAFETY: `call` comes from the function manager and has `nargs` arguments.
    unsafe {
        let count = usize::try_from((*call).nargs).unwrap_or(0);
        let arguments = (*call).args.as_slice(count);
        (*call).isnull = true;
        if count == 0 || arguments[0].isnull {
            return Ok(None);
        }
        if pg_sys::get_fn_expr_variadic((*call).flinfo) {
            return Err(Report::not_supported("VARIADIC arguments are not supported here")
                .hint("Give the values one by one."));
        }
        let printed = (1..count).map(|at| match arguments[at].isnull {
            true => Ok(None),
            false => Ok(Some(output_text(type_of_argument(call, at)?, arguments[at].value))),
        });
        let rel = pg_sys::Oid::from(arguments[0].value.value() as u32);
        Ok(Some((rel, printed.collect::<Result<_, Report>>()?)))
    }
}

unsafe fn node_of(call: pg_sys::FunctionCallInfo) -> Result<pg_sys::Datum, Report> {
    // SAFETY: `call` comes from the function manager.
    let Some((rel, key)) = (unsafe { table_and_key(call) })? else { return Ok(0.into()) };
    let table = sharded(rel)?;
    let partition = usize::from(partition_of_texts(&table, &key)?.0);
    let node =
        registry()?.placement(table.group_id).and_then(|nodes| nodes.get(partition).copied());
    // SAFETY: `call` comes from the function manager.
    unsafe { (*call).isnull = node.is_none() };
    Ok(node.map_or(0, |node| node.0).into())
}

unsafe fn partition_for_arguments(call: pg_sys::FunctionCallInfo) -> Result<pg_sys::Datum, Report> {
    // SAFETY: `call` comes from the function manager and has `nargs` arguments.
    unsafe {
        let Some((rel, key)) = table_and_key(call)? else { return Ok(pg_sys::Datum::from(0)) };
        let known = registry()?;
        let Some(table) = known.table_of(rel) else { return Ok(pg_sys::Datum::from(0)) };
        let values = typed_arguments(table, &key)?;
        let bounds = bounds_of(table)?;
        let query = format!(
            "SELECT ROW(m.node_id, n.nspname, c.relname,
                        CASE WHEN c.relkind OPERATOR(pg_catalog.=) 'f' THEN 'shardman_data' END,
                        CASE WHEN c.relkind OPERATOR(pg_catalog.=) 'f' THEN c.relname END)
                    ::shardman.get_partition_for_value_type
             FROM {bounds}
                  JOIN shardman.placement AS m ON m.group_id OPERATOR(pg_catalog.=) {group}
                       AND m.pnum OPERATOR(pg_catalog.=) p.pnum
                  JOIN pg_catalog.pg_inherits AS i ON i.inhparent OPERATOR(pg_catalog.=) {rel}
                  JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) i.inhrelid
                       AND pg_catalog.right(c.relname, pg_catalog.length(p.pnum::pg_catalog.text) + 1)
                           OPERATOR(pg_catalog.=) ('_' OPERATOR(pg_catalog.||) p.pnum::pg_catalog.text)
                  JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace
             WHERE pg_catalog.satisfies_hash_partition({rel}, p.modulus, p.remainder{values})",
            group = table.group_id,
            rel = rel.to_u32(),
        );
        let found = one_value(&query)?;
        (*call).isnull = found.is_none();
        Ok(found.unwrap_or(pg_sys::Datum::from(0)))
    }
}

/// The partition of a table to which a key belongs: a value, or a row of them if there are several
/// distribution columns.
///
/// # Safety
/// `call` has an argument at this place, which is not null.
pub unsafe fn partition_of_key(
    table: &ShardedTable,
    call: pg_sys::FunctionCallInfo,
    at: usize,
) -> Result<PartitionNumber, Report> {
    // SAFETY: `call` has a non-null argument at `at`, and a composite value carries its own type.
    let printed = unsafe {
        let (key, type_oid) =
            ((*call).args.as_slice(at + 1)[at].value, type_of_argument(call, at)?);
        let is_row = pg_sys::type_is_rowtype(type_oid) && table.distribution_columns.len() > 1;
        match is_row {
            false => vec![Some(output_text(type_oid, key))],
            true => {
                let header = pg_sys::pg_detoast_datum(key.cast_mut_ptr());
                let field = |(at, column): (NonZeroUsize, pg_sys::FormData_pg_attribute)| {
                    let mut is_null = false;
                    let at = at.get() as i16;
                    let value = pg_sys::GetAttributeByNum(header.cast(), at, &mut is_null);
                    (!is_null).then(|| output_text(column.atttypid, value))
                };
                let row = PgHeapTuple::from_composite_datum(key);
                row.attributes().map(field).collect()
            }
        }
    };
    partition_of_texts(table, &printed)
}

fn partition_of_texts(
    table: &ShardedTable,
    key: &[Option<String>],
) -> Result<PartitionNumber, Report> {
    let values = typed_arguments(table, key)?;
    let bounds = bounds_of(table)?;
    let sql = format!(
        "SELECT p.pnum FROM {bounds}
         WHERE pg_catalog.satisfies_hash_partition({rel}, p.modulus, p.remainder{values})",
        rel = table.rel.to_u32(),
    );
    // Without a transaction id, for which moves would wait.
    let found = Spi::connect(|client| client.select(&sql, Some(1), &[])?.first().get_one::<i32>())?;
    // The query has locked the table once. A caller that waits for a move of the table must not hold that lock.
    locks::unlock_relation(table.rel, pg_sys::AccessShareLock);
    let number = found.and_then(|number| u16::try_from(number).ok());
    number.map(PartitionNumber).ok_or_else(|| {
        let code = PgSqlErrorCode::ERRCODE_INTERNAL_ERROR;
        Report::new(code, format!("table {} has no partition for the key", printed_name(table.rel)))
    })
}

/// The table's partitions as an item of FROM.
fn bounds_of(table: &ShardedTable) -> Result<String, Report> {
    let layout = registry()?.layout(table.group_id);
    let rows = layout
        .partitions()
        .map(|(number, it, _)| format!("({number}, {}, {})", it.modulus, it.remainder));
    Ok(format!("(VALUES {}) AS p(pnum, modulus, remainder)", rows.collect::<Vec<_>>().join(", ")))
}

/// Values of the distribution columns as more arguments of `satisfies_hash_partition()`.
fn typed_arguments(table: &ShardedTable, printed: &[Option<String>]) -> Result<String, Report> {
    let columns = &table.distribution_columns;
    let types = match type_of_key_expression(table.rel)? {
        Some(own) => vec![own],
        None => columns.iter().map(|column| column_type(table.rel, column)).collect(),
    };
    if types.len() != printed.len() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!(
                "table {} has {} distribution columns, not {}",
                printed_name(table.rel),
                types.len(),
                printed.len()
            ),
        )
        .detail(format!("They are: {}.", columns.join(", "))));
    }
    let value = |(type_oid, printed): (pg_sys::Oid, &Option<String>)| {
        let printed = printed.as_ref().map_or("NULL".to_owned(), quote_literal);
        // A cast to "character" or "bit" without a length would cut the value to one.
        let flags = (pg_sys::FORMAT_TYPE_TYPEMOD_GIVEN | pg_sys::FORMAT_TYPE_FORCE_QUALIFY) as u16;
        // SAFETY: a palloc'd name, qualified, of a type that exists.
        format!(", {printed}::{}", unsafe {
            text_of(pg_sys::format_type_extended(type_oid, -1, flags))
        })
    };
    Ok(types.into_iter().zip(printed).map(value).collect())
}

unsafe fn type_of_argument(
    call: pg_sys::FunctionCallInfo,
    at: usize,
) -> Result<pg_sys::Oid, Report> {
    // SAFETY: `call` and its `flinfo` come from the function manager and are valid during the call.
    match unsafe { pg_sys::get_fn_expr_argtype((*call).flinfo, at as i32) } {
        pg_sys::InvalidOid => Err(Report::new(
            PgSqlErrorCode::ERRCODE_INDETERMINATE_DATATYPE,
            "could not determine the type of a value",
        )
        .hint("Cast the value to the type of its column.")),
        type_oid => Ok(type_oid),
    }
}

/// A value as its type prints it under the session's settings.
pub(super) unsafe fn output_text(type_oid: pg_sys::Oid, value: pg_sys::Datum) -> String {
    // SAFETY: `value` is a non-null value of `type_oid`, whose output function returns a C string.
    unsafe {
        let (mut output, mut is_varlena) = (pg_sys::InvalidOid, false);
        pg_sys::getTypeOutputInfo(type_oid, &mut output, &mut is_varlena);
        text_of(pg_sys::OidOutputFunctionCall(output, value))
    }
}

/// The one value of a query, in the memory of the caller.
unsafe fn one_value(query: &str) -> Result<Option<pg_sys::Datum>, Report> {
    let query = CString::new(query).unwrap_or_default();
    // Casts to the column's type run as the user: only the catalogues are ours,
    // and everybody may read those.
    // SAFETY: the calls follow the order that SPI requires.
    unsafe {
        pg_sys::SPI_connect();
        let done = pg_sys::SPI_execute(query.as_ptr(), true, 1);
        let mut value = None;
        if done == pg_sys::SPI_OK_SELECT as i32 && (*pg_sys::SPI_tuptable).numvals > 0 {
            let table = &*pg_sys::SPI_tuptable;
            let mut is_null = false;
            let found = pg_sys::SPI_getbinval(*table.vals, table.tupdesc, 1, &mut is_null);
            if !is_null {
                value = Some(pg_sys::SPI_datumTransfer(found, false, -1));
            }
        }
        pg_sys::SPI_finish();
        Ok(value)
    }
}
