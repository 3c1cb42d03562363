//! Why one node does not reach another, in words that say what to do.

/// A node as others reach it.
#[derive(Clone, Debug)]
pub struct End {
    /// The node's id.
    pub id: u32,
    /// Host name or address.
    pub host: String,
    /// Port.
    pub port: u16,
    /// The cluster's database.
    pub database: String,
    /// Whether only sessions with TLS are wanted.
    pub is_encrypted: bool,
}

/// A failed connection attempt.
#[derive(Clone, Debug, Default)]
pub struct Failure {
    /// SQLSTATE.
    pub code: String,
    /// What the other server or the system said.
    pub text: String,
}

/// What is wrong, and what mends it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// One sentence without its full stop.
    pub reason: String,
    /// Full sentences.
    pub hint: String,
}

/// Explains why node `from` does not reach another.
pub fn explain(from: u32, to: &End, failure: &Failure) -> Explanation {
    let End { id, host, port, database, .. } = to;
    let text = failure.text.as_str();
    let says = |words: &[&str]| words.iter().any(|word| text.contains(word));
    let (reason, hint) = match failure.code.as_str() {
        "28000" => {
            let kind = if to.is_encrypted { "hostssl" } else { "host" };
            (
                "pg_hba.conf there does not let it in".to_owned(),
                format!(
                    "Put this line before all others of pg_hba.conf on node {id}, and call SELECT pg_reload_conf() there: {kind} {database} shardman_node all scram-sha-256"
                ),
            )
        }
        "28P01" => (
            "the server there does not take the cluster's password".to_owned(),
            format!(
                "If it was restored from a backup, call SELECT shardman.accept_node({id}) on another node. Otherwise its pg_hba.conf asks shardman_node for something else than scram-sha-256."
            ),
        ),
        "3D000" => (
            format!("database \"{database}\" does not exist there"),
            format!("Look whether {host} port {port} is node {id}'s server."),
        ),
        "53300" => (
            "the server there has no connection left".to_owned(),
            format!("Raise max_connections on node {id}, and max_prepared_transactions with it."),
        ),
        "57P03" => (
            "the server there starts or stops".to_owned(),
            "Its log says how far it is.".to_owned(),
        ),
        "08004" => (
            format!("another server answers at {host} port {port}"),
            format!(
                "Tell the cluster where node {id} is: SELECT shardman.set_node_address({id}, 'host=…')."
            ),
        ),
        "42883" | "3F000" | "42501" => (
            "the extension there is missing or of another version".to_owned(),
            format!(
                "Run ALTER EXTENSION shardman UPDATE on node {id}, after its server has the same package."
            ),
        ),
        _ if says(&["lookup address", "has no address"]) => (
            format!("the name {host} is not known on node {from}"),
            format!("Add it to DNS, or to /etc/hosts on node {from}."),
        ),
        // Match the error numbers, since the system's messages may be translated.
        _ if says(&["os error 111"]) => (
            format!("nothing listens at {host} port {port}"),
            format!(
                "Start the server of node {id}. If it runs, listen_addresses there does not include {host}."
            ),
        ),
        _ if says(&["timeout", "os error 110", "os error 113", "os error 101", "no answer"]) => (
            format!("no answer comes from {host} port {port}"),
            format!(
                "The machine is down, or a firewall between node {from} and node {id} drops what comes to port {port}."
            ),
        ),
        _ if says(&["xpired"]) => (
            "the certificate there is no longer valid".to_owned(),
            format!("Run shardmanctl certificate on node {id}."),
        ),
        _ if says(&["not valid for name", "NotValidForName"]) => (
            format!("the certificate there is not for {host}: {text}"),
            format!("Run shardmanctl certificate on node {id}."),
        ),
        _ if says(&["UnknownIssuer", "BadSignature", "no root certificate"]) => (
            "the certificate there is of an authority that this node does not know".to_owned(),
            format!(
                "shardman/root.crt in the data directory has to be the same on nodes {from} and {id}; then run shardmanctl certificate on node {id}."
            ),
        ),
        _ if says(&["does not encrypt"]) => (
            "the server there has no TLS".to_owned(),
            format!("Set ssl = on on node {id}, after shardmanctl certificate has given it one."),
        ),
        _ => (text.to_owned(), String::new()),
    };
    Explanation { reason, hint }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explained(code: &str, text: &str) -> Explanation {
        let to = End {
            id: 2,
            host: "db2".into(),
            port: 5432,
            database: "app".into(),
            is_encrypted: true,
        };
        explain(1, &to, &Failure { code: code.into(), text: text.into() })
    }

    #[test]
    fn each_failure_is_told_by_its_cause() {
        for (code, text, reason, hint) in [
            ("28000", "kein Eintrag", "pg_hba.conf", "hostssl app shardman_node all"),
            ("28P01", "password authentication failed", "password", "accept_node(2)"),
            (
                "08001",
                "Verbindungsaufbau abgelehnt (os error 111)",
                "nothing listens at db2 port 5432",
                "listen_addresses",
            ),
            ("08001", "timeout expired", "no answer", "firewall"),
            (
                "08001",
                "failed to lookup address information: x",
                "name db2 is not known on node 1",
                "/etc/hosts",
            ),
            (
                "08001",
                "invalid peer certificate: Expired",
                "no longer valid",
                "shardmanctl certificate on node 2",
            ),
            (
                "08001",
                "certificate not valid for name \"db2\"",
                "not for db2",
                "shardmanctl certificate",
            ),
            ("08001", "invalid peer certificate: UnknownIssuer", "authority", "root.crt"),
            ("08001", "the server does not encrypt connections", "no TLS", "ssl = on"),
            ("08001", "there is no root certificate \"…/root.crt\"", "authority", "root.crt"),
            ("08004", "not node 2", "another server", "set_node_address(2"),
            ("53300", "", "no connection left", "max_connections"),
        ] {
            let found = explained(code, text);
            assert!(found.reason.contains(reason), "{found:?}");
            assert!(found.hint.contains(hint), "{found:?}");
        }
        assert_eq!(explained("XX000", "odd").reason, "odd");
    }
}
