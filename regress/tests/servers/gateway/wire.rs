//! A client that sends the protocol's messages one by one, also in orders that no driver would choose.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::ensure;
use regress::ORDINARY_ROLE;

#[derive(Clone, Debug)]
pub enum Request {
    Query(String),
    Parse(&'static str, String),
    /// A statement with its values in text, for the unnamed portal.
    Bind(&'static str, Vec<String>),
    DescribeStatement(&'static str),
    DescribePortal,
    /// With the most rows, or 0.
    Execute(u8),
    Close(&'static str),
    CopyData(&'static str),
    CopyDone,
    Flush,
    Sync,
}

impl Request {
    fn encode(&self) -> Vec<u8> {
        let (tag, body) = match self {
            Request::Query(sql) => (b'Q', format!("{sql}\0")),
            Request::Parse(name, sql) => (b'P', format!("{name}\0{sql}\0\0\0")),
            Request::Bind(name, values) => {
                let value = |it: &String| format!("\0\0\0{}{it}", char::from(it.len() as u8));
                let count = char::from(values.len() as u8);
                (
                    b'B',
                    format!(
                        "\0{name}\0\0\0\0{count}{}\0\0",
                        values.iter().map(value).collect::<String>()
                    ),
                )
            }
            Request::DescribeStatement(name) => (b'D', format!("S{name}\0")),
            Request::DescribePortal => (b'D', "P\0".into()),
            Request::Execute(rows) => (b'E', format!("\0\0\0\0{}", char::from(*rows))),
            Request::Close(name) => (b'C', format!("S{name}\0")),
            Request::CopyData(rows) => (b'd', rows.to_string()),
            Request::CopyDone => (b'c', String::new()),
            Request::Flush => (b'H', String::new()),
            Request::Sync => (b'S', String::new()),
        };
        [&[tag], &(4 + body.len() as u32).to_be_bytes()[..], body.as_bytes()].concat()
    }
}

pub struct Wire {
    stream: BufReader<TcpStream>,
    port: u16,
    key: Vec<u8>,
}

impl Wire {
    pub fn open(port: u16) -> anyhow::Result<Wire> {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(Duration::from_secs(90)))?;
        stream.set_nodelay(true)?;
        let body = format!("\0\x03\0\0user\0{ORDINARY_ROLE}\0database\0postgres\0\0");
        stream
            .write_all(&[&(4 + body.len() as u32).to_be_bytes()[..], body.as_bytes()].concat())?;
        let mut wire = Wire { stream: BufReader::new(stream), port, key: Vec::new() };
        let greeting = wire.until("Z")?;
        ensure!(!wire.key.is_empty(), "{greeting:?}");
        Ok(wire)
    }

    pub fn send(&mut self, requests: &[Request]) -> anyhow::Result<()> {
        let bytes: Vec<_> = requests.iter().flat_map(Request::encode).collect();
        Ok(self.stream.get_mut().write_all(&bytes)?)
    }

    /// The replies up to one whose text begins with `last`. Each is its tag with what does not depend on the node.
    pub fn until(&mut self, last: &str) -> anyhow::Result<Vec<String>> {
        let mut replies = Vec::<String>::new();
        while replies.last().is_none_or(|reply| !reply.starts_with(last)) {
            let mut header = [0; 5];
            self.stream
                .read_exact(&mut header)
                .map_err(|it| anyhow::anyhow!("{it} after {replies:?}"))?;
            let mut body = vec![0; u32::from_be_bytes(header[1..].try_into()?) as usize - 4];
            self.stream.read_exact(&mut body)?;
            let text = String::from_utf8_lossy(&body).into_owned();
            let shown = match header[0] {
                b'E' | b'N' => {
                    text.split('\0').find_map(|it| it.strip_prefix('C')).unwrap_or_default()
                }
                // A row's description has the OIDs of tables.
                b'T' => &text[..2],
                b'K' => {
                    self.key = body;
                    continue;
                }
                _ => &text,
            };
            let shown: String = shown.chars().filter(|it| !it.is_control()).collect();
            replies.push(format!("{}{shown}", char::from(header[0])));
        }
        Ok(replies)
    }

    /// Sends requests that end with a Sync or a Query, and returns the replies with spaces between them.
    pub fn ask(&mut self, requests: &[Request]) -> anyhow::Result<String> {
        self.send(requests)?;
        Ok(self.until("Z")?.join(" "))
    }

    pub fn query(&mut self, sql: &str) -> anyhow::Result<String> {
        self.ask(&[Request::Query(sql.into())])
    }

    /// Whether a reply has arrived.
    pub fn has_reply(&mut self) -> anyhow::Result<bool> {
        let stream = self.stream.get_ref();
        stream.set_nonblocking(true)?;
        let has_reply = stream.peek(&mut [0]).is_ok();
        stream.set_nonblocking(false)?;
        Ok(has_reply)
    }

    pub fn cancel(&self) -> anyhow::Result<()> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.write_all(&[&[0, 0, 0, 16, 4, 210, 22, 46], &self.key[..]].concat())?;
        ensure!(stream.read(&mut [0])? == 0, "a cancel request has no answer");
        Ok(())
    }
}
