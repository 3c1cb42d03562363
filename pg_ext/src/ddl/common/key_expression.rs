//! Tables that are sharded by an expression. Their distribution columns are those that it reads.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::ptr::null_mut;

use pg::lists::cells;
use pg::strings::text_of;
use pg::walk::{Step, walk_expression};
use pg::{Report, syscache};
use pgrx::PgRelation;
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use crate::catalog::check_printable;
use crate::catalog::key_types::{check_key_collation, check_key_type};
use crate::catalog::oids::casts_between_object_and_number;
use crate::node::serving::needs_upgrade;

/// An expression over the columns of a table.
pub struct KeyExpression {
    /// The text after PARTITION BY, printed so that it means the same in every session.
    pub partition_key: String,
    /// The columns that the expression reads, in the table's order.
    pub columns: Vec<String>,
}

/// The partition key that the option `distributed_by` asks for.
pub fn parse(written: &str) -> Result<*mut pg_sys::PartitionSpec, Report> {
    needs_upgrade("a table that is sharded by an expression")?;
    let create = CString::new(format!("CREATE TABLE t () PARTITION BY HASH (({written}))"));
    // SAFETY: a text with this beginning parses as a CreateStmt with a partition key, or raises an error.
    unsafe {
        let mode = pg_sys::RawParseMode::RAW_PARSE_DEFAULT;
        let parsed: Vec<_> =
            cells::<pg_sys::RawStmt>(pg_sys::raw_parser(create.unwrap_or_default().as_ptr(), mode))
                .collect();
        let key =
            parsed.first().map(|first| (*(**first).stmt.cast::<pg_sys::CreateStmt>()).partspec);
        let key = key.filter(|key| parsed.len() == 1 && (*(**key).partParams).length == 1);
        key.ok_or_else(|| invalid(written, "It is not one expression."))
    }
}

impl KeyExpression {
    /// Analyses the value of `distributed_by` for a locked table.
    pub fn of(rel: Oid, written: &str) -> Result<KeyExpression, Report> {
        let key = parse(written)?;
        // SAFETY: `rel` is locked, and `parse` has checked that `key` has exactly one PartitionElem.
        let (type_oid, printed, mut numbers) = unsafe {
            let (table, state) = (PgRelation::open(rel), pg_sys::make_parsestate(null_mut()));
            let lock = pg_sys::AccessShareLock as i32;
            let item = pg_sys::addRangeTableEntryForRelation(
                state,
                table.as_ptr(),
                lock,
                null_mut(),
                false,
                true,
            );
            pg_sys::addNSItemToQuery(state, item, true, true, true);
            let element: *mut pg_sys::PartitionElem = pg_sys::list_nth((*key).partParams, 0).cast();
            let kind = pg_sys::ParseExprKind::EXPR_KIND_PARTITION_EXPRESSION;
            let expression = pg_sys::transformExpr(state, (*element).expr, kind);
            if is_column_under_another_collation(expression) {
                return Err(invalid(
                    written,
                    "It is a column with another collation than its own.",
                )
                .hint("Give the column that collation, and distribute by the column."));
            }
            if has_unstable_cast(expression) {
                return Err(invalid(written, UNSTABLE_CAST)
                    .hint("Distribute by the value itself, or use encode() for bytea."));
            }
            check_printable(expression)?;
            let read = cells::<pg_sys::Var>(pg_sys::pull_vars_of_level(expression, 0));
            let numbers: Vec<_> = read.map(|column| (*column).varattno).collect();
            let context = pg_sys::deparse_context_for(pg_sys::get_rel_name(rel), rel);
            let modes = fdw::TransmissionModes::enter(Some("pg_catalog, pg_temp"));
            let printed = text_of(pg_sys::deparse_expression(expression, context, false, false));
            modes.leave();
            pg_sys::assign_expr_collations(state, expression);
            let type_oid = pg_sys::exprType(expression);
            check_key_collation(written, type_oid, pg_sys::exprCollation(expression))?;
            (type_oid, printed, numbers)
        };
        numbers.sort_unstable();
        numbers.dedup();
        if numbers.first().is_none_or(|number| *number <= 0) {
            return Err(invalid(written, "It has to read single columns of the table."));
        }
        // Dumps are read line by line.
        if printed.contains('\n') {
            return Err(
                invalid(written, "It has CASE or a line break.").hint("Put it into a function.")
            );
        }
        check_key_type(written, type_oid)?;
        let columns = numbers.iter().map(|it| syscache::column_name(rel, *it));
        Ok(KeyExpression {
            partition_key: format!("HASH (({printed}))"),
            columns: columns.collect(),
        })
    }
}

/// Whether an expression is a column with another collation than its own. PostgreSQL stores such a key as
/// the column, so it would be taken for one when tables are colocated, copied or dumped.
///
/// SAFETY: a transformed expression.
unsafe fn is_column_under_another_collation(expression: *mut pg_sys::Node) -> bool {
    // SAFETY: the cast follows the tag.
    unsafe {
        let mut inner = expression;
        while (*inner).type_ == pg_sys::NodeTag::T_CollateExpr {
            inner = (*inner.cast::<pg_sys::CollateExpr>()).arg.cast();
        }
        (*inner).type_ == pg_sys::NodeTag::T_Var
            && pg_sys::exprCollation(inner) != pg_sys::exprCollation(expression)
    }
}

/// Why [`has_unstable_cast`] rules a key out.
pub(super) const UNSTABLE_CAST: &str =
    "It has a cast whose result depends on bytea_output, extra_float_digits or a node's OIDs.";

/// Whether an expression has a cast that PostgreSQL calls immutable, though sessions or nodes can get different results.
pub(super) unsafe fn has_unstable_cast(expression: *mut pg_sys::Node) -> bool {
    // SAFETY: the node is part of a transformed expression, and the cast follows its tag.
    unsafe {
        walk_expression(expression, |node, tag| {
            if tag == pg_sys::NodeTag::T_CoerceViaIO {
                let printed = pg_sys::getBaseType(pg_sys::exprType(
                    (*node.cast::<pg_sys::CoerceViaIO>()).arg.cast(),
                ));
                if [pg_sys::BYTEAOID, pg_sys::FLOAT4OID, pg_sys::FLOAT8OID].contains(&printed)
                    || pg_sys::TypeCategory(printed) as u8 == pg_sys::TYPCATEGORY_GEOMETRIC
                {
                    return Step::Found;
                }
            }
            Step::found_if(casts_between_object_and_number(node))
        })
    }
}

fn invalid(written: &str, why: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
        format!("invalid value for option \"distributed_by\": \"{written}\""),
    )
    .detail(why)
}
