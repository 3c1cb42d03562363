//! Finds the unmanaged objects that managed tables depend on. Schemas, types, functions, collations, extensions and the
//! like that other nodes lack are created there first, as the roles that own them.
//!
//! PostgreSQL's own dependencies say which they are, and their definitions are read back from the catalogues. A node
//! that joins gets them before its tables, and afterwards what else all nodes have.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;

use cluster::ddl::{NeededObject, NodeCommand, ObjectAddress, in_order_of_need};
use pg::guc::set_setting;
use pg::rows::Required;
use pg::strings::text_of;
use pg::{Report, warn};
use pgrx::prelude::*;

use crate::catalog::grantors::{self, run_attachment};
use crate::catalog::objects::{
    addresses, query_json_array, relation_address, with_portable_printing,
};
use crate::catalog::own_work::OwnWork;
use crate::catalog::printed::as_printed;
use crate::catalog::used_objects::casts_looked_up;
use crate::catalog::{ActingAs, check_printable_object, relation};

/// An object, one that it needs, and the latter's kind, as `reached.sql` has it.
pub type Need = (u32, u32, u32, u32, Option<char>);

/// An object's catalogue, OID, description and owner, and the statements that give it its privileges.
type Described = (u32, u32, NeededObject, Option<String>, Vec<String>);

const VIEW: Option<char> = Some('v');
pub const FOREIGN_KEY: Option<char> = Some('k');
const DEFINITION: Option<char> = Some('d');
const TEMPORARY: Option<char> = Some('T');

/// What a command to other nodes needs there.
pub fn needed_for(command: &NodeCommand) -> Result<Vec<NeededObject>, Report> {
    let rel = match command {
        NodeCommand::CreateTable(definition) | NodeCommand::Attach(definition) => {
            relation::parent_of_definition(definition)?
        }
        NodeCommand::CreateSequence(sequence) => {
            relation::find_relation(&sequence.schema, &sequence.name)?
        }
        NodeCommand::CreateIndex { schema, table, .. } => relation::find_relation(schema, table)?,
        // The senders of other commands send new dependencies themselves.
        _ => return Ok(Vec::new()),
    };
    needed_by_relation(rel)
}

fn needed_by_relation(rel: pg_sys::Oid) -> Result<Vec<NeededObject>, Report> {
    with_portable_printing(|| needed_by(&[relation_address(rel)]))
}

/// The OID of `pg_default_acl`, which the bindings lack.
pub const DEFAULT_PRIVILEGES: u32 = 826;

/// A step whose statements run unconditionally, as the owner of the catalogues.
pub fn always(name: &str, definition: Vec<String>) -> NeededObject {
    let (name, attachments) = (name.to_owned(), Vec::new());
    NeededObject {
        name,
        id: None,
        catalog: None,
        owner: None,
        definition,
        attachments,
        is_strict: false,
    }
}

/// What objects of this node need besides tables, in an order in which it can be made.
pub fn needed_by(objects: &[ObjectAddress]) -> Result<Vec<NeededObject>, Report> {
    needed_besides(objects, None)
}

pub fn needed_besides(
    objects: &[ObjectAddress],
    left_out: Option<ObjectAddress>,
) -> Result<Vec<NeededObject>, Report> {
    let mut wanted = objects.to_vec();
    for (_, rel) in objects.iter().filter(|it| it.0 == pg_sys::RelationRelationId.to_u32()) {
        wanted.extend(casts_looked_up((*rel).into())?);
    }
    let needs = read_needs(&wanted)?;
    refuse_temporary(&needs)?;
    let mut needed = with_definitions(&needs);
    needed.retain(|object| Some(*object) != left_out);
    needed.iter().copied().for_each(lock_definition);
    // Default privileges come last: what is made before has its own privileges.
    Ok([describe(&needed, &needs)?, describe(&default_privileges_in(&needed)?, &[])?].concat())
}

/// The default privileges of the schemas among `objects`. Those that were set while a schema was on one node have
/// stayed there.
fn default_privileges_in(
    objects: &BTreeSet<ObjectAddress>,
) -> Result<BTreeSet<ObjectAddress>, Report> {
    let schemas = objects.iter().filter(|it| it.0 == pg_sys::NamespaceRelationId.to_u32());
    let schemas: Vec<_> = schemas.map(|it| pg_sys::Oid::from(it.1)).collect();
    if schemas.is_empty() {
        return Ok(BTreeSet::new());
    }
    let query =
        "SELECT json_agg(oid::bigint)::text FROM pg_default_acl WHERE defaclnamespace = ANY ($1)";
    Ok(query_json_array(query, &[schemas.into()])?
        .into_iter()
        .map(|id| (DEFAULT_PRIVILEGES, id))
        .collect())
}

/// The needed objects that can be made whatever tables there are.
pub fn with_definitions(needs: &[Need]) -> BTreeSet<ObjectAddress> {
    let made = needs.iter().filter(|need| [VIEW, DEFINITION].contains(&need.4));
    made.map(|need| (need.2, need.3)).collect()
}

/// The dependencies that can be reached from `objects`.
pub fn read_needs(objects: &[ObjectAddress]) -> Result<Vec<Need>, Report> {
    query_json_array(include_str!("reached.sql"), &addresses(objects))
}

/// What depends on a temporary object is dropped with it at the end of the session, on this node alone.
#[allow(unsafe_code)]
fn refuse_temporary(needs: &[Need]) -> Result<(), Report> {
    let Some(need) = needs.iter().find(|need| need.4 == TEMPORARY) else { return Ok(()) };
    let address =
        pg_sys::ObjectAddress { classId: need.2.into(), objectId: need.3.into(), objectSubId: 0 };
    // SAFETY: a guarded lookup of an object that pg_depend has just named.
    let object = unsafe { text_of(pg_sys::getObjectDescription(&address, false)) };
    Err(Report::not_supported("a sharded or replicated table cannot depend on a temporary object")
        .detail(format!("Other nodes do not have {object}."))
        .hint("If a permanent object of the same name is meant, write the name with its schema."))
}

/// The definitions of `objects`, in an order in which they can be created.
pub fn describe(
    objects: &BTreeSet<ObjectAddress>,
    needs: &[Need],
) -> Result<Vec<NeededObject>, Report> {
    // Most tables need none.
    if objects.is_empty() {
        return Ok(Vec::new());
    }
    objects
        .iter()
        .try_for_each(|&(catalog, id)| check_printable_object(catalog.into(), id.into()))?;
    let wanted: Vec<_> = objects.iter().copied().collect();
    let described =
        read_described(&wanted)?.into_iter().map(|(catalog, id, mut object, _, rights)| {
            object.attachments.extend(rights);
            ((catalog, id), object)
        });
    let mut described: BTreeMap<ObjectAddress, NeededObject> = described.collect();
    let order = in_order_of_need(&pairs(needs)).into_iter();
    let mut ordered: Vec<_> = order.filter_map(|object| described.remove(&object)).collect();
    // Foreign keys: when all tables are there.
    ordered.extend(described.into_values());
    Ok(ordered)
}

/// Reads the descriptions of objects. Their privileges include the statements that set grantors.
pub fn read_described(objects: &[ObjectAddress]) -> Result<Vec<Described>, Report> {
    let mut described: Vec<Described> =
        query_json_array(include_str!("described.sql"), &addresses(objects))?;
    let mut grantors: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (object, attachment) in grantors::grantors_of(objects)? {
        grantors.entry(object).or_default().push(attachment);
    }
    for (catalog, id, _, _, rights) in &mut described {
        rights.extend(grantors.remove(&(*catalog, *id)).into_iter().flatten());
    }
    Ok(described)
}

/// What makes these objects the same as here on a node that has had them before: functions, also those of triggers, and
/// views must be equal, and privileges are set as they are here.
pub fn aligning_steps(objects: &[ObjectAddress]) -> Result<Vec<NeededObject>, Report> {
    let mut steps = Vec::new();
    for (catalog, _, mut object, owner, rights) in read_described(objects)? {
        let name = format!("rights on {}", object.name);
        let is_view = object.catalog == Some(pg_sys::RelationRelationId.to_u32());
        if is_view || catalog == pg_sys::ProcedureRelationId.to_u32() {
            object.attachments.extend(rights.clone());
            steps.push(NeededObject { catalog: Some(catalog), is_strict: true, ..object });
        }
        steps.push(NeededObject { owner, ..always(&name, rights) });
    }
    Ok(steps)
}

/// Each object with one that it depends on. Foreign keys are left out, since they can form cycles.
pub fn pairs(needs: &[Need]) -> Vec<(ObjectAddress, ObjectAddress)> {
    let needs = needs.iter().filter(|need| need.4 != FOREIGN_KEY);
    needs.map(|need| ((need.0, need.1), (need.2, need.3))).collect()
}

/// Locks an object and its privileges against local changes until this transaction ends. Waits for a transaction that
/// is making one.
#[allow(unsafe_code)]
pub fn lock_definition((catalog, id): ObjectAddress) {
    let lock = pg_sys::AccessShareLock as i32;
    let (class, shared, part) = rights_tag((catalog, id));
    // SAFETY: the locks go with the transaction, and into its prepared part.
    unsafe {
        pg_sys::LockDatabaseObject(catalog.into(), id.into(), 0, lock);
        pg_sys::LockDatabaseObject(class, shared, part, pg_sys::ShareLock as i32);
    }
}

/// The tag of the lock on an object's privileges, which PostgreSQL itself never takes. Objects share tags, so that a
/// GRANT on thousands of them does not fill the lock table.
pub fn rights_tag((catalog, id): ObjectAddress) -> (pg_sys::Oid, pg_sys::Oid, u16) {
    (catalog.into(), (id % 512).into(), 1)
}

/// Creates the objects that this node lacks. A different local object of the same name is an error, unless the log has
/// decided the change: then the local one is renamed.
pub fn provide(objects: &[NeededObject], is_decided: bool) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    with_portable_printing(|| {
        // A body may name what comes later.
        set_setting("check_function_bodies", "off")?;
        objects.iter().try_for_each(|object| create_if_missing(object, is_decided))
    })
}

#[allow(unsafe_code)]
fn create_if_missing(object: &NeededObject, is_decided: bool) -> Result<(), Report> {
    let mut found = find(object)?;
    if let (Some(catalog), Some(id)) = (object.catalog, found) {
        lock_definition((catalog, id.to_u32()));
        // The transaction that was waited for may have dropped it.
        found = find(object)?;
    }
    if let Some(found) = found {
        let is_function =
            object.definition.iter().any(|it| it.starts_with("CREATE OR REPLACE FUNCTION"));
        let of_trigger = is_function.then_some(pg_sys::ProcedureRelationId.to_u32());
        let Some(catalog) = object.catalog.or(of_trigger) else { return Ok(()) };
        match compare(object, catalog, found) {
            Err(_) if is_decided => rename_conflicting(object, catalog, found)?,
            same => return same,
        }
    }
    let _acting = match &object.owner {
        // SAFETY: a catalogue lookup, which raises if there is no such role.
        Some(owner) => ActingAs::user(unsafe {
            pg_sys::get_role_oid(CString::new(&**owner).unwrap_or_default().as_ptr(), false)
        }),
        None => ActingAs::owner_of_the_catalogs(),
    };
    let statements = object.definition.iter().chain(&object.attachments);
    as_printed(|| statements.into_iter().try_for_each(|statement| run_attachment(statement)))
}

/// What this node has under the object's name.
fn find(object: &NeededObject) -> Result<Option<pg_sys::Oid>, Report> {
    let Some(id) = &object.id else { return Ok(None) };
    let _acting = ActingAs::owner_of_the_catalogs();
    Ok(Spi::get_one::<pg_sys::Oid>(&format!("SELECT {id}"))?)
}

/// Refuses an object under the name that would give other results here. Privileges and functions of triggers may be a
/// node's own, but they may also be left from an earlier copy, so they get a warning.
fn compare(object: &NeededObject, catalog: u32, id: pg_sys::Oid) -> Result<(), Report> {
    let Some((_, _, own, _, rights)) = read_described(&[(catalog, id.to_u32())])?.pop() else {
        return Ok(());
    };
    if own.definition == object.definition && (!object.is_strict || own.acts_like(object)) {
        if !object.is_strict && !object.attachments.ends_with(&rights) {
            warn(
                format!("the owner of or the rights on {} differ between the nodes", object.name),
                "Each node checks its own, and changes that were made while no table used the object have stayed on one node.",
                "Repeat GRANT, REVOKE or ALTER ... OWNER TO now: it reaches every node while a table uses the object.",
            );
        }
        return Ok(());
    }
    if object.catalog.is_none() {
        warn(
            format!("{} differs between the nodes", object.name),
            "A trigger runs the function of the client's node or of the row's, so rows may be treated differently.",
            "Repeat CREATE OR REPLACE FUNCTION now: it reaches every node while a table uses the function.",
        );
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("{} differs between the nodes", object.name),
    )
    .detail("What a sharded or replicated table uses must be the same on every node.")
    .hint("Make it the same, or drop it where no table uses it."))
}

/// Renames a conflicting object on this node alone. Its dependents continue to use it.
fn rename_conflicting(object: &NeededObject, catalog: u32, id: pg_sys::Oid) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let new_name = "pg_catalog.left(i.object_names[pg_catalog.array_upper(i.object_names, 1)], 40) || '_' || $2";
    let statement = Spi::get_one_with_args::<String>(
        &format!(
            "SELECT pg_catalog.format('ALTER %s %s RENAME TO %I', i.type, i.identity, {new_name})
             FROM (SELECT o.type, o.identity, a.object_names
                   FROM pg_catalog.pg_identify_object($1, $2, 0) AS o,
                        pg_catalog.pg_identify_object_as_address($1, $2, 0) AS a) AS i"
        ),
        &[pg_sys::Oid::from(catalog).into(), id.into()],
    )?
    .required("the statement that renames an object")?;
    warning!(
        "shardman: {} is another one on this node than on those that have changed the schema meanwhile, and gets another name: {statement}",
        object.name
    );
    Ok(Spi::run(&statement)?)
}
