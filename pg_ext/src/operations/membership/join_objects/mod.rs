//! What a node that joins gets besides managed roles and tables.

use std::collections::BTreeSet;

use cluster::ddl::{NeededObject, ObjectAddress, with_what_needs};
use cluster::identifier::quote_identifier;
use pg::compat::{CASTS, TEXT_SEARCH_CONFIGURATIONS, TEXT_SEARCH_DICTIONARIES};
use pg::{Report, warn};
use pgrx::prelude::*;
use serde::de::DeserializeOwned;

use crate::catalog::grantors::grantors_of;
use crate::catalog::objects::{
    addresses, query_json_array, relation_address, with_portable_printing,
};
use crate::catalog::registry;
use crate::ddl::common::distributed_schemas::{distributed_schemas, statements_for_joining_node};
use crate::operations::functions::declarations_for_newcomer;
use crate::operations::moves::pins_for_newcomer;
use crate::schema_change::dependencies::{
    DEFAULT_PRIVILEGES, FOREIGN_KEY, Need, always, describe, pairs, read_described, read_needs,
    with_definitions,
};

/// What a server has besides managed tables, as one JSON array: catalogue, OID, and a name that
/// means the same on every server. Needs no privileges.
const LIST_OF_OBJECTS: &str = include_str!("common.sql");

/// Lists the changed privileges on built-in objects like [`LIST_OF_OBJECTS`], with a statement in place of the name.
const CHANGED_RIGHTS: &str = include_str!("changed_rights.sql");

/// The catalogues of objects that affect later statements, in order of creation: pg_default_acl and pg_event_trigger.
const ACTING: [u32; 2] = [DEFAULT_PRIVILEGES, 3466];

/// The kind of the relation that holds the fields of a composite type.
const COMPOSITE_TYPE: Option<char> = Some('c');

type Listed = (u32, u32, String);

/// The objects that a joining node gets before and after the managed tables.
pub struct ForNewcomer {
    /// What managed tables need: roles, schemas with their privileges, types, ….
    pub before_tables: Vec<NeededObject>,
    /// The other types, functions and the like that need no table. The function of an index or constraint may use
    /// them, and PostgreSQL records no dependency for that.
    pub for_expressions: Vec<NeededObject>,
    /// What else all members have.
    pub after_tables: Vec<NeededObject>,
    /// Names of what all members have and a newcomer cannot get.
    pub left_out: Vec<String>,
}

impl ForNewcomer {
    /// `ask_others` gives each other member's answer to a query. If there are none, tables and
    /// sequences are left out: they may be this server's own from before there was a cluster.
    pub fn find(
        mut ask_others: impl FnMut(&str) -> Result<Vec<String>, Report>,
    ) -> Result<Self, Report> {
        let lists = ask_others(&LIST_OF_OBJECTS.replace("$1", "true"))?;
        let rights = ask_others(CHANGED_RIGHTS)?;
        with_portable_printing(|| find(&lists, &rights))
    }

    /// Warns of the objects that a newcomer brings: they stay as they are, also those that the cluster has
    /// changed or dropped since the server was a member. `ask` gives its answer to a query.
    pub fn warn_of_own_objects(
        ask: impl FnOnce(&str) -> Result<String, Report>,
    ) -> Result<(), Report> {
        const SHOWN: usize = 20;
        let mut own: Vec<Listed> = read_objects(&ask(&LIST_OF_OBJECTS.replace("$1", "true"))?)?;
        own.retain(|object| object.0 != pg_sys::ExtensionRelationId.to_u32());
        if !own.is_empty() {
            let names: Vec<_> = own.iter().take(SHOWN).map(|object| object.2.as_str()).collect();
            warn(
                "the new node keeps objects of its own, which may differ from the cluster's"
                    .to_owned(),
                &format!("It has {}, among them: {}.", own.len(), names.join("; ")),
                "Compare their definitions, owners and privileges with those on another node.",
            );
        }
        Ok(())
    }
}

fn find(lists: &[String], rights: &[String]) -> Result<ForNewcomer, Report> {
    let own: Vec<Listed> = query_json_array(LIST_OF_OBJECTS, &[(!lists.is_empty()).into()])?;
    let common: BTreeSet<_> = common(&own, lists)?.iter().map(|it| (it.0, it.1)).collect();
    let managed: Vec<_> = registry()?.relations().into_iter().map(relation_address).collect();
    let (needed, described) = needed_by_tables(&managed, &common)?;
    let mut schemas: BTreeSet<_> =
        managed.iter().chain(&needed).chain(&common).filter_map(|it| schema_of(*it)).collect();
    schemas.extend(common.iter().filter(|it| it.0 == pg_sys::NamespaceRelationId.to_u32()));
    schemas.extend(distributed_schemas()?);

    let concerned: Vec<_> =
        managed.iter().chain(&needed).chain(&schemas).chain(&common).copied().collect();
    let mut before_tables = roles_for(&concerned)?;
    // The owner of a schema and the privileges on it count also where it is there already, as "public" is.
    for (_, _, schema, owner, rights) in read_described(&Vec::from_iter(schemas))? {
        let owner =
            owner.map(|it| format!("ALTER {} OWNER TO {}", schema.name, quote_identifier(&it)));
        let statements = owner.into_iter().chain(schema.attachments.clone()).chain(rights);
        let rights = always(&format!("rights on {}", schema.name), statements.collect());
        before_tables.extend([schema, rights]);
    }
    before_tables.push(always("distributed schemas", statements_for_joining_node()?));
    let lent: Vec<(String, String)> =
        query_json_array(include_str!("lent.sql"), &addresses(&concerned))?;
    let (lent, taken_back): (Vec<_>, Vec<_>) = lent.into_iter().unzip();
    before_tables.push(always("rights of owners", lent));
    before_tables.extend(described);

    let roots: Vec<_> = common.iter().copied().collect();
    let needs = read_needs(&roots)?;
    let missing = impossible(&needs, &common, &managed);
    let mut made: BTreeSet<_> =
        common.iter().filter(|it| !missing.contains(it) && !needed.contains(it)).copied().collect();
    let foreign_keys = needs.iter().filter(|need| need.4 == FOREIGN_KEY);
    made.extend(foreign_keys.map(|need| (need.2, need.3)).filter(|it| !missing.contains(it)));
    // Default privileges and event triggers are created after all other objects.
    let (acting, made): (BTreeSet<_>, _) = made.into_iter().partition(|it| ACTING.contains(&it.0));
    let early = for_expressions(&made, &needs);
    let mut after_tables = describe(&(&made - &early), &needs)?;
    after_tables.push(always("rights of owners", taken_back));
    after_tables.push(always("pinned partitions", pins_for_newcomer()?));
    after_tables.push(always("distributed functions", declarations_for_newcomer()?));
    for catalog in ACTING {
        let acting = acting.iter().copied().filter(|it| it.0 == catalog).collect();
        after_tables.extend(describe(&acting, &needs)?);
    }
    // Last, since the owners of what is made before may lose privileges that they need for it.
    after_tables.push(changed_rights(rights)?);
    // With a single member, the objects may be that server's own.
    let left_out = own.into_iter().filter(|(catalog, id, _)| {
        let object = (*catalog, *id);
        !lists.is_empty() && common.contains(&object) && missing.contains(&object)
    });
    Ok(ForNewcomer {
        before_tables,
        for_expressions: describe(&early, &needs)?,
        after_tables,
        left_out: left_out.map(|object| object.2).collect(),
    })
}

/// The objects in `made` that an expression can name, and that need neither a table nor another kind of object in it.
fn for_expressions(made: &BTreeSet<ObjectAddress>, needs: &[Need]) -> BTreeSet<ObjectAddress> {
    let catalogs = [
        pg_sys::ExtensionRelationId,
        pg_sys::NamespaceRelationId,
        pg_sys::TypeRelationId,
        pg_sys::ProcedureRelationId,
        pg_sys::OperatorRelationId,
        pg_sys::CollationRelationId,
        CASTS,
        TEXT_SEARCH_CONFIGURATIONS,
        TEXT_SEARCH_DICTIONARIES,
    ];
    let can_be_named = |object: &ObjectAddress| catalogs.contains(&object.0.into());
    let later = needs.iter().filter_map(|&(_, _, catalog, id, kind)| {
        let is_table = catalog == pg_sys::RelationRelationId.to_u32() && kind != COMPOSITE_TYPE;
        Some((catalog, id)).filter(|it| is_table || made.contains(it) && !can_be_named(it))
    });
    let later = with_what_needs(later.collect(), &pairs(needs));
    made.difference(&later).copied().filter(can_be_named).collect()
}

/// The roles that objects need. Their memberships decide which policies apply to them.
fn roles_for(objects: &[ObjectAddress]) -> Result<Vec<NeededObject>, Report> {
    let roles: Vec<u32> =
        query_json_array(include_str!("roles_concerned.sql"), &addresses(objects))?;
    let roles = [Vec::from_iter(roles.into_iter().map(pg_sys::Oid::from)).into()];
    let mut needed: Vec<NeededObject> = query_json_array(include_str!("roles.sql"), &roles)?;
    needed.push(always(
        "memberships of roles",
        query_json_array(include_str!("memberships.sql"), &roles)?,
    ));
    Ok(needed)
}

/// What all members have granted and revoked on objects that a newcomer has by itself.
fn changed_rights(lists: &[String]) -> Result<NeededObject, Report> {
    let own: Vec<Listed> = query_json_array(CHANGED_RIGHTS, &[])?;
    let changes = common(&own, lists)?;
    let objects: BTreeSet<_> = changes.iter().map(|it| (it.0, it.1)).collect();
    let grantors = grantors_of(&Vec::from_iter(objects))?.into_iter().map(|it| it.1);
    let statements = changes.into_iter().map(|it| it.2.clone()).chain(grantors);
    Ok(always("rights on objects of PostgreSQL and of extensions", statements.collect()))
}

/// Reads the JSON in which a node has listed its objects.
pub fn read_objects<T: DeserializeOwned>(json: &str) -> Result<T, Report> {
    serde_json::from_str(json).map_err(|error| {
        Report::new(
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            "could not read what another node has",
        )
        .detail(error.to_string())
    })
}

/// What this server has and all others have, too.
fn common<'a>(own: &'a [Listed], lists: &[String]) -> Result<Vec<&'a Listed>, Report> {
    let mut names: BTreeSet<_> = own.iter().map(|object| object.2.clone()).collect();
    for list in lists {
        let theirs: Vec<Listed> = read_objects(list)?;
        let theirs: BTreeSet<_> = theirs.into_iter().map(|object| object.2).collect();
        names.retain(|name| theirs.contains(name));
    }
    Ok(own.iter().filter(|object| names.contains(&object.2)).collect())
}

/// The schema of an object, if the role that owns the object creates it and so needs privileges there.
#[allow(unsafe_code)]
fn schema_of((catalog, id): ObjectAddress) -> Option<ObjectAddress> {
    let object =
        pg_sys::ObjectAddress { classId: catalog.into(), objectId: id.into(), objectSubId: 0 };
    let catalogs = [
        pg_sys::RelationRelationId,
        pg_sys::TypeRelationId,
        pg_sys::ProcedureRelationId,
        pg_sys::OperatorRelationId,
        pg_sys::CollationRelationId,
        TEXT_SEARCH_CONFIGURATIONS,
        TEXT_SEARCH_DICTIONARIES,
    ];
    // SAFETY: `object` outlives the call, and these catalogues have the syscache that the lookup needs.
    let schema = catalogs
        .contains(&object.classId)
        .then(|| unsafe { pg_sys::get_object_namespace(&object) })?;
    (schema.to_u32() != pg_sys::PG_CATALOG_NAMESPACE)
        .then(|| (pg_sys::NamespaceRelationId.to_u32(), schema.to_u32()))
}

/// The objects that depend on a table that only some nodes have.
fn impossible(
    needs: &[Need],
    common: &BTreeSet<ObjectAddress>,
    managed: &[ObjectAddress],
) -> BTreeSet<ObjectAddress> {
    let missing = needs.iter().filter(|need| {
        let object = (need.2, need.3);
        let is_table = matches!(need.4, Some('r' | 'p' | 'f' | 'm' | 'S'));
        is_table && !common.contains(&object) && !managed.contains(&object)
    });
    let missing: BTreeSet<_> = missing.map(|need| (need.2, need.3)).collect();
    let mut found = with_what_needs(missing, &pairs(needs));
    // A table can do without its foreign keys.
    let keys = needs.iter().filter(|need| need.4 == FOREIGN_KEY).map(|need| (need.2, need.3));
    let keys: Vec<_> = keys.collect();
    let needing = needs
        .iter()
        .filter(|need| keys.contains(&(need.0, need.1)) && found.contains(&(need.2, need.3)));
    let needing: Vec<_> = needing.map(|need| (need.0, need.1)).collect();
    found.extend(needing);
    found
}

/// What managed tables need, the tables among it that all members have included: policies read
/// some, views others.
fn needed_by_tables(
    managed: &[ObjectAddress],
    common: &BTreeSet<ObjectAddress>,
) -> Result<(BTreeSet<ObjectAddress>, Vec<NeededObject>), Report> {
    let mut roots = managed.to_vec();
    loop {
        let needs = read_needs(&roots)?;
        let objects = needs.iter().map(|need| (need.2, need.3)).filter(|it| !managed.contains(it));
        let is_table = |object: &ObjectAddress| object.0 == pg_sys::RelationRelationId.to_u32();
        let tables: BTreeSet<_> =
            objects.filter(|object| is_table(object) && common.contains(object)).collect();
        if tables.iter().all(|table| roots.contains(table)) {
            let mut made = with_definitions(&needs);
            made.extend(tables);
            let described = describe(&made, &needs)?;
            return Ok((made, described));
        }
        roots.extend(tables.iter().filter(|table| !managed.contains(table)));
        roots.sort_unstable();
        roots.dedup();
    }
}
