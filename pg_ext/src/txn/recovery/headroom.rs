//! Keeps connections free for a failover to replicas. The node role is no superuser, so PostgreSQL reserves none for it,
//! and the clients of a failed node may take the last ones of the others.

use pg::Report;
use pg::transaction::in_transaction;
use pgrx::prelude::*;

use crate::catalog::queries;
use crate::node::log_client::local_metadata;
use crate::node::outages;
use crate::node::session_kind::NODE_ROLE;

/// The sessions that a failover's driver, recovery and the metadata log may have to open with one node.
const CONNECTIONS: i32 = 5;

/// Closes the newest idle sessions of clients while a failover is due and too few connections are free. Must be called
/// outside a transaction.
pub fn free_connections() -> Result<(), Report> {
    if outages::going_on().next().is_none() {
        return Ok(());
    }
    let metadata = local_metadata()?;
    if !outages::going_on()
        .any(|(it, _)| metadata.needs_failover(it) || metadata.is_failing_over(it))
    {
        return Ok(());
    }
    in_transaction(|| {
        let idle = queries::look_up_pinned::<Vec<i32>>(
            "SELECT ARRAY(
                 SELECT a.pid FROM pg_stat_activity AS a JOIN pg_roles AS r ON r.oid = a.usesysid
                 WHERE a.backend_type = 'client backend' AND a.state = 'idle' AND NOT r.rolsuper AND r.rolname::text <> $2
                 ORDER BY a.backend_start DESC
                 LIMIT greatest(0, $1 - current_setting('max_connections')::int4
                     + current_setting('superuser_reserved_connections')::int4
                     + coalesce(current_setting('reserved_connections', true)::int4, 0)
                     + (SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend')))",
            &[CONNECTIONS.into(), NODE_ROLE.to_string_lossy().into_owned().into()],
        )?;
        for pid in idle.into_iter().flatten() {
            log!("shardman: terminating idle process {pid}, since a failover needs its connection");
            queries::write_pinned("SELECT pg_terminate_backend($1)", &[pid.into()])?;
        }
        Ok(())
    })
}
