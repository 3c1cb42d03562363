//! What happens to servers as a whole: copies, restores, losses.

mod altered_replicas;
mod backups;
mod bank;
mod checked_rows;
mod copies;
mod credential;
mod failover;
mod few_workers;
mod incomplete_replicas;
mod interrupted_jobs;
mod leftovers;
mod long_paths;
pub mod lost_disk;
mod missed_statements;
mod newcomers;
mod old_servers;
mod pins;
pub mod promotion;
mod ranged_replicas;
mod removed_coordinators;
mod replicas;
mod schedule;
mod server;
mod standbys;
mod unlisted_parts;
mod waiting_commits;
pub mod witness;
