//! The free disk space of this server.

use std::ffi::CStr;
use std::{io, mem};

use pg::Report;
use pgrx::prelude::*;

/// The directories that stop the server when they fill up, relative to the data (and working) directory.
const PLACES: [&CStr; 2] = [c".", c"pg_wal"];

/// The free and total bytes of the disk with the least free space.
#[pg_extern(sql = false)]
fn disk_space() -> Vec<i64> {
    let spaces: io::Result<Vec<[i64; 2]>> = PLACES.into_iter().map(space).collect();
    match spaces {
        Ok(spaces) => spaces.into_iter().min().map(Vec::from).unwrap_or_default(),
        Err(error) => {
            let code = PgSqlErrorCode::ERRCODE_IO_ERROR;
            Report::new(code, format!("could not tell how much room the disk has: {error}"))
                .hint("Check that the server can access its data directory.")
                .raise()
        }
    }
}

#[allow(unsafe_code)]
fn space(place: &CStr) -> io::Result<[i64; 2]> {
    // SAFETY: all-zero is a valid statvfs, which the call fills in; the path ends with a NUL.
    let found = unsafe {
        let mut found: libc::statvfs = mem::zeroed();
        if libc::statvfs(place.as_ptr(), &raw mut found) != 0 {
            return Err(io::Error::last_os_error());
        }
        found
    };
    let bytes =
        |blocks: u64| i64::try_from(blocks.saturating_mul(found.f_frsize)).unwrap_or(i64::MAX);
    Ok([bytes(found.f_bavail), bytes(found.f_blocks)])
}
