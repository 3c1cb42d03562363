//! `CREATE TABLE … WITH (distributed_by = …)`.

pub mod in_distributed_schema;
pub mod polarx;

use std::ffi::CString;

use cluster::ddl::NodeCommand;
use cluster::sharding::{
    RequestedDistribution, RequestedRanges, SecondLevel, TableDefinition, place,
};
use cluster::{NodeId, TableId};
use pg::lists::cells;
use pg::relation::relation_of;
use pg::strings::text_of;
use pg::{Report, compat, syscache};
use pgrx::prelude::*;

use super::alter_table::add_serial::is_serial;
use super::common::create_partitions::create_from_definition;
use super::common::in_use::check_group_not_moving;
use super::common::key_expression::{self, KeyExpression};
use super::common::next_layout::NextLayout;
use super::common::options::{print_parameter, read_options, read_parameter};
use super::common::partition_guard::{self, not_in_leaf_schemas};
use super::common::placement::nodes_for_new_partitions;
use super::common::step::{Finish, NewTable, Step};
use super::common::table_kind::SHARDED;
use super::common::unique_keys::check_unique_key;
use super::common::{distributed_schemas, range_limits};
use super::foreign_keys::{self, Taken};
use super::replicated::create;
use super::sequences::options::share_used_sequences;
use super::{ranges, sequences};
use crate::catalog::key_types::{check_key_collation, check_key_type, hashed_as};
use crate::catalog::{next_table_id, read_definition, registry, relation};
use crate::ddl::common::options::without_shardman_options;
use crate::ddl::common::parse_tree::{NewRelation, strings_of};
use crate::ddl::common::partition_key::check_distribution_type;
use crate::ddl::common::placement::no_active_node;
use crate::ha::replicas;
use crate::node::identity;
use crate::schema_change::{self, send};
use crate::settings;
use crate::tables::replicated;

/// A parent that PostgreSQL has just created, without leaves.
pub struct CreatedTable {
    distribution: RequestedDistribution,
    num_parts: u16,
    /// The table whose colocation group the new one joins.
    root: Option<Root>,
    leaf_options: Vec<String>,
}

/// The table named by `colocate_with`, or the distributed schema.
struct Root {
    group_id: TableId,
    /// The node of each partition of the group.
    placement: Vec<NodeId>,
    /// Whether the group has no table yet.
    is_new: bool,
    rel: pg_sys::Oid,
    columns: Vec<String>,
    name: String,
}

/// Decides how to run a CREATE TABLE.
///
/// # Safety
/// `pstmt` is valid and `statement` its CreateStmt.
#[allow(unsafe_code)]
pub unsafe fn before(
    pstmt: *mut pg_sys::PlannedStmt,
    statement: *mut pg_sys::CreateStmt,
) -> Result<Step, Report> {
    // SAFETY: `pstmt` holds the statement that is about to run and `statement` is a valid CreateStmt.
    unsafe {
        not_in_leaf_schemas((*statement).relation)?;
        let requested = read_options((*statement).options)?;
        if polarx::is_temporary((*statement).relation, (*statement).options) {
            return Ok(Step::Pass);
        }
        if ranges::create_partition(statement)? {
            return Ok(Step::DoneAs(pg_sys::CommandTag::CMDTAG_CREATE_TABLE));
        }
        if requested.is_replicated
            || requested.distribution.is_none() && replicated::parent_in(statement)?.is_some()
        {
            return create::before_create(pstmt, statement, requested.log.as_deref());
        }
        let stays = requested.is_local || polarx::has_inheritance(statement);
        let by_default = || polarx::by_default((*statement).relation, stays);
        let distribution = match requested.distribution {
            None if !requested.is_local => in_distributed_schema::by_default(statement)?,
            asked => asked,
        };
        let Some(mut distribution) = distribution.map_or_else(by_default, |it| Ok(Some(it)))?
        else {
            refuse_managed_parent(statement)?;
            foreign_keys::refuse_reference_from_ordinary(statement.cast())?;
            return Ok(Step::Pass);
        };
        if distribution.lacks_key() {
            distribution.columns.push(polarx::own_key(statement)?);
        }
        take_partition_key((*statement).partspec, &mut distribution)?;
        check_shape(statement, &distribution)?;
        identity::my_identity()?;

        let new = NewRelation::resolve((*statement).relation);
        if new.is_temporary {
            return Err(SHARDED.not_permanent("a temporary"));
        }
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        let create: *mut pg_sys::CreateStmt = (*copy).utilityStmt.cast();
        (*create).options = std::ptr::null_mut();
        if !new.claim()? {
            // PostgreSQL reports the existing table by an error, or a notice under IF NOT EXISTS.
            return Ok(Step::Run { statement: copy, finish: None });
        }

        let foreign_keys = foreign_keys::take_from_create(create)?;
        let leaf_options = requested.storage.iter().map(print_parameter).collect();
        let created = CreatedTable::new(distribution, leaf_options)?;
        (*create).partspec = match &created.distribution.expression {
            Some(written) => key_expression::parse(written)?,
            None => compat::hash_partition_spec(&c_strings(&created.distribution.columns)),
        };
        let new_table = if created.num_parts == 1 {
            NewTable::OnePartition
        } else {
            NewTable::SeveralPartitions
        };
        let mut finish = Finish::everywhere(move || created.finish(new.created(), &foreign_keys));
        finish.new_table = Some(new_table);
        Ok(Step::Run { statement: copy, finish: Some(finish) })
    }
}

/// Makes `step` run a CREATE TABLE without the options that declare it ordinary, which PostgreSQL does not know.
///
/// # Safety
/// `pstmt` is a valid CREATE TABLE.
#[allow(unsafe_code)]
pub unsafe fn leave_out_options(pstmt: *mut pg_sys::PlannedStmt, step: Step) -> Step {
    let finish = match step {
        Step::Pass => None,
        Step::Run { statement, finish } if statement.is_null() => finish,
        other => return other,
    };
    // SAFETY: `pstmt` holds the statement that is about to run.
    match unsafe { without_options(pstmt) } {
        Some(statement) => {
            if finish.is_none() {
                schema_change::note_other_work();
            }
            Step::Run { statement, finish }
        }
        None if finish.is_none() => Step::Pass,
        None => Step::Run { statement: std::ptr::null_mut(), finish },
    }
}

/// A copy of a CREATE TABLE without shardman's options; `None` if it has none.
///
/// # Safety
/// `pstmt` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn without_options(pstmt: *mut pg_sys::PlannedStmt) -> Option<*mut pg_sys::PlannedStmt> {
    // SAFETY: `pstmt` holds the statement that is about to run; the cast follows the tag; options are DefElems; the
    // copy lives as long as the statement runs.
    unsafe {
        if (*(*pstmt).utilityStmt).type_ != pg_sys::NodeTag::T_CreateStmt {
            return None;
        }
        let options = (*(*pstmt).utilityStmt.cast::<pg_sys::CreateStmt>()).options;
        if !cells(options).any(|option| read_parameter(option).is_of_creation()) {
            return None;
        }
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        let create: *mut pg_sys::CreateStmt = (*copy).utilityStmt.cast();
        (*create).options = without_shardman_options((*create).options);
        Some(copy)
    }
}

impl CreatedTable {
    /// Describes the sharded table, and prepares the colocation group that it joins.
    pub fn new(
        distribution: RequestedDistribution,
        leaf_options: Vec<String>,
    ) -> Result<Self, Report> {
        let root = distribution.colocate_with.as_ref().map(find_root).transpose()?;
        root.as_ref().map_or(Ok(()), Root::prepare_for_table)?;
        let num_parts = num_parts(&distribution, root.as_ref())?;
        Ok(CreatedTable { distribution, num_parts, root, leaf_options })
    }

    fn check_key(&self, rel: pg_sys::Oid, columns: &[String]) -> Result<(), Report> {
        let key = columns.iter().map(|column| key_column(rel, column));
        let key = key.collect::<Result<Vec<_>, _>>()?;
        for (column, (type_oid, collation)) in columns.iter().zip(&key) {
            match self.distribution.expression {
                // An expression could read the OID of an enum's value.
                Some(_) => check_key_type(column, *type_oid)?,
                None => check_distribution_type(column, *type_oid)?,
            }
            if self.num_parts > 1 {
                check_key_collation(column, *type_oid, *collation)?;
            }
        }
        self.root.as_ref().map_or(Ok(()), |root| root.check_key(&key))
    }

    /// Gives the parent its leaves here and makes the same table everywhere
    /// else. The DDL lock is held.
    fn finish(&self, rel: pg_sys::Oid, foreign_keys: &Taken) -> Result<(), Report> {
        sequences::register_owned_sequences(rel)?;
        share_used_sequences(rel)?;
        let definition = self.definition(rel)?;
        let command = NodeCommand::CreateTable(definition.clone());
        send::send_to_all_while(&command, || create_from_definition(&definition))?;
        self.keep_replicas(definition.group_id)?;
        foreign_keys::add(rel, foreign_keys)
    }

    /// Sets the number of replicas of the table's group to the requested or default one.
    pub fn keep_replicas(&self, group: TableId) -> Result<(), Report> {
        let is_new = self.root.as_ref().is_none_or(|root| root.is_new);
        if is_new {
            replicas::note_created(group);
        }
        let by_default = || Some(settings::replicas()).filter(|it| *it > 0 && is_new);
        match self.distribution.replicas {
            Some(count @ 1..) => replicas::set_group_level(group, count),
            // The default does not apply to a table with ranges, which could not be detached then.
            _ if self.distribution.ranges.is_some() => match replicas::may_have_replicas(group)? {
                true => replicas::check_version_for_ranges(),
                false => Ok(()),
            },
            Some(count) => replicas::set_group_level(group, count),
            None => by_default().map_or(Ok(()), |count| replicas::set_group_level(group, count)),
        }
    }

    /// The definition that `rel` will have as a sharded table.
    pub fn definition(&self, rel: pg_sys::Oid) -> Result<TableDefinition, Report> {
        let (columns, partition_key) = match &self.distribution.expression {
            Some(written) => {
                KeyExpression::of(rel, written).map(|it| (it.columns, Some(it.partition_key)))?
            }
            None => (self.distribution.columns.clone(), None),
        };
        self.check_key(rel, &columns)?;
        let table_id = next_table_id()?;
        let registry = registry()?;
        let (group_id, (placement, bounds)) = match &self.root {
            Some(root) => {
                (root.group_id, (root.placement.clone(), registry.bounds(root.group_id).to_vec()))
            }
            None if let Some(layout) = NextLayout::take() => (table_id, layout.into_parts()),
            None => {
                let missing = schema_change::missing_members()?;
                let active = registry.members().iter();
                let active = active.filter(|it| it.is_active && !missing.contains(&it.id));
                let active = active.map(|member| member.id).collect();
                let open = nodes_for_new_partitions(active)?;
                (table_id, (place(table_id, self.num_parts, &open), Vec::new()))
            }
        };
        if placement.len() != usize::from(self.num_parts) {
            return Err(no_active_node());
        }
        let options = self.leaf_options.clone();
        let definition = read_definition(rel, table_id, group_id, columns, placement, options)?;
        Ok(TableDefinition {
            partition_key,
            bounds,
            second_level: self.second_level(rel)?,
            ..definition
        })
    }

    fn second_level(&self, rel: pg_sys::Oid) -> Result<Option<SecondLevel>, Report> {
        let Some(asked) = &self.distribution.ranges else { return Ok(None) };
        let level = ranges::requested(rel, asked)?;
        range_limits::check_unique_keys(rel, &level)?;
        Ok(Some(level))
    }
}

impl Root {
    /// Prepares the group for another table, which running copies of its partitions would lack.
    fn prepare_for_table(&self) -> Result<(), Report> {
        check_group_not_moving(
            self.group_id,
            &format!("cannot colocate with table \"{}\"", self.name),
        )?;
        replicas::drop_unable_to_follow(self.group_id).map(drop)
    }

    /// Colocated tables must hash alike, if there is a choice of partitions.
    fn check_key(&self, key: &[(pg_sys::Oid, pg_sys::Oid)]) -> Result<(), Report> {
        if self.placement.len() == 1 {
            return Ok(());
        }
        let own = self.columns.iter().map(|column| key_column(self.rel, column));
        let own = own.collect::<Result<Vec<_>, _>>()?;
        let hashing =
            |(kind, collation): &(pg_sys::Oid, pg_sys::Oid)| (hashed_as(*kind), *collation);
        if own.iter().map(hashing).eq(key.iter().map(hashing)) {
            return Ok(());
        }
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_DATATYPE_MISMATCH,
            format!("cannot colocate with table \"{}\"", self.name),
        )
        .detail("The distribution columns differ in number, type or collation.")
        .hint("Give the distribution columns the types that the other table has."))
    }
}

/// Type and collation of a distribution column that exists: PostgreSQL has
/// just made it part of the partition key.
fn key_column(rel: pg_sys::Oid, column: &str) -> Result<(pg_sys::Oid, pg_sys::Oid), Report> {
    let (type_oid, _, collation) = match syscache::column_number(rel, column) {
        0 => return Err(unknown_column(column)),
        number => syscache::column_typing(rel, number),
    };
    Ok((type_oid, collation))
}

fn unknown_column(column: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_UNDEFINED_COLUMN,
        format!("column \"{column}\" named in option \"distributed_by\" does not exist"),
    )
    .hint("The option names columns of the table itself; names are folded to lower case unless quoted.")
}

#[allow(unsafe_code)]
fn find_root((schema, name): &(Option<String>, String)) -> Result<Root, Report> {
    if let (Some(schema), true) = (schema, name.is_empty()) {
        let home = distributed_schemas::home_of(schema)?;
        return Ok(Root {
            group_id: home.group,
            placement: vec![home.node],
            is_new: registry()?.placement(home.group).is_none(),
            rel: pg_sys::InvalidOid,
            columns: Vec::new(),
            name: schema.clone(),
        });
    }
    let printed = schema.iter().chain([name]).cloned().collect::<Vec<_>>().join(".");
    let c_name = |text: &String| CString::new(text.as_str()).ok();
    // SAFETY: the RangeVar and its strings live in the current memory context.
    let rel = unsafe {
        let schema = schema.as_ref().and_then(c_name);
        let schema = schema.map_or(std::ptr::null_mut(), |s| pg_sys::pstrdup(s.as_ptr()));
        let name = pg_sys::pstrdup(c_name(name).unwrap_or_default().as_ptr());
        relation_of(pg_sys::makeRangeVar(schema, name, -1))
    };
    let Some(rel) = rel else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
            format!("table \"{printed}\" named in option \"colocate_with\" does not exist"),
        ));
    };
    let registry = registry()?;
    let Some(table) = registry.table_of(rel) else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("table \"{printed}\" named in option \"colocate_with\" is not sharded"),
        )
        .hint("Look at shardman.sharded_tables."));
    };
    Ok(Root {
        group_id: table.group_id,
        placement: registry.placement(table.group_id).unwrap_or_default().to_vec(),
        is_new: false,
        rel,
        columns: table.distribution_columns.clone(),
        name: printed,
    })
}

fn num_parts(distribution: &RequestedDistribution, root: Option<&Root>) -> Result<u16, Report> {
    let Some(root) = root else {
        return Ok(distribution.num_parts.unwrap_or_else(settings::num_parts));
    };
    let group = u16::try_from(root.placement.len()).unwrap_or_default();
    match distribution.num_parts {
        Some(asked) if asked != group => Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("cannot colocate with table \"{}\"", root.name),
        )
        .detail(format!("That table has {group} partitions, this one would have {asked}."))
        .hint("Leave out num_parts: it is that of the other table.")),
        _ => Ok(group),
    }
}

/// Runs the checks that need only the statement.
///
/// SAFETY: `statement` is a valid CreateStmt.
#[allow(unsafe_code)]
unsafe fn check_shape(
    statement: *mut pg_sys::CreateStmt,
    distribution: &RequestedDistribution,
) -> Result<(), Report> {
    // SAFETY: `statement` is a valid CreateStmt; its lists hold the node types that the grammar gives them.
    unsafe {
        SHARDED.check(statement, false)?;
        let has_all_columns = cells::<pg_sys::Node>((*statement).tableElts).all(|element| {
            matches!((*element).type_, pg_sys::NodeTag::T_ColumnDef | pg_sys::NodeTag::T_Constraint)
        });
        if has_all_columns && (*statement).ofTypename.is_null() {
            distribution.columns.iter().try_for_each(|column| check_column(statement, column))?;
        }
        let root = distribution.colocate_with.as_ref().map(find_root).transpose()?;
        // With one partition PostgreSQL sees all rows.
        match num_parts(distribution, root.as_ref())? {
            1 => check_unique_keys(statement, &[]),
            _ => check_unique_keys(statement, &distribution.columns),
        }
    }
}

#[allow(unsafe_code)]
unsafe fn check_column(statement: *mut pg_sys::CreateStmt, column: &str) -> Result<(), Report> {
    // SAFETY: `statement` is a valid CreateStmt, and an element is read only if its tag is ColumnDef; typenameTypeId
    // raises for an unknown type what CREATE TABLE itself would.
    unsafe {
        let definition = cells::<pg_sys::ColumnDef>((*statement).tableElts).find(|element| {
            (*element.cast::<pg_sys::Node>()).type_ == pg_sys::NodeTag::T_ColumnDef
                && text_of((**element).colname) == column
        });
        let definition = definition.ok_or_else(|| unknown_column(column))?;
        let type_name = (*definition).typeName;
        if is_serial(definition) {
            return Ok(());
        }
        check_distribution_type(column, pg_sys::typenameTypeId(std::ptr::null_mut(), type_name))
    }
}

/// PRIMARY KEY and UNIQUE, at columns and at the table, must contain the
/// distribution columns: uniqueness is enforced leaf by leaf.
#[allow(unsafe_code)]
unsafe fn check_unique_keys(
    statement: *mut pg_sys::CreateStmt,
    distribution: &[String],
) -> Result<(), Report> {
    // SAFETY: `statement` is a valid CreateStmt, and each cast of an element follows its tag.
    unsafe {
        for element in cells::<pg_sys::Node>((*statement).tableElts) {
            match (*element).type_ {
                pg_sys::NodeTag::T_ColumnDef => {
                    let column: *mut pg_sys::ColumnDef = element.cast();
                    let own = [text_of((*column).colname)];
                    for constraint in cells::<pg_sys::Constraint>((*column).constraints) {
                        check_unique_key(constraint, &own, distribution)?;
                    }
                }
                pg_sys::NodeTag::T_Constraint => {
                    let constraint: *mut pg_sys::Constraint = element.cast();
                    check_unique_key(constraint, &strings_of((*constraint).keys), distribution)?;
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Refuses `CREATE TABLE … PARTITION OF` or INHERITS of a sharded or replicated table.
///
/// # Safety
/// `statement` is a valid CreateStmt.
#[allow(unsafe_code)]
pub unsafe fn refuse_managed_parent(statement: *mut pg_sys::CreateStmt) -> Result<(), Report> {
    // SAFETY: inhRelations holds RangeVars.
    let parents = unsafe { cells::<pg_sys::RangeVar>((*statement).inhRelations) };
    for parent in parents {
        // SAFETY: `parent` is a RangeVar of the statement.
        let Some(rel) = (unsafe { relation_of(parent) }) else { continue };
        if relation::is_leaf_schema(rel) {
            return Err(partition_guard::direct_change_error(rel));
        }
        if registry()?.replicated_of(rel).is_some() {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
                "cannot inherit from a replicated table",
            )
            .hint("Use LIKE to take over columns."));
        }
        // SAFETY: `statement` is a valid CreateStmt.
        if registry()?.table_of(rel).is_some() && unsafe { (*statement).partbound.is_null() } {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
                "cannot inherit from a sharded table",
            )
            .hint("Use LIKE to take over columns."));
        }
        if registry()?.table_of(rel).is_some() {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
                "cannot create a partition of a sharded table directly",
            )
            .hint("A sharded table has all its partitions from the start."));
        }
    }
    Ok(())
}

/// PARTITION BY may repeat the distribution columns, or ask for ranges as the option `partition_by` does.
///
/// SAFETY: null or a valid PartitionSpec.
#[allow(unsafe_code)]
unsafe fn take_partition_key(
    spec: *mut pg_sys::PartitionSpec,
    distribution: &mut RequestedDistribution,
) -> Result<(), Report> {
    if spec.is_null() {
        return Ok(());
    }
    // SAFETY: `spec` is not null, and `partParams` holds PartitionElems.
    let (strategy, columns) = unsafe {
        let column = |it: *mut pg_sys::PartitionElem| {
            let is_plain =
                (*it).expr.is_null() && (*it).opclass.is_null() && (*it).collation.is_null();
            is_plain.then(|| text_of((*it).name))
        };
        (
            compat::strategy_of(spec),
            cells((*spec).partParams).map(column).collect::<Option<Vec<_>>>(),
        )
    };
    match (strategy.as_str(), columns.as_deref()) {
        ("hash", Some(columns)) if columns == distribution.columns => Ok(()),
        ("range" | "list", Some([column])) if distribution.ranges.is_none() => {
            distribution.ranges = Some(RequestedRanges { column: column.clone(), ranges: Vec::new(), is_list: strategy == "list" });
            Ok(())
        }
        _ => Err(Report::not_supported("PARTITION BY of a sharded table must be RANGE or LIST of one column, or HASH of its distribution columns",
        )
        .hint("Take ranges or lists, or leave out PARTITION BY.")),
    }
}

fn c_strings(texts: &[String]) -> Vec<CString> {
    // PostgreSQL's parser never hands out a name with a NUL in it.
    texts.iter().filter_map(|text| CString::new(text.as_str()).ok()).collect()
}
