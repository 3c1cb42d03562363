//! This server's identity in its cluster.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::rc::Rc;

use cluster::{Identity, SystemIdentifier};
use pg::{Report, session};
use pgrx::prelude::*;

use super::serving::{identities_had, note_member};

thread_local! {
    /// Read once, and again when the server has left its cluster or is a member of a restored one.
    static IDENTITY: RefCell<Option<(u64, Rc<Identity>)>> = const { RefCell::new(None) };
}

/// The folder in the data directory that belongs to shardman.
pub fn folder() -> PathBuf {
    session::data_directory().join("shardman")
}

/// The system identifier of this data directory.
#[allow(unsafe_code)]
pub fn system_identifier() -> SystemIdentifier {
    // SAFETY: the control file is in shared memory before any backend starts.
    SystemIdentifier(unsafe { pg_sys::GetSystemIdentifier() })
}

/// This server's identity, refused if it is no member.
pub fn my_identity() -> Result<Rc<Identity>, Report> {
    my_identity_if_any()?.ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this server is not a member of a cluster",
        )
        .hint("Create a cluster with shardman.create_cluster(), or join one with shardman.join_cluster().")
    })
}

/// This server's identity, `None` if it is no member.
pub fn my_identity_if_any() -> Result<Option<Rc<Identity>>, Report> {
    let count = identities_had();
    if let Some((at, known)) = IDENTITY.with_borrow(Clone::clone)
        && at == count
    {
        return Ok(Some(known));
    }
    let path = folder().join("identity.json");
    let unreadable = |detail: String| {
        Report::new(
            PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
            "could not read this server's cluster identity",
        )
        .hint("Check the owner and the permissions of the files in the data directory.")
        .detail(detail)
    };
    let content = match std::fs::read(path) {
        Ok(content) => content,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(unreadable(error.to_string())),
    };
    let identity: Identity =
        serde_json::from_slice(&content).map_err(|error| unreadable(error.to_string()))?;
    if identity.system_identifier != system_identifier() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this server's cluster identity belongs to another data directory",
        )
        .detail("The folder \"shardman\" of the data directory was copied from another server.")
        .hint("Start the server that the folder belongs to. If this one never was a member of a cluster, move the folder away."));
    }
    note_member(count);
    let identity = Rc::new(identity);
    IDENTITY.set(Some((count, identity.clone())));
    Ok(Some(identity))
}
