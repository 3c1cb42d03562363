//! What a statement is about, so far as a node may not have it.

use serde::{Deserialize, Serialize};

/// Names, quoted and qualified. Temporary tables, materialized views and what was made before
/// DDL was broadcast are on one node or on some: the others have nothing to do with them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Subject {
    /// A node that lacks one of these relations is skipped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub relations: Vec<String>,
    /// A node that lacks one of these schemas is skipped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub schemas: Vec<String>,
    /// A node that has none of these roles is skipped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<String>,
    /// The statement names relations that it could name one by one: a node leaves out of the list
    /// what is neither managed nor among `relations`, or what it lacks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_list: bool,
    /// A view that the statement replaces. A node that has it is not skipped: it would keep the old one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced: Option<String>,
}

impl Subject {
    /// Whether the statement applies to every node.
    pub fn is_everywhere(&self) -> bool {
        let Self { relations, schemas, roles, is_list, replaced: _ } = self;
        relations.is_empty() && schemas.is_empty() && roles.is_empty() && !is_list
    }
}
