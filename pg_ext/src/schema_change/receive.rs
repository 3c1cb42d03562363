//! Taking part in another node's change of the schema.

use cluster::TokenId;
use pg::Report;

use super::applied;
use crate::catalog::forget_registry;
use crate::rpc::forwarded_time;

/// Marks this node's part in a change. It has applied what was decided before.
pub fn begin(token: TokenId, now: i64) -> Result<(), Report> {
    applied::mark(token)?;
    forget_registry();
    forwarded_time::pin_both(now);
    Ok(())
}
