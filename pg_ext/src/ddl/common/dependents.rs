//! The objects that depend on a table which is about to be replaced.

use cluster::ddl::NodeCommand;
use cluster::sql_text::literal;
use pg::guc::with_settings;
use pg::relation::{printed_name, qualified_name};
use pg::{Report, locks, rows, syscache, warn};
use pgrx::prelude::*;

use crate::catalog::{self, ActingAs, check_printable_views, queries};
use crate::schema_change::dependencies::always;
use crate::schema_change::send::{provide_elsewhere, send_to_all};
use crate::tables::references::refuse_disabled_keys;

/// A foreign key to a replaced table from one that is not replaced.
pub struct Referencing {
    /// The statement that drops the key.
    pub drop: String,
    /// The statements that restore the key and its comment.
    pub add: Vec<String>,
}

/// Waits for transactions that change the privileges on tables, their sequences or the views over them, and blocks new
/// ones. These take no lock on the table that a conversion would wait for, and it would copy the old definitions.
pub fn hold_definitions(rels: &[pg_sys::Oid]) -> Result<(), Report> {
    // Nobody sets a sequence or draws from it once its position is read.
    for rel in rels {
        for sequence in catalog::owned_sequences(*rel)? {
            // This is the lock of ALTER SEQUENCE.
            locks::lock_relation(sequence, pg_sys::ShareRowExclusiveLock);
            if let Some(managed) = catalog::registry()?.sequence(sequence) {
                send_to_all(&NodeCommand::LockSequence { sequence: managed.id })?;
            }
        }
    }
    queries::write_pinned(
        "WITH rules AS (
             SELECT ev_class FROM pg_rewrite WHERE oid = ANY (
                 SELECT objid FROM pg_depend
                 WHERE classid = 'pg_rewrite'::regclass AND refclassid = 'pg_class'::regclass
                   AND refobjid = ANY ($1))
             FOR SHARE),
         relations AS (
             SELECT FROM pg_class WHERE oid = ANY (ARRAY(
                 SELECT unnest($1) UNION ALL TABLE rules
                 UNION ALL SELECT shardman.owned_sequences(rel) FROM unnest($1) AS rel))
             FOR SHARE),
         columns AS (SELECT FROM pg_attribute WHERE attrelid = ANY ($1) FOR SHARE)
         TABLE relations UNION ALL TABLE columns",
        &[rels.to_vec().into()],
    )?;
    syscache::accept_invalidations();
    Ok(())
}

/// Waits for, and then blocks, changes of privileges on a schema or its functions, and new relations in it.
pub fn hold_schema(schema: pg_sys::Oid) -> Result<(), Report> {
    locks::lock_object(pg_sys::NamespaceRelationId, schema, pg_sys::AccessExclusiveLock);
    queries::write_pinned(
        "WITH itself AS (SELECT FROM pg_namespace WHERE oid = $1 FOR SHARE),
         functions AS (SELECT FROM pg_proc WHERE pronamespace = $1 FOR SHARE)
         TABLE itself UNION ALL TABLE functions",
        &[schema.into()],
    )?;
    // Waiting for a row reads no invalidation messages.
    syscache::accept_invalidations();
    Ok(())
}

/// Refuses tables that something refers to which would be lost. Views may be taken along to other tables, if
/// they can be replaced: they are no session's own, and no type of a column goes with the table.
pub fn refuse_dependents(rels: Vec<pg_sys::Oid>, takes_views: bool) -> Result<(), Report> {
    rels.iter().copied().try_for_each(refuse_subscribed)?;
    refuse_disabled_keys(&rels)?;
    let _acting = ActingAs::owner_of_the_catalogs();
    // The transaction gets no id: others would wait for its end.
    let obstacle = queries::look_up::<String>(
        "SELECT pg_catalog.min(o.what) FROM (
             SELECT pg_catalog.format(
                        CASE WHEN r.rulename OPERATOR(pg_catalog.<>) '_RETURN' THEN 'Rule %3$I of %2$s refers to table %1$s.'
                             WHEN v.relkind OPERATOR(pg_catalog.=) 'm' THEN 'Materialized view %2$s reads table %1$s.'
                             WHEN v.relpersistence OPERATOR(pg_catalog.=) 't' THEN 'Temporary view %2$s reads table %1$s.'
                             WHEN $2 THEN 'View %2$s has a column with whole rows of table %1$s.'
                             ELSE 'View %2$s reads table %1$s.' END,
                        d.refobjid::pg_catalog.regclass, r.ev_class::pg_catalog.regclass, r.rulename) AS what
             FROM pg_catalog.pg_depend AS d JOIN pg_catalog.pg_rewrite AS r ON r.oid OPERATOR(pg_catalog.=) d.objid
                  JOIN pg_catalog.pg_class AS v ON v.oid OPERATOR(pg_catalog.=) r.ev_class
             WHERE NOT ($2 AND v.relkind OPERATOR(pg_catalog.=) 'v' AND r.rulename OPERATOR(pg_catalog.=) '_RETURN'
                        AND v.relpersistence OPERATOR(pg_catalog.=) 'p'
                        AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute AS a
                                             JOIN pg_catalog.pg_type AS t ON a.atttypid OPERATOR(pg_catalog.=) ANY (ARRAY[t.oid, t.typarray])
                                        WHERE a.attrelid OPERATOR(pg_catalog.=) v.oid AND t.typrelid OPERATOR(pg_catalog.=) ANY ($1)))
               AND d.classid OPERATOR(pg_catalog.=) 'pg_catalog.pg_rewrite'::pg_catalog.regclass
               AND d.refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_class'::pg_catalog.regclass
               AND d.refobjid OPERATOR(pg_catalog.=) ANY ($1)
             UNION ALL
             SELECT pg_catalog.format('Function %s depends on table %s.', d.objid::pg_catalog.regprocedure, t.typrelid::pg_catalog.regclass)
             FROM pg_catalog.pg_type AS t
                  JOIN pg_catalog.pg_depend AS d ON d.refobjid OPERATOR(pg_catalog.=) ANY (ARRAY[t.oid, t.typarray, t.typrelid])
                       AND d.refclassid OPERATOR(pg_catalog.=) ANY ('{pg_catalog.pg_type, pg_catalog.pg_class}'::pg_catalog.regclass[])
             WHERE $2 AND t.typrelid OPERATOR(pg_catalog.=) ANY ($1)
               AND d.classid OPERATOR(pg_catalog.=) 'pg_catalog.pg_proc'::pg_catalog.regclass
             UNION ALL
             SELECT pg_catalog.format('Policy %I on table %s reads table %s.', p.polname, p.polrelid::pg_catalog.regclass,
                                      d.refobjid::pg_catalog.regclass)
             FROM pg_catalog.pg_policy AS p
                  JOIN pg_catalog.pg_depend AS d ON d.objid OPERATOR(pg_catalog.=) p.oid AND d.classid OPERATOR(pg_catalog.=) p.tableoid
             WHERE d.refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_class'::pg_catalog.regclass
               AND d.refobjid OPERATOR(pg_catalog.=) ANY ($1) AND p.polrelid OPERATOR(pg_catalog.<>) ALL ($1)
             UNION ALL
             SELECT pg_catalog.format('Publication %I has table %s.', p.pubname, r.prrelid::pg_catalog.regclass)
             FROM pg_catalog.pg_publication_rel AS r JOIN pg_catalog.pg_publication AS p ON p.oid OPERATOR(pg_catalog.=) r.prpubid
             WHERE r.prrelid OPERATOR(pg_catalog.=) ANY ($1)
             UNION ALL
             SELECT pg_catalog.format('Constraint trigger %I on table %s is declared FROM table %s.', g.tgname,
                                      g.tgrelid::pg_catalog.regclass, g.tgconstrrelid::pg_catalog.regclass)
             FROM pg_catalog.pg_trigger AS g
             WHERE g.tgconstrrelid OPERATOR(pg_catalog.=) ANY ($1) AND g.tgrelid OPERATOR(pg_catalog.<>) ALL ($1)
               AND NOT g.tgisinternal AND g.tgparentid OPERATOR(pg_catalog.=) 0::pg_catalog.oid) AS o",
        &[rels.clone().into(), takes_views.into()],
    )?;
    match obstacle {
        Some(what) => Err(Report::new(
            PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
            "cannot change how a table is distributed that other objects depend on",
        )
        .detail(what)
        .hint("Drop what depends on it, and make it again afterwards.")),
        None => check_printable_views(views_that_read(rels)?),
    }
}

/// Refuses tables that have dependents on other nodes, whose publications and ordinary tables [`refuse_dependents`]
/// does not see.
pub fn refuse_on_other_nodes(rels: &[pg_sys::Oid]) -> Result<(), Report> {
    check_on_other_nodes(include_str!("dropped_along.sql"), rels)
}

/// Has the other nodes run the body of a DO block, with the names of the tables in place of `{tables}`.
pub fn check_on_other_nodes(block: &str, rels: &[pg_sys::Oid]) -> Result<(), Report> {
    let names: Vec<_> = rels.iter().map(|rel| literal(&qualified_name(*rel))).collect();
    let block = block.replace("{tables}", &format!("ARRAY[{}]", names.join(", ")));
    provide_elsewhere(vec![always(
        "dependents of the tables",
        vec![format!("DO {}", literal(&block))],
    )])
}

fn views_that_read(rels: Vec<pg_sys::Oid>) -> Result<Vec<pg_sys::Oid>, Report> {
    let views = queries::look_up_pinned(
        "SELECT array_agg(DISTINCT r.ev_class)
         FROM pg_depend AS d JOIN pg_rewrite AS r ON r.oid = d.objid
         WHERE d.classid = 'pg_rewrite'::regclass AND d.refclassid = 'pg_class'::regclass
           AND d.refobjid = ANY ($1)",
        &[rels.into()],
    )?;
    Ok(views.unwrap_or_default())
}

/// Warns if a column may hold the OID of a table that is about to be rebuilt. No dependency records such values.
pub fn warn_of_stored_oids(rel: pg_sys::Oid) -> Result<(), Report> {
    let column = queries::look_up_pinned::<String>(
        "SELECT min(format('%I of table %I.%I', a.attname, n.nspname, c.relname))
         FROM pg_attribute AS a
              JOIN pg_type AS t ON t.oid = a.atttypid
              JOIN pg_class AS c ON c.oid = a.attrelid
              JOIN pg_namespace AS n ON n.oid = c.relnamespace
         WHERE 'regclass'::regtype = ANY (ARRAY[t.oid, t.typbasetype, t.typelem])
           AND c.relkind = ANY ('{r,p}') AND n.nspname !~ '^(pg_|shardman(_|$))'",
        &[],
    )?;
    if let Some(column) = column {
        warn(
            format!(
                "table {} gets a new OID, so stored regclass values will no longer refer to it",
                printed_name(rel)
            ),
            &format!(
                "Column {column} may hold such values. The same goes for tables that are rebuilt together with this one."
            ),
            "Assign these values again afterwards, or store table names as text.",
        );
    }
    Ok(())
}

/// Describes what ties an ordinary table to tables that are not distributed `together` with it.
pub fn tie_to_this_node(
    rel: pg_sys::Oid,
    together: &[pg_sys::Oid],
) -> Result<Option<String>, Report> {
    queries::look_up(
        "SELECT 'It inherits from a table, or another inherits from it.' FROM pg_catalog.pg_inherits
         WHERE $1 OPERATOR(pg_catalog.=) inhrelid OR $1 OPERATOR(pg_catalog.=) inhparent
         UNION ALL
         SELECT pg_catalog.format('Table %s references it.', conrelid::pg_catalog.regclass) FROM pg_catalog.pg_constraint
         WHERE confrelid OPERATOR(pg_catalog.=) $1 AND conrelid OPERATOR(pg_catalog.<>) ALL ($2)
         UNION ALL
         SELECT pg_catalog.format('It references table %s, which is on this node alone.', confrelid::pg_catalog.regclass)
         FROM pg_catalog.pg_constraint
         WHERE conrelid OPERATOR(pg_catalog.=) $1 AND contype OPERATOR(pg_catalog.=) 'f' AND confrelid OPERATOR(pg_catalog.<>) ALL ($2)
           AND confrelid OPERATOR(pg_catalog.<>) ALL (SELECT rel FROM shardman.replicated_table)
         ORDER BY 1",
        &[rel.into(), together.to_vec().into()],
    )
}

/// The foreign keys from other sharded tables to `rels`.
pub fn referencing(rels: Vec<pg_sys::Oid>) -> Result<Vec<Referencing>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let read = || {
        rows::select::<(String, String, String, Option<String>)>(
            "SELECT k.conrelid::pg_catalog.regclass::pg_catalog.text, pg_catalog.quote_ident(k.conname),
                    pg_catalog.pg_get_constraintdef(k.oid),
                    pg_catalog.quote_literal(pg_catalog.obj_description(k.oid, 'pg_constraint'))
             FROM pg_catalog.pg_constraint AS k
             WHERE k.confrelid OPERATOR(pg_catalog.=) ANY ($1) AND k.contype OPERATOR(pg_catalog.=) 'f'
               AND k.conrelid OPERATOR(pg_catalog.<>) ALL ($1)
               AND k.conrelid OPERATOR(pg_catalog.=) ANY (SELECT rel FROM shardman.sharded_table)
             ORDER BY k.oid",
            &[rels.into()],
        )
    };
    // Names are printed with their schemas.
    let keys = with_settings(&[("search_path", "pg_catalog")], read)?;
    let keys = keys.into_iter().map(|(table, name, definition, comment)| {
        let add = format!("ALTER TABLE {table} ADD CONSTRAINT {name} {definition}");
        let comment = comment.map(|it| format!("COMMENT ON CONSTRAINT {name} ON {table} IS {it}"));
        Referencing {
            drop: format!("ALTER TABLE {table} DROP CONSTRAINT {name}"),
            add: [add].into_iter().chain(comment).collect(),
        }
    });
    Ok(keys.collect())
}

/// Refuses to convert a table that a subscription writes.
pub fn refuse_subscribed(rel: pg_sys::Oid) -> Result<(), Report> {
    let subscription = queries::look_up_pinned::<String>(
        "SELECT min(s.subname::text)
         FROM pg_subscription_rel AS r
              JOIN pg_subscription AS s ON s.oid = r.srsubid
         WHERE r.srrelid = $1",
        &[rel.into()],
    )?;
    let Some(subscription) = subscription else { return Ok(()) };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
        format!("cannot change how table {} is distributed while a subscription writes it", printed_name(rel)),
    )
    .detail(format!("Later changes from subscription \"{subscription}\" would be lost, or reach this node only."))
    .hint("Let the subscription catch up, then drop it or take the table out of its publication and refresh it."))
}
