//! Questions to a cluster, asked of any one node.
//!
//! - [`overview`]: the cluster as one node sees it;
//! - [`nodes`]: the nodes and whether they answer;
//! - [`tables`]: sharded tables and the nodes of their partitions;
//! - [`check()`]: whether each node reaches each other one;
//! - [`verify()`]: whether the rows that must be equal are.

mod check;
mod member;
mod nodes;
mod overview;
mod removal;
mod tables;
mod verify;

use tokio_postgres::types::ToSql;

use crate::cli::{AcceptArguments, MoveArguments, RmArguments, Target, VerifyArguments};
use crate::connect;
use crate::output::Output;
pub use member::Member;

/// `shardmanctl status`.
pub fn status(target: &Target, output: Output) -> anyhow::Result<()> {
    connect::runtime()?.block_on(async {
        let member = open(target).await?;
        overview::show(&member, output).await
    })
}

/// `shardmanctl check`.
pub fn check(target: &Target, output: Output) -> anyhow::Result<()> {
    connect::runtime()?.block_on(async {
        let member = open(target).await?;
        check::check(&member, output).await
    })
}

/// `shardmanctl verify`.
pub fn verify(arguments: &VerifyArguments, output: Output) -> anyhow::Result<()> {
    connect::runtime()?.block_on(async {
        let member = open(&arguments.target).await?;
        verify::verify(&member, arguments, output).await
    })
}

/// `shardmanctl nodes rm`.
pub fn remove_node(arguments: &RmArguments, output: Output) -> anyhow::Result<()> {
    connect::runtime()?.block_on(async {
        let member = open(&arguments.target).await?;
        removal::remove(&member, arguments.id, arguments.force, output).await
    })
}

/// `shardmanctl nodes move`.
pub fn move_node(arguments: &MoveArguments, output: Output) -> anyhow::Result<()> {
    let sql = "SELECT shardman.set_node_address($1, $2)";
    change(&arguments.target, sql, &[&arguments.id, &arguments.to], output)
}

/// `shardmanctl nodes accept`.
pub fn accept_node(arguments: &AcceptArguments, output: Output) -> anyhow::Result<()> {
    change(&arguments.target, "SELECT shardman.accept_node($1)", &[&arguments.id], output)
}

/// Calls a function that changes the cluster, and then prints the nodes.
fn change(
    target: &Target,
    sql: &str,
    parameters: &[&(dyn ToSql + Sync)],
    output: Output,
) -> anyhow::Result<()> {
    connect::runtime()?.block_on(async {
        let member = open(target).await?;
        member.call(sql, parameters).await?;
        let nodes = nodes::read(&member).await?;
        output.print(&nodes, |nodes| nodes::render(nodes).to_string())
    })
}

/// `shardmanctl nodes`.
pub fn nodes(target: &Target, output: Output) -> anyhow::Result<()> {
    connect::runtime()?.block_on(async {
        let member = open(target).await?;
        let nodes = nodes::read(&member).await?;
        output.print(&nodes, |nodes| nodes::render(nodes).to_string())
    })
}

/// `shardmanctl tables`.
pub fn tables(target: &Target, output: Output) -> anyhow::Result<()> {
    connect::runtime()?.block_on(async {
        let member = open(target).await?;
        let tables = tables::read(&member).await?;
        output.print(&tables, |tables| tables::render(tables))
    })
}

/// A session with the node that was named.
pub async fn open(target: &Target) -> anyhow::Result<Member> {
    Member::open(target.config()?, target.connect_timeout).await
}
