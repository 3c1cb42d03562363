//! Whether a user's function may read tables, as far as its definition tells.

use pgrx::prelude::*;

use crate::catalog::plans;
use crate::report::Report;

/// Empty for a function in C, which is taken to run no queries. Null where the text does not tell.
const SOURCE: &str = "
    SELECT CASE WHEN p.prokind OPERATOR(pg_catalog.=) 'a' THEN NULL
                WHEN l.lanname OPERATOR(pg_catalog.=) ANY ('{c,internal}') THEN ''
                WHEN l.lanname OPERATOR(pg_catalog.=) ANY ('{sql,plpgsql}')
                THEN coalesce(pg_catalog.pg_get_function_sqlbody(p.oid), p.prosrc) END
    FROM pg_catalog.pg_proc AS p JOIN pg_catalog.pg_language AS l ON l.oid OPERATOR(pg_catalog.=) p.prolang
    WHERE p.oid OPERATOR(pg_catalog.=) $1";

/// Whether one of the names is that of a user's table or view, or of a user's function that is not in C.
const IS_ANY_NAMED: &str = "
    SELECT EXISTS (
        SELECT FROM pg_catalog.pg_class
        WHERE relname OPERATOR(pg_catalog.=) ANY ($1::pg_catalog.name[]) AND oid OPERATOR(pg_catalog.>=) $2
          AND relkind OPERATOR(pg_catalog.=) ANY ('{r,p,f,v}')
        UNION ALL
        SELECT FROM pg_catalog.pg_proc AS p JOIN pg_catalog.pg_language AS l ON l.oid OPERATOR(pg_catalog.=) p.prolang
        WHERE p.proname OPERATOR(pg_catalog.=) ANY ($1::pg_catalog.name[]) AND p.oid OPERATOR(pg_catalog.>=) $2
          AND l.lanname OPERATOR(pg_catalog.<>) ALL ('{c,internal}'))";

/// False only for a function in C, and for one whose text names no table and no function that could read one.
pub fn may_read_tables(function: pg_sys::Oid) -> Result<bool, Report> {
    let source = plans::look_up::<String>(SOURCE, &[function.into()])?;
    let Some(names) = source.as_deref().and_then(cluster::names_used) else { return Ok(true) };
    if names.is_empty() {
        return Ok(false);
    }
    let first_of_users = pg_sys::Oid::from(pg_sys::FirstNormalObjectId);
    Ok(plans::look_up(IS_ANY_NAMED, &[names.into(), first_of_users.into()])? != Some(false))
}
