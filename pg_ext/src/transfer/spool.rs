//! Holds batches of changes that cannot be passed on yet: in memory while they are few, else in a temporary file.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::marker::PhantomData;

use pg::Report;
use pg::rows::Required;
use pgrx::PgMemoryContexts;
use pgrx::prelude::*;

/// The size at which a spool moves to a file.
const MEMORY_KILOBYTES: i32 = 4096;

/// Values that are first written and then read in order. A spool must not outlive its transaction, whose abort releases
/// it. Otherwise [`Spool::end`] does.
pub struct Spool<T> {
    store: *mut pg_sys::Tuplestorestate,
    slot: *mut pg_sys::TupleTableSlot,
    values: PhantomData<T>,
}

impl<T: FromDatum + IntoDatum> Spool<T> {
    /// Creates an empty spool.
    pub fn begin() -> Self {
        // SAFETY: a transaction is open, and the descriptor has room for its one column.
        unsafe {
            PgMemoryContexts::CurTransactionContext.switch_to(|_| {
                let columns = pg_sys::CreateTemplateTupleDesc(1);
                pg_sys::TupleDescInitEntry(columns, 1, c"value".as_ptr(), T::type_oid(), -1, 0);
                let kind = &raw const pg_sys::TTSOpsMinimalTuple;
                let slot = pg_sys::MakeSingleTupleTableSlot(columns, kind);
                let store = pg_sys::tuplestore_begin_heap(false, false, MEMORY_KILOBYTES);
                Spool { store, slot, values: PhantomData }
            })
        }
    }

    /// Spools the result of a query, which runs as it would in [`pg::rows::select`].
    ///
    /// SAFETY: `query` returns one column, of the SQL type of `T`, whose values are neither NULL nor out of line.
    pub unsafe fn of_query(query: &str) -> Result<Self, Report> {
        let (query, spool) = (CString::new(query).ok().required("a valid query")?, Self::begin());
        // SAFETY: SPI is connected, and frees the receiver; zero is the default of each option.
        let status = Spi::connect(|_| unsafe {
            let mut options: pg_sys::SPIExecuteOptions = std::mem::zeroed();
            options.read_only =
                pg_sys::GetCurrentTransactionIdIfAny() == pg_sys::InvalidTransactionId;
            options.dest = pg_sys::CreateDestReceiver(pg_sys::CommandDest::DestTuplestore);
            let (context, no_map, no_message) =
                (pg_sys::CurrentMemoryContext, std::ptr::null_mut(), std::ptr::null());
            let (dest, store) = (options.dest, spool.store);
            SetTuplestoreDestReceiverParams(dest, store, context, false, no_map, no_message);
            pg_sys::SPI_execute_extended(query.as_ptr(), &raw const options)
        });
        Spi::check_status(status)?;
        Ok(spool)
    }

    /// Returns the next value; `None` after the last, and then the first one again.
    pub fn read(&mut self) -> Option<T> {
        // SAFETY: the slot has the store's one column, whose value is copied before the slot is cleared.
        unsafe {
            if !pg_sys::tuplestore_gettupleslot(self.store, true, false, self.slot) {
                pg_sys::tuplestore_rescan(self.store);
                return None;
            }
            pg_sys::slot_getallattrs(self.slot);
            let value = T::from_datum(*(*self.slot).tts_values, *(*self.slot).tts_isnull);
            pg_sys::ExecClearTuple(self.slot);
            value
        }
    }

    /// Releases the memory and the file.
    pub fn end(self) {
        // SAFETY: `begin` has created both, and `self` is consumed.
        unsafe {
            pg_sys::ExecDropSingleTupleTableSlot(self.slot);
            pg_sys::tuplestore_end(self.store);
        }
    }

    /// Reads all values, and then ends the spool.
    pub fn into_values(self) -> impl Iterator<Item = T> {
        let mut spool = Some(self);
        std::iter::from_fn(move || {
            let value = spool.as_mut()?.read();
            if value.is_none() {
                spool.take()?.end();
            }
            value
        })
    }
}

impl Spool<Vec<u8>> {
    /// Appends a batch.
    pub fn push(&mut self, batch: &[u8]) -> Result<(), Report> {
        let (mut value, mut is_null) = (batch.into_datum().required("a batch of changes")?, false);
        // SAFETY: `value` is a palloc'd bytea, which the store copies.
        unsafe {
            let columns = (*self.slot).tts_tupleDescriptor;
            pg_sys::tuplestore_putvalues(self.store, columns, &raw mut value, &raw mut is_null);
            pg_sys::pfree(value.cast_mut_ptr());
        }
        Ok(())
    }
}

unsafe extern "C" {
    /// Missing from pgrx. It only assigns fields, and so raises no error.
    fn SetTuplestoreDestReceiverParams(
        receiver: *mut pg_sys::DestReceiver,
        store: *mut pg_sys::Tuplestorestate,
        context: pg_sys::MemoryContext,
        detoasts: bool,
        target: pg_sys::TupleDesc,
        map_failure: *const std::ffi::c_char,
    );
}
