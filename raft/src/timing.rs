//! The timeouts and intervals of the metadata log.

use std::time::Duration;

/// The timeouts and intervals of the metadata log.
#[derive(Clone, Debug)]
pub struct Timing {
    /// The interval between the leader's heartbeats, and the timeout for the answer to one.
    pub heartbeat: Duration,
    /// A follower that has heard nothing for `election_max`, and then for a random
    /// time between this and `election_max`, stands for election. Two seconds at
    /// least together: logging in to a peer must not trip it.
    pub election_min: Duration,
    /// See `election_min`.
    pub election_max: Duration,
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
            election_min: Duration::from_millis(800),
            election_max: Duration::from_millis(1200),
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
