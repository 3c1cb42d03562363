//! Sessions of recovery with all members, kept from pass to pass.

use std::time::Duration;

use cluster::NodeId;
use cluster::txn::{Answer, Gid, Listing};
use pg::Report;
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use crate::catalog::Member;
use crate::node::unconfirmed_commits::UNCONFIRMED_SETTING;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::autonomous_pool::AutonomousPool;

/// A participant younger than this is left to the backend that prepared it.
pub const GRACE: Duration = Duration::from_secs(2);
/// For logging in to a node and for each of its answers: one that is silent must
/// not keep the others waiting.
const BOUND: Duration = Duration::from_secs(3);

/// A part as its node listed it.
pub struct Prepared {
    pub node: NodeId,
    pub gid: Gid,
    /// No live backend can be expected to finish it at once.
    pub is_old: bool,
}

/// The sessions.
#[derive(Default)]
pub struct Sessions(AutonomousPool);

impl Sessions {
    /// Closes those with nodes that have left or have another address.
    pub fn keep_only(&mut self, members: &[Member]) {
        self.0.keep_only(members);
    }

    /// Lists a member's parts, and notes in the listing what decisions they still need.
    pub fn survey(
        &mut self,
        member: &Member,
        listing: &mut Listing,
    ) -> Result<Vec<Prepared>, Report> {
        let found = self.list(member)?;
        // Asked second: a node notes an unconfirmed commit before the part leaves its list.
        let question = format!(
            "SELECT pg_catalog.current_setting('{}', true)",
            UNCONFIRMED_SETTING.to_string_lossy()
        );
        if self.rows(member, &question)? == [[Some("on".to_owned())]] {
            listing.note_unconfirmed(member.id);
        }
        listing.note(member.id, found.iter().map(|part| part.gid.transaction));
        Ok(found)
    }

    /// Parts of distributed transactions that are prepared on a member.
    pub fn list(&mut self, member: &Member) -> Result<Vec<Prepared>, Report> {
        let rows = self.rows(
            member,
            &format!(
                "SELECT gid, prepared OPERATOR(pg_catalog.<=)
                     (pg_catalog.clock_timestamp() OPERATOR(pg_catalog.-) pg_catalog.make_interval(secs => {}))
                 FROM pg_catalog.pg_prepared_xacts
                 WHERE database OPERATOR(pg_catalog.=) pg_catalog.current_database()
                   AND gid OPERATOR(pg_catalog.~) '^s[cd]_'",
                GRACE.as_secs()
            ),
        )?;
        let read = |row: Vec<Option<String>>| {
            let gid = Gid::parse(row.first()?.as_deref()?)?;
            let is_old = row.get(1)?.as_deref() == Some("t");
            Some(Prepared { node: member.id, gid, is_old })
        };
        Ok(rows.into_iter().filter_map(read).collect())
    }

    /// COMMIT PREPARED or ROLLBACK PREPARED. Fine if it is finished already.
    pub fn finish(&mut self, member: &Member, gid: &Gid, verb: &str) -> Result<(), Report> {
        let gid = quote_literal(gid.to_string());
        match self.rows(member, &format!("{verb} PREPARED {gid}")) {
            // A backend was faster.
            Err(report) if report.code == PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT => Ok(()),
            other => other.map(drop),
        }
    }

    /// What a member knows of a transaction.
    pub fn ask(&mut self, member: &Member, gid: &Gid) -> Result<Answer, Report> {
        let gid = quote_literal(gid.to_string());
        let rows = self.rows(member, &format!("SELECT shardman.transaction_outcome({gid})"))?;
        let word = rows.into_iter().next().and_then(|row| row.into_iter().next().flatten());
        Ok(Answer::parse(&word.unwrap_or_default()))
    }

    fn rows(&mut self, member: &Member, sql: &str) -> Result<Vec<Vec<Option<String>>>, Report> {
        let open =
            |member: &Member| AutonomousConnection::open_member_session_within(member, BOUND);
        let session = self.0.get(member, open)?;
        let answer = session.rows(sql);
        // Whatever it was, the next request finds a session in good order.
        if answer.is_err() {
            self.0.close(member.id);
        }
        answer
    }
}

/// Whether a node is not there, rather than something being wrong with it.
pub fn is_absence(report: &Report) -> bool {
    matches!(
        report.code,
        PgSqlErrorCode::ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION
            | PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE
            | PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW
            | PgSqlErrorCode::ERRCODE_ADMIN_SHUTDOWN
            | PgSqlErrorCode::ERRCODE_CRASH_SHUTDOWN
    )
}
