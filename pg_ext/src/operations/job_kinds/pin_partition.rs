//! Bringing a partition to a node where it stays.

use cluster::jobs::RebalanceGoal;
use cluster::rebalance::Pin;
use pg::{Report, transaction};

use super::rebalance::Rebalance;
use crate::jobs::driver::JobDriver;
use crate::jobs::kind::{Kind, Next};
use crate::operations::moves::{record_pin, restore_pin};

/// The job that pins a partition and moves it to its node.
pub struct PinPartition {
    pub pin: Pin,
    /// The partition's previous pin, which cleanup restores.
    pub before: Option<Pin>,
}

impl Kind for PinPartition {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        // Only the first step sets the pin: a user may have removed it since.
        if driving.job().state.is_empty() {
            transaction::in_transaction(|| record_pin(&self.pin))?;
        }
        Rebalance(RebalanceGoal::default()).step(driving)
    }

    fn clean_up(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        transaction::in_transaction(|| restore_pin(&self.pin, self.before.as_ref()))?;
        Rebalance(RebalanceGoal::default()).clean_up(driving)
    }
}
