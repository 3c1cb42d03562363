//! What a server says of itself before it joins, and what a member says to it.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{ClusterId, SystemIdentifier};

/// The version of this library, and of the objects that it makes in a new database.
const LIBRARY: &str = env!("CARGO_PKG_VERSION");

/// A server that may join. Everything that decides how values hash, sort and travel is in it: nodes must agree on it
/// forever.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerDescription {
    /// `server_version_num`, 150020 for 15.20.
    pub server_version_num: i32,
    /// The version of the extension.
    pub extension_version: String,
    /// The system identifier of the data directory.
    pub system_identifier: SystemIdentifier,
    /// The database that the cluster lives in.
    pub database: String,
    /// The database's encoding.
    pub encoding: String,
    /// The database's locale provider as `pg_database` has it: `b`, `c` or `i`.
    pub locale_provider: String,
    /// `LC_COLLATE`.
    pub collate: String,
    /// `LC_CTYPE`.
    pub ctype: String,
    /// The locale of the provider `i`.
    #[serde(default)]
    pub icu_locale: Option<String>,
    /// The version of the collation library's rules, where it has one.
    pub collation_version: Option<String>,
    /// The version of ICU's rules.
    #[serde(default)]
    pub icu_version: Option<String>,
    /// Rows are distributed by keys that are hashed by these rules, as their collation is not
    /// deterministic.
    #[serde(default)]
    pub hashes_by_icu: bool,
    /// Commits over several nodes need prepared transactions.
    pub max_prepared_transactions: i32,
    /// The cluster it already belongs to.
    pub member_of: Option<ClusterId>,
    /// The server has tables of a cluster.
    #[serde(default)]
    pub has_managed_tables: bool,
}

/// Why a server cannot be admitted.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Mismatch {
    /// Something that must be equal is not.
    #[error("{what} is \"{theirs}\" there and \"{ours}\" here")]
    Differs {
        /// The property, as named in messages.
        what: &'static str,
        /// The member's value.
        ours: String,
        /// The joining server's value.
        theirs: String,
    },
    /// Statements travel between nodes as UTF-8.
    #[error("the encoding of the database is \"{0}\"")]
    Encoding(String),
    /// The server cannot prepare transactions.
    #[error("max_prepared_transactions is 0 there")]
    CannotPrepare,
    /// The server is a member of another cluster.
    #[error("it is a member of cluster {0}")]
    OtherCluster(ClusterId),
    /// The server's tables are those of a cluster that it has left.
    #[error("it has tables of a cluster that it has left")]
    Remains,
}

impl ServerDescription {
    /// Whether `newcomer` may join the cluster of this member; the first
    /// reason why not.
    pub fn admits(&self, newcomer: &ServerDescription) -> Result<(), Mismatch> {
        let version = |description: &ServerDescription| description.collation_version.clone();
        let major = |description: &ServerDescription| description.server_version_num / 10000;
        self.same("PostgreSQL major version", newcomer, |d| major(d).to_string())?;
        let what = "version of extension shardman";
        // While the servers are upgraded the objects in this database are older than the library, which
        // calls newer ones where a server joins.
        let library = ServerDescription { extension_version: LIBRARY.to_owned(), ..self.clone() };
        library.same(what, newcomer, |d| d.extension_version.clone())?;
        self.same(what, newcomer, |d| d.extension_version.clone())?;
        self.same("setting shardman.database", newcomer, |d| d.database.clone())?;
        self.same("database encoding", newcomer, |d| d.encoding.clone())?;
        newcomer.check_encoding()?;
        self.same("locale provider", newcomer, |d| d.provider_name().to_owned())?;
        self.same("ICU locale", newcomer, |d| d.icu_locale.clone().unwrap_or_default())?;
        self.same("LC_COLLATE", newcomer, |d| d.collate.clone())?;
        self.same("LC_CTYPE", newcomer, |d| d.ctype.clone())?;
        self.same("collation version", newcomer, |d| version(d).unwrap_or_default())?;
        if self.hashes_by_icu {
            self.same("ICU version", newcomer, |d| d.icu_version.clone().unwrap_or_default())?;
        }
        if newcomer.max_prepared_transactions == 0 {
            return Err(Mismatch::CannotPrepare);
        }
        match &newcomer.member_of {
            Some(other) if newcomer.member_of != self.member_of => {
                Err(Mismatch::OtherCluster(other.clone()))
            }
            // A member has them from an earlier attempt to add it.
            None if newcomer.has_managed_tables => Err(Mismatch::Remains),
            _ => Ok(()),
        }
    }

    /// Whether a cluster can be in this database at all.
    pub fn check_encoding(&self) -> Result<(), Mismatch> {
        match self.encoding.as_str() {
            "UTF8" => Ok(()),
            other => Err(Mismatch::Encoding(other.to_owned())),
        }
    }

    /// The locale provider as CREATE DATABASE names it.
    fn provider_name(&self) -> &str {
        match self.locale_provider.as_str() {
            "b" => "builtin",
            "c" => "libc",
            "i" => "icu",
            other => other,
        }
    }

    fn same(
        &self,
        what: &'static str,
        newcomer: &ServerDescription,
        value: impl Fn(&ServerDescription) -> String,
    ) -> Result<(), Mismatch> {
        let (ours, theirs) = (value(self), value(newcomer));
        if ours == theirs { Ok(()) } else { Err(Mismatch::Differs { what, ours, theirs }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server() -> ServerDescription {
        ServerDescription {
            server_version_num: 150_020,
            extension_version: LIBRARY.into(),
            system_identifier: SystemIdentifier(1),
            database: "postgres".into(),
            encoding: "UTF8".into(),
            locale_provider: "c".into(),
            collate: "C.UTF-8".into(),
            ctype: "C.UTF-8".into(),
            icu_locale: None,
            collation_version: None,
            icu_version: Some("153.120".into()),
            hashes_by_icu: false,
            max_prepared_transactions: 10,
            member_of: None,
            has_managed_tables: false,
        }
    }

    fn refusal(newcomer: ServerDescription) -> String {
        server().admits(&newcomer).expect_err("must differ").to_string()
    }

    #[test]
    fn an_equal_server_of_another_minor_version_is_admitted() {
        let newcomer = ServerDescription {
            server_version_num: 150_018,
            system_identifier: SystemIdentifier(2),
            ..server()
        };
        assert_eq!(server().admits(&newcomer), Ok(()));
    }

    #[test]
    fn what_must_be_equal_is_named_with_both_values() {
        let newcomer = ServerDescription { server_version_num: 160_004, ..server() };
        assert_eq!(refusal(newcomer), "PostgreSQL major version is \"16\" there and \"15\" here");
        let newcomer = ServerDescription { extension_version: "0.1.0".into(), ..server() };
        assert!(refusal(newcomer).contains("extension"));
        let newcomer = ServerDescription { encoding: "LATIN1".into(), ..server() };
        assert!(refusal(newcomer).contains("encoding"));
        let newcomer = ServerDescription { ctype: "C".into(), ..server() };
        assert!(refusal(newcomer).contains("LC_CTYPE"));
        let newcomer = ServerDescription { collation_version: Some("153".into()), ..server() };
        assert!(refusal(newcomer).contains("collation version"));
        let newcomer = ServerDescription { icu_locale: Some("de".into()), ..server() };
        assert!(refusal(newcomer).contains("ICU locale"));
        let newcomer = ServerDescription { locale_provider: "i".into(), ..server() };
        assert_eq!(refusal(newcomer), "locale provider is \"icu\" there and \"libc\" here");
    }

    #[test]
    fn nobody_joins_before_the_upgrade_is_over() {
        let old = ServerDescription { extension_version: "0.1.0".into(), ..server() };
        let refusal = |newcomer| old.admits(&newcomer).expect_err("must differ").to_string();
        let what = "version of extension shardman is";
        assert_eq!(refusal(old.clone()), format!("{what} \"0.1.0\" there and \"{LIBRARY}\" here"));
        assert_eq!(refusal(server()), format!("{what} \"{LIBRARY}\" there and \"0.1.0\" here"));
    }

    #[test]
    fn another_icu_counts_where_keys_are_hashed_by_it() {
        let newcomer = ServerDescription { icu_version: Some("153.14".into()), ..server() };
        assert_eq!(server().admits(&newcomer), Ok(()));
        let ours = ServerDescription { hashes_by_icu: true, ..server() };
        assert!(matches!(ours.admits(&newcomer), Err(Mismatch::Differs { .. })));
        assert_eq!(ours.admits(&server()), Ok(()));
    }

    #[test]
    fn statements_need_unicode() {
        let latin = ServerDescription { encoding: "LATIN1".into(), ..server() };
        assert_eq!(latin.admits(&latin), Err(Mismatch::Encoding("LATIN1".into())));
    }

    #[test]
    fn a_server_that_cannot_prepare_or_belongs_elsewhere_is_refused() {
        let newcomer = ServerDescription { max_prepared_transactions: 0, ..server() };
        assert_eq!(server().admits(&newcomer), Err(Mismatch::CannotPrepare));
        let other = ClusterId("other".into());
        let newcomer = ServerDescription { member_of: Some(other.clone()), ..server() };
        assert_eq!(server().admits(&newcomer), Err(Mismatch::OtherCluster(other.clone())));
        // Tables are a reason only for a server that is no member yet.
        let newcomer = ServerDescription { has_managed_tables: true, ..server() };
        assert_eq!(server().admits(&newcomer), Err(Mismatch::Remains));
        let member = ServerDescription { member_of: Some(other), ..newcomer };
        assert_eq!(member.admits(&member), Ok(()));
    }
}
