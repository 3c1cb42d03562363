//! polarx: `CREATE SERVER name TYPE 'D' FOREIGN DATA WRAPPER polarx OPTIONS (host '…', port '…')`.

use thiserror::Error;

use crate::conninfo::quoted;

/// The server that an entry of the list of members stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// The list itself: `cluster_server`.
    List,
    /// The server that runs the statement, with the address at which others reach it.
    Own(Place),
    /// Another server.
    Other(Place),
}

/// Where a server is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The option `host`.
    pub host: String,
    /// The option `port`, or PostgreSQL's default.
    pub port: u16,
}

impl Place {
    /// The address as a connection string.
    pub fn connstr(&self) -> String {
        format!("host={} port={}", quoted(&self.host), self.port)
    }
}

/// What is wrong with the options.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Problem {
    /// An option that polarx does not have.
    #[error("invalid option \"{0}\"")]
    Unknown(String),
    /// `TYPE 'X'`.
    #[error("invalid server type \"{0}\"")]
    Type(String),
    /// Not a port.
    #[error("invalid port number: \"{0}\"")]
    Port(String),
    /// A type or a port without host.
    #[error("option \"host\" is missing")]
    NoHost,
}

/// Reads the type and the options. All members are alike here: coordinators hold data, too, and
/// which one is primary or preferred makes no difference.
pub fn read(kind: Option<&str>, options: &[(String, String)]) -> Result<Entry, Problem> {
    if let Some(kind) = kind.filter(|kind| !["C", "D"].contains(&kind.to_uppercase().as_str())) {
        return Err(Problem::Type(kind.to_owned()));
    }
    let (mut host, mut port, mut is_own) = (None, None, false);
    for (name, value) in options {
        match name.as_str() {
            "host" => host = Some(value.clone()),
            "port" => port = Some(value.parse().map_err(|_| Problem::Port(value.clone()))?),
            "nodeis_local" => is_own = ["true", "on", "1"].contains(&value.as_str()),
            "nodeis_primary" | "nodeis_preferred" | "node_cluster_name" | "node_id" => {}
            _ => return Err(Problem::Unknown(name.clone())),
        }
    }
    match host {
        Some(host) => {
            let place = Place { host, port: port.unwrap_or(5432) };
            Ok(if is_own { Entry::Own(place) } else { Entry::Other(place) })
        }
        None if kind.is_none() && port.is_none() => Ok(Entry::List),
        None => Err(Problem::NoHost),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_say_which_server_they_mean() {
        let read = |kind, options: &[(&str, &str)]| {
            let options: Vec<_> =
                options.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
            read(kind, &options)
        };
        let place = |port| Place { host: "10.0.0.5".into(), port };
        let host = ("host", "10.0.0.5");
        assert_eq!(read(None, &[]), Ok(Entry::List));
        assert_eq!(
            read(Some("D"), &[host, ("port", "6432"), ("nodeis_primary", "true")]),
            Ok(Entry::Other(place(6432)))
        );
        assert_eq!(read(Some("c"), &[host, ("nodeis_local", "true")]), Ok(Entry::Own(place(5432))));
        assert_eq!(read(Some("X"), &[host]), Err(Problem::Type("X".into())));
        assert_eq!(read(None, &[("port", "7")]), Err(Problem::NoHost));
        assert_eq!(read(None, &[host, ("port", "x")]), Err(Problem::Port("x".into())));
        assert_eq!(read(None, &[("hots", "x")]), Err(Problem::Unknown("hots".into())));
        assert_eq!(place(1).connstr(), "host=10.0.0.5 port=1");
    }
}
