//! Buffers, encrypts and decrypts the data of a TLS connection.

use std::io;
use std::ops::Range;

use tls::{Content, Goodbye, Keys, Records};

/// The most bytes that are encrypted at once.
const MAX_WRITE_BYTES: usize = 64 * 1024;
/// Room for two of the longest records.
const ROOM: usize = 2 * (16 * 1024 + 512);

/// Both directions of one socket.
pub struct Encrypted {
    records: Records,
    incoming: Box<[u8]>,
    /// The part of `incoming` that is still encrypted.
    received: Range<usize>,
    /// The decrypted part of `incoming` that has not been read yet. It lies before `received`.
    content: Range<usize>,
    /// Encrypted records, which are unsent from `sent` on. They hold `in_outgoing` bytes of plaintext.
    outgoing: Vec<u8>,
    sent: usize,
    in_outgoing: usize,
}

impl Encrypted {
    pub fn new(records: Records) -> Encrypted {
        Encrypted {
            records,
            incoming: vec![0; ROOM].into_boxed_slice(),
            received: 0..0,
            content: 0..0,
            outgoing: Vec::new(),
            sent: 0,
            in_outgoing: 0,
        }
    }

    /// The keys with which another process can continue; an error while data is buffered.
    pub fn keys(&self) -> io::Result<&Keys> {
        if self.in_outgoing > 0 || !self.received.is_empty() || !self.content.is_empty() {
            return Err(io::Error::other("something is under way"));
        }
        Ok(self.records.keys())
    }

    /// Whether the TLS keys have been used so much that the connection should be replaced.
    pub fn is_worn(&self) -> bool {
        self.records.are_worn()
    }

    /// The encrypted Terminate message.
    pub fn goodbye(&mut self) -> io::Result<Goodbye> {
        Goodbye::new(Some(&mut self.records))
    }

    /// Whether a read would find something without asking the kernel.
    pub fn holds_more(&self) -> bool {
        !self.content.is_empty() || Records::length(&self.incoming[self.received.clone()]).is_some()
    }

    /// Reads plaintext like `Read::read`; `receive` reads from the socket.
    pub fn read(
        &mut self,
        buffer: &mut [u8],
        mut receive: impl FnMut(&mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            if !self.content.is_empty() {
                let length = self.content.len().min(buffer.len());
                let from = self.content.start;
                buffer[..length].copy_from_slice(&self.incoming[from..from + length]);
                self.content.start += length;
                return Ok(length);
            }
            if let Some(length) = Records::length(&self.incoming[self.received.clone()]) {
                let start = self.received.start;
                self.received.start += length;
                let place = self.incoming.as_ptr().addr();
                match self.records.decrypt(&mut self.incoming[start..start + length])? {
                    Content::Data(data) => {
                        let from = data.as_ptr().addr() - place;
                        self.content = from..from + data.len();
                    }
                    Content::Nothing => {}
                    Content::End => return Ok(0),
                }
                continue;
            }
            // Keep the beginning of an incomplete record.
            let rest = self.received.len();
            self.incoming.copy_within(self.received.clone(), 0);
            self.received = 0..rest;
            let length = receive(&mut self.incoming[rest..])?;
            self.received.end += length;
            if length == 0 {
                return Ok(0);
            }
        }
    }

    /// Writes plaintext like `Write::write`; `send` writes to the socket. After `WouldBlock` the same bytes must be
    /// passed again.
    pub fn write(
        &mut self,
        bytes: &[u8],
        mut send: impl FnMut(&[u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        if self.in_outgoing == 0 {
            self.outgoing.clear();
            self.sent = 0;
            let length = bytes.len().min(MAX_WRITE_BYTES);
            self.records.encrypt(&bytes[..length], &mut self.outgoing)?;
            self.in_outgoing = length;
        }
        while self.sent < self.outgoing.len() {
            self.sent += send(&self.outgoing[self.sent..])?;
        }
        Ok(std::mem::take(&mut self.in_outgoing))
    }
}
