//! This node's part of a table's rows, from all nodes that keep some of it.
#![allow(unsafe_code)]

use cluster::NodeId;
use cluster::sharding::{Exchange, Kept};
use pg::{Error, Report};
use pgrx::pg_sys;

use super::files::Part;
use super::rows::Rows;
use crate::cluster_map;
use crate::session::{CopyOut, close_suppliers, copy_from};

/// The size of binary COPY's header, including the length field of its extension, which is always empty.
const HEADER: usize = 19;

/// The rows that one node supplies.
struct Supply {
    node: NodeId,
    /// How many rows that node has for this one.
    rows: u64,
    from: From,
}

enum From {
    Here(Part),
    There(Stream),
}

/// Blocks that come by COPY, a row of one column each.
struct Stream {
    copy: CopyOut,
    /// The bytes received, consumed up to `taken`.
    data: Vec<u8>,
    taken: usize,
}

/// The rows, node by node.
pub struct Incoming {
    /// The remaining supplies, of which the last is being read.
    supplies: Vec<Supply>,
    /// The number of rows read from the current supply.
    read: u64,
    rows: Rows,
}

impl Incoming {
    /// Asks all nodes that keep rows of a table for this one, on behalf of a statement that began at a nesting
    /// level of the transaction.
    ///
    /// # Safety
    /// `context` outlives the result, and so does the current resource owner.
    pub unsafe fn ask(
        exchange: &Exchange,
        table: i32,
        kept: &[Kept],
        context: pg_sys::MemoryContext,
        level: i32,
    ) -> Result<Incoming, Error> {
        let here = cluster_map::local_node()?;
        let here =
            here.ok_or_else(|| Report::internal("rows are exchanged outside of a cluster"))?;
        let mut supplies = Vec::new();
        for kept in kept.iter().filter(|kept| kept.rows_for(here) > 0) {
            let from = if kept.node == here {
                // SAFETY: `context` outlives the result, and so does the current resource owner.
                From::Here(unsafe {
                    Part::open(exchange.id, table, &kept.tablespaces, here, context)?
                })
            } else {
                let tablespaces: Vec<_> = kept.tablespaces.iter().map(u32::to_string).collect();
                let command = format!(
                    "COPY (SELECT shardman.kept_rows('{:x}', {table}, {here}, '{{{}}}')) TO STDOUT (FORMAT binary)",
                    exchange.id,
                    tablespaces.join(",")
                );
                let copy = copy_from(kept.node, &command, level)?;
                From::There(Stream { copy, data: Vec::new(), taken: 0 })
            };
            supplies.push(Supply { node: kept.node, rows: kept.rows_for(here), from });
        }
        // Read this node's rows first, while the others send. Each node then continues with a different one.
        supplies.sort_by_key(|supply| {
            std::cmp::Reverse((supply.node.0.wrapping_sub(here.0), supply.node))
        });
        Ok(Incoming { supplies, read: 0, rows: Rows::default() })
    }

    /// The next row of the present block, or null. Has no destructor, and raises nothing.
    pub fn next(&mut self) -> pg_sys::MinimalTuple {
        let row = self.rows.next();
        self.read += u64::from(!row.is_null());
        row
    }

    /// Receives the next block; false at the end. The wait can be cancelled.
    pub fn advance(&mut self) -> Result<bool, Error> {
        if !self.rows.is_empty() {
            return Err(damaged());
        }
        while let Some(supply) = self.supplies.last_mut() {
            let has_more = match &mut supply.from {
                From::Here(part) => match part.next_size()? {
                    Some(size) => {
                        part.take(self.rows.make_room(size).ok_or_else(damaged)?)?;
                        true
                    }
                    None => false,
                },
                From::There(stream) => stream.next(&mut self.rows)?,
            };
            if has_more {
                return Ok(true);
            }
            if self.read != supply.rows {
                return Err(damaged());
            }
            self.read = 0;
            if let Some(Supply { from: From::Here(part), .. }) = self.supplies.pop() {
                part.close();
            }
        }
        Ok(false)
    }

    /// Stops reading and closes all supplies.
    pub fn end(&mut self) {
        for supply in self.supplies.drain(..) {
            if let From::Here(part) = supply.from {
                part.close();
            }
        }
        // Close the streams that have not been read to the end.
        close_suppliers(i32::MAX);
    }
}

impl Stream {
    /// Receives until `wanted` bytes are buffered; false if the stream ends first.
    fn fill(&mut self, wanted: usize) -> Result<bool, Error> {
        while self.data.len() - self.taken < wanted {
            self.data.drain(..std::mem::take(&mut self.taken));
            if !self.copy.append_to(&mut self.data)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        if !self.fill(N)? {
            return Err(damaged());
        }
        let bytes = &self.data[self.taken..self.taken + N];
        self.taken += N;
        bytes.try_into().map_err(|_| damaged())
    }

    fn next(&mut self, into: &mut Rows) -> Result<bool, Error> {
        if self.data.is_empty() {
            self.take::<HEADER>()?;
        }
        if i16::from_be_bytes(self.take()?) < 0 {
            // Nothing comes after that but the end of the request.
            while self.copy.append_to(&mut self.data)? {}
            return Ok(false);
        }
        let size = u32::from_be_bytes(self.take()?) as usize;
        let room = into.make_room(size).ok_or_else(damaged)?;
        if !self.fill(size)? {
            return Err(damaged());
        }
        room.copy_from_slice(&self.data[self.taken..self.taken + size]);
        self.taken += size;
        Ok(true)
    }
}

fn damaged() -> Error {
    Report::internal("rows that the nodes exchange are not what was kept").into()
}
