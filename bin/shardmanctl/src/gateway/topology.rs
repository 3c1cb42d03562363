//! The nodes and the shard map, which the gateway reads from one node again and again.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster::{NodeId, TableId};
use tls::driver::Config;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_postgres::Client;

use super::log;
use super::pool::Node;
use super::protocol::routes::Target;
use super::protocol::scram::Verifier;
use crate::connect;
use crate::exit::Refused;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A node without a leader may be cut off, and would never learn of a failover.
const NODES: &str = "SELECT id, connstr, state = 'active', (SELECT shardman.routing_version()),
        (SELECT leader IS NOT NULL FROM shardman.local_raft_status())
    FROM shardman.node WHERE state <> 'witness' ORDER BY id";
const PARTITIONS: &str = "SELECT DISTINCT t.group_id, b.modulus, b.remainder, b.node_id
    FROM shardman.sharded_table AS t JOIN shardman.part_bounds AS b ON b.rel::oid = t.rel ORDER BY b.modulus DESC";
const VERIFIER: &str = "SELECT rolpassword FROM pg_authid
    WHERE rolname = $1::text::name AND (rolvaliduntil IS NULL OR rolvaliduntil >= now())";

#[derive(Default)]
struct Map {
    /// By id, so that the first node comes first.
    nodes: Vec<Arc<Node>>,
    version: Option<i64>,
    /// The node for each remainder of a group's greatest modulus.
    groups: Arc<HashMap<TableId, Vec<NodeId>>>,
}

pub struct Topology {
    named: Config,
    timeout: Duration,
    pool_size: usize,
    map: RwLock<Map>,
    /// The operator's session, while there is one.
    session: watch::Sender<Option<Arc<Client>>>,
    /// Spreads the work that may go to any node.
    turn: AtomicUsize,
}

impl Topology {
    /// Reads the map from the node that was named, and keeps it up to date from then on.
    pub async fn follow(
        named: Config,
        timeout: Duration,
        pool_size: usize,
    ) -> anyhow::Result<Arc<Topology>> {
        let session = Arc::new(connect::open(&named, timeout).await?);
        let (map, turn) = Default::default();
        let shared = watch::Sender::new(Some(session.clone()));
        let topology = Arc::new(Topology { named, timeout, pool_size, map, session: shared, turn });
        let unfit =
            || Refused("the gateway needs a superuser's session on a member of a cluster".into());
        topology.read(&session).await.with_context(unfit)?;
        topology.verifier("").await.with_context(unfit)?;
        ensure!(topology.first_node().is_some(), unfit());
        tokio::spawn(topology.clone().keep_reading());
        Ok(topology)
    }

    fn map(&self) -> std::sync::RwLockReadGuard<'_, Map> {
        self.map.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn first_node(&self) -> Option<Arc<Node>> {
        self.map().nodes.first().cloned()
    }

    /// The node of the target or, if that is of no use, another. Also returns whether it is the first node.
    pub fn choose(&self, target: Target, excluded: &[NodeId]) -> Option<(Arc<Node>, bool)> {
        let map = self.map();
        let is_usable = |node: &&Arc<Node>| node.is_usable() && !excluded.contains(&node.id);
        let wanted = match target {
            Target::AnyNode => None,
            Target::FirstNode => map.nodes.first(),
            // A group that is gone may have left an ordinary table of the same name.
            Target::Key(group, hash) => {
                map.groups.get(&group).map_or(map.nodes.first(), |owners| {
                    let owner = owners[(hash % owners.len() as u64) as usize];
                    map.nodes
                        .binary_search_by_key(&owner, |node| node.id)
                        .ok()
                        .map(|at| &map.nodes[at])
                })
            }
        };
        let node = wanted.filter(is_usable).or_else(|| {
            let usable: Vec<_> = map.nodes.iter().filter(is_usable).collect();
            Some(usable[self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(usable.len())?])
        })?;
        Some((node.clone(), node.id == map.nodes[0].id))
    }

    /// The SCRAM verifier of a role, unless it has expired. Waits while no node answers, for as long as the caller does.
    pub async fn verifier(&self, role: &str) -> anyhow::Result<Option<Verifier>> {
        let mut sessions = self.session.subscribe();
        loop {
            let session = sessions.borrow_and_update().clone();
            if let Some(session) = session {
                let parameters = [&role as _];
                match timeout(self.timeout, session.query_opt(VERIFIER, &parameters)).await {
                    Ok(Ok(row)) => {
                        let stored =
                            row.map(|row| row.try_get::<_, Option<String>>(0)).transpose()?;
                        return Ok(stored.flatten().as_deref().and_then(Verifier::parse));
                    }
                    Ok(Err(error)) if error.as_db_error().is_some() && !session.is_closed() => {
                        anyhow::bail!("{}", connect::describe(&error))
                    }
                    Err(_) => continue,
                    Ok(Err(_)) => {}
                }
            }
            sessions.changed().await?;
        }
    }

    async fn keep_reading(self: Arc<Self>) {
        let (mut attempts, mut is_reported) = (0, false);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.map().nodes.iter().for_each(|node| node.close_unused_sessions());
            match self.read_somewhere(attempts).await {
                Ok(()) => is_reported = false,
                Err(error) => {
                    if !std::mem::replace(&mut is_reported, true) {
                        log(format_args!(
                            "could not read the shard map, and will ask the other nodes: {error:#}"
                        ));
                    }
                    self.session.send_replace(None);
                    attempts += 1;
                }
            }
        }
    }

    /// Without a session, each attempt tries another address.
    async fn read_somewhere(&self, attempt: usize) -> anyhow::Result<()> {
        let known = self.session.borrow().clone();
        let session = match known {
            Some(session) => session,
            None => {
                let connstr = {
                    let nodes = &self.map().nodes;
                    nodes.get(attempt % (nodes.len() + 1)).map(|node| node.connstr.clone())
                };
                let config = match connstr {
                    Some(connstr) => connect::as_user_of(&self.named, connect::parse(&connstr)?),
                    None => self.named.clone(),
                };
                let session = Arc::new(connect::open(&config, self.timeout).await?);
                self.session.send_replace(Some(session.clone()));
                session
            }
        };
        let has_leader =
            timeout(self.timeout, self.read(&session)).await.context("no answer")??;
        ensure!(has_leader, "the node knows no leader");
        Ok(())
    }

    /// Updates the map, and returns whether the node knows a leader. Otherwise only a first reading counts.
    async fn read(&self, session: &Client) -> anyhow::Result<bool> {
        let describe = |error| anyhow::anyhow!("{}", connect::describe(&error));
        let rows = session.query_typed(NODES, &[]).await.map_err(describe)?;
        let first = rows.first().context("the server is not a member of a cluster")?;
        let (version, has_leader): (_, bool) = (Some(first.try_get(3)?), first.try_get(4)?);
        let (known, mut groups) = {
            let map = self.map();
            (map.version, map.groups.clone())
        };
        if !has_leader && known.is_some() {
            return Ok(false);
        }
        if version != known {
            groups = Arc::new(read_groups(
                &session.query_typed(PARTITIONS, &[]).await.map_err(describe)?,
            )?);
        }
        let mut nodes = Vec::new();
        for row in &rows {
            let node = self.node(NodeId::from_argument(row.try_get(0)?), row.try_get(1)?)?;
            node.set_up(row.try_get(2)?);
            nodes.push(node);
        }
        let mut map = self.map.write().unwrap_or_else(PoisonError::into_inner);
        let is_gone = |old: &&Arc<Node>| !nodes.iter().any(|node| Arc::ptr_eq(node, old));
        map.nodes.iter().filter(is_gone).for_each(|old| old.set_up(false));
        *map = Map { nodes, version, groups };
        Ok(has_leader)
    }

    /// The node as it is known, unless it is new or has another address.
    fn node(&self, id: NodeId, connstr: &str) -> anyhow::Result<Arc<Node>> {
        if let Some(known) = self.map().nodes.iter().find(|it| it.id == id && it.connstr == connstr)
        {
            return Ok(known.clone());
        }
        let address = connect::host_and_port(&connect::parse(connstr)?);
        Ok(Arc::new(Node::new(id, connstr.to_owned(), address, self.pool_size)))
    }
}

/// The rows of [`PARTITIONS`] begin with the greatest modulus of each group, which the others divide.
fn read_groups(rows: &[tokio_postgres::Row]) -> anyhow::Result<HashMap<TableId, Vec<NodeId>>> {
    let mut groups = HashMap::new();
    for row in rows {
        let number = |at| anyhow::Ok(usize::try_from(row.try_get::<_, i32>(at)?)?);
        let (group, modulus) = (TableId(row.try_get::<_, i64>(0)?.try_into()?), number(1)?.max(1));
        let owner = NodeId::from_argument(row.try_get(3)?);
        let owners: &mut Vec<_> = groups.entry(group).or_insert_with(|| vec![owner; modulus]);
        owners.iter_mut().skip(number(2)?).step_by(modulus).for_each(|it| *it = owner);
    }
    Ok(groups)
}
