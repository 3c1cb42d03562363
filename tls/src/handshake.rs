//! The TLS handshake, for callers that do their own socket I/O.

use std::io;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

use crate::Problem;
use crate::certificate::end_point;
use crate::records::{HEADER, Keys, body_length};

/// Takes what the server sends, a record at a time, so that nothing after the last one is read.
pub struct Handshake {
    connection: ClientConnection,
    record: Vec<u8>,
}

impl Handshake {
    /// Begins a handshake with a host.
    pub fn new(client: Arc<ClientConfig>, host: &str) -> Result<Handshake, Problem> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|_| Problem::Host(host.to_owned()))?;
        let connection = ClientConnection::new(client, name).map_err(Problem::Client)?;
        Ok(Handshake { connection, record: Vec::new() })
    }

    /// Appends what is to be sent.
    pub fn write(&mut self, into: &mut Vec<u8>) -> io::Result<()> {
        while self.connection.wants_write() {
            self.connection.write_tls(into)?;
        }
        Ok(())
    }

    /// Whether the handshake is complete and nothing is left to send.
    pub fn is_over(&self) -> bool {
        !self.connection.is_handshaking() && !self.connection.wants_write()
    }

    /// How many bytes to read next, at most.
    pub fn wants(&self) -> usize {
        match body_length(&self.record) {
            Some(length) => HEADER + length - self.record.len(),
            None => HEADER - self.record.len(),
        }
    }

    /// Takes what was read.
    pub fn take(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.record.extend_from_slice(bytes);
        if body_length(&self.record).is_none() || self.wants() > 0 {
            return Ok(());
        }
        let mut record = self.record.as_slice();
        while !record.is_empty() {
            self.connection.read_tls(&mut record)?;
        }
        self.record.clear();
        self.connection.process_new_packets().map_err(io::Error::other)?;
        Ok(())
    }

    /// The keys that were agreed on, and what a password is bound to.
    pub fn finish(self) -> io::Result<(Keys, Option<Vec<u8>>)> {
        let certificates = self.connection.peer_certificates();
        let end_point = certificates.and_then(|all| end_point(all.first()?));
        let secrets = self.connection.dangerous_extract_secrets().map_err(io::Error::other)?;
        Ok((Keys::of(secrets)?, end_point))
    }
}
