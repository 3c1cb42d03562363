//! Whether this node reaches the others.

use std::time::Instant;

use cluster::conninfo;
use cluster::links::{End, Explanation, Failure, explain};
use pg::{OrRaise, Report};
use pgrx::prelude::*;
use serde_json::json;

use super::autonomous::AutonomousConnection;
use crate::catalog::{Member, registry};
use crate::node::address::Address;
use crate::node::identity::my_identity_if_any;
use crate::timeouts::{ALL_LINKS_CHECK_TIMEOUT, LINK_CHECK_MAX_TIMEOUT, LINK_CHECK_MIN_TIMEOUT};

/// Opens a new connection to each node, this one too, and explains each failure.
#[pg_extern(sql = false)]
fn local_links() -> pgrx::JsonB {
    let Some(identity) = my_identity_if_any().or_raise() else { return pgrx::JsonB(json!([])) };
    let registry = registry().or_raise();
    let members = registry.members();
    let deadline = Instant::now() + ALL_LINKS_CHECK_TIMEOUT;
    let tried = members.iter().enumerate().map(|(at, member)| {
        let left = deadline.saturating_duration_since(Instant::now());
        let share = left / u32::try_from(members.len() - at).unwrap_or(1);
        let session = AutonomousConnection::to_member(
            member,
            share.clamp(LINK_CHECK_MIN_TIMEOUT, LINK_CHECK_MAX_TIMEOUT),
        );
        let explanation =
            session.err().map(|report| explain_failure(identity.node_id.0, member, &report));
        let (reason, hint) = explanation.map(|it| (it.reason, it.hint)).unzip();
        json!({"to_node_id": member.id.0, "reason": reason, "hint": hint})
    });
    pgrx::JsonB(tried.collect())
}

fn explain_failure(from: u32, member: &Member, report: &Report) -> Explanation {
    let failure = Failure {
        code: report.first_code(),
        text: report.detail.clone().unwrap_or_else(|| report.message.clone()),
    };
    let sslmode = conninfo::value(&member.connstr, "sslmode").ok().flatten();
    match Address::parse(&member.connstr) {
        Ok(Address { host, port, dbname, .. }) => {
            let is_encrypted = sslmode.is_some_and(|mode| mode != "disable");
            let to = End { id: member.id.0, host, port, database: dbname, is_encrypted };
            explain(from, &to, &failure)
        }
        Err(report) => Explanation { reason: report.message, hint: String::new() },
    }
}
