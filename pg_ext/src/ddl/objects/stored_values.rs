//! Changes of a type that change what the text of a stored value means.
//!
//! Rows travel between nodes as text. A row that was printed before such a change and is read after
//! it would get another value, or be refused. So the change treats each table that stores the type as
//! ALTER TABLE does: it is refused during a move or a redistribution, and otherwise waits until
//! statements have ended and replicas and logs have applied the earlier rows.
#![deny(unsafe_code)]

use cluster::redistribution::job_of_schema;
use pg::lists::cells;
use pg::relation::{printed_name, relation_of};
use pg::strings::text_of;
use pg::{Report, rows, syscache};
use pgrx::prelude::*;

use super::changed::changed_object;
use crate::catalog::distribution_key::key_columns;
use crate::catalog::{catalog, queries, ranges, registry};
use crate::ddl::common::drop_permit::is_permitted;
use crate::ddl::common::in_use::{check_group_not_moving, in_use, with_log_or_replicas};
use crate::ddl::common::stored_names::settle;
use crate::ddl::common::target::relations_of;
use crate::schema_change::send::note_everywhere;

/// Kinds of ALTER DOMAIN, as the grammar marks them.
const ADD_CONSTRAINT: u8 = b'C';
const SET_NOT_NULL: u8 = b'O';

/// Sharded and replicated tables, each with its schema.
type Tables = Vec<(pg_sys::Oid, String)>;

/// A statement that changes how the values of a type are read.
pub struct TypeChange {
    /// The type.
    pub id: pg_sys::Oid,
    type_name: String,
    /// The managed tables with a column that contains the type.
    pub(super) tables: Tables,
    /// The type, and the types that contain it.
    pub(super) containing: Vec<pg_sys::Oid>,
    bounds: Bounds,
}

/// What the change means for bounds of ranges, which are kept as text.
enum Bounds {
    /// The text of the bounds stays valid.
    Stay,
    /// An enum's label gets another name.
    Renamed { old: String, new: String },
    /// A composite type gets other attributes.
    Reshaped,
}

impl TypeChange {
    /// The change of a type that a statement makes. `None` for any other statement, and if the user does not own the
    /// type: PostgreSQL will refuse that, and it must not make others wait.
    ///
    /// # Safety
    /// `statement` is a valid utility statement.
    #[allow(unsafe_code)]
    pub unsafe fn of(statement: *mut pg_sys::Node) -> Result<Option<TypeChange>, Report> {
        use pg_sys::NodeTag::{T_AlterDomainStmt, T_AlterEnumStmt, T_AlterTableStmt};
        // SAFETY: `statement` is a valid utility statement.
        let reshaped = unsafe { reshaped_relation(statement) }?;
        // SAFETY: each arm casts to the struct that the statement's tag names; `def` is null or a node.
        let (bounds, id, user) = unsafe {
            let bounds = match (*statement).type_ {
                _ if reshaped.is_some() => Some(Bounds::Reshaped),
                T_AlterEnumStmt => {
                    let alter = &*statement.cast::<pg_sys::AlterEnumStmt>();
                    let renamed = || Bounds::Renamed {
                        old: text_of(alter.oldVal),
                        new: text_of(alter.newVal),
                    };
                    (!alter.oldVal.is_null()).then(renamed)
                }
                T_AlterTableStmt => {
                    let kind = (*statement.cast::<pg_sys::AlterTableStmt>()).objtype;
                    (kind == pg_sys::ObjectType::OBJECT_TYPE).then_some(Bounds::Reshaped)
                }
                T_AlterDomainStmt => {
                    let kind = (*statement.cast::<pg_sys::AlterDomainStmt>()).subtype as u8;
                    [ADD_CONSTRAINT, SET_NOT_NULL].contains(&kind).then_some(Bounds::Stay)
                }
                _ => None,
            };
            let Some(bounds) = bounds else { return Ok(None) };
            let id = match reshaped {
                Some(rel) => Some(pg_sys::get_rel_type_id(rel)),
                None => changed_object(statement).map(|(_, id)| pg_sys::Oid::from(id)),
            };
            (bounds, id, pg_sys::GetUserId())
        };
        let Some(id) = id else { return Ok(None) };
        let type_name = queries::look_up::<String>(
            "SELECT pg_catalog.format_type(oid, NULL) FROM pg_catalog.pg_type
             WHERE oid OPERATOR(pg_catalog.=) $1 AND pg_catalog.pg_has_role($2, typowner, 'USAGE')",
            &[id.into(), user.into()],
        )?;
        let Some(type_name) = type_name else { return Ok(None) };
        let (containing, mut tables) = types_with(id)?;
        tables.retain(|(rel, _)| Some(*rel) != reshaped);
        Ok(Some(TypeChange { id, type_name, tables, containing, bounds }))
    }

    /// The change by which a relation's row type gains or loses a field. Tables that the statement drops are left out.
    pub(super) fn of_fields(rel: pg_sys::Oid) -> Result<TypeChange, Report> {
        let id = syscache::row_type(rel);
        let type_name = syscache::type_name(id);
        let (containing, mut tables) = types_with(id)?;
        tables.retain(|(table, _)| *table != rel && !is_permitted(*table));
        Ok(TypeChange { id, type_name, tables, containing, bounds: Bounds::Reshaped })
    }

    /// Prepares all tables for the change. The transaction holds the DDL lock.
    pub fn prepare(&self) -> Result<(), Report> {
        self.refuse_while_copied()?;
        settle(&self.tables.iter().map(|(rel, _)| *rel).collect::<Vec<_>>())?;
        let statements = self.for_bounds()?;
        if statements.is_empty() { Ok(()) } else { note_everywhere("bounds of ranges", statements) }
    }

    /// The statements that preserve the bounds of ranges; an error if the bounds cannot be preserved.
    fn for_bounds(&self) -> Result<Vec<String>, Report> {
        let mut statements = Vec::new();
        for (rel, _) in &self.tables {
            let Some((table, column_type)) = ranges::range_type(*rel)? else { continue };
            match &self.bounds {
                Bounds::Stay => {}
                _ if !self.containing.contains(&column_type) => {}
                Bounds::Renamed { old, new } if column_type == self.id => {
                    statements.extend(ranges::renaming_bound(table, old, new)?);
                }
                Bounds::Renamed { .. } | Bounds::Reshaped => {
                    let code = PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED;
                    return Err(Report::new(code, self.refusal(*rel))
                        .detail("The bounds of the table's ranges contain values of the type."));
                }
            }
        }
        Ok(statements)
    }

    /// Refuses the change within a broadcast if rows are in transit. A broadcast runs on each node by itself, so it
    /// cannot wait for them.
    pub fn check_in_broadcast(&self) -> Result<(), Report> {
        let Some(rel) = self.table_to_prepare()? else { return Ok(()) };
        Err(Report::not_supported(self.refusal(rel))
            .detail("A broadcast does not wait for changes that other nodes apply later, and does not change bounds of ranges.")
            .hint("Run the statement directly. It reaches every node by itself."))
    }

    /// A table that the change would harm without [`TypeChange::prepare`].
    pub(super) fn table_to_prepare(&self) -> Result<Option<pg_sys::Oid>, Report> {
        self.refuse_while_copied()?;
        let (lagging, has_bounds) = (with_log_or_replicas()?, !self.for_bounds()?.is_empty());
        Ok(self.tables.iter().map(|(rel, _)| *rel).find(|rel| has_bounds || lagging.contains(rel)))
    }

    /// Refuses to rename a value of an enum whose labels place rows, whichever nodes the statement would reach.
    pub fn refuse_renaming_in_key(&self) -> Result<(), Report> {
        let registry = registry()?;
        let tables = self.tables.iter().filter(|_| matches!(self.bounds, Bounds::Renamed { .. }));
        for table in tables.filter_map(|(rel, _)| registry.table_of(*rel)) {
            let type_of = |name: &str| {
                syscache::column_typing(table.rel, syscache::column_number(table.rel, name)).0
            };
            if key_columns(table)?.iter().any(|name| type_of(name) == self.id) {
                return Err(Report::not_supported(format!(
                    "cannot rename a value of an enum by which table {} is distributed",
                    printed_name(table.rel)
                ))
                .detail("Its rows would belong to other partitions.")
                .hint("Add a value with the new name, and update the rows."));
            }
        }
        Ok(())
    }

    fn refuse_while_copied(&self) -> Result<(), Report> {
        let registry = registry()?;
        for (rel, schema) in &self.tables {
            if let Some(table) = registry.table_of(*rel) {
                check_group_not_moving(table.group_id, &self.refusal(*rel))?;
            }
            // While an ordinary table is distributed, only the new table is known to the cluster.
            if let Some(job) = job_of_schema(schema) {
                let message = format!("cannot alter type {}", self.type_name);
                return Err(in_use(
                    &message,
                    &format!("Job {job} is copying a table that uses it."),
                ));
            }
        }
        Ok(())
    }

    pub(super) fn refusal(&self, rel: pg_sys::Oid) -> String {
        format!("cannot alter type {}, which table {} uses", self.type_name, printed_name(rel))
    }
}

/// The table, view or composite type whose row type may get or lose a field by a statement.
///
/// SAFETY: `statement` is a valid utility statement.
#[allow(unsafe_code)]
unsafe fn reshaped_relation(statement: *mut pg_sys::Node) -> Result<Option<pg_sys::Oid>, Report> {
    use pg_sys::AlterTableType::{AT_AddColumn, AT_DropColumn};
    // SAFETY: each arm casts to the struct that the tag names, and `cmds` are AlterTableCmds.
    unsafe {
        Ok(match (*statement).type_ {
            pg_sys::NodeTag::T_AlterTableStmt => {
                let commands = (*statement.cast::<pg_sys::AlterTableStmt>()).cmds;
                let mut kinds = cells::<pg_sys::AlterTableCmd>(commands).map(|it| (*it).subtype);
                match kinds.any(|kind| [AT_AddColumn, AT_DropColumn].contains(&kind)) {
                    true => relations_of(statement)?.first().copied(),
                    false => None,
                }
            }
            pg_sys::NodeTag::T_ViewStmt => {
                let view = &*statement.cast::<pg_sys::ViewStmt>();
                view.replace.then(|| relation_of(view.view)).flatten()
            }
            _ => None,
        })
    }
}

/// The types that contain `type_id`, and the managed tables among them. Follows arrays, domains, ranges and composite
/// types.
fn types_with(type_id: pg_sys::Oid) -> Result<(Vec<pg_sys::Oid>, Tables), Report> {
    let found = queries::read_latest(
        catalog(c"sharded_table")?,
        "WITH RECURSIVE containing(id) AS (
             SELECT $1
             UNION
             SELECT coalesce(c.reltype, d.objid)
             FROM containing AS t
                  JOIN pg_catalog.pg_depend AS d ON d.refobjid OPERATOR(pg_catalog.=) t.id
                       AND d.refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_type'::pg_catalog.regclass
                  LEFT JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) d.objid
                       AND d.classid OPERATOR(pg_catalog.=) 'pg_catalog.pg_class'::pg_catalog.regclass
             WHERE d.classid OPERATOR(pg_catalog.=) 'pg_catalog.pg_type'::pg_catalog.regclass
                OR c.oid IS NOT NULL AND d.objsubid OPERATOR(pg_catalog.>) 0)
         SELECT y.typrelid, n.nspname, y.oid
         FROM containing AS t
              JOIN pg_catalog.pg_type AS y ON y.oid OPERATOR(pg_catalog.=) t.id
              JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) y.typnamespace
         ORDER BY y.typrelid",
        &[type_id.into()],
    )?;
    let registry = registry()?;
    let found = rows::parse_all::<(pg_sys::Oid, String, pg_sys::Oid)>(&found)?;
    let types = found.iter().map(|(.., id)| *id).collect();
    let managed = found.into_iter().filter(|(rel, ..)| registry.managed_id(*rel).is_some());
    Ok((types, managed.map(|(rel, schema, _)| (rel, schema)).collect()))
}
