//! `shardman.repair()` shards the tables again that pg_dump took from a node of another cluster. psql restores them as
//! ordinary partitioned tables (see `crate::ddl::restore`); the queries in `catalog_sql/schema/repair.sql` find them.

use std::collections::HashMap;

use cluster::identifier::quote_identifier;
use cluster::sharding::{StorageParameter, separate_options};
use pg::relation::{owner_name, owner_of, printed_name, qualified_name};
use pg::{OrRaise, Report, locks, query, rows, session, syscache};
use pgrx::prelude::*;

use crate::catalog::objects::with_system_names;
use crate::catalog::own_work::OwnWork;
use crate::catalog::{ActingAs, find_catalog, owned_sequences, queries, registry};
use crate::ddl::common::dependents;
use crate::ddl::common::options::option_error;
use crate::ddl::distribute::conversion::make_sharded;
use crate::ddl::replicated::convert;
use crate::ddl::{check_session, ranges, storage_of};
use crate::schema_change::{self, lock_ddl};

struct Restored {
    rel: pg_sys::Oid,
    columns: String,
    num_parts: i32,
    leaves: Vec<pg_sys::Oid>,
    kin: String,
    obstacle: Option<String>,
}

#[pg_extern(sql = false)]
fn repair() -> i32 {
    repair_all().or_raise()
}

fn repair_all() -> Result<i32, Report> {
    check_session()?;
    if restored()?.is_empty() && restored_schemas()?.is_empty() && noted_positions()?.is_empty() {
        return Ok(0);
    }
    lock_ddl()?;
    schema_change::note_other_work();
    // Read again under the lock: another session may have repaired them meanwhile.
    let tables = restored()?;
    if let Some(table) = tables.iter().find(|table| table.obstacle.is_some()) {
        let name = printed_name(table.rel);
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
            format!("cannot repair table {name}"),
        )
        .detail(table.obstacle.clone().unwrap_or_default())
        .hint("Drop what depends on it, and make it again afterwards."));
    }
    dependents::refuse_dependents(tables.iter().map(|table| table.rel).collect(), false)?;
    advance_sequences()?;
    let foreign_keys: Vec<String> = list("SELECT shardman.restored_foreign_keys()")?;
    let references: Vec<pg_sys::Oid> = list("SELECT shardman.restored_references()")?;
    references.into_iter().try_for_each(convert::replicate)?;
    drop_keys_among_restored()?;
    // Tables are kept by name, since rebuilding changes their OIDs.
    let mut roots: HashMap<&str, String> = HashMap::new();
    for table in &tables {
        let name = qualified_name(table.rel);
        shard_again(table, roots.get(table.kin.as_str()).map(String::as_str))?;
        roots.entry(&table.kin).or_insert(name);
    }
    foreign_keys.iter().try_for_each(|statement| Spi::run(statement))?;
    for schema in restored_schemas()? {
        let distribute = "SELECT shardman.distribute_schema($1::pg_catalog.regnamespace)";
        Spi::run_with_args(distribute, &[schema.into()])?;
    }
    if has_notes_of_dumps() {
        queries::write_pinned("DELETE FROM shardman.restored_foreign_key", &[])?;
        queries::write_pinned("DELETE FROM shardman.restored_range", &[])?;
        queries::write_pinned("DELETE FROM shardman.restored_schema", &[])?;
        queries::write_pinned("DELETE FROM shardman.restored_sequence", &[])?;
    }
    Ok(i32::try_from(tables.len()).unwrap_or(i32::MAX))
}

/// Lets each restored table be dropped without CASCADE, which would take parts of other tables along.
fn drop_keys_among_restored() -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    with_system_names(|| {
        let statements: Vec<String> = list(
            "WITH restored AS (SELECT unnest(leaves || rel) FROM shardman.restored_tables())
             SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname) FROM pg_constraint
             WHERE contype = 'f' AND conparentid = 0 AND conrelid IN (TABLE restored) AND confrelid IN (TABLE restored)",
        )?;
        Ok(statements.iter().try_for_each(|statement| Spi::run(statement))?)
    })
}

/// Whether the catalogue keeps a dump's foreign keys, distributed schemas, ranges and positions of
/// sequences; that of an earlier release does not.
fn has_notes_of_dumps() -> bool {
    find_catalog(c"restored_schema").is_some()
}

/// The schemas that were distributed where the dump was taken.
fn restored_schemas() -> Result<Vec<pg_sys::Oid>, Report> {
    if !has_notes_of_dumps() {
        return Ok(Vec::new());
    }
    list(
        "SELECT n.oid FROM pg_catalog.pg_namespace AS n
         WHERE pg_catalog.encode(pg_catalog.convert_to(n.nspname::pg_catalog.text, 'UTF8'), 'hex')
               OPERATOR(pg_catalog.=) ANY (SELECT name_in_hex FROM shardman.restored_schema)
         ORDER BY n.oid",
    )
}

/// The sequences of which the dump says how far they had got on any node, each with a query of that value.
fn noted_positions() -> Result<Vec<(pg_sys::Oid, String)>, Report> {
    if !has_notes_of_dumps() {
        return Ok(Vec::new());
    }
    positions(
        "SELECT c.oid, format('SELECT %s', r.last_given)
         FROM pg_class AS c
              JOIN shardman.restored_sequence AS r ON r.name_in_hex = shardman.name_in_hex(c.oid)
         WHERE c.relkind = 'S'",
    )
}

/// The sequences that columns of the tables to be repaired draw from, each with a query of the last
/// value that rows have. Not every dump has notes.
fn positions_in_rows() -> Result<Vec<(pg_sys::Oid, String)>, Report> {
    positions(
        "WITH source(rel, rows) AS (
             SELECT rel, unnest(leaves) FROM shardman.restored_tables()
             UNION SELECT r, r FROM shardman.restored_references() AS r),
         drawing(sequence, rel, attnum) AS (
             SELECT objid, refobjid, refobjsubid FROM pg_depend
             WHERE classid = 'pg_class'::regclass AND refclassid = 'pg_class'::regclass AND deptype IN ('a', 'i')
             UNION
             SELECT p.refobjid, d.adrelid, d.adnum FROM pg_attrdef AS d JOIN pg_depend AS p ON p.objid = d.oid
             WHERE p.classid = 'pg_attrdef'::regclass AND p.refclassid = 'pg_class'::regclass)
         SELECT q.seqrelid,
                format('SELECT %s(%2$I)::bigint FROM %3$s WHERE %2$I BETWEEN %4$s AND %5$s AND %2$I::numeric + %6$s BETWEEN %4$s AND %5$s',
                       CASE WHEN q.seqincrement > 0 THEN 'max' ELSE 'min' END, a.attname, s.rows::regclass,
                       q.seqmin, q.seqmax, q.seqincrement)
         FROM source AS s
              JOIN drawing AS d USING (rel)
              JOIN pg_sequence AS q ON q.seqrelid = d.sequence
              JOIN pg_attribute AS a ON a.attrelid = d.rel AND a.attnum = d.attnum
              JOIN pg_type AS t ON t.oid = a.atttypid
         WHERE ARRAY[t.oid, t.typbasetype] && '{int2,int4,int8,numeric,float8}'::regtype[]::oid[]",
    )
}

fn positions(query: &str) -> Result<Vec<(pg_sys::Oid, String)>, Report> {
    with_system_names(|| rows::select(query, &[]))
}

/// Advances the sequences past all used values, since the dump has only one node's position. None is set back.
fn advance_sequences() -> Result<(), Report> {
    for (sequence, last) in noted_positions()?.into_iter().chain(positions_in_rows()?) {
        // `setval()` takes this lock too late to keep ALTER SEQUENCE from removing the file that the query reads.
        pg::locks::lock_relation(sequence, pg_sys::RowExclusiveLock);
        let present = match registry()?.sequence(sequence) {
            Some(_) => "shardman.unused_value($1::regclass)".to_owned(),
            None => format!("last_value FROM {}", qualified_name(sequence)),
        };
        let advance = format!(
            "SELECT setval($1::regclass, l.value)
             FROM ({last}) AS l(value), (SELECT {present}) AS p(value), pg_sequence AS q
             WHERE q.seqrelid = $1 AND l.value BETWEEN q.seqmin AND q.seqmax
               AND CASE WHEN q.seqincrement > 0 THEN l.value >= p.value ELSE l.value <= p.value END"
        );
        with_system_names(|| Ok(Spi::run_with_args(&advance, &[sequence.into()])?))?;
    }
    Ok(())
}

fn shard_again(table: &Restored, root: Option<&str>) -> Result<(), Report> {
    let Restored { rel, columns, num_parts, leaves, .. } = table;
    for locked in std::iter::once(rel).chain(leaves) {
        locks::lock_relation(*locked, pg_sys::AccessExclusiveLock);
    }
    let option = |name: &str, value: String| StorageParameter {
        namespace: None,
        name: name.into(),
        value: Some(value),
    };
    let place = match root {
        Some(root) => option("colocate_with", root.to_owned()),
        None => option("num_parts", num_parts.to_string()),
    };
    let ranges = ranges::restored(*rel, leaves)?;
    let ranges = ranges.into_iter().map(|(name, value)| option(name, value));
    let options = [option("distributed_by", columns.clone()), place].into_iter().chain(ranges);
    let requested = separate_options(options).map_err(option_error)?;
    let Some(distribution) = requested.distribution else { return Ok(()) };
    let storage = leaves.first().map_or(Ok(Vec::new()), |leaf| storage_of(*leaf))?;
    // Its owner need not have the right to create tables where it is: pg_dump, too,
    // gives tables to their owners when they are there.
    let (name, owner) = (qualified_name(*rel), owner_of(*rel));
    let owner_name = owner_name(*rel);
    let me = session::user_id();
    let rights = rights_of_owners(*rel)?;
    make_sharded(*rel, me, distribution, storage, leaves)?;
    if owner != me {
        Spi::run(&format!("ALTER TABLE {name} OWNER TO {}", quote_identifier(&owner_name)))?;
    }
    Ok(rights.iter().try_for_each(|statement| Spi::run(statement))?)
}

/// The statements that restore what is lost if another role creates a table and hands it over: the owners of its
/// statistics objects, and the privileges on it and its sequences that its owner has revoked from itself.
fn rights_of_owners(rel: pg_sys::Oid) -> Result<Vec<String>, Report> {
    query::select(
        "SELECT format('ALTER STATISTICS %s.%I OWNER TO %s', stxnamespace::regnamespace, stxname, stxowner::regrole)
         FROM pg_statistic_ext WHERE stxrelid = $1
         UNION ALL
         SELECT format('REVOKE %s ON %s.%I FROM %s', d.privilege_type, c.relnamespace::regnamespace, c.relname, c.relowner::regrole)
                -- A table's REVOKE takes the privilege on its columns, too.
                || coalesce((SELECT string_agg(format('; GRANT %s (%I) ON %s.%I TO %s', d.privilege_type, a.attname,
                                                      c.relnamespace::regnamespace, c.relname, c.relowner::regrole), '')
                             FROM pg_attribute AS a, aclexplode(a.attacl) AS g
                             WHERE a.attrelid = c.oid AND (g.grantee, g.privilege_type) = (c.relowner, d.privilege_type)), '')
         FROM pg_class AS c, aclexplode(acldefault(CASE c.relkind WHEN 'S' THEN 's'::\"char\" ELSE 'r' END, c.relowner)) AS d
         WHERE (c.oid = $1 OR c.oid = ANY ($2))
           AND NOT c.relacl @> makeaclitem(c.relowner, c.relowner, d.privilege_type, false)",
        &[rel.into(), owned_sequences(rel)?.into()],
    )
}

fn list<T: pgrx::FromDatum + pgrx::IntoDatum>(query: &str) -> Result<Vec<T>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Ok(rows::select::<Option<T>>(query, &[])?.into_iter().flatten().collect())
}

fn restored() -> Result<Vec<Restored>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let found = rows::select::<(
        pg_sys::Oid,
        Option<String>,
        Option<i32>,
        Vec<pg_sys::Oid>,
        String,
        Option<String>,
    )>(
        "SELECT rel, distribution_columns, num_parts, leaves, kin, obstacle FROM shardman.restored_tables()",
        &[],
    )?;
    let tables = found.into_iter().map(|(rel, columns, num_parts, leaves, kin, obstacle)| {
        // These are NULL for a table that another session repairs concurrently.
        let (columns, num_parts) = (columns.unwrap_or_default(), num_parts.unwrap_or_default());
        // The tables of a distributed schema were colocated, whatever their keys are.
        let kin = if num_parts == 1 { syscache::schema_name_of(rel) } else { kin };
        Restored { rel, columns, num_parts, leaves, kin, obstacle }
    });
    Ok(tables.collect())
}
