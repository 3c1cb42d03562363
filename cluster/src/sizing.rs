//! How many of everything a server needs, by what its cluster is to carry.
//!
//! `shardmanctl dev`, `init`, `join` and `check`, `shardman.health()` and `docs/sizing.md` go by this.

/// Background workers that run on every node: PostgreSQL's launcher of logical replication, and of shardman
/// those for the metadata log, the schema, jobs, recovery, deadlocks and the standby.
const PERMANENT_WORKERS: u32 = 7;
/// Sessions that the permanent workers keep on each other node.
const SESSIONS_OF_WORKERS: u32 = 10;
/// One for the job itself and one for this node's part of it, which can take turns.
const WORKERS_OF_A_JOB: u32 = 2;
/// `shardman.max_running_jobs`, if nobody sets it.
const JOBS: u32 = 2;

/// What a cluster is to carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    /// The cluster's nodes, those that are to come included.
    pub nodes: u32,
    /// Clients of each node at a time.
    pub clients: u32,
    /// Logs of replicated tables.
    pub logs: u32,
}

/// A setting of PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// The setting's name.
    pub name: &'static str,
    /// The value below which some work never proceeds.
    pub minimum: u32,
    /// The value below which some work has to wait.
    pub recommended: u32,
}

impl Load {
    /// What each server needs.
    pub fn sizes(&self) -> [Size; 6] {
        let connections = self.connections();
        let workers = PERMANENT_WORKERS + self.logs;
        let size = |name, minimum, recommended| Size { name, minimum, recommended };
        [
            size("max_connections", self.of_workers() + 10, connections),
            // One for each session that can hold a distributed transaction.
            size("max_prepared_transactions", 1, connections),
            // With room for statistics and for some parallel queries.
            size("max_worker_processes", workers + 1, workers + JOBS * WORKERS_OF_A_JOB + 5),
            // Partitions that move, standbys and backups take some.
            size("max_replication_slots", 2, 20),
            size("max_wal_senders", 2, 20),
            // A statement over a whole table locks each partition.
            size("max_locks_per_transaction", 64, 256),
        ]
    }

    /// What a setting has to be, if it depends on the load.
    pub fn size(&self, name: &str) -> Option<Size> {
        self.sizes().into_iter().find(|size| size.name == name)
    }

    fn of_workers(&self) -> u32 {
        SESSIONS_OF_WORKERS * self.nodes.saturating_sub(1)
    }

    /// A client may have a session on each node. A fifth stays free, or 50: with less, nodes
    /// take turns with the sessions that they have.
    fn connections(&self) -> u32 {
        let used = self.nodes * self.clients + self.of_workers();
        (used + (used / 4).clamp(4, 50)).next_multiple_of(10)
    }

    /// As many clients as `max_connections` has room for.
    pub fn of_connections(nodes: u32, logs: u32, max_connections: u32) -> Load {
        let load = |clients| Load { nodes, clients, logs };
        let fits = |clients: &u32| load(*clients).connections() <= max_connections;
        load((1..=max_connections).take_while(fits).last().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recommended(nodes: u32, clients: u32, logs: u32) -> [u32; 6] {
        Load { nodes, clients, logs }.sizes().map(|size| size.recommended)
    }

    /// As in the table of `docs/sizing.md`.
    #[test]
    fn sizes_grow_with_what_is_carried() {
        assert_eq!(recommended(1, 50, 0), [70, 70, 16, 20, 20, 256]);
        assert_eq!(recommended(3, 50, 0), [220, 220, 16, 20, 20, 256]);
        assert_eq!(recommended(3, 200, 0), [670, 670, 16, 20, 20, 256]);
        assert_eq!(recommended(10, 50, 3), [640, 640, 19, 20, 20, 256]);
    }

    /// PostgreSQL has 8 background workers if nobody sets more.
    #[test]
    fn the_minimum_is_never_more_than_what_is_recommended() {
        for nodes in 1..20 {
            for clients in [1, 10, 100] {
                let load = Load { nodes, clients, logs: nodes % 3 };
                for size in load.sizes() {
                    let is_small = size.name == "max_connections" && clients == 1;
                    assert!(size.minimum <= size.recommended || is_small, "{load:?} {size:?}");
                }
            }
        }
        let workers = Load { nodes: 3, clients: 1, logs: 0 }.size("max_worker_processes");
        assert_eq!(workers.map(|size| size.minimum), Some(8));
    }

    #[test]
    fn clients_are_those_that_connections_have_room_for() {
        for (nodes, clients) in [(1, 50), (3, 50), (3, 200), (10, 50)] {
            let load = Load { nodes, clients, logs: 0 };
            let found = Load::of_connections(nodes, 0, load.connections());
            assert!(found.clients >= clients && found.connections() == load.connections());
        }
        assert_eq!(Load::of_connections(8, 0, 50).clients, 0);
    }
}
