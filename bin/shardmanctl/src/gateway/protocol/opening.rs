//! Looks ahead at the messages with which a client begins a transaction, to choose its node.

use std::sync::Arc;

use bytes::BytesMut;
use cluster::gateway::Effects;

use super::routes::{Routes, Target};
use super::statements::{ClientState, Statement};
use super::text::Command;
use super::wire::{Bind, Fields, Message, Problem, first, put};

/// A node is chosen when the messages are this long, though no Sync has come.
pub const LONGEST_OPENING: usize = 64 << 10;

/// What the input of a client without a session begins with.
pub enum Opening {
    /// More has to arrive.
    Incomplete,
    /// The client says goodbye.
    End,
    /// So many bytes have been dealt with, and need no node.
    Answered(usize),
    /// So many bytes are a BEGIN. It has been answered, and is held back.
    Begin(usize, Arc<Statement>),
    Work(Work),
}

/// Messages for a node.
pub struct Work {
    pub target: Target,
    /// The first statement other than BEGIN.
    pub opener: Option<Arc<Statement>>,
    /// Whether the opener's text is among the messages, and not that of an earlier Parse.
    pub is_opener_new: bool,
    /// What the messages may do, if they run one statement of which that is known.
    pub effects: Option<Effects>,
    /// Whether the messages end with Sync, and only prepare, describe or close statements.
    pub only_prepares: bool,
}

/// Examines `input`, and answers what needs no node. `status` is that of the client's transaction.
pub fn examine(
    input: &[u8],
    status: u8,
    client: &mut ClientState,
    routes: &Routes,
    out: &mut BytesMut,
) -> Result<Opening, Problem> {
    let Some(head) = first(input)? else { return Ok(Opening::Incomplete) };
    match head.tag {
        b'X' => return Ok(Opening::End),
        // A client may send rows after its COPY has failed.
        b'd' | b'c' | b'f' | b'H' => return Ok(Opening::Answered(head.whole.len())),
        b'S' => {
            put(out, b'Z', &[&[status]]);
            return Ok(Opening::Answered(head.whole.len()));
        }
        _ => {}
    }
    let Some(messages) = messages_to_answer(input)? else { return Ok(Opening::Incomplete) };
    let batch = Batch::read(&messages, client, routes)?;
    if status == b'I'
        && let Some(begin) = batch.answer_begin(&messages, client, out)
    {
        return Ok(Opening::Begin(messages.iter().map(|it| it.whole.len()).sum(), begin));
    }
    Ok(Opening::Work(batch.work(&messages)))
}

/// The messages up to the first one for whose answer the client may wait.
fn messages_to_answer(input: &[u8]) -> Result<Option<Vec<Message<'_>>>, Problem> {
    let (mut messages, mut length) = (Vec::with_capacity(8), 0);
    while let Some(message) = first(&input[length..])? {
        messages.push(message);
        length += message.whole.len();
        if !b"PBDEC".contains(&message.tag) || length >= LONGEST_OPENING {
            return Ok(Some(messages));
        }
    }
    Ok(None)
}

/// A statement that is to run.
struct Run<'a> {
    statement: Arc<Statement>,
    bind: Option<Bind<'a>>,
    is_new: bool,
}

/// The statements of some messages, up to the first that is to run and is no BEGIN.
#[derive(Default)]
struct Batch<'a> {
    parsed: Vec<(&'a [u8], Arc<Statement>)>,
    begin: Option<Run<'a>>,
    opener: Option<Run<'a>>,
}

impl<'a> Batch<'a> {
    fn read(
        messages: &[Message<'a>],
        client: &ClientState,
        routes: &Routes,
    ) -> Result<Self, Problem> {
        let mut batch = Batch::default();
        let read = |definition| Statement::read(definition, routes, client.scope);
        for message in messages {
            let run = match message.tag {
                b'Q' => Run { statement: read(message.body)?, bind: None, is_new: true },
                b'P' => {
                    let mut fields = Fields(message.body);
                    batch.parsed.push((fields.text()?, read(fields.0)?));
                    continue;
                }
                b'B' => {
                    let bind = Bind::read(message.body)?;
                    let new = batch.parsed.iter().rfind(|(name, _)| *name == bind.statement);
                    let old = || client.statements.get(bind.statement);
                    let Some(statement) = new.map(|it| &it.1).or_else(old) else { break };
                    Run { statement: statement.clone(), bind: Some(bind), is_new: new.is_some() }
                }
                _ => continue,
            };
            if !matches!(run.statement.command(), Command::Begin(_)) {
                batch.opener = Some(run);
                break;
            }
            batch.begin = Some(run);
        }
        Ok(batch)
    }

    /// Answers the messages as a server would, if they do nothing but run a BEGIN.
    fn answer_begin(
        &self,
        messages: &[Message<'_>],
        client: &mut ClientState,
        out: &mut BytesMut,
    ) -> Option<Arc<Statement>> {
        let Run { statement, bind, is_new } = self.begin.as_ref()?;
        let Command::Begin(tag) = statement.command() else { return None };
        let tags: Vec<_> = messages.iter().map(|message| message.tag).collect();
        let Some(bind) = bind else {
            (tags == b"Q").then_some(())?;
            client.statements.remove(&b""[..]);
            put(out, b'C', &[tag.as_bytes(), b"\0"]);
            put(out, b'Z', &[b"T"]);
            return Some(statement.clone());
        };
        let is_plain = |message: &Message<'_>| match message.tag {
            b'P' => {
                *is_new
                    && (bind.statement.is_empty()
                        || !client.statements.contains_key(bind.statement))
            }
            b'D' => message.body == b"P\0",
            b'E' => message.body.starts_with(b"\0"),
            _ => true,
        };
        let is_whole = matches!(tags.strip_prefix(b"P").unwrap_or(&tags), b"BES" | b"BDES");
        let has_no_parameters = statement.definition.ends_with(b"\0\0\0") && !bind.has_values();
        (is_whole && has_no_parameters && bind.portal.is_empty() && messages.iter().all(is_plain))
            .then_some(())?;
        client.statements.insert(bind.statement.into(), statement.clone());
        for request in tags {
            match request {
                b'P' => put(out, b'1', &[]),
                b'B' => put(out, b'2', &[]),
                b'D' => put(out, b'n', &[]),
                b'E' => put(out, b'C', &[tag.as_bytes(), b"\0"]),
                _ => put(out, b'Z', &[b"T"]),
            }
        }
        Some(statement.clone())
    }

    fn work(mut self, messages: &[Message<'_>]) -> Work {
        let count = |tags: &[u8]| messages.iter().filter(|it| tags.contains(&it.tag)).count();
        let only_prepares = count(b"PDC") + 1 == messages.len() && count(b"S") == 1;
        // A client that names a statement may look up the OIDs of its description in the first node's catalogues.
        let unnamed = self.parsed.pop().filter(|(name, _)| name.is_empty() && count(b"BQ") == 0);
        let opener = self.opener.or(unnamed.map(|(_, statement)| Run {
            statement,
            bind: None,
            is_new: true,
        }));
        let (target, effects) = match &opener {
            Some(run) => run.statement.route(run.bind),
            None => (Target::FirstNode, None),
        };
        let runs_one = count(b"BQF") <= 1 + usize::from(self.begin.is_some()) && count(b"SQ") == 1;
        Work {
            target,
            is_opener_new: opener.as_ref().is_some_and(|run| run.is_new),
            opener: opener.map(|run| run.statement),
            effects: if only_prepares { Some(Effects::None) } else { effects.filter(|_| runs_one) },
            only_prepares,
        }
    }
}
