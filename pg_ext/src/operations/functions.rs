//! `shardman.distribute_function` and `shardman.undistribute_function`.
//!
//! A declaration names its function and its table. So it outlasts `pg_upgrade`, a redistribution, and a migration that
//! drops the function and creates it again.

use fdw::calls::KeyHash;
use pg::functions::not_null;
use pg::relation::printed_name;
use pg::{OrRaise, Report, compat, query, syscache};
use pgrx::prelude::*;

use crate::catalog::{find_catalog, note_changed_tables, registry};
use crate::node::serving;
use crate::schema_change::lock_ddl;
use crate::schema_change::send::{function_everywhere, note_everywhere};

/// The label of a change of declarations in the metadata log.
const LOG_LABEL: &str = "distributed functions";
/// Follows the statements that change declarations.
const ANNOUNCEMENT: &str = "SELECT shardman.note_distributed_functions()";

#[pg_extern(sql = false)]
fn distribute_function(
    function: Option<pg_sys::Oid>,
    key: Option<&str>,
    table: Option<pg_sys::Oid>,
) {
    let declare = || {
        let (function, table) =
            (not_null(function, "function")?, not_null(table, "colocate_with")?);
        let name = lock_declaration(function)?;
        let position = check_key(function, &name, not_null(key, "key")?, table)?;
        function_everywhere(function)?;
        let insert = query::select::<String>(
            "SELECT format('INSERT INTO shardman.distributed_function VALUES (%L, %L, %L, %s, %L, %L)',
                           n.nspname, p.proname, shardman.argument_types(p.proargtypes), $2, m.nspname, c.relname)
             FROM pg_proc AS p JOIN pg_namespace AS n ON n.oid = p.pronamespace,
                  pg_class AS c JOIN pg_namespace AS m ON m.oid = c.relnamespace
             WHERE p.oid = $1 AND c.oid = $3",
            &[function.into(), position.into(), table.into()],
        )?;
        note_everywhere(
            LOG_LABEL,
            [deletion(function)?, insert, vec![ANNOUNCEMENT.into()]].concat(),
        )
    };
    declare().or_raise();
}

#[pg_extern(sql = false)]
fn undistribute_function(function: Option<pg_sys::Oid>) {
    let forget = || {
        let function = not_null(function, "function")?;
        let name = lock_declaration(function)?;
        let mut statements = deletion(function)?;
        if statements.is_empty() {
            let message = format!("function {name} is not distributed");
            return Err(Report::new(PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT, message)
                .hint("Look at shardman.distributed_functions."));
        }
        statements.push(ANNOUNCEMENT.into());
        note_everywhere(LOG_LABEL, statements)
    };
    forget().or_raise();
}

/// Has the sessions of this node read the declarations again.
#[pg_extern(sql = false)]
fn note_distributed_functions() {
    note_changed_tables().or_raise();
}

/// Takes the DDL lock if the user owns the function, and returns the function's name for messages.
fn lock_declaration(function: pg_sys::Oid) -> Result<String, Report> {
    serving::needs_catalog_0_3("distributed functions")?;
    let name = "SELECT oid::regprocedure::text FROM pg_proc WHERE oid = $1";
    let Some(name) = query::select::<String>(name, &[function.into()])?.pop() else {
        let message = format!("function with OID {} does not exist", function.to_u32());
        return Err(Report::new(PgSqlErrorCode::ERRCODE_UNDEFINED_FUNCTION, message));
    };
    if !compat::owns_function(function) {
        let message = format!("must be owner of function {name}");
        return Err(Report::new(PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE, message));
    }
    lock_ddl()?;
    Ok(name)
}

/// Returns the key's position among the input arguments, from 1, if calls can be delegated by it.
fn check_key(
    function: pg_sys::Oid,
    name: &str,
    key: &str,
    table: pg_sys::Oid,
) -> Result<i32, Report> {
    let invalid = |detail: String| {
        let message = format!("cannot distribute function {name}");
        Report::new(PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE, message).detail(detail)
    };
    let is_plain = query::select::<bool>(
        "SELECT p.prokind IN ('f', 'p') AND p.oid >= 16384 AND n.nspname !~ '^pg_temp_'
                AND NOT EXISTS (SELECT FROM pg_type AS t WHERE t.oid = ANY (p.proargtypes) AND t.typtype = 'p')
         FROM pg_proc AS p JOIN pg_namespace AS n ON n.oid = p.pronamespace WHERE p.oid = $1",
        &[function.into()],
    )?;
    if is_plain != [true] {
        return Err(invalid(
            "It is an aggregate or a window function, built in, temporary or polymorphic.".into(),
        ));
    }
    let found = query::select::<(i32, pg_sys::Oid)>(
        "SELECT a.position::int4, p.proargtypes[a.position - 1]
         FROM pg_proc AS p, unnest(shardman.input_names(p.oid)) WITH ORDINALITY AS a(name, position)
         WHERE p.oid = $1 AND $2 IN (nullif(a.name, ''), '$' || a.position)",
        &[function.into(), key.into()],
    )?;
    let Some(&(position, kind)) = found.first() else {
        return Err(invalid(format!("It has no input argument \"{key}\"."))
            .hint("Give the key's name, or its position among the input arguments as in '$1'."));
    };
    let Some(columns) = registry()?.table_of(table).map(|it| it.distribution_columns.join(", "))
    else {
        return Err(invalid(format!("{} is not a sharded table.", printed_name(table))));
    };
    match KeyHash::of(table, kind) {
        Some(_) => Ok(position),
        None => Err(invalid(format!(
            "Table {} is distributed by ({columns}), which is not one value like the key's type {}.",
            printed_name(table),
            syscache::type_name(kind)
        ))),
    }
}

/// The statement that deletes a function's declaration, if it has one.
fn deletion(function: pg_sys::Oid) -> Result<Vec<String>, Report> {
    query::select(
        "SELECT format('DELETE FROM shardman.distributed_function WHERE (function_schema, function_name, argument_types) = (%L, %L, %L)',
                       d.function_schema, d.function_name, d.argument_types)
         FROM pg_proc AS p JOIN pg_namespace AS n ON n.oid = p.pronamespace
              JOIN shardman.distributed_function AS d ON (d.function_schema, d.function_name) = (n.nspname, p.proname)
         WHERE p.oid = $1 AND d.argument_types = shardman.argument_types(p.proargtypes)",
        &[function.into()],
    )
}

/// The statements that give a joining node the declarations.
pub fn declarations_for_newcomer() -> Result<Vec<String>, Report> {
    if find_catalog(c"distributed_function").is_none() {
        return Ok(Vec::new());
    }
    query::select(
        "SELECT format('INSERT INTO shardman.distributed_function VALUES (%L, %L, %L, %s, %L, %L) ON CONFLICT DO NOTHING',
                       function_schema, function_name, argument_types, key_position, table_schema, table_name)
         FROM shardman.distributed_function",
        &[],
    )
}
