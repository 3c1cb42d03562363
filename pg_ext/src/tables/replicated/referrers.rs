//! Foreign keys to a replicated table from tables that are not replicated.
//!
//! Each node runs their actions for its own rows when it applies the changes of the replicated table. So a change
//! of a key has to reach it as an update, and a deletion as a deletion.

use cluster::sharding::{MOVING_SCHEMA, REPLICA_SCHEMA};
use fdw::session::{Call, Everywhere};
use pg::relation::printed_name;
use pg::rows::Required;
use pg::{Report, syscache};
use pgrx::prelude::*;

use super::key::Key;
use super::ship::needs_all_nodes;
use crate::catalog::constraints::set_validated;
use crate::catalog::{queries, registry};

/// The foreign keys with one of the actions `$4` to table `$2` of schema `$1`; those to its primary key only if `$3`.
/// Other nodes run it as the user, so it reads PostgreSQL's catalogues only, and knows a replicated table by its
/// trigger.
const WITH_ACTIONS: &str = "
    SELECT k.conname::pg_catalog.text FROM pg_catalog.pg_constraint AS k
         JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) k.confrelid
         JOIN pg_catalog.pg_index AS i ON i.indexrelid OPERATOR(pg_catalog.=) k.conindid
         JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace
    WHERE n.nspname::pg_catalog.text OPERATOR(pg_catalog.=) $1::pg_catalog.text
      AND c.relname::pg_catalog.text OPERATOR(pg_catalog.=) $2::pg_catalog.text AND ($3::pg_catalog.bool OR NOT i.indisprimary)
      AND ARRAY[k.confdeltype, k.confupdtype] OPERATOR(pg_catalog.&&) $4::pg_catalog.text::pg_catalog.\"char\"[]
      AND NOT EXISTS (SELECT FROM pg_catalog.pg_trigger AS t
                      WHERE t.tgrelid OPERATOR(pg_catalog.=) k.conrelid AND t.tgisinternal
                        AND t.tgname OPERATOR(pg_catalog.=) 'shardman_lock'::pg_catalog.name)
    ORDER BY 1 LIMIT 1";

/// The actions that change referencing rows, as `pg_constraint` has them.
const CHANGING: &str = "{c,n,d}";
/// Those actions and RESTRICT, which all have to see each change of a referenced row.
const CHANGING_OR_RESTRICT: &str = "{c,n,d,r}";

/// Refuses a change of keys that would reach these nodes as a deletion and an insertion, or a deletion that would
/// not reach them at all, if a foreign key there acts on it. That may be one of an ordinary table, which only its
/// own node knows. Unless the primary key `is_concerned`, only foreign keys to other unique keys count.
pub fn refuse_actions(
    rel: pg_sys::Oid,
    nodes: &[cluster::NodeId],
    is_concerned: bool,
) -> Result<(), Report> {
    let Some(constraint) = key_with_action(rel, nodes, is_concerned, CHANGING_OR_RESTRICT)? else {
        return Ok(());
    };
    let table = printed_name(rel);
    Err(Report::not_supported(format!("cannot change or reuse a key of replicated table {table} while another write of the table is under way"),
    )
    .detail(format!("Other nodes could not tell updated rows from deleted ones, and foreign key constraint \"{constraint}\" has an ON DELETE or ON UPDATE action."))
    .hint("Change the key in a statement of its own, whose triggers and functions do not write the table."))
}

/// Refuses to remove surplus rows from a node's copy if a foreign key there would act on that.
pub fn refuse_actions_of_repair(rel: pg_sys::Oid, node: cluster::NodeId) -> Result<(), Report> {
    let Some(constraint) = key_with_action(rel, &[node], true, CHANGING)? else { return Ok(()) };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
        format!("cannot remove rows from the copy of {} on node {node}", printed_name(rel)),
    )
    .detail(format!("The action of foreign key constraint \"{constraint}\" could delete or change rows that are right."))
    .hint("Drop the constraint, repair the table, and add the constraint again."))
}

/// The name of a foreign key with an action that one of the nodes has; see [`refuse_actions`].
fn key_with_action(
    rel: pg_sys::Oid,
    nodes: &[cluster::NodeId],
    is_concerned: bool,
    actions: &str,
) -> Result<Option<String>, Report> {
    let (schema, name) = (syscache::schema_name_of(rel), syscache::relation_name(rel));
    let call = Call::new(WITH_ACTIONS)
        .text(&schema)
        .text(&name)
        .text(&is_concerned.to_string())
        .text(actions);
    let found = Everywhere::open(nodes).and_then(|nodes| nodes.call(call, false)?.answers());
    Ok(found.map_err(needs_all_nodes)?.into_iter().next())
}

/// The foreign keys of this node's own tables that reference `rel`, each as its constraint and its table.
fn local_keys(rel: pg_sys::Oid) -> Result<Vec<[pg_sys::Oid; 2]>, Report> {
    let found = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "SELECT ARRAY(
             SELECT unnest(ARRAY[k.oid, c.oid]) FROM pg_constraint AS k
                  JOIN pg_class AS c ON c.oid = k.conrelid
                  JOIN pg_namespace AS n ON n.oid = c.relnamespace
             WHERE k.confrelid = $1 AND n.nspname <> ALL ($3)
               AND coalesce(pg_partition_root(c.oid)::oid, c.oid) <> ALL ($2))",
        &[rel.into(), registry()?.relations().into(), vec![MOVING_SCHEMA, REPLICA_SCHEMA].into()],
    )?;
    Ok(found.required("the list of foreign keys")?.as_chunks().0.to_vec())
}

/// Marks the foreign keys of this node's own tables as NOT VALID, after rows of `rel` were changed or deleted while the
/// node was down. The other nodes did not know of these keys, and what has happened to each row is not known here. If
/// `has_all_keys`, no value of the primary key is gone, and what references that still holds.
pub fn invalidate_local_keys(rel: pg_sys::Oid, has_all_keys: bool) -> Result<(), Report> {
    let primary = Key::of_table(rel).columns;
    for [constraint, table] in local_keys(rel)? {
        let referenced = queries::look_up_pinned::<Vec<i16>>(
            "SELECT confkey FROM pg_constraint WHERE oid = $1",
            &[constraint.into()],
        )?;
        if has_all_keys && referenced.iter().flatten().all(|column| primary.contains(column)) {
            continue;
        }
        set_validated(constraint, table, false)?;
        let (table, referenced) = (printed_name(table), printed_name(rel));
        warning!(
            "shardman: the foreign key from {table} to {referenced} is NOT VALID now: referenced rows were changed or deleted while this node was down"
        );
    }
    Ok(())
}

/// Refuses another node's TRUNCATE if a table of this node alone references the table. That node could neither
/// see the foreign key nor empty the table, and here the rows would be deleted, with the key's action.
pub fn refuse_truncate_for_own_table(rel: pg_sys::Oid) -> Result<(), Report> {
    let Some(own) = local_keys(rel)?.first().map(|[_, table]| *table) else { return Ok(()) };
    Err(Report::not_supported("cannot truncate a table referenced in a foreign key constraint")
        .detail(format!(
            "Table {}, which only one node has, references {}.",
            printed_name(own),
            printed_name(rel)
        ))
        .hint("Truncate both tables through that node, or use DELETE."))
}

/// The columns of `rel` that are referenced by tables which are not replicated.
pub fn referenced_columns(rel: pg_sys::Oid) -> Result<Vec<i16>, Report> {
    let found = queries::look_up::<Vec<i16>>(
        "SELECT ARRAY(SELECT DISTINCT pg_catalog.unnest(k.confkey) FROM pg_catalog.pg_constraint AS k
                      WHERE k.confrelid OPERATOR(pg_catalog.=) $1
                        AND NOT EXISTS (SELECT FROM shardman.replicated_table AS t
                                        WHERE t.rel OPERATOR(pg_catalog.=) k.conrelid))",
        &[rel.into()],
    )?;
    Ok(found.into_iter().flatten().collect())
}
