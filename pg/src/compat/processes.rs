//! What this server's processes share: their transactions, locks and signals, and what standbys have.
#![allow(unsafe_code)]

use pgrx::prelude::*;

/// Whether the server has at least `wanted` free connection slots.
pub fn has_connections_left(wanted: i32) -> bool {
    // SAFETY: looks at the head of a list under its lock.
    unsafe {
        pg_sys::HaveNFreeProcs(
            wanted,
            #[cfg(not(feature = "pg15"))]
            &mut 0,
        )
    }
}

/// The socket of this backend's client, if there is one.
pub fn client_socket() -> Option<i32> {
    // SAFETY: null or this backend's Port, whose first field is the socket.
    unsafe { pg_sys::MyProcPort.cast::<i32>().as_ref().copied() }
}

/// Whether commits of this server wait for those that `synchronous_standby_names` names.
pub fn do_commits_wait() -> bool {
    /// Since these minor versions the flag is one of several bits.
    const IS_BIT: bool = match pg_sys::PG_VERSION_NUM {
        before_16 @ ..160_000 => before_16 >= 150_013,
        before_17 @ ..170_000 => before_17 >= 160_009,
        later => later >= 170_005,
    };
    // SAFETY: shared memory of the server, there since its start. The byte behind the
    // positions is the flag; the checkpointer writes it.
    unsafe {
        let positions = &raw const (*pg_sys::WalSndCtl).lsn;
        let flag = std::ptr::read_volatile(positions.add(1).cast::<u8>());
        if IS_BIT { flag & 2 != 0 } else { flag != 0 }
    }
}

/// Whether the standbys that commits wait for have the WAL up to `lsn` on disk; also if commits wait for none.
pub fn has_standby_flushed(lsn: pg_sys::XLogRecPtr) -> bool {
    // SAFETY: `WalSndCtl` exists from the server's start; the position is eight aligned bytes, read as volatile.
    let flushed = unsafe {
        let positions = (&raw const (*pg_sys::WalSndCtl).lsn).cast::<pg_sys::XLogRecPtr>();
        std::ptr::read_volatile(positions.add(pg_sys::SYNC_REP_WAIT_FLUSH as usize))
    };
    flushed >= lsn || !do_commits_wait()
}

/// The index of a process in shared arrays.
///
/// # Safety
/// `process` is a valid PGPROC.
pub unsafe fn process_number(process: *const pg_sys::PGPROC) -> usize {
    // SAFETY: `process` is an element of `allProcs`. From 17 on the number follows from the address.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        {
            (*process).pgprocno as usize
        }
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        {
            process.offset_from((*pg_sys::ProcGlobal).allProcs) as usize
        }
    }
}

/// The local transaction id of a process; 0 outside of a transaction.
///
/// # Safety
/// `process` is a valid PGPROC.
pub unsafe fn transaction_of(process: *const pg_sys::PGPROC) -> pg_sys::LocalTransactionId {
    // SAFETY: `process` is valid; the field is four aligned bytes, which others may be writing.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        let place = &raw const (*process).lxid;
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        let place = &raw const (*process).vxid.lxid;
        std::ptr::read_volatile(place)
    }
}

/// The number of this backend's running transaction, new for each: it tells
/// what was left behind by an earlier one.
pub fn local_transaction_id() -> pg_sys::LocalTransactionId {
    // SAFETY: a backend that runs statements has a PGPROC.
    unsafe { transaction_of(pg_sys::MyProc) }
}

/// Whether a BEGIN has been run that keeps the transaction open. From 18 on PostgreSQL also calls
/// it a block if the client has sent several statements before one Sync, which ends them all.
pub fn has_begun_block() -> bool {
    // SAFETY: both do nothing but tell an implicit block from a single statement, in the backend's own state, and the
    // second takes back what the first has done.
    unsafe {
        let is_block = pg_sys::IsTransactionBlock();
        pg_sys::EndImplicitTransactionBlock();
        let has_begun = pg_sys::IsTransactionBlock();
        if is_block && !has_begun {
            pg_sys::BeginImplicitTransactionBlock();
        }
        has_begun
    }
}

/// Releases the processes that wait for this backend's virtual transaction. It continues under the same id, and can be
/// waited for again.
pub fn renew_virtual_transaction() {
    // SAFETY: guarded calls, in the order that the end of a transaction and the beginning of
    // the next have; the name is this backend's own.
    unsafe {
        let me = pg_sys::VirtualTransactionId {
            #[cfg(any(feature = "pg15", feature = "pg16"))]
            backendId: pg_sys::MyBackendId,
            #[cfg(not(any(feature = "pg15", feature = "pg16")))]
            procNumber: pg_sys::MyProcNumber,
            localTransactionId: local_transaction_id(),
        };
        pg_sys::VirtualXactLockTableCleanup();
        pg_sys::VirtualXactLockTableInsert(me);
    }
}

/// Until this transaction ends, index builds do not wait for its snapshot, and those that
/// do already go on. The caller sees to it that no table is read with it afterwards that
/// the build could be about.
pub fn let_index_builds_pass() {
    /// The index of ProcArrayLock, from PostgreSQL 9.6 on.
    const PROC_ARRAY_LOCK: usize = 4;
    // SAFETY: what a concurrent index build does for itself: both copies of the
    // process's flags, under the lock that guards them. The transaction's end
    // takes them back. It also lets go of the virtual transaction, where that was not done.
    unsafe {
        let lock = &raw mut (*pg_sys::MainLWLockArray.add(PROC_ARRAY_LOCK)).lock;
        pg_sys::LWLockAcquire(lock, pg_sys::LWLockMode::LW_EXCLUSIVE);
        let me = pg_sys::MyProc;
        (*me).statusFlags |= pg_sys::PROC_IN_SAFE_IC as u8;
        *(*pg_sys::ProcGlobal).statusFlags.add((*me).pgxactoff as usize) = (*me).statusFlags;
        pg_sys::LWLockRelease(lock);
        // An index build that read the flags earlier waits for the end of this virtual transaction.
        pg_sys::VirtualXactLockTableCleanup();
    }
}

/// The lock tag of a relation of this database.
pub fn relation_tag(rel: pg_sys::Oid) -> pg_sys::LOCKTAG {
    pg_sys::LOCKTAG {
        // SAFETY: only this process's main thread writes the state that is read.
        locktag_field1: unsafe { pg_sys::MyDatabaseId }.to_u32(),
        locktag_field2: rel.to_u32(),
        locktag_field3: 0,
        locktag_field4: 0,
        locktag_type: pg_sys::LockTagType::LOCKTAG_RELATION as u8,
        locktag_lockmethodid: pg_sys::DEFAULT_LOCKMETHOD as u8,
    }
}

/// Whether this session has a lock in exactly this mode.
pub fn holds_lock(tag: &pg_sys::LOCKTAG, mode: pg_sys::LOCKMODE) -> bool {
    // SAFETY: `tag` is a live reference, and is only read.
    unsafe {
        pg_sys::LockHeldByMe(
            tag,
            mode,
            #[cfg(not(any(feature = "pg15", feature = "pg16")))]
            false,
        )
    }
}

/// Takes a lock that this process holds once more, for the current resource owner. Returns the process's record of it.
pub fn lock_once_more(tag: &pg_sys::LOCKTAG, mode: pg_sys::LOCKMODE) -> *mut pg_sys::LOCALLOCK {
    let mut lock = std::ptr::null_mut();
    // SAFETY: reads the tag, and sets the pointer.
    unsafe {
        pg_sys::LockAcquireExtended(
            tag,
            mode,
            false,
            false,
            true,
            &raw mut lock,
            #[cfg(feature = "pg18")]
            false,
        );
    }
    lock
}

/// Installs a signal handler.
///
/// # Safety
/// `handler` is async-signal-safe.
pub unsafe fn handle_signal(signal: i32, handler: unsafe extern "C-unwind" fn(i32)) {
    // SAFETY: `handler` is async-signal-safe.
    unsafe {
        #[cfg(not(feature = "pg18"))]
        pg_sys::pqsignal(signal, Some(handler));
        #[cfg(feature = "pg18")]
        pg_sys::pqsignal_be(signal, Some(handler));
    }
}

/// Whether the running transaction may have written or emptied a table that it has locked.
pub fn is_written_by_transaction(rel: pg_sys::Oid) -> bool {
    // SAFETY: the table is read while it is open.
    unsafe {
        let table = pg_sys::relation_open(rel, pg_sys::NoLock as i32);
        #[cfg(feature = "pg15")]
        let emptied_in = (*table).rd_firstRelfilenodeSubid;
        #[cfg(not(feature = "pg15"))]
        let emptied_in = (*table).rd_firstRelfilelocatorSubid;
        let is_written =
            pg_sys::CheckRelationLockedByMe(table, pg_sys::RowExclusiveLock as i32, false);
        pg_sys::relation_close(table, pg_sys::NoLock as i32);
        is_written || emptied_in != 0
    }
}
