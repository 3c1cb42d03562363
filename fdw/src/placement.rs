//! Where a foreign table's rows are, and what it is called there.
#![allow(unsafe_code)]

use cluster::NodeId;
use pg::attributes::Attribute;
use pg::strings::{bytes_of, quote_identifier};
use pg::tuples::{HEADER_COLUMNS, system_column};
use pg::{Error, Report};
use pgrx::{PgSqlErrorCode, pg_sys};

use crate::{cluster_map, options};

/// Where a foreign table's rows are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// On a server that a user created, found through its options and a user
    /// mapping.
    Server(pg_sys::Oid),
    /// On a node of the cluster.
    Node(NodeId),
}

impl Placement {
    /// Looks up a foreign table in the cluster map, then in the catalogue.
    pub fn of(relid: pg_sys::Oid) -> Result<Placement, Error> {
        if let Some(map) = cluster_map::map()
            && let Some(node) = map.node_of_leaf(relid)?
        {
            return Ok(Placement::Node(node));
        }
        Ok(Placement::Server(options::table_options(relid).0))
    }

    /// The numbers of the system columns that can be read there. A foreign server's table may be a view, so
    /// its transaction and command ids are 0, as with postgres_fdw.
    pub fn system_columns(self) -> impl Iterator<Item = i32> {
        let header = HEADER_COLUMNS.filter(move |_| matches!(self, Placement::Node(_)));
        header.chain([pg_sys::SelfItemPointerAttributeNumber])
    }

    /// The common placement of tables that a plan reads in one remote statement. If they are no longer colocated, the
    /// error says that the statement can be retried.
    pub fn of_all(relids: &[pg_sys::Oid]) -> Result<Placement, Error> {
        let Some((first, rest)) = relids.split_first() else {
            return Err(Report::internal("a foreign scan reads no table").into());
        };
        let placement = Placement::of(*first)?;
        for relid in rest {
            if Placement::of(*relid)? != placement {
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                    "partitions that a plan reads together are on different nodes now",
                )
                .hint("Run the statement again.")
                .into());
            }
        }
        Ok(placement)
    }
}

/// Names of a relation and its columns on the remote server.
pub struct RemoteRelation {
    /// The qualified and quoted name.
    pub sql_name: Vec<u8>,
    relid: pg_sys::Oid,
    has_own_names: bool,
}

impl RemoteRelation {
    /// Looks the names up in the catalogue.
    pub fn of(relid: pg_sys::Oid, placement: Placement) -> RemoteRelation {
        // SAFETY: the lookups take any OID, and their results are copied at once.
        let (name, schema) = unsafe {
            let name = bytes_of(pg_sys::get_rel_name(relid));
            (name, bytes_of(pg_sys::get_namespace_name(pg_sys::get_rel_namespace(relid))))
        };
        match placement {
            Placement::Node(_) => {
                let mut sql_name = b"shardman_data.".to_vec();
                sql_name.extend(quote_identifier(&name));
                RemoteRelation { sql_name, relid, has_own_names: false }
            }
            Placement::Server(_) => {
                let (_, options) = options::table_options(relid);
                let or = |option: &str, default: Vec<u8>| {
                    options.get(option).map_or(default, |s| s.as_bytes().to_vec())
                };
                let mut sql_name = quote_identifier(&or("schema_name", schema));
                sql_name.push(b'.');
                sql_name.extend(quote_identifier(&or("table_name", name)));
                RemoteRelation { sql_name, relid, has_own_names: true }
            }
        }
    }

    /// A column's remote name, quoted for SQL.
    pub fn column(&self, attribute: &Attribute) -> Vec<u8> {
        quote_identifier(&self.column_name(attribute))
    }

    /// A column's remote name.
    pub fn column_name(&self, attribute: &Attribute) -> Vec<u8> {
        let own = if self.has_own_names {
            options::column_name(self.relid, attribute.number)
        } else {
            None
        };
        own.unwrap_or_else(|| attribute.name.clone())
    }

    /// The quoted remote name of the column `number`, which is negative for a system column.
    pub fn column_by_number(&self, attributes: &[Attribute], number: i32) -> Vec<u8> {
        let found = attributes.iter().find(|a| i32::from(a.number) == number);
        found.map_or_else(|| system_column(number).0.into(), |a| self.column(a))
    }
}
