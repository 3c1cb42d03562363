//! Metrics in Prometheus' text format.

use std::fmt::Write;

use serde::Deserialize;

/// A row of the question `nodes`. Values that a server reports itself are missing if it is unreachable.
#[derive(Deserialize)]
pub struct Node {
    id: i32,
    name: String,
    state: String,
    answers: bool,
    parts: i64,
    connections: Option<f64>,
    max_connections: Option<f64>,
    xid_age: Option<f64>,
    slot_bytes: Option<f64>,
    archiving_fails: Option<bool>,
    oldest_transaction: Option<f64>,
    oldest_prepared: Option<f64>,
    database_bytes: Option<f64>,
    disk_free: Option<f64>,
    disk_size: Option<f64>,
    one_phase: Option<f64>,
    two_phase: Option<f64>,
    aborted: Option<f64>,
    recovered: Option<f64>,
    deadlocks: Option<f64>,
    certificate_left: Option<f64>,
    standbys: Vec<Standby>,
}

/// A standby of a node.
#[derive(Deserialize)]
pub struct Standby {
    in_sync: bool,
}

/// A row of the question `health`.
#[derive(Deserialize)]
pub struct Check {
    check: String,
    ok: bool,
}

/// A metric's name, its help text, whether it is a counter, and the function that gives a node's value.
type Metric = (&'static str, &'static str, bool, fn(&Node) -> Option<f64>);

const METRICS: [Metric; 21] = [
    ("node_up", "Whether the node answers.", false, |n| Some(f64::from(n.answers))),
    ("node_active", "Whether the cluster counts on the node.", false, |n| {
        Some(f64::from(n.state == "active" || n.state == "witness"))
    }),
    ("partitions", "Partitions that the node holds.", false, |n| Some(n.parts as f64)),
    ("connections", "Clients of the server.", false, |n| n.connections),
    ("max_connections", "Clients that the server takes.", false, |n| n.max_connections),
    ("oldest_transaction_seconds", "Age of the oldest transaction.", false, |n| {
        n.answers.then(|| n.oldest_transaction.unwrap_or(0.0))
    }),
    ("oldest_prepared_seconds", "Age of the oldest prepared transaction.", false, |n| {
        n.answers.then(|| n.oldest_prepared.unwrap_or(0.0))
    }),
    ("transaction_id_age", "Transactions since the oldest frozen one.", false, |n| n.xid_age),
    ("slot_retained_bytes", "WAL that the slowest replication slot holds back.", false, |n| {
        n.answers.then(|| n.slot_bytes.unwrap_or(0.0))
    }),
    ("archiving_fails", "Whether the last WAL file could not be archived.", false, |n| {
        n.archiving_fails.map(f64::from)
    }),
    ("database_bytes", "Size of the database.", false, |n| n.database_bytes),
    ("disk_free_bytes", "Room on the disk that has the least left.", false, |n| n.disk_free),
    ("disk_bytes", "Size of that disk.", false, |n| n.disk_size),
    ("certificate_seconds_left", "Time until the server's certificate ends.", false, |n| {
        n.certificate_left
    }),
    ("standbys", "Standbys of the node.", false, |n| Some(n.standbys.len() as f64)),
    ("standbys_in_sync", "Those that can take its place by themselves.", false, |n| {
        Some(n.standbys.iter().filter(|standby| standby.in_sync).count() as f64)
    }),
    ("one_phase_commits_total", "Transactions of one other node.", true, |n| n.one_phase),
    ("two_phase_commits_total", "Transactions of several nodes.", true, |n| n.two_phase),
    ("rollbacks_total", "Transactions that used other nodes and failed.", true, |n| n.aborted),
    ("recovered_total", "Parts of transactions that recovery ended.", true, |n| n.recovered),
    ("deadlocks_total", "Transactions that ended a deadlock of nodes.", true, |n| n.deadlocks),
];

/// Renders the page of all metrics.
pub fn render(nodes: &[Node], checks: &[Check]) -> String {
    let mut text = String::new();
    for (name, help, grows, value) in METRICS {
        let kind = if grows { "counter" } else { "gauge" };
        let values = nodes.iter().filter_map(|node| {
            let labels = format!("node=\"{}\",name=\"{}\"", node.id, escaped(&node.name));
            Some((labels, value(node)?))
        });
        add(&mut text, name, help, kind, values);
    }
    let checks = checks.iter().map(|c| (format!("check=\"{}\"", escaped(&c.check)), c.ok));
    let checks = checks.map(|(labels, is_ok)| (labels, f64::from(is_ok)));
    add(&mut text, "check_ok", "Rows of shardman.health().", "gauge", checks);
    text
}

fn add(
    text: &mut String,
    name: &str,
    help: &str,
    kind: &str,
    values: impl Iterator<Item = (String, f64)>,
) {
    // Writing to a String does not fail.
    let mut line = |line: std::fmt::Arguments<'_>| text.write_fmt(line).unwrap_or_default();
    line(format_args!("# HELP shardman_{name} {help}\n# TYPE shardman_{name} {kind}\n"));
    for (labels, value) in values {
        line(format_args!("shardman_{name}{{{labels}}} {value}\n"));
    }
}

fn escaped(label: &str) -> String {
    label.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: &str = r#"[
        {"id": 1, "name": "a\"b", "state": "active", "answers": true, "parts": 8, "connections": 3,
         "max_connections": 100, "xid_age": 7, "slot_bytes": null, "archiving_fails": false,
         "oldest_transaction": 0.5, "oldest_prepared": null, "database_bytes": 1e10, "disk_free": 5,
         "disk_size": 10, "one_phase": 1, "two_phase": 2, "aborted": 0, "recovered": 0,
         "deadlocks": 0, "certificate_left": 86400, "standbys": [{"name": "s", "in_sync": true}, {"name": "t", "in_sync": false}]},
        {"id": 2, "name": "b", "state": "down", "answers": false, "parts": 8, "standbys": []}]"#;

    #[test]
    fn a_node_that_does_not_answer_has_no_figures() {
        let nodes: Vec<Node> = serde_json::from_str(NODES).unwrap();
        let checks = [Check { check: "nodes answer".into(), ok: false }];
        let text = render(&nodes, &checks);
        let has = |line: &str| text.lines().any(|found| found == line);
        assert!(has("shardman_node_up{node=\"1\",name=\"a\\\"b\"} 1"), "{text}");
        assert!(has("shardman_node_up{node=\"2\",name=\"b\"} 0"), "{text}");
        assert!(has("shardman_oldest_prepared_seconds{node=\"1\",name=\"a\\\"b\"} 0"), "{text}");
        assert!(has("shardman_standbys_in_sync{node=\"1\",name=\"a\\\"b\"} 1"), "{text}");
        assert!(has("shardman_database_bytes{node=\"1\",name=\"a\\\"b\"} 10000000000"), "{text}");
        let certificate = "shardman_certificate_seconds_left{node=\"1\",name=\"a\\\"b\"} 86400";
        assert!(has(certificate), "{text}");
        assert!(has("# TYPE shardman_deadlocks_total counter"), "{text}");
        assert!(has("shardman_check_ok{check=\"nodes answer\"} 0"), "{text}");
        assert!(!text.contains("connections{node=\"2\""), "{text}");
    }

    #[test]
    fn the_dashboard_and_the_alerts_read_what_there_is() {
        let nodes: Vec<Node> = serde_json::from_str(NODES).unwrap();
        let text = render(&nodes, &[]);
        let files = [
            include_str!("../../../../monitoring/dashboard.json"),
            include_str!("../../../../monitoring/alerts.yml"),
        ];
        for file in files {
            let words = file.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let names: Vec<_> = words.filter(|word| word.starts_with("shardman_")).collect();
            assert!(names.len() > 5, "{names:?}");
            for name in names {
                assert!(text.contains(&format!("# TYPE {name} ")), "{name}");
            }
        }
    }
}
