//! Computes the partitions that hold the rows with given keys.

use fdw::router::TextHash;
use pg::Report;

use super::key::{Column, End, ForeignKey};
use super::lookup::{Values, reading_values};
use crate::catalog::registry;

/// The partition of each key in the table `at`. `None` if the key does not determine it: it lacks distribution columns,
/// or the values, which are those of rows at `of`, would have to be converted.
pub fn partitions(
    foreign_key: &ForeignKey,
    at: End,
    of: End,
    keys: &[&Values],
) -> Result<Option<Vec<u16>>, Report> {
    let registry = registry()?;
    let rel = foreign_key.rel(at);
    let Some(table) = registry.table_of(rel) else { return Ok(None) };
    let own: Vec<&Column> = foreign_key.columns(at).collect();
    let theirs: Vec<&Column> = foreign_key.columns(of).collect();
    let place = |name: &String| {
        let place = own.iter().position(|column| column.name == *name)?;
        // Referencing values that equal a referenced one only by its collation have different hashes.
        let is_scattered = at == End::Referencing
            && of == End::Referenced
            && foreign_key.columns[place].needs_referenced_collation();
        (!is_scattered && reads_as(&theirs[place].kind, &own[place].kind)).then_some(place)
    };
    let places: Option<Vec<usize>> = table.distribution_columns.iter().map(place).collect();
    let Some(places) = places else { return Ok(None) };
    // This fails for a table that is sharded by an expression.
    let Ok(mut hash) = TextHash::of(rel) else { return Ok(None) };
    let layout = registry.layout(table.group_id);
    let number = |values: &&Values| {
        let texts: Vec<_> = places.iter().map(|place| values[*place].as_str()).collect();
        layout.find(hash.hash(&texts)).map(|(number, _)| number.0)
    };
    Ok(reading_values(|| keys.iter().map(number).collect()))
}

/// Whether each value of one type, as text, is one of the other that equals it.
fn reads_as(from: &str, to: &str) -> bool {
    const WIDER: [&str; 4] =
        ["pg_catalog.int2", "pg_catalog.int4", "pg_catalog.int8", "pg_catalog.\"numeric\""];
    const TEXTS: [&str; 2] = ["pg_catalog.text", "pg_catalog.\"varchar\""];
    let width = |kind| WIDER.iter().position(|it| *it == kind);
    from == to
        || TEXTS.contains(&from) && TEXTS.contains(&to)
        || matches!((width(from), width(to)), (Some(from), Some(to)) if from < to)
}
