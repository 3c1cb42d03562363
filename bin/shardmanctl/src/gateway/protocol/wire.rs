//! Messages of PostgreSQL's protocol, in both directions. Most are passed on unread, and texts stay bytes, since they
//! are in the client's encoding.

use std::fmt;

use bytes::{BufMut, BytesMut};
use postgres_protocol::message::backend::Header;

/// PostgreSQL's limit for the length of a message.
const LONGEST: usize = 1 << 30;

/// A complete message.
#[derive(Clone, Copy)]
pub struct Message<'a> {
    pub tag: u8,
    pub body: &'a [u8],
    /// With its tag and its length.
    pub whole: &'a [u8],
}

/// The first message of `bytes`, if all of it is there.
pub fn first(bytes: &[u8]) -> Result<Option<Message<'_>>, Problem> {
    let Some(header) = Header::parse(bytes).map_err(|_| malformed())? else { return Ok(None) };
    let length = usize::try_from(header.len()).ok().filter(|it| *it <= LONGEST);
    let whole = bytes.get(..=length.ok_or_else(malformed)?);
    Ok(whole.map(|whole| Message { tag: header.tag(), body: &whole[5..], whole }))
}

/// Appends a message whose body consists of `parts`.
pub fn put(out: &mut BytesMut, tag: u8, parts: &[&[u8]]) {
    out.put_u8(tag);
    out.put_u32(4 + parts.iter().map(|part| part.len() as u32).sum::<u32>());
    parts.iter().for_each(|part| out.put_slice(part));
}

pub fn malformed() -> Problem {
    Problem::new("08P01", "invalid message format")
}

/// Reads the fields of a message's body.
#[derive(Clone, Copy)]
pub struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    pub fn bytes(&mut self, count: usize) -> Result<&'a [u8], Problem> {
        self.0.split_off(..count).ok_or_else(malformed)
    }

    /// A string, without its terminator.
    pub fn text(&mut self) -> Result<&'a [u8], Problem> {
        let end = self.0.iter().position(|byte| *byte == 0).ok_or_else(malformed)?;
        Ok(&self.bytes(end + 1)?[..end])
    }

    pub fn byte(&mut self) -> Result<u8, Problem> {
        Ok(self.bytes(1)?[0])
    }

    pub fn count(&mut self) -> Result<usize, Problem> {
        Ok(usize::from(u16::from_be_bytes([self.byte()?, self.byte()?])))
    }

    pub fn integer(&mut self) -> Result<i32, Problem> {
        Ok(i32::from_be_bytes([self.byte()?, self.byte()?, self.byte()?, self.byte()?]))
    }
}

/// The value of a parameter.
pub struct Value<'a> {
    pub bytes: &'a [u8],
    pub is_binary: bool,
}

/// A Bind message.
#[derive(Clone, Copy)]
pub struct Bind<'a> {
    pub portal: &'a [u8],
    pub statement: &'a [u8],
    /// Formats and values.
    pub rest: &'a [u8],
}

impl<'a> Bind<'a> {
    pub fn read(body: &'a [u8]) -> Result<Bind<'a>, Problem> {
        let mut fields = Fields(body);
        Ok(Bind { portal: fields.text()?, statement: fields.text()?, rest: fields.0 })
    }

    /// The value of the parameter with this index; `None` if it is null or missing.
    pub fn value(self, index: usize) -> Option<Value<'a>> {
        let mut fields = Fields(self.rest);
        let count = fields.count().ok()?;
        let formats = fields.bytes(2 * count).ok()?;
        // One format stands for all parameters.
        let is_binary = formats.get(if count == 1 { 1 } else { 2 * index + 1 }) == Some(&1);
        (index < fields.count().ok()?).then_some(())?;
        for _ in 0..index {
            let length = fields.integer().ok()?;
            fields.bytes(usize::try_from(length).unwrap_or(0)).ok()?;
        }
        let length = usize::try_from(fields.integer().ok()?).ok()?;
        Some(Value { bytes: fields.bytes(length).ok()?, is_binary })
    }

    pub fn has_values(self) -> bool {
        let mut fields = Fields(self.rest);
        let formats = fields.count().and_then(|count| fields.bytes(2 * count));
        formats.and_then(|_| fields.count()) != Ok(0)
    }
}

/// An error for a client: the gateway's own, or that of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The fields of an ErrorResponse, without the severity.
    fields: Vec<(u8, Vec<u8>)>,
    /// Whether it has ended a node's session.
    pub is_fatal: bool,
}

impl Problem {
    pub fn new(code: &str, message: impl fmt::Display) -> Problem {
        Problem { fields: Vec::new(), is_fatal: false }.with(b'C', code).with(b'M', message)
    }

    pub fn detail(self, text: impl fmt::Display) -> Problem {
        self.with(b'D', text)
    }

    pub fn hint(self, text: &str) -> Problem {
        self.with(b'H', text)
    }

    pub fn with(mut self, field: u8, text: impl fmt::Display) -> Problem {
        self.fields.push((field, text.to_string().replace('\0', "?").into_bytes()));
        self
    }

    /// Reads an ErrorResponse.
    pub fn read(body: &[u8]) -> Result<Problem, Problem> {
        let (mut fields, mut problem) = (Fields(body), Problem { fields: vec![], is_fatal: false });
        loop {
            match fields.byte()? {
                0 => return Ok(problem),
                b'S' => drop(fields.text()?),
                b'V' => problem.is_fatal = fields.text()? != b"ERROR",
                field => problem.fields.push((field, fields.text()?.to_vec())),
            }
        }
    }

    fn field(&self, wanted: u8) -> &[u8] {
        self.fields.iter().find(|(field, _)| *field == wanted).map_or(&[], |(_, text)| text)
    }

    pub fn code(&self) -> &[u8] {
        self.field(b'C')
    }

    /// Whether the server is starting, stopping or fenced.
    pub fn is_unavailability(&self) -> bool {
        self.code() == b"57P03"
    }

    /// Appends the ErrorResponse. `severity` is ERROR or FATAL.
    pub fn put(&self, severity: &str, out: &mut BytesMut) {
        let mut body = format!("S{severity}\0V{severity}\0").into_bytes();
        for (field, text) in &self.fields {
            body.push(*field);
            body.extend(text);
            body.push(0);
        }
        put(out, b'E', &[&body, b"\0"]);
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(self.field(b'M')))
    }
}
