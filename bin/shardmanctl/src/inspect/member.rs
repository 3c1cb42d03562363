//! The node that was asked: a session with a member of a cluster.

use std::time::Duration;

use anyhow::{Context, bail};
use tls::driver::Config;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row};

use crate::connect;
use crate::exit::Refused;

/// The timeout for queries of catalog views, which answer from local data.
const QUERY_BOUND: Duration = Duration::from_secs(30);

/// The timeout for changes of the cluster. A server that replaces a node has to catch up first.
const CHANGE_BOUND: Duration = Duration::from_secs(120);

/// The timeout for calls that may copy all the data that a node needs.
const LONGEST: Duration = Duration::from_secs(86_400);

/// A session with a node that belongs to a cluster.
pub struct Member {
    client: Client,
    /// The session's connection parameters. Other nodes are queried as the same user.
    pub config: Config,
    pub connect_timeout: Duration,
    pub id: i32,
}

impl Member {
    /// Connects; refuses a server that is no member of a cluster.
    pub async fn open(config: Config, connect_timeout: Duration) -> anyhow::Result<Self> {
        let client = connect::open(&config, connect_timeout).await?;
        let address = connect::address(&config);
        let mut member = Self { client, config, connect_timeout, id: 0 };
        let statement = "SELECT to_regnamespace('shardman') IS NOT NULL";
        if !member.one(statement).await?.try_get::<_, bool>(0)? {
            bail!(Refused(format!(
                "the database at {address} does not have the extension shardman"
            )));
        }
        let id = member.one("SELECT shardman.my_id()").await;
        match id.map(|row| row.try_get::<_, Option<i32>>(0)) {
            Ok(Ok(Some(id))) => member.id = id,
            Ok(_) => bail!(Refused(format!("the node at {address} is not a member of a cluster"))),
            Err(error) => {
                return Err(error.context(Refused(format!(
                    "the node at {address} is not a member of a cluster"
                ))));
            }
        }
        Ok(member)
    }

    /// Whether the connection is gone.
    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// The connection itself, for COPY and for callers that act on an error's SQLSTATE.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The qualified, quoted name of the table that the user means by `name`, which is looked up
    /// in the user's own search path. `None` if there is no such table.
    pub async fn find_table(&self, name: &str) -> anyhow::Result<Option<String>> {
        // The statement is parsed under our search path; the user's is in force only while it runs.
        let statement = "\
            SELECT (pg_identify_object('pg_class'::regclass, to_regclass($1), 0)).identity
            FROM set_config('search_path', (SELECT reset_val FROM pg_settings WHERE name = 'search_path'), true)";
        let rows = self.query(statement, &[&name], QUERY_BOUND).await?;
        Ok(rows.first().map(|row| row.try_get(0)).transpose()?.flatten())
    }

    /// Resolves each of `names` with [`Self::find_table`]. All the tables must exist.
    pub async fn find_tables(&self, names: &[String]) -> anyhow::Result<Vec<String>> {
        let mut tables = Vec::new();
        for name in names {
            let found = self.find_table(name).await?;
            tables.push(found.ok_or_else(|| Refused(format!("table \"{name}\" does not exist")))?);
        }
        Ok(tables)
    }

    /// Returns all rows of `statement`, with a timeout.
    pub async fn rows(&self, statement: &str) -> anyhow::Result<Vec<Row>> {
        self.query(statement, &[], QUERY_BOUND).await
    }

    /// Calls a function that changes the cluster, with a longer timeout than that of queries.
    pub async fn call(
        &self,
        statement: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> anyhow::Result<()> {
        self.query(statement, parameters, CHANGE_BOUND).await.map(drop)
    }

    /// Calls a function that may take very long, and returns its result.
    pub async fn obtain(
        &self,
        statement: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> anyhow::Result<Row> {
        let rows = self.obtain_all(statement, parameters).await?;
        rows.into_iter().next().with_context(|| format!("no row from: {statement}"))
    }

    /// All rows of a function that may take very long.
    pub async fn obtain_all(
        &self,
        statement: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> anyhow::Result<Vec<Row>> {
        self.query(statement, parameters, LONGEST).await
    }

    async fn query(
        &self,
        statement: &str,
        parameters: &[&(dyn ToSql + Sync)],
        bound: Duration,
    ) -> anyhow::Result<Vec<Row>> {
        match tokio::time::timeout(bound, self.client.query(statement, parameters)).await {
            Ok(Ok(rows)) => Ok(rows),
            Ok(Err(error)) => bail!("{}\nSTATEMENT: {statement}", connect::describe(&error)),
            Err(_) => bail!("no answer within {} s to: {statement}", bound.as_secs()),
        }
    }

    /// The only row of `statement`.
    pub async fn one(&self, statement: &str) -> anyhow::Result<Row> {
        let rows = self.rows(statement).await?;
        rows.into_iter().next().with_context(|| format!("no row from: {statement}"))
    }
}
