//! A user's statement that runs on every node as it was written.

use std::ffi::CStr;

use cluster::TableId;
use cluster::ddl::{
    CarriedStatement, Coverage, Elsewhere, ForeignLeaves, NodeCommand, ObjectAddress, OnSharded,
    ResolvedName, coverage_of,
};
use cluster::identifier::quote_identifier;
use cluster::sharding::ForeignKeyDefinition;
use pg::guc::set_setting;
use pg::relation::{printed_name, qualified_name, relation_of};
use pg::session::is_background_worker;
use pg::{Report, transaction};
use pgrx::prelude::*;

use super::node_local::{after_ordinary_tables, new_ordinary_tables};
use super::relation_lists::SubjectFilter;
use super::row_dependence::{
    ForCopies, for_copies, may_drop_keys, needs_every_node, takes_present_rows,
};
use super::subject::{is_of_this_node, read_by_view, subject_of};
use super::{overloads, schema_elements, shadowed};
use crate::catalog::event_triggers::EventTriggers;
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::no_such_table;
use crate::catalog::{check_quoted_oids, definition_of, registry};
use crate::ddl::alter_table::add_serial::{self, AddedSerials};
use crate::ddl::alter_table::all_triggers;
use crate::ddl::alter_table::computed_values::{self, Received, Values};
use crate::ddl::common::align::align;
use crate::ddl::common::broadcast_state::is_broadcasting;
use crate::ddl::common::detach::Aside;
use crate::ddl::common::in_use::check_table_not_moving;
use crate::ddl::common::statement_settings::settings_for;
use crate::ddl::common::step::{self, Finish, Step};
use crate::ddl::common::stored_names::{before_rename_or_drop, renames_or_drops};
use crate::ddl::common::target::{is_here, sharded_target};
use crate::ddl::drop::cascade;
use crate::ddl::foreign_keys::{self, LeftOut, Taken};
use crate::ddl::lock::missed;
use crate::ddl::maintenance::{self, is_concurrent};
use crate::ddl::objects::changed::{changes_needed, redefined};
use crate::ddl::objects::grants::check_grantor;
use crate::ddl::objects::stored_values::TypeChange;
use crate::ddl::replicated::alter;
use crate::ddl::roles::managed::{concerns_managed_role, unmanaged_members, warn_of_differences};
use crate::ddl::roles::password::{Password, password_of};
use crate::ddl::roles::session_user;
use crate::ddl::sequences::options::share_used_sequences;
use crate::ddl::sequences::{self, SequenceChange};
use crate::ddl::{alter_table, tablespace};
use crate::ha::replicas;
use crate::node::session_kind::is_node_session;
use crate::partitions::lookup::catalog_list;
use crate::schema_change::send::{bring_needs_of, bring_objects, send_dependencies};
use crate::schema_change::table_locks::{lock_for_lock_table, lock_of, lock_on_all_nodes};
use crate::schema_change::{self, lock_ddl, send};
use crate::settings;
use crate::tables::{replicated, row_log};

/// A statement that PostgreSQL is about to run here.
pub struct CarriedHere {
    carried: CarriedStatement,
    table: Option<pg_sys::Oid>,
    aside: Option<Aside>,
    constraints_before: Vec<pg_sys::Oid>,
    password: Option<Password>,
    /// The roles that the statement may make managed.
    unmanaged_members: Vec<pg_sys::Oid>,
    sequence: Option<SequenceChange>,
    serials: Option<AddedSerials>,
    /// The foreign keys that the statement adds.
    foreign_keys: Taken,
    /// Whether the statement does nothing but add foreign keys.
    is_foreign_keys_only: bool,
    /// The foreign keys that are dropped while the statement runs.
    dropped: Vec<(TableId, Vec<ForeignKeyDefinition>)>,
    /// Whether the table may depend on more objects afterwards.
    may_need_more: bool,
    /// An object that tables need, and that may need others from now on.
    redefined: Option<ObjectAddress>,
    /// Nodes may have come to other values for the rows of a replicated table.
    sends_rows: bool,
    /// The analysis of the values that the statement computes for existing rows.
    values: Values,
    /// The table has replicas that change with it.
    replicas_follow: bool,
    /// The name of a view that is created; null for anything else.
    view: *mut pg_sys::RangeVar,
    /// The statement, if it is LOCK TABLE.
    lock: Option<pg_sys::LockStmt>,
    /// The ordinary tables that are created.
    ordinary_tables: Vec<String>,
}

/// Decides how to run a statement that no other part of managed DDL has taken.
///
/// # Safety
/// `pstmt` is a valid utility statement of `query`, NUL-terminated.
#[allow(unsafe_code)]
pub unsafe fn before(
    pstmt: *mut pg_sys::PlannedStmt,
    query: *const std::ffi::c_char,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Result<Step, Report> {
    // SAFETY: `pstmt` holds the statement that is about to run; `creating_extension` is a backend variable.
    unsafe {
        let statement = (*pstmt).utilityStmt;
        let is_part = context == pg_sys::ProcessUtilityContext::PROCESS_UTILITY_SUBCOMMAND;
        schema_elements::check(statement, is_part)?;
        if (*statement).type_ == pg_sys::NodeTag::T_AlterEnumStmt {
            TypeChange::of(statement)?.map_or(Ok(()), |change| change.refuse_renaming_in_key())?;
        }
        if is_part || pg_sys::creating_extension {
            return Ok(Step::Pass);
        }
        let tag = pg_sys::GetCommandTagName(pg_sys::CreateCommandTag(statement));
        let tag = CStr::from_ptr(tag).to_string_lossy();
        let Some(coverage) = coverage_of(&tag) else { return Ok(Step::Pass) };
        let table = sharded_target(statement)?;
        let is_broadcast = settings::broadcast_ddl() && !is_of_this_node(statement)?;
        // pg_dump takes ACCESS SHARE locks in a read-only transaction. A local lock suffices: it blocks only
        // statements that need this node's copy of the table, too.
        if as_lock(statement).is_some_and(|lock| lock.mode == pg_sys::AccessShareLock as i32) {
            return Ok(Step::Pass);
        }
        if table.is_none() {
            foreign_keys::refuse_reference_from_ordinary(statement)?;
        }
        match (table, coverage.on_sharded, coverage.elsewhere) {
            (Some(_), OnSharded::EveryNode, _) if !settings::sync_schema() => Ok(Step::Pass),
            (Some(_), OnSharded::EveryNode, _) => carry(pstmt, query, table, coverage),
            (Some(_), OnSharded::Refused, _) => Err(not_on_sharded(&tag, coverage.note)),
            // PostgreSQL lets ALTER VIEW and ALTER TYPE rename a table's column.
            (Some(_), _, _) if (*statement).type_ == pg_sys::NodeTag::T_RenameStmt => {
                Err(not_on_sharded(&tag, "it is for another kind of object")
                    .hint("Use ALTER TABLE."))
            }
            (Some(_), _, _) => Ok(Step::Pass),
            (None, OnSharded::EveryNode, _)
                if settings::sync_schema() && sequences::names_managed_sequence(statement)? =>
            {
                carry(pstmt, query, None, coverage)
            }
            (None, _, Elsewhere::Broadcast) if is_broadcast && is_concurrent(statement) => {
                if is_node_session() || is_broadcasting() || registry()?.members().is_empty() {
                    return Ok(Step::Pass);
                }
                let text = statement_text(pstmt, query);
                maintenance::on_every_node(text, subject_of(statement)?)
            }
            (None, _, Elsewhere::Broadcast)
                if is_broadcast
                    || settings::sync_schema()
                        && (concerns_managed_role(statement)
                            // Default privileges must be the same on every node.
                            || (*statement).type_ == pg_sys::NodeTag::T_AlterDefaultPrivilegesStmt
                            || tablespace::managed_tablespace(statement)?.is_some()
                            || changes_needed(statement)?) =>
            {
                carry(pstmt, query, None, coverage)
            }
            (None, _, _) => Ok(Step::Pass),
        }
    }
}

/// SAFETY: `pstmt` is a valid utility statement of the C string `query`.
#[allow(unsafe_code)]
unsafe fn carry(
    pstmt: *mut pg_sys::PlannedStmt,
    query: *const std::ffi::c_char,
    table: Option<pg_sys::Oid>,
    coverage: &Coverage,
) -> Result<Step, Report> {
    let tag = coverage.tag;
    // SAFETY: `pstmt` holds the utility statement that is about to run.
    let type_change = || unsafe { TypeChange::of((*pstmt).utilityStmt) };
    // SAFETY: `pstmt` holds the utility statement that is about to run.
    let check_grantor = || unsafe { check_grantor((*pstmt).utilityStmt) };
    if is_broadcasting() && table.is_none() {
        if !schema_change::is_replaying() {
            type_change()?.as_ref().map_or(Ok(()), TypeChange::check_in_broadcast)?;
            // SAFETY: `pstmt` holds the utility statement that is about to run.
            unsafe { sequences::check_in_broadcast((*pstmt).utilityStmt) }?;
            check_grantor()?;
        }
        return Ok(Step::Pass);
    }
    if is_node_session() || is_broadcasting() {
        return Err(Report::not_supported(format!("cannot run {tag} on a sharded table inside a statement that runs on another node or in a broadcast"),
        )
        .detail("It would have to reach every node from here.")
        .hint("Run it from the session that the client is connected to."));
    }
    if registry()?.members().is_empty() {
        return Ok(Step::Pass);
    }
    // SAFETY: `pstmt` holds the statement that is about to run.
    let (statement, node) = unsafe { (statement_text(pstmt, query), (*pstmt).utilityStmt) };
    let mut reach = step::Reach::EveryNode;
    if coverage.is_schema_change() {
        shadowed::check(&statement)?;
        // SAFETY: `node` is the utility statement of `pstmt`.
        unsafe { session_user::check(node) }?;
        lock_ddl()?;
        if let Some(change) = type_change()? {
            change.prepare()?;
            reach = step::Reach::StoredType(change.id);
        }
        // SAFETY: `node` is the utility statement of `pstmt`.
        if unsafe { renames_or_drops(node) } {
            before_rename_or_drop(&[])?;
        }
        check_grantor()?;
    }
    let mut here = CarriedHere {
        carried: CarriedStatement {
            statement,
            // SAFETY: `node` is the utility statement of `pstmt`.
            settings: unsafe { settings_for(node) },
            table: None,
            // SAFETY: `node` is the utility statement of `pstmt`.
            is_about_several: unsafe { (*node).type_ == pg_sys::NodeTag::T_ReassignOwnedStmt },
            foreign_leaves: ForeignLeaves::Reach,
            is_schema_change: coverage.is_schema_change(),
            // SAFETY: `node` is the utility statement of `pstmt`.
            needs_every_node: unsafe { needs_every_node(node, coverage) },
            // SAFETY: `node` is the utility statement of `pstmt`.
            is_about_managed_role: unsafe { concerns_managed_role(node) },
            new_constraints: Vec::new(),
            moved: None,
            computed: Vec::new(),
            names_before: Vec::new(),
            names_after: Vec::new(),
            overloads: None,
            enables_keys: None,
            // SAFETY: `node` is the utility statement of `pstmt`.
            subject: unsafe { subject_of(node) }?,
        },
        // SAFETY: the cast follows the tag.
        view: unsafe {
            match (*node).type_ {
                pg_sys::NodeTag::T_ViewStmt => (*node.cast::<pg_sys::ViewStmt>()).view,
                _ => std::ptr::null_mut(),
            }
        },
        // SAFETY: `node` is the utility statement of `pstmt`, which is valid.
        ordinary_tables: unsafe { new_ordinary_tables(node) }?,
        // SAFETY: `node` is the utility statement of `pstmt`.
        lock: unsafe { as_lock(node) },
        table,
        aside: None,
        constraints_before: Vec::new(),
        // SAFETY: `node` is the utility statement of `pstmt`.
        password: unsafe { password_of(node, pstmt) },
        // SAFETY: `node` is the utility statement of `pstmt`.
        unmanaged_members: unsafe { unmanaged_members(node) },
        // SAFETY: the cast follows the tag.
        sequence: unsafe {
            match (*node).type_ {
                pg_sys::NodeTag::T_AlterSeqStmt => sequences::before_alter(node.cast(), false)?,
                _ => None,
            }
        },
        serials: None,
        foreign_keys: Taken::default(),
        is_foreign_keys_only: false,
        dropped: Vec::new(),
        may_need_more: coverage.may_need_more(),
        // SAFETY: `node` is the utility statement of `pstmt`.
        redefined: if table.is_none() { unsafe { redefined(node) }? } else { None },
        sends_rows: false,
        values: Values::default(),
        replicas_follow: false,
    };
    here.carried.names_before = here.resolve_names();
    let mut rest = std::ptr::null_mut();
    if let Some(rel) = table {
        // SAFETY: `node` is the utility statement of `pstmt`.
        let lock = unsafe { lock_of(node, coverage) };
        match (lock, here.lock) {
            (Some(lock), None) => lock_on_all_nodes(rel, lock)?,
            // A job orders its locks itself.
            (Some(lock), Some(statement)) if !statement.nowait && !is_background_worker() => {
                lock_for_lock_table(rel, lock)?
            }
            _ => {}
        }
        // SAFETY: `node` is the utility statement of `pstmt`, and the cast follows its tag.
        unsafe {
            if (*node).type_ == pg_sys::NodeTag::T_AlterTableStmt {
                foreign_keys::lock_for_alter(node.cast(), rel)?;
            }
        }
        if tag == "ALTER TABLE" {
            // SAFETY: `node` is the utility statement of `pstmt`.
            here.replicas_follow = before_alter_table(rel, unsafe { for_copies(node) })?;
            // SAFETY: `node` is the utility statement of `pstmt`.
            match unsafe { takes_present_rows(node) } {
                true => row_log::before_addition(rel)?,
                false => row_log::before_change(rel)?,
            }
        }
        if lock.is_some() {
            if here.lock.is_some_and(|lock| lock.nowait) {
                replicated::lock_at_once(rel)?;
            } else {
                replicated::before_change(rel)?;
            }
        }
        let registry = registry()?;
        here.carried.table = registry.managed_id(rel);
        let is_replicated = registry.replicated_of(rel).is_some();
        // SAFETY: each cast follows the tag.
        unsafe {
            match (*node).type_ {
                pg_sys::NodeTag::T_AlterTableStmt if is_replicated => {
                    foreign_keys::refuse_reference_from_outside(node)?;
                    here.carried.enables_keys = all_triggers::enables_keys(node.cast(), rel)?;
                    // A node must catch up under the keys that were in force for the rows that it has missed.
                    here.carried.needs_every_node |= here.carried.enables_keys.is_some();
                    if registry.logged_of(rel).is_some() {
                        foreign_keys::fence_referenced(node)?;
                        if may_drop_keys(node.cast()) {
                            row_log::before_drop(rel)?;
                        }
                    }
                    let values = computed_values::compute(node.cast(), query, rel)?;
                    here.sends_rows = alter::check_alter(node.cast(), &values)?;
                    here.dropped = foreign_keys::drop_around_type_change(node.cast(), rel)?;
                    if computed_values::needs_rewrite(node.cast(), &values.computed) {
                        rest = pg_sys::copyObjectImpl(pstmt.cast()).cast::<pg_sys::PlannedStmt>();
                        computed_values::substitute_values(
                            (*rest).utilityStmt.cast(),
                            &values.computed,
                        )?;
                    }
                    here.carried.computed.clone_from(&values.computed);
                    here.values = values;
                }
                pg_sys::NodeTag::T_AlterTableStmt => {
                    here.carried.foreign_leaves = alter_table::check(node.cast(), rel)?;
                    here.carried.enables_keys = all_triggers::enables_keys(node.cast(), rel)?;
                    let values = computed_values::compute(node.cast(), query, rel)?;
                    values.of_each_node.first().map_or(Ok(()), |it| Err(it.refusal()))?;
                    here.carried.computed = values.computed;
                    here.values.used = values.used;
                    here.carried.moved = tablespace::moved_by(node.cast());
                    let start = usize::try_from((*pstmt).stmt_location).unwrap_or(0);
                    let text = &here.carried.statement;
                    here.serials = add_serial::expand_serials(node.cast(), rel, text, start)?;
                    here.dropped = foreign_keys::drop_around_type_change(node.cast(), rel)?;
                    let copy: *mut pg_sys::PlannedStmt =
                        pg_sys::copyObjectImpl(pstmt.cast()).cast();
                    if let Some(serials) = &here.serials {
                        here.carried.statement.clone_from(&serials.text);
                        (*copy).utilityStmt = serials.statement;
                    }
                    let alter: *mut pg_sys::AlterTableStmt = (*copy).utilityStmt.cast();
                    computed_values::substitute_values(alter, &here.carried.computed)?;
                    here.foreign_keys = foreign_keys::take_from_alter(alter)?;
                    if !here.foreign_keys.is_empty() {
                        here.is_foreign_keys_only = (*alter).cmds.is_null();
                    }
                    if !here.foreign_keys.is_empty()
                        || here.serials.is_some()
                        || computed_values::needs_rewrite(node.cast(), &here.carried.computed)
                    {
                        rest = copy;
                    }
                }
                // A row trigger belongs to the table that holds the row: with a copy on the remote partition it would
                // fire twice.
                pg_sys::NodeTag::T_CreateTrigStmt if registry.table_of(rel).is_some() => {
                    here.carried.foreign_leaves = ForeignLeaves::Hide;
                }
                _ => {}
            }
        }
        if here.replicas_follow {
            here.carried.foreign_leaves = ForeignLeaves::Remake;
        }
        here.constraints_before = constraints_of(rel)?;
        here.aside = Aside::set(rel, here.carried.foreign_leaves)?;
    }
    Ok(Step::Run { statement: rest, finish: Some(Finish::new(reach, move || here.finish())) })
}

/// Returns whether the table has replicas that follow the statement.
fn before_alter_table(rel: pg_sys::Oid, for_copies: ForCopies) -> Result<bool, Report> {
    check_table_not_moving(rel)?;
    match for_copies {
        ForCopies::Nothing => Ok(false),
        ForCopies::TheSame if replicas::can_follow(rel)? => replicas::drain_streams(rel),
        _ => replicas::copy_at_commit(rel).map(|()| false),
    }
}

impl CarriedHere {
    fn resolve_names(&self) -> Vec<ResolvedName> {
        // A password could pass for a name, and must not reach the metadata log.
        if self.password.is_some() {
            Vec::new()
        } else {
            shadowed::resolve(&self.carried.statement)
        }
    }

    /// Aligns the leaves with their parent, and sends the statement to the other nodes.
    #[allow(unsafe_code)]
    pub fn finish(&self) -> Result<(), Report> {
        transaction::next_command();
        if let Some(rel) = self.table {
            computed_values::drop_temporary_defaults(rel, &self.carried.computed)?;
        }
        let is_new = self.table.map_or(Ok(false), sequences::register_owned_sequences)?;
        self.aside.as_ref().map_or(Ok(()), Aside::put_back)?;
        self.carried.moved.as_deref().map_or(Ok(()), tablespace::move_partitions)?;
        let mut carried = self.carried.clone();
        carried.names_after = self.resolve_names();
        // SAFETY: `self.view` is null or belongs to the statement, which is still running.
        if let Some(view) = unsafe { relation_of(self.view) } {
            match read_by_view(view)? {
                Some(read) => carried.subject.relations = read,
                None => return Ok(()),
            }
            check_quoted_oids(view, &carried.statement)?;
        }
        if let Some(rel) = self.table {
            alter::check_key_values(rel, &self.values)?;
            check_quoted_oids(rel, &carried.statement)?;
            carried.new_constraints = new_constraints(rel, &self.constraints_before)?;
            align((!carried.is_about_several).then_some(rel))?;
            all_triggers::finish(rel, carried.enables_keys)?;
            foreign_keys::follow()?;
            share_used_sequences(rel)?;
            check_result(rel)?;
            if self.may_need_more {
                send_dependencies(rel)?;
            }
            bring_objects(&self.values.used)?;
        }
        self.redefined.map_or(Ok(()), bring_needs_of)?;
        cascade::check_reached(self.table.as_slice())?;
        if let Some(password) = &self.password {
            carried.statement = password.hide(carried.statement)?;
        } else if carried.is_schema_change {
            carried.overloads =
                Some(overloads::known(&carried.statement, !self.values.used.is_empty())?);
        }
        if let Some(mut lock) = self.lock {
            // SAFETY: the copy points into the statement, which is still running.
            unsafe { missed::note(&raw mut lock) }?;
        }
        if !self.is_foreign_keys_only {
            send::send_to_all(&NodeCommand::Carry(carried))?;
        }
        warn_of_differences(&self.unmanaged_members)?;
        after_ordinary_tables(&self.ordinary_tables);
        sequences::forget_dropped_sequences()?;
        self.serials.as_ref().map_or(Ok(()), AddedSerials::finish)?;
        if let (true, Some(rel), Some(table)) = (is_new, self.table, self.carried.table) {
            sequences::align_everywhere(rel, table)?;
        }
        // Foreign keys must neither check the values that a node has computed for itself, nor act when they are replaced.
        if let Some(rel) = self.table.filter(|_| self.sends_rows) {
            replicated::send_again(rel)?;
        }
        for (table, keys) in &self.dropped {
            foreign_keys::add_defined_everywhere(*table, keys)?;
        }
        if let Some(rel) = self.table {
            foreign_keys::add(rel, &self.foreign_keys)?;
            if self.replicas_follow && !replicas::can_follow(rel)? {
                replicas::copy_at_commit(rel)?;
            }
        }
        self.sequence.as_ref().map_or(Ok(()), SequenceChange::finish)
    }
}

/// Applies a statement that another node has forwarded, as the statement's user.
#[allow(unsafe_code)]
pub fn apply(carried: &CarriedStatement) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    if !is_here(&carried.subject)? {
        return Ok(());
    }
    // SAFETY: this function leaves the nest level again, and so does an abort.
    let level = unsafe { pg_sys::NewGUCNestLevel() };
    carried.settings.iter().try_for_each(|(name, value)| set_setting(name, value))?;
    shadowed::check_resolved(&carried.names_before)?;
    let rel = match carried.table {
        Some(table) => Some(registry()?.managed_rel(table).ok_or_else(|| no_such_table(table))?),
        None => None,
    };
    let before = rel.map(constraints_of).transpose()?.unwrap_or_default();
    let aside = rel.map(|rel| Aside::set(rel, carried.foreign_leaves)).transpose()?.flatten();
    {
        // The foreign keys of sharded tables arrive separately, as definitions.
        let is_sharded = match carried.table {
            Some(table) => registry()?.replicated(table).is_none(),
            None => false,
        };
        let _left_out = is_sharded.then(LeftOut::begin);
        let _filter = carried.subject.is_list.then(|| SubjectFilter::begin(&carried.subject));
        let _received = Received::begin(&carried.computed);
        // Each node has such an object for itself.
        let _event_triggers = carried.table.is_none().then(EventTriggers::fire);
        let run = || Ok(Spi::run(&carried.statement)?);
        overloads::run_checked(carried.overloads.as_ref(), &carried.statement, run)?;
    }
    rel.map_or(Ok(()), |rel| computed_values::drop_temporary_defaults(rel, &carried.computed))?;
    transaction::next_command();
    shadowed::check_resolved(&carried.names_after)?;
    // Constraints are renamed while the replicas are still attached.
    rel.map_or(Ok(()), |rel| align_constraint_names(rel, &before, &carried.new_constraints))?;
    aside.as_ref().map_or(Ok(()), Aside::put_back)?;
    carried.moved.as_deref().map_or(Ok(()), tablespace::move_partitions)?;
    if let Some(rel) = rel {
        align((!carried.is_about_several).then_some(rel))?;
        all_triggers::finish(rel, carried.enables_keys)?;
        foreign_keys::follow()?;
        // The coordinator does not know the keys of this node's ordinary tables.
        if !schema_change::is_replaying() {
            alter::check_if_referenced(rel)?;
        }
    }
    sequences::forget_dropped_sequences()?;
    // SAFETY: `level` is the nest level that this function opened.
    unsafe { pg_sys::AtEOXact_GUC(true, level) };
    Ok(())
}

/// Changes the ALTER TABLE that [`apply`] runs as the coordinator has changed its own.
///
/// # Safety
/// `pstmt` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn as_on_coordinator(pstmt: *mut pg_sys::PlannedStmt) -> Result<Option<Step>, Report> {
    // SAFETY: `pstmt` holds the statement that is about to run; the cast follows the tag; the copy is ours.
    unsafe {
        if (*(*pstmt).utilityStmt).type_ != pg_sys::NodeTag::T_AlterTableStmt {
            return Ok(None);
        }
        let computed = Received::take();
        let has_keys = foreign_keys::are_left_out((*pstmt).utilityStmt);
        if !computed_values::needs_rewrite((*pstmt).utilityStmt.cast(), &computed) && !has_keys {
            return Ok(None);
        }
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        computed_values::substitute_values((*copy).utilityStmt.cast(), &computed)?;
        if has_keys {
            foreign_keys::take_from_alter((*copy).utilityStmt.cast())?;
        }
        Ok(Some(Step::Run { statement: copy, finish: None }))
    }
}

/// Gives the constraints that a statement added the names that they have on the
/// coordinator.
fn align_constraint_names(
    rel: pg_sys::Oid,
    before: &[pg_sys::Oid],
    wanted: &[String],
) -> Result<(), Report> {
    let got = new_constraints(rel, before)?;
    if got.len() != wanted.len() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("table {} differs between the nodes", printed_name(rel)),
        )
        .detail(format!(
            "The statement made {} constraints on the node that took it and {} on this one.",
            wanted.len(),
            got.len()
        )));
    }
    let table = qualified_name(rel);
    for (got, wanted) in got.iter().zip(wanted).filter(|(got, wanted)| got != wanted) {
        let (got, wanted) = (quote_identifier(got), quote_identifier(wanted));
        Spi::run(&format!("ALTER TABLE {table} RENAME CONSTRAINT {got} TO {wanted}"))?;
    }
    Ok(())
}

/// Refuses a table whose definition could not be sent to other nodes.
fn check_result(rel: pg_sys::Oid) -> Result<(), Report> {
    let registry = registry()?;
    if let Some(table) = registry.replicated_of(rel) {
        return alter::check_result(table);
    }
    let Some(table) = registry.table_of(rel) else { return Ok(()) };
    definition_of(table).map(drop)
}

fn constraints_of(rel: pg_sys::Oid) -> Result<Vec<pg_sys::Oid>, Report> {
    catalog_list("SELECT array_agg(oid) FROM pg_constraint WHERE conrelid = $1", &[rel.into()])
}

fn new_constraints(rel: pg_sys::Oid, before: &[pg_sys::Oid]) -> Result<Vec<String>, Report> {
    catalog_list(
        "SELECT array_agg(conname::text ORDER BY oid)
         FROM pg_constraint
         WHERE conrelid = $1 AND oid <> ALL ($2)",
        &[rel.into(), before.to_vec().into()],
    )
}

/// The statement's own part of the query string.
#[allow(unsafe_code)]
unsafe fn statement_text(
    pstmt: *mut pg_sys::PlannedStmt,
    query: *const std::ffi::c_char,
) -> String {
    // SAFETY: `pstmt` holds the statement that is about to run; location and length are bytes of the query string, -1
    // for unknown and 0 for the rest.
    unsafe {
        let whole = CStr::from_ptr(query).to_bytes();
        let start = usize::try_from((*pstmt).stmt_location).unwrap_or(0).min(whole.len());
        let length = usize::try_from((*pstmt).stmt_len).unwrap_or(0);
        let end = if length == 0 { whole.len() } else { (start + length).min(whole.len()) };
        String::from_utf8_lossy(&whole[start..end]).into_owned()
    }
}

fn not_on_sharded(tag: &str, why: &str) -> Report {
    Report::not_supported(format!("{tag} is not supported on sharded tables"))
        .detail(format!("Reason: {why}."))
}

/// The statement, if it is LOCK TABLE.
#[allow(unsafe_code)]
unsafe fn as_lock(statement: *mut pg_sys::Node) -> Option<pg_sys::LockStmt> {
    // SAFETY: the statement is valid, and its tag names its type.
    unsafe { pg::nodes::is_a(statement, pg_sys::NodeTag::T_LockStmt).then(|| *statement.cast()) }
}
