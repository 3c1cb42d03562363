//! The settings that a node needs, and which of them a server's files lack. No I/O here.

use cluster::sizing::Load;

/// A setting that a node needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Needed {
    pub name: &'static str,
    pub value: String,
    /// Which existing values are acceptable instead.
    pub suffices: Suffices,
}

/// Which values besides the wanted one are acceptable for a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suffices {
    /// Any greater number.
    More,
    /// Any list that includes the value.
    Among,
    /// No other value.
    Nothing,
}

/// The configured value of a setting, and its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Present {
    pub value: String,
    /// The file and line that set the value, if any.
    pub place: Option<(String, i32)>,
}

impl Needed {
    fn new(name: &'static str, value: impl ToString, suffices: Suffices) -> Self {
        Needed { name, value: value.to_string(), suffices }
    }

    /// Whether `value` satisfies this requirement.
    pub fn is_met_by(&self, value: &str) -> bool {
        match self.suffices {
            Suffices::More => {
                let number = |text: &str| text.trim().parse::<i64>().ok();
                number(value) >= number(&self.value)
            }
            Suffices::Among => list(value).any(|item| item == self.value || item == "*"),
            Suffices::Nothing => value.eq_ignore_ascii_case(&self.value),
        }
    }

    /// The value to set, which keeps the other items of the present `value` if that is a list.
    pub fn beside(&self, value: &str) -> String {
        match self.suffices {
            Suffices::Among if self.name != "listen_addresses" => {
                list(value).chain([self.value.as_str()]).collect::<Vec<_>>().join(", ")
            }
            // An address may be assigned only after the server has started.
            Suffices::Among => "*".to_owned(),
            _ => self.value.clone(),
        }
    }
}

fn list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(|item| item.trim().trim_matches('"')).filter(|item| !item.is_empty())
}

/// The settings needed by a node that is reached as `host` and uses `database`.
pub fn needed(load: Load, host: &str, database: &str) -> Vec<Needed> {
    let mut all = vec![
        Needed::new("shared_preload_libraries", "shardman", Suffices::Among),
        Needed::new("listen_addresses", host, Suffices::Among),
        Needed::new("wal_level", "logical", Suffices::Nothing),
        // Lets a former primary return as a standby after a failover.
        Needed::new("wal_log_hints", "on", Suffices::Nothing),
    ];
    let sizes = load.sizes();
    all.extend(sizes.iter().map(|size| Needed::new(size.name, size.recommended, Suffices::More)));
    if database != "postgres" {
        all.push(Needed::new("shardman.database", database, Suffices::Nothing));
    }
    all
}

/// The setting that lists the libraries which may decode WAL. Where it exists, it must allow the one that sends changes
/// to replicas.
pub const OUTPUT_PLUGINS: &str = "output_plugin_libraries";

pub fn output_plugins() -> Needed {
    Needed::new(OUTPUT_PLUGINS, "shardman", Suffices::Among)
}

/// Formats the settings and access rules as Patroni's dynamic configuration.
pub fn for_patroni(needed: &[Needed], hba: &[String]) -> String {
    let quoted = |value: &str| format!("'{}'", value.replace('\'', "''"));
    let mut text = String::from("postgresql:\n  parameters:\n");
    for setting in needed {
        text.push_str(&format!("    {}: {}\n", setting.name, quoted(&setting.beside(""))));
    }
    text.push_str("  pg_hba:\n");
    for line in hba {
        text.push_str(&format!("  - {}\n", quoted(line)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(name: &str) -> Needed {
        let load = Load { nodes: 3, clients: 50, logs: 0 };
        needed(load, "10.0.0.1", "app").into_iter().find(|it| it.name == name).unwrap()
    }

    #[test]
    fn what_is_there_is_kept() {
        let libraries = find("shared_preload_libraries");
        assert!(!libraries.is_met_by("pg_stat_statements"));
        assert!(libraries.is_met_by("pg_stat_statements, shardman"));
        assert_eq!(
            libraries.beside("pg_stat_statements,\"auto_explain\""),
            "pg_stat_statements, auto_explain, shardman"
        );
        assert_eq!(libraries.beside(""), "shardman");
        let connections = find("max_connections");
        assert!(connections.is_met_by("1000") && !connections.is_met_by("100"));
        let addresses = find("listen_addresses");
        assert!(addresses.is_met_by("localhost,10.0.0.1") && addresses.is_met_by("*"));
        assert!(!addresses.is_met_by("localhost"));
        assert_eq!(addresses.beside("localhost"), "*");
        assert!(find("shardman.database").is_met_by("app"));
        assert!(find("wal_level").is_met_by("LOGICAL") && !find("wal_level").is_met_by("replica"));
    }

    #[test]
    fn patroni_gets_the_same_in_its_own_form() {
        let text = for_patroni(&[find("max_connections")], &["hostssl all it's".to_owned()]);
        let lines = "postgresql:\n  parameters:\n    max_connections: '220'\n  pg_hba:\n  - 'hostssl all it''s'\n";
        assert_eq!(text, lines);
    }
}
