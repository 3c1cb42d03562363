//! Keeps a statement for all nodes from choosing a function or operator that the client's node does not have.
//!
//! Such an overload is often the copy of a function that was once propagated with a table, and was dropped on one node
//! later.

use std::collections::BTreeSet;

use cluster::ddl::Overloads;
use cluster::sql_text::names;
use pg::Report;
use pg::guc::search_path;
use pgrx::prelude::*;

use crate::catalog::queries;

/// The user-defined functions named `$1` and operators in the text `$2`, within the schemas `$3` and those named `$1`.
/// Each comes with every object that depends on it.
const CANDIDATES: &str = "
    SELECT (pg_catalog.pg_identify_object(o.tableoid, o.oid, 0)).identity, d.objid
    FROM (SELECT tableoid, oid, pronamespace FROM pg_catalog.pg_proc WHERE proname OPERATOR(pg_catalog.=) ANY ($1::pg_catalog.name[])
          UNION ALL
          SELECT tableoid, oid, oprnamespace FROM pg_catalog.pg_operator
          WHERE pg_catalog.strpos($2, oprname::pg_catalog.text) OPERATOR(pg_catalog.>) 0) AS o
         JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) o.pronamespace
         LEFT JOIN pg_catalog.pg_depend AS d ON (d.refclassid, d.refobjid) OPERATOR(pg_catalog.=) (o.tableoid, o.oid)
    WHERE o.oid OPERATOR(pg_catalog.>=) $4
      AND (n.oid OPERATOR(pg_catalog.=) ANY ($3) OR n.nspname OPERATOR(pg_catalog.=) ANY ($1::pg_catalog.name[]))";

/// The identity of a function or operator, and the OID of an object that depends on it, if any does.
type Use = (String, Option<String>);

fn candidates(statement: &str) -> Result<BTreeSet<Use>, Report> {
    let first = pg_sys::Oid::from(pg_sys::FirstNormalObjectId);
    let arguments = [names(statement).into(), statement.into(), search_path().into(), first.into()];
    let rows = queries::read_latest(pg_sys::ProcedureRelationId, CANDIDATES, &arguments)?;
    Ok(rows.into_iter().filter_map(|row| Some((row[0].clone()?, row[1].clone()))).collect())
}

/// The overloads that a statement could choose from on the client's node, where it has run.
pub fn known(statement: &str, fills_rows: bool) -> Result<Overloads, Report> {
    let known = candidates(statement)?.into_iter().map(|(identity, _)| identity).collect();
    Ok(Overloads { known, fills_rows })
}

/// Has `run` carry out another node's statement, and refuses it if it has taken an overload which that node lacks.
pub fn run_checked(
    overloads: Option<&Overloads>,
    statement: &str,
    run: impl FnOnce() -> Result<(), Report>,
) -> Result<(), Report> {
    let Some(Overloads { known, fills_rows }) = overloads else { return run() };
    let unknown = || {
        let mut found = candidates(statement)?;
        found.retain(|(identity, _)| !known.contains(identity));
        Ok::<_, Report>(found)
    };
    let before = unknown()?;
    let Some((first, _)) = before.first() else { return run() };
    // USING leaves no dependency that would show what it has called.
    if *fills_rows {
        return Err(refusal(first));
    }
    run()?;
    let is_new =
        |it: &Use| it.1.is_some() && !before.contains(it) && before.iter().any(|was| was.0 == it.0);
    unknown()?.into_iter().find(is_new).map_or(Ok(()), |(identity, _)| Err(refusal(&identity)))
}

fn refusal(identity: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("{identity} exists on some nodes only"),
    )
    .detail("The statement may call it there, and another function or operator of that name on the client's node.")
    .hint("If it is no longer needed, drop it with IF EXISTS while shardman.broadcast_ddl is on.")
}
