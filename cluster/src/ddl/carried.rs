//! A user's statement on its way to another node.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Subject;
use crate::TableId;
use crate::sql_text::{Piece, pieces};

/// How a statement about a parent treats its remote partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ForeignLeaves {
    /// The statement changes remote partitions like any leaf.
    Reach,
    /// Remote partitions are hidden while the statement runs.
    Hide,
    /// The statement changes the columns of remote partitions, but PostgreSQL refuses it while there are any, or
    /// replicas take their places: they are hidden while it runs, then dropped and rebuilt.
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
    /// Whether the statement may change other tables, too.
    #[serde(default = "assume_several")]
    pub is_about_several: bool,
    /// How remote partitions are treated while the statement runs.
    pub foreign_leaves: ForeignLeaves,
    /// Whether the statement has a lasting effect: LOCK TABLE has none.
    pub is_schema_change: bool,
    /// Whether the statement can fail because of rows, or destroys some.
    pub needs_every_node: bool,
    /// Whether the statement makes, changes or drops a managed role.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_about_managed_role: bool,
    /// What the statement is about besides managed tables.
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
    /// What the statement's names without a schema meant on the coordinator before it ran.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names_before: Vec<ResolvedName>,
    /// What the statement's unqualified names meant after it ran, including those of the objects that it created.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names_after: Vec<ResolvedName>,
    /// The coordinator's overloads; `None` if they are not to be compared, or its release does not send them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overloads: Option<Overloads>,
    /// Whether the table's foreign keys are enabled afterwards, if the statement enables or disables them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enables_keys: Option<bool>,
}

/// The functions and operators of users among which the coordinator could choose for a statement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overloads {
    /// The functions and operators, as `pg_identify_object()` prints them.
    pub known: BTreeSet<String>,
    /// Whether the statement computes values for rows with an object that a user has made.
    pub fills_rows: bool,
}

/// The first schema of the search path that has an object of some kind and name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedName {
    /// The kind of object as messages call it: "relation", "type" and so on.
    pub kind: String,
    /// The object's name, unquoted.
    pub name: String,
    /// The schema's name, unquoted.
    pub schema: String,
}

/// What replaces a new column's default, or USING, while ALTER TABLE fills the rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComputedValue {
    /// Which of the statement's commands, from 0.
    pub command: usize,
    /// The expression, with constants for what depends on the session.
    pub expression: String,
    /// The new column, if it is to have no default afterwards: the value came from its type's.
    pub without_default: Option<String>,
}

/// The default of `is_about_several`, which earlier releases do not send.
fn assume_several() -> bool {
    true
}

impl CarriedStatement {
    /// Whether a node that was down when the statement was decided skips it after an error with this SQLSTATE. It does
    /// if a named object is missing or different there, and is not a managed table or role: otherwise all later changes
    /// would wait forever.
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

/// Whether a REVOKE names several objects or roles. If a node left it out because it lacks one, the others would keep
/// their privileges.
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
