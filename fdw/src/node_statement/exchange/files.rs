//! The parts of rows that this backend keeps for other nodes, and for this one, in temporary files.
//!
//! A file consists of *blocks*: how many bytes follow, and rows one after another, each beginning at a
//! multiple of eight bytes. Other backends of this server read them: the files are in a set whose name follows
//! from the exchange.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::ffi::CString;
use std::sync::Once;

use cluster::NodeId;
use cluster::sharding::Exchange;
use pg::memory::ContextGuard;
use pg::transaction::{Subtransaction, nest_level};
use pg::{Error, Report, quietly};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, SubXactEvent, XactEvent};

use crate::{cluster_map, session};

/// No process has an id this high. PostgreSQL names its own file sets after the processes that create them.
const NO_PROCESS: u64 = 1 << 30;

/// What a backend keeps for one exchange.
struct Files {
    id: u64,
    /// The file set, boxed because PostgreSQL's open files point to it.
    set: Box<pg_sys::FileSet>,
    /// The nesting level of the transaction that they belong to.
    level: i32,
}

thread_local! {
    static FILES: RefCell<Vec<Files>> = const { RefCell::new(Vec::new()) };
    /// The files of statements that have failed here. Other nodes still read them; if they were deleted, the client
    /// might get an error about a missing file first.
    static ABANDONED: RefCell<Vec<Files>> = const { RefCell::new(Vec::new()) };
    /// The client has sent ROLLBACK.
    static IS_ROLLED_BACK: Cell<bool> = const { Cell::new(false) };
}

/// The set of an exchange's files, in some tablespaces.
fn set_of(id: u64, tablespaces: &[u32]) -> pg_sys::FileSet {
    let mut set = pg_sys::FileSet {
        creator_pid: (NO_PROCESS + (id >> 32) % NO_PROCESS) as i32,
        number: id as u32,
        ..Default::default()
    };
    for (place, tablespace) in set.tablespaces.iter_mut().zip(tablespaces) {
        *place = pg_sys::Oid::from(*tablespace);
        set.ntablespaces += 1;
    }
    set
}

/// The file of one part of a table's rows.
fn name_of(table: i32, node: NodeId) -> CString {
    CString::new(format!("{table}.{node}")).unwrap_or_default()
}

/// Makes the file of a part, which lives as long as the current memory context and resource owner.
pub fn create(
    exchange: &Exchange,
    table: i32,
    node: NodeId,
) -> Result<*mut pg_sys::BufFile, Error> {
    IS_ROLLED_BACK.set(false);
    let known = FILES.with_borrow_mut(|all| {
        let known = all.iter_mut().find(|files| files.id == exchange.id);
        known.map(|files| &raw mut *files.set)
    });
    let set = match known {
        Some(set) => set,
        None => {
            // SAFETY: `own` outlives the call, which fills in the tablespaces in use.
            let (set, level) = unsafe {
                let mut own = pg_sys::FileSet::default();
                pg_sys::FileSetInit(&raw mut own);
                let tablespaces = own.tablespaces.iter().take(own.ntablespaces as usize);
                let tablespaces: Vec<u32> = tablespaces.map(|oid| oid.to_u32()).collect();
                let level = nest_level();
                (Box::new(set_of(exchange.id, &tablespaces)), level)
            };
            FILES.with_borrow_mut(|all| {
                all.push(Files { id: exchange.id, set, level });
                all.last_mut().map_or(std::ptr::null_mut(), |files| &raw mut *files.set)
            })
        }
    };
    // SAFETY: the set lives in its box until the files are gone.
    Ok(unsafe { pg_sys::BufFileCreateFileSet(set, name_of(table, node).as_ptr()) })
}

/// The tablespaces of this backend's files.
pub fn tablespaces(exchange: &Exchange) -> Vec<u32> {
    FILES.with_borrow(|all| {
        let files = all.iter().find(|files| files.id == exchange.id);
        files.map_or_else(Vec::new, |files| {
            let all = files.set.tablespaces.iter().take(files.set.ntablespaces as usize);
            all.map(|oid| oid.to_u32()).collect()
        })
    })
}

/// Deletes what is kept for an exchange.
pub fn forget(id: u64) {
    forget_those(|files| files.id == id);
}

/// Deletes an exchange's files on all nodes, when its statement has ended.
pub fn end(exchange: &str) -> Result<(), Error> {
    let Some(Exchange { id, placement: mut nodes }) = Exchange::parse(exchange) else {
        return Err(Report::internal("an exchange has no name").into());
    };
    forget(id);
    nodes.sort_unstable();
    nodes.dedup();
    let here = cluster_map::local_node()?;
    for node in nodes.into_iter().filter(|node| Some(*node) != here) {
        let name = format!("{id:x}");
        session::for_node(node)?.query("SELECT shardman.end_exchange($1)", &[Some(&name)])?;
    }
    Ok(())
}

fn forget_those(is_meant: impl Fn(&Files) -> bool) {
    delete(take_those(is_meant));
}

fn take_those(is_meant: impl Fn(&Files) -> bool) -> Vec<Files> {
    FILES.with_borrow_mut(|all| {
        let (gone, left): (Vec<_>, Vec<_>) = std::mem::take(all).into_iter().partition(is_meant);
        *all = left;
        gone
    })
}

/// Holds interrupts off: the files are in no list any more, so a cancel would leave them until a restart.
fn delete(files: Vec<Files>) {
    for mut files in files {
        // SAFETY: what cannot be deleted is logged. An error resets the counter.
        unsafe {
            pg_sys::InterruptHoldoffCount += 1;
            pg_sys::FileSetDeleteAll(&raw mut *files.set);
            pg_sys::InterruptHoldoffCount -= 1;
        }
    }
}

/// Deletes the files of a failed transaction or subtransaction. In a transaction block this waits for ROLLBACK.
fn abandon(is_meant: impl Fn(&Files) -> bool) {
    // SAFETY: only this process's main thread writes the state that is read.
    let waits = unsafe { pg_sys::IsTransactionBlock() && !pg_sys::proc_exit_inprogress };
    let files = take_those(is_meant);
    if !waits || IS_ROLLED_BACK.get() {
        return delete(files);
    }
    if !files.is_empty() {
        static ONCE: Once = Once::new();
        // SAFETY: a plain function that lives as long as the process.
        ONCE.call_once(|| unsafe { pg_sys::before_shmem_exit(Some(at_exit), 0.into()) });
        ABANDONED.with_borrow_mut(|all| all.extend(files));
    }
}

/// Deletes the files of failed statements when the client rolls back, after which no node reads them.
pub fn roll_back() {
    IS_ROLLED_BACK.set(true);
    delete(ABANDONED.take());
}

/// Deletes the files of a client that has left without ROLLBACK; a frame without destructors.
unsafe extern "C-unwind" fn at_exit(_code: i32, _argument: pg_sys::Datum) {
    // PostgreSQL deletes what is left when the server starts.
    let _ = quietly(|| {
        delete(ABANDONED.take());
        Ok(())
    });
}

/// Releases files and streams when a transaction ends; a frame without destructors.
pub fn at_transaction(event: XactEvent::Type) {
    let is_end = matches!(
        event,
        XactEvent::XACT_EVENT_COMMIT
            | XactEvent::XACT_EVENT_ABORT
            | XactEvent::XACT_EVENT_PREPARE
            | XactEvent::XACT_EVENT_PARALLEL_ABORT
    );
    if is_end {
        // PostgreSQL deletes what is left when the server starts.
        let _ = quietly(|| {
            session::close_suppliers(0);
            delete(ABANDONED.take());
            match event {
                XactEvent::XACT_EVENT_ABORT => abandon(|_| true),
                _ => forget_those(|_| true),
            }
            Ok(())
        });
    }
}

/// Releases a subtransaction's files and streams, or hands them to its parent; a frame without destructors.
pub fn at_subtransaction(event: SubXactEvent::Type, _: Subtransaction) {
    let _ = quietly(|| {
        let level = nest_level();
        match event {
            SubXactEvent::SUBXACT_EVENT_ABORT_SUB => {
                session::close_suppliers(level);
                abandon(|files| files.level >= level);
            }
            SubXactEvent::SUBXACT_EVENT_COMMIT_SUB => {
                session::end_level(level);
                FILES.with_borrow_mut(|all| {
                    all.iter_mut().for_each(|files| files.level = files.level.min(level - 1));
                });
            }
            _ => {}
        }
        Ok(())
    });
}

/// A part that is being read on the server that keeps it.
pub struct Part {
    file: *mut pg_sys::BufFile,
    context: pg_sys::MemoryContext,
    /// The file set, boxed because PostgreSQL's open files point to it.
    _set: Box<pg_sys::FileSet>,
}

impl Part {
    /// Opens the part of a table's rows that is for a node.
    ///
    /// # Safety
    /// `context` outlives the result, and so does the current resource owner.
    pub unsafe fn open(
        id: u64,
        table: i32,
        tablespaces: &[u32],
        node: NodeId,
        context: pg_sys::MemoryContext,
    ) -> Result<Part, Report> {
        let mut set = Box::new(set_of(id, tablespaces));
        // SAFETY: `context` outlives the result, and so does the current resource owner.
        let file = unsafe {
            let _context = ContextGuard::enter(context);
            let name = name_of(table, node);
            pg_sys::BufFileOpenFileSet(&raw mut *set, name.as_ptr(), libc::O_RDONLY, true)
        };
        if file.is_null() {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE,
                "rows that were to be exchanged between nodes are gone",
            )
            .detail("The session that kept them on another node has ended.")
            .hint("Roll back, and run the transaction again."));
        }
        Ok(Part { file, context, _set: set })
    }

    fn read(&mut self, into: &mut [u8]) -> Result<usize, Error> {
        // SAFETY: the file is open, and `into` has room for the bytes requested.
        let read = unsafe {
            let _context = ContextGuard::enter(self.context);
            pg_sys::BufFileRead(self.file, into.as_mut_ptr().cast(), into.len())
        };
        if read == into.len() || read == 0 { Ok(read) } else { Err(cut_short()) }
    }

    /// How many bytes the next block has; `None` at the end.
    pub fn next_size(&mut self) -> Result<Option<usize>, Error> {
        let mut size = [0; size_of::<u64>()];
        let is_there = self.read(&mut size)? > 0;
        Ok(is_there.then_some(u64::from_ne_bytes(size) as usize))
    }

    /// Reads the block whose size [`Part::next_size`] has returned.
    pub fn take(&mut self, into: &mut [u8]) -> Result<(), Error> {
        match self.read(into)? == into.len() {
            true => Ok(()),
            false => Err(cut_short()),
        }
    }

    /// Closes the file.
    pub fn close(self) {
        // SAFETY: the file is open, and `self` is consumed.
        unsafe { pg_sys::BufFileClose(self.file) }
    }
}

fn cut_short() -> Error {
    Report::internal("a file of exchanged rows is cut short").into()
}
