//! The right to change the schema.

use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, TokenId};
use crate::txn::Incarnation;

/// Who asked for a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenHolder {
    /// The coordinator's node.
    pub node: NodeId,
    /// That node's life: a restart ends what it held.
    #[serde(rename = "life")]
    pub incarnation: Incarnation,
    /// Tells the requests of one life apart, so that one that is repeated gets
    /// the same token again.
    pub request: u64,
}

/// A token that is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Its number.
    pub id: TokenId,
    /// Who holds it.
    pub holder: TokenHolder,
    /// How often it has been renewed.
    pub renewals: u64,
}
