//! Row security of rows that a MERGE of another node changes and makes.

use pg::Report;
use pgrx::prelude::*;

/// True if a policy allows a row, one that is there (`is_old`) or a new one; raises as
/// PostgreSQL does if not. The nodes put it among the conditions of what a MERGE does.
#[pg_extern(sql = false)]
fn row_is_allowed(
    holds: Option<bool>,
    relation: Option<&str>,
    policy: Option<&str>,
    is_old: Option<bool>,
) -> bool {
    if holds != Some(true) {
        let policy = policy.map(|name| format!(" \"{name}\"")).unwrap_or_default();
        let relation = relation.unwrap_or_default();
        Report::new(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            match is_old {
                Some(true) => format!("target row violates row-level security policy{policy} (USING expression) for table \"{relation}\""),
                _ => format!("new row violates row-level security policy{policy} for table \"{relation}\""),
            },
        )
        .raise()
    }
    true
}
