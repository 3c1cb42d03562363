//! The workloads.

use crate::keys::Keys;
use crate::reports;
use crate::workload::{Data, Work, Workload};

const LOCAL: &[u16] = &[1];
const REMOTE: &[u16] = &[2, 3];
const ALL: &[u16] = &[1, 2, 3];

/// All workloads: those that only read first, so that they find the tables as
/// they were loaded.
pub fn workloads(keys: &Keys) -> Vec<Workload> {
    let mut all = queries();
    all.extend(reports::reading());
    all.extend(replicated());
    all.extend(transactions(keys, 8));
    // With one client waits decide; these few show how much.
    all.extend(transactions(keys, 1).into_iter().filter(|it| !ONLY_WITH_MANY.contains(&&*it.name)));
    all.extend(PLANNED.iter().map(|(name, description, table)| Workload {
        name: (*name).to_owned(),
        description,
        data: Data::Whole,
        work: Work::Planning { table },
    }));
    all.extend(reports::writing());
    all
}

/// Not run with one client, to keep the whole short.
const ONLY_WITH_MANY: &[&str] =
    &["select_1", "upsert_remote_1", "insert_serial_1", "fanout_1", "in_10_1", "in_10_computed_1"];

/// The name, the description and the table of each workload that only plans.
const PLANNED: &[(&str, &str, &str)] = &[
    ("plan_24", "planning of a point SELECT, 24 partitions", "planned_24"),
    ("plan_240", "the same with 240 partitions", "planned_240"),
    ("plan_1000", "the same with 1000 partitions", "planned_1000"),
];

fn queries() -> Vec<Workload> {
    let query = |name: &str, description, sql: &str| Workload {
        name: name.to_owned(),
        description,
        data: Data::Whole,
        work: Work::Query { sql: sql.to_owned(), cleanup: None },
    };
    vec![
        query(
            "scan",
            "5 mixed columns of all accounts to the server that asks, counted there",
            "SELECT count(*) FROM accounts
             WHERE columns_present(cust, balance, opened, score, note) = 5",
        ),
        query("count", "count(*) over all events", "SELECT count(*) FROM events"),
        query(
            "aggregate",
            "count, sum, avg of 1000 groups over all events",
            "SELECT grp, count(*), sum(val), avg(val) FROM events GROUP BY grp",
        ),
        query(
            "order_limit",
            "ORDER BY an indexed column LIMIT 20 over all partitions",
            "SELECT * FROM events ORDER BY ts LIMIT 20",
        ),
        Workload {
            name: "insert_10k".to_owned(),
            description: "INSERT of 10k rows in one statement, from a local table",
            data: Data::Whole,
            work: Work::Query {
                sql: "INSERT INTO intake SELECT * FROM source".to_owned(),
                cleanup: Some("TRUNCATE intake"),
            },
        },
        Workload {
            name: "copy".to_owned(),
            description: "COPY of all events from the client",
            data: Data::Whole,
            work: Work::Copy,
        },
    ]
}

/// The other side of the updates is a client that keeps three servers
/// equal itself; that of the INSERT is one server, which does a third of the work.
fn replicated() -> Vec<Workload> {
    let updates = |name: &str, description, is_spread| Workload {
        name: name.to_owned(),
        description,
        data: Data::Copies,
        work: Work::Replicated { clients: 8, is_spread },
    };
    vec![
        updates("replicated_update", "UPDATE of one row of three copies, from one server", false),
        updates("replicated_spread", "the same, clients spread over the servers", true),
        Workload {
            name: "replicated_insert".to_owned(),
            description: "INSERT of 100k rows into three copies; of plain into one",
            data: Data::Copies,
            work: Work::Query {
                sql: "INSERT INTO copied_intake SELECT * FROM copied_source".to_owned(),
                cleanup: Some("TRUNCATE copied_intake"),
            },
        },
    ]
}

fn transactions(keys: &Keys, clients: u32) -> Vec<Workload> {
    let suffix = if clients == 1 { "_1" } else { "" };
    let workload = |name: &str, description, script: String| Workload {
        name: format!("{name}{suffix}"),
        description,
        data: Data::Whole,
        work: Work::Pgbench { script, clients },
    };
    let any_key = |servers| keys.script_constant("c", servers) + &keys.script_key("k", "c");
    let select = "SELECT balance FROM accounts WHERE id = :k;\n";
    let update = "UPDATE accounts SET balance = balance + 1 WHERE id = :k;\n";
    let insert = "INSERT INTO kv VALUES (:k, 'a new value');\n";
    let upsert = "INSERT INTO kv VALUES (:k, 'a new value') \
                  ON CONFLICT (key) DO UPDATE SET value = EXCLUDED.value;\n";
    let random = keys.script_constant("c", ALL) + &keys.script_key("k", "c");
    vec![
        workload("select", "point SELECT, random key", random + select),
        workload("select_remote", "point SELECT, remote key", any_key(REMOTE) + select),
        workload("select_local", "point SELECT, local key", any_key(LOCAL) + select),
        workload("update_remote", "UPDATE of one row, remote key", any_key(REMOTE) + update),
        workload(
            "insert_remote",
            "INSERT of one row, remote key",
            keys.script_constant("c", REMOTE) + &Keys::script_new_key("k", "c") + insert,
        ),
        workload(
            "upsert_remote",
            "INSERT … ON CONFLICT DO UPDATE of one row, remote key",
            any_key(REMOTE) + upsert,
        ),
        workload(
            "insert_serial",
            "INSERT of one row with a key of a sequence: any node",
            "INSERT INTO numbered (value) VALUES ('a new value');\n".to_owned(),
        ),
        workload(
            "update_local",
            "UPDATE of one row, local key: a commit of one node",
            any_key(LOCAL) + update,
        ),
        workload(
            "fanout",
            "count, sum WHERE an indexed column that is not the key = ?: about 10 rows anywhere",
            format!(
                "\\set c random(0, {})\nSELECT count(*), sum(balance) FROM accounts WHERE cust = :c;\n",
                keys.total_rows() / 10 - 1
            ),
        ),
        workload("in_10", "SELECT of 10 random keys by IN", ten_keys(keys, "")),
        workload("in_10_computed", "the same with expressions", ten_keys(keys, "::bigint + 0")),
        // Between two accounts of one remote node.
        workload(
            "four_statements",
            "transfer: BEGIN, 2 UPDATE, INSERT, SELECT, COMMIT on one remote node",
            transfer(keys, [2, 2]),
        ),
        workload(
            "transfer_two",
            "transfer between accounts of two other nodes",
            transfer(keys, [2, 3]),
        ),
    ]
}

/// `suffix` follows each parameter.
fn ten_keys(keys: &Keys, suffix: &str) -> String {
    let names: Vec<String> = (0..10).map(|i| format!("k{i}")).collect();
    let set = |name: &String| keys.script_constant("c", ALL) + &keys.script_key(name, "c");
    let list: Vec<String> = names.iter().map(|name| format!(":{name}{suffix}")).collect();
    let select = format!("SELECT id, balance FROM accounts WHERE id IN ({});\n", list.join(", "));
    names.iter().map(set).collect::<String>() + &select
}

/// A transfer between an account on each of two servers. The accounts are taken
/// in the order of server and key: no deadlocks.
fn transfer(keys: &Keys, servers: [u16; 2]) -> String {
    let [first, second] = servers;
    let in_order = if first == second {
        "\\set a least(:k1, :k2)\n\\set b greatest(:k1, :k2)\n"
    } else {
        "\\set a :k1\n\\set b :k2\n"
    };
    [
        &keys.script_constant("c1", &[first]),
        &keys.script_key("k1", "c1"),
        &keys.script_constant("c2", &[second]),
        &keys.script_key("k2", "c2"),
        in_order,
        &keys.script_constant("c3", &[first]),
        &Keys::script_new_key("k", "c3"),
        "BEGIN;\n\
         UPDATE accounts SET balance = balance + 1 WHERE id = :a;\n\
         UPDATE accounts SET balance = balance - 1 WHERE id = :b;\n\
         INSERT INTO kv VALUES (:k, 'a new value');\n\
         SELECT balance FROM accounts WHERE id = :a;\n\
         COMMIT;\n",
    ]
    .concat()
}
