//! Statements that run over a parent without its partition key.
//!
//! PostgreSQL wants the columns of the partition key in every unique key, since it checks each partition by itself, and
//! keeps these columns as they are. But `tables::unique` enforces other keys, and with one partition there is nothing
//! to keep apart: there any column can change or go, too. Elsewhere a column may get a type with the same hash. So the
//! parent has no partition key while such a statement runs, and gets one back in the same transaction: the same columns,
//! or another if they are gone.

use std::cell::Cell;

use cluster::sharding::{LEAF_SCHEMA, LeafName, REMOTE_SCHEMA};
use pg::lists::cells;
use pg::relation::{printed_name, relation_of};
use pg::rows::Required;
use pg::strings::text_of;
use pg::{Report, locks, session, syscache, transaction};
use pgrx::prelude::*;

use super::cached_keys;
use super::step::{Finish, NewTable, Step};
use crate::catalog::distribution_key::is_whole;
use crate::catalog::enum_keys::{is_enum, label_class};
use crate::catalog::key_types::check_key_type;
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::is_leaf_schema;
use crate::catalog::{ShardedTable, queries, registry};
use crate::ddl::common::parse_tree::strings_of;
use crate::settings;
use crate::tables::unique;

/// The collation of a database, which every table may rely on.
const DEFAULT_COLLATION: pg_sys::Oid = pg_sys::Oid::from_u32(100);

thread_local! {
    /// Whether a table is being created that can have any key.
    static IS_CREATING: Cell<bool> = const { Cell::new(false) };
}

/// Whether a relation is a sharded table with a single partition.
pub fn is_whole_table(rel: pg_sys::Oid) -> Result<bool, Report> {
    registry()?.table_of(rel).map_or(Ok(false), is_whole)
}

/// The numbers of the columns of a partition key; 0 for an expression.
fn key_of(parent: pg_sys::Oid) -> Result<Vec<i16>, Report> {
    let key = queries::look_up_pinned(
        "SELECT ARRAY(SELECT unnest(partattrs::int2[]))
         FROM pg_partitioned_table WHERE partrelid = $1",
        &[parent.into()],
    )?;
    Ok(key.unwrap_or_default())
}

/// Whether other columns may take the place of a table's distribution columns.
fn can_change_key(parent: pg_sys::Oid) -> Result<bool, Report> {
    Ok(is_whole_table(parent)? && !key_of(parent)?.contains(&0))
}

/// A parent without partition key, until [`Keyless::back`].
#[must_use]
pub struct Keyless {
    parent: pg_sys::Oid,
    key: Vec<i16>,
    /// Whether the key's columns may be changed or dropped meanwhile.
    may_change: bool,
    /// Whether a column of the key may be an enum afterwards. A table with one partition rather gets another key.
    takes_enums: bool,
}

impl Keyless {
    fn begin(parent: pg_sys::Oid, changes_type: bool) -> Result<Self, Report> {
        let may_change = changes_type || can_change_key(parent)?;
        let lock = if may_change { pg_sys::AccessExclusiveLock } else { pg_sys::ShareLock };
        locks::lock_relation(parent, lock);
        let key = key_of(parent)?;
        if may_change { write_key(parent, &[]) } else { write_width(parent, 0) }?;
        let takes_enums = may_change && (!is_whole_table(parent)? || has_enum(parent, &key));
        Ok(Keyless { parent, key, may_change, takes_enums })
    }

    /// Gives the parent a partition key again.
    pub fn back(&self) -> Result<(), Report> {
        transaction::next_command();
        if !self.may_change {
            return write_width(self.parent, self.key.len() as i16);
        }
        let for_enums =
            (self.takes_enums && has_enum(self.parent, &self.key)).then(label_class).transpose()?;
        let mut key = Vec::from_iter(
            self.key.iter().filter_map(|it| KeyColumn::of(self.parent, *it, for_enums)),
        );
        if key.is_empty() {
            key.extend(possible_keys(self.parent)?.first());
        }
        if key.is_empty() {
            return Err(Report::not_supported(format!(
                "table {} must keep a column that can be hashed",
                printed_name(self.parent)
            ))
            .hint("Add one first, such as an identity column."));
        }
        write_key(self.parent, &key)
    }
}

/// Has a new parent, which has no partitions yet, hash the enums in its key by their labels.
pub fn hash_enums_by_label(parent: pg_sys::Oid) -> Result<(), Report> {
    if has_enum(parent, &key_of(parent)?) { Keyless::begin(parent, true)?.back() } else { Ok(()) }
}

fn has_enum(rel: pg_sys::Oid, key: &[i16]) -> bool {
    key.iter().any(|number| *number > 0 && is_enum(syscache::column_typing(rel, *number).0))
}

/// Columns that can be distribution columns, the first one of the primary key first.
pub fn possible_columns(rel: pg_sys::Oid) -> Result<Vec<String>, Report> {
    Ok(possible_keys(rel)?.iter().map(|it| syscache::column_name(rel, it.number)).collect())
}

fn possible_keys(rel: pg_sys::Oid) -> Result<Vec<KeyColumn>, Report> {
    let columns = queries::look_up_pinned::<Vec<i16>>(
        "SELECT ARRAY(
             SELECT a.attnum FROM pg_attribute AS a
                  LEFT JOIN pg_index AS i ON i.indrelid = a.attrelid AND i.indisprimary
             WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''
             ORDER BY coalesce(a.attnum = i.indkey[0], false) DESC, a.attnum)",
        &[rel.into()],
    )?;
    let columns = columns.required("the list of columns")?.into_iter();
    Ok(columns.filter_map(|number| KeyColumn::of(rel, number, None)).collect())
}

/// A column of a partition key, with its hash operator class and collation.
#[derive(Clone, Copy)]
struct KeyColumn {
    number: i16,
    class: pg_sys::Oid,
    collation: pg_sys::Oid,
}

impl KeyColumn {
    /// `None` if the column was dropped or cannot be hashed. An enum can if there is an operator class `for_enums`.
    #[allow(unsafe_code)]
    fn of(rel: pg_sys::Oid, number: i16, for_enums: Option<pg_sys::Oid>) -> Option<Self> {
        let (type_oid, _, collation) = syscache::column_typing(rel, number);
        if type_oid == pg_sys::InvalidOid {
            return None;
        } else if is_enum(type_oid) {
            return Some(KeyColumn { number, class: for_enums?, collation });
        }
        // SAFETY: the lookup takes any OIDs.
        let class = unsafe { pg_sys::GetDefaultOpClass(type_oid, pg_sys::HASH_AM_OID) };
        check_key_type("", type_oid).ok()?;
        (class != pg_sys::InvalidOid).then_some(KeyColumn { number, class, collation })
    }
}

/// Sets the number of partition key columns that PostgreSQL sees.
fn write_width(parent: pg_sys::Oid, width: i16) -> Result<(), Report> {
    queries::write_pinned(
        "UPDATE pg_partitioned_table SET partnatts = $2 WHERE partrelid = $1",
        &[parent.into(), width.into()],
    )?;
    cached_keys::reload(parent)
}

/// Writes a partition key as PostgreSQL does when it creates the table.
#[allow(unsafe_code)]
fn write_key(parent: pg_sys::Oid, key: &[KeyColumn]) -> Result<(), Report> {
    let list = |of: fn(&KeyColumn) -> u32| {
        key.iter().map(|column| of(column).to_string()).collect::<Vec<_>>().join(" ")
    };
    queries::write_pinned(
        "UPDATE pg_partitioned_table
         SET partnatts = $2, partattrs = $3::int2vector,
             partclass = $4::oidvector, partcollation = $5::oidvector
         WHERE partrelid = $1",
        &[
            parent.into(),
            (key.len() as i16).into(),
            list(|column| u32::from(column.number.unsigned_abs())).into(),
            list(|column| column.class.to_u32()).into(),
            list(|column| column.collation.to_u32()).into(),
        ],
    )?;
    if key.is_empty() {
        // The key's columns depend on the table, and the table on their operator classes and collations.
        queries::write_pinned(
            "DELETE FROM pg_depend
             WHERE classid = 'pg_class'::regclass AND objid = $1
               AND (objsubid > 0 AND deptype = 'i'
                    AND refclassid = classid AND refobjid = objid AND refobjsubid = 0
                    OR objsubid = 0
                       AND refclassid = ANY (ARRAY['pg_opclass', 'pg_collation']::regclass[]))",
            &[parent.into()],
        )?;
    }
    let address = |class, object, column| pg_sys::ObjectAddress {
        classId: class,
        objectId: object,
        objectSubId: column,
    };
    let table = address(pg_sys::RelationRelationId, parent, 0);
    for column in key {
        let own = address(pg_sys::RelationRelationId, parent, column.number.into());
        let class = address(pg_sys::OperatorClassRelationId, column.class, 0);
        let collation = address(pg_sys::CollationRelationId, column.collation, 0);
        let has_own_collation =
            ![pg_sys::InvalidOid, DEFAULT_COLLATION].contains(&column.collation);
        // SAFETY: the addresses outlive the calls, and name objects that exist.
        unsafe {
            use pg_sys::DependencyType::{DEPENDENCY_INTERNAL, DEPENDENCY_NORMAL};
            pg_sys::recordDependencyOn(&own, &table, DEPENDENCY_INTERNAL);
            pg_sys::recordDependencyOn(&table, &class, DEPENDENCY_NORMAL);
            if has_own_collation {
                pg_sys::recordDependencyOn(&table, &collation, DEPENDENCY_NORMAL);
            }
        }
    }
    cached_keys::reload(parent)
}

/// Under `pg_upgrade`, runs the step that `decide` returns without the parent's partition key, if the statement needs
/// that. The parent is determined before `decide` hides its leaves.
///
/// # Safety
/// `pstmt` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn around_restored(
    pstmt: *mut pg_sys::PlannedStmt,
    decide: impl FnOnce() -> Result<Step, Report>,
) -> Result<Step, Report> {
    // SAFETY: `pstmt` holds the statement that is about to run.
    let parent = unsafe { parent_of_key((*pstmt).utilityStmt) }?;
    keyless(parent, false, decide()?)
}

fn keyless(parent: Option<pg_sys::Oid>, changes_type: bool, step: Step) -> Result<Step, Report> {
    // A partition keeps the key of its ranges, without which PostgreSQL cannot read their bounds.
    let is_partition =
        |rel| is_leaf_schema(rel) && LeafName::parse(&syscache::relation_name(rel)).is_some();
    let Some(parent) = parent.filter(|it| !is_partition(*it)) else { return Ok(step) };
    let (statement, finish) = match step {
        Step::Pass => (std::ptr::null_mut(), None),
        Step::Run { statement, finish } => (statement, finish),
        other => return Ok(other),
    };
    let parent = Keyless::begin(parent, changes_type)?;
    let finish =
        Some(Finish::around(finish, move |inner| parent.back().and_then(|()| inner.run())));
    Ok(Step::Run { statement, finish })
}

/// Has a statement run over a parent without partition key, if it needs that and may.
///
/// # Safety
/// `pstmt` is a valid utility statement, and `step` what was decided about it.
#[allow(unsafe_code)]
pub unsafe fn around(
    pstmt: *mut pg_sys::PlannedStmt,
    context: pg_sys::ProcessUtilityContext::Type,
    step: Step,
) -> Result<Step, Report> {
    if !OwnWork::is_going_on()
        && context != pg_sys::ProcessUtilityContext::PROCESS_UTILITY_SUBCOMMAND
    {
        let new_table = match &step {
            Step::Run { finish: Some(finish), .. } => finish.new_table,
            _ => None,
        };
        IS_CREATING.set(
            new_table
                .is_some_and(|it| it == NewTable::OnePartition || unique::can_enforce_new_keys()),
        );
    }
    if !matches!(step, Step::Pass | Step::Run { .. }) {
        return Ok(step);
    }
    // SAFETY: `pstmt` holds the statement that is about to run.
    unsafe {
        let statement = (*pstmt).utilityStmt;
        let parent = parent_of_key(statement)?;
        keyless(parent, parent.map_or(Ok(false), |it| changes_key_type(statement, it))?, step)
    }
}

/// Whether a statement gives a column of the table's partition key a type.
///
/// SAFETY: a valid utility statement about `parent`.
#[allow(unsafe_code)]
unsafe fn changes_key_type(
    statement: *mut pg_sys::Node,
    parent: pg_sys::Oid,
) -> Result<bool, Report> {
    let key = key_of(parent)?;
    // SAFETY: the cast follows the tag, and ALTER COLUMN TYPE names a column.
    Ok(unsafe {
        (*statement).type_ == pg_sys::NodeTag::T_AlterTableStmt
            && !key.contains(&0)
            && cells::<pg_sys::AlterTableCmd>((*statement.cast::<pg_sys::AlterTableStmt>()).cmds)
                .any(|it| {
                    (*it).subtype == pg_sys::AlterTableType::AT_AlterColumnType
                        && key.contains(&pg_sys::get_attnum(parent, (*it).name))
                })
    })
}

/// The table that a statement gives a key without its distribution columns, or the table with one partition of
/// which it may take or change such a column.
///
/// SAFETY: a valid utility statement.
#[allow(unsafe_code)]
unsafe fn parent_of_key(statement: *mut pg_sys::Node) -> Result<Option<pg_sys::Oid>, Report> {
    use pg_sys::AlterTableType::{
        AT_AddColumn, AT_AddConstraint, AT_AlterColumnType, AT_DropColumn,
    };
    use pg_sys::NodeTag::{T_AlterTableStmt, T_IndexStmt};
    // SAFETY: `statement` is a valid utility statement; each cast follows the tag, lists are the grammar's.
    unsafe {
        match (*statement).type_ {
            T_IndexStmt => {
                let index: *mut pg_sys::IndexStmt = statement.cast();
                if !(*index).unique && !(*index).primary {
                    return Ok(None);
                }
                let Some(rel) = relation_of((*index).relation) else { return Ok(None) };
                if syscache::relation_kind(rel) != pg_sys::RELKIND_PARTITIONED_TABLE {
                    return Ok(None);
                }
                // The keys of a table that is being created are checked by the code that handles its statement.
                let is_new = || OwnWork::is_going_on() || IS_CREATING.get();
                let may = match registry()?.table_of(rel) {
                    Some(table) => is_whole(table)? || can_have_any_key(),
                    None => is_new() || is_restored(rel)?,
                };
                // With another collation, a column does not count as that of the partition key.
                let names = cells::<pg_sys::IndexElem>((*index).indexParams)
                    .filter(|it| (**it).collation.is_null());
                let names: Vec<_> = names.map(|column| text_of((*column).name)).collect();
                Ok(if may && lacks_key(rel, names)? { Some(rel) } else { None })
            }
            T_AlterTableStmt => {
                let alter: *mut pg_sys::AlterTableStmt = statement.cast();
                let concerns_key = cells::<pg_sys::AlterTableCmd>((*alter).cmds).any(|it| {
                    [AT_AddColumn, AT_AddConstraint, AT_AlterColumnType, AT_DropColumn]
                        .contains(&(*it).subtype)
                });
                if !concerns_key || (*alter).objtype != pg_sys::ObjectType::OBJECT_TABLE {
                    return Ok(None);
                }
                let Some(rel) = relation_of((*alter).relation) else { return Ok(None) };
                let may = match registry()?.table_of(rel) {
                    Some(table) => {
                        can_change_key(rel)? || can_have_any_key() && needs_no_key(alter, table)?
                    }
                    None => {
                        is_restored(rel)? || OwnWork::is_going_on() && adds_other_key(alter, rel)?
                    }
                };
                Ok(may.then_some(rel))
            }
            _ => Ok(None),
        }
    }
}

/// Whether an ALTER TABLE only adds a key that lacks a part of the partition key, as a table's
/// definition does for keys on the same columns.
///
/// SAFETY: a valid AlterTableStmt of the table.
#[allow(unsafe_code)]
unsafe fn adds_other_key(
    alter: *mut pg_sys::AlterTableStmt,
    rel: pg_sys::Oid,
) -> Result<bool, Report> {
    use pg_sys::ConstrType::{CONSTR_PRIMARY, CONSTR_UNIQUE};
    // SAFETY: `cmds` is a list of AlterTableCmd, `def` of AT_AddConstraint is a Constraint, and its `keys` are strings.
    unsafe {
        let commands: Vec<_> = cells::<pg_sys::AlterTableCmd>((*alter).cmds).collect();
        let [command] = commands[..] else { return Ok(false) };
        if (*command).subtype != pg_sys::AlterTableType::AT_AddConstraint {
            return Ok(false);
        }
        let key: *mut pg_sys::Constraint = (*command).def.cast();
        Ok([CONSTR_PRIMARY, CONSTR_UNIQUE].contains(&(*key).contype)
            && lacks_key(rel, strings_of((*key).keys))?)
    }
}

/// Whether a key without the distribution columns will be enforced, by this session or by its coordinator.
fn can_have_any_key() -> bool {
    OwnWork::is_going_on() || unique::can_enforce_new_keys()
}

/// Whether an ALTER TABLE may build unique indexes without the distribution columns or change the type of one, and does
/// nothing that PostgreSQL needs the partition key to refuse.
///
/// SAFETY: a valid AlterTableStmt of the table.
#[allow(unsafe_code)]
unsafe fn needs_no_key(
    alter: *mut pg_sys::AlterTableStmt,
    table: &ShardedTable,
) -> Result<bool, Report> {
    use pg_sys::{AlterTableType as Alter, ConstrType};
    let (mut makes, mut constraints) = (false, Vec::new());
    // SAFETY: `alter` is a valid AlterTableStmt; its lists hold the node types that the grammar gives them.
    unsafe {
        for command in cells::<pg_sys::AlterTableCmd>((*alter).cmds) {
            let is_placing = table.distribution_columns.contains(&text_of((*command).name));
            match (*command).subtype {
                Alter::AT_DropColumn if is_placing => return Ok(false),
                Alter::AT_AlterColumnType if is_placing && key_of(table.rel)?.contains(&0) => {
                    return Ok(false);
                }
                Alter::AT_AlterColumnType => makes = true,
                Alter::AT_AddConstraint => {
                    constraints.push((*command).def.cast::<pg_sys::Constraint>())
                }
                Alter::AT_AddColumn => {
                    constraints.extend(cells::<pg_sys::Constraint>(
                        (*(*command).def.cast::<pg_sys::ColumnDef>()).constraints,
                    ));
                }
                _ => {}
            }
        }
        for constraint in constraints {
            match (*constraint).contype {
                ConstrType::CONSTR_EXCLUSION => return Ok(false),
                ConstrType::CONSTR_PRIMARY | ConstrType::CONSTR_UNIQUE => {
                    makes |= lacks_key(table.rel, strings_of((*constraint).keys))?
                }
                _ => {}
            }
        }
    }
    Ok(makes)
}

/// Whether a table that is unknown to the cluster is a sharded one that pg_dump took from a node: `pg_upgrade`
/// recreates it, or a user restores a dump.
fn is_restored(rel: pg_sys::Oid) -> Result<bool, Report> {
    if !session::is_major_upgrade() && !settings::restoring() {
        return Ok(false);
    }
    let found = queries::look_up_pinned::<bool>(
        "SELECT bool_and(c.relnamespace = ANY ($2::regnamespace[]))
         FROM pg_inherits AS i JOIN pg_class AS c ON c.oid = i.inhrelid
         WHERE i.inhparent = $1",
        &[rel.into(), vec![LEAF_SCHEMA, REMOTE_SCHEMA].into()],
    )?;
    Ok(found.unwrap_or_default())
}

/// Whether a part of the partition key is not among these columns.
pub fn lacks_key(rel: pg_sys::Oid, columns: Vec<String>) -> Result<bool, Report> {
    let lacks = queries::look_up_pinned::<bool>(
        "SELECT EXISTS (
             SELECT FROM pg_partitioned_table AS p
                  LEFT JOIN pg_attribute AS a ON a.attrelid = p.partrelid
                       AND a.attnum = ANY (p.partattrs::int2[])
             WHERE p.partrelid = $1
               AND (p.partexprs IS NOT NULL OR a.attname::text <> ALL ($2)))",
        &[rel.into(), columns.into()],
    )?;
    lacks.required("the result of EXISTS")
}
