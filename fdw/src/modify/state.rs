//! A running modification of one foreign relation.
#![allow(unsafe_code)]

use std::rc::Rc;

use cluster::sharding::{MOVES_ROW, VIA_PARENT};
use cluster::txn::SnapshotName;
use pg::attributes::{Attribute, attributes};
use pg::strings::bytes_of;
use pg::{Error, Report};
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{self, CmdType};

use super::buffer::{self, Buffer, InFlight};
use super::conflict::{self, Conflict};
use super::conflict_resolver::Resolver;
use super::copy::CopyIn;
use super::private::ModifyPrivate;
use super::recheck::{Recheck, may_have_changed};
use super::remote_triggers::Leaving;
use super::returning::Returning;
use super::source::Changed;
use super::transition::Transition;
use crate::deparse::{
    batch_delete_statement, copy_statement, delete_statement, insert_statement, update_statement,
};
use crate::options;
use crate::placement::{Placement, RemoteRelation};
use crate::row_triggers::{ALL_FIRED, alias_of};
use crate::session::{self, Autocommit, Request, Slot, Statement, StatementSnapshot, Target};
use crate::transport::{Reply, Ticket};
use crate::types::{EncodingGuard, Format, ParameterWriter, TransmissionModes};

/// Rows of one INSERT unless an option says otherwise.
const BATCH_SIZE: usize = 1000;
/// Rows of one request in a write via the parent. A deletion may compare each row with every ctid of its batch.
const BATCH_VIA_PARENT: usize = 100;
/// The protocol's limit on the parameters of one statement.
const MAX_PARAMETERS: usize = 65535;

/// `ri_FdwState` of a foreign result relation.
pub struct ModifyState {
    /// The session to which rows are sent.
    pub slot: Rc<Slot>,
    /// INSERT, UPDATE or DELETE.
    pub operation: CmdType::Type,
    /// The executor's node; null for INSERT.
    pub node: *mut pg_sys::ModifyTableState,
    /// The INSERT for rows that an UPDATE moves into this partition while it also updates it. Null until the first one.
    pub incoming: *mut ModifyState,
    /// Whether rows were read without locks, so that one which is not found has to be rechecked.
    pub may_have_changed: bool,
    /// The state for rechecks; `None` until the first one.
    pub recheck: Option<Recheck>,
    /// Runs the remote BEFORE UPDATE triggers of rows that move out; `None` until the first one.
    leaving: Option<Leaving>,
    /// AFTER ROW triggers fire here and not on the remote server.
    pub fires_triggers: bool,
    /// Whether local triggers fire for rows that an UPDATE moves to another range of the partition.
    pub watches_ranges: bool,
    /// Where changed rows are collected for triggers; null if they are not.
    pub transition: *mut Transition,
    /// The command for which rows count in the transition tables.
    pub collected_as: CmdType::Type,
    /// The transition capture of a COPY; null if it has none.
    pub copied_to: *mut pg_sys::TransitionCaptureState,
    relation: RemoteRelation,
    /// `relation` as the target of statements, with the alias that says where triggers fire.
    target: RemoteRelation,
    targets: Vec<Attribute>,
    returning_names: Vec<Vec<u8>>,
    conflict: Conflict,
    /// The executor state of an INSERT; null for other commands.
    pub estate: *mut pg_sys::EState,
    /// One per parameter of a row: not for generated columns.
    writers: Vec<(i16, ParameterWriter)>,
    has_text_parameters: bool,
    /// The number of the junk ctid column in the plan's rows, and its writer.
    ctid: Option<(i16, ParameterWriter)>,
    /// Set if rows come back.
    pub returning: Option<Returning>,
    /// Set if DO UPDATE is computed here.
    pub resolver: Option<Resolver>,
    /// Rows of one INSERT, at most.
    pub batch_size: usize,
    /// Set if rows are buffered: nothing reads them before `EndForeignInsert`, and all of them count.
    pub buffer: Option<Buffer>,
    /// The rows that are on their way.
    pub in_flight: Option<InFlight>,
    /// Set if one row is all that the statement writes: its executor's state.
    pub sole_row_of: *mut pg_sys::EState,
    /// Whether rows are sent without waiting for the replies.
    pub is_pipelined: bool,
    /// The requests whose replies are pending, each with its number of rows.
    pub owed: Vec<(Ticket, usize)>,
    /// What precedes the SQL, for the node to read.
    comments: String,
    /// The rows changed so far; set only if a join may repeat rows.
    pub changed: Option<Changed>,
    pub one_row: Statement,
    full_batch: Option<Statement>,
    /// Parameters of the request being composed.
    wire: Vec<u8>,
}

/// What a modification does.
pub struct Shape {
    /// INSERT, UPDATE or DELETE.
    pub operation: CmdType::Type,
    /// The executor's node of an UPDATE or DELETE; null for INSERT.
    pub node: *mut pg_sys::ModifyTableState,
    /// The columns that are assigned and returned.
    pub private: ModifyPrivate,
    /// The ON CONFLICT clause of an INSERT.
    pub conflict: Conflict,
    /// The executor state of an INSERT; null for other commands.
    pub estate: *mut pg_sys::EState,
    /// The executor's relation.
    pub relation: pg_sys::Relation,
    /// AFTER ROW triggers fire here and not on the remote server.
    pub fires_triggers: bool,
    /// Where changed rows are collected for triggers; null if they are not.
    pub transition: *mut Transition,
    /// The user whose privileges apply; `InvalidOid` for the current user.
    pub user: pg_sys::Oid,
    /// Number of the ctid column in the plan's rows, for UPDATE and DELETE; -1 if it
    /// is the rows' own.
    pub ctid: Option<i16>,
    /// A memory context that lives as long as the statement.
    pub context: pg_sys::MemoryContext,
    /// Set if rows are to be buffered.
    pub buffered_for: Option<Collector>,
}

/// The statement whose rows are buffered.
pub struct Collector {
    /// The statement's executor state.
    pub estate: *mut pg_sys::EState,
    /// The table that COPY names; `None` for INSERT.
    pub copied_table: Option<Vec<u8>>,
}

impl ModifyState {
    /// Makes the state in the statement's context; opens the session.
    ///
    /// # Safety
    /// The pointers in `shape` are the executor's.
    pub unsafe fn create(shape: Shape) -> Result<*mut ModifyState, Error> {
        // SAFETY: `shape.relation` is open as long as `shape.context` lives. The state is dropped with the context, and
        // dropping it does no I/O.
        unsafe {
            let relid = (*shape.relation).rd_id;
            let descriptor = (*shape.relation).rd_att;
            let all = attributes(descriptor);
            let placement = Placement::of(relid)?;
            let user =
                if shape.user == pg_sys::InvalidOid { pg_sys::GetUserId() } else { shape.user };
            let slot = session::acquire(placement.target(user))?;
            let relation = RemoteRelation::of(relid, placement);
            let mut target = RemoteRelation::of(relid, placement);
            if shape.fires_triggers {
                target.sql_name.extend(b" AS ");
                target.sql_name.extend(alias_of(shape.relation).to_bytes());
            }
            let private = shape.private;
            let targets: Vec<Attribute> = all
                .iter()
                .filter(|a| private.targets.contains(&i32::from(a.number)))
                .cloned()
                .collect();
            // A foreign server reads text as whatever type the column has there.
            let writer = match placement {
                Placement::Node(_) => ParameterWriter::new,
                Placement::Server(_) => ParameterWriter::text,
            };
            let writers: Vec<(i16, ParameterWriter)> = targets
                .iter()
                .filter(|a| !a.is_generated)
                .map(|a| (a.number, writer(a.type_oid, shape.context)))
                .collect();
            let is_to_node = matches!(slot.target, Target::Node(_));
            let buffer = match &shape.buffered_for {
                Some(collector) if is_to_node && !writers.is_empty() => {
                    let formats = writers.iter().map(|(_, w)| w.format());
                    let is_binary = formats.clone().all(|f| f == Format::Binary);
                    let command = copy_statement(&relation, &targets, is_binary);
                    let name = bytes_of(pg_sys::get_rel_name(relid));
                    let copy = if is_binary {
                        CopyIn::binary(command, name, writers.len())
                    } else {
                        let text = targets
                            .iter()
                            .filter(|a| !a.is_generated)
                            .map(|a| (a.number, ParameterWriter::text(a.type_oid, shape.context)));
                        CopyIn::text(command, name, text.collect())
                    };
                    Some(Buffer::new(Some(match &collector.copied_table {
                        Some(table) => copy.reporting_rows_of(table.clone()),
                        None => copy,
                    })))
                }
                // INSERT by ModifyTable hands over batches itself.
                Some(Collector { copied_table: Some(_), .. }) => Some(Buffer::new(None)),
                _ => None,
            };
            let is_buffered = buffer.is_some();
            let returning = (!private.returning.is_empty()).then(|| {
                Returning::from(placement, &all, &private.returning, descriptor, shape.context)
            });
            let mut state = ModifyState {
                slot,
                operation: shape.operation,
                node: shape.node,
                incoming: std::ptr::null_mut(),
                may_have_changed: may_have_changed(shape.node, placement, shape.relation),
                recheck: None,
                leaving: None,
                returning_names: private
                    .returning
                    .iter()
                    .map(|n| relation.column_by_number(&all, *n))
                    .collect(),
                fires_triggers: shape.fires_triggers,
                watches_ranges: false,
                transition: shape.transition,
                collected_as: shape.operation,
                copied_to: std::ptr::null_mut(),
                relation,
                target,
                targets,
                conflict: shape.conflict,
                estate: shape.estate,
                has_text_parameters: writers.iter().any(|(_, w)| w.format() == Format::Text),
                batch_size: batch_size(relid, writers.len()),
                writers,
                ctid: shape.ctid.map(|n| (n, ParameterWriter::new(pg_sys::TIDOID, shape.context))),
                returning,
                resolver: None,
                buffer,
                in_flight: None,
                sole_row_of: std::ptr::null_mut(),
                one_row: Statement::prepared(Rc::new([])),
                is_pipelined: false,
                owed: Vec::new(),
                comments: String::new(),
                changed: None,
                full_batch: None,
                wire: Vec::new(),
            };
            state.one_row = state.statement(1, true);
            let mut home = PgMemoryContexts::For(shape.context);
            let state = home.leak_and_drop_on_delete(state);
            if let Some(collector) = shape.buffered_for
                && is_buffered
            {
                buffer::register(state, collector.estate);
            }
            Ok(state)
        }
    }

    /// # Safety
    /// `info` has a state of this kind, and its owner calls one at a time.
    pub unsafe fn of<'a>(info: *mut pg_sys::ResultRelInfo) -> Option<&'a mut ModifyState> {
        // SAFETY: `ri_FdwState` of `info` is null or a `ModifyState` that is not borrowed.
        unsafe { (*info).ri_FdwState.cast::<ModifyState>().as_mut() }
    }

    /// Has the node leave the table's triggers and the actions of foreign keys to this one.
    pub fn write_via_parent(&mut self, moves_row: bool) {
        self.target.sql_name.extend([b" AS ", ALL_FIRED.to_bytes()].concat());
        let moves = if moves_row { MOVES_ROW } else { "" };
        self.comments = [VIA_PARENT, moves].concat();
        self.one_row = self.statement(1, true);
        self.batch_size = match self.operation {
            CmdType::CMD_UPDATE => 1,
            _ => self.batch_size.min(BATCH_VIA_PARENT),
        };
    }

    /// The SQL for `rows` rows.
    pub fn sql(&self, rows: usize) -> Vec<u8> {
        let returning = &self.returning_names;
        match self.operation {
            CmdType::CMD_UPDATE => {
                update_statement(&self.target, &self.targets, !self.may_have_changed, returning)
            }
            CmdType::CMD_DELETE if rows > 1 => batch_delete_statement(&self.target, rows),
            CmdType::CMD_DELETE => {
                delete_statement(&self.target, !self.may_have_changed, returning)
            }
            _ => insert_statement(&self.target, &self.targets, rows, &self.conflict.on, returning),
        }
    }

    fn statement(&self, rows: usize, is_kept: bool) -> Statement {
        let clause = || self.conflict.parameters.iter();
        let ctid = || self.ctid.iter().map(|(_, w)| w);
        let row = || self.writers.iter().map(|(_, w)| w);
        let all = || (0..rows).flat_map(|_| ctid().chain(row()));
        Statement {
            sql: [self.comments.as_bytes(), &self.sql(rows)].concat().into(),
            types: clause().map(|(t, _)| *t).chain(all().map(ParameterWriter::type_oid)).collect(),
            parameter_formats: clause()
                .map(|(_, f)| f.code())
                .chain(all().map(|w| w.format().code()))
                .collect(),
            result_formats: self.returning.as_ref().map_or(Vec::new(), Returning::formats).into(),
            is_kept,
        }
    }

    /// Appends a row's parameters to `wire`.
    ///
    /// # Safety
    /// `row` is a filled slot of the relation (unused for DELETE), `plan_row`
    /// one of the plan if there is a ctid.
    pub unsafe fn compose(
        &mut self,
        row: *mut pg_sys::TupleTableSlot,
        plan_row: *mut pg_sys::TupleTableSlot,
    ) -> Result<(), Error> {
        let _encoding = EncodingGuard::enter();
        if self.wire.is_empty() {
            self.wire.extend(&self.conflict.wire);
        }
        // SAFETY: if the modification uses a ctid, `plan_row` has it.
        unsafe { self.compose_ctid(plan_row)? };
        if self.writers.is_empty() {
            return Ok(());
        }
        if let Some(Buffer { copy: Some(copy), .. }) = &mut self.buffer {
            // SAFETY: the slot holds a row, and after `slot_getallattrs` its arrays have all attributes.
            let goes_on = unsafe {
                pg_sys::slot_getallattrs(row);
                copy.begin_row((*row).tts_values, (*row).tts_isnull, &mut self.wire)
            };
            if !goes_on {
                return Ok(());
            }
        }
        let modes = self.has_text_parameters.then(|| TransmissionModes::enter(None));
        // SAFETY: the slot holds a row, and after `slot_getallattrs` its arrays have all attributes.
        unsafe {
            pg_sys::slot_getallattrs(row);
            for (number, writer) in &mut self.writers {
                let at = *number as usize - 1;
                let (value, is_null) = (*(*row).tts_values.add(at), *(*row).tts_isnull.add(at));
                writer.write(value, is_null, &mut self.wire);
            }
        }
        if let Some(modes) = modes {
            modes.leave();
        }
        Ok(())
    }

    unsafe fn compose_ctid(&mut self, plan_row: *mut pg_sys::TupleTableSlot) -> Result<(), Error> {
        if self.ctid.is_none() {
            return Ok(());
        }
        // SAFETY: if the modification uses a ctid, `plan_row` has it.
        let ctid = unsafe { self.ctid_of(plan_row)? };
        if let Some((_, writer)) = &mut self.ctid {
            // SAFETY: `ctid` is a tid that is not null.
            unsafe { writer.write(ctid, false, &mut self.wire) };
        }
        Ok(())
    }

    /// The ctid of the row that is to be changed.
    ///
    /// # Safety
    /// `row` is a row of the subplan, or the relation's own row from a recheck.
    pub unsafe fn ctid_of(&self, row: *mut pg_sys::TupleTableSlot) -> Result<pg_sys::Datum, Error> {
        let number = self.ctid.as_ref().map_or(-1, |(number, _)| *number);
        let is_newest = self.recheck.as_ref().is_some_and(|again| again.row == row);
        let mut is_null = false;
        // SAFETY: the junk column exists in the plan's rows.
        let ctid = unsafe {
            if number < 0 || is_newest {
                (&raw mut (*row).tts_tid).into()
            } else {
                pg_sys::slot_getattr(row, i32::from(number), &raw mut is_null)
            }
        };
        if is_null {
            return Err(Report::internal("ctid is null").into());
        }
        Ok(ctid)
    }

    /// Runs the BEFORE UPDATE triggers of a row that moves out. They may change the new row in `row`. Returns false if
    /// they skip the update.
    ///
    /// # Safety
    /// `relation` is open, `row` is a filled slot of it, and `plan_row` has the old row's ctid.
    pub unsafe fn before_update(
        &mut self,
        relation: pg_sys::Relation,
        row: *mut pg_sys::TupleTableSlot,
        plan_row: *mut pg_sys::TupleTableSlot,
    ) -> Result<bool, Error> {
        // SAFETY: the state of an UPDATE has a node, whose query context lives as long as the statement.
        unsafe {
            self.compose_ctid(plan_row)?;
            let context = (*(*self.node).ps.state).es_query_cxt;
            let (there, targets) = (&self.relation, &self.targets);
            let leaving =
                self.leaving.get_or_insert_with(|| Leaving::new(relation, there, targets, context));
            leaving.run(&self.slot, &mut self.wire, row)
        }
    }

    /// Deletes the row of an UPDATE, which is to be inserted elsewhere. False if
    /// it is no longer there.
    ///
    /// # Safety
    /// `plan_row` has the row's ctid.
    pub unsafe fn delete_moved_row(
        &mut self,
        plan_row: *mut pg_sys::TupleTableSlot,
    ) -> Result<bool, Error> {
        // SAFETY: if the modification uses a ctid, `plan_row` has it.
        unsafe { self.compose_ctid(plan_row)? };
        let statement = Statement {
            sql: [MOVES_ROW.as_bytes(), &delete_statement(&self.target, true, &[])].concat().into(),
            types: self.ctid.iter().map(|(_, w)| w.type_oid()).collect(),
            parameter_formats: self.ctid.iter().map(|(_, w)| w.format().code()).collect(),
            result_formats: Rc::new([]),
            is_kept: true,
        };
        let request = Request::new(&statement, &self.wire);
        let sent = self.slot.send_write(&request);
        self.wire.clear();
        Ok(session::collect(&self.slot, sent?, &statement)?.affected() > 0)
    }

    /// Sends the composed change of a vanished row under the statement's snapshot. It changes nothing, but PostgreSQL
    /// raises an error if a later command of the same transaction has removed the row.
    pub fn check_gone(&mut self, snapshot: &StatementSnapshot) -> Result<(), Error> {
        let portal =
            self.slot.enter()?.new_portal_with(snapshot, SnapshotName::portal_for_change)?;
        let request = Request {
            statement: &self.one_row,
            parameters: &self.wire,
            portal: &portal,
            max_rows: 0,
        };
        let sent = self.slot.send_write(&request);
        self.wire.clear();
        self.slot.lease()?.close_portal(portal);
        session::collect(&self.slot, sent?, &self.one_row).map(drop)
    }

    /// Bytes composed and not sent.
    pub fn composed(&self) -> usize {
        self.wire.len()
    }

    /// Sends what was composed, `rows` rows.
    pub fn send(&mut self, rows: usize) -> Result<(Ticket, Statement), Error> {
        let Some(Buffer { copy: Some(copy), .. }) = &self.buffer else {
            return self.send_parameters(rows, 0);
        };
        // A statement that is prepared on the remote server is cheaper for one row.
        if rows == 1
            && let Some(parameters) = copy.parameters(&self.wire)
        {
            return self.send_parameters(rows, self.wire.len() - parameters.len());
        }
        let command: Rc<[u8]> = copy.command.as_slice().into();
        let mut session = self.slot.enter()?;
        session.wrote = true;
        session.take_snapshots()?;
        let sent = session.copy_in(&command, &copy.data(&self.wire));
        self.wire.clear();
        let statement = Statement::one_off(command);
        Ok((sent?, statement))
    }

    /// Sends what was composed after its first `skipped` bytes, as parameters
    /// of the statement for `rows` rows.
    fn send_parameters(
        &mut self,
        rows: usize,
        skipped: usize,
    ) -> Result<(Ticket, Statement), Error> {
        let statement = if rows == 1 {
            self.one_row.clone()
        } else if rows == self.batch_size {
            match &self.full_batch {
                Some(statement) => statement.clone(),
                None => {
                    let statement = self.statement(rows, true);
                    self.full_batch = Some(statement.clone());
                    statement
                }
            }
        } else {
            self.statement(rows, false)
        };
        let parameters = self.wire.get(skipped..).unwrap_or_default();
        let request = Request::new(&statement, parameters);
        let sent = self.slot.send_write(&request);
        self.wire.clear();
        Ok((sent?, statement))
    }

    /// Sends what was composed and waits for the answer.
    pub fn execute(&mut self, rows: usize) -> Result<Reply, Error> {
        let estate = self.sole_row_of;
        // SAFETY: set by `begin` to the state of the statement that runs.
        if rows == 1 && !estate.is_null() && unsafe { session::is_whole_transaction(estate) } {
            let request = Request::new(&self.one_row, &self.wire);
            if let Some(reply) = self.slot.run_autocommit(&request, Autocommit::Write)? {
                self.wire.clear();
                return Ok(reply);
            }
        }
        let (ticket, statement) = self.send(rows)?;
        session::collect(&self.slot, ticket, &statement)
    }
}

impl Drop for ModifyState {
    fn drop(&mut self) {
        buffer::unregister(self);
        if !self.conflict.parameters.is_empty() {
            conflict::forget(self.estate);
        }
    }
}

/// Rows of one INSERT for a relation whose rows take `parameters` each.
pub fn batch_size(relid: pg_sys::Oid, parameters: usize) -> usize {
    let (server, own) = options::table_options(relid);
    let options = own.or(options::server_options(server));
    let wanted = options.get_number("batch_size").unwrap_or(BATCH_SIZE);
    wanted.min(MAX_PARAMETERS / parameters.max(1)).max(1)
}
