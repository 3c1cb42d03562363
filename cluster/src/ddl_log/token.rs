//! The DDL lock.

use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, TokenId};
use crate::txn::Incarnation;

/// A request for the DDL lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenHolder {
    /// The coordinator's node.
    pub node: NodeId,
    /// That node's incarnation: a restart ends what it held.
    #[serde(rename = "life")]
    pub incarnation: Incarnation,
    /// Tells the requests of one incarnation apart, so that one that is repeated gets the same token again.
    pub request: u64,
}

/// A grant of the DDL lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The fencing token.
    pub id: TokenId,
    /// The request that was granted.
    pub holder: TokenHolder,
    /// How often it has been renewed.
    pub renewals: u64,
}
