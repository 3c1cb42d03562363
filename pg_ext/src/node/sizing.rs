//! What a server's settings have to be.

use cluster::sizing::Load;
use pgrx::prelude::*;

#[pg_extern(sql = false)]
fn sizes(
    nodes: i32,
    clients: i32,
    logs: i32,
) -> TableIterator<'static, (name!(name, String), name!(minimum, i32), name!(recommended, i32))> {
    // More than any server takes, and no sum of them overflows.
    let count = |number: i32| number.clamp(0, 10_000) as u32;
    let load = Load { nodes: count(nodes).max(1), clients: count(clients), logs: count(logs) };
    let number = |size: u32| i32::try_from(size).unwrap_or(i32::MAX);
    let rows =
        load.sizes().map(|it| (it.name.to_owned(), number(it.minimum), number(it.recommended)));
    TableIterator::new(rows)
}
