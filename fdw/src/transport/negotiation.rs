//! The TLS negotiation that precedes the start-up message.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use bytes::BytesMut;
use postgres_protocol::message::frontend;
use tls::{Handshake, Records, Way};

use super::stream::Stream;
use super::wait::Readiness;

/// A TLS negotiation in progress; [`Negotiation::step`] continues it.
pub struct Negotiation {
    way: Way,
    client: Arc<tls::ClientConfig>,
    host: String,
    stage: Stage,
    /// Bytes that have not been sent yet.
    output: Vec<u8>,
}

enum Stage {
    /// Waiting for the one-byte answer to SSLRequest.
    Asking,
    Handshaking(Box<Handshake>),
}

/// The result of the negotiation.
pub enum Negotiated {
    /// The connection is not encrypted.
    Plain,
    /// The connection is encrypted.
    Encrypted {
        /// The hash of the server's certificate, for channel binding.
        end_point: Option<Vec<u8>>,
    },
}

impl Negotiation {
    /// Starts a negotiation with a server whose certificate has to name `host`.
    pub fn new(way: Way, client: Arc<tls::ClientConfig>, host: String) -> Negotiation {
        let mut output = BytesMut::new();
        frontend::ssl_request(&mut output);
        Negotiation { way, client, host, stage: Stage::Asking, output: output.to_vec() }
    }

    /// Continues without blocking; `None` if the negotiation has to wait for the socket.
    pub fn step(&mut self, stream: &mut Stream) -> io::Result<Option<Negotiated>> {
        loop {
            if !self.flush(stream)? {
                return Ok(None);
            }
            let wanted = match &self.stage {
                Stage::Asking => 1,
                Stage::Handshaking(handshake) if handshake.is_over() => {
                    return self.finish(stream).map(Some);
                }
                Stage::Handshaking(handshake) => handshake.wants(),
            };
            let mut buffer = [0; 4096];
            let length = match stream.read(&mut buffer[..wanted.min(4096)]) {
                Ok(0) => return Err(io::Error::other("the server closed the connection")),
                Ok(length) => length,
                Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(e) if e.kind() == ErrorKind::Interrupted => continue,
                Err(e) => return Err(e),
            };
            match &mut self.stage {
                Stage::Handshaking(handshake) => {
                    let taken = handshake.take(&buffer[..length]);
                    // A failed handshake may have an alert to send.
                    handshake.write(&mut self.output)?;
                    if let Err(error) = taken {
                        self.flush(stream).ok();
                        return Err(io::Error::other(format!("TLS 1.3 handshake failed: {error}")));
                    }
                }
                Stage::Asking if buffer[0] == b'S' => {
                    let mut handshake = Handshake::new(self.client.clone(), &self.host)
                        .map_err(io::Error::other)?;
                    handshake.write(&mut self.output)?;
                    self.stage = Stage::Handshaking(Box::new(handshake));
                }
                Stage::Asking if buffer[0] != b'N' => {
                    return Err(io::Error::other("the server did not accept the connection"));
                }
                Stage::Asking if self.way == Way::EncryptedIfOffered => {
                    return Ok(Some(Negotiated::Plain));
                }
                Stage::Asking => {
                    return Err(io::Error::other("the server does not encrypt connections"));
                }
            }
        }
    }

    /// What has to happen before the next step.
    pub fn readiness(&self) -> Readiness {
        if self.output.is_empty() { Readiness::Read } else { Readiness::ReadOrWrite }
    }

    /// True if the kernel has taken everything.
    fn flush(&mut self, stream: &mut Stream) -> io::Result<bool> {
        while !self.output.is_empty() {
            match stream.write(&self.output) {
                Ok(length) => drop(self.output.drain(..length)),
                Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(true)
    }

    fn finish(&mut self, stream: &mut Stream) -> io::Result<Negotiated> {
        let Stage::Handshaking(handshake) = std::mem::replace(&mut self.stage, Stage::Asking)
        else {
            return Ok(Negotiated::Plain);
        };
        let (keys, end_point) = handshake.finish()?;
        stream.encrypt(Records::new(keys)?);
        Ok(Negotiated::Encrypted { end_point })
    }
}
