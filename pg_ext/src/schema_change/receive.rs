//! Taking part in another node's change of the schema.

use cluster::TokenId;
use pg::Report;

use super::applied;
use crate::catalog::forget_registry;
use crate::node::serving;
use crate::rpc::forwarded_time;

/// Marks this node's part in a change. It has applied what was decided before.
pub fn begin(token: TokenId, now: i64) -> Result<(), Report> {
    // An old copy at the node's address would check constraints against rows that the node has changed since.
    serving::wait_until_confirmed()?;
    applied::mark(token)?;
    forget_registry();
    forwarded_time::pin_both(now);
    Ok(())
}
