//! Forms a cluster of running servers: creates the extension, founds the cluster on the first node, adds the others,
//! and waits until every node sees every node as active.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use tokio_postgres::Client;

use super::cluster::Cluster;
use super::state::Node;
use crate::connect;
use crate::output::Output;

/// The polling interval for catalog views, which have no event to wait for.
const POLL: Duration = Duration::from_millis(100);
const CONNECT_BOUND: Duration = Duration::from_secs(10);

/// Joins every server that is not a member yet and waits until every node sees
/// all of them as active. Repeating it is harmless.
pub fn form(cluster: &mut Cluster, output: Output, timeout: Duration) -> anyhow::Result<()> {
    let deadline = Instant::now() + timeout;
    connect::runtime()?.block_on(async {
        let removed = removed_members(cluster).await?;
        for index in 0..cluster.state.nodes.len() {
            let node = &cluster.state.nodes[index];
            if node.member_id.is_some() {
                continue;
            }
            let number = node.number;
            let joined = join(cluster, index, &removed, output, deadline).await;
            let id = joined.with_context(|| {
                // Print the log before the error, which should be the last thing that the user reads.
                let tail = cluster.server(node).log_tail();
                eprintln!("the log of node {number} ends with\n{tail}");
                format!("node {number} did not become a member")
            })?;
            cluster.state.nodes[index].member_id = Some(id);
            cluster.state.save(&cluster.dir)?;
        }
        let members: Vec<_> = members(cluster, &removed).collect();
        for node in &members {
            wait_until_all_are_active(cluster, node, members.len(), deadline).await?;
        }
        Ok(())
    })
}

fn members<'a>(cluster: &'a Cluster, removed: &[i32]) -> impl Iterator<Item = &'a Node> {
    cluster
        .state
        .nodes
        .iter()
        .filter(|node| node.member_id.is_some_and(|id| !removed.contains(&id)))
}

/// The ids of the servers that were removed from the cluster. One that was down then still lists itself, so the others
/// decide.
async fn removed_members(cluster: &Cluster) -> anyhow::Result<Vec<i32>> {
    let joined = || cluster.state.nodes.iter().filter_map(|node| Some((node, node.member_id?)));
    let mut lists = Vec::new();
    for (node, id) in joined() {
        let (client, statement) = (session(node).await?, "SELECT id FROM shardman.node");
        let rows = bounded(Instant::now() + CONNECT_BOUND, statement, client.query(statement, &[]))
            .await?;
        let listed = rows.iter().map(|row| row.try_get(0)).collect::<Result<Vec<i32>, _>>()?;
        lists.extend(listed.contains(&id).then_some((id, listed)));
    }
    let is_member = |id: i32| {
        let others = || lists.iter().filter(|(of, _)| *of != id);
        2 * others().filter(|(_, listed)| listed.contains(&id)).count() >= others().count()
    };
    Ok(joined().map(|(_, id)| id).filter(|id| !is_member(*id)).collect())
}

/// Makes the server at `index` a member: founds the cluster if it is the first.
async fn join(
    cluster: &Cluster,
    index: usize,
    removed: &[i32],
    output: Output,
    deadline: Instant,
) -> anyhow::Result<i32> {
    let node = &cluster.state.nodes[index];
    let client = session(node).await?;
    create_extension(&client).await?;
    if let Some(id) = own_id(&client).await {
        return Ok(id);
    }
    let founder = members(cluster, removed).next();
    let (through, statement, argument) = match founder {
        None => {
            output.progress("founding the cluster on node 1 …");
            (node, "SELECT shardman.create_cluster($1)", cluster.state.address(node))
        }
        Some(member) => {
            output.progress(&format!("joining node {} …", node.number));
            (
                member,
                "SELECT shardman.add_node($1)",
                format!("{} user=postgres", cluster.state.address(node)),
            )
        }
    };
    let client = session(through).await?;
    let row = bounded(deadline, statement, client.query_one(statement, &[&argument])).await?;
    row.try_get(0).context("the node's id is not an integer")
}

async fn create_extension(client: &Client) -> anyhow::Result<()> {
    let statement = "CREATE EXTENSION IF NOT EXISTS shardman";
    client.batch_execute(statement).await.map_err(|error| {
        anyhow::anyhow!("could not create the extension: {}", connect::describe(&error))
    })
}

/// The node's id if it is a member already. Before that the function may
/// answer NULL or refuse; both mean no.
async fn own_id(client: &Client) -> Option<i32> {
    let row = client.query_one("SELECT shardman.my_id()", &[]).await.ok()?;
    row.try_get(0).ok()
}

async fn wait_until_all_are_active(
    cluster: &Cluster,
    node: &Node,
    members: usize,
    deadline: Instant,
) -> anyhow::Result<()> {
    let expected = i64::try_from(members).context("too many nodes")?;
    let mut client = None;
    loop {
        let seen = view_of(node, &mut client).await;
        if matches!(seen, Ok((count, true)) if count == expected) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let tail = cluster.server(node).log_tail();
            let number = node.number;
            match seen {
                Ok((count, knows_leader)) => bail!(
                    "node {number} sees {count} of {expected} nodes as active and {} leader; its \
                     log ends with\n{tail}",
                    if knows_leader { "a" } else { "no" }
                ),
                Err(error) => {
                    bail!("node {number} does not answer: {error:#}; its log ends with\n{tail}")
                }
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

/// How many nodes `node` sees as active, and whether it knows a leader, without which no metadata can change.
/// `kept` holds the session from one call to the next, unless it fails.
async fn view_of(node: &Node, kept: &mut Option<Client>) -> anyhow::Result<(i64, bool)> {
    let client = match kept.take() {
        Some(client) => client,
        None => session(node).await?,
    };
    let statement = "SELECT count(*) FILTER (WHERE state = 'active'), \
         (SELECT count(leader) > 0 FROM shardman.raft_status) FROM shardman.nodes";
    let query = client.query_one(statement, &[]);
    let row = bounded(Instant::now() + CONNECT_BOUND, statement, query).await?;
    *kept = Some(client);
    Ok((
        row.try_get(0).context("the count is not an integer")?,
        row.try_get(1).context("whether there is a leader is not a boolean")?,
    ))
}

async fn session(node: &Node) -> anyhow::Result<Client> {
    connect::open(&connect::parse(&node.connstr())?, CONNECT_BOUND).await
}

async fn bounded<T>(
    deadline: Instant,
    statement: &str,
    work: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> anyhow::Result<T> {
    match tokio::time::timeout_at(deadline.into(), work).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => bail!("{statement}: {}", connect::describe(&error)),
        Err(_) => bail!("{statement}: no answer in time"),
    }
}
