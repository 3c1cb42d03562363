//! A connection with its two buffers, whether encrypted or not.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::TcpStream;

use super::protocol::wire::first;

/// Nothing more is read for a peer while so many bytes wait to be sent to it.
pub const BACKLOG: usize = 256 << 10;
const LEAST_READ: usize = 4 << 10;
const MOST_READ: usize = 64 << 10;

pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> Stream for T {}

/// Has a connection send small messages at once, and notice a peer that has vanished.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    Ok(setsockopt(stream, sockopt::KeepAlive, &true)?)
}

pub struct Socket {
    stream: Box<dyn Stream>,
    pub input: BytesMut,
    pub output: BytesMut,
    /// Whether TLS may still hold bytes that were written.
    needs_flush: bool,
    /// The room that the next read gets at least.
    read_size: usize,
}

impl Socket {
    pub fn new(stream: Box<dyn Stream>) -> Socket {
        let (input, output) = Default::default();
        Socket { stream, input, output, needs_flush: false, read_size: LEAST_READ }
    }

    pub fn has_unsent(&self) -> bool {
        !self.output.is_empty() || self.needs_flush
    }

    /// Ready when all output is sent.
    pub fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.output.advance(written),
            }
            self.needs_flush = true;
        }
        if self.needs_flush {
            ready!(Pin::new(&mut self.stream).poll_flush(context))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Ready when there is more input. The end of the stream is an error.
    pub fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.input.reserve(self.read_size);
        match ready!(pin!(self.stream.read_buf(&mut self.input)).poll(context))? {
            0 => Poll::Ready(Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the connection was closed",
            ))),
            read => {
                // Long results take fewer system calls in larger pieces.
                self.read_size = (2 * read).clamp(LEAST_READ, MOST_READ);
                Poll::Ready(Ok(()))
            }
        }
    }

    pub async fn send(&mut self) -> io::Result<()> {
        poll_fn(|context| self.poll_send(context)).await
    }

    pub async fn receive(&mut self) -> io::Result<()> {
        poll_fn(|context| self.poll_receive(context)).await
    }

    /// Sends the output, and returns tag and body of the next message, which may have `longest` bytes.
    pub async fn next_message(&mut self, longest: usize) -> io::Result<(u8, BytesMut)> {
        self.send().await?;
        loop {
            let found =
                first(&self.input).map_err(|problem| io::Error::other(problem.to_string()))?;
            if let Some((tag, length)) = found.map(|message| (message.tag, message.whole.len())) {
                return Ok((tag, self.input.split_to(length).split_off(5)));
            }
            if self.input.len() > longest {
                return Err(io::Error::other("a message is too long"));
            }
            self.receive().await?;
        }
    }

    /// Frees the memory that long messages have needed.
    pub fn shrink(&mut self) {
        self.read_size = LEAST_READ;
        for buffer in [&mut self.input, &mut self.output] {
            if buffer.is_empty() && buffer.try_reclaim(MOST_READ) {
                *buffer = BytesMut::new();
            }
        }
    }
}
