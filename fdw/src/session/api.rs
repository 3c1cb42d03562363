//! Remote commands for the rest of the extension, in the same remote
//! transactions that foreign scans and modifications use.

use std::rc::Rc;
use std::time::{Duration, Instant};

use cluster::NodeId;
use pg::error::ErrorFields;
use pg::{Error, SqlState, emit, quietly};

use super::exchange::collect_until;
use super::{Request, Slot, Statement, Target, acquire, collect, idle, opening, registry};

/// The session with one node.
pub struct Remote {
    pub(super) slot: Rc<Slot>,
}

/// An open session of this backend.
pub struct OpenSession {
    /// The name of the node or foreign server.
    pub name: String,
    /// The node, unless it is a foreign server.
    pub node: Option<NodeId>,
    /// False if the session will be reopened, because it was lost or its server or user mapping has changed.
    pub is_valid: bool,
    /// Whether the session takes part in the current transaction.
    pub in_transaction: bool,
}

/// The sessions of this backend that are open.
pub fn open_sessions() -> Result<Vec<OpenSession>, Error> {
    let mut open = Vec::new();
    for slot in registry::slots() {
        // Looked up before the lease is taken: the catalogues may raise.
        let generation = match slot.target {
            Target::Server { server, .. } if !server_exists(server) => None,
            // A user mapping that is gone raises.
            target => quietly(|| opening::destination(target)).ok().map(|d| d.generation),
        };
        if let Some(session) = slot.try_lease()? {
            open.push(OpenSession {
                name: session.name.to_string(),
                node: session.node,
                is_valid: generation == Some(session.generation)
                    && session.connection.lost().is_none(),
                in_transaction: session.depth > 0,
            });
        }
    }
    Ok(open)
}

#[allow(unsafe_code)]
fn server_exists(server: pgrx::pg_sys::Oid) -> bool {
    const MISSING_OK: u32 = 1;
    // SAFETY: the lookup takes any OID, and its result is only compared with null.
    unsafe { !pgrx::pg_sys::GetForeignServerExtended(server, MISSING_OK as u16).is_null() }
}

/// Closes the sessions with one node or server, or with all. Those that are part of the current transaction or hold
/// advisory locks stay, with a warning. Returns whether one was closed.
pub fn disconnect(name: Option<&str>) -> Result<bool, Error> {
    idle::begin_use();
    let mut closed = false;
    for slot in registry::slots() {
        let Some(session) = slot.try_lease()? else { continue };
        if name.is_some_and(|name| *name != *session.name) {
            continue;
        }
        if session.depth > 0 || session.has_to_stay {
            let message = format!("the session with \"{}\" stays open: it is in use", session.name);
            drop(session);
            emit(&ErrorFields::warning(SqlState::WRONG_STATE, message));
            continue;
        }
        session.discard();
        closed = true;
    }
    Ok(closed)
}

/// The session with a node, opened if need be. Its transaction begins with the
/// first command.
pub fn for_node(node: NodeId) -> Result<Remote, Error> {
    Ok(Remote { slot: acquire(Target::Node(node))? })
}

fn slot_of(node: NodeId) -> Option<Rc<Slot>> {
    registry::slots().into_iter().find(|slot| slot.target == Target::Node(node))
}

/// Whether the session with a node is still the one with this [`Remote::id`], and has not been seen to end.
pub fn is_open(node: NodeId, id: u64) -> bool {
    slot_of(node).is_some_and(|slot| match slot.try_lease() {
        Ok(Some(mut session)) => session.id == id && session.connection.check_alive(),
        Ok(None) => false,
        // It is being used at this moment.
        Err(_) => true,
    })
}

/// Whether the session with this [`Remote::id`] answers in time; it is given up if not. The node does
/// not become a participant of the transaction.
pub fn answers(node: NodeId, id: u64) -> Result<bool, Error> {
    /// Any statement would need an effective user, which the node forgets at a rollback.
    const PING: &str = "";
    const PING_TIMEOUT: Duration = Duration::from_secs(5);
    idle::begin_use();
    let Some(slot) = slot_of(node).filter(|_| is_open(node, id)) else { return Ok(false) };
    let ticket = slot.lease()?.simple(PING)?;
    match collect_until(&slot, ticket, PING, Instant::now() + PING_TIMEOUT) {
        Ok(_) => Ok(true),
        Err(Error::ConnectionLost { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether a node that is marked down [`answers`] all the same. A new session is not worth a long wait: the node may
/// be frozen.
pub fn is_back(node: NodeId) -> Result<bool, Error> {
    const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
    registry::open_all_until(&[Target::Node(node)], Some(Instant::now() + CONNECT_TIMEOUT))?;
    let Some(slot) = slot_of(node) else { return Ok(false) };
    if slot.take_failure().is_some() {
        return Ok(false);
    }
    let id = slot.try_lease()?.map(|session| session.id);
    id.map_or(Ok(false), |id| answers(node, id))
}

/// The other nodes on which the running transaction is open, so that it may hold locks there.
pub fn nodes_in_transaction() -> Vec<NodeId> {
    let node = |slot: Rc<Slot>| match slot.target {
        Target::Node(node) => Some(node),
        _ => None,
    };
    registry::participants().into_iter().filter_map(node).collect()
}

/// The nodes on which the running transaction has written.
pub fn node_writers() -> Vec<NodeId> {
    let writer = |slot: Rc<Slot>| match slot.try_lease() {
        Ok(Some(session)) if session.wrote => session.node,
        _ => None,
    };
    registry::participants().into_iter().filter_map(writer).collect()
}

/// Returns those of `nodes` that are unreachable, and opens sessions with the others in parallel. It is an error if a
/// session with an open transaction is lost.
pub fn unreachable(nodes: &[NodeId]) -> Result<Vec<NodeId>, Error> {
    let targets: Vec<Target> = nodes.iter().map(|n| Target::Node(*n)).collect();
    registry::open_all(&targets)?;
    let mut missing = Vec::new();
    for node in nodes {
        match acquire(Target::Node(*node)) {
            Ok(_) => {}
            Err(Error::CouldNotConnect { .. }) => missing.push(*node),
            Err(e) => return Err(e),
        }
    }
    Ok(missing)
}

/// Runs commands on several nodes at once: connected to all, sent to all, then collected in
/// order. Each becomes a writing participant. The first error is returned, with
/// the other replies left to the transaction's end.
pub fn execute_on_all(nodes: &[NodeId], sql: &str) -> Result<(), Error> {
    execute_on_all_beside(nodes, sql, || Ok(()))
}

/// Like [`execute_on_all`], but runs `meanwhile` locally while the nodes work. Its error takes precedence.
pub fn execute_on_all_beside<E: From<Error>>(
    nodes: &[NodeId],
    sql: &str,
    meanwhile: impl FnOnce() -> Result<(), E>,
) -> Result<(), E> {
    let targets: Vec<Target> = nodes.iter().map(|n| Target::Node(*n)).collect();
    registry::open_all(&targets)?;
    let remotes = nodes.iter().map(|n| for_node(*n)).collect::<Result<Vec<_>, _>>()?;
    let mut sent = Vec::with_capacity(remotes.len());
    for remote in &remotes {
        sent.push((remote, remote.send(sql)?));
    }
    meanwhile()?;
    for (remote, ticket) in sent {
        collect(&remote.slot, ticket, sql)?;
    }
    Ok(())
}

impl Remote {
    /// Runs one or more commands by the simple protocol; the node becomes a
    /// writing participant. Returns the last command's tag.
    pub fn execute(&self, sql: &str) -> Result<String, Error> {
        let ticket = self.send(sql)?;
        Ok(collect(&self.slot, ticket, sql)?.tag.unwrap_or_default())
    }

    /// Runs a query with parameters and returns all rows as text. Does not make
    /// the node a writer; see [`Remote::mark_writer`].
    pub fn query(
        &self,
        sql: &str,
        parameters: &[Option<&str>],
    ) -> Result<Vec<Vec<Option<String>>>, Error> {
        let statement = Statement {
            sql: sql.as_bytes().into(),
            types: vec![0; parameters.len()].into(),
            parameter_formats: vec![0; parameters.len()].into(),
            // A single format code applies to all columns.
            result_formats: Rc::new([0]),
            is_kept: true,
        };
        let mut wire = Vec::new();
        for parameter in parameters {
            match parameter {
                None => wire.extend_from_slice(&(-1i32).to_be_bytes()),
                Some(text) => {
                    wire.extend_from_slice(&(text.len() as i32).to_be_bytes());
                    wire.extend_from_slice(text.as_bytes());
                }
            }
        }
        let request = Request::new(&statement, &wire);
        self.slot.enter_for(statement.style())?.holds = true;
        let ticket = self.slot.send(&request)?;
        Ok(collect(&self.slot, ticket, sql)?.rows.to_text())
    }

    /// An id that is unique among all sessions that this backend has had.
    pub fn id(&self) -> Result<u64, Error> {
        Ok(self.slot.lease()?.id)
    }

    /// Sets whether the session must stay open, because it holds session-level state on the node.
    pub fn keep(&self, has_to_stay: bool) -> Result<(), Error> {
        self.slot.lease()?.has_to_stay = has_to_stay;
        Ok(())
    }

    /// Declares that the remote transaction writes: it takes part in two-phase
    /// commit.
    pub fn mark_writer(&self) -> Result<(), Error> {
        self.slot.enter()?.wrote = true;
        Ok(())
    }

    fn send(&self, sql: &str) -> Result<u64, Error> {
        let mut session = self.slot.enter()?;
        session.wrote = true;
        session.simple(sql)
    }
}
