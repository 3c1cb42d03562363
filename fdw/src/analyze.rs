//! ANALYZE of foreign tables: fetches the size, the row count and a random sample from the remote server.
#![allow(unsafe_code)]

use std::rc::Rc;

use cluster::environment;
use pg::attributes::attributes;
use pg::rows::{TextRow, parse_all, parse_first};
use pg::{Error, callback, strings};
use pgrx::pg_sys;

use crate::options;
use crate::placement::{Placement, RemoteRelation};
use crate::session::{self, Request, Slot, Statement};
use crate::transport::{Reply, RowBuffer, Ticket};
use crate::types::{RowReader, TransmissionModes};

/// AnalyzeForeignTable. A frame without destructors.
pub unsafe extern "C-unwind" fn analyze_table(
    relation: pg_sys::Relation,
    function: *mut pg_sys::AcquireSampleRowsFunc,
    pages: *mut pg_sys::BlockNumber,
) -> bool {
    // SAFETY: called by ANALYZE with an open relation; this frame has no destructors.
    unsafe {
        *function = Some(acquire_sample);
        *pages = callback(|| remote_pages((*relation).rd_id));
    }
    true
}

/// The `AcquireSampleRowsFunc` of a foreign table. A frame without destructors.
unsafe extern "C-unwind" fn acquire_sample(
    relation: pg_sys::Relation,
    _level: i32,
    rows: *mut pg_sys::HeapTuple,
    wanted: i32,
    total: *mut f64,
    dead: *mut f64,
) -> i32 {
    // SAFETY: called by ANALYZE; `rows` has room for `wanted` tuples.
    unsafe {
        *dead = 0.0;
        callback(|| sample(relation, rows, wanted, total))
    }
}

/// The option `analyze_sampling` of a foreign table or its server.
fn sampling(relid: pg_sys::Oid) -> String {
    let (server, own) = options::table_options(relid);
    let options = own.or(options::server_options(server));
    options.get("analyze_sampling").unwrap_or("auto").to_string()
}

fn open(relid: pg_sys::Oid) -> Result<(Rc<Slot>, RemoteRelation), Error> {
    let placement = Placement::of(relid)?;
    let user = pg::session::user_id();
    let relation = RemoteRelation::of(relid, placement);
    Ok((session::acquire(placement.target(user))?, relation))
}

fn query(slot: &Rc<Slot>, sql: Vec<u8>, formats: Vec<i16>) -> Result<Reply, Error> {
    let statement = Statement { result_formats: formats.into(), ..Statement::one_off(sql.into()) };
    let request = Request::new(&statement, &[]);
    // A node runs it with this session's settings.
    let ticket = TransmissionModes::within(environment::PLANNER, || slot.send(&request))?;
    session::collect(slot, ticket, &statement)
}

/// The rows of a query on the server of a foreign table, as text.
pub fn ask(relid: pg_sys::Oid, sql: String) -> Result<Vec<TextRow>, Error> {
    let (slot, _) = open(relid)?;
    Ok(query(&slot, sql.into_bytes(), Vec::new())?.rows.to_text())
}

/// A subquery for the current size in bytes, and the last counted pages and rows, of the `pg_class` row `c`. For a
/// partitioned table it sums up the partitions.
pub const SIZE_WITH_RANGES: &str = "(\
    SELECT pg_catalog.sum(pg_catalog.pg_relation_size(t.oid))::pg_catalog.int8 AS size, \
    pg_catalog.sum(t.relpages) AS pages, pg_catalog.sum(t.reltuples) AS tuples \
    FROM pg_catalog.pg_class t WHERE t.oid OPERATOR(pg_catalog.=) ANY (\
    CASE WHEN c.relkind OPERATOR(pg_catalog.=) 'p' THEN ARRAY(SELECT i.inhrelid FROM pg_catalog.pg_inherits i \
    WHERE i.inhparent OPERATOR(pg_catalog.=) c.oid) ELSE ARRAY[c.oid] END))";

/// What the remote server's catalogue says of a relation.
struct Size {
    kind: char,
    /// The current number of pages; 0 for a relation without storage.
    pages: f64,
    /// The last row count, scaled to the current size; `None` if the rows were never counted.
    rows: Option<f64>,
}

fn size(slot: &Rc<Slot>, relation: &RemoteRelation) -> Result<Size, Error> {
    let name = strings::quote_literal(&String::from_utf8_lossy(&relation.sql_name));
    let sql = format!(
        "SELECT c.relkind, s.size / pg_catalog.current_setting('block_size')::pg_catalog.int8, s.pages, s.tuples \
         FROM pg_catalog.pg_class c CROSS JOIN LATERAL {SIZE_WITH_RANGES} s \
         WHERE c.oid OPERATOR(pg_catalog.=) {name}::pg_catalog.regclass"
    );
    let reply = query(slot, sql.into_bytes(), Vec::new())?.rows.to_text();
    // The remote snapshot may not see the relation, and the sums are NULL for a table without partitions.
    let (kind, pages, counted_pages, counted): (char, Option<f64>, Option<f64>, Option<f64>) =
        parse_all(&reply)?.pop().unwrap_or_default();
    let [pages, counted_pages, counted] =
        [pages, counted_pages, counted].map(|it| it.unwrap_or(0.0));
    // Assume that the number of rows per page has not changed.
    let growth = if pages > 0.0 && counted_pages > 0.0 { pages / counted_pages } else { 1.0 };
    Ok(Size { kind, pages, rows: (counted > 0.0).then_some(counted * growth) })
}

fn remote_pages(relid: pg_sys::Oid) -> Result<u32, Error> {
    let (slot, relation) = open(relid)?;
    Ok(size(&slot, &relation)?.pages as u32)
}

fn count(slot: &Rc<Slot>, relation: &RemoteRelation) -> Result<f64, Error> {
    let sql = [b"SELECT pg_catalog.count(*) FROM ", relation.sql_name.as_slice()].concat();
    Ok(parse_first(&query(slot, sql, Vec::new())?.rows.to_text())?)
}

/// Chooses how the remote server samples. Returns the text that follows the table in FROM, and the relation's row
/// count; `None` if all rows are to be fetched and counted here.
fn choice(
    slot: &Rc<Slot>,
    relation: &RemoteRelation,
    method: &str,
    wanted: i32,
) -> Result<Option<(String, f64)>, Error> {
    if method == "off" {
        return Ok(None);
    }
    let size = size(slot, relation)?;
    // Two remote passes cost less than fetching all rows.
    let Some(rows) = size.rows else {
        let sorted = format!(" ORDER BY pg_catalog.random() LIMIT {wanted}");
        return Ok(Some((sorted, count(slot, relation)?)));
    };
    let fraction = f64::from(wanted) / rows;
    if fraction >= 0.8 {
        return Ok(None);
    }
    let has_blocks = matches!(size.kind, 'r' | 'm' | 'p');
    let end = match method {
        "system" if has_blocks => format!(" TABLESAMPLE SYSTEM ({})", fraction * 100.0),
        "auto" | "bernoulli" if has_blocks => {
            format!(" TABLESAMPLE BERNOULLI ({})", fraction * 100.0)
        }
        _ => format!(" WHERE pg_catalog.random() < {fraction}"),
    };
    Ok(Some((end, rows)))
}

unsafe fn sample(
    relation: pg_sys::Relation,
    rows: *mut pg_sys::HeapTuple,
    wanted: i32,
    total: *mut f64,
) -> Result<i32, Error> {
    // SAFETY: `relation` is open, `rows` has room for `wanted` tuples, and `total` is writable. Tuples are formed in
    // the current memory context, which is ANALYZE's.
    unsafe {
        let descriptor = (*relation).rd_att;
        let natts = (*descriptor).natts as usize;
        let all = attributes(descriptor);
        let columns: Vec<i32> = all.iter().map(|a| i32::from(a.number)).collect();
        let (slot, remote) = open((*relation).rd_id)?;
        let method = sampling((*relation).rd_id);
        let choice = choice(&slot, &remote, &method, wanted)?;
        let from = Placement::of((*relation).rd_id)?;
        let mut reader = RowReader::new(from, &all, &columns, natts, pg_sys::CurrentMemoryContext);
        let names: Vec<Vec<u8>> = all.iter().map(|a| remote.column(a)).collect();
        let mut sql = b"SELECT ".to_vec();
        sql.extend(names.join(&b", "[..]));
        sql.extend(b" FROM ");
        sql.extend(&remote.sql_name);
        if let Some((end, _)) = &choice {
            sql.extend(end.bytes());
        }
        let mut values = vec![pg_sys::Datum::from(0usize); natts];
        let mut nulls = vec![true; natts];
        let mut seen = 0_usize;
        let wanted = wanted.max(0) as usize;
        let mut chunks = Chunks::open(slot, sql, reader.formats())?;
        while let Some(chunk) = chunks.next()? {
            let mut position = 0;
            while let Some(body) = chunk.next_row(&mut position) {
                seen += 1;
                // Reservoir sampling: each row has the same chance to be kept.
                let place = match seen <= wanted {
                    true => seen - 1,
                    false => (pg_sys::anl_random_fract() * seen as f64) as usize,
                };
                if place >= wanted {
                    continue;
                }
                reader.read(body, values.as_mut_ptr(), nulls.as_mut_ptr())?;
                let tuple =
                    pg_sys::heap_form_tuple(descriptor, values.as_mut_ptr(), nulls.as_mut_ptr());
                let former = std::mem::replace(&mut *rows.add(place), tuple);
                if seen > wanted {
                    pg_sys::heap_freetuple(former);
                }
            }
        }
        *total = choice.map_or(seen as f64, |(_, rows)| rows.max(seen as f64));
        let n = seen.min(wanted) as i32;
        Ok(n)
    }
}

/// Rows of a large answer, a chunk at a time.
struct Chunks {
    slot: Rc<Slot>,
    portal: String,
    statement: Statement,
    pending: Option<Ticket>,
}

/// Rows of a chunk.
const CHUNK: i32 = 10_000;

impl Chunks {
    fn open(slot: Rc<Slot>, sql: Vec<u8>, formats: Vec<i16>) -> Result<Chunks, Error> {
        let statement =
            Statement { result_formats: formats.into(), ..Statement::one_off(sql.into()) };
        let portal = slot.enter_for(statement.style())?.new_portal();
        let request =
            Request { statement: &statement, parameters: &[], portal: &portal, max_rows: CHUNK };
        let pending = Some(slot.send(&request)?);
        Ok(Chunks { slot, portal, statement, pending })
    }

    /// The next chunk; `None` at the end.
    fn next(&mut self) -> Result<Option<RowBuffer>, Error> {
        let Some(ticket) = self.pending.take() else { return Ok(None) };
        let reply = session::collect(&self.slot, ticket, &self.statement)?;
        let mut session = self.slot.enter_for(self.statement.style())?;
        if reply.suspended {
            self.pending = Some(session.continue_portal(&self.portal, CHUNK)?);
        } else {
            session.close_portal(std::mem::take(&mut self.portal));
        }
        Ok(Some(reply.rows))
    }
}
