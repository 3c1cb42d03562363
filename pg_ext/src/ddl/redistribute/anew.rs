//! Tables that are made anew in a schema of their own, and then take the places of the present ones.
#![allow(unsafe_code)]

use cluster::TableId;
use cluster::ddl::{NodeCommand, TableLock};
use cluster::jobs::Redistribution;
use cluster::redistribution::{Remaking, Wanted, remake, take_views_along, without_a_look};
use cluster::sharding::{TableDefinition, quote_identifier};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::dependents;
use super::watching::changes_in;
use crate::catalog::{
    ActingAs, ShardedTable, check_owner, definition_of, note_changed_placement, plans,
    printed_name, qualified_name, registry,
};
use crate::copies::role_name;
use crate::ddl::{OwnWork, keep_off};
use crate::peers;
use crate::replicas;
use crate::report::Report;
use crate::{schemas, unique};

/// Tables of one owner that are made anew together.
pub struct Anew {
    pub tables: Vec<ShardedTable>,
    pub owner: pg_sys::Oid,
    /// Where the new ones are at first.
    pub schema: String,
    /// Of the present ones.
    names: Vec<String>,
}

impl Anew {
    /// Of tables that the current user owns and that nothing keeps from it.
    pub fn of(tables: Vec<ShardedTable>, schema: String) -> Result<Anew, Report> {
        tables.iter().try_for_each(|table| check_owner(table.rel))?;
        let owners = tables.iter().map(|table| owner_of(table.rel));
        let owners = owners.collect::<Result<Vec<_>, _>>()?;
        if let Some(other) = owners.iter().position(|it| *it != owners[0]) {
            return Err(refused(
                tables[other].rel,
                "The tables that are colocated with each other belong to several roles.",
                "Give them one owner for the time being, with ALTER TABLE … OWNER TO.",
            ));
        }
        for table in &tables {
            if is_in_distributed_schema(table)? {
                return Err(refused(
                    table.rel,
                    "It is together with the other tables of a distributed schema.",
                    "Take it out with ALTER TABLE … SET SCHEMA, or use shardman.undistribute_schema().",
                ));
            }
        }
        dependents::refuse(tables.iter().map(|table| table.rel).collect(), true)?;
        Anew::unchecked(tables, schema)
    }

    /// Of tables that something may keep from it by now.
    pub fn unchecked(tables: Vec<ShardedTable>, schema: String) -> Result<Anew, Report> {
        let names = tables.iter().map(|table| qualified_name(table.rel)).collect();
        let owner = tables.first().map(|table| owner_of(table.rel)).transpose()?;
        Ok(Anew { tables, owner: owner.unwrap_or_default(), schema, names })
    }

    /// Keeps others from writing to the present ones.
    pub fn lock_writers_out(&self) -> Result<(), Report> {
        run(&format!("LOCK TABLE {} IN SHARE ROW EXCLUSIVE MODE", self.names.join(", ")))
    }

    /// Keeps others from using the present ones. The owner acts.
    pub fn lock_all_out(&self) -> Result<(), Report> {
        let mut rels = self.tables.iter().map(|table| table.rel);
        rels.try_for_each(|rel| keep_off(rel, TableLock::AccessExclusive))?;
        // Partitions, too: a transaction may be over on one node and not yet on another.
        run(&format!("LOCK TABLE {} IN ACCESS EXCLUSIVE MODE", self.names.join(", ")))
    }

    /// How each is made, as they are now.
    pub fn describe(
        &self,
        mut wanted: impl FnMut(&TableDefinition) -> Result<Wanted, Report>,
    ) -> Result<Vec<Remaking>, Report> {
        let describe = |table: &ShardedTable| {
            let mut definition = definition_of(table)?;
            if definition.second_level.is_some() {
                return Err(refused(
                    table.rel,
                    "Its partitions are divided into ranges.",
                    "Create another table, and copy the rows with INSERT … SELECT.",
                ));
            }
            unique::leave_out_triggers(table.rel, &mut definition)?;
            let wanted = wanted(&definition)?;
            remake(&definition, wanted, &self.schema, |sequence| {
                let name = quote_literal(sequence.qualified_name());
                let unused = format!("SELECT shardman.unused_value({name}::pg_catalog.regclass)");
                Ok::<_, Report>(Spi::get_one::<i64>(&unused)?.unwrap_or(sequence.first))
            })
        };
        self.tables.iter().map(describe).collect()
    }

    /// The colocation groups of the tables that have these names.
    fn groups(&self) -> Result<Vec<TableId>, Report> {
        let registry = registry()?;
        let mut groups = Vec::new();
        for name in &self.names {
            let rel = Spi::get_one_with_args::<pg_sys::Oid>(
                "SELECT pg_catalog.to_regclass($1)::pg_catalog.oid",
                &[name.as_str().into()],
            )?;
            groups.extend(rel.and_then(|rel| registry.table_of(rel)).map(|table| table.group_id));
        }
        groups.dedup();
        Ok(groups)
    }

    /// Makes the schema, on this node: what tables need comes along to others.
    pub fn create_schema(&self) -> Result<(), Report> {
        let owner = role_name(self.owner);
        let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
        Ok(Spi::run(&format!("CREATE SCHEMA {} AUTHORIZATION {owner}", self.schema))?)
    }

    /// Has the views of the present tables read the new ones, on each node. Others must not be locked out of the
    /// tables yet: a session that reads a view locks it first.
    pub fn take_views_along(&self) -> Result<(), Report> {
        self.tables.iter().try_for_each(|table| {
            let present = definition_of(table)?;
            run_everywhere(&take_views_along(&present.schema, &present.name, &self.schema))
        })
    }

    /// Puts the new tables, which have the rows, into the places of the present ones. `others` go with
    /// those. The owner acts. Foreign keys are left to be validated if there are `others`.
    pub fn take_places(&self, made: &[Remaking], others: &[String]) -> Result<(), Report> {
        let each = |statements: fn(&Remaking) -> &Vec<String>| {
            let all = made.iter().flat_map(statements);
            all.into_iter().try_for_each(|sql| run(sql))
        };
        let referencing = dependents::referencing(&self.tables)?;
        referencing.iter().try_for_each(|key| run(&key.drop))?;
        each(|it| &it.release)?;
        let dropped: Vec<_> = others.iter().chain(&self.names).map(String::as_str).collect();
        run(&format!("DROP TABLE {}", dropped.join(", ")))?;
        {
            // The owner may have lost the right to make tables in the schema.
            let _acting = ActingAs::owner_of_the_catalogs();
            each(|it| &it.replace)?;
        }
        drop_schema(&self.schema, &self.groups()?)?;
        let keys = made.iter().flat_map(|it| &it.foreign_keys);
        let keys = keys.chain(referencing.iter().flat_map(|key| &key.add));
        keys.into_iter().try_for_each(|sql| match others.is_empty() {
            true => run(sql),
            false => run(&without_a_look(sql)),
        })?;
        for name in &self.names {
            dependents::without_default_rights(name)?.iter().try_for_each(|sql| run(sql))?;
        }
        each(|it| &it.attach)
    }
}

/// Drops a schema where tables were made anew, on every node, with functions that are in it. Snapshots from
/// before do not see the rows of those colocation groups.
pub fn drop_schema(schema: &str, groups: &[TableId]) -> Result<(), Report> {
    let moved = groups.iter().map(|group| {
        format!(
            "UPDATE shardman.placement SET moved_by = pg_catalog.pg_current_xact_id()
             WHERE group_id OPERATOR(pg_catalog.=) {group}; "
        )
    });
    run_everywhere(&format!(
        "{}DROP SCHEMA IF EXISTS {schema} CASCADE",
        moved.collect::<String>()
    ))?;
    note_changed_placement()
}

/// What replaces or drops something on each node that has it.
fn run_everywhere(statement: &str) -> Result<(), Report> {
    let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
    Spi::run(statement)?;
    let statement = statement.to_owned();
    peers::tell_all(&NodeCommand::Drop { tables: Vec::new(), statement })
}

/// What the WITH lists of new tables have to say, one after the other.
pub fn options<'a>(
    wanted: &'a Redistribution,
    schema: &'a str,
) -> impl FnMut(&TableDefinition) -> Result<Wanted, Report> + use<'a> {
    let mut first = wanted.colocate_with.clone();
    move |definition| {
        let keys = wanted.distributed_by.clone().unwrap_or_else(|| definition.distributed_by());
        let mut options = vec![format!("distributed_by = {}", quote_literal(keys))];
        match &first {
            Some(first) => options.push(format!("colocate_with = {}", quote_literal(first))),
            None => {
                let present = i32::try_from(definition.placement.len()).unwrap_or(i32::MAX);
                options.push(format!("num_parts = {}", wanted.num_parts.unwrap_or(present)));
                let level = replicas::levels()?.get(&definition.group_id).copied();
                let level = wanted.replicas.or(level.map(i32::from));
                options.extend(level.map(|level| format!("replicas = {level}")));
                first = Some(format!("{schema}.{}", quote_identifier(&definition.name)));
            }
        }
        Ok(Wanted::Sharded(options))
    }
}

/// The tables that get other partitions with one.
pub fn concerned(
    table: ShardedTable,
    wanted: &Redistribution,
) -> Result<Vec<ShardedTable>, Report> {
    let registry = registry()?;
    let group = registry.tables().iter().filter(|it| it.group_id == table.group_id);
    let group = group.filter(|it| changes_in(it).is_none());
    let mut group: Vec<_> = group.cloned().collect();
    group.sort_by_key(|table| table.table_id);
    let is_of_group = wanted.distributed_by.is_none() && wanted.colocate_with.is_none();
    // Tables of a group have as many partitions as each other, and a distributed schema keeps its own.
    let schemas = group.iter().map(is_in_distributed_schema).collect::<Result<Vec<_>, _>>()?;
    Ok(if is_of_group && !schemas.contains(&true) { group } else { vec![table] })
}

fn is_in_distributed_schema(table: &ShardedTable) -> Result<bool, Report> {
    // SAFETY: a syscache look-up.
    let schema = unsafe { pg_sys::get_rel_namespace(table.rel) };
    Ok(schemas::find_home(schema)?.is_some())
}

/// Without a lock: the session may wait for a job that needs the table.
fn owner_of(rel: pg_sys::Oid) -> Result<pg_sys::Oid, Report> {
    let owner = plans::look_up::<pg_sys::Oid>(
        "SELECT relowner FROM pg_catalog.pg_class WHERE oid OPERATOR(pg_catalog.=) $1",
        &[rel.into()],
    )?;
    Ok(owner.unwrap_or_default())
}

pub fn refused(rel: pg_sys::Oid, why: &str, hint: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("cannot redistribute table {}", printed_name(rel)),
    )
    .detail(why.to_owned())
    .hint(hint.to_owned())
}

/// As the user would.
pub fn run(statement: &str) -> Result<(), Report> {
    Ok(Spi::run(statement)?)
}
