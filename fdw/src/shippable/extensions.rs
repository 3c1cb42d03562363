//! The objects that another server has besides the built-in ones: the extensions in its option `extensions` and, for a
//! node, the objects that managed tables depend on.
#![allow(unsafe_code)]

use cluster::identifier;
use pg::compat;
use pg::lists::cells;
use pg::strings::text_of;
use pg::walk::{Step, for_each_query, walk_expression};
use pgrx::PgRelation;
use pgrx::pg_sys::{self, Node, NodeTag, Oid};

use crate::cluster_map;
use crate::options;
use crate::placement::Placement;
use crate::types::{base_type, is_builtin};

/// Whether an object of the catalogue `class` means the same there: it is built
/// in, or belongs to an extension that the server is said to have as well.
pub fn is_known_there(class: pg_sys::Oid, object: pg_sys::Oid, there: Placement) -> bool {
    if is_builtin(object) {
        return true;
    }
    let Placement::Server(server) = there else { return false };
    let options = options::server_options(server);
    let Some(named) = options.get("extensions") else { return false };
    // SAFETY: guarded lookups; a palloc'd name or null.
    let extension = unsafe {
        let extension = pg_sys::getExtensionOfObject(class, object);
        if extension == pg_sys::InvalidOid {
            return false;
        }
        text_of(pg_sys::get_extension_name(extension))
    };
    extension_names(named).any(|name| name == extension)
}

/// Whether the current user may look up an object in its schema, as another node would. A view or a policy needs no
/// such privilege.
pub fn may_name(class: Oid, object: Oid) -> bool {
    let address = pg_sys::ObjectAddress { classId: class, objectId: object, objectSubId: 0 };
    // SAFETY: a guarded lookup of an object that an expression uses.
    let schema = unsafe { pg_sys::get_object_namespace(&address) };
    schema == pg_sys::InvalidOid || compat::may_use_schema(schema)
}

/// Whether an object of the catalogue `class` is on every node because columns that the expression
/// reads are: it is the type of one, or of the same extension. Only columns count for which `is_there` holds.
///
/// # Safety
/// `expression` is valid.
pub unsafe fn comes_with_columns(
    class: Oid,
    object: Oid,
    expression: *mut Node,
    is_there: impl Fn(&pg_sys::Var) -> bool,
) -> bool {
    let mut types: Vec<Oid> = Vec::new();
    // SAFETY: `expression` is valid; casts follow the tags.
    unsafe {
        walk_expression(expression, |node, tag| {
            let counts = tag == NodeTag::T_Var && is_there(&*node.cast());
            types.extend(counts.then(|| pg_sys::exprType(node)));
            Step::Enter
        });
        let parts = |whole: Oid| {
            let (base, _) = base_type(whole, -1);
            [whole, base, pg_sys::get_element_type(base)]
        };
        let is_made = |part: &Oid| *part != pg_sys::InvalidOid && !is_builtin(*part);
        let known: Vec<Oid> = types.into_iter().flat_map(parts).filter(is_made).collect();
        if class == pg_sys::TypeRelationId {
            // Rows are compared as records, which cannot be read from text.
            let is_row = |part: &Oid| pg_sys::get_typtype(*part) as u8 == pg_sys::TYPTYPE_COMPOSITE;
            if parts(object).iter().any(is_row) {
                return false;
            }
            if parts(object).iter().any(|part| known.contains(part)) {
                return true;
            }
        }
        let extension = pg_sys::getExtensionOfObject(class, object);
        extension != pg_sys::InvalidOid
            && known.iter().any(|kind| {
                pg_sys::getExtensionOfObject(pg_sys::TypeRelationId, *kind) == extension
            })
    }
}

/// Whether other nodes can be told to give a value this type and collation, although it may come from a table or an
/// expression of this node alone.
///
/// # Safety
/// `query` is valid, and its relations are locked.
pub unsafe fn is_typing_known(kind: Oid, collation: Oid, query: *mut pg_sys::Query) -> bool {
    let is_own_collation = collation.to_u32() >= pg_sys::FirstNormalObjectId;
    if is_builtin(kind) && !is_own_collation {
        return true;
    }
    let Some(map) = cluster_map::map() else { return false };
    // An error of the shard map is for the general plan to report.
    let is_managed = |table: Oid| {
        matches!(map.colocation_group(table), Ok(Some(_)))
            || matches!(map.is_replicated(table), Ok(true))
    };
    let (mut types, mut collations) = (Vec::new(), Vec::new());
    // SAFETY: range tables hold entries, and a table's descriptor is read while it is open.
    unsafe {
        for_each_query(query, |level| {
            for entry in cells::<pg_sys::RangeTblEntry>((*level).rtable) {
                if (*entry).rtekind == pg_sys::RTEKind::RTE_RELATION && is_managed((*entry).relid) {
                    let table = PgRelation::open((*entry).relid);
                    for column in compat::attributes(pg::relation::entry(&table).rd_att)
                        .iter()
                        .filter(|it| !it.attisdropped)
                    {
                        types.push(base_type(column.atttypid, -1).0);
                        collations.push(column.attcollation);
                    }
                }
            }
        });
    }
    let class = pg_sys::TypeRelationId;
    let has_type = || types.contains(&kind) || map.is_agreed_on(class, kind);
    let has_collation =
        || collations.contains(&collation) && may_name(pg_sys::CollationRelationId, collation);
    (is_builtin(kind) || may_name(class, kind) && has_type())
        && (!is_own_collation || has_collation())
}

/// The names in the option's value, separated by commas, quoted like identifiers
/// if need be.
pub fn extension_names(value: &str) -> impl Iterator<Item = String> {
    identifier::parse_identifiers(value).unwrap_or_default().into_iter()
}
