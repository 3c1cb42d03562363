//! Autonomous connections: queries on another server outside of the current transaction.

use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::ddl::NodeCommand;
use fdw::session::{AutonomousConnection as Connection, Login};
use pg::json::to_json;
use pg::rows::TextRow;
use pg::{Report, session};
use pgrx::prelude::*;

use super::node_session::{APPLY, EFFECTIVE_USER};
use super::query::{Argument, RemoteQuery, Reply};
use crate::catalog::{Member, registry};
use crate::node::address::Address;
use crate::node::credential::credentials;
use crate::node::identity::my_identity;
use crate::node::session_kind::NODE_ROLE;

/// A connection to another server that takes no part in the current transaction.
pub struct AutonomousConnection {
    connection: Connection,
}

impl AutonomousConnection {
    /// Logs in as the address says; by default as the current user. `timeout` applies to the login and to each query.
    pub fn as_user(address: &Address, timeout: Option<Duration>) -> Result<Self, Report> {
        let user = address.user.clone().unwrap_or_else(session::current_user);
        let mut passwords: Vec<_> = address.password.clone().into_iter().collect();
        if user.as_bytes() == NODE_ROLE.to_bytes() {
            // A server that an earlier attempt has brought in asks for the cluster's.
            passwords.extend(credentials()?.into_iter().map(|it| it.0));
        }
        Self::open(login(address, address.without_user(), user, passwords), timeout)
    }

    /// Logs in to a member as the node role, and makes sure that it is that member: a restored cluster
    /// has the credential and the addresses of its original.
    pub fn to_member(
        member: &Member,
        timeout: impl Into<Option<Duration>>,
    ) -> Result<Self, Report> {
        let mut session = Self::to_server(&member.connstr, &member.name, timeout)?;
        session.check_member(member)?;
        if member.id == my_identity()?.node_id {
            session.check_is_here()?;
        }
        Ok(session)
    }

    /// Like [`Self::to_member`] for another node, but every wait ends when that node is marked down.
    pub fn to_active_member(member: &Member, timeout: Duration) -> Result<Self, Report> {
        let login =
            Login { watched: Some(member.id), ..node_login(&member.connstr, &member.name)? };
        let mut session = Self::open(login, Some(timeout))?;
        session.check_member(member).map(|()| session)
    }

    /// Connections to the other active members but `except`, with their names.
    pub fn to_others(except: Option<NodeId>) -> Result<Vec<(String, Self)>, Report> {
        let (me, registry) = (my_identity()?.node_id, registry()?);
        let is_wanted = |it: &&Member| it.is_active && it.id != me && Some(it.id) != except;
        let others = registry.members().iter().filter(is_wanted);
        others.map(|other| Ok((other.name.clone(), Self::to_member(other, None)?))).collect()
    }

    /// Whether the other end takes part in the metadata log. Until it does it may be an old backup at
    /// a member's address, whose rows, slots and replicas mean nothing.
    pub fn is_recognised(&mut self) -> Result<bool, Report> {
        Ok(self.state_outside_the_log()?.is_none())
    }

    /// The other end's state in `shardman.raft_status`, unless it takes part in the metadata log.
    fn state_outside_the_log(&mut self) -> Result<Option<String>, Report> {
        let state = self.ask("SELECT state FROM shardman.local_raft_status()")?.optional()?;
        let state: String = state.unwrap_or_else(|| "unknown".to_owned());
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
        let (cluster, system) =
            (my_identity()?.cluster_id.to_string(), member.system_identifier.0 as i64);
        self.call("check_member", &[&cluster, &member.id, &system]).map(drop)
    }

    /// Fails unless the other end is the server of a removed node, of which only the id is known.
    pub fn check_former_member(&mut self, node: NodeId) -> Result<(), Report> {
        let sql = "SELECT shardman.check_member($1, $2, (pg_catalog.pg_control_system()).system_identifier)";
        self.ask(RemoteQuery::new(sql, &[&my_identity()?.cluster_id.to_string(), &node])).map(drop)
    }

    /// Whether the other end is this very server. A copy of it has the same system identifier, but
    /// another start time.
    #[allow(unsafe_code)]
    pub fn leads_here(&mut self) -> Result<bool, Report> {
        let started = self.ask(
            "SELECT pg_catalog.encode(pg_catalog.timestamptz_send(pg_catalog.pg_postmaster_start_time()), 'hex')",
        )?;
        // SAFETY: set in the postmaster, before there are backends.
        let here = unsafe { pg_sys::PgStartTime };
        Ok(started.one::<String>()? == format!("{here:016x}"))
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
    pub fn to_server(
        connstr: &str,
        name: &str,
        timeout: impl Into<Option<Duration>>,
    ) -> Result<Self, Report> {
        Self::open(node_login(connstr, name)?, timeout.into())
    }

    fn open(login: Login, timeout: Option<Duration>) -> Result<Self, Report> {
        Ok(AutonomousConnection { connection: Connection::open(login, timeout)? })
    }

    /// Keeps what is said next out of the other server's log and `pg_stat_activity`.
    pub fn keep_secret(&mut self) -> Result<(), Report> {
        self.call("keep_secret", &[]).map(drop)
    }

    /// Runs a query on the other end.
    pub fn ask<'a>(&mut self, query: impl Into<RemoteQuery<'a>>) -> Result<Reply, Report> {
        Ok(Reply(self.connection.query(&query.into().text())?))
    }

    /// Calls a function of schema `shardman` on the other end.
    pub fn call(&mut self, function: &str, arguments: &[&dyn Argument]) -> Result<Reply, Report> {
        self.ask(RemoteQuery::call(function, arguments))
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

    /// Has the other end carry out a command as a user, in a transaction of its
    /// own. Only in a session of the node role.
    pub fn apply(&mut self, user: &str, command: &NodeCommand) -> Result<(), Report> {
        let sql = format!("BEGIN; SET {EFFECTIVE_USER} TO $1; SET {APPLY} TO $2; COMMIT");
        self.ask(RemoteQuery::new(&sql, &[&user, &to_json(command)?])).map(drop)
    }
}

fn node_login(connstr: &str, name: &str) -> Result<Login, Report> {
    let passwords = credentials()?.into_iter().map(|it| it.0).collect();
    let user = NODE_ROLE.to_string_lossy().into_owned();
    Ok(Login {
        has_credential: true,
        ..login(&Address::parse(connstr)?, name.to_owned(), user, passwords)
    })
}

fn login(address: &Address, name: String, user: String, passwords: Vec<String>) -> Login {
    let Address { host, port, tls, dbname, .. } = address.clone();
    Login { name, host, port, tls, dbname, user, passwords, has_credential: false, watched: None }
}
