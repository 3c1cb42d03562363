//! Sessions of recovery with all members, kept from pass to pass.

use cluster::recovery::Prepared;
use cluster::txn::{Answer, Gid};
use pg::Report;
use pgrx::prelude::*;

use crate::catalog::Member;
use crate::node::unconfirmed_commits::UNCONFIRMED_SETTING;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::autonomous_pool::AutonomousPool;
use crate::rpc::query::{RemoteQuery, Reply};
use crate::timeouts::{RECOVERY_GRACE_PERIOD, RECOVERY_NODE_TIMEOUT};

/// The connections of recovery with the members.
#[derive(Default)]
pub struct Sessions(AutonomousPool);

impl Sessions {
    /// Closes the connections with nodes that have left or have another address.
    pub fn keep_only(&mut self, members: &[Member]) {
        self.0.keep_only(members);
    }

    /// Whether a part that the member's server does not list may turn out to be prepared. A standby lists none until
    /// its promotion has ended, although it has the node's address before.
    pub fn may_omit_parts(&mut self, member: &Member) -> Result<bool, Report> {
        let setting = UNCONFIRMED_SETTING.to_string_lossy().into_owned();
        let sql = "SELECT pg_catalog.pg_is_in_recovery() OR pg_catalog.current_setting($1, true)::boolean IS TRUE";
        self.run(member, RemoteQuery::new(sql, &[&setting]))?.one()
    }

    /// Parts of distributed transactions that are prepared on a member.
    pub fn list(&mut self, member: &Member) -> Result<Vec<Prepared>, Report> {
        let rows = self.run(
            member,
            RemoteQuery::new(
                "SELECT gid, prepared OPERATOR(pg_catalog.<=)
                     (pg_catalog.clock_timestamp() OPERATOR(pg_catalog.-) pg_catalog.make_interval(secs => $1))
                 FROM pg_catalog.pg_prepared_xacts
                 WHERE database OPERATOR(pg_catalog.=) pg_catalog.current_database()
                   AND gid OPERATOR(pg_catalog.~) '^s[cd]_'",
                &[&RECOVERY_GRACE_PERIOD.as_secs()],
            ),
        )?;
        // A user's own prepared transaction may have the prefix, too.
        let read = |(gid, is_old): (String, bool)| {
            Some(Prepared { node: member.id, gid: Gid::parse(&gid)?, is_old })
        };
        Ok(rows.all()?.into_iter().filter_map(read).collect())
    }

    /// Runs COMMIT PREPARED or ROLLBACK PREPARED on a member. Succeeds if the part is finished already.
    pub fn finish(&mut self, member: &Member, gid: &Gid, commits: bool) -> Result<(), Report> {
        let verb = if commits { "COMMIT" } else { "ROLLBACK" };
        match self
            .run(member, RemoteQuery::new(&format!("{verb} PREPARED $1"), &[&gid.to_string()]))
        {
            // A backend was faster.
            Err(report) if report.code == PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT => Ok(()),
            other => other.map(drop),
        }
    }

    /// What a member knows of a transaction.
    pub fn ask(&mut self, member: &Member, gid: &Gid) -> Result<Answer, Report> {
        let reply =
            self.run(member, RemoteQuery::call("transaction_outcome", &[&gid.to_string()]))?;
        Ok(Answer::parse(&reply.one::<String>()?))
    }

    fn run(&mut self, member: &Member, query: RemoteQuery<'_>) -> Result<Reply, Report> {
        let open = |member: &Member| AutonomousConnection::to_member(member, RECOVERY_NODE_TIMEOUT);
        let session = self.0.get(member, open)?;
        let answer = session.ask(query);
        // After any error the next request gets a new connection.
        if answer.is_err() {
            self.0.close(member.id);
        }
        answer
    }
}
