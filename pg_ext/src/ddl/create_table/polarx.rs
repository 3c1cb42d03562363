//! Compatibility with polarx, which shards a table by its own key by default.
#![allow(unsafe_code)]

use cluster::sharding::RequestedDistribution;
use pg::Report;
use pg::lists::cells;
use pg::strings::text_of;
use pgrx::prelude::*;

use crate::ddl::common::broadcast_state::is_broadcasting;
use crate::node::identity::my_identity_if_any;
use crate::settings;

/// The distribution that `polarx.default_table_dist_type` gives a table without options; `None` if the table `stays`
/// ordinary, as temporary ones do.
///
/// # Safety
/// `relation` is a valid RangeVar, of a table that is being created.
pub unsafe fn by_default(
    relation: *mut pg_sys::RangeVar,
    stays: bool,
) -> Result<Option<RequestedDistribution>, Report> {
    if stays || !settings::distributes_by_default() || is_broadcasting() {
        return Ok(None);
    }
    // SAFETY: `relation` is a valid RangeVar.
    let is_permanent = unsafe {
        (*relation).relpersistence as u8 == pg_sys::RELPERSISTENCE_PERMANENT
            && !text_of((*relation).schemaname).starts_with("pg_temp")
            && !pg_sys::creating_extension
    };
    Ok((is_permanent && my_identity_if_any()?.is_some()).then(RequestedDistribution::default))
}

/// Whether a temporary table has options of polarx that distribute it. Only its session can see where its rows
/// are: they stay on that session's node.
///
/// # Safety
/// A valid RangeVar and a list of DefElem, of a table that is being created.
pub unsafe fn is_temporary(relation: *mut pg_sys::RangeVar, options: *mut pg_sys::List) -> bool {
    // SAFETY: `relation` is a valid RangeVar and `options` is a list of DefElem.
    unsafe {
        (*relation).relpersistence as u8 == pg_sys::RELPERSISTENCE_TEMP
            && cells::<pg_sys::DefElem>(options)
                .any(|it| text_of((*it).defname).starts_with("dist_"))
    }
}

/// Whether a table is a partition, has some, or inherits.
///
/// # Safety
/// `statement` is a valid CreateStmt.
pub unsafe fn has_inheritance(statement: *mut pg_sys::CreateStmt) -> bool {
    // SAFETY: `statement` is a valid CreateStmt.
    unsafe {
        !(*statement).inhRelations.is_null()
            || !(*statement).partbound.is_null()
            || !(*statement).partspec.is_null()
    }
}

/// The first column of a table's primary key, else of its first unique key, else its first column.
///
/// # Safety
/// `statement` is a valid CreateStmt.
pub unsafe fn own_key(statement: *mut pg_sys::CreateStmt) -> Result<String, Report> {
    use pg_sys::ConstrType::{CONSTR_PRIMARY, CONSTR_UNIQUE};
    let (mut primary, mut unique, mut first) = (None, None, None);
    // SAFETY: `statement` is a valid CreateStmt; each cast follows the tag.
    unsafe {
        let mut note = |constraint: *mut pg_sys::Constraint, column: Option<String>| {
            let key = match (*constraint).contype {
                CONSTR_PRIMARY => &mut primary,
                CONSTR_UNIQUE => &mut unique,
                _ => return,
            };
            *key = key.take().or(column);
        };
        for element in cells::<pg_sys::Node>((*statement).tableElts) {
            match (*element).type_ {
                pg_sys::NodeTag::T_ColumnDef => {
                    let column: *mut pg_sys::ColumnDef = element.cast();
                    let name = text_of((*column).colname);
                    for constraint in cells((*column).constraints) {
                        note(constraint, Some(name.clone()));
                    }
                    first.get_or_insert(name);
                }
                pg_sys::NodeTag::T_Constraint => {
                    let constraint: *mut pg_sys::Constraint = element.cast();
                    let column = cells::<pg_sys::String>((*constraint).keys).next();
                    note(constraint, column.map(|key| text_of((*key).sval)));
                }
                _ => {}
            }
        }
    }
    primary.or(unique).or(first).ok_or_else(|| {
        let code = PgSqlErrorCode::ERRCODE_UNDEFINED_COLUMN;
        Report::new(code, "cannot tell by which column the table is to be distributed")
            .detail("The statement names no column.")
            .hint("Name it: WITH (distributed_by = 'column').")
    })
}
