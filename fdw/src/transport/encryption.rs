//! What comes before the start-up message: agreeing with the server on encryption.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use bytes::BytesMut;
use postgres_protocol::message::frontend;
use tls::{Handshake, Records, Way};

use super::stream::Stream;
use super::wait::Readiness;

/// The agreement being made; [`Agreement::step`] goes on with it.
pub struct Agreement {
    way: Way,
    client: Arc<tls::ClientConfig>,
    host: String,
    stage: Stage,
    /// Not yet taken by the kernel.
    output: Vec<u8>,
}

enum Stage {
    /// Waits for one byte.
    Asking,
    Shaking(Box<Handshake>),
}

/// How it ended.
pub enum Agreed {
    /// On doing without.
    Plain,
    /// On keys, with what a password is bound to.
    Encrypted {
        /// Of the server's certificate.
        end_point: Option<Vec<u8>>,
    },
}

impl Agreement {
    /// Asks the server for encryption with its certificate for a host.
    pub fn new(way: Way, client: Arc<tls::ClientConfig>, host: String) -> Agreement {
        let mut output = BytesMut::new();
        frontend::ssl_request(&mut output);
        Agreement { way, client, host, stage: Stage::Asking, output: output.to_vec() }
    }

    /// Goes on without waiting; `None` if it has to.
    pub fn step(&mut self, stream: &mut Stream) -> io::Result<Option<Agreed>> {
        loop {
            if !self.flush(stream)? {
                return Ok(None);
            }
            let wanted = match &self.stage {
                Stage::Asking => 1,
                Stage::Shaking(handshake) if handshake.is_over() => {
                    return self.finish(stream).map(Some);
                }
                Stage::Shaking(handshake) => handshake.wants(),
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
                Stage::Shaking(handshake) => {
                    let taken = handshake.take(&buffer[..length]);
                    // It may have to say what it has against the server.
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
                    self.stage = Stage::Shaking(Box::new(handshake));
                }
                Stage::Asking if buffer[0] != b'N' => {
                    return Err(io::Error::other("the server did not accept the connection"));
                }
                Stage::Asking if self.way == Way::EncryptedIfOffered => {
                    return Ok(Some(Agreed::Plain));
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

    fn finish(&mut self, stream: &mut Stream) -> io::Result<Agreed> {
        let Stage::Shaking(handshake) = std::mem::replace(&mut self.stage, Stage::Asking) else {
            return Ok(Agreed::Plain);
        };
        let (keys, end_point) = handshake.finish()?;
        stream.encrypt(Records::new(keys)?);
        Ok(Agreed::Encrypted { end_point })
    }
}
