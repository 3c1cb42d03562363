//! Whether a user's function may read tables, as far as its definition tells.

use fdw::Reading;
use pg::Report;
use pgrx::prelude::*;

use super::queries;

/// Reads a function's source, with the defaults of its arguments; for an aggregate, the names of its functions. It is
/// empty for a function in C, which is taken to run no queries, and null where the text says nothing.
const SOURCE: &str = "
    SELECT CASE WHEN p.prokind OPERATOR(pg_catalog.=) 'a'
                THEN (SELECT pg_catalog.concat_ws(' ', aggtransfn, aggcombinefn, aggfinalfn, aggmtransfn, aggminvtransfn, aggmfinalfn)
                      FROM pg_catalog.pg_aggregate WHERE aggfnoid::pg_catalog.oid OPERATOR(pg_catalog.=) p.oid)
                WHEN l.lanname OPERATOR(pg_catalog.=) ANY ('{c,internal}') THEN ''
                WHEN l.lanname OPERATOR(pg_catalog.=) ANY ('{sql,plpgsql}')
                THEN pg_catalog.concat_ws(' ', pg_catalog.pg_get_expr(p.proargdefaults, 0),
                                          coalesce(pg_catalog.pg_get_function_sqlbody(p.oid), p.prosrc)) END
    FROM pg_catalog.pg_proc AS p JOIN pg_catalog.pg_language AS l ON l.oid OPERATOR(pg_catalog.=) p.prolang
    WHERE p.oid OPERATOR(pg_catalog.=) $1";

/// Whether a text with the names `$1` may call a user's function that is neither immutable nor in C: by its name,
/// through an aggregate or an argument's default, as any operator or cast, or as that of any view or policy if it names
/// a view or a table with row security. `$2` is the first OID of users' objects.
const MAY_CALL: &str = "
    SELECT EXISTS (
        SELECT FROM pg_proc AS p JOIN pg_language AS l ON l.oid = p.prolang
        WHERE p.oid >= $2 AND p.provolatile <> 'i'
          AND l.lanname <> ALL ('{c,internal}')
          AND p.pronamespace <> coalesce(to_regnamespace('shardman')::oid, 0::oid)
          AND (p.proname = ANY ($1::name[]) OR EXISTS (
              SELECT FROM pg_depend AS d
              WHERE d.refclassid = 'pg_proc'::regclass
                AND d.refobjid = p.oid
                AND (d.classid = ANY ('{pg_operator, pg_cast}'::regclass[])
                     OR d.classid = ANY ('{pg_rewrite, pg_policy}'::regclass[]) AND EXISTS (
                         SELECT FROM pg_class AS named
                         WHERE named.relname = ANY ($1::name[]) AND named.oid >= $2
                           AND (named.relhasrules OR named.relrowsecurity))
                     OR d.classid = 'pg_proc'::regclass AND EXISTS (
                         SELECT FROM pg_proc AS caller
                         WHERE caller.oid = d.objid
                           AND caller.proname = ANY ($1::name[]))))))";

/// Whether one of the names `$1` is that of a user's table or view.
const NAMES_TABLE: &str = "
    SELECT EXISTS (
        SELECT FROM pg_class
        WHERE relname = ANY ($1::name[]) AND oid >= $2
          AND relkind = ANY ('{r,p,f,v}'))";

/// What a function may do, at most.
pub fn reading_of(function: pg_sys::Oid) -> Result<Reading, Report> {
    let source = queries::look_up::<String>(SOURCE, &[function.into()])?;
    let Some(names) = source.as_deref().and_then(cluster::names_used) else {
        return Ok(Reading::Unknown);
    };
    let first_of_users = pg_sys::Oid::from(pg_sys::FirstNormalObjectId);
    let holds = |query| {
        let arguments = [names.clone().into(), first_of_users.into()];
        Ok::<_, Report>(
            !names.is_empty() && queries::look_up_pinned(query, &arguments)? != Some(false),
        )
    };
    if holds(MAY_CALL)? {
        return Ok(Reading::Unknown);
    }
    // Rows that wait to be sent would get a setting that such a function changes.
    let may_set = names.iter().any(|it| matches!(it.as_str(), "set_config" | "set" | "reset"));
    Ok(if may_set || holds(NAMES_TABLE)? { Reading::Tables } else { Reading::Nothing })
}
