//! Bringing a partition to a node where it stays.

use cluster::jobs::RebalanceGoal;
use cluster::rebalance::Pin;
use pg::{Report, transaction};

use super::rebalance::Rebalance;
use crate::jobs::driver::Driving;
use crate::jobs::kind::{Kind, Next};
use crate::operations::moves::{note_pin, take_pin_back};

/// The partition and its place.
pub struct PinPartition {
    pub pin: Pin,
    /// What it had.
    pub before: Option<Pin>,
}

impl PinPartition {
    fn moves() -> Rebalance {
        Rebalance(RebalanceGoal::default())
    }
}

impl Kind for PinPartition {
    fn step(&self, driving: &mut Driving) -> Result<Next, Report> {
        // Later it may have been let go again.
        if driving.job().state.is_empty() {
            transaction::in_transaction(|| note_pin(&self.pin))?;
        }
        Self::moves().step(driving)
    }

    fn clean_up(&self, driving: &mut Driving) -> Result<Next, Report> {
        transaction::in_transaction(|| take_pin_back(&self.pin, self.before.as_ref()))?;
        Self::moves().clean_up(driving)
    }
}
