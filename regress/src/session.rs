//! A client of one node. Blocking, for tests that read from top to bottom;
//! every call is bounded, so that a hang is a failure with a name.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail};
use futures_util::TryStreamExt;
use tokio::runtime::Runtime;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio_postgres::error::DbError;
use tokio_postgres::types::ToSql;
use tokio_postgres::{AsyncMessage, Client, NoTls, SimpleQueryMessage};

const CONNECT_BOUND: Duration = Duration::from_secs(10);
const STATEMENT_BOUND: Duration = Duration::from_secs(60);

/// What statements give.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// All rows, as the server writes the values; NULL is `None`.
    pub rows: Vec<Vec<Option<String>>>,
    /// The number in each command tag; 0 for tags without one.
    pub counts: Vec<u64>,
}

/// A session; dropped, it is closed.
pub struct Session {
    runtime: Runtime,
    client: Client,
    notifications: UnboundedReceiver<(String, String)>,
    debug_messages: Arc<Mutex<BTreeSet<String>>>,
}

impl Session {
    /// Connects with libpq keywords.
    pub fn open(connstr: &str) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (heard, notifications) = unbounded_channel();
        let debug_messages = Arc::<Mutex<BTreeSet<_>>>::default();
        let collected = debug_messages.clone();
        let client = runtime.block_on(async {
            let attempt = tokio_postgres::connect(connstr, NoTls);
            let (client, mut connection) = tokio::time::timeout(CONNECT_BOUND, attempt)
                .await
                .with_context(|| format!("no connection in time to {connstr}"))?
                .with_context(|| format!("could not connect to {connstr}"))?;
            tokio::spawn(async move {
                while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
                    match message {
                        AsyncMessage::Notification(it) => {
                            heard.send((it.channel().to_owned(), it.payload().to_owned())).ok();
                        }
                        AsyncMessage::Notice(it) if it.severity() == "DEBUG" => {
                            let mut all = collected.lock().unwrap_or_else(PoisonError::into_inner);
                            all.insert(it.message().to_owned());
                        }
                        _ => {}
                    }
                }
            });
            anyhow::Ok(client)
        })?;
        Ok(Self { runtime, client, notifications, debug_messages })
    }

    /// The distinct messages of level DEBUG that have arrived since the last call.
    pub fn take_debug_messages(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.debug_messages.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Runs statements; the server's error can be had with [`db_error`].
    pub fn run(&self, sql: &str) -> anyhow::Result<()> {
        self.messages(sql).map(drop)
    }

    /// The next notification that this session hears within `bound`: its channel
    /// and payload.
    pub fn notification(&mut self, bound: Duration) -> anyhow::Result<(String, String)> {
        let next = async { tokio::time::timeout(bound, self.notifications.recv()).await };
        let next = self.runtime.block_on(next).context("no notification in time")?;
        next.context("the connection is closed")
    }

    /// The rows of a statement, as the server writes the values; NULL is `None`.
    pub fn rows(&self, sql: &str) -> anyhow::Result<Vec<Vec<Option<String>>>> {
        let messages = self.messages(sql)?;
        let rows = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        Ok(rows
            .map(|row| (0..row.len()).map(|i| row.get(i).map(str::to_owned)).collect())
            .collect())
    }

    /// Rows and counts of one or more statements.
    pub fn answer(&self, sql: &str) -> anyhow::Result<Answer> {
        let mut answer = Answer::default();
        for message in self.messages(sql)? {
            match message {
                SimpleQueryMessage::Row(row) => {
                    let values = (0..row.len()).map(|i| row.get(i).map(str::to_owned));
                    answer.rows.push(values.collect());
                }
                SimpleQueryMessage::CommandComplete(count) => answer.counts.push(count),
                _ => {}
            }
        }
        Ok(answer)
    }

    /// The one value of a statement; an error if there is none or it is NULL.
    pub fn value(&self, sql: &str) -> anyhow::Result<String> {
        let rows = self.rows(sql)?;
        match rows.as_slice() {
            [row] if row.len() == 1 => {
                row[0].clone().with_context(|| format!("NULL is the result of: {sql}"))
            }
            _ => bail!("{} rows, not one value, from: {sql}", rows.len()),
        }
    }

    /// Like [`value`](Self::value), as an integer.
    pub fn integer(&self, sql: &str) -> anyhow::Result<i64> {
        let value = self.value(sql)?;
        value.parse().with_context(|| format!("\"{value}\" is no integer, from: {sql}"))
    }

    /// The first column of a prepared statement's rows. That column and the parameters are of type `integer`.
    pub fn integers_with(&self, sql: &str, parameters: &[i32]) -> anyhow::Result<Vec<i32>> {
        let parameters: Vec<_> = parameters.iter().map(|it| it as &(dyn ToSql + Sync)).collect();
        let query = async {
            tokio::time::timeout(STATEMENT_BOUND, self.client.query(sql, &parameters)).await
        };
        let rows =
            self.runtime.block_on(query).with_context(|| format!("no answer to: {sql}"))??;
        rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
    }

    /// What a COPY TO STDOUT has sent, and the error that has ended it, if any.
    pub fn copy_out(&self, sql: &str) -> anyhow::Result<(Vec<u8>, Option<DbError>)> {
        let mut sent = Vec::new();
        let copy = async {
            let mut parts = std::pin::pin!(self.client.copy_out(sql).await?);
            while let Some(part) = parts.try_next().await? {
                sent.extend(part);
            }
            Ok::<_, tokio_postgres::Error>(())
        };
        let bounded = async { tokio::time::timeout(STATEMENT_BOUND, copy).await };
        match self.runtime.block_on(bounded).with_context(|| format!("no answer to: {sql}"))? {
            Ok(()) => Ok((sent, None)),
            Err(error) => Ok((sent, Some(error.as_db_error().cloned().ok_or(error)?))),
        }
    }

    /// Reads a query's first column, of type `integer`, as a driver with a fetch size does: row by row from a named
    /// portal. `between` runs after the first row, and the transaction is rolled back.
    pub fn integers_of_portal(&mut self, sql: &str, between: &str) -> anyhow::Result<Vec<i32>> {
        let fetch = async {
            let transaction = self.client.transaction().await?;
            let (portal, mut values) = (transaction.bind(sql, &[]).await?, Vec::new());
            while let Some(row) = transaction.query_portal(&portal, 1).await?.pop() {
                values.push(row.try_get(0)?);
                if values.len() == 1 {
                    transaction.batch_execute(between).await?;
                }
            }
            transaction.rollback().await?;
            Ok(values)
        };
        let bounded = async { tokio::time::timeout(STATEMENT_BOUND, fetch).await };
        self.runtime.block_on(bounded).with_context(|| format!("no answer to: {sql}"))?
    }

    /// The error that `sql` ends in; an error itself if it succeeds or the
    /// connection is lost.
    pub fn failure(&self, sql: &str) -> anyhow::Result<DbError> {
        match self.messages(sql) {
            Ok(_) => bail!("this should have failed: {sql}"),
            Err(error) => match db_error(&error) {
                Some(db) => Ok(db.clone()),
                None => Err(error),
            },
        }
    }

    fn messages(&self, sql: &str) -> anyhow::Result<Vec<SimpleQueryMessage>> {
        self.runtime.block_on(async {
            let query = self.client.simple_query(sql);
            match tokio::time::timeout(STATEMENT_BOUND, query).await {
                Ok(Ok(messages)) => Ok(messages),
                Ok(Err(error)) => {
                    let text = match error.as_db_error() {
                        Some(db) => format!("{} ({}): {sql}", db.message(), db.code().code()),
                        None => format!("the connection failed: {sql}"),
                    };
                    Err(anyhow::Error::from(error).context(text))
                }
                Err(_) => bail!("no answer within {} s to: {sql}", STATEMENT_BOUND.as_secs()),
            }
        })
    }
}

/// Whether a failure of [`Session`] says for certain that what was asked, with
/// its commit, has not happened: any error but a lost connection, and one that
/// says that the outcome is unknown.
pub fn is_refusal(error: &anyhow::Error) -> bool {
    db_error(error).is_some_and(|db| db.severity() == "ERROR" && db.code().code() != "08007")
}

/// The server's report behind a failure of [`Session`], if there is one.
pub fn db_error(error: &anyhow::Error) -> Option<&DbError> {
    error.downcast_ref::<tokio_postgres::Error>()?.as_db_error()
}
