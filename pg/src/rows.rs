//! Typed rows, from a query on this server or from values that came as text.
//!
//! A row is a tuple, or a single value. A column that may be NULL is an `Option`. NULL in any other
//! column is an error, and so is a column that is missing or cannot be read.

use std::any::type_name;

use pgrx::datum::DatumWithOid;
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;
use pgrx::spi::SpiHeapTupleData;

use crate::error::report::Report;

/// A row as another node, or a read of the catalogues, returns it.
pub type TextRow = Vec<Option<String>>;

/// Runs a query as the current user and returns its rows. It assigns no transaction id, and
/// takes a new snapshot only if the current transaction or subtransaction has one. The query is planned
/// for this call, under the caller's search path; [`crate::query::select`] is for constant text.
pub fn select<R>(query: &str, arguments: &[DatumWithOid<'_>]) -> Result<Vec<R>, Report>
where
    R: for<'a> FromRow<SpiHeapTupleData<'a>>,
{
    Spi::connect(|client| {
        client.select(query, None, arguments)?.map(|row| R::read(&row, 0)).collect()
    })
}

/// Converts rows of text.
pub fn parse_all<R: FromRow<TextRow>>(rows: &[TextRow]) -> Result<Vec<R>, Report> {
    rows.iter().map(|row| R::read(row, 0)).collect()
}

/// Converts the first of some rows of text; an error if there is none.
pub fn parse_first<R: FromRow<TextRow>>(rows: &[TextRow]) -> Result<R, Report> {
    R::read(rows.first().required("the first row of a result")?, 0)
}

/// Converts one value of text.
pub fn parse<T: FromText>(text: &str) -> Result<T, Report> {
    T::from_text(text).ok_or_else(|| {
        unreadable(format!("The value \"{text}\" is not of type {}.", type_name::<T>()))
    })
}

/// For values that are missing only if there is a bug, or the catalogues are damaged.
pub trait Required<T> {
    /// The value, or an internal error which says that `what` is missing.
    fn required(self, what: &str) -> Result<T, Report>;
}

impl<T> Required<T> for Option<T> {
    fn required(self, what: &str) -> Result<T, Report> {
        self.ok_or_else(|| Report::internal(format!("{what} is missing")))
    }
}

/// What can be read from a row of type `Source`.
pub trait FromRow<Source>: Sized {
    /// Reads the column at `index`, counted from 0; a tuple reads the following ones, too.
    fn read(row: &Source, index: usize) -> Result<Self, Report>;
}

/// What can be read from the text that PostgreSQL prints for it.
pub trait FromText: Sized {
    /// `None` if `text` is no such value.
    fn from_text(text: &str) -> Option<Self>;
}

impl FromText for bool {
    fn from_text(text: &str) -> Option<bool> {
        match text {
            "t" | "true" => Some(true),
            "f" | "false" => Some(false),
            _ => None,
        }
    }
}

impl FromText for Oid {
    fn from_text(text: &str) -> Option<Oid> {
        u32::from_text(text).map(Oid::from)
    }
}

macro_rules! from_text {
    ($($value:ty),*) => {$(
        impl FromText for $value {
            fn from_text(text: &str) -> Option<Self> {
                text.parse().ok()
            }
        }
    )*};
}
from_text!(String, char, i16, i32, i64, u16, u32, u64, usize, f64);

impl<T: FromText> FromRow<TextRow> for Option<T> {
    fn read(row: &TextRow, index: usize) -> Result<Self, Report> {
        let missing = || unreadable(format!("Column {} is missing.", index + 1));
        row.get(index).ok_or_else(missing)?.as_deref().map(parse).transpose()
    }
}

impl<T: FromDatum + IntoDatum> FromRow<SpiHeapTupleData<'_>> for Option<T> {
    fn read(row: &SpiHeapTupleData<'_>, index: usize) -> Result<Self, Report> {
        Ok(row.get(index + 1)?)
    }
}

macro_rules! not_null {
    ($($value:ty),*) => {$(
        impl<Source> FromRow<Source> for $value where Option<$value>: FromRow<Source> {
            fn read(row: &Source, index: usize) -> Result<Self, Report> {
                let is_null = || unreadable(format!("Column {} is null.", index + 1));
                Option::<$value>::read(row, index)?.ok_or_else(is_null)
            }
        }
    )*};
}
not_null!(bool, Oid, String, char, i8, i16, i32, i64, u16, u32, u64, usize, f64);
not_null!(Vec<Oid>, Vec<String>, Vec<i16>, Vec<i32>, Vec<i64>);

/// Implements the trait for the tuple in brackets, and for each longer one.
macro_rules! tuples {
    ([$($column:ident $offset:literal)*] $($next:ident $next_offset:literal $($rest:tt)*)?) => {
        impl<Source, $($column: FromRow<Source>),*> FromRow<Source> for ($($column),*) {
            fn read(row: &Source, index: usize) -> Result<Self, Report> {
                Ok(($($column::read(row, index + $offset)?),*))
            }
        }
        tuples!(@longer [$($column $offset)*] $($next $next_offset $($rest)*)?);
    };
    (@longer [$($done:tt)*]) => {};
    (@longer [$($done:tt)*] $next:ident $offset:literal $($rest:tt)*) => {
        tuples!([$($done)* $next $offset] $($rest)*);
    };
}
tuples!([A 0 B 1] C 2 D 3 E 4 F 5 G 6 H 7 I 8 J 9);

fn unreadable(detail: String) -> Report {
    Report::internal("could not read the result of a query").detail(detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(values: &[Option<&str>]) -> Result<(u32, bool, Option<i64>), Option<String>> {
        let row = values.iter().map(|value| value.map(str::to_owned)).collect();
        parse_first(&[row]).map_err(|report| report.detail)
    }

    #[test]
    fn only_an_option_takes_null() {
        assert_eq!(read(&[Some("7"), Some("t"), None]), Ok((7, true, None)));
        assert_eq!(read(&[Some("7"), Some("f"), Some("-1")]), Ok((7, false, Some(-1))));
        assert_eq!(read(&[Some("7"), None, None]), Err(Some("Column 2 is null.".into())));
    }

    #[test]
    fn an_answer_that_cannot_be_read_is_an_error() {
        assert_eq!(read(&[Some("7"), Some("t")]), Err(Some("Column 3 is missing.".into())));
        let detail = "The value \"x\" is not of type i64.";
        assert_eq!(read(&[Some("7"), Some("t"), Some("x")]), Err(Some(detail.into())));
        assert!(read(&[Some("7"), Some(""), None]).is_err());
        assert!(parse_first::<Option<bool>>(&[]).is_err());
    }
}
