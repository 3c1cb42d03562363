//! The timeouts and intervals of the metadata log.

use std::time::Duration;

/// The timeouts and intervals of the metadata log.
#[derive(Clone, Debug)]
pub struct Timing {
    /// The interval between the leader's heartbeats. The answer to one may take twice as long.
    pub heartbeat: Duration,
    /// A voter that has heard no leader for this long stands for election, if a majority would vote for it.
    pub election: Duration,
    /// A voter that has heard a leader refuses all candidates for this long. Shorter than `election`.
    pub leader_lease: Duration,
    /// The timeout for a round of pre-votes. Between `heartbeat` and `leader_lease`.
    pub vote: Duration,
    /// The timeout for connecting to a peer and logging in.
    pub connect: Duration,
    /// The timeout for a peer's answer to a message of Raft; the connection is dropped after that.
    pub call: Duration,
    /// The timeout for sending a snapshot and having it installed.
    pub snapshot: Duration,
    /// The timeout for `Propose`, `Confirm` and `Found` as a whole.
    pub proposal: Duration,
    /// The interval at which the holder of the DDL lock renews it.
    pub token_renewal: Duration,
    /// The DDL lock is revoked if it is not renewed for this long.
    pub token_lifetime: Duration,
    /// The timeout for `AddMember` and `RemoveMember` as a whole: a newcomer may have to receive a snapshot.
    pub membership: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            heartbeat: Duration::from_millis(250),
            election: Duration::from_millis(1400),
            leader_lease: Duration::from_millis(1200),
            vote: Duration::from_millis(800),
            connect: Duration::from_secs(5),
            call: Duration::from_secs(5),
            snapshot: Duration::from_secs(30),
            proposal: Duration::from_secs(10),
            token_renewal: Duration::from_millis(1000),
            token_lifetime: Duration::from_millis(4000),
            membership: Duration::from_secs(60),
        }
    }
}
