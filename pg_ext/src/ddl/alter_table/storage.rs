//! `ALTER TABLE … SET (fillfactor = …)` and `RESET` of a sharded table. A parent has no storage parameters; they are
//! those of its local partitions, and of those that are created later.

use cluster::TableId;
use cluster::ddl::NodeCommand;
use cluster::sharding::StorageParameter;
use pg::lists::cells;
use pg::relation::relation_of;
use pg::{Report, compat, query, syscache};
use pgrx::prelude::*;

use crate::catalog::own_work::OwnWork;
use crate::catalog::{ActingAs, note_changed_tables, registry};
use crate::ddl::common::broadcast_state::is_broadcasting;
use crate::ddl::common::options::{print_parameter, read_parameter};
use crate::ddl::common::step::Step;
use crate::ddl::redistribute;
use crate::node::session_kind::is_node_session;
use crate::schema_change::{lock_ddl, send};

/// Runs an ALTER TABLE that only sets or resets options. Any other is passed on.
///
/// # Safety
/// `statement` is a valid AlterTableStmt.
#[allow(unsafe_code)]
pub unsafe fn before(statement: *mut pg_sys::AlterTableStmt) -> Result<Step, Report> {
    use pg_sys::AlterTableType as Alter;
    // SAFETY: `statement` is a valid AlterTableStmt; the grammar makes lists of AlterTableCmd and, for these two, of
    // DefElem; ownership is a catalogue lookup.
    let (table, set, reset) = unsafe {
        let mut commands = cells::<pg_sys::AlterTableCmd>((*statement).cmds);
        let is_storage = (*statement).objtype == pg_sys::ObjectType::OBJECT_TABLE
            && commands.all(|c| {
                matches!((*c).subtype, Alter::AT_SetRelOptions | Alter::AT_ResetRelOptions)
            });
        if !is_storage || is_node_session() || is_broadcasting() {
            return Ok(Step::Pass);
        }
        let Some(rel) = relation_of((*statement).relation) else { return Ok(Step::Pass) };
        if change_distribution(statement, rel)? {
            return Ok(Step::DoneAs(pg_sys::CommandTag::CMDTAG_ALTER_TABLE));
        }
        let Some(table) = registry()?.table_of(rel).map(|table| table.table_id) else {
            return Ok(Step::Pass);
        };
        if !compat::owns_relation(rel) {
            let name = syscache::relation_name(rel);
            let denied = PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE;
            return Err(Report::new(denied, format!("must be owner of table {name}")));
        }
        let (mut set, mut reset) = (Vec::new(), Vec::new());
        for command in cells::<pg_sys::AlterTableCmd>((*statement).cmds) {
            let options = cells::<pg_sys::DefElem>((*command).def.cast());
            let options: Vec<_> =
                options.map(|option| print_parameter(&read_parameter(option))).collect();
            // The last command that names a parameter counts.
            for earlier in [&mut set, &mut reset] {
                earlier
                    .retain(|old: &String| options.iter().all(|new| name_of(new) != name_of(old)));
            }
            let is_reset = (*command).subtype == Alter::AT_ResetRelOptions;
            if is_reset { reset.extend(options) } else { set.extend(options) }
        }
        (table, set, reset)
    };
    lock_ddl()?;
    apply(table, &set, &reset)?;
    send::send_to_all(&NodeCommand::SetStorage { table, set, reset })?;
    Ok(Step::DoneAs(pg_sys::CommandTag::CMDTAG_ALTER_TABLE))
}

/// Handles a change of the options that say how a table is distributed. Returns false if the statement has none.
///
/// SAFETY: `statement` is a valid AlterTableStmt with only SET and RESET commands.
#[allow(unsafe_code)]
unsafe fn change_distribution(
    statement: *mut pg_sys::AlterTableStmt,
    rel: pg_sys::Oid,
) -> Result<bool, Report> {
    // SAFETY: `def` of SET and RESET is a list of DefElem.
    let (options, is_set): (Vec<_>, bool) = unsafe {
        let commands = || cells::<pg_sys::AlterTableCmd>((*statement).cmds);
        let options =
            commands().flat_map(|command| cells::<pg_sys::DefElem>((*command).def.cast()));
        let set = pg_sys::AlterTableType::AT_SetRelOptions;
        let is_set = commands().all(|command| (*command).subtype == set);
        (options.map(|option| read_parameter(option)).collect(), is_set)
    };
    let Some(option) = options.iter().find(|option| option.is_of_creation()) else {
        return Ok(false);
    };
    let refused = |message, hint: &str| {
        Err(Report::new(PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED, message).hint(hint))
    };
    if registry()?.table_of(rel).is_none() {
        return refused(
            format!("option \"{}\" is given when a table is made", option.name),
            "shardman.distribute_table() and shardman.replicate_table() take tables that are there.",
        );
    }
    if !is_set || !options.iter().all(StorageParameter::is_of_creation) {
        return refused(
            format!("option \"{}\" is changed by a statement of its own", option.name),
            "Give RESET and storage parameters another ALTER TABLE.",
        );
    }
    redistribute::change(rel, &options)?;
    Ok(true)
}

/// Changes the storage parameters of the local partitions, and records them for future ones.
pub fn apply(table: TableId, set: &[String], reset: &[String]) -> Result<(), Report> {
    let registry = registry()?;
    let Some(table) = registry.table(table) else { return Ok(()) };
    let _own_work = OwnWork::begin();
    // Reading and writing reloptions evaluates nothing of the user's.
    let _acting = ActingAs::owner_of_the_catalogs();
    let leaves = query::get_one::<Vec<String>>(
        "SELECT array_agg(format('%I.%I', n.nspname, c.relname))
         FROM pg_partition_tree($1) AS t
              JOIN pg_class AS c ON c.oid = t.relid
              JOIN pg_namespace AS n ON n.oid = c.relnamespace
         WHERE c.relkind = 'r'",
        &[table.rel.into()],
    )?;
    for leaf in leaves.unwrap_or_default() {
        for (verb, options) in [("SET", set), ("RESET", reset)] {
            if !options.is_empty() {
                Spi::run(&format!("ALTER TABLE {leaf} {verb} ({})", options.join(", ")))?;
            }
        }
    }
    let gone: Vec<_> = set.iter().chain(reset).map(|option| name_of(option)).collect();
    let kept = table.leaf_options.iter().filter(|option| !gone.contains(&name_of(option)));
    let options: Vec<String> = kept.chain(set).cloned().collect();
    query::update(
        "UPDATE shardman.sharded_table SET leaf_options = $2 WHERE table_id = $1",
        &[(table.table_id.0 as i64).into(), options.into()],
    )?;
    note_changed_tables()
}

/// The name in a printed storage parameter.
fn name_of(option: &str) -> &str {
    option.split_once(" = ").map_or(option, |(name, _)| name)
}
