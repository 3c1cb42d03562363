//! The instant of a dump: one transaction with a snapshot of the whole cluster.
//!
//! The transaction reads the sharded tables. pg_dump imports the snapshot's part on this node, and
//! reads the schema and all other tables with it.

use std::io::Write;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use cluster::sql_text::literal;
use futures_util::StreamExt;
use tokio_postgres::error::SqlState;

use super::scope::Scope;
use crate::connect::describe;
use crate::inspect::Member;

/// The timeout for each lock. pg_dump's requests can queue behind a schema change that waits for our locks, which is a
/// deadlock that no server sees.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// New snapshots are taken for this long while concurrent changes make them unusable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Commits on all nodes wait while a snapshot is taken, so they get time between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// This node's state, unless it is active. A joining node may not have its own row yet.
const OTHER_STATE: &str = "\
SELECT nullif(coalesce((SELECT state FROM shardman.nodes WHERE id = shardman.my_id()), 'joining'), 'active')";

const LOGGED_TABLES: &str = "\
SELECT n.nspname, c.relname
FROM shardman.replicated_table AS t JOIN pg_class AS c ON c.oid = t.rel JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE t.log_id IS NOT NULL";

/// The tables that can be locked. pg_dump reports those that the user may not read.
const TABLES: &str = "\
SELECT n.nspname, c.relname, c.oid FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE c.relkind IN ('r', 'p') AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
  AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
ORDER BY c.oid";

/// Each node that has partitions of the sharded tables among `$1`, with the names of those tables.
const NODES: &str = "\
SELECT p.node_id, array_agg(DISTINCT t.rel::regclass::text)::text
FROM shardman.sharded_table AS t JOIN shardman.placement AS p USING (group_id)
WHERE t.rel = ANY ($1) GROUP BY p.node_id ORDER BY p.node_id";

/// Whether a query can be sent to a single node. Release 0.1.0 can only query all nodes.
const CAN_ASK_ONE_NODE: &str = "SELECT to_regproc('shardman.node_query') IS NOT NULL";

/// A value that changes with each schema change of the cluster, and when one of the tables `$1` is rewritten or renamed
/// on this node.
const SCHEMA_VERSION: &str = "\
SELECT concat_ws(' ',
    (SELECT applied_index FROM shardman.log_position WHERE queue = 'ddl') + (SELECT count(*) FROM shardman.ddl_done),
    (SELECT string_agg((oid, relfilenode, relnamespace, relname)::text, ' ' ORDER BY oid) FROM pg_class WHERE oid = ANY ($1)))";

/// An open transaction that has locked all tables of the dump.
pub struct Snapshot<'a> {
    /// The transaction's session.
    pub session: &'a Member,
    /// The identifier of the exported snapshot, which pg_dump imports.
    pub id: String,
    pub scope: Scope,
}

/// A snapshot is unusable because of a concurrent change; the next one may be good.
#[derive(Debug)]
struct Outdated(String);

impl std::fmt::Display for Outdated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Outdated {}

impl<'a> Snapshot<'a> {
    /// Begins the transaction in `session`. `observer` is another session with the same node, which
    /// sees what has changed since. `named` is for [`Scope::read`].
    pub async fn take(
        session: &'a Member,
        observer: &Member,
        named: &[String],
    ) -> anyhow::Result<Self> {
        let settings = format!(
            "SET shardman.global_snapshot = on; SET shardman.consistency_model = strong;
             SET pg_paxos.consistency_model = strong; SET lock_timeout = {}",
            LOCK_TIMEOUT.as_millis()
        );
        run(session, &settings).await?;
        if let Some(state) = session.one(OTHER_STATE).await?.try_get::<_, Option<String>>(0)? {
            bail!(
                "this node may lack tables of the cluster, because its state is \"{state}\"; connect to an active node"
            );
        }
        let begun = Instant::now();
        loop {
            match Self::attempt(session, observer, named).await {
                Err(error) if error.is::<Outdated>() && begun.elapsed() < RETRY_TIMEOUT => {
                    run(session, "ROLLBACK").await?;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                taken => return taken.context("could not take a snapshot for the dump"),
            }
        }
    }

    async fn attempt(
        session: &'a Member,
        observer: &Member,
        named: &[String],
    ) -> anyhow::Result<Self> {
        // A node applies the entries of a log after they were committed, so its snapshot may lack
        // some. Reading a table with a log fails unless the snapshot has the log's latest entry:
        // the sooner after BEGIN that is asked, the more often it holds.
        let scope = Scope::read(session, named).await?;
        let logged = reads_of_logged_tables(session, &scope).await?;
        run(session, &format!("BEGIN ISOLATION LEVEL REPEATABLE READ; {logged}")).await?;
        let scope = Scope::read(session, named).await?;
        run(session, &reads_of_logged_tables(session, &scope).await?).await?;

        let (mut locks, mut tables) = (String::new(), Vec::<u32>::new());
        for row in session.rows(TABLES).await? {
            if let Some(name) = scope.covered(row.try_get(0)?, row.try_get(1)?) {
                locks += &format!("LOCK TABLE {name} IN ACCESS SHARE MODE;\n");
                tables.push(row.try_get(2)?);
            }
        }
        run(session, &locks).await?;
        // A table that was truncated or rewritten between the snapshot and its lock would look empty.
        if !lock_partitions(session, &tables).await? {
            bail!(Outdated("a table was truncated each time before it was locked".into()));
        }
        let then: String = session.obtain(SCHEMA_VERSION, &[&tables]).await?.try_get(0)?;
        let now: String = observer.obtain(SCHEMA_VERSION, &[&tables]).await?.try_get(0)?;
        if then != now {
            bail!(Outdated(
                "the schema was changed each time before all tables were locked".into()
            ));
        }
        let id = session.one("SELECT pg_export_snapshot()").await?.try_get(0)?;
        Ok(Snapshot { session, id, scope })
    }

    /// Writes the rows of a table as statements that load them. A statement with several rows has at most `most_bytes`.
    pub async fn copy(
        &self,
        name: &str,
        stored_columns: &str,
        most_bytes: usize,
        out: &mut dyn Write,
    ) -> anyhow::Result<()> {
        let unreadable = |error| anyhow!("could not read table {name}: {}", describe(&error));
        let query = format!("COPY (SELECT {stored_columns} FROM {name}) TO STDOUT");
        let mut rows = pin!(self.session.client().copy_out(&query).await.map_err(unreadable)?);
        let mut write = |bytes: &[u8]| out.write_all(bytes).context("could not write the dump");
        let (statement, mut bytes) = (format!("\nCOPY {name} ({stored_columns}) FROM stdin;\n"), 0);
        write(statement.as_bytes())?;
        // The server sends each row in a message of its own.
        while let Some(row) = rows.next().await {
            let row = row.map_err(unreadable)?;
            if bytes > 0 && bytes + row.len() > most_bytes {
                write(format!("\\.\n{statement}").as_bytes())?;
                bytes = 0;
            }
            bytes += row.len();
            write(&row)?;
        }
        write(b"\\.\n")
    }

    /// Ends the transaction. Fails if the session, and with it the locks, was lost meanwhile.
    pub async fn release(self) -> anyhow::Result<()> {
        // Nothing was written, and COMMIT would prepare the parts of the other nodes.
        run(self.session, "ROLLBACK").await
    }
}

/// Locks the partitions of sharded tables where they are: TRUNCATE may lock nothing on a node
/// without any. Returns whether all still have the files that they had in the snapshot.
async fn lock_partitions(session: &Member, tables: &[u32]) -> anyhow::Result<bool> {
    let can_ask_one: bool = session.one(CAN_ASK_ONE_NODE).await?.try_get(0)?;
    for row in session.client().query(NODES, &[&tables]).await.map_err(classified)? {
        // pg_partition_tree() locks the partitions before it returns any.
        let rewritten = literal(&format!(
            "SELECT count(*)
             FROM unnest({}::regclass[]) AS t, pg_partition_tree(t) AS p JOIN pg_class AS c ON c.oid = p.relid
             WHERE c.relfilenode <> pg_relation_filenode(p.relid)",
            literal(row.try_get(1)?)
        ));
        let call = match can_ask_one {
            true => format!("node_query('{}', {rewritten})", row.try_get::<_, i32>(0)?),
            false => format!("broadcast_query({rewritten})"),
        };
        let query = format!("SELECT bool_and(n = 0) FROM shardman.{call} AS r(n bigint)");
        let answer = session.client().query_one(&query, &[]).await.map_err(classified)?;
        if !answer.try_get::<_, bool>(0)? {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn reads_of_logged_tables(session: &Member, scope: &Scope) -> anyhow::Result<String> {
    let mut reads = String::new();
    for row in session.rows(LOGGED_TABLES).await? {
        if let Some(name) = scope.covered(row.try_get(0)?, row.try_get(1)?) {
            reads += &format!("SELECT FROM {name} LIMIT 0;\n");
        }
    }
    Ok(reads)
}

/// Runs statements without a client-side timeout; the server limits their waits.
async fn run(session: &Member, statements: &str) -> anyhow::Result<()> {
    session.client().batch_execute(statements).await.map_err(classified)
}

/// An error of the server, as [`Outdated`] if a concurrent change explains it.
fn classified(error: tokio_postgres::Error) -> anyhow::Error {
    let concurrent = [
        SqlState::T_R_SERIALIZATION_FAILURE,
        SqlState::T_R_DEADLOCK_DETECTED,
        SqlState::UNDEFINED_TABLE,
    ];
    match error.code().is_some_and(|code| concurrent.contains(code)) {
        true => Outdated(describe(&error)).into(),
        false => anyhow!("{}", describe(&error)),
    }
}
