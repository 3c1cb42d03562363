//! PostgreSQL's own client of replication connections, the module `libpqwalreceiver`.

use std::ffi::{CStr, CString, c_char};
use std::ptr::null_mut;

use pgrx::pg_sys;

/// A replication connection.
pub type Receiving = *mut pg_sys::WalReceiverConn;

fn functions() -> pg_sys::WalReceiverFunctionsType {
    // SAFETY: the module, which comes with every server, fills the table when it is loaded; it
    // stays loaded.
    unsafe {
        if pg_sys::WalReceiverFunctions.is_null() {
            pg_sys::load_file(c"libpqwalreceiver".as_ptr(), false);
        }
        *pg_sys::WalReceiverFunctions
    }
}

/// Opens a logical replication connection, or returns the reason for the failure.
pub fn connect(conninfo: &str, name: &str) -> Result<Receiving, String> {
    let functions = functions();
    let (conninfo, name) =
        (CString::new(conninfo).unwrap_or_default(), CString::new(name).unwrap_or_default());
    let mut problem: *mut c_char = null_mut();
    // SAFETY: strings that outlive the call, and a place for an error's text. What the module allocates has to outlive
    // the transaction.
    let connection = unsafe {
        let before = pg_sys::MemoryContextSwitchTo(pg_sys::TopMemoryContext);
        let connection = pg_sys::ffi::pg_guard_ffi_boundary(|| {
            (functions.walrcv_connect.unwrap_unchecked())(
                conninfo.as_ptr(),
                #[cfg(not(any(feature = "pg15", feature = "pg16")))]
                true,
                true,
                #[cfg(not(feature = "pg15"))]
                false,
                name.as_ptr(),
                &raw mut problem,
            )
        });
        pg_sys::MemoryContextSwitchTo(before);
        connection
    };
    match connection.is_null() {
        true if problem.is_null() => Err("no reason was given".into()),
        // SAFETY: a C string of the module.
        true => Err(unsafe { CStr::from_ptr(problem) }.to_string_lossy().trim().to_owned()),
        false => Ok(connection),
    }
}

/// The server's major version.
///
/// # Safety
/// The connection is open.
pub unsafe fn major_version(connection: Receiving) -> u32 {
    // SAFETY: the connection is open, and the module sets all its function pointers.
    let version = unsafe {
        let version = functions().walrcv_server_version.unwrap_unchecked();
        pg_sys::ffi::pg_guard_ffi_boundary(|| version(connection))
    };
    version.unsigned_abs() / 10000
}

/// Runs statements that return no rows; the server's message if one fails.
///
/// # Safety
/// The connection is open and does not stream yet.
pub unsafe fn execute(connection: Receiving, sql: &str) -> Result<(), String> {
    let sql = CString::new(sql).map_err(|error| error.to_string())?;
    // SAFETY: the connection is open. The result and its message, if it has one, are allocated in the current memory
    // context.
    unsafe {
        let execute = functions().walrcv_exec.unwrap_unchecked();
        let result = &*pg_sys::ffi::pg_guard_ffi_boundary(|| {
            execute(connection, sql.as_ptr(), 0, std::ptr::null())
        });
        match result.status {
            pg_sys::WalRcvExecStatus::WALRCV_OK_COMMAND => Ok(()),
            _ if result.err.is_null() => Err("no reason was given".into()),
            _ => Err(CStr::from_ptr(result.err).to_string_lossy().into_owned()),
        }
    }
}

/// Starts streaming a slot's changes at position `from`, with the publication of the same name.
///
/// # Safety
/// The connection is open.
pub unsafe fn start(connection: Receiving, slot: &str, from: u64) {
    let slot = CString::new(slot).unwrap_or_default();
    // SAFETY: the options and what they point to outlive the guarded call.
    unsafe {
        let publication = pg_sys::makeString(pg_sys::pstrdup(slot.as_ptr()));
        let mut options = pg_sys::WalRcvStreamOptions {
            logical: true,
            slotname: slot.as_ptr().cast_mut(),
            startpoint: from,
            ..Default::default()
        };
        options.proto.logical.proto_version = 3;
        options.proto.logical.publication_names = pg_sys::lappend(null_mut(), publication.cast());
        options.proto.logical.twophase = true;
        let start = functions().walrcv_startstreaming.unwrap_unchecked();
        pg_sys::ffi::pg_guard_ffi_boundary(|| start(connection, &raw const options));
    }
}

/// The next message, if there is one; without it, the socket to wait for. An error if the server
/// has ended the stream.
///
/// # Safety
/// The connection is open and streams. The bytes are valid until the next call.
pub unsafe fn receive<'a>(connection: Receiving) -> Result<Result<&'a [u8], i32>, String> {
    let (mut buffer, mut socket) = (null_mut(), pg_sys::PGINVALID_SOCKET);
    // SAFETY: the connection streams, and the module's buffer holds `length` bytes until the next call.
    unsafe {
        let receive = functions().walrcv_receive.unwrap_unchecked();
        let length = pg_sys::ffi::pg_guard_ffi_boundary(|| {
            receive(connection, &raw mut buffer, &raw mut socket)
        });
        match length {
            0 => Ok(Err(socket)),
            1.. => Ok(Ok(std::slice::from_raw_parts(buffer.cast(), length as usize))),
            _ => Err("the server has ended the stream".into()),
        }
    }
}

/// Sends a message.
///
/// # Safety
/// The connection is open and streams.
pub unsafe fn send(connection: Receiving, message: &[u8]) {
    // SAFETY: the connection streams, and `message` outlives the call.
    unsafe {
        let send = functions().walrcv_send.unwrap_unchecked();
        pg_sys::ffi::pg_guard_ffi_boundary(|| {
            send(connection, message.as_ptr().cast(), message.len() as i32);
        });
    }
}

/// Closes the connection.
///
/// # Safety
/// The connection is not used any more.
pub unsafe fn disconnect(connection: Receiving) {
    // SAFETY: the connection is open, and the module sets all its function pointers.
    unsafe {
        let disconnect = functions().walrcv_disconnect.unwrap_unchecked();
        pg_sys::ffi::pg_guard_ffi_boundary(|| disconnect(connection));
    }
}
