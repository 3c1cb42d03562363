//! Managed sequences in DDL: columns that draw from them, and statements about
//! sequences themselves.

pub mod options;

use cluster::ddl::NodeCommand;
use cluster::identifier::quote_identifier;
use cluster::metadata::SequenceBounds;
use cluster::sharding::SequenceDefinition;
use cluster::{SequenceId, TableId};
use pg::lists::cells;
use pg::relation::{self, qualified_name, relation_of};
use pg::rows::Required;
use pg::strings::text_of;
use pg::{Report, locks, transaction};
use pgrx::pg_sys::DependencyType::{DEPENDENCY_AUTO, DEPENDENCY_INTERNAL};
use pgrx::prelude::*;

use super::common::broadcast_state::is_broadcasting;
use super::common::step::{Finish, Step};
use super::common::{partition_guard, target};
use crate::catalog::grantors::run_attachment;
use crate::catalog::own_work::OwnWork;
use crate::catalog::{
    self, definition_of_sequence, new_sequence_id, owned_sequences, register_new,
    register_sequence, registry, sequence_with_id,
};
use crate::ddl::common::parse_tree::NewRelation;
use crate::node::session_kind::is_node_session;
use crate::partitions::created_leaf::take_default_rights;
use crate::schema_change::{lock_ddl, send};
use crate::tables::sequence::{bounds_of, take_value};
use crate::{schema_change, settings};

/// The largest default block size; a larger one was chosen by a user.
const LARGEST_DEFAULT: u32 = 65_536;

/// Managed sequences that restart, or continue with other parameters, when PostgreSQL's part is done.
pub struct SequenceChange(Vec<(pg_sys::Oid, NextValue)>);

/// Registers the sequences of a table's columns that are new here. Returns
/// whether there are any.
pub fn register_owned_sequences(table: pg_sys::Oid) -> Result<bool, Report> {
    let mut any = false;
    for sequence in owned_sequences(table)? {
        any |= register(sequence)?.is_some();
    }
    Ok(any)
}

/// Makes a table's managed sequences ordinary ones, which continue after all values that any node has given. The other
/// nodes have dropped theirs.
pub fn unregister_owned_sequences(table: pg_sys::Oid) -> Result<(), Report> {
    for rel in managed_sequences_of(&[table])? {
        let definition = definition_of_sequence(rel)?;
        lock(definition.sequence_id)?;
        let unused = Spi::get_one_with_args("SELECT shardman.unused_value($1)", &[rel.into()])?;
        catalog::unregister_sequence(rel)?;
        schema_change::end_sequences(&[definition.sequence_id]);
        // RESTART gives the sequence a new file, so that a rollback undoes setval(), too.
        Spi::run(&format!("ALTER SEQUENCE {} RESTART", definition.qualified_name()))?;
        Spi::run(&definition.position_statement(unused.required("the unused value")?))?;
    }
    Ok(())
}

/// Registers a sequence of this node as a new managed one; `None` if it is managed already.
pub fn register(sequence: pg_sys::Oid) -> Result<Option<SequenceDefinition>, Report> {
    let definition = register_new(sequence)?;
    if let Some(definition) = &definition {
        schema_change::begin_sequence(definition.sequence_id);
    }
    Ok(definition)
}

/// Aligns a table's sequences on the other nodes with those here, after a statement about the table.
pub fn align_everywhere(rel: pg_sys::Oid, table: TableId) -> Result<(), Report> {
    let sequences = owned_sequences(rel)?.into_iter().map(definition_of_sequence);
    let sequences = sequences.collect::<Result<Vec<_>, _>>()?;
    send::send_to_all(&NodeCommand::AlignSequences { table, sequences })
}

/// Registers a table's sequences under the coordinator's names: PostgreSQL may have chosen others here.
pub fn align(table: TableId, sequences: &[SequenceDefinition]) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    let known = registry()?;
    let Some(rel) = known.managed_rel(table) else { return Ok(()) };
    let here = owned_sequences(rel)?;
    for definition in sequences {
        let wanted = definition.column.as_deref().unwrap_or_default();
        // A column may have two: a serial one becomes an identity column.
        let is_other = |sequence: &pg_sys::Oid| {
            let name = qualified_name(*sequence);
            sequences.iter().any(|other| other.qualified_name() == name)
        };
        let of_column = |sequence: &&pg_sys::Oid| column_of(**sequence).as_deref() == Some(wanted);
        let found = here
            .iter()
            .find(|sequence| qualified_name(**sequence) == definition.qualified_name())
            .or_else(|| here.iter().filter(of_column).find(|sequence| !is_other(sequence)));
        let Some(sequence) = found else {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("column \"{wanted}\" has no sequence on this node"),
            )
            .detail("The column has one on the node that the client is connected to."));
        };
        let name = quote_identifier(&definition.name);
        if qualified_name(*sequence) != definition.qualified_name() {
            let old = qualified_name(*sequence);
            Spi::run(&format!("ALTER SEQUENCE {old} RENAME TO {name}"))?;
        }
        let SequenceDefinition { sequence_id, first, block_size, .. } = *definition;
        register_sequence(*sequence, sequence_id, first, block_size)?;
    }
    Ok(())
}

#[allow(unsafe_code)]
fn column_of(sequence: pg_sys::Oid) -> Option<String> {
    let (table, column) = owner_of(sequence)?;
    // SAFETY: the lookup takes any OID and column number, and returns a C string or null.
    Some(unsafe { text_of(pg_sys::get_attname(table, column as i16, true)) })
}

/// The table and the number of the column that a sequence belongs to.
#[allow(unsafe_code)]
pub fn owner_of(sequence: pg_sys::Oid) -> Option<(pg_sys::Oid, i32)> {
    let (mut table, mut column) = (pg_sys::InvalidOid, 0);
    // SAFETY: the lookup takes any OID, and the output variables outlive it.
    unsafe {
        let is_owned = [DEPENDENCY_AUTO, DEPENDENCY_INTERNAL]
            .iter()
            .any(|kind| pg_sys::sequenceIsOwned(sequence, *kind as _, &mut table, &mut column));
        is_owned.then_some((table, column))
    }
}

/// Makes a sequence that another node has, with what belongs to it.
pub fn create(definition: &SequenceDefinition) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    Spi::run(&definition.create_statement())?;
    take_default_rights(&definition.qualified_name())?;
    if let Some(owned_by) = definition.owned_by_statement() {
        Spi::run(&owned_by)?;
    }
    register_definition(definition)?;
    definition.attachments.iter().try_for_each(|sql| run_attachment(sql))
}

/// Has the other nodes create a sequence of this one, for the same owner. They act as the current
/// user, which may be a superuser or a member of the owner.
pub fn create_elsewhere(
    rel: pg_sys::Oid,
    mut definition: SequenceDefinition,
) -> Result<(), Report> {
    definition.attachments.insert(0, owner_statement(&definition.qualified_name(), rel));
    send::send_to_all(&NodeCommand::CreateSequence(definition))
}

/// Gives the sequence with a qualified name to the owner of `like`.
pub fn owner_statement(sequence: &str, like: pg_sys::Oid) -> String {
    let owner = quote_identifier(&relation::owner_name(like));
    format!("ALTER SEQUENCE {sequence} OWNER TO {owner}")
}

/// Registers a sequence that exists by its definition.
pub fn register_definition(definition: &SequenceDefinition) -> Result<(), Report> {
    let rel = find_sequence(&definition.qualified_name())?;
    let SequenceDefinition { sequence_id, first, block_size, .. } = *definition;
    register_sequence(rel, sequence_id, first, block_size)
}

/// Locks a sequence against `nextval` until the transaction ends, in the mode of ALTER SEQUENCE.
pub fn lock(sequence: SequenceId) -> Result<(), Report> {
    if let Some(rel) = sequence_with_id(sequence)? {
        locks::lock_relation(rel, pg_sys::ShareRowExclusiveLock);
    }
    Ok(())
}

/// Decides how to run `CREATE SEQUENCE`.
///
/// # Safety
/// `statement` is a valid CreateSeqStmt.
#[allow(unsafe_code)]
pub unsafe fn before_create(
    statement: *mut pg_sys::CreateSeqStmt,
    is_part: bool,
) -> Result<Step, Report> {
    // SAFETY: `statement` is a valid CreateSeqStmt; the checks raise what CREATE SEQUENCE itself would.
    unsafe {
        // CREATE TABLE and ALTER TABLE handle their own sequences.
        if is_part || pg_sys::creating_extension {
            return Ok(Step::Pass);
        }
        partition_guard::not_in_leaf_schemas((*statement).sequence)?;
        let is_managed = settings::broadcast_ddl() || gives_to_sharded((*statement).options)?;
        if !is_managed
            || is_node_session()
            || is_broadcasting()
            || registry()?.members().is_empty()
            || (*(*statement).sequence).relpersistence as u8 != pg_sys::RELPERSISTENCE_PERMANENT
        {
            return Ok(Step::Pass);
        }
        let new = NewRelation::resolve((*statement).sequence);
        if new.was_taken || new.is_temporary {
            return Ok(Step::Pass);
        }
        lock_ddl()?;
        Ok(Step::run_then(Finish::everywhere(move || {
            let rel = new.created();
            register(rel)?.map_or(Ok(()), |definition| create_elsewhere(rel, definition))
        })))
    }
}

/// Whether options say OWNED BY a column of a sharded table.
#[allow(unsafe_code)]
unsafe fn gives_to_sharded(options: *mut pg_sys::List) -> Result<bool, Report> {
    // SAFETY: a list of DefElem; the argument of owned_by is a list of names.
    unsafe {
        let Some(option) = cells::<pg_sys::DefElem>(options)
            .find(|option| text_of((**option).defname) == "owned_by")
        else {
            return Ok(false);
        };
        let names: *mut pg_sys::List = (*option).arg.cast();
        if names.is_null() || (*names).length < 2 {
            return Ok(false);
        }
        let table = pg_sys::list_truncate(pg_sys::list_copy(names), (*names).length - 1);
        let table = relation_of(pg_sys::makeRangeVarFromNameList(table));
        Ok(match table {
            Some(table) => registry()?.managed_id(table).is_some(),
            None => false,
        })
    }
}

/// Examines `ALTER SEQUENCE`, also as a part of ALTER TABLE. Returns what is to be done afterwards, if the sequence is
/// managed.
///
/// # Safety
/// `statement` is a valid AlterSeqStmt.
#[allow(unsafe_code)]
pub unsafe fn before_alter(
    statement: *mut pg_sys::AlterSeqStmt,
    is_part: bool,
) -> Result<Option<SequenceChange>, Report> {
    // SAFETY: `statement` is a valid AlterSeqStmt, with a list of DefElem.
    unsafe {
        let Some(rel) = relation_of((*statement).sequence) else { return Ok(None) };
        let known = registry()?;
        let Some(sequence) = known.sequence(rel) else {
            if !is_part && gives_to_sharded((*statement).options)? {
                return Err(not_managed(rel));
            }
            return Ok(None);
        };
        let mut restart = None;
        let mut changes = false;
        for option in cells::<pg_sys::DefElem>((*statement).options) {
            match text_of((*option).defname).as_str() {
                "owned_by" => {}
                "restart" => {
                    changes = true;
                    restart = Some(match (*option).arg.is_null() {
                        true => NextValue::Start,
                        false => NextValue::Given(pg_sys::defGetInt64(option)),
                    });
                }
                _ => changes = true,
            }
        }
        if !changes {
            return Ok(None);
        }
        let first = restart.unwrap_or(NextValue::Unused(bounds_of(sequence)?));
        Ok(Some(SequenceChange(vec![(rel, first)])))
    }
}

/// Refuses to change the values of a managed sequence within a broadcast, where each node would continue by itself.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn check_in_broadcast(statement: *mut pg_sys::Node) -> Result<(), Report> {
    // SAFETY: the cast follows the tag.
    let changes_values = unsafe {
        (*statement).type_ == pg_sys::NodeTag::T_AlterSeqStmt
            && before_alter(statement.cast(), false)?.is_some()
    };
    if !changes_values {
        return Ok(());
    }
    Err(Report::not_supported("cannot alter a managed sequence in a broadcast")
        .detail("Several nodes would give the same values.")
        .hint("Run the statement directly. It reaches every node by itself."))
}

/// The managed sequences that these tables own.
pub fn managed_sequences_of(tables: &[pg_sys::Oid]) -> Result<Vec<pg_sys::Oid>, Report> {
    let (known, mut managed) = (registry()?, Vec::new());
    for table in tables {
        managed.extend(
            owned_sequences(*table)?.into_iter().filter(|it| known.sequence(*it).is_some()),
        );
    }
    Ok(managed)
}

/// What `TRUNCATE … RESTART IDENTITY` does to these managed sequences, if there are any.
pub fn restart_of(sequences: &[pg_sys::Oid]) -> Result<Option<SequenceChange>, Report> {
    if sequences.is_empty() {
        return Ok(None);
    }
    lock_ddl()?;
    Ok(Some(SequenceChange(sequences.iter().map(|it| (*it, NextValue::Start)).collect())))
}

/// Whether a statement names a managed sequence.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn names_managed_sequence(statement: *mut pg_sys::Node) -> Result<bool, Report> {
    let known = registry()?;
    if known.has_no_sequences() {
        return Ok(false);
    }
    // SAFETY: `statement` is a valid utility statement.
    let named = unsafe { target::relations_of(statement) }?;
    Ok(named.iter().any(|rel| known.sequence(*rel).is_some()))
}

impl SequenceChange {
    /// Applies the change on all nodes. The DDL lock is held.
    pub fn finish(&self) -> Result<(), Report> {
        transaction::next_command();
        self.0.iter().try_for_each(|(rel, first)| restart(*rel, *first, None))
    }
}

/// Has a managed sequence continue with blocks of another size. The DDL lock is held.
pub fn change_block_size(rel: pg_sys::Oid, size: u32) -> Result<(), Report> {
    let known = registry()?;
    let Some(sequence) = known.sequence(rel) else { return Ok(()) };
    restart(rel, NextValue::Unused(bounds_of(sequence)?), Some(size))
}

/// The value with which a sequence continues after a change.
#[derive(Clone, Copy)]
pub enum NextValue {
    /// The sequence's START, which the same statement may change.
    Start,
    /// The value of RESTART WITH.
    Given(i64),
    /// The first value that was not handed out under these bounds, which the sequence had before the change.
    Unused(SequenceBounds),
}

/// Starts a new generation of a sequence on all nodes.
fn restart(rel: pg_sys::Oid, first: NextValue, block_size: Option<u32>) -> Result<(), Report> {
    let known = registry()?;
    let Some(sequence) = known.sequence(rel) else { return Ok(()) };
    lock(sequence.id)?;
    send::send_to_all(&NodeCommand::LockSequence { sequence: sequence.id })?;
    // Nobody takes a block of the old generation any more.
    let definition = definition_of_sequence(rel)?;
    let bounds = bounds_of(sequence)?;
    let first = match first {
        NextValue::Start => definition.start,
        NextValue::Given(first) => first,
        NextValue::Unused(before) => take_value(sequence, &before)?,
    };
    let new = new_sequence_id()?;
    schema_change::begin_sequence(new);
    // A block size that was the default follows the new bounds.
    let default = bounds.default_block_size();
    let block_size = block_size.unwrap_or(match sequence.block_size {
        size if size < default || size > LARGEST_DEFAULT => size,
        _ => default,
    });
    catalog::restart_sequence(sequence.id, new, first, block_size)?;
    let sequence = sequence.id;
    schema_change::end_sequences(&[sequence]);
    send::send_to_all(&NodeCommand::RestartSequence { sequence, new, first, block_size })
}

/// Unregisters dropped sequences. Called at the end of every statement that may have dropped some.
pub fn forget_dropped_sequences() -> Result<(), Report> {
    if !registry()?.has_no_sequences() {
        schema_change::end_sequences(&catalog::forget_dropped_sequences()?);
    }
    Ok(())
}

fn not_managed(rel: pg_sys::Oid) -> Report {
    let name = qualified_name(rel);
    Report::not_supported(format!("sequence {name} cannot belong to a sharded table"))
        .detail("It exists on this node only.")
        .hint("Create it while shardman.broadcast_ddl is on.")
}

/// The sequence with a qualified name, which must exist.
pub fn find_sequence(name: &str) -> Result<pg_sys::Oid, Report> {
    let query = "SELECT $1::pg_catalog.regclass::pg_catalog.oid";
    Spi::get_one_with_args(query, &[name.into()])?.required("the sequence")
}
