//! Keeping changes of rows and changes of their table apart.

use serde::{Deserialize, Serialize};

use super::RowEntryKind;
use crate::ddl_log::{DdlLog, Fate};
use crate::ids::TokenId;

/// Which changes of a table's rows are accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The token of the last schema change of the table, or zero. Only changes made to this shape are accepted.
    pub shape: TokenId,
    /// The schema change in progress. Until its outcome is known, only its own transaction's row changes are accepted.
    pub token: Option<TokenId>,
}

impl Fence {
    /// Applies the outcome of the schema change, if it has ended.
    pub(super) fn settle(&mut self, ddl: &DdlLog) {
        let Some(token) = self.token else { return };
        match ddl.fate(token) {
            Fate::Open => {}
            Fate::Void => self.token = None,
            Fate::Commit(_) => {
                self.shape = token;
                self.token = None;
            }
        }
    }

    /// Whether changes are accepted that were made to the table of this shape.
    pub(super) fn admits(&self, shape: TokenId, kind: RowEntryKind) -> bool {
        match self.token {
            None => shape == self.shape,
            Some(token) => shape == token && kind == RowEntryKind::Intent,
        }
    }
}
