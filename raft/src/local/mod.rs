//! The worker's Unix socket: what backends of the same server ask, and how.

mod client;
mod codec;
mod ddl_view;
mod frame_reader;
mod request;
mod row_logs_view;
mod status;

pub use client::Client;
pub use codec::{decode_request, decode_response, encode_request, encode_response};
pub use ddl_view::DdlView;
pub use frame_reader::{FrameReader, MAX_FRAME_BYTES};
pub use request::{Request, Response};
pub use row_logs_view::{RowLogView, RowLogsView};
pub use status::{MatchedIndex, RaftState, RaftStatus};

/// The socket's name inside [`crate::Config::dir`]. The prefix makes base backups and pg_rewind skip it; pg_rewind would
/// fail to read it.
pub const SOCKET_NAME: &str = "pgsql_tmp.sock";

/// The path by which the socket in `dir` is bound and reached.
///
/// A socket's path may have only about 100 bytes. A server's processes work in its data directory,
/// so for them the path is relative, and short wherever the data directory is.
pub fn socket_path(dir: &std::path::Path) -> std::io::Result<std::path::PathBuf> {
    let (resolved, here) = (dir.canonicalize()?, std::env::current_dir()?);
    Ok(resolved.strip_prefix(here).unwrap_or(dir).join(SOCKET_NAME))
}
