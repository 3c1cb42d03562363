//! Autonomous connections: queries on another server outside of the current transaction.

use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::ddl::NodeCommand;
use cluster::metadata::NodeRecord;
use fdw::session::{AutonomousConnection as Connection, Login};
use pg::json::to_json;
use pg::rows::TextRow;
use pg::{Report, session};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::node_session::{APPLY, EFFECTIVE_USER};
use crate::catalog::Member;
use crate::node::address::Address;
use crate::node::credential::credentials;
use crate::node::identity::my_identity;
use crate::node::session_kind::NODE_ROLE;

/// A connection to another server that takes no part in the current transaction.
pub struct AutonomousConnection {
    connection: Connection,
}

impl AutonomousConnection {
    /// Logs in as the address says; by default as the user who asks.
    pub fn open(address: &Address) -> Result<Self, Report> {
        Self::open_within(address, None)
    }

    /// Logs in as [`Self::open`] does. `timeout` applies to the login and to each query.
    pub fn open_within(address: &Address, timeout: Option<Duration>) -> Result<Self, Report> {
        let user = address.user.clone().unwrap_or_else(session::current_user);
        let mut passwords: Vec<_> = address.password.clone().into_iter().collect();
        if user.as_bytes() == NODE_ROLE.to_bytes() {
            // A server that an earlier attempt has brought in asks for the cluster's.
            passwords.extend(credentials()?.into_iter().map(|it| it.0));
        }
        Self::login(address, address.without_user(), user, passwords, false, timeout)
    }

    /// Logs in to a member as the node role, and makes sure that it is that member: a restored cluster
    /// has the credential and the addresses of its original.
    pub fn open_member_session(member: &Member) -> Result<Self, Report> {
        Self::checked(member, None)
    }

    /// Logs in as [`Self::open_member_session`] does. `timeout` applies to the login and to each query.
    pub fn open_member_session_within(member: &Member, timeout: Duration) -> Result<Self, Report> {
        Self::checked(member, Some(timeout))
    }

    fn checked(member: &Member, timeout: Option<Duration>) -> Result<Self, Report> {
        let mut session = Self::as_node_role(&member.connstr, &member.name, timeout)?;
        session.check_member(member)?;
        if member.id == my_identity()?.node_id {
            session.check_is_here()?;
        }
        Ok(session)
    }

    /// Whether the other end takes part in the metadata log. Until it does it may be an old backup at
    /// a member's address, whose rows, slots and replicas mean nothing.
    pub fn is_recognised(&mut self) -> Result<bool, Report> {
        Ok(self.state_outside_the_log()?.is_none())
    }

    /// The other end's state in `shardman.raft_status`, unless it takes part in the metadata log.
    fn state_outside_the_log(&mut self) -> Result<Option<String>, Report> {
        let state = self.value("SELECT state FROM shardman.local_raft_status()")?;
        let takes_part = ["leader", "follower", "candidate", "learner"].contains(&state.as_str());
        Ok((!takes_part).then_some(state))
    }

    /// Fails with a transient error unless the other end [is recognised](Self::is_recognised).
    pub fn if_recognised(mut self, member: &Member) -> Result<Self, Report> {
        let Some(state) = self.state_outside_the_log()? else { return Ok(self) };
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            format!("the server of node \"{}\" does not take part in the cluster", member.name),
        )
        .detail(format!("Its state in the metadata log is \"{state}\"."))
        .hint("Look at shardman.raft_status on that server."))
    }

    /// Fails unless the other end is this member's server, or a copy or standby of it.
    pub fn check_member(&mut self, member: &Member) -> Result<(), Report> {
        self.check_identity(member.id, &(member.system_identifier.0 as i64).to_string())
    }

    /// Fails unless the other end is the server of a removed node, of which only the id is known.
    pub fn check_former_member(&mut self, node: NodeId) -> Result<(), Report> {
        self.check_identity(node, "(pg_catalog.pg_control_system()).system_identifier")
    }

    /// Fails unless the other end has this identity. `system_identifier` is an SQL expression.
    fn check_identity(&mut self, node: NodeId, system_identifier: &str) -> Result<(), Report> {
        let cluster = &my_identity()?.cluster_id;
        self.rows(&format!(
            "SELECT shardman.check_member('{cluster}', {node}, {system_identifier})"
        ))
        .map(drop)
    }

    /// Whether the other end is this very server. A copy of it has the same system identifier, but
    /// another start time.
    #[allow(unsafe_code)]
    pub fn leads_here(&mut self) -> Result<bool, Report> {
        let started = self.value(
            "SELECT pg_catalog.encode(pg_catalog.timestamptz_send(pg_catalog.pg_postmaster_start_time()), 'hex')",
        )?;
        // SAFETY: set in the postmaster, before there are backends.
        let here = unsafe { pg_sys::PgStartTime };
        Ok(started == format!("{here:016x}"))
    }

    /// Fails if the other end is another server, namely the one of which this server is a copy.
    fn check_is_here(&mut self) -> Result<(), Report> {
        if self.leads_here()? {
            return Ok(());
        }
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "another server runs at this node's address",
        )
        .detail("This server may be a copy of that one.")
        .hint("Check this node's address in shardman.nodes."))
    }

    /// Logs in as the node role to whatever server runs at an address.
    pub fn open_session_within(
        connstr: &str,
        name: &str,
        timeout: Duration,
    ) -> Result<Self, Report> {
        Self::as_node_role(connstr, name, Some(timeout))
    }

    /// Logs in to a server that has adopted its identity, as the node role.
    pub fn open_node_session(node: &NodeRecord) -> Result<Self, Report> {
        Self::as_node_role(&node.connstr, &node.name, None)
    }

    fn as_node_role(connstr: &str, name: &str, timeout: Option<Duration>) -> Result<Self, Report> {
        let passwords = credentials()?.into_iter().map(|it| it.0).collect();
        let user = NODE_ROLE.to_string_lossy().into_owned();
        Self::login(&Address::parse(connstr)?, name.to_owned(), user, passwords, true, timeout)
    }

    fn login(
        address: &Address,
        name: String,
        user: String,
        passwords: Vec<String>,
        has_credential: bool,
        timeout: Option<Duration>,
    ) -> Result<Self, Report> {
        let Address { host, port, tls, dbname, .. } = address.clone();
        let login = Login { name, host, port, tls, dbname, user, passwords, has_credential };
        Ok(AutonomousConnection { connection: Connection::open(login, timeout)? })
    }

    /// Keeps what is said next out of the other server's log and `pg_stat_activity`.
    pub fn keep_secret(&mut self) -> Result<(), Report> {
        self.rows("SELECT shardman.keep_secret()").map(drop)
    }

    /// The rows of a query as text.
    pub fn rows(&mut self, sql: &str) -> Result<Vec<TextRow>, Report> {
        Ok(self.connection.query(sql)?)
    }

    /// Sends a query without waiting for its answer.
    pub fn send(&self, sql: &str) -> Result<u64, Report> {
        Ok(self.connection.send(sql)?)
    }

    /// The rows of a query that was sent. The wait can be canceled; past the deadline the connection is of no more use.
    pub fn receive(
        &self,
        ticket: u64,
        sql: &str,
        deadline: Option<Instant>,
    ) -> Result<Vec<TextRow>, Report> {
        Ok(self.connection.receive(ticket, sql, deadline)?)
    }

    /// The first column of a query's rows; NULL is left out.
    pub fn column(&mut self, sql: &str) -> Result<Vec<String>, Report> {
        let rows = self.rows(sql)?;
        Ok(rows.into_iter().filter_map(|row| row.into_iter().next().flatten()).collect())
    }

    /// The first value of a query; empty for NULL and void.
    pub fn value(&mut self, sql: &str) -> Result<String, Report> {
        Ok(self.column(sql)?.into_iter().next().unwrap_or_default())
    }

    /// Has the other end carry out a command as a user, in a transaction of its
    /// own. Only in a session of the node role.
    pub fn apply(&mut self, user: &str, command: &NodeCommand) -> Result<(), Report> {
        let command = to_json(command)?;
        self.connection.query(&format!(
            "BEGIN; SET {EFFECTIVE_USER} TO {}; SET {APPLY} TO {}; COMMIT",
            quote_literal(user),
            quote_literal(&command),
        ))?;
        Ok(())
    }
}
