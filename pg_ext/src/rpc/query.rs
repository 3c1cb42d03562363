//! A query for another node, with typed arguments and a typed answer.
//!
//! | | to one node | to several |
//! |---|---|---|
//! | inside the transaction | [`RemoteQuery::ask`] | [`RemoteQuery::send_to`] |
//! | outside of it | `AutonomousConnection::ask` | `Observers::ask` |
//!
//! Inside the transaction the arguments are parameters of a prepared statement. Outside of it they are literals.

use cluster::NodeId;
use fdw::session::{self, Call, Calling, Everywhere};
use pg::Report;
use pg::json::read_answer;
use pg::rows::{FromRow, FromText, TextRow, parse_all, parse_first};
use pgrx::spi::quote_literal;
use serde::de::DeserializeOwned;

/// A value that can be passed to another node.
pub trait Argument: ToString {
    /// The value as an SQL constant.
    fn literal(&self) -> String {
        quote_literal(self.to_string())
    }
}

impl Argument for &str {}
impl Argument for String {}

macro_rules! unquoted {
    ($($value:ty),*) => {$(
        impl Argument for $value {
            fn literal(&self) -> String {
                // A bare sign would merge with an operator before it, and bind less tightly than a cast.
                let text = self.to_string();
                if text.starts_with('-') { format!("({text})") } else { text }
            }
        }
    )*};
}
unquoted!(bool, i32, i64, u64, NodeId);

/// A statement and its arguments.
pub struct RemoteQuery<'a> {
    sql: String,
    arguments: &'a [&'a dyn Argument],
}

impl From<&str> for RemoteQuery<'_> {
    fn from(sql: &str) -> Self {
        RemoteQuery::new(sql, &[])
    }
}

impl<'a> RemoteQuery<'a> {
    /// A statement with `$1`, `$2`, … for the arguments. These must not occur in its literals or quoted names.
    pub fn new(sql: &str, arguments: &'a [&'a dyn Argument]) -> Self {
        RemoteQuery { sql: sql.to_owned(), arguments }
    }

    /// A call of a function in schema `shardman`.
    pub fn call(function: &str, arguments: &'a [&'a dyn Argument]) -> Self {
        let places: Vec<_> = (1..=arguments.len()).map(|number| format!("${number}")).collect();
        RemoteQuery { sql: format!("SELECT shardman.{function}({})", places.join(", ")), arguments }
    }

    /// The statement with its arguments as literals.
    pub fn text(&self) -> String {
        let mut pieces = self.sql.split('$');
        let mut text: String = pieces.by_ref().take(1).collect();
        for piece in pieces {
            let rest = piece.trim_start_matches(|it: char| it.is_ascii_digit());
            let number = piece[..piece.len() - rest.len()].parse::<usize>().ok();
            match number.and_then(|number| self.arguments.get(number.checked_sub(1)?)) {
                Some(argument) => text.extend([argument.literal().as_str(), rest]),
                None => text.extend(["$", piece]),
            }
        }
        text
    }

    /// Runs the query on a node, inside the current transaction.
    pub fn ask(&self, node: NodeId) -> Result<Reply, Report> {
        let values: Vec<_> = self.arguments.iter().map(|it| it.to_string()).collect();
        let parameters: Vec<_> = values.iter().map(|it| Some(it.as_str())).collect();
        Ok(Reply(session::for_node(node)?.query(&self.sql, &parameters)?))
    }

    /// Sends the query to several nodes, inside the current transaction. It makes them writers if `writes`.
    pub fn send_to(&self, nodes: &Everywhere, writes: bool) -> Result<Calling, Report> {
        let call = Call::new(&self.sql);
        let call = self.arguments.iter().fold(call, |call, it| call.text(&it.to_string()));
        Ok(nodes.call(call, writes)?)
    }
}

/// The rows with which a node has answered. An answer that is not of the expected type is an error.
pub struct Reply(pub(super) Vec<TextRow>);

impl Reply {
    /// The first row, which must exist.
    pub fn one<R: FromRow<TextRow>>(&self) -> Result<R, Report> {
        parse_first(&self.0)
    }

    /// All rows.
    pub fn all<R: FromRow<TextRow>>(&self) -> Result<Vec<R>, Report> {
        parse_all(&self.0)
    }

    /// All rows; the text of each is freed once it is read.
    pub fn into_rows<R: FromRow<TextRow>>(self) -> impl Iterator<Item = Result<R, Report>> {
        self.0.into_iter().map(|row| R::read(&row, 0))
    }

    /// The first value; `None` if it is NULL or there is no row.
    pub fn optional<T: FromText>(&self) -> Result<Option<T>, Report> {
        if self.is_empty() { Ok(None) } else { self.one() }
    }

    /// The first value, read as JSON. NULL is read as JSON's `null`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Report> {
        read_answer(self.one::<Option<String>>()?.as_deref().unwrap_or("null"))
    }

    /// Reads as [`Self::json`] does, and fails with `message`, which can name the node.
    pub fn json_or<T: DeserializeOwned>(&self, message: String) -> Result<T, Report> {
        self.json().map_err(|mut report| {
            report.message = message;
            report
        })
    }

    /// Whether there is no row.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
