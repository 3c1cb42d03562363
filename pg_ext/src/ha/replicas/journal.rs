//! The journal: a directory with the changes that have been received from a node but not yet applied.
//!
//! The source's commits wait only until the journal is flushed, and so not for locks on the replicas.

use std::io::{Error, ErrorKind};
use std::path::PathBuf;

use cluster::NodeId;
use cluster::rebalance::{Lsn, Piece};
use journal::{OpenError, Record};
use pg::Report;
use pgrx::prelude::*;

use crate::node::identity::folder;
use crate::node::origin::origin;

/// An open journal, which no other process can open meanwhile.
pub struct Journal(journal::Journal);

impl Journal {
    /// Opens the journal of `source`. It is emptied if it was written by a server from which this one was restored.
    /// Fails with `DATA_CORRUPTED` if confirmed changes are missing.
    pub fn open(source: NodeId) -> Result<Journal, Report> {
        match journal::Journal::open(&path(source), &origin().map_err(failed)?) {
            Ok(journal) => Ok(Journal(journal)),
            Err(OpenError::InUse) => Err(Report::new(
                PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
                format!("another process has the changes that were received of node {source}"),
            )
            .detail("Only one process at a time can have the journal of a node open.")),
            Err(OpenError::Io(error)) => Err(failed(error)),
        }
    }

    /// Whether nothing was ever received.
    pub fn is_new(&self) -> bool {
        self.0.is_new()
    }

    /// The position up to which all changes have been received.
    pub fn received(&self) -> Lsn {
        Lsn(self.0.mark())
    }

    /// The number of the first piece that is still there.
    pub fn first(&self) -> u64 {
        self.0.first()
    }

    /// The number that follows the last piece of the last complete unit.
    pub fn complete(&self) -> u64 {
        self.0.complete()
    }

    /// Adds pieces. On return those of complete units are on disk.
    pub fn append(&mut self, pieces: Vec<Piece>) -> Result<(), Report> {
        let record = |Piece { bytes, end }: Piece| Record { mark: end.map(|end| end.0), bytes };
        let records: Vec<_> = pieces.into_iter().map(record).collect();
        self.0.append(&records).map_err(failed)
    }

    /// A piece that was appended and has not been forgotten.
    pub fn piece(&self, number: u64) -> Result<Piece, Report> {
        match self.0.read(number).map_err(failed)? {
            Some(Record { mark, bytes }) => Ok(Piece { bytes, end: mark.map(Lsn) }),
            None => Err(damaged(format!("Record {number} is missing."))),
        }
    }

    /// Discards the pieces before `number`.
    pub fn forget_before(&mut self, number: u64) -> Result<(), Report> {
        self.0.forget_before(number).map_err(failed)
    }
}

/// The nodes for which there is a journal.
pub fn sources() -> Result<Vec<NodeId>, Report> {
    let mut sources = Vec::new();
    for entry in std::fs::read_dir(folder()).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        sources
            .extend(name.to_str().and_then(|it| it.strip_prefix(PREFIX)?.parse().ok()).map(NodeId));
    }
    Ok(sources)
}

/// Removes the journal of `source`, unless a process has it open.
pub fn remove(source: NodeId) -> Result<(), Report> {
    journal::Journal::remove(&path(source)).map_err(failed)
}

/// Removes the journals of all sources.
pub fn remove_all() -> Result<(), Report> {
    sources()?.into_iter().try_for_each(remove)
}

/// What the names of journals begin with.
const PREFIX: &str = "changes_of_node_";

fn path(source: NodeId) -> PathBuf {
    folder().join(format!("{PREFIX}{source}"))
}

/// Whether an error means that the journal may lack changes that were confirmed to their source.
/// After an I/O error earlier writes may be lost, whatever a later sync says.
pub fn is_loss(report: &Report) -> bool {
    use PgSqlErrorCode::{ERRCODE_DATA_CORRUPTED, ERRCODE_IO_ERROR};
    matches!(report.code, ERRCODE_DATA_CORRUPTED | ERRCODE_IO_ERROR)
}

/// The error for a journal that has lost confirmed changes.
pub fn damaged(detail: String) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_DATA_CORRUPTED, "the journal of a replica is damaged")
        .detail(detail)
        .hint("The replica is rebuilt from its partition. Check this server's disk.")
}

fn failed(error: Error) -> Report {
    if error.kind() == ErrorKind::InvalidData {
        return damaged(format!("Reason: {error}."));
    }
    Report::new(
        PgSqlErrorCode::ERRCODE_IO_ERROR,
        "could not read or write the changes that a replica has received",
    )
    .detail(error.to_string())
}
