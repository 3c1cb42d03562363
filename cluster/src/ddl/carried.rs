//! A user's statement on its way to another node.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Subject;
use crate::TableId;
use crate::sql_text::{Piece, pieces};

/// How a statement about a parent treats its foreign leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ForeignLeaves {
    /// It changes them like any leaf.
    Reach,
    /// It must not reach them: they are hidden while it runs.
    Hide,
    /// It changes their columns, but PostgreSQL refuses it while there are any, or replicas
    /// take their places: they are hidden while it runs, then dropped and made anew.
    Remake,
}

/// A statement that runs on every node as its user wrote it, with what gives
/// it the same meaning there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CarriedStatement {
    /// One statement, without what stood before and after it.
    pub statement: String,
    /// Settings that change what the text means, by name.
    pub settings: Vec<(String, String)>,
    /// The sharded table that it changes.
    pub table: Option<TableId>,
    /// Whether it may change others, too.
    #[serde(default = "unless_told")]
    pub is_about_several: bool,
    /// What becomes of them meanwhile.
    pub foreign_leaves: ForeignLeaves,
    /// Whether it leaves something behind: LOCK TABLE does not.
    pub is_schema_change: bool,
    /// Whether it can fail because of rows, or destroys some.
    pub needs_every_node: bool,
    /// Whether it makes, changes or drops a managed role.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_about_managed_role: bool,
    /// What it is about besides managed tables.
    #[serde(default, skip_serializing_if = "Subject::is_everywhere")]
    pub subject: Subject,
    /// The constraints that it added to the table on the coordinator, in the
    /// order of their creation. A name that PostgreSQL chose depends on what
    /// else is in the schema; this one is in force everywhere.
    pub new_constraints: Vec<String>,
    /// The table or index, qualified, whose partitions go to the tablespace that it
    /// gets: PostgreSQL leaves them where they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved: Option<String>,
    /// What the client's session has computed for the rows that are there, in the order of the commands.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub computed: Vec<ComputedValue>,
    /// What its names without a schema meant on the coordinator before it ran.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names_before: Vec<ResolvedName>,
    /// The same afterwards, which includes what it has created.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names_after: Vec<ResolvedName>,
    /// `None` if they are not to be compared, or the coordinator is of a release that did not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overloads: Option<Overloads>,
}

/// The functions and operators of users among which the coordinator could choose for a statement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overloads {
    /// As `pg_identify_object()` prints them.
    pub known: BTreeSet<String>,
    /// Whether the statement computes values for rows with an object that a user has made.
    pub fills_rows: bool,
}

/// The first schema of the search path that has an object of some kind and name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedName {
    /// As messages call it: "relation", "type" and so on.
    pub kind: String,
    /// Without quotes.
    pub name: String,
    /// Without quotes.
    pub schema: String,
}

/// What takes the place of a new column's default, or of USING, while ALTER TABLE fills the rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComputedValue {
    /// Which of the statement's commands, from 0.
    pub command: usize,
    /// The expression, with constants for what depends on the session.
    pub expression: String,
    /// The new column, if it is to have no default afterwards: the value came from its type's.
    pub without_default: Option<String>,
}

/// Releases before this field did not tell.
fn unless_told() -> bool {
    true
}

impl CarriedStatement {
    /// Whether a node that was away when it was decided goes on without it after an error of this
    /// SQLSTATE. It has not, or has otherwise, what the statement names, and that is no managed
    /// table or role: all other changes would wait for it for ever.
    pub fn may_be_left_out(&self, sqlstate: &str) -> bool {
        // Names, dependencies, schemas.
        let classes = ["42", "2B", "3F"];
        let is_managed = self.table.is_some() || self.is_about_managed_role;
        let is_denied = sqlstate == "42501";
        !is_managed
            && !is_denied
            && !revokes_several(&self.statement)
            && classes.iter().any(|class| sqlstate.starts_with(class))
    }
}

/// Whether a REVOKE names several objects or roles. If a node left it out because it lacks one, the others would keep their rights.
fn revokes_several(statement: &str) -> bool {
    let mut rest = pieces(statement).map(|(_, piece)| piece);
    let mut depth = 0;
    rest.next().is_some_and(|it| it.is("revoke"))
        && rest.skip_while(|it| !it.is("on")).any(|piece| {
            depth += i32::from(piece == Piece::Sign('(')) - i32::from(piece == Piece::Sign(')'));
            depth == 0 && piece == Piece::Sign(',')
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lists_of_objects_and_roles_count_as_several() {
        assert!(revokes_several("/* x */ revoke SELECT ON v FROM a, b"));
        assert!(revokes_several("REVOKE ALL ON FUNCTION f(), g() FROM PUBLIC"));
        assert!(!revokes_several("REVOKE SELECT, UPDATE (a, b) ON v FROM \"a, b\""));
        assert!(!revokes_several("REVOKE ALL ON FUNCTION f(int, int) FROM a"));
        assert!(!revokes_several("GRANT SELECT ON v TO a, b"));
    }
}
