//! Statements over all partitions, beside one server.

use crate::tpch;
use crate::workload::{Data, Work, Workload};

/// Statements that only read, which find the tables as they were loaded.
pub fn reading() -> Vec<Workload> {
    let mut all = vec![
        report(
            "group_by_key",
            "the ten largest groups by the distribution column of events",
            "SELECT key, count(*), sum(val) FROM events GROUP BY key ORDER BY sum(val) DESC, key LIMIT 10",
        ),
        report(
            "join_replicated",
            "groups of a join of events with a replicated table of 1000",
            "SELECT region, count(*), sum(val) FROM events JOIN groups USING (grp) GROUP BY region",
        ),
        report(
            "join_apart",
            "a join of events with accounts by other columns than the distribution columns",
            "SELECT count(*), sum(balance) FROM events JOIN accounts ON cust = item",
        ),
        report(
            "join_apart_grouped",
            "groups of a join of events with accounts by other columns than the distribution columns",
            "SELECT grp, count(*), sum(val + balance)::numeric(20,2) FROM events JOIN accounts ON cust = item GROUP BY grp",
        ),
        report(
            "count_distinct",
            "count(DISTINCT) over events, about 7 rows for each value",
            "SELECT count(DISTINCT item) FROM events",
        ),
        report(
            "count_distinct_grouped",
            "the same in each of 10 groups",
            "SELECT grp % 10, count(DISTINCT item) FROM events GROUP BY 1",
        ),
        report(
            "keys_of_replicated",
            "200 visits by key = ANY (ARRAY(SELECT … FROM a replicated table))",
            "SELECT key FROM visits WHERE key = ANY (ARRAY(SELECT grp FROM groups WHERE region < 4))",
        ),
        report(
            "correlated_max",
            "a correlated max() over accounts, by an index, for 50 rows of a replicated table",
            "SELECT name, (SELECT max(balance) FROM accounts WHERE cust = grp) FROM groups WHERE region = 1",
        ),
        report(
            "joined_groups",
            "one row of a replicated table, joined with its group in a subquery over accounts",
            "SELECT name, total FROM groups JOIN (SELECT cust, sum(balance) AS total FROM accounts GROUP BY cust) AS s
             ON cust = grp WHERE grp = 7",
        ),
        report(
            "last_hour",
            "count of the rows of the last hour, by now() and an index",
            "SELECT count(*) FROM visits WHERE at > now() - interval '1 hour'",
        ),
        report(
            "nested_loop",
            "a join of a table of this server, 5000 rows, with visits by their key",
            "SELECT count(*), max(at) - min(at) FROM picks JOIN visits USING (key)",
        ),
    ];
    all.extend(tpch::queries().map(|(number, sql)| Workload {
        name: format!("tpch_{number}"),
        description: "",
        data: Data::Tpch,
        ..report("", "", &sql)
    }));
    all
}

/// Statements that change what they find.
pub fn writing() -> Vec<Workload> {
    let with_cleanup = |workload: Workload, cleanup| match workload.work {
        Work::Query { sql, .. } => {
            Workload { work: Work::Query { sql, cleanup: Some(cleanup) }, ..workload }
        }
        _ => workload,
    };
    vec![
        with_cleanup(
            report(
                "insert_select",
                "INSERT … SELECT of a quarter of the events between colocated tables",
                "INSERT INTO intake SELECT * FROM events WHERE id % 4 = 0",
            ),
            "TRUNCATE intake",
        ),
        report(
            "update_all",
            "UPDATE of a fifth of the accounts in all partitions",
            "UPDATE accounts SET score = score + 1 WHERE cust % 5 = 0",
        ),
        job_queue(),
    ]
}

/// The job comes back to the end of the queue, which never gets empty.
fn job_queue() -> Workload {
    let script = "WITH next AS (SELECT id FROM jobs ORDER BY due LIMIT 1 FOR UPDATE SKIP LOCKED)
         UPDATE jobs SET due = due + 1000000 FROM next WHERE jobs.id = next.id RETURNING jobs.id;\n";
    Workload {
        name: "job_queue".to_owned(),
        description: "four workers take one job each: CTE with SKIP LOCKED, then UPDATE … FROM",
        data: Data::Whole,
        work: Work::Pgbench { script: script.to_owned(), clients: 4 },
    }
}

fn report(name: &str, description: &'static str, sql: &str) -> Workload {
    Workload {
        name: name.to_owned(),
        description,
        data: Data::Whole,
        work: Work::Query { sql: sql.to_owned(), cleanup: None },
    }
}
