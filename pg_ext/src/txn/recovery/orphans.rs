//! Parts that are prepared here and whose coordinator cannot be asked.

use cluster::NodeId;
use cluster::txn::{Answer, Gid, Verdict, decide_without_coordinator, is_committed_nowhere};
use pg::{Report, query};

use super::failover::decided_by_failover;
use super::pass::Pass;
use crate::catalog::ActingAs;
use crate::node::incarnation::is_forgotten;
use crate::node::serving;

/// Finishes the local parts whose outcome another participant knows, and records for `shardman.in_doubt` what is known
/// of the rest.
pub fn finish(pass: &mut Pass<'_>) -> Result<(), Report> {
    let mine: Vec<_> = pass.prepared.extract_if(.., |found| found.node == pass.me).collect();
    let mut notes = Vec::new();
    for found in mine.iter().filter(|found| found.is_old && found.gid.token.is_none()) {
        let coordinator = found.gid.transaction.coordinator;
        if pass.listing.has(coordinator) && pass.member(coordinator).is_some_and(|it| it.is_active)
        {
            continue;
        }
        // Before this server is recognised the metadata log does not answer it.
        if serving::is_confirmed()
            && let Some(is_committed) = decided_by_failover(&found.gid)?
        {
            pass.finish(found, if is_committed { "COMMIT" } else { "ROLLBACK" });
            continue;
        }
        if pass.listing.has(coordinator) {
            continue;
        }
        let answers = ask_others(pass, &found.gid);
        let known: Vec<_> = answers.iter().map(|(_, answer)| *answer).collect();
        match decide_without_coordinator(&known) {
            Verdict::Commit => pass.finish(found, "COMMIT"),
            Verdict::Rollback => pass.finish(found, "ROLLBACK"),
            Verdict::Wait | Verdict::Undecided => {
                let is_member = pass.member(coordinator).is_some();
                notes.push((found.gid.to_string(), describe(coordinator, is_member, &answers)));
            }
        }
    }
    write_notes(&notes)
}

/// Decides a transaction of this coordinator of which it has no row and no memory, because its data directory is a copy
/// that has replaced the node. What no participant has committed counts as committed nowhere.
pub fn decide_with_others(pass: &mut Pass<'_>, gid: &Gid) -> Verdict {
    // An unreadable file leaves the decision to an operator, as does an incarnation that never existed.
    if !is_forgotten(gid.transaction.incarnation).unwrap_or(false) {
        return Verdict::Undecided;
    }
    let answers: Vec<_> = ask_others(pass, gid).into_iter().map(|(_, answer)| answer).collect();
    match decide_without_coordinator(&answers) {
        Verdict::Undecided if is_committed_nowhere(&answers) => Verdict::Rollback,
        verdict => verdict,
    }
}

/// What the other participants say, and nodes with replicas of what the coordinator wrote. Those that
/// cannot be asked know nothing.
fn ask_others(pass: &mut Pass<'_>, gid: &Gid) -> Vec<(NodeId, Answer)> {
    let members = pass.members;
    let is_participant = |node: &NodeId| gid.participants.contains(node);
    let replica_nodes = members.iter().map(|member| member.id).filter(|node| !is_participant(node));
    let others =
        gid.participants.iter().copied().chain(replica_nodes).filter(|node| *node != pass.me);
    let others: Vec<_> = others.collect();
    others
        .iter()
        .map(|node| {
            let is_there = pass.listing.has(*node);
            let member = members.iter().find(|member| member.id == *node && is_there);
            let answer = member.and_then(|member| pass.sessions.ask(member, gid).ok());
            (*node, answer.unwrap_or(Answer::Unknown))
        })
        // A node that is no participant is not expected to know the transaction.
        .filter(|(node, answer)| is_participant(node) || *answer != Answer::Unknown)
        .collect()
}

fn describe(coordinator: NodeId, is_member: bool, answers: &[(NodeId, Answer)]) -> String {
    let missing = if is_member { "does not answer" } else { "is no member any more" };
    let mut text = format!("node {coordinator}, which decides, {missing}");
    for (node, answer) in answers {
        text.push_str(&match answer {
            Answer::Unknown => format!("; node {node} knows nothing"),
            answer => format!("; node {node}: {}", answer.as_str()),
        });
    }
    text
}

/// Makes the table hold these notes and no others, writing only what changes.
fn write_notes(notes: &[(String, String)]) -> Result<(), Report> {
    let gids: Vec<_> = notes.iter().map(|(gid, _)| gid.as_str()).collect();
    let texts: Vec<_> = notes.iter().map(|(_, known)| known.as_str()).collect();
    let _acting = ActingAs::owner_of_the_catalogs();
    query::update(
        "DELETE FROM shardman.in_doubt_note WHERE gid <> ALL ($1)",
        &[gids.clone().into()],
    )?;
    if notes.is_empty() {
        return Ok(());
    }
    query::update(
        "INSERT INTO shardman.in_doubt_note AS n
         SELECT * FROM ROWS FROM (unnest($1::text[]), unnest($2::text[])) AS w(gid, known)
         ON CONFLICT (gid) DO UPDATE SET known = excluded.known
         WHERE n.known <> excluded.known",
        &[gids.into(), texts.into()],
    )
}
