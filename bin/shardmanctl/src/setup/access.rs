//! The roles that may log in to a node's server: lines of pg_hba.conf. No I/O here.

/// The role that nodes log in with.
const NODE_ROLE: &str = "shardman_node";

/// A line of `pg_hba_file_rules`.
#[derive(Clone, Debug, Default)]
pub struct Rule {
    /// `local`, `host`, `hostssl`, …
    pub kind: String,
    pub databases: Vec<String>,
    pub users: Vec<String>,
    pub method: String,
}

/// The logins that pg_hba.conf must allow.
pub struct Access<'a> {
    pub database: &'a str,
    /// Whether logins require TLS.
    pub is_encrypted: bool,
    /// An administrator's role, and the addresses that it may come from.
    pub admitted: Option<(&'a str, &'a str)>,
}

impl Access<'_> {
    /// The lines of pg_hba.conf that allow these logins.
    pub fn lines(&self) -> Vec<String> {
        let kind = if self.is_encrypted { "hostssl" } else { "host" };
        let line = |database: &str, user: &str, from: &str| {
            format!("{kind} {database} {} {from} scram-sha-256", name(user))
        };
        let mut lines = vec![line(&name(self.database), NODE_ROLE, "all")];
        lines.extend(self.admitted.map(|(user, from)| line("all", user, from)));
        lines
    }

    /// The new lines of our block. Its lines for other roles are kept, and the node role's is omitted if the
    /// administrator has written one.
    pub fn merged_with(&self, ours: &str, rules: &[Rule]) -> String {
        let is_of_nodes = |line: &&str| line.contains(NODE_ROLE);
        let is_given = self.is_given_by(rules) && !ours.lines().any(|line| is_of_nodes(&line));
        let mut lines = self.lines();
        if is_given {
            lines.remove(0);
        }
        for line in ours.lines().filter(|line| !is_of_nodes(line)) {
            if !lines.iter().any(|new| new == line) {
                lines.push(line.to_owned());
            }
        }
        lines.into_iter().map(|line| line + "\n").collect()
    }

    /// Whether the first rule that matches the node role names it explicitly and admits it.
    pub fn is_given_by(&self, rules: &[Rule]) -> bool {
        let any = |names: &[String], name: &str| names.iter().any(|it| it == "all" || it == name);
        let first = rules.iter().find(|rule| {
            rule.kind.starts_with("host")
                && any(&rule.databases, self.database)
                && any(&rule.users, NODE_ROLE)
        });
        first.is_some_and(|rule| {
            rule.users.iter().any(|user| user == NODE_ROLE)
                && rule.method == "scram-sha-256"
                && (!self.is_encrypted || rule.kind != "hostnossl")
        })
    }
}

fn name(name: &str) -> String {
    const KEY_WORDS: [&str; 5] = ["all", "replication", "samegroup", "samerole", "sameuser"];
    let is_plain =
        name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') && !KEY_WORDS.contains(&name);
    if is_plain { name.to_owned() } else { format!("\"{}\"", name.replace('"', "\"\"")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(text: &str) -> Rule {
        let words: Vec<_> = text.split(' ').collect();
        let list = |at: usize| words[at].split(',').map(str::to_owned).collect();
        Rule { kind: words[0].into(), databases: list(1), users: list(2), method: words[3].into() }
    }

    #[test]
    fn a_rule_that_trusts_first_does_not_do() {
        let access = Access { database: "postgres", is_encrypted: true, admitted: None };
        let is_given = |rules: &[&str]| {
            access.is_given_by(&rules.iter().map(|text| rule(text)).collect::<Vec<_>>())
        };
        assert!(!is_given(&[]));
        assert!(!is_given(&["host all all trust"]));
        assert!(!is_given(&["host all all trust", "host all shardman_node scram-sha-256"]));
        assert!(!is_given(&["host all all scram-sha-256"]), "for some addresses only, perhaps");
        assert!(!is_given(&["host all shardman_node trust"]));
        assert!(is_given(&[
            "local all all trust",
            "host app all trust",
            "hostssl postgres shardman_node scram-sha-256"
        ]));
    }

    #[test]
    fn lines_stay_that_an_earlier_call_has_written() {
        let first =
            Access { database: "app", is_encrypted: true, admitted: Some(("u", "10.0.0.0/8")) };
        let lines = first.merged_with("", &[]);
        assert_eq!(lines.lines().count(), 2);
        let rules = [rule("hostssl app shardman_node scram-sha-256")];
        let again = Access { admitted: None, ..first };
        assert_eq!(again.merged_with(&lines, &rules), lines);
        assert_eq!(again.merged_with("", &rules), "", "somebody else's rule will do");
    }

    #[test]
    fn a_name_is_not_taken_for_a_key_word() {
        let admitted = Some(("all", "::1/128"));
        let access = Access { database: "replication", is_encrypted: false, admitted };
        assert_eq!(
            access.lines(),
            [
                "host \"replication\" shardman_node all scram-sha-256",
                "host all \"all\" ::1/128 scram-sha-256"
            ]
        );
    }

    #[test]
    fn lines_name_whom_they_admit() {
        let admitted = Some(("it's me", "10.0.0.0/24"));
        let access = Access { database: "postgres", is_encrypted: true, admitted };
        assert_eq!(
            access.lines(),
            [
                "hostssl postgres shardman_node all scram-sha-256",
                "hostssl all \"it's me\" 10.0.0.0/24 scram-sha-256"
            ]
        );
        let access = Access { is_encrypted: false, admitted: None, ..access };
        assert_eq!(access.lines(), ["host postgres shardman_node all scram-sha-256"]);
    }
}
