//! The [protocol](crate::protocol) of a move's cutover, which is one distributed transaction.

use super::Relocation;
use crate::NodeId;

/// The steps of a cutover. Locks last until the transaction ends.
pub trait Cutover {
    /// The error of any step.
    type Error;

    /// Takes the DDL lock, which a promotion needs too.
    async fn lock_ddl(&mut self) -> Result<(), Self::Error>;
    /// Whether the partition is still on the source, and its replicas still belong where their copies are.
    async fn is_still_wanted(&mut self) -> Result<bool, Self::Error>;
    /// Makes the cutover an intent in the metadata log, so that a failover waits for it. A failover of the driver's node
    /// could otherwise overrule a committed cutover, whose dropped tables would stay dropped.
    async fn hold_off_failover(&mut self) -> Result<(), Self::Error>;
    /// Does all that needs no lock on the tables: nodes read their catalogues, and copies apply all but a few changes.
    async fn get_ready(&mut self) -> Result<(), Self::Error>;
    /// Locks the partition's tables on a node.
    async fn lock_tables(&mut self, node: NodeId) -> Result<(), Self::Error>;
    /// Has each copy apply all changes that it lacks.
    async fn apply_last_changes(&mut self) -> Result<(), Self::Error>;
    /// Fails if the cutover would cost the partition a replica in sync.
    async fn check_replicas(&mut self) -> Result<(), Self::Error>;
    /// Replaces the tables and changes the shard map on all nodes.
    async fn replace_tables(&mut self) -> Result<(), Self::Error>;
}

/// Does the work of a cutover's transaction, and returns false if the cutover is not wanted any more. Users wait from
/// the first lock on a table to the end of the transaction, so as much as possible is done before it.
pub async fn cut_over<C: Cutover>(
    cutover: &mut C,
    relocation: &Relocation,
) -> Result<bool, C::Error> {
    cutover.lock_ddl().await?;
    // A promotion may have held the DDL lock until now.
    if !cutover.is_still_wanted().await? {
        return Ok(false);
    }
    cutover.hold_off_failover().await?;
    cutover.get_ready().await?;
    for node in lock_order(relocation) {
        cutover.lock_tables(node).await?;
    }
    cutover.apply_last_changes().await?;
    cutover.check_replicas().await?;
    cutover.replace_tables().await?;
    Ok(true)
}

/// The nodes on which a partition is locked. The destination comes first: a statement that was begun there holds its
/// lock on the parent while it waits for the source's leaf.
pub fn lock_order(relocation: &Relocation) -> [NodeId; 2] {
    [relocation.destination, relocation.source]
}
