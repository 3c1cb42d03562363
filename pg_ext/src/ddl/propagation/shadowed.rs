//! Names that mean one object in this session and another on other nodes.

use std::collections::BTreeSet;
use std::ffi::CString;

use cluster::ddl::ResolvedName;
use cluster::sql_text::unqualified_names;
use pg::guc::search_path;
use pg::{Report, syscache};
use pgrx::pg_sys::Oid;
use pgrx::pg_sys::SysCacheIdentifier::{
    self, COLLNAMEENCNSP, PROCNAMEARGSNSP, RELNAMENSP, TSCONFIGNAMENSP, TYPENAMENSP,
};
use pgrx::prelude::*;

/// A kind of object that is looked up in the search path.
struct Kind {
    name: &'static str,
    /// The cache whose first key is the object's name.
    cache: SysCacheIdentifier::Type,
    schema_column: u32,
}

const RELATION: Kind =
    Kind { name: "relation", cache: RELNAMENSP, schema_column: pg_sys::Anum_pg_class_relnamespace };
const TYPE: Kind =
    Kind { name: "type", cache: TYPENAMENSP, schema_column: pg_sys::Anum_pg_type_typnamespace };
const KINDS: [Kind; 5] = [
    RELATION,
    TYPE,
    Kind {
        name: "function",
        cache: PROCNAMEARGSNSP,
        schema_column: pg_sys::Anum_pg_proc_pronamespace,
    },
    Kind {
        name: "collation",
        cache: COLLNAMEENCNSP,
        schema_column: pg_sys::Anum_pg_collation_collnamespace,
    },
    // pgrx has no name for the column `cfgnamespace`.
    Kind { name: "text search configuration", cache: TSCONFIGNAMENSP, schema_column: 3 },
];

/// Refuses the text of a statement that other nodes are to run, if a temporary object hides one of its names. The
/// text does not distinguish a table's name from a column's, so some statements are refused needlessly.
pub fn check(statement: &str) -> Result<(), Report> {
    let path = search_path();
    if !path.iter().any(|schema| is_temporary(*schema)) {
        return Ok(());
    }
    let is_shadowed = |name: &String| {
        let having = [RELATION.schemas_with(name), TYPE.schemas_with(name)].concat();
        let mut schemas = path.iter().filter(|schema| having.contains(schema));
        schemas.next().is_some_and(|first| is_temporary(*first)) && schemas.next().is_some()
    };
    let Some(name) = unqualified_names(statement).into_iter().find(is_shadowed) else {
        return Ok(());
    };
    Err(Report::not_supported(format!("cannot use the name \"{name}\" on all nodes while a temporary object has it"),
    )
    .detail("It hides a permanent table or type in this session only, so other nodes would find another object.")
    .hint("Write the name with its schema, or run the statement in a session without the temporary object."))
}

/// The permanent objects that the names of a statement may mean here.
pub fn resolve(statement: &str) -> Vec<ResolvedName> {
    let (path, mut resolved) = (search_path(), Vec::new());
    let mut permanent = path.iter().filter(|schema| !is_temporary(**schema));
    // Nothing hides PostgreSQL's own objects if they come first.
    let certain = permanent.next().filter(|it| it.to_u32() == pg_sys::PG_CATALOG_NAMESPACE);
    for name in BTreeSet::from_iter(unqualified_names(statement)) {
        for kind in &KINDS {
            let found = kind.first_with(&name, &path);
            if let Some(schema) = found.filter(|it| Some(it) != certain && !is_temporary(*it)) {
                let (kind, name) = (kind.name.to_owned(), name.clone());
                resolved.push(ResolvedName { kind, name, schema: syscache::schema_name(schema) });
            }
        }
    }
    resolved
}

/// Refuses another node's statement if this one finds one of its names in another schema.
pub fn check_resolved(names: &[ResolvedName]) -> Result<(), Report> {
    for ResolvedName { kind, name, schema } in names {
        let known = KINDS.iter().find(|it| it.name == kind);
        let found =
            known.and_then(|it| it.first_with(name, &search_path())).map(syscache::schema_name);
        if let Some(other) = found.filter(|it| it != schema) {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("the name \"{name}\" does not mean the same {kind} on all nodes"),
            )
            .detail(format!("The search path leads to schema \"{schema}\" on the client's node, and to \"{other}\" on another."))
            .hint("Write the name with its schema, shorten the search path, or rename the object that only some nodes have."));
        }
    }
    Ok(())
}

#[allow(unsafe_code)]
fn is_temporary(schema: Oid) -> bool {
    // SAFETY: reads a variable of the backend.
    unsafe { pg_sys::isTempNamespace(schema) }
}

impl Kind {
    fn first_with(&self, name: &str, path: &[Oid]) -> Option<Oid> {
        let having = self.schemas_with(name);
        path.iter().copied().find(|schema| having.contains(schema))
    }

    #[allow(unsafe_code)]
    fn schemas_with(&self, name: &str) -> Vec<Oid> {
        let clipped = &name[..name.floor_char_boundary(pg_sys::NAMEDATALEN as usize - 1)];
        let Ok(name) = CString::new(clipped) else { return Vec::new() };
        let (cache, column) = (self.cache as i32, self.schema_column as i16);
        // SAFETY: `name` has at most NAMEDATALEN bytes; the list is read before it is released.
        unsafe {
            let list =
                pg_sys::SearchSysCacheList(cache, 1, name.as_ptr().into(), 0.into(), 0.into());
            let schemas = (*list)
                .members
                .as_slice((*list).n_members as usize)
                .iter()
                .map(|it| pg_sys::SysCacheGetAttr(cache, &raw mut (**it).tuple, column, &mut false))
                .map(|schema| Oid::from(schema.value() as u32))
                .collect();
            pg_sys::ReleaseCatCacheList(list);
            schemas
        }
    }
}
