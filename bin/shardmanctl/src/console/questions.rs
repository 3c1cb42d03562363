//! The console's queries. Each result is a JSON array with one object per row.

/// A query of the console.
pub struct Question {
    /// The name by which the web page requests the query.
    pub name: &'static str,
    /// The query that returns the rows.
    sql: &'static str,
    /// Whether the query examines every table. It then uses a separate session, so as not to delay the others.
    pub is_slow: bool,
}

impl Question {
    /// The statement that returns all rows as one JSON value.
    pub fn statement(&self) -> String {
        format!("SELECT coalesce(json_agg(t), '[]')::text FROM ({}) AS t", self.sql)
    }

    /// Looks a question up by name.
    pub fn named(name: &str) -> Option<&'static Question> {
        ALL.iter().find(|question| question.name == name)
    }
}

/// The nodes and the state of their servers.
pub const NODES: Question = Question {
    name: "nodes",
    is_slow: false,
    sql: "\
SELECT n.id, n.name, n.state, n.raft_role, s.node_id IS NOT NULL AS answers,
       s.connections, s.max_connections, s.xid_age, s.slot_bytes, s.archiving_fails,
       extract(epoch FROM s.oldest_transaction)::float8 AS oldest_transaction,
       extract(epoch FROM s.oldest_prepared)::float8 AS oldest_prepared,
       s.database_bytes, s.disk_free, s.disk_size,
       extract(epoch FROM s.certificate_end - now())::float8 AS certificate_left,
       c.one_phase, c.two_phase, c.aborted, c.recovered, c.deadlocks,
       (SELECT count(*) FROM shardman.parts AS p WHERE p.node_id = n.id) AS parts,
       (SELECT coalesce(json_agg(json_build_object('name', b.name, 'in_sync', b.in_sync)), '[]')
        FROM shardman.standbys AS b WHERE b.node_id = n.id) AS standbys
FROM shardman.nodes AS n
     LEFT JOIN shardman.servers AS s ON s.node_id = n.id
     LEFT JOIN shardman.transaction_counters AS c ON c.node_id = n.id
ORDER BY n.id",
};

/// The results of the health checks.
pub const HEALTH: Question = Question {
    name: "health",
    is_slow: true,
    sql: "SELECT \"check\", ok, detail FROM shardman.health()",
};

const ALL: [Question; 8] = [
    NODES,
    HEALTH,
    Question {
        name: "parts",
        is_slow: true,
        sql: "\
SELECT rel::text AS rel, pnum, node_id, part_name, bytes, rows, rows_read, rows_written
FROM shardman.stat_parts ORDER BY rel::text, pnum",
    },
    Question {
        name: "moves",
        is_slow: false,
        sql: "\
SELECT job_id, part_names, source, destination, phase, bytes_copied, bytes_total
FROM shardman.stat_progress_move ORDER BY started",
    },
    Question {
        name: "progress",
        is_slow: false,
        sql: "\
SELECT node_id, 'copying' AS work, relation, NULL AS phase, bytes_processed AS done, bytes_total AS total
FROM shardman.gv_stat_progress_copy
UNION ALL
SELECT node_id, lower(command), relation, phase, blocks_done * current_setting('block_size')::bigint,
       blocks_total * current_setting('block_size')::bigint
FROM shardman.gv_stat_progress_create_index
UNION ALL
SELECT node_id, 'base backup', NULL, phase, backup_streamed, backup_total FROM shardman.gv_stat_progress_basebackup
ORDER BY node_id, work, relation",
    },
    Question {
        name: "jobs",
        is_slow: false,
        sql: "\
SELECT id, cmd_type, array_to_string(cmd_opts, ' ') AS options, status, message,
       extract(epoch FROM coalesce(ended, now()) - submitted)::float8 AS seconds
FROM shardman.cmd_log ORDER BY id DESC LIMIT 15",
    },
    Question {
        name: "waits",
        is_slow: false,
        sql: "\
SELECT waiter, waiter_node, blocker, blocker_node, mode, coalesce(relation::text, object) AS object,
       extract(epoch FROM now() - since)::float8 AS seconds
FROM shardman.lock_graph ORDER BY since LIMIT 50",
    },
    Question {
        name: "statements",
        is_slow: false,
        sql: "\
SELECT node_id, pid, usename, wait_event, left(query, 300) AS query,
       extract(epoch FROM clock_timestamp() - query_start)::float8 AS seconds
FROM shardman.gv_stat_activity
WHERE state = 'active' AND backend_type = 'client backend' AND usename <> 'shardman_node'
      AND application_name <> 'shardmanctl'
ORDER BY query_start LIMIT 15",
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_question_has_a_name_of_its_own() {
        for question in &ALL {
            let found = Question::named(question.name).map(|found| found.sql);
            assert_eq!(found, Some(question.sql), "{}", question.name);
        }
        assert!(Question::named("password").is_none());
    }
}
