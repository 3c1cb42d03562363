//! Accepts the node's backends and answers them.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::net::UnixListener as StdUnixListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use crate::identity_file::remove_if_present;
use crate::local::{FrameReader, Request, decode_request, encode_response, socket_path};
use crate::node::Service;

/// The pause after a failed accept (no file descriptor left, usually).
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Creates `dir` (mode 0700) and the socket in it (mode 0600).
///
/// A socket that is there already was left by a worker that died: the server's
/// own lock file keeps two servers out of one data directory.
pub(crate) fn bind(dir: &Path) -> io::Result<StdUnixListener> {
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
        _ => fs::set_permissions(dir, Permissions::from_mode(0o700))?,
    }
    let path = socket_path(dir)?;
    remove_if_present(&path)?;
    // The socket's name up to release 0.2.0.
    remove_if_present(&dir.join("worker.sock"))?;
    let listener = StdUnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Serves until it is dropped.
pub(crate) async fn serve(listener: UnixListener, service: Arc<Service>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let service = service.clone();
                // A client may disconnect at any time, even within a frame.
                tokio::spawn(async move { serve_client(stream, &service).await.ok() });
            }
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
        }
    }
}

/// Serves a client's requests one at a time, in order.
async fn serve_client(mut stream: UnixStream, service: &Service) -> io::Result<()> {
    let mut reader = FrameReader::new();
    let mut chunk = vec![0; 16 * 1024];
    loop {
        match reader.next_frame() {
            Ok(Some(frame)) => {
                let request = decode_request(&frame);
                let is_of_rows = matches!(request, Ok(Request::RowEntries { .. }));
                let response = match request {
                    Ok(request) => service.handle(request).await,
                    Err(e) => Err(e),
                };
                let encode = move || {
                    let bytes = encode_response(&response).or_else(|e| encode_response(&Err(e)));
                    bytes.map_err(io::Error::other)
                };
                // Rows may be many: heartbeats must not wait behind them.
                let bytes = match is_of_rows {
                    true => tokio::task::spawn_blocking(encode).await.map_err(io::Error::other)?,
                    false => encode(),
                };
                stream.write_all(&bytes?).await?;
            }
            Ok(None) => match stream.read(&mut chunk).await? {
                0 => return Ok(()),
                n => reader.extend(&chunk[..n]),
            },
            Err(e) => {
                // Where the next frame starts is not known any more.
                let bytes = encode_response(&Err(e)).map_err(io::Error::other)?;
                return stream.write_all(&bytes).await;
            }
        }
    }
}
