//! BEFORE UPDATE triggers of a row that leaves another node.
//!
//! They are declared on the remote server and run there (`shardman.before_update`), before the row is deleted, and what
//! they make of the new row is what is inserted.
#![allow(unsafe_code)]

use std::rc::Rc;

use pg::Error;
use pg::attributes::{Attribute, attributes};
use pg::strings::quote_literal_bytes;
use pgrx::pg_sys;

use super::returning::Returning;
use crate::placement::RemoteRelation;
use crate::session::{self, Request, Slot, Statement};
use crate::types::{EncodingGuard, Format, ParameterWriter, TransmissionModes};

/// Runs the triggers of one partition.
pub struct Leaving {
    statement: Statement,
    writers: Vec<(i16, ParameterWriter)>,
    rows: Returning,
}

impl Leaving {
    /// `assigned` are the columns that the UPDATE assigns to.
    ///
    /// # Safety
    /// `relation` is open, and `context` lives as long as the statement.
    pub unsafe fn new(
        relation: pg_sys::Relation,
        there: &RemoteRelation,
        assigned: &[Attribute],
        context: pg_sys::MemoryContext,
    ) -> Leaving {
        // SAFETY: `relation` is open.
        let (all, descriptor) = unsafe { (attributes((*relation).rd_att), (*relation).rd_att) };
        let columns: Vec<i32> = all.iter().map(|a| i32::from(a.number)).collect();
        // SAFETY: the descriptor and `context` live as long as the statement.
        let rows = unsafe { Returning::new(&all, &columns, descriptor, context) };
        // SAFETY: `context` lives as long as the statement.
        let writer = |a: &Attribute| unsafe { ParameterWriter::new(a.type_oid, context) };
        let writers: Vec<_> = all.iter().map(|a| (a.number, writer(a))).collect();
        let join = |parts: Vec<Vec<u8>>| parts.join(&b", "[..]);
        let new = join((2..).take(all.len()).map(|n| format!("${n}").into_bytes()).collect());
        let names = assigned.iter().map(|a| quote_literal_bytes(&there.column_name(a)));
        let names = join(names.collect());
        let came =
            join(all.iter().map(|a| [b"(n.new).", there.column(a).as_slice()].concat()).collect());
        let table = there.sql_name.as_slice();
        let sql = [
            b"SELECT ".as_slice(),
            &came,
            b" FROM (SELECT shardman.before_update(o.old, ROW(",
            &new,
            b")::",
            table,
            b", ARRAY[",
            &names,
            b"]::text[]) AS new FROM (SELECT COALESCE(r1.*) AS old FROM ",
            table,
            b" AS r1 WHERE r1.ctid = $1 FOR UPDATE) AS o OFFSET 0) AS n WHERE n.new IS DISTINCT FROM NULL",
        ];
        let tid = (pg_sys::TIDOID.to_u32(), Format::Binary.code());
        let parameters = || {
            let row = writers.iter().map(|(_, w)| (w.type_oid(), w.format().code()));
            std::iter::once(tid).chain(row)
        };
        let statement = Statement {
            sql: sql.concat().into(),
            types: parameters().map(|(oid, _)| oid).collect(),
            parameter_formats: parameters().map(|(_, format)| format).collect(),
            result_formats: rows.formats().into(),
            is_kept: true,
        };
        Leaving { statement, writers, rows }
    }

    /// Runs the triggers for the new row in `slot` and stores their result there. Returns false if they skip the
    /// update. `wire` holds the old row's ctid.
    ///
    /// # Safety
    /// `slot` is a filled slot of the relation.
    pub unsafe fn run(
        &mut self,
        on: &Rc<Slot>,
        wire: &mut Vec<u8>,
        slot: *mut pg_sys::TupleTableSlot,
    ) -> Result<bool, Error> {
        let has_text = self.writers.iter().any(|(_, w)| w.format() == Format::Text);
        {
            let _encoding = EncodingGuard::enter();
            let modes = has_text.then(|| TransmissionModes::enter(None));
            // SAFETY: the slot holds a row, and after `slot_getallattrs` its arrays have all attributes.
            unsafe {
                pg_sys::slot_getallattrs(slot);
                for (number, writer) in &mut self.writers {
                    let at = *number as usize - 1;
                    let (value, is_null) =
                        (*(*slot).tts_values.add(at), *(*slot).tts_isnull.add(at));
                    writer.write(value, is_null, wire);
                }
            }
            if let Some(modes) = modes {
                modes.leave();
            }
        }
        let request = Request::new(&self.statement, wire);
        let sent = on.send_write(&request);
        wire.clear();
        let reply = session::collect(on, sent?, &self.statement)?;
        // SAFETY: `slot` has the relation's descriptor.
        unsafe { self.rows.store(&reply.rows, slot) }
    }
}
