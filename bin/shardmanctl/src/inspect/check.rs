//! `shardmanctl check`: whether each node reaches each other one, and what else is wrong.

use anyhow::bail;
use cluster::sizing::Load;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::member::Member;
use crate::certificates;
use crate::connect;
use crate::output::{Output, table};

/// The connection from one node to another.
#[derive(Serialize)]
struct Link {
    from: i32,
    to: i32,
    /// Why the connection fails, if it does.
    reason: Option<String>,
    hint: Option<String>,
}

#[derive(Serialize)]
struct Findings {
    links: Vec<Link>,
    /// The problems that do not concern links, one line each.
    troubles: Vec<String>,
}

/// What a node reports about itself.
#[derive(Deserialize)]
struct Seen {
    to_node_id: i32,
    reason: Option<String>,
    hint: Option<String>,
}

/// Prints the findings, and fails if something is wrong.
pub async fn check(member: &Member, output: Output) -> anyhow::Result<()> {
    let links = links(member).await?;
    let mut troubles = health(member).await?;
    troubles.extend(sizes(member).await?);
    troubles.extend(certificates(member).await?);
    let findings = Findings { links, troubles };
    output.print(&findings, render)?;
    let broken = findings.links.iter().filter(|link| link.reason.is_some()).count();
    match (broken, findings.troubles.len()) {
        (0, 0) => Ok(()),
        (broken, others) => {
            bail!("{broken} links between nodes fail, and {others} other things are wrong")
        }
    }
}

/// The links as each node sees them. A node that is unreachable from `member` is queried directly.
async fn links(member: &Member) -> anyhow::Result<Vec<Link>> {
    let mut links = Vec::new();
    for row in member.rows("SELECT node_id, to_node_id, reason, hint FROM shardman.links").await? {
        let (from, to) = (row.try_get(0)?, row.try_get(1)?);
        links.push(Link { from, to, reason: row.try_get(2)?, hint: row.try_get(3)? });
    }
    for row in member.rows("SELECT id, connstr FROM shardman.nodes").await? {
        let (id, connstr): (i32, String) = (row.try_get(0)?, row.try_get(1)?);
        if links.iter().any(|link| link.from == id) {
            continue;
        }
        match seen_by(member, &connstr).await {
            Ok(seen) => links.extend(seen.into_iter().map(|it| Link {
                from: id,
                to: it.to_node_id,
                reason: it.reason,
                hint: it.hint,
            })),
            Err(error) => links.push(Link {
                from: id,
                to: id,
                reason: Some(format!("it cannot be asked: {error:#}")),
                hint: Some(format!("Call shardmanctl check on the machine of node {id}.")),
            }),
        }
    }
    links.sort_by_key(|link| (link.from, link.to));
    Ok(links)
}

async fn seen_by(member: &Member, connstr: &str) -> anyhow::Result<Vec<Seen>> {
    let config = connect::as_user_of(&member.config, connect::parse(connstr)?);
    let other = Member::open(config, member.connect_timeout).await?;
    let seen: String = other.one("SELECT shardman.local_links()::text").await?.try_get(0)?;
    Ok(serde_json::from_str(&seen)?)
}

async fn health(member: &Member) -> anyhow::Result<Vec<String>> {
    let sql = "SELECT \"check\" || ': ' || detail FROM shardman.health() WHERE NOT ok";
    member.rows(sql).await?.iter().map(|row| Ok(row.try_get(0)?)).collect()
}

/// Reports the settings that are too low for the number of connections of their server.
async fn sizes(member: &Member) -> anyhow::Result<Vec<String>> {
    let sql = "SELECT n.node_id, (n.answer->'sizes')::text, (SELECT count(*) FROM shardman.nodes),
                      (SELECT count(*) FROM shardman.logs)
               FROM shardman.on_all_nodes('health') AS n";
    let mut troubles = Vec::new();
    for row in member.rows(sql).await? {
        let id: i32 = row.try_get(0)?;
        let Some(present) = row.try_get::<_, Option<String>>(1)? else { continue };
        let present: Value = serde_json::from_str(&present)?;
        let count = |at| anyhow::Ok(u32::try_from(row.try_get::<_, i64>(at)?)?);
        let number = |name: &str| present[name].as_str().and_then(|value| value.parse().ok());
        troubles.extend(too_small(id, count(2)?, count(3)?, number));
    }
    Ok(troubles)
}

fn too_small(id: i32, nodes: u32, logs: u32, present: impl Fn(&str) -> Option<u32>) -> Vec<String> {
    /// Room for fewer clients than this is unlikely to be intended.
    const FEW: u32 = 5;
    let Some(connections) = present("max_connections") else { return Vec::new() };
    let load = Load::of_connections(nodes, logs, connections);
    if load.clients < FEW {
        let wanted = Load { clients: FEW, ..load }.size("max_connections");
        let wanted = wanted.map_or(0, |size| size.recommended);
        return vec![format!(
            "settings: node {id} has max_connections = {connections}, which is room for {} clients of each node; {wanted} are for {FEW}",
            load.clients
        )];
    }
    let sizes = load.sizes().into_iter();
    let lacking = sizes.filter_map(|size| {
        let value = present(size.name).filter(|value| *value < size.recommended)?;
        Some(format!("settings: node {id} has {} = {value}; set {}", size.name, size.recommended))
    });
    lacking.collect()
}

async fn certificates(member: &Member) -> anyhow::Result<Vec<String>> {
    let soon = certificates::SOON.as_secs();
    let sql = format!(
        "SELECT format('certificate: that of node %s ends on %s; run shardmanctl certificate there',
                       node_id, certificate_end::date)
         FROM shardman.servers WHERE certificate_end < now() + interval '{soon} s' ORDER BY node_id"
    );
    member.rows(&sql).await?.iter().map(|row| Ok(row.try_get(0)?)).collect()
}

fn render(findings: &Findings) -> String {
    let mut rows = table(&["from", "to", "link", "what mends it"]);
    for link in &findings.links {
        let reason = link.reason.as_deref().unwrap_or("works");
        let hint = link.hint.as_deref().unwrap_or("");
        rows.add_row([&link.from.to_string(), &link.to.to_string(), reason, hint]);
    }
    let mut text = rows.to_string();
    for trouble in &findings.troubles {
        text.push_str(&format!("\n{trouble}"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_to_fit_the_connections_of_their_server() {
        let fine = |name: &str| match name {
            "max_connections" | "max_prepared_transactions" => Some(220),
            _ => Some(1000),
        };
        assert_eq!(too_small(1, 3, 0, fine), Vec::<String>::new());
        let few = |name: &str| if name == "max_worker_processes" { Some(8) } else { fine(name) };
        let found = too_small(2, 3, 1, few).concat();
        assert!(found.contains("node 2 has max_worker_processes = 8; set 17"), "{found}");
        let crowded = |name: &str| if name == "max_connections" { Some(30) } else { fine(name) };
        assert!(too_small(1, 3, 0, crowded).concat().contains("room for"));
    }
}
