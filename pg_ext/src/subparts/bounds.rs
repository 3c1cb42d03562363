//! Bounds as a user writes them, and what they are as values of the column.
#![allow(unsafe_code)]

use std::cmp::Ordering;
use std::ffi::{CStr, CString};

use cluster::sharding::{Range, RequestedRanges, SecondLevel, Subpart};
use fdw::TransmissionModes;
use pgrx::prelude::*;

use crate::catalog::printed_name;
use crate::ddl::needs_upgrade;
use crate::lists::text;
use crate::report::Report;

/// The column of the ranges.
struct Column {
    type_oid: pg_sys::Oid,
    typmod: i32,
    collation: pg_sys::Oid,
    compare: pg_sys::Oid,
}

/// The second level that a user asks for when the table is made; `rel` exists.
pub fn requested(rel: pg_sys::Oid, asked: &RequestedRanges) -> Result<SecondLevel, Report> {
    needs_upgrade("partition_by")?;
    crate::ddl::check_range_type(rel, Column::of(rel, &asked.column)?.type_oid)?;
    let column = asked.column.clone();
    let mut level = SecondLevel { column, subparts: Vec::new(), retention: None };
    for (number, range) in (0..).zip(&asked.ranges) {
        let subpart = one_more(rel, &level, number, range)?;
        level.subparts.push(subpart);
    }
    Ok(level)
}

/// One more range, beside those that there are.
pub fn one_more(
    rel: pg_sys::Oid,
    level: &SecondLevel,
    number: u32,
    range: &Range,
) -> Result<Subpart, Report> {
    let column = Column::of(rel, &level.column)?;
    let print = |value: &Option<String>| value.as_ref().map(|it| column.printed(it)).transpose();
    let range = Range { lower: print(&range.lower)?, upper: print(&range.upper)? };
    let invalid =
        |message: String| Report::new(PgSqlErrorCode::ERRCODE_INVALID_OBJECT_DEFINITION, message);
    let shown = |range: &Range| {
        let show = |bound: &Option<String>, open: &str| bound.clone().unwrap_or(open.to_owned());
        format!("from {} to {}", show(&range.lower, "minvalue"), show(&range.upper, "maxvalue"))
    };
    let begins_before = |one: &Range, other: &Range| match (&one.lower, &other.upper) {
        (Some(lower), Some(upper)) => column.compare(lower, upper) == Ordering::Less,
        _ => true,
    };
    if !begins_before(&range, &range) {
        return Err(invalid(format!("the range of subpartition {number} is empty"))
            .detail(format!("It would be {}.", shown(&range))));
    }
    let overlaps = |other: &&Subpart| {
        begins_before(&range, &other.range) && begins_before(&other.range, &range)
    };
    if let Some(other) = level.attached().find(overlaps) {
        let name = printed_name(rel);
        return Err(invalid(format!(
            "subpartition {number} of {name} would overlap subpartition {}",
            other.number
        ))
        .detail(format!(
            "One is {}, the other one {}.",
            shown(&range),
            shown(&other.range)
        )));
    }
    Ok(Subpart { number, name: None, range, is_detached: false })
}

/// The value of an expression for the column `name`, as text that reads back exactly; `None` for NULL.
///
/// # Safety
/// `bound` is an expression of the grammar.
pub unsafe fn evaluated(
    rel: pg_sys::Oid,
    name: &str,
    bound: *mut pg_sys::Node,
) -> Result<Option<String>, Report> {
    let column = Column::of(rel, name)?;
    // SAFETY: guarded calls on a copy of the expression. What `evaluate_expr` returns is a constant.
    unsafe {
        let state = pg_sys::make_parsestate(std::ptr::null_mut());
        let place = pg_sys::ParseExprKind::EXPR_KIND_PARTITION_BOUND;
        let given =
            pg_sys::transformExpr(state, pg_sys::copyObjectImpl(bound.cast()).cast(), place);
        let assigned = pg_sys::coerce_to_target_type(
            state,
            given,
            pg_sys::exprType(given),
            column.type_oid,
            column.typmod,
            pg_sys::CoercionContext::COERCION_ASSIGNMENT,
            pg_sys::CoercionForm::COERCE_IMPLICIT_CAST,
            -1,
        );
        // Without such a cast, as from text to a date, the column's type reads the value's text.
        let value = if assigned.is_null() { given } else { assigned };
        pg_sys::assign_expr_collations(state, value);
        let kind = pg_sys::exprType(value);
        let value = pg_sys::evaluate_expr(value.cast(), kind, -1, pg_sys::InvalidOid);
        let value = &*value.cast::<pg_sys::Const>();
        if value.constisnull {
            return Ok(None);
        }
        Ok(Some(print(kind, value.constvalue)))
    }
}

/// The text of a value by its output function, as every session reads it.
///
/// SAFETY: `value` is of type `kind`.
unsafe fn print(kind: pg_sys::Oid, value: pg_sys::Datum) -> String {
    let (mut output, mut is_varlena) = (pg_sys::InvalidOid, false);
    // SAFETY: guarded calls of the type's own function.
    unsafe {
        pg_sys::getTypeOutputInfo(kind, &mut output, &mut is_varlena);
        let modes = TransmissionModes::enter(None);
        let printed = text(pg_sys::OidOutputFunctionCall(output, value));
        modes.leave();
        printed
    }
}

/// The type of the column `name`, or the one below its domains.
pub fn base_type_of(rel: pg_sys::Oid, name: &str) -> Result<pg_sys::Oid, Report> {
    Ok(fdw::base_type(Column::of(rel, name)?.type_oid, -1).0)
}

impl Column {
    fn of(rel: pg_sys::Oid, name: &str) -> Result<Column, Report> {
        let c_name = CString::new(name).unwrap_or_default();
        let mut column = Column {
            type_oid: pg_sys::InvalidOid,
            typmod: -1,
            collation: pg_sys::InvalidOid,
            compare: pg_sys::InvalidOid,
        };
        // SAFETY: syscache look-ups by a NUL-terminated name; the type's entry is cached for good.
        unsafe {
            let number = pg_sys::get_attnum(rel, c_name.as_ptr());
            if number <= 0 {
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_UNDEFINED_COLUMN,
                    format!("column \"{name}\" named in option \"partition_by\" does not exist"),
                ));
            }
            pg_sys::get_atttypetypmodcoll(
                rel,
                number,
                &mut column.type_oid,
                &mut column.typmod,
                &mut column.collation,
            );
            let wanted = pg_sys::TYPECACHE_CMP_PROC as i32;
            column.compare = (*pg_sys::lookup_type_cache(column.type_oid, wanted)).cmp_proc;
        }
        if column.compare == pg_sys::InvalidOid {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
                format!("column \"{name}\" cannot be partitioned by ranges"),
            )
            .detail("Its type has no order."));
        }
        Ok(column)
    }

    /// As every session reads it.
    fn printed(&self, value: &str) -> Result<String, Report> {
        // Casts between text and a user's type may be a user's functions.
        if fdw::base_type(self.type_oid, -1).0.to_u32() >= pg_sys::FirstNormalObjectId {
            // SAFETY: the value has just been read as that type.
            return Ok(unsafe { print(self.type_oid, self.read(value)) });
        }
        // SAFETY: a palloc'd, qualified name of a type that exists.
        let type_name = unsafe {
            let flags = pg_sys::FORMAT_TYPE_TYPEMOD_GIVEN | pg_sys::FORMAT_TYPE_FORCE_QUALIFY;
            let name = pg_sys::format_type_extended(self.type_oid, self.typmod, flags as u16);
            CStr::from_ptr(name).to_string_lossy().into_owned()
        };
        let printed = Spi::get_one_with_args::<String>(
            &format!("SELECT shardman.print_bound(CAST($1 AS {type_name}))"),
            &[value.into()],
        )?;
        Ok(printed.unwrap_or_default())
    }

    /// The value of a text, by the type's input function.
    fn read(&self, value: &str) -> pg_sys::Datum {
        let (mut input, mut parameter) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
        let value = CString::new(value).unwrap_or_default();
        // SAFETY: guarded calls on a copy of the C string.
        unsafe {
            pg_sys::getTypeInputInfo(self.type_oid, &mut input, &mut parameter);
            pg_sys::OidInputFunctionCall(
                input,
                pg_sys::pstrdup(value.as_ptr()),
                parameter,
                self.typmod,
            )
        }
    }

    /// Compares printed values as an index does.
    fn compare(&self, one: &str, other: &str) -> Ordering {
        let (one, other) = (self.read(one), self.read(other));
        // SAFETY: a guarded call of the type's btree support function, with two of its values.
        let order =
            unsafe { pg_sys::OidFunctionCall2Coll(self.compare, self.collation, one, other) };
        (order.value() as i32).cmp(&0)
    }
}
